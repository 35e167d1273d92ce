//! Named bounds on the queues, buffers, loops and timeouts of this crate.

use std::time::Duration;

pub(crate) use broker_security::limits::SEND_CHUNK_BYTES;
use reactor::Knob;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

/// The maximum number of [rejected batches](crate::rejected_batches) that a shard tracks. Each takes
/// 64 bytes.
pub const REJECTED_BATCHES_MAX: Knob = Knob::new("REFUSED_BATCHES_KEPT", 8_192, 2..8);
/// How long a rejected batch is tracked. The batches that were pipelined behind it have been processed by
/// then.
pub const REJECTED_BATCH_TTL: Duration = Duration::from_secs(120);
/// The default for [`Budgets::light_produce_bytes`]. The following constants are the defaults for the other
/// fields.
const LIGHT_PRODUCE_BYTES_MAX: Knob = Knob::new("LIGHT_PRODUCE_BYTES_MAX", 4 * MIB, 32 * KIB..256 * KIB);
const SMALL_PRODUCE_BYTES_MAX: Knob = Knob::new("SMALL_PRODUCE_BYTES_MAX", 6 * MIB, 32 * KIB..512 * KIB);
const SMALL_REQUEST_BYTES_MAX: Knob = Knob::new("SMALL_REQUEST_BYTES_MAX", 4 * MIB, 32 * KIB..128 * KIB);
const ADMIN_REQUEST_BYTES_MAX: Knob = Knob::new("ADMIN_REQUEST_BYTES_MAX", MIB, 32 * KIB..128 * KIB);
const MUTATION_REQUEST_BYTES_MAX: Knob = Knob::new("CHANGE_REQUEST_BYTES_MAX", MIB, 32 * KIB..128 * KIB);
// Each of these pools must fit one frame of its maximum size, for any value that the simulator picks.
const MEDIUM_PRODUCE_BYTES_MAX: Knob = Knob::new("MIDDLE_PRODUCE_BYTES_MAX", 17 * MIB, MIB..2 * MIB);
const MEDIUM_REQUEST_BYTES_MAX: Knob = Knob::new("MIDDLE_REQUEST_BYTES_MAX", MIB, MIB..2 * MIB);
const MEDIUM_ADMIN_BYTES_MAX: Knob = Knob::new("MIDDLE_ADMIN_BYTES_MAX", MIB, MIB..2 * MIB);
const MEDIUM_MUTATION_BYTES_MAX: Knob = Knob::new("MIDDLE_CHANGE_BYTES_MAX", MIB, MIB..2 * MIB);
const LARGE_REQUEST_BYTES_MIN: Knob = Knob::new("LARGE_REQUEST_BYTES_MIN", 64 * MIB, MIB..2 * MIB);
const PARKED_BYTES_MAX: Knob = Knob::new("PARKED_BYTES_MAX", 12 * MIB, KIB..16 * KIB);
const WORK_BYTES_MAX: Knob = Knob::new("WORK_BYTES_MAX", 6 * MIB, 64 * KIB..MIB);
const HEAVY_WORK_BYTES_MAX: Knob = Knob::new("HEAVY_WORK_BYTES_MAX", 40 * MIB, 64 * KIB..4 * MIB);
const ADMIN_WORK_BYTES_MAX: Knob = Knob::new("ADMIN_WORK_BYTES_MAX", 2 * MIB, 64 * KIB..MIB);
const HEAVY_ADMIN_WORK_BYTES_MAX: Knob = Knob::new("HEAVY_ADMIN_WORK_BYTES_MAX", 8 * MIB, 64 * KIB..4 * MIB);
const MUTATION_WORK_BYTES_MAX: Knob = Knob::new("CHANGE_WORK_BYTES_MAX", 2 * MIB, 64 * KIB..MIB);
const HEAVY_MUTATION_WORK_BYTES_MAX: Knob =
    Knob::new("HEAVY_CHANGE_WORK_BYTES_MAX", 6 * MIB, 64 * KIB..4 * MIB);
const PRODUCE_WORK_BYTES_MAX: Knob = Knob::new("PRODUCE_WORK_BYTES_MAX", 4 * MIB, 64 * KIB..MIB);
const HEAVY_PRODUCE_WORK_BYTES_MAX: Knob =
    Knob::new("HEAVY_PRODUCE_WORK_BYTES_MAX", 32 * MIB, 64 * KIB..4 * MIB);
