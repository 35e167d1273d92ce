//! The in-memory form of a consumer group's log records.
//!
//! Each record holds the complete value of its subject, so the last record for a subject wins and a replay
//! may start anywhere before a snapshot.

use std::sync::Arc;

use bytes::Bytes;
use wire::kafka::consumer_group_records::{
    ClassicMember, ClassicProtocol, CurrentValue, GroupRecordKey, GroupValue, MemberProtocol, MemberValue,
    QueuesValue, RegexValue, TargetEpochValue, TargetValue, TopicPartitions,
};
use wire::kafka::consumer_offsets::{decode_value, encode_value};
use wire::kafka::streams_group_heartbeat::Topology;
use wire::kafka::{DecodeError, Str};

use super::member::{
    CurrentAssignment, MemberInfo, OwnedPartition, ReconcileState, TopicIdPartition, by_topic, sorted,
};
use super::regex_resolution::ResolvedRegex;
use super::streams;
use crate::group::assignor::Assignor;
use crate::group::classic::TopicSet;
use crate::limits;

/// Estimated memory of one entry, including its tree nodes and a third of a member's timers.
pub(super) const ENTRY_BYTES: usize = 768;
/// Estimated memory, in the group's counters, of a topic that a member subscribes to by name.
const SUBSCRIBED_TOPIC_BYTES: usize = 24;
/// Estimated memory, in the group's counters, of a topic in which a member owns partitions.
const OWNED_TOPIC_BYTES: usize = 128;
/// Estimated memory of one protocol of a classic member, excluding its name and metadata.
const PROTOCOL_BYTES: usize = 256;
/// Estimated memory of one partition in a target assignment.
pub(super) const TARGET_PARTITION_BYTES: usize = 48;
/// Upper bound on the encoded size of a record, excluding strings and lists.
const FIELDS_BYTES: usize = 80;
/// Upper bound on the encoded size of a list element, excluding its own strings and lists.
const ELEMENT_BYTES: usize = 32;

/// One record of a consumer group, without the group ID.
#[derive(Clone, Debug, PartialEq)]
pub struct Entry(pub(super) EntryKind);

/// The subject and value of an entry. A value of `None` is a tombstone.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum EntryKind {
    Group(Option<GroupValue>),
    Topology(Option<Arc<Topology>>),
    Member(Str, Option<Arc<MemberInfo>>),
    TargetEpoch(Option<TargetEpochValue>),
    Target(Str, Option<Arc<[TopicIdPartition]>>),
    Current(Str, Option<Arc<CurrentAssignment>>),
    Regex(Str, Option<Arc<ResolvedRegex>>),
    Queues(Str, Option<Arc<QueuesValue>>),
}

impl Entry {
    /// Returns the subject, which identifies the entry within its group.
    pub fn subject(&self) -> GroupRecordKey {
        match &self.0 {
            EntryKind::Group(_) => GroupRecordKey::Group,
            EntryKind::Topology(_) => GroupRecordKey::Topology,
            EntryKind::Member(id, _) => GroupRecordKey::Member(id.clone()),
            EntryKind::TargetEpoch(_) => GroupRecordKey::TargetEpoch,
            EntryKind::Target(id, _) => GroupRecordKey::Target(id.clone()),
            EntryKind::Current(id, _) => GroupRecordKey::Current(id.clone()),
            EntryKind::Regex(regex, _) => GroupRecordKey::Regex(regex.clone()),
            EntryKind::Queues(topic, _) => GroupRecordKey::Queues(topic.clone()),
        }
    }

    /// Returns the tombstone that deletes this entry.
    #[must_use]
    pub fn tombstone(&self) -> Self {
        Self::tombstone_for(self.subject())
    }

