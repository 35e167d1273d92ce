//! Moves the running consumers of a group to the offsets to which it was reset.
//!
//! The coordinator stores a reset's ID with the new offset, and ignores every commit of the queue that does not name that
//! ID. Gateways learn of the reset from their next report, and redirect pulls until a consumer has arrived at the offset.
//! Only then do their commits name the ID, which ends the reset.

use std::cell::RefCell;
use std::collections::BTreeMap;

use crate::calls::{PendingReset, Queue};

/// The resets of one group, as one gateway knows them. Each queue has at most one.
#[derive(Default)]
pub(crate) struct Resets(RefCell<BTreeMap<Queue, (PendingReset, Phase)>>);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// No consumer has pulled from the new offset.
    Pending { is_redirected: bool },
    /// A consumer has pulled from the new offset up to `end`. Lite pull and C++ consumers still commit their old offsets
    /// until they have consumed some of those messages.
    Followed { end: i64 },
    /// The consumer's commits are valid again.
    Finished,
}

impl Resets {
    pub(super) fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }

    /// Adopts the coordinator's list, which is sorted by queue. Returns the queues whose resets are new.
    pub(super) fn update(&self, listed: &[PendingReset]) -> Vec<Queue> {
        let (mut resets, mut added) = (self.0.borrow_mut(), Vec::new());
        resets.retain(|queue, (_, phase)| {
            matches!(phase, Phase::Followed { .. })
                || listed.binary_search_by_key(queue, |it| it.queue).is_ok()
        });
        for reset in listed {
            if resets.get(&reset.queue).is_none_or(|(known, _)| known.id != reset.id) {
                resets.insert(reset.queue, (*reset, Phase::Pending { is_redirected: false }));
                added.push(reset.queue);
            }
        }
        added
    }

    /// Notes the offset of a pull, and the one that it commits. Returns whether a consumer has just arrived.
    pub(super) fn on_pull(&self, queue: Queue, offset: i64, commit: Option<i64>) -> bool {
        let mut resets = self.0.borrow_mut();
        let Some((reset, phase)) = resets.get_mut(&queue) else { return false };
        match *phase {
            // A consumer that commits another offset has only prefetched up to here, and must drop those messages.
            Phase::Pending { is_redirected }
                if offset == reset.offset && (is_redirected || commit.is_none_or(|it| it == offset)) =>
            {
                *phase = Phase::Followed { end: offset };
                return true;
            }
            // The application has chosen another position.
            Phase::Followed { end } if !(reset.offset..=end).contains(&offset) => *phase = Phase::Finished,
            _ => {}
        }
        false
    }

    /// Notes that a pull has read from `from` up to `next`. Returns the offset to which it must be redirected instead.
    pub(crate) fn on_pulled(&self, queue: Queue, from: i64, next: i64) -> Option<i64> {
        let mut resets = self.0.borrow_mut();
        let (reset, phase) = resets.get_mut(&queue)?;
        match phase {
            Phase::Pending { is_redirected } => {
                *is_redirected = true;
                return Some(reset.offset);
            }
            Phase::Followed { end } if (reset.offset..=*end).contains(&from) => *end = next.max(*end),
            _ => {}
        }
        None
    }

    /// Returns whether a commit counts. It does not if its consumer has computed it before the reset.
    pub(super) fn on_commit(&self, queue: Queue, offset: i64) -> bool {
        let mut resets = self.0.borrow_mut();
        let Some((reset, phase)) = resets.get_mut(&queue) else { return true };
        if matches!(*phase, Phase::Followed { end } if (reset.offset..=end).contains(&offset)) {
            *phase = Phase::Finished;
        }
        *phase == Phase::Finished
    }

    /// Returns the ID that the commits of a queue name.
    pub(super) fn followed(&self, queue: Queue) -> Option<u64> {
        let (reset, phase) = *self.0.borrow().get(&queue)?;
        (!matches!(phase, Phase::Pending { .. })).then_some(reset.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUEUE: Queue = Queue { topic: [1; 16], index: 0 };
    const RESET: PendingReset = PendingReset { queue: QUEUE, id: 1, offset: 10 };

    fn pending() -> Resets {
        let resets = Resets::default();
        assert_eq!(resets.update(&[RESET]), [QUEUE]);
        resets
    }

    #[test]
    fn pulls_are_redirected_and_commits_ignored_until_the_consumer_arrives() {
        let resets = pending();
        assert!(!resets.on_pull(QUEUE, 50, Some(50)) && !resets.on_commit(QUEUE, 50));
        assert_eq!((resets.on_pulled(QUEUE, 50, 60), resets.followed(QUEUE)), (Some(10), None));
        assert!(resets.on_pull(QUEUE, 10, Some(10)) && resets.on_commit(QUEUE, 10));
        assert_eq!((resets.on_pulled(QUEUE, 10, 20), resets.followed(QUEUE)), (None, Some(1)));
        assert!(resets.update(&[RESET]).is_empty() && resets.followed(QUEUE).is_some());
        assert!(resets.update(&[]).is_empty() && resets.is_empty());
    }

    #[test]
    fn consumer_that_has_prefetched_up_to_the_offset_is_redirected_once() {
        let resets = pending();
        assert!(!resets.on_pull(QUEUE, 10, Some(3)));
        assert_eq!(resets.on_pulled(QUEUE, 10, 10), Some(10));
        assert!(resets.on_pull(QUEUE, 10, Some(3)) && !resets.on_commit(QUEUE, 3));
    }

    #[test]
    fn old_offsets_are_ignored_until_the_consumer_commits_a_new_one_or_seeks() {
        for seeks in [false, true] {
            let resets = pending();
            assert!(resets.on_pull(QUEUE, 10, None));
            resets.on_pulled(QUEUE, 10, 20);
            resets.on_pulled(QUEUE, 50, 60);
            resets.update(&[]);
            assert!(!resets.on_commit(QUEUE, 50) && !resets.on_commit(QUEUE, 3));
            assert!(if seeks { !resets.on_pull(QUEUE, 50, None) } else { resets.on_commit(QUEUE, 15) });
            assert!(resets.on_commit(QUEUE, 50));
        }
    }

    #[test]
    fn second_reset_to_one_offset_starts_again() {
        let resets = pending();
        assert!(resets.on_pull(QUEUE, 10, None));
        assert_eq!(resets.update(&[PendingReset { id: 2, ..RESET }]), [QUEUE]);
        assert_eq!(resets.on_pulled(QUEUE, 10, 20), Some(10));
    }
}
