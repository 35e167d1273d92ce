//! The bounds of every queue, buffer and file in this crate, by name.

use std::time::Duration;

use reactor::Knob;

/// Unit of direct I/O: commits, segment writes and positions of commits are multiples of it.
pub const BLOCK: u64 = 4096;
/// Most bytes of one commit, header and padding included. A longer append is cut over several.
pub const COMMIT_BYTES_MAX: usize = 1 << 20;
/// Files that a log with records in memory may soon need: a folder, a segment, two indexes.
pub const FILES_A_LOG: u64 = 4;
/// And a segment that has ended.
pub const FILES_A_SEGMENT: u64 = 3;
/// Free inodes of the file system that are kept beside these: for group positions, of which half may take them, and files of other kinds.
pub const FILES_KEPT: u64 = 256;
/// What direct writes from memory must begin and end at, in memory and in the file: a sector of most devices.
pub const SECTOR: usize = 512;
/// Bytes from which a payload lies in its commit as it will lie in its segment, modulo a sector. Half a sector is lost on average.
pub const PAYLOAD_ALIGNED_FROM: usize = 16 << 10;
/// Commits written at the same time.
pub const COMMITS_IN_FLIGHT_MAX: usize = 4;
/// Staged bytes from which a commit starts although another is in flight.
pub const COMMIT_EAGER_BYTES: Knob = Knob::new("COMMIT_EAGER_BYTES", 256 << 10, 4096..60_000);
/// Bytes of commits that are written at the same time, however long the device takes,
pub const COMMITS_BYTES_MIN: usize = COMMIT_BYTES_MAX + (128 << 10);
/// and when it takes no longer for more.
pub const COMMITS_BYTES_MAX: usize = 4 * COMMIT_BYTES_MAX;
/// How much longer than the quickest a large commit may take before fewer are written at the same time: so long a small record
/// waits for each of them.
pub const COMMIT_QUEUED_MAX: Duration = Duration::from_millis(4);
/// For how long the quickest is remembered at least.
pub const COMMIT_LATENCY_KEPT: Duration = Duration::from_secs(10);
/// Bytes that may be staged and not on their way yet with a heavy append: two commits. With one, two producers of requests of 64 MB
/// got two thirds of the rate.
pub const HEAVY_AHEAD_BYTES: Knob = Knob::new("HEAVY_AHEAD_BYTES", 2 << 20, 0..100_000);
/// Bytes of one buffer that commits are made in, one behind the other: two huge pages, of which less than a commit is left over.
pub const COMMIT_BUFFER_BYTES: usize = 4 << 20;
/// Such buffers that are made ready before they are needed, once a log has filled its first.
pub const COMMIT_BUFFERS_READY: usize = 2;
/// Bytes of such buffers beyond those that the tail and the appends behind it may take.
pub const COMMIT_BUFFERS_AHEAD_BYTES: u64 = 16 << 20;
/// Whole batches from this size on are taken into a commit's checksum by their own CRC, which takes about 0.1 us whatever
/// the size; to read 2 KiB takes as long.
pub const KNOWN_CRC_FROM_BYTES: usize = 4 << 10;
/// Commits of which one is read as a whole before it is written, to see that its checksum is right: a wrong one must not stay
/// unseen until a restart.
pub const BODY_LOOKED_AT_ONE_IN: u64 = 256;
/// Size of the first ring file: what a start must write before it can serve.
pub const RING_FIRST_FILE_BYTES: u64 = 8 << 20;
/// Size of the ring files made behind a running broker.
pub const RING_FILE_BYTES: u64 = 16 << 20;
/// Smallest ring file: two commits of the smallest kind.
pub const RING_FILE_BYTES_MIN: u64 = 64 << 10;
/// Files of a fully grown ring at least.
pub const RING_FILES_MIN: u64 = 4;
/// Files of a ring at most, which bounds what recovery opens.
pub const RING_FILES_MAX: usize = 4096;
/// Bytes of zeros written at a time when a ring file is made that somebody waits for.
pub const RING_FILL_BYTES: usize = 1 << 20;
/// The same when nobody does: commits go to the same device, and their syncs flush the zeros too.
pub const RING_FILL_STEP_BYTES: usize = 128 << 10;
/// The rest before each such step; with it a shard writes 32 MB of zeros a second.
pub const RING_FILL_PAUSE: Duration = Duration::from_millis(4);
/// One part in this many of the ring, and of the bytes that may wait for writeback, is left to light appends.
pub const KEPT_FOR_LIGHT_ONE_IN: u64 = 16;
/// Light appends may have one part in this many of those bytes beside an append that is more than all of them.
pub const BESIDE_LARGE_ONE_IN: u64 = 4;
/// One part in this many of the ring is kept for the log's own entries (carried blocks), out of reach of appends.
pub const RING_RESERVE_ONE_IN: u64 = 4;
/// A checkpoint begins when one part in this many of the ring is in use.
pub const CHECKPOINT_AT_ONE_IN: u64 = 4;
/// The ring grows by a file when one part in this many of it is in use.
pub const GROW_AT_ONE_IN: u64 = 8;
/// Commits timed by the probe at start.
pub const PROBE_COMMITS: usize = 16;
/// Bytes of one write to a segment,
pub const SEGMENT_WRITE_BYTES: usize = 1 << 20;
const _: () = assert!(SEGMENT_WRITE_BYTES <= reactor::limits::FIXED_BUFFER_BYTES);
/// and while somebody who sends little waits for commits. These wait for the writes that the device has: beside writes of 1 MiB their
/// syncs took several times as long. Each write costs a kernel worker and a wake-up, whatever its size.
pub const SEGMENT_WRITE_BESIDE_LIGHT_BYTES: usize = 256 << 10;
/// For how long such a one is taken to come again.
pub const LIGHT_COMMITS_KEPT: Duration = Duration::from_secs(1);
/// Light commits are somebody's who sends little when they go on for so long
pub const LIGHT_COMMITS_FROM: Duration = Duration::from_millis(100);
/// without a longer pause than this.
pub const LIGHT_COMMITS_APART: Duration = Duration::from_secs(2);
/// Bytes of it that are gathered before it is looked whether others should have their turn.
pub const GATHER_STEP_BYTES: u64 = 128 << 10;
/// Bytes from which a piece of such a write is written from where it lies; shorter ones are copied.
pub const WRITE_IN_PLACE_FROM: usize = 8 << 10;
/// Segment bytes reserved ahead for partitions that write much, at most,
pub const SEGMENT_AHEAD_BYTES: u64 = 16 << 20;
/// and no more than one part in this many of those that the segment has.
pub const SEGMENT_AHEAD_ONE_IN: u64 = 4;
/// A writeback of this many bytes or more makes a partition one that writes much.
pub const SEGMENT_AHEAD_FROM_BYTES: u64 = 1 << 20;
/// Writeback under pressure stops when one part in this many of the dirty budget is left.
pub const RELIEVE_TO_ONE_IN: u64 = 4;
/// Logs whose files a checkpoint writes before it looks after producers: some tenths of a second.
pub const LOGS_A_ROUND: Knob = Knob::new("LOGS_A_ROUND", 4096, 1..8);
/// A log is written back between such rounds when it has one part in so many of the dirty budget.
pub const LARGE_LOG_ONE_IN: u64 = 1024;
/// Bytes from which a segment may end for what costs a client next to nothing: deleted records, a small index.
pub const SEGMENT_ENDED_FROM_BYTES: Knob = Knob::new("SEGMENT_ENDED_FROM_BYTES", 1 << 20, 1..100_000);
/// Segments of a shard that have ended and may lack their files, from which no more end for their age until these are made.
pub const ENDED_UNWRITTEN_MAX: Knob = Knob::new("ENDED_UNWRITTEN_MAX", 1024, 1..8);
/// Milliseconds that a segment is open at least, by the broker's clock, before timestamps of records end it.
pub const SEGMENT_OPEN_MS_MIN: Knob = Knob::new("SEGMENT_OPEN_MS_MIN", 10_000, 20..500);
/// A segment takes at most one part in this many of the disk: whole segments go, and on a small disk they must be small to make
/// room.
pub const SEGMENTS_ON_DISK_MIN: u64 = 64;
/// Milliseconds after which files of segments that left their log get a checkpoint of their own to be unlinked; without space they
/// get it at once.
pub const DOOMED_KEPT_MS_MAX: Knob = Knob::new("DOOMED_KEPT_MS_MAX", 10_000, 1..200);
/// Segments without timestamps of which one look of retention at a log asks the files for their age.
pub const SEGMENTS_DATED_MAX: Knob = Knob::new("SEGMENTS_DATED_MAX", 256, 1..4);
/// Segments that one checkpoint unlinks; the next follows at once.
pub const DOOMED_UNLINKED_MAX: Knob = Knob::new("DOOMED_UNLINKED_MAX", 4096, 1..4);
/// For how long it does so while producers need writeback.
pub const UNLINKS_BESIDE_APPENDS_MAX: Duration = Duration::from_millis(100);
/// Partitions written back at the same time. Few: their syncs share the kernel's workers with those of the commits.
pub const WRITEBACKS_MAX: usize = 2;
/// Files from which a checkpoint makes what it wrote durable together, by one sync of their file system. Each sync of its own
/// holds a kernel worker, flushes the device and wakes the shard; a sync of everything waits for what others have dirty there.
pub const SHARED_SYNC_FROM: usize = 64;
/// Bytes read at a time when batch headers are walked.
pub const WALK_BYTES: usize = 16 << 10;
/// Largest batch that is read into memory as a whole (Kafka's own bound on a batch is `i32::MAX`).
pub const BATCH_BYTES_MAX: usize = 128 << 20;
/// Decompressed bytes that a search by time looks through in one batch: no batch whose records were checked has more.
pub const TIME_SEARCH_BYTES_MAX: usize = 128 << 20;
/// Decompressed bytes that such a search goes through before it looks whether others should have their turn.
pub const TIME_SEARCH_STEP_BYTES: usize = 32 << 10;
/// Bytes, as they lie or decompressed, after which a search by time takes long: a shard goes on with one of these at a time.
pub const TIME_SEARCH_ALONE_FROM_BYTES: usize = 64 << 10;
/// Searches of a shard that are not that far and go on at a time: each reads indexes and a batch.
pub const TIME_SEARCHES_SHORT_MAX: Knob = Knob::new("TIME_SEARCHES_SHORT_MAX", 8, 1..3);
/// Bytes of one batch, as it lies or decompressed, after which a search needs [another turn](crate::Store::long_unpacking) instead.
pub const TIME_SEARCH_WIDE_FROM_BYTES: usize = 3 << 19;
// So nobody else has a wide frame of zstd open.
const _: () = assert!(TIME_SEARCH_WIDE_FROM_BYTES < wire::limits::ZSTD_FILLED_BYTES_MAX);
const _: () = assert!(TIME_SEARCH_BYTES_MAX <= wire::limits::ZSTD_WIDE_BYTES_MAX);
/// Bytes of a batch, decompressed, that such a search goes through before it gives up its turn, and with it what it has unpacked.
pub const TIME_SEARCH_UNDISTURBED_BYTES: usize = 1 << 20;
/// After which time it is the turn of others who wait: clients wait for one of these for each other client.
pub const TIME_SEARCH_TURN: Duration = Duration::from_millis(2);
/// Bytes of a shard that remember idempotent producers, unless the options say otherwise: a producer takes about 120 for each
/// partition that it writes to.
pub const PRODUCER_BYTES_MAX: usize = 128 << 20;
/// Milliseconds that an idle producer is remembered at least, however much memory its client takes: clients give a batch up after
/// two (Java) or five minutes (librdkafka), if they are not told otherwise.
pub const PRODUCER_KEPT_MS_MIN: u64 = 15 * 60 * 1000;
/// Batches of producers that a replicated log has above its high watermark. A leader takes no more, so who has more, behind a leader or
/// at a start, knows the oldest to be committed: no later version may have fewer.
pub const BATCHES_ABOVE_MAX: Knob = Knob::new("BATCHES_ABOVE_MAX", 4_096, 8..40);
/// Producers that are looked at in one go, about.
pub const PRODUCERS_STEP: usize = 2048;
/// The log warns when one part in this many of them is left.
pub const PRODUCER_BYTES_SHORT_ONE_IN: usize = 4;
/// The last part in so many of it is for addresses
pub const PRODUCER_BYTES_KEPT_ONE_IN: usize = 8;
/// that hold no more than one in so many.
pub const PRODUCER_BYTES_LITTLE_ONE_IN: usize = 64;
/// How often the log says that new producers are refused, or idle ones forgotten early.
pub const PRODUCERS_LOGGED_EVERY: Duration = Duration::from_secs(10);
/// How many times the free part of a memory a connection, the client of one name at one address, and an address may hold.
pub const SHARE_TIMES_FREE: [usize; 3] = [1, 32, 64];
/// What was there before the start crowds from half of this many times the free part on.
pub const UNKNOWN_TIMES_FREE: usize = 4;
/// Pieces in memory of one read, each a batch: behind them the read ends, as at its most bytes. A batch that comes first is whole,
/// however many pieces it has.
pub const READ_PARTS_MAX: Knob = Knob::new("READ_PARTS_MAX", 4096, 2..40);
/// Reads of segments that check at the same time what nobody has checked in this life,
pub const COLD_READS_MAX: usize = 4;
/// and after how many bytes it is somebody else's turn: as many as a first read takes.
pub const CHECKED_A_TURN_BYTES: usize = FIRST_READ_BUFFERS_MAX * reactor::limits::READ_BUFFER_BYTES;
/// How often it is said that old records wait for descriptors.
pub const SHORTAGE_LOGGED_EVERY: Duration = Duration::from_secs(10);
/// Segments whose descriptor and indexes are kept ready for readers.
pub const COLD_SEGMENTS_MAX: usize = 512;
/// Files of segments that nobody reads stay open for so long, and up to twice as long.
pub const COLD_FILES_KEPT: Duration = Duration::from_secs(10);
/// Ranges of each such segment that are known to be undamaged.
pub const CHECKED_RANGES_MAX: usize = 64;
/// Bytes read at a time when batches are checked before they are served.
pub const CHECK_BYTES: usize = 256 << 10;
/// Commits of one shard within a window from which commits are frequent: a producer is at work, not just groups that store
/// their offsets every few seconds. Then first reads of old batches keep out of their way.
pub const FREQUENT_COMMITS: u32 = 10;
/// The window.
pub const FREQUENT_COMMITS_WINDOW: Duration = Duration::from_secs(1);
/// Buffers of the reactor that one first read of old batches takes at most.
pub const FIRST_READ_BUFFERS_MAX: usize = 16;
/// Bytes of indexes kept for readers of old segments,
pub const COLD_INDEX_BYTES_MAX: usize = 8 << 20;
/// and of those of one of them: entries are left out of larger ones. 1 GiB has one for each 64 KiB then.
pub const COLD_INDEX_BYTES_EACH: usize = 512 << 10;
/// Bytes of the indexes of a shard's segments that are not finished, 24 an entry. When they get short entries are given up.
pub const OPEN_INDEX_BYTES_MAX: Knob = Knob::new("OPEN_INDEX_BYTES_MAX", 16 << 20, 1_000..20_000);
/// They are when one part in this many is left,
pub const OPEN_INDEX_SHORT_ONE_IN: usize = 4;
/// and there is more than enough again when no more than one part in this many is in use.
pub const OPEN_INDEX_AMPLE_ONE_IN: usize = 16;
/// Bytes between two entries when they get short for the first time: twice what a log has unless its topic says otherwise;
pub const SHARD_INTERVAL_BYTES_MIN: u32 = 8 << 10;
/// and at most: a large segment has one entry then.
pub const SHARD_INTERVAL_BYTES_MAX: u32 = 1 << 30;
/// So many times closer they lie where each batch is to be found by itself: of some hundred bytes, all are until the others' entries
/// are 128 KiB apart.
pub const SINGLE_BATCHES_FINER: u32 = 1024;
/// Bytes of one checkpoint frame, about: longer checkpoints are cut between logs.
pub const CHECKPOINT_FRAME_BYTES: Knob = Knob::new("CHECKPOINT_FRAME_BYTES", 256 << 10, 100..5_000);
/// Bytes of one checkpoint frame that is believed when read.
pub const CHECKPOINT_FRAME_BYTES_MAX: usize = 512 << 20;
/// Aborted transactions of one log, 32 bytes each, from which a checkpoint moves them from memory to a file.
pub const ABORTED_A_FILE_MIN: Knob = Knob::new("ABORTED_A_FILE_MIN", 256, 1..5);
/// Those of one such file, and that are gone through in one go.
pub const ABORTED_A_FILE_MAX: usize = 4_096;
/// Bytes of the newest checkpoint that a start writes again at a time.
pub const CHECKPOINT_AGAIN_BYTES: usize = 1 << 20;
/// Deltas may outgrow the snapshot they follow by this much before a new one is written.
pub const CHECKPOINT_DELTA_BYTES_MIN: u64 = 1 << 20;
/// How often an idle store looks at its disk and its timers.
pub const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(1);
/// How far the wall clock may be ahead of what it was and the time that has passed since, before nothing gets old by it,
pub const CLOCK_AHEAD_MAX: Duration = Duration::from_secs(3600);
/// unless it has run evenly for so long: time servers answer within minutes, and who comes back after a long rest can commit his
/// positions again.
pub const CLOCK_AHEAD_BELIEVED_AFTER: Duration = Duration::from_secs(3600);
/// By how much it may part from the steady one in that time: clocks are slewed by less.
pub const CLOCK_EVEN_WITHIN: Duration = Duration::from_secs(60);
/// How often what is believed is written down: so much later things may go after a power cut.
pub const CLOCK_KEPT_EVERY: Duration = Duration::from_secs(600);
/// How long maintenance waits after a failed write before it tries again.
pub const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Bytes of a partition's name in its folder's: file systems allow 255, the log id takes 17.
pub const FOLDER_NAME_KEPT: usize = 238;
/// How long writeback goes by what it knows of the free space: much less than the reserve is written meanwhile.
pub const SPACE_KNOWN_FOR: Duration = Duration::from_millis(5);
/// What each slot of a shard's checkpoints has of the disk, at least; its reserves have twice as much.
pub const CHECKPOINT_RESERVE_BYTES: u64 = 1 << 20;
/// A full checkpoint may grow by one part in this many before its slots have to.
pub const CHECKPOINT_GROWS_ONE_IN: u64 = 4;
/// Reserves that have more than so many times what they are to have are made anew.
pub const CHECKPOINT_SHRINKS_FROM_TIMES: u64 = 4;
/// What an idle partition takes in a checkpoint, beside its name.
pub const CHECKPOINT_BYTES_A_LOG: u64 = 256;
/// And each further segment of it, beside its indexes.
pub const CHECKPOINT_BYTES_A_SEGMENT: u64 = 112;
/// Space counts as there again when one part in this many of the reserve is free beside it.
pub const HYSTERESIS_ONE_IN: u64 = 8;
/// Checkpoints that fail one after another, not for want of space, until the shard takes nothing any more.
pub const CHECKPOINT_FAILURES_MAX: u32 = 5;
/// Bytes of a checkpoint or of a file of salvaged records that are read at a time.
pub const FILE_READ_BYTES: usize = 1 << 20;
/// Logs whose segments are looked for at the same time when a store opens: on a cold disk each look waits for it.
pub const SEGMENTS_LOOKED_FOR_AT_ONCE: usize = 32;
/// Logs without their files that a start names one by one; of more, the number follows.
pub const LOST_LOGGED_MAX: usize = 10;
/// How often it is noted how far a commit log is that is not in the data folder.
pub const REACHED_NOTED_EVERY: Duration = Duration::from_secs(1);
/// How often it is looked whether such files are back.
pub const LOST_LOOKED_FOR_EVERY: Duration = Duration::from_secs(5);
/// Files unlinked in one go before other tasks get their turn.
pub const UNLINKS_A_TURN: usize = 16;
/// Entries of an index that are encoded in one go: some tens of microseconds.
pub const INDEX_ENTRIES_A_STEP: usize = 16 << 10;
/// Bytes that go through a checksum in one go, also some tens of microseconds.
pub const CHECKSUM_BYTES: usize = 256 << 10;
/// Names of files that are known at a time when a folder is removed.
pub const NAMES_A_TIME: Knob = Knob::new("NAMES_A_TIME", 4096, 1..10);
/// Deleted logs whose folders are looked for again between two checkpoints: some tens of microseconds each.
pub const RENAMED_A_TURN: Knob = Knob::new("RENAMED_A_TURN", 512, 1..3);
/// Logs that give up an old commit's buffer in one go: with small batches a commit has thousands, which copy out what they still
/// need of it.
pub const EVICTED_A_TURN: usize = 512;
/// and how many bytes they copy.
pub const EVICTED_A_TURN_BYTES: usize = 512 << 10;
/// Newest records that stay in memory whatever else has to, if `tail_bytes` says no less.
pub const TAIL_KEPT_BYTES_MIN: u64 = 8 << 20;
/// Who watch logs and are told of their growth in one go: of everybody who waits for records thousands may wait for the same.
pub const WATCHERS_NOTIFIED_A_TURN: usize = 512;
/// Watchers of a log that are looked at when another comes, for those that have ended: with one, they would gather.
pub const ENDED_LOOKED_FOR: usize = 2;
/// All logs are looked at for these when so many more watchers have come than there are logs: some MB at most.
pub const WATCHERS_SWEPT_AFTER: Knob = Knob::new("WATCHERS_SWEPT_AFTER", 32_768, 10..500);
/// Logs that a loop over all of them looks at before it looks at the clock.
pub const LOGS_STEP: u32 = 32;
/// Files of segments that are written when a store is closed; also quiet logs whose partial block one checkpoint writes; the others
/// are carried again,
pub const QUIET_WRITTEN_MAX: Knob = Knob::new("QUIET_WRITTEN_MAX", 2048, 0..6);
/// within this part of the ring.
pub const CARRIED_AGAIN_ONE_IN: u64 = 16;
/// Bytes of records that compaction goes through before it looks whether others should have their turn: some tens of microseconds.
pub const COMPACTION_STEP_BYTES: Knob = Knob::new("COMPACTION_STEP_BYTES", 16 << 10, 20..3_000);
/// Blocks that it reads or writes at a time,
pub const COMPACTION_IO_BLOCKS: Knob = Knob::new("COMPACTION_IO_BLOCKS", 256, 1..6);
/// and one part in this many of them while commits are frequent.
pub const COMPACTION_IO_BESIDE_COMMITS_ONE_IN: usize = 4;
/// Segments that become one, at most.
pub const COMPACTION_JOINS_MAX: Knob = Knob::new("COMPACTION_JOINS_MAX", 1024, 1..4);
/// Logs for whose passes one checkpoint is written, unless they have so many bytes together.
pub const COMPACTION_LOGS_A_ROUND: Knob = Knob::new("COMPACTION_LOGS_A_ROUND", 256, 1..3);
/// See [`COMPACTION_LOGS_A_ROUND`].
pub const COMPACTION_BYTES_A_ROUND: u64 = 64 << 20;
/// Entries of each index of a compacted segment, at most: they are in memory while it is made.
pub const COMPACTION_INDEX_ENTRIES_MAX: u64 = 32 << 10;
/// Where there is no other space it may take one part in this many of the reserve.
pub const COMPACTION_OF_RESERVE_ONE_IN: u64 = 4;
/// After a pass that lacked room the next waits so many times as long as that one took,
pub const COMPACTION_WAITS_TIMES: u32 = 10;
/// and after one that failed otherwise, so long.
pub const UNCLEANABLE_TRIED_AFTER: Duration = Duration::from_secs(3600);
/// A batch that is written anew may be twice as large as it was, or have so many bytes: librdkafka and sarama take no answer above 100 MB. Blocks of
/// LZ4 are larger in Go's clients than in ours and Kafka's, and ordinary batches grow tenfold for that.
pub const COMPACTION_GROWS_TO_BYTES: usize = 32 << 20;
/// For how long after a consumer's last read a segment that was replaced stays open for answers on their way: twice what clients wait for one.
pub const REPLACED_KEPT: Duration = Duration::from_secs(60);
/// So many of a shard at most.
pub const REPLACED_KEPT_MAX: usize = 1024;
/// Segments without a name may hold one part in this many of the space that is free.
pub const HELD_OF_FREE_ONE_IN: u64 = 4;
/// Bytes by which such a one is shortened at a time, where the file system discards: 1.5 ms of a slow device;
pub const FREED_A_STEP_BYTES: u64 = 2 << 20;
/// and as many more for each so many that wait.
pub const FREED_FASTER_EACH_BYTES: u64 = 8 << 30;
/// After a step commits have the device for so many times as long as it took.
pub const FREEING_RESTS_TIMES: u32 = 3;
/// Files of a shard that wait for that, at most,
pub const UNLINKED_HELD_MAX: usize = 256;
/// and for how long one waits that others still have: longer than [`REPLACED_KEPT`].
pub const UNLINKED_WAITED_FOR: Duration = Duration::from_secs(90);
/// Where records also go for their age, segments that become one span `segment.ms` at most, or one part in this many of that age.
pub const COMPACTION_SPAN_OF_RETENTION_ONE_IN: u64 = 8;
/// Milliseconds of `delete.retention.ms` from which on tombstones get no horizon and stay: a hundred years. Some clients count a record's
/// distance from it in nanoseconds.
pub const HORIZON_AHEAD_MS_MAX: u64 = 100 * 365 * 86_400_000;
/// Of so many slots of the map of keys one stays empty: a key is 4 slots from its own on average then.
pub const KEY_MAP_EMPTY_ONE_IN: usize = 8;
/// Slots behind the last that is a key's own, for those that are pushed there; no more than there are others.
pub const KEY_MAP_SPARE_SLOTS: usize = 512;
/// One part in this many of its memory may be for a bit for each offset.
pub const KEY_MAP_BITS_ONE_IN: usize = 32;
/// Bytes of it that are cleared in one go: the kernel gives each page.
pub const KEY_MAP_CLEARED_BYTES: usize = 64 << 10;
/// Batches in memory that are forgotten in one go.
pub const CHUNKS_FORGOTTEN_A_TURN: usize = 2048;

