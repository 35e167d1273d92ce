//! Per-client limits on shared memory, so that no client can take the last of it from the others.
//!
//! Memory held on behalf of a client is charged to its [`ClientKey`] at three levels: the connection, the
//! client id at that address, and the address. Each level has a [`Share`] of the memory
//! ([`USAGE_LIMIT_FACTORS`]).
//!
//! Each level is mapped to one of 1,023 buckets by a secret hash. Colliding keys share a limit, but only up
//! to what their addresses hold. Clients cannot force a collision, and a new connection gets a new bucket
//! (McKenney, "Stochastic fairness queueing", 1990). The counters take 24 KiB regardless of the number of
//! clients.

use std::cell::Cell;
use std::ops::RangeInclusive;

use super::Share;
use crate::limits::{UNKNOWN_USAGE_LIMIT_FACTOR, USAGE_LIMIT_FACTORS};

/// The number of levels: connection, client id and address.
const LEVELS: usize = USAGE_LIMIT_FACTORS.len();
const BUCKET_BITS: usize = 10;
const BUCKETS: usize = 1 << BUCKET_BITS;

/// Identifies a client for fairness and accounting, as hash buckets for its connection, client id and
/// address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientKey(u32);

impl ClientKey {
    /// The key for the broker itself, and for state whose client is no longer known, such as after a restart.
    pub const UNKNOWN: Self = Self(0);

    /// Builds a key from unpredictable hashes of the connection, of the client id at its address, and of the
    /// address.
    pub fn new(hashes: [u64; LEVELS]) -> Self {
        let bucket = |hash: u64| (hash % (BUCKETS as u64 - 1)) as u32 + 1;
        Self(hashes.into_iter().rev().fold(0, |buckets, hash| buckets << BUCKET_BITS | bucket(hash)))
    }

    /// Returns the key of the client that the current task works for. Its connection bucket is unknown.
    pub fn current() -> Self {
        let (address, name) = crate::scheduling_group().client();
        Self((u32::from(address) << BUCKET_BITS | u32::from(name)) << BUCKET_BITS)
    }

    /// Returns the key's bits, for sending to another node. Each node hashes differently, so a client gets a
    /// separate share there for each node it comes through.
    pub fn to_bits(self) -> u32 {
        self.0
    }

    /// The inverse of [`Self::to_bits`].
    pub fn from_bits(bits: u32) -> Self {
        Self(bits % (1 << (LEVELS * BUCKET_BITS)))
    }

    /// Returns the buckets of the client id and of the address. About one pair of clients in a thousand
    /// shares a bucket.
    pub fn client_buckets(self) -> (usize, usize) {
        (self.bucket(1), self.bucket(2))
    }

    /// Returns whether both keys are known and belong to different clients. Connections are ignored.
    pub fn is_different_client(self, other: Self) -> bool {
        self != Self::UNKNOWN && other != Self::UNKNOWN && self.client_buckets() != other.client_buckets()
    }

    /// Returns the range of all keys with the same address bucket.
    pub fn address_range(self) -> RangeInclusive<Self> {
        let below = (1 << (2 * BUCKET_BITS)) - 1;
        Self(self.0 & !below)..=Self(self.0 | below)
    }

    fn bucket(self, level: usize) -> usize {
        (self.0 as usize >> (level * BUCKET_BITS)) % BUCKETS
    }

    /// Returns the key's counter index at each level.
    fn buckets(self) -> [usize; LEVELS] {
        std::array::from_fn(|level| level * BUCKETS + self.bucket(level))
    }
}

/// Tracks how much of a memory pool each connection, client id and address holds.
#[derive(Clone, Debug)]
pub struct ClientUsage {
    limit: usize,
    used: Cell<usize>,
    /// The bytes held, by level and bucket.
    held: Vec<Cell<usize>>,
}

impl ClientUsage {
    /// Creates an empty pool of `limit` bytes.
    pub fn new(limit: usize) -> Self {
        Self { limit, used: Cell::new(0), held: vec![Cell::new(0); LEVELS * BUCKETS] }
    }

    /// Returns the size of the pool in bytes.
    pub fn limit(&self) -> usize {
        self.limit
    }

    /// Returns the total bytes held.
    pub fn used(&self) -> usize {
        self.used.get()
    }

    /// Returns the bytes that a client holds over all its connections. For an unknown client, this is the
    /// total of all unknown clients.
    pub fn held_by_client(&self, key: ClientKey) -> usize {
        self.held_by(key)[1]
    }

    /// Returns the bytes held by the key's connection, client id and address. Buckets may be shared, so the
    /// first two are capped at the third, as in a count-min sketch (Cormode and Muthukrishnan, 2005).
    fn held_by(&self, key: ClientKey) -> [usize; LEVELS] {
        let [connection, client, address] = key.buckets().map(|bucket| self.held[bucket].get());
        [connection.min(address), client.min(address), address]
    }

    /// Returns the bytes held by the key's address.
    pub fn held_by_address(&self, key: ClientKey) -> usize {
        self.held[key.buckets()[2]].get()
    }

    /// Returns whether `key` may hold `bytes` more in a pool of `limit` bytes. An unknown client is bounded
    /// only by `limit`.
    pub fn allows(&self, key: ClientKey, bytes: usize, limit: usize) -> bool {
        let Some(free) = limit.checked_sub(self.used.get().saturating_add(bytes)) else { return false };
        let fits = |(held, factor): (usize, usize)| {
            Share::times_free(factor).allows(held.saturating_add(bytes), free)
        };
        key == ClientKey::UNKNOWN || self.held_by(key).into_iter().zip(USAGE_LIMIT_FACTORS).all(fits)
    }

