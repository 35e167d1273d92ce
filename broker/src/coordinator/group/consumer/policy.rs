//! What an operator may set of consumer groups.

use crate::config::group::{GroupSettings, Timing, assignor_name};
use crate::coordinator::group::assignor::Assignor;
use crate::coordinator::limits;

/// The settings `group.consumer.*`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerPolicy {
    /// How long a member may be silent.
    pub session: Timing,
    /// How often it is told to speak.
    pub heartbeat: Timing,
    /// The shortest time between two targets.
    pub assignment: Timing,
    /// The most members of one group.
    pub members_max: usize,
    /// Those that members may ask for; the first is for groups in which none does.
    pub assignors: Vec<Assignor>,
    /// Whether a classic group with members may become a consumer group,
    pub upgrades: bool,
    /// and the other way.
    pub downgrades: bool,
}

impl Default for ConsumerPolicy {
    /// Kafka's defaults.
    fn default() -> Self {
        let [session, heartbeat, assignment] =
            Timing::all([[45_000, 45_000, 60_000], [5_000, 5_000, 15_000], [0, 1_000, 15_000]]);
        Self {
            session,
            heartbeat,
            assignment,
            members_max: limits::MEMBERS_PER_GROUP_MAX,
            assignors: vec![Assignor::Uniform, Assignor::Range],
            upgrades: true,
            downgrades: true,
        }
    }
}

impl From<&GroupSettings> for ConsumerPolicy {
    fn from(settings: &GroupSettings) -> Self {
        let [session, heartbeat, assignment] = settings.timings();
        let migrates = |way| {
            [way, "bidirectional"].iter().any(|word| settings.migration_policy.eq_ignore_ascii_case(word))
        };
        Self {
            session,
            heartbeat,
            assignment,
            members_max: (settings.consumer_max_size as usize).min(limits::MEMBERS_PER_GROUP_MAX),
            assignors: settings
                .assignors
                .iter()
                .filter_map(|name| Assignor::named(assignor_name(name)?))
                .collect(),
            upgrades: migrates("upgrade"),
            downgrades: migrates("downgrade"),
        }
    }
}
