//! Limits and tuning constants for every queue, buffer and file in this crate.
//!
//! A constant named `*_DIVISOR` describes a fraction: a value of 4 means one quarter.

use std::time::Duration;

use reactor::Knob;

/// The unit of direct I/O, in bytes. Commit sizes, commit positions and segment writes are multiples of it.
pub const BLOCK: u64 = 4096;
/// Maximum size of one commit, including header and padding. A larger append is split over several commits.
pub const COMMIT_BYTES_MAX: usize = 1 << 20;
/// Inodes that a log with dirty data may soon need: a directory, a segment and two indexes.
pub const INODES_PER_LOG: u64 = 4;
/// Inodes that a rolled segment may soon need: the segment and two indexes.
pub const INODES_PER_SEGMENT: u64 = 3;
/// Inodes kept free in addition to those expected for logs and segments. Committed offsets may use half of
/// them; the rest is for other kinds of files.
pub const INODE_RESERVE: u64 = 256;
/// The alignment that direct writes need, both in memory and in the file. This is the sector size of most
/// devices.
pub const SECTOR: usize = 512;
/// Minimum size of a payload that is padded to have the same sector alignment in its commit as in its
/// segment. The padding costs half a sector on average.
pub const ALIGNED_PAYLOAD_BYTES_MIN: usize = 16 << 10;
/// Maximum number of commits being written concurrently.
pub const COMMITS_IN_FLIGHT_MAX: usize = 4;
/// Staged bytes at which a commit starts even though another one is in flight.
pub const COMMIT_EAGER_BYTES: Knob = Knob::new("COMMIT_EAGER_BYTES", 256 << 10, 4096..60_000);
/// Maximum time for which a commit leaves the device idle to gather more appends.
pub const COMMIT_DEFERRAL_MAX: Duration = Duration::from_millis(2);
/// Latency of the fastest recent commit, in microseconds, from which small commits overlap or gather.
pub const COMMIT_SLOW_SYNC_US: Knob = Knob::new("COMMIT_SLOW_SYNC_US", 400, 1..60);
/// Fraction of a sync for which a commit waits for the producers that were just acknowledged.
pub const COMMIT_GATHER_DIVISOR: u32 = 2;
/// Time after a commit, in syncs, within which its producers are expected to send again.
pub const COMMIT_GATHER_HORIZON_SYNCS: u32 = 3;
/// Number of commits that may gather after an append last had to wait for the commit of another.
pub const COMMIT_CONCURRENCY_MEMORY: u32 = 8;
/// Number of consecutive commits whose median latency is the baseline for overlapping ones.
pub const COMMIT_BASELINE_SAMPLES: usize = 16;
/// Number of small commits between measurements of that baseline, which suspend overlapping.
pub const COMMIT_BASELINE_INTERVAL: u64 = 2048;
/// Excess of bad outcomes over good ones that ends a new trial of overlapping or gathering.
pub const COMMIT_TRIAL_SCORE_INITIAL: u32 = 4;
/// Excess of bad outcomes that ends a trial that has been successful for long.
pub const COMMIT_TRIAL_SCORE_MAX: u32 = 32;
/// Number of commits after which a failed trial is first repeated. The pause doubles with each failure.
pub const COMMIT_TRIAL_PAUSE_MIN: u32 = 128;
/// Maximum number of commits between trials.
pub const COMMIT_TRIAL_PAUSE_MAX: u32 = 4096;
/// Maximum size of a commit whose batches are cached as a copy, so that its padding takes no memory.
pub const COMMIT_COPY_BYTES_MAX: usize = 3 << 10;
/// Maximum size of a shard's data that is not durable yet, for an append to be acknowledged early.
pub const ASYNC_WINDOW_BYTES_MAX: usize = 4 << 20;
/// Maximum age of a shard's oldest commit that is not durable yet, for an append to be acknowledged early.
pub const ASYNC_WINDOW_AGE_MAX: Duration = Duration::from_millis(100);
/// Lower bound of the commit window: this many bytes may always be in flight, however slow the device is.
pub const COMMIT_WINDOW_BYTES_MIN: usize = COMMIT_BYTES_MAX + (128 << 10);
/// Upper bound of the commit window, reached when more bytes in flight do not increase latency.
pub const COMMIT_WINDOW_BYTES_MAX: usize = 4 * COMMIT_BYTES_MAX;
/// How much slower than the fastest recent commit a large commit may be before the commit window shrinks.
/// This bounds the delay that each large commit adds to a small record.
pub const COMMIT_QUEUE_DELAY_MAX: Duration = Duration::from_millis(4);
/// Minimum time for which the lowest commit latency is remembered.
pub const COMMIT_LATENCY_PERIOD: Duration = Duration::from_secs(10);
/// Maximum bytes that may be staged but not yet submitted when a heavy append is admitted: two commits. With
/// a single commit, two producers sending 64 MB requests reached only two thirds of the throughput.
pub const HEAVY_BACKLOG_BYTES: Knob = Knob::new("HEAVY_AHEAD_BYTES", 2 << 20, 0..100_000);
/// Default for the unflushed bytes of one log at which its large batches bypass the commit log. No log reaches it,
/// because on a disk with spare bandwidth the syncs of the segments cost more than the second write.
pub const BYPASS_BYTES_MIN: u64 = u64::MAX;
/// Fraction of that threshold that a log must contribute to a group.
pub const BYPASS_JOIN_DIVISOR: u64 = 5;
/// Fraction of that threshold from which a batch counts as large.
pub const BYPASS_BATCH_DIVISOR: u64 = 16;
/// Replaces that threshold and its share of a group while the disk's bandwidth is the limit.
pub const BYPASS_LIMITED_BYTES_MIN: u64 = 2 * BLOCK;
/// The interval at which the shards of a disk decide whether its bandwidth is the limit. It spans several periods
/// of a cgroup's or a cloud volume's throttling.
pub const BANDWIDTH_SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// The interval at which a shard that commits adds its part to that sample.
pub const BANDWIDTH_REPORT_INTERVAL: Duration = Duration::from_millis(10);
/// A commit counts as congested if it takes this much longer than two syncs.
pub const CONGESTED_COMMIT_DELAY: Duration = Duration::from_millis(2);
/// The number of samples that start a trial of the bypass, that judge it, and that end the bypass.
pub const BANDWIDTH_CONFIRMATIONS: u32 = 3;
/// The number of samples after which a trial ends if the bypass has not taken effect.
pub const BANDWIDTH_TRIAL_SAMPLES_MAX: u32 = 16;
/// The factor by which a trial must raise the throughput.
pub const BANDWIDTH_GAIN_MIN: f64 = 1.15;
/// The factors within which the bypass then stays on. It can only double the throughput, so a higher one means that the
/// disk has become faster.
pub const BANDWIDTH_GAIN_KEPT: std::ops::Range<f64> = 0.85..2.5;
/// The shortest and the longest time for which the result of a trial holds.
pub const BANDWIDTH_BACKOFF: std::ops::Range<Duration> = Duration::from_secs(4)..Duration::from_secs(64);
/// The factor by which that time grows when a trial has the same result as the last one.
pub const BANDWIDTH_BACKOFF_FACTOR: u32 = 4;
/// Lets tests [invert](Knob::inverts) the verdict on the disk's bandwidth.
pub const BANDWIDTH_INVERSION_US: Knob = Knob::new("BANDWIDTH_INVERSION_US", 0, 300..20_000);
/// Multiple of [`HEAVY_BACKLOG_BYTES`] up to which large batches are staged while a bypass group is written
/// and no low-volume producer is active.
pub const BYPASS_BACKLOG_FACTOR: usize = 4;
/// Maximum number of commits in one bypass group.
pub const BYPASS_GROUP_COMMITS_MAX: Knob = Knob::new("BYPASS_GROUP_COMMITS_MAX", 16, 1..6);
/// Maximum bytes that a group writes to a segment, as a multiple of the log's large batches in that group.
pub const BYPASS_CATCH_UP_FACTOR: u64 = 4;
/// Bytes that a group gathers for a write between yield checks.
pub const BYPASS_GATHER_BYTES: u64 = 512 << 10;
/// Maximum number of blocks that writeback writes and syncs while a group may be waiting for the same log.
pub const BYPASS_WRITEBACK_BLOCKS_MAX: Knob = Knob::new("BYPASS_WRITEBACK_BLOCKS_MAX", 1024, 2..20);
/// Maximum number of logs per shard that bypass the commit log. Checkpoints sync their files individually.
pub const BYPASS_LOGS_MAX: Knob = Knob::new("BYPASS_LOGS_MAX", 256, 1..6);
/// Time without a group after which a log no longer counts towards [`BYPASS_LOGS_MAX`].
pub const BYPASS_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Size of a buffer in which consecutive commits are built: two huge pages, of which less than one commit is
/// wasted.
pub const COMMIT_BUFFER_BYTES: usize = 4 << 20;
/// Number of commit buffers that are allocated ahead of use, once the commit log has filled its first buffer.
pub const COMMIT_BUFFERS_READY: usize = 2;
/// Bytes of pooled commit buffers allowed on top of the tail cache and the dirty budget.
pub const COMMIT_BUFFERS_EXTRA_BYTES: u64 = 16 << 20;
/// Minimum size of a batch whose own CRC is combined into the commit's checksum instead of being recomputed.
/// Combining takes about 0.1 us for any size, the same as checksumming 2 KiB.
pub const CRC_COMBINE_BYTES_MIN: usize = 4 << 10;
/// One commit in this many is checksummed in full before it is written, so that a wrong combined CRC does not
/// go unnoticed until the next restart.
pub const BODY_CRC_SAMPLE_INTERVAL: u64 = 256;
/// Size of the first ring file, which must be written before the broker can serve requests.
pub const RING_FIRST_FILE_BYTES: u64 = 8 << 20;
/// Size of the ring files that are added while the broker runs.
pub const RING_FILE_BYTES: u64 = 16 << 20;
/// Minimum size of a ring file.
pub const RING_FILE_BYTES_MIN: u64 = 64 << 10;
/// Minimum number of files in a fully grown ring.
pub const RING_FILES_MIN: u64 = 4;
/// Number of files that a ring in use gets under any load: one being filled, one being reclaimed and a spare.
pub const RING_BASE_FILES: usize = 3;
/// Size to which a ring grows for each dirty log, because a checkpoint writes and syncs each of them.
pub const RING_BYTES_PER_DIRTY_LOG: Knob = Knob::new("RING_BYTES_PER_DIRTY_LOG", 256 << 10, 0..16 << 10);
/// Maximum number of files in a ring. This bounds the number of files that recovery opens.
pub const RING_FILES_MAX: usize = 4096;
/// Size of each write when a ring file that is needed urgently is filled with zeros.
pub const RING_FILL_BYTES: usize = 1 << 20;
/// Size of each write when a ring file is zero-filled in the background. It is small because commits use the
/// same device, and their syncs also flush the zeros.
pub const RING_FILL_STEP_BYTES: usize = 128 << 10;
/// Pause before each background zero-fill write. It limits a shard to 32 MB of zeros per second.
pub const RING_FILL_PAUSE: Duration = Duration::from_millis(4);
/// Fraction of the ring, and of the dirty budget, that is reserved for light appends.
pub const LIGHT_RESERVE_DIVISOR: u64 = 16;
/// Fraction of the dirty budget that light appends may still use while a single append exceeds the whole
/// budget.
pub const OVERSIZE_HEADROOM_DIVISOR: u64 = 4;
/// Fraction of the ring that is reserved for internal entries, such as carried blocks. Appends cannot use it.
pub const RING_RESERVE_DIVISOR: u64 = 4;
/// Fraction of the ring in use that triggers a checkpoint.
pub const CHECKPOINT_THRESHOLD_DIVISOR: u64 = 4;
/// Fraction of the ring in use from which an undersized ring grows.
pub const GROW_THRESHOLD_DIVISOR: u64 = 8;
/// Eighths of the ring in use at which checkpoints have fallen behind. Heavy appends wait from about 11/16.
pub const CHECKPOINT_LAG_EIGHTHS: u64 = 5;
/// Number of commits that the sync probe times at startup.
pub const PROBE_COMMITS: usize = 16;
/// The commit rate above which a shard writes segments directly. Below it, the page cache costs 2% of a core.
pub const BUSY_BYTES_PER_SECOND: u64 = 16 << 20;
/// The excess over that rate at which direct writes start, and the most excess that is remembered.
pub const BUSY_BACKLOG_BYTES: std::ops::Range<u64> = 4 << 20..64 << 20;
/// How long a log must have been read behind the tail cache before a busy shard writes it through the page cache.
pub const LAGGING_READS_DURATION_MIN: Duration = Duration::from_secs(1);
/// How long that continues after the last such read.
pub const LAGGING_READS_HOLD: Duration = Duration::from_secs(30);
/// Lets tests [invert](Knob::inverts) the choice between buffered and direct segment writes.
pub const SEGMENT_WRITES_INVERSION_US: Knob = Knob::new("SEGMENT_WRITES_INVERSION_US", 0, 300..20_000);
/// Maximum size of one write to a segment.
pub const SEGMENT_WRITE_BYTES: usize = 1 << 20;
const _: () = assert!(SEGMENT_WRITE_BYTES <= reactor::limits::FIXED_BUFFER_BYTES);
/// Maximum size of one write to a segment while a low-volume producer is active.
///
/// Commits wait for the writes queued at the device: their syncs took several times as long alongside 1 MiB
/// writes. Smaller writes are not the default because each write costs a kernel worker and a wakeup.
pub const SEGMENT_WRITE_LOW_LATENCY_BYTES: usize = 256 << 10;
/// How long a low-volume producer counts as active after its last commit.
pub const LIGHT_COMMITS_LINGER: Duration = Duration::from_secs(1);
/// How long light commits must continue before they are attributed to a low-volume producer.
pub const LIGHT_COMMITS_DURATION_MIN: Duration = Duration::from_millis(100);
/// Maximum gap between two light commits that still count as one run.
pub const LIGHT_COMMITS_GAP_MAX: Duration = Duration::from_secs(2);
/// Bytes gathered for a segment write between yield checks.
pub const GATHER_STEP_BYTES: u64 = 128 << 10;
/// Minimum size of a chunk that is written to its segment without copying.
pub const ZERO_COPY_WRITE_BYTES_MIN: usize = 8 << 10;
/// Maximum space preallocated in the active segment of a high-throughput partition.
pub const PREALLOCATE_BYTES_MAX: u64 = 16 << 20;
/// Maximum preallocation as a fraction of the segment's current size. An idle partition keeps it until its segment rolls.
pub const PREALLOCATE_DIVISOR: u64 = 32;
/// Size of a single writeback at which preallocation starts for the segment.
pub const PREALLOCATE_THRESHOLD_BYTES: u64 = 1 << 20;
/// Writeback under memory pressure stops when dirty data has dropped to this fraction of the dirty budget.
pub const WRITEBACK_TARGET_DIVISOR: u64 = 4;
/// Number of logs that a checkpoint writes back in one round, before it lets producers make progress. A round
/// takes a few tenths of a second.
pub const LOGS_PER_ROUND: Knob = Knob::new("LOGS_A_ROUND", 4096, 1..8);
/// Fraction of the dirty budget above which a log is written back between the rounds of a checkpoint.
pub const LARGE_LOG_DIVISOR: u64 = 1024;
/// Minimum size at which a segment may roll for a reason that is cheap for a client to trigger, such as
/// deleted records or a small index limit.
pub const SEGMENT_ROLL_BYTES_MIN: Knob = Knob::new("SEGMENT_ENDED_FROM_BYTES", 1 << 20, 1..100_000);
/// Number of rolled segments per shard still waiting for their files at which time-based rolling pauses.
pub const ROLLED_UNWRITTEN_MAX: Knob = Knob::new("ENDED_UNWRITTEN_MAX", 1024, 1..8);
/// Minimum time that a segment stays active, by the broker's clock, before record timestamps can roll it.
pub const SEGMENT_OPEN_MS_MIN: Knob = Knob::new("SEGMENT_OPEN_MS_MIN", 10_000, 20..500);
/// A segment is limited to the disk size divided by this number. Only whole segments are deleted, so they
/// must be small on a small disk.
pub const SEGMENTS_ON_DISK_MIN: u64 = 64;
/// Maximum time that segment files pending deletion wait before a checkpoint is written just to unlink them.
/// They do not wait when disk space is low.
pub const DELETE_DELAY_MS_MAX: Knob = Knob::new("DOOMED_KEPT_MS_MAX", 10_000, 1..200);
/// Maximum number of segments without timestamps whose modification time is read in one retention check of a
/// log.
pub const MTIME_LOOKUPS_MAX: Knob = Knob::new("SEGMENTS_DATED_MAX", 256, 1..4);
/// Maximum number of segments that one checkpoint unlinks. If more remain, another checkpoint follows
/// immediately.
pub const UNLINKS_PER_CHECKPOINT_MAX: Knob = Knob::new("DOOMED_UNLINKED_MAX", 4096, 1..4);
/// Maximum time that a checkpoint spends unlinking segments while producers need writeback.
pub const UNLINK_TIME_UNDER_LOAD_MAX: Duration = Duration::from_millis(100);
/// Maximum number of partitions written back concurrently. It is low because their writes and syncs compete
/// with commits for the device.
pub const WRITEBACKS_MAX: usize = 2;
/// Minimum number of files for which a checkpoint syncs the whole file system instead of each file.
///
/// Each individual sync occupies a kernel worker, flushes the device and wakes the shard. A file system sync,
/// on the other hand, also waits for unrelated dirty data.
pub const SHARED_SYNC_FILES_MIN: usize = 64;
/// Read size for scanning batch headers.
pub const HEADER_SCAN_BYTES: usize = 16 << 10;
/// Maximum size of a batch that is read into memory in one piece. Kafka's own limit is `i32::MAX`.
pub const BATCH_BYTES_MAX: usize = 128 << 20;
/// Maximum decompressed bytes that a timestamp search scans in one batch. No batch that passed record
/// validation is larger.
pub const TIME_SEARCH_BYTES_MAX: usize = 128 << 20;
/// Decompressed bytes that a timestamp search scans between yield checks.
pub const TIME_SEARCH_STEP_BYTES: usize = 32 << 10;
/// Bytes scanned, stored or decompressed, after which a timestamp search counts as long. A shard runs one
/// long search at a time.
pub const TIME_SEARCH_LONG_BYTES: usize = 64 << 10;
/// Maximum number of concurrent short timestamp searches per shard. Each one reads indexes and a batch.
pub const TIME_SEARCHES_SHORT_MAX: Knob = Knob::new("TIME_SEARCHES_SHORT_MAX", 8, 1..3);
/// Batch size, stored or decompressed, at which a timestamp search needs the [decompression
/// permit](crate::Store::large_decompression) instead of a search permit.
pub const LARGE_DECOMPRESSION_BYTES: usize = 3 << 19;
// This ensures that only the holder of that permit has a zstd frame with a large window open.
const _: () = assert!(LARGE_DECOMPRESSION_BYTES < wire::limits::ZSTD_WINDOW_FILL_BYTES_MAX);
const _: () = assert!(TIME_SEARCH_BYTES_MAX <= wire::limits::ZSTD_LARGE_WINDOW_OUTPUT_BYTES_MAX);
/// Decompressed bytes of a batch that a timestamp search may scan before it can be preempted. Preemption
/// discards the decompressed data.
pub const TIME_SEARCH_PREEMPT_BYTES: usize = 1 << 20;
/// Time after which a timestamp search releases its permit if others are waiting. A client waits about one
/// time slice for each other client.
pub const TIME_SEARCH_TIME_SLICE: Duration = Duration::from_millis(2);
/// Default memory limit for producer state per shard. A producer uses about 120 bytes for each partition that
/// it writes to.
pub const PRODUCER_BYTES_MAX: usize = 128 << 20;
/// Minimum time that an idle producer's state is retained, regardless of its client's memory use. By default,
/// clients stop retrying a batch after two minutes (Java) or five minutes (librdkafka).
pub const PRODUCER_RETENTION_MS_MIN: u64 = 15 * 60 * 1000;
/// Maximum number of idempotent batches above the high watermark of a replicated log.
///
/// A leader rejects further batches, so a follower or a recovery that sees more knows that the oldest one is
/// committed. Later versions must therefore not lower this value.
pub const UNCOMMITTED_BATCHES_MAX: Knob = Knob::new("BATCHES_ABOVE_MAX", 4_096, 8..40);
/// Approximate number of producers processed in one step.
pub const PRODUCERS_PER_STEP: usize = 2048;
/// A warning is logged when only this fraction of the producer state memory is free.
pub const PRODUCER_LOW_MEMORY_DIVISOR: usize = 4;
/// A client id or an address has low usage if it holds at most this fraction of the producer state memory.
pub const PRODUCER_LOW_USAGE_DIVISOR: usize = 64;
/// Minimum interval between warnings about rejected or early-expired producers.
pub const PRODUCER_WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// The number of offsets that each leader epoch reserves for a memory log. Changing it would reuse offsets.
pub const MEMORY_OFFSETS_PER_EPOCH: i64 = 1 << 32;
/// The memory that a batch in a memory log is charged for in addition to its size.
pub const MEMORY_BATCH_OVERHEAD_BYTES: u64 = 256;
/// The fraction (1/N) of a memory log's size at which its active segment is rolled.
pub const MEMORY_SEGMENT_DIVISOR: u64 = 4;
/// The lower bound on the size at which a memory log's segment is rolled.
pub const MEMORY_SEGMENT_BYTES_MIN: u64 = 4 << 10;
/// The upper bound on the size at which a memory log's segment is rolled. A read ends with its segment.
pub const MEMORY_SEGMENT_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of in-memory parts, normally one per batch, in the result of a read. The first batch is
/// always returned in full, however many parts it has.
pub const READ_PARTS_MAX: Knob = Knob::new("READ_PARTS_MAX", 4096, 2..40);
/// Maximum number of concurrent reads that validate segment data.
pub const COLD_READS_MAX: usize = 4;
/// Bytes that a cold read may validate before it has to release its permit. This equals the maximum size of a
/// first read.
pub const COLD_READ_BYTES_PER_PERMIT: usize = FIRST_READ_BUFFERS_MAX * reactor::limits::READ_BUFFER_BYTES;
/// Minimum interval between warnings that reads are short of file descriptors.
pub const FD_WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of segments whose file descriptors and indexes are cached for readers.
pub const COLD_SEGMENTS_MAX: usize = 512;
/// Cached segment files are closed after being idle for between one and two times this duration.
pub const COLD_FILE_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of validated byte ranges tracked per cached segment.
pub const VALIDATED_RANGES_MAX: usize = 64;
/// Maximum number of holes in those ranges. Beyond it, the ranges are forgotten.
pub const HOLES_MAX: Knob = Knob::new("HOLES_MAX", 128, 1..20);
/// The precision with which holes are located, in blocks.
pub const HOLE_PROBE_BLOCKS: Knob = Knob::new("HOLE_PROBE_BLOCKS", 64, 1..4);
/// The largest hole that its first reader loads back into the page cache.
pub const REFILLED_HOLE_BYTES_MAX: u64 = 16 << 20;
/// How long a validated range of a segment is trusted while it appears to stay in the page cache. Written bytes are
/// trusted for at least half of this time, which is thus the lag up to which a consumer costs no copy.
pub const VALIDATION_TTL: Duration = Duration::from_secs(300);
/// Minimum bytes charged to the scrubber's rate limit for one read. This limits its I/O operations per second
/// when partitions are small.
pub const SCRUB_READ_COST_BYTES_MIN: usize = 64 << 10;
/// Interval at which the scrubber saves its position during a pass. A crash repeats at most this much work.
pub const SCRUB_SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// Number of consecutive inconclusive reads after which the scrubber skips a log until the next pass.
pub const SCRUB_ATTEMPTS_MAX: u32 = 5;
/// Read size for validating batches before they are served.
pub const VALIDATION_READ_BYTES: usize = 256 << 10;
/// Commits per [`FREQUENT_COMMITS_WINDOW`] on one shard at which commits count as frequent, which indicates
/// an active producer rather than periodic offset commits. First reads of old batches then avoid delaying
/// commits.
pub const FREQUENT_COMMITS: u32 = 10;
/// The window over which [`FREQUENT_COMMITS`] is counted.
pub const FREQUENT_COMMITS_WINDOW: Duration = Duration::from_secs(1);
/// Maximum number of reactor read buffers that one first read of old batches uses.
pub const FIRST_READ_BUFFERS_MAX: usize = 16;
/// Size from which a first read uses direct I/O even if commits are rare. Smaller reads rely on the page cache to
/// combine them into larger device requests.
pub const DIRECT_READ_BYTES_MIN: u64 = 512 << 10;
/// The number of readers behind a large read from which it fills the page cache, at the cost of three direct reads.
pub const CACHE_FILL_FOLLOWERS_MIN: usize = 3;
/// Maximum number of readers whose position is tracked per cached segment.
pub const READER_POSITIONS_MAX: usize = 16;
/// The time without a read after which a reader no longer counts as one of those.
pub const READER_POSITION_TTL: Duration = Duration::from_secs(2);
/// Size of one extent of readahead, in blocks.
pub const READ_AHEAD_EXTENT_BLOCKS: Knob =
    Knob::new("READ_AHEAD_EXTENT_BLOCKS", reactor::limits::READ_BUFFER_BYTES as u64 / BLOCK, 1..4);
