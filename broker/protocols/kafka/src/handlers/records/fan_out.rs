//! Runs one call per partition or group for requests that name many of them.
//!
//! A call takes kilobytes of memory, whereas its entry in the request takes about a dozen bytes. One call at
//! a time fits in the per-connection allowance. More run concurrently if the `parked` pool has
//! spare memory for them, but a request never waits for that memory.

use broker_server::join::join_all;
use reactor::resource::Reservation;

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
    // Each call's future exists here and again as a task on the owning shard.
    let (concurrency, _reservation) = reserve_calls(context, request, items.len(), 2 * size_of::<Fut>());
    let mut results = Vec::with_capacity(items.len());
    let mut items = items.into_iter();
    while items.len() > 0 {
        results.extend(join_all(items.by_ref().take(concurrency).map(&call)).await);
        reactor::yield_if_needed().await;
    }
    results
}

/// Returns how many of `call_count` calls may run concurrently, and the memory for them.
fn reserve_calls(
    context: &Context,
    request: &IncomingRequest,
    call_count: usize,
    call_bytes: usize,
) -> (usize, Option<Reservation>) {
    let mut concurrency = call_count.min(limits::FAN_OUT);
    while concurrency > 1 {
        let bytes = (concurrency - 1) * call_bytes;
        // Concurrency is optional, so it must leave as much again for long polls.
        if let Some(mut reservation) =
            context.shard.memory.parked.try_reserve(request.client_key(context), 2 * bytes)
        {
            reservation.force_resize(bytes);
            return (concurrency, Some(reservation));
        }
        concurrency /= 2;
    }
    (1, None)
}