const PART_LISTS_BYTES_MAX: Knob = Knob::new("PART_LISTS_BYTES_MAX", 2 * MIB, 0..2 * KIB);
const UNREAD_BYTES_MAX: Knob = Knob::new("UNREAD_BYTES_MAX", 8 * MIB, 16 * KIB..256 * KIB);
const SESSION_BYTES_MAX: Knob = Knob::new("SESSION_BYTES_MAX", 8 * MIB, KIB..16 * KIB);
/// The sizes of a shard's memory pools and [accounts](crate::budgets::memory), in bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Budgets {
    /// The pool for append requests up to [`FRAME_SMALL_BYTES`] from light producers ([`LIGHT_BYTES_MAX`]).
    pub light_produce_bytes: u64,
    /// The pool for small append requests from heavy producers.
    pub small_produce_bytes: u64,
    /// The pool for other small requests. They never wait behind larger requests, or behind appends that wait
    /// for the disk.
    pub small_bytes: u64,
    /// The pool for small admin requests of at least [`FRAME_TINY_BYTES`], which may have to wait for each
    /// other.
    pub admin_bytes: u64,
    /// The pool for small metadata mutations of at least [`FRAME_TINY_BYTES`].
    pub mutation_bytes: u64,
    /// The pool for admin requests up to [`FRAME_LARGE_BYTES`], excluding [`MEDIUM_HEADROOM_BYTES`].
    pub medium_admin_bytes: u64,
    /// The pool for metadata mutations up to [`FRAME_LARGE_BYTES`], excluding [`MEDIUM_HEADROOM_BYTES`].
    pub medium_mutation_bytes: u64,
    /// The pool for other non-append requests up to [`FRAME_LARGE_BYTES`], excluding
    /// [`MEDIUM_HEADROOM_BYTES`].
    pub medium_bytes: u64,
    /// The pool for append requests up to [`FRAME_LARGE_BYTES`], excluding [`MEDIUM_PRODUCE_HEADROOM_BYTES`].
    pub medium_produce_bytes: u64,
    /// The minimum size of the pool for larger frames. See [`Self::large_pool_bytes`].
    pub large_bytes: u64,
    /// The account for parked requests, which wait for a timeout or for other clients.
    pub parked_bytes: u64,
    /// The working memory for decoded requests: index 0 for those below [`WORK_HEAVY_BYTES`], index 1 for the
    /// rest.
    pub work_bytes: [u64; 2],
    /// The working memory for append requests, split like `work_bytes`.
    pub produce_work_bytes: [u64; 2],
    /// The working memory for admin requests, split like `work_bytes`.
    pub admin_work_bytes: [u64; 2],
    /// The working memory for metadata mutations, split like `work_bytes`.
    pub mutation_work_bytes: [u64; 2],
    /// The account for the [part lists](crate::budgets::part_lists) of reads.
    pub read_bytes: u64,
    /// The account for unread responses, excluding their records.
    pub unread_bytes: u64,
    /// The account for fetch sessions.
    pub session_bytes: u64,
}
impl Budgets {
    /// Returns the size of the pool for frames above [`FRAME_LARGE_BYTES`]. Together with the medium produce
    /// pool, it fits one frame of `frame_bytes_max`.
    pub fn large_pool_bytes(&self, frame_bytes_max: u64) -> u64 {
        self.large_bytes.max(frame_bytes_max.saturating_sub(self.medium_produce_bytes))
    }

