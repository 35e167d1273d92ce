//! The broker's named bounds. A queue, buffer or loop of this crate that has no name here is a bug.

use std::time::Duration;

use reactor::Knob;
use wire::kafka::fetch::FetchPartition;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
/// Refused batches of idempotent producers that a shard remembers, 64 bytes each: [`crate::shard::refused_batches`].
pub const REFUSED_BATCHES_KEPT: Knob = Knob::new("REFUSED_BATCHES_KEPT", 8_192, 2..8);
/// For so long; what was sent behind them has been looked at by then.
pub const REFUSED_BATCHES_KEPT_FOR: Duration = Duration::from_secs(120);
/// See [`Budgets`]; in this order.
const LIGHT_PRODUCE_BYTES_MAX: Knob = Knob::new("LIGHT_PRODUCE_BYTES_MAX", 4 * MIB, 32 * KIB..256 * KIB);
const SMALL_PRODUCE_BYTES_MAX: Knob = Knob::new("SMALL_PRODUCE_BYTES_MAX", 6 * MIB, 32 * KIB..512 * KIB);
const SMALL_REQUEST_BYTES_MAX: Knob = Knob::new("SMALL_REQUEST_BYTES_MAX", 4 * MIB, 32 * KIB..128 * KIB);
const ADMIN_REQUEST_BYTES_MAX: Knob = Knob::new("ADMIN_REQUEST_BYTES_MAX", MIB, 32 * KIB..128 * KIB);
const CHANGE_REQUEST_BYTES_MAX: Knob = Knob::new("CHANGE_REQUEST_BYTES_MAX", MIB, 32 * KIB..128 * KIB);
// These have room for one of the largest, whatever the simulator chooses.
const MIDDLE_PRODUCE_BYTES_MAX: Knob = Knob::new("MIDDLE_PRODUCE_BYTES_MAX", 17 * MIB, MIB..2 * MIB);
const MIDDLE_REQUEST_BYTES_MAX: Knob = Knob::new("MIDDLE_REQUEST_BYTES_MAX", MIB, MIB..2 * MIB);
const MIDDLE_ADMIN_BYTES_MAX: Knob = Knob::new("MIDDLE_ADMIN_BYTES_MAX", MIB, MIB..2 * MIB);
const MIDDLE_CHANGE_BYTES_MAX: Knob = Knob::new("MIDDLE_CHANGE_BYTES_MAX", MIB, MIB..2 * MIB);
const LARGE_REQUEST_BYTES_MIN: Knob = Knob::new("LARGE_REQUEST_BYTES_MIN", 64 * MIB, MIB..2 * MIB);
const PARKED_BYTES_MAX: Knob = Knob::new("PARKED_BYTES_MAX", 12 * MIB, KIB..16 * KIB);
const WORK_BYTES_MAX: Knob = Knob::new("WORK_BYTES_MAX", 6 * MIB, 64 * KIB..MIB);
const HEAVY_WORK_BYTES_MAX: Knob = Knob::new("HEAVY_WORK_BYTES_MAX", 40 * MIB, 64 * KIB..4 * MIB);
const ADMIN_WORK_BYTES_MAX: Knob = Knob::new("ADMIN_WORK_BYTES_MAX", 2 * MIB, 64 * KIB..MIB);
const HEAVY_ADMIN_WORK_BYTES_MAX: Knob = Knob::new("HEAVY_ADMIN_WORK_BYTES_MAX", 8 * MIB, 64 * KIB..4 * MIB);
const CHANGE_WORK_BYTES_MAX: Knob = Knob::new("CHANGE_WORK_BYTES_MAX", 2 * MIB, 64 * KIB..MIB);
const HEAVY_CHANGE_WORK_BYTES_MAX: Knob =
    Knob::new("HEAVY_CHANGE_WORK_BYTES_MAX", 6 * MIB, 64 * KIB..4 * MIB);
const PRODUCE_WORK_BYTES_MAX: Knob = Knob::new("PRODUCE_WORK_BYTES_MAX", 4 * MIB, 64 * KIB..MIB);
const HEAVY_PRODUCE_WORK_BYTES_MAX: Knob =
    Knob::new("HEAVY_PRODUCE_WORK_BYTES_MAX", 32 * MIB, 64 * KIB..4 * MIB);
const PART_LISTS_BYTES_MAX: Knob = Knob::new("PART_LISTS_BYTES_MAX", 2 * MIB, 0..2 * KIB);
const UNREAD_BYTES_MAX: Knob = Knob::new("UNREAD_BYTES_MAX", 8 * MIB, 16 * KIB..256 * KIB);
const SESSION_BYTES_MAX: Knob = Knob::new("SESSION_BYTES_MAX", 8 * MIB, KIB..16 * KIB);

/// Bytes that clients may make one shard hold, by what for ([`crate::shard::budgets::memory`]).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Budgets {
    /// Requests that append, up to [`FRAME_SMALL_BYTES`], of those who send little ([`LIGHT_BYTES_MAX`]).
    pub light_produce_bytes: u64,
    /// The same of others.
    pub small_produce_bytes: u64,
    /// Other requests up to that size: they never wait for larger ones, nor for those that append, which wait for the disk.
    pub small_bytes: u64,
    /// Of these, those from [`FRAME_TINY_BYTES`] on that tell what there is, and may have to wait for others that do.
    pub admin_bytes: u64,
    /// The same of those that change it.
    pub change_bytes: u64,
    /// Those up to [`FRAME_LARGE_BYTES`] that tell what there is, and may have to wait for others that do. Of this and the next two there
    /// are [`MIDDLE_APART_BYTES`] more.
    pub middle_admin_bytes: u64,
    /// The same of those that change it.
    pub middle_change_bytes: u64,
    /// The same of others that do not append.
    pub middle_bytes: u64,
    /// Of those that append, without [`MIDDLE_PRODUCE_APART_BYTES`].
    pub middle_produce_bytes: u64,
    /// Larger ones, at least ([`Self::large_bytes_beside`]).
    pub large_bytes: u64,
    /// Requests that wait for time or for what others do.
    pub parked_bytes: u64,
    /// What requests are taken apart into, by whether it is less than [`WORK_HEAVY_BYTES`].
    pub work_bytes: [u64; 2],
    /// The same of requests that append.
    pub produce_work_bytes: [u64; 2],
    /// The same of those that tell what there is.
    pub admin_work_bytes: [u64; 2],
    /// The same of those that change it, and wait for the control plane.
    pub change_work_bytes: [u64; 2],
    /// [Lists of the parts](crate::shard::budgets::part_lists) that reads have given.
    pub read_bytes: u64,
    /// Answers that are not read, without the records in them.
    pub answer_bytes: u64,
    /// Fetch sessions.
    pub session_bytes: u64,
}

