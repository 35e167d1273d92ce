//! Protocol headers and frames (AMQP 1.0, sections 2.2, 2.3 and 5.3.1).
//!
//! ```text
//! frame = size:u32  data_offset:u8  type:u8  channel:u16  extended_header  performative  payload
//! ```
//!
//! The size includes itself, and the data offset counts four-byte words.

use bytes::{Buf as _, Bytes};

use crate::composite::Field as _;
use crate::error::{DecodeError, Result};
use crate::performative::Performative;
use crate::value::Value;
use crate::writer::Writer;

/// The protocol header that precedes AMQP frames.
pub const AMQP_HEADER: [u8; 8] = *b"AMQP\x00\x01\x00\x00";
/// The protocol header that precedes SASL frames.
pub const SASL_HEADER: [u8; 8] = *b"AMQP\x03\x01\x00\x00";
/// The size of the fixed part of a frame.
pub const FRAME_HEADER_BYTES: usize = 8;
/// An empty frame, which keeps an idle connection open.
pub const HEARTBEAT: [u8; FRAME_HEADER_BYTES] = [0, 0, 0, 8, 2, 0, 0, 0];

/// A decoded frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    /// The sender's number for the session.
    pub channel: u16,
    /// `None` for a heartbeat.
    pub body: Option<Performative>,
    /// The bytes after the performative: in a transfer, a part of a message.
    pub payload: Bytes,
}

impl Frame {
    /// Decodes exactly one frame, including its size.
    pub fn decode(mut frame: Bytes) -> Result<Self> {
        let mut header = frame.get(..FRAME_HEADER_BYTES).ok_or(DecodeError::FrameHeader)?;
        let (size, start) = (header.get_u32() as usize, usize::from(header.get_u8()) * 4);
        let (kind, channel) = (header.get_u8(), header.get_u16());
        if size != frame.len() || !(FRAME_HEADER_BYTES..=size).contains(&start) {
            return Err(DecodeError::FrameHeader);
        }
        let mut input = &frame[start..];
        let body =
            if input.is_empty() { None } else { Some(Performative::read(Value::take(&mut input)?, &frame)?) };
        if kind != body.as_ref().map_or(0, frame_type) {
            return Err(DecodeError::FrameHeader);
        }
        let payload_start = size - input.len();
        frame.advance(payload_start);
        Ok(Self { channel, body, payload: frame })
    }
}

/// Appends a frame to `out`, except for its payload of `payload_bytes`, which the caller must append.
pub fn put_frame(out: &mut Vec<u8>, channel: u16, body: &Performative, payload_bytes: usize) {
    let start = out.len();
    out.extend([0, 0, 0, 0, 2, frame_type(body)]);
    out.extend(channel.to_be_bytes());
    body.write(&mut Writer { out, count: 0 });
    let size = (out.len() - start + payload_bytes) as u32;
    out[start..start + 4].copy_from_slice(&size.to_be_bytes());
}

fn frame_type(body: &Performative) -> u8 {
    use Performative::{SaslChallenge, SaslInit, SaslMechanisms, SaslOutcome, SaslResponse};
    matches!(body, SaslMechanisms(_) | SaslInit(_) | SaslChallenge(_) | SaslResponse(_) | SaslOutcome(_))
        .into()
}
