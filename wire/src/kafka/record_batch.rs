//! In-place access to a v2 record batch: its 61-byte header, its CRC-32C, and the fields that a broker
//! rewrites.
//!
//! ```text
//!  0 base offset i64 | 8 batch length i32 | 12 partition leader epoch i32 | 16 magic i8 | 17 crc u32
//! 21 attributes i16 | 23 last offset delta i32 | 27 base timestamp i64 | 35 max timestamp i64
//! 43 producer id i64 | 51 producer epoch i16 | 53 base sequence i32 | 57 record count i32 | 61 records
//! ```
//!
//! The batch length counts the bytes after it, so a batch has `12 + batch length` bytes. The CRC covers
//! everything from the attributes on. [`set_base_offset`] and [`set_leader_epoch`] therefore leave it valid,
//! while [`set_timestamps`] recomputes it.
//!
//! All input is untrusted, and a malformed batch yields a [`BatchError`]. This module does not parse records;
//! see [`record_walk`](super::record_walk) and [`record_validation`](super::record_validation).
//!
//! References: KIP-98 (message format v2), KIP-534 (delete horizon), and the implementation notes on
//! kafka.apache.org.

use std::fmt;

use bytes::Bytes;

use super::compression::Codec;

/// The size of the base offset and batch length fields, which the batch length excludes (Kafka's
/// `LOG_OVERHEAD`).
pub const LENGTH_PREFIX: usize = 12;
/// The size of the batch header, and therefore of the smallest batch.
pub const HEADER_LEN: usize = 61;
/// The position of the first byte that the CRC covers. It covers the rest of the batch.
pub const CRC_COVERS_FROM: usize = ATTRIBUTES_AT;
/// The only accepted magic value: message format v2 (Kafka 0.11 and later).
pub const MAGIC: i8 = 2;
/// The timestamp value that means "no timestamp".
pub const NO_TIMESTAMP: i64 = -1;
/// The producer ID of a batch from a non-idempotent producer.
pub const NO_PRODUCER_ID: i64 = -1;
/// The base sequence of a batch without sequence numbers.
pub const NO_SEQUENCE: i32 = -1;

const EPOCH_AT: usize = 12;
const MAGIC_AT: usize = 16;
const CRC_AT: usize = 17;
const ATTRIBUTES_AT: usize = 21;
const MAX_TIMESTAMP_AT: usize = 35;

/// An error from parsing or decompressing a record batch. Each variant names the error code that the broker
/// responds with.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    /// The input is shorter than a batch header (`INVALID_RECORD` in a produce request).
    #[error("{available} bytes are too few for a record batch header")]
    Short {
        /// The number of bytes available.
        available: usize,
    },
    /// The batch is longer than the input (`INVALID_RECORD` in a produce request). This is normal at the end
    /// of a fetch response.
    #[error("record batch of {size} bytes is truncated to {available} bytes")]
    Truncated {
        /// The declared size of the batch, including its prefix.
        size: usize,
        /// The number of bytes available.
        available: usize,
    },
    /// The batch length is negative or too small for a header (`CORRUPT_MESSAGE`).
    #[error("invalid record batch length {0}")]
    Length(i32),
    /// The message format is old or unknown. Magic 0 and 1 give `INVALID_RECORD` from Produce v3 and
    /// `UNSUPPORTED_FOR_MESSAGE_FORMAT` before that. Other values give `CORRUPT_MESSAGE`.
    #[error("record batch has magic {0}, only {MAGIC} is accepted")]
    Magic(i8),
    /// The CRC does not match (`CORRUPT_MESSAGE`).
    #[error("record batch is corrupt: stored crc {stored:#010x}, computed {computed:#010x}")]
    Crc {
        /// The CRC in the header.
        stored: u32,
        /// The CRC computed from the contents.
        computed: u32,
    },
    /// More data follows the single batch that is allowed (`INVALID_RECORD`).
    #[error("more than one record batch")]
    MultipleBatches,
    /// The codec ID is 5, 6 or 7, which are undefined (`UNSUPPORTED_COMPRESSION_TYPE`).
    #[error("unknown compression codec {0}")]
    Codec(u8),
    /// The compressed stream is invalid (`CORRUPT_MESSAGE`).
    #[error("invalid {codec} stream: {reason}")]
    Compressed {
        /// The codec that failed.
        codec: Codec,
        /// A description of the failure.
        reason: &'static str,
    },
    /// The decompressed records exceed the limit (`MESSAGE_TOO_LARGE`).
    #[error("records decompress to more than {limit} bytes")]
    TooLarge {
        /// The limit, in bytes.
        limit: usize,
    },
    /// A record is malformed (`INVALID_RECORD`).
    #[error("record {index} is malformed: {fault}")]
    Record {
        /// The zero-based index of the record in the batch.
        index: u32,
        /// The way in which the record is malformed.
        fault: RecordFault,
    },
    /// Data remains after the number of records that the header declares (`INVALID_RECORD`).
    #[error("unexpected bytes after the last record")]
    TrailingBytes,
}

