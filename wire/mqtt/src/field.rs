//! The data types of which packets consist (section 1.5).

use crate::{Failure, ReasonCode};

/// The length of the longest variable byte integer.
const VARINT_BYTES_MAX: usize = 4;

/// Reads fields from the front of a slice.
pub(crate) struct Cursor<'a>(pub(super) &'a [u8]);

impl<'a> Cursor<'a> {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn take(&mut self, len: usize) -> Result<&'a [u8], Failure> {
        self.0.split_off(..len).ok_or_else(truncated)
    }

    pub(crate) fn u8(&mut self) -> Result<u8, Failure> {
        self.array().map(u8::from_be_bytes)
    }

    pub(crate) fn u16(&mut self) -> Result<u16, Failure> {
        self.array().map(u16::from_be_bytes)
    }

    pub(crate) fn u32(&mut self) -> Result<u32, Failure> {
        self.array().map(u32::from_be_bytes)
    }

    pub(crate) fn varint(&mut self) -> Result<u32, Failure> {
        let (value, len) = parse_varint(self.0)?.ok_or_else(truncated)?;
        self.take(len).map(|_| value)
    }

    pub(crate) fn binary(&mut self) -> Result<&'a [u8], Failure> {
        let len = self.u16()?;
        self.take(len.into())
    }

    pub(crate) fn string(&mut self) -> Result<&'a str, Failure> {
        as_string(self.binary()?).ok_or_else(|| malformed("a string is not UTF-8 or has a control character"))
    }

    pub(crate) fn finish(&self) -> Result<(), Failure> {
        if self.is_empty() { Ok(()) } else { Err(malformed("the packet has trailing bytes")) }
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Failure> {
        let (array, rest) = self.0.split_first_chunk().ok_or_else(truncated)?;
        self.0 = rest;
        Ok(*array)
    }
}

/// Returns the text if it is a valid MQTT string.
///
/// Control characters and noncharacters are invalid, because a subscriber may close its connection on receiving
/// one (section 5.4.9).
pub fn as_string(bytes: &[u8]) -> Option<&str> {
    let is_disallowed =
        |c: char| c.is_control() || ('\u{FDD0}'..='\u{FDEF}').contains(&c) || u32::from(c) & 0xFFFE == 0xFFFE;
    let text = std::str::from_utf8(bytes).ok().filter(|text| u16::try_from(text.len()).is_ok())?;
    let is_printable_ascii = bytes.iter().all(|byte| matches!(byte, b' '..=b'~'));
    (is_printable_ascii || !text.contains(is_disallowed)).then_some(text)
}

/// Returns the value and the length of the variable byte integer that starts `bytes`, or `None` if it is incomplete.
pub(crate) fn parse_varint(bytes: &[u8]) -> Result<Option<(u32, usize)>, Failure> {
    let mut value = 0;
    for index in 0..VARINT_BYTES_MAX {
        let Some(byte) = bytes.get(index) else { return Ok(None) };
        value |= u32::from(byte & 0x7F) << (7 * index);
        if byte & 0x80 == 0 {
            return Ok(Some((value, index + 1)));
        }
    }
    Err(malformed("a variable byte integer is longer than four bytes"))
}

pub(crate) fn varint_bytes(value: usize) -> usize {
    (value | 1).ilog2() as usize / 7 + 1
}

pub(crate) fn put_varint(out: &mut Vec<u8>, mut value: usize) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Appends a string or binary data of at most 65,535 bytes.
pub(crate) fn put_binary(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend_from_slice(&(bytes.len() as u16).to_be_bytes());
    out.extend_from_slice(bytes);
}

#[cold]
pub(crate) fn malformed(reason: &str) -> Failure {
    ReasonCode::MalformedPacket.because(reason)
}

fn truncated() -> Failure {
    malformed("a field extends beyond the end of the packet")
}
