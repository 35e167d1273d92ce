//! Tracks a copy of a message that does not pass through an outbox.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use super::confirms::{Confirms, Outcome};
use super::fences::Stamp;

/// A direct reply, or the copy of a message for MQTT subscribers. It delays the confirm, and counts against the memory
/// limits of its publisher and its shard, until it is finished.
#[must_use = "the message is not confirmed until the copy is finished"]
pub struct PendingCopy {
    confirms: Rc<Confirms>,
    number: u64,
    bytes: usize,
}

/// The number of a publisher's first failed message. The channels to the session coordinators share the fence, so that
/// they can cancel later messages as soon as any destination reports a failure.
#[derive(Default)]
pub struct Fence {
    first: Cell<Option<u64>>,
}

impl Fence {
    /// Records that the message with this number was not stored.
    pub fn record_failure(&self, number: u64) {
        if self.first.get().is_none_or(|first| number < first) {
            self.first.set(Some(number));
        }
    }

    /// Returns whether a message before the one with this number has failed.
    pub fn blocks(&self, number: u64) -> bool {
        self.first.get().is_some_and(|first| first < number)
    }
}

impl PendingCopy {
    pub(super) fn new(confirms: &Rc<Confirms>, number: u64, bytes: usize) -> Self {
        confirms.charge(bytes);
        Self { confirms: Rc::clone(confirms), number, bytes }
    }

    /// Returns the memory that is charged for the copy.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the fence of the sender and the number of the message, if it must not overtake a failed one.
    pub fn fence(&self) -> Option<(Rc<Fence>, u64)> {
        self.confirms
            .is_ordered
            .get()
            .then(|| (Rc::clone(self.confirms.mqtt_fence.get_or_init(Rc::default)), self.number))
    }

    /// Returns the partition of the only session coordinator that the copy is for, or `None` if it is for all.
    pub fn coordinator(&self) -> Option<i32> {
        self.confirms.mqtt_coordinator.get()
    }

    /// Returns the source of the message, if it is forwarded and can therefore wait for subscribers.
    pub fn forward(&self) -> Option<crate::mqtt::ForwardId> {
        self.confirms.forward.get()
    }

    /// Returns the stamp by which coordinators reject the copy once its sender has been replaced.
    pub fn stamp(&self) -> Option<Arc<Stamp>> {
        self.confirms.stamp.get().map(Arc::new)
    }

    /// Reports whether the copy has reached its requester, or is committed for all subscribers.
    pub fn finish(self, is_stored: bool) {
        let outcome = if is_stored { Outcome::Stored } else { Outcome::Failed };
        self.confirms.resolve(self.number..self.number + 1, outcome);
        self.confirms.release(self.bytes);
    }
}
