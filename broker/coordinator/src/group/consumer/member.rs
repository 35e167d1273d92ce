//! A member of a consumer group: its info, target assignment and current assignment.
//!
//! All partition lists are sorted.

use std::sync::Arc;

use wire::kafka::consumer_group_records::{ClassicMember, ClassicProtocol, StreamsMember};
use wire::kafka::{Str, Uuid};

use crate::group::assignor::Assignor;
use crate::group::classic::TopicSet;
use crate::limits;

/// The member epoch with which a member joins.
pub(super) const JOIN_EPOCH: i32 = 0;
/// The member epoch with which a member leaves.
pub(super) const LEAVE_EPOCH: i32 = -1;
/// The member epoch with which a static member leaves while reserving its partitions for its instance ID.
pub(super) const STATIC_LEAVE_EPOCH: i32 = -2;

/// A topic ID and a partition index.
pub(super) type TopicIdPartition = (Uuid, i32);
/// A partition and the epoch at which the member received it.
pub(super) type OwnedPartition = (TopicIdPartition, i32);

/// A member of a consumer group. Each field has its own record, and is the default if that record is absent.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Member {
    pub(super) info: Arc<MemberInfo>,
    /// The target assignment. `None` until one has been computed with this member.
    pub(super) target: Option<Arc<[TopicIdPartition]>>,
    pub(super) current: Arc<CurrentAssignment>,
}

/// The identity, subscription and settings that a member has sent.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct MemberInfo {
    pub(super) instance_id: Option<Str>,
    pub(super) rack_id: Option<Str>,
    pub(super) client_id: Str,
    pub(super) client_host: Str,
    pub(super) topics: Arc<TopicSet>,
    /// The subscription regex. Never an empty string.
    pub(super) regex: Option<Str>,
    pub(super) rebalance_timeout_ms: i32,
    pub(super) assignor: Option<Assignor>,
    pub(super) classic: Option<ClassicMember>,
    pub(super) streams: Option<Arc<StreamsMember>>,
}

/// A member's epoch and the partitions that it currently owns.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct CurrentAssignment {
    pub(super) epoch: i32,
    /// The epoch that the member still has if it missed the last response.
    pub(super) previous_epoch: i32,
    pub(super) progress: ReconcileState,
    pub(super) assigned: Vec<OwnedPartition>,
    /// Partitions that the member must revoke. It owns them until it acknowledges the revocation.
    pub(super) revoking: Vec<OwnedPartition>,
}

/// A member's progress toward its target assignment. The discriminants are stored in the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ReconcileState {
    #[default]
    Stable = 0,
    /// The member must revoke partitions.
    Unrevoked = 1,
    /// The member is waiting for other members to revoke partitions.
    Unreleased = 2,
}

impl Member {
    pub(super) fn target(&self) -> &[TopicIdPartition] {
        self.target.as_deref().unwrap_or_default()
    }

    /// Returns the additional cost of removing this member, in units of [`limits::MEMBERS_PER_STEP`].
    pub(super) fn removal_cost(&self) -> usize {
        (self.info.topics.count() + self.current.assigned.len() + self.current.revoking.len())
            / limits::ITEMS_PER_COST_UNIT
    }

    pub(super) fn is_classic(&self) -> bool {
        self.info.classic.is_some()
    }
}

impl MemberInfo {
    /// Returns the protocols of a classic member. The slice is empty for other members.
    pub(super) fn protocols(&self) -> &[ClassicProtocol] {
        self.classic.as_ref().map_or(&[], |classic| &classic.protocols)
    }
}

impl CurrentAssignment {
    /// Returns the epoch at which the member received `partition`, or `None` if it does not own it.
    pub(super) fn assignment_epoch(&self, partition: TopicIdPartition) -> Option<i32> {
        find_epoch(&self.assigned, partition).or_else(|| find_epoch(&self.revoking, partition))
    }

    /// Returns the assigned partitions, excluding those being revoked.
    pub(super) fn partitions(&self) -> impl Iterator<Item = TopicIdPartition> {
        self.assigned.iter().map(|owned| owned.0)
    }
}

pub(super) fn find_epoch(partitions: &[OwnedPartition], partition: TopicIdPartition) -> Option<i32> {
    partitions.binary_search_by_key(&partition, |owned| owned.0).ok().map(|at| partitions[at].1)
}

/// Groups sorted partitions into `(topic ID, partition indexes)` pairs.
pub(super) fn by_topic(
    sorted: impl Iterator<Item = TopicIdPartition>,
) -> impl Iterator<Item = (Uuid, Vec<i32>)> {
    let mut remaining = sorted.peekable();
    std::iter::from_fn(move || {
        let topic = remaining.peek()?.0;
        Some((topic, std::iter::from_fn(|| Some(remaining.next_if(|next| next.0 == topic)?.1)).collect()))
    })
}

/// Collects partitions into a sorted list without duplicates.
pub(super) fn sorted(partitions: impl Iterator<Item = TopicIdPartition>) -> Vec<TopicIdPartition> {
    let mut list: Vec<_> = partitions.collect();
    list.sort_unstable();
    list.dedup();
    list
}
