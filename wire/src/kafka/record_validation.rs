//! Validates produced batches before they are appended.
//!
//! The checks follow those of Kafka 4.x (`UnifiedLog`, `LogValidator`) in the same order: a single batch, the
//! CRC, base offset 0, a record count that matches the offset range, no control records, and a sequence
//! number if there is a producer ID. Each record is then checked for a key, if the topic is compacted, and
//! for its timestamp.
//!
//! Three checks are stricter than Kafka's. A delete horizon is rejected, the size of every compressed record
//! must be correct, and offset deltas must be 0, 1, 2, ..., whereas Kafka rewrites (compressed) or trusts
//! (uncompressed) other deltas.
//!
//! The broker maps these errors to error codes in one place. The variants document the codes that Kafka uses.

use super::compression::Codec;
use super::record_batch::{Batch, BatchError, BatchHeader, HEADER_LEN, NO_TIMESTAMP, TimestampType};
use super::record_walk::{OffsetGaps, RecordSummary, RecordWalker, Step};
use super::reserved_headers::ReservedHeaders;
use crate::limits::{RECORD_BYTES_MIN, RECORD_ERRORS_MAX, RECORDS_PER_COMPRESSED_BYTE_MAX};

/// The topic settings and the time that a batch is validated against.
#[derive(Debug, Clone, Copy)]
pub struct ValidationRules {
    /// The current wall clock time in milliseconds.
    pub now_ms: i64,
    /// `message.timestamp.type`.
    pub timestamp_type: TimestampType,
    /// `message.timestamp.before.max.ms`
    pub timestamp_before_max_ms: i64,
    /// `message.timestamp.after.max.ms`
    pub timestamp_after_max_ms: i64,
    /// Whether records need keys, which is the case if `cleanup.policy` includes `compact`.
    pub keys: KeyPolicy,
    /// The maximum decompressed size of the records.
    pub decompressed_bytes_max: usize,
}

impl ValidationRules {
    /// Returns `true` if `timestamp` is within the allowed range or is `NO_TIMESTAMP`.
    fn allows_timestamp(&self, timestamp: i64) -> bool {
        let age = self.now_ms.saturating_sub(timestamp);
        let late = age > self.timestamp_before_max_ms;
        let early = age.saturating_neg() > self.timestamp_after_max_ms;
        timestamp == NO_TIMESTAMP || !(late || early)
    }
}

/// Whether records need keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyPolicy {
    /// Keys may be null.
    Optional,
    /// Keys must not be null, because the topic is compacted.
    Required,
}

/// The reason why a produced batch is rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ValidationError {
    /// The batch or its records cannot be parsed. See the inner error for the code.
    Malformed(BatchError),
    /// The batch header violates a rule (`INVALID_RECORD`).
    Batch(BatchViolation),
    /// The first invalid records, up to [`RECORD_ERRORS_MAX`], which the response lists in `record_errors`.
    /// The code is `INVALID_TIMESTAMP` if any has a timestamp error, and otherwise `INVALID_RECORD`.
    Records(Vec<RecordError>),
}

/// A violation in a batch header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BatchViolation {
    /// The base offset is not 0.
    BaseOffset(i64),
    /// The last offset delta is negative or does not match the record count.
    OffsetRange {
        /// The last offset delta in the header.
        last_offset_delta: i32,
        /// The record count in the header.
        record_count: i32,
    },
    /// The batch has no records.
    Empty,
    /// The header declares more records than the batch can hold. Reported only by header-only validation.
    TooManyRecords {
        /// The record count in the header.
        record_count: i32,
        /// The size of the records as sent, without decompression.
        bytes: usize,
    },
    /// The max timestamp is out of range (`INVALID_TIMESTAMP`). Reported only by header-only validation.
    MaxTimestamp(i64),
    /// The batch is a control batch, which only brokers may write.
    Control,
    /// The batch has a delete horizon, which only compaction may set. A client could use one to have
    /// tombstones removed before consumers read them.
    DeleteHorizon,
    /// The batch has a producer ID but no sequence number.
    Sequence(i32),
}

/// An invalid record in a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordError {
    /// The zero-based index of the record in the batch.
    pub index: u32,
    /// The rule that the record violates.
    pub rule: RecordViolation,
}

/// A violation in a single record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordViolation {
    /// The record has no key, but the topic is compacted (`INVALID_RECORD`).
    KeyMissing,
    /// The timestamp is too far from the broker's clock (`INVALID_TIMESTAMP`).
    TimestampRange(i64),
    /// The producer set the timestamp type to `LogAppendTime` (`INVALID_TIMESTAMP`).
    AppendTimeFromClient,
}

