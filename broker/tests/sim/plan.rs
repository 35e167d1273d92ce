//! Derives the plan of a run from its seed: sizes, the broker's incarnations, how each one ends, and which
//! faults occur.

use broker_config::{BrokerConfig, Settings};
use reactor::sim::{Fault, FaultOp, Random};

use crate::mover::{self, Moves};

/// How an incarnation ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Termination {
    PowerCut,
    /// The power fails between two file system calls of the control plane.
    PowerCutInControlPlane,
    Kill,
    Stop,
}

/// A temporary disk fault during an incarnation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DiskFault {
    None,
    Full,
    Slow,
    /// A sync of a commit log fails.
    CommitLogSyncFails,
    /// A sync of the metadata log fails.
    MetadataSyncFails,
}

/// How a client tampers with the offsets topic.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Tampering {
    /// Writes to the topic, adds partitions, deletes records and deletes the topic.
    Anything,
    /// Only writes records that the coordinator cannot parse.
    Garbage,
}

/// One incarnation of the broker.
#[derive(Clone, Debug)]
pub(crate) struct Incarnation {
    pub(crate) shards: u32,
    /// Duration in virtual microseconds. It counts from process start if `ends_early` is set, and otherwise
    /// from when clients can connect.
    pub(crate) duration_us: u64,
    pub(crate) termination: Termination,
    /// Whether the incarnation ends so early that it is probably still recovering.
    pub(crate) ends_early: bool,
    pub(crate) fault: DiskFault,
    /// Number of client connections to break.
    pub(crate) connection_cuts: u64,
}

/// The parameters of a whole run.
pub(crate) struct Plan {
    pub(crate) seed: u64,
    pub(crate) config: BrokerConfig,
    pub(crate) fua: Option<bool>,
    pub(crate) incarnations: Vec<Incarnation>,
    pub(crate) producers: u64,
    /// Maximum number of batches per producer ID.
    pub(crate) batches_max: u64,
    pub(crate) consumers: u64,
    pub(crate) groups: u64,
    pub(crate) idle_partitions: i32,
    /// Whether the admin client mostly deletes and alters topics.
    pub(crate) topic_churn: bool,
    /// Number of disruptive clients, which must not affect the others.
    pub(crate) disruptive_clients: u64,
    pub(crate) tampering: Option<Tampering>,
    /// Number of clients that only send long polls.
    pub(crate) long_pollers: u64,
    /// Whether a client uses a compacted topic.
    pub(crate) has_table: bool,
    pub(crate) moves: Moves,
}

impl Plan {
    /// Returns a plan in which no partition moves.
    pub(crate) fn new(seed: u64) -> Self {
        Self::with_moves(seed, Moves::default())
    }

    pub(crate) fn with_moves(seed: u64, moves: Moves) -> Self {
        let random = Random::new(seed, "plan");
        let shards = random.range(1..4) as u32;
        let incarnations = (0..random.range(3..7)).map(|_| random_incarnation(&random, shards)).collect();
        Self {
            seed,
            moves,
            config: config(&random, seed, moves),
            // These use separate random streams, so that adding them did not change what existing seeds do.
            disruptive_clients: *Random::new(seed, "crowd").pick(&[0, 2, 12]),
            long_pollers: *Random::new(seed, "waiting").pick(&[0, 4, 30]),
            has_table: Random::new(seed, "has a table").one_in(2),
            fua: *random.pick(&[None, Some(false), Some(true)]),
            incarnations,
            producers: random.range(2..6),
            batches_max: 39,
            consumers: random.range(1..4),
            groups: random.range(0..3),
            idle_partitions: *random.pick(&[0, 8, 80]),
            topic_churn: false,
            tampering: random.one_in(2).then_some(Tampering::Anything),
        }
    }
}

const DAY_MS: i64 = 86_400_000;
/// Possible clock skews of the broker's machine. Some exceed the retention of records and committed offsets.
const CLOCK_SKEWS_MS: [i64; 7] = [0, 0, 0, -40 * DAY_MS, 5 * DAY_MS, 30 * DAY_MS, 400 * DAY_MS];

