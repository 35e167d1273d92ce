//! Buffers bytes that have been received but not consumed: the small frames from one receive, and the start
//! of the next frame.

use std::ops::Deref;

use bytes::{Buf, Bytes, BytesMut};

use crate::limits::FRAME_SMALL_BYTES;
use crate::net::frame_reader::FrameHead;

/// The space that a buffer for the largest small frame leaves for its prefix. A longer prefix costs a
/// reallocation.
const PREFIX_BYTES: usize = 4;

/// The unconsumed bytes of one connection.
#[derive(Default)]
pub(super) struct PendingBytes {
    bytes: BytesMut,
    /// Whether the allocation is shared by several frames, including ones that were already taken.
    is_shared: bool,
}

impl PendingBytes {
    pub(super) fn extend_from_slice(&mut self, received: &[u8]) {
        let (needed, frame_max) = (self.bytes.len() + received.len(), PREFIX_BYTES + FRAME_SMALL_BYTES);
        // Grow to an exact size. Doubling could allocate twice the size of the largest small frame.
        if !self.bytes.is_empty() && needed > self.bytes.capacity().max(frame_max / 2) && needed <= frame_max
        {
            let before = std::mem::replace(&mut self.bytes, BytesMut::with_capacity(frame_max));
            self.bytes.extend_from_slice(&before);
        }
        self.bytes.extend_from_slice(received);
    }

    /// Removes and returns the first frame, without its prefix. Returns `None` if it is incomplete.
    ///
    /// A request may wait for a long time and must not pin a shared allocation, which can be a hundred times
    /// its size, so it is copied unless [`FrameHead::may_share_buffer`] is set.
    pub(super) fn take_frame<K>(&mut self, head: &FrameHead<K>) -> Option<Bytes> {
        let (prefix_len, len) = (usize::from(head.prefix_len), head.len);
        if self.bytes.len() < prefix_len + len {
            return None;
        }
        self.bytes.advance(prefix_len);
        self.is_shared |= self.bytes.len() > len;
        let frame = if self.is_shared && !head.may_share_buffer {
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
    use broker_shard::budgets::requests::RequestClass;

    use super::*;

    fn head(may_share_buffer: bool) -> FrameHead<()> {
        FrameHead { prefix_len: 4, len: 100, class: RequestClass::Read, may_share_buffer, kind: () }
    }

    /// Returns the address range of the buffered bytes.
    fn address_range(pending: &PendingBytes) -> std::ops::Range<usize> {
        let begin = pending.as_ptr() as usize;
        begin..begin + pending.len()
    }

    #[test]
    fn frames_share_the_receive_allocation_only_if_allowed() {
        let mut pending = PendingBytes::default();
        pending.extend_from_slice(&[7; 104]);
        let single = address_range(&pending);
        let taken = pending.take_frame(&head(false)).unwrap();
        assert!(single.contains(&(taken.as_ptr() as usize)), "a single frame must not be copied");
        pending.extend_from_slice(&[7; 3 * 104]);
        let all = address_range(&pending);
        let is_shared = [false, true, false];
        for shared in is_shared {
            let taken = pending.take_frame(&head(shared)).unwrap();
            assert_eq!((taken.len(), all.contains(&(taken.as_ptr() as usize))), (100, shared));
        }
        assert!(pending.is_empty() && pending.take_frame(&head(false)).is_none());
    }
}
