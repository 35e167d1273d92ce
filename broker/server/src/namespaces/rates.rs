//! The rate quotas of namespaces. Each is one more account next to those of [clients](crate::throttle).
//!
//! A client is throttled until the debt that existed after its own traffic is repaid, so busy clients take turns.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use broker_metadata::client_quotas::Quota;
use broker_metadata::namespaces::{Namespace, NamespaceQuota};
use broker_metadata::quota_buckets::QuotaBuckets;
use wire::kafka::Str;

use super::{Subject, for_each};
use crate::context::Context;
use crate::limits::NAMESPACE_TURNS_PER_SECOND;
use crate::throttle;

/// The bytes of one request, by the namespaces that limit their rate.
pub struct Charges {
    quota: Quota,
    /// The rate and the bytes of each prefix.
    accounts: BTreeMap<Str, (u64, usize)>,
}

impl Charges {
    /// Starts to collect charges for `producer_byte_rate` or `consumer_byte_rate`.
    pub fn new(quota: Quota) -> Self {
        Self { quota, accounts: BTreeMap::new() }
    }

    /// Returns the charges for a single subject.
    pub fn of(context: &Context, quota: Quota, subject: Subject<'_>, bytes: usize) -> Self {
        let mut charges = Self::new(quota);
        charges.add(context, subject, bytes);
        charges
    }

    /// Adds traffic that has been authorized. Otherwise, any client could use up a tenant's quota.
    pub fn add(&mut self, context: &Context, subject: Subject<'_>, bytes: usize) {
        for_each(context, subject, |namespace| {
            if let Some(rate) = rate_of(namespace, self.quota) {
                self.accounts.entry(namespace.prefix.clone()).or_insert((rate, 0)).1 += bytes;
            }
        });
    }

    /// Charges the namespaces, and returns the longest of their throttle times.
    pub async fn apply(self, context: &Rc<Context>) -> Duration {
        let mut longest = Duration::ZERO;
        for (prefix, (rate, bytes)) in self.accounts {
            let account = QuotaBuckets::namespace_account(&prefix);
            // Boxed to keep the future of every connection small.
            let charge = Box::pin(throttle::charge_account(context, self.quota, account, rate as f64, bytes));
            longest = longest.max(charge.await);
        }
        longest
    }
}

/// Returns how many bytes a client should transfer in one turn, or `None` if no namespace limits the rate.
pub fn turn_bytes(context: &Context, quota: Quota, subject: Subject<'_>) -> Option<usize> {
    let mut lowest: Option<u64> = None;
    for_each(context, subject, |namespace| {
        lowest = lowest.into_iter().chain(rate_of(namespace, quota)).min();
    });
    lowest.map(|rate| rate.div_ceil(NAMESPACE_TURNS_PER_SECOND) as usize)
}

fn rate_of(namespace: &Namespace, quota: Quota) -> Option<u64> {
    match quota {
        Quota::ProducerByteRate => namespace.settings.quota(NamespaceQuota::ProducerByteRate),
        Quota::ConsumerByteRate => namespace.settings.quota(NamespaceQuota::ConsumerByteRate),
        Quota::RequestPercentage | Quota::ControllerMutationRate => None,
    }
}
