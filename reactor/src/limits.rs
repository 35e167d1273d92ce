//! The bounds of every queue, pool and loop in this crate, by name.

use std::time::Duration;

/// Reactors alive at one time in one process.
pub const REACTORS_MAX: usize = 1024;
/// Tasks alive at one time on one reactor: the slot number in a waker has 24 bits.
pub const TASKS_MAX: usize = 1 << 24;
/// Submission entries of a ring unless the builder says otherwise. Completions get four times as many.
pub const RING_ENTRIES: u32 = 1024;
/// Submission entries below which a ring is not made smaller, however little memory may be locked.
pub const RING_ENTRIES_MIN: u32 = 32;
/// Pauses in which a new reactor waits for the kernel to stop counting the memory of closed rings,
pub const MEMORY_WAITS_MAX: u32 = 50;
/// and the length of each.
pub const MEMORY_WAIT: Duration = Duration::from_millis(20);
/// How long tasks of [`Priority::Latency`](crate::Priority) run in one turn before the ring is looked at again.
pub const LATENCY_BUDGET: Duration = Duration::from_micros(100);
/// How long the program's own tasks run while clients' wait, and these while the program's do, if there are so many: so long that one
/// commit takes what dozens of small requests bring, and no longer than a commit.
pub const SIDE_TIME: Duration = Duration::from_micros(100);
/// How long tasks of [`Priority::Background`](crate::Priority) run in one turn. At least one is polled each turn.
pub const BACKGROUND_BUDGET: Duration = Duration::from_micros(50);
/// A poll that uses the core for longer than this is counted against its task's name.
pub const LONG_POLL: Duration = Duration::from_millis(1);
/// Size of one provided receive buffer in bytes.
pub const RECV_BUFFER_BYTES: usize = 16 << 10;
/// Provided receive buffers of one reactor (a power of two). Their memory is touched only when used.
pub const RECV_BUFFERS: u16 = 256;
/// Accepted connections that wait in a listener for `accept` before accepting pauses. The kernel takes its whole backlog in one
/// go before it sees the pause, so at most this many and a backlog more are open and not yet taken.
pub const ACCEPT_QUEUE_MAX: usize = 64;
/// Parts of one vectored send that go to the kernel in one operation (`IOV_MAX` is 1024).
pub const SEND_PARTS_MAX: usize = 512;
/// Parts of one vectored write to a file that go to the kernel in one operation.
pub const WRITE_PARTS_MAX: usize = 512;
/// Pipes a reactor uses at one time for splicing files to sockets: twice as many as its kernel workers can fill or empty.
pub const PIPES_MAX: u64 = 16;
/// Pipes kept by a reactor for splicing; more are made when needed, up to [`PIPES_MAX`], and closed after use.
pub const PIPES_KEPT_MAX: usize = 8;
/// Capacity asked of a splice pipe in bytes (an unprivileged user may get less).
pub const PIPE_BYTES: usize = 1 << 20;
/// Bytes of one splice from file to socket.
pub const SPLICE_BYTES: usize = 256 << 10;
/// How far the kernel may be reading ahead of bytes that were fetched from the disk,
pub const READ_AHEAD_BYTES_MAX: u64 = 32 << 20;
/// and for how long afterwards such pages may still be on their way.
pub const READ_AHEAD_TIME_MAX: Duration = Duration::from_millis(50);
/// Bytes of one `sendfile` call on the reactor's own thread: about 0.1 ms (0.46 s/GB on loopback), now and then several times
/// that, as the kernel does the receiver's work in it when both are on one machine. Each call wakes the receiver, and asks the
/// kernel before whether the range is in the page cache.
pub const SENDFILE_BYTES: usize = 256 << 10;
/// Bytes of one read or write operation; longer ones are done in several.
pub const FILE_OP_BYTES_MAX: usize = 1 << 30;
/// Kernel worker threads of a reactor for operations on files (bounded) and for others (unbounded). An fdatasync holds one
/// for its whole time: with 4 of them 16 commits at a time reached 0.71 of a plain ring's rate, with 8 they reach 0.94.
pub const KERNEL_WORKERS: [u32; 2] = [8, 8];
/// Calls of [`sync_file_system`](crate::fs::sync_file_system) that wait in one process: one for each reactor.
pub const FILE_SYSTEM_SYNCS_MAX: usize = REACTORS_MAX;
/// Files of one call of [`make_files`](crate::fs::make_files): some milliseconds of its thread, and open files of this one.
pub const FILES_MADE_MAX: usize = 64;
/// Such calls that wait in one process: one for each reactor.
pub const FILES_MADE_CALLS_MAX: usize = REACTORS_MAX;
/// Calls of [`find_names`](crate::fs::find_names) that wait in one process: some for each reactor.
pub const FOLDERS_READ_MAX: usize = 8 * REACTORS_MAX;
/// Folders of one call of [`remove_small_dirs`](crate::fs::remove_small_dirs): some milliseconds of its thread.
pub const SMALL_DIRS_MAX: usize = 32;
/// Files of each.
pub const SMALL_DIR_FILES_MAX: usize = 8;
/// Cuts of files that wait for a thread in one process, where the ring has no operation for them. Others are made on the spot.
pub const TRUNCATIONS_MAX: usize = REACTORS_MAX;
/// How long nothing may end that a disk has to write before writes are handed to kernel workers, which costs more than to submit
/// them: longer than a sync takes on a disk that is well.
pub const DISK_STANDS_STILL_AFTER: Duration = Duration::from_millis(5);
/// How long a reactor that ends waits for operations the kernel still holds before it leaks their buffers.
pub const DRAIN_TIME_MAX: Duration = Duration::from_secs(5);
/// Size of one registered buffer in bytes.
pub const FIXED_BUFFER_BYTES: usize = 1 << 20;
/// Registered buffers of a reactor, at most 64. Their pages are locked when the first is asked for.
pub const FIXED_BUFFERS: u32 = 4;
/// Size of one buffer for reading in bytes: reads of this size keep commits beside them waiting for least, see decision 0007.
pub const READ_BUFFER_BYTES: usize = 256 << 10;
/// Buffers for reading of a reactor, at most 64: what slow readers may hold of what was read for them.
pub const READ_BUFFERS: u32 = 64;
/// Alignment in bytes of the buffers of [`aligned`](crate::aligned).
pub const BUFFER_ALIGNMENT: usize = 4096;
/// Buffers of one region of a [`BufferPool`](crate::BufferPool), at most 64.
pub const POOL_REGION_BUFFERS: u32 = 64;
/// Bytes by which such a pool grows at a time: some huge pages, which a kernel worker clears in a few milliseconds at most.
pub const POOL_GROWTH_BYTES: usize = 4 << 20;
/// A block of memory from this size on is given back by and by. Smaller ones take the kernel half a millisecond, and the allocator
/// hands them out again without giving them back.
pub const LARGE_BLOCK_BYTES: usize = 4 << 20;
/// Bytes from which a block of memory has pages of its own, which go back to the kernel with it: up to a millisecond's worth at once.
pub const OWN_PAGES_FROM_BYTES: i32 = 512 << 10;
/// Free bytes that the allocator keeps at the end of each of its areas.
pub const FREE_AT_END_BYTES: i32 = 4 << 20;
/// Bytes that it gives back at a time, a multiple of every size of a page.
pub const GIVEN_BACK_PIECE_BYTES: usize = 256 << 10;
/// How long a turn gives back: longer than it takes tasks of one turn to fill as much.
pub const GIVING_BACK_BUDGET: Duration = Duration::from_micros(200);
/// Bytes that wait to be given back on one reactor. What is freed beyond goes at once, however long that takes: there
/// is place for one of the largest requests.
pub const ASIDE_BYTES_MAX: usize = 128 << 20;
/// Bytes that [`give_back_free_memory`](crate::give_back_free_memory) gives back in a turn: what the kernel takes in 0.04 ms. Much less
/// would leave a page of each to the allocator that counts.
pub const FREE_PIECE_BYTES: usize = 256 << 10;
/// By how much threads that are no reactors are nicer: the scheduler weighs them as a ninth.
pub const NICE_BESIDE_REACTORS: i32 = 10;
/// One part in this many of the descriptors that a process may have is left to files
pub const DESCRIPTORS_KEPT_ONE_IN: u64 = 4;
/// but no more than so many,
pub const DESCRIPTORS_KEPT_MAX: u64 = 1024;
/// and one part in this many of those to files that are written.
pub const DESCRIPTORS_FOR_WRITES_ONE_IN: u64 = 2;
/// Folders that the process has locked while one ring lives.
pub const FOLDERS_LOCKED_MAX: u32 = 256;
/// For how long a lock waits for writes of a killed process: a disk that takes longer needs somebody to look at it.
pub const LATE_WRITES_WAIT_MAX: Duration = Duration::from_secs(60);
/// How often it looks for them.
pub const LATE_WRITES_LOOKED_EVERY: Duration = Duration::from_millis(2);