impl Budgets {
    /// Memory for frames above [`FRAME_LARGE_BYTES`]: together with that of smaller ones that append it has room for one of
    /// `frame_bytes_max`.
    pub fn large_bytes_beside(&self, frame_bytes_max: u64) -> u64 {
        self.large_bytes.max(frame_bytes_max.saturating_sub(self.middle_produce_bytes))
    }

    /// All of it, with `frame_bytes_max` for `socket.request.max.bytes`.
    pub fn total_bytes(&self, frame_bytes_max: u64) -> u64 {
        let small = self.light_produce_bytes + self.small_produce_bytes + self.small_bytes;
        let small = small + self.admin_bytes + self.change_bytes;
        let middle = self.middle_bytes + self.middle_admin_bytes + self.middle_change_bytes;
        let middle = middle + 3 * MIDDLE_APART_BYTES + self.middle_produce_bytes;
        let middle = middle + MIDDLE_PRODUCE_APART_BYTES;
        let work = [self.work_bytes, self.produce_work_bytes, self.admin_work_bytes, self.change_work_bytes];
        let work = work.into_iter().flatten().sum::<u64>();
        let waiting = self.parked_bytes + self.answer_bytes + MADE_ANSWERS_BYTES_MAX + self.session_bytes;
        small + middle + self.large_bytes_beside(frame_bytes_max) + work + waiting + self.read_bytes
    }
}

impl Default for Budgets {
    fn default() -> Self {
        Self {
            light_produce_bytes: LIGHT_PRODUCE_BYTES_MAX.get(),
            small_produce_bytes: SMALL_PRODUCE_BYTES_MAX.get(),
            small_bytes: SMALL_REQUEST_BYTES_MAX.get(),
            admin_bytes: ADMIN_REQUEST_BYTES_MAX.get(),
            change_bytes: CHANGE_REQUEST_BYTES_MAX.get(),
            middle_admin_bytes: MIDDLE_ADMIN_BYTES_MAX.get(),
            middle_change_bytes: MIDDLE_CHANGE_BYTES_MAX.get(),
            middle_bytes: MIDDLE_REQUEST_BYTES_MAX.get(),
            middle_produce_bytes: MIDDLE_PRODUCE_BYTES_MAX.get(),
            large_bytes: LARGE_REQUEST_BYTES_MIN.get(),
            parked_bytes: PARKED_BYTES_MAX.get(),
            work_bytes: [WORK_BYTES_MAX.get(), HEAVY_WORK_BYTES_MAX.get()],
            produce_work_bytes: [PRODUCE_WORK_BYTES_MAX.get(), HEAVY_PRODUCE_WORK_BYTES_MAX.get()],
            admin_work_bytes: [ADMIN_WORK_BYTES_MAX.get(), HEAVY_ADMIN_WORK_BYTES_MAX.get()],
            change_work_bytes: [CHANGE_WORK_BYTES_MAX.get(), HEAVY_CHANGE_WORK_BYTES_MAX.get()],
            read_bytes: PART_LISTS_BYTES_MAX.get(),
            answer_bytes: UNREAD_BYTES_MAX.get(),
            session_bytes: SESSION_BYTES_MAX.get(),
        }
    }
}

