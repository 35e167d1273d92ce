//! Counts the node's connections, in total and per client address, to enforce connection limits.
//!
//! The limits apply to the whole node, so each counter lives on a single shard: the total on shard 0, and an
//! address's count on the shard that the address hashes to. No cross-shard call is made when a limit is not
//! configured.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::net::IpAddr;

use broker_config::ids::ShardId;
use reactor::Instant;

use crate::limits::CONNECTION_SLOT_RESERVATION;

/// The priority of a new connection when it competes for a slot under `max.connections`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionPriority {
    /// Another connection from the same address has not authenticated yet, or recently failed to.
    Low,
    /// Any other connection.
    Normal,
}

/// The node-wide connection counters that live on this shard.
#[derive(Debug, Default)]
pub struct ConnectionCounts {
    total: Cell<u64>,
    /// When a normal-priority connection last failed to get a slot. `None` if the last one succeeded.
    last_denied: Cell<Option<Instant>>,
    by_address: RefCell<HashMap<IpAddr, u64>>,
}

impl ConnectionCounts {
    /// The shard that holds the node's total connection count.
    pub const TOTAL_SHARD: ShardId = ShardId(0);

    /// Returns the shard that counts the connections from `address`.
    pub fn shard_of(address: IpAddr, shards: u32) -> ShardId {
        let bytes = match address {
            IpAddr::V4(address) => address.to_bits().to_be_bytes().to_vec(),
            IpAddr::V6(address) => address.octets().to_vec(),
        };
        ShardId(wire::checksum::crc32c(&bytes) % shards)
    }

    /// Counts a new connection, or returns `false` if `max` has been reached. While a normal-priority
    /// connection is waiting, low-priority connections are denied too, so that evicted clients cannot take
    /// back the slots that were freed for it.
    pub fn try_acquire(&self, max: u64, priority: ConnectionPriority, now: Instant) -> bool {
        let is_reserved =
            self.last_denied.get().is_some_and(|at| now.since(at) < CONNECTION_SLOT_RESERVATION);
        let admitted = self.total.get() < max && !(is_reserved && priority == ConnectionPriority::Low);
        if priority == ConnectionPriority::Normal {
            self.last_denied.set((!admitted).then_some(now));
        }
        self.total.set(self.total.get() + u64::from(admitted));
        admitted
    }

    /// Removes one connection from the total.
    pub fn release(&self) {
        self.total.set(self.total.get().saturating_sub(1));
    }

    /// Counts a new connection from `address`, or returns `false` if the address already has `max`.
    pub fn try_acquire_for(&self, address: IpAddr, max: u64) -> bool {
        let mut counts = self.by_address.borrow_mut();
        let count = counts.get(&address).copied().unwrap_or(0);
        if count >= max {
            return false;
        }
        counts.insert(address, count + 1);
        true
    }

    /// Removes one connection from the count of `address`.
    pub fn release_for(&self, address: IpAddr) {
        let mut counts = self.by_address.borrow_mut();
        if let Some(count) = counts.get_mut(&address) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&address);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_removed_with_its_last_connection() {
        let counts = ConnectionCounts::default();
        let address = IpAddr::from([127, 0, 0, 1]);
        assert!(counts.try_acquire_for(address, 2) && counts.try_acquire_for(address, 2));
        assert!(!counts.try_acquire_for(address, 2));
        counts.release_for(address);
        assert!(counts.try_acquire_for(address, 2));
        counts.release_for(address);
        counts.release_for(address);
        assert!(counts.by_address.borrow().is_empty());
        assert!(!counts.try_acquire_for(address, 0));
    }

    #[test]
    fn total_is_bounded_and_freed_slot_goes_to_waiting_connection() {
        let (counts, now) = (ConnectionCounts::default(), Instant::from_ns(0));
        assert!(
            counts.try_acquire(1, ConnectionPriority::Low, now)
                && !counts.try_acquire(1, ConnectionPriority::Normal, now)
        );
        counts.release();
        assert!(
            !counts.try_acquire(1, ConnectionPriority::Low, now)
                && counts.try_acquire(1, ConnectionPriority::Normal, now)
        );
        counts.release();
        assert!(
            counts.try_acquire(1, ConnectionPriority::Low, now)
                && !counts.try_acquire(1, ConnectionPriority::Normal, now)
        );
        counts.release();
        assert!(counts.try_acquire(1, ConnectionPriority::Low, now + CONNECTION_SLOT_RESERVATION));
    }
}
