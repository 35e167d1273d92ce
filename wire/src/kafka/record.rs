//! Decodes records with their keys, values and headers.
//!
//! Coordinators, the CLI and tests use this module. The broker's data path only [walks](super::record_walk)
//! records. Keys and values are slices of the batch, or of the buffer that it was decompressed into.

use bytes::Bytes;

use super::compression::{Codec, decompress};
use super::record_batch::{Batch, BatchError, BatchHeader, HEADER_LEN, RecordFault, set_crc};
use super::record_source::SliceSource;
use super::record_view::put_nullable;

/// A decoded record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// The offset in the log.
    pub offset: i64,
    /// The timestamp in milliseconds. With `LogAppendTime`, this is the batch's append time.
    pub timestamp: i64,
    /// The key, or `None` for a null key.
    pub key: Option<Bytes>,
    /// The value, or `None` for a null value, which is a tombstone in a compacted topic.
    pub value: Option<Bytes>,
    /// The headers, in order.
    pub headers: Headers,
}

/// The headers of a record, validated but still encoded.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Headers {
    count: u32,
    encoded: Bytes,
}

/// A record header. Its key should be UTF-8, but that is not validated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Header {
    /// The key, which need not be unique.
    pub key: Bytes,
    /// The value, or `None` for a null value.
    pub value: Option<Bytes>,
}

impl Headers {
    /// Returns the number of headers.
    #[must_use]
    pub fn len(&self) -> usize {
        self.count as usize
    }

    /// Returns `true` if there are no headers.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns an iterator over the headers in order.
    pub fn iter(&self) -> impl Iterator<Item = Header> + '_ {
        let mut source = SliceSource::new(&self.encoded);
        // The headers were validated when the record was read, so decoding cannot fail.
        (0..self.count).map_while(move |_| read_header(&mut source, &self.encoded).ok())
    }
}

impl FromIterator<Header> for Headers {
    fn from_iter<I: IntoIterator<Item = Header>>(headers: I) -> Self {
        let (mut count, mut encoded) = (0, Vec::new());
        for Header { key, value } in headers {
            put_nullable(&mut encoded, Some(&key));
            put_nullable(&mut encoded, value.as_deref());
            count += 1;
        }
        Self { count, encoded: encoded.into() }
    }
}

/// An iterator over the records of a batch.
#[derive(Debug)]
pub struct Records {
    header: BatchHeader,
    bytes: Bytes,
    position: usize,
    index: u32,
    failed: bool,
}

impl Records {
    /// Creates an iterator over `batch`, whose records may decompress to at most `output_max` bytes. The CRC
    /// is not checked.
    pub fn new(batch: &Batch, output_max: usize) -> Result<Self, BatchError> {
        let records = batch.bytes.slice(HEADER_LEN..batch.header.size);
        let bytes = match batch.header.codec()? {
            Codec::None => records,
            codec => Bytes::from(decompress(codec, &records, output_max)?),
        };
        Ok(Self { header: batch.header, bytes, position: 0, index: 0, failed: false })
    }

    /// Returns the uncompressed size of the records that have not been read yet.
    #[must_use]
    pub fn unread_bytes(&self) -> usize {
        self.bytes.len() - self.position
    }

    /// Copies the unread records, so that the iterator no longer keeps the buffer of its batch allocated.
    pub fn detach(&mut self) {
        self.bytes = Bytes::copy_from_slice(&self.bytes[self.position..]);
        self.position = 0;
    }

