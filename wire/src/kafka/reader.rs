//! A cursor for decoding one frame.
//!
//! Every length, count and varint is checked against the remaining bytes before anything is allocated or
//! sliced. Slices share the frame's memory. A reader must not be used after it has returned an error.

use bytes::Bytes;

use super::types::Str;
use crate::limits::{MESSAGE_HEAP_BYTES_MAX, STRING_BYTES_MAX, TAGGED_FIELD_BYTES};

/// An error from decoding a message. It is kept small so that integer results fit in registers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// A field, length or count extends past the end of the frame.
    #[error("a field extends past the end of the message")]
    Truncated,
    /// An unsigned varint has more than five bytes or more than 32 bits.
    #[error("a varint has more than 32 bits")]
    Varint,
    /// A length or count is less than -1, the encoding of null.
    #[error("a length is negative")]
    Length,
    /// A string is longer than [`STRING_BYTES_MAX`].
    #[error("a string is longer than 32,767 bytes")]
    StringLength,
    /// A field is null but not nullable in this version.
    #[error("a non-nullable field is null")]
    Null,
    /// A string is not valid UTF-8.
    #[error("a string is not valid UTF-8")]
    Utf8,
    /// A known tagged field does not match its declared size.
    #[error("a tagged field does not match its declared size")]
    TagLength,
    /// The message's arrays and tagged fields exceed the heap limit, by default [`MESSAGE_HEAP_BYTES_MAX`].
    #[error("the message has too many elements")]
    Heap,
    /// A request header has an unknown API key.
    #[error("the request header has an unknown API key")]
    Header,
    /// A version-prefixed value has an unknown version.
    #[error("unknown version {0}")]
    Version(i16),
}

type Result<T> = std::result::Result<T, DecodeError>;

/// A cursor over one frame.
#[derive(Debug, Clone)]
pub struct Reader {
    bytes: Bytes,
    position: usize,
    /// The end of the frame, or of the tagged field being read.
    end: usize,
    /// The heap bytes that arrays and tagged fields may still be charged.
    heap_remaining: usize,
    /// The initial heap limit.
    heap_bytes_max: usize,
}

impl Reader {
    /// Creates a reader at the start of `bytes`.
    pub fn new(bytes: Bytes) -> Self {
        Self::with_heap(bytes, MESSAGE_HEAP_BYTES_MAX)
    }

    /// Like [`new`](Self::new), but limits the message's arrays to `heap_bytes_max` bytes.
    pub fn with_heap(bytes: Bytes, heap_bytes_max: usize) -> Self {
        let end = bytes.len();
        Self { bytes, position: 0, end, heap_remaining: heap_bytes_max, heap_bytes_max }
    }

    /// Returns the heap bytes charged so far for arrays and tagged fields (see [`TAGGED_FIELD_BYTES`]).
    pub fn heap_bytes(&self) -> usize {
        self.heap_bytes_max - self.heap_remaining
    }

    /// Returns the number of unread bytes.
    #[inline]
    pub fn remaining(&self) -> usize {
        self.end - self.position
    }

    #[inline]
    fn advance(&mut self, len: usize) -> Result<usize> {
        let from = self.position;
        if len > self.end - from {
            return Err(DecodeError::Truncated);
        }
        self.position = from + len;
        Ok(from)
    }

