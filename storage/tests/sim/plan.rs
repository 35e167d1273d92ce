//! What a seed makes of a run: sizes, settings, how many lives and how each ends.

use std::path::{Path, PathBuf};

use reactor::sim::Random;
use storage::{Direct, LogConfig, StoreOptions, SyncChoice};

use crate::tables::Tables;

/// How a life ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum End {
    PowerCut,
    Kill,
    Close,
}

/// A fault of the disk in one life.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Trouble {
    None,
    RingFails,
    SegmentFails,
    Full,
    Slow,
}

/// What the workload writes into records as their time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Times {
    Now,
    /// Decades to and fro, as when old data is brought in.
    Jumping,
    Repeated,
    Absent,
}

impl Times {
    /// The time of a record that is written now; `salt` differs from batch to batch.
    pub(crate) fn at(self, salt: u64) -> i64 {
        match self {
            Times::Now => reactor::sim::right_wall_clock_ms(),
            Times::Jumping => (salt.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 23) as i64 % YEARS_50_MS,
            Times::Repeated => 1_000_000_000_000,
            Times::Absent => -1,
        }
    }
}

const DAY_MS: i64 = 86_400_000;
const YEARS_50_MS: i64 = 50 * 365 * DAY_MS;
/// By how much a machine's clock is wrong in a life. More than records are kept, some of it.
const CLOCKS_WRONG_BY: [i64; 7] = [0, 0, 0, -40 * DAY_MS, 5 * DAY_MS, 30 * DAY_MS, 400 * DAY_MS];

/// By how much the clock of the next life is wrong. One that is ahead when the folder is new is believed: nothing tells.
pub(crate) fn clock_wrong_by(random: &Random, is_new: bool) -> i64 {
    let wrong = *random.pick(&CLOCKS_WRONG_BY);
    if is_new { wrong.min(0) } else { wrong }
}

/// How a full disk gets room again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Remedy {
    LargerDisk,
    /// Records are deleted, and nothing else.
    Deletion,
}

/// What a life's end waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Moment {
    /// Nothing but its length.
    Any,
    /// A checkpoint that is written and not synced, for the so many-th time: after the length, or within it in a life that ends early.
    Checkpoint(u32),
    /// So many checkpoints have become durable since the disk failed first: what failed was tried again by then.
    CheckpointsSinceFailure(u32),
}

/// One run of a broker, from start to its end.
#[derive(Clone, Debug)]
pub(crate) struct Life {
    pub(crate) shards: u32,
    /// Virtual microseconds from the start of recovery.
    pub(crate) length_us: u64,
    pub(crate) end: End,
    /// A cut so early that recovery is under way.
    pub(crate) early: bool,
    pub(crate) trouble: Trouble,
    pub(crate) moment: Moment,
}

/// A whole run.
pub(crate) struct Plan {
    pub(crate) options: StoreOptions,
    pub(crate) fua: Option<bool>,
    pub(crate) sector: u64,
    pub(crate) lives: Vec<Life>,
    pub(crate) active_logs: u64,
    pub(crate) idle_logs: u64,
    pub(crate) producers: u64,
    /// What a segment fails with, when it fails.
    pub(crate) segment_errno: i32,
    pub(crate) times: Times,
    pub(crate) segment_ms: u64,
    pub(crate) remedy: Remedy,
    pub(crate) tables: Option<Tables>,
}

