//! The assignor of share groups.
//!
//! In a small group, every member gets every partition of its topics, so that any idle member can take any
//! record. In a larger group, each subscriber of a topic gets a window of consecutive partitions, and the
//! windows are spread evenly around the topic. They overlap, so that a slow or dead member holds up no partition
//! as long as its topic has another subscriber.
//!
//! The previous assignment is not an input. Moving a partition is cheap, because the delivery state stays on
//! the partition's leader.

use wire::kafka::Uuid;
use wire::kafka::message::Pacer;

use crate::group::assignor::{AssignmentSpec, consume_budget};
use crate::group::consumer::member::TopicIdPartition;
use crate::limits;

/// The name of the assignor in `ShareGroupDescribe`. Kafka's assignor has the same name.
pub(in crate::group::consumer) const NAME: &str = "simple";

/// Returns how many partitions of a topic each of its `subscribers` gets. `group_partitions` is the number of
/// partitions in all topics of the group.
pub(in crate::group::consumer) fn window_len(
    partitions: usize,
    subscribers: usize,
    group_partitions: usize,
) -> usize {
    let members_per_partition = (limits::SHARED_PARTITIONS_TARGET / group_partitions.max(1)).max(2);
    (members_per_partition * partitions).div_ceil(subscribers).min(partitions)
}

/// Returns the sorted partitions of each member. `topic_ids` is sorted and corresponds to the topics of `spec`.
pub(in crate::group::consumer) async fn assign(
    spec: &AssignmentSpec,
    topic_ids: &[Uuid],
    budget: &mut impl Pacer,
) -> Vec<Vec<TopicIdPartition>> {
    let group_partitions = spec.topics.iter().map(|topic| topic.owners.len()).sum();
    let mut targets = vec![Vec::new(); spec.class_of.len()];
    for (id, topic) in topic_ids.iter().zip(&spec.topics) {
        let members = || topic.classes.iter().flat_map(|class| &spec.classes[*class]);
        let (partitions, subscribers) = (topic.owners.len(), members().count());
        let len = window_len(partitions, subscribers, group_partitions);
        for (rank, member) in members().enumerate() {
            consume_budget(budget, 1 + len).await;
            let start = rank * partitions / subscribers;
            let wrapped = 0..(start + len).saturating_sub(partitions);
            let window = wrapped.chain(start..(start + len).min(partitions));
            targets[*member as usize].extend(window.map(|index| (*id, index as i32)));
        }
    }
    targets
}
