//! Backoff for parked fetches that were woken by new records but still have fewer than `min_bytes`.
//!
//! The backoff limits all such fetches together to a fixed fraction of the core, however many there are.
//! Client addresses share that fraction equally, so an address with many fetches only lengthens its own
//! backoff.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use reactor::resource::ClientKey;

use crate::limits;

/// Counts the fetches that are backing off, and computes their delays.
#[derive(Default)]
pub struct FetchBackoff {
    /// The number of fetches that are backing off, indexed by address hash.
    counts: RefCell<Vec<u32>>,
    /// The number of addresses with at least one such fetch.
    addresses: Cell<u32>,
}

/// Counts one fetch as backing off until dropped.
pub struct BackoffGuard<'a> {
    backoff: &'a FetchBackoff,
    address: usize,
}

impl FetchBackoff {
    /// Counts a fetch from this client as backing off until the guard is dropped.
    pub fn enter(&self, client_key: ClientKey) -> BackoffGuard<'_> {
        let (address, mut counts) = (client_key.client_buckets().1, self.counts.borrow_mut());
        if counts.len() <= address {
            counts.resize(address + 1, 0);
        }
        self.addresses.set(self.addresses.get() + u32::from(counts[address] == 0));
        counts[address] += 1;
        BackoffGuard { backoff: self, address }
    }

    /// Returns how long this client's fetch must back off after a read that took `read_time`.
    pub fn delay(&self, client_key: ClientKey, read_time: Duration) -> Duration {
        let own_count = self.counts.borrow().get(client_key.client_buckets().1).copied().unwrap_or(0);
        let addresses = self.addresses.get() + u32::from(own_count == 0);
        read_time.saturating_mul(
            limits::FETCH_BACKOFF_FACTOR.saturating_mul(own_count + 1).saturating_mul(addresses),
        )
    }
}

impl Drop for BackoffGuard<'_> {
    fn drop(&mut self) {
        let mut counts = self.backoff.counts.borrow_mut();
        counts[self.address] -= 1;
        self.backoff.addresses.set(self.backoff.addresses.get() - u32::from(counts[self.address] == 0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_is_shared_equally_between_addresses() {
        let (backoff, read_time) = (FetchBackoff::default(), Duration::from_micros(100));
        let (busy, other) = (ClientKey::new([1, 1, 1]), ClientKey::new([2, 2, 2]));
        let uncontended = backoff.delay(other, read_time);
        let guards: Vec<_> = (0..999).map(|_| backoff.enter(busy)).collect();
        assert_eq!(
            (backoff.delay(busy, read_time), backoff.delay(other, read_time)),
            (1_000 * uncontended, 2 * uncontended)
        );
        drop(guards);
        assert_eq!(backoff.delay(other, read_time), uncontended);
    }
}
