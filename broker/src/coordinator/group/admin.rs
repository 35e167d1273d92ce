//! What operators ask: `DescribeGroups`, `ListGroups`.

use wire::kafka::describe_groups::DescribedGroup;
use wire::kafka::list_groups::{ListGroupsRequest, ListedGroup};
use wire::kafka::{ErrorCode, Str};

use super::classic::GroupState;
use super::group_coordinator::GroupCoordinator;
use super::records::OffsetKey;

/// The first version of `DescribeGroups` that says when there is no such group (KIP-1043).
const DESCRIBE_NOT_FOUND_FROM: i16 = 6;
const CLASSIC: &str = "classic";

impl<T> GroupCoordinator<T> {
    /// One group as `DescribeGroups` shows it. Authorised operations are the caller's to fill in.
    pub fn describe(&self, api_version: i16, group_id: &Str) -> DescribedGroup {
        let is_classic = !self.consumers.has(group_id);
        match self.groups.get(group_id) {
            Some(group) if is_classic && group.state() != GroupState::Dead => group.describe(),
            _ => {
                let absent = DescribedGroup {
                    group_id: group_id.clone(),
                    group_state: GroupState::Dead.name().into(),
                    ..DescribedGroup::default()
                };
                if api_version < DESCRIBE_NOT_FOUND_FROM {
                    return absent;
                }
                let why = if is_classic { "not found" } else { "is not a classic group" };
                DescribedGroup {
                    error_code: ErrorCode::GroupIdNotFound.code(),
                    error_message: Some(format!("Group {group_id} {why}.").into()),
                    ..absent
                }
            }
        }
    }

    /// So many positions, in the order of their keys; none where the first is still on its way to the log.
    pub fn positions_behind(&self, last: Option<&OffsetKey>, count: usize) -> Vec<(OffsetKey, Option<i64>)> {
        self.offsets.positions_behind(last, count)
    }

    /// The groups here that the request's filters let through; letter case does not matter.
    pub fn list(&self, request: &ListGroupsRequest) -> Vec<ListedGroup> {
        let allows = |filter: &[Str], name: &str| {
            filter.is_empty() || filter.iter().any(|wanted| wanted.trim().eq_ignore_ascii_case(name))
        };
        let groups = self.groups.values().filter(|group| group.state() != GroupState::Dead);
        let listed = groups.map(|group| match self.consumers.get(group.id()) {
            Some(consumers) => consumers.listed(),
            None => ListedGroup {
                group_id: group.id().clone(),
                protocol_type: group.protocol_type().cloned().unwrap_or_default(),
                group_state: Str::from_static(group.state().name()),
                group_type: Str::from_static(CLASSIC),
            },
        });
        listed
            .filter(|group| allows(&request.types_filter, &group.group_type))
            .filter(|group| allows(&request.states_filter, &group.group_state))
            .collect()
    }
}