/// Bytes of produce requests that a connection may send at once and still be one that sends little: its records do not wait behind
/// those of others that send much.
pub const LIGHT_BYTES_MAX: Knob = Knob::new("LIGHT_BYTES_MAX", 64 * KIB, 0..8 * KIB);
/// How many of them are forgotten in a second.
pub const LIGHT_BYTES_A_SECOND: u64 = MIB;
/// The same for all connections of an address that are light by themselves, on one shard: hundreds of them can keep a disk busy.
pub const LIGHT_TOGETHER_BYTES_MAX: Knob = Knob::new("LIGHT_TOGETHER_BYTES_MAX", 2 * MIB, 0..32 * KIB);
/// How many of them are forgotten in a second.
pub const LIGHT_TOGETHER_BYTES_A_SECOND: u64 = 16 * MIB;
/// Requests of one connection that may be read ahead of their answers.
pub const CONNECTION_REQUESTS_MAX: usize = 64;
/// Bytes of batches from which they go to their owners before the rest of their request is staged: its own batches may have to wait.
pub const PRODUCE_CALL_BYTES: usize = 256 << 10;
/// Bytes of a batch that go through its checksum in one go: some tens of microseconds.
pub const CRC_STEP_BYTES: usize = 256 << 10;
/// Appends of such a call for which nobody else has to wait long: it is served in the order of the lane.
pub const APPENDS_SHORT: usize = 4;
/// Calls that one shard may have queued towards another on one lane of the mesh: what a turn or two bring. The next one waits for
/// all of them, whoever it is for.
pub const MESH_CALLS_MAX: Knob = Knob::new("MESH_CALLS_MAX", 128, 1..4);
/// Frames up to this are charged when they are whole; until then they are within what a connection may cost.
pub const FRAME_SMALL_BYTES: usize = 16 << 10;
/// Frames below this may be of any kind and share the memory of those that wait for nobody: those that may wait give it back first,
/// and are then within what a connection may cost.
pub const FRAME_TINY_BYTES: usize = 1 << 10;
/// Frames above this share memory of their own, so that half-read giants cannot starve small requests.
pub const FRAME_LARGE_BYTES: usize = 1 << 20;
/// Frames that bring no records, whatever `socket.request.max.bytes` says: their texts are copied and told back, several times over.
pub const FRAME_WITHOUT_RECORDS_BYTES_MAX: usize = 16 << 20;
/// Memory for those up to [`FRAME_LARGE_BYTES`] that do not append and would have to wait, for each kind, [apart](crate::shard::budgets::claims): one of each
/// address at a time, so none has more than half.
pub const MIDDLE_APART_BYTES: u64 = 2 * FRAME_LARGE_BYTES as u64;
/// Memory for those up to it that append and would have to wait, one of each address at a time, whoever holds or fills the rest.
pub const MIDDLE_PRODUCE_APART_BYTES: u64 = 3 << 20;
/// One part in so many of each memory for small frames is apart in the same way.
pub const SMALL_APART_ONE_IN: u64 = 8;
/// One part in so many of the memory for large frames may be had by those that pass others, half of it by one.
pub const FRAMES_PASSING_ONE_IN: u64 = 8;
/// Parts into which a large frame is cut: while others wait for the memory, one must arrive within [`FRAME_STALL`].
pub const FRAME_LARGE_STEPS: usize = 32;
/// How long a connection is not received from, because of its earlier requests, before it is asked whether the client is there.
pub const LEFT_LOOKED_FOR_AFTER: Duration = Duration::from_millis(50);
/// How long a request waits for time while its client has sent others behind it.
pub const WAITS_BESIDE_MORE: Duration = Duration::from_secs(1);
/// How long a fetch is read for a client that sends no more.
pub const LEFT_READ_MAX: Duration = Duration::from_millis(100);
/// How long a request waits for its turn, or for room to be taken apart, when its client sends no more. It may have closed only its
/// own side, and read the answer.
pub const LEFT_SERVED_MAX: Duration = Duration::from_secs(1);
/// What a request that waits may keep without being charged: a connection has no more than one.
pub const PARKED_LITTLE_BYTES: usize = 2 << 10;
/// What one that waits for records keeps of each partition.
pub const PARKED_PARTITION_BYTES: usize = 384;
/// What one that waits for the disk keeps of each topic, partition or group that it names, with its part of the answer.
pub const PARKED_NAMED_BYTES: usize = 192;
/// What one that waits for topics to be made keeps of each topic or group that it names, and again of each that is missing, beside the names.
pub const PARKED_TOPIC_BYTES: usize = 128;
/// For how long a client is not read whose request found no room to wait in, so that it does not ask at once again.
pub const NOT_PARKED_PAUSE: Duration = Duration::from_millis(100);
/// How long old records are read for such a request, or deletions begun. Until then it keeps others from their memory; what was looked at need not be the
/// next time.
pub const NOT_PARKED_READ_MAX: Duration = Duration::from_millis(100);
/// For how long its answer is charged as work while it is sent; then among those that are not read yet.
pub const SENT_AS_WORK_MAX: Duration = Duration::from_millis(100);
/// What a fetch session keeps of each partition, beside its name.
pub const SESSION_PARTITION_BYTES: usize = 256;
/// Bytes that the arrays of a request may take when it is taken apart.
pub const REQUEST_HEAP_BYTES_MAX: usize = 4 << 20;
/// Requests other than produce from this size on are counted as work before they are taken apart,
pub const WORK_FROM_BYTES: usize = 4 << 10;
/// each byte as so many: what a fetch, the most laborious, makes of a partition that it names in 16 bytes.
pub const WORK_A_BYTE: usize = 40;
/// Smaller ones that change metadata are counted too when their arrays take so much: a byte may name a topic.
pub const CHANGE_WORK_FROM_HEAP_BYTES: usize = 4 << 10;
/// Produce requests whose arrays take so much are counted as work, too,
pub const PRODUCE_WORK_FROM_HEAP_BYTES: usize = 8 << 10;
/// each byte of these as so many.
pub const PRODUCE_WORK_A_HEAP_BYTE: usize = 8;
/// Work from this size on has a budget of its own, so that smaller work does not wait for it.
pub const WORK_HEAVY_BYTES: usize = 1 << 20;
/// How long an answer may wait for its client, once its socket was full, before its records are given up, to be read again a step at
/// a time.
pub const UNREAD_AFTER: Duration = Duration::from_millis(200);
/// Bytes of records that are held in memory while they are sent, of all clients of a shard: they lie in buffers that appends want. Who
/// comes when there is no room has his read again a step at a time. One answer may have more.
pub const HELD_RECORDS_BYTES_MAX: Knob = Knob::new("HELD_RECORDS_BYTES_MAX", 32 * MIB, 4 * KIB..64 * KIB);
/// An answer counts from this part of that on: a smaller one is gone at once.
pub const HELD_RECORDS_FROM_ONE_IN: u64 = 256;
/// For how long a fetch holds records that it has, while it waits for older ones. They are read again afterwards, for as long at most:
/// then the client has to ask again.
pub const HELD_BESIDE_READ_MAX: Duration = Duration::from_millis(100);
/// When unread answers are too many, so much of their memory is free afterwards, or each that comes would have all of them gone through.
pub const UNREAD_ROOM_MADE_ONE_IN: u64 = 16;
/// How often it is looked what waits behind such an answer.
pub const UNREAD_LOOKED_AT_EVERY: Duration = Duration::from_secs(1);
/// Bytes of one buffer that a shard keeps for frames; larger ones, and those that find none free, get memory of the allocator,
pub const FRAME_BUFFER_BYTES: usize = 1 << 20;
/// of all of them,
pub const FRAME_BUFFERS_BYTES_MAX: u64 = 10 << 20;
/// and how many are kept free until then, once two large frames have come.
pub const FRAME_BUFFERS_READY: usize = 2;
/// Bytes by which a frame must go on in [`FRAME_STALL`] while others wait, and that are charged at a time when memory is short.
pub const FRAME_STEP_BYTES: usize = 64 << 10;
/// Requests of a connection that are read before the clock is looked at.
pub const FRAMES_STEP: u32 = 8;
/// Bytes of a frame that are received at a time, and charged when memory is not short,
pub const FRAME_RECEIVE_BYTES: usize = 256 << 10;
/// and of one above [`FRAME_LARGE_BYTES`] up to so many, but no more than have come.
pub const FRAME_AHEAD_BYTES: usize = 1 << 20;
/// How long a step of a frame may take while others wait for the memory that the frame holds.
pub const FRAME_STALL: Duration = Duration::from_secs(1);
/// The same when much more memory is waited for than there is: above the 200 ms after which TCP sends a lost packet again.
pub const FRAME_STALL_MIN: Duration = Duration::from_millis(400);
/// How often those who wait for memory look for frames that stand still.
pub const FRAME_STALL_LOOK: Duration = Duration::from_millis(50);
/// Seconds within which a frame that has begun must go on arriving, by [`FRAME_RECEIVE_BYTES`] at least.
pub const FRAME_PROGRESS_SECONDS: u64 = 60;
/// How long a start waits for its address before it asks whether somebody who lives has it.
pub const NEIGHBOUR_ASKED_AFTER: Duration = Duration::from_secs(1);
/// How much later than its listeners a process that has ended may give up its admin port.
pub const ADMIN_PORT_WAITED_FOR: Duration = Duration::from_secs(1);
/// The pause of a start whose address is in use.
pub const BOUND_AGAIN_AFTER: Duration = Duration::from_millis(5);
/// Connections that a shard's listener may queue before they are accepted.
pub const LISTEN_BACKLOG: u32 = 1024;
/// Seconds that a start on a folder in use before waits for its address, which a broker killed just before may hold.
pub const ADDRESS_WAIT_SECONDS: u64 = 60;
/// How long the same start waits for an address that the machine does not have, as one that boots gets them.
pub const ADDRESS_COMES_WITHIN: Duration = Duration::from_secs(10);
/// Partitions of one fetch session (KIP-227): no more than one request can name, for who has lost his session names all of them.
pub const FETCH_SESSION_PARTITIONS_MAX: usize = REQUEST_HEAP_BYTES_MAX / size_of::<FetchPartition>();
/// Bytes of one step of a large answer: what the kernel copies in one go while others wait for their turn.
pub const STEP_BYTES: usize = 128 << 10;
/// The same while nobody else is about to send.
pub const STEP_BYTES_ALONE: usize = 1 << 20;
/// Sends and receives from this size on are counted: a shard begins a few of each in a turn.
pub const BULK_BYTES: usize = 64 << 10;
/// How many of each.
pub const BULK_BEGUN_A_TURN: usize = 2;
/// Such receives that the kernel has while their clients have sent too little. It copies for all of them in one turn when they do.
pub const BULK_AWAITED_MAX: Knob = Knob::new("BULK_AWAITED_MAX", 8, 0..3);
/// Refused batches that one answer to a produce request has words for, and refused records that it names.
pub const ERRORS_EXPLAINED_MAX: usize = 100;
/// Bytes of answers that are gathered before they are sent.
pub const SEND_BATCH_BYTES: usize = 1 << 20;
/// Bytes that a batch may decompress to while its records are checked.
pub const DECOMPRESSED_BATCH_BYTES_MAX: usize = 128 << 20;
/// Bytes by which batches have grown because their topics compress anew, until they are staged: their requests are charged with what
/// came. One that grows by more is alone.
pub const GROWN_BYTES_MAX: usize = 6 << 20;
/// The same of batches below [`COMPRESS_LONG_BYTES`], which never wait for those.
pub const GROWN_SHORT_BYTES_MAX: usize = 2 << 20;
/// Bytes of records, decompressed, that are checked before it is looked whether others should have their turn.
pub const CHECK_STEP_BYTES: usize = 32 << 10;
/// The same of records that are compressed anew, which takes many times as long.
pub const COMPRESS_STEP_BYTES: usize = 4 << 10;
/// Bytes of records above which they are compressed at level 1, whatever their topic says: others wait for that turn.
pub const COMPRESS_QUICKLY_FROM_BYTES: usize = 4 << 20;
/// Bytes of records after which a check is a long one. A shard goes on with one of these at a time.
pub const CHECK_LONG_BYTES: usize = 1 << 20;
/// Compressed bytes and small records count as more work than what they unpack to: up to so many times that makes no check a long one.
pub const CHECK_WORK_A_BYTE_MAX: usize = 8;
// So one of them at a time has a wide frame of zstd open, and it is given back in steps.
const _: () = assert!(DECOMPRESSED_BATCH_BYTES_MAX <= wire::limits::ZSTD_WIDE_BYTES_MAX);
const _: () = assert!(CHECK_LONG_BYTES < wire::limits::ZSTD_FILLED_BYTES_MAX);
/// The same of records that are compressed anew.
pub const COMPRESS_LONG_BYTES: usize = 256 << 10;
/// Shorter ones that take more than one step go on so many at a time, for each holds what it has unpacked: up to a window and the tables of its codec.
pub const UNPACKED_AT_ONCE_MAX: usize = 8;
/// How long one long check goes on while others wait for the turn; then it waits too, and begins anew.
pub const CHECK_TURN_MAX: Duration = Duration::from_secs(1);
/// How long after its arrival a produce request may still wait for a long check: less than clients wait for an answer,
pub const CHECK_AWAITED_MAX: Duration = Duration::from_secs(10);
/// and how long when there is no place for it in the half of the memory for such requests in which they wait for long.
pub const CHECK_AWAITED_CROWDED: Duration = Duration::from_secs(1);
/// Clients with quotas of which a shard knows what they used; those beyond are not held back.
pub const QUOTA_CLIENTS_MAX: usize = 10_000;
/// The longest that a connection is held back at a time for its client's quota; the rest comes with its next request. Much less
/// would let through a request of each of many connections so often that the rate does not hold.
pub const THROTTLE_MAX: Duration = Duration::from_secs(600);
/// How often one who is held back looks whether the broker stops.
pub const THROTTLE_STEP: Duration = Duration::from_millis(200);
/// Lines about single connections that a shard writes to the log in a second.
pub const CLIENT_LINES_PER_SECOND: u32 = 10;
/// The longest time between two looks for idle connections,
pub const IDLE_SWEEP_MAX: Duration = Duration::from_secs(5);
/// and the shortest, when they may not be idle for long.
pub const IDLE_SWEEP_MIN: Duration = Duration::from_millis(100);
/// When so many connections of a shard have gone, the memory that they had is given back.
pub const CONNECTIONS_GONE_MANY: usize = 1000;
/// How long after that it is tried again, and then after three times as long,
pub const MEMORY_GIVEN_AGAIN_AFTER: Duration = Duration::from_secs(60);
/// up to this: the longest session of a group's member.
pub const MEMORY_GIVEN_AGAIN_MAX: Duration = Duration::from_secs(1800);
/// What a connection takes at most while its client waits for records, its requests and answers apart,
pub const CONNECTION_BYTES: usize = 20_000;
/// and for each shard at which it waits.
pub const CONNECTION_SHARD_BYTES: usize = 5_000;
/// Connections that are looked at, or closed, before the clock is.
pub const CONNECTIONS_STEP: u32 = 16;
/// An address loses connections when few descriptors are left if it has one in so many of them, shared out to the shards.
pub const CROWD_FROM_ONE_IN: u64 = 8;
/// Where all addresses together have so many times that, the one with the most loses some whatever it has.
pub const CROWDS_HERE_FROM: usize = 4;
/// Connections that an address loses at a time when few descriptors are left: each time all connections are gone over.
pub const CLOSED_FOR_OTHERS_MAX: usize = 128;
/// How often a shard asks the others to close some, when nobody has so many by its own port.
pub const ROOM_ASKED_EVERY: Duration = Duration::from_millis(100);
/// How often retention looks at all partitions while the disk is full; else `log.retention.check.interval.ms` says.
pub const RETENTION_WHEN_FULL: Duration = Duration::from_secs(2);
/// Bytes for the keys of compaction that each shard has at least, unless the whole broker has fewer.
pub const CLEANER_BUFFER_BYTES_MIN: usize = 16 << 20;
/// How long a shard rests between two looks for partitions to compact, at least
pub const CLEANER_BACKOFF_MIN: Duration = Duration::from_millis(10);
/// and at most.
pub const CLEANER_BACKOFF_MAX: Duration = Duration::from_secs(365 * 86_400);
/// Seconds that a stopping shard waits for requests in flight, and for clients that take their answers, before it closes their
/// connections.
pub const STOP_GRACE_SECONDS: u64 = 10;
/// A client that has taken nothing of its answer for so long is not waited for: a packet that was lost has come again by then.
pub const STOP_UNREAD_MAX: Duration = Duration::from_secs(1);
/// How long a stopping shard waits for logins that are under way: TLS and SCRAM take six round trips.
pub const STOP_LOGINS_WITHIN: Duration = Duration::from_secs(1);
/// How often a stopping shard looks whether that is done.
pub const STOP_STEP: Duration = Duration::from_millis(5);
/// How long records are searched for by time for one request: less than clients wait for an answer.
pub const SEARCH_MAX: Duration = Duration::from_secs(20);
/// The same when the client sends no more, or there is no room for its request to wait.
pub const SEARCH_MAX_SHORT: Duration = Duration::from_millis(100);
/// Bytes of long answers that are made and not sent yet, before the next one is made.
pub const MADE_ANSWERS_BYTES_MAX: u64 = 8 << 20;
/// Answers up to this size are not counted among them.
pub const ANSWER_SHORT_BYTES: usize = 64 << 10;
/// Things that an answer may tell of without waiting for the turn of those that tell of more,
pub const ANSWER_THINGS_MIDDLE: usize = 10_000;
/// and the fewest bytes in which a request names one.
pub const THING_NAMED_BYTES: usize = 4;
/// Bytes of what is told of a member of a group that count as one thing.
pub const ANSWER_MEMBER_BYTES: usize = 1 << 10;
/// Bytes that quotas of a client take in an answer while it is made, the client's id not counted; as much is one thing.
pub const ANSWER_ENTITY_BYTES: usize = 256;
/// Bytes of the sentences beside the codes of one answer, where each partition may have its own,
pub const ANSWER_SENTENCES_BYTES: usize = 16 << 10;
/// and of one of them.
pub const SENTENCE_BYTES_MAX: usize = 1 << 10;
/// Bytes of a shard's memory for producers that count as one thing that is told.
pub const ANSWER_PRODUCER_BYTES: usize = 128;
/// Bytes of an answer that is made while it is sent, at a time.
pub const ANSWER_PIECE_BYTES: usize = 64 << 10;
/// Bytes of an answer that tells of settings: what would go beyond is refused, for no frame may have 2 GiB.
pub const ANSWER_SETTINGS_BYTES_MAX: usize = 1 << 30;
/// Partitions that Metadata tells of without waiting for the turn of long answers.
pub const ANSWER_PARTITIONS_SHORT: usize = 256;
/// Topics that may be made by one request, and told with their settings, without waiting for the turn of long answers.
pub const TOPICS_MADE_SHORT: usize = 8;
/// Positions that may be asked for without waiting for the turn of long answers.
pub const POSITIONS_ASKED_SHORT: usize = 64;
/// Bytes of their texts that may be told so.
pub const POSITION_TEXTS_SHORT_BYTES: usize = 8 << 10;
/// Bytes of the index of a segment of `__consumer_offsets`, which has an entry for each batch: 16,384 of them.
pub const OFFSETS_INDEX_BYTES: i32 = 128 << 10;
/// Types of groups that a list may be limited to; Kafka has four.
pub const GROUP_TYPES_ASKED_MAX: usize = 16;
/// Members that leave a group in one go.
pub const MEMBERS_STEP: usize = 1_000;
/// Positions of a group that are read or taken in one go.
pub const POSITIONS_STEP: usize = 2_000;
/// Bytes of texts for which a position counts as one more.
pub const POSITION_TEXTS_BYTES: usize = 512;
/// How often idle producers are looked for while they take much memory,
pub const PRODUCER_EXPIRY_SHORT: Duration = Duration::from_secs(10);
/// which is more than one part in this many of what there is.
pub const PRODUCER_EXPIRY_SHORT_FROM_ONE_IN: u64 = 3;
/// By how many milliseconds the time by which producers get old may part from the steady one between two looks, and has not jumped.
pub const CLOCK_JUMP_MS: u64 = 1_000;
/// How often a partition of which reads fail says so.
pub const READ_FAILED_LOGGED_EVERY: Duration = Duration::from_secs(10);
/// For how long a file that could not be read is named to those who ask for failed folders,
pub const UNREADABLE_REPORTED_FOR: Duration = Duration::from_secs(60);
/// and how many such files of a shard.
pub const FAILED_FILES_REPORTED_MAX: usize = 100;
/// How often a shard says which task held its core for longest,
pub const STALL_LOGGED_EVERY: Duration = Duration::from_secs(10);
/// and how long that must have been. Shorter ones, from a millisecond, are only counted.
pub const STALL_LOGGED_FROM: Duration = Duration::from_millis(5);
/// A device that reads further ahead of readers is told of. Beside a consumer of old data at 200 MB/s the p50 of others was 5 to
/// 8 ms at 8 MiB, and 1.1 to 1.3 ms at 512 KiB (perf-reports/reports/history.md).
pub const READ_AHEAD_LOGGED_FROM_BYTES: u64 = 1 << 20;
/// Work on an answer, in bytes, before the clock is looked at, whether others should run.
pub const ENCODE_STEP_BYTES: usize = 16 << 10;
/// Bytes of a request that are decoded without a look at the clock.
pub const DECODE_STEP_BYTES: usize = 16 << 10;
/// Partitions or groups of a request that are asked at a time at most, where each is asked by itself.
pub const PARTITIONS_ASKED_AT_ONCE: usize = 128;
/// How many times as long as a look for more records took it is rested before the next, while there are too few; once for each
/// request that looks again and again.
pub const RESTS_A_LOOK: u32 = 10;
/// Batches in memory that a shard gives to one fetch; the rest comes with the next one.
pub const FETCH_PARTS_MAX: usize = 4096;
/// Partitions of a fetch whose entries in one of its lists are made, or dropped, in one go.
pub const FETCH_LISTED_A_STEP: usize = 512;
/// So many of them are within what a connection may cost, and one more for each partition.
pub const FETCH_PARTS_UNCHARGED: Knob = Knob::new("FETCH_PARTS_UNCHARGED", 32, 1..3);
/// Files that a shard gives to one fetch when half of the descriptors are in use: each is open until it is sent.
pub const FETCH_SCARCE_FILES_MAX: usize = 4;
/// Bytes that the kernel copies in the time that it spends on one more part of a send.
pub const SEND_PART_BYTES: usize = 256;
/// Bytes between two entries of an offset index at least: with fewer it would be as large as the records,
pub const INDEX_INTERVAL_BYTES_MIN: u32 = 1 << 10;
/// and at most: who reads from an offset goes through what lies between.
pub const INDEX_INTERVAL_BYTES_MAX: u32 = 64 << 10;
/// Partitions of a request that are served before the clock is looked at.
pub const PARTITIONS_STEP: u32 = 16;
/// How often a broker looks whether its folders are where a start finds them.
pub const FOLDERS_LOOKED_AT_EVERY: Duration = Duration::from_secs(1);