// What the code takes for granted of these.
const _: () = {
    assert!(
        RING_ENTRIES.is_power_of_two()
            && RING_ENTRIES_MIN.is_power_of_two()
            && RING_ENTRIES_MIN <= RING_ENTRIES
    );
    assert!(RECV_BUFFERS.is_power_of_two(), "the kernel's ring of them");
    assert!(REACTORS_MAX <= u16::MAX as usize + 1, "the id of a reactor");
    assert!(SEND_PARTS_MAX <= 1024 && WRITE_PARTS_MAX <= 1024, "UIO_MAXIOV");
    assert!(PIPES_KEPT_MAX as u64 <= PIPES_MAX && SPLICE_BYTES <= PIPE_BYTES);
    assert!(
        FIXED_BUFFER_BYTES.is_multiple_of(BUFFER_ALIGNMENT)
            && READ_BUFFER_BYTES.is_multiple_of(BUFFER_ALIGNMENT)
    );
    assert!(OWN_PAGES_FROM_BYTES as usize <= LARGE_BLOCK_BYTES && LARGE_BLOCK_BYTES <= ASIDE_BYTES_MAX);
    assert!(LATENCY_BUDGET.as_nanos() + BACKGROUND_BUDGET.as_nanos() < LONG_POLL.as_nanos());
};
