//! Derives the topic, the groups and their settings from a seed.

use std::time::Duration;

use reactor::sim::Random;

use super::super::harness::{UNCLEAN_CONFIGS, node_count};
use super::DEAD_LETTER_TOPIC;
use crate::mover::Moves;

/// The delivery limit of a group without a dead-letter topic. No record reaches it, so that every record which
/// the group gives up has been seen to be rejected.
const UNREACHED_LIMIT: i16 = 10_000;

/// The topics that have one partition on the given nodes. The controller places the others.
pub(super) type Placement = &'static [(&'static str, &'static [usize])];

/// The parameters of a run.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(super) struct Plan {
    pub(super) seed: u64,
    pub(super) nodes: usize,
    pub(super) moves: Moves,
    /// Whether moves are the only disturbance. Each queue must then behave as if it had one owner throughout.
    pub(super) is_fault_free: bool,
    pub(super) partitions: i32,
    pub(super) replicas: i16,
    /// The topic's `message.ttl.ms`. Every group then has a dead-letter topic, which shows what has expired.
    pub(super) ttl: Option<Duration>,
    /// The topic's `retention.consumed`.
    pub(super) deletes_consumed: bool,
    /// Whether the topic allows unclean elections, after which records may be lost or delivered again.
    pub(super) allows_unclean: bool,
    pub(super) has_transactions: bool,
    pub(super) has_dead_letter_outages: bool,
    /// Whether the operator resets and deletes the first group.
    pub(super) has_resets: bool,
    pub(super) has_reassignments: bool,
    /// Whether the operator keeps changing the order of the groups that do not start with key order.
    pub(super) changes_order: bool,
    /// Whether records of `__share_group_state` are corrupted.
    pub(super) corrupts_state: bool,
    pub(super) placement: Placement,
    pub(super) groups: Vec<GroupPlan>,
}

/// The settings of one share group.
#[derive(Debug)]
pub(super) struct GroupPlan {
    pub(super) name: &'static str,
    pub(super) lock: Duration,
    pub(super) delivery_limit: i16,
    pub(super) locks_max: u32,
    pub(super) backoff_ms: &'static [u64],
    pub(super) order: Order,
    pub(super) reads_committed: bool,
    pub(super) has_dead_letters: bool,
}

/// The order in which a group receives records.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Order {
    Offset,
    Key,
    Priority,
}

impl Plan {
    /// Returns a plan with one partition, one group with a dead-letter topic, and no optional feature.
    pub(super) fn plain(seed: u64, nodes: usize) -> Self {
        Self {
            seed,
            nodes,
            partitions: 1,
            replicas: nodes as i16,
            ttl: None,
            deletes_consumed: false,
            allows_unclean: false,
            has_transactions: false,
            has_dead_letter_outages: false,
            has_resets: false,
            has_reassignments: false,
            moves: Moves::default(),
            is_fault_free: false,
            changes_order: false,
            corrupts_state: false,
            placement: &[],
            groups: vec![GroupPlan::plain()],
        }
    }

    pub(super) fn random(seed: u64) -> Self {
        let random = Random::new(seed, "queue plan");
        let nodes = node_count(seed);
        let allows_unclean = nodes > 1 && random.one_in(5);
        let ttl = random.one_in(4).then(|| Duration::from_millis(random.range(300..4_000)));
        let group = |name: &&'static str| {
            let has_dead_letters = ttl.is_some() || !random.one_in(4);
            GroupPlan {
                name,
                lock: Duration::from_millis(random.range(200..1_500)),
                delivery_limit: if has_dead_letters { random.range(1..6) as i16 } else { UNREACHED_LIMIT },
                locks_max: *random.pick(&[5, 30, 2_000]),
                backoff_ms: random.pick::<&[u64]>(&[&[], &[40], &[0, 100, 700], &[2_500, 50]]),
                order: *random.pick(&[Order::Offset, Order::Key, Order::Priority]),
                reads_committed: !random.one_in(3),
                has_dead_letters,
            }
        };
        Self {
            seed,
            nodes,
            partitions: random.range(1..4) as i32,
            replicas: if allows_unclean { 2 } else { (*random.pick(&[1, 2, 3, 3])).min(nodes as i16) },
            ttl,
            deletes_consumed: !allows_unclean && random.one_in(3),
            allows_unclean,
            has_transactions: !allows_unclean && random.one_in(2),
            has_dead_letter_outages: random.one_in(2),
            has_resets: !allows_unclean && random.one_in(3),
            moves: Moves::random(seed),
            is_fault_free: false,
            has_reassignments: nodes > 1 && !allows_unclean && random.one_in(4),
            changes_order: Random::new(seed, "changes order").one_in(3),
            corrupts_state: false,
            placement: &[],
            groups: ["workers", "auditors"][..random.range(1..3) as usize].iter().map(group).collect(),
        }
    }

    /// Returns whether finished records may return. Even then, no record that the topic has may be skipped.
    pub(super) fn may_repeat_records(&self) -> bool {
        self.allows_unclean || self.corrupts_state
    }

    pub(super) fn topic_configs(&self) -> Vec<(&'static str, String)> {
        let mut configs = vec![
            ("segment.ms", "1500".to_owned()),
            ("message.ttl.ms", self.ttl.map_or(-1, |ttl| ttl.as_millis() as i64).to_string()),
            ("retention.consumed", self.deletes_consumed.to_string()),
        ];
        if self.allows_unclean {
            configs.extend(UNCLEAN_CONFIGS.map(|(name, value)| (name, value.to_owned())));
        }
        configs
    }
}

impl GroupPlan {
    pub(super) fn plain() -> Self {
        Self {
            name: "workers",
            lock: Duration::from_secs(1),
            delivery_limit: 3,
            locks_max: 2_000,
            backoff_ms: &[],
            order: Order::Offset,
            reads_committed: false,
            has_dead_letters: true,
        }
    }

    pub(super) fn configs(&self) -> Vec<(&'static str, String)> {
        let isolation = if self.reads_committed { "read_committed" } else { "read_uncommitted" };
        let mut configs = vec![
            ("share.auto.offset.reset", "earliest".to_owned()),
            ("share.record.lock.duration.ms", self.lock.as_millis().to_string()),
            ("share.delivery.count.limit", self.delivery_limit.to_string()),
            ("share.partition.max.record.locks", self.locks_max.to_string()),
            ("share.isolation.level", isolation.to_owned()),
            ("share.dead.letters.per.minute.max", "-1".to_owned()),
        ];
        if !self.backoff_ms.is_empty() {
            let delays: Vec<_> = self.backoff_ms.iter().map(u64::to_string).collect();
            configs.push(("share.redelivery.backoff.ms", delays.join(",")));
        }
        match self.order {
            Order::Offset => {}
            Order::Key => configs.push(("share.ordering", "key".to_owned())),
            Order::Priority => configs.push(("share.priority", "header".to_owned())),
        }
        if self.has_dead_letters {
            configs.push(("errors.deadletterqueue.topic.name", DEAD_LETTER_TOPIC.to_owned()));
            configs.push(("errors.deadletterqueue.copy.record.enable", "true".to_owned()));
        }
        configs
    }

    /// Returns the delay after the failure of the delivery with the given number, counted from 1.
    pub(super) fn backoff_after(&self, count: i16) -> Duration {
        let delay_ms = self.backoff_ms.get(count as usize - 1).or(self.backoff_ms.last());
        Duration::from_millis(delay_ms.copied().unwrap_or(0))
    }
}
