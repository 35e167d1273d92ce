//! Named bounds on the queues, buffers, loops and timeouts of this crate.

use std::time::Duration;

pub(crate) use broker_controller::limits::{METADATA_CHANGE_TIMEOUT, PEER_ERROR_LOG_INTERVAL};
pub(crate) use broker_replication::limits::SHUTDOWN_POLL_INTERVAL;
pub(crate) use broker_server::limits::BIND_RETRY_INTERVAL;
pub(crate) use broker_shard::limits::PARTITIONS_PER_YIELD;
use reactor::Knob;

/// The capacity of one mesh channel, which is about one or two event loop iterations' worth of calls. It is
/// small because a new call waits for all queued ones, whichever client they belong to.
pub const MESH_CALLS_MAX: Knob = Knob::new("MESH_CALLS_MAX", 128, 1..4);
/// The number of open replicas from which a shard opens empty, unreplicated ones only when they are used. Below it,
/// they cost little, and their topics have metrics from the start.
pub const EAGER_REPLICAS_MAX: Knob = Knob::new("EAGER_REPLICAS_MAX", 1_000, 0..3);
/// How long startup waits for the admin port, which an exited process may release later than its listeners.
pub const ADMIN_PORT_WAIT_TIMEOUT: Duration = Duration::from_secs(1);
/// How many seconds a restart on an existing data directory waits for its address, which a recently killed
/// broker may still hold.
pub const ADDRESS_WAIT_SECONDS: u64 = 60;
/// The retention check interval while the disk is full. Otherwise `log.retention.check.interval.ms` applies.
pub const RETENTION_INTERVAL_DISK_FULL: Duration = Duration::from_secs(2);
/// The minimum pause between a shard's searches for partitions to compact.
pub const CLEANER_BACKOFF_MIN: Duration = Duration::from_millis(10);
/// The maximum pause between a shard's searches for partitions to compact.
pub const CLEANER_BACKOFF_MAX: Duration = Duration::from_secs(365 * 86_400);
/// How many seconds a shard waits during shutdown for requests to complete and responses to be read, before
/// it closes the connections.
pub const SHUTDOWN_GRACE_SECONDS: u64 = 10;
/// How long a stopping shard waits for the handovers of the others, which end by themselves unless they make progress.
pub const SHUTDOWN_HANDOVER_TIMEOUT: Duration = Duration::from_secs(3_600);
/// How long it waits for the others at each step of closing the listeners and dismissing producers.
pub const SHUTDOWN_STEP_TIMEOUT: Duration = Duration::from_secs(3);
/// The size of the offset index of a `__consumer_offsets` segment. It has one entry per batch, so it holds
/// 16,384 batches.
pub const OFFSETS_INDEX_BYTES: i32 = 128 << 10;
/// The most producer state, and the most queue state, that one shard may hold by borrowing from the others. Checkpoints
/// and loads take time in proportion to it, and the producers of one partition must fit in a checkpoint frame.
pub const SHARD_STATE_BYTES_MAX: usize = 448 << 20;
const _: () = assert!(SHARD_STATE_BYTES_MAX < storage::limits::CHECKPOINT_FRAME_BYTES_MAX);
/// How often idle producers are expired while producer state uses much of its memory.
pub const PRODUCER_EXPIRY_PRESSURE_INTERVAL: Duration = Duration::from_secs(10);
/// [`PRODUCER_EXPIRY_PRESSURE_INTERVAL`] applies while producer state uses more than 1/N of its memory.
pub const PRODUCER_EXPIRY_PRESSURE_DIVISOR: u64 = 3;
/// How many milliseconds the producer expiry clock may drift from the monotonic clock between two checks
/// before this counts as a clock jump.
pub const CLOCK_JUMP_MS: u64 = 1_000;
/// How often a shard logs the task that blocked its core the longest.
pub const STALL_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// The shortest reactor stall that is logged. Shorter stalls of at least a millisecond are only counted.
pub const STALL_LOG_THRESHOLD: Duration = Duration::from_millis(5);
/// A block device whose readahead exceeds this size is logged. Commits wait behind readahead in the device's
/// queue, so with a large one, a consumer that reads old data raises the latency of all producers.
pub const READ_AHEAD_WARNING_BYTES: u64 = 1 << 20;
/// The minimum bytes between offset index entries. With fewer, the index would be as large as the records.
pub const INDEX_INTERVAL_BYTES_MIN: u32 = 1 << 10;
/// The maximum bytes between offset index entries. A read from an offset scans up to this much.
pub const INDEX_INTERVAL_BYTES_MAX: u32 = 64 << 10;
/// How often an ephemeral broker checks that its parent process exists.
pub const PARENT_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How many times an ephemeral broker tries to remove its directory, in which its threads may still create files.
pub const DIRECTORY_REMOVAL_ATTEMPTS: u32 = 10;
/// How often the broker checks that its directories are still at the paths where a restart would look for
/// them.
pub const DIRECTORY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// By default, one in this many physical cores has no shard. It is left to interrupts and other threads.
pub const CORES_PER_SPARE_CORE: usize = 16;
/// Up to this many shards share physical cores by default, because a small machine has no CPU to spare.
pub const SHARDS_ON_SMT_SIBLINGS_MAX: usize = 4;
/// The fraction (1/N) of a disk that its commit logs take together by default.
pub const COMMIT_LOG_DISK_DIVISOR: u64 = 16;
/// The space that the commit logs of a disk may take together, however small the disk is.
pub const COMMIT_LOGS_BYTES_MIN: u64 = 2 << 30;
/// The smallest target size of a commit log: four ring files.
pub const COMMIT_LOG_TARGET_BYTES_MIN: u64 = 56 << 20;
/// A warning is logged if the shard counts of two nodes need more replication connections than this, and more than
/// equal counts would.
pub const REPLICATION_STREAMS_WARNING: u32 = 256;

