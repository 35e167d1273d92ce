//! The `uniform` assignor.
//!
//! Members keep their current partitions, and each unowned partition goes to its least loaded subscriber.
//! Partitions then move away from the most loaded members until no partition has a subscriber with at least
//! two fewer partitions than its owner.
//!
//! If all members have the same subscription, their counts differ by at most one, and no equally balanced
//! assignment moves fewer partitions.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};

use wire::kafka::message::Pacer;

use super::{AssignmentSpec, TopicSpec, consume_budget};
use crate::limits;

/// The number of partitions assigned to each member.
struct MemberLoads<'a> {
    class_of: &'a [usize],
    by_member: Vec<usize>,
    /// For each class, its members ordered by `(partition count, member index)`.
    by_class: Vec<BTreeSet<(usize, u32)>>,
}

/// The partitions of each member, as `(topic index, partition index)`.
type Assignments = Vec<Vec<(u32, u32)>>;

pub(super) async fn assign(
    AssignmentSpec { class_of, classes, topics }: &mut AssignmentSpec,
    budget: &mut impl Pacer,
) {
    let mut assignments: Assignments = vec![Vec::new(); class_of.len()];
    // Assign the topics with the fewest subscribers first, so that the others can fill the gaps.
    let mut order = BTreeSet::new();
    for (topic_index, topic) in (0..).zip(&*topics) {
        consume_budget(budget, topic.classes.len()).await;
        order.insert((topic.classes.iter().map(|class| classes[*class].len()).sum::<usize>(), topic_index));
        for (partition, owner) in (0..).zip(&topic.owners) {
            if let Some(owner) = owner {
                assignments[*owner as usize].push((topic_index, partition));
            }
            consume_budget(budget, 1).await;
        }
    }
    let mut loads = MemberLoads {
        class_of,
        by_member: vec![0; assignments.len()],
        by_class: vec![BTreeSet::new(); classes.len()],
    };
    for (member, list) in (0..).zip(&assignments) {
        loads.set(member, list.len());
        consume_budget(budget, 1).await;
    }
    for (_, topic_index) in order {
        let TopicSpec { classes, owners } = &mut topics[topic_index as usize];
        consume_budget(budget, classes.len()).await;
        let mut candidates: BinaryHeap<_> =
            classes.iter().filter_map(|class| loads.least_loaded(*class)).map(Reverse).collect();
        for (partition, owner) in (0..).zip(owners).filter(|(_, owner)| owner.is_none()) {
            let Some(Reverse((count, member))) = candidates.pop() else { break };
            *owner = Some(member);
            assignments[member as usize].push((topic_index, partition));
            loads.set(member, count + 1);
            candidates.extend(loads.least_loaded(class_of[member as usize]).map(Reverse));
            consume_budget(budget, 2).await;
        }
    }
    balance(topics, assignments, loads, budget).await;
}

/// Moves partitions to less loaded members until the assignment is balanced.
///
/// Each round considers every partition once, starting with each member's most recently assigned.
async fn balance(
    topics: &mut [TopicSpec],
    mut assignments: Assignments,
    mut loads: MemberLoads<'_>,
    budget: &mut impl Pacer,
) {
    let (mut lookups, mut has_moved) = (0, true);
    while std::mem::take(&mut has_moved) {
        lookups += assignments.len();
        consume_budget(budget, assignments.len()).await;
        let min_load = loads.by_member.iter().copied().min().unwrap_or(0);
        let mut donors: BinaryHeap<_> =
            (0..).zip(&assignments).map(|(member, list)| (list.len(), member, list.len())).collect();
        while let Some((_, donor, remaining)) = donors.pop() {
            consume_budget(budget, 1).await;
            let donor_load = loads.by_member[donor as usize];
            if remaining == 0 || donor_load <= min_load + 1 {
                continue;
            }
            let (topic_index, partition) = assignments[donor as usize][remaining - 1];
            let topic = &mut topics[topic_index as usize];
            lookups += topic.classes.len();
            if lookups > limits::BALANCE_LOOKUPS_MAX {
                return;
            }
            consume_budget(budget, topic.classes.len()).await;
            let least_loaded = topic.classes.iter().filter_map(|class| loads.least_loaded(*class)).min();
            if let Some((count, recipient)) = least_loaded.filter(|(count, _)| count + 1 < donor_load) {
                topic.owners[partition as usize] = Some(recipient);
                assignments[donor as usize].swap_remove(remaining - 1);
                assignments[recipient as usize].push((topic_index, partition));
                loads.set(donor, donor_load - 1);
                loads.set(recipient, count + 1);
                has_moved = true;
            }
            donors.push((loads.by_member[donor as usize], donor, remaining - 1));
        }
    }
}

impl MemberLoads<'_> {
    fn least_loaded(&self, class: usize) -> Option<(usize, u32)> {
        self.by_class[class].first().copied()
    }

    fn set(&mut self, member: u32, count: usize) {
        let previous = std::mem::replace(&mut self.by_member[member as usize], count);
        let class_loads = &mut self.by_class[self.class_of[member as usize]];
        class_loads.remove(&(previous, member));
        class_loads.insert((count, member));
    }
}
