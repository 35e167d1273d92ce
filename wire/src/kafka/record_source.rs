//! Reads and writes the primitive fields of records.
//!
//! Varints are zigzag-encoded in at most 5 bytes for 32 bits and 10 bytes for 64 bits. Longer or overflowing
//! encodings are errors.

use super::record_batch::RecordFault;

/// A forward-only cursor over record bytes.
#[derive(Clone)]
pub(crate) struct SliceSource<'a> {
    bytes: &'a [u8],
    position: usize,
}

impl<'a> SliceSource<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, position: 0 }
    }

    /// Returns the number of bytes read so far.
    pub(crate) fn position(&self) -> usize {
        self.position
    }

    /// Returns the number of unread bytes.
    #[inline]
    pub(crate) fn remaining(&self) -> usize {
        self.bytes.len() - self.position
    }

    /// Reads the next `count` bytes.
    #[inline]
    pub(crate) fn take(&mut self, count: usize) -> Result<&'a [u8], RecordFault> {
        let taken = self.bytes[self.position..].get(..count).ok_or(RecordFault::Truncated)?;
        self.position += count;
        Ok(taken)
    }

    /// Reads one byte.
    #[inline]
    pub(crate) fn byte(&mut self) -> Result<u8, RecordFault> {
        let byte = *self.bytes.get(self.position).ok_or(RecordFault::Truncated)?;
        self.position += 1;
        Ok(byte)
    }

    /// Skips `count` bytes.
    #[inline]
    pub(crate) fn skip(&mut self, count: usize) -> Result<(), RecordFault> {
        if count > self.remaining() {
            return Err(RecordFault::Truncated);
        }
        self.position += count;
        Ok(())
    }

    /// Reads a signed 32-bit varint.
    #[inline]
    pub(crate) fn varint(&mut self) -> Result<i32, RecordFault> {
        let first = self.byte()?;
        let mut raw = u32::from(first & 0x7f);
        if first & 0x80 != 0 {
            let mut shift = 7;
            loop {
                let byte = self.byte()?;
                if shift == 28 && byte > 0x0f {
                    return Err(RecordFault::Varint);
                }
                raw |= u32::from(byte & 0x7f) << shift;
                if byte & 0x80 == 0 {
                    break;
                }
                shift += 7;
            }
        }
        Ok((raw >> 1) as i32 ^ -((raw & 1) as i32))
    }

    /// Reads a signed 64-bit varint.
    #[inline]
    pub(crate) fn varlong(&mut self) -> Result<i64, RecordFault> {
        let first = self.byte()?;
        let mut raw = u64::from(first & 0x7f);
        if first & 0x80 != 0 {
            let mut shift = 7;
            loop {
                let byte = self.byte()?;
                if shift == 63 && byte > 0x01 {
                    return Err(RecordFault::Varint);
                }
                raw |= u64::from(byte & 0x7f) << shift;
                if byte & 0x80 == 0 {
                    break;
                }
                shift += 7;
            }
        }
        Ok((raw >> 1) as i64 ^ -((raw & 1) as i64))
    }

    /// Reads the size of a nullable field. -1 means null, and smaller values are errors.
    #[inline]
    pub(crate) fn nullable_size(&mut self) -> Result<Option<usize>, RecordFault> {
        match self.varint()? {
            -1 => Ok(None),
            size => usize::try_from(size).map(Some).map_err(|_| RecordFault::NegativeSize),
        }
    }
}

/// Appends a signed 32-bit varint.
pub(crate) fn put_varint(out: &mut Vec<u8>, value: i32) {
    put_varlong(out, i64::from(value));
}

/// Appends a signed 64-bit varint. For 32-bit values, the encoding is the same as that of [`put_varint`].
pub(crate) fn put_varlong(out: &mut Vec<u8>, value: i64) {
    let mut raw = ((value << 1) ^ (value >> 63)) as u64;
    while raw >= 0x80 {
        out.push(raw as u8 | 0x80);
        raw >>= 7;
    }
    out.push(raw as u8);
}

/// Returns the encoded length of a signed 64-bit varint.
pub(crate) fn varint_len(value: i64) -> usize {
    let raw = ((value << 1) ^ (value >> 63)) as u64;
    (64 - (raw | 1).leading_zeros() as usize).div_ceil(7)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varints_round_trip() {
        for value in
            [0, 1, -1, 63, -64, 64, 300, i64::from(i32::MAX), i64::from(i32::MIN), i64::MAX, i64::MIN]
        {
            let mut bytes = Vec::new();
            put_varlong(&mut bytes, value);
            assert_eq!(bytes.len(), varint_len(value));
            assert_eq!(SliceSource::new(&bytes).varlong(), Ok(value));
            let narrow = SliceSource::new(&bytes).varint();
            match i32::try_from(value) {
                Ok(small) => assert_eq!(narrow, Ok(small)),
                Err(_) => assert_eq!(narrow, Err(RecordFault::Varint)),
            }
        }
    }

    #[test]
    fn overlong_or_truncated_varint_is_an_error() {
        assert_eq!(SliceSource::new(&[0xff; 20]).varint(), Err(RecordFault::Varint));
        assert_eq!(SliceSource::new(&[0xff; 20]).varlong(), Err(RecordFault::Varint));
        assert_eq!(SliceSource::new(&[0xff; 3]).varint(), Err(RecordFault::Truncated));
        assert_eq!(SliceSource::new(&[]).varlong(), Err(RecordFault::Truncated));
    }
}
