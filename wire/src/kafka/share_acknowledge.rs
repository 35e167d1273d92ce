//! `ShareAcknowledge` (key 79): acknowledges records that a share group member has acquired (KIP-932).

use super::share_fetch::{LeaderIdAndEpoch, NodeEndpoint, ShareTopic};
use super::types::{Str, Uuid};

messages! {
    api ShareAcknowledge: ShareAcknowledgeRequest -> ShareAcknowledgeResponse, versions 1-2;
    flexible 0+;

    /// The `ShareAcknowledge` request.
    struct ShareAcknowledgeRequest {
        group_id: Option<Str> [0+],
        member_id: Option<Str> [0+],
        /// The share session epoch, or -1 to close the session. Only `ShareFetch` can open a session.
        share_session_epoch: i32 [0+],
        /// Whether any of the acknowledgements renews a lock (KIP-1222).
        is_renew_ack: bool [2+],
        topics: Vec<ShareTopic> [0+],
    }

    /// The `ShareAcknowledge` response.
    struct ShareAcknowledgeResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        acquisition_lock_timeout_ms: i32 [2+ ignorable],
        responses: Vec<ShareAcknowledgeTopicResponse> [0+],
        node_endpoints: Vec<NodeEndpoint> [0+],
    }

    /// The results for one topic.
    struct ShareAcknowledgeTopicResponse {
        topic_id: Uuid [0+],
        partitions: Vec<PartitionData> [0+],
    }

    /// The result for one partition.
    struct PartitionData {
        partition_index: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        current_leader: LeaderIdAndEpoch [0+],
    }
}
