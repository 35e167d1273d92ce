//! `DescribeGroups` (key 15): describes classic groups and their members.

use bytes::Bytes;

use super::types::Str;

messages! {
    api DescribeGroups: DescribeGroupsRequest -> DescribeGroupsResponse, versions 0-6;
    flexible 5+;

    /// The `DescribeGroups` request, which lists the groups to describe.
    struct DescribeGroupsRequest {
        groups: Vec<Str> [0+],
        include_authorized_operations: bool [3+],
    }

    /// The `DescribeGroups` response, with a description of each group.
    struct DescribeGroupsResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [1+ ignorable],
        groups: Vec<DescribedGroup> [0+],
    }

    /// The description of one group, or an error.
    struct DescribedGroup {
        error_code: i16 [0+],
        error_message: Option<Str> [6+],
        group_id: Str [0+],
        group_state: Str [0+],
        protocol_type: Str [0+],
        protocol_data: Str [0+],
        members: Vec<DescribedGroupMember> [0+],
        /// A bit field of the authorized operations, or `i32::MIN` if not requested.
        authorized_operations: i32 [3+] = i32::MIN,
    }

    /// The description of one group member.
    struct DescribedGroupMember {
        member_id: Str [0+],
        group_instance_id: Option<Str> [4+ ignorable],
        client_id: Str [0+],
        client_host: Str [0+],
        member_metadata: Bytes [0+],
        member_assignment: Bytes [0+],
    }
}
