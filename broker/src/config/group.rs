//! Settings of consumer groups and of the offsets they commit.

use crate::config::definition::{Check, NotBuilt, settings};

/// The protocol that every group client speaks.
pub(super) const CLASSIC: &str = "classic";

/// That of KIP-848.
const CONSUMER: &str = "consumer";
const PROTOCOLS: &[&str] = &[CLASSIC, CONSUMER, "streams", "share"];

const MIGRATIONS: [&str; 4] = ["bidirectional", "upgrade", "downgrade", "disabled"];

settings! {
    /// Consumer groups and committed offsets.
    pub struct GroupSettings in GROUP {
        /// The shortest session time-out a member may ask for.
        "group.min.session.timeout.ms" => min_session_timeout_ms: i32 = Some("6000"), check: Check::AtLeast(0);
        /// The longest session time-out a member may ask for.
        "group.max.session.timeout.ms" => max_session_timeout_ms: i32 = Some("1800000"), check: Check::AtLeast(0);
        /// How long the first rebalance of an empty group waits for more members.
        "group.initial.rebalance.delay.ms" => initial_rebalance_delay_ms: i32 = Some("3000"),
            check: Check::AtLeast(0);
        /// The most members of one group.
        "group.max.size" => max_size: i32 = Some("2147483647"), check: Check::AtLeast(1);
        /// How much memory the groups of each shard may hold: ids, members, positions. A client whose groups hold as much as
        /// they leave free gets no new one; what a group has already is never refused.
        "groups.bytes" => bytes_max: u64 = Some("25165824"), check: Check::AtLeast(1_048_576);
        /// The group protocols in service. Classic cannot be left out.
        "group.coordinator.rebalance.protocols" => protocols: Vec<String> = Some("classic,consumer"),
            check: Check::EachOf(PROTOCOLS), not_built: &[
                NotBuilt { value: "streams", reason: "only classic and consumer are built" },
                NotBuilt { value: "share", reason: "only classic and consumer are built" },
            ];
        /// How long a member of the consumer protocol may be silent.
        "group.consumer.session.timeout.ms" => consumer_session_ms: i32 = Some("45000"),
            check: Check::AtLeast(1);
        /// The least that this may be, also for one group.
        "group.consumer.min.session.timeout.ms" => consumer_min_session_ms: i32 = Some("45000"),
            check: Check::AtLeast(1);
        /// The most.
        "group.consumer.max.session.timeout.ms" => consumer_max_session_ms: i32 = Some("60000"),
            check: Check::AtLeast(1);
        /// How often it is told to speak. While it waits for partitions: twice a second.
        "group.consumer.heartbeat.interval.ms" => consumer_heartbeat_ms: i32 = Some("5000"),
            check: Check::AtLeast(1);
        /// The least that this may be, also for one group.
        "group.consumer.min.heartbeat.interval.ms" => consumer_min_heartbeat_ms: i32 = Some("5000"),
            check: Check::AtLeast(1);
        /// The most.
        "group.consumer.max.heartbeat.interval.ms" => consumer_max_heartbeat_ms: i32 = Some("15000"),
            check: Check::AtLeast(1);
        /// The shortest time between two assignments of its group.
        "group.consumer.assignment.interval.ms" => consumer_assignment_ms: i32 = Some("1000"),
            check: Check::AtLeast(0);
        /// The least that this may be, also for one group.
        "group.consumer.min.assignment.interval.ms" => consumer_min_assignment_ms: i32 = Some("0"),
            check: Check::AtLeast(0);
        /// The most.
        "group.consumer.max.assignment.interval.ms" => consumer_max_assignment_ms: i32 = Some("15000"),
            check: Check::AtLeast(0);
        /// The most members of one group of the consumer protocol.
        "group.consumer.max.size" => consumer_max_size: i32 = Some("2147483647"), check: Check::AtLeast(1);
        /// The assignors that its members may ask for, of uniform and range. The first is taken if none asks.
        "group.consumer.assignors" => assignors: Vec<String> = Some("uniform,range");
        /// Whether a group with members may change its protocol: upgrade (from classic), downgrade, bidirectional or disabled.
        "group.consumer.migration.policy" => migration_policy: String = Some("bidirectional");
        /// How long the offsets of a group without members are kept.
        "offsets.retention.minutes" => offsets_retention_minutes: i32 = Some("10080"), check: Check::AtLeast(1);
        /// How often offsets are looked at for what may be forgotten.
        "offsets.retention.check.interval.ms" => offsets_retention_check_interval_ms: i64 = Some("600000"),
            check: Check::AtLeast(1);
        /// The most bytes of the text that a client may attach to an offset.
        "offset.metadata.max.bytes" => offset_metadata_max_bytes: i32 = Some("4096"), check: Check::AtLeast(0);
        /// Partitions of the internal topic that keeps offsets. It cannot change once the topic exists.
        "offsets.topic.num.partitions" => offsets_topic_partitions: i32 = Some("50"), check: Check::AtLeast(1);
        /// Replicas of the internal topic that keeps offsets; not more than there are nodes.
        "offsets.topic.replication.factor" => offsets_topic_replication_factor: i16 = Some("3"),
            check: Check::AtLeast(1);
        /// The size in bytes at which a segment of the internal topic is closed.
        "offsets.topic.segment.bytes" => offsets_topic_segment_bytes: i32 = Some("104857600"),
            check: Check::AtLeast(1_048_576);
    }
}

