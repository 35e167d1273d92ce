//! Splits the bytes that a client sends into frames.
//!
//! The connection layer reads and accounts for one *run* at a time: all complete frames that are buffered, or else
//! one incomplete frame. The frames are slices of their run.

use broker_server::net::frame_reader::{FrameError, FrameHead};
use broker_shard::budgets::requests::RequestClass;
use bytes::{Buf as _, Bytes};
use wire::amqp::DecodeError;
use wire::amqp::frame::{FrameHeader, FrameKind, HEADER_BYTES, OVERHEAD_BYTES};
use wire::amqp::method::{BASIC_CLASS, Method};

use crate::failure::Failure;
use crate::limits;

/// A complete frame.
pub(crate) struct Frame {
    pub(crate) kind: FrameKind,
    pub(crate) channel: u16,
    pub(crate) payload: Bytes,
}

impl Frame {
    /// Removes the first frame from `run`. Returns `None` if the run is empty.
    ///
    /// Like RabbitMQ, this applies `frame_max` to the payload, because some clients do not count the overhead.
    pub(crate) fn take(run: &mut Bytes, frame_max: usize) -> Result<Option<Self>, DecodeError> {
        let Some(header) = FrameHeader::parse(run, frame_max + OVERHEAD_BYTES)? else { return Ok(None) };
        let payload = run.slice(HEADER_BYTES..HEADER_BYTES + header.payload(run)?.len());
        run.advance(header.frame_bytes);
        Ok(Some(Self { kind: header.kind, channel: header.channel, payload }))
    }

    /// Returns the class ID and method ID, or zeros if this is not a method frame.
    pub(crate) fn method_id(&self) -> (u16, u16) {
        match (self.kind, self.payload.first_chunk()) {
            (FrameKind::Method, Some(&[c0, c1, m0, m1])) => {
                (u16::from_be_bytes([c0, c1]), u16::from_be_bytes([m0, m1]))
            }
            _ => (0, 0),
        }
    }

    /// Decodes a method frame. Only the methods that come with every message keep the run alive.
    pub(crate) fn method(&self) -> Result<Method, Failure> {
        let id = self.method_id();
        // These are `basic.publish`, `basic.ack`, `basic.reject` and `basic.nack`.
        let decoded = if matches!(id, (BASIC_CLASS, 40 | 80 | 90 | 120)) {
            Method::decode(&self.payload)
        } else {
            Method::decode(&Bytes::copy_from_slice(&self.payload))
        };
        decoded.map_err(|error| Failure::malformed(id, error))
    }
}

/// Finds the end of the run at the start of `buffered`. Returns `None` if more bytes are needed.
///
/// Eight bytes that do not start a valid frame also form a run. That is how the protocol header is read, and
/// [`Frame::take`] reports any other such run.
pub(crate) fn run_head(buffered: &[u8], bytes_max: usize) -> Result<Option<FrameHead<()>>, FrameError> {
    if buffered.len() < OVERHEAD_BYTES {
        return Ok(None);
    }
    let frame_bytes_at = |position: usize| {
        let header = FrameHeader::parse(buffered.get(position..)?, limits::FRAME_BYTES_MAX + OVERHEAD_BYTES);
        header.ok()?.map(|header| header.frame_bytes)
    };
    let mut len = frame_bytes_at(0).unwrap_or(OVERHEAD_BYTES);
    if len > bytes_max {
        return Err(FrameError::Length(len as i32));
    }
    let end = buffered.len().min(bytes_max).min(limits::RUN_BYTES_MAX);
    while let Some(next) = frame_bytes_at(len).filter(|next| len + next <= end) {
        len += next;
    }
    // A complete run may hold acknowledgements, which must not wait for the memory of appends. An incomplete one is
    // part of a large message, and may arrive as slowly as a large append.
    let class = if len <= buffered.len() { RequestClass::Read } else { RequestClass::Write };
    Ok(Some(FrameHead { prefix_len: 0, len, class, may_share_buffer: true, kind: () }))
}

#[cfg(test)]
mod tests {
    use wire::amqp::frame::{HEARTBEAT, PROTOCOL_HEADER, put_frame};

    use super::*;

    fn run_bytes(buffered: &[u8], bytes_max: usize) -> Option<usize> {
        run_head(buffered, bytes_max).unwrap().map(|head| head.len)
    }

    #[test]
    fn run_ends_before_an_incomplete_or_invalid_frame() {
        let mut buffered = HEARTBEAT.repeat(3);
        put_frame(&mut buffered, FrameKind::Body, 1, |out| out.extend([7; 100]));
        assert_eq!(run_bytes(&buffered, 1000), Some(132));
        assert_eq!(run_bytes(&buffered[..131], 1000), Some(24));
        assert_eq!(run_bytes(&buffered, 20), Some(16));
        assert_eq!(run_bytes(&buffered[24..40], 1000), Some(108));
        assert_eq!(run_bytes(&buffered[..7], 1000), None);
        assert!(run_head(&buffered[24..], 107).is_err());
        buffered[16] = 9;
        assert_eq!(run_bytes(&buffered, 1000), Some(16));
    }

    #[test]
    fn protocol_header_is_a_run_but_not_a_frame() {
        assert_eq!(run_bytes(PROTOCOL_HEADER, 1000), Some(8));
        let taken = Frame::take(&mut Bytes::from_static(PROTOCOL_HEADER), 4096);
        assert_eq!(taken.err(), Some(DecodeError::FrameType(b'A')));
    }
}
