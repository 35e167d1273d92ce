//! Consumer group and committed offset settings.

use crate::definition::{Check, settings};

/// The classic rebalance protocol, which every group client supports.
pub(crate) const CLASSIC: &str = "classic";

/// The consumer rebalance protocol (KIP-848).
const CONSUMER: &str = "consumer";
const PROTOCOLS: &[&str] = &[CLASSIC, CONSUMER, "streams", "share"];

/// The names of the session timeout, heartbeat interval and assignment interval of a consumer group.
pub const CONSUMER_TIMINGS: [&str; 3] =
    ["consumer.session.timeout.ms", "consumer.heartbeat.interval.ms", "consumer.assignment.interval.ms"];
/// The names of the session timeout, heartbeat interval and assignment interval of a share group.
pub const SHARE_TIMINGS: [&str; 3] =
    ["share.session.timeout.ms", "share.heartbeat.interval.ms", "share.assignment.interval.ms"];
/// The names of the session timeout, heartbeat interval and assignment interval of a streams group.
pub const STREAMS_TIMINGS: [&str; 3] =
    ["streams.session.timeout.ms", "streams.heartbeat.interval.ms", "streams.assignment.interval.ms"];

/// The suffix of the consumer groups in which `corelane redrive` stores its positions. Their offsets never expire,
/// because the next run would then repeat every record that its source still has.
pub const REDRIVE_GROUP_SUFFIX: &str = ".corelane-redrive";
/// The start of the metadata of an offset that a POP queue has committed.
pub const POP_METADATA_PREFIX: &str = "rocketmq-pop:";
/// The suffix of the consumer groups of `corelane function run`, whose offsets never expire either. Unlike a prefix,
/// it keeps the group in the namespace of the function's name.
pub const FUNCTION_GROUP_SUFFIX: &str = ".corelane-function";

const MIGRATION_POLICIES: [&str; 4] = ["bidirectional", "upgrade", "downgrade", "disabled"];

