//! Named bounds on the queues, buffers, loops and timeouts of this crate.

use std::time::Duration;

pub(crate) use broker_shard::limits::PARTITIONS_PER_YIELD;
use reactor::Knob;

/// The bytes that one step of a query reads and decompresses in a partition.
pub const QUERY_WORK_BYTES_MAX: usize = 4 << 20;
/// The size of a read for a query.
pub const QUERY_READ_BYTES: usize = 256 << 10;
/// The size of the records after which one step of a query ends in a partition.
pub const QUERY_RESULT_BYTES_MAX: usize = 64 << 10;
/// The maximum number of partitions in a share session.
pub const SHARE_SESSION_PARTITIONS_MAX: usize = 10_000;
/// The bytes that a share session retains, excluding its names and partitions.
pub const SHARE_SESSION_BYTES: usize = 512;
/// The bytes that a share session retains per partition.
pub const SHARE_SESSION_PARTITION_BYTES: usize = 48;
/// The maximum size of the records in one fetch from queues, unless a single batch is larger.
pub const QUEUE_DELIVERY_BYTES_MAX: usize = 4 << 20;
/// How long a fetch from queues is delayed if it has errors and no records.
pub const QUEUE_ERROR_DELAY: Duration = Duration::from_millis(100);
/// How long a planned leader change waits for share consumers to acknowledge the records that they hold.
pub const QUEUE_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a planned leader change waits for the commit of its queues' last acknowledgements.
pub const QUEUE_RELEASE_TIMEOUT: Duration = Duration::from_millis(500);
/// Like [`QUEUE_RELEASE_TIMEOUT`], for a move between shards. The share coordinator has just responded then, and an
/// acknowledgement that takes longer fails.
pub const QUEUE_MOVE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a fetch asks about a queue that its owner does not have, before it turns to other partitions.
pub const QUEUE_LOOKUP_TIMEOUT: Duration = Duration::from_millis(100);
/// The size of the updates to a partition's queues since their last snapshot below which no snapshot is taken.
/// The share coordinator keeps these updates in memory.
pub const QUEUE_SNAPSHOT_AFTER_BYTES_MIN: Knob = Knob::new("QUEUE_SNAPSHOT_AFTER_BYTES_MIN", 4 << 10, 1..512);
/// The maximum number of records in one transfer to a dead-letter topic.
pub const TRANSFER_RECORDS_MAX: Knob = Knob::new("TRANSFER_RECORDS_MAX", 2_000, 1..5);
/// The maximum number of due timers that a replica has taken from its index. It also bounds the copies that a leader
/// has appended but not committed.
pub const DUE_TIMERS_MAX: Knob = Knob::new("DUE_TIMERS_MAX", 16_384, 1..8);
/// The number of replicas on a shard that replay their log at the same time, that deliver or relocate records, and
/// that park them.
pub const TIMER_READS_PER_SHARD_MAX: u64 = 8;
/// Pending delayed records are relocated only if that frees more than this many times as many offsets.
pub const RELOCATION_SPARSE_DIVISOR: Knob = Knob::new("RELOCATION_SPARSE_DIVISOR", 4, 1..4);
/// If the oldest pending record is due within this time, relocation waits for deliveries, but at most as long.
pub const RELOCATION_DELAY_MS_MIN: Knob = Knob::new("RELOCATION_DELAY_MS_MIN", 60_000, 0..500);
/// The maximum number of check-backs, or of parked half messages, in one batch.
pub const CHECKS_PER_BATCH_MAX: Knob = Knob::new("CHECKS_PER_BATCH_MAX", 1_024, 1..5);
/// The maximum number of batches of check-backs that a shard builds or writes at a time.
pub const CHECK_BATCHES_PER_SHARD_MAX: u64 = 8;
/// The number of timers that a replica buffers in memory, at 16 bytes each, before it writes them to a file.
pub const TIMERS_PER_RUN: Knob = Knob::new("TIMERS_PER_RUN", 65_536, 1..16);
/// The memory that a buffered timer takes.
pub const BUFFERED_TIMER_BYTES: usize = 16;
/// The size of the log that a replica replays between two snapshots of its timers.
pub const TIMER_SNAPSHOT_AFTER_BYTES: Knob = Knob::new("TIMER_SNAPSHOT_AFTER_BYTES", 64 << 20, 1..4_096);
/// The number of words of a record's `x-keys` header that count as keys.
pub const HEADER_KEYS_PER_RECORD_MAX: usize = 256;
/// The number of entries that a key index buffers in memory, at 8 bytes each, before it writes them to a file.
pub const KEYS_PER_RUN: Knob = Knob::new("KEYS_PER_RUN", 32_768, 1..16);
/// The most memory that a buffered entry of a key index takes, with the spare capacity of its buffer.
pub const BUFFERED_KEY_BYTES: usize = 16;
/// The maximum number of entries in a file of a key index. It bounds the time and the disk space for one merge.
pub const KEYS_PER_MERGED_RUN_MAX: u64 = 32 << 20;
/// The size of the log that a replica indexes between two snapshots of its key index, if it writes no other file.
pub const KEY_INDEX_SNAPSHOT_AFTER_BYTES: Knob =
    Knob::new("KEY_INDEX_SNAPSHOT_AFTER_BYTES", 64 << 20, 1..4_096);
/// The number of replicas on a shard that read their logs for the key index at the same time.
pub const KEY_INDEX_READS_MAX: u64 = 4;
/// The number of key indexes on a shard that merge files or write a snapshot at the same time.
pub const KEY_INDEX_MERGES_MAX: u64 = 3;
/// The most memory that a message ID takes.
pub const MESSAGE_ID_BYTES: usize = 57;
/// About how much of its log a new leader reads at most to load a deduplication window.
pub const DEDUP_LOAD_BYTES_MAX: u64 = 1 << 30;
/// The size of one read of a log that is being uploaded.
pub const TIERING_READ_BYTES: usize = 512 << 10;
/// The maximum number of partitions or objects on which one task of tiered storage works at a time.
pub const TIERING_STEPS_MAX: usize = 8;
/// The pause before a claim or a reconciliation with the bucket is tried again.
pub const TIERING_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The number of claims that stay in the bucket, so that a node with slightly old metadata finds its latest one.
pub const CLAIMS_KEPT: u64 = 8;
/// The old claims that are deleted after one new claim, so that a backlog does not delay the next one.
pub const CLAIMS_PRUNED_MAX: usize = 64;
/// How often `corelane remote adopt` tries to make the next claim.
pub const ADOPTION_ATTEMPTS_MAX: usize = 5;
/// The maximum number of partitions in one response to `corelane remote status`.
pub const REMOTE_STATUS_ROWS_MAX: usize = 1_000;
/// The time after which one request of `corelane remote check` starts on no further object.
pub const REMOTE_CHECK_DURATION: Duration = Duration::from_secs(2);
