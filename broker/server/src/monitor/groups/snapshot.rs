//! Collects the partitions of a group: all those of the topics in which it has a committed offset or an assignment.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use broker_config::group::{FUNCTION_GROUP_SUFFIX, POP_METADATA_PREFIX, REDRIVE_GROUP_SUFFIX};
use broker_coordinator::runtime::GroupRuntime;
use broker_coordinator::{
    BROADCAST_MEMBER, CommittedOffset, DepartureReason, MIRRORED_LEADER_EPOCH, Membership, PUSH_MEMBER,
};
use broker_metadata::image::{MetadataImage, Topic};
use broker_operations::groups::Lag;
use broker_shard::PartitionId;
use serde_json::Value;
use wire::kafka::{Str, Uuid};

use super::watch::{GroupSummary, GroupWatch, PartitionWatch};
use crate::context::Context;
use crate::limits::LAG_BATCH_PARTITIONS;
use crate::yielding;

/// The number of commits that show a standalone consumer. A reset looks like a single one.
const STANDALONE_COMMITS_MIN: u8 = 3;

/// A group during one measurement.
pub(super) struct Group {
    pub(super) id: Str,
    pub(super) membership: Membership,
    /// The partitions, by topic name and index.
    pub(super) partitions: BTreeMap<(Str, i32), Partition>,
    pub(super) last_commit_ms: Option<i64>,
    /// Whether consumers commit without being members, as they do after `assign()`.
    pub(super) is_standalone: bool,
    /// Whether no pass has visited the group's coordinator since it loaded its groups.
    pub(super) is_inherited: bool,
    pub(super) owner: OffsetOwner,
    pub(super) function: Option<Function>,
    pub(super) summary: GroupSummary,
}

/// The party that advances the offsets of a group.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OffsetOwner {
    Consumers,
    /// The queues of RocketMQ's POP consumers, which report their own stuck consumers.
    PopQueues,
    /// A link or `corelane redrive`. The offsets of broadcasting consumers do not advance either.
    Other,
}

/// The state that a function keeps in the metadata of its offsets.
#[derive(Default)]
pub(super) struct Function {
    pub(super) dead_letter_topic: Option<String>,
    pub(super) dead_letters: u64,
    /// The partition in which a runner has stopped at a record, and when.
    pub(super) failed_at: Option<((Str, i32), i64)>,
}

/// A partition of a [`Group`].
pub(super) struct Partition {
    pub(super) id: PartitionId,
    /// The committed offset and its time.
    pub(super) committed: Option<(i64, i64)>,
    /// The index of the member to which the partition is assigned.
    pub(super) member: Option<usize>,
    /// Whether a member should be reading the partition.
    pub(super) is_subscribed: bool,
    /// The offset at which a consumer has been seen to fetch. It is needed only without a committed offset.
    pub(super) fetched: Option<i64>,
    /// See [`Fetcher::received_from`](super::fetchers::Fetcher::received_from). It is set together with `fetched`.
    pub(super) received_from: Option<i64>,
    /// See [`PartitionWatch::is_start`].
    pub(super) is_start: bool,
    pub(super) previous: Option<PartitionWatch>,
    /// The measurement, unless a shard did not respond.
    pub(super) current: Option<PartitionWatch>,
}

