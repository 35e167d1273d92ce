//! The integer and string encodings of stored queue state. Integers are unsigned LEB128.

/// Stored queue state that cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The data is truncated or contains an impossible value.
    #[error("the queue state is malformed")]
    Malformed,
    /// The data was written by a newer broker.
    #[error("the queue state has the unknown format version {0}")]
    UnknownVersion(u64),
}

pub(crate) fn put_unsigned(out: &mut impl Extend<u8>, mut value: u64) {
    while value >= 0x80 {
        out.extend([value as u8 | 0x80]);
        value >>= 7;
    }
    out.extend([value as u8]);
}

/// Writes a signed integer in two's complement. Negative values are rare, and take ten bytes.
pub(crate) fn put_signed(out: &mut Vec<u8>, value: i64) {
    put_unsigned(out, value as u64);
}

pub(crate) fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_unsigned(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Reads one integer from the bytes that `next` yields.
pub(crate) fn take_unsigned(mut next: impl FnMut() -> Option<u8>) -> Option<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let byte = next()?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

/// Reads values from the front of a buffer.
pub(crate) struct Decoder<'a>(pub(crate) &'a [u8]);

impl<'a> Decoder<'a> {
    pub(crate) fn unsigned<T: TryFrom<u64>>(&mut self) -> Result<T, DecodeError> {
        let value = take_unsigned(|| self.0.split_off_first().copied());
        value.and_then(|value| T::try_from(value).ok()).ok_or(DecodeError::Malformed)
    }

    pub(crate) fn signed<T: TryFrom<i64>>(&mut self) -> Result<T, DecodeError> {
        T::try_from(self.unsigned::<u64>()? as i64).map_err(|_| DecodeError::Malformed)
    }

    /// Reads an offset or a time. It must be below 2^60, so that adding a few such values cannot overflow.
    pub(crate) fn bounded(&mut self) -> Result<i64, DecodeError> {
        self.unsigned()
            .and_then(|value: i64| (value < 1 << 60).then_some(value).ok_or(DecodeError::Malformed))
    }

    pub(crate) fn bytes(&mut self) -> Result<&'a [u8], DecodeError> {
        let len: usize = self.unsigned()?;
        self.0.split_off(..len).ok_or(DecodeError::Malformed)
    }
}