// What the code takes for granted of these.
const _: () = {
    assert!(BLOCK.is_multiple_of(SECTOR as u64) && reactor::limits::BUFFER_ALIGNMENT.is_multiple_of(SECTOR));
    assert!((COMMIT_BYTES_MAX as u64).is_multiple_of(BLOCK) && COMMIT_BYTES_MAX <= COMMIT_BUFFER_BYTES);
    assert!(COMMIT_BYTES_MAX <= COMMITS_BYTES_MIN && COMMITS_BYTES_MIN <= COMMITS_BYTES_MAX);
    assert!(RING_FILE_BYTES_MIN <= RING_FIRST_FILE_BYTES && RING_FILE_BYTES_MIN <= RING_FILE_BYTES);
    assert!(RING_FILE_BYTES_MIN.is_multiple_of(BLOCK) && RING_FILES_MIN <= RING_FILES_MAX as u64);
    assert!((RING_FILL_STEP_BYTES as u64).is_multiple_of(BLOCK) && RING_FILL_STEP_BYTES <= RING_FILL_BYTES);
    assert!(CHECKPOINT_AT_ONE_IN <= GROW_AT_ONE_IN, "a ring grows before it needs a checkpoint");
    assert!((SEGMENT_WRITE_BESIDE_LIGHT_BYTES as u64).is_multiple_of(BLOCK));
    assert!(SEGMENT_WRITE_BESIDE_LIGHT_BYTES <= SEGMENT_WRITE_BYTES);
    assert!(WRITE_IN_PLACE_FROM <= PAYLOAD_ALIGNED_FROM, "what is aligned is not copied");
    assert!(TIME_SEARCH_ALONE_FROM_BYTES <= TIME_SEARCH_WIDE_FROM_BYTES);
    assert!(COLD_READS_MAX * FIRST_READ_BUFFERS_MAX <= reactor::limits::READ_BUFFERS as usize);
    assert!(COLD_INDEX_BYTES_EACH <= COLD_INDEX_BYTES_MAX);
    assert!(SHARD_INTERVAL_BYTES_MIN <= SHARD_INTERVAL_BYTES_MAX);
    assert!(FOLDER_NAME_KEPT + "-0123456789abcdef".len() <= 255);
};
