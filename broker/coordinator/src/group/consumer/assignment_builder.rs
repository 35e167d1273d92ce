//! Computes the target assignment of a consumer group from its members and topics.
//!
//! The computation works on a snapshot and yields regularly, so the group can keep changing in the meantime.

use std::collections::BTreeMap;
use std::sync::Arc;

use wire::kafka::message::Pacer;
use wire::kafka::{Str, Uuid};

use super::catalog::Catalog;
use super::entry::{TARGET_PARTITION_BYTES, max_owned_bytes};
use super::group_type::GroupType;
use super::member::{Member, MemberInfo, TopicIdPartition};
use super::regex_resolution::ResolvedRegex;
use super::share;
use super::state::Members;
use super::streams::TaskInputs;
use crate::group::assignor::{AssignmentSpec, Assignor, TopicSpec, consume_budget};
use crate::limits;

/// A snapshot of everything needed to compute a target assignment.
pub struct AssignmentBuilder {
    pub(super) group_type: GroupType,
    pub(super) epoch: i32,
    /// The topic metadata hash of the current target assignment, if that assignment is for this epoch.
    pub(super) hash: Option<i64>,
    pub(super) members: Members,
    pub(super) resolved: BTreeMap<Str, Arc<ResolvedRegex>>,
    pub(super) assignor: Assignor,
    pub(super) catalog: Arc<dyn Catalog>,
    pub(super) partitions_max: usize,
    /// The topology and settings of a streams group.
    pub(super) tasks: Option<TaskInputs>,
}

/// The result of running an [`AssignmentBuilder`].
pub struct AssignmentResult {
    /// The catalog version that was used.
    pub(super) version: u64,
    pub(super) outcome: Outcome,
}

pub(super) enum Outcome {
    /// Neither the members nor their topics have changed. The value is as in [`TargetAssignment::bytes`].
    Unchanged(usize),
    TooLarge,
    Changed(TargetAssignment),
}

pub(super) struct TargetAssignment {
    /// The group epoch when the computation started.
    pub(super) epoch: i32,
    pub(super) hash: i64,
    /// An upper bound on the memory that partitions take while the group converges to this assignment.
    pub(super) bytes: usize,
    /// The new targets of the members whose target changed.
    pub(super) changed: Vec<(Str, Arc<[TopicIdPartition]>)>,
}

/// The partition count and the subscribing classes of each topic.
type SubscribedTopics = BTreeMap<Uuid, (usize, Vec<usize>)>;

impl AssignmentBuilder {
    /// Computes the target assignment.
    pub async fn build(self, budget: &mut impl Pacer) -> AssignmentResult {
        AssignmentResult { version: self.catalog.version(), outcome: self.compute(budget).await }
    }

    async fn compute(&self, budget: &mut impl Pacer) -> Outcome {
        if let Some(tasks) = &self.tasks {
            return tasks.compute(self, budget).await;
        }
        // Order static members first, by instance ID, so that `range` gives them the same partitions after a
        // restart.
        let mut order = BTreeMap::new();
        for (id, member) in &self.members {
            consume_budget(budget, 2).await;
            order.insert((member.info.instance_id.is_none(), &member.info.instance_id, id), (id, member));
        }
        let members: Vec<_> = order.into_values().collect();
        let (mut spec, mut class_by_subscription, mut classes) =
            (AssignmentSpec::default(), BTreeMap::new(), Vec::new());
        for (member_index, (_, Member { info, .. })) in (0..).zip(&members) {
            consume_budget(budget, 1 + info.topics.count()).await;
            let class = *class_by_subscription.entry((&info.topics, &info.regex)).or_insert_with(|| {
                spec.classes.push(Vec::new());
                classes.push(&**info);
                classes.len() - 1
            });
            spec.class_of.push(class);
            spec.classes[class].push(member_index);
        }
        let Some(subscribed) = self.subscribed_topics(&classes, budget).await else {
            return Outcome::TooLarge;
        };
        let (mut hash, mut partitions, mut bytes) =
            (0, 0, unsubscribed_bytes(&members, &subscribed, budget).await);
        let group_partitions = subscribed.values().map(|(count, _)| count).sum();
        for (id, (count, classes)) in &subscribed {
            consume_budget(budget, classes.len()).await;
            let subscribers = classes.iter().map(|class| spec.classes[*class].len()).sum();
            let assigned = if self.group_type == GroupType::Share {
                subscribers * share::assignor::window_len(*count, subscribers, group_partitions)
            } else {
                *count
            };
            (hash, partitions) = (hash_topic(hash, id, *count), partitions + assigned);
            bytes += assigned * TARGET_PARTITION_BYTES + max_owned_bytes(assigned, subscribers);
        }
        if self.hash == Some(hash) {
            return Outcome::Unchanged(bytes);
        }
        if partitions > self.partitions_max {
            return Outcome::TooLarge;
        }
        let mut topic_ids = Vec::with_capacity(subscribed.len());
        for (id, (count, classes)) in subscribed {
            consume_budget(budget, count).await;
            topic_ids.push(id);
            spec.topics.push(TopicSpec { classes, owners: vec![None; count] });
        }
        let targets = if self.group_type == GroupType::Share {
            share::assignor::assign(&spec, &topic_ids, budget).await
        } else {
            seed_owners(&mut spec, &topic_ids, &members, budget).await;
            self.assignor.assign(&mut spec, budget).await;
            partitions_by_owner(spec, &topic_ids, budget).await
        };
        let changed = changed_targets(targets, &members, budget).await;
        Outcome::Changed(TargetAssignment { epoch: self.epoch, hash, bytes, changed })
    }

