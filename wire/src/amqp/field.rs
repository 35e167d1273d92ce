//! The primitive field types (AMQP 0-9-1, section 4.2.5). All integers are big-endian.

/// The length of the longest short string, in bytes.
const SHORT_STRING_BYTES_MAX: usize = 255;

/// The reason why bytes are not valid AMQP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// A field extends past the end of its frame or table.
    #[error("a field is truncated")]
    Truncated,
    /// Bytes follow the last field.
    #[error("unexpected bytes follow the last field")]
    TrailingBytes,
    /// A name or routing key is not UTF-8.
    #[error("a short string is not valid UTF-8")]
    Utf8,
    /// A table has a value with this type code.
    #[error("a table has the unknown field type {0:#04x}")]
    FieldType(u8),
    /// Tables and arrays are nested more than [`DEPTH_MAX`](super::table::DEPTH_MAX) levels deep.
    #[error("tables are nested too deeply")]
    TooDeep,
    /// No method has this class ID and method ID.
    #[error("unknown method {0}.{1}")]
    UnknownMethod(u16, u16),
    /// A content header has a flag for a property that the `basic` class does not define.
    #[error("a content header has unknown property flags")]
    PropertyFlags,
    /// A frame has this type.
    #[error("unknown frame type {0}")]
    FrameType(u8),
    /// A frame, including its header and end marker, has this many bytes.
    #[error("a frame of {0} bytes exceeds the negotiated maximum")]
    FrameSize(u64),
    /// A frame has this byte in place of its end marker.
    #[error("invalid frame end marker {0:#04x}")]
    FrameEnd(u8),
}

/// Reads fields from the front of a slice.
#[derive(Debug, Clone, Copy)]
pub(super) struct Cursor<'a>(pub(super) &'a [u8]);

impl<'a> Cursor<'a> {
    #[inline]
    pub(super) fn take(&mut self, len: usize) -> Result<&'a [u8], DecodeError> {
        let taken;
        (taken, self.0) = self.0.split_at_checked(len).ok_or(DecodeError::Truncated)?;
        Ok(taken)
    }

    #[inline]
    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let taken;
        (taken, self.0) = self.0.split_first_chunk().ok_or(DecodeError::Truncated)?;
        Ok(*taken)
    }

    #[inline]
    pub(super) fn octet(&mut self) -> Result<u8, DecodeError> {
        self.array().map(u8::from_be_bytes)
    }

    #[inline]
    pub(super) fn short_string(&mut self) -> Result<&'a [u8], DecodeError> {
        let len = self.octet()?;
        self.take(len.into())
    }

    #[inline]
    pub(super) fn long_string(&mut self) -> Result<&'a [u8], DecodeError> {
        let len = u32::from_be_bytes(self.array()?);
        self.take(len as usize)
    }

    pub(super) fn finish(self) -> Result<(), DecodeError> {
        if self.0.is_empty() { Ok(()) } else { Err(DecodeError::TrailingBytes) }
    }
}

/// Appends a short string. Longer text is cut at a character boundary.
#[inline]
pub(super) fn put_short_string(out: &mut Vec<u8>, text: &[u8]) {
    let mut len = text.len().min(SHORT_STRING_BYTES_MAX);
    while len > 0 && text.get(len).is_some_and(|next| next & 0xc0 == 0x80) {
        len -= 1;
    }
    out.push(len as u8);
    out.extend_from_slice(&text[..len]);
}

#[inline]
pub(super) fn put_long_string(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend((bytes.len() as u32).to_be_bytes());
    out.extend_from_slice(bytes);
}

/// Appends whatever `write` appends, preceded by its length as four bytes.
#[inline]
pub(super) fn put_sized(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    out.extend([0; 4]);
    let start = out.len();
    write(out);
    let len = (out.len() - start) as u32;
    out[start - 4..start].copy_from_slice(&len.to_be_bytes());
}
