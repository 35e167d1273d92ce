//! Tracks the hosts that the periodic passes must visit, so that idle queues cost them nothing.
//!
//! A part is marked for all passes whenever its host's task wakes, a batch arrives, or a temporary queue changes. A
//! visit removes the mark of its pass, unless the host is not [at rest](Host::is_at_rest).

use std::collections::btree_map::Entry;
use std::rc::Rc;

use broker_metadata::messaging::queue::QueueType;

use super::queue::Host;
use super::registry::Hosts;
use crate::topology::QueuePart;

/// A periodic pass over the hosts of a shard. The value is its bit in a mark.
#[derive(Clone, Copy)]
pub(crate) enum Visitor {
    Rates = 1,
    Ages = 2,
    Reports = 4,
}

const ALL_VISITORS: u8 = Visitor::Rates as u8 | Visitor::Ages as u8 | Visitor::Reports as u8;

impl Hosts {
    /// Makes every pass visit a part, if it has a host.
    pub(crate) fn mark_changed(&self, part: QueuePart) {
        match self.changed.borrow_mut().entry(part) {
            Entry::Occupied(entry) => *entry.into_mut() = ALL_VISITORS,
            Entry::Vacant(entry) if self.running(part).is_some() => _ = entry.insert(ALL_VISITORS),
            Entry::Vacant(_) => {}
        }
    }

    /// Makes one pass visit a part again.
    pub(crate) fn revisit(&self, visitor: Visitor, part: QueuePart) {
        *self.changed.borrow_mut().entry(part).or_default() |= visitor as u8;
    }

    /// Returns the parts that a pass has to visit, in order.
    pub(crate) fn changed_parts(&self, visitor: Visitor) -> Vec<QueuePart> {
        let changed = self.changed.borrow();
        changed.iter().filter(|(_, mark)| **mark & visitor as u8 != 0).map(|(part, _)| *part).collect()
    }

    pub(crate) fn is_changed(&self, visitor: Visitor, part: QueuePart) -> bool {
        self.changed.borrow().get(&part).is_some_and(|mark| mark & visitor as u8 != 0)
    }

    /// Starts the visit of a part, and returns its host.
    pub(super) fn visit(&self, visitor: Visitor, part: QueuePart) -> Option<Rc<Host>> {
        let host = self.running(part);
        if host.as_deref().is_none_or(Host::is_at_rest)
            && let Entry::Occupied(mut entry) = self.changed.borrow_mut().entry(part)
        {
            *entry.get_mut() &= !(visitor as u8);
            if *entry.get() == 0 {
                entry.remove();
            }
        }
        host
    }
}

impl Host {
    /// Returns whether nothing but the age of its messages can change before the host is marked again.
    fn is_at_rest(&self) -> bool {
        let Some(store) = self.store().filter(|_| self.is_asleep.get()) else { return false };
        let (state, depth) = (self.state.borrow(), store.depth());
        let has_no_work = |holder| store.unread(holder).unwrap_or(depth.ready) == 0;
        !state.queue.is_delay_queue
            && state.queue.rule.is_none()
            && depth.unacknowledged + depth.in_backoff + depth.dead_letters_waiting == 0
            && state.subscribers.iter().all(|(holder, it)| has_no_work(*holder) && !it.stall.is_running())
            && !self.intents.has_unfinished()
    }

    /// Returns whether the host has a message whose age should be above 0.
    pub(super) fn has_waiting_message(&self) -> bool {
        self.queue().kind != QueueType::Stream && self.store().is_some_and(|store| store.depth().ready > 0)
    }
}
