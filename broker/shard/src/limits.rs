//! Named bounds on the queues, buffers, loops and timeouts of this crate.

use std::time::Duration;

use broker_ledger::Budget;
pub(crate) use broker_security::limits::SEND_CHUNK_BYTES;
use reactor::Knob;
use reactor::resource::SizeClass;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

/// The maximum number of [rejected batches](crate::rejected_batches) that a shard tracks. Each takes
/// 64 bytes.
pub const REJECTED_BATCHES_MAX: Knob = Knob::new("REFUSED_BATCHES_KEPT", 8_192, 2..8);
/// How long a rejected batch is tracked. The batches that were pipelined behind it have been processed by
/// then.
pub const REJECTED_BATCH_TTL: Duration = Duration::from_secs(120);
/// The maximum size of a non-produce frame, regardless of `socket.request.max.bytes`. The strings in such
/// requests are copied and echoed several times.
pub const FRAME_WITHOUT_RECORDS_BYTES_MAX: usize = 16 << 20;
/// The most that a fetch or produce request is charged for its working memory. Its arrays are limited to about
/// 70,000 partitions.
const DATA_WORK_BYTES_MAX: u64 = 32 * MIB;
/// The bytes that a parked request may retain without a charge. A connection has at most one such request.
pub const PARKED_UNCHARGED_BYTES: usize = 2 << 10;

/// The limits of one request pool, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct RequestPoolLimits {
    /// The budget that sizes its tiers.
    pub budget: Budget,
    /// The most that one request is charged.
    pub request_bytes_max: u64,
}

impl RequestPoolLimits {
    /// Returns the most by which the pool can exceed its budget: one overdrawn request in each tier.
    pub fn overdraft_bytes(&self) -> usize {
        FRAME_SMALL_BYTES + FRAME_LARGE_BYTES + self.request_bytes_max as usize
    }
}

/// Returns the limits of the request pools, indexed by [`RequestClass`](crate::budgets::requests::RequestClass).
/// `frame_bytes_max` is `socket.request.max.bytes`.
pub fn request_pools(frame_bytes_max: u64) -> [RequestPoolLimits; 4] {
    [
        (Budget::Write, frame_bytes_max.max(DATA_WORK_BYTES_MAX)),
        (Budget::Read, DATA_WORK_BYTES_MAX),
        (Budget::Describe, FRAME_WITHOUT_RECORDS_BYTES_MAX as u64),
        (Budget::Controller, FRAME_WITHOUT_RECORDS_BYTES_MAX as u64),
    ]
    .map(|(budget, request_bytes_max)| RequestPoolLimits { budget, request_bytes_max })
}

