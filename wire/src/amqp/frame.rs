//! Frames (AMQP 0-9-1, section 4.2.3).
//!
//! ```text
//! type 1 | channel 2 | payload length 4 | payload | 0xCE
//! ```

use super::field::{Cursor, DecodeError, put_sized};
use super::method::{BASIC_CLASS, Method};

/// The first bytes that a client sends.
pub const PROTOCOL_HEADER: &[u8; 8] = b"AMQP\x00\x00\x09\x01";
/// The size of the fields before the payload.
pub const HEADER_BYTES: usize = 7;
/// The size of a frame without its payload.
pub const OVERHEAD_BYTES: usize = HEADER_BYTES + 1;
/// The lowest `frame_max` that peers may negotiate.
pub const FRAME_MAX_MIN: usize = 4096;
/// The last byte of every frame.
pub const END_MARKER: u8 = 0xce;
/// A complete heartbeat frame.
pub const HEARTBEAT: [u8; OVERHEAD_BYTES] = [FrameKind::Heartbeat as u8, 0, 0, 0, 0, 0, 0, END_MARKER];

/// The type of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum FrameKind {
    /// The payload is a [`Method`].
    Method = 1,
    /// The payload is a [`ContentHeader`].
    Header = 2,
    /// The payload is a part of a message body.
    Body = 3,
    /// The payload is empty.
    Heartbeat = 8,
}

/// The fields before a frame's payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FrameHeader {
    /// The type of the frame.
    pub kind: FrameKind,
    /// The channel, or 0 for the connection itself.
    pub channel: u16,
    /// The size of the whole frame, including the header and the end marker.
    pub frame_bytes: usize,
}

impl FrameHeader {
    /// Parses the header at the start of `buffered`. Returns `None` if more bytes are needed.
    ///
    /// # Errors
    /// Fails if the type is unknown or the frame is longer than `frame_max`.
    #[inline]
    pub fn parse(buffered: &[u8], frame_max: usize) -> Result<Option<Self>, DecodeError> {
        let Some(&[kind, c0, c1, len @ ..]) = buffered.first_chunk::<HEADER_BYTES>() else { return Ok(None) };
        let kind = match kind {
            1 => FrameKind::Method,
            2 => FrameKind::Header,
            3 => FrameKind::Body,
            8 => FrameKind::Heartbeat,
            other => return Err(DecodeError::FrameType(other)),
        };
        let frame_bytes = u64::from(u32::from_be_bytes(len)) + OVERHEAD_BYTES as u64;
        if frame_bytes > frame_max as u64 {
            return Err(DecodeError::FrameSize(frame_bytes));
        }
        Ok(Some(Self { kind, channel: u16::from_be_bytes([c0, c1]), frame_bytes: frame_bytes as usize }))
    }

    /// Returns the payload of this frame, which starts at the start of `buffered`.
    ///
    /// # Errors
    /// Fails if the frame is incomplete or lacks its end marker.
    #[inline]
    pub fn payload<'a>(&self, buffered: &'a [u8]) -> Result<&'a [u8], DecodeError> {
        match buffered.get(HEADER_BYTES..self.frame_bytes).and_then(<[u8]>::split_last) {
            Some((&END_MARKER, payload)) => Ok(payload),
            Some((other, _)) => Err(DecodeError::FrameEnd(*other)),
            None => Err(DecodeError::Truncated),
        }
    }
}

/// The payload of a content header frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ContentHeader<'a> {
    /// The class of the preceding method. Only [`BASIC_CLASS`] has content.
    pub class_id: u16,
    /// The total size of the body frames that follow.
    pub body_bytes: u64,
    /// The encoded [`properties`](super::properties), which are not checked.
    pub properties: &'a [u8],
}

impl<'a> ContentHeader<'a> {
    /// Parses the payload of a content header frame.
    #[inline]
    pub fn parse(payload: &'a [u8]) -> Result<Self, DecodeError> {
        let mut cursor = Cursor(payload);
        let class_id = u16::from_be_bytes(cursor.array()?);
        let _weight = cursor.take(2)?;
        Ok(Self { class_id, body_bytes: u64::from_be_bytes(cursor.array()?), properties: cursor.0 })
    }
}

/// Appends a method frame to `out`.
#[inline]
pub fn put_method(out: &mut Vec<u8>, channel: u16, method: &Method) {
    put_frame(out, FrameKind::Method, channel, |out| method.encode(out));
}

/// Appends the content header frame and the body frames of a message to `out`. No body frame is longer than
/// `frame_max`, which must be at least [`FRAME_MAX_MIN`].
#[inline]
pub fn put_content(out: &mut Vec<u8>, channel: u16, properties: &[u8], body: &[u8], frame_max: usize) {
    put_frame(out, FrameKind::Header, channel, |out| {
        out.extend(BASIC_CLASS.to_be_bytes());
        out.extend([0, 0]);
        out.extend((body.len() as u64).to_be_bytes());
        out.extend_from_slice(properties);
    });
    for part in body.chunks(frame_max - OVERHEAD_BYTES) {
        put_frame(out, FrameKind::Body, channel, |out| out.extend_from_slice(part));
    }
}

/// Appends a frame with the payload that `write` appends.
#[inline]
pub fn put_frame(out: &mut Vec<u8>, kind: FrameKind, channel: u16, write: impl FnOnce(&mut Vec<u8>)) {
    out.push(kind as u8);
    out.extend(channel.to_be_bytes());
    put_sized(out, write);
    out.push(END_MARKER);
}
