//! `StreamsGroupHeartbeat` (key 88): joins, stays in or leaves a streams group (KIP-1071).
//!
//! `StreamsGroupDescribe` and the records of streams groups share several of these structs. Version 1 of
//! both APIs, which adds topology descriptions (KIP-1331), is not declared.

use super::types::Str;

messages! {
    api StreamsGroupHeartbeat: StreamsGroupHeartbeatRequest -> StreamsGroupHeartbeatResponse, versions 0-0;
    flexible 0+;

    /// The `StreamsGroupHeartbeat` request. Nullable fields are null if unchanged since the last heartbeat.
    struct StreamsGroupHeartbeatRequest {
        group_id: Str [0+],
        member_id: Str [0+],
        /// The member epoch: 0 to join, -1 to leave, -2 for a static member to leave temporarily.
        member_epoch: i32 [0+],
        /// The epoch of the last endpoint information that the member received.
        endpoint_information_epoch: i32 [0+],
        instance_id: Option<Str> [0+],
        rack_id: Option<Str> [0+],
        rebalance_timeout_ms: i32 [0+] = -1,
        /// The application's topology. Sent only when joining.
        topology: Option<Topology> [0+],
        active_tasks: Option<Vec<TaskIds>> [0+],
        standby_tasks: Option<Vec<TaskIds>> [0+],
        warmup_tasks: Option<Vec<TaskIds>> [0+],
        /// Identifies the application instance, whose stream threads are separate members.
        process_id: Option<Str> [0+],
        user_endpoint: Option<Endpoint> [0+],
        client_tags: Option<Vec<KeyValue>> [0+],
        task_offsets: Option<Vec<TaskOffset>> [0+],
        task_end_offsets: Option<Vec<TaskOffset>> [0+],
        /// Asks all members of the group to shut down.
        shutdown_application: bool [0+],
    }

    /// The topics that an application reads and writes. Also the value of the group's topology record.
    struct Topology {
        epoch: i32 [0+],
        subtopologies: Vec<Subtopology> [0+],
    }

    /// A part of a topology, which has one task for each partition of its source topics.
    struct Subtopology {
        subtopology_id: Str [0+],
        source_topics: Vec<Str> [0+],
        source_topic_regex: Vec<Str> [0+],
        state_changelog_topics: Vec<TopicInfo> [0+],
        repartition_sink_topics: Vec<Str> [0+],
        repartition_source_topics: Vec<TopicInfo> [0+],
        copartition_groups: Vec<CopartitionGroup> [0+],
    }

    /// Topics that must have the same partition count, as indexes into the lists of their subtopology.
    struct CopartitionGroup {
        source_topics: Vec<i16> [0+],
        source_topic_regex: Vec<i16> [0+],
        repartition_source_topics: Vec<i16> [0+],
    }

    /// An internal topic of an application, which the broker creates.
    struct TopicInfo {
        name: Str [0+],
        /// The required partition count, or 0 to derive it from the topology.
        partitions: i32 [0+],
        /// The replication factor, or 0 for the broker's default.
        replication_factor: i16 [0+],
        topic_configs: Vec<KeyValue> [0+],
    }

    /// A topic config or a client tag.
    struct KeyValue {
        key: Str [0+],
        value: Str [0+],
    }

    /// The address at which an application instance serves interactive queries.
    struct Endpoint {
        host: Str [0+],
        port: u16 [0+],
    }

    /// Tasks of one subtopology.
    struct TaskIds {
        subtopology_id: Str [0+],
        partitions: Vec<i32> [0+],
    }

    /// The sum of the changelog offsets of one task.
    struct TaskOffset {
        subtopology_id: Str [0+],
        partition: i32 [0+],
        offset: i64 [0+],
    }

    /// The `StreamsGroupHeartbeat` response. The task lists are null if the assignment has not changed.
    struct StreamsGroupHeartbeatResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        member_id: Str [0+],
        member_epoch: i32 [0+],
        heartbeat_interval_ms: i32 [0+],
        acceptable_recovery_lag: i32 [0+],
        task_offset_interval_ms: i32 [0+],
        status: Option<Vec<Status>> [0+],
        active_tasks: Option<Vec<TaskIds>> [0+],
        standby_tasks: Option<Vec<TaskIds>> [0+],
        warmup_tasks: Option<Vec<TaskIds>> [0+],
        endpoint_information_epoch: i32 [0+],
        /// One entry for each member that has an endpoint. Null if the member already has this epoch.
        partitions_by_user_endpoint: Option<Vec<EndpointToPartitions>> [0+],
    }

    /// A condition of the group that the application should know about.
    struct Status {
        /// A [`StatusCode`].
        status_code: i8 [0+],
        status_detail: Str [0+],
    }

    /// The source partitions of one member's tasks.
    struct EndpointToPartitions {
        user_endpoint: Endpoint [0+],
        active_partitions: Vec<TopicPartitions> [0+],
        standby_partitions: Vec<TopicPartitions> [0+],
    }

    /// Partitions of one topic.
    struct TopicPartitions {
        topic: Str [0+],
        partitions: Vec<i32> [0+],
    }
}

/// The values of [`Status::status_code`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StatusCode {
    /// The member's topology epoch is lower than the group's.
    StaleTopology = 0,
    /// A source topic does not exist.
    MissingSourceTopics = 1,
    /// The partition count of a topic does not fit the topology.
    IncorrectlyPartitionedTopics = 2,
    /// A repartition or changelog topic has not been created yet.
    MissingInternalTopics = 3,
    /// A member has asked the whole application to shut down.
    ShutdownApplication = 4,
    /// The coordinator has postponed computing the assignment.
    AssignmentDelayed = 5,
}
