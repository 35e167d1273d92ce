//! The configuration of stores and logs.

use std::collections::HashMap;
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use reactor::resource::Pooling;

use crate::commit_rate::CommitActivity;
use crate::dir_listing::SharedDirListing;
use crate::disk_claims::DiskClaims;
use crate::limits::{
    BYPASS_BYTES_MIN, PRODUCER_BYTES_MAX, RING_FILE_BYTES, RING_FIRST_FILE_BYTES, SHARED_SYNC_FILES_MIN,
};
use crate::types::LogId;

/// Whether direct I/O is used at all: for the commit log, compaction, scrubbing and reads of old data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DirectIo {
    /// Use `O_DIRECT`, and reject file systems that do not support it.
    Required,
    /// Write through the page cache, with one commit in flight at a time.
    Off,
}

/// How appended batches are written to segment files.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SegmentWrites {
    /// Directly if the shard is busy and no consumer reads the log behind the tail cache, and otherwise through the
    /// page cache.
    Auto,
    /// Through the page cache, from which recent batches are then read.
    Buffered,
    /// With `O_DIRECT`, which saves a copy, but leaves readers only the tail cache and the disk. This has no effect
    /// with [`DirectIo::Off`].
    Direct,
}

/// Whether a shard must already exist in the data directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ShardPresence {
    /// The shard may be new.
    MayBeNew,
    /// The directory is already laid out for the shard ([`reshard`](crate::reshard) has returned).
    MustExist,
}

/// How commits are made durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SyncMode {
    /// If the device supports FUA, time both methods at startup and use the faster one. Otherwise use
    /// `fdatasync`.
    Auto,
    /// A write with a linked `fdatasync`.
    Fdatasync,
    /// A single write with `RWF_DSYNC`.
    Dsync,
}

/// The configuration of one shard's store.
#[derive(Clone, Debug)]
pub struct StoreOptions {
    /// The data directory. Segments are in `topics/`, and this shard's commit log and checkpoints are in
    /// `shard-<n>/`.
    pub data_dir: PathBuf,
    /// A separate directory for the commit logs, which then go in its `shard-<n>/` subdirectories.
    pub commit_log_dir: Option<PathBuf>,
    /// The first data directory of a standalone node, which records the progress of the commit logs on its other disks.
    pub first_dir: Option<PathBuf>,
    /// The number of the shard among those in `data_dir`.
    pub shard: u32,
    /// The size of the fully grown commit log.
    pub commit_log_bytes: u64,
    /// The size beyond which the commit log grows only for a batch that needs it.
    pub commit_log_target_bytes: u64,
    /// The size of the first ring file, which is written before the store opens.
    pub ring_first_file_bytes: u64,
    /// The size of each additional ring file. The first of them may be created as two halves.
    pub ring_file_bytes: u64,
    /// The unflushed bytes of one log at which its large batches are written straight to its segment,
    /// instead of through the commit log. The default is never reached, but a few blocks suffice while the disk's
    /// bandwidth is the limit. `None` disables
    /// that, as does [`DirectIo::Off`].
    pub bypass_bytes_min: Option<u64>,
    /// The dirty budget: appends wait while more than this many bytes await writeback.
    pub dirty_bytes: u64,
    /// The size of the tail cache, which keeps the newest batches in memory for readers.
    pub tail_bytes: u64,
    /// The limit on the batches of all memory logs. The largest log loses its oldest batches beyond it.
    pub memory_logs_bytes: u64,
    /// The disk space reserve: appends are rejected when less than this many bytes are free.
    pub free_bytes_min: u64,
    /// Whether this shard must already exist. If so, and any log has been created, a missing checkpoint is an
    /// error.
    pub presence: ShardPresence,
    /// Whether the node is part of a cluster. Other nodes then rely on its data, so recovery errors do not
    /// suggest continuing without it.
    pub is_clustered: bool,
    /// Whether to use direct I/O.
    pub direct: DirectIo,
    /// How appended batches are written to segment files.
    pub segment_writes: SegmentWrites,
    /// How commits are made durable.
    pub sync: SyncMode,
    /// This shard's slice of the memory for producer state (`producer.state.bytes`).
    pub producer_bytes_max: usize,
    /// How the shards of the node pool those slices. New producers are rejected beyond their sum.
    pub producer_pooling: Pooling,
    /// The memory limit for the indexes of unfinalized segments, if it differs from the default.
    pub index_bytes_max: Option<usize>,
    /// Commit activity, shared by all shards in `data_dir` because they share a device.
    pub commit_activity: Arc<CommitActivity>,
    /// Pending disk usage, shared by all shards in `data_dir` because they share a file system.
    pub claims: Arc<DiskClaims>,
    /// The listing of `topics/`, if several shards of the data directory open at the same time.
    pub dir_listing: Option<SharedDirListing>,
    /// Keeps oversized checkpoint slots instead of shrinking them, because they were preallocated for
    /// resharding.
    #[doc(hidden)]
    pub keep_slot_space: bool,
    /// Test override for the number of files at which a checkpoint syncs the whole file system.
    #[doc(hidden)]
    pub shared_sync_files_min: usize,
    /// Fault injection for tests: commits from this sequence onwards fail.
    #[doc(hidden)]
    pub fail_commits_from: Option<u64>,
}