/// The burst of produce bytes up to which a connection counts as a light producer. Its records then do not
/// wait behind those of heavy producers.
pub const LIGHT_BYTES_MAX: Knob = Knob::new("LIGHT_BYTES_MAX", 64 * KIB, 0..8 * KIB);
/// The rate at which a connection's burst allowance refills, in bytes per second.
pub const LIGHT_BYTES_PER_SECOND: u64 = MIB;
/// The combined burst allowance of all light connections from one address on one shard. Hundreds of them
/// together could saturate a disk.
pub const LIGHT_ADDRESS_BYTES_MAX: Knob = Knob::new("LIGHT_TOGETHER_BYTES_MAX", 2 * MIB, 0..32 * KIB);
/// The rate at which an address's burst allowance refills, in bytes per second.
pub const LIGHT_ADDRESS_BYTES_PER_SECOND: u64 = 16 * MIB;
/// The bytes of a batch that are checksummed between yields, which takes tens of microseconds.
pub const CRC_STEP_BYTES: usize = 256 << 10;
/// The maximum size of a small frame. Such a frame is charged only when complete, and fits in the
/// per-connection allowance until then.
pub const FRAME_SMALL_BYTES: usize = SizeClass::SMALL_BYTES_MAX;
/// Frames above this size use the large tier of their pool, so that they cannot starve ordinary requests.
pub const FRAME_LARGE_BYTES: usize = SizeClass::MEDIUM_BYTES_MAX;
/// The number of chunks into which a large frame is divided. While others wait for memory, each must arrive
/// within [`FRAME_STALL_TIMEOUT`].
pub const LARGE_FRAME_CHUNKS: usize = 32;
/// How long a fetch pins the records that it has read while it waits for a cold read. Reading them again
/// afterwards has the same timeout, after which the client must fetch them again.
pub const RECORD_PIN_TIMEOUT: Duration = Duration::from_millis(100);
/// The size of a pooled frame buffer. Larger frames, and frames that find the pool empty, use the allocator.
pub const FRAME_BUFFER_BYTES: usize = 1 << 20;
/// The total size of a shard's pooled frame buffers.
pub const FRAME_BUFFERS_BYTES_MAX: u64 = 10 << 20;
/// The number of free frame buffers that a shard keeps ready once it receives more than a trickle.
pub const FRAME_BUFFERS_READY: usize = 2;
/// How long the pooled frame buffers stay resident after their last use.
pub const FRAME_BUFFERS_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The minimum bytes that a frame without records must deliver per [`FRAME_STALL_TIMEOUT`] while others wait.
pub const FRAME_CHUNK_BYTES: usize = 64 << 10;
/// The bytes of a frame that are received at a time, and charged at a time when memory is plentiful.
pub const FRAME_RECEIVE_BYTES: usize = 256 << 10;
/// The most that is charged in advance for a frame, once that much of it has arrived.
pub const FRAME_AHEAD_BYTES_MAX: usize = 1 << 20;
/// The least that is charged in advance for a frame while many frames are partial.
pub const FRAME_AHEAD_BYTES_MIN: usize = 4 << 10;
/// How long one chunk of a frame may take while others wait for the memory that the frame holds.
pub const FRAME_STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of checks that must find a frame waiting for the same chunk before it counts as stalled. If the
/// broker itself was paused, the chunk may have arrived without having been processed yet.
pub const FRAME_STALL_CHECKS_MIN: u32 = 5;
/// How often a shard checks for stalled frames while requests wait for memory.
pub const FRAME_STALL_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The chunk size for large responses when no other client is sending.
pub const SEND_CHUNK_BYTES_UNCONTENDED: usize = 1 << 20;
/// Sends and receives of at least this size count as bulk transfers, of which a shard starts only a few per
/// event loop iteration.
pub const BULK_BYTES: usize = 64 << 10;
/// The number of bulk sends, and separately of bulk receives, that may start per event loop iteration.
pub const BULK_STARTS_PER_ITERATION: usize = 2;
/// The maximum number of bulk receives that wait in the kernel for data. The kernel may complete all of them
/// in a single iteration.
pub const BULK_RECEIVES_IN_FLIGHT_MAX: Knob = Knob::new("BULK_AWAITED_MAX", 8, 0..3);
/// The maximum decompressed size of a batch during validation.
pub const DECOMPRESSED_BATCH_BYTES_MAX: usize = 128 << 20;
/// The total bytes by which recompressed batches may have grown before they are staged. Their requests are
/// charged only for the original size. A batch that grows by more takes the whole budget.
pub const RECOMPRESS_GROWTH_BYTES_MAX: usize = 6 << 20;
/// A separate growth budget for batches below [`RECOMPRESS_LARGE_BYTES`], so that they never wait for larger
/// ones.
pub const RECOMPRESS_SMALL_GROWTH_BYTES_MAX: usize = 2 << 20;
/// The decompressed bytes that are validated between yield checks.
pub const VALIDATION_STEP_BYTES: usize = 32 << 10;
/// The bytes that are recompressed between yield checks. Recompression is many times slower than validation.
pub const RECOMPRESS_STEP_BYTES: usize = 4 << 10;
/// Batches above this decompressed size are recompressed at level 1 regardless of the topic's setting,
/// because others wait for the permit.
pub const RECOMPRESS_FAST_THRESHOLD_BYTES: usize = 4 << 20;
/// The decompressed size from which a validation counts as large. A shard runs one large validation at a
/// time.
pub const VALIDATION_LARGE_BYTES: usize = 1 << 20;
/// Compressed input and tiny records cost more work than their decompressed size. Work up to this multiple of
/// the size does not make a validation large.
pub const VALIDATION_WORK_PER_BYTE_MAX: usize = 8;
/// The decompressed size from which a recompression counts as large.
pub const RECOMPRESS_LARGE_BYTES: usize = 256 << 10;
/// The number of medium validations that may run concurrently. Each holds up to one decompression window and
/// its codec's tables.
pub const MEDIUM_VALIDATIONS_MAX: usize = 8;
/// How long a validation may hold its permit while others wait. It then queues again and restarts.
pub const VALIDATION_TIME_SLICE: Duration = Duration::from_secs(1);
/// How long after its arrival a produce request may wait for a validation permit. This is shorter than client
/// request timeouts.
pub const VALIDATION_WAIT_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for a validation permit if waiting requests already hold their half of the frame pool.
pub const VALIDATION_WAIT_TIMEOUT_OVERLOADED: Duration = Duration::from_secs(1);
/// The maximum number of client-triggered log messages per shard and second.
pub const CLIENT_LOGS_PER_SECOND: u32 = 10;
/// The minimum interval between log messages about failed reads of one partition.
pub const READ_ERROR_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// How long `DescribeLogDirs` reports a file after a failed read.
pub const READ_FAILURE_REPORT_TTL: Duration = Duration::from_secs(60);
/// The maximum number of failed files that one shard reports.
pub const FAILED_FILES_REPORTED_MAX: usize = 100;
/// The number of a shard's replicas that a summary of the log directories lists individually.
pub const BUSIEST_LOGS_REPORTED_MAX: usize = 1_000;
/// The bytes of a response that are encoded between yield checks.
pub const ENCODE_STEP_BYTES: usize = 16 << 10;
/// The backoff of an unsatisfied fetch as a multiple of the time that its last read took. It is multiplied
/// again by the number of fetches that are backing off.
pub const FETCH_BACKOFF_FACTOR: u32 = 10;
/// The maximum number of in-memory batches that one shard returns for one fetch. The client gets the rest
/// with its next fetch.
pub const FETCH_PARTS_MAX: usize = 4096;
/// The number of parts in a fetch response that fit in the per-connection allowance, in addition to one per
/// partition.
pub const FETCH_PARTS_UNCHARGED: Knob = Knob::new("FETCH_PARTS_UNCHARGED", 32, 1..3);
/// The maximum number of files that one shard opens for one fetch while half of the descriptors are in use.
/// Each stays open until it is sent.
pub const FETCH_SCARCE_FILES_MAX: usize = 4;
/// The number of reads that may filter records at the same time on one shard. Each holds up to four buffers: the
/// stored batches, one of them decompressed, its visible records, and the result.
pub const FILTERED_READS_MAX: Knob = Knob::new("FILTERED_READS_MAX", 4, 1..3);
/// The maximum size of the batches that a filtered read copies at a time, and of its result, unless a single batch is
/// larger.
pub const FILTERED_READ_BYTES_MAX: usize = 1 << 20;
/// The time after which a fetch starts no further filtered read on a shard. Without it, a fetch that scans thousands
/// of partitions would outlast its client's request timeout.
pub const FILTERED_FETCH_TIME_MAX: Duration = Duration::from_millis(500);
/// The size of the copied records that a fetch or share fetch gets even if the `responses` pool is full.
pub const COPIES_UNCHARGED_BYTES: usize = 128 << 10;

