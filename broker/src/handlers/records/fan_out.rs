//! Requests that ask each of many partitions or groups by itself.
//!
//! A call takes kilobytes where its request names it in a dozen bytes. One at a time is within what a connection may cost; more are
//! made at once as far as there is memory to spare, and nobody waits for that.

use futures_util::future::join_all;

use crate::handlers::{Context, Incoming};
use crate::limits;
use crate::shard::budgets::memory::Held;

/// Asks about all of these, many at once, and rests in between. The answers are in their order.
pub async fn each<T, Asked: Future>(
    context: &Context,
    request: &Incoming,
    all: Vec<T>,
    ask: impl Fn(T) -> Asked,
) -> Vec<Asked::Output> {
    let mut answers = Vec::with_capacity(all.len());
    let mut all = all.into_iter();
    while all.len() > 0 {
        // Here, and once more as a task of the owner.
        let (count, _held) = room(context, request, all.len(), 2 * size_of::<Asked>());
        answers.extend(join_all(all.by_ref().take(count).map(&ask)).await);
        reactor::give_way().await;
    }
    answers
}

/// How many of the calls that are left are made now, and their charge.
fn room(context: &Context, request: &Incoming, left: usize, call_bytes: usize) -> (usize, Option<Held>) {
    let mut count = left.min(limits::PARTITIONS_ASKED_AT_ONCE);
    while count > 1 {
        if let Some(held) =
            context.shard.memory.parked.hold_spare(request.origin(context), count * call_bytes)
        {
            return (count, Some(held));
        }
        count /= 2;
    }
    (1, None)
}