    fn tombstone_for(subject: GroupRecordKey) -> Self {
        Self(match subject {
            GroupRecordKey::Group => EntryKind::Group(None),
            GroupRecordKey::Topology => EntryKind::Topology(None),
            GroupRecordKey::Member(id) => EntryKind::Member(id, None),
            GroupRecordKey::TargetEpoch => EntryKind::TargetEpoch(None),
            GroupRecordKey::Target(id) => EntryKind::Target(id, None),
            GroupRecordKey::Current(id) => EntryKind::Current(id, None),
            GroupRecordKey::Regex(regex) => EntryKind::Regex(regex, None),
            GroupRecordKey::Queues(topic) => EntryKind::Queues(topic, None),
        })
    }

    /// Returns whether this entry is a tombstone.
    pub fn is_tombstone(&self) -> bool {
        *self == self.tombstone()
    }

    /// Returns an upper bound on the encoded size in bytes, excluding the group ID.
    pub fn log_bytes(&self) -> usize {
        let lists = match &self.0 {
            EntryKind::Member(_, Some(info)) => info.protocols().len() * ELEMENT_BYTES,
            EntryKind::Target(_, Some(partitions)) => {
                partitions.len() * 4 + partitions.chunk_by(|a, b| a.0 == b.0).count() * ELEMENT_BYTES
            }
            EntryKind::Current(_, Some(current)) => owned_bytes(current, 8, ELEMENT_BYTES),
            _ => 0,
        };
        FIELDS_BYTES + self.string_bytes() + lists
    }