/// The way in which a single record is malformed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordFault {
    /// The input ends inside the record or one of its fields.
    Truncated,
    /// A varint is longer than 5 bytes (10 for a varlong) or overflows its type.
    Varint,
    /// A record size, key size, value size or header count is below its minimum.
    NegativeSize,
    /// The record's fields do not match its declared size.
    Size,
    /// A header has a null key.
    NullHeaderKey,
    /// The record's offset delta is not its index in the batch.
    OffsetDelta,
    /// The sum of the base timestamp and the delta overflows an `i64`.
    Timestamp,
}

impl fmt::Display for RecordFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Truncated => "the record is truncated",
            Self::Varint => "a varint is too long",
            Self::NegativeSize => "a size is negative",
            Self::Size => "its fields do not match its declared size",
            Self::NullHeaderKey => "a header key is null",
            Self::OffsetDelta => "its offset delta is out of sequence",
            Self::Timestamp => "its timestamp overflows",
        })
    }
}

/// The source of a batch's timestamps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimestampType {
    /// Set by the producer.
    CreateTime,
    /// Set by the broker. Every record has the batch's max timestamp.
    LogAppendTime,
}

/// The attributes field of a batch header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Attributes(pub i16);

impl Attributes {
    const CODEC: i16 = 0x07;
    const APPEND_TIME: i16 = 0x08;
    const TRANSACTIONAL: i16 = 0x10;
    const CONTROL: i16 = 0x20;
    const DELETE_HORIZON: i16 = 0x40;
    const DELIVERED_COPIES: i16 = 0x2000;
    const HIDDEN_RECORDS: i16 = 0x4000;

    /// Creates attributes with the given codec and timestamp type.
    #[must_use]
    pub fn new(codec: Codec, timestamp_type: TimestampType) -> Self {
        Self(i16::from(codec.id())).with_timestamp_type(timestamp_type)
    }

    /// Returns the compression codec, or an error if its ID is unknown.
    pub fn codec(self) -> Result<Codec, BatchError> {
        let id = (self.0 & Self::CODEC) as u8;
        Codec::from_id(id).ok_or(BatchError::Codec(id))
    }

    /// Returns a copy with the given codec.
    #[must_use]
    pub fn with_codec(self, codec: Codec) -> Self {
        Self((self.0 & !Self::CODEC) | i16::from(codec.id()))
    }

    /// Returns the timestamp type.
    #[must_use]
    pub fn timestamp_type(self) -> TimestampType {
        if self.0 & Self::APPEND_TIME == 0 { TimestampType::CreateTime } else { TimestampType::LogAppendTime }
    }

    /// Returns `true` if the records belong to a transaction.
    #[must_use]
    pub fn is_transactional(self) -> bool {
        self.0 & Self::TRANSACTIONAL != 0
    }

