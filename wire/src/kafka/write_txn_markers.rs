//! `WriteTxnMarkers` (key 27): with which an operator aborts a transaction that hangs (KIP-664). Version 2 is between Kafka's brokers.

use super::types::Str;

messages! {
    api WriteTxnMarkers: WriteTxnMarkersRequest -> WriteTxnMarkersResponse, versions 1-1;
    flexible 0+;

    /// Markers to write.
    struct WriteTxnMarkersRequest {
        markers: Vec<WritableTxnMarker> [0+],
    }
    /// Those of one producer.
    struct WritableTxnMarker {
        producer_id: i64 [0+],
        producer_epoch: i16 [0+],
        /// False: aborted.
        transaction_result: bool [0+],
        topics: Vec<WritableTxnMarkerTopic> [0+],
        coordinator_epoch: i32 [0+],
    }
    /// Partitions of a topic.
    struct WritableTxnMarkerTopic {
        name: Str [0+],
        partition_indexes: Vec<i32> [0+],
    }
    /// The outcome for each partition.
    struct WriteTxnMarkersResponse {
        markers: Vec<WritableTxnMarkerResult> [0+],
    }
    /// The outcome for a producer.
    struct WritableTxnMarkerResult {
        producer_id: i64 [0+],
        topics: Vec<WritableTxnMarkerTopicResult> [0+],
    }
    /// The outcome for a topic.
    struct WritableTxnMarkerTopicResult {
        name: Str [0+],
        partitions: Vec<WritableTxnMarkerPartitionResult> [0+],
    }
    /// The outcome for a partition.
    struct WritableTxnMarkerPartitionResult {
        partition_index: i32 [0+],
        error_code: i16 [0+],
    }
}
