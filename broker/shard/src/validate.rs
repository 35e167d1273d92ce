//! Validates produced batches, following the rules of Kafka's `LogValidator`.
//!
//! Validation runs on the connection's shard, which spreads the work across cores. The result is the batch to
//! store. It is normally the batch as received, but the topic's timestamp type or compression type may
//! require changes, as may compressed data that not all consumers can decode.

use std::fmt;

use broker_config::log::{self, CompressionType};
use broker_config::topic_config::TopicConfig;
use bytes::Bytes;
use reactor::injected_bugs::{InjectedBug, is_injected};
use storage::ClockBounds;
use wire::kafka::compression::{Codec, Compressor, Decompressor};
use wire::kafka::error_code::ErrorCode;
use wire::kafka::record_batch::{
    self, Batch, BatchError, BatchHeader, CRC_COVERS_FROM, HEADER_LEN, IncrementalCrc, TimestampType,
};
use wire::kafka::record_validation::{
    self, BatchSummary, BatchValidator, BatchViolation, KeyPolicy, RecordError, RecordViolation,
    ValidationError, ValidationRules,
};
use wire::kafka::reserved_headers::ReservedHeaders;

use super::budgets::validation_limiter::{Overloaded, ValidationBudget, WorkSize};
use crate::limits;

/// How thoroughly a batch is validated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ValidationDepth {
    /// Every record is validated, including compressed ones.
    Records,
    /// Only the batch header and CRC are validated. The header's description of the records is trusted.
    Header,
}

/// A validated batch in the form in which it is appended.
#[derive(Debug, Clone)]
pub struct PreparedBatch {
    /// The whole batch. Its header is overwritten when the batch is staged.
    pub bytes: Bytes,
    /// The header to store, except for the base offset and leader epoch.
    pub header: BatchHeader,
    /// The header as the client sent it, before any changes for the topic's settings.
    pub original_header: BatchHeader,
    /// The log append time if the topic uses `LogAppendTime`, otherwise -1.
    pub append_time_ms: i64,
    /// The reserved headers that the records have.
    pub reserved_headers: ReservedHeaders,
}

impl PreparedBatch {
    /// Wraps a batch that the broker has built, and that is stored as it is.
    pub fn internal(bytes: Bytes, header: BatchHeader) -> Self {
        Self {
            bytes,
            header,
            original_header: header,
            append_time_ms: -1,
            reserved_headers: ReservedHeaders::NONE,
        }
    }
}

/// A batch that has passed validation, but has not been adapted to the topic's settings yet.
pub struct ValidatedBatch<'a> {
    batch: Batch,
    /// The batch's codec and the codec that the topic requires.
    codecs: (Codec, Codec),
    accepted: BatchSummary,
    /// The decompressed size of the records, if known.
    decompressed_bytes: Option<usize>,
    config: &'a TopicConfig,
    now_ms: i64,
}

/// The stage at which Kafka detects an error, which determines the contents of the response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RejectionStage {
    /// While checking the request, before the log is accessed. The response omits the log start offset.
    Request,
    /// While validating the records for the append. The response includes the log start offset.
    Records,
}

/// A validation failure, which becomes the partition's error in the response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    /// The stage at which the batch was rejected.
    pub stage: RejectionStage,
    /// The Kafka error code.
    pub code: ErrorCode,
    /// The details for the error message.
    pub reason: RejectionReason,
}

/// Why a batch is invalid. The message is formatted only when the response is built.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RejectionReason {
    /// The partition has no batch. Holds the request version.
    Missing(i16),
    /// The partition has more than one batch. Holds the request version.
    Several(i16),
    /// The batch uses message format v0 or v1. Holds the request version.
    OldFormat(i16),
    /// The batch uses zstd, which the request version does not support. Holds that version.
    TooOldForZstd(i16),
    /// The batch is transactional, but the topic is a memory topic.
    TransactionInMemory,
    /// The batch is malformed.
    Malformed(BatchError),
    /// The batch exceeds the topic's size limit.
    TooLarge {
        /// The size of the batch in bytes.
        bytes: usize,
        /// The topic's `max.message.bytes`.
        max: i32,
    },
    /// The request waited too long for validation capacity.
    Overloaded,
    /// The batch violates a batch-level rule.
    Batch(BatchViolation),
    /// These records violate record-level rules. They are listed in batch order.
    Records(Box<[RecordError]>),
}

