//! `ShareGroupDescribe` (key 77): describes share groups and their members (KIP-932).

use super::consumer_group_describe::DescribedAssignment;
use super::types::Str;

messages! {
    api ShareGroupDescribe: ShareGroupDescribeRequest -> ShareGroupDescribeResponse, versions 1-1;
    flexible 0+;

    /// The `ShareGroupDescribe` request, which lists the groups to describe.
    struct ShareGroupDescribeRequest {
        group_ids: Vec<Str> [0+],
        include_authorized_operations: bool [0+],
    }

    /// The `ShareGroupDescribe` response, with a description of each group.
    struct ShareGroupDescribeResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        groups: Vec<DescribedShareGroup> [0+],
    }

    /// The description of one group, or an error.
    struct DescribedShareGroup {
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        group_id: Str [0+],
        group_state: Str [0+],
        group_epoch: i32 [0+],
        assignment_epoch: i32 [0+],
        assignor_name: Str [0+],
        members: Vec<DescribedShareMember> [0+],
        /// A bit field of the authorized operations, or `i32::MIN` if not requested.
        authorized_operations: i32 [0+] = i32::MIN,
    }

    /// The description of one group member.
    struct DescribedShareMember {
        member_id: Str [0+],
        rack_id: Option<Str> [0+],
        member_epoch: i32 [0+],
        client_id: Str [0+],
        client_host: Str [0+],
        subscribed_topic_names: Vec<Str> [0+],
        assignment: DescribedAssignment [0+],
    }
}
