//! Runs one call per partition or group for requests that name many of them.
//!
//! A call takes kilobytes of memory, whereas its entry in the request takes about a dozen bytes. One call at
//! a time fits in the per-connection allowance. More run concurrently if spare memory is available, but a
//! request never waits for that memory.

use broker_shard::budgets::memory::MemoryCharge;
use futures_util::future::join_all;

use crate::handlers::{Context, IncomingRequest};
use crate::limits;

/// Runs `call` for all items with bounded concurrency, yielding between rounds. Returns the results in item
/// order.
pub async fn map<T, Fut: Future>(
    context: &Context,
    request: &IncomingRequest,
    items: Vec<T>,
    call: impl Fn(T) -> Fut,
) -> Vec<Fut::Output> {
    let mut results = Vec::with_capacity(items.len());
    let mut items = items.into_iter();
    while items.len() > 0 {
        // Each call's future exists here and again as a task on the owning shard.
        let (count, _charge) = reserve_round(context, request, items.len(), 2 * size_of::<Fut>());
        results.extend(join_all(items.by_ref().take(count).map(&call)).await);
        reactor::yield_if_needed().await;
    }
    results
}

/// Returns how many of the `remaining` calls to run concurrently, and the memory charge for them.
fn reserve_round(
    context: &Context,
    request: &IncomingRequest,
    remaining: usize,
    call_bytes: usize,
) -> (usize, Option<MemoryCharge>) {
    let mut count = remaining.min(limits::FAN_OUT_MAX);
    while count > 1 {
        if let Some(charge) =
            context.shard.memory.parked.try_charge_optional(request.client_key(context), count * call_bytes)
        {
            return (count, Some(charge));
        }
        count /= 2;
    }
    (1, None)
}
