//! The state of a consumer group, built from its entries. Only [`State::apply`] modifies it.
//!
//! Everything derived from members is a counter. The order of entries with different subjects is therefore
//! irrelevant, and even a corrupt log cannot break an invariant.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rpds::RedBlackTreeMap;
use wire::kafka::consumer_group_records::{GroupValue, QueuesValue, TargetEpochValue};
use wire::kafka::streams_group_heartbeat::Topology;
use wire::kafka::{ErrorCode, Str};

use super::entry::{Entry, EntryKind};
use super::group_type::GroupType;
use super::member::{CurrentAssignment, Member, MemberInfo, ReconcileState, TopicIdPartition};
use super::policy::ConsumerPolicy;
use super::regex_resolution::ResolvedRegex;
use super::streams;
use crate::group::assignor::Assignor;
use crate::group::subscribers::{TopicSelection, hash_name};

/// The epoch of a new group and of its empty target assignment. Members that join before the first assignment
/// need an epoch above 0.
pub(super) const FIRST_EPOCH: i32 = 1;
const NEW_GROUP: GroupValue = GroupValue { epoch: FIRST_EPOCH, metadata_hash: 0, group_type: 0 };
const NO_TARGET: TargetEpochValue = TargetEpochValue { epoch: FIRST_EPOCH, timestamp: 0 };
/// The number of adjacent partitions whose owner counts share one map entry.
const BLOCK_LEN: i32 = 16;

/// Members by ID. The map is persistent, so cloning it for a long-running job takes constant time.
pub(super) type Members = RedBlackTreeMap<Str, Member>;

/// The state of one consumer group.
#[derive(Debug, PartialEq)]
pub(super) struct State {
    pub(super) group: GroupValue,
    /// The topology, which only a streams group has.
    pub(super) topology: Option<Arc<Topology>>,
    /// The epoch of the target assignment. Its timestamp is when that was applied or the last member left.
    pub(super) target: TargetEpochValue,
    pub(super) members: Members,
    pub(super) resolved_regexes: BTreeMap<Str, Arc<ResolvedRegex>>,
    /// The queues of a share group, by topic name.
    pub(super) queues: BTreeMap<Str, Arc<QueuesValue>>,
    pub(super) counts: Counts,
}

/// Reference counts derived from the members. Entries with a count of zero are removed.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Counts {
    pub(super) regexes: BTreeMap<Str, i32>,
    pub(super) classic: i32,
    pub(super) protocols: BTreeMap<Str, i32>,
    /// The total number of partitions in all target assignments.
    pub(super) target_partitions: usize,
    /// The wrapping sum of each member's [`streams::endpoint_hash`].
    pub(super) endpoints: u64,
    /// `(instance ID, member ID)` for each static member.
    instances: BTreeSet<(Str, Str)>,
    /// Subscribers by hash of the topic name. A collision can only delay the expiration of offsets.
    topic_names: BTreeMap<u64, i32>,
    assignors: BTreeMap<Assignor, i32>,
    /// The number of stable members at each epoch.
    stable: BTreeMap<i32, i32>,
    /// Owner counts by block of partitions. A count exceeds one only if inherited from a classic group.
    owners: BTreeMap<TopicIdPartition, [i16; BLOCK_LEN as usize]>,
}

impl State {
    pub(super) fn new() -> Self {
        Self {
            group: NEW_GROUP,
            topology: None,
            target: NO_TARGET,
            members: Members::new(),
            resolved_regexes: BTreeMap::new(),
            queues: BTreeMap::new(),
            counts: Counts::default(),
        }
    }