/// A time that may be set on one group, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Of the group's setting; the broker's has `group.` before it.
    pub name: &'static str,
    /// The least.
    pub min: i32,
    /// Where it is not set.
    pub usual: i32,
    /// The most.
    pub max: i32,
}

impl Timing {
    /// Session, heartbeat and assignment, each from its least, usual and most.
    pub fn all([session, heartbeat, assignment]: [[i32; 3]; 3]) -> [Self; 3] {
        let of = |name, [min, usual, max]: [i32; 3]| Self { name, min, usual, max };
        [
            of("consumer.session.timeout.ms", session),
            of("consumer.heartbeat.interval.ms", heartbeat),
            of("consumer.assignment.interval.ms", assignment),
        ]
    }

    /// What is wrong with this value.
    fn check(self, value: i32) -> Result<(), String> {
        let (side, bound) = match value {
            _ if value < self.min => ("greater", "consumer.min."),
            _ if value > self.max => ("less", "consumer.max."),
            _ => return Ok(()),
        };
        Err(format!("must be {side} than or equal to group.{}", self.name.replace("consumer.", bound)))
    }
}

impl GroupSettings {
    /// Whether the protocol of KIP-848 is switched on.
    pub fn serves_consumers(&self) -> bool {
        self.protocols.iter().any(|protocol| protocol == CONSUMER)
    }

    /// See [`Timing::all`].
    pub fn timings(&self) -> [Timing; 3] {
        Timing::all([
            [self.consumer_min_session_ms, self.consumer_session_ms, self.consumer_max_session_ms],
            [self.consumer_min_heartbeat_ms, self.consumer_heartbeat_ms, self.consumer_max_heartbeat_ms],
            [self.consumer_min_assignment_ms, self.consumer_assignment_ms, self.consumer_max_assignment_ms],
        ])
    }

    /// Whether a group may have these times of its `own`; else which is wrong, and why.
    pub fn check_timings(&self, own: impl Fn(&str) -> Option<i32>) -> Result<(), (&'static str, String)> {
        let all @ [session, heartbeat, _] = self.timings();
        let value = |timing: Timing| own(timing.name).unwrap_or(timing.usual);
        for timing in all {
            timing.check(value(timing)).map_err(|why| (timing.name, why))?;
        }
        if value(session) <= value(heartbeat) {
            return Err((session.name, format!("must be greater than {}", heartbeat.name)));
        }
        Ok(())
    }

    /// The first of `group.consumer.*` that is wrong, without `group.`, and why.
    pub(super) fn check_consumers(&self) -> Result<(), (&'static str, String)> {
        if self.assignors.is_empty() || !self.assignors.iter().all(|name| assignor_name(name).is_some()) {
            return Err(("consumer.assignors", "must be uniform, range, or both".to_owned()));
        }
        if !MIGRATIONS.iter().any(|word| self.migration_policy.eq_ignore_ascii_case(word)) {
            return Err(("consumer.migration.policy", format!("must be one of {}", MIGRATIONS.join(", "))));
        }
        self.check_timings(|_| None)
    }
}

/// What members call an assignor that a setting names, perhaps by its class in Kafka.
pub fn assignor_name(name: &str) -> Option<&'static str> {
    match name.trim_start_matches("org.apache.kafka.coordinator.group.assignor.") {
        "uniform" | "UniformAssignor" => Some("uniform"),
        "range" | "RangeAssignor" => Some("range"),
        _ => None,
    }
}
