//! Charges traffic and CPU time against client quotas and computes throttle times (KIP-13, KIP-124).
//!
//! For `request_percentage`, a connection has one [`CpuMeter`]. It is attached to the connection's tasks and
//! to the calls that they make to other shards. Time that is spent after a request is charged, such as for
//! sending its response, is charged with the next request. Work that clients share, such as commits,
//! replication and the control thread, is not metered.

use std::rc::Rc;
use std::time::Duration;

use broker_metadata::client_quotas::{EffectiveQuota, Quota};
use broker_metadata::quota_buckets::QuotaBuckets;
use reactor::resource::CpuMeter;

use crate::context::Context;
use crate::peer::Caller;

/// Returns the quota that applies to the client, if any.
pub fn client_quota<'a>(context: &Context, quota: Quota, caller: &Caller<'a>) -> Option<EffectiveQuota<'a>> {
    context.shard.client_quota(caller.session, caller.client_id, quota)
}

/// Charges `amount` (bytes, or nanoseconds of CPU time) to the client's quota, and returns the throttle time.
pub async fn charge(context: &Rc<Context>, quota: Quota, caller: &Caller<'_>, amount: usize) -> Duration {
    let Some(limit) = client_quota(context, quota, caller) else { return Duration::ZERO };
    charge_to(context, quota, &limit, amount).await
}

/// Like [`charge`], for a caller that has already looked up the limit that applies.
pub async fn charge_to(
    context: &Rc<Context>,
    quota: Quota,
    limit: &EffectiveQuota<'_>,
    amount: usize,
) -> Duration {
    charge_account(context, quota, QuotaBuckets::account(limit), limit.rate, amount).await
}

/// Charges `amount` to an account whose quota is `rate`, and returns the throttle time.
pub(crate) async fn charge_account(
    context: &Rc<Context>,
    quota: Quota,
    account: String,
    rate: f64,
    amount: usize,
) -> Duration {
    let shard = QuotaBuckets::shard_of(&account, context.mesh.shards());
    let charge = move |owner: Rc<Context>| async move {
        owner.quota_buckets.charge(quota, &account, rate, amount, reactor::now())
    };
    // If the tracking shard has stopped, do not throttle.
    let throttle = context.on_shard(shard, charge).await.unwrap_or_default();
    let metrics = &context.shard.metrics;
    let counter =
        if quota.is_byte_rate() { &metrics.client_throttle_us } else { &metrics.request_throttle_us };
    counter.add(throttle.as_micros() as u64);
    throttle
}

/// Returns the throttle time that the client still owes for earlier traffic on any of its connections.
pub async fn outstanding(context: &Rc<Context>, quota: Quota, caller: &Caller<'_>) -> Duration {
    charge(context, quota, caller, 0).await
}

/// Meters the current task if `request_percentage` applies to the client, and stops metering otherwise.
pub fn update_cpu_meter(context: &Context, caller: &Caller<'_>) {
    let quota = client_quota(context, Quota::RequestPercentage, caller);
    CpuMeter::set_current(quota.map(|_| CpuMeter::current().unwrap_or_default()));
}

/// Charges the CPU time that the connection has used since its last charge, and returns the throttle time.
pub async fn charge_cpu_time(context: &Rc<Context>, caller: &Caller<'_>) -> Duration {
    let Some(meter) = CpuMeter::current() else { return Duration::ZERO };
    charge(context, Quota::RequestPercentage, caller, meter.take().as_nanos() as usize).await
}
