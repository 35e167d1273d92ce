//! What producers and consumers with a quota are charged, and for how long they are held back (KIP-13, KIP-219).

use std::rc::Rc;
use std::time::Duration;

use wire::kafka::header::RequestHeader;

use super::Context;
use crate::metadata::client_quotas::Quota;
use crate::shard::quota::QuotaBuckets;

/// Counts bytes of a request or an answer; for how long its client is to be held back.
pub async fn charge(context: &Rc<Context>, quota: Quota, header: &RequestHeader, bytes: usize) -> Duration {
    let client_id = header.client_id.as_deref().unwrap_or_default();
    let Some(rate) = context.shard.client_quota(client_id, quota) else { return Duration::ZERO };
    let shard = QuotaBuckets::shard_of(client_id, context.lane.shards());
    let client_id = client_id.to_owned();
    let charge = move |owner: Rc<Context>| async move {
        owner.quota_buckets.charge(quota, &client_id, rate, bytes, reactor::now())
    };
    // A shard that is gone counts nothing any more.
    let throttle = context.on_shard(shard, charge).await.unwrap_or_default();
    context.shard.metrics.client_throttle_us.add(throttle.as_micros() as u64);
    throttle
}

/// For how long a client is to be held back for what it has had before, over whatever connection.
pub async fn owed(context: &Rc<Context>, quota: Quota, header: &RequestHeader) -> Duration {
    charge(context, quota, header, 0).await
}

/// As an answer tells it.
pub fn throttle_ms(throttle: Duration) -> i32 {
    // Rounded up: a client that waits so long is not held back again.
    throttle.as_micros().div_ceil(1000) as i32
}
