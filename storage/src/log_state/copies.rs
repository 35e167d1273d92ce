//! Bytes of logs that lie in memory of their own, because the commit buffer that they came in was given up before they were in a file.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;

/// Counts the copies that a shard's logs hold: they share a budget with its commit buffers.
#[derive(Clone, Default)]
pub(crate) struct Copies(Arc<AtomicU64>);

struct Copy {
    bytes: Box<[u8]>,
    all: Copies,
}

impl AsRef<[u8]> for Copy {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Copy {
    fn drop(&mut self) {
        self.all.0.fetch_sub(self.bytes.len() as u64, Ordering::Relaxed);
    }
}

impl Copies {
    /// Counted until the last who has it drops it.
    pub(crate) fn keep(&self, bytes: impl Into<Box<[u8]>>) -> Bytes {
        let bytes = bytes.into();
        self.0.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        Bytes::from_owner(Copy { bytes, all: self.clone() })
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_counts_until_the_last_slice_of_it_is_gone() {
        let copies = Copies::default();
        let (one, other) = (copies.keep([1; 100]), copies.keep([2; 50]));
        let slice = one.slice(10..20);
        drop((one, other));
        assert_eq!((copies.bytes(), &slice[..]), (100, &[1; 10][..]));
        drop(slice);
        assert_eq!(copies.bytes(), 0);
    }
}
