//! Runs one call per partition or group for requests that name many of them.
//!
//! A call takes kilobytes of memory, whereas its entry in the request takes about a dozen bytes. One call at
//! a time fits in the per-connection allowance. A fixed number run concurrently if the `parked` pool has
//! spare memory for them, but a request never waits for that memory.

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
    let concurrency = items.len().min(limits::FAN_OUT);
    // Each call's future exists here and again as a task on the owning shard.
    let bytes = concurrency.saturating_sub(1) * 2 * size_of::<Fut>();
    let reservation = context.shard.memory.parked.try_reserve(request.client_key(context), bytes);
    let concurrency = if reservation.is_some() { concurrency } else { 1 };
    let mut results = Vec::with_capacity(items.len());
    let mut items = items.into_iter();
    while items.len() > 0 {
        results.extend(join_all(items.by_ref().take(concurrency).map(&call)).await);
        reactor::yield_if_needed().await;
    }
    results
}
