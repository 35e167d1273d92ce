//! Buffers bytes that have been received but not consumed: the small frames from one receive, and the start
//! of the next frame.

use std::ops::Deref;

use bytes::{Buf, Bytes, BytesMut};
use wire::kafka::ApiKey;

use crate::limits::FRAME_SMALL_BYTES;

/// The unconsumed bytes of one connection.
#[derive(Default)]
pub(super) struct PendingBytes {
    bytes: BytesMut,
    /// Whether the allocation is shared by several frames, including ones that were already taken.
    is_shared: bool,
}

impl PendingBytes {
    pub(super) fn extend_from_slice(&mut self, received: &[u8]) {
        let (needed, frame_max) = (self.bytes.len() + received.len(), 4 + FRAME_SMALL_BYTES);
        // Grow to an exact size. Doubling could allocate twice the size of the largest small frame.
        if !self.bytes.is_empty() && needed > self.bytes.capacity().max(frame_max / 2) && needed <= frame_max
        {
            let before = std::mem::replace(&mut self.bytes, BytesMut::with_capacity(frame_max));
            self.bytes.extend_from_slice(&before);
        }
        self.bytes.extend_from_slice(received);
    }

    /// Removes and returns the first frame, whose length without the prefix is `len`. Returns `None` if it is
    /// incomplete.
    ///
    /// A request may wait for a long time and must not pin a shared allocation, which can be a hundred times
    /// its size, so it is copied. Produce requests are too frequent for that. They release the allocation
    /// only if they end up waiting for their client
    /// ([`PendingResponse::release_memory`](crate::handlers::PendingResponse::release_memory)).
    pub(super) fn take_frame(&mut self, len: usize) -> Option<Bytes> {
        if self.bytes.len() < 4 + len {
            return None;
        }
        self.bytes.advance(4);
        self.is_shared |= self.bytes.len() > len;
        let is_produce = self.bytes.starts_with(&(ApiKey::Produce as i16).to_be_bytes());
        let frame = if self.is_shared && !is_produce {
            let frame = Bytes::copy_from_slice(&self.bytes[..len]);
            self.bytes.advance(len);
            frame
        } else {
            self.bytes.split_to(len).freeze()
        };
        if self.bytes.is_empty() {
            *self = PendingBytes::default();
        }
        Some(frame)
    }
}

impl Deref for PendingBytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(key: ApiKey, len: usize) -> Vec<u8> {
        let mut frame = (len as u32).to_be_bytes().to_vec();
        frame.extend((key as i16).to_be_bytes());
        frame.resize(4 + len, 7);
        frame
    }

    /// Returns the address range of the buffered bytes.
    fn address_range(pending: &PendingBytes) -> std::ops::Range<usize> {
        let begin = pending.as_ptr() as usize;
        begin..begin + pending.len()
    }

    #[test]
    fn only_produce_frames_share_the_receive_allocation() {
        let mut pending = PendingBytes::default();
        pending.extend_from_slice(&frame(ApiKey::Fetch, 100));
        let single = address_range(&pending);
        let taken = pending.take_frame(100).unwrap();
        assert!(single.contains(&(taken.as_ptr() as usize)), "a single frame must not be copied");
        let all: Vec<u8> =
            [ApiKey::Fetch, ApiKey::Produce, ApiKey::Fetch].map(|key| frame(key, 100)).concat();
        pending.extend_from_slice(&all);
        let all = address_range(&pending);
        let is_shared = [false, true, false];
        for shared in is_shared {
            let taken = pending.take_frame(100).unwrap();
            assert_eq!((taken.len(), all.contains(&(taken.as_ptr() as usize))), (100, shared));
        }
        assert!(pending.is_empty() && pending.take_frame(100).is_none());
    }
}