    fn read(&mut self) -> Result<Record, RecordFault> {
        let rest = &self.bytes[self.position..];
        let mut source = SliceSource::new(rest);
        let size = usize::try_from(source.varint()?).map_err(|_| RecordFault::NegativeSize)?;
        let from = self.position + source.position();
        source.skip(size)?;
        let bytes = self.bytes.slice(from..from + size);
        self.position = from + size;

        let mut source = SliceSource::new(&bytes);
        source.byte()?;
        let timestamp = self.header.record_timestamp(source.varlong()?).ok_or(RecordFault::Timestamp)?;
        let delta = source.varint()?;
        if delta < 0 || delta > self.header.last_offset_delta {
            return Err(RecordFault::OffsetDelta);
        }
        let key = read_nullable(&mut source, &bytes)?;
        let value = read_nullable(&mut source, &bytes)?;
        let count = u32::try_from(source.varint()?).map_err(|_| RecordFault::NegativeSize)?;
        let encoded = bytes.slice(source.position()..);
        for _ in 0..count {
            read_header(&mut source, &bytes)?;
        }
        if source.remaining() > 0 {
            return Err(RecordFault::Size);
        }
        Ok(Record {
            offset: self.header.base_offset.saturating_add(i64::from(delta)),
            timestamp,
            key,
            value,
            headers: Headers { count, encoded },
        })
    }
}

/// Returns a copy of an uncompressed batch with only the records whose offsets satisfy `keep`. As after
/// compaction, the batch keeps its range of offsets. Returns `None` if it is compressed or malformed.
#[must_use]
pub fn retain(batch: &Batch, keep: impl Fn(i64) -> bool) -> Option<Bytes> {
    if batch.header.codec().ok()? != Codec::None {
        return None;
    }
    let (mut rest, mut header) = (batch.bytes.get(HEADER_LEN..batch.header.size)?, batch.header);
    let mut out = vec![0; HEADER_LEN];
    header.record_count = 0;
    while !rest.is_empty() {
        let mut source = SliceSource::new(rest);
        let size = usize::try_from(source.varint().ok()?).ok()? + source.position();
        source.byte().ok()?;
        source.varlong().ok()?;
        let offset = header.base_offset.saturating_add(source.varint().ok()?.into());
        let record = rest.split_off(..size)?;
        if keep(offset) {
            out.extend_from_slice(record);
            header.record_count += 1;
        }
    }
    header.size = out.len();
    out.get_mut(..HEADER_LEN)?.copy_from_slice(&header.to_bytes());
    set_crc(&mut out);
    Some(out.into())
}

fn read_nullable(source: &mut SliceSource<'_>, bytes: &Bytes) -> Result<Option<Bytes>, RecordFault> {
    let Some(len) = source.nullable_size()? else { return Ok(None) };
    let from = source.position();
    source.skip(len)?;
    Ok(Some(bytes.slice(from..from + len)))
}

fn read_header(source: &mut SliceSource<'_>, bytes: &Bytes) -> Result<Header, RecordFault> {
    let key = read_nullable(source, bytes)?.ok_or(RecordFault::NullHeaderKey)?;
    Ok(Header { key, value: read_nullable(source, bytes)? })
}

impl Iterator for Records {
    type Item = Result<Record, BatchError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.failed {
            return None;
        }
        if i64::from(self.index) >= i64::from(self.header.record_count) {
            self.failed = true;
            return (self.position < self.bytes.len()).then_some(Err(BatchError::TrailingBytes));
        }
        let record = self.read().map_err(|fault| BatchError::Record { index: self.index, fault });
        self.failed = record.is_err();
        self.index += 1;
        Some(record)
    }
}

/// The type of a control record (KIP-98, KIP-595). The record's key holds an int16 version and an int16 type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ControlRecord {
    /// The producer's transaction was aborted.
    Abort,
    /// The producer's transaction was committed.
    Commit,
    /// A type other than a transaction marker, which consumers skip.
    Other(i16),
}

impl ControlRecord {
    /// Parses the key of a control record. Returns `None` if it is too short.
    #[must_use]
    pub fn parse(key: &[u8]) -> Option<Self> {
        let kind = key.get(2..4)?;
        Some(match i16::from_be_bytes([kind[0], kind[1]]) {
            0 => Self::Abort,
            1 => Self::Commit,
            other => Self::Other(other),
        })
    }

    /// Returns the version 0 key for this type.
    #[must_use]
    pub fn key(self) -> [u8; 4] {
        let kind = match self {
            Self::Abort => 0,
            Self::Commit => 1,
            Self::Other(kind) => kind,
        };
        let [high, low] = kind.to_be_bytes();
        [0, 0, high, low]
    }
}
