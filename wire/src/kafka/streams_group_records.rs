//! The `__consumer_offsets` records of streams groups (KIP-1071).
//!
//! Keys and values are encoded like those in [`consumer_group_records`](super::consumer_group_records).

use bytes::Bytes;

use super::message::{Field, WireFormat};
use super::reader::{DecodeError, Reader};
use super::streams_group_heartbeat::{Endpoint, KeyValue};
use super::types::Str;
use super::writer::Writer;

messages! {
    flexible 0+;

    /// The group's metadata (Kafka's `StreamsGroupMetadataValue`).
    struct StreamsGroupValue {
        epoch: i32 [0+],
        /// A hash of the metadata of the topology's topics.
        metadata_hash: i64 [0+],
        /// The epoch of the topology if its topics exist and are correctly partitioned, otherwise -1.
        validated_topology_epoch: i32 [0+ tag 0] = -1,
        /// The group configs that affect the assignment, as of this epoch.
        last_assignment_configs: Option<Vec<KeyValue>> [0+ tag 1],
    }

    /// A member's metadata (Kafka's `StreamsGroupMemberMetadataValue`).
    struct StreamsMemberValue {
        instance_id: Option<Str> [0+],
        rack_id: Option<Str> [0+],
        client_id: Str [0+],
        client_host: Str [0+],
        rebalance_timeout_ms: i32 [0+] = -1,
        topology_epoch: i32 [0+],
        process_id: Str [0+],
        user_endpoint: Option<Endpoint> [0+],
        client_tags: Vec<KeyValue> [0+],
    }

    /// A member's current assignment (Kafka's `StreamsGroupCurrentMemberAssignmentValue`).
    struct StreamsCurrentValue {
        epoch: i32 [0+],
        previous_epoch: i32 [0+],
        /// The member's state: 1 stable, 2 unrevoked tasks, 3 unreleased tasks.
        state: i8 [0+],
        active: Vec<OwnedTasks> [0+],
        standby: Vec<OwnedTasks> [0+],
        warmup: Vec<OwnedTasks> [0+],
        revoking_active: Vec<OwnedTasks> [0+],
        revoking_standby: Vec<OwnedTasks> [0+],
        revoking_warmup: Vec<OwnedTasks> [0+],
    }

    /// The tasks of one subtopology that a member owns.
    struct OwnedTasks {
        subtopology_id: Str [0+],
        partitions: Vec<i32> [0+],
        /// The epoch at which each task was assigned. Present only for active tasks.
        epochs: Option<Vec<i32>> [0+ tag 0],
    }
}

/// The part of a streams group's state that a record describes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StreamsRecordKey {
    /// A [`StreamsGroupValue`].
    Group,
    /// A [`Topology`](super::streams_group_heartbeat::Topology).
    Topology,
    /// The [`StreamsMemberValue`] of this member.
    Member(Str),
    /// A [`TargetEpochValue`](super::consumer_group_records::TargetEpochValue).
    TargetEpoch,
    /// The target [`TaskAssignment`](super::streams_group_describe::TaskAssignment) of this member.
    Target(Str),
    /// The [`StreamsCurrentValue`] of this member.
    Current(Str),
}

const KEY_FORM: WireFormat = WireFormat { version: 0, flexible: false };

impl StreamsRecordKey {
    /// Decodes a record key into the group ID and the rest. Returns `None` for other record types.
    pub fn decode(key: Bytes) -> Result<Option<(Str, Self)>, DecodeError> {
        let mut r = Reader::new(key);
        let kind = r.i16()?;
        let mut text = || Str::read(&mut r, KEY_FORM).map(|text| text.detached());
        Ok(Some(match kind {
            17 => (text()?, Self::Group),
            19 => (text()?, Self::Member(text()?)),
            20 => (text()?, Self::TargetEpoch),
            21 => (text()?, Self::Target(text()?)),
            22 => (text()?, Self::Current(text()?)),
            23 => (text()?, Self::Topology),
            _ => return Ok(None),
        }))
    }

    /// Encodes the record key for `group`.
    pub fn encode(&self, group: &Str) -> Bytes {
        let (mut w, (kind, member_id)) = (Writer::new(), self.parts());
        w.put_i16(kind);
        for text in [group].into_iter().chain(member_id) {
            text.write(&mut w, KEY_FORM);
        }
        w.finish().into_contiguous()
    }

    /// Returns the record type, and the member ID that follows the group ID.
    pub fn parts(&self) -> (i16, Option<&Str>) {
        match self {
            Self::Group => (17, None),
            Self::Member(id) => (19, Some(id)),
            Self::TargetEpoch => (20, None),
            Self::Target(id) => (21, Some(id)),
            Self::Current(id) => (22, Some(id)),
            Self::Topology => (23, None),
        }
    }
}