settings! {
    /// Consumer group and committed offset settings.
    pub struct GroupSettings in GROUP {
        /// The minimum session timeout that a member of a classic group may request.
        "group.min.session.timeout.ms" => min_session_timeout_ms: i32 = Some("6000"), check: Check::AtLeast(0);
        /// The maximum session timeout that a member of a classic group may request.
        "group.max.session.timeout.ms" => max_session_timeout_ms: i32 = Some("1800000"), check: Check::AtLeast(0);
        /// How long the coordinator waits for more members to join before the first rebalance of an empty
        /// group.
        "group.initial.rebalance.delay.ms" => initial_rebalance_delay_ms: i32 = Some("3000"),
            check: Check::AtLeast(0);
        /// The maximum number of members in a group.
        "group.max.size" => max_size: i32 = Some("2147483647"), check: Check::AtLeast(1);
        /// The memory limit per shard for group state: IDs, members and committed offsets. A client cannot
        /// create more groups once its groups use as much memory as remains free. State that a group already
        /// holds is never rejected. If not set, it is derived from memory.bytes.
        "groups.bytes" => bytes_max: u64 = Some("25165824"), check: Check::AtLeast(1_048_576);
        /// The enabled rebalance protocols. Must include classic. As in Kafka, share groups are available
        /// whether or not share is listed.
        "group.coordinator.rebalance.protocols" => protocols: Vec<String> = Some("classic,consumer,share,streams"),
            check: Check::EachOf(PROTOCOLS);
        /// The session timeout for groups that use the consumer protocol. A member that sends no heartbeat
        /// for this long is removed.
        "group.consumer.session.timeout.ms" => consumer_session_ms: i32 = Some("45000"),
            check: Check::AtLeast(1);
        /// The minimum session timeout for the consumer protocol, including per-group overrides.
        "group.consumer.min.session.timeout.ms" => consumer_min_session_ms: i32 = Some("45000"),
            check: Check::AtLeast(1);
        /// The maximum session timeout for the consumer protocol, including per-group overrides.
        "group.consumer.max.session.timeout.ms" => consumer_max_session_ms: i32 = Some("60000"),
            check: Check::AtLeast(1);
        /// The heartbeat interval given to members that use the consumer protocol. A member that is waiting
        /// for partitions is asked to send a heartbeat every 500 ms.
        "group.consumer.heartbeat.interval.ms" => consumer_heartbeat_ms: i32 = Some("5000"),
            check: Check::AtLeast(1);
        /// The minimum heartbeat interval for the consumer protocol, including per-group overrides.
        "group.consumer.min.heartbeat.interval.ms" => consumer_min_heartbeat_ms: i32 = Some("5000"),
            check: Check::AtLeast(1);
        /// The maximum heartbeat interval for the consumer protocol, including per-group overrides.
        "group.consumer.max.heartbeat.interval.ms" => consumer_max_heartbeat_ms: i32 = Some("15000"),
            check: Check::AtLeast(1);
        /// The minimum time between two assignment computations for a group that uses the consumer protocol.
        "group.consumer.assignment.interval.ms" => consumer_assignment_ms: i32 = Some("1000"),
            check: Check::AtLeast(0);
        /// The lower bound for the assignment interval, including per-group overrides.
        "group.consumer.min.assignment.interval.ms" => consumer_min_assignment_ms: i32 = Some("0"),
            check: Check::AtLeast(0);
        /// The upper bound for the assignment interval, including per-group overrides.
        "group.consumer.max.assignment.interval.ms" => consumer_max_assignment_ms: i32 = Some("15000"),
            check: Check::AtLeast(0);
        /// The maximum number of members in a group that uses the consumer protocol.
        "group.consumer.max.size" => consumer_max_size: i32 = Some("2147483647"), check: Check::AtLeast(1);
        /// The server-side assignors that members may request: uniform, range or both. The first is the
        /// default.
        "group.consumer.assignors" => assignors: Vec<String> = Some("uniform,range");
        /// Whether a non-empty group may switch between the classic and consumer protocols: upgrade (classic
        /// to consumer), downgrade, bidirectional or disabled.
        "group.consumer.migration.policy" => migration_policy: String = Some("bidirectional");
        /// The session timeout for share groups. A member that sends no heartbeat for this long is removed.
        "group.share.session.timeout.ms" => share_session_ms: i32 = Some("45000"),
            check: Check::AtLeast(1);
        /// The minimum session timeout for share groups, including per-group overrides.
        "group.share.min.session.timeout.ms" => share_min_session_ms: i32 = Some("45000"),
            check: Check::AtLeast(1);
        /// The maximum session timeout for share groups, including per-group overrides.
        "group.share.max.session.timeout.ms" => share_max_session_ms: i32 = Some("60000"),
            check: Check::AtLeast(1);
        /// The heartbeat interval given to members of share groups. It is shorter while a member is waiting
        /// for partitions.
        "group.share.heartbeat.interval.ms" => share_heartbeat_ms: i32 = Some("5000"),
            check: Check::AtLeast(1);
        /// The minimum heartbeat interval for share groups, including per-group overrides.
        "group.share.min.heartbeat.interval.ms" => share_min_heartbeat_ms: i32 = Some("5000"),
            check: Check::AtLeast(1);
        /// The maximum heartbeat interval for share groups, including per-group overrides.
        "group.share.max.heartbeat.interval.ms" => share_max_heartbeat_ms: i32 = Some("15000"),
            check: Check::AtLeast(1);
        /// The minimum time between two assignment computations for a share group. Kafka's default is 1000.
        "group.share.assignment.interval.ms" => share_assignment_ms: i32 = Some("100"),
            check: Check::AtLeast(0);
        /// The lower bound for the assignment interval of share groups, including per-group overrides.
        "group.share.min.assignment.interval.ms" => share_min_assignment_ms: i32 = Some("0"),
            check: Check::AtLeast(0);
        /// The upper bound for the assignment interval of share groups, including per-group overrides.
        "group.share.max.assignment.interval.ms" => share_max_assignment_ms: i32 = Some("15000"),
            check: Check::AtLeast(0);
        /// The maximum number of members in a share group. Kafka's default is 200.
        "group.share.max.size" => share_max_size: i32 = Some("10000"), check: Check::Between(1, 10_000);
        /// The session timeout for streams groups. A member that sends no heartbeat for this long is removed.
        "group.streams.session.timeout.ms" => streams_session_ms: i32 = Some("45000"),
            check: Check::AtLeast(1);
        /// The minimum session timeout for streams groups, including per-group overrides.
        "group.streams.min.session.timeout.ms" => streams_min_session_ms: i32 = Some("45000"),
            check: Check::AtLeast(1);
        /// The maximum session timeout for streams groups, including per-group overrides.
        "group.streams.max.session.timeout.ms" => streams_max_session_ms: i32 = Some("60000"),
            check: Check::AtLeast(1);
        /// The heartbeat interval given to members of streams groups. It is shorter while a member is waiting
        /// for tasks.
        "group.streams.heartbeat.interval.ms" => streams_heartbeat_ms: i32 = Some("5000"),
            check: Check::AtLeast(1);
        /// The minimum heartbeat interval for streams groups, including per-group overrides.
        "group.streams.min.heartbeat.interval.ms" => streams_min_heartbeat_ms: i32 = Some("5000"),
            check: Check::AtLeast(1);
        /// The maximum heartbeat interval for streams groups, including per-group overrides.
        "group.streams.max.heartbeat.interval.ms" => streams_max_heartbeat_ms: i32 = Some("15000"),
            check: Check::AtLeast(1);
        /// The minimum time between two assignment computations for a streams group.
        "group.streams.assignment.interval.ms" => streams_assignment_ms: i32 = Some("1000"),
            check: Check::AtLeast(0);
        /// The lower bound for the assignment interval of streams groups, including per-group overrides.
        "group.streams.min.assignment.interval.ms" => streams_min_assignment_ms: i32 = Some("0"),
            check: Check::AtLeast(0);
        /// The upper bound for the assignment interval of streams groups, including per-group overrides.
        "group.streams.max.assignment.interval.ms" => streams_max_assignment_ms: i32 = Some("15000"),
            check: Check::AtLeast(0);
        /// The maximum number of members in a streams group. Each stream thread is a member.
        "group.streams.max.size" => streams_max_size: i32 = Some("2147483647"), check: Check::AtLeast(1);
        /// The number of standby replicas for each stateful task of a streams group.
        "group.streams.num.standby.replicas" => streams_standby_replicas: i32 = Some("0"),
            check: Check::AtLeast(0);
        /// The maximum number of standby replicas for each task, including per-group overrides.
        "group.streams.max.standby.replicas" => streams_max_standby_replicas: i32 = Some("2"),
            check: Check::AtLeast(0);
        /// How long the first assignment of an empty streams group waits for more members to join.
        "group.streams.initial.rebalance.delay.ms" => streams_initial_delay_ms: i32 = Some("3000"),
            check: Check::AtLeast(0);
        /// How long committed offsets are retained after a group becomes empty. The positions of RocketMQ
        /// groups, of corelane redrive and of functions are retained until their topic or group is deleted.
        "offsets.retention.minutes" => offsets_retention_minutes: i32 = Some("10080"), check: Check::AtLeast(1);
        /// How often the coordinator checks for expired offsets.
        "offsets.retention.check.interval.ms" => offsets_retention_check_interval_ms: i64 = Some("600000"),
            check: Check::AtLeast(1);
        /// The maximum size of the metadata string in an offset commit.
        "offset.metadata.max.bytes" => offset_metadata_max_bytes: i32 = Some("4096"), check: Check::AtLeast(0);
        /// The number of partitions of the internal offsets topic. Cannot be changed after the topic is
        /// created.
        "offsets.topic.num.partitions" => offsets_topic_partitions: i32 = Some("50"), check: Check::AtLeast(1);
        /// The replication factor of the internal offsets topic, capped at the number of nodes.
        "offsets.topic.replication.factor" => offsets_topic_replication_factor: i16 = Some("3"),
            check: Check::AtLeast(1);
        /// The segment size of the internal offsets topic.
        "offsets.topic.segment.bytes" => offsets_topic_segment_bytes: i32 = Some("104857600"),
            check: Check::AtLeast(1_048_576);
    }
}

