//! The records of a consumer group as they are kept in memory. Each says all of its subject, so the last one counts, and a log may
//! begin anywhere before a snapshot.

use std::sync::Arc;

use bytes::Bytes;
use wire::kafka::consumer_group_records::{
    ClassicMember, ClassicProtocol, CurrentValue, ExpressionValue, GroupValue, MemberValue, Speaks, Subject,
    TargetEpochValue, TargetValue, TopicPartitions,
};
use wire::kafka::consumer_offsets::{decode_value, encode_value};
use wire::kafka::{DecodeError, Str};

use super::matching::Matched;
use super::member::{Current, Owned, Partition, Progress, Terms, by_topic, sorted};
use crate::coordinator::group::assignor::Assignor;
use crate::coordinator::group::classic::Topics;
use crate::coordinator::limits;

/// In memory: an entry with its places in trees, and a third of a member's timers.
pub(super) const ENTRY_BYTES: usize = 768;
/// A topic that a member names, or of which it has partitions, in the group's counts.
const NAMED_BYTES: usize = 24;
const OWNED_TOPIC_BYTES: usize = 128;
/// A protocol of a classic member, without what it says.
const PROTOCOL_BYTES: usize = 256;
/// A partition in a target.
pub(super) const TARGET_PARTITION_BYTES: usize = 48;
/// In the log, at most: a record without texts and lists, and an element of a list without its own.
const FIELDS_BYTES: usize = 80;
const ELEMENT_BYTES: usize = 32;

/// One record, without the id of its group.
#[derive(Clone, Debug, PartialEq)]
pub struct Entry(pub(super) Fact);

/// What an entry says. `None` deletes.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Fact {
    Group(Option<GroupValue>),
    Member(Str, Option<Arc<Terms>>),
    TargetEpoch(Option<TargetEpochValue>),
    Target(Str, Option<Arc<[Partition]>>),
    Current(Str, Option<Arc<Current>>),
    Expression(Str, Option<Arc<Matched>>),
}

impl Entry {
    /// What it is about.
    pub fn subject(&self) -> Subject {
        match &self.0 {
            Fact::Group(_) => Subject::Group,
            Fact::Member(id, _) => Subject::Member(id.clone()),
            Fact::TargetEpoch(_) => Subject::TargetEpoch,
            Fact::Target(id, _) => Subject::Target(id.clone()),
            Fact::Current(id, _) => Subject::Current(id.clone()),
            Fact::Expression(text, _) => Subject::Expression(text.clone()),
        }
    }

    /// What deletes it.
    #[must_use]
    pub fn tombstone(&self) -> Self {
        Self::deleting(self.subject())
    }

    fn deleting(subject: Subject) -> Self {
        Self(match subject {
            Subject::Group => Fact::Group(None),
            Subject::Member(id) => Fact::Member(id, None),
            Subject::TargetEpoch => Fact::TargetEpoch(None),
            Subject::Target(id) => Fact::Target(id, None),
            Subject::Current(id) => Fact::Current(id, None),
            Subject::Expression(text) => Fact::Expression(text, None),
        })
    }

    /// Whether it deletes.
    pub fn is_tombstone(&self) -> bool {
        *self == self.tombstone()
    }

    /// The most bytes that it takes in the log, the id of its group not counted.
    pub fn log_bytes(&self) -> usize {
        let lists = match &self.0 {
            Fact::Member(_, Some(terms)) => terms.protocols().len() * ELEMENT_BYTES,
            Fact::Target(_, Some(all)) => {
                all.len() * 4 + all.chunk_by(|a, b| a.0 == b.0).count() * ELEMENT_BYTES
            }
            Fact::Current(_, Some(current)) => owned_bytes(current, 8, ELEMENT_BYTES),
            _ => 0,
        };
        FIELDS_BYTES + self.text_bytes() + lists
    }

    /// What it is charged with.
    pub(super) fn memory_bytes(&self) -> usize {
        let lists = match &self.0 {
            Fact::Member(_, Some(terms)) => {
                terms.topics.count() * NAMED_BYTES + terms.protocols().len() * PROTOCOL_BYTES
            }
            _ => self.partition_bytes(),
        };
        ENTRY_BYTES + self.text_bytes() + lists
    }