    /// Returns `true` for a control batch, such as a transaction marker, which applications do not see.
    #[must_use]
    pub fn is_control(self) -> bool {
        self.0 & Self::CONTROL != 0
    }

    /// Returns `true` if the base timestamp is the time after which compaction may remove the batch's
    /// tombstones (KIP-534).
    #[must_use]
    pub fn has_delete_horizon(self) -> bool {
        self.0 & Self::DELETE_HORIZON != 0
    }

    /// Returns a copy with the delete horizon flag set.
    #[must_use]
    pub fn with_delete_horizon(self) -> Self {
        Self(self.0 | Self::DELETE_HORIZON)
    }

    /// Returns a copy with the given timestamp type.
    #[must_use]
    pub fn with_timestamp_type(self, timestamp_type: TimestampType) -> Self {
        match timestamp_type {
            TimestampType::CreateTime => Self(self.0 & !Self::APPEND_TIME),
            TimestampType::LogAppendTime => Self(self.0 | Self::APPEND_TIME),
        }
    }

    /// Returns a copy with the transactional flag set.
    #[must_use]
    pub fn transactional(self) -> Self {
        Self(self.0 | Self::TRANSACTIONAL)
    }

    /// Returns a copy with the transactional flag cleared.
    #[must_use]
    pub fn without_transaction(self) -> Self {
        Self(self.0 & !Self(0).transactional().0)
    }

    /// Returns a copy with the control flag set.
    #[must_use]
    pub fn control(self) -> Self {
        Self(self.0 | Self::CONTROL)
    }

    /// Returns `true` if some records of the batch are [hidden](super::hidden).
    #[must_use]
    pub fn has_hidden_records(self) -> bool {
        self.0 & Self::HIDDEN_RECORDS != 0
    }

    /// Returns a copy with the flag for [hidden](super::hidden) records set.
    #[must_use]
    pub fn with_hidden_records(self) -> Self {
        Self(self.0 | Self::HIDDEN_RECORDS)
    }

    /// Returns `true` if the records are the visible copies of [hidden](super::hidden) ones.
    #[must_use]
    pub fn has_delivered_copies(self) -> bool {
        self.0 & Self::DELIVERED_COPIES != 0
    }

    /// Returns a copy with the flag for the copies of [hidden](super::hidden) records set.
    #[must_use]
    pub fn with_delivered_copies(self) -> Self {
        Self(self.0 | Self::DELIVERED_COPIES)
    }

    /// Returns `true` if the batch has [hidden](super::hidden) records or their copies.
    #[must_use]
    pub fn is_flagged(self) -> bool {
        self != self.without_flags()
    }

    /// Returns a copy that is not [flagged](Self::is_flagged).
    #[must_use]
    pub fn without_flags(self) -> Self {
        Self(self.0 & !(Self::HIDDEN_RECORDS | Self::DELIVERED_COPIES))
    }
}

/// The parsed header of a record batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchHeader {
    /// The offset of the first record. Producers send 0.
    pub base_offset: i64,
    /// The total size of the batch in bytes, including the [`LENGTH_PREFIX`].
    pub size: usize,
    /// The leader epoch in which the batch was appended. Producers send -1. It is not covered by the CRC.
    pub partition_leader_epoch: i32,
    /// The CRC-32C of the rest of the batch.
    pub crc: u32,
    /// The codec, the timestamp type, and the transactional, control and delete horizon flags.
    pub attributes: Attributes,
    /// The offset of the last record relative to the base offset. Compaction preserves it when it removes
    /// records.
    pub last_offset_delta: i32,
    /// The timestamp in milliseconds to which the records' deltas are added.
    pub base_timestamp: i64,
    /// The largest record timestamp, or the append time, in milliseconds.
    pub max_timestamp: i64,
    /// The ID of an idempotent or transactional producer, or -1.
    pub producer_id: i64,
    /// The producer epoch, or -1.
    pub producer_epoch: i16,
    /// The sequence number of the first record, or -1.
    pub base_sequence: i32,
    /// The declared number of records.
    pub record_count: i32,
}

