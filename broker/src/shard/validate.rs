//! What a produced batch must be before it is appended, as Kafka's log validation has it.
//!
//! Runs on the shard of the connection, so that checking spreads over the cores. Gives the bytes to store: those
//! that came, except that the topic's clock or codec may ask for others, and so may consumers that do not read all that a codec allows.

use std::fmt;

use bytes::Bytes;
use reactor::planted::{Planted, planted};
use storage::Clocks;
use wire::kafka::compression::{Codec, Compressor, Decompressor};
use wire::kafka::error_code::ErrorCode;
use wire::kafka::record_batch::{
    self, Batch, BatchError, BatchHeader, CRC_COVERS_FROM, CrcSteps, HEADER_LEN, TimestampType,
};
use wire::kafka::record_validation::{
    self, Accepted, BatchRule, Keys, RecordRefusal, RecordRule, Refusal, Rules, Validation,
};

use super::budgets::long_checks::{Crowded, Need, RequestChecks};
use crate::config::log::{self, CompressionType};
use crate::config::topic_config::TopicConfig;
use crate::limits;

/// How far records are looked into.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Depth {
    /// Every record, compressed ones too.
    Records,
    /// The batch's header and CRC; what the header says of its records is believed.
    Header,
}

/// A batch that may be appended.
#[derive(Debug, Clone)]
pub struct Checked {
    /// The whole batch; its header is set when it is staged.
    pub bytes: Bytes,
    /// That header, but for offset and epoch.
    pub header: BatchHeader,
    /// The header with which its client sent it, before the topic changed it.
    pub sent: BatchHeader,
    /// The broker's time if the topic stamps with it, or -1.
    pub append_time_ms: i64,
}

/// A batch whose records may be appended, as it came.
pub struct Vetted<'a> {
    batch: Batch,
    /// How it is compressed, and how its topic wants it.
    codecs: (Codec, Codec),
    accepted: Accepted,
    /// What the records decompress to, if that is known.
    unpacked_bytes: Option<usize>,
    config: &'a TopicConfig,
    now_ms: i64,
}

/// Where Kafka looks for a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FoundIn {
    /// The request, before its partition's log is looked at: the answer names no log start.
    Request,
    /// The records, as they are about to be appended: the answer names the log start.
    Records,
}

/// A batch that is refused: the partition's error in the answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    /// Which check it failed.
    pub found_in: FoundIn,
    /// Kafka's code.
    pub code: ErrorCode,
    /// What the client is told beside it.
    pub reason: Reason,
}

/// What is wrong with a batch. Its words are made when it is told.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reason {
    /// There is none, in a request of this version.
    Missing(i16),
    /// There are several.
    Several(i16),
    /// It has an old format.
    OldFormat(i16),
    /// The request's version is older than zstd.
    TooOldForZstd(i16),
    /// It does not hold together.
    Malformed(BatchError),
    /// It is larger than its topic takes.
    TooLarge {
        /// Its bytes.
        bytes: usize,
        /// `max.message.bytes`
        max: i32,
    },
    /// Others are checked first, for too long.
    Crowded,
    /// It breaks a rule as a whole.
    Batch(BatchRule),
    /// These records of it do, in order.
    Records(Box<[RecordRefusal]>),
}

impl Rejection {
    fn new(code: ErrorCode, reason: Reason) -> Rejection {
        Rejection { found_in: FoundIn::Request, code, reason }
    }
}

impl Reason {
    /// The records at fault, if it is they.
    pub fn records(&self) -> &[RecordRefusal] {
        if let Reason::Records(records) = self { records } else { &[] }
    }

    /// Names `most` records at fault at most.
    pub fn name_records(&mut self, most: usize) {
        if let Reason::Records(records) = self {
            *records = records.iter().copied().take(most).collect();
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reason::Missing(version) => write!(
                f,
                "Produce requests with version {version} must have at least one record batch per partition"
            ),
            Reason::Several(version) => write!(
                f,
                "Produce requests with version {version} are only allowed to contain exactly one record batch per partition"
            ),
            Reason::OldFormat(version) => write!(
                f,
                "Produce requests with version {version} are only allowed to contain record batches with magic version 2"
            ),
            Reason::TooOldForZstd(version) => write!(
                f,
                "Produce requests with version {version} are not allowed to use ZStandard compression"
            ),
            Reason::Malformed(error) => error.fmt(f),
            Reason::TooLarge { bytes, max } => write!(
                f,
                "The record batch size is {bytes} bytes which exceeds the maximum configured value of {max}."
            ),
            Reason::Crowded => f.write_str("Too many large batches are waiting to be checked"),
            Reason::Batch(rule) => batch_rule(*rule, f),
            Reason::Records(_) => f.write_str("One or more records have been rejected"),
        }
    }
}