impl StoreOptions {
    /// Returns the default options for one shard of a data directory.
    pub fn new(data_dir: impl Into<PathBuf>, shard: u32) -> Self {
        Self {
            data_dir: data_dir.into(),
            commit_log_dir: None,
            first_dir: None,
            shard,
            commit_log_bytes: 256 << 20,
            commit_log_target_bytes: u64::MAX,
            ring_first_file_bytes: RING_FIRST_FILE_BYTES,
            ring_file_bytes: RING_FILE_BYTES,
            bypass_bytes_min: Some(BYPASS_BYTES_MIN),
            dirty_bytes: 64 << 20,
            tail_bytes: 64 << 20,
            memory_logs_bytes: 64 << 20,
            free_bytes_min: 64 << 20,
            presence: ShardPresence::MayBeNew,
            is_clustered: false,
            direct: DirectIo::Required,
            segment_writes: SegmentWrites::Auto,
            sync: SyncMode::Auto,
            producer_bytes_max: PRODUCER_BYTES_MAX,
            producer_pooling: Pooling::default(),
            index_bytes_max: None,
            commit_activity: Arc::default(),
            claims: Arc::default(),
            dir_listing: None,
            keep_slot_space: false,
            shared_sync_files_min: SHARED_SYNC_FILES_MIN,
            fail_commits_from: None,
        }
    }

    /// Returns the directory of this shard's checkpoints.
    pub fn shard_dir(&self) -> PathBuf {
        self.data_dir.join(format!("shard-{}", self.shard))
    }

    /// Returns the directory of this shard's commit log files.
    pub fn ring_dir(&self) -> PathBuf {
        self.commit_log_dir.as_ref().unwrap_or(&self.data_dir).join(format!("shard-{}", self.shard))
    }

    /// Returns the parent of all partition directories.
    pub fn topics_dir(&self) -> PathBuf {
        self.data_dir.join("topics")
    }
}

/// The configuration of one log. Settings have the same meaning as in Kafka.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogConfig {
    /// The maximum size of a segment (`segment.bytes`).
    pub segment_bytes: u64,
    /// The maximum age of the active segment (`segment.ms`).
    pub segment_ms: u64,
    /// The maximum size of a segment's index (`segment.index.bytes`).
    pub segment_index_bytes: u32,
    /// The distance between index entries (`index.interval.bytes`).
    pub index_interval_bytes: u32,
    /// The retention time (`retention.ms`). `None` means forever.
    pub retention_ms: Option<u64>,
    /// The retention size (`retention.bytes`). `None` means unlimited.
    pub retention_bytes: Option<u64>,
    /// Whether `retention_ms` and `retention_bytes` apply.
    pub retention: Retention,
    /// The compaction settings, if `cleanup.policy` includes `compact`.
    pub compaction: Option<Compaction>,
    /// Whether the log is replicated.
    pub replicas: Replicas,
    /// Whether a new log keeps its batches only in memory. Such a log cannot be replicated, compacted or tiered. Its
    /// first [fence](crate::Log::fence) determines its start offset. An existing log ignores this setting.
    pub is_in_memory: bool,
}

/// The compaction settings of a log. They have the same meaning as in Kafka.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Compaction {
    /// `min.cleanable.dirty.ratio`, in millionths.
    pub dirty_millionths: u32,
    /// The minimum age of a record before it is compacted (`min.compaction.lag.ms`).
    pub lag_ms_min: u64,
    /// The maximum time that a record stays ineligible for compaction (`max.compaction.lag.ms`).
    pub lag_ms_max: u64,
    /// How long tombstones are retained (`delete.retention.ms`).
    pub delete_retention_ms: u64,
}

impl Default for Compaction {
    fn default() -> Self {
        Self {
            dirty_millionths: 500_000,
            lag_ms_min: 0,
            lag_ms_max: u64::MAX,
            delete_retention_ms: 86_400_000,
        }
    }
}

