//! Configuration of the group coordinator.

use broker_config::group::GroupSettings;

use super::consumer::streams::StreamsPolicy;
use super::consumer::{ConsumerPolicy, GroupType};
use crate::limits;

/// The group and offset settings, converted to milliseconds and bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupPolicy {
    /// The minimum session timeout that a member may request.
    pub session_timeout_ms_min: i32,
    /// The maximum session timeout that a member may request.
    pub session_timeout_ms_max: i32,
    /// How long the first rebalance of an empty group waits for more members to join.
    pub initial_rebalance_delay_ms: i32,
    /// The maximum length of a new group's ID, in bytes.
    pub group_id_bytes_max: usize,
    /// The maximum number of members in a classic group.
    pub members_max: usize,
    /// How long unused offsets are retained.
    pub offsets_retention_ms: i64,
    /// The interval between checks for expired offsets.
    pub offsets_sweep_interval_ms: i64,
    /// The maximum length of offset metadata, in UTF-16 code units as in Kafka.
    pub offset_metadata_max: usize,
    /// The settings for groups that use the consumer protocol.
    pub consumer: ConsumerPolicy,
    /// The settings for share groups.
    pub share: ConsumerPolicy,
    /// The settings for streams groups.
    pub streams: StreamsPolicy,
}

impl GroupPolicy {
    /// Returns the settings for one type of group.
    pub fn of(&self, group_type: GroupType) -> &ConsumerPolicy {
        match group_type {
            GroupType::Consumer => &self.consumer,
            GroupType::Share => &self.share,
            GroupType::Streams => &self.streams.membership,
        }
    }
}

impl Default for GroupPolicy {
    /// Returns Kafka's defaults.
    fn default() -> Self {
        Self {
            session_timeout_ms_min: 6_000,
            session_timeout_ms_max: 1_800_000,
            initial_rebalance_delay_ms: 3_000,
            group_id_bytes_max: limits::GROUP_ID_BYTES_MAX,
            members_max: limits::MEMBERS_PER_GROUP_MAX,
            offsets_retention_ms: 7 * 24 * 60 * 60 * 1000,
            offsets_sweep_interval_ms: 600_000,
            offset_metadata_max: 4_096,
            consumer: ConsumerPolicy::default(),
            share: ConsumerPolicy::default_for_share_groups(),
            streams: StreamsPolicy::default(),
        }
    }
}

impl From<&GroupSettings> for GroupPolicy {
    fn from(settings: &GroupSettings) -> Self {
        Self {
            session_timeout_ms_min: settings.min_session_timeout_ms,
            session_timeout_ms_max: settings.max_session_timeout_ms,
            initial_rebalance_delay_ms: settings.initial_rebalance_delay_ms.max(0),
            group_id_bytes_max: limits::GROUP_ID_BYTES_MAX,
            members_max: usize::try_from(settings.max_size).unwrap_or(0).min(limits::MEMBERS_PER_GROUP_MAX),
            offsets_retention_ms: i64::from(settings.offsets_retention_minutes) * 60_000,
            offsets_sweep_interval_ms: settings.offsets_retention_check_interval_ms.max(1),
            offset_metadata_max: usize::try_from(settings.offset_metadata_max_bytes).unwrap_or(0),
            consumer: settings.into(),
            streams: settings.into(),
            share: ConsumerPolicy::without_choices(
                settings.share_timings(),
                settings.share_max_size as usize,
            ),
        }
    }
}
