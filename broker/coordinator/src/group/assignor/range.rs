//! The `range` assignor.
//!
//! Each subscriber of a topic receives a contiguous range of its partitions, in member order. If the count
//! does not divide evenly, the first members receive one extra partition each.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use wire::kafka::message::Pacer;

use super::{AssignmentSpec, consume_budget};

pub(super) async fn assign(
    AssignmentSpec { classes, topics, .. }: &mut AssignmentSpec,
    budget: &mut impl Pacer,
) {
    for topic in topics {
        consume_budget(budget, topic.classes.len()).await;
        let subscribers: usize = topic.classes.iter().map(|class| classes[*class].len()).sum();
        let (quota, mut remainder) = (topic.owners.len() / subscribers, topic.owners.len() % subscribers);
        // Merge the classes lazily: each of thousands of small topics may have thousands of subscribers.
        let mut heap: BinaryHeap<_> =
            topic.classes.iter().map(|class| Reverse(&classes[*class][..])).collect();
        let mut unassigned = &mut topic.owners[..];
        while !unassigned.is_empty()
            && let Some(Reverse([member, others @ ..])) = heap.pop()
        {
            let (range, rest) = unassigned.split_at_mut(quota + remainder.min(1));
            range.fill(Some(*member));
            (unassigned, remainder) = (rest, remainder.saturating_sub(1));
            if !others.is_empty() {
                heap.push(Reverse(others));
            }
            consume_budget(budget, 1).await;
        }
    }
}