    /// Of that, what is for partitions.
    pub(super) fn partition_bytes(&self) -> usize {
        match &self.0 {
            Fact::Target(_, Some(all)) => all.len() * TARGET_PARTITION_BYTES,
            Fact::Current(_, Some(current)) => owned_bytes(current, size_of::<Owned>(), OWNED_TOPIC_BYTES),
            _ => 0,
        }
    }

    /// The memory that a member is promised for its other two entries, which come later; below zero for these.
    pub(super) fn promised_bytes(&self) -> isize {
        match &self.0 {
            Fact::Member(id, Some(_)) => 2 * (ENTRY_BYTES + id.len()).cast_signed(),
            Fact::Target(id, Some(_)) | Fact::Current(id, Some(_)) => -(ENTRY_BYTES + id.len()).cast_signed(),
            _ => 0,
        }
    }

    fn text_bytes(&self) -> usize {
        let own = match &self.0 {
            Fact::Member(_, Some(terms)) => {
                let texts = [&terms.instance_id, &terms.rack_id, &terms.expression].into_iter().flatten();
                let texts = texts.chain([&terms.client_id, &terms.client_host]).map(|text| text.len());
                let said = terms.protocols().iter().map(|each| each.name.len() + each.metadata.len());
                texts.chain(said).sum::<usize>() + terms.topics.bytes()
            }
            Fact::Expression(_, Some(matched)) => matched.topics.bytes(),
            _ => 0,
        };
        own + self.subject().parts().1.map_or(0, |name| name.len())
    }

    /// The value of its record, as Kafka 4.3.1 writes it.
    pub fn encode(&self) -> Option<Bytes> {
        Some(match &self.0 {
            Fact::Group(value) => encode_value(value.as_ref()?, 0),
            Fact::Member(_, terms) => encode_value(&member_value(terms.as_ref()?), 0),
            Fact::TargetEpoch(value) => encode_value(value.as_ref()?, 0),
            Fact::Target(_, target) => {
                let topic = |(topic_id, partitions)| TopicPartitions { topic_id, partitions, epochs: None };
                encode_value(
                    &TargetValue { topics: by_topic(target.as_ref()?.iter().copied()).map(topic).collect() },
                    0,
                )
            }
            Fact::Current(_, current) => encode_value(&current_value(current.as_ref()?), 0),
            Fact::Expression(_, matched) => {
                let Matched { topics, version, timestamp } = &**matched.as_ref()?;
                encode_value(
                    &ExpressionValue { topics: topics.to_list(), version: *version, timestamp: *timestamp },
                    0,
                )
            }
        })
    }

    /// Reads the value of a record, and keeps no part of its buffer.
    pub fn decode(subject: Subject, value: Option<Bytes>) -> Result<Self, DecodeError> {
        let Some(value) = value else { return Ok(Self::deleting(subject)) };
        Ok(Self(match subject {
            Subject::Group => Fact::Group(Some(decode_value(value)?)),
            Subject::Member(id) => Fact::Member(id, Some(Arc::new(terms_of(&decode_value(value)?)))),
            Subject::TargetEpoch => Fact::TargetEpoch(Some(decode_value(value)?)),
            Subject::Target(id) => {
                let all = owned_of(&decode_value::<TargetValue>(value)?.topics, 0);
                Fact::Target(id, Some(sorted(all.into_iter().map(|owned| owned.0)).into()))
            }
            Subject::Current(id) => Fact::Current(id, Some(Arc::new(current_of(&decode_value(value)?)))),
            Subject::Expression(text) => {
                let ExpressionValue { topics, version, timestamp } = decode_value(value)?;
                Fact::Expression(
                    text,
                    Some(Arc::new(Matched { topics: Topics::named(&topics), version, timestamp })),
                )
            }
        }))
    }
}

/// The most that it takes when so many members have so many partitions of one topic.
pub(super) fn owning_bytes(partitions: usize, members: usize) -> usize {
    partitions * size_of::<Owned>() + partitions.min(members) * OWNED_TOPIC_BYTES
}

