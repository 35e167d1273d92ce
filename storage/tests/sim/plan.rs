//! Derives a run's plan from its seed: sizes, settings, and the incarnations with their faults and endings.

use std::path::{Path, PathBuf};

use reactor::sim::Random;
use storage::limits::BYPASS_BYTES_MIN;
use storage::{DirectIo, LogConfig, SegmentWrites, StoreOptions, SyncMode};

use crate::compaction::CompactionPlan;

/// How an incarnation ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Exit {
    PowerCut,
    Kill,
    Close,
}

/// The disk fault injected during one incarnation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DiskFault {
    None,
    CommitLogFails,
    SegmentFails,
    /// The writeback of a partition's dirty pages fails, in the background or for a write-out.
    WritebackFails,
    /// Writing, syncing or removing a handover file fails.
    HandoverFails,
    /// Nothing new fails, but the kernel may still report a writeback error of an earlier incarnation.
    UnreportedError,
    Full,
    Slow,
}

/// The timestamps that the workload gives to records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Timestamps {
    Now,
    /// Timestamps that jump back and forth by decades, as when historical data is imported.
    Jumping,
    Repeated,
    Absent,
}

impl Timestamps {
    /// Returns the timestamp for a record written now. `salt` must differ between batches.
    pub(crate) fn at(self, salt: u64) -> i64 {
        match self {
            Timestamps::Now => reactor::sim::true_wall_clock_ms(),
            Timestamps::Jumping => (salt.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 23) as i64 % YEARS_50_MS,
            Timestamps::Repeated => 1_000_000_000_000,
            Timestamps::Absent => -1,
        }
    }
}

const DAY_MS: i64 = 86_400_000;
const YEARS_50_MS: i64 = 50 * 365 * DAY_MS;
/// Possible wall clock errors of an incarnation. Some exceed the retention time.
const CLOCK_SKEWS_MS: [i64; 7] = [0, 0, 0, -40 * DAY_MS, 5 * DAY_MS, 30 * DAY_MS, 400 * DAY_MS];

/// Picks the wall clock error of the next incarnation. The clock is never ahead for a new data directory,
/// because the store could not detect that.
pub(crate) fn pick_clock_skew_ms(random: &Random, is_new: bool) -> i64 {
    let skew_ms = *random.pick(&CLOCK_SKEWS_MS);
    if is_new { skew_ms.min(0) } else { skew_ms }
}

/// How space is freed on a full disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Remedy {
    LargerDisk,
    /// Space is freed only by deleting records.
    Deletion,
}

/// The event at which an incarnation ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CrashPoint {
    /// No particular event: the incarnation ends after its planned duration.
    Any,
    /// The n-th time that a checkpoint is written but not yet synced. Counting starts after the planned
    /// duration, or at startup if the incarnation ends early.
    Checkpoint(u32),
    /// The n-th checkpoint that becomes durable after the first disk failure. The failed operation has been
    /// retried by then.
    CheckpointsSinceFailure(u32),
}

/// One incarnation of the broker, from startup to exit.
#[derive(Clone, Debug)]
pub(crate) struct Incarnation {
    pub(crate) shards: u32,
    /// Duration in virtual microseconds, counted from the start of recovery.
    pub(crate) duration_us: u64,
    pub(crate) exit: Exit,
    /// Whether the incarnation may end before recovery is complete.
    pub(crate) early: bool,
    pub(crate) disk_fault: DiskFault,
    pub(crate) crash_point: CrashPoint,
}

/// The choices for [`Plan::segment_writes`]. In half of the runs, a knob inverts `Auto` at random.
const SEGMENT_WRITES: [&[SegmentWrites]; 4] = [
    &[SegmentWrites::Auto],
    &[SegmentWrites::Auto],
    &[SegmentWrites::Auto, SegmentWrites::Direct],
    &[SegmentWrites::Buffered, SegmentWrites::Direct],
];

/// The plan of a whole run.
pub(crate) struct Plan {
    pub(crate) options: StoreOptions,
    pub(crate) fua: Option<bool>,
    pub(crate) sector: u64,
    /// The average number of disk operations between rounds of background writeback and eviction.
    pub(crate) memory_pressure: Option<u64>,
    /// The segment write modes, which the incarnations use in turn.
    pub(crate) segment_writes: &'static [SegmentWrites],
    pub(crate) incarnations: Vec<Incarnation>,
    pub(crate) active_logs: u64,
    pub(crate) idle_logs: u64,
    pub(crate) producers: u64,
    /// The error number of injected segment failures.
    pub(crate) segment_errno: i32,
    pub(crate) timestamps: Timestamps,
    pub(crate) segment_ms: u64,
    pub(crate) remedy: Remedy,
    pub(crate) compaction: Option<CompactionPlan>,
}

