//! `DeleteShareGroupOffsets` (key 92): deletes the state that an empty share group has for topics (KIP-932).

use super::types::{Str, Uuid};

messages! {
    api DeleteShareGroupOffsets: DeleteShareGroupOffsetsRequest -> DeleteShareGroupOffsetsResponse,
        versions 0-0;
    flexible 0+;

    /// The `DeleteShareGroupOffsets` request.
    struct DeleteShareGroupOffsetsRequest {
        group_id: Str [0+],
        topics: Vec<DeleteShareGroupOffsetsRequestTopic> [0+],
    }

    /// A topic whose state is to be deleted.
    struct DeleteShareGroupOffsetsRequestTopic {
        topic_name: Str [0+],
    }

    /// The `DeleteShareGroupOffsets` response.
    struct DeleteShareGroupOffsetsResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        responses: Vec<DeleteShareGroupOffsetsResponseTopic> [0+],
    }

    /// The result for one topic.
    struct DeleteShareGroupOffsetsResponseTopic {
        topic_name: Str [0+],
        topic_id: Uuid [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
    }
}
