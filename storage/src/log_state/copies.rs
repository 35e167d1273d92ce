//! Accounts for log data that was copied out of a commit buffer because the buffer was evicted before the
//! data was synced to a segment.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;

/// Counts the bytes of all copies held by a shard's logs. They share a memory budget with the commit buffers.
#[derive(Clone, Default)]
pub(crate) struct CopyTracker(Arc<AtomicU64>);

struct TrackedCopy {
    bytes: Box<[u8]>,
    tracker: CopyTracker,
}

impl AsRef<[u8]> for TrackedCopy {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for TrackedCopy {
    fn drop(&mut self) {
        self.tracker.0.fetch_sub(self.bytes.len() as u64, Ordering::Relaxed);
    }
}

impl CopyTracker {
    /// Takes ownership of `bytes`, and counts them until the last slice is dropped.
    pub(crate) fn track(&self, bytes: impl Into<Box<[u8]>>) -> Bytes {
        let bytes = bytes.into();
        self.0.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        Bytes::from_owner(TrackedCopy { bytes, tracker: self.clone() })
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_is_counted_until_last_slice_is_dropped() {
        let copies = CopyTracker::default();
        let (one, other) = (copies.track([1; 100]), copies.track([2; 50]));
        let slice = one.slice(10..20);
        drop((one, other));
        assert_eq!((copies.bytes(), &slice[..]), (100, &[1; 10][..]));
        drop(slice);
        assert_eq!(copies.bytes(), 0);
    }
}
