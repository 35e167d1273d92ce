//! The data plane. Each core runs one shard, which owns a set of partitions and performs every operation on
//! them.
#![forbid(unsafe_code)]

pub mod batch_codec;
pub mod budgets;
pub mod codec_yield;
pub mod error_codes;
pub mod fetching;
pub mod leader_status;
pub mod limits;
pub mod mesh;
pub mod partition;
pub mod queues;
pub mod rejected_batches;
mod remote;
pub mod rpc;
pub mod shard;
pub mod share_state;
pub mod traffic;
pub mod transactions;
pub mod unreplicated;
pub mod validate;

use wire::kafka::types::Uuid;

/// Uniquely identifies a partition. Topic IDs are never reused, so a re-created topic has different partition
/// IDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PartitionId {
    /// The topic ID.
    pub topic: Uuid,
    /// The zero-based partition index within the topic.
    pub index: i32,
}

/// The producer's `acks` setting: which replicas must have a batch on disk before it is acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Acks {
    /// `acks=0`: the broker sends no response.
    None,
    /// `acks=1`: the batch must be durable on the leader.
    Leader,
    /// `acks=all`: the batch must be durable on a majority of the ISR, and on at least `min.insync.replicas`
    /// replicas.
    All,
}

impl Acks {
    /// Converts the `acks` field of a produce request. Returns `None` if the value is invalid.
    pub fn from_wire(acks: i16) -> Option<Acks> {
        match acks {
            0 => Some(Acks::None),
            1 => Some(Acks::Leader),
            -1 => Some(Acks::All),
            _ => None,
        }
    }
}
