//! Bounds the batches that a leader acknowledges before they are committed, for `replication=async` (decision 0121).

use std::cell::Cell;

use reactor::Instant;
use storage::types::Offset;

use crate::limits::{UNREPLICATED_AGE_MAX, UNREPLICATED_BYTES_MAX};

/// The batches of one leadership that may be acknowledged without the followers, and are not committed yet.
///
/// To keep its size fixed, it holds two groups of batches. New batches join the newer group until the older one is
/// committed. A group counts in full until its last batch is committed, so size and age are upper bounds.
#[derive(Default)]
pub struct UnreplicatedAcks {
    /// The older group, and then the newer one.
    groups: Cell<[Option<Group>; 2]>,
    is_closed: Cell<bool>,
}

#[derive(Clone, Copy)]
struct Group {
    end: Offset,
    bytes: usize,
    first_added: Instant,
}

impl UnreplicatedAcks {
    /// Makes all later batches of this leadership wait for their commit, because the leader is about to step down.
    pub fn close(&self) {
        self.is_closed.set(true);
    }

    /// Adds a batch of `bytes` bytes that ends at `end`. Returns `false` if it must wait for its commit instead.
    pub(crate) fn try_add(&self, end: Offset, bytes: usize, high_watermark: Offset, now: Instant) -> bool {
        let mut pending = self.pending(high_watermark);
        let (older, newer) = (pending.next(), pending.next());
        let pending_bytes: usize = older.iter().chain(&newer).map(|group| group.bytes).sum();
        if self.is_closed.get()
            || pending_bytes + bytes > UNREPLICATED_BYTES_MAX
            || older.is_some_and(|group| now.since(group.first_added) >= UNREPLICATED_AGE_MAX)
        {
            return false;
        }
        let added = match newer {
            Some(group) => Group { end: end.max(group.end), bytes: group.bytes + bytes, ..group },
            None => Group { end, bytes, first_added: now },
        };
        self.groups.set([older, Some(added)]);
        true
    }

    /// Returns whether some batch is not committed yet.
    pub(crate) fn is_pending(&self, high_watermark: Offset) -> bool {
        self.pending(high_watermark).next().is_some()
    }

    fn pending(&self, high_watermark: Offset) -> impl Iterator<Item = Group> + use<> {
        self.groups.get().into_iter().flatten().filter(move |group| group.end > high_watermark)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_is_bounded_until_the_high_watermark_advances() {
        let (acks, now, quarter) = (UnreplicatedAcks::default(), reactor::now(), UNREPLICATED_BYTES_MAX / 4);
        assert!(!acks.try_add(Offset(1), UNREPLICATED_BYTES_MAX + 1, Offset(0), now));
        let added = [1, 2, 3, 4, 5].map(|end| acks.try_add(Offset(end), quarter, Offset(0), now));
        assert_eq!(added, [true, true, true, true, false]);
        assert_eq!([6, 7].map(|end| acks.try_add(Offset(end), quarter, Offset(1), now)), [true, false]);
        assert_eq!([5, 6].map(|committed| acks.is_pending(Offset(committed))), [true, false]);
    }

    #[test]
    fn age_is_bounded_only_while_the_followers_fall_behind() {
        let (acks, start) = (UnreplicatedAcks::default(), reactor::now());
        let add = |step: u32, high_watermark: i64| {
            let now = start + UNREPLICATED_AGE_MAX / 10 * step;
            acks.try_add(Offset(i64::from(step) + 1), 1, Offset(high_watermark), now)
        };
        // Three batches are uncommitted at all times.
        assert!((0..100).all(|step| add(step, i64::from(step) - 3)));
        assert!(!add(107, 97));
        assert!(add(108, 100));
        acks.close();
        assert!(!add(109, 109));
    }
}
