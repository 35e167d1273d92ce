//! `ShareFetch` (key 78): acknowledges records and acquires new ones for a share group member (KIP-932).

use super::types::{Str, Uuid};
use super::writer::Records;

messages! {
    api ShareFetch: ShareFetchRequest -> ShareFetchResponse, versions 1-2;
    flexible 0+;

    /// The `ShareFetch` request.
    struct ShareFetchRequest {
        group_id: Option<Str> [0+],
        member_id: Option<Str> [0+],
        /// The share session epoch: 0 opens a session, -1 closes it, and other requests count up from 1.
        share_session_epoch: i32 [0+],
        max_wait_ms: i32 [0+],
        min_bytes: i32 [0+],
        max_bytes: i32 [0+] = i32::MAX,
        max_records: i32 [1+],
        /// The number of records that the client would like in each range of acquired records.
        batch_size: i32 [1+],
        /// 0 if `max_records` may be exceeded to complete a batch, 1 if it is strict (KIP-1206).
        share_acquire_mode: i8 [2+ ignorable],
        /// Whether the acknowledgements renew locks, in which case nothing is fetched (KIP-1222).
        is_renew_ack: bool [2+],
        /// The partitions to add to the session, and those with acknowledgements.
        topics: Vec<ShareTopic> [0+],
        forgotten_topics_data: Vec<ForgottenTopic> [0+],
    }

    /// A topic in a `ShareFetch` or `ShareAcknowledge` request.
    struct ShareTopic {
        topic_id: Uuid [0+],
        partitions: Vec<SharePartition> [0+],
    }

    /// A partition and the acknowledgements for it.
    struct SharePartition {
        partition_index: i32 [0+],
        acknowledgement_batches: Vec<AcknowledgementBatch> [0+],
    }

    /// The acknowledgements for an inclusive range of offsets.
    struct AcknowledgementBatch {
        first_offset: i64 [0+],
        last_offset: i64 [0+],
        /// One type for the whole range, or one per offset: 0 gap, 1 accept, 2 release, 3 reject, 4 renew.
        acknowledge_types: Vec<i8> [0+],
    }

    /// Partitions to remove from the share session.
    struct ForgottenTopic {
        topic_id: Uuid [0+],
        partitions: Vec<i32> [0+],
    }

    /// The `ShareFetch` response, with the acquired records and the results of the acknowledgements.
    struct ShareFetchResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        acquisition_lock_timeout_ms: i32 [1+],
        responses: Vec<ShareFetchableTopicResponse> [0+],
        node_endpoints: Vec<NodeEndpoint> [0+],
    }

    /// The results for one topic.
    struct ShareFetchableTopicResponse {
        topic_id: Uuid [0+],
        partitions: Vec<PartitionData> [0+],
    }

    /// The results for one partition.
    struct PartitionData {
        partition_index: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        acknowledge_error_code: i16 [0+],
        acknowledge_error_message: Option<Str> [0+],
        current_leader: LeaderIdAndEpoch [0+],
        /// Batches that contain the acquired records, and possibly others. Clients reject null.
        records: Records [0+],
        acquired_records: Vec<AcquiredRecords> [0+],
    }

    /// The current leader, returned when the request was sent to another broker.
    struct LeaderIdAndEpoch {
        leader_id: i32 [0+],
        leader_epoch: i32 [0+],
    }

    /// An inclusive range of offsets that the member has acquired.
    struct AcquiredRecords {
        first_offset: i64 [0+],
        last_offset: i64 [0+],
        delivery_count: i16 [0+],
    }

    /// The endpoint of a leader that the response refers to.
    struct NodeEndpoint {
        node_id: i32 [0+],
        host: Str [0+],
        port: i32 [0+],
        rack: Option<Str> [0+],
    }
}
