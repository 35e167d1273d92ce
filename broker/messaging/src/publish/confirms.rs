//! Turns the results of batches into confirms, in the order in which the messages were sent.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;

use broker_ledger::Charge;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::sync::Notify;

use super::fences::Stamp;
use super::pending_copy::Fence;
use crate::limits::{IDLE_CONFIRM_SLOTS, UNCONFIRMED_BYTES_MAX, UNCONFIRMED_MESSAGES_MAX};

/// Receives the results of a [`Publisher`](super::Publisher). Its methods must not call the publisher.
pub trait ConfirmSink {
    /// Reports the result of all messages up to the one with the number `last` that were not reported before.
    /// Messages are numbered from 1, in the order of [`Publisher::send`](super::Publisher::send).
    fn confirm(&self, last: u64, is_stored: bool);
}

/// The result for one copy of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The copy is committed, or its queue has been deleted.
    Stored,
    /// The queue has rejected the copy because it is full.
    Rejected,
    /// The topic of the queue has rejected the batch with the copy, for example because of its size.
    Invalid,
    /// The queue has rejected the copy, which went to its dead-letter exchange.
    DeadLettered,
    /// The queue is unavailable, and may or may not have stored the copy.
    Failed,
}

/// The source of the messages, which decides what counts as success.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Origin {
    /// Every copy must be stored.
    Client,
    /// A copy that its queue has dead-lettered is done too, because a retry would dead-letter it again.
    Broker,
}

/// The messages of one sender whose results have not been reported.
pub(super) struct Confirms {
    pub(super) origin: Origin,
    sink: Rc<dyn ConfirmSink>,
    state: RefCell<State>,
    /// The memory of the copies that have no result.
    memory: RefCell<Charge>,
    /// Notified whenever copies get their results.
    pub(super) progress: Notify,
    /// Whether all messages must fail once one has, so that the sender can repeat them in order.
    pub(super) is_ordered: Cell<bool>,
    /// See [`Publisher::allow_early_confirms`](super::Publisher::allow_early_confirms).
    pub(super) allows_early_confirms: Cell<bool>,
    /// Whether a copy that a temporary queue does not store is discarded, instead of failing its message.
    pub(super) ignores_temporary_queues: Cell<bool>,
    /// Cancels the later copies of an ordered sender for MQTT subscribers.
    pub(super) mqtt_fence: OnceCell<Rc<Fence>>,
    /// The only session coordinator that receives the copies for MQTT subscribers.
    pub(super) mqtt_coordinator: Cell<Option<i32>>,
    /// The source of forwarded messages for MQTT subscribers.
    pub(super) forward: Cell<Option<crate::mqtt::ForwardId>>,
    /// The connection for whose lifetime the next messages wait for their queues, instead of failing after a time.
    pub(super) waiting_connection: Cell<Option<u64>>,
    /// The first outcome of a copy that was neither stored nor dead-lettered.
    pub(super) first_failure: Cell<Option<Outcome>>,
    /// The number of the last message that was reported as not stored, or 0.
    pub(super) last_failed: Cell<u64>,
    /// The fencing token of an MQTT connection or of a rule.
    pub(super) stamp: Cell<Option<Stamp>>,
}

#[derive(Default)]
struct State {
    /// The number of the last message that was reported.
    reported: u64,
    /// The messages that follow it.
    slots: VecDeque<Slot>,
    /// The message that must be reported before another is sent.
    awaited: u64,
}

#[derive(Clone, Copy)]
struct Slot {
    pending_copies: u32,
    /// One bit for each [`Outcome`] that a copy has had.
    outcomes: u8,
}

impl Confirms {
    pub(super) fn new(origin: Origin, sink: Rc<dyn ConfirmSink>, memory: Charge) -> Rc<Self> {
        Rc::new(Self {
            origin,
            sink,
            state: RefCell::default(),
            memory: RefCell::new(memory),
            progress: Notify::new(),
            is_ordered: Cell::new(false),
            allows_early_confirms: Cell::new(
                origin == Origin::Broker && is_injected(InjectedBug::ForwardAckedEarly),
            ),
            ignores_temporary_queues: Cell::new(false),
            mqtt_fence: OnceCell::new(),
            mqtt_coordinator: Cell::new(None),
            forward: Cell::new(None),
            waiting_connection: Cell::new(None),
            first_failure: Cell::new(None),
            last_failed: Cell::new(0),
            stamp: Cell::new(None),
        })
    }

    /// Adds a message that needs the results of `copies` copies, and returns its number.
    pub(super) fn add(&self, copies: u32) -> u64 {
        self.state.borrow_mut().slots.push_back(Slot { pending_copies: copies, outcomes: 0 });
        let number = self.last_sent();
        if copies == 0 {
            self.report();
        }
        number
    }

    /// Adds a message that is rejected without being sent.
    pub(super) fn add_invalid(&self) {
        let number = self.add(1);
        self.resolve(number..number + 1, Outcome::Invalid);
        self.report();
    }

    /// Counts the memory of a copy until [`Self::release`].
    pub(super) fn charge(&self, bytes: usize) {
        self.memory.borrow_mut().add(bytes);
    }