/// Maximum number of read buffers that hold readahead on a shard.
pub const READ_AHEAD_EXTENTS_MAX: usize = reactor::limits::READ_BUFFERS as usize / 2;
/// How long readahead is kept for its reader, up to the next housekeeping.
pub const READ_AHEAD_TTL: Duration = Duration::from_secs(2);
/// Maximum memory for the cached indexes of finalized segments.
pub const COLD_INDEX_BYTES_MAX: usize = 8 << 20;
/// Maximum memory for the cached indexes of one segment. Larger indexes are thinned, which leaves a 1 GiB
/// segment with one entry per 64 KiB.
pub const COLD_INDEX_BYTES_PER_SEGMENT: usize = 512 << 10;
/// Maximum memory per shard for the indexes of unfinalized segments, at 24 bytes per entry. Indexes are
/// thinned when this memory runs low.
pub const OPEN_INDEX_BYTES_MAX: Knob = Knob::new("OPEN_INDEX_BYTES_MAX", 16 << 20, 1_000..20_000);
/// Indexes are thinned when only this fraction of [`OPEN_INDEX_BYTES_MAX`] is free.
pub const OPEN_INDEX_LOW_DIVISOR: usize = 4;
/// The shard-wide index interval is lifted when usage drops to this fraction of [`OPEN_INDEX_BYTES_MAX`].
pub const OPEN_INDEX_RESET_DIVISOR: usize = 16;
/// The shard-wide index interval when index memory first runs low: twice the default `index.interval.bytes`.
pub const SHARD_INTERVAL_BYTES_MIN: u32 = 8 << 10;
/// Upper bound of the shard-wide index interval. At this interval a large segment has a single entry.
pub const SHARD_INTERVAL_BYTES_MAX: u32 = 1 << 30;
/// Fraction of the shard-wide index interval that applies to logs that index every batch (interval 0).
/// Batches of a few hundred bytes all stay indexed until the shard-wide interval reaches 128 KiB.
pub const DENSE_INDEX_DIVISOR: u32 = 1024;
/// Target size of a checkpoint frame. Larger checkpoints are split into several frames.
pub const CHECKPOINT_FRAME_BYTES: Knob = Knob::new("CHECKPOINT_FRAME_BYTES", 256 << 10, 100..5_000);
/// Maximum size of a checkpoint frame that is accepted on load.
pub const CHECKPOINT_FRAME_BYTES_MAX: usize = 512 << 20;
/// Number of aborted transactions in a log, at 32 bytes each, at which a checkpoint moves them from memory to
/// a file.
pub const ABORTED_PER_FILE_MIN: Knob = Knob::new("ABORTED_A_FILE_MIN", 256, 1..5);
/// Maximum number of aborted transactions per file, and per processing step.
pub const ABORTED_PER_FILE_MAX: usize = 4_096;
/// Write size with which recovery rewrites the latest checkpoint.
pub const CHECKPOINT_REWRITE_BYTES: usize = 1 << 20;
/// Bytes by which deltas may exceed the size of their full checkpoint before a new full checkpoint is
/// written.
pub const CHECKPOINT_DELTA_BYTES_MIN: u64 = 1 << 20;
/// Interval at which an idle store checks its disk space and timers.
pub const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum forward jump of the wall clock, relative to elapsed time, that is trusted immediately. After a
/// larger jump the wall clock is not used for expiry.
pub const CLOCK_AHEAD_MAX: Duration = Duration::from_secs(3600);
/// How long a wall clock that jumped forward must run steadily before it is trusted. Time servers correct a
/// wrong clock within minutes, and after a long downtime consumers get time to commit their offsets again.
pub const CLOCK_TRUST_DELAY: Duration = Duration::from_secs(3600);
/// Maximum drift from the monotonic clock for which the wall clock still counts as steady. Slewing stays
/// below this value.
pub const CLOCK_DRIFT_MAX: Duration = Duration::from_secs(60);
/// Interval at which the trusted time is persisted. After a power failure, expiry may be delayed by this
/// much.
pub const CLOCK_PERSIST_INTERVAL: Duration = Duration::from_secs(600);
/// Delay before maintenance retries a failed write.
pub const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How long a commit log that cannot grow counts as failing after it has rejected an append. This spans the
/// interval at which producers and leaders retry.
pub const RING_REJECTION_WINDOW: Duration = Duration::from_secs(4);
/// Maximum bytes of a partition's name used in its directory name. File systems allow 255, and the log id
/// takes 17.
pub const DIR_NAME_PREFIX_BYTES_MAX: usize = 238;
/// How long writeback relies on the last free space measurement. Far less than the reserve can be written in
/// this time.
pub const FREE_SPACE_CACHE_TTL: Duration = Duration::from_millis(5);
/// Minimum disk space allocated to each checkpoint slot. Reserve files get twice as much.
pub const CHECKPOINT_RESERVE_BYTES: u64 = 1 << 20;
/// Headroom in a checkpoint slot, as a fraction of the size of a full checkpoint.
pub const CHECKPOINT_HEADROOM_DIVISOR: u64 = 4;
/// A checkpoint file is recreated if it is larger than needed by more than this factor.
pub const CHECKPOINT_SHRINK_FACTOR: u64 = 4;
/// Estimated checkpoint size of an idle partition, excluding its name.
pub const CHECKPOINT_BYTES_PER_LOG: u64 = 256;
/// Estimated checkpoint size of each additional segment, excluding its indexes.
pub const CHECKPOINT_BYTES_PER_SEGMENT: u64 = 112;
/// The low-space state ends when free space exceeds the reserve by this fraction of the reserve.
pub const HYSTERESIS_DIVISOR: u64 = 8;
/// Number of consecutive checkpoint failures, other than for lack of space, after which the commit log is
/// poisoned.
pub const CHECKPOINT_FAILURES_MAX: u32 = 5;
/// Read size for checkpoint files and salvage files.
pub const FILE_READ_BYTES: usize = 1 << 20;
/// The number of partitions that a rebalance of disks copies at the same time.
pub(crate) const REBALANCE_CONCURRENCY: usize = 16;
/// The size of each read and write of such a copy.
pub(crate) const REBALANCE_CHUNK_BYTES: usize = 1 << 20;
/// Number of logs whose segment files are checked concurrently at startup. On a cold cache every check waits
/// for the disk.
pub const SEGMENT_CHECK_CONCURRENCY: usize = 32;
/// Maximum number of logs with lost segments that are reported individually at startup. Beyond that, only the
/// total is logged.
pub const LOST_LOGS_REPORTED_MAX: usize = 10;
/// Interval at which the durable sequence of a commit log outside the data directory is recorded in the data
/// directory.
pub const PROGRESS_FILE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks for whether lost segment files are back.
pub const LOST_SEGMENT_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Number of files unlinked between yields.
pub const UNLINKS_PER_STEP: usize = 16;
/// Number of index entries encoded between yields, which takes a few tens of microseconds.
pub const INDEX_ENTRIES_PER_STEP: usize = 16 << 10;
/// Bytes checksummed between yields, which takes a few tens of microseconds.
pub const CHECKSUM_STEP_BYTES: usize = 256 << 10;
/// Maximum number of file names held in memory while a directory is removed.
pub const DIR_ENTRIES_PER_STEP: Knob = Knob::new("NAMES_A_TIME", 4096, 1..10);
/// Number of deleted logs checked for a recreated directory each time the maintenance lock is taken. Each
/// takes a few tens of microseconds.
pub const DELETED_LOGS_PER_STEP: Knob = Knob::new("RENAMED_A_TURN", 512, 1..3);
/// Number of logs that release an evicted commit buffer between yields. A commit of small batches can involve
/// thousands of logs, each of which copies the bytes it still needs.
pub const EVICT_LOGS_PER_STEP: usize = 512;
/// Bytes copied out of evicted commit buffers between yields.
pub const EVICT_BYTES_PER_STEP: usize = 512 << 10;
/// Bytes of the newest records that are never evicted from memory, unless `tail_bytes` is lower.
pub const TAIL_BYTES_MIN: u64 = 8 << 20;
/// Average batch size from which the tail cache leaves synced batches to the page cache.
pub const TAIL_LARGE_BATCH_BYTES: usize = 32 << 10;
/// How long the tail cache keeps its size after a load has ended, in milliseconds.
pub const TAIL_HOLD_MS: Knob = Knob::new("TAIL_HOLD_MS", 60_000, 100..5_000);
/// The fraction (1/N) of its size that the tail cache then releases per second.
pub const TAIL_SHRINK_DIVISOR: u64 = 4;
/// The least and the most heap memory that is trimmed after the tail cache has shrunk.
pub const TAIL_TRIM_BYTES: std::ops::Range<u64> = 2 << 20..1 << 30;
/// The period over which a shard's commits are compared with [`TRICKLE_BYTES_MAX`].
pub const TRICKLE_PERIOD: Duration = Duration::from_secs(8);
/// Commits below this size per period are a trickle: 256 KiB per second.
pub const TRICKLE_BYTES_MAX: u64 = 2 << 20;
/// Size to which a trickle may grow the tail cache.
pub const TRICKLE_TAIL_BYTES: u64 = 512 << 10;
/// Minimum size of the commits after which a trickle is checkpointed.
pub const TRICKLE_CHECKPOINT_BYTES: u64 = 1 << 20;
/// Minimum size of those commits for each dirty log. It keeps segment writes much rarer than commits.
pub const TRICKLE_CHECKPOINT_BYTES_PER_LOG: u64 = 64 << 10;
/// Maximum size of a commit whose entries recovery copies, so that its padding does not stay in memory.
pub const REPLAY_COPY_BYTES_MAX: usize = 16 << 10;
/// Number of watchers notified between yields. Thousands of fetches may be waiting on the same log.
pub const WATCHERS_PER_STEP: usize = 512;
/// Number of existing watchers checked for a dropped watch whenever a watcher is added. With only one, stale
/// watchers would accumulate.
pub const WATCHERS_PRUNED_PER_ADD: usize = 2;
/// All logs are swept for stale watchers when the number of watchers added exceeds the number of logs by this
/// much. This limits stale watchers to a few MB.
pub const WATCHER_SWEEP_THRESHOLD: Knob = Knob::new("WATCHERS_SWEPT_AFTER", 32_768, 10..500);
/// Number of logs that a loop over all logs processes between yield checks.
pub const LOGS_PER_STEP: u32 = 32;
/// Maximum number of idle logs whose partial block one checkpoint writes out; the rest are carried forward
/// again. This is also the maximum number of segment files written when a store is closed.
pub const IDLE_LOG_WRITES_MAX: Knob = Knob::new("QUIET_WRITTEN_MAX", 2048, 0..6);
/// Maximum fraction of the ring that one checkpoint uses to carry the blocks of idle logs forward again.
pub const RECARRY_DIVISOR: u64 = 16;
/// Record bytes that compaction processes between yield checks, which takes a few tens of microseconds.
pub const COMPACTION_STEP_BYTES: Knob = Knob::new("COMPACTION_STEP_BYTES", 16 << 10, 20..3_000);
/// Size of one compaction read or write, in blocks.
pub const COMPACTION_IO_BLOCKS: Knob = Knob::new("COMPACTION_IO_BLOCKS", 256, 1..6);
/// Fraction of [`COMPACTION_IO_BLOCKS`] that compaction uses while commits are frequent.
pub const COMPACTION_BUSY_IO_DIVISOR: usize = 4;
/// Maximum number of segments that compaction merges into one.
pub const COMPACTION_GROUP_SEGMENTS_MAX: Knob = Knob::new("COMPACTION_JOINS_MAX", 1024, 1..4);
/// Maximum number of logs in a compaction round. The passes of a round share one checkpoint.
pub const COMPACTION_LOGS_PER_ROUND: Knob = Knob::new("COMPACTION_LOGS_A_ROUND", 256, 1..3);
/// Total size of the logs at which a compaction round takes no further log.
pub const COMPACTION_BYTES_PER_ROUND: u64 = 64 << 20;
/// Maximum number of entries in each index of a compacted segment. The indexes are held in memory while the
/// segment is written.
pub const COMPACTION_INDEX_ENTRIES_MAX: u64 = 32 << 10;
/// Fraction of the disk space reserve that compaction may use when there is no other space.
pub const COMPACTION_RESERVE_DIVISOR: u64 = 4;

