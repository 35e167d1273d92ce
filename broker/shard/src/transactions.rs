//! Messages between transaction coordinators and partition leaders, across shards and across nodes.
//!
//! A leader sends a [`VerifyRequest`] before it appends the first batch of a transaction. A coordinator sends
//! a [`MarkerRequest`] when the transaction ends. Either message can be delayed or duplicated. Every message
//! from a coordinator therefore carries a [`Stamp`], which lets the leader order the marker of one
//! transaction relative to the start of the next.

// The rkyv derives generate undocumented types.
#![allow(missing_docs)]

use rkyv::{Archive, Deserialize, Serialize};
use wire::kafka::record_batch::BatchHeader;

/// The ID and epoch of a transactional producer.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct TxnProducer {
    pub id: i64,
    pub epoch: i16,
}

/// The transaction protocol version (`transaction.version`, KIP-890).
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub enum TxnProtocol {
    /// The client adds partitions to the transaction, and ending it does not bump the producer epoch.
    V1,
    /// The broker adds partitions to the transaction, and ending it bumps the producer epoch.
    V2,
}

/// A logical timestamp: a committed offset in the coordinator's log. It increases monotonically across
/// restarts and elections.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stamp(pub i64);

/// The transaction that a client's request belongs to.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub struct TxnContext {
    pub transactional_id: String,
    pub producer: TxnProducer,
    pub protocol: TxnProtocol,
    /// The client to charge if the transaction is not charged to one yet, encoded by
    /// [`reactor::resource::ClientKey::to_bits`].
    pub client_key: u32,
}

/// Asks a coordinator whether these partitions are part of the transaction. With [`TxnProtocol::V2`], the
/// coordinator adds them.
#[derive(Archive, Serialize, Deserialize, Debug)]
pub struct VerifyRequest {
    pub transaction: TxnContext,
    pub partitions: Vec<(String, i32)>,
}

/// A producer's request that has reached another node or shard than its coordinator. The sender has authorized it.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub struct CoordinatorRequest {
    pub transaction: TxnContext,
    pub change: TxnChange,
}

/// The change that a [`CoordinatorRequest`] makes to its transaction.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub enum TxnChange {
    /// Adds the partitions of these topics.
    Add(Vec<(String, Vec<i32>)>),
    End {
        is_commit: bool,
    },
}

/// A commit or abort marker, which ends a transaction.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy)]
pub struct Marker {
    pub producer: TxnProducer,
    pub is_commit: bool,
    pub coordinator_epoch: i32,
    pub stamp: Stamp,
}

/// A leader's transaction state for one producer. It may belong to a later transaction than the marker that
/// is being written.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct ObservedTxnState {
    pub leader_epoch: i32,
    pub first_offset: Option<i64>,
    pub verified_at: Option<Stamp>,
}

/// Asks a leader to write a transaction marker.
#[derive(Archive, Serialize, Deserialize, Debug)]
pub struct MarkerRequest {
    pub marker: Marker,
    /// The topic ID and index of each partition, with the state, if any, that the leader reported before the
    /// coordinator ruled out a later transaction.
    pub partitions: Vec<([u8; 16], i32, Option<ObservedTxnState>)>,
}

/// The result of writing a marker to one partition.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub enum MarkerResult {
    Committed,
    /// The marker was not written because it might end a different transaction.
    NeedsConfirmation(ObservedTxnState),
    /// The write failed with this Kafka error code.
    Failed(i16),
}

impl TxnProducer {
    /// Returns the producer of a transactional data batch, or `None` for any other batch.
    pub fn from_header(header: &BatchHeader) -> Option<Self> {
        let is_txn_data = header.attributes.is_transactional() && !header.attributes.is_control();
        is_txn_data.then_some(Self { id: header.producer_id, epoch: header.producer_epoch })
    }
}

impl TxnProtocol {
    /// Returns the protocol that a request implies, given the first version of its API that uses
    /// [`TxnProtocol::V2`].
    pub fn for_api_version(api_version: i16, v2_min_version: i16) -> Self {
        if api_version < v2_min_version { Self::V1 } else { Self::V2 }
    }
}
