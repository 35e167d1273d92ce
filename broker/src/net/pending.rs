//! What has arrived from a connection and was not asked for yet: the small frames that come with one receive, and the beginning of
//! the next.

use std::ops::Deref;

use bytes::{Buf, Bytes, BytesMut};
use wire::kafka::ApiKey;

use crate::limits::FRAME_SMALL_BYTES;

/// See the module.
#[derive(Default)]
pub(super) struct Pending {
    bytes: BytesMut,
    /// They lie in memory with frames that were taken, or with more than one that is yet to be.
    is_shared: bool,
}

impl Pending {
    pub(super) fn extend_from_slice(&mut self, arrived: &[u8]) {
        let (needed, whole) = (self.bytes.len() + arrived.len(), 4 + FRAME_SMALL_BYTES);
        // Doubled, it might take twice what any frame here needs.
        if !self.bytes.is_empty() && needed > self.bytes.capacity().max(whole / 2) && needed <= whole {
            let before = std::mem::replace(&mut self.bytes, BytesMut::with_capacity(whole));
            self.bytes.extend_from_slice(&before);
        }
        self.bytes.extend_from_slice(arrived);
    }

    /// The frame that comes first, of so many bytes behind its length, if all of it is there.
    ///
    /// It may wait for long, and must not keep what came with it: that would be a hundred times as much. So it has memory of its own,
    /// but for produce requests, of which very many come so: they give back what they keep when they wait for their client
    /// ([`Reply::let_go`](crate::handlers::Reply::let_go)).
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
            *self = Pending::default();
        }
        Some(frame)
    }
}

impl Deref for Pending {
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

    /// Where what has arrived lies.
    fn place(pending: &Pending) -> std::ops::Range<usize> {
        let begin = pending.as_ptr() as usize;
        begin..begin + pending.len()
    }

    #[test]
    fn what_may_wait_keeps_nothing_of_what_came_with_it() {
        let mut pending = Pending::default();
        pending.extend_from_slice(&frame(ApiKey::Fetch, 100));
        let alone = place(&pending);
        let taken = pending.take_frame(100).unwrap();
        assert!(alone.contains(&(taken.as_ptr() as usize)), "no copy, for it is all that came");
        let all: Vec<u8> =
            [ApiKey::Fetch, ApiKey::Produce, ApiKey::Fetch].map(|key| frame(key, 100)).concat();
        pending.extend_from_slice(&all);
        let all = place(&pending);
        let is_shared = [false, true, false];
        for shared in is_shared {
            let taken = pending.take_frame(100).unwrap();
            assert_eq!((taken.len(), all.contains(&(taken.as_ptr() as usize))), (100, shared));
        }
        assert!(pending.is_empty() && pending.take_frame(100).is_none());
    }
}