    /// Returns the memory charged for this entry, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        let lists = match &self.0 {
            EntryKind::Member(_, Some(info)) => {
                info.topics.count() * SUBSCRIBED_TOPIC_BYTES + info.protocols().len() * PROTOCOL_BYTES
            }
            // The group also caches the partition counts and the missing topics.
            EntryKind::Topology(Some(topology)) => streams::topology_bytes(topology),
            _ => self.partition_bytes(),
        };
        ENTRY_BYTES + self.string_bytes() + lists
    }

    /// Returns the part of [`Self::memory_bytes`] that is due to partitions.
    pub(super) fn partition_bytes(&self) -> usize {
        match &self.0 {
            EntryKind::Target(_, Some(partitions)) => partitions.len() * TARGET_PARTITION_BYTES,
            EntryKind::Current(_, Some(current)) => {
                owned_bytes(current, size_of::<OwnedPartition>(), OWNED_TOPIC_BYTES)
            }
            _ => 0,
        }
    }

    /// Returns the memory that a member entry sets aside for the member's target and current assignment
    /// entries.
    ///
    /// For those two entries the value is negative, because they use up what was set aside.
    pub(super) fn prepaid_bytes(&self) -> isize {
        match &self.0 {
            EntryKind::Member(id, Some(_)) => 2 * (ENTRY_BYTES + id.len()).cast_signed(),
            EntryKind::Target(id, Some(_)) | EntryKind::Current(id, Some(_)) => {
                -(ENTRY_BYTES + id.len()).cast_signed()
            }
            _ => 0,
        }
    }

    fn string_bytes(&self) -> usize {
        let value_bytes = match &self.0 {
            EntryKind::Member(_, Some(info)) => {
                let strings = [&info.instance_id, &info.rack_id, &info.regex].into_iter().flatten();
                let strings = strings.chain([&info.client_id, &info.client_host]).map(|string| string.len());
                let protocol_sizes =
                    info.protocols().iter().map(|protocol| protocol.name.len() + protocol.metadata.len());
                strings.chain(protocol_sizes).sum::<usize>()
                    + info.topics.bytes()
                    + info.streams.as_deref().map_or(0, streams::member_bytes)
            }
            EntryKind::Topology(Some(topology)) => streams::topology_bytes(topology),
            EntryKind::Regex(_, Some(resolved)) => resolved.topics.bytes(),
            EntryKind::Queues(_, Some(queues)) => queues.states.len(),
            _ => 0,
        };
        value_bytes + self.subject().parts().1.map_or(0, |name| name.len())
    }

    /// Encodes the record value as Kafka 4.3.1 does. Returns `None` for a tombstone.
    pub fn encode(&self) -> Option<Bytes> {
        Some(match &self.0 {
            EntryKind::Group(value) => encode_value(value.as_ref()?, 0),
            EntryKind::Topology(topology) => encode_value(&**topology.as_ref()?, 0),
            EntryKind::Member(_, info) => encode_value(&member_value(info.as_ref()?), 0),
            EntryKind::TargetEpoch(value) => encode_value(value.as_ref()?, 0),
            EntryKind::Target(_, target) => {
                let topic = |(topic_id, partitions)| TopicPartitions { topic_id, partitions, epochs: None };
                encode_value(
                    &TargetValue { topics: by_topic(target.as_ref()?.iter().copied()).map(topic).collect() },
                    0,
                )
            }
            EntryKind::Current(_, current) => encode_value(&current_value(current.as_ref()?), 0),
            EntryKind::Queues(_, queues) => encode_value(&**queues.as_ref()?, 0),
            EntryKind::Regex(_, resolved) => {
                let ResolvedRegex { topics, version, timestamp } = &**resolved.as_ref()?;
                encode_value(
                    &RegexValue { topics: topics.to_list(), version: *version, timestamp: *timestamp },
                    0,
                )
            }
        })
    }

    /// Decodes a record value. The result does not borrow from the input buffer.
    pub fn decode(subject: GroupRecordKey, value: Option<Bytes>) -> Result<Self, DecodeError> {
        let Some(value) = value else { return Ok(Self::tombstone_for(subject)) };
        Ok(Self(match subject {
            GroupRecordKey::Group => EntryKind::Group(Some(decode_value(value)?)),
            GroupRecordKey::Topology => {
                EntryKind::Topology(Some(Arc::new(decode_value(Bytes::copy_from_slice(&value))?)))
            }
            GroupRecordKey::Member(id) => {
                EntryKind::Member(id, Some(Arc::new(decode_member_info(&decode_value(value)?))))
            }
            GroupRecordKey::TargetEpoch => EntryKind::TargetEpoch(Some(decode_value(value)?)),
            GroupRecordKey::Target(id) => {
                let partitions = flatten_owned(&decode_value::<TargetValue>(value)?.topics, 0);
                EntryKind::Target(id, Some(sorted(partitions.into_iter().map(|owned| owned.0)).into()))
            }
            GroupRecordKey::Current(id) => {
                EntryKind::Current(id, Some(Arc::new(decode_current_assignment(&decode_value(value)?))))
            }
            GroupRecordKey::Queues(topic) => EntryKind::Queues(topic, Some(Arc::new(decode_value(value)?))),
            GroupRecordKey::Regex(regex) => {
                let RegexValue { topics, version, timestamp } = decode_value(value)?;
                EntryKind::Regex(
                    regex,
                    Some(Arc::new(ResolvedRegex {
                        topics: TopicSet::from_names(&topics),
                        version,
                        timestamp,
                    })),
                )
            }
        }))
    }
}

/// Returns an upper bound on the memory needed for `members` members to own `partitions` partitions of one
/// topic.
pub(super) fn max_owned_bytes(partitions: usize, members: usize) -> usize {
    partitions * size_of::<OwnedPartition>() + partitions.min(members) * OWNED_TOPIC_BYTES
}

fn owned_bytes(current: &CurrentAssignment, per_partition: usize, per_topic: usize) -> usize {
    let list_bytes = |partitions: &[OwnedPartition]| {
        partitions.len() * per_partition + partitions.chunk_by(|a, b| a.0.0 == b.0.0).count() * per_topic
    };
    list_bytes(&current.assigned) + list_bytes(&current.revoking)
}

fn member_value(info: &MemberInfo) -> MemberValue {
    MemberValue {
        instance_id: info.instance_id.clone(),
        rack_id: info.rack_id.clone(),
        client_id: info.client_id.clone(),
        client_host: info.client_host.clone(),
        subscribed_topic_names: info.topics.to_list(),
        subscribed_topic_regex: Some(info.regex.clone().unwrap_or_default()),
        rebalance_timeout_ms: info.rebalance_timeout_ms,
        streams: info.streams.as_deref().cloned(),
        server_assignor: info.assignor.map(|assignor| Str::from_static(assignor.name())),
        protocol: info.classic.clone().map_or(MemberProtocol::Consumer, MemberProtocol::Classic),
    }
}

