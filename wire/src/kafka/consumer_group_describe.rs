//! `ConsumerGroupDescribe` (key 69): groups of the newer protocol and their members (KIP-848).

use super::types::{Str, Uuid};

messages! {
    api ConsumerGroupDescribe: ConsumerGroupDescribeRequest -> ConsumerGroupDescribeResponse, versions 0-1;
    flexible 0+;

    /// Groups to describe.
    struct ConsumerGroupDescribeRequest {
        group_ids: Vec<Str> [0+],
        include_authorized_operations: bool [0+],
    }

    /// The groups.
    struct ConsumerGroupDescribeResponse {
        /// How long the client was, or is to be, held back for its quota (KIP-219).
        throttle_time_ms: i32 [0+],
        groups: Vec<DescribedConsumerGroup> [0+],
    }

    /// A group or why it cannot be described.
    struct DescribedConsumerGroup {
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        group_id: Str [0+],
        group_state: Str [0+],
        group_epoch: i32 [0+],
        assignment_epoch: i32 [0+],
        assignor_name: Str [0+],
        members: Vec<DescribedConsumer> [0+],
        /// Bit field; `i32::MIN` when not asked for.
        authorized_operations: i32 [0+] = i32::MIN,
    }

    /// One member.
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
        /// 0 speaks the classic protocol, 1 the newer (KIP-1099).
        member_type: i8 [1+ ignorable] = -1,
    }

    /// What a member has, or is to have.
    struct DescribedAssignment {
        topic_partitions: Vec<DescribedPartitions> [0+],
    }

    /// Partitions of one topic.
    struct DescribedPartitions {
        topic_id: Uuid [0+],
        topic_name: Str [0+],
        partitions: Vec<i32> [0+],
    }
}