impl Rejection {
    fn new(code: ErrorCode, reason: RejectionReason) -> Rejection {
        Rejection { stage: RejectionStage::Request, code, reason }
    }
}

impl RejectionReason {
    /// Returns the invalid records, or an empty slice if the error is not about individual records.
    pub fn records(&self) -> &[RecordError] {
        if let RejectionReason::Records(records) = self { records } else { &[] }
    }

    /// Truncates the list of invalid records to `max` entries.
    pub fn truncate_records(&mut self, max: usize) {
        if let RejectionReason::Records(records) = self {
            *records = records.iter().copied().take(max).collect();
        }
    }
}

impl fmt::Display for RejectionReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RejectionReason::Missing(version) => write!(
                f,
                "Produce requests with version {version} must have at least one record batch per partition"
            ),
            RejectionReason::Several(version) => write!(
                f,
                "Produce requests with version {version} are only allowed to contain exactly one record batch per partition"
            ),
            RejectionReason::OldFormat(version) => write!(
                f,
                "Produce requests with version {version} are only allowed to contain record batches with magic version 2"
            ),
            RejectionReason::TooOldForZstd(version) => write!(
                f,
                "Produce requests with version {version} are not allowed to use ZStandard compression"
            ),
            RejectionReason::TransactionInMemory => {
                f.write_str("A topic with durability=memory does not support transactions")
            }
            RejectionReason::Malformed(error) => error.fmt(f),
            RejectionReason::TooLarge { bytes, max } => write!(
                f,
                "The record batch size is {bytes} bytes which exceeds the maximum configured value of {max}."
            ),
            RejectionReason::Overloaded => f.write_str("Too many large batches are waiting to be validated"),
            RejectionReason::Batch(rule) => fmt_batch_rule(*rule, f),
            RejectionReason::Records(_) => f.write_str("One or more records have been rejected"),
        }
    }
}

/// The first produce request version that supports zstd (KIP-110).
const ZSTD_MIN_VERSION: i16 = 7;

/// Validates the batch for one partition of a produce request.
///
/// A small batch can decompress to a huge size, so validation yields periodically. Only one large validation
/// runs at a time, so many such batches affect other clients no more than one does.
pub async fn check<'a>(
    records: Option<Bytes>,
    config: &'a TopicConfig,
    clocks: ClockBounds,
    version: i16,
    depth: ValidationDepth,
    budget: &ValidationBudget<'_>,
) -> Result<ValidatedBatch<'a>, Rejection> {
    budget.ensure_active().map_err(overloaded)?;
    let records = records.unwrap_or_default();
    let batch = record_batch::single_batch(&records).map_err(|error| not_one_batch(&error, version))?;
    let codec = batch.header.codec().map_err(|error| malformed(&error))?;
    if codec == Codec::Zstd && version < ZSTD_MIN_VERSION {
        return Err(Rejection::new(
            ErrorCode::UnsupportedCompressionType,
            RejectionReason::TooOldForZstd(version),
        ));
    }
    if batch.bytes.len() > config.max_message_bytes as usize {
        return Err(too_large(batch.bytes.len(), config));
    }
    if batch.header.attributes.is_transactional() && config.is_in_memory() {
        return Err(Rejection::new(ErrorCode::InvalidRecord, RejectionReason::TransactionInMemory));
    }
    compute_crc(&batch.bytes).await.finish(&batch.header).map_err(|error| malformed(&error))?;
    // A single undecodable batch would block compaction of the partition, and delays are in the records.
    let depth = if depth == ValidationDepth::Header && (config.is_compacted() || config.hides_records()) {
        ValidationDepth::Records
    } else {
        depth
    };
    let accepted = match depth {
        ValidationDepth::Records => check_records(&batch, codec, &rules(config, clocks), budget).await?,
        ValidationDepth::Header => {
            record_validation::validate_header_without_crc(&batch, &rules(config, clocks))
                .map_err(invalid_records)?
        }
    };
    let is_known = depth == ValidationDepth::Records || codec == Codec::None;
    let decompressed_bytes = is_known.then_some(accepted.record_bytes);
    let codecs = (codec, target_codec(config, codec));
    Ok(ValidatedBatch { batch, codecs, accepted, decompressed_bytes, config, now_ms: clocks.wall.0 })
}

