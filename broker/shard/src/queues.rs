//! Messages about queues between shards, which may be on different nodes.
//!
//! A *queue* is the delivery state of one partition for one share group, and lives on the partition's leader.
//! Any message can be lost, delayed or duplicated.

// The rkyv derives generate undocumented types.
#![allow(missing_docs)]

use std::ops::Range;

use rkyv::{Archive, Deserialize, Serialize};
use wire::kafka::Uuid;

use crate::PartitionId;
use crate::share_state::{StateRequest, StateResponse};

/// A [`PartitionId`] in a message.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PartitionKey {
    pub topic: [u8; 16],
    pub index: i32,
}

/// A logical timestamp that orders the commands for one group: a leader epoch of the group's coordinator and a
/// committed offset of its log. Different commands for a queue must have different stamps.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueueStamp {
    pub epoch: i32,
    pub offset: i64,
}

/// Where a new queue starts.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueueStart {
    /// Where the group's `share.auto.offset.reset` says.
    Configured,
    /// At the log start offset, as for a partition that was added to a topic that the group already reads.
    Earliest,
}

/// An operation on one queue. One with a stamp fails with `FENCED_STATE_EPOCH` if a later stamp was applied, and
/// may be repeated. Each change is committed before the response is sent.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueueCommand {
    /// Creates the queue, unless it exists.
    Initialize(QueueStamp, QueueStart),
    /// Replaces the queue by one that starts at this offset, clamped to the log.
    Reset(QueueStamp, i64),
    /// Deletes the queue, if it exists.
    Delete(QueueStamp),
    /// Changes nothing.
    Describe,
    /// Delivers the records again that were given up without a dead-letter topic. The result describes the
    /// queue as it was before, so that [`QueueStats::revivable`] is their number.
    Revive,
    /// Like `Revive`, for the record at this offset. It needs [`broker_metadata::version::SINGLE_REDRIVES`].
    ReviveAt(i64),
}

/// The state of one queue.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default, PartialEq, Eq)]
pub struct QueueStats {
    /// The lowest offset that is not finished.
    pub start_offset: i64,
    /// The leader epoch of the partition.
    pub leader_epoch: i32,
    /// Records that a consumer could acquire. This is an upper bound if the unread part of the log has
    /// transaction markers, aborted records or compacted offsets.
    pub ready: u64,
    /// Records that consumers hold.
    pub in_flight: u64,
    /// Records that wait for their next delivery.
    pub in_backoff: u64,
    /// Records that wait for an earlier record with their key.
    pub blocked: u64,
    /// Records that wait for their dead letter to be written.
    pub dead_letters_waiting: u64,
    /// Records that were dead-lettered or given up since the queue was created or reset.
    pub dead: u64,
    /// The dead records that [`QueueCommand::Revive`] would deliver again.
    pub revivable: u64,
    /// The age of the oldest unfinished record by its timestamp, in milliseconds. 0 if there is none.
    pub oldest_age_ms: u64,
    /// The number of consumers that hold records.
    pub holding_consumers: u32,
    /// The number of fetches that wait for records.
    pub waiting_consumers: u32,
    /// If so many records are blocked that the queue reads no further, the offset of a record that they wait
    /// for.
    pub blocking_offset: Option<i64>,
    /// The reason why dead letters cannot be written at the moment, if there is one.
    pub dead_letter_error: Option<String>,
    /// The highest offsets of the revivable records, in descending order. There are at most 20.
    pub revivable_offsets: Vec<i64>,
    /// The number of record locks that have expired since the last five minutes in which none did.
    pub expired_locks: u64,
}

/// The records of a partition that a queue has not finished, according to its committed state.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub struct UnfinishedOffsets {
    pub partition: PartitionKey,
    /// The leader epoch of the sender.
    pub leader_epoch: i32,
    /// The unfinished offsets below `end`, in ascending order.
    pub ranges: Vec<Range<i64>>,
    /// The offset from which any record may be unfinished.
    pub end: i64,
}

/// A request about queues.
#[derive(Archive, Serialize, Deserialize, Debug)]
pub enum QueueRequest {
    /// Runs commands on the queues of a group, on the leader of their partitions.
    Commands { group: String, commands: Vec<(PartitionKey, QueueCommand)> },
    /// Accesses the stored state of a partition, on its share coordinator.
    State(PartitionKey, StateRequest),
    /// Tells the leader of these partitions that they have queues, so that it loads them without waiting for a
    /// consumer.
    Load(Vec<PartitionKey>),
    /// Asks a group's coordinator whether the leader of a partition should have a queue for the group.
    Registration { group: String, partition: PartitionKey },
    /// Asks the leader of a partition which groups have a queue on it.
    Groups(PartitionKey),
    /// Lets a replica remove the records that its partition's only queue has finished.
    Reclaim(UnfinishedOffsets),
}

/// The response to a [`QueueRequest`].
#[derive(Archive, Serialize, Deserialize, Debug)]
pub enum QueueResponse {
    /// For each command, the state of the queue if it exists, or a Kafka error code.
    Commands(Vec<Result<Option<QueueStats>, i16>>),
    State(StateResponse),
    /// The request has no result.
    Done,
    /// The stamp with which to recreate the queue if it should exist, or a Kafka error code.
    Registration(Result<Option<QueueStamp>, i16>),
    /// The groups, or `None` if the partition's queues are not loaded.
    Groups(Option<Vec<String>>),
}

impl QueueStats {
    /// Returns the number of unfinished records, which Kafka calls the lag of a share-partition (KIP-1226).
    pub fn lag(&self) -> u64 {
        self.ready + self.in_flight + self.in_backoff + self.blocked + self.dead_letters_waiting
    }
}

impl From<PartitionId> for PartitionKey {
    fn from(id: PartitionId) -> Self {
        Self { topic: id.topic.0, index: id.index }
    }
}

impl From<PartitionKey> for PartitionId {
    fn from(key: PartitionKey) -> Self {
        Self { topic: Uuid(key.topic), index: key.index }
    }
}
