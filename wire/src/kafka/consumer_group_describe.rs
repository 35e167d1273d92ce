//! `ConsumerGroupDescribe` (key 69): describes groups that use the consumer protocol, and their members
//! (KIP-848).

use super::types::{Str, Uuid};

messages! {
    api ConsumerGroupDescribe: ConsumerGroupDescribeRequest -> ConsumerGroupDescribeResponse, versions 0-1;
    flexible 0+;

    /// The `ConsumerGroupDescribe` request, which lists the groups to describe.
    struct ConsumerGroupDescribeRequest {
        group_ids: Vec<Str> [0+],
        include_authorized_operations: bool [0+],
    }

    /// The `ConsumerGroupDescribe` response, with a description of each group.
    struct ConsumerGroupDescribeResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        groups: Vec<DescribedConsumerGroup> [0+],
    }

    /// The description of one group, or an error.
    struct DescribedConsumerGroup {
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        group_id: Str [0+],
        group_state: Str [0+],
        group_epoch: i32 [0+],
        assignment_epoch: i32 [0+],
        assignor_name: Str [0+],
        members: Vec<DescribedConsumer> [0+],
        /// A bit field of the authorized operations, or `i32::MIN` if not requested.
        authorized_operations: i32 [0+] = i32::MIN,
    }

    /// The description of one group member.
    struct DescribedConsumer {
        member_id: Str [0+],
        instance_id: Option<Str> [0+],
        rack_id: Option<Str> [0+],
        member_epoch: i32 [0+],
        client_id: Str [0+],
        client_host: Str [0+],
        subscribed_topic_names: Vec<Str> [0+],
        subscribed_topic_regex: Option<Str> [0+],
        assignment: DescribedAssignment [0+],
        target_assignment: DescribedAssignment [0+],
        /// The member's protocol: 0 for classic, 1 for consumer (KIP-1099).
        member_type: i8 [1+ ignorable] = -1,
    }

    /// A member's current or target assignment.
    struct DescribedAssignment {
        topic_partitions: Vec<DescribedPartitions> [0+],
    }

    /// The assigned partitions of one topic.
    struct DescribedPartitions {
        topic_id: Uuid [0+],
        topic_name: Str [0+],
        partitions: Vec<i32> [0+],
    }
}
