//! The message encoder, with zero-copy support for records.
//!
//! A fetch response is a few hundred bytes of fields around megabytes of record batches that are already in
//! memory or in a file. The writer encodes only their lengths, and [`Encoded`] records where they belong. The
//! sender can then use a vectored write or a splice. Other large bytes fields, such as the batches of a
//! produce request, are handled the same way.

use bytes::{BufMut, Bytes, BytesMut};

use crate::limits::ZERO_COPY_BYTES_MIN;

/// The records of one partition in a fetch response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Records {
    /// A null record set. Kafka brokers send an empty one instead, so prefer `Bytes(vec![])`.
    #[default]
    Null,
    /// Whole batches in order, in separate buffers.
    Bytes(Vec<Bytes>),
    /// Data that the sender supplies itself, such as a file range.
    External {
        /// Length in bytes.
        len: usize,
        /// An ID by which the sender identifies the data.
        id: usize,
    },
}

impl Records {
    /// Returns the length in bytes, which is 0 for null.
    pub fn len(&self) -> usize {
        match self {
            Self::Null => 0,
            Self::Bytes(parts) => parts.iter().map(Bytes::len).sum(),
            Self::External { len, .. } => *len,
        }
    }

    /// Returns `true` if the record set is null or empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// An encoded frame or message, as a buffer and the records to insert into it.
#[derive(Clone, Debug, Default)]
pub struct Encoded {
    /// All encoded bytes except the inserted records.
    pub head: Bytes,
    /// Non-empty record sets and the positions in `head` at which to insert them, in ascending order.
    pub inserts: Vec<(usize, Records)>,
    /// The position of the `throttle_time_ms` field in `head`, if this version of the message has one. The
    /// throttle time depends on the cost of the request, which is known only after encoding.
    pub throttle_time_at: Option<usize>,
}

impl Encoded {
    /// Returns the total length in bytes, including the records.
    pub fn len(&self) -> usize {
        self.head.len() + self.inserts.iter().map(|(_, records)| records.len()).sum::<usize>()
    }

    /// Returns `true` if there is nothing to send.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the slices of the head and the records in wire order. External records are returned as
    /// `Err((len, id))`.
    pub fn parts(self) -> impl Iterator<Item = Result<Bytes, (usize, usize)>> {
        let Encoded { head, inserts, .. } = self;
        let last = inserts.last().map_or(0, |(position, _)| *position);
        let end = (last < head.len()).then(|| Ok(head.slice(last..)));
        let mut sent = 0;
        let with_head = move |(position, records)| {
            let before = head.slice(std::mem::replace(&mut sent, position)..position);
            let (slices, external) = match records {
                Records::Null => (Vec::new(), None),
                Records::Bytes(slices) => (slices, None),
                Records::External { len, id } => (Vec::new(), Some(Err((len, id)))),
            };
            std::iter::once(before).chain(slices).map(Ok).chain(external)
        };
        inserts.into_iter().flat_map(with_head).chain(end)
    }

    /// Copies everything into one buffer, for tests and small messages. External records are omitted.
    pub fn into_contiguous(self) -> Bytes {
        if self.inserts.is_empty() {
            return self.head;
        }
        let mut all = BytesMut::with_capacity(self.len());
        for part in self.parts().flatten() {
            all.extend_from_slice(&part);
        }
        all.freeze()
    }
}

/// An encoder for one message or frame.
#[derive(Debug, Default)]
pub struct Writer {
    bytes: BytesMut,
    inserts: Vec<(usize, Records)>,
    /// The nesting depth of the tagged fields being written.
    tag_depth: u32,
    throttle_time_at: Option<usize>,
}

impl Writer {
    /// Creates an empty writer.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates an empty writer with capacity for `capacity` bytes, excluding records.
    pub fn with_capacity(capacity: usize) -> Self {
        Self { bytes: BytesMut::with_capacity(capacity), ..Self::default() }
    }

    /// Returns the length written so far in bytes, including the records.
    pub fn len(&self) -> usize {
        self.bytes.len() + self.inserts.iter().map(|(_, records)| records.len()).sum::<usize>()
    }

    /// Returns `true` if nothing has been written.
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty() && self.inserts.is_empty()
    }

    /// Returns the encoded output.
    pub fn finish(self) -> Encoded {
        Encoded { head: self.bytes.freeze(), inserts: self.inserts, throttle_time_at: self.throttle_time_at }
    }

    /// Records that the next field is `throttle_time_ms`. See [`Encoded::throttle_time_at`].
    #[inline]
    pub fn mark_throttle_time(&mut self) {
        self.throttle_time_at = Some(self.bytes.len());
    }

