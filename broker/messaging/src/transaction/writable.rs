//! Remembers the targets that have just passed their check, which saves a busy client one round trip per commit.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use reactor::Instant;

use crate::Messaging;
use crate::limits::WRITABLE_CHECK_LIFETIME;
use crate::topology::{HostTerm, QueuePart};

/// The parts that have recently accepted a reservation of this shard.
#[derive(Default)]
pub(crate) struct WritableParts {
    checked: RefCell<BTreeMap<QueuePart, (HostTerm, Instant)>>,
    /// The number of parts at which the outdated ones are next removed.
    sweep_at: Cell<usize>,
}

impl WritableParts {
    /// Returns whether the current host of a part has passed a check that is still valid.
    pub(super) fn contains(&self, messaging: &Messaging, part: QueuePart) -> bool {
        self.checked.borrow().get(&part).is_some_and(|(term, at)| {
            at.elapsed() < WRITABLE_CHECK_LIFETIME
                && messaging.topology().host_of(part).is_some_and(|host| host.term == *term)
        })
    }

    pub(super) fn insert(&self, messaging: &Messaging, part: QueuePart) {
        let mut checked = self.checked.borrow_mut();
        if checked.len() > self.sweep_at.get() {
            checked.retain(|_, (_, at)| at.elapsed() < WRITABLE_CHECK_LIFETIME);
            self.sweep_at.set(2 * checked.len());
        }
        checked.extend(messaging.topology().host_of(part).map(|host| (part, (host.term, reactor::now()))));
    }
}
