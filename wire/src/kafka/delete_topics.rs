//! `DeleteTopics` (key 20): deletes topics.

use super::types::{Str, Uuid};

messages! {
    api DeleteTopics: DeleteTopicsRequest -> DeleteTopicsResponse, versions 1-6;
    flexible 4+;

    /// The `DeleteTopics` request. It uses `topic_names` up to version 5 and `topics` from version 6.
    struct DeleteTopicsRequest {
        topics: Vec<DeleteTopicState> [6+],
        topic_names: Vec<Str> [0-5 ignorable],
        timeout_ms: i32 [0+],
    }

    /// A topic, identified by name, or by ID if the name is null.
    struct DeleteTopicState {
        name: Option<Str> [6+],
        topic_id: Uuid [6+],
    }

    /// The `DeleteTopics` response, with a result for each topic.
    struct DeleteTopicsResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [1+],
        responses: Vec<DeletableTopicResult> [0+],
    }

    /// The `DeleteTopics` result for one topic.
    struct DeletableTopicResult {
        name: Option<Str> [0+ null 6+],
        topic_id: Uuid [6+ ignorable],
        error_code: i16 [0+],
        error_message: Option<Str> [5+ ignorable],
    }
}