fn array<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    let mut out = [0; N];
    out.copy_from_slice(&bytes[at..at + N]);
    out
}

impl BatchHeader {
    /// Parses the header of the batch at the start of `bytes`, and checks that the whole batch is present.
    /// More data may follow it.
    pub fn parse(bytes: &[u8]) -> Result<Self, BatchError> {
        let header = Self::peek(bytes)?;
        if header.size > bytes.len() {
            return Err(BatchError::Truncated { size: header.size, available: bytes.len() });
        }
        Ok(header)
    }

    /// Like [`parse`](Self::parse), but requires only the 61 header bytes.
    pub fn peek(bytes: &[u8]) -> Result<Self, BatchError> {
        // The length and magic have the same position in every message format, so check them first.
        if bytes.len() <= MAGIC_AT {
            return Err(BatchError::Short { available: bytes.len() });
        }
        let length = i32::from_be_bytes(array(bytes, 8));
        let magic = bytes[MAGIC_AT] as i8;
        if magic != MAGIC {
            return Err(BatchError::Magic(magic));
        }
        if length < (HEADER_LEN - LENGTH_PREFIX) as i32 {
            return Err(BatchError::Length(length));
        }
        if bytes.len() < HEADER_LEN {
            return Err(BatchError::Short { available: bytes.len() });
        }
        Ok(Self {
            base_offset: i64::from_be_bytes(array(bytes, 0)),
            size: LENGTH_PREFIX + length as usize,
            partition_leader_epoch: i32::from_be_bytes(array(bytes, EPOCH_AT)),
            crc: u32::from_be_bytes(array(bytes, CRC_AT)),
            attributes: Attributes(i16::from_be_bytes(array(bytes, ATTRIBUTES_AT))),
            last_offset_delta: i32::from_be_bytes(array(bytes, 23)),
            base_timestamp: i64::from_be_bytes(array(bytes, 27)),
            max_timestamp: i64::from_be_bytes(array(bytes, MAX_TIMESTAMP_AT)),
            producer_id: i64::from_be_bytes(array(bytes, 43)),
            producer_epoch: i16::from_be_bytes(array(bytes, 51)),
            base_sequence: i32::from_be_bytes(array(bytes, 53)),
            record_count: i32::from_be_bytes(array(bytes, 57)),
        })
    }

    /// Serializes the header. The CRC is written as is, not recomputed.
    #[must_use]
    pub fn to_bytes(&self) -> [u8; HEADER_LEN] {
        let mut out = [0; HEADER_LEN];
        out[0..8].copy_from_slice(&self.base_offset.to_be_bytes());
        out[8..12].copy_from_slice(&((self.size - LENGTH_PREFIX) as i32).to_be_bytes());
        out[12..16].copy_from_slice(&self.partition_leader_epoch.to_be_bytes());
        out[16] = MAGIC as u8;
        out[17..21].copy_from_slice(&self.crc.to_be_bytes());
        out[21..23].copy_from_slice(&self.attributes.0.to_be_bytes());
        out[23..27].copy_from_slice(&self.last_offset_delta.to_be_bytes());
        out[27..35].copy_from_slice(&self.base_timestamp.to_be_bytes());
        out[35..43].copy_from_slice(&self.max_timestamp.to_be_bytes());
        out[43..51].copy_from_slice(&self.producer_id.to_be_bytes());
        out[51..53].copy_from_slice(&self.producer_epoch.to_be_bytes());
        out[53..57].copy_from_slice(&self.base_sequence.to_be_bytes());
        out[57..61].copy_from_slice(&self.record_count.to_be_bytes());
        out
    }

    /// Verifies the CRC of the batch that this header was parsed from. `batch` must have at least `size`
    /// bytes.
    pub fn verify_crc(&self, batch: &[u8]) -> Result<(), BatchError> {
        let Some(covered) = batch.get(ATTRIBUTES_AT..self.size) else {
            return Err(BatchError::Truncated { size: self.size, available: batch.len() });
        };
        let computed = crate::checksum::crc32c(covered);
        if computed == self.crc { Ok(()) } else { Err(BatchError::Crc { stored: self.crc, computed }) }
    }