    #[inline]
    fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let from = self.advance(N)?;
        match self.bytes[from..].first_chunk() {
            Some(chunk) => Ok(*chunk),
            None => Err(DecodeError::Truncated),
        }
    }

    /// Reads an unsigned byte.
    #[inline]
    pub fn u8(&mut self) -> Result<u8> {
        Ok(self.array::<1>()?[0])
    }

    /// Reads a signed byte.
    #[inline]
    pub fn i8(&mut self) -> Result<i8> {
        Ok(i8::from_be_bytes(self.array()?))
    }

    /// Reads a big-endian `i16`.
    #[inline]
    pub fn i16(&mut self) -> Result<i16> {
        Ok(i16::from_be_bytes(self.array()?))
    }

    /// Reads a big-endian `u16`.
    #[inline]
    pub fn u16(&mut self) -> Result<u16> {
        Ok(u16::from_be_bytes(self.array()?))
    }

    /// Reads a big-endian `i32`.
    #[inline]
    pub fn i32(&mut self) -> Result<i32> {
        Ok(i32::from_be_bytes(self.array()?))
    }

    /// Reads a big-endian `i64`.
    #[inline]
    pub fn i64(&mut self) -> Result<i64> {
        Ok(i64::from_be_bytes(self.array()?))
    }

    /// Reads a 16-byte UUID.
    #[inline]
    pub fn uuid(&mut self) -> Result<[u8; 16]> {
        self.array()
    }

    /// Reads an unsigned varint of at most 32 bits and five bytes (KIP-482).
    #[inline]
    pub fn uvarint(&mut self) -> Result<u32> {
        let mut value = 0_u32;
        for shift in [0, 7, 14, 21, 28] {
            let byte = self.u8()?;
            if shift == 28 && byte > 0x0f {
                return Err(DecodeError::Varint);
            }
            value |= u32::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(DecodeError::Varint)
    }

    /// Reads `len` bytes as a slice of the frame.
    #[inline]
    pub fn slice(&mut self, len: usize) -> Result<Bytes> {
        let from = self.advance(len)?;
        Ok(self.bytes.slice(from..from + len))
    }

    /// Converts the last `len` bytes read, which are invalid UTF-8, using replacement characters as Java
    /// does. Clients pass user-chosen names through unchecked.
    #[cold]
    pub(crate) fn lossy_string(&mut self, len: usize) -> Result<Str> {
        let text = String::from_utf8_lossy(&self.bytes[self.position - len..self.position]).into_owned();
        self.heap_remaining = self.heap_remaining.checked_sub(text.len()).ok_or(DecodeError::Heap)?;
        Ok(text.into())
    }

    /// Reads a compact length, which is a varint of the length plus one, or 0 for null.
    #[inline]
    pub fn compact_len(&mut self) -> Result<Option<usize>> {
        Ok((self.uvarint()? as usize).checked_sub(1))
    }

    /// Converts a non-compact length, in which -1 means null.
    #[inline]
    pub(crate) fn signed_len(length: i32) -> Result<Option<usize>> {
        match length {
            -1 => Ok(None),
            0.. => Ok(Some(length as usize)),
            _ => Err(DecodeError::Length),
        }
    }

    /// Reads the length of a string.
    #[inline]
    pub(crate) fn string_len(&mut self, flexible: bool) -> Result<Option<usize>> {
        let len = if flexible { self.compact_len()? } else { Self::signed_len(i32::from(self.i16()?))? };
        match len {
            Some(len) if len > STRING_BYTES_MAX => Err(DecodeError::StringLength),
            len => Ok(len),
        }
    }

    /// Reads the length of a bytes or records field, or the count of an array.
    #[inline]
    pub(crate) fn bytes_len(&mut self, flexible: bool) -> Result<Option<usize>> {
        if flexible { self.compact_len() } else { Self::signed_len(self.i32()?) }
    }

    /// Reads an array's count, checks it against the remaining bytes, and charges the array to the heap
    /// limit.
    ///
    /// Each element takes at least `min_len` bytes on the wire and `element_bytes` in memory.
    #[inline]
    pub(crate) fn count(
        &mut self,
        flexible: bool,
        min_len: usize,
        element_bytes: usize,
    ) -> Result<Option<usize>> {
        let Some(count) = self.bytes_len(flexible)? else { return Ok(None) };
        if count > self.remaining() / min_len.max(1) {
            return Err(DecodeError::Truncated);
        }
        let heap = count.saturating_mul(element_bytes);
        self.heap_remaining = self.heap_remaining.checked_sub(heap).ok_or(DecodeError::Heap)?;
        Ok(Some(count))
    }

    /// Starts reading a tagged field. Returns its tag and the outer end position to pass to
    /// [`Reader::leave_tag`].
    #[inline]
    pub(crate) fn enter_tag(&mut self) -> Result<(u32, usize)> {
        self.heap_remaining = self.heap_remaining.checked_sub(TAGGED_FIELD_BYTES).ok_or(DecodeError::Heap)?;
        let tag = self.uvarint()?;
        let len = self.uvarint()? as usize;
        if len > self.remaining() {
            return Err(DecodeError::Truncated);
        }
        let outer = self.end;
        self.end = self.position + len;
        Ok((tag, outer))
    }

    /// Skips the rest of the frame, or of the tagged field being read.
    #[inline]
    pub(crate) fn skip_rest(&mut self) {
        self.position = self.end;
    }

    /// Finishes a tagged field, which must have been read completely.
    #[inline]
    pub(crate) fn leave_tag(&mut self, outer: usize) -> Result<()> {
        if self.position != self.end {
            return Err(DecodeError::TagLength);
        }
        self.end = outer;
        Ok(())
    }

    /// Skips a whole tagged field section.
    pub fn skip_tags(&mut self) -> Result<()> {
        for _ in 0..self.uvarint()? {
            let (_, outer) = self.enter_tag()?;
            self.skip_rest();
            self.leave_tag(outer)?;
        }
        Ok(())
    }
}
