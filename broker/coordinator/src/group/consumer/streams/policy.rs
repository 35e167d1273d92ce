//! Configuration of streams groups.

use broker_config::group::{GroupSettings, STREAMS_TIMINGS, Timing};

use crate::group::consumer::ConsumerPolicy;
use crate::limits;

/// The `group.streams.*` settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamsPolicy {
    /// The settings that all types of groups have.
    pub membership: ConsumerPolicy,
    /// The number of standby replicas of each stateful task.
    pub standby_replicas: Timing,
    /// How long the first assignment of an empty group waits for more members.
    pub initial_delay: Timing,
}

impl Default for StreamsPolicy {
    /// Returns Kafka's defaults.
    fn default() -> Self {
        let timings = [[45_000, 45_000, 60_000], [5_000, 5_000, 15_000], [0, 1_000, 15_000]];
        Self {
            membership: ConsumerPolicy::without_choices(
                Timing::all(STREAMS_TIMINGS, timings),
                limits::MEMBERS_PER_GROUP_MAX,
            ),
            standby_replicas: Timing::standby_replicas(0, 2),
            initial_delay: Timing::initial_rebalance_delay(3_000),
        }
    }
}

impl From<&GroupSettings> for StreamsPolicy {
    fn from(settings: &GroupSettings) -> Self {
        Self {
            membership: ConsumerPolicy::without_choices(
                settings.streams_timings(),
                settings.streams_max_size as usize,
            ),
            standby_replicas: settings.standby_replicas(),
            initial_delay: Timing::initial_rebalance_delay(settings.streams_initial_delay_ms),
        }
    }
}
