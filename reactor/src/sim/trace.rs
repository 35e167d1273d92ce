//! The event trace of a simulation: a hash of all events, and the most recent ones for debugging failures.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::fmt;

use super::clock;

/// The number of recent events retained for display.
const RECENT_EVENTS_MAX: usize = 400;

/// A recorded event.
#[derive(Clone, Debug)]
struct Event {
    at_ns: u64,
    label: &'static str,
    subject: u64,
    detail: u64,
}

/// The trace of one simulation.
#[derive(Default)]
pub(crate) struct Trace {
    hash: Cell<u64>,
    count: Cell<u64>,
    recent: RefCell<VecDeque<Event>>,
}

impl Trace {
    pub(crate) fn note(&self, label: &'static str, subject: u64, detail: u64) {
        let at_ns = clock::now_ns().unwrap_or(0);
        let mut hash = self.hash.get();
        for part in [at_ns, label.len() as u64, u64::from(label.as_bytes()[0]), subject, detail] {
            hash = (hash ^ part).wrapping_mul(0x9E37_79B9_7F4A_7C15);
            hash ^= hash >> 29;
        }
        self.hash.set(hash);
        self.count.set(self.count.get() + 1);
        let mut recent = self.recent.borrow_mut();
        if recent.len() == RECENT_EVENTS_MAX {
            recent.pop_front();
        }
        recent.push_back(Event { at_ns, label, subject, detail });
    }

    /// Returns an order-sensitive hash of all events so far.
    pub(crate) fn hash(&self) -> u64 {
        self.hash.get() ^ self.count.get()
    }

    pub(crate) fn count(&self) -> u64 {
        self.count.get()
    }
}

impl fmt::Display for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for event in self.recent.borrow().iter() {
            let us = event.at_ns.saturating_sub(clock::START_NS) as f64 / 1e3;
            writeln!(f, "{us:>14.3} us  {:<16} {:>6}  {}", event.label, event.subject, event.detail)?;
        }
        Ok(())
    }
}