/// How often the leader of the metadata quorum is heard, and a candidate asks again.
pub const QUORUM_HEARTBEAT: Duration = Duration::from_millis(100);
/// For how long a member believes in a leader that is silent; it stands itself after once to twice as long, and a leader resigns after twice.
pub const QUORUM_SILENCE: Duration = Duration::from_millis(400);
/// A timer of the quorum that fires so late begins anew.
pub const QUORUM_LATE: Duration = Duration::from_millis(100);
/// Between the voters that stand when the leader's process is gone: an election takes two syncs and two round trips.
pub const QUORUM_RANK_APART: Duration = Duration::from_millis(40);
/// A node that the controller has not heard for so long is fenced.
pub const NODE_SILENCE: Duration = Duration::from_secs(1);
/// A node whose metadata log has not taken a write for so long falls silent.
pub const METADATA_STUCK_AFTER: Duration = Duration::from_secs(3);
/// How long a connection between nodes may take until both know who the other is,
pub const HANDSHAKE_WITHIN: Duration = Duration::from_secs(2);
/// how many may be at that from addresses that are not in the list,
pub const HANDSHAKES_MAX: usize = 256;
/// and from one address,
pub const HANDSHAKES_AN_ADDRESS_MAX: usize = 32;
/// and how long what they say may be.
pub const HANDSHAKE_BYTES_MAX: usize = 64 << 10;
/// Bytes of a frame between peers: a snapshot of the metadata is one.
pub const PEER_FRAME_BYTES_MAX: usize = 1 << 30;
/// Between two calls of a node that does not answer.
pub const DIAL_PAUSE: Duration = Duration::from_millis(100);
/// Calls in a row that are reset and made again sooner, without a word in the log.
pub const DIALS_QUICK_MAX: u64 = 50;
/// How often who was called for the quorum says that he is there; the caller gives up after four times as long.
pub const LINK_BEAT: Duration = Duration::from_millis(500);
/// Messages that wait for one node; more are lost.
pub const LINK_MESSAGES_MAX: usize = 256;
/// A controller that was replaced has found out by then, and so has who follows it.
pub const CONTROLLER_STEADY_AFTER: Duration = Duration::from_millis(1_500);
/// How often a shard makes sure that its metadata are the cluster's,
pub const METADATA_CHECKED_EVERY: Duration = Duration::from_millis(250);
/// and for how long it removes records by them afterwards: a pass of compaction outlasts an election.
pub const METADATA_TRUSTED_FOR: Duration = Duration::from_secs(3);
/// How often the same trouble with a peer is logged.
pub const PEER_LOGGED_EVERY: Duration = Duration::from_secs(10);
/// How fast a change of metadata is sent again and again that may have been lost.
pub const REPEATED_BYTES_A_MS: usize = 250;
/// For how long a node has the turn to change metadata while others want it.
pub const TURN_KEPT_MAX: Duration = Duration::from_millis(500);
/// For how long a change waits for its turn, and then for its commit.
pub const CHANGE_WAITED_FOR: Duration = Duration::from_secs(5);
/// For how long its answer waits until every node uses it.
pub const EVERYWHERE_WITHIN: Duration = Duration::from_secs(1);
/// For how long an election that has enough answers waits for those of other live members.
pub const ELECTION_WAITS: Duration = Duration::from_millis(50);
/// The same while no more than half of the members have answered.
pub const ELECTION_BY_HALF_WAITS: Duration = Duration::from_secs(3);
/// For so long after a node was lost, or a leadership closed, who asks for the leader waits for the next one.
pub const FAILOVER_WAITED_FOR: Duration = Duration::from_millis(400);
/// A node that has had no controller for so long takes itself for cut off from those that it does not reach,
pub const CUT_OFF_AFTER: Duration = Duration::from_millis(500);
/// and says who leads only over connections that are not older than this.
pub const CUT_OFF_ANSWERS_FOR: Duration = Duration::from_millis(500);
/// Fewer bear no failure.
pub const VOTERS_FOR_FAILOVER: usize = 3;
/// For so long the groups of a damaged replica wait for another to lead, where a loss is allowed.
pub const DAMAGED_GROUPS_WAIT: Duration = Duration::from_secs(30);
/// A node that stops goes on for so long with what only it has; containers are killed after ten seconds.
pub const STOP_FEEDS_FOR: Duration = Duration::from_secs(7);
/// Nodes tell each other the time, and how far their metadata go, so often.
pub const CLOCKS_TOLD_EVERY: Duration = Duration::from_millis(400);
/// A node that gets no metadata for so long while another has more is cut off.
pub const LEFT_BEHIND_AFTER: Duration = Duration::from_secs(1);
/// At the listener of the nodes a connection waits no longer than this for `max.connection.creation.rate`.
pub const ACCEPT_WAITS_MAX: Duration = Duration::from_millis(500);
/// Clocks that are further apart are logged,
pub const CLOCKS_APART_LOGGED_MS: i64 = 1_000;
/// and a node that is further ahead of the others deletes nothing.
pub const CLOCKS_APART_MAX_MS: i64 = 600_000;
/// Until all nodes have known a version for so long, the program before can be put back.
pub const UPGRADES_AFTER: Duration = Duration::from_secs(24 * 3600);
/// For how long an election lacks answers before a topic that allows it gets an unclean one.
pub const UNCLEAN_AFTER: Duration = Duration::from_secs(30);
/// How often the controller looks at all partitions, while anything changes.
pub const DUTIES_EVERY: Duration = Duration::from_millis(500);
/// Replicas that must be in sync beside a damaged one for that to be filled anew: one might be damaged elsewhere.
pub const COPIES_BESIDE_DAMAGED: usize = 2;
/// How often replicas of compacted partitions say how far they have cleaned, if that has changed.
pub const CLEANED_TOLD_EVERY: Duration = Duration::from_secs(1);
/// Bytes of producers in one item of a stream, about.
pub const STREAM_PRODUCERS_BYTES: Knob = Knob::new("STREAM_PRODUCERS_BYTES", 32 << 10, 1..200);
/// For how long one frame holds a throttled move up at most: the rate may have been raised since.
pub const MOVE_PAUSE_MAX: Duration = Duration::from_secs(10);
/// For so long after its election a leader tells a producer whose batch leaves a gap to try again.
pub const GAPS_PASS_WITHIN: Duration = Duration::from_secs(5);
/// For how long `ElectLeaders` waits for its leaders at most.
pub const LEADERS_WAITED_FOR: Duration = Duration::from_secs(5);
/// After how long a replica answers an election again.
pub const ANSWERED_AGAIN_AFTER: Duration = Duration::from_millis(200);
/// Partitions that one group of records elects leaders for, or changes sets of.
pub const PARTITIONS_A_CHANGE: Knob = Knob::new("PARTITIONS_A_CHANGE", 10_000, 1..4);
/// Bytes of batches from which a frame of a stream takes no more,
pub const STREAM_FRAME_BYTES: Knob = Knob::new("STREAM_FRAME_BYTES", 1 << 20, 1..5_000);
/// and items.
pub const STREAM_FRAME_ITEMS: Knob = Knob::new("STREAM_FRAME_ITEMS", 512, 1..6);
/// Bytes that a stream has sent and that are not synced yet, from which it waits.
pub const STREAM_WINDOW_BYTES: Knob = Knob::new("STREAM_WINDOW_BYTES", 16 << 20, 1..100_000);
/// Bytes of a frame that come from segments.
pub const STREAM_COLD_BYTES: Knob = Knob::new("STREAM_COLD_BYTES", 256 << 10, 1..5_000);
/// They are sent while no more than one part in so many of the window is taken.
pub const STREAM_COLD_ONE_IN: usize = 8;
/// A stream that waits for an answer, and has heard nothing for so long, is opened anew.
pub const STREAM_SILENCE: Duration = Duration::from_secs(3);
/// For how long a follower waits for the image that its leader has, before it refuses.
pub const IMAGE_WAITED_FOR: Duration = Duration::from_millis(100);
/// How often a leader looks at partitions that are not at rest.
pub const REPLICAS_LOOKED_AT_EVERY: Duration = Duration::from_millis(100);
/// For how long a follower's node is fenced before it leaves the in-sync set.
pub const FENCED_IN_SYNC: Duration = Duration::from_secs(2);
/// For how long the high watermark waits for a follower that cannot be reached before that leaves it.
pub const UNREACHED_IN_SYNC: Duration = Duration::from_secs(1);
/// For how long it stands still before producers with `acks=all` are told that replicas are missing.
pub const REPLICAS_WAITED_FOR: Duration = Duration::from_secs(5);
/// For how long a leader blames followers that take its calls and do not answer. From then on it may be its own link.
pub const EXCUSED_MAX: Duration = Duration::from_secs(30);
/// Batches of a request that are out of order, and for which followers are asked who leads. The others are to come again.
pub const GAPS_SETTLED_MAX: usize = 4;
/// For so many batches of a request that are then refused their owner is asked, one after the other.
pub const REFUSALS_ASKED_MAX: usize = 16;
/// Produces that are not answered after so long give back their frames and their work,
pub const PRODUCE_PARKED_AFTER: Duration = Duration::from_millis(100);
/// and are parked in so much memory of a shard;
pub const REPLICATING_BYTES_MAX: Knob = Knob::new("REPLICATING_BYTES_MAX", 16 * MIB, KIB..16 * KIB);
/// without room there they keep them from others for so long: then their connection is closed.
pub const NOT_PARKED_PRODUCE_MAX: Duration = Duration::from_secs(1);
/// For how long a commit of positions waits for replicas, as in Kafka.
pub const COMMIT_WAITS_MAX: Duration = Duration::from_secs(5);
/// For how long a leader holds appends back so that its successor has all of them,
pub const HELD_MAX: Duration = Duration::from_millis(500);
/// and after how long it tries that again.
pub const HANDED_OVER_AGAIN_AFTER: Duration = Duration::from_secs(10);
/// For how long a leader that gives way because it is unwell takes no part in the election,
pub const ABSTAINS_FOR: Duration = Duration::from_secs(2);
/// and after how long at most it gives way again: others may be no better.
pub const GIVES_WAY_AGAIN_AFTER_MAX: Duration = Duration::from_secs(300);
/// Bytes of entries from which one message takes no more.
pub const QUORUM_APPEND_BYTES: Knob = Knob::new("QUORUM_APPEND_BYTES", 1 << 20, 1..200);