/// The version of the produce request from which zstd is known to the client (KIP-110).
const ZSTD_FROM_VERSION: i16 = 7;

/// Checks the records of one partition of a produce request. A small batch may decompress to very much: others have their
/// turn in between, and of long checks one goes on at a time, so that many such batches take no more of them than one does.
pub async fn check<'a>(
    records: Option<Bytes>,
    config: &'a TopicConfig,
    clocks: Clocks,
    (version, depth): (i16, Depth),
    long: &RequestChecks<'_>,
) -> Result<Vetted<'a>, Rejection> {
    long.go_on().map_err(crowded)?;
    let records = records.unwrap_or_default();
    let batch = record_batch::single_batch(&records).map_err(|error| not_one_batch(&error, version))?;
    let codec = batch.header.codec().map_err(|error| malformed(&error))?;
    if codec == Codec::Zstd && version < ZSTD_FROM_VERSION {
        return Err(Rejection::new(ErrorCode::UnsupportedCompressionType, Reason::TooOldForZstd(version)));
    }
    if batch.bytes.len() > config.max_message_bytes as usize {
        return Err(too_large(batch.bytes.len(), config));
    }
    crc_of(&batch.bytes).await.finish(&batch.header).map_err(|error| malformed(&error))?;
    // One batch that nobody can read would stop the compaction of its partition.
    let depth = if depth == Depth::Header && config.is_compacted() { Depth::Records } else { depth };
    let accepted = match depth {
        Depth::Records => check_records(&batch, codec, &rules(config, clocks), long).await?,
        Depth::Header => {
            record_validation::validate_header_only(&batch, &rules(config, clocks)).map_err(refused)?
        }
    };
    let is_known = depth == Depth::Records || codec == Codec::None;
    let unpacked_bytes = is_known.then_some(accepted.record_bytes);
    let codecs = (codec, wanted_codec(config, codec));
    Ok(Vetted { batch, codecs, accepted, unpacked_bytes, config, now_ms: clocks.machine.0 })
}

/// Whether checking and storing these records may take much longer than their bytes let one think.
pub fn has_codec(records: Option<&[u8]>, config: &TopicConfig) -> bool {
    let header = records.and_then(|records| BatchHeader::parse(records).ok());
    let codec = header.and_then(|header| header.codec().ok());
    codec.is_some_and(|codec| codec != Codec::None || wanted_codec(config, codec) != Codec::None)
}

/// The checksum of a batch, with rests in between: of the largest it takes 10 ms and more.
async fn crc_of(batch: &[u8]) -> CrcSteps {
    let mut crc = CrcSteps::default();
    let mut left = &batch[CRC_COVERS_FROM..];
    while let Some((step, rest)) = left.split_at_checked(limits::CRC_STEP_BYTES) {
        crc.take(step);
        left = rest;
        reactor::give_way().await;
    }
    crc.take(left);
    crc
}

/// Goes through the records. When that takes more room than there is, or it is the turn of others, it begins anew later: until then
/// it holds nothing.
async fn check_records(
    batch: &Batch,
    codec: Codec,
    rules: &Rules,
    long: &RequestChecks<'_>,
) -> Result<Accepted, Rejection> {
    let need = |bytes: usize| match bytes {
        // Nothing is unpacked.
        _ if codec == Codec::None => Need::Step,
        limits::CHECK_LONG_BYTES.. => Need::Turn,
        limits::CHECK_STEP_BYTES.. => Need::Place,
        _ => Need::Step,
    };
    // They are seldom fewer than as they came.
    let mut expected = batch.bytes.len();
    let mut undisturbed = limits::CHECK_TURN_MAX;
    loop {
        let mut room = long.room(need(expected)).await.map_err(crowded)?;
        let mut validation = Validation::of_records(batch, rules).map_err(refused)?;
        let mut done = 0;
        loop {
            if let Some(accepted) = validation.go_on(limits::CHECK_STEP_BYTES).map_err(refused)? {
                return Ok(accepted);
            }
            done += limits::CHECK_STEP_BYTES;
            expected = expected
                .max(validation.unpacked_bytes())
                .max(limits::CHECK_STEP_BYTES)
                .max(done / limits::CHECK_WORK_A_BYTE_MAX);
            if need(expected) > room.suffices_for {
                let Some(more) = long.room_now(need(expected)) else { break };
                room = more;
            }
            if room.is_over(undisturbed) && long.may_wait() {
                // It may need longer, and is not disturbed as soon again.
                undisturbed *= 2;
                break;
            }
            reactor::give_way().await;
        }
    }
}

