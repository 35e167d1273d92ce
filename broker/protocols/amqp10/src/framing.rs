//! Splits the bytes that a client sends into frames (section 2.3).

use bytes::BytesMut;
use wire_amqp10::{FRAME_HEADER_BYTES, Frame, condition};

use crate::failure::{Failure, Result};

/// Returns the size that the first frame declares, once those bytes have arrived.
pub(crate) fn frame_bytes(buffer: &[u8]) -> Option<usize> {
    buffer.first_chunk().map(|size| u32::from_be_bytes(*size) as usize)
}

/// Removes the first frame if it is complete, and returns it with its size. Any error must close the connection.
pub(crate) fn take_frame(buffer: &mut BytesMut, bytes_max: usize) -> Result<Option<(Frame, usize)>> {
    let Some(bytes) = frame_bytes(buffer) else { return Ok(None) };
    if !(FRAME_HEADER_BYTES..=bytes_max).contains(&bytes) {
        let reason = format!("the frame size {bytes} is not between {FRAME_HEADER_BYTES} and {bytes_max}");
        return Err(Failure::connection(condition::FRAMING_ERROR, reason));
    }
    if buffer.len() < bytes {
        return Ok(None);
    }
    Ok(Some((Frame::decode(buffer.split_to(bytes).freeze())?, bytes)))
}