/// For the handshake of TLS and the login together, and for a login that is renewed.
pub const LOGIN_WITHIN: Duration = Duration::from_secs(10);
/// For so long places are kept for who has found none; he looks again sooner.
pub const PLACES_KEPT_FOR: Duration = Duration::from_millis(100);
/// Who has not got in after so long gives way when `max.connections` is reached.
pub const STRANGER_GIVES_WAY_AFTER: Duration = Duration::from_secs(1);
/// Addresses of which a shard remembers that their strangers did not get in.
pub const FAILED_ADDRESSES_MAX: usize = 4096;
/// Characters of a client id that are kept for the list of connections.
pub const CLIENT_ID_SHOWN_MAX: usize = 64;
/// An address with more strangers than this on a shard gives way before others.
pub const STRANGERS_A_CROWD: usize = 16;
/// A frame of a login,
pub const LOGIN_FRAME_BYTES_MAX: usize = 4 << 10;
/// and one with a token.
pub const TOKEN_FRAME_BYTES_MAX: usize = 16 << 10;
/// For so long after the end of its login a request may still be coming, or wait for records.
pub const LOGIN_OUTLIVED_BY: Duration = Duration::from_secs(10);
/// Frames of one login.
pub const LOGIN_FRAMES_MAX: usize = 8;
/// The name of a user.
pub const USER_BYTES_MAX: usize = 1 << 10;
/// Pairs of a client and a topic whose rights a thread remembers.
pub const RIGHTS_REMEMBERED: usize = 2048;
/// Within this time the audit log tells of the same thing once, and then how often it came again;
pub const AUDIT_PERIOD: Duration = Duration::from_secs(10);
/// of so many users for each thread,
pub const AUDIT_USERS_MAX: usize = 50;
/// of so many things for each of these,
pub const AUDIT_LINES_A_USER: usize = 20;
/// and with so many bytes of each name.
pub const AUDIT_NAME_BYTES: usize = 256;
/// What TLS takes in without giving any text for it: a handshake, and later more than the longest record.
pub const TLS_TEXTLESS_BYTES_MAX: usize = 20 << 10;
/// What is enciphered or received in one go, and so what a connection keeps whose other end takes nothing.
pub const TLS_PIECE_BYTES: usize = 64 << 10;
/// Signatures and hashes of one shard that a side thread has: one is made while the other is on its way.
pub const ASIDE_CALLS_A_SHARD: usize = 2;
/// Calls that wait for one such thread, those too for which nobody waits any more.
pub const ASIDE_CALLS_MAX: usize = 1024;
/// Shards that share one.
pub const SHARDS_A_LOGIN_THREAD: usize = 4;
/// How often the files of certificates and keys are read.
pub const CERTIFICATES_READ_EVERY: Duration = Duration::from_secs(2);
/// Such a file, and a set of keys that is fetched.
pub const KEYS_BYTES_MAX: u64 = 1 << 20;
/// How often at most tokens with unknown keys have these fetched.
pub const KEYS_FETCHED_EVERY_MIN: Duration = Duration::from_secs(10);
/// For that.
pub const KEYS_FETCHED_WITHIN: Duration = Duration::from_secs(5);
/// Keys that are tried on a token which names none.
pub const KEYS_TRIED_MAX: usize = 8;

