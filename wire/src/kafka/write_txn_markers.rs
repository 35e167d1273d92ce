//! `WriteTxnMarkers` (key 27): lets an operator abort a hanging transaction (KIP-664).
//!
//! Version 2 is used only between Kafka brokers.

use super::types::Str;

messages! {
    api WriteTxnMarkers: WriteTxnMarkersRequest -> WriteTxnMarkersResponse, versions 1-1;
    flexible 0+;

    /// The `WriteTxnMarkers` request, which lists the markers to write.
    struct WriteTxnMarkersRequest {
        markers: Vec<WritableTxnMarker> [0+],
    }
    /// A marker to write for one producer.
    struct WritableTxnMarker {
        producer_id: i64 [0+],
        producer_epoch: i16 [0+],
        /// `true` to commit the transaction, `false` to abort it.
        transaction_result: bool [0+],
        topics: Vec<WritableTxnMarkerTopic> [0+],
        coordinator_epoch: i32 [0+],
    }
    /// The requested partitions of one topic.
    struct WritableTxnMarkerTopic {
        name: Str [0+],
        partition_indexes: Vec<i32> [0+],
    }
    /// The `WriteTxnMarkers` response, with a result for each partition.
    struct WriteTxnMarkersResponse {
        markers: Vec<WritableTxnMarkerResult> [0+],
    }
    /// The `WriteTxnMarkers` result for one producer.
    struct WritableTxnMarkerResult {
        producer_id: i64 [0+],
        topics: Vec<WritableTxnMarkerTopicResult> [0+],
    }
    /// The `WriteTxnMarkers` result for one topic.
    struct WritableTxnMarkerTopicResult {
        name: Str [0+],
        partitions: Vec<WritableTxnMarkerPartitionResult> [0+],
    }
    /// The `WriteTxnMarkers` result for one partition.
    struct WritableTxnMarkerPartitionResult {
        partition_index: i32 [0+],
        error_code: i16 [0+],
    }
}
