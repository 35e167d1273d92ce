//! Reuses the buffers of full blocks. The allocator would map each one again, at a page fault for every 4 KiB.

use async_channel::{Receiver, Sender};
use broker_bucket::limits::BLOCK_BYTES_MAX;
use bytes::Bytes;

use crate::limits::FREE_BUFFERS_MAX;

/// A bounded list of free buffers, which any thread can return to.
#[derive(Clone)]
pub(crate) struct BlockBuffers {
    release: Sender<Vec<u8>>,
    free: Receiver<Vec<u8>>,
}

struct Reusable {
    buffer: Vec<u8>,
    release: Sender<Vec<u8>>,
}

impl BlockBuffers {
    pub(crate) fn new() -> Self {
        let (release, free) = async_channel::bounded(FREE_BUFFERS_MAX);
        Self { release, free }
    }

    /// Returns an empty buffer with room for `bytes` bytes, of which at most an eighth stays unused.
    pub(crate) fn take(&self, bytes: u32) -> Vec<u8> {
        if (BLOCK_BYTES_MAX / 8 * 7..=BLOCK_BYTES_MAX).contains(&(bytes as usize)) {
            self.free.try_recv().unwrap_or_else(|_| Vec::with_capacity(BLOCK_BYTES_MAX))
        } else {
            Vec::with_capacity(bytes as usize)
        }
    }

    /// Shares a filled buffer, which becomes free again with its last reference.
    pub(crate) fn freeze(&self, buffer: Vec<u8>) -> Bytes {
        Bytes::from_owner(Reusable { buffer, release: self.release.clone() })
    }
}

impl AsRef<[u8]> for Reusable {
    fn as_ref(&self) -> &[u8] {
        &self.buffer
    }
}

impl Drop for Reusable {
    fn drop(&mut self) {
        if self.buffer.capacity() == BLOCK_BYTES_MAX {
            self.buffer.clear();
            let _ = self.release.try_send(std::mem::take(&mut self.buffer));
        }
    }
}