/// The default and bounds of a numeric setting that can be overridden per group, usually a time in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Name of the group setting. The broker setting has the same name with the prefix `group.`.
    pub name: &'static str,
    /// The minimum allowed value.
    pub min: i32,
    /// The value for groups without an override.
    pub default: i32,
    /// The maximum allowed value.
    pub max: i32,
}

impl Timing {
    /// Builds the session timeout, heartbeat interval and assignment interval, each from its name and `[min,
    /// default, max]`.
    pub fn all(names: [&'static str; 3], values: [[i32; 3]; 3]) -> [Self; 3] {
        std::array::from_fn(|index| {
            let [min, default, max] = values[index];
            Self { name: names[index], min, default, max }
        })
    }

    /// Builds the number of standby replicas of a streams group.
    pub fn standby_replicas(default: i32, max: i32) -> Self {
        Self { name: "streams.num.standby.replicas", min: 0, default, max }
    }

    /// Builds the initial rebalance delay of a streams group.
    pub fn initial_rebalance_delay(default: i32) -> Self {
        Self { name: "streams.initial.rebalance.delay.ms", min: 0, default, max: i32::MAX }
    }

    /// Checks that `value` is within the bounds. The error uses Kafka's wording.
    fn check(self, value: i32) -> Result<(), String> {
        let (side, bound) = match value {
            _ if value < self.min => ("greater", ".min."),
            _ if value > self.max => ("less", ".max."),
            _ => return Ok(()),
        };
        Err(format!("must be {side} than or equal to group.{}", self.name.replacen('.', bound, 1)))
    }
}

impl GroupSettings {
    /// Returns whether the rebalance protocol with this name is enabled.
    pub fn has_protocol(&self, name: &str) -> bool {
        self.protocols.iter().any(|protocol| protocol == name)
    }

