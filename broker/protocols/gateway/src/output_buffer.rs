//! Encoded frames that refer to large bodies instead of containing them.
//!
//! A broadcast thus occupies the shard's memory for unread output once, not once for each subscriber. Without this,
//! subscribers that read as fast as their network allows would be closed to free that memory.

use std::collections::VecDeque;
use std::io;

use broker_messaging::shared_body::BodyReference;
use broker_server::net::outgoing::{OutgoingFrame, StreamedBody};
use broker_shard::shard::Shard;
use bytes::Bytes;
use futures_util::future::{LocalBoxFuture, ready};

use crate::limits::{SHARED_CHUNK_BYTES, SLOW_SHARED_CHUNK_BYTES};
use crate::websocket::frame::{self, Opcode};

/// A sequence of output bytes.
#[derive(Default)]
pub struct OutputBuffer {
    /// The bytes that are not in shared bodies.
    pub encoded: Vec<u8>,
    /// The slices of `bodies`, each with the position in `encoded` at which it belongs.
    slices: Vec<(usize, Bytes)>,
    slice_bytes: usize,
    pub(crate) bodies: Vec<BodyReference>,
}

/// Hands a buffer with shared bodies to the socket in chunks, so that the bodies are not charged in full.
struct Chunks {
    parts: VecDeque<Bytes>,
    encoded_bytes: usize,
    bytes_max: usize,
}

impl OutputBuffer {
    /// Appends a slice of the body that [`Output::put_shared`](crate::Output::put_shared) has provided.
    pub fn put_slice(&mut self, slice: Bytes) {
        self.slice_bytes += slice.len();
        self.slices.push((self.encoded.len(), slice));
    }

    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.encoded.len() + self.slice_bytes
    }

    /// Returns the memory that the buffer is responsible for.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.encoded.len() + share_of(&self.bodies)
    }

    /// Makes the bytes that `encode` appends one WebSocket message, which is text if they are valid UTF-8.
    pub(crate) fn put_websocket_message(&mut self, encode: impl FnOnce(&mut Self)) {
        let (start, first_slice, before) = (self.encoded.len(), self.slices.len(), self.len());
        encode(self);
        let (len, end, slices) = (self.len() - before, self.encoded.len(), &mut self.slices[first_slice..]);
        let mut parts = slices.iter().map(|(_, slice)| &slice[..]).chain([&self.encoded[start..]]);
        let opcode =
            if parts.all(|part| str::from_utf8(part).is_ok()) { Opcode::Text } else { Opcode::Binary };
        drop(parts);
        self.encoded.splice(start..start, frame::header(opcode, len));
        for (position, _) in slices {
            *position += self.encoded.len() - end;
        }
    }

    /// Converts the buffer for sending after `header`. The caller keeps [`Self::bodies`] until it is sent.
    pub(crate) fn into_frame(self, header: Option<Bytes>) -> OutgoingFrame {
        let bytes = self.len() + header.as_ref().map_or(0, Bytes::len);
        let encoded = Bytes::from(self.encoded);
        if self.slices.is_empty() {
            return OutgoingFrame::from_parts(header.into_iter().chain([encoded]).collect(), bytes, None);
        }
        let (mut parts, mut start) = (VecDeque::from_iter(header), 0);
        for (position, slice) in self.slices {
            parts.extend([encoded.slice(start..position), slice]);
            start = position;
        }
        parts.push_back(encoded.slice(start..));
        let chunks = Chunks { parts, encoded_bytes: encoded.len(), bytes_max: SHARED_CHUNK_BYTES };
        OutgoingFrame::from_parts(Vec::new(), bytes, Some(Box::new(chunks)))
    }
}

/// Returns the memory of the `bodies` that no other connection is charged for. It grows as others finish sending them.
pub(crate) fn share_of(bodies: &[BodyReference]) -> usize {
    bodies.iter().map(BodyReference::claim_bytes).sum()
}

impl StreamedBody for Chunks {
    fn next_chunk<'a>(&'a mut self, _: &'a Shard) -> LocalBoxFuture<'a, io::Result<Option<Vec<Bytes>>>> {
        let (mut chunk, mut room) = (Vec::new(), self.bytes_max);
        while room > 0
            && let Some(mut part) = self.parts.pop_front()
        {
            if part.len() > room {
                self.parts.push_front(part.split_off(room));
            }
            room -= part.len();
            chunk.push(part);
        }
        Box::pin(ready(Ok((!chunk.is_empty()).then_some(chunk))))
    }

    fn retained_bytes(&self) -> usize {
        self.encoded_bytes + self.parts.capacity() * size_of::<Bytes>() + self.bytes_max
    }

    fn release_shared(&mut self) {
        self.bytes_max = SLOW_SHARED_CHUNK_BYTES;
    }
}
