//! The limits on every queue, pool and loop in this crate.

use std::time::Duration;

/// The maximum number of live reactors in a process.
pub const REACTORS_MAX: usize = 1024;
/// The maximum number of live tasks on a reactor. A waker has 24 bits for the slot index.
pub const TASKS_MAX: usize = 1 << 24;
/// The default size of the submission queue. The completion queue is four times as large.
pub const RING_ENTRIES: u32 = 1024;
/// The smallest submission queue to fall back to when the locked memory limit is low.
pub const RING_ENTRIES_MIN: u32 = 32;
/// The number of reactors that a process may have besides its shards, including those whose rings are still closing.
pub const AUXILIARY_REACTORS: u64 = 4;
/// The fraction (1/N) of the locked memory limit that rings take if they can. All processes of a user share the limit.
pub const RING_LOCKED_MEMORY_DIVISOR: u64 = 2;
/// How many times ring setup is retried while the kernel still accounts for the locked memory of closed
/// rings.
pub const RING_SETUP_RETRIES_MAX: u32 = 50;
/// The delay between ring setup retries.
pub const RING_SETUP_RETRY_DELAY: Duration = Duration::from_millis(20);
/// How long [`Priority::Latency`](crate::Priority) tasks run per loop iteration before the reactor polls for
/// I/O again.
pub const LATENCY_BUDGET: Duration = Duration::from_micros(100);
/// The time slice with which system tasks and client tasks alternate when both are runnable.
///
/// It is long enough for one commit to batch dozens of small requests, and no longer than a commit takes.
pub const SCHEDULER_TIME_SLICE: Duration = Duration::from_micros(100);
/// How long [`Priority::Background`](crate::Priority) tasks run per loop iteration. At least one is polled in
/// each iteration.
pub const BACKGROUND_BUDGET: Duration = Duration::from_micros(50);
/// The CPU time above which a poll is counted as a long poll of its task.
pub const LONG_POLL: Duration = Duration::from_millis(1);
/// Size of one provided receive buffer in bytes.
pub const RECV_BUFFER_BYTES: usize = 16 << 10;
/// The number of provided receive buffers per reactor, a power of two. Their pages are touched only on first
/// use.
pub const RECV_BUFFERS: u16 = 256;
/// The number of accepted connections that may queue in a listener before accepting pauses.
///
/// The kernel drains its whole backlog before it sees the pause, so the queue can exceed this limit by one
/// backlog.
pub const ACCEPT_QUEUE_MAX: usize = 64;
/// The maximum number of buffers in one vectored send (`IOV_MAX` is 1024).
pub const SEND_PARTS_MAX: usize = 512;
/// The maximum number of buffers in one vectored file write.
pub const WRITE_PARTS_MAX: usize = 512;
/// The maximum number of pipes that a reactor uses concurrently to splice files to sockets.
pub const PIPES_MAX: u64 = 16;
/// The maximum number of idle pipes that a reactor pools. Additional pipes, up to [`PIPES_MAX`], are closed
/// after use.
pub const IDLE_PIPES_MAX: usize = 8;
/// The fraction (1/N) of a user's pipe memory that the idle pipes of all reactors may take. Each may pool one pipe.
pub const IDLE_PIPE_MEMORY_DIVISOR: u64 = 2;
/// The maximum size of one splice from a file to a socket, and the requested capacity of a pipe.
pub const SPLICE_BYTES: usize = 256 << 10;
/// The size of the mappings through which `mincore` inspects a file. This is a multiple of every page size.
pub const RESIDENCY_WINDOW_BYTES: u64 = 16 << 20;
/// The maximum number of such mappings that an open file keeps, enough for two readers and their read-ahead.
pub const RESIDENCY_WINDOWS_PER_FILE: usize = 8;
/// The maximum number of such mappings that a process keeps: a quarter of the default `vm.max_map_count`.
pub const RESIDENCY_WINDOWS_MAX: usize = 16 << 10;
/// The largest unit in which the kernel loads the page cache: a page on ARM64, or a file system block.
pub const CACHE_UNIT_BYTES_MAX: u64 = 64 << 10;
/// How far the kernel is assumed to read ahead of a page cache miss.
pub const READ_AHEAD_BYTES_MAX: u64 = 32 << 20;
/// How long after a page cache miss its read-ahead is assumed to be in flight.
pub const READ_AHEAD_TIME_MAX: Duration = Duration::from_millis(50);
/// The maximum size of one `sendfile` call on the reactor thread.
///
/// A call takes about 0.1 ms (0.46 s/GB on loopback), and occasionally several times that, because the kernel
/// does a local receiver's work inline. Each call also wakes the receiver.
pub const SENDFILE_BYTES: usize = 256 << 10;
/// The most bytes that are sent with `sendfile` after one check of the page cache, which takes three system calls.
pub const RESIDENCY_CHECK_BYTES: u64 = 1 << 20;
/// The maximum size of one read or write operation. Longer ranges are split.
pub const FILE_OP_BYTES_MAX: usize = 1 << 30;
/// The limits on a reactor's kernel worker threads, for bounded work (files) and unbounded work (everything
/// else).
///
/// A sync, a buffered write, a write-out or a splice occupies a worker for its whole duration, and the kernel's queue
/// has no priorities. The limits therefore exceed the background work that can be in flight, so that a commit always
/// finds a worker. The kernel starts one only when all others are blocked.
pub const KERNEL_WORKERS: [u32; 2] = [48, 48];
/// The number of locks that keep inline sends away from files that are being changed. Files that share a
/// lock cause needless splices, so it far exceeds the writes that hundreds of reactors have in flight.
pub const INODE_LOCKS: usize = 1 << 16;
/// How often a change to a file checks whether the inline sends of other threads have returned.
pub const INODE_LOCK_POLL_INTERVAL: Duration = Duration::from_micros(50);
/// The maximum number of threads in each worker pool of an epoll reactor. Commits have their own pool.
///
/// With 16 concurrent commits, 4 workers reached 0.71 of the throughput of raw `io_uring` and 8 reach 0.94.
pub const POOL_WORKERS_MAX: usize = 8;
/// How long a worker thread waits for a job before it exits, unless it is the last one of its pool.
pub const WORKER_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// The stack size of a worker thread, which only makes system calls.
pub const WORKER_STACK_BYTES: usize = 128 << 10;
/// The maximum number of ready sockets that an epoll reactor serves per loop iteration.
pub const EPOLL_EVENTS_MAX: usize = 128;
/// The maximum number of queued [`sync_file_system`](crate::fs::sync_file_system) calls in a process, one per
/// reactor.
pub const FILE_SYSTEM_SYNCS_MAX: usize = REACTORS_MAX;
/// The maximum number of files per [`create_files`](crate::fs::create_files) call. This limits a call to a
/// few milliseconds and bounds the descriptors that it opens.
pub const CREATE_FILES_BATCH_MAX: usize = 64;
/// The maximum number of queued [`create_files`](crate::fs::create_files) calls in a process, one per
/// reactor.
pub const CREATE_FILES_QUEUE_MAX: usize = REACTORS_MAX;
/// The maximum number of queued [`find_entries`](crate::fs::find_entries) calls in a process, several per
/// reactor.
pub const DIR_SCAN_QUEUE_MAX: usize = 8 * REACTORS_MAX;
/// The maximum number of directories per [`remove_small_dirs`](crate::fs::remove_small_dirs) call. This
/// limits a call to a few milliseconds.
pub const SMALL_DIRS_MAX: usize = 32;
/// The maximum number of files in a directory that [`remove_small_dirs`](crate::fs::remove_small_dirs)
/// removes.
pub const SMALL_DIR_FILES_MAX: usize = 8;
/// The maximum number of truncations queued for the helper thread on kernels whose `io_uring` cannot
/// truncate. Further truncations run inline.
pub const TRUNCATIONS_MAX: usize = REACTORS_MAX;
/// How long the disk may go without completing a pending write or sync before it counts as stalled. This is
/// longer than a sync takes on a healthy disk.
///
/// During a stall, writes are offloaded to kernel workers, which costs more than submitting them inline.
pub const DISK_STALL_THRESHOLD: Duration = Duration::from_millis(5);
/// How long an exiting reactor waits for in-flight operations before it leaks their buffers.
pub const SHUTDOWN_DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Size of one registered buffer in bytes.
pub const FIXED_BUFFER_BYTES: usize = 1 << 20;
/// The number of registered buffers per reactor, at most 64. Their pages are locked when the first one is
/// requested.
pub const FIXED_BUFFERS: u32 = 4;
/// The size of one read buffer in bytes. Reads of this size delay concurrent commits the least.
pub const READ_BUFFER_BYTES: usize = 256 << 10;
/// The number of read buffers per reactor, at most 64. This bounds the memory that slow readers can hold.
pub const READ_BUFFERS: u32 = 64;
/// The alignment in bytes of the buffers returned by [`aligned`](crate::aligned).
pub const BUFFER_ALIGNMENT: usize = 4096;
/// The number of buffers in one region of a [`BufferPool`](crate::BufferPool), at most 64.
pub const POOL_REGION_BUFFERS: u32 = 64;
/// The increment by which a [`BufferPool`](crate::BufferPool) grows. A kernel worker zeroes this many bytes
/// within a few milliseconds.
pub const POOL_GROWTH_BYTES: usize = 4 << 20;
/// The size from which a freed allocation is released incrementally. Smaller ones take the kernel about half
/// a millisecond, or are reused by the allocator.
pub const LARGE_BLOCK_BYTES: usize = 4 << 20;
/// The size from which glibc maps an allocation separately and unmaps it on free, which takes up to a
/// millisecond.
pub const MMAP_THRESHOLD_BYTES: i32 = 512 << 10;
/// The free bytes that glibc may retain at the top of each arena.
pub const TRIM_THRESHOLD_BYTES: i32 = 4 << 20;
/// The bytes of a deferred block that are released in one step. This is a multiple of every page size.
pub const RELEASE_CHUNK_BYTES: usize = 256 << 10;
/// The time spent releasing deferred blocks per loop iteration. It releases more than tasks can fill in one
/// iteration.
pub const MEMORY_RELEASE_BUDGET: Duration = Duration::from_micros(200);
/// The maximum total size of deferred blocks per reactor, enough for one request of the maximum size. Blocks
/// beyond this limit are freed immediately, however long that takes.
pub const DEFERRED_FREE_BYTES_MAX: usize = 128 << 20;
/// The bytes that [`trim_free_memory`](crate::trim_free_memory) releases per loop iteration, which takes the
/// kernel 0.04 ms. With much smaller chunks, the one page per chunk that stays resident would be significant.
pub const TRIM_CHUNK_BYTES: usize = 256 << 10;
/// The nice increment for non-reactor threads. The kernel scheduler gives them a ninth of a reactor's weight.
pub const BACKGROUND_THREAD_NICE: i32 = 10;
/// The fraction (1/N) of the file descriptor limit that is reserved for files.
pub const RESERVED_DESCRIPTORS_DIVISOR: u64 = 4;
/// The number of descriptors reserved for the files of a few shards, unless that exceeds the fraction.
pub const RESERVED_DESCRIPTORS: u64 = 1024;
/// The number of descriptors reserved for the files of each shard, if that is more in total.
pub const RESERVED_DESCRIPTORS_PER_SHARD: u64 = 64;
/// The fraction (1/N) of the reserved descriptors that only files opened for writing may use.
pub const WRITE_RESERVED_DESCRIPTORS_DIVISOR: u64 = 2;
/// The maximum number of directories that the process can lock during the lifetime of a ring.
pub const LOCKED_DIRS_MAX: u32 = 256;
/// How long locking a directory waits for the in-flight writes of a killed process. A slower disk needs an
/// operator's attention.
pub const LATE_WRITES_TIMEOUT: Duration = Duration::from_secs(60);
/// How often the lock is retried while waiting for the in-flight writes of a killed process.
pub const LATE_WRITES_POLL_INTERVAL: Duration = Duration::from_millis(2);

