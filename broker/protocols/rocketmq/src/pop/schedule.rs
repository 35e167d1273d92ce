//! Chooses the queues that the pops of one group and topic read on a gateway, and wakes one pop at a time.
//!
//! A queue is *ready* if it may have messages. It stops being ready when a pop is about to drain it. If the leader then
//! finds it empty, it watches the queue and wakes the gateway. A pop therefore makes no call to an idle queue.

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;

use reactor::sync::Notify;

use crate::limits::{POP_ATTEMPTS_MAX, POP_CALLS_MAX};
use crate::outcome::Failure;

/// The index of the queue that a pop reads, or `None` for all queues.
pub(super) type Scope = Option<usize>;

/// The queues of one topic, as one group sees them on this gateway.
#[derive(Default)]
pub(super) struct Schedule {
    state: RefCell<State>,
    /// The waiting pops that read all queues.
    waiters: Rc<Notify>,
}

/// The part of a pop that one queue is asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Portion {
    pub(super) index: usize,
    pub(super) count: u32,
    /// The size of the next message if it needs a larger reservation than usual. Otherwise 0.
    pub(super) required_bytes: u32,
}

#[derive(Default)]
struct State {
    queues: Vec<QueueState>,
    ready: BTreeSet<usize>,
    /// The queue with which the next pop starts, so that none starves.
    cursor: usize,
    /// The receipts of the latest orderly attempts whose response may have been lost, and where they found messages.
    attempts: VecDeque<(u64, Vec<Portion>)>,
}

#[derive(Default)]
struct QueueState {
    /// The leader's last estimate of the available messages, less the number requested since.
    backlog: u64,
    required_bytes: u32,
    /// The number of failed calls whose locks are still being canceled, and the last failure.
    suspension: Option<(u32, Failure)>,
    /// The waiting pops that read only this queue.
    waiters: Rc<Notify>,
}

impl Schedule {
    /// Returns the number of queues.
    pub(super) fn queue_count(&self) -> usize {
        self.state.borrow().queues.len()
    }

    /// Adds ready queues until there are `count`.
    pub(super) fn grow(&self, count: usize) {
        for index in self.queue_count()..count {
            self.state.borrow_mut().queues.push(QueueState::default());
            self.mark_ready(index);
        }
    }

    /// Records that a queue may have messages, and wakes one pop. Does nothing while the queue is suspended.
    pub(super) fn mark_ready(&self, index: usize) {
        self.state.borrow_mut().insert_ready(index);
        self.wake_next(Some(index));
    }

    /// Wakes one pop for a ready queue in `scope`. A pop calls this when it ends, in case it has left a wake unused.
    pub(super) fn wake_next(&self, scope: Scope) {
        let state = self.state.borrow();
        let next = state.ready_in(scope).next();
        if next.is_some_and(|index| !state.queues[index].waiters.notify_one_waiting()) {
            self.waiters.notify_one_waiting();
        }
    }

    /// Waits until it is this pop's turn to read a ready queue. This method is cancel-safe.
    pub(super) async fn woken(&self, scope: Scope) {
        let own = scope.map(|index| Rc::clone(&self.state.borrow().queues[index].waiters));
        own.as_ref().unwrap_or(&self.waiters).notified().await;
    }

    /// Divides `count` messages among the next ready queues. The caller must report on each of them, with
    /// [`Self::update`], [`Self::suspend`] or [`Self::mark_ready`]. With `is_forced`, a single queue need not be ready.
    pub(super) fn plan(&self, scope: Scope, mut count: u32, is_forced: bool) -> Vec<Portion> {
        let state = &mut *self.state.borrow_mut();
        if let Some(index) = scope.filter(|_| is_forced) {
            state.insert_ready(index);
        }
        let candidates: Vec<_> = state.ready_in(scope).take(POP_CALLS_MAX).collect();
        let even_count = count.div_ceil(candidates.len().max(1) as u32);
        let mut portions = Vec::new();
        for index in candidates {
            let queue = &mut state.queues[index];
            // Two large messages might not fit into one frame.
            let is_large = queue.required_bytes > 0;
            if count == 0 || (is_large && !portions.is_empty()) {
                break;
            }
            let own_count = queue.backlog.max(even_count.into()).min(count.into()) as u32;
            portions.push(Portion { index, count: own_count, required_bytes: queue.required_bytes });
            count = if is_large { 0 } else { count - own_count };
            queue.backlog = queue.backlog.saturating_sub(own_count.into());
            if queue.backlog == 0 {
                state.ready.remove(&index);
            }
            if scope.is_none() {
                state.cursor = index + 1;
            }
        }
        portions
    }

    /// Applies a leader's response. A queue without a backlog is being watched.
    pub(super) fn update(&self, index: usize, backlog: u64, required_bytes: u32) {
        let mut state = self.state.borrow_mut();
        (state.queues[index].backlog, state.queues[index].required_bytes) = (backlog, required_bytes);
        drop(state);
        if backlog > 0 {
            self.mark_ready(index);
        }
    }

