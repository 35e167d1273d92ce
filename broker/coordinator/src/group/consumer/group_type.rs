//! The types of groups whose assignments the coordinator computes.

use wire::kafka::ErrorCode;

use super::heartbeat::GroupError;
use crate::group::classic::GroupState;
use crate::group::group_coordinator::GroupCoordinator;
use crate::group::member_ids::truncate_str;
use crate::limits;

/// The type of a group that is not a classic group. The discriminants are stored in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupType {
    /// Each partition has one owner (KIP-848).
    Consumer = 0,
    /// Several members read a partition through its queue (KIP-932).
    Share = 1,
    /// The members own the tasks of a Kafka Streams topology (KIP-1071).
    Streams = 2,
}

impl GroupType {
    pub(super) fn from_code(code: i8) -> Self {
        [Self::Share, Self::Streams].into_iter().find(|known| *known as i8 == code).unwrap_or(Self::Consumer)
    }

    /// Returns the name of the type, which is also its protocol type and the name of its rebalance protocol.
    pub fn name(self) -> &'static str {
        match self {
            Self::Consumer => "consumer",
            Self::Share => "share",
            Self::Streams => "streams",
        }
    }
}

impl<T> GroupCoordinator<T> {
    /// Returns the type of a group, or `None` if it is a classic group, does not exist or is being deleted.
    pub(crate) fn group_type(&self, id: &str) -> Option<GroupType> {
        self.consumer_groups.get(id).filter(|_| self.is_live(id)).map(|group| group.state.group_type())
    }

    /// Checks that the group exists and has this type. Fails with `GROUP_ID_NOT_FOUND`, as Kafka does.
    pub(super) fn check_group_type(&self, id: &str, expected: GroupType) -> Result<(), GroupError> {
        self.check_no_external_members(id)?;
        if self.group_type(id) == Some(expected) {
            return Ok(());
        }
        let name = truncate_str(id, limits::GROUP_ID_BYTES_MAX);
        let message = if self.is_live(id) {
            format!("Group {name} is not a {} group.", expected.name())
        } else {
            format!("Group {name} not found.")
        };
        Err(GroupError::new(ErrorCode::GroupIdNotFound, message))
    }

    /// Returns whether the type of a group allows a `JoinGroup`.
    pub(crate) fn accepts_classic_members(&self, id: &str) -> bool {
        match self.group_type(id) {
            None | Some(GroupType::Consumer) => true,
            Some(GroupType::Share) => false,
            Some(GroupType::Streams) => {
                self.consumer_groups.get(id).is_some_and(|group| group.state.members.is_empty())
            }
        }
    }

    fn is_live(&self, id: &str) -> bool {
        self.groups.get(id).is_some_and(|group| group.state() != GroupState::Dead)
    }
}