/// Returns whether the batch is compressed or will be, in which case processing can take much longer than its
/// size suggests.
pub fn involves_compression(records: Option<&[u8]>, config: &TopicConfig) -> bool {
    let header = records.and_then(|records| BatchHeader::parse(records).ok());
    let codec = header.and_then(|header| header.codec().ok());
    codec.is_some_and(|codec| codec != Codec::None || target_codec(config, codec) != Codec::None)
}

/// Computes a batch's CRC, yielding between chunks, because the largest batches take 10 ms or more.
pub(crate) async fn compute_crc(batch: &[u8]) -> IncrementalCrc {
    let mut crc = IncrementalCrc::default();
    let mut remaining = &batch[CRC_COVERS_FROM..];
    while let Some((chunk, rest)) = remaining.split_at_checked(limits::CRC_STEP_BYTES) {
        crc.update(chunk);
        remaining = rest;
        reactor::yield_if_needed().await;
    }
    crc.update(remaining);
    crc
}

/// Validates every record. If the work outgrows its permit and no larger one is free, or if others have
/// waited too long, validation releases everything and restarts later.
async fn check_records(
    batch: &Batch,
    codec: Codec,
    rules: &ValidationRules,
    budget: &ValidationBudget<'_>,
) -> Result<BatchSummary, Rejection> {
    let work_size = |bytes: usize| match bytes {
        // Nothing is decompressed.
        _ if codec == Codec::None => WorkSize::Small,
        limits::VALIDATION_LARGE_BYTES.. => WorkSize::Large,
        limits::VALIDATION_STEP_BYTES.. => WorkSize::Medium,
        _ => WorkSize::Small,
    };
    // Decompressed data is rarely smaller than the compressed batch.
    let mut expected = batch.bytes.len();
    let mut time_slice = limits::VALIDATION_TIME_SLICE;
    loop {
        let mut permit = budget.acquire(work_size(expected)).await.map_err(overloaded)?;
        let mut validation = BatchValidator::without_crc_check(batch, rules).map_err(invalid_records)?;
        let mut done = 0;
        loop {
            if let Some(accepted) =
                validation.advance(limits::VALIDATION_STEP_BYTES).map_err(invalid_records)?
            {
                return Ok(accepted);
            }
            done += limits::VALIDATION_STEP_BYTES;
            expected = expected
                .max(validation.decompressed_bytes())
                .max(limits::VALIDATION_STEP_BYTES)
                .max(done / limits::VALIDATION_WORK_PER_BYTE_MAX);
            if work_size(expected) > permit.size {
                let Some(larger_permit) = budget.try_acquire(work_size(expected)) else { break };
                permit = larger_permit;
            }
            if permit.should_release(time_slice) && budget.may_wait() {
                // Double the time slice so that a slow batch eventually completes.
                time_slice *= 2;
                break;
            }
            reactor::yield_if_needed().await;
        }
    }
}

/// Builds the validation rules for a topic. A timestamp is rejected only if it is out of range by every
/// plausible clock, so that a wrong system clock does not fail producers.
fn rules(
    config: &TopicConfig,
    ClockBounds { wall: machine, earliest, latest }: ClockBounds,
) -> ValidationRules {
    ValidationRules {
        now_ms: machine.0,
        timestamp_type: timestamp_type(config),
        timestamp_before_max_ms: config.timestamp_before_max_ms.saturating_add(machine.0 - earliest.0),
        timestamp_after_max_ms: config.timestamp_after_max_ms.saturating_add(latest.0 - machine.0),
        keys: if config.is_compacted() { KeyPolicy::Required } else { KeyPolicy::Optional },
        decompressed_bytes_max: limits::DECOMPRESSED_BATCH_BYTES_MAX,
    }
}

fn timestamp_type(config: &TopicConfig) -> TimestampType {
    match config.timestamp_type {
        log::TimestampType::CreateTime => TimestampType::CreateTime,
        log::TimestampType::LogAppendTime => TimestampType::LogAppendTime,
    }
}

/// Returns the rejection for a batch above `max.message.bytes`. Like Kafka, the broker checks the size on
/// arrival and again after recompression.
fn too_large(bytes: usize, config: &TopicConfig) -> Rejection {
    let reason = RejectionReason::TooLarge { bytes, max: config.max_message_bytes };
    Rejection::new(ErrorCode::MessageTooLarge, reason)
}