    /// Like [`verify_crc`](Self::verify_crc), for a batch that is split into chunks.
    pub fn verify_crc_chunks<'a>(
        &self,
        chunks: impl IntoIterator<Item = &'a [u8]>,
    ) -> Result<(), BatchError> {
        let (mut at, mut computed) = (0, 0);
        for chunk in chunks {
            let to = self.size.saturating_sub(at).min(chunk.len());
            let from = ATTRIBUTES_AT.saturating_sub(at).min(to);
            computed = crate::checksum::crc32c_append(computed, &chunk[from..to]);
            at += chunk.len();
        }
        if at < self.size {
            return Err(BatchError::Truncated { size: self.size, available: at });
        }
        if computed == self.crc { Ok(()) } else { Err(BatchError::Crc { stored: self.crc, computed }) }
    }

    /// Returns the offset of the last record, saturating on overflow.
    #[must_use]
    pub fn last_offset(&self) -> i64 {
        self.base_offset.saturating_add(i64::from(self.last_offset_delta))
    }

    /// Returns the offset after the batch.
    #[must_use]
    pub fn next_offset(&self) -> i64 {
        self.last_offset().saturating_add(1)
    }

    /// Returns the sequence number of the last record, or -1. Sequence numbers wrap from `i32::MAX` to 0.
    #[must_use]
    pub fn last_sequence(&self) -> i32 {
        if self.base_sequence == NO_SEQUENCE {
            return NO_SEQUENCE;
        }
        let last = i64::from(self.base_sequence) + i64::from(self.last_offset_delta);
        (last & i64::from(i32::MAX)) as i32
    }

    /// Returns `true` for an empty batch, which has no records and only covers its offset range.
    #[must_use]
    pub fn is_empty_batch(&self) -> bool {
        self.record_count == 0 && self.size == HEADER_LEN
    }

    /// Returns `true` if the batch is from an idempotent or transactional producer.
    #[must_use]
    pub fn has_producer_id(&self) -> bool {
        self.producer_id > NO_PRODUCER_ID
    }

    /// Returns the compression codec, or an error if its ID is unknown.
    pub fn codec(&self) -> Result<Codec, BatchError> {
        self.attributes.codec()
    }

    /// Returns the timestamp of a record with the given delta, or `None` on overflow.
    pub(crate) fn record_timestamp(&self, delta: i64) -> Option<i64> {
        match self.attributes.timestamp_type() {
            TimestampType::CreateTime => self.base_timestamp.checked_add(delta),
            TimestampType::LogAppendTime => Some(self.max_timestamp),
        }
    }
}

/// Sets the base offset in place. The CRC does not cover it.
///
/// # Panics
/// Panics if `batch` is shorter than a header.
pub fn set_base_offset(batch: &mut [u8], offset: i64) {
    assert!(batch.len() >= HEADER_LEN, "batch is shorter than a header");
    batch[..8].copy_from_slice(&offset.to_be_bytes());
}

/// Sets the partition leader epoch in place. The CRC does not cover it.
///
/// # Panics
/// Panics if `batch` is shorter than a header.
pub fn set_leader_epoch(batch: &mut [u8], epoch: i32) {
    assert!(batch.len() >= HEADER_LEN, "batch is shorter than a header");
    batch[EPOCH_AT..EPOCH_AT + 4].copy_from_slice(&epoch.to_be_bytes());
}