    /// Returns the total of these pools and accounts, given `socket.request.max.bytes` as `frame_bytes_max`.
    pub fn total_bytes(&self, frame_bytes_max: u64) -> u64 {
        let small = self.light_produce_bytes + self.small_produce_bytes + self.small_bytes;
        let small = small + self.admin_bytes + self.mutation_bytes;
        let medium = self.medium_bytes + self.medium_admin_bytes + self.medium_mutation_bytes;
        let medium = medium + 3 * MEDIUM_HEADROOM_BYTES + self.medium_produce_bytes;
        let medium = medium + MEDIUM_PRODUCE_HEADROOM_BYTES;
        let work =
            [self.work_bytes, self.produce_work_bytes, self.admin_work_bytes, self.mutation_work_bytes];
        let work = work.into_iter().flatten().sum::<u64>();
        let waiting = self.parked_bytes + self.unread_bytes + RESPONSE_BUDGET_BYTES + self.session_bytes;
        small + medium + self.large_pool_bytes(frame_bytes_max) + work + waiting + self.read_bytes
    }
}
impl Default for Budgets {
    fn default() -> Self {
        Self {
            light_produce_bytes: LIGHT_PRODUCE_BYTES_MAX.get(),
            small_produce_bytes: SMALL_PRODUCE_BYTES_MAX.get(),
            small_bytes: SMALL_REQUEST_BYTES_MAX.get(),
            admin_bytes: ADMIN_REQUEST_BYTES_MAX.get(),
            mutation_bytes: MUTATION_REQUEST_BYTES_MAX.get(),
            medium_admin_bytes: MEDIUM_ADMIN_BYTES_MAX.get(),
            medium_mutation_bytes: MEDIUM_MUTATION_BYTES_MAX.get(),
            medium_bytes: MEDIUM_REQUEST_BYTES_MAX.get(),
            medium_produce_bytes: MEDIUM_PRODUCE_BYTES_MAX.get(),
            large_bytes: LARGE_REQUEST_BYTES_MIN.get(),
            parked_bytes: PARKED_BYTES_MAX.get(),
            work_bytes: [WORK_BYTES_MAX.get(), HEAVY_WORK_BYTES_MAX.get()],
            produce_work_bytes: [PRODUCE_WORK_BYTES_MAX.get(), HEAVY_PRODUCE_WORK_BYTES_MAX.get()],
            admin_work_bytes: [ADMIN_WORK_BYTES_MAX.get(), HEAVY_ADMIN_WORK_BYTES_MAX.get()],
            mutation_work_bytes: [MUTATION_WORK_BYTES_MAX.get(), HEAVY_MUTATION_WORK_BYTES_MAX.get()],
            read_bytes: PART_LISTS_BYTES_MAX.get(),
            unread_bytes: UNREAD_BYTES_MAX.get(),
            session_bytes: SESSION_BYTES_MAX.get(),
        }
    }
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
pub const FRAME_SMALL_BYTES: usize = 16 << 10;
/// Admin and mutation frames below this size share the pool of requests that never block. They release their
/// charge before they wait, and then fit in the per-connection allowance.
pub const FRAME_TINY_BYTES: usize = 1 << 10;
/// Frames above this size use a separate pool, so that huge partial frames cannot starve small requests.
pub const FRAME_LARGE_BYTES: usize = 1 << 20;
/// The [headroom](crate::budgets::frame_pool) of each medium non-append pool. An address can use it
/// for one frame at a time, and so never holds more than half.
pub const MEDIUM_HEADROOM_BYTES: u64 = 2 * FRAME_LARGE_BYTES as u64;
/// The headroom of the medium produce pool. Each address can use it for one frame at a time, even if the rest
/// of the pool is full.
pub const MEDIUM_PRODUCE_HEADROOM_BYTES: u64 = 3 << 20;
/// Each small frame pool sets aside 1/N of its size as headroom.
pub const SMALL_HEADROOM_DIVISOR: u64 = 8;
/// Frames that bypass the queue may hold 1/N of the large pool in total, and a single frame half of that.
pub const FRAME_BYPASS_DIVISOR: u64 = 8;
/// The number of chunks into which a large frame is divided. While others wait for memory, each must arrive
/// within [`FRAME_STALL_TIMEOUT`].
pub const LARGE_FRAME_CHUNKS: usize = 32;
/// Working memory reservations of at least this size use a separate budget, so that smaller ones do not wait
/// for them.
pub const WORK_HEAVY_BYTES: usize = 1 << 20;
/// The total in-memory record bytes that a shard's responses may pin while they are sent. They occupy buffers
/// that appends need. Above this limit, responses read their records again chunk by chunk. A single response
/// may exceed the limit.
pub const PINNED_RECORDS_BYTES_MAX: Knob = Knob::new("HELD_RECORDS_BYTES_MAX", 32 * MIB, 4 * KIB..64 * KIB);
/// How long a fetch pins the records that it has read while it waits for a cold read. Reading them again
/// afterwards has the same timeout, after which the client must fetch them again.
pub const RECORD_PIN_TIMEOUT: Duration = Duration::from_millis(100);
/// An eviction of unread responses frees an extra 1/N of their account, so that not every new response
/// triggers a full scan.
pub const UNREAD_EVICTION_SLACK_DIVISOR: u64 = 16;
/// The size of a pooled frame buffer. Larger frames, and frames that find the pool empty, use the allocator.
pub const FRAME_BUFFER_BYTES: usize = 1 << 20;
/// The total size of a shard's pooled frame buffers.
pub const FRAME_BUFFERS_BYTES_MAX: u64 = 10 << 20;
/// The number of free frame buffers that a shard keeps ready once it has received two large frames.
pub const FRAME_BUFFERS_READY: usize = 2;
/// The minimum bytes that a frame must deliver per [`FRAME_STALL_TIMEOUT`] while others wait. This is also
/// the chunk size for charging when memory is scarce.
pub const FRAME_CHUNK_BYTES: usize = 64 << 10;
/// The bytes of a frame that are received at a time, and charged at a time when memory is plentiful.
pub const FRAME_RECEIVE_BYTES: usize = 256 << 10;
/// The most that is charged in advance for a frame above [`FRAME_LARGE_BYTES`]. The advance is also limited
/// to what has already arrived.
pub const FRAME_AHEAD_BYTES: usize = 1 << 20;
/// How long one chunk of a frame may take while others wait for the memory that the frame holds.
pub const FRAME_STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The lower bound on the stall timeout when demand far exceeds the pool. It is above TCP's minimum
/// retransmission timeout of 200 ms.
pub const FRAME_STALL_TIMEOUT_MIN: Duration = Duration::from_millis(400);
/// How often tasks that wait for frame memory check for stalled frames.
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
/// The maximum number of quota accounts that a shard tracks. Additional clients are not throttled.
pub const QUOTA_CLIENTS_MAX: usize = 10_000;
/// The maximum throttle time for one request. Remaining debt applies to the next request. With a much lower
/// cap, a client with many connections could exceed its rate.
pub const THROTTLE_MAX: Duration = Duration::from_secs(600);
/// The maximum number of client-triggered log messages per shard and second.
pub const CLIENT_LOGS_PER_SECOND: u32 = 10;
/// The total size of large responses that are built but not sent yet. Above it, no further large response is
/// built.
pub const RESPONSE_BUDGET_BYTES: u64 = 8 << 20;
/// Responses with up to this many items use the medium queue, and do not wait behind larger ones.
pub const MEDIUM_RESPONSE_ITEMS_MAX: usize = 10_000;
/// The minimum interval between log messages about failed reads of one partition.
pub const READ_ERROR_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// How long `DescribeLogDirs` reports a file after a failed read.
pub const READ_FAILURE_REPORT_TTL: Duration = Duration::from_secs(60);
/// The maximum number of failed files that one shard reports.
pub const FAILED_FILES_REPORTED_MAX: usize = 100;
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
/// The overhead of one part in a vectored send, expressed as the bytes that the kernel could copy in the same
/// time.
pub const SEND_PART_BYTES: usize = 256;
/// The number of a request's partitions that are processed between yield checks.
pub const PARTITIONS_PER_YIELD: u32 = 16;
/// For this long after a leadership change, a sequence gap gets a retriable error instead of an out-of-order
/// error.
pub const SEQUENCE_GAP_GRACE_PERIOD: Duration = Duration::from_secs(5);
/// The size of a shard's account for parked produce requests that wait for followers.
pub const REPLICATING_BYTES_MAX: Knob = Knob::new("REPLICATING_BYTES_MAX", 16 * MIB, KIB..16 * KIB);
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
const _: () = assert!(FRAME_LARGE_BYTES as u64 <= MEDIUM_PRODUCE_HEADROOM_BYTES);
const _: () = assert!((FRAME_BUFFER_BYTES * FRAME_BUFFERS_READY) as u64 <= FRAME_BUFFERS_BYTES_MAX);
const _: () = assert!(
    FRAME_STALL_CHECK_INTERVAL.as_nanos() < FRAME_STALL_TIMEOUT_MIN.as_nanos()
        && FRAME_STALL_TIMEOUT_MIN.as_nanos() <= FRAME_STALL_TIMEOUT.as_nanos()
);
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