impl Group {
    /// Returns `None` for a share group, and if the group or its coordinator is gone.
    pub(super) async fn load(context: &Context, runtime: &Rc<GroupRuntime>, id: Str) -> Option<Self> {
        let membership = runtime.with_coordinator(|groups, _| groups.membership(&id)).ok()??;
        let watch = context.monitor.groups.watches.borrow().get(&id).cloned().unwrap_or_default();
        let is_broadcast = membership.members.iter().any(|member| member.mode == BROADCAST_MEMBER);
        let is_unattended = is_broadcast || id.ends_with(REDRIVE_GROUP_SUFFIX);
        let mut group = Self {
            membership,
            partitions: BTreeMap::new(),
            last_commit_ms: None,
            is_standalone: false,
            is_inherited: runtime
                .serving_since()
                .is_ok_and(|since| since >= context.monitor.groups.started.get()),
            owner: if is_unattended { OffsetOwner::Other } else { OffsetOwner::Consumers },
            function: id.ends_with(FUNCTION_GROUP_SUFFIX).then(Function::default),
            summary: watch.summary.clone(),
            id,
        };
        let (image, mut last) = (context.shard.image(), None::<(Str, i32)>);
        loop {
            let page = runtime
                .with_coordinator(|groups, _| {
                    groups.committed_after(&group.id, last.as_ref(), LAG_BATCH_PARTITIONS)
                })
                .ok()?;
            last = page.last().filter(|_| page.len() == LAG_BATCH_PARTITIONS).map(|it| it.partition.clone());
            let mut topic = None::<&Arc<Topic>>;
            yielding::for_each(page, |offset| {
                let name = &offset.partition.0;
                topic = topic.filter(|topic| topic.name == *name).or_else(|| image.topic(name));
                group.add_committed(&image, &watch, topic.map(Arc::as_ref), offset);
            })
            .await;
            if last.is_none() {
                break;
            }
        }
        if !group.membership.members.is_empty() && group.owner == OffsetOwner::Consumers {
            group.add_assigned(&image, &watch).await;
        }
        group.add_remembered(&image, &watch).await;
        group.complete_topics(&image, &watch).await;
        let departed_ms = group.membership.departures.last().map_or(0, |departure| departure.at_ms);
        let recent_ms = departed_ms.max(reactor::wall_clock_ms() - context.attention_after_ms());
        let summary = &mut group.summary;
        let is_new =
            std::mem::replace(&mut summary.last_commit_ms, group.last_commit_ms) != group.last_commit_ms;
        let is_recent = group.last_commit_ms > Some(recent_ms);
        summary.commit_count = if is_recent { summary.commit_count.saturating_add(is_new.into()) } else { 0 };
        group.is_standalone = group.membership.members.is_empty()
            && !group.membership.is_rocketmq
            && group.summary.commit_count >= STANDALONE_COMMITS_MIN;
        Some(group)
    }

    /// Returns whether the members are RocketMQ push consumers, which read all queues and always commit.
    pub(super) fn is_push(&self) -> bool {
        self.membership.members.first().is_some_and(|member| member.mode == PUSH_MEMBER)
    }

    /// Returns whether the consumers are known to commit the records that they have processed.
    pub(super) fn commits(&self) -> bool {
        self.last_commit_ms.is_some() || self.function.is_some() || self.is_push()
    }

    /// Returns the measured lag of each partition or of each topic.
    pub(super) async fn lags(&self, by_partition: bool) -> Vec<Lag> {
        let mut lags = Vec::<Lag>::new();
        yielding::for_each(&self.partitions, |((topic, index), partition)| {
            let lag = Lag {
                topic: String::new(),
                partition: by_partition.then_some(*index),
                end: partition.current.filter(|_| by_partition).map(|it| it.end),
                messages: partition.current.map(|it| it.messages()),
                seconds: partition.current.map(|it| it.age_ms() / 1_000),
                committed_at_ms: partition.committed.map(|(_, at_ms)| at_ms),
            };
            match lags.last_mut().filter(|last| !by_partition && last.topic == topic.as_str()) {
                Some(last) => last.add(&lag),
                None => lags.push(Lag { topic: topic.to_string(), ..lag }),
            }
        })
        .await;
        lags
    }

    /// Returns the state for the next pass.
    pub(super) async fn into_watch(self) -> GroupWatch {
        let mut partitions = BTreeMap::new();
        yielding::for_each(self.partitions.into_values(), |it| {
            partitions.extend(it.current.or(it.previous).map(|watch| (it.id, watch)));
        })
        .await;
        GroupWatch { partitions, summary: self.summary }
    }

    fn add_committed(
        &mut self,
        image: &MetadataImage,
        watch: &GroupWatch,
        topic: Option<&Topic>,
        offset: CommittedOffset,
    ) {
        let CommittedOffset { partition: key, value, is_subscribed } = offset;
        // RocketMQ stores the lock of a queue with the offset -1 until the first commit.
        if value.offset < 0 {
            return;
        }
        if value.leader_epoch == MIRRORED_LEADER_EPOCH && self.membership.members.is_empty() {
            self.owner = OffsetOwner::Other;
        } else if value.metadata.starts_with(POP_METADATA_PREFIX) {
            self.owner = OffsetOwner::PopQueues;
        }
        if let Some(function) = &mut self.function {
            let state: Value = serde_json::from_str(&value.metadata).unwrap_or_default();
            let dead_letters = state["dead_letters"].as_u64().unwrap_or(0);
            function.dead_letters = function.dead_letters.saturating_add(dead_letters);
            if let Some(topic) = state["dead_letter_topic"].as_str() {
                function.dead_letter_topic = Some(topic.to_owned());
            }
            if state["error"].is_string() {
                function.failed_at = Some((key.clone(), value.commit_timestamp));
            }
        }
        self.last_commit_ms = self.last_commit_ms.max(Some(value.commit_timestamp));
        if let Some(partition) = topic.and_then(|topic| self.partition(image, watch, topic, key.1)) {
            partition.committed = Some((value.offset, value.commit_timestamp));
            partition.is_subscribed = is_subscribed;
        }
    }