fn owned_bytes(current: &Current, of_partition: usize, of_topic: usize) -> usize {
    let of =
        |all: &[Owned]| all.len() * of_partition + all.chunk_by(|a, b| a.0.0 == b.0.0).count() * of_topic;
    of(&current.assigned) + of(&current.revoking)
}

fn member_value(terms: &Terms) -> MemberValue {
    MemberValue {
        instance_id: terms.instance_id.clone(),
        rack_id: terms.rack_id.clone(),
        client_id: terms.client_id.clone(),
        client_host: terms.client_host.clone(),
        subscribed_topic_names: terms.topics.to_list(),
        subscribed_topic_regex: Some(terms.expression.clone().unwrap_or_default()),
        rebalance_timeout_ms: terms.rebalance_timeout_ms,
        server_assignor: terms.assignor.map(|assignor| Str::from_static(assignor.name())),
        speaks: terms.classic.clone().map_or(Speaks::Consumer, Speaks::Classic),
    }
}

fn terms_of(value: &MemberValue) -> Terms {
    let classic = |said: &ClassicMember| {
        classic_member(
            said.session_timeout_ms,
            said.protocols.iter().map(|each| (&each.name, &each.metadata)),
        )
    };
    Terms {
        instance_id: value.instance_id.as_ref().map(Str::detached),
        rack_id: value.rack_id.as_ref().map(Str::detached),
        client_id: value.client_id.detached(),
        client_host: value.client_host.detached(),
        topics: Arc::new(Topics::named(&value.subscribed_topic_names)),
        expression: value.subscribed_topic_regex.as_ref().filter(|text| !text.is_empty()).map(Str::detached),
        rebalance_timeout_ms: value.rebalance_timeout_ms,
        assignor: value.server_assignor.as_deref().and_then(Assignor::named),
        classic: if let Speaks::Classic(said) = &value.speaks { Some(classic(said)) } else { None },
    }
}

/// In memory of its own; of a protocol that comes twice the first counts.
pub(super) fn classic_member<'a>(
    session_timeout_ms: i32,
    spoken: impl Iterator<Item = (&'a Str, &'a Bytes)>,
) -> ClassicMember {
    let mut protocols: Vec<ClassicProtocol> = Vec::new();
    for (name, metadata) in spoken.take(limits::PROTOCOLS_PER_MEMBER_MAX) {
        if protocols.iter().all(|before| before.name != *name) {
            protocols
                .push(ClassicProtocol { name: name.detached(), metadata: Bytes::copy_from_slice(metadata) });
        }
    }
    ClassicMember { session_timeout_ms, protocols }
}

fn current_value(current: &Current) -> CurrentValue {
    let topic = |run: &[Owned]| TopicPartitions {
        topic_id: run[0].0.0,
        partitions: run.iter().map(|((_, index), _)| *index).collect(),
        epochs: Some(run.iter().map(|(_, since)| *since).collect()),
    };
    let topics = |all: &[Owned]| all.chunk_by(|a, b| a.0.0 == b.0.0).map(topic).collect();
    CurrentValue {
        epoch: current.epoch,
        previous_epoch: current.previous_epoch,
        state: current.progress as i8,
        assigned: topics(&current.assigned),
        revoking: topics(&current.revoking),
    }
}

fn current_of(value: &CurrentValue) -> Current {
    let known = [Progress::Stable, Progress::Unreleased].into_iter().find(|each| *each as i8 == value.state);
    Current {
        epoch: value.epoch,
        previous_epoch: value.previous_epoch,
        progress: known.filter(|_| value.revoking.is_empty()).unwrap_or(Progress::Unrevoked),
        assigned: owned_of(&value.assigned, value.epoch.max(0)),
        revoking: owned_of(&value.revoking, value.epoch.max(0)),
    }
}

/// `epoch` is for partitions that have none.
fn owned_of(topics: &[TopicPartitions], epoch: i32) -> Vec<Owned> {
    let mut all = Vec::with_capacity(topics.iter().map(|topic| topic.partitions.len()).sum());
    for topic in topics {
        let epochs = topic.epochs.iter().flatten().copied().chain(std::iter::repeat(epoch));
        all.extend(topic.partitions.iter().map(|index| (topic.topic_id, *index)).zip(epochs));
    }
    all.sort_unstable();
    all.dedup_by_key(|owned| owned.0);
    all
}