    async fn subscribed_topics(
        &self,
        classes: &[&MemberInfo],
        budget: &mut impl Pacer,
    ) -> Option<SubscribedTopics> {
        let (mut topics, mut remaining) = (SubscribedTopics::new(), limits::ASSIGNMENT_TOPIC_NAMES_MAX);
        for (class, info) in classes.iter().enumerate() {
            let resolved = info.regex.as_ref().and_then(|regex| self.resolved.get(regex));
            for name in
                info.topics.names().chain(resolved.into_iter().flat_map(|resolved| resolved.topics.names()))
            {
                consume_budget(budget, 4).await;
                remaining = remaining.checked_sub(1)?;
                let Some((id, count)) = self.catalog.find_topic(name) else { continue };
                // A view has no queues. A member can have subscribed to its name before it was created.
                if self.group_type == GroupType::Share && self.catalog.is_view(name) {
                    continue;
                }
                let (_, classes) = topics.entry(id).or_insert((count, Vec::new()));
                if classes.last() != Some(&class) {
                    classes.push(class);
                }
            }
        }
        Some(topics)
    }
}

/// Returns the memory for partitions of topics that no member subscribes to anymore.
///
/// Members may hold those indefinitely, and may still acquire them while this assignment is being computed.
async fn unsubscribed_bytes(
    members: &[(&Str, &Member)],
    subscribed: &SubscribedTopics,
    budget: &mut impl Pacer,
) -> usize {
    let (mut bytes, topic_bytes) =
        (0, |topic, count| if subscribed.contains_key(&topic) { 0 } else { max_owned_bytes(count, 1) });
    for (_, member) in members {
        let owned = [&member.current.assigned, &member.current.revoking];
        consume_budget(budget, 1 + member.target().len() + owned[0].len() + owned[1].len()).await;
        let owned_bytes = owned
            .iter()
            .flat_map(|list| list.chunk_by(|a, b| a.0.0 == b.0.0))
            .map(|run| topic_bytes(run[0].0.0, run.len()));
        let target_bytes =
            member.target().chunk_by(|a, b| a.0 == b.0).map(|run| topic_bytes(run[0].0, run.len()));
        bytes += owned_bytes.sum::<usize>().max(target_bytes.sum());
    }
    bytes
}

/// Seeds `spec` with the previous targets, ignoring partitions that no longer exist or are no longer
/// subscribed.
async fn seed_owners(
    spec: &mut AssignmentSpec,
    topic_ids: &[Uuid],
    members: &[(&Str, &Member)],
    budget: &mut impl Pacer,
) {
    for (member_index, (_, member)) in members.iter().enumerate() {
        for run in member.target().chunk_by(|a, b| a.0 == b.0) {
            consume_budget(budget, run.len()).await;
            let Ok(topic_index) = topic_ids.binary_search(&run[0].0) else { continue };
            let topic = &mut spec.topics[topic_index];
            if topic.classes.binary_search(&spec.class_of[member_index]).is_err() {
                continue;
            }
            for (_, index) in run {
                if let Some(owner) = topic.owners.get_mut(*index as usize) {
                    *owner = Some(member_index as u32);
                }
            }
        }
    }
}

async fn partitions_by_owner(
    spec: AssignmentSpec,
    topic_ids: &[Uuid],
    budget: &mut impl Pacer,
) -> Vec<Vec<TopicIdPartition>> {
    let mut targets = vec![Vec::new(); spec.class_of.len()];
    for (id, topic) in topic_ids.iter().zip(spec.topics) {
        for (index, owner) in (0..).zip(topic.owners) {
            consume_budget(budget, 1).await;
            let Some(owner) = owner else { unreachable!("the assignor left a partition unassigned") };
            targets[owner as usize].push((*id, index));
        }
    }
    targets
}

async fn changed_targets(
    targets: Vec<Vec<TopicIdPartition>>,
    members: &[(&Str, &Member)],
    budget: &mut impl Pacer,
) -> Vec<(Str, Arc<[TopicIdPartition]>)> {
    let mut changed = Vec::new();
    for ((id, member), target) in members.iter().zip(targets) {
        consume_budget(budget, 1 + target.len()).await;
        if member.target.as_deref() != Some(&target) {
            changed.push(((*id).clone(), target.into()));
        }
    }
    changed
}

/// Adds a topic to the FNV-1a metadata hash. The hash is persisted, so changing it bumps every group's epoch
/// once.
pub(super) fn hash_topic(hash: i64, topic: &Uuid, partitions: usize) -> i64 {
    let bytes = topic.0.into_iter().chain((partitions as u32).to_be_bytes());
    bytes.fold(hash, |hash, byte| (hash ^ i64::from(byte)).wrapping_mul(0x100_0000_01b3))
}