/// The loads of tiered records that exist on a shard. A read that finds no room returns nothing, and is repeated.
pub const REMOTE_LOADS_MAX: usize = 512;
/// The loads that call the bucket at the same time on a shard.
pub const REMOTE_LOADS_RUNNING_MAX: u64 = 24;
/// The number of blocks ahead of a sequential reader at which no further load starts.
pub const REMOTE_READ_AHEAD_BLOCKS: usize = 16;
/// Manifests and footers get the size of the remote cache divided by this number.
pub const REMOTE_INDEX_DIVISOR: usize = 8;
/// The estimated memory of an object's key and description.
pub const REMOTE_ENTRY_BYTES: usize = 256;
/// How long a downloaded block is safe from eviction if it is not read.
pub const REMOTE_UNREAD_PROTECTION: Duration = Duration::from_secs(2);
/// How often a load that waits for memory checks whether a protection has ended.
pub const REMOTE_MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a queue, a query or a search by timestamp waits for a download before it reports a retriable error.
pub const REMOTE_WAIT_MAX: Duration = Duration::from_secs(5);
/// How long a task that also serves other partitions or consumers waits for a download before it moves on.
pub const REMOTE_BRIEF_WAIT_MAX: Duration = Duration::from_millis(20);
/// How long after a failed load the same offset is loaded again.
pub const REMOTE_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The overhead of one part in a vectored send, expressed as the bytes that the kernel could copy in the same
/// time.
pub const SEND_PART_BYTES: usize = 256;
/// The number of a request's partitions that are processed between yield checks.
pub const PARTITIONS_PER_YIELD: u32 = 16;
/// The size of the uncommitted batches that a shard may acknowledge with `replication=async`. A partition gets at most
/// half of it.
pub const UNREPLICATED_BYTES_MAX: usize = 8 << 20;
/// How long such a batch may stay uncommitted before later ones wait for the followers, and readers no longer wait.
pub const UNREPLICATED_AGE_MAX: Duration = Duration::from_secs(1);
/// How long an early acknowledgement waits for receipts alone, before it also waits for the commit or a failure.
pub const RECEIPT_WAIT: Duration = Duration::from_millis(10);
/// How long after an acknowledgement readers wait for its records to become visible. After that, commits count as
/// stalled, and readers get the high watermark.
pub const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(5);
/// For this long after a leadership change, a sequence gap gets a retriable error instead of an out-of-order
/// error.
pub const SEQUENCE_GAP_GRACE_PERIOD: Duration = Duration::from_secs(5);
/// How long a request waits for a partition that is being handed over to another shard. Only a hung disk takes this
/// long, because a handover that cannot drain is abandoned sooner.
pub const MOVE_WAIT_MAX: Duration = Duration::from_secs(15);
/// How many handovers a shard remembers. A failed call that is older is repeated, whichever partitions have moved.
pub const OPENED_GATES_MAX: usize = 256;
/// How long an offset commit waits for replicas, as in Kafka.
pub const OFFSET_COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a leader pauses appends during a handover so that its successor can catch up. This is also the
/// default timeout of a leadership check.
pub const APPEND_PAUSE_MAX: Duration = Duration::from_millis(500);
/// How long free connection slots are reserved for a connection that was denied one. It retries sooner than
/// this.
pub const CONNECTION_SLOT_RESERVATION: Duration = Duration::from_millis(100);
const _: () = assert!(DECOMPRESSED_BATCH_BYTES_MAX <= wire::limits::ZSTD_LARGE_WINDOW_OUTPUT_BYTES_MAX);
const _: () = assert!(VALIDATION_LARGE_BYTES < wire::limits::ZSTD_WINDOW_FILL_BYTES_MAX);
const _: () = assert!((FRAME_BUFFER_BYTES * FRAME_BUFFERS_READY) as u64 <= FRAME_BUFFERS_BYTES_MAX);
const _: () = assert!(FRAME_STALL_CHECK_INTERVAL.as_nanos() < FRAME_STALL_TIMEOUT.as_nanos());
const _: () = assert!(
    SEND_CHUNK_BYTES <= SEND_CHUNK_BYTES_UNCONTENDED
        && RECOMPRESS_SMALL_GROWTH_BYTES_MAX <= RECOMPRESS_GROWTH_BYTES_MAX
);
const _: () = assert!(
    VALIDATION_STEP_BYTES <= VALIDATION_LARGE_BYTES && RECOMPRESS_STEP_BYTES <= RECOMPRESS_LARGE_BYTES
);
const _: () = assert!(
    DECOMPRESSED_BATCH_BYTES_MAX <= storage::limits::TIME_SEARCH_BYTES_MAX,
    "every accepted batch must be searchable by timestamp"
);