// What the code takes for granted of these.
const _: () = {
    assert!(FRAME_TINY_BYTES <= PARKED_LITTLE_BYTES && PARKED_LITTLE_BYTES <= FRAME_SMALL_BYTES);
    assert!(FRAME_SMALL_BYTES < FRAME_LARGE_BYTES && FRAME_LARGE_BYTES < FRAME_WITHOUT_RECORDS_BYTES_MAX);
    assert!(FRAME_LARGE_BYTES as u64 <= MIDDLE_PRODUCE_APART_BYTES);
    assert!((FRAME_BUFFER_BYTES * FRAME_BUFFERS_READY) as u64 <= FRAME_BUFFERS_BYTES_MAX);
    assert!(
        FRAME_STALL_LOOK.as_nanos() < FRAME_STALL_MIN.as_nanos()
            && FRAME_STALL_MIN.as_nanos() <= FRAME_STALL.as_nanos()
    );
    assert!(STEP_BYTES <= STEP_BYTES_ALONE && GROWN_SHORT_BYTES_MAX <= GROWN_BYTES_MAX);
    assert!(CHECK_STEP_BYTES <= CHECK_LONG_BYTES && COMPRESS_STEP_BYTES <= COMPRESS_LONG_BYTES);
    assert!(
        DECOMPRESSED_BATCH_BYTES_MAX <= storage::limits::TIME_SEARCH_BYTES_MAX,
        "what is taken can be searched"
    );
    assert!(ANSWER_SHORT_BYTES as u64 <= MADE_ANSWERS_BYTES_MAX);
    assert!(
        IDLE_SWEEP_MIN.as_nanos() <= IDLE_SWEEP_MAX.as_nanos()
            && THROTTLE_STEP.as_nanos() <= THROTTLE_MAX.as_nanos()
    );
    assert!(INDEX_INTERVAL_BYTES_MIN <= INDEX_INTERVAL_BYTES_MAX);
};

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::BrokerConfig;
    use crate::coordinator;

    /// Of unfinished segments, and while they are written.
    const INDEXES_BYTES: u64 = 24 * MIB;

    #[test]
    fn the_documentation_adds_up_what_two_shards_may_use_with_default_settings() {
        let config = BrokerConfig::defaults().unwrap();
        let frame_bytes_max = config.network.socket_request_max_bytes as u64;
        let positions = coordinator::limits::PENDING_BYTES_MAX as u64;
        let clients = Budgets::default().total_bytes(frame_bytes_max) + positions + INDEXES_BYTES;
        let remembered =
            config.group.bytes_max + config.transaction.bytes_max + config.store.producer_state_bytes;
        // Buffers, and batches that are unpacked or compressed anew.
        let shard = config.store.tail_bytes + config.store.dirty_bytes + 66 * MIB + remembered + clients;
        let all = 60_000_000 + 2 * shard;
        assert!(all < 1_085_000_000, "{all}");
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/operations.md");
        let page = std::fs::read_to_string(page).unwrap();
        let formula = format!("producer.state.bytes + {} MiB)", (clients - frame_bytes_max) / MIB);
        assert!(page.contains(&formula), "docs/operations.md lacks {formula:?}");
        let (each, shard) = (CONNECTION_BYTES / 1000, CONNECTION_SHARD_BYTES / 1000);
        let connections = format!("+ connections × ({each} KB + {shard} KB × shards)");
        assert!(page.contains(&connections), "docs/operations.md lacks {connections:?}");
        let sum = format!("= {:.2} GB", all as f64 / 1e9);
        assert!(page.contains(&sum), "docs/operations.md lacks {sum:?}");
    }
}
