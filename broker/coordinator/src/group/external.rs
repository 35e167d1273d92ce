//! Groups whose members use another protocol, such as RocketMQ's.
//!
//! The protocol's front end tracks those members and accounts for their memory. The coordinator lists them, and
//! protects the group as if it had Kafka members. They are not persisted: the front end reports them again after a load.
//!
//! The offsets of such a group are [`PERMANENT`], so that an idle group does not lose them and skip its
//! backlog.

use std::collections::BTreeSet;

use wire::kafka::describe_groups::{DescribedGroup, DescribedGroupMember};
use wire::kafka::{ErrorCode, Str};

use super::classic::GroupState;
use super::consumer::{GroupError, GroupType};
use super::departures::ClientName;
use super::effects::{Caller, Now};
use super::group_coordinator::GroupCoordinator;

/// The protocol type of a group that has RocketMQ members, or no members and only [`PERMANENT`] offsets.
pub const ROCKETMQ_PROTOCOL_TYPE: &str = "rocketmq";
/// The metadata of a RocketMQ member that receives every message, and keeps its own offsets.
pub const BROADCAST_MEMBER: &[u8] = b"broadcast";
/// The metadata of any other RocketMQ push consumer. Such members read all queues, and always commit.
pub const PUSH_MEMBER: &[u8] = b"push";
/// The retention time of a commit whose offsets never expire, and the expire timestamp of those offsets.
pub const PERMANENT: i64 = i64::MAX;

impl<T> GroupCoordinator<T> {
    /// Replaces the external members of a group, and creates the group if necessary.
    ///
    /// # Errors
    /// Fails with `INCONSISTENT_GROUP_PROTOCOL` if the group has Kafka members or is a share group, and with
    /// `GROUP_MAX_SIZE_REACHED` if there is no memory for a new group. An empty list is always accepted.
    pub fn set_external_members(
        &mut self,
        caller: &Caller,
        id: &Str,
        protocol_type: &'static str,
        members: Vec<DescribedGroupMember>,
        now: Now,
    ) -> Result<(), ErrorCode> {
        self.fx.now = now;
        if members.is_empty() {
            if self.external.remove(id).is_some() {
                self.drop_if_unused(id);
            }
            return Ok(());
        }
        self.check_permanent_group(caller, id, ErrorCode::GroupMaxSizeReached)?;
        let is_taken = self.consumer_groups.is_in_use(id) || self.group_type(id) == Some(GroupType::Share);
        match self.groups.get(id).map(|group| (group.state(), group.has_pending_members())) {
            None => self.check_new_group(caller, id, ErrorCode::GroupMaxSizeReached)?,
            Some((GroupState::Dead, _)) => return Err(ErrorCode::CoordinatorNotAvailable),
            Some((GroupState::Empty, false)) if !is_taken => {}
            Some(_) => return Err(ErrorCode::InconsistentGroupProtocol),
        }
        let id = id.detached();
        self.groups.get_or_create(&id, caller.client_key, now.wall_ms);
        let described = DescribedGroup {
            group_id: id.clone(),
            group_state: Str::from_static(GroupState::Stable.name()),
            protocol_type: Str::from_static(protocol_type),
            members,
            ..DescribedGroup::default()
        };
        self.note_external_departures(&described);
        self.external.insert(id, described);
        self.check_invariants();
        Ok(())
    }

    /// Checks that a group exists, or that [`PERMANENT`] offsets leave room for another one.
    pub(super) fn check_permanent_group(
        &self,
        caller: &Caller,
        id: &str,
        out_of_memory: ErrorCode,
    ) -> Result<(), ErrorCode> {
        let memory = self.fx.member_memory.memory();
        let fits = self.groups.contains_key(id) || memory.admits_permanent_group(caller.client_key);
        if fits { Ok(()) } else { Err(out_of_memory) }
    }

    /// Remembers the members that are missing from the `next` state of a group, if they had a share of its queues.
    fn note_external_departures(&mut self, next: &DescribedGroup) {
        let Some(previous) = self.external.get(&next.group_id) else { return };
        let Some(group) = self.groups.get_mut(&next.group_id) else { return };
        let remaining: BTreeSet<&Str> = next.members.iter().map(|member| &member.member_id).collect();
        for member in &previous.members {
            // The member that stands for all POP consumers has no host.
            let has_queues = !member.client_host.is_empty() && member.member_metadata != BROADCAST_MEMBER;
            if has_queues && !remaining.contains(&member.member_id) {
                let client = ClientName { id: member.client_id.clone(), host: member.client_host.clone() };
                group.note_external_departure(client, self.fx.now.wall_ms);
            }
        }
    }

    /// Fails with `GROUP_ID_NOT_FOUND`, Kafka's error for a group of another type, if the group has external members.
    pub(super) fn check_no_external_members(&self, id: &str) -> Result<(), GroupError> {
        let Some(group) = self.external.get(id) else { return Ok(()) };
        let message = format!("Group {id} is in use by {} consumers.", group.protocol_type);
        Err(GroupError::new(ErrorCode::GroupIdNotFound, message))
    }

    /// Checks that no group has members of two protocols, in debug builds.
    pub(crate) fn check_invariants(&self) {
        if !cfg!(debug_assertions) {
            return;
        }
        for (id, external) in &self.external {
            assert!(!external.members.is_empty(), "a group is external only while it has members");
            assert_eq!(
                self.groups.get(id).map(|group| (group.state(), group.has_pending_members())),
                Some((GroupState::Empty, false)),
                "an external group has an empty classic group"
            );
            assert!(!self.consumer_groups.has_members(id), "an external group has no Kafka members");
        }
    }
}