fn target_codec(config: &TopicConfig, codec: Codec) -> Codec {
    match config.compression_type {
        CompressionType::Producer => codec,
        CompressionType::Uncompressed => Codec::None,
        CompressionType::Gzip => Codec::Gzip,
        CompressionType::Snappy => Codec::Snappy,
        CompressionType::Lz4 => Codec::Lz4,
        CompressionType::Zstd => Codec::Zstd,
    }
}

impl ValidatedBatch<'_> {
    fn needs_recompression(&self) -> bool {
        self.codecs.0 != self.codecs.1 || self.accepted.must_recompress
    }

    /// Returns the maximum number of bytes by which recompression can grow the batch.
    pub fn max_growth(&self) -> usize {
        if !self.needs_recompression() {
            return 0;
        }
        let size_max = HEADER_LEN + self.decompressed_bytes.unwrap_or(limits::DECOMPRESSED_BATCH_BYTES_MAX);
        size_max.min(self.config.max_message_bytes as usize).saturating_sub(self.batch.bytes.len())
    }

    /// Returns the size class of the work to recompress the batch.
    pub fn work_size(&self) -> WorkSize {
        match self.decompressed_bytes.map(|bytes| bytes.max(self.batch.bytes.len() - HEADER_LEN)) {
            Some(..=limits::RECOMPRESS_STEP_BYTES) => WorkSize::Small,
            Some(..limits::RECOMPRESS_LARGE_BYTES) => WorkSize::Medium,
            _ => WorkSize::Large,
        }
    }

    /// Applies the topic's timestamp type and compression type, and returns the batch to append.
    ///
    /// # Errors
    /// Fails if the recompressed batch exceeds `max.message.bytes`, or if the wait for a recompression permit
    /// times out.
    pub async fn prepare(self, budget: &ValidationBudget<'_>) -> Result<PreparedBatch, Rejection> {
        let (work_size, needs_recompression) = (self.work_size(), self.needs_recompression());
        let ValidatedBatch { mut batch, codecs, accepted, decompressed_bytes, config, now_ms } = self;
        let original_header = batch.header;
        if needs_recompression {
            let _permit = budget.acquire(work_size).await.map_err(overloaded)?;
            // Boxed because this path is rare and would enlarge the future of every connection.
            batch = Box::pin(recompress(&batch, codecs.1, config, decompressed_bytes, work_size)).await?;
        }
        // Only the broker may flag a batch, or a client could forge hidden records.
        if accepted.must_restamp || batch.header.attributes.is_flagged() {
            // The new header is written when the batch is copied into the log. The other bytes under the CRC
            // are unchanged.
            let attributes =
                batch.header.attributes.with_timestamp_type(timestamp_type(config)).without_flags();
            let header = BatchHeader { attributes, max_timestamp: accepted.max_timestamp, ..batch.header };
            batch.header = BatchHeader { crc: storage::crc_with_header(&header, &batch.header), ..header };
        }
        let append_time_ms = match timestamp_type(config) {
            TimestampType::CreateTime => -1,
            TimestampType::LogAppendTime => now_ms,
        };
        Ok(PreparedBatch {
            header: batch.header,
            bytes: batch.bytes,
            original_header,
            append_time_ms,
            reserved_headers: accepted.reserved_headers,
        })
    }
}