/// The time of a record is out of range only when it is by every clock that may be right: a producer must not be refused because the
/// machine's is wrong.
fn rules(config: &TopicConfig, Clocks { machine, earliest, latest }: Clocks) -> Rules {
    Rules {
        now_ms: machine.0,
        timestamp_type: clock(config),
        timestamp_before_max_ms: config.timestamp_before_max_ms.saturating_add(machine.0 - earliest.0),
        timestamp_after_max_ms: config.timestamp_after_max_ms.saturating_add(latest.0 - machine.0),
        keys: if config.is_compacted() { Keys::Required } else { Keys::Optional },
        decompressed_bytes_max: limits::DECOMPRESSED_BATCH_BYTES_MAX,
    }
}

fn clock(config: &TopicConfig) -> TimestampType {
    match config.timestamp_type {
        log::TimestampType::CreateTime => TimestampType::CreateTime,
        log::TimestampType::LogAppendTime => TimestampType::LogAppendTime,
    }
}

/// Kafka's refusal of a batch that is larger than the topic takes. It asks twice: when the batch has come, and when it has the
/// topic's codec.
fn too_large(bytes: usize, config: &TopicConfig) -> Rejection {
    let reason = Reason::TooLarge { bytes, max: config.max_message_bytes };
    Rejection::new(ErrorCode::MessageTooLarge, reason)
}

fn wanted_codec(config: &TopicConfig, codec: Codec) -> Codec {
    match config.compression_type {
        CompressionType::Producer => codec,
        CompressionType::Uncompressed => Codec::None,
        CompressionType::Gzip => Codec::Gzip,
        CompressionType::Snappy => Codec::Snappy,
        CompressionType::Lz4 => Codec::Lz4,
        CompressionType::Zstd => Codec::Zstd,
    }
}

impl Vetted<'_> {
    fn is_compressed_anew(&self) -> bool {
        self.codecs.0 != self.codecs.1 || self.accepted.must_recompress
    }

    /// Bytes by which it may grow when its topic compresses anew.
    pub fn grows_by(&self) -> usize {
        if !self.is_compressed_anew() {
            return 0;
        }
        let most = HEADER_LEN + self.unpacked_bytes.unwrap_or(limits::DECOMPRESSED_BATCH_BYTES_MAX);
        most.min(self.config.max_message_bytes as usize).saturating_sub(self.batch.bytes.len())
    }

    /// The room that it takes to compress it anew.
    pub fn need(&self) -> Need {
        match self.unpacked_bytes.map(|bytes| bytes.max(self.batch.bytes.len() - HEADER_LEN)) {
            Some(..=limits::COMPRESS_STEP_BYTES) => Need::Step,
            Some(..limits::COMPRESS_LONG_BYTES) => Need::Place,
            _ => Need::Turn,
        }
    }

    /// The bytes as the topic wants them: its clock, its codec.
    ///
    /// # Errors
    /// They are more than the topic takes, or there was no room to compress them for too long.
    pub async fn stored(self, long: &RequestChecks<'_>) -> Result<Checked, Rejection> {
        let (need, anew) = (self.need(), self.is_compressed_anew());
        let Vetted { mut batch, codecs, accepted, unpacked_bytes, config, now_ms } = self;
        let sent = batch.header;
        if anew {
            let _room = long.room(need).await.map_err(crowded)?;
            // In a box: few need its state, and it would else be part of every connection.
            batch = Box::pin(recompressed(&batch, codecs.1, config, unpacked_bytes, need)).await?;
        }
        if accepted.must_restamp {
            // The log's copy gets it. What the checksum covers beside that is as it was.
            let attributes = batch.header.attributes.with_timestamp_type(clock(config));
            let header = BatchHeader { attributes, max_timestamp: accepted.max_timestamp, ..batch.header };
            batch.header = BatchHeader { crc: storage::crc_with(&header, &batch.header), ..header };
        }
        let append_time_ms = match clock(config) {
            TimestampType::CreateTime => -1,
            TimestampType::LogAppendTime => now_ms,
        };
        Ok(Checked { header: batch.header, bytes: batch.bytes, sent, append_time_ms })
    }
}

