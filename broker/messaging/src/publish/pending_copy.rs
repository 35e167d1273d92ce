//! Tracks a copy of a message that does not pass through an outbox.

use std::rc::Rc;

use super::confirms::{Confirms, Outcome};

/// A direct reply, or the copy of a message for MQTT subscribers. It delays the confirm, and counts against the memory
/// limits of its publisher and its shard, until it is finished.
#[must_use = "the message is not confirmed until the copy is finished"]
pub struct PendingCopy {
    confirms: Rc<Confirms>,
    number: u64,
    bytes: usize,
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

    /// Reports whether the copy has reached its requester, or is committed for all subscribers.
    pub fn finish(self, is_stored: bool) {
        let outcome = if is_stored { Outcome::Stored } else { Outcome::Failed };
        self.confirms.resolve(self.number..self.number + 1, outcome);
        self.confirms.release(self.bytes);
    }
}
