//! Tracks client quota usage and computes throttle times.
//!
//! A quota applies to the whole node, regardless of which shards serve the client's connections. Each quota
//! account is therefore tracked on the single shard that its name hashes to, or on the control thread for
//! `controller_mutation_rate`. Usage beyond the burst allowance is a debt, and the client is throttled until
//! the rate has repaid it.
//!
//! | quota | charged in | burst |
//! |---|---|---|
//! | `producer_byte_rate`, `consumer_byte_rate` | bytes | 1 second |
//! | `request_percentage` | nanoseconds of CPU time | 1 second |
//! | `controller_mutation_rate` | partitions | 11 seconds |

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use broker_config::ids::ShardId;
use reactor::Instant;
use reactor::resource::TokenBucket;

use crate::client_quotas::{EffectiveQuota, Quota};
use crate::limits;

/// The token buckets of the quota accounts that one thread tracks.
#[derive(Debug, Default)]
pub struct QuotaBuckets {
    /// The buckets, keyed by a hash of the account name, because clients control the length of the name.
    buckets: RefCell<HashMap<(Quota, u64), TokenBucket>>,
    hasher: RandomState,
    /// When idle buckets were last evicted.
    last_eviction: Cell<Option<Instant>>,
}

/// The start of the account names of namespaces.
const NAMESPACE_TAG: &str = "#";
/// The minimum interval between eviction scans of a full table.
const EVICTION_INTERVAL: Duration = Duration::from_secs(1);

impl QuotaBuckets {
    /// Returns the name of the account that all clients with this quota share. The encoding is unambiguous,
    /// so no client ID can map to another account.
    pub fn account(allowed: &EffectiveQuota<'_>) -> String {
        match (allowed.user, allowed.client_id) {
            (Some(user), Some(client_id)) => format!("{} {user}{client_id}", user.len()),
            (Some(user), None) => ["u", user].concat(),
            (None, client_id) => ["c", client_id.unwrap_or_default()].concat(),
        }
    }

    /// Returns the name of the account of the namespace with this prefix. No client's account has such a name.
    pub fn namespace_account(prefix: &str) -> String {
        [NAMESPACE_TAG, prefix].concat()
    }

    /// Returns the shard that tracks `account`.
    pub fn shard_of(account: &str, shards: u32) -> ShardId {
        ShardId(wire::checksum::crc32c(account.as_bytes()) % shards)
    }

    /// Charges `amount` to an account whose quota is set to `rate`, and returns the throttle time.
    pub fn charge(&self, quota: Quota, account: &str, rate: f64, amount: usize, now: Instant) -> Duration {
        let mut buckets = self.buckets.borrow_mut();
        let is_due = self
            .last_eviction
            .get()
            .is_none_or(|last_eviction| now.since(last_eviction) >= EVICTION_INTERVAL);
        if buckets.len() >= limits::QUOTA_CLIENTS_MAX && is_due {
            self.last_eviction.set(Some(now));
            // A full bucket is equivalent to a new one, so it can be dropped.
            buckets.retain(|_, bucket| !bucket.is_full(now));
        }
        let key = (quota, self.hasher.hash_one(account));
        // The number of namespaces has a limit of its own.
        let is_namespace = account.starts_with(NAMESPACE_TAG);
        if buckets.len() >= limits::QUOTA_CLIENTS_MAX && !buckets.contains_key(&key) && !is_namespace {
            // The table was filled by a client that uses a new ID for each request. Do not throttle other
            // clients for that.
            return Duration::ZERO;
        }
        let bucket = buckets.entry(key).or_insert_with(|| new_bucket(quota, rate));
        // The quota may have changed since the last charge.
        *bucket = new_bucket(quota, rate).with_balance_of(bucket, now);
        bucket.charge(amount as f64, now);
        let throttle_max = if quota == Quota::RequestPercentage {
            limits::REQUEST_THROTTLE_MAX
        } else {
            limits::THROTTLE_MAX
        };
        bucket.time_to_repay(now).min(throttle_max)
    }
}