/// The part of the disk space reserve that a leader's forwarded records leave free. Coordinators stop at 8/16.
pub const LEADER_FLOOR_SIXTEENTHS: u64 = 10;

/// The part of the disk space reserve that a follower of such a leader leaves free.
pub const FOLLOWER_FLOOR_SIXTEENTHS: u64 = 9;

/// The bytes that one log may borrow from the reserve for each byte that it leaves to other logs.
pub const BORROWED_PER_SPARE_BYTE: u64 = 3;

/// The distance to the reserve within which appends query the free space, instead of leaving that to writeback.
pub const SCARCE_SPACE_BYTES: u64 = 256 << 20;
/// Backoff after a compaction pass that ran out of resources, as a multiple of the duration of that pass.
pub const COMPACTION_BACKOFF_FACTOR: u32 = 10;
/// Backoff after a compaction pass that failed for any reason other than a lack of resources.
pub const UNCLEANABLE_RETRY_INTERVAL: Duration = Duration::from_secs(3600);
/// A rewritten batch may grow to this size or to twice its original size, whichever is larger.
///
/// librdkafka and sarama reject responses above 100 MB. Some growth must be allowed: Go clients use larger
/// LZ4 blocks than Corelane and Kafka, so their ordinary batches can grow tenfold.
pub const REWRITTEN_BATCH_BYTES_MAX: usize = 32 << 20;
/// How long a segment replaced by compaction stays open for in-flight fetch responses, if a consumer has read
/// the log within this time. It is twice the usual client request timeout.
pub const REPLACED_SEGMENT_TTL: Duration = Duration::from_secs(60);
/// Maximum number of replaced segments kept open per shard.
pub const REPLACED_SEGMENTS_MAX: usize = 1024;
/// Maximum space that unlinked but still open segments may hold, as a fraction of the free space.
pub const UNLINKED_SPACE_DIVISOR: u64 = 4;
/// Bytes by which an unlinked segment is shortened per step on a file system mounted with `discard`. A step
/// takes 1.5 ms on a slow device.
pub const FREE_STEP_BYTES: u64 = 2 << 20;
/// Each step frees an additional [`FREE_STEP_BYTES`] for every this many bytes waiting to be freed.
pub const FREE_SPEEDUP_BACKLOG_BYTES: u64 = 8 << 30;
/// Pause after each step of freeing space, as a multiple of the step's duration. It leaves the device to
/// commits.
pub const FREE_PAUSE_FACTOR: u32 = 3;
/// Maximum number of unlinked files per shard waiting to be freed in steps.
pub const UNLINKED_FILES_MAX: usize = 256;
/// How long to wait for other users of an unlinked file to close it. This is longer than
/// [`REPLACED_SEGMENT_TTL`].
pub const UNLINKED_CLOSE_TIMEOUT: Duration = Duration::from_secs(90);
/// With time-based retention, a merged segment may span this fraction of `retention.ms`, or `segment.ms` if
/// that is longer.
pub const COMPACTION_SPAN_DIVISOR: u64 = 8;
/// Value of `delete.retention.ms` (100 years) at which tombstones get no delete horizon and are kept forever.
/// Some clients compute a record's distance from the horizon in nanoseconds.
pub const DELETE_RETENTION_MS_MAX: u64 = 100 * 365 * 86_400_000;
/// Fraction of the key map's slots that stays empty. At this load, a key is on average 4 slots from its home
/// slot.
pub const KEY_MAP_EMPTY_DIVISOR: usize = 8;
/// Maximum number of overflow slots after the key map's last home slot. There are never more overflow slots
/// than home slots.
pub const KEY_MAP_SPARE_SLOTS: usize = 512;
/// Maximum fraction of the key map's memory used for its bitmap of superseded offsets.
pub const KEY_MAP_BITMAP_DIVISOR: usize = 32;
/// Bytes of the key map zeroed between yields. Every page takes a page fault.
pub const KEY_MAP_CLEAR_STEP_BYTES: usize = 64 << 10;
/// Number of chunks dropped from the tail cache between yields.
pub const CHUNKS_DROPPED_PER_STEP: usize = 2048;
/// Size to which a handover file is filled with zeros in advance. Syncing a release that fits changes no metadata.
pub const HANDOVER_PREALLOCATED_BYTES: usize = 64 << 10;
/// Unsynced bytes above which a release writes its logs back first, instead of putting those bytes in the
/// handover file.
pub const HANDOVER_TAIL_BYTES_MAX: Knob = Knob::new("HANDOVER_TAIL_BYTES_MAX", 8 << 20, 4096..200_000);
/// Maximum number of directories that a release syncs concurrently.
pub const HANDOVER_DIR_SYNCS_MAX: usize = 16;

