//! Configuration of consumer groups.

use broker_config::group::{CONSUMER_TIMINGS, GroupSettings, SHARE_TIMINGS, Timing, assignor_name};

use crate::group::assignor::Assignor;
use crate::limits;

/// The settings for one type of group, such as `group.consumer.*`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerPolicy {
    /// The session timeout.
    pub session: Timing,
    /// The heartbeat interval sent to members.
    pub heartbeat: Timing,
    /// The minimum interval between two target assignments.
    pub assignment: Timing,
    /// The maximum number of members in a group.
    pub members_max: usize,
    /// The assignors that members may request. The first is the default.
    pub assignors: Vec<Assignor>,
    /// Whether a non-empty classic group may be upgraded to a consumer group.
    pub allows_upgrade: bool,
    /// Whether a non-empty consumer group may be downgraded to a classic group.
    pub allows_downgrade: bool,
}

impl ConsumerPolicy {
    /// Returns the default settings for share groups.
    pub(crate) fn default_for_share_groups() -> Self {
        let timings = [[45_000, 45_000, 60_000], [5_000, 5_000, 15_000], [0, 100, 15_000]];
        Self::without_choices(Timing::all(SHARE_TIMINGS, timings), limits::MEMBERS_PER_GROUP_MAX)
    }

    /// Returns the settings for a type of group that has a fixed assignor and cannot migrate.
    pub(crate) fn without_choices([session, heartbeat, assignment]: [Timing; 3], members_max: usize) -> Self {
        Self {
            session,
            heartbeat,
            assignment,
            members_max: members_max.min(limits::MEMBERS_PER_GROUP_MAX),
            assignors: Vec::new(),
            allows_upgrade: false,
            allows_downgrade: false,
        }
    }
}

impl Default for ConsumerPolicy {
    /// Returns Kafka's defaults.
    fn default() -> Self {
        let [session, heartbeat, assignment] = Timing::all(
            CONSUMER_TIMINGS,
            [[45_000, 45_000, 60_000], [5_000, 5_000, 15_000], [0, 1_000, 15_000]],
        );
        Self {
            session,
            heartbeat,
            assignment,
            members_max: limits::MEMBERS_PER_GROUP_MAX,
            assignors: vec![Assignor::Uniform, Assignor::Range],
            allows_upgrade: true,
            allows_downgrade: true,
        }
    }
}

impl From<&GroupSettings> for ConsumerPolicy {
    fn from(settings: &GroupSettings) -> Self {
        let [session, heartbeat, assignment] = settings.timings();
        let allows = |direction| {
            [direction, "bidirectional"]
                .iter()
                .any(|value| settings.migration_policy.eq_ignore_ascii_case(value))
        };
        Self {
            session,
            heartbeat,
            assignment,
            members_max: (settings.consumer_max_size as usize).min(limits::MEMBERS_PER_GROUP_MAX),
            assignors: settings
                .assignors
                .iter()
                .filter_map(|name| Assignor::from_name(assignor_name(name)?))
                .collect(),
            allows_upgrade: allows("upgrade"),
            allows_downgrade: allows("downgrade"),
        }
    }
}
