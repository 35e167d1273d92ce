//! The messages in which every RPC travels between nodes (decision 0087).
//!
//! They are rkyv archives, so the order of the variants and the size of each enum are part of the peer format. Add a
//! variant at the end, box its contents, and send it only from a new cluster version on.
#![allow(missing_docs, reason = "the rkyv derives generate undocumented types")]

use broker_metrics::activity::NodeReport;
use bytes::Bytes;
use rkyv::{Archive, Deserialize, Serialize};

use crate::queues::{QueueRequest, QueueResponse};
use crate::transactions::{MarkerRequest, MarkerResult, Stamp, VerifyRequest};

/// A request from one shard to another, which may be on a different node.
#[derive(Archive, Serialize, Deserialize, Debug)]
pub enum ShardRequest {
    Verify(VerifyRequest),
    WriteMarker(MarkerRequest),
    Lag(LagRequest),
    NodeReport(NodeReportRequest),
    Queue(Box<QueueRequest>),
    /// An encoded request to the messaging layer.
    Messaging(Box<Bytes>),
    Operation(Box<OperationRequest>),
    /// An encoded request to the RocketMQ front end. Needs cluster version 19.
    RocketMq(Box<Bytes>),
}

/// The response to a [`ShardRequest`].
#[derive(Archive, Serialize, Deserialize, Debug)]
pub enum ShardResponse {
    /// The stamp of a successful verification, or a Kafka error code.
    Verified(Result<Stamp, i16>),
    /// The marker result for each partition.
    MarkerResults(Vec<MarkerResult>),
    /// The request was not served and should be retried.
    Retry,
    /// The distance from each committed offset to the high watermark. `None` for a partition that the shard
    /// does not have.
    Lag(Vec<Option<u64>>),
    /// The report is boxed because the size of this enum is part of the format that older nodes read.
    NodeReport(Box<NodeReport>),
    Queue(Box<QueueResponse>),
    Messaging(Box<Bytes>),
    Operation(Box<Bytes>),
    RocketMq(Box<Bytes>),
}

/// Requests consumer lag for metrics. Each entry is a topic ID, a partition index and a group's committed offset.
#[derive(Archive, Serialize, Deserialize, Debug)]
pub struct LagRequest(pub Vec<([u8; 16], i32, i64)>);

/// Requests the node's health, settings and activity.
#[derive(Archive, Serialize, Deserialize, Debug)]
pub struct NodeReportRequest;

/// An administrative operation as the JSON array `[name, body]`. The response is `[0, body]` or
/// `[error code, message]`.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub struct OperationRequest(pub Bytes);

impl ShardRequest {
    /// Returns the size of the record batch that the request carries, or 0 if it has none.
    pub fn batch_bytes(&self) -> usize {
        match self {
            Self::Queue(request) => match &**request {
                QueueRequest::Append(_, batch) => batch.len(),
                _ => 0,
            },
            Self::Messaging(request) | Self::RocketMq(request) => request.len(),
            Self::Operation(request) => request.0.len(),
            _ => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use rkyv::rancor::Error;

    use super::*;

    /// Checks an archive, given as 32-bit words: the data that the request points to, and the start of the enum.
    fn assert_archive(request: ShardRequest, data: &[i32], root: &[i32]) {
        let mut expected: Vec<u8> = data.iter().chain(root).flat_map(|word| word.to_le_bytes()).collect();
        expected.resize(size_of_val(data) + 48, 0);
        assert_eq!(rkyv::to_bytes::<Error>(&request).unwrap().as_slice(), expected, "{request:?}");
    }

    #[test]
    fn messages_keep_their_peer_format() {
        let (lag, body) = (LagRequest(vec![([0; 16], 7, 9)]), Bytes::from_static(&[8]));
        assert_archive(ShardRequest::Lag(lag), &[0, 0, 0, 0, 7, 0, 9, 0], &[2, -36, 1]);
        assert_archive(ShardRequest::NodeReport(NodeReportRequest), &[], &[3]);
        assert_archive(ShardRequest::Messaging(Box::new(body.clone())), &[8, -4, 1, 0], &[5, -16]);
        assert_archive(ShardRequest::RocketMq(Box::new(body.clone())), &[8, -4, 1, 0], &[7, -16]);
        assert_archive(ShardRequest::Operation(Box::new(OperationRequest(body))), &[8, -4, 1, 0], &[6, -16]);
        assert_eq!(size_of::<ArchivedShardResponse>(), 24);
    }
}