    async fn add_assigned(&mut self, image: &MetadataImage, watch: &GroupWatch) {
        let (is_rocketmq, mut subscribed) = (self.membership.is_rocketmq, BTreeSet::new());
        for member in 0..self.membership.members.len() {
            for mut assigned in (self.membership.members[member].assignment)() {
                let Some(topic) = image.topic(&assigned.topic) else {
                    reactor::yield_if_needed().await;
                    continue;
                };
                // RocketMQ's consumers do not report how they have divided the queues.
                if is_rocketmq && subscribed.insert(assigned.topic.clone()) {
                    assigned.partitions = (0..partition_count(image, topic)).collect();
                }
                for index in assigned.partitions {
                    if let Some(partition) = self.partition(image, watch, topic, index) {
                        (partition.member, partition.is_subscribed) =
                            ((!is_rocketmq).then_some(member), true);
                    }
                    reactor::yield_if_needed().await;
                }
            }
            reactor::yield_if_needed().await;
        }
    }

    /// Adds the partitions of the previous pass if the last member has hung, because it may never have committed.
    async fn add_remembered(&mut self, image: &MetadataImage, watch: &GroupWatch) {
        let Membership { members, departures, .. } = &self.membership;
        let has_hung = members.is_empty()
            && departures.last().is_some_and(|it| it.reason == DepartureReason::PollTimeout);
        if !has_hung {
            return;
        }
        yielding::for_each(watch.partitions.keys(), |id| {
            if let Some(topic) = image.topic_by_id(&id.topic) {
                self.partition(image, watch, topic, id.index);
            }
        })
        .await;
    }

    /// Adds the other partitions of the group's topics, such as those that were empty or did not exist while it ran.
    async fn complete_topics(&mut self, image: &MetadataImage, watch: &GroupWatch) {
        // Each topic has the number of its partitions, and of those that are subscribed.
        let mut topics = Vec::<(Uuid, i32, i32)>::new();
        yielding::for_each(self.partitions.values(), |partition| {
            let id = partition.id.topic;
            let (_, count, subscribed) = topics.pop_if(|last| last.0 == id).unwrap_or((id, 0, 0));
            topics.push((id, count + 1, subscribed + i32::from(partition.is_subscribed)));
        })
        .await;
        for (id, count, subscribed) in topics {
            reactor::yield_if_needed().await;
            let Some(topic) = image.topic_by_id(&id) else { continue };
            let (total, is_subscribed) = (partition_count(image, topic), subscribed > 0);
            if count == total && (!is_subscribed || subscribed == total) {
                continue;
            }
            yielding::for_each(0..total, |index| {
                if let Some(partition) = self.partition(image, watch, topic, index) {
                    partition.is_subscribed = is_subscribed;
                }
            })
            .await;
        }
    }

    /// Returns the entry of a partition, unless that does not exist.
    fn partition(
        &mut self,
        image: &MetadataImage,
        watch: &GroupWatch,
        topic: &Topic,
        index: i32,
    ) -> Option<&mut Partition> {
        image.source_of(topic).partition(index)?;
        let id = PartitionId { topic: topic.id, index };
        Some(self.partitions.entry((topic.name.clone(), index)).or_insert_with(|| Partition {
            id,
            committed: None,
            member: None,
            is_subscribed: false,
            fetched: None,
            received_from: None,
            is_start: false,
            previous: watch.partitions.get(&id).copied(),
            current: None,
        }))
    }
}

fn partition_count(image: &MetadataImage, topic: &Topic) -> i32 {
    image.source_of(topic).partitions.len() as i32
}
