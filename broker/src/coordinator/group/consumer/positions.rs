//! What members of a consumer group mean for its positions: who may commit and fetch them, and which may be forgotten.

use wire::kafka::ErrorCode;
use wire::kafka::consumer_offsets::OffsetCommitValue;
use wire::kafka::offset_commit::OffsetCommitRequest;
use wire::kafka::offset_fetch::OffsetFetchRequestGroup;

use super::member::{JOINS, Member};
use super::step::ConsumerGroup;
use crate::coordinator::group::group_coordinator::GroupCoordinator;

/// The first version of `OffsetCommit` that knows member epochs.
const EPOCHS_FROM: i16 = 9;

impl<T> ConsumerGroup<T> {
    /// Whether who commits may do so: with its epoch, or with an older one since which it has had these partitions (KIP-1251).
    pub(crate) fn check_commit(
        &self,
        request: &OffsetCommitRequest,
        api_version: i16,
    ) -> Result<(), ErrorCode> {
        let epoch = request.generation_id_or_member_epoch;
        if epoch < JOINS && self.state.members.is_empty() {
            return Ok(());
        }
        let member = self.state.members.get(&request.member_id).ok_or(ErrorCode::UnknownMemberId)?;
        if !member.is_classic() && api_version < EPOCHS_FROM {
            return Err(ErrorCode::UnsupportedVersion);
        }
        let mut partitions = request
            .topics
            .iter()
            .flat_map(|topic| topic.partitions.iter().map(|each| (topic.topic_id, each.partition_index)));
        let had_then = |partition| member.current.since(partition).is_some_and(|since| since <= epoch);
        if epoch == member.current.epoch || (epoch < member.current.epoch && partitions.all(had_then)) {
            return Ok(());
        }
        Err(wrong_epoch(member))
    }

    pub(crate) fn is_subscribed_to(&self, topic: &str) -> bool {
        self.state.is_subscribed_to(topic)
    }

    /// A position in a topic that nobody wants gets old from its commit; in an empty group not before the last member left.
    pub(crate) fn is_expired(
        &self,
        topic: &str,
        value: &OffsetCommitValue,
        (now_ms, retention_ms): (i64, i64),
    ) -> bool {
        let state = &self.state;
        let emptied_ms = if state.members.is_empty() { state.target.timestamp } else { i64::MIN };
        let until_ms = match value.expire_timestamp {
            -1 => value.commit_timestamp.max(emptied_ms).saturating_add(retention_ms),
            own => own,
        };
        // An expression may turn out to match it.
        let knows_topics = state.matched.len() >= state.counts.expressions.len();
        now_ms >= until_ms && knows_topics && !state.is_subscribed_to(topic)
    }
}

impl<T> GroupCoordinator<T> {
    /// Who asks for positions as a member of a consumer group must be one, and have its epoch.
    pub fn check_fetch(&self, request: &OffsetFetchRequestGroup) -> Result<(), ErrorCode> {
        let id = request.member_id.as_deref().unwrap_or_default();
        let is_stranger = id.is_empty() && request.member_epoch < JOINS;
        let Some(group) = self.consumers.get(&request.group_id).filter(|_| !is_stranger) else {
            return Ok(());
        };
        let member = group.state.members.get(id).ok_or(ErrorCode::UnknownMemberId)?;
        if request.member_epoch == member.current.epoch { Ok(()) } else { Err(wrong_epoch(member)) }
    }
}

fn wrong_epoch(member: &Member) -> ErrorCode {
    if member.is_classic() { ErrorCode::IllegalGeneration } else { ErrorCode::StaleMemberEpoch }
}
