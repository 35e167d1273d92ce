//! A timer queue for the coordinators. It reads no clock: callers pass the time.

use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;

/// At most one deadline per key, in monotonic milliseconds. Equal deadlines fire in the order in which they
/// were set.
#[derive(Debug)]
pub(super) struct Timers<K> {
    due: BTreeMap<(i64, u64), K>,
    by_key: HashMap<K, (i64, u64)>,
    sequence: u64,
}

impl<K> Default for Timers<K> {
    fn default() -> Self {
        Self { due: BTreeMap::new(), by_key: HashMap::new(), sequence: 0 }
    }
}

impl<K: Clone + Eq + Hash> Timers<K> {
    /// Sets the key's deadline, replacing any existing one.
    pub(super) fn set(&mut self, key: K, at_ms: i64) {
        self.cancel(&key);
        self.sequence += 1;
        let slot = (at_ms, self.sequence);
        self.due.insert(slot, key.clone());
        self.by_key.insert(key, slot);
    }

    /// Sets the key's deadline unless it already has one at or before `at_ms`.
    pub(super) fn bring_forward(&mut self, key: K, at_ms: i64) {
        if self.by_key.get(&key).is_none_or(|(due_ms, _)| *due_ms > at_ms) {
            self.set(key, at_ms);
        }
    }

    /// Removes the key's deadline, if it has one.
    pub(super) fn cancel(&mut self, key: &K) {
        if let Some(slot) = self.by_key.remove(key) {
            self.due.remove(&slot);
        }
    }

    /// Returns the earliest deadline.
    pub(super) fn next(&self) -> Option<i64> {
        self.due.keys().next().map(|(at_ms, _)| *at_ms)
    }

    /// Removes and returns the key with the earliest deadline, if that deadline has passed.
    pub(super) fn take_due(&mut self, now_ms: i64) -> Option<K> {
        let entry = self.due.first_entry()?;
        if entry.key().0 > now_ms {
            return None;
        }
        let key = entry.remove();
        self.by_key.remove(&key);
        Some(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timers_fire_in_order_when_due() {
        let mut timers = Timers::default();
        timers.set("late", 30);
        timers.set("early", 10);
        timers.set("also early", 10);
        assert_eq!(timers.next(), Some(10));
        assert_eq!(timers.take_due(9), None);
        assert_eq!(timers.take_due(10), Some("early"));
        assert_eq!(timers.take_due(10), Some("also early"));
        assert_eq!(timers.take_due(10), None);
        assert_eq!(timers.take_due(31), Some("late"));
        assert_eq!(timers.next(), None);
    }

    #[test]
    fn setting_a_key_replaces_its_deadline() {
        let mut timers = Timers::default();
        timers.set("member", 10);
        timers.set("member", 20);
        assert_eq!(timers.take_due(15), None);
        timers.bring_forward("member", 30);
        assert_eq!(timers.next(), Some(20));
        timers.bring_forward("member", 18);
        assert_eq!(timers.next(), Some(18));
        timers.cancel(&"member");
        assert_eq!(timers.next(), None);
        assert_eq!(timers.take_due(100), None);
    }
}
