//! The embedded protocol that consumers in a classic group exchange through `JoinGroup` and `SyncGroup`.
//!
//! Each message starts with its version, and later versions only append fields.

use bytes::Bytes;

use super::message::Message;
use super::reader::{DecodeError, Reader};
use super::types::Str;
use super::writer::Writer;

messages! {
    flexible never;

    /// A member's subscription.
    struct Subscription {
        topics: Vec<Str> [0+],
        user_data: Option<Bytes> [0+],
        /// The partitions that the member keeps during a cooperative rebalance (KIP-429).
        owned: Vec<NamedPartitions> [1+ ignorable],
        generation: i32 [2+ ignorable] = -1,
        rack_id: Option<Str> [3+ ignorable],
    }

    /// A member's assignment.
    struct Assignment {
        topics: Vec<NamedPartitions> [0+],
        user_data: Option<Bytes> [0+],
    }

    /// A topic name and some of its partitions.
    struct NamedPartitions {
        topic: Str [0+],
        partitions: Vec<i32> [0+],
    }
}

/// Encodes a [`Subscription`] or an [`Assignment`] in `version`.
pub fn encode(message: &impl Message, version: i16) -> Bytes {
    let mut w = Writer::new();
    w.put_i16(version);
    message.encode(&mut w, version);
    w.finish().into_contiguous()
}

/// Decodes a [`Subscription`] or an [`Assignment`], whose arrays may use at most `heap_bytes_max` bytes.
pub fn decode<M: Message>(bytes: Bytes, heap_bytes_max: usize) -> Result<M, DecodeError> {
    let mut r = Reader::with_heap(bytes, heap_bytes_max);
    match r.i16()? {
        version @ 0.. => M::decode(&mut r, version),
        version => Err(DecodeError::Version(version)),
    }
}