/// Returns a full bucket for a quota that is set to `rate`.
fn new_bucket(quota: Quota, rate: f64) -> TokenBucket {
    match quota {
        Quota::ProducerByteRate | Quota::ConsumerByteRate => TokenBucket::new(rate, rate),
        Quota::RequestPercentage => {
            let ns_per_second = rate / 100.0 * 1e9;
            TokenBucket::new(ns_per_second, ns_per_second)
                .with_debt_max(ns_per_second * limits::QUOTA_WINDOW_SECONDS)
        }
        Quota::ControllerMutationRate => TokenBucket::new(rate, rate * limits::QUOTA_WINDOW_SECONDS),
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
    fn usage_beyond_one_second_burst_is_throttled() {
        let (buckets, start) = (QuotaBuckets::default(), reactor::now());
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        assert_eq!(charge(&buckets, "a", 1000, at(0)), 0);
        assert_eq!(charge(&buckets, "a", 500, at(0)), 500);
        assert_eq!(charge(&buckets, "b", 1000, at(0)), 0, "each client has its own bucket");
        assert_eq!(charge(&buckets, "a", 1000, at(1)), 500);
        assert_eq!(charge(&buckets, "a", 1000, at(100)), 0, "the burst is capped at one second");
        assert_eq!(charge(&buckets, "a", 1000, at(100)), 1000);
    }

    #[test]
    fn throttle_time_is_capped_but_debt_is_kept() {
        let (buckets, start) = (QuotaBuckets::default(), reactor::now());
        let throttle_max = limits::THROTTLE_MAX.as_millis();
        assert_eq!(charge(&buckets, "a", 1_001_000, start), throttle_max);
        assert_eq!(charge(&buckets, "a", 0, start + Duration::from_secs(995)), 5000);
    }

    #[test]
    fn request_percentage_is_a_share_of_one_core_with_bounded_debt() {
        let (buckets, start) = (QuotaBuckets::default(), reactor::now());
        let charge = |cpu_ms: usize, second: u64| {
            let now = start + Duration::from_secs(second);
            buckets.charge(Quota::RequestPercentage, "a", 25.0, cpu_ms * 1_000_000, now).as_millis()
        };
        assert_eq!([charge(250, 0), charge(125, 0), charge(60_000, 0)], [0, 500, 1000]);
        assert_eq!([charge(0, 10), charge(0, 11)], [1000, 0]);
    }

    #[test]
    fn connections_of_a_client_share_one_quota() {
        let (buckets, start) = (QuotaBuckets::default(), reactor::now());
        // Each connection sends ten seconds' worth of data whenever it is not throttled.
        let mut free_at = vec![start; 30];
        let mut sent = 0;
        for second in 0..300 {
            let now = start + Duration::from_secs(second);
            for free_at in free_at.iter_mut().filter(|free_at| **free_at <= now) {
                let throttle = buckets.charge(Quota::ProducerByteRate, "a", RATE, 10_000, now);
                *free_at = now + throttle;
                sent += 10_000;
            }
        }
        // Allow for the initial sends before any throttling, plus the quota rate.
        assert!(sent <= 300_000 + 300_000, "{sent}");
    }

    #[test]
    fn bucket_count_is_bounded() {
        let (buckets, start) = (QuotaBuckets::default(), reactor::now());
        for number in 0..limits::QUOTA_CLIENTS_MAX * 2 {
            charge(&buckets, &number.to_string(), 5000, start);
        }
        assert!(buckets.buckets.borrow().len() <= limits::QUOTA_CLIENTS_MAX + 1);
        for _ in 0..10 {
            assert_eq!(
                charge(&buckets, "new", 1, start),
                0,
                "a new client must not be throttled when the table is full"
            );
        }
        charge(&buckets, "later", 1, start + Duration::from_secs(3600));
        assert_eq!(buckets.buckets.borrow().len(), 1, "buckets without debt must be evicted");
    }
}
