//! Validation of offset commits and fetches, and offset expiration, for consumer groups.

use wire::kafka::ErrorCode;
use wire::kafka::consumer_offsets::OffsetCommitValue;
use wire::kafka::offset_commit::OffsetCommitRequest;
use wire::kafka::offset_fetch::OffsetFetchRequestGroup;

use super::group_type::GroupType;
use super::member::{JOIN_EPOCH, Member};
use super::step::ConsumerGroup;
use super::streams::{Role, consumer_of};
use crate::group::group_coordinator::GroupCoordinator;

/// The first `OffsetCommit` version that supports member epochs.
const MEMBER_EPOCH_MIN_VERSION: i16 = 9;

impl<T> ConsumerGroup<T> {
    /// Checks that the sender may commit offsets.
    ///
    /// An older member epoch is accepted if the member has owned all the partitions since that epoch
    /// (KIP-1251).
    pub(crate) fn check_commit(
        &self,
        request: &OffsetCommitRequest,
        api_version: i16,
    ) -> Result<(), ErrorCode> {
        if self.state.group_type() == GroupType::Share {
            return Err(ErrorCode::GroupIdNotFound);
        }
        let epoch = request.generation_id_or_member_epoch;
        if epoch < JOIN_EPOCH && self.state.members.is_empty() {
            return Ok(());
        }
        let member = self.state.members.get(&request.member_id).ok_or(ErrorCode::UnknownMemberId)?;
        if !member.is_classic() && api_version < MEMBER_EPOCH_MIN_VERSION {
            return Err(ErrorCode::UnsupportedVersion);
        }
        let mut partitions = request.topics.iter().flat_map(|topic| {
            // In a streams group, a partition belongs to the owner of the active task that consumes it.
            let subtopology =
                self.state.topology.as_ref().and_then(|topology| consumer_of(topology, &topic.name));
            let id = subtopology.map_or(topic.topic_id, |index| Role::Active.of(index));
            topic.partitions.iter().map(move |partition| (id, partition.partition_index))
        });
        let owned_at_epoch = |partition| {
            member.current.assignment_epoch(partition).is_some_and(|assigned_at| assigned_at <= epoch)
        };
        if epoch == member.current.epoch || (epoch < member.current.epoch && partitions.all(owned_at_epoch)) {
            return Ok(());
        }
        Err(epoch_error(member))
    }

    pub(crate) fn is_subscribed_to(&self, topic: &str) -> bool {
        self.state.is_subscribed_to(topic)
    }

    /// Returns whether a committed offset has expired.
    ///
    /// Only offsets of unsubscribed topics expire. Retention counts from the commit or, in an empty group,
    /// from when the last member left if that is later.
    pub(crate) fn is_expired(
        &self,
        topic: &str,
        value: &OffsetCommitValue,
        now_ms: i64,
        retention_ms: i64,
    ) -> bool {
        let state = &self.state;
        let emptied_ms = if state.members.is_empty() { state.target.timestamp } else { i64::MIN };
        let until_ms = match value.expire_timestamp {
            -1 => value.commit_timestamp.max(emptied_ms).saturating_add(retention_ms),
            expire_ms => expire_ms,
        };
        // An unresolved regex may turn out to match the topic.
        let knows_topics = state.resolved_regexes.len() >= state.counts.regexes.len();
        now_ms >= until_ms && knows_topics && !state.is_subscribed_to(topic)
    }
}

impl<T> GroupCoordinator<T> {
    /// Checks the member ID and epoch of an `OffsetFetch` for a consumer group. Requests without either are
    /// allowed.
    pub fn check_fetch(&self, request: &OffsetFetchRequestGroup) -> Result<(), ErrorCode> {
        let id = request.member_id.as_deref().unwrap_or_default();
        let is_anonymous = id.is_empty() && request.member_epoch < JOIN_EPOCH;
        let Some(group) = self.consumer_groups.get(&request.group_id).filter(|_| !is_anonymous) else {
            return Ok(());
        };
        let member = group.state.members.get(id).ok_or(ErrorCode::UnknownMemberId)?;
        if request.member_epoch == member.current.epoch { Ok(()) } else { Err(epoch_error(member)) }
    }
}

fn epoch_error(member: &Member) -> ErrorCode {
    if member.is_classic() { ErrorCode::IllegalGeneration } else { ErrorCode::StaleMemberEpoch }
}
