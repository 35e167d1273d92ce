//! Charges produce and fetch traffic against client quotas and computes throttle times (KIP-13, KIP-219).

use std::rc::Rc;
use std::time::Duration;

use broker_model::metadata::client_quotas::{EffectiveQuota, Quota};
use broker_shard::quota::QuotaBuckets;

use super::{Context, IncomingRequest};

/// Returns the quota that applies to the request's client, if any.
pub fn client_quota<'a>(
    context: &Context,
    quota: Quota,
    request: &'a IncomingRequest,
) -> Option<EffectiveQuota<'a>> {
    let client_id = request.header.client_id.as_deref().unwrap_or_default();
    context.shard.client_quota(&request.session, client_id, quota)
}

/// Charges `bytes` of a request or response to the client's quota, and returns the throttle time.
pub async fn charge(
    context: &Rc<Context>,
    quota: Quota,
    request: &IncomingRequest,
    bytes: usize,
) -> Duration {
    let Some(limit) = client_quota(context, quota, request) else { return Duration::ZERO };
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
pub async fn outstanding(context: &Rc<Context>, quota: Quota, request: &IncomingRequest) -> Duration {
    charge(context, quota, request, 0).await
}

/// Converts a throttle time to the `throttle_time_ms` field of a response.
pub fn throttle_ms(throttle: Duration) -> i32 {
    // Round up, so that a client that waits this long is not throttled again.
    throttle.as_micros().div_ceil(1000) as i32
}
