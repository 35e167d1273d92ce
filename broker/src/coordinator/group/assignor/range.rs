//! `range`: the subscribers of a topic get runs of its partitions in their order, and the first ones what does not divide evenly.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use wire::kafka::message::Pace;

use super::{Division, work};

pub(super) async fn assign(Division { classes, topics, .. }: &mut Division, pace: &mut impl Pace) {
    for topic in topics {
        work(pace, topic.classes.len()).await;
        let subscribers: usize = topic.classes.iter().map(|class| classes[*class].len()).sum();
        let (each, mut odd) = (topic.owners.len() / subscribers, topic.owners.len() % subscribers);
        // Merged as far as needed: there may be thousands of subscribers to each of thousands of small topics.
        let mut next: BinaryHeap<_> =
            topic.classes.iter().map(|class| Reverse(&classes[*class][..])).collect();
        let mut left = &mut topic.owners[..];
        while !left.is_empty()
            && let Some(Reverse([member, behind @ ..])) = next.pop()
        {
            let (run, rest) = left.split_at_mut(each + odd.min(1));
            run.fill(Some(*member));
            (left, odd) = (rest, odd.saturating_sub(1));
            if !behind.is_empty() {
                next.push(Reverse(behind));
            }
            work(pace, 1).await;
        }
    }
}