/// The resources that one shard may use for compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CleanerConfig {
    /// The memory for the key map of one pass, in bytes.
    pub buffer_bytes: usize,
    /// The limit on bytes read and written per second. `None` means unlimited.
    pub bytes_per_second: Option<u64>,
    /// How long the cleaner sleeps when no log is eligible.
    pub backoff: Duration,
}

/// How fast and how often one shard's scrubber verifies its logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrubberConfig {
    /// The limit on bytes read per second.
    pub bytes_per_second: NonZeroU64,
    /// The minimum time from the start of one pass to the start of the next.
    pub interval: Duration,
}

/// Whether a log has other replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Replicas {
    /// The log is the only replica, so everything flushed is committed.
    One,
    /// The caller advances the high watermark
    /// ([`Log::advance_high_watermark`](crate::Log::advance_high_watermark)), and records above it may be
    /// truncated.
    Several,
}

/// The purpose of an append, which determines whether it is accepted when disk space is low.
///
/// Log start changes, epoch markers, truncations and deletions need no purpose. They are accepted as long as
/// the commit log has a block for them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Purpose {
    /// User records, which are rejected when less than `free_bytes_min` is free.
    Data,
    /// Coordinator state, which is small and is needed for progress on a full disk. It is accepted down to
    /// half of `free_bytes_min`. Only such a batch may have a producer id without a sequence.
    /// [Forwarded records](crate::Log::forwarding_purpose) get this purpose too, within tighter limits.
    Coordination,
}

/// Whether old segments are deleted by time and size. This also determines how a lost segment is handled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Retention {
    /// Apply the time and size limits, if set. Any lost segment takes the log offline.
    Delete,
    /// Delete only through `DeleteRecords`. A lost rolled segment is tolerated.
    Keep,
    /// Leave the time and size limits to the caller, which uploads records before it deletes them. Any lost segment
    /// takes the log offline.
    Tiered,
}

impl Default for LogConfig {
    fn default() -> Self {
        Self {
            segment_bytes: 1 << 30,
            segment_ms: 7 * 86_400_000,
            segment_index_bytes: 10 << 20,
            index_interval_bytes: 4096,
            retention_ms: Some(7 * 86_400_000),
            retention_bytes: None,
            retention: Retention::Delete,
            compaction: None,
            replicas: Replicas::One,
            is_in_memory: false,
        }
    }
}

/// Describes one instance of a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogSpec {
    /// The log's id, which is never reused.
    pub id: LogId,
    /// `<topic>-<partition>`. It must be a valid Kafka name, because it becomes part of a directory name.
    pub name: String,
    /// The log's configuration.
    pub config: LogConfig,
}

/// The logs known to the metadata log, as needed by recovery.
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    /// The logs that exist, on all shards.
    pub live: LiveLogs,
    /// The highest id ever issued. An id up to this one that is not live was deleted, and a higher one
    /// belongs to another broker.
    pub issued_max: LogId,
}

/// The logs that exist. They are looked up one by one, because recovery needs only those that have data, which
/// may be few among millions.
#[derive(Clone)]
pub struct LiveLogs(Arc<dyn Fn(LogId) -> Option<LogSpec> + Send + Sync>);

impl LiveLogs {
    /// Wraps a function that returns the specification of a log if it exists.
    pub fn from_fn(look_up: impl Fn(LogId) -> Option<LogSpec> + Send + Sync + 'static) -> Self {
        Self(Arc::new(look_up))
    }

    /// Returns the specification of a log if it exists.
    pub fn get(&self, id: LogId) -> Option<LogSpec> {
        self.0(id)
    }

    /// Returns whether a log exists.
    pub fn contains(&self, id: LogId) -> bool {
        self.get(id).is_some()
    }
}

impl FromIterator<(LogId, LogSpec)> for LiveLogs {
    fn from_iter<I: IntoIterator<Item = (LogId, LogSpec)>>(logs: I) -> Self {
        let logs: HashMap<LogId, LogSpec> = logs.into_iter().collect();
        Self::from_fn(move |id| logs.get(&id).cloned())
    }
}

impl<const COUNT: usize> From<[(LogId, LogSpec); COUNT]> for LiveLogs {
    fn from(logs: [(LogId, LogSpec); COUNT]) -> Self {
        logs.into_iter().collect()
    }
}

impl Default for LiveLogs {
    fn default() -> Self {
        Self::from_fn(|_| None)
    }
}

impl std::fmt::Debug for LiveLogs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LiveLogs").finish_non_exhaustive()
    }
}
