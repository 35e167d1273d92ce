//! Iteration helpers that yield to other tasks periodically, for lists whose length a client controls.

use reactor::YieldBudget;

use crate::limits;

/// Collects an iterator into a `Vec`, yielding periodically.
pub async fn collect<T>(items: impl Iterator<Item = T>) -> Vec<T> {
    let mut collected = Vec::with_capacity(items.size_hint().0);
    for_each(items, |item| collected.push(item)).await;
    collected
}

/// Calls `f` on each item, yielding periodically. Pass `drop` to free a long list incrementally.
pub async fn for_each<T>(items: impl IntoIterator<Item = T>, mut f: impl FnMut(T)) {
    let mut yield_budget = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
    for item in items {
        f(item);
        yield_budget.step().await;
    }
}
