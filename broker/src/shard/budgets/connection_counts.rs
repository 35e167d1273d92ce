//! How many connections the node has, in all and by address, where that is limited.
//!
//! A limit holds for the node and not for a shard, so one shard counts for all: shard 0 the total, and for each address
//! the shard that its hash names. Nothing is asked of another shard when there is no limit.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::net::IpAddr;

use reactor::Instant;

use crate::ids::ShardId;
use crate::limits::PLACES_KEPT_FOR;

/// Who wants one of the node's places.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Newcomer {
    /// Another of his address has yet to log in, or has failed to.
    Doubted,
    /// Any other.
    Plain,
}

/// What this shard counts for the node.
#[derive(Debug, Default)]
pub struct ConnectionCounts {
    total: Cell<u64>,
    /// When the last plain newcomer has found no place, if he has not.
    missed: Cell<Option<Instant>>,
    by_address: RefCell<HashMap<IpAddr, u64>>,
}

impl ConnectionCounts {
    /// The shard that counts all connections.
    pub const TOTAL: ShardId = ShardId(0);

    /// The shard that counts the connections of an address.
    pub fn shard_of(address: IpAddr, shards: u32) -> ShardId {
        let bytes = match address {
            IpAddr::V4(address) => address.to_bits().to_be_bytes().to_vec(),
            IpAddr::V6(address) => address.octets().to_vec(),
        };
        ShardId(crc32c::crc32c(&bytes) % shards)
    }

    /// Counts one more connection unless there are `max`. Places that are made for who waits do not go back to those who had them.
    pub fn enter(&self, max: u64, newcomer: Newcomer, now: Instant) -> bool {
        let are_kept = self.missed.get().is_some_and(|at| now.since(at) < PLACES_KEPT_FOR);
        let free = self.total.get() < max && !(are_kept && newcomer == Newcomer::Doubted);
        if newcomer == Newcomer::Plain {
            self.missed.set((!free).then_some(now));
        }
        self.total.set(self.total.get() + u64::from(free));
        free
    }

    /// One connection less.
    pub fn leave(&self) {
        self.total.set(self.total.get().saturating_sub(1));
    }

    /// Counts one more connection of an address unless there are `max`.
    pub fn enter_from(&self, address: IpAddr, max: u64) -> bool {
        let mut all = self.by_address.borrow_mut();
        let count = all.get(&address).copied().unwrap_or(0);
        if count >= max {
            return false;
        }
        all.insert(address, count + 1);
        true
    }

    /// One connection of an address less.
    pub fn leave_from(&self, address: IpAddr) {
        let mut all = self.by_address.borrow_mut();
        if let Some(count) = all.get_mut(&address) {
            *count -= 1;
            if *count == 0 {
                all.remove(&address);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_forgotten_with_its_last_connection() {
        let counts = ConnectionCounts::default();
        let address = IpAddr::from([127, 0, 0, 1]);
        assert!(counts.enter_from(address, 2) && counts.enter_from(address, 2));
        assert!(!counts.enter_from(address, 2));
        counts.leave_from(address);
        assert!(counts.enter_from(address, 2));
        counts.leave_from(address);
        counts.leave_from(address);
        assert!(counts.by_address.borrow().is_empty());
        assert!(!counts.enter_from(address, 0));
    }

    #[test]
    fn the_total_is_bounded_and_a_free_place_goes_to_who_has_waited() {
        let (counts, now) = (ConnectionCounts::default(), Instant::from_ns(0));
        assert!(counts.enter(1, Newcomer::Doubted, now) && !counts.enter(1, Newcomer::Plain, now));
        counts.leave();
        assert!(!counts.enter(1, Newcomer::Doubted, now) && counts.enter(1, Newcomer::Plain, now));
        counts.leave();
        assert!(counts.enter(1, Newcomer::Doubted, now) && !counts.enter(1, Newcomer::Plain, now));
        counts.leave();
        assert!(counts.enter(1, Newcomer::Doubted, now + PLACES_KEPT_FOR));
    }
}