/// Recompresses a batch with `codec`. The record encoding does not change, so records are not parsed.
///
/// Fails as soon as the output exceeds `max.message.bytes`, because a small batch can expand enormously.
/// Small work holds no permit and therefore does not yield.
async fn recompress(
    batch: &Batch,
    codec: Codec,
    config: &TopicConfig,
    decompressed_bytes: Option<usize>,
    work_size: WorkSize,
) -> Result<Batch, Rejection> {
    let is_large = decompressed_bytes.is_some_and(|bytes| bytes > limits::RECOMPRESS_FAST_THRESHOLD_BYTES);
    let level = match codec {
        Codec::Gzip | Codec::Zstd if is_large => Some(1),
        Codec::Gzip => Some(config.compression_gzip_level),
        Codec::Zstd => Some(config.compression_zstd_level),
        Codec::None | Codec::Snappy | Codec::Lz4 => None,
    };
    let check_size = |bytes: usize| {
        let fits = bytes <= config.max_message_bytes as usize
            || is_injected(InjectedBug::SizeCheckedBeforeRecompression);
        if fits { Ok(()) } else { Err(too_large(bytes, config)) }
    };
    let records = &batch.bytes[HEADER_LEN..];
    let source_codec = batch.header.codec().map_err(|error| malformed(&error))?;
    let mut decompressor = Decompressor::new(source_codec, records, limits::DECOMPRESSED_BATCH_BYTES_MAX)
        .map_err(|error| malformed(&error))?;
    let decompressed_bytes = decompressed_bytes.map(|bytes| bytes as u64);
    let mut compressor = Compressor::with_input_size(codec, level, vec![0; HEADER_LEN], decompressed_bytes)
        .map_err(|error| malformed(&error))?;
    loop {
        let count = decompressor.buffered().len().min(limits::RECOMPRESS_STEP_BYTES);
        compressor.write(&decompressor.buffered()[..count]).map_err(|error| malformed(&error))?;
        check_size(compressor.written_bytes())?;
        decompressor.consume(count);
        if decompressor.buffered().is_empty() && !decompressor.advance().map_err(|error| malformed(&error))? {
            break;
        }
        if work_size > WorkSize::Small {
            reactor::yield_if_needed().await;
        }
    }
    let mut bytes = compressor.finish().map_err(|error| malformed(&error))?;
    check_size(bytes.len())?;
    let mut header = batch.header;
    header.size = bytes.len();
    header.attributes = header.attributes.with_codec(codec);
    bytes[..HEADER_LEN].copy_from_slice(&header.to_bytes());
    header.crc = compute_crc(&bytes).await.value();
    bytes[..HEADER_LEN].copy_from_slice(&header.to_bytes());
    record_batch::single_batch(&Bytes::from(bytes)).map_err(|error| malformed(&error))
}

/// Returns the rejection for data that is not exactly one batch. Kafka checks this before it looks at the
/// topic.
fn not_one_batch(error: &BatchError, version: i16) -> Rejection {
    let reason = match error {
        BatchError::Short { available: 0 } => RejectionReason::Missing(version),
        BatchError::MultipleBatches => RejectionReason::Several(version),
        BatchError::Magic(0 | 1) => RejectionReason::OldFormat(version),
        other => return malformed(other),
    };
    Rejection::new(ErrorCode::InvalidRecord, reason)
}

fn malformed(error: &BatchError) -> Rejection {
    let (code, stage) = match error {
        BatchError::Length(_) | BatchError::Magic(_) | BatchError::Crc { .. } => {
            (ErrorCode::CorruptMessage, RejectionStage::Request)
        }
        BatchError::TooLarge { .. } => (ErrorCode::MessageTooLarge, RejectionStage::Request),
        BatchError::Short { .. } | BatchError::Truncated { .. } | BatchError::MultipleBatches => {
            (ErrorCode::InvalidRecord, RejectionStage::Request)
        }
        BatchError::Codec(_) => (ErrorCode::UnsupportedCompressionType, RejectionStage::Records),
        BatchError::Compressed { .. } | BatchError::Record { .. } | BatchError::TrailingBytes => {
            (ErrorCode::InvalidRecord, RejectionStage::Records)
        }
    };
    Rejection { stage, code, reason: RejectionReason::Malformed(error.clone()) }
}

/// Returns a retriable rejection for a batch that timed out waiting for validation. Nothing was appended.
pub fn overloaded(_: Overloaded) -> Rejection {
    Rejection::new(ErrorCode::RequestTimedOut, RejectionReason::Overloaded)
}

fn invalid_records(error: ValidationError) -> Rejection {
    let (code, reason) = match error {
        ValidationError::Malformed(error) => return malformed(&error),
        ValidationError::Batch(rule) => (batch_rule_code(rule), RejectionReason::Batch(rule)),
        ValidationError::Records(records) => {
            let has_timestamp_error = records.iter().any(|record| match record.rule {
                RecordViolation::TimestampRange(_) | RecordViolation::AppendTimeFromClient => true,
                RecordViolation::KeyMissing => false,
            });
            let code =
                if has_timestamp_error { ErrorCode::InvalidTimestamp } else { ErrorCode::InvalidRecord };
            (code, RejectionReason::Records(records.into()))
        }
    };
    Rejection { stage: RejectionStage::Records, code, reason }
}