impl Plan {
    pub(crate) fn new(seed: u64) -> Self {
        let random = Random::new(seed, "plan");
        let capacity = random.range(4..17) * (64 << 10);
        let file_bytes = *random.pick(&[64 << 10, 96 << 10, 128 << 10]);
        // Use a separate random stream, so that existing seeds keep their other settings.
        let sync_random = Random::new(seed, "together");
        let shared_sync_from = *sync_random.pick(&[1, 1, 2, 3, 6, usize::MAX]);
        let segment_errno = *sync_random.pick(&[5, 5, 5, 28]);
        let sector = *sync_random.pick(&[512, 512, 512, 4096]);
        // A failed sync can lose data only if that data was in the page cache.
        let cache_random = Random::new(seed, "cached");
        let cached = cache_random.one_in(4);
        let (direct, segment_errno) =
            if cached { (DirectIo::Off, 28) } else { (DirectIo::Required, segment_errno) };
        let dir_random = Random::new(seed, "folders");
        let commit_log_dir = dir_random.one_in(3).then(|| PathBuf::from("/fast"));
        let options = StoreOptions {
            commit_log_bytes: capacity,
            ring_first_file_bytes: file_bytes,
            ring_file_bytes: file_bytes,
            dirty_bytes: random.range(1..9) * (64 << 10),
            tail_bytes: random.range(1..9) * (64 << 10),
            free_bytes_min: *Random::new(seed, "reserve").pick(&[32 << 10, 128 << 10, 128 << 10, 512 << 10]),
            commit_log_dir,
            direct,
            shared_sync_files_min: shared_sync_from,
            sync: *random.pick(&[SyncMode::Auto, SyncMode::Fdatasync, SyncMode::Dsync]),
            ..StoreOptions::new(Path::new("/data"), 0)
        };
        let options = with_bypass(seed, options);
        let shards = random.range(1..4) as u32;
        // A crash storm has many short incarnations, most of which end with commits in flight.
        let mut incarnations: Vec<Incarnation> = if random.one_in(3) {
            (0..random.range(8..20)).map(|_| short_incarnation(&random, shards)).collect()
        } else {
            (0..random.range(3..7)).map(|_| random_incarnation(&random, shards)).collect()
        };
        let crash_random = Random::new(seed, "moments");
        if crash_random.one_in(4) {
            let index = crash_random.below(incarnations.len() as u64) as usize;
            incarnations.splice(index..index, unsynced_checkpoint_incarnations(&crash_random, shards));
        }
        if cached && cache_random.one_in(2) {
            // This must be the first incarnation, because the fault targets first segments and every log
            // still has one.
            incarnations.insert(0, sync_retry_incarnation(&cache_random, shards));
        }
        let page_random = Random::new(seed, "page cache");
        let memory_pressure = *page_random.pick(&[None, Some(10), Some(50), Some(300)]);
        let segment_writes = *page_random.pick(&SEGMENT_WRITES);
        for incarnation in &mut incarnations {
            let is_long = incarnation.duration_us > 20_000 && incarnation.crash_point == CrashPoint::Any;
            if is_long && incarnation.disk_fault == DiskFault::None && page_random.one_in(8) {
                incarnation.disk_fault = DiskFault::WritebackFails;
            }
        }
        add_moves(seed, &mut incarnations);
        let fua = *random.pick(&[None, Some(false), Some(true)]);
        let active_logs = random.range(1..7);
        let idle_logs = *random.pick(&[0, 3, 40]);
        let producers = random.range(1..5);
        let record_random = Random::new(seed, "records");
        let timestamps = *record_random.pick(&[
            Timestamps::Now,
            Timestamps::Now,
            Timestamps::Jumping,
            Timestamps::Repeated,
            Timestamps::Absent,
        ]);
        let segment_ms = *record_random.pick(&[LogConfig::default().segment_ms, 1, 1_000]);
        let remedy = *record_random.pick(&[Remedy::LargerDisk, Remedy::Deletion, Remedy::Deletion]);
        Self {
            options,
            fua,
            sector,
            memory_pressure,
            segment_writes,
            incarnations,
            active_logs,
            idle_logs,
            producers,
            segment_errno,
            timestamps,
            segment_ms,
            remedy,
            compaction: CompactionPlan::from_seed(seed),
        }
    }
}