fn decode_member_info(value: &MemberValue) -> MemberInfo {
    let classic = |member: &ClassicMember| {
        classic_member(
            member.session_timeout_ms,
            member.protocols.iter().map(|protocol| (&protocol.name, &protocol.metadata)),
        )
    };
    MemberInfo {
        instance_id: value.instance_id.as_ref().map(Str::detached),
        rack_id: value.rack_id.as_ref().map(Str::detached),
        client_id: value.client_id.detached(),
        client_host: value.client_host.detached(),
        topics: Arc::new(TopicSet::from_names(&value.subscribed_topic_names)),
        regex: value.subscribed_topic_regex.as_ref().filter(|regex| !regex.is_empty()).map(Str::detached),
        rebalance_timeout_ms: value.rebalance_timeout_ms,
        assignor: value.server_assignor.as_deref().and_then(Assignor::from_name),
        streams: value.streams.as_ref().map(streams::detached).map(Arc::new),
        classic: if let MemberProtocol::Classic(member) = &value.protocol {
            Some(classic(member))
        } else {
            None
        },
    }
}

/// Copies a classic member's protocols into owned memory. If a name is repeated, only the first is kept.
pub(super) fn classic_member<'a>(
    session_timeout_ms: i32,
    supported: impl Iterator<Item = (&'a Str, &'a Bytes)>,
) -> ClassicMember {
    let mut protocols: Vec<ClassicProtocol> = Vec::new();
    for (name, metadata) in supported.take(limits::PROTOCOLS_PER_MEMBER_MAX) {
        if protocols.iter().all(|existing| existing.name != *name) {
            protocols
                .push(ClassicProtocol { name: name.detached(), metadata: Bytes::copy_from_slice(metadata) });
        }
    }
    ClassicMember { session_timeout_ms, protocols }
}

fn current_value(current: &CurrentAssignment) -> CurrentValue {
    let topic = |run: &[OwnedPartition]| TopicPartitions {
        topic_id: run[0].0.0,
        partitions: run.iter().map(|((_, index), _)| *index).collect(),
        epochs: Some(run.iter().map(|(_, since)| *since).collect()),
    };
    let topics =
        |partitions: &[OwnedPartition]| partitions.chunk_by(|a, b| a.0.0 == b.0.0).map(topic).collect();
    CurrentValue {
        epoch: current.epoch,
        previous_epoch: current.previous_epoch,
        state: current.progress as i8,
        assigned: topics(&current.assigned),
        revoking: topics(&current.revoking),
    }
}

fn decode_current_assignment(value: &CurrentValue) -> CurrentAssignment {
    let known = [ReconcileState::Stable, ReconcileState::Unreleased]
        .into_iter()
        .find(|state| *state as i8 == value.state);
    CurrentAssignment {
        epoch: value.epoch,
        previous_epoch: value.previous_epoch,
        progress: known.filter(|_| value.revoking.is_empty()).unwrap_or(ReconcileState::Unrevoked),
        assigned: flatten_owned(&value.assigned, value.epoch.max(0)),
        revoking: flatten_owned(&value.revoking, value.epoch.max(0)),
    }
}

/// Flattens `topics` into a sorted list without duplicates. `epoch` is the default assignment epoch.
fn flatten_owned(topics: &[TopicPartitions], epoch: i32) -> Vec<OwnedPartition> {
    let mut partitions = Vec::with_capacity(topics.iter().map(|topic| topic.partitions.len()).sum());
    for topic in topics {
        let epochs = topic.epochs.iter().flatten().copied().chain(std::iter::repeat(epoch));
        partitions.extend(topic.partitions.iter().map(|index| (topic.topic_id, *index)).zip(epochs));
    }
    partitions.sort_unstable();
    partitions.dedup_by_key(|owned| owned.0);
    partitions
}