// Relationships between these limits that the code relies on.
const _: () = {
    assert!(BLOCK.is_multiple_of(SECTOR as u64) && reactor::limits::BUFFER_ALIGNMENT.is_multiple_of(SECTOR));
    assert!((COMMIT_BYTES_MAX as u64).is_multiple_of(BLOCK) && COMMIT_BYTES_MAX <= COMMIT_BUFFER_BYTES);
    assert!(
        COMMIT_BYTES_MAX <= COMMIT_WINDOW_BYTES_MIN && COMMIT_WINDOW_BYTES_MIN <= COMMIT_WINDOW_BYTES_MAX
    );
    assert!(RING_FILE_BYTES_MIN <= RING_FIRST_FILE_BYTES && RING_FILE_BYTES_MIN <= RING_FILE_BYTES);
    assert!(RING_FILE_BYTES_MIN.is_multiple_of(BLOCK) && RING_FILES_MIN <= RING_FILES_MAX as u64);
    assert!((RING_FILL_STEP_BYTES as u64).is_multiple_of(BLOCK) && RING_FILL_STEP_BYTES <= RING_FILL_BYTES);
    assert!(
        CHECKPOINT_THRESHOLD_DIVISOR <= GROW_THRESHOLD_DIVISOR,
        "an undersized ring must grow before it triggers a checkpoint"
    );
    assert!((SEGMENT_WRITE_LOW_LATENCY_BYTES as u64).is_multiple_of(BLOCK));
    assert!(SEGMENT_WRITE_LOW_LATENCY_BYTES <= SEGMENT_WRITE_BYTES);
    assert!(
        ZERO_COPY_WRITE_BYTES_MIN <= ALIGNED_PAYLOAD_BYTES_MIN,
        "aligned payloads must be written without copying"
    );
    assert!(BLOCK + BYPASS_GATHER_BYTES <= reactor::limits::FIXED_BUFFER_BYTES as u64);
    assert!(TIME_SEARCH_LONG_BYTES <= LARGE_DECOMPRESSION_BYTES);
    assert!(COLD_READS_MAX * FIRST_READ_BUFFERS_MAX <= reactor::limits::READ_BUFFERS as usize);
    assert!(COLD_INDEX_BYTES_PER_SEGMENT <= COLD_INDEX_BYTES_MAX);
    assert!(SHARD_INTERVAL_BYTES_MIN <= SHARD_INTERVAL_BYTES_MAX);
    assert!(DIR_NAME_PREFIX_BYTES_MAX + "-0123456789abcdef".len() <= 255);
};
