//! The messages in which every RPC travels between nodes.
//!
//! They are rkyv archives, so the order of the variants and the size of each enum are part of the peer format. Large
//! variants are boxed. A release can add a variant at the end if it is no larger than the others, and must send it
//! only from a new cluster version on.
#![allow(missing_docs, reason = "the rkyv derives generate undocumented types")]

#[cfg(test)]
mod tests;

use broker_metrics::activity::NodeReport;
use broker_metrics::attention::ReportMessage;
use bytes::Bytes;
use rkyv::{Archive, Deserialize, Serialize};

use crate::queues::{PartitionKey, QueueRequest, QueueResponse};
use crate::transactions::{
    CoordinatorRequest, MarkerRequest, MarkerResult, Stamp, TxnContext, VerifyRequest,
};

/// A request from one shard to another, which may be on a different node.
#[derive(Archive, Serialize, Deserialize, Debug)]
pub enum ShardRequest {
    Verify(Box<VerifyRequest>),
    WriteMarker(Box<MarkerRequest>),
    Lag(LagRequest),
    NodeReport(NodeReportRequest),
    Queue(Box<QueueRequest>),
    Transfer(Box<TransferRequest>),
    Operation(OperationRequest),
    /// The archive of a request to a service that is defined in a higher crate.
    Service(ServiceId, Bytes),
    Backlogs(BacklogRequest),
    FanOut(Box<FanOutRequest>),
    Forward(Box<ForwardRequest>),
    Hold(HoldRequest),
    Coordinate(Box<CoordinatorRequest>),
}

/// The response to a [`ShardRequest`].
#[derive(Archive, Serialize, Deserialize, Debug)]
pub enum ShardResponse {
    /// The request was not served and should be retried.
    Retry,
    /// The stamp of a successful verification, or a Kafka error code.
    Verified(Result<Stamp, i16>),
    /// The marker result for each partition.
    MarkerResults(Vec<MarkerResult>),
    /// The result of each query, or `None` for a partition that the shard does not have.
    Lag(Vec<Option<Unconsumed>>),
    NodeReport(Box<NodeReport>),
    Queue(Box<QueueResponse>),
    /// The result of a transfer, with a Kafka error code.
    Transferred(Result<(), i16>),
    Operation(Bytes),
    /// The archive of a service's response.
    Service(Bytes),
    Backlogs(Box<ReportMessage>),
    /// The archive of each shard's response, in the order of the request. It is empty if there is none.
    FanOut(Vec<Bytes>),
    Forwarded(Box<ForwardResponse>),
    /// Whether such a producer may be in the middle of a transactional call.
    Held(bool),
    Coordinated(Result<(), i16>),
}

/// Identifies the layer of the broker that serves a request.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServiceId {
    /// Serves every variant of [`ShardRequest`] but `Service`.
    Core,
    Messaging,
    Mqtt,
    RocketMq,
}

/// Requests the records that consumer groups have yet to process.
#[derive(Archive, Serialize, Deserialize, Debug)]
pub struct LagRequest(pub Vec<LagQuery>);

/// The position of a group in a partition of a topic or a view.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy)]
pub struct LagQuery {
    pub topic: [u8; 16],
    pub index: i32,
    pub offset: i64,
    /// Whether the caller already knows the record at `offset`, so that it need not be read again.
    pub has_timestamp: bool,
}

/// The records that follow the offset of a [`LagQuery`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy)]
pub struct Unconsumed {
    /// The offset of the first record that an application may receive.
    pub next: i64,
    /// The high watermark.
    pub end: i64,
    /// The timestamp of the batch at `next`, which is -1 if it has none. `None` if no committed record was read there.
    pub timestamp_ms: Option<i64>,
}

/// Requests the node's health, settings and activity.
#[derive(Archive, Serialize, Deserialize, Debug)]
pub struct NodeReportRequest;

/// Requests the backlogs and symptoms of the groups, queues and sessions on the node.
#[derive(Archive, Serialize, Deserialize, Debug)]
pub struct BacklogRequest;

/// Requests to several shards of the receiving node. This needs cluster version 28.
#[derive(Archive, Serialize, Deserialize, Debug)]
pub struct FanOutRequest {
    /// How long the node waits for its shards.
    pub timeout_ms: u32,
    /// The indexes of shards, and the archive of the [`ShardRequest`] that each of them gets.
    pub calls: Vec<(Vec<u32>, Bytes)>,
}

/// Appends a batch of an idempotent producer unless the partition has it, and waits until it is committed.
#[derive(Archive, Serialize, Deserialize, Debug)]
pub struct TransferRequest {
    pub target: PartitionKey,
    pub batch: Bytes,
}

/// Appends a Kafka producer's batch that has reached another node or shard than its leader.
#[derive(Archive, Serialize, Deserialize, Debug)]
pub struct ForwardRequest {
    pub target: PartitionKey,
    /// The batch as the client sent it.
    pub batch: Bytes,
    /// The version of the Produce request.
    pub version: i16,
    /// Whether the request has `acks=all`.
    pub waits_for_followers: bool,
    /// The client to charge, encoded by [`reactor::resource::ClientKey::to_bits`].
    pub client_key: u32,
    /// The transaction that the batch belongs to.
    pub transaction: Option<TxnContext>,
}

/// The result of a [`ForwardRequest`].
#[derive(Archive, Serialize, Deserialize, Debug)]
pub enum ForwardResponse {
    /// The batch was not staged, because the receiver does not lead the partition.
    Misdirected,
    /// The Kafka error code for the client.
    Failed(i16),
    Appended {
        base_offset: i64,
        append_time_ms: i64,
        log_start_offset: i64,
    },
}

/// Briefly holds the responses to producers whose batches are forwarded, while the sender closes their connections.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy)]
pub struct HoldRequest {
    /// Whether only `EndTxn` responses are held, and not also Produce responses.
    pub spares_batches: bool,
}

/// An administrative operation as the JSON array `[name, body]`. The response is `[0, body]` or
/// `[error code, message]`.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub struct OperationRequest(pub Bytes);

impl ShardRequest {
    /// Returns the size of the record batch or the encoded request that this carries, or 0 if it has neither.
    pub fn batch_bytes(&self) -> usize {
        match self {
            Self::Transfer(request) => request.batch.len(),
            Self::Forward(request) => request.batch.len(),
            Self::Operation(OperationRequest(bytes)) | Self::Service(_, bytes) => bytes.len(),
            Self::FanOut(request) => request.calls.iter().map(|(_, archive)| archive.len()).sum(),
            _ => 0,
        }
    }
}

impl ShardResponse {
    /// Returns the size of the encoded responses that this carries.
    pub fn encoded_bytes(&self) -> usize {
        match self {
            Self::Operation(bytes) | Self::Service(bytes) => bytes.len(),
            Self::FanOut(archives) => archives.iter().map(Bytes::len).sum(),
            _ => 0,
        }
    }
}

impl ServiceId {
    /// The number of services.
    pub const COUNT: usize = Self::RocketMq as usize + 1;
}
