//! The `__consumer_offsets` records of groups that use the consumer protocol (KIP-848).
//!
//! A key consists of the record type, the group ID and, for some types, a member ID, a regex or a topic name.
//! All values have version 0 and are encoded like those in [`consumer_offsets`](super::consumer_offsets).
//!
//! Unlike in Kafka, share groups and streams groups use these records too. [`GroupValue::group_type`] tells
//! the groups apart.

use bytes::Bytes;

use super::message::{Field, WireFormat};
use super::reader::{DecodeError, Reader};
use super::streams_group_heartbeat::{Endpoint, KeyValue};
use super::types::{Str, Uuid};
use super::writer::Writer;

messages! {
    flexible 0+;

    /// The group's metadata (Kafka's `ConsumerGroupMetadataValue`).
    struct GroupValue {
        epoch: i32 [0+],
        /// A hash of the metadata of the subscribed topics.
        metadata_hash: i64 [0+ tag 0],
        /// Corelane extension: 0 for a consumer group, 1 for a share group, 2 for a streams group.
        group_type: i8 [0+ tag 10000],
    }

    /// A member's metadata and subscription (Kafka's `ConsumerGroupMemberMetadataValue`).
    struct MemberValue {
        instance_id: Option<Str> [0+],
        rack_id: Option<Str> [0+],
        client_id: Str [0+],
        client_host: Str [0+],
        subscribed_topic_names: Vec<Str> [0+],
        subscribed_topic_regex: Option<Str> [0+],
        rebalance_timeout_ms: i32 [0+] = -1,
        server_assignor: Option<Str> [0+],
        protocol: MemberProtocol [0+ tag 0],
        /// Corelane extension: present for a member of a streams group.
        streams: Option<StreamsMember> [0+ tag 10000],
    }

    /// The metadata that only members of streams groups have.
    struct StreamsMember {
        topology_epoch: i32 [0+],
        process_id: Str [0+],
        user_endpoint: Option<Endpoint> [0+],
        client_tags: Vec<KeyValue> [0+],
    }

    /// The metadata of a member that uses the classic protocol.
    struct ClassicMember {
        session_timeout_ms: i32 [0+],
        protocols: Vec<ClassicProtocol> [0+],
    }

    /// A protocol that a classic member supports, as in `JoinGroup`.
    struct ClassicProtocol {
        name: Str [0+],
        metadata: Bytes [0+],
    }

    /// The group epoch for which the target assignment was computed.
    struct TargetEpochValue {
        epoch: i32 [0+],
        timestamp: i64 [0+ tag 0],
    }

    /// A member's target assignment.
    struct TargetValue {
        topics: Vec<TopicPartitions> [0+],
    }

    /// A member's current assignment.
    struct CurrentValue {
        epoch: i32 [0+],
        previous_epoch: i32 [0+],
        /// The member's state: 0 stable, 1 unrevoked partitions, 2 unreleased partitions.
        state: i8 [0+],
        assigned: Vec<TopicPartitions> [0+],
        revoking: Vec<TopicPartitions> [0+],
    }

    /// The assigned partitions of one topic.
    struct TopicPartitions {
        topic_id: Uuid [0+],
        partitions: Vec<i32> [0+],
        /// The epoch at which each partition was assigned (KIP-1251). Absent in target assignments.
        epochs: Option<Vec<i32>> [0+ tag 0],
    }

    /// The topics that a subscription regex matches.
    struct RegexValue {
        topics: Vec<Str> [0+],
        /// The version of the metadata image that the regex was resolved against.
        version: i64 [0+],
        timestamp: i64 [0+],
    }

    /// Corelane extension: the queues that a share group has on one topic.
    struct QueuesValue {
        topic_id: Uuid [0+],
        /// The lifecycle state of the queue on each partition, by partition index.
        states: Vec<i8> [0+],
    }
}

/// A member's protocol, encoded as a nullable struct.
///
/// In a tagged field, Kafka encodes null as 0 rather than -1, and reads an omitted field as an empty struct.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum MemberProtocol {
    /// The field is omitted, as Kafka wrote it before such groups could have classic members.
    #[default]
    Unspecified,
    /// The consumer protocol, encoded as null.
    Consumer,
    /// The classic protocol.
    Classic(ClassicMember),
}

impl Field for MemberProtocol {
    fn min_len(_: WireFormat) -> usize {
        1
    }

    fn read(r: &mut Reader, form: WireFormat) -> Result<Self, DecodeError> {
        if r.i8()? > 0 { Field::read(r, form).map(Self::Classic) } else { Ok(Self::Consumer) }
    }

    fn write(&self, w: &mut Writer, form: WireFormat) {
        let Self::Classic(member) = self else { return w.put_i8(0) };
        w.put_i8(1);
        member.write(w, form);
    }
}

#[cfg(feature = "sample")]
impl super::sample::Sample for MemberProtocol {
    fn sample(rng: &mut super::sample::SampleRng, form: WireFormat) -> Self {
        Option::sample(rng, form).map_or(Self::Consumer, Self::Classic)
    }
}

/// The part of a group's state that a record describes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum GroupRecordKey {
    /// A [`GroupValue`].
    Group,
    /// The [`MemberValue`] of this member.
    Member(Str),
    /// A [`TargetEpochValue`].
    TargetEpoch,
    /// The [`TargetValue`] of this member.
    Target(Str),
    /// The [`CurrentValue`] of this member.
    Current(Str),
    /// The [`RegexValue`] of this subscription regex.
    Regex(Str),
    /// The [`QueuesValue`] of the topic with this name. Its record type is far from the types that Kafka assigns.
    Queues(Str),
    /// The [`Topology`](super::streams_group_heartbeat::Topology) of a streams group.
    Topology,
}

const KEY_FORM: WireFormat = WireFormat { version: 0, flexible: false };

impl GroupRecordKey {
    /// Decodes a record key into the group ID and the rest. Returns `None` for other record types.
    pub fn decode(key: Bytes) -> Result<Option<(Str, Self)>, DecodeError> {
        let mut r = Reader::new(key);
        let kind = r.i16()?;
        let mut text = || Str::read(&mut r, KEY_FORM).map(|text| text.detached());
        Ok(Some(match kind {
            3 => (text()?, Self::Group),
            5 => (text()?, Self::Member(text()?)),
            6 => (text()?, Self::TargetEpoch),
            7 => (text()?, Self::Target(text()?)),
            8 => (text()?, Self::Current(text()?)),
            16 => (text()?, Self::Regex(text()?)),
            23 => (text()?, Self::Topology),
            10000 => (text()?, Self::Queues(text()?)),
            _ => return Ok(None),
        }))
    }

    /// Encodes the record key for `group`.
    pub fn encode(&self, group: &Str) -> Bytes {
        let (mut w, (kind, name)) = (Writer::new(), self.parts());
        w.put_i16(kind);
        for text in [group].into_iter().chain(name) {
            text.write(&mut w, KEY_FORM);
        }
        w.finish().into_contiguous()
    }

    /// Returns the record type, and the member ID, regex or topic name that follows the group ID.
    pub fn parts(&self) -> (i16, Option<&Str>) {
        match self {
            Self::Group => (3, None),
            Self::Member(id) => (5, Some(id)),
            Self::TargetEpoch => (6, None),
            Self::Target(id) => (7, Some(id)),
            Self::Current(id) => (8, Some(id)),
            Self::Regex(text) => (16, Some(text)),
            Self::Topology => (23, None),
            Self::Queues(topic) => (10000, Some(topic)),
        }
    }
}
