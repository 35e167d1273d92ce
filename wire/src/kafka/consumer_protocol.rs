//! What consumers of a classic group say to one another inside `JoinGroup` and `SyncGroup`. Each message begins with its version, and
//! later versions only add to the end.

use bytes::Bytes;

use super::message::Message;
use super::reader::{DecodeError, Reader};
use super::types::Str;

messages! {
    flexible never;

    /// What a member wants.
    struct Subscription {
        topics: Vec<Str> [0+],
        user_data: Option<Bytes> [0+],
        /// What it keeps while it joins (KIP-429).
        owned: Vec<NamedPartitions> [1+ ignorable],
        generation: i32 [2+ ignorable] = -1,
        rack_id: Option<Str> [3+ ignorable],
    }

    /// What it gets.
    struct Assignment {
        topics: Vec<NamedPartitions> [0+],
        user_data: Option<Bytes> [0+],
    }

    /// Partitions of one topic.
    struct NamedPartitions {
        topic: Str [0+],
        partitions: Vec<i32> [0+],
    }
}

/// Reads one of the two, whose arrays may take so much memory.
pub fn decode<M: Message>(bytes: Bytes, heap_bytes_max: usize) -> Result<M, DecodeError> {
    let mut r = Reader::with_heap(bytes, heap_bytes_max);
    match r.i16()? {
        version @ 0.. => M::decode(&mut r, version),
        version => Err(DecodeError::Version(version)),
    }
}
