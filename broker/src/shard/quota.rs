//! What clients with quotas have used, and how long they are held back for it.
//!
//! A quota holds for all who share it on the whole node, however their connections lie on shards: one shard, which the hash of their
//! account names, counts for all. A client may use up a second's worth at once; what it takes beyond is a debt, and it is held
//! back until the rate has paid it.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use reactor::Instant;

use crate::ids::ShardId;
use crate::limits;
use crate::metadata::client_quotas::{Allowed, Quota};

/// What this shard counts for the node.
#[derive(Debug, Default)]
pub struct QuotaBuckets {
    /// By the hash of an account: clients choose how long these are.
    buckets: RefCell<HashMap<(Quota, u64), Bucket>>,
    hasher: RandomState,
    /// When those were looked for last that need not be remembered.
    looked: Cell<Option<Instant>>,
}

/// How much may be used at once, and how often a full table is gone through.
const SECOND: Duration = Duration::from_secs(1);

/// What one client may still use at once; below zero, what it owes.
#[derive(Debug)]
struct Bucket {
    bytes: f64,
    /// What it earns in a second.
    rate: f64,
    counted: Instant,
}

impl Bucket {
    fn earn(&mut self, now: Instant) {
        let earned = now.since(self.counted).as_secs_f64() * self.rate;
        self.bytes = (self.bytes + earned).min(self.rate);
        self.counted = now;
    }
}

impl QuotaBuckets {
    /// The name under which all are counted who share a quota. No client id, whatever it says, gives that of others.
    pub fn account(allowed: &Allowed<'_>) -> String {
        match (allowed.user, allowed.client_id) {
            (Some(user), Some(client_id)) => format!("{} {user}{client_id}", user.len()),
            (Some(user), None) => ["u", user].concat(),
            (None, client_id) => ["c", client_id.unwrap_or_default()].concat(),
        }
    }

    /// The shard that counts for an account.
    pub fn shard_of(account: &str, shards: u32) -> ShardId {
        ShardId(crc32c::crc32c(account.as_bytes()) % shards)
    }

    /// Counts bytes of a client that may use `rate` a second; for how long it is to be held back.
    pub fn charge(&self, quota: Quota, account: &str, rate: f64, bytes: usize, now: Instant) -> Duration {
        let mut buckets = self.buckets.borrow_mut();
        let is_due = self.looked.get().is_none_or(|looked| now.since(looked) >= SECOND);
        if buckets.len() >= limits::QUOTA_CLIENTS_MAX && is_due {
            self.looked.set(Some(now));
            // Who may use a whole second's worth is as one who was never here.
            buckets.retain(|_, bucket| {
                bucket.earn(now);
                bucket.bytes < bucket.rate
            });
        }
        let key = (quota, self.hasher.hash_one(account));
        if buckets.len() >= limits::QUOTA_CLIENTS_MAX && !buckets.contains_key(&key) {
            // Whoever filled the table takes a new name for each request, and nobody else is to pay for that.
            return Duration::ZERO;
        }
        let bucket = buckets.entry(key).or_insert(Bucket { bytes: rate, rate, counted: now });
        bucket.rate = rate;
        bucket.earn(now);
        bucket.bytes -= bytes as f64;
        let owed_seconds = (-bucket.bytes / rate).max(0.0);
        Duration::from_secs_f64(owed_seconds.min(limits::THROTTLE_MAX.as_secs_f64()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RATE: f64 = 1000.0;

    fn charge(buckets: &QuotaBuckets, client_id: &str, bytes: usize, now: Instant) -> u128 {
        buckets.charge(Quota::ProducerByteRate, client_id, RATE, bytes, now).as_millis()
    }

    #[test]
    fn a_second_is_free_and_what_is_beyond_is_waited_for() {
        let (buckets, start) = (QuotaBuckets::default(), reactor::now());
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        assert_eq!(charge(&buckets, "a", 1000, at(0)), 0);
        assert_eq!(charge(&buckets, "a", 500, at(0)), 500);
        assert_eq!(charge(&buckets, "b", 1000, at(0)), 0, "each client has its own");
        assert_eq!(charge(&buckets, "a", 1000, at(1)), 500);
        assert_eq!(charge(&buckets, "a", 1000, at(100)), 0, "no more than a second is saved up");
        assert_eq!(charge(&buckets, "a", 1000, at(100)), 1000);
    }

    #[test]
    fn nobody_is_held_back_without_end_but_nothing_is_forgiven() {
        let (buckets, start) = (QuotaBuckets::default(), reactor::now());
        let most = limits::THROTTLE_MAX.as_millis();
        assert_eq!(charge(&buckets, "a", 1_001_000, start), most);
        assert_eq!(charge(&buckets, "a", 0, start + Duration::from_secs(995)), 5000);
    }

    #[test]
    fn many_connections_of_a_client_have_no_more_than_one() {
        let (buckets, start) = (QuotaBuckets::default(), reactor::now());
        // Each sends what ten seconds are worth, and again when it is let.
        let mut free_at = vec![start; 30];
        let mut sent = 0;
        for second in 0..300 {
            let now = start + Duration::from_secs(second);
            for free_at in free_at.iter_mut().filter(|free_at| **free_at <= now) {
                let held = buckets.charge(Quota::ProducerByteRate, "a", RATE, 10_000, now);
                *free_at = now + held;
                sent += 10_000;
            }
        }
        // What all sent before they were told, and the rate.
        assert!(sent <= 300_000 + 300_000, "{sent}");
    }

    #[test]
    fn many_clients_do_not_take_more_memory_than_the_bound() {
        let (buckets, start) = (QuotaBuckets::default(), reactor::now());
        for number in 0..limits::QUOTA_CLIENTS_MAX * 2 {
            charge(&buckets, &number.to_string(), 5000, start);
        }
        assert!(buckets.buckets.borrow().len() <= limits::QUOTA_CLIENTS_MAX + 1);
        for _ in 0..10 {
            assert_eq!(charge(&buckets, "new", 1, start), 0, "it does not pay for all others");
        }
        charge(&buckets, "later", 1, start + Duration::from_secs(3600));
        assert_eq!(buckets.buckets.borrow().len(), 1, "all others have paid");
    }
}