    /// Returns how much of its limit `key` uses while `free_bytes` remain, in thousandths. At 1,000, the maximum, it
    /// gets no more.
    pub fn utilization(&self, key: ClientKey, free_bytes: usize) -> u64 {
        let free = free_bytes.max(1);
        let is_unknown = key == ClientKey::UNKNOWN;
        let factor = if is_unknown { [UNKNOWN_USAGE_LIMIT_FACTOR; LEVELS] } else { USAGE_LIMIT_FACTORS };
        let utilization =
            |(held, factor): (usize, usize)| held.saturating_mul(1000) / free.saturating_mul(factor);
        self.held_by(key).into_iter().zip(factor).map(utilization).max().unwrap_or(0).min(1000) as u64
    }

    /// Charges `bytes` to `key`, regardless of its limit.
    pub fn charge(&self, key: ClientKey, bytes: usize) {
        self.used.set(self.used.get() + bytes);
        for bucket in key.buckets() {
            self.held[bucket].set(self.held[bucket].get() + bytes);
        }
    }

    /// Releases `bytes` that were charged to `key`.
    pub fn release(&self, key: ClientKey, bytes: usize) {
        self.used.set(subtract(self.used.get(), bytes));
        for bucket in key.buckets() {
            self.held[bucket].set(subtract(self.held[bucket].get(), bytes));
        }
    }
}

fn subtract(held: usize, bytes: usize) -> usize {
    assert!(bytes <= held, "releasing {bytes} bytes, but only {held} are held");
    held - bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: usize = 1_000_000;

    /// Builds a key from a connection, client and address number.
    fn key(connection: u64, client: u64, address: u64) -> ClientKey {
        ClientKey::new([connection, client, address])
    }

    /// Charges as much as the limit allows, and returns the amount.
    fn fill(usage: &ClientUsage, key: ClientKey) -> usize {
        let mut taken = 0;
        while usage.allows(key, 100, LIMIT) {
            usage.charge(key, 100);
            taken += 100;
        }
        taken
    }

    #[test]
    fn bucket_collisions_with_another_address_do_not_block_new_clients() {
        let usage = ClientUsage::new(LIMIT);
        for connection in (0..60).cycle().take(LIMIT / 100) {
            let greedy = key(connection, connection % 2, 1);
            if usage.allows(greedy, 100, LIMIT) {
                usage.charge(greedy, 100);
            }
        }
        assert!(!usage.allows(key(0, 0, 1), 1_000, LIMIT));
        assert!((0..60).all(|connection| usage.allows(key(connection, connection, 2), 1_000, LIMIT)));
    }

    #[test]
    fn one_client_cannot_exhaust_the_pool() {
        let usage = ClientUsage::new(LIMIT);
        assert_eq!(fill(&usage, key(1, 1, 1)), LIMIT / 2);
        assert_eq!(usage.utilization(key(1, 1, 1), LIMIT - usage.used()), 1000);
        assert_eq!(usage.utilization(key(2, 2, 2), LIMIT - usage.used()), 0);
        assert_eq!(fill(&usage, key(2, 1, 1)), LIMIT / 4, "another connection of the same client");
        // With many connections, the client id limit applies. With many client ids, the address limit
        // applies.
        for connection in 3..1000 {
            fill(&usage, key(connection, 1, 1));
        }
        assert!(!usage.allows(key(1001, 1, 1), 100, LIMIT));
        assert!(usage.allows(key(1001, 2, 1), 100, LIMIT), "another client at the same address");
        for client in 2..1000 {
            fill(&usage, key(client, client, 1));
        }
        assert!(!usage.allows(key(1001, 1001, 1), 100, LIMIT));
        assert!(fill(&usage, key(1001, 1001, 2)) > LIMIT / 200, "another address");
        assert!(usage.used() <= LIMIT);
    }

    #[test]
    fn released_bytes_can_be_charged_again() {
        let usage = ClientUsage::new(LIMIT);
        let client = key(1, 1, 1);
        let taken = fill(&usage, client);
        usage.release(client, taken);
        assert_eq!((usage.used(), fill(&usage, client)), (0, taken));
    }

    #[test]
    fn unknown_client_may_use_the_whole_pool() {
        let usage = ClientUsage::new(LIMIT);
        assert_eq!(fill(&usage, ClientKey::UNKNOWN), LIMIT);
        assert_eq!(usage.utilization(ClientKey::UNKNOWN, LIMIT.saturating_sub(usage.used())), 1000);
        assert!(!usage.allows(key(1, 1, 1), 100, LIMIT));
    }

    #[test]
    fn buckets_of_different_levels_are_disjoint() {
        let all = key(5, 6, 7).buckets();
        assert_eq!(all, [6, BUCKETS + 7, 2 * BUCKETS + 8]);
        assert_eq!(ClientKey::UNKNOWN.buckets(), [0, BUCKETS, 2 * BUCKETS]);
        assert_eq!(key(5, 6, 7).client_buckets(), (7, 8));
    }

    #[test]
    fn client_identity_ignores_the_connection() {
        assert!(!key(5, 6, 7).is_different_client(key(8, 6, 7)));
        assert!(key(5, 6, 7).is_different_client(key(5, 8, 7)));
        assert!(!key(5, 6, 7).is_different_client(ClientKey::UNKNOWN));
        assert!(!ClientKey::UNKNOWN.is_different_client(key(5, 6, 7)));
    }
}
