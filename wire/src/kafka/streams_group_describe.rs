//! `StreamsGroupDescribe` (key 89): describes streams groups, their topologies and their members (KIP-1071).

use super::streams_group_heartbeat::{Endpoint, KeyValue, TaskIds, TaskOffset, TopicInfo};
use super::types::Str;

messages! {
    api StreamsGroupDescribe: StreamsGroupDescribeRequest -> StreamsGroupDescribeResponse, versions 0-0;
    flexible 0+;

    /// The `StreamsGroupDescribe` request, which lists the groups to describe.
    struct StreamsGroupDescribeRequest {
        group_ids: Vec<Str> [0+],
        include_authorized_operations: bool [0+],
    }

    /// The `StreamsGroupDescribe` response, with a description of each group.
    struct StreamsGroupDescribeResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        groups: Vec<DescribedStreamsGroup> [0+],
    }

    /// The description of one group, or an error.
    struct DescribedStreamsGroup {
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        group_id: Str [0+],
        group_state: Str [0+],
        group_epoch: i32 [0+],
        assignment_epoch: i32 [0+],
        topology: Option<DescribedTopology> [0+],
        members: Vec<DescribedStreamsMember> [0+],
        /// A bit field of the authorized operations, or `i32::MIN` if not requested.
        authorized_operations: i32 [0+] = i32::MIN,
    }

    /// The topology of a group.
    struct DescribedTopology {
        epoch: i32 [0+],
        subtopologies: Option<Vec<DescribedSubtopology>> [0+],
    }

    /// A subtopology, with the partition counts of its internal topics if they are known.
    struct DescribedSubtopology {
        subtopology_id: Str [0+],
        source_topics: Vec<Str> [0+],
        repartition_sink_topics: Vec<Str> [0+],
        state_changelog_topics: Vec<TopicInfo> [0+],
        repartition_source_topics: Vec<TopicInfo> [0+],
    }

    /// The description of one group member.
    struct DescribedStreamsMember {
        member_id: Str [0+],
        member_epoch: i32 [0+],
        instance_id: Option<Str> [0+],
        rack_id: Option<Str> [0+],
        client_id: Str [0+],
        client_host: Str [0+],
        topology_epoch: i32 [0+],
        process_id: Str [0+],
        user_endpoint: Option<Endpoint> [0+],
        client_tags: Vec<KeyValue> [0+],
        task_offsets: Vec<TaskOffset> [0+],
        task_end_offsets: Vec<TaskOffset> [0+],
        assignment: TaskAssignment [0+],
        target_assignment: TaskAssignment [0+],
        is_classic: bool [0+],
    }

    /// A member's current or target assignment.
    struct TaskAssignment {
        active_tasks: Vec<TaskIds> [0+],
        standby_tasks: Vec<TaskIds> [0+],
        warmup_tasks: Vec<TaskIds> [0+],
    }
}