    /// Returns the session timeout, heartbeat interval and assignment interval of the consumer protocol.
    pub fn timings(&self) -> [Timing; 3] {
        Timing::all(
            CONSUMER_TIMINGS,
            [
                [self.consumer_min_session_ms, self.consumer_session_ms, self.consumer_max_session_ms],
                [self.consumer_min_heartbeat_ms, self.consumer_heartbeat_ms, self.consumer_max_heartbeat_ms],
                [
                    self.consumer_min_assignment_ms,
                    self.consumer_assignment_ms,
                    self.consumer_max_assignment_ms,
                ],
            ],
        )
    }

    /// Returns the session timeout, heartbeat interval and assignment interval of share groups.
    pub fn share_timings(&self) -> [Timing; 3] {
        Timing::all(
            SHARE_TIMINGS,
            [
                [self.share_min_session_ms, self.share_session_ms, self.share_max_session_ms],
                [self.share_min_heartbeat_ms, self.share_heartbeat_ms, self.share_max_heartbeat_ms],
                [self.share_min_assignment_ms, self.share_assignment_ms, self.share_max_assignment_ms],
            ],
        )
    }

    /// Returns the session timeout, heartbeat interval and assignment interval of streams groups.
    pub fn streams_timings(&self) -> [Timing; 3] {
        Timing::all(
            STREAMS_TIMINGS,
            [
                [self.streams_min_session_ms, self.streams_session_ms, self.streams_max_session_ms],
                [self.streams_min_heartbeat_ms, self.streams_heartbeat_ms, self.streams_max_heartbeat_ms],
                [self.streams_min_assignment_ms, self.streams_assignment_ms, self.streams_max_assignment_ms],
            ],
        )
    }

    /// Returns the default and the bounds of the number of standby replicas in a streams group.
    pub fn standby_replicas(&self) -> Timing {
        Timing::standby_replicas(self.streams_standby_replicas, self.streams_max_standby_replicas)
    }

    /// Validates the timings of a group. `group_override` returns the group's value for a setting, if it has
    /// one. The error holds the name of the invalid setting and the reason.
    pub fn check_timings(
        &self,
        group_override: impl Fn(&str) -> Option<i32>,
    ) -> Result<(), (&'static str, String)> {
        let value = |timing: Timing| group_override(timing.name).unwrap_or(timing.default);
        for all @ [session, heartbeat, _] in [self.timings(), self.share_timings(), self.streams_timings()] {
            for timing in all {
                timing.check(value(timing)).map_err(|reason| (timing.name, reason))?;
            }
            if value(session) <= value(heartbeat) {
                return Err((session.name, format!("must be greater than {}", heartbeat.name)));
            }
        }
        let standbys = self.standby_replicas();
        if value(standbys) > standbys.max {
            let reason = "must be less than or equal to group.streams.max.standby.replicas";
            return Err((standbys.name, reason.to_owned()));
        }
        Ok(())
    }

    /// Validates the `group.consumer.*` settings and all timings. The error holds the name of the first invalid setting,
    /// without the `group.` prefix, and the reason.
    pub(crate) fn check_consumer_protocol(&self) -> Result<(), (&'static str, String)> {
        if self.assignors.is_empty() || !self.assignors.iter().all(|name| assignor_name(name).is_some()) {
            return Err(("consumer.assignors", "must be uniform, range, or both".to_owned()));
        }
        if !MIGRATION_POLICIES.iter().any(|policy| self.migration_policy.eq_ignore_ascii_case(policy)) {
            return Err((
                "consumer.migration.policy",
                format!("must be one of {}", MIGRATION_POLICIES.join(", ")),
            ));
        }
        self.check_timings(|_| None)
    }
}

/// Resolves a configured assignor, given by short name or by Kafka class name, to the name that members use.
/// Returns `None` for an unknown assignor.
pub fn assignor_name(name: &str) -> Option<&'static str> {
    match name.trim_start_matches("org.apache.kafka.coordinator.group.assignor.") {
        "uniform" | "UniformAssignor" => Some("uniform"),
        "range" | "RangeAssignor" => Some("range"),
        _ => None,
    }
}