    pub(super) fn apply(&mut self, entry: &Entry) {
        match entry.0.clone() {
            EntryKind::Group(value) => self.group = value.unwrap_or(NEW_GROUP),
            EntryKind::Topology(topology) => self.topology = topology,
            EntryKind::TargetEpoch(value) => self.target = value.unwrap_or(NO_TARGET),
            EntryKind::Regex(regex, Some(resolved)) => drop(self.resolved_regexes.insert(regex, resolved)),
            EntryKind::Regex(regex, None) => drop(self.resolved_regexes.remove(&regex)),
            EntryKind::Queues(topic, Some(queues)) => drop(self.queues.insert(topic, queues)),
            EntryKind::Queues(topic, None) => drop(self.queues.remove(&topic)),
            EntryKind::Member(id, info) => self.update_member(&id, |member, counts| {
                counts.add_info(&id, &member.info, -1);
                member.info = info.unwrap_or_default();
                counts.add_info(&id, &member.info, 1);
            }),
            EntryKind::Target(id, target) => self.update_member(&id, |member, counts| {
                counts.target_partitions -= member.target().len();
                member.target = target;
                counts.target_partitions += member.target().len();
            }),
            EntryKind::Current(id, current) => self.update_member(&id, |member, counts| {
                counts.add_current(&member.current, -1);
                member.current = current.unwrap_or_default();
                counts.add_current(&member.current, 1);
            }),
        }
    }

    fn update_member(&mut self, id: &Str, update: impl FnOnce(&mut Member, &mut Counts)) {
        let mut member = self.member(id);
        self.counts.endpoints = self.counts.endpoints.wrapping_sub(streams::endpoint_hash(&member));
        update(&mut member, &mut self.counts);
        self.counts.endpoints = self.counts.endpoints.wrapping_add(streams::endpoint_hash(&member));
        if member == Member::default() {
            self.members.remove_mut(id);
        } else {
            self.members.insert_mut(id.clone(), member);
        }
    }

    pub(super) fn group_type(&self) -> GroupType {
        GroupType::from_code(self.group.group_type)
    }

    /// Returns a copy of the member, or a default member if there is none with this ID.
    pub(super) fn member(&self, id: &str) -> Member {
        self.members.get(id).cloned().unwrap_or_default()
    }

    /// Returns the ID of the static member with this instance ID.
    pub(super) fn instance(&self, instance: &Str) -> Option<&Str> {
        let (found, id) = self.counts.instances.range((instance.clone(), Str::default())..).next()?;
        (found == instance).then_some(id)
    }

    /// Looks up a member and validates its instance ID. The returned ID does not borrow from the request
    /// frame.
    pub(super) fn validate_member(
        &self,
        id: &str,
        instance: Option<&Str>,
    ) -> Result<(Str, Member), ErrorCode> {
        if let Some(instance) = instance
            && self.instance(instance).ok_or(ErrorCode::UnknownMemberId)? != id
        {
            return Err(ErrorCode::FencedInstanceId);
        }
        let (id, member) = self.members.get_key_value(id).ok_or(ErrorCode::UnknownMemberId)?;
        Ok((id.clone(), member.clone()))
    }

    /// Returns the number of members that own `partition`.
    pub(super) fn owner_count(&self, partition: TopicIdPartition) -> i16 {
        let (block, at) = block_slot(partition);
        self.counts.owners.get(&block).map_or(0, |owners| owners[at])
    }

    /// Returns whether any member subscribes to `topic`.
    pub(super) fn is_subscribed_to(&self, topic: &str) -> bool {
        let topology = self.topology.as_ref().filter(|_| !self.members.is_empty());
        self.counts.topic_names.contains_key(&hash_name(topic))
            || topology.is_some_and(|topology| streams::consumer_of(topology, topic).is_some())
            || self.resolved_regexes.values().any(|resolved| resolved.topics.contains(topic))
    }