impl From<BatchError> for ValidationError {
    fn from(error: BatchError) -> Self {
        Self::Malformed(error)
    }
}

/// The properties of a batch that passed validation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchSummary {
    /// The number of records, at least 1.
    pub record_count: u32,
    /// The largest record timestamp in milliseconds, or -1 if there is none. For `LogAppendTime` topics, the
    /// current time.
    pub max_timestamp: i64,
    /// The decompressed size of the records.
    pub record_bytes: usize,
    /// Whether the header's timestamp type or max timestamp must be corrected with
    /// [`set_timestamps`](super::record_batch::set_timestamps) before the batch is stored.
    pub must_restamp: bool,
    /// Whether the batch must be recompressed before it is stored, because not all consumers can read it (for
    /// example, concatenated streams).
    pub must_recompress: bool,
    /// The reserved headers that any of the records has. Header-only validation finds none.
    pub reserved_headers: ReservedHeaders,
}

/// Fully validates a produced batch, of which only the header has been parsed.
///
/// # Errors
/// Returns the first [`ValidationError`] in Kafka's order.
pub fn validate(batch: &Batch, rules: &ValidationRules) -> Result<BatchSummary, ValidationError> {
    let mut validation = BatchValidator::new(batch, rules)?;
    loop {
        if let Some(accepted) = validation.advance(usize::MAX)? {
            return Ok(accepted);
        }
    }
}

/// Validates only the CRC and the header, and trusts plausible claims about the records.
///
/// A client can misdescribe its records. It cannot claim offsets that cost it no bytes, which would fill a
/// segment's offset range with one batch, or a timestamp that retention never reaches.
///
/// # Errors
/// Fails like [`validate`], for the violations that are visible in the header.
pub fn validate_header(batch: &Batch, rules: &ValidationRules) -> Result<BatchSummary, ValidationError> {
    batch.header.verify_crc(&batch.bytes)?;
    validate_header_without_crc(batch, rules)
}

/// Like [`validate_header`], for a batch whose CRC is already verified.
///
/// # Errors
/// Fails like [`validate_header`].
pub fn validate_header_without_crc(
    batch: &Batch,
    rules: &ValidationRules,
) -> Result<BatchSummary, ValidationError> {
    let header = &batch.header;
    check_header(header).map_err(ValidationError::Batch)?;
    let bytes = batch.bytes.len() - HEADER_LEN;
    let max_records = match header.codec()? {
        Codec::None => bytes / RECORD_BYTES_MIN,
        Codec::Gzip | Codec::Snappy | Codec::Lz4 | Codec::Zstd => bytes * RECORDS_PER_COMPRESSED_BYTE_MAX,
    };
    let record_count = header.record_count;
    if record_count as usize > max_records {
        return Err(ValidationError::Batch(BatchViolation::TooManyRecords { record_count, bytes }));
    }
    let max_timestamp = match rules.timestamp_type {
        TimestampType::CreateTime if !rules.allows_timestamp(header.max_timestamp) => {
            return Err(ValidationError::Batch(BatchViolation::MaxTimestamp(header.max_timestamp)));
        }
        TimestampType::CreateTime => header.max_timestamp,
        TimestampType::LogAppendTime => rules.now_ms,
    };
    Ok(BatchSummary {
        record_count: record_count as u32,
        max_timestamp,
        record_bytes: bytes,
        must_recompress: false,
        reserved_headers: ReservedHeaders::NONE,
        must_restamp: header.attributes.timestamp_type() != rules.timestamp_type
            || header.max_timestamp != max_timestamp,
    })
}

/// An incremental [`validate`], built on a [`RecordWalker`]. The CRC and header are checked on creation.
pub struct BatchValidator<'b> {
    walk: RecordWalker<'b>,
    header: BatchHeader,
    rules: ValidationRules,
    record_errors: Vec<RecordError>,
    largest_timestamp: i64,
    reserved_headers: ReservedHeaders,
}

impl<'b> BatchValidator<'b> {
    /// Checks the CRC and header, and prepares to validate the records.
    ///
    /// # Errors
    /// Fails if the CRC or the header is invalid.
    pub fn new(batch: &'b Batch, rules: &ValidationRules) -> Result<Self, ValidationError> {
        batch.header.verify_crc(&batch.bytes)?;
        Self::without_crc_check(batch, rules)
    }