/// Sets the timestamp type and max timestamp in place and recomputes the CRC, unless both already match.
/// `batch` must be exactly one batch.
///
/// # Panics
/// Panics if `batch` is shorter than a header.
pub fn set_timestamps(batch: &mut [u8], timestamp_type: TimestampType, max_timestamp: i64) {
    assert!(batch.len() >= HEADER_LEN, "batch is shorter than a header");
    let old = Attributes(i16::from_be_bytes(array(batch, ATTRIBUTES_AT)));
    let new = old.with_timestamp_type(timestamp_type);
    if new == old && i64::from_be_bytes(array(batch, MAX_TIMESTAMP_AT)) == max_timestamp {
        return;
    }
    batch[ATTRIBUTES_AT..ATTRIBUTES_AT + 2].copy_from_slice(&new.0.to_be_bytes());
    batch[MAX_TIMESTAMP_AT..MAX_TIMESTAMP_AT + 8].copy_from_slice(&max_timestamp.to_be_bytes());
    set_crc(batch);
}

/// Computes a batch's CRC incrementally. For a very large batch, it takes milliseconds in total.
#[derive(Debug, Default)]
pub struct IncrementalCrc {
    computed: u32,
}

impl IncrementalCrc {
    /// Adds the next chunk of the batch. The first chunk starts at [`CRC_COVERS_FROM`].
    pub fn update(&mut self, covered: &[u8]) {
        self.computed = crate::checksum::crc32c_append(self.computed, covered);
    }

    /// Returns the CRC of all chunks added so far.
    #[must_use]
    pub fn value(self) -> u32 {
        self.computed
    }

    /// Compares the CRC with the one in `header`.
    ///
    /// # Errors
    /// Returns [`BatchError::Crc`] if they differ.
    pub fn finish(self, header: &BatchHeader) -> Result<(), BatchError> {
        let (stored, computed) = (header.crc, self.computed);
        if computed == stored { Ok(()) } else { Err(BatchError::Crc { stored, computed }) }
    }
}

/// Computes and sets the CRC of exactly one batch.
pub fn set_crc(batch: &mut [u8]) {
    let crc = crate::checksum::crc32c(&batch[ATTRIBUTES_AT..]);
    batch[CRC_AT..CRC_AT + 4].copy_from_slice(&crc.to_be_bytes());
}

/// A record batch and its parsed header. The bytes are a slice of the original buffer.
#[derive(Debug, Clone)]
pub struct Batch {
    /// The parsed header.
    pub header: BatchHeader,
    /// The whole batch, including its header.
    pub bytes: Bytes,
}

/// Parses the single batch that a partition may have in a produce request (since Produce v3). The CRC is not
/// checked.
///
/// # Errors
/// Returns [`BatchError::MultipleBatches`] if any data follows the batch, or an error of
/// [`BatchHeader::parse`].
pub fn single_batch(bytes: &Bytes) -> Result<Batch, BatchError> {
    let header = BatchHeader::parse(bytes)?;
    if header.size != bytes.len() {
        return Err(BatchError::MultipleBatches);
    }
    Ok(Batch { header, bytes: bytes.clone() })
}

/// An iterator over consecutive batches, as in a fetch response or a segment.
///
/// It stops at the first incomplete batch, which is normal at the end of a fetch response and is available
/// from [`rest`](Self::rest). For an invalid header, it yields one error and stops.
#[derive(Debug, Clone)]
pub struct Batches {
    rest: Bytes,
    failed: bool,
}

impl Batches {
    /// Creates an iterator over the batches in `bytes`.
    #[must_use]
    pub fn new(bytes: Bytes) -> Self {
        Self { rest: bytes, failed: false }
    }

    /// Returns the bytes not yet consumed. After iteration, this is the truncated last batch, if any.
    #[must_use]
    pub fn rest(&self) -> &Bytes {
        &self.rest
    }
}

impl Iterator for Batches {
    type Item = Result<Batch, BatchError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.failed || self.rest.is_empty() {
            return None;
        }
        match BatchHeader::parse(&self.rest) {
            Ok(header) => Some(Ok(Batch { bytes: self.rest.split_to(header.size), header })),
            Err(BatchError::Short { .. } | BatchError::Truncated { .. }) => None,
            Err(error) => {
                self.failed = true;
                Some(Err(error))
            }
        }
    }
}
