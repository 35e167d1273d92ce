//! A bounded pool of idle resources, each of which serves one request at a time.

use std::cell::RefCell;
use std::collections::VecDeque;

use tokio::time::Instant;

use crate::limits::POOLED_MAX;

/// Up to `MAX` idle values with their keys and expiry times, from the least to the most recently used.
pub(crate) struct Pool<K, V, const MAX: usize = POOLED_MAX>(RefCell<VecDeque<(K, V, Instant)>>);

impl<K, V, const MAX: usize> Default for Pool<K, V, MAX> {
    fn default() -> Self {
        Self(RefCell::default())
    }
}

impl<K: PartialEq, V, const MAX: usize> Pool<K, V, MAX> {
    /// Removes and returns the most recently used value for `wanted` that has not expired.
    pub(crate) fn take(&self, wanted: &K) -> Option<V> {
        let (mut idle, now) = (self.0.borrow_mut(), Instant::now());
        let index = idle.iter().rposition(|(key, _, expires_at)| key == wanted && now < *expires_at)?;
        idle.remove(index).map(|(_, value, _)| value)
    }

    /// Adds a value, and drops the least recently used one if the pool is full.
    pub(crate) fn put(&self, key: K, value: V, expires_at: Instant) {
        let mut idle = self.0.borrow_mut();
        if idle.len() >= MAX {
            idle.pop_front();
        }
        idle.push_back((key, value, expires_at));
    }

    pub(crate) fn remove_if(&self, condition: impl Fn(&K) -> bool) {
        self.0.borrow_mut().retain(|(key, ..)| !condition(key));
    }

    pub(crate) fn remove_expired(&self) {
        let now = Instant::now();
        self.0.borrow_mut().retain(|(.., expires_at)| now < *expires_at);
    }
}
