//! What producers and consumers with a quota are charged, and for how long they are held back (KIP-13, KIP-219).

use std::rc::Rc;
use std::time::Duration;

use super::{Context, Incoming};
use crate::metadata::client_quotas::{Allowed, Quota};
use crate::shard::quota::QuotaBuckets;

/// The quota that holds for the client of a request, if any.
pub fn allowed<'a>(context: &Context, quota: Quota, request: &'a Incoming) -> Option<Allowed<'a>> {
    let client_id = request.header.client_id.as_deref().unwrap_or_default();
    context.shard.client_quota(&request.session, client_id, quota)
}

/// Counts bytes of a request or an answer; for how long its client is to be held back.
pub async fn charge(context: &Rc<Context>, quota: Quota, request: &Incoming, bytes: usize) -> Duration {
    let Some(allowed) = allowed(context, quota, request) else { return Duration::ZERO };
    let (account, rate) = (QuotaBuckets::account(&allowed), allowed.rate);
    let shard = QuotaBuckets::shard_of(&account, context.lane.shards());
    let charge = move |owner: Rc<Context>| async move {
        owner.quota_buckets.charge(quota, &account, rate, bytes, reactor::now())
    };
    // A shard that is gone counts nothing any more.
    let throttle = context.on_shard(shard, charge).await.unwrap_or_default();
    context.shard.metrics.client_throttle_us.add(throttle.as_micros() as u64);
    throttle
}

/// For how long a client is to be held back for what it has had before, over whatever connection.
pub async fn owed(context: &Rc<Context>, quota: Quota, request: &Incoming) -> Duration {
    charge(context, quota, request, 0).await
}

/// As an answer tells it.
pub fn throttle_ms(throttle: Duration) -> i32 {
    // Rounded up: a client that waits so long is not held back again.
    throttle.as_micros().div_ceil(1000) as i32
}
