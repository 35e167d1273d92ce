//! Derives the topic and its settings from a seed.

use reactor::Knob;
use reactor::sim::Random;

use super::super::harness::{UNCLEAN_CONFIGS, node_count};
use crate::mover::Moves;

/// The `dedup.window.ms` of [`Deduplication::ShortWindow`].
pub(super) const SHORT_WINDOW_MS: i64 = 3_000;
/// The topic's `half.check.max`.
pub(super) const CHECKS_MAX: usize = 3;

/// The parameters of a run.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(super) struct Plan {
    pub(super) seed: u64,
    pub(super) nodes: usize,
    pub(super) moves: Moves,
    pub(super) partitions: i32,
    pub(super) replicas: i16,
    pub(super) retention: Retention,
    pub(super) deduplication: Deduplication,
    /// Whether the topic allows unclean elections. Only the final log then says which batches count.
    pub(super) allows_unclean: bool,
    /// Whether producers send random batches. Otherwise a scenario sends all of them.
    pub(super) has_producers: bool,
    pub(super) has_transactions: bool,
    pub(super) has_share_group: bool,
    pub(super) has_view: bool,
    /// The topic's `index.keys`, with which some commands name their record by its message ID.
    pub(super) has_key_index: bool,
    /// Whether check-backs come within the run, so that the broker parks the undecided half messages.
    pub(super) has_check_backs: bool,
    pub(super) has_reassignments: bool,
    pub(super) uses_log_append_time: bool,
    /// The topic's `compression.type`.
    pub(super) compression: &'static str,
    /// How far the clock of a node may be from the true time, which the clients have.
    pub(super) skew_ms_max: i64,
    /// How late a delayed record outside of a transaction may be delivered.
    pub(super) lateness_ms_max: i64,
    /// The knobs that the seed does not choose.
    pub(super) knobs: &'static [(Knob, u64)],
}

/// What deletes the records of the topic.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Retention {
    Forever,
    /// A `retention.ms` that is shorter than many delays, but longer than the deduplication window.
    Time,
    /// `retention.consumed`, behind the share group.
    Consumed,
}

/// How long the topic remembers message IDs.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Deduplication {
    Off,
    /// IDs expire during the run. Only ordinary records are repeated.
    ShortWindow,
    /// No ID expires. Records of all kinds are repeated, and commands may name the repetitions.
    WholeRun,
}

impl Plan {
    /// Returns a plan with one partition and no optional feature.
    pub(super) fn plain(seed: u64, nodes: usize) -> Self {
        Self {
            seed,
            nodes,
            partitions: 1,
            replicas: nodes as i16,
            retention: Retention::Forever,
            deduplication: Deduplication::Off,
            allows_unclean: false,
            has_producers: true,
            has_transactions: false,
            has_share_group: false,
            has_view: false,
            has_key_index: false,
            has_check_backs: false,
            has_reassignments: false,
            moves: Moves::default(),
            uses_log_append_time: false,
            compression: "producer",
            skew_ms_max: 0,
            lateness_ms_max: i64::MAX,
            knobs: &[],
        }
    }

    pub(super) fn random(seed: u64) -> Self {
        let random = Random::new(seed, "hidden record plan");
        let nodes = node_count(seed);
        let allows_unclean = nodes > 1 && random.one_in(4);
        let retention = if allows_unclean {
            Retention::Forever
        } else {
            *random.pick(&[Retention::Forever, Retention::Forever, Retention::Time, Retention::Consumed])
        };
        let deduplication = match random.below(4) {
            0 => Deduplication::Off,
            1 | 2 if retention == Retention::Forever => Deduplication::WholeRun,
            _ => Deduplication::ShortWindow,
        };
        Self {
            partitions: random.range(1..3) as i32,
            replicas: if allows_unclean { 2 } else { (*random.pick(&[1, 2, 3, 3, 3])).min(nodes as i16) },
            retention,
            deduplication,
            allows_unclean,
            has_transactions: !allows_unclean && random.one_in(2),
            has_share_group: retention == Retention::Consumed || (!allows_unclean && random.one_in(3)),
            has_view: random.one_in(2),
            has_key_index: !allows_unclean && random.one_in(2),
            has_check_backs: random.one_in(2),
            moves: Moves::random(seed),
            has_reassignments: nodes > 1 && !allows_unclean && random.one_in(4),
            uses_log_append_time: random.one_in(4),
            compression: random.pick::<&str>(&["producer", "producer", "producer", "uncompressed", "lz4"]),
            skew_ms_max: *random.pick(&[0, 0, 1_000]),
            ..Self::plain(seed, nodes)
        }
    }

    pub(super) fn topic_configs(&self) -> Vec<(&'static str, String)> {
        let window_ms = match self.deduplication {
            Deduplication::Off => 0,
            Deduplication::ShortWindow => SHORT_WINDOW_MS,
            Deduplication::WholeRun => 3_600_000,
        };
        let mut configs = vec![
            ("delay.enable", "true"),
            ("segment.ms", "500"),
            ("index.keys", if self.has_key_index { "true" } else { "false" }),
            ("compression.type", self.compression),
            ("retention.ms", if self.retention == Retention::Time { "4000" } else { "-1" }),
            ("retention.consumed", if self.retention == Retention::Consumed { "true" } else { "false" }),
            ("half.check.after.ms", if self.has_check_backs { "800" } else { "3600000" }),
            ("half.check.interval.ms", "400"),
        ];
        if self.uses_log_append_time {
            configs.push(("message.timestamp.type", "LogAppendTime"));
        }
        if self.allows_unclean {
            configs.extend(UNCLEAN_CONFIGS);
        }
        let numbers =
            [("dedup.window.ms", window_ms.to_string()), ("half.check.max", CHECKS_MAX.to_string())];
        configs.into_iter().map(|(name, value)| (name, value.to_owned())).chain(numbers).collect()
    }
}
