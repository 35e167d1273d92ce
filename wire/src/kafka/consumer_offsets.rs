//! The `__consumer_offsets` records for committed offsets and classic groups.
//!
//! A key starts with an int16 record type: 0 or 1 for a committed offset, and 2 for group metadata. Kafka 4
//! adds types for the newer group protocols. A value starts with an int16 version, and a null value is a
//! tombstone.

use bytes::Bytes;

use super::message::{Message, Pacer};
use super::reader::{DecodeError, Reader};
use super::types::{Str, Uuid};
use super::writer::{Encoded, Writer};

messages! {
    flexible never;

    /// The key of a group's committed offset for one partition.
    struct OffsetCommitKey {
        group: Str [0+],
        topic: Str [0+],
        partition: i32 [0+],
    }

    /// The key of a classic group's metadata.
    struct GroupMetadataKey {
        group: Str [0+],
    }
}

messages! {
    flexible 4+;

    /// A committed offset.
    struct OffsetCommitValue {
        offset: i64 [0+],
        leader_epoch: i32 [3+ ignorable] = -1,
        metadata: Str [0+],
        commit_timestamp: i64 [0+],
        /// The expiration time, or -1 to use the broker's offset retention.
        expire_timestamp: i64 [1-1 ignorable] = -1,
        topic_id: Uuid [4+ tag 0 ignorable],
        /// Corelane extension: the expiration time, for versions in which Kafka has none. Kafka skips this
        /// tag, which is far from those that it assigns.
        expire_timestamp_tagged: i64 [4+ tag 10000 ignorable] = -1,
        /// Corelane extension: orders transactional offsets and the offsets committed concurrently with them.
        /// A higher rank is newer.
        rank: i64 [4+ tag 10001 ignorable],
    }

    /// The metadata of one generation of a classic group.
    struct GroupMetadataValue {
        protocol_type: Str [0+],
        generation: i32 [0+],
        protocol: Option<Str> [0+],
        leader: Option<Str> [0+],
        /// When the group entered its current state, in milliseconds since the Unix epoch, or -1 if unknown.
        current_state_timestamp: i64 [2+ ignorable] = -1,
        members: Vec<MemberMetadata> [0+],
    }

    /// The metadata of one member of a classic group.
    struct MemberMetadata {
        member_id: Str [0+],
        group_instance_id: Option<Str> [3+ ignorable],
        client_id: Str [0+],
        client_host: Str [0+],
        rebalance_timeout: i32 [1+ ignorable] = -1,
        session_timeout: i32 [0+],
        subscription: Bytes [0+],
        assignment: Bytes [0+],
    }
}

/// The latest version of both value types in Kafka 4.3.1.
pub const VALUE_VERSION_MAX: i16 = 4;

const OFFSET_COMMIT: i16 = 1;
const GROUP_METADATA: i16 = 2;

/// The key of a `__consumer_offsets` record.
#[derive(Clone, Debug, PartialEq)]
pub enum Key {
    /// The value is an [`OffsetCommitValue`].
    OffsetCommit(OffsetCommitKey),
    /// The value is a [`GroupMetadataValue`].
    GroupMetadata(GroupMetadataKey),
    /// Another record type, such as one of the consumer protocol. The record must be preserved.
    Other(i16),
}

impl Key {
    /// Decodes a record key.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        match r.i16()? {
            0 | OFFSET_COMMIT => OffsetCommitKey::decode(&mut r, 0).map(Self::OffsetCommit),
            GROUP_METADATA => GroupMetadataKey::decode(&mut r, 0).map(Self::GroupMetadata),
            kind => Ok(Self::Other(kind)),
        }
    }

    /// Encodes the record key.
    pub fn encode(&self) -> Bytes {
        let mut w = Writer::new();
        match self {
            Self::OffsetCommit(key) => {
                w.put_i16(OFFSET_COMMIT);
                key.encode(&mut w, 0);
            }
            Self::GroupMetadata(key) => {
                w.put_i16(GROUP_METADATA);
                key.encode(&mut w, 0);
            }
            Self::Other(kind) => w.put_i16(*kind),
        }
        w.finish().into_contiguous()
    }
}

/// Decodes a record value, which starts with its version.
pub fn decode_value<M: Message>(bytes: Bytes) -> Result<M, DecodeError> {
    let mut r = Reader::new(bytes);
    match r.i16()? {
        version @ 0..=VALUE_VERSION_MAX => M::decode(&mut r, version),
        version => Err(DecodeError::Version(version)),
    }
}

/// Encodes a record value in `version`, prefixed with that version.
pub fn encode_value(value: &impl Message, version: i16) -> Bytes {
    debug_assert!((0..=VALUE_VERSION_MAX).contains(&version));
    let mut w = Writer::new();
    w.put_i16(version);
    value.encode(&mut w, version);
    w.finish().into_contiguous()
}

/// Like [`encode_value`], but yields between array elements. `bytes` is the estimated size.
pub async fn encode_value_paced(
    value: &impl Message,
    version: i16,
    bytes: usize,
    pacer: &mut impl Pacer,
) -> Encoded {
    debug_assert!((0..=VALUE_VERSION_MAX).contains(&version));
    let mut w = Writer::with_capacity(bytes);
    w.put_i16(version);
    value.encode_paced(&mut w, version, pacer).await;
    w.finish()
}