    /// Keeps all pops away from a queue until the matching [`Self::resume`].
    pub(super) fn suspend(&self, index: usize, failure: Failure) {
        let state = &mut *self.state.borrow_mut();
        let queue = &mut state.queues[index];
        queue.suspension = Some((queue.suspension.take().map_or(1, |(count, _)| count + 1), failure));
        state.ready.remove(&index);
    }

    /// Ends one suspension of a queue.
    pub(super) fn resume(&self, index: usize) {
        self.state.borrow_mut().queues[index].suspension.take_if(|(count, _)| {
            *count -= 1;
            *count == 0
        });
        self.mark_ready(index);
    }

    /// Returns the failure of a suspended queue in `scope`.
    pub(super) fn failure(&self, scope: Scope) -> Option<Failure> {
        let state = self.state.borrow();
        state.queues_in(scope).iter().find_map(|queue| Some(queue.suspension.as_ref()?.1.clone()))
    }

    /// Returns an estimate of the available messages in `scope`.
    pub(super) fn backlog(&self, scope: Scope) -> u64 {
        self.state.borrow().queues_in(scope).iter().map(|queue| queue.backlog).sum()
    }

    /// Remembers where an orderly attempt has found messages. Its locks make those queues look empty.
    pub(super) fn remember_attempt(&self, receipt: u64, portions: Vec<Portion>) {
        let attempts = &mut self.state.borrow_mut().attempts;
        if attempts.len() == POP_ATTEMPTS_MAX {
            attempts.pop_front();
        }
        attempts.push_back((receipt, portions));
    }

    /// Forgets an attempt, and returns the plan that repeats it with up to `count` messages.
    pub(super) fn take_attempt(&self, receipt: u64, scope: Scope, mut count: u32) -> Vec<Portion> {
        let state = &mut *self.state.borrow_mut();
        let position = state.attempts.iter().position(|(known, _)| *known == receipt);
        let (_, mut portions) = position.and_then(|at| state.attempts.remove(at)).unwrap_or_default();
        portions.retain_mut(|portion| {
            portion.count = portion.count.min(count);
            count -= portion.count;
            portion.count > 0
                && scope.is_none_or(|index| index == portion.index)
                && state.queues[portion.index].suspension.is_none()
        });
        portions
    }
}

impl State {
    fn insert_ready(&mut self, index: usize) {
        if self.queues.get(index).is_some_and(|queue| queue.suspension.is_none()) {
            self.ready.insert(index);
        }
    }

    /// Returns the ready queues of `scope`, from the cursor on.
    fn ready_in(&self, scope: Scope) -> impl Iterator<Item = usize> + '_ {
        let ranges =
            scope.map_or([self.cursor..usize::MAX, 0..self.cursor], |index| [index..index + 1, 0..0]);
        ranges.into_iter().flat_map(|range| self.ready.range(range)).copied()
    }

    fn queues_in(&self, scope: Scope) -> &[QueueState] {
        scope.map_or(&self.queues[..], |index| &self.queues[index..=index])
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;

    fn schedule(count: usize) -> Schedule {
        let schedule = Schedule::default();
        schedule.grow(count);
        schedule
    }

    fn plan(schedule: &Schedule, count: u32) -> Vec<(usize, u32)> {
        schedule.plan(None, count, false).iter().map(|portion| (portion.index, portion.count)).collect()
    }

    #[test]
    fn idle_queues_are_read_once_and_backlogs_take_turns() {
        let schedule = schedule(6);
        assert_eq!(plan(&schedule, 32), [(0, 8), (1, 8), (2, 8), (3, 8)]);
        assert_eq!(plan(&schedule, 32), [(4, 16), (5, 16)]);
        assert_eq!(plan(&schedule, 32), []);
        schedule.update(1, 1_000, 0);
        schedule.update(4, 1_000, 0);
        assert_eq!([0; 3].map(|_| plan(&schedule, 32)), [[(1, 32)], [(4, 32)], [(1, 32)]]);
        assert_eq!((schedule.backlog(None), schedule.backlog(Some(4))), (1_904, 968));
    }

    #[test]
    fn large_message_is_read_alone() {
        let schedule = schedule(3);
        schedule.update(1, 1, 1 << 20);
        assert_eq!(plan(&schedule, 3), [(0, 1)]);
        assert_eq!(plan(&schedule, 3), [(1, 2)]);
    }

    #[test]
    fn suspended_queue_waits_for_every_cancellation() {
        let (schedule, failure) = (schedule(1), Failure::system("no leader"));
        schedule.suspend(0, failure.clone());
        schedule.suspend(0, failure.clone());
        schedule.resume(0);
        assert_eq!((schedule.plan(Some(0), 1, true), schedule.failure(None)), (vec![], Some(failure)));
        schedule.resume(0);
        assert_eq!((plan(&schedule, 1), schedule.failure(None)), (vec![(0, 1)], None));
    }

    #[test]
    fn ready_queue_wakes_one_pop() {
        let schedule = schedule(2);
        let (mut first, mut second) = (pin!(schedule.woken(None)), pin!(schedule.woken(None)));
        let mut are_woken = || (first.as_mut().now_or_never(), second.as_mut().now_or_never());
        assert_eq!(are_woken(), (None, None));
        schedule.mark_ready(1);
        assert_eq!(are_woken(), (Some(()), None));
    }
}
