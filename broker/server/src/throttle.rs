//! Charges produce and fetch traffic against client quotas and computes throttle times (KIP-13, KIP-219).

use std::rc::Rc;
use std::time::Duration;

use broker_model::metadata::client_quotas::{EffectiveQuota, Quota};
use broker_shard::quota::QuotaBuckets;

use crate::context::Context;
use crate::peer::Caller;

/// Returns the quota that applies to the client, if any.
pub fn client_quota<'a>(context: &Context, quota: Quota, caller: &Caller<'a>) -> Option<EffectiveQuota<'a>> {
    context.shard.client_quota(caller.session, caller.client_id, quota)
}

/// Charges `bytes` of a request or response to the client's quota, and returns the throttle time.
pub async fn charge(context: &Rc<Context>, quota: Quota, caller: &Caller<'_>, bytes: usize) -> Duration {
    let Some(limit) = client_quota(context, quota, caller) else { return Duration::ZERO };
    let (account, rate) = (QuotaBuckets::account(&limit), limit.rate);
    let shard = QuotaBuckets::shard_of(&account, context.mesh.shards());
    let charge = move |owner: Rc<Context>| async move {
        owner.quota_buckets.charge(quota, &account, rate, bytes, reactor::now())
    };
    // If the tracking shard has stopped, do not throttle.
    let throttle = context.on_shard(shard, charge).await.unwrap_or_default();
    context.shard.metrics.client_throttle_us.add(throttle.as_micros() as u64);
    throttle
}

/// Returns the throttle time that the client still owes for earlier traffic on any of its connections.
pub async fn outstanding(context: &Rc<Context>, quota: Quota, caller: &Caller<'_>) -> Duration {
    charge(context, quota, caller, 0).await
}
