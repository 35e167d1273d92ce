//! Bounds the batches that a leader acknowledges before they are committed, for `replication=async`.

use std::cell::Cell;
use std::rc::Rc;

use reactor::Instant;
use storage::types::Offset;

use crate::limits::{UNREPLICATED_AGE_MAX, UNREPLICATED_BYTES_MAX};

/// The sum of the [`UnreplicatedAcks`] of a shard, all of which a planned stop has to replicate.
#[derive(Default)]
pub struct UnreplicatedBacklog {
    record_bytes: Cell<usize>,
}

impl UnreplicatedBacklog {
    /// Returns an upper bound of the size of the backlog.
    pub fn bytes(&self) -> usize {
        self.record_bytes.get()
    }
}

/// The batches of one leadership that may be acknowledged without the followers, and are not committed yet.
///
/// To keep its size fixed, it holds two groups of batches. New batches join the newer group until the older one is
/// committed. A group counts in full until its last batch is committed, so size and age are upper bounds.
pub struct UnreplicatedAcks {
    /// The older group, and then the newer one.
    groups: Cell<[Option<Group>; 2]>,
    is_closed: Cell<bool>,
    shard: Rc<UnreplicatedBacklog>,
}

#[derive(Clone, Copy)]
struct Group {
    end: Offset,
    bytes: usize,
    first_added: Instant,
}

impl UnreplicatedAcks {
    /// Creates an empty set that counts towards the backlog of `shard`.
    pub fn new(shard: Rc<UnreplicatedBacklog>) -> Self {
        Self { groups: Cell::default(), is_closed: Cell::new(false), shard }
    }

    /// Makes all later batches of this leadership wait for their commit, because the leader is about to step down.
    pub fn close(&self) {
        self.is_closed.set(true);
    }

    /// Returns whether [`Self::close`] has been called.
    pub fn is_closed(&self) -> bool {
        self.is_closed.get()
    }

    /// Removes the batches below `high_watermark`. Call this whenever it has advanced.
    pub fn on_commit(&self, high_watermark: Offset) {
        if self.is_pending() {
            let mut pending =
                self.groups.get().into_iter().flatten().filter(|group| group.end > high_watermark);
            self.set_groups([pending.next(), pending.next()]);
        }
    }

    /// Adds an uncommitted batch of `bytes` bytes that ends at `end`. Returns `false` if it must wait for its commit
    /// instead.
    ///
    /// A partition may hold only as much as the shard has left, so busy partitions always leave room for quiet ones
    /// (Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory packet switches").
    pub(crate) fn try_add(&self, end: Offset, bytes: usize, now: Instant) -> bool {
        let [older, newer] = self.groups.get();
        if self.is_closed.get()
            || self.bytes() + bytes > UNREPLICATED_BYTES_MAX.saturating_sub(self.shard.bytes() + bytes)
            || older.is_some_and(|group| now.since(group.first_added) >= UNREPLICATED_AGE_MAX)
        {
            return false;
        }
        let added = match newer {
            Some(group) => Group { end: end.max(group.end), bytes: group.bytes + bytes, ..group },
            None => Group { end, bytes, first_added: now },
        };
        self.set_groups(if older.is_some() { [older, Some(added)] } else { [Some(added), None] });
        true
    }

    /// Returns whether some batch is not committed yet.
    pub(crate) fn is_pending(&self) -> bool {
        self.groups.get()[0].is_some()
    }

    fn bytes(&self) -> usize {
        self.groups.get().iter().flatten().map(|group| group.bytes).sum()
    }

    fn set_groups(&self, groups: [Option<Group>; 2]) {
        let others = self.shard.bytes() - self.bytes();
        self.groups.set(groups);
        self.shard.record_bytes.set(others + self.bytes());
    }
}

impl Drop for UnreplicatedAcks {
    fn drop(&mut self) {
        self.set_groups([None, None]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_is_bounded_until_the_high_watermark_advances() {
        let (acks, eighth) = (UnreplicatedAcks::new(Rc::default()), UNREPLICATED_BYTES_MAX / 8);
        let add = |end| acks.try_add(Offset(end), eighth, reactor::now());
        assert!(!acks.try_add(Offset(1), UNREPLICATED_BYTES_MAX / 2 + 1, reactor::now()));
        assert_eq!([1, 2, 3, 4, 5].map(add), [true, true, true, true, false]);
        acks.on_commit(Offset(1));
        assert_eq!([6, 7].map(add), [true, false]);
        acks.on_commit(Offset(5));
        assert!(acks.is_pending());
        acks.on_commit(Offset(6));
        assert!(!acks.is_pending());
    }

    #[test]
    fn busy_partitions_share_the_bound_and_leave_room_for_a_quiet_one() {
        let shard = Rc::new(UnreplicatedBacklog::default());
        let busy: Vec<_> = (0..32).map(|_| UnreplicatedAcks::new(Rc::clone(&shard))).collect();
        for end in 1..100 {
            for acks in &busy {
                acks.try_add(Offset(end), 100_000, reactor::now());
            }
        }
        assert!((UNREPLICATED_BYTES_MAX / 2..UNREPLICATED_BYTES_MAX).contains(&shard.bytes()));
        assert!(UnreplicatedAcks::new(Rc::clone(&shard)).try_add(Offset(1), 10_000, reactor::now()));
        drop(busy);
        assert_eq!(shard.bytes(), 0);
    }

    #[test]
    fn age_is_bounded_only_while_the_followers_fall_behind() {
        let (acks, start) = (UnreplicatedAcks::new(Rc::default()), reactor::now());
        let add = |step: u32, high_watermark: i64| {
            let now = start + UNREPLICATED_AGE_MAX / 10 * step;
            acks.on_commit(Offset(high_watermark));
            acks.try_add(Offset(i64::from(step) + 1), 1, now)
        };
        // Three batches are uncommitted at all times.
        assert!((0..100).all(|step| add(step, i64::from(step) - 3)));
        assert!(!add(107, 97));
        assert!(add(108, 100));
        acks.close();
        assert!(!add(109, 109));
    }
}
