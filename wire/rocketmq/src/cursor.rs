//! Reads the big-endian fields of binary headers and messages.

use std::borrow::Cow;

use crate::error::DecodeError;

const TRUNCATED: DecodeError = DecodeError::Malformed("a header or message is truncated");

/// The bytes that have not been read yet.
pub(crate) struct Cursor<'a>(pub(crate) &'a [u8]);

impl<'a> Cursor<'a> {
    pub(crate) fn take(&mut self, len: usize) -> Result<&'a [u8], DecodeError> {
        self.0.split_off(..len).ok_or(TRUNCATED)
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        self.take(N)?.try_into().map_err(|_| TRUNCATED)
    }

    pub(crate) fn i32(&mut self) -> Result<i32, DecodeError> {
        self.array().map(i32::from_be_bytes)
    }

    /// Reads a length of `N` bytes, and then that many bytes.
    pub(crate) fn prefixed<const N: usize>(&mut self) -> Result<&'a [u8], DecodeError> {
        let len = self.array::<N>()?.iter().fold(0, |len, byte| (len << 8) | usize::from(*byte));
        self.take(len)
    }
}

/// Replaces invalid UTF-8, as RocketMQ does. For valid text, this is faster than `from_utf8_lossy` alone.
pub(crate) fn lossy(bytes: &[u8]) -> Cow<'_, str> {
    str::from_utf8(bytes).map_or_else(|_| String::from_utf8_lossy(bytes), Cow::Borrowed)
}

/// Appends the output of `write`, after its length in `N` bytes.
pub(crate) fn put_prefixed<const N: usize>(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    out.extend_from_slice(&[0; N]);
    let start = out.len();
    write(out);
    let len = (out.len() - start) as u32;
    out[start - N..start].copy_from_slice(&len.to_be_bytes()[4 - N..]);
}