impl Plan {
    pub(crate) fn new(seed: u64) -> Self {
        let random = Random::new(seed, "plan");
        let ring = random.range(4..17) * (64 << 10);
        let file = *random.pick(&[64 << 10, 96 << 10, 128 << 10]);
        // A stream of its own: the other settings of a seed stay what they were.
        let together = Random::new(seed, "together");
        let shared_sync_from = *together.pick(&[1, 1, 2, 3, 6, usize::MAX]);
        let segment_errno = *together.pick(&[5, 5, 5, 28]);
        let sector = *together.pick(&[512, 512, 512, 4096]);
        // What lay in the page cache when a sync failed is lost, and only then.
        let cache = Random::new(seed, "cached");
        let cached = cache.one_in(4);
        let (direct, segment_errno) =
            if cached { (Direct::Off, 28) } else { (Direct::Required, segment_errno) };
        let folders = Random::new(seed, "folders");
        let commit_log_dir = folders.one_in(3).then(|| PathBuf::from("/fast"));
        let options = StoreOptions {
            commit_log_bytes: ring,
            ring_first_file_bytes: file,
            ring_file_bytes: file,
            dirty_bytes: random.range(1..9) * (64 << 10),
            tail_bytes: random.range(1..9) * (64 << 10),
            free_bytes_min: *Random::new(seed, "reserve").pick(&[32 << 10, 128 << 10, 128 << 10, 512 << 10]),
            commit_log_dir,
            direct,
            shared_sync_from,
            sync: *random.pick(&[SyncChoice::Auto, SyncChoice::Fdatasync, SyncChoice::Dsync]),
            ..StoreOptions::new(Path::new("/data"), 0)
        };
        let shards = random.range(1..4) as u32;
        // A storm has many short lives, most of them with commits in flight when they end.
        let mut lives: Vec<Life> = if random.one_in(3) {
            (0..random.range(8..20)).map(|_| short_life(&random, shards)).collect()
        } else {
            (0..random.range(3..7)).map(|_| life(&random, shards)).collect()
        };
        let moments = Random::new(seed, "moments");
        if moments.one_in(4) {
            let place = moments.below(lives.len() as u64) as usize;
            lives.splice(place..place, unsynced_lives(&moments, shards));
        }
        if cached && cache.one_in(2) {
            // First of all: the fault is one of first segments, and all logs still have theirs.
            lives.insert(0, retried_life(&cache, shards));
        }
        let fua = *random.pick(&[None, Some(false), Some(true)]);
        let active_logs = random.range(1..7);
        let idle_logs = *random.pick(&[0, 3, 40]);
        let producers = random.range(1..5);
        let records = Random::new(seed, "records");
        let times = *records.pick(&[Times::Now, Times::Now, Times::Jumping, Times::Repeated, Times::Absent]);
        let segment_ms = *records.pick(&[LogConfig::default().segment_ms, 1, 1_000]);
        let remedy = *records.pick(&[Remedy::LargerDisk, Remedy::Deletion, Remedy::Deletion]);
        Self {
            options,
            fua,
            sector,
            lives,
            active_logs,
            idle_logs,
            producers,
            segment_errno,
            times,
            segment_ms,
            remedy,
            tables: Tables::draw(seed),
        }
    }
}

fn life(random: &Random, shards: u32) -> Life {
    let end = match random.below(10) {
        0..6 => End::PowerCut,
        6..8 => End::Kill,
        _ => End::Close,
    };
    let early = end != End::Close && random.one_in(4);
    let trouble = match random.below(48) {
        0..4 => Trouble::RingFails,
        4..8 => Trouble::SegmentFails,
        8 | 47 => Trouble::Full,
        9..11 => Trouble::Slow,
        _ => Trouble::None,
    };
    let length_us = match trouble {
        _ if early => random.range(50..8_000),
        // It takes a while to fill a disk, and to be told that it is full.
        Trouble::Full => random.range(1_000_000..1_800_000),
        _ => random.range(10_000..250_000),
    };
    let shards = if random.one_in(5) { random.range(1..4) as u32 } else { shards };
    Life { shards, length_us, end, early, trouble, moment: Moment::Any }
}

fn short_life(random: &Random, shards: u32) -> Life {
    let end = if random.one_in(5) { End::Kill } else { End::PowerCut };
    let (length_us, trouble, moment) = (random.range(500..12_000), Trouble::None, Moment::Any);
    Life { shards, length_us, end, early: false, trouble, moment }
}

/// A life that is killed before its checkpoint is durable, and one whose start goes on from that and loses the power before its own
/// is.
fn unsynced_lives(random: &Random, shards: u32) -> [Life; 2] {
    let trouble = Trouble::None;
    let killed = Life {
        shards,
        length_us: random.range(2_000..40_000),
        end: End::Kill,
        early: false,
        trouble,
        moment: Moment::Checkpoint(1),
    };
    let moment = Moment::Checkpoint(random.range(2..5) as u32);
    [killed.clone(), Life { length_us: 60_000, end: End::PowerCut, early: true, moment, ..killed }]
}

/// A life in which a sync of a segment fails, and that loses the power soon after it was tried again: before the records that it was
/// about are deleted.
fn retried_life(random: &Random, shards: u32) -> Life {
    Life {
        shards,
        length_us: 800_000,
        end: End::PowerCut,
        early: true,
        trouble: Trouble::SegmentFails,
        moment: Moment::CheckpointsSinceFailure(random.range(2..4) as u32),
    }
}

/// Settings of a log.
pub(crate) fn log_config(random: &Random, tables: Option<Tables>) -> LogConfig {
    let config = LogConfig {
        segment_bytes: random.range(15_000..250_000),
        index_interval_bytes: random.range(500..5_000) as u32,
        retention_bytes: random.one_in(3).then(|| random.range(50_000..400_000)),
        ..LogConfig::default()
    };
    if tables.is_some() { Tables::config(random, config) } else { config }
}