/// Gives the incarnations of a run with moves several shards, and lets some of their handover files fail.
fn add_moves(seed: u64, incarnations: &mut [Incarnation]) {
    let random = Random::new(seed, "moves");
    for incarnation in incarnations.iter_mut().filter(|_| seed & crate::moves::WITH_MOVES != 0) {
        incarnation.shards = incarnation.shards.max(2);
        if incarnation.disk_fault == DiskFault::None && random.one_in(6) {
            incarnation.disk_fault = DiskFault::HandoverFails;
        }
    }
}

/// Picks the threshold of the commit log bypass. Some runs also get so little memory that recovery has to write
/// to segments between references.
fn with_bypass(seed: u64, options: StoreOptions) -> StoreOptions {
    let random = Random::new(seed, "bypass");
    // The default is reached only while a knob inverts the verdict on the disk's bandwidth.
    let rare = Random::new(seed, "bandwidth").one_in(2).then_some(BYPASS_BYTES_MIN);
    let bypass_bytes_min = *random.pick(&[rare, Some(1), Some(3_000), Some(10_000)]);
    if bypass_bytes_min > Some(1) && random.one_in(2) {
        return StoreOptions { bypass_bytes_min, dirty_bytes: 64 << 10, tail_bytes: 4 << 10, ..options };
    }
    StoreOptions { bypass_bytes_min, ..options }
}

fn random_incarnation(random: &Random, shards: u32) -> Incarnation {
    let exit = match random.below(10) {
        0..6 => Exit::PowerCut,
        6..8 => Exit::Kill,
        _ => Exit::Close,
    };
    let early = exit != Exit::Close && random.one_in(4);
    let disk_fault = match random.below(48) {
        0..4 => DiskFault::CommitLogFails,
        4..8 => DiskFault::SegmentFails,
        8 | 47 => DiskFault::Full,
        9..11 => DiskFault::Slow,
        _ => DiskFault::None,
    };
    let duration_us = match disk_fault {
        _ if early => random.range(50..8_000),
        // Filling the disk and detecting that it is full takes a while.
        DiskFault::Full => random.range(1_000_000..1_800_000),
        _ => random.range(10_000..250_000),
    };
    let shards = if random.one_in(5) { random.range(1..4) as u32 } else { shards };
    Incarnation { shards, duration_us, exit, early, disk_fault, crash_point: CrashPoint::Any }
}

fn short_incarnation(random: &Random, shards: u32) -> Incarnation {
    let exit = if random.one_in(5) { Exit::Kill } else { Exit::PowerCut };
    let (duration_us, disk_fault, crash_point) =
        (random.range(500..12_000), DiskFault::None, CrashPoint::Any);
    Incarnation { shards, duration_us, exit, early: false, disk_fault, crash_point }
}

/// Returns an incarnation that is killed before its checkpoint is durable, followed by one that starts from
/// that checkpoint and loses power before its own is durable.
fn unsynced_checkpoint_incarnations(random: &Random, shards: u32) -> [Incarnation; 2] {
    let disk_fault = DiskFault::None;
    let killed = Incarnation {
        shards,
        duration_us: random.range(2_000..40_000),
        exit: Exit::Kill,
        early: false,
        disk_fault,
        crash_point: CrashPoint::Checkpoint(1),
    };
    let crash_point = CrashPoint::Checkpoint(random.range(2..5) as u32);
    [
        killed.clone(),
        Incarnation { duration_us: 60_000, exit: Exit::PowerCut, early: true, crash_point, ..killed },
    ]
}

/// Returns an incarnation in which a segment sync fails and power is lost soon after the retry, before the
/// affected records are deleted.
fn sync_retry_incarnation(random: &Random, shards: u32) -> Incarnation {
    Incarnation {
        shards,
        duration_us: 800_000,
        exit: Exit::PowerCut,
        early: true,
        disk_fault: DiskFault::SegmentFails,
        crash_point: CrashPoint::CheckpointsSinceFailure(random.range(2..4) as u32),
    }
}

/// Returns a random log configuration.
pub(crate) fn log_config(random: &Random, compaction: Option<CompactionPlan>) -> LogConfig {
    let config = LogConfig {
        segment_bytes: random.range(15_000..250_000),
        index_interval_bytes: random.range(500..5_000) as u32,
        retention_bytes: random.one_in(3).then(|| random.range(50_000..400_000)),
        ..LogConfig::default()
    };
    if let Some(compaction) = compaction { compaction.config(random, config) } else { config }
}
