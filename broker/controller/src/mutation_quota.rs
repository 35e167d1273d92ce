//! Enforces `controller_mutation_rate` (KIP-599), which limits how many partitions a client creates or deletes
//! per second.
//!
//! The control thread checks and charges the quota for one topic at a time, so concurrent requests cannot
//! spend the same tokens. A topic is admitted whenever the client is not in debt, however many partitions it
//! has. Requests that only validate, rejected topics and the creation of internal topics are not charged.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use broker_metadata::client_quotas::{EffectiveQuota, Quota};
use broker_metadata::quota_buckets::QuotaBuckets;
use reactor::Instant;
use wire::kafka::ErrorCode;

use crate::command::CommandError;

/// What happens to the mutations of a client that has exhausted its quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Enforcement {
    /// They fail with `THROTTLING_QUOTA_EXCEEDED`, and only then is the client throttled.
    Strict,
    /// They succeed, and the client is throttled as soon as it is in debt. This is for requests whose clients
    /// do not know the error.
    Permissive,
}

/// The mutation quota that applies to one request. The request's shard and the control thread share it.
#[derive(Debug)]
pub struct MutationQuota {
    account: String,
    partitions_per_second: f64,
    enforcement: Enforcement,
    /// The end of the throttle time, as [`Instant::as_ns`].
    throttled_until_ns: AtomicU64,
}

impl MutationQuota {
    /// Creates the quota for a request from a client to which `limit` applies.
    pub fn new(limit: &EffectiveQuota<'_>, enforcement: Enforcement) -> Self {
        Self {
            account: QuotaBuckets::account(limit),
            partitions_per_second: limit.rate,
            enforcement,
            throttled_until_ns: AtomicU64::new(0),
        }
    }

    /// Returns the remaining throttle time. The time that the request took to commit counts toward it.
    pub fn throttle_time(&self) -> Duration {
        Instant::from_ns(self.throttled_until_ns.load(Ordering::Relaxed)).since(reactor::now())
    }

    /// Checks that the client may create or delete another topic's partitions.
    pub(crate) fn admit(&self, buckets: &QuotaBuckets) -> Result<(), CommandError> {
        if self.enforcement == Enforcement::Permissive {
            return Ok(());
        }
        let Some(until) = self.charge(buckets, 0) else { return Ok(()) };
        self.throttled_until_ns.store(until.as_ns(), Ordering::Relaxed);
        Err(CommandError::new(ErrorCode::ThrottlingQuotaExceeded, "The throttling quota has been exceeded."))
    }

    /// Charges for partitions that were created or deleted.
    pub(crate) fn record(&self, buckets: &QuotaBuckets, partitions: usize) {
        if let Some(until) = self.charge(buckets, partitions)
            && self.enforcement == Enforcement::Permissive
        {
            self.throttled_until_ns.store(until.as_ns(), Ordering::Relaxed);
        }
    }

    /// Charges `partitions`, and returns the end of the throttle time if the client is then in debt.
    fn charge(&self, buckets: &QuotaBuckets, partitions: usize) -> Option<Instant> {
        let (now, rate) = (reactor::now(), self.partitions_per_second);
        let throttle = buckets.charge(Quota::ControllerMutationRate, &self.account, rate, partitions, now);
        (!throttle.is_zero()).then(|| now + throttle)
    }
}