/// Picks the clock skew for the next incarnation. It is zero for a new data directory, because the broker
/// then has to trust the clock.
pub(crate) fn pick_clock_skew_ms(random: &Random, is_new: bool) -> i64 {
    let skew_ms = *random.pick(&CLOCK_SKEWS_MS);
    if is_new { 0 } else { skew_ms }
}

/// Picks the average number of disk operations between rounds of background writeback and eviction, if there are any.
pub(crate) fn pick_memory_pressure(seed: u64) -> Option<u64> {
    *Random::new(seed, "page cache").pick(&[None, Some(30), Some(300)])
}

/// Returns a fault that makes the writeback of a partition's dirty pages fail once for lack of space, as on a thinly
/// provisioned volume.
pub(crate) fn writeback_without_space() -> Fault {
    const ENOSPC: i32 = 28;
    Fault { on: FaultOp::Writeback, path: "/topics/".to_owned(), errno: ENOSPC, after: 0, times: 1 }
}

fn config(random: &Random, seed: u64, moves: Moves) -> BrokerConfig {
    let mut settings = Settings::default();
    let commit_log_bytes = random.range(6..33) * (64 << 10);
    let segment_writes = Random::new(seed, "segment writes").pick(&["auto", "auto", "buffered", "direct"]);
    let overrides = [
        ("listeners", "PLAINTEXT://127.0.0.1:9092".to_owned()),
        ("log.dirs", "/data".to_owned()),
        ("admin.listener", "none".to_owned()),
        ("auto.create.topics.enable", "false".to_owned()),
        ("offsets.topic.num.partitions", "3".to_owned()),
        ("group.initial.rebalance.delay.ms", "0".to_owned()),
        ("log.retention.check.interval.ms", random.range(20..200).to_string()),
        ("log.cleaner.backoff.ms", Random::new(seed, "cleaner").range(10..40).to_string()),
        ("log.scrubber.interval.ms", "1000".to_owned()),
        ("free.bytes.min", (1 << 20).to_string()),
        // Make offset expiration run in every incarnation.
        ("offsets.retention.check.interval.ms", "50".to_owned()),
        ("commit.sync.method", (*random.pick(&["auto", "fdatasync", "dsync"])).to_owned()),
        ("storage.segment.writes", (*segment_writes).to_owned()),
    ];
    for (name, value) in overrides {
        settings.set(name, &value, None).expect("invalid setting");
    }
    let (name, value) = mover::placement_setting(moves.is_packed);
    settings.set(name, value, None).expect("invalid setting");
    let mut config = BrokerConfig::new(settings).expect("invalid configuration");
    // These are below the configurable minimums, so that commit logs wrap and budgets fill within a second.
    config.store.commit_log_bytes = commit_log_bytes;
    config.store.dirty_bytes = random.range(2..17) * (64 << 10);
    config.store.tail_bytes = random.range(2..17) * (64 << 10);
    if random.one_in(3) {
        config.store.producer_state_bytes = random.range(400..4_000);
    }
    if Random::new(seed, "bypass").one_in(3) && config.store.o_direct != Some(false) {
        config.store.commit_bypass_min_bytes = Some(1);
    }
    if Random::new(seed, "folders").one_in(3) {
        config.store.commit_log_dir = Some("/fast".to_owned());
    }
    config
}

fn random_incarnation(random: &Random, shards: u32) -> Incarnation {
    let termination = match random.below(12) {
        0..6 => Termination::PowerCut,
        6..8 => Termination::PowerCutInControlPlane,
        8..10 => Termination::Kill,
        _ => Termination::Stop,
    };
    let ends_early = termination != Termination::Stop && random.one_in(4);
    let duration_us = if ends_early { random.range(50..15_000) } else { random.range(20_000..400_000) };
    let fault = match random.below(12) {
        0 => DiskFault::Full,
        1 => DiskFault::Slow,
        2 => DiskFault::CommitLogSyncFails,
        3 => DiskFault::MetadataSyncFails,
        _ => DiskFault::None,
    };
    let shards = if random.one_in(4) { random.range(1..4) as u32 } else { shards };
    let connection_cuts = if random.one_in(3) { random.range(1..8) } else { 0 };
    Incarnation { shards, duration_us, termination, ends_early, fault, connection_cuts }
}
