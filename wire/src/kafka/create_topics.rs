//! `CreateTopics` (key 19): creates topics.

use super::types::{Str, Uuid};

messages! {
    api CreateTopics: CreateTopicsRequest -> CreateTopicsResponse, versions 2-7;
    flexible 5+;

    /// The `CreateTopics` request, which lists the topics to create.
    struct CreateTopicsRequest {
        topics: Vec<CreatableTopic> [0+],
        timeout_ms: i32 [0+] = 60000,
        validate_only: bool [1+],
    }

    /// One topic to create.
    struct CreatableTopic {
        name: Str [0+],
        /// The number of partitions, or -1 for the broker default or a manual assignment.
        num_partitions: i32 [0+],
        /// The replication factor, or -1 for the broker default or a manual assignment.
        replication_factor: i16 [0+],
        assignments: Vec<CreatableReplicaAssignment> [0+],
        configs: Vec<CreatableTopicConfig> [0+],
    }

    /// The replicas of one partition, with the preferred leader first.
    struct CreatableReplicaAssignment {
        partition_index: i32 [0+],
        broker_ids: Vec<i32> [0+],
    }

    /// A config override for the new topic.
    struct CreatableTopicConfig {
        name: Str [0+],
        value: Option<Str> [0+],
    }

    /// The `CreateTopics` response, with a result for each topic.
    struct CreateTopicsResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [2+],
        topics: Vec<CreatableTopicResult> [0+],
    }

    /// The created topic, or an error.
    struct CreatableTopicResult {
        name: Str [0+],
        topic_id: Uuid [7+ ignorable],
        error_code: i16 [0+],
        error_message: Option<Str> [1+],
        topic_config_error_code: i16 [5+ tag 0 ignorable],
        num_partitions: i32 [5+ ignorable] = -1,
        replication_factor: i16 [5+ ignorable] = -1,
        configs: Option<Vec<CreatableTopicConfigs>> [5+ ignorable],
    }

    /// One config of the created topic.
    struct CreatableTopicConfigs {
        name: Str [5+],
        value: Option<Str> [5+],
        read_only: bool [5+],
        /// The source of the value. See [`describe_configs`](super::describe_configs) for the codes.
        config_source: i8 [5+ ignorable] = -1,
        is_sensitive: bool [5+],
    }
}
