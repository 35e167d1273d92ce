//! Messages from the owner of a partition's queues to its share coordinator.
//!
//! The coordinator stores the state of each partition as a *chain*: a byte string that holds a snapshot followed
//! by the updates after it. The bytes mean nothing to the coordinator. Any message can be lost, delayed or
//! duplicated.

// The rkyv derives generate undocumented types.
#![allow(missing_docs)]

use bytes::Bytes;
use rkyv::{Archive, Deserialize, Serialize};

/// Identifies a chain.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ChainId {
    /// The token of the owner that writes the chain.
    pub token: u64,
    /// The number of snapshots that this owner has begun, including that of this chain.
    pub number: u64,
}

/// A range of a chain.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct ChainPart {
    pub chain: ChainId,
    /// The position of the first byte in the chain.
    pub position: u64,
    /// Whether the chain has its whole snapshot by the end of this part, and so replaces the previous chain.
    pub has_snapshot: bool,
    pub bytes: Bytes,
}

/// A request about the state of one partition.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub enum StateRequest {
    /// Makes the caller the owner, unless an owner with a higher leader epoch has opened the state. The response
    /// is the first page.
    Open { leader_epoch: i32 },
    /// Requests a further page of the chain that `Open` returned.
    Read { token: u64, chain: ChainId, position: u64 },
    /// Appends the next part to the owner's latest chain, or begins a new chain. The request may be repeated.
    /// `has_queues` says whether the partition may have a queue after it.
    Write { leader_epoch: i32, has_queues: bool, part: ChainPart },
}

/// The response to a [`StateRequest`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub enum StateResponse {
    /// The owner's token, and a range of the committed chain, whose length is `chain_bytes`.
    Page { token: u64, chain: ChainId, chain_bytes: u64, bytes: Bytes },
    /// The write is committed.
    Written,
    /// The caller is not the owner, the topic was deleted, or the coordinator has lost some of the caller's
    /// writes.
    Fenced,
    /// The request failed with this Kafka error code, and should be retried.
    Unavailable(i16),
}