/// The shards for which one thread runs the calls to object storage.
pub const SHARDS_PER_BUCKET_THREAD: u32 = 4;

/// How often each shard of a node with several disks checks whether its disk has failed.
pub const DISK_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The pause between two probe writes to a disk. It exceeds [`DISK_CHECK_INTERVAL`], so that a check sees it.
pub const DISK_PROBE_INTERVAL: Duration = Duration::from_secs(2);
const _: () = assert!(INDEX_INTERVAL_BYTES_MIN <= INDEX_INTERVAL_BYTES_MAX);

/// The minimum time between two requests of a shard for further offsets for its memory partitions.
pub const OFFSET_RESERVATION_INTERVAL: Duration = Duration::from_secs(1);

/// How long a shard waits before it tries again to create its marker for `durability=async`.
pub const ASYNC_MARKER_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The most replicas that move between shards with one metadata commit and one pause.
pub const MOVE_BATCH_MAX: usize = 32;

/// How long a replica is prepared for a move, which may wait for a checkpoint. It is served meanwhile.
pub const MOVE_PREPARE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a move waits for the commit of its slot. A later commit starts the move again.
pub const MOVE_COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a move holds a partition's requests while it waits for the earlier ones, before it is abandoned. Twice
/// the time in which the source currently stages its backlog is added.
pub const MOVE_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The limit of that sum.
pub const MOVE_DRAIN_TIMEOUT_MAX: Duration = Duration::from_secs(10);
const _: () = assert!(MOVE_DRAIN_TIMEOUT_MAX.as_nanos() < broker_shard::limits::MOVE_WAIT_MAX.as_nanos());

/// The first and the longest pause before a move is tried again, if its slot could not be restored after a failure.
pub const MOVE_RETRY_BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(10));

/// How often the rates of compaction and scrubbing are divided among the shards again.
pub const STORED_SHARE_INTERVAL: Duration = Duration::from_secs(30);

/// How often the load of every shard is sampled for automatic moves.
pub const LOAD_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Replaces that interval while a shard has [`BUSY_LOAD`]. It spans several periods of a CPU quota.
pub const BUSY_SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// The fraction of its CPU time or commit capacity from which a shard may have become saturated during the sample.
pub const BUSY_LOAD: f32 = 0.25;
/// How long one sample may take before it is discarded.
pub const LOAD_SAMPLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The fraction of a resource from which a shard is near its limit.
pub const SATURATED_LOAD: f32 = 0.8;
/// The number of consecutive samples near a limit after which a shard gives partitions away.
pub const SATURATED_SAMPLES: usize = 3;
/// The fraction of a shard's capacity by which automatic moves must lower the highest load.
pub const MOVE_GAIN_MIN: f32 = 0.1;
/// The number of idle CPUs that a machine needs for a shard that waits for a CPU to give partitions away.
pub const SPARE_CPUS_MIN: f64 = 0.5;
/// The lightest partitions of a saturated shard stay there, as long as they add up to this share of its partitions' load.
pub const LIGHT_PARTITIONS_SHARE: f32 = 0.01;
/// How long a partition is not moved again automatically.
pub const MOVED_REST: Duration = Duration::from_secs(60);
/// The time after which a failed automatic move may be tried again.
pub const FAILED_MOVE_REST: Duration = Duration::from_secs(5);
/// The longest pause between two measurements of the partitions of a shard that no move can relieve.
pub const PROFILE_BACKOFF_MAX: Duration = Duration::from_secs(7);
/// The number of a shard's heaviest partitions that are considered for a move, and thus the most that move at once.
pub const PROFILED_PARTITIONS_MAX: usize = 1_024;
/// When the CPU time of a shard is divided among its partitions, an appended record counts like this many bytes.
pub const RECORD_WORK_BYTES: u64 = 256;
/// The bytes per second below which the partitions of a shard cannot be the cause of its CPU or commit load.
pub const ACTIVE_WORK_BYTES_MIN: u64 = 32 << 10;

/// The number of shards up to which a mesh channel holds exactly [`MESH_CALLS_MAX`] calls.
const MESH_SHARDS_UNSCALED: usize = 8;

/// Returns the capacity of the channel that takes the calls of all shards to one.
pub fn shared_calls_max(shards: u32) -> usize {
    MESH_CALLS_MAX.count() * (shards as usize).div_ceil(MESH_SHARDS_UNSCALED)
}

/// Returns the capacity of the channel that takes the appends of one shard to another. A channel reserves its memory,
/// and there can be one for each pair of shards, so they get shorter as a node gets larger.
pub fn produce_calls_max(shards: u32) -> usize {
    MESH_CALLS_MAX.count().div_ceil((shards as usize).div_ceil(MESH_SHARDS_UNSCALED))
}

#[cfg(test)]
mod tests {
    use broker_server::limits::{CONNECTION_BYTES, CONNECTION_SHARD_BYTES};

    #[test]
    fn documented_memory_of_connections_matches_the_limits() {
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/memory.md");
        let page = std::fs::read_to_string(page).unwrap();
        let (per_connection, shard) = (CONNECTION_BYTES / 1000, CONNECTION_SHARD_BYTES / 1000);
        let connections = format!("{per_connection} KB each, plus {shard} KB per shard");
        assert!(page.contains(&connections), "docs/reference/memory.md lacks {connections:?}");
    }
}