    /// Writes an unsigned byte.
    #[inline]
    pub fn put_u8(&mut self, value: u8) {
        self.bytes.put_u8(value);
    }

    /// Writes a signed byte.
    #[inline]
    pub fn put_i8(&mut self, value: i8) {
        self.bytes.put_i8(value);
    }

    /// Writes a big-endian `i16`.
    #[inline]
    pub fn put_i16(&mut self, value: i16) {
        self.bytes.put_i16(value);
    }

    /// Writes a big-endian `u16`.
    #[inline]
    pub fn put_u16(&mut self, value: u16) {
        self.bytes.put_u16(value);
    }

    /// Writes a big-endian `i32`.
    #[inline]
    pub fn put_i32(&mut self, value: i32) {
        self.bytes.put_i32(value);
    }

    /// Writes a big-endian `i64`.
    #[inline]
    pub fn put_i64(&mut self, value: i64) {
        self.bytes.put_i64(value);
    }

    /// Writes raw bytes without a length.
    #[inline]
    pub fn put_slice(&mut self, bytes: &[u8]) {
        self.bytes.put_slice(bytes);
    }

    /// Writes `bytes` by reference if they are large. Inside a tagged field they are always copied, because
    /// its size must be computed.
    #[inline]
    pub(crate) fn put_shared(&mut self, bytes: &Bytes) {
        if bytes.len() < ZERO_COPY_BYTES_MIN || self.tag_depth > 0 {
            self.put_slice(bytes);
        } else {
            self.inserts.push((self.bytes.len(), Records::Bytes(vec![bytes.clone()])));
        }
    }

    /// Writes an unsigned varint (KIP-482).
    #[inline]
    pub fn put_uvarint(&mut self, mut value: u32) {
        while value >= 0x80 {
            self.bytes.put_u8(value as u8 | 0x80);
            value >>= 7;
        }
        self.bytes.put_u8(value as u8);
    }

    /// Writes a compact length, which is the length plus one, or 0 for null.
    #[inline]
    pub(crate) fn put_compact_len(&mut self, len: Option<usize>) {
        self.put_uvarint(len.map_or(0, |len| len as u32 + 1));
    }

    /// Writes the length of a string.
    #[inline]
    pub(crate) fn put_string_len(&mut self, len: Option<usize>, flexible: bool) {
        debug_assert!(
            len.is_none_or(|len| len <= crate::limits::STRING_BYTES_MAX),
            "string exceeds the protocol's maximum length"
        );
        if flexible { self.put_compact_len(len) } else { self.put_i16(len.map_or(-1, |len| len as i16)) }
    }

    /// Writes the length of a bytes or records field, or the count of an array.
    #[inline]
    pub(crate) fn put_bytes_len(&mut self, len: Option<usize>, flexible: bool) {
        debug_assert!(len.is_none_or(|len| i32::try_from(len).is_ok()), "length exceeds i32::MAX");
        if flexible { self.put_compact_len(len) } else { self.put_i32(len.map_or(-1, |len| len as i32)) }
    }

    /// Writes the length of `records` and marks the position at which to insert them.
    #[inline]
    pub(crate) fn put_records(&mut self, records: &Records, flexible: bool) {
        let len = records.len();
        self.put_bytes_len((*records != Records::Null).then_some(len), flexible);
        if len > 0 {
            self.inserts.push((self.bytes.len(), records.clone()));
        }
    }

    /// Writes a tagged field: its tag, its size, and the contents that `write` produces.
    #[inline]
    pub(crate) fn put_tagged(&mut self, tag: u32, write: impl FnOnce(&mut Self)) {
        self.put_uvarint(tag);
        let inserts = self.inserts.len();
        let size_at = self.bytes.len();
        self.put_u8(0);
        self.tag_depth += 1;
        write(self);
        self.tag_depth -= 1;
        assert_eq!(self.inserts.len(), inserts, "a tagged field must not contain records");
        let size = self.bytes.len() - size_at - 1;
        if size < 0x80 {
            self.bytes[size_at] = size as u8;
            return;
        }
        // In the rare case that the size needs more than the one reserved byte, move the field.
        let field = self.bytes.split_off(size_at + 1);
        self.bytes.truncate(size_at);
        self.put_uvarint(size as u32);
        self.put_slice(&field);
    }

    /// Overwrites the int32 at `position`.
    pub(crate) fn set_i32(&mut self, position: usize, value: i32) {
        self.bytes[position..position + 4].copy_from_slice(&value.to_be_bytes());
    }
}