/// The same records, compressed otherwise. Their encoding does not change, so they are not taken apart. Refused as soon as they
/// are larger than the topic takes: few bytes may have become very many. Whoever has room for one step only does not rest.
async fn recompressed(
    batch: &Batch,
    codec: Codec,
    config: &TopicConfig,
    unpacked_bytes: Option<usize>,
    room: Need,
) -> Result<Batch, Rejection> {
    let is_large = unpacked_bytes.is_some_and(|bytes| bytes > limits::COMPRESS_QUICKLY_FROM_BYTES);
    let level = match codec {
        Codec::Gzip | Codec::Zstd if is_large => Some(1),
        Codec::Gzip => Some(config.compression_gzip_level),
        Codec::Zstd => Some(config.compression_zstd_level),
        Codec::None | Codec::Snappy | Codec::Lz4 => None,
    };
    let fits = |bytes: usize| {
        let fits = bytes <= config.max_message_bytes as usize || planted(Planted::SizeCheckedBeforeChange);
        if fits { Ok(()) } else { Err(too_large(bytes, config)) }
    };
    let records = &batch.bytes[HEADER_LEN..];
    let from = batch.header.codec().map_err(|error| malformed(&error))?;
    let mut plain = Decompressor::new(from, records, limits::DECOMPRESSED_BATCH_BYTES_MAX)
        .map_err(|error| malformed(&error))?;
    let unpacked_bytes = unpacked_bytes.map(|bytes| bytes as u64);
    let mut stored = Compressor::of(codec, level, vec![0; HEADER_LEN], unpacked_bytes)
        .map_err(|error| malformed(&error))?;
    loop {
        let count = plain.ready().len().min(limits::COMPRESS_STEP_BYTES);
        stored.write(&plain.ready()[..count]).map_err(|error| malformed(&error))?;
        fits(stored.written_bytes())?;
        plain.consume(count);
        if plain.ready().is_empty() && !plain.advance().map_err(|error| malformed(&error))? {
            break;
        }
        if room > Need::Step {
            reactor::give_way().await;
        }
    }
    let mut bytes = stored.finish().map_err(|error| malformed(&error))?;
    fits(bytes.len())?;
    let mut header = batch.header;
    header.size = bytes.len();
    header.attributes = header.attributes.with_codec(codec);
    bytes[..HEADER_LEN].copy_from_slice(&header.to_bytes());
    header.crc = crc_of(&bytes).await.value();
    bytes[..HEADER_LEN].copy_from_slice(&header.to_bytes());
    record_batch::single_batch(&Bytes::from(bytes)).map_err(|error| malformed(&error))
}

/// Bytes that are not exactly one batch: Kafka refuses them before it looks at the topic.
fn not_one_batch(error: &BatchError, version: i16) -> Rejection {
    let reason = match error {
        BatchError::Short { have: 0 } => Reason::Missing(version),
        BatchError::SeveralBatches => Reason::Several(version),
        BatchError::Magic(0 | 1) => Reason::OldFormat(version),
        other => return malformed(other),
    };
    Rejection::new(ErrorCode::InvalidRecord, reason)
}

fn malformed(error: &BatchError) -> Rejection {
    let (code, found_in) = match error {
        BatchError::Length(_) | BatchError::Magic(_) | BatchError::Crc { .. } => {
            (ErrorCode::CorruptMessage, FoundIn::Request)
        }
        BatchError::TooLarge { .. } => (ErrorCode::MessageTooLarge, FoundIn::Request),
        BatchError::Short { .. } | BatchError::Truncated { .. } | BatchError::SeveralBatches => {
            (ErrorCode::InvalidRecord, FoundIn::Request)
        }
        BatchError::Codec(_) => (ErrorCode::UnsupportedCompressionType, FoundIn::Records),
        BatchError::Compressed { .. } | BatchError::Record { .. } | BatchError::TrailingBytes => {
            (ErrorCode::InvalidRecord, FoundIn::Records)
        }
    };
    Rejection { found_in, code, reason: Reason::Malformed(error.clone()) }
}

/// Nothing was appended, and the client sends it again.
pub fn crowded(_: Crowded) -> Rejection {
    Rejection::new(ErrorCode::RequestTimedOut, Reason::Crowded)
}