    /// Like [`Self::new`], for a batch whose CRC is already verified.
    ///
    /// # Errors
    /// Fails like [`Self::new`].
    pub fn without_crc_check(batch: &'b Batch, rules: &ValidationRules) -> Result<Self, ValidationError> {
        let header = batch.header;
        check_header(&header).map_err(ValidationError::Batch)?;
        // Walk with the timestamp type that the batch will be stored with. A client-set `LogAppendTime` would
        // otherwise hide record timestamps that consumers later see.
        let attributes = header.attributes.with_timestamp_type(rules.timestamp_type);
        let stored = BatchHeader { attributes, ..header };
        let walk =
            RecordWalker::new(&batch.bytes, &stored, rules.decompressed_bytes_max, OffsetGaps::Forbidden)?;
        Ok(Self {
            walk,
            header,
            rules: *rules,
            record_errors: Vec::new(),
            largest_timestamp: NO_TIMESTAMP,
            reserved_headers: ReservedHeaders::NONE,
        })
    }

    /// Returns the number of bytes decompressed so far.
    #[must_use]
    pub fn decompressed_bytes(&self) -> usize {
        self.walk.decompressed_bytes()
    }

    /// Validates about `budget` decompressed bytes. Returns the result once the whole batch is validated, and
    /// `None` before that.
    ///
    /// # Errors
    /// Returns the first [`ValidationError`] in Kafka's order.
    pub fn advance(&mut self, budget: usize) -> Result<Option<BatchSummary>, ValidationError> {
        let Self { walk, header, rules, record_errors, largest_timestamp, reserved_headers } = self;
        let finished = walk.advance(budget, &mut |record| {
            *largest_timestamp = (*largest_timestamp).max(record.timestamp);
            *reserved_headers = reserved_headers.union(record.reserved_headers);
            if let Some(rule) = check_record(record, header, rules) {
                record_errors.push(RecordError { index: record.index, rule });
            }
            if record_errors.len() == RECORD_ERRORS_MAX { Step::Stop } else { Step::Next }
        })?;
        let Some(record_bytes) = finished else { return Ok(None) };
        if !record_errors.is_empty() {
            return Err(ValidationError::Records(std::mem::take(record_errors)));
        }
        let max_timestamp = match rules.timestamp_type {
            TimestampType::CreateTime => *largest_timestamp,
            TimestampType::LogAppendTime => rules.now_ms,
        };
        Ok(Some(BatchSummary {
            record_count: header.record_count as u32,
            max_timestamp,
            record_bytes,
            must_recompress: !walk.is_portable(),
            reserved_headers: *reserved_headers,
            must_restamp: header.attributes.timestamp_type() != rules.timestamp_type
                || header.max_timestamp != max_timestamp,
        }))
    }
}

/// Validates the header fields of a produced batch.
pub fn check_header(header: &BatchHeader) -> Result<(), BatchViolation> {
    if header.base_offset != 0 {
        return Err(BatchViolation::BaseOffset(header.base_offset));
    }
    let range = BatchViolation::OffsetRange {
        last_offset_delta: header.last_offset_delta,
        record_count: header.record_count,
    };
    if header.last_offset_delta < 0 {
        return Err(range);
    }
    if header.record_count <= 0 {
        return Err(BatchViolation::Empty);
    }
    if i64::from(header.last_offset_delta) + 1 != i64::from(header.record_count) {
        return Err(range);
    }
    if header.attributes.is_control() {
        return Err(BatchViolation::Control);
    }
    if header.attributes.has_delete_horizon() {
        return Err(BatchViolation::DeleteHorizon);
    }
    if header.has_producer_id() && header.base_sequence < 0 {
        return Err(BatchViolation::Sequence(header.base_sequence));
    }
    Ok(())
}

fn check_record(
    record: &RecordSummary,
    header: &BatchHeader,
    rules: &ValidationRules,
) -> Option<RecordViolation> {
    if rules.keys == KeyPolicy::Required && record.key_len.is_none() {
        return Some(RecordViolation::KeyMissing);
    }
    if rules.timestamp_type == TimestampType::CreateTime && record.timestamp != NO_TIMESTAMP {
        return (!rules.allows_timestamp(record.timestamp))
            .then_some(RecordViolation::TimestampRange(record.timestamp));
    }
    let has_append_time = header.attributes.timestamp_type() == TimestampType::LogAppendTime;
    has_append_time.then_some(RecordViolation::AppendTimeFromClient)
}