    /// Returns the selected topics to which any member subscribes. A topic can appear several times.
    pub(super) fn topics_among<'a>(&self, selection: &'a TopicSelection) -> Vec<&'a Str> {
        let by_name = self.counts.topic_names.keys().filter_map(|hash| selection.by_hash(*hash));
        let by_regex = self.resolved_regexes.values().flat_map(|resolved| selection.within(&resolved.topics));
        let in_topology = self.topology.iter().flat_map(|topology| streams::topic_names(topology));
        let inputs =
            in_topology.filter_map(|name| selection.by_name(name)).filter(|name| self.is_subscribed_to(name));
        by_name.chain(by_regex).chain(inputs).collect()
    }

    /// Returns whether the member with this info subscribes to `topic`, by name or by regex.
    pub(super) fn subscribes(&self, info: &MemberInfo, topic: &str) -> bool {
        let resolved = info.regex.as_ref().and_then(|regex| self.resolved_regexes.get(regex));
        info.topics.contains(topic) || resolved.is_some_and(|resolved| resolved.topics.contains(topic))
    }

    /// Returns whether the member has a regex that is not resolved yet.
    pub(super) fn has_unresolved_regex(&self, info: &MemberInfo) -> bool {
        info.regex.as_ref().is_some_and(|regex| !self.resolved_regexes.contains_key(regex))
    }

    /// Returns the assignor that the most members request. Ties go to the first one in the configuration.
    pub(super) fn assignor(&self, policy: &ConsumerPolicy) -> Assignor {
        let preferred =
            policy.assignors.iter().rev().max_by_key(|assignor| self.counts.assignors.get(assignor));
        preferred.copied().unwrap_or(Assignor::Uniform)
    }

    pub(super) fn is_assigning(&self) -> bool {
        self.group.epoch != self.target.epoch
    }

    /// Returns whether the group has members and all have reached their target assignment.
    pub(super) fn is_stable(&self) -> bool {
        !self.is_assigning()
            && self.counts.stable.get(&self.target.epoch) == Some(&(self.members.size() as i32))
    }
}

impl Counts {
    fn add_info(&mut self, id: &Str, info: &MemberInfo, delta: i32) {
        add(&mut self.regexes, info.regex.clone(), delta);
        add(&mut self.protocols, info.protocols().iter().map(|protocol| protocol.name.clone()), delta);
        add(&mut self.topic_names, info.topics.names().map(hash_name), delta);
        add(&mut self.assignors, info.assignor, delta);
        self.classic += delta * i32::from(info.classic.is_some());
        if let Some(instance) = info.instance_id.clone() {
            if delta > 0 {
                self.instances.insert((instance, id.clone()));
            } else {
                self.instances.remove(&(instance, id.clone()));
            }
        }
    }

    fn add_current(&mut self, current: &CurrentAssignment, delta: i16) {
        let is_stable = current.progress == ReconcileState::Stable && current.epoch >= FIRST_EPOCH;
        add(&mut self.stable, is_stable.then_some(current.epoch), delta.into());
        for owned in [&current.assigned, &current.revoking] {
            for run in owned.chunk_by(|a, b| block_slot(a.0).0 == block_slot(b.0).0) {
                let block = block_slot(run[0].0).0;
                let owners = self.owners.entry(block).or_default();
                for (partition, _) in run {
                    let count = &mut owners[block_slot(*partition).1];
                    *count = count.wrapping_add(delta);
                }
                if owners.iter().all(|count| *count == 0) {
                    self.owners.remove(&block);
                }
            }
        }
    }
}

/// Returns the next epoch. Group epochs are only compared for equality, so they may wrap around.
pub(super) fn next_epoch(epoch: i32) -> i32 {
    epoch.wrapping_add(1).max(FIRST_EPOCH)
}

fn add<K: Ord + Clone>(counts: &mut BTreeMap<K, i32>, keys: impl IntoIterator<Item = K>, delta: i32) {
    for key in keys {
        let count = counts.entry(key.clone()).or_default();
        *count += delta;
        if *count == 0 {
            counts.remove(&key);
        }
    }
}

/// Returns the key of the block that holds a partition's owner count, and the index within that block.
fn block_slot((topic, index): TopicIdPartition) -> (TopicIdPartition, usize) {
    ((topic, index.div_euclid(BLOCK_LEN)), index.rem_euclid(BLOCK_LEN) as usize)
}