fn refused(refusal: Refusal) -> Rejection {
    let (code, reason) = match refusal {
        Refusal::Malformed(error) => return malformed(&error),
        Refusal::Batch(rule) => (batch_rule_code(rule), Reason::Batch(rule)),
        Refusal::Records(records) => {
            let by_time = records.iter().any(|record| match record.rule {
                RecordRule::TimestampRange(_) | RecordRule::AppendTimeFromClient => true,
                RecordRule::KeyMissing => false,
            });
            let code = if by_time { ErrorCode::InvalidTimestamp } else { ErrorCode::InvalidRecord };
            (code, Reason::Records(records.into()))
        }
    };
    Rejection { found_in: FoundIn::Records, code, reason }
}

fn batch_rule_code(rule: BatchRule) -> ErrorCode {
    match rule {
        BatchRule::MaxTimestamp(_) => ErrorCode::InvalidTimestamp,
        BatchRule::BaseOffset(_)
        | BatchRule::OffsetRange { .. }
        | BatchRule::Empty
        | BatchRule::Crowded { .. }
        | BatchRule::Control
        | BatchRule::DeleteHorizon
        | BatchRule::Sequence(_) => ErrorCode::InvalidRecord,
    }
}

fn batch_rule(rule: BatchRule, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    match rule {
        BatchRule::BaseOffset(offset) => {
            write!(f, "The baseOffset of the record batch in the append should be 0, but it is {offset}")
        }
        BatchRule::OffsetRange { last_offset_delta, record_count } => write!(
            f,
            "Record batch has {record_count} records but its last offset delta is {last_offset_delta}"
        ),
        BatchRule::Empty => f.write_str("Record batch contains no records"),
        BatchRule::Crowded { record_count, bytes } => {
            write!(f, "Record batch claims {record_count} records in {bytes} bytes")
        }
        BatchRule::MaxTimestamp(timestamp) => {
            write!(f, "The largest timestamp {timestamp} of the record batch is out of range")
        }
        BatchRule::Control => f.write_str("Clients are not allowed to write control records"),
        BatchRule::DeleteHorizon => f.write_str("Clients are not allowed to set a delete horizon"),
        BatchRule::Sequence(sequence) => {
            write!(f, "Invalid sequence number {sequence} in record batch of a producer with an id")
        }
    }
}

/// What a client is told of one record that is refused.
pub fn record_rule(rule: RecordRule) -> String {
    match rule {
        RecordRule::KeyMissing => "Compacted topic cannot accept message without key".to_owned(),
        RecordRule::TimestampRange(timestamp) => {
            format!("Timestamp {timestamp} of the record is out of range")
        }
        RecordRule::AppendTimeFromClient => {
            "Invalid timestamp type: a producer cannot stamp with LogAppendTime".to_owned()
        }
    }
}

#[cfg(test)]
mod tests {
    use storage::types::Timestamp;
    use wire::kafka::batch_builder::{BatchBuilder, NewRecord};

    use super::*;
    use crate::config::Settings;
    use crate::config::topic_config::{Layers, Overrides};

    const DAY_MS: i64 = 86_400_000;
    const TODAY: i64 = 20_000 * DAY_MS;

    /// Whether a topic that takes records of the last week takes one of this time.
    fn takes(timestamp: i64, clocks: [i64; 3]) -> bool {
        let before = ("message.timestamp.before.max.ms".to_owned(), (7 * DAY_MS).to_string());
        let (topic, none, started) = (Overrides::from([before]), Overrides::new(), Settings::default());
        let layers = Layers { topic: &topic, node: &none, cluster: &none, started: &started };
        let [earliest, machine, latest] = clocks.map(Timestamp);
        let rules = rules(&layers.resolve().unwrap(), Clocks { machine, earliest, latest });
        let mut batch = BatchBuilder::new(Codec::None);
        batch.push(&NewRecord { timestamp, value: Some(b"x"), ..NewRecord::default() });
        let bytes = batch.build().unwrap();
        let batch = record_batch::single_batch(&bytes).unwrap();
        record_validation::validate_header(&batch, &rules).is_ok()
    }

    #[test]
    fn a_producer_with_the_right_time_is_not_refused_because_the_machines_is_wrong() {
        assert!(takes(TODAY, [0, 0, TODAY]), "the machine began in 1970");
        assert!(takes(TODAY, [TODAY, TODAY + 30 * DAY_MS, TODAY + 30 * DAY_MS]), "it is a month ahead");
        for clocks in [[TODAY; 3], [TODAY - DAY_MS, TODAY - DAY_MS, TODAY]] {
            assert!(!takes(TODAY + DAY_MS, clocks), "it comes from the future by every clock");
            assert!(!takes(TODAY - 9 * DAY_MS, clocks), "it is too old by every clock");
        }
    }
}