// Relationships between the limits that the code relies on.
const _: () = {
    assert!(
        RING_ENTRIES.is_power_of_two()
            && RING_ENTRIES_MIN.is_power_of_two()
            && RING_ENTRIES_MIN <= RING_ENTRIES
    );
    assert!(RECV_BUFFERS.is_power_of_two(), "the kernel requires a power-of-two buffer ring");
    assert!(REACTORS_MAX <= u16::MAX as usize + 1, "reactor IDs must fit in a u16");
    assert!(SEND_PARTS_MAX <= 1024 && WRITE_PARTS_MAX <= 1024, "UIO_MAXIOV");
    assert!(IDLE_PIPES_MAX as u64 <= PIPES_MAX);
    assert!(
        FIXED_BUFFER_BYTES.is_multiple_of(BUFFER_ALIGNMENT)
            && READ_BUFFER_BYTES.is_multiple_of(BUFFER_ALIGNMENT)
    );
    assert!(
        MMAP_THRESHOLD_BYTES as usize <= LARGE_BLOCK_BYTES && LARGE_BLOCK_BYTES <= DEFERRED_FREE_BYTES_MAX
    );
    assert!(LATENCY_BUDGET.as_nanos() + BACKGROUND_BUDGET.as_nanos() < LONG_POLL.as_nanos());
};
/// How much of a memory pool a connection, a client id at an address, and an address may hold, each as a
/// multiple of the pool's free bytes.
pub const USAGE_LIMIT_FACTORS: [usize; 3] = [1, 32, 64];
/// The usage limit factor for state without a known client, such as recovered state. That state counts as
/// under pressure from half of this limit.
pub const UNKNOWN_USAGE_LIMIT_FACTOR: usize = 4;

/// Maximum number of disks that one process uses. Each has its own helper threads.
pub const DISKS_MAX: usize = 64;