fn batch_rule_code(rule: BatchViolation) -> ErrorCode {
    match rule {
        BatchViolation::MaxTimestamp(_) => ErrorCode::InvalidTimestamp,
        BatchViolation::BaseOffset(_)
        | BatchViolation::OffsetRange { .. }
        | BatchViolation::Empty
        | BatchViolation::TooManyRecords { .. }
        | BatchViolation::Control
        | BatchViolation::DeleteHorizon
        | BatchViolation::Sequence(_) => ErrorCode::InvalidRecord,
    }
}

fn fmt_batch_rule(rule: BatchViolation, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    match rule {
        BatchViolation::BaseOffset(offset) => {
            write!(f, "The baseOffset of the record batch in the append should be 0, but it is {offset}")
        }
        BatchViolation::OffsetRange { last_offset_delta, record_count } => write!(
            f,
            "Record batch has {record_count} records but its last offset delta is {last_offset_delta}"
        ),
        BatchViolation::Empty => f.write_str("Record batch contains no records"),
        BatchViolation::TooManyRecords { record_count, bytes } => {
            write!(f, "Record batch claims {record_count} records in {bytes} bytes")
        }
        BatchViolation::MaxTimestamp(timestamp) => {
            write!(f, "The largest timestamp {timestamp} of the record batch is out of range")
        }
        BatchViolation::Control => f.write_str("Clients are not allowed to write control records"),
        BatchViolation::DeleteHorizon => f.write_str("Clients are not allowed to set a delete horizon"),
        BatchViolation::Sequence(sequence) => {
            write!(f, "Invalid sequence number {sequence} in record batch of a producer with an id")
        }
    }
}

/// Returns the error message for a record that violates `rule`.
pub fn record_error_message(rule: RecordViolation) -> String {
    match rule {
        RecordViolation::KeyMissing => "Compacted topic cannot accept message without key".to_owned(),
        RecordViolation::TimestampRange(timestamp) => {
            format!("Timestamp {timestamp} of the record is out of range")
        }
        RecordViolation::AppendTimeFromClient => {
            "Invalid timestamp type: a producer must not set LogAppendTime".to_owned()
        }
    }
}

#[cfg(test)]
mod tests {
    use storage::types::Timestamp;
    use wire::kafka::batch_builder::{BatchBuilder, NewRecord};

    use super::*;
    use broker_config::Settings;
    use broker_config::topic_config::{Layers, Overrides};

    const DAY_MS: i64 = 86_400_000;
    const TODAY: i64 = 20_000 * DAY_MS;

    /// Returns whether a topic that allows timestamps up to a week old accepts `timestamp`.
    fn accepts(timestamp: i64, clocks: [i64; 3]) -> bool {
        let before = ("message.timestamp.before.max.ms".to_owned(), (7 * DAY_MS).to_string());
        let (topic, none, started) = (Overrides::from([before]), Overrides::new(), Settings::default());
        let layers = Layers { topic: &topic, node: &none, cluster: &none, startup: &started };
        let [earliest, machine, latest] = clocks.map(Timestamp);
        let rules = rules(&layers.resolve().unwrap(), ClockBounds { wall: machine, earliest, latest });
        let mut batch = BatchBuilder::new(Codec::None);
        batch.push(&NewRecord { timestamp, value: Some(b"x"), ..NewRecord::default() });
        let bytes = batch.build().unwrap();
        let batch = record_batch::single_batch(&bytes).unwrap();
        record_validation::validate_header(&batch, &rules).is_ok()
    }

    #[test]
    fn correct_timestamp_is_accepted_when_system_clock_is_wrong() {
        assert!(accepts(TODAY, [0, 0, TODAY]), "the system clock was reset to 1970");
        assert!(
            accepts(TODAY, [TODAY, TODAY + 30 * DAY_MS, TODAY + 30 * DAY_MS]),
            "the system clock is a month ahead"
        );
        for clocks in [[TODAY; 3], [TODAY - DAY_MS, TODAY - DAY_MS, TODAY]] {
            assert!(!accepts(TODAY + DAY_MS, clocks), "the timestamp is in the future by every clock");
            assert!(!accepts(TODAY - 9 * DAY_MS, clocks), "the timestamp is too old by every clock");
        }
    }
}