    /// Records the result of one copy of each of these messages.
    pub(super) fn resolve(&self, numbers: Range<u64>, outcome: Outcome) {
        let state = &mut *self.state.borrow_mut();
        assert!(
            numbers.start > state.reported,
            "a message is confirmed only after all its copies have results"
        );
        if !numbers.is_empty() && !matches!(outcome, Outcome::Stored | Outcome::DeadLettered) {
            self.first_failure.update(|first| first.or(Some(outcome)));
        }
        let index = |number| (number - state.reported - 1) as usize;
        for slot in state.slots.range_mut(index(numbers.start)..index(numbers.end)) {
            assert!(slot.pending_copies > 0, "a copy has one result");
            slot.pending_copies -= 1;
            slot.outcomes |= 1 << outcome as u8;
        }
    }

    /// Frees the memory of resolved copies, and reports the messages that are complete.
    pub(super) fn release(&self, bytes: usize) {
        self.memory.borrow_mut().subtract(bytes);
        self.report();
        self.progress.notify_all();
    }

    /// Returns whether the next message must be committed before it is confirmed. A shovel, which is ordered, deletes
    /// the original of each confirmed message.
    pub(super) fn needs_commit(&self) -> bool {
        !self.allows_early_confirms.get() || (self.origin == Origin::Client && self.is_ordered.get())
    }

    /// Makes [`Self::has_room`] false until this message is reported.
    pub(super) fn pause_until_reported(&self, number: u64) {
        self.state.borrow_mut().awaited = number;
    }

    /// Returns whether the sender may add a message.
    pub(super) fn has_room(&self) -> bool {
        let state = self.state.borrow();
        self.memory.borrow().bytes() < UNCONFIRMED_BYTES_MAX
            && state.slots.len() < UNCONFIRMED_MESSAGES_MAX
            && state.reported >= state.awaited
    }

    /// Waits until the messages that have been added so far are reported.
    pub(super) async fn flush(&self) {
        let last = self.last_sent();
        while self.state.borrow().reported < last {
            self.progress.notified().await;
        }
    }

    pub(super) fn last_sent(&self) -> u64 {
        let state = self.state.borrow();
        state.reported + state.slots.len() as u64
    }

    fn report(&self) {
        while let Some((last, is_stored)) = self.take_run() {
            if !is_stored {
                self.last_failed.set(last);
            }
            self.sink.confirm(last, is_stored);
        }
    }

    /// Removes the leading complete messages that have the same result. Returns the last number and that result.
    fn take_run(&self) -> Option<(u64, bool)> {
        let mut state = self.state.borrow_mut();
        let result = state.slots.front()?.result(self.origin)?;
        let count = state.slots.iter().take_while(|slot| slot.result(self.origin) == Some(result)).count();
        state.slots.drain(..count);
        state.reported += count as u64;
        if state.slots.is_empty() {
            state.slots.shrink_to(IDLE_CONFIRM_SLOTS);
        }
        Some((state.reported, result))
    }
}

impl Slot {
    /// Returns whether the message has succeeded, once all its copies have results.
    fn result(self, origin: Origin) -> Option<bool> {
        let has = |outcome: Outcome| self.outcomes & (1 << outcome as u8) != 0;
        let has_failed = has(Outcome::Failed) || has(Outcome::Rejected) || has(Outcome::Invalid);
        (self.pending_copies == 0)
            .then(|| !has_failed && (origin == Origin::Broker || !has(Outcome::DeadLettered)))
    }
}

#[cfg(test)]
mod tests {
    use broker_config::memory::MemoryScale;
    use broker_ledger::{Budget, Ledger, Owner};

    use super::*;

    impl ConfirmSink for RefCell<Vec<(u64, bool)>> {
        fn confirm(&self, last: u64, is_stored: bool) {
            self.borrow_mut().push((last, is_stored));
        }
    }

    fn memory() -> Charge {
        Ledger::new(MemoryScale::STANDARD).pool(Budget::MessagingUnconfirmed).empty_charge(&Owner::BROKER)
    }

    fn finish(confirms: &Confirms, numbers: Range<u64>, outcome: Outcome) {
        confirms.resolve(numbers, outcome);
        confirms.release(0);
    }

    #[test]
    fn messages_are_reported_in_order_once_all_copies_have_results() {
        let reports = Rc::new(RefCell::new(Vec::new()));
        let confirms = Confirms::new(Origin::Client, reports.clone(), memory());
        assert_eq!([2, 1, 0, 1, 1].map(|copies| confirms.add(copies)), [1, 2, 3, 4, 5]);
        confirms.pause_until_reported(5);
        finish(&confirms, 1..3, Outcome::Stored);
        finish(&confirms, 4..5, Outcome::Rejected);
        assert_eq!(reports.take(), []);
        finish(&confirms, 1..2, Outcome::Stored);
        assert_eq!((reports.take(), confirms.has_room()), (vec![(3, true), (4, false)], false));
        finish(&confirms, 5..6, Outcome::Stored);
        assert_eq!((reports.take(), confirms.has_room()), (vec![(5, true)], true));
    }

    #[test]
    fn dead_lettered_copy_is_a_success_only_for_the_broker() {
        use Outcome::{DeadLettered, Failed, Invalid, Rejected, Stored};
        for (outcomes, is_done) in [
            ([Stored, DeadLettered], true),
            ([Stored, Invalid], false),
            ([Stored, Rejected], false),
            ([Stored, Failed], false),
        ] {
            for (origin, expected) in [(Origin::Broker, is_done), (Origin::Client, false)] {
                let reports = Rc::new(RefCell::new(Vec::new()));
                let confirms = Confirms::new(origin, reports.clone(), memory());
                confirms.add(2);
                for outcome in outcomes {
                    finish(&confirms, 1..2, outcome);
                }
                assert_eq!(reports.take(), [(1, expected)], "{origin:?} {outcomes:?}");
            }
        }
    }
}
