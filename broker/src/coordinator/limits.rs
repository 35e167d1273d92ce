//! Named bounds of the coordinator. At a bound a request gets an error; nothing grows.

use reactor::Knob;

/// Groups of one coordinator; one more is refused as when there is no memory for it.
pub const GROUPS_MAX: usize = 1_000_000;

/// Members of one group, also when `group.max.size` allows more: what concerns all of them is decided in one go.
pub const MEMBERS_PER_GROUP_MAX: usize = 10_000;

/// Members of a group that are told something, or dropped, in one go.
pub const MEMBERS_A_STEP: Knob = Knob::new("MEMBERS_A_STEP", 500, 1..3);

/// Members of one group that were given an id and have not joined with it yet.
pub const PENDING_MEMBERS_PER_GROUP_MAX: usize = 10_000;

/// An id that was given to a member, which has not joined with it, is forgotten after this long at most. Clients come back with it at
/// once.
pub const PENDING_MEMBER_MS_MAX: i64 = 60_000;

/// Protocols (assignors) that one member may speak; more is an inconsistent group protocol.
pub const PROTOCOLS_PER_MEMBER_MAX: usize = 16;

/// Bytes of the protocols that one member speaks, with what it says in them; more is a group that is too large.
pub const MEMBER_TERMS_BYTES_MAX: usize = 1 << 20;

/// Bytes of the name of a group's protocol type, and of a protocol: those of all members are compared.
pub const PROTOCOL_NAME_BYTES_MAX: usize = 255;

/// Bytes of all that the record of a group says of its members; assignments that would bring it above are refused, and members that
/// come back and say more.
pub const GROUP_RECORD_BYTES_MAX: usize = 8 << 20;

/// Members are waited for at least so long before a rebalance goes on without them, whatever they ask for: each goes over all members,
/// and those that are silent would let one member begin hundreds in a second. Clients hear of a rebalance by a heartbeat, seconds later.
pub const REBALANCE_TIMEOUT_MS_MIN: i64 = 100;

/// KiB that one group has written in a second at most, when it changes again and again.
pub const GROUP_KIB_A_SECOND: u64 = 8 << 10;

/// Bytes of the id of a new group; a longer one is answered `INVALID_GROUP_ID`. Kafka's own bound is that of its strings.
pub const GROUP_ID_BYTES_MAX: usize = 1_024;

/// Bytes of the instance id of a static member; with a longer one it is refused. Java's clients allow 249.
pub const INSTANCE_ID_BYTES_MAX: usize = 1_024;

/// Bytes of a client's name that are kept of its member, for those who list members; of a longer one the beginning.
pub const CLIENT_ID_BYTES_MAX: usize = 1_024;

/// Bytes of a client's name that the id of its member begins with.
pub const MEMBER_ID_PREFIX_BYTES_MAX: usize = 255;

/// Partitions one group may have positions in; one more is answered `INVALID_COMMIT_OFFSET_SIZE`.
pub const OFFSETS_PER_GROUP_MAX: usize = 1_000_000;

/// Bytes of records that are not durable yet, of all groups of a shard; a request that needs more is answered
/// `COORDINATOR_NOT_AVAILABLE`, and so is one of a client that has its share there. As many positions as are taken in one go fit into a
/// quarter of it, and from half of it on they wait for one another ([`GroupHost::turn`](super::host::GroupHost::turn)). What members have
/// said is not in it: it is in the memory of groups, and of each group one record is on its way at a time.
pub const PENDING_BYTES_MAX: usize = 8 << 20;

/// What a record takes on its way to the log, its texts not counted.
pub const PENDING_RECORD_BYTES: usize = 256;

/// What a position takes in the log, its texts not counted.
pub const LOG_RECORD_BYTES: usize = 64;

/// Bytes of positions from those who send much that are on their way to the disk at a time: others wait behind them. With a commit a
/// millisecond that is a gigabyte a second.
pub const HEAVY_POSITIONS_BYTES: usize = 1 << 20;

/// Timers that one tick runs; those left are due at once again.
pub const TIMERS_PER_TICK: usize = 256;

/// Groups and positions that one step of a sweep (expiry, deleted topics) looks at.
pub const SWEEP_OFFSETS_PER_STEP: usize = 2_000;

/// A sweep begins after this long at most when a client has no memory for another group, or the log refused what the last had to say.
pub const SWEEP_AGAIN_MS: i64 = 5_000;

/// How long after the begin of a sweep the next one begins because topics are deleted, at the earliest: whoever makes and deletes
/// topics all the time would have all positions gone over all the time.
pub const SWEEP_DELETED_MS: i64 = 10_000;

/// Bytes of the subscriptions of all members of a group that are read in one go. Of more it is not known which topics they name,
/// and the group's positions are kept for as long as it has members.
pub const SUBSCRIPTIONS_BYTES_MAX: usize = 256 << 10;

/// The same of the names in them, those not counted of a member that says what the one before it does: about a millisecond.
pub const SUBSCRIBED_TOPICS_MAX: usize = 5_000;

/// A snapshot is asked for when this many short records were appended since the last one, or fewer that weigh as much, and twice what
/// is live. That is a megabyte at most.
pub const SNAPSHOT_APPENDED_MIN: Knob = Knob::new("SNAPSHOT_APPENDED_MIN", 5_000, 1..40);

/// Terms of a member that may be kept twice for a moment, also where there is no room.
pub const TERMS_SMALL_BYTES: usize = 16 << 10;

/// How often a log is read, 10 s apart, before what the disk does not give is passed over.
pub const LOADS_AWAITED: u32 = 6;

/// KiB from which the record of a group waits for its room in the log before it is decided on.
pub const LARGE_RECORD_KIB: Knob = Knob::new("LARGE_RECORD_KIB", 512, 1..3);

/// Bytes of one batch of records that the coordinator appends, unless one record alone is larger.
pub const BATCH_BYTES_MAX: usize = 512 << 10;

/// Bytes of a group's record that are written in one go.
pub const RECORD_SHORT_BYTES: usize = 64 << 10;

/// Bytes that one compressed batch of `__consumer_offsets` may unpack to when it is read.
pub const BATCH_OUTPUT_BYTES_MAX: usize = 64 << 20;

/// A new member that waits in `JoinGroup` is taken for dead after this long; it is expected to retry. Kafka's constant.
pub const NEW_MEMBER_JOIN_TIMEOUT_MS: i64 = 5 * 60 * 1000;

// ---- consumer groups (KIP-848) ----

/// Topics that one member may name; their bytes are bounded by [`SUBSCRIPTIONS_BYTES_MAX`].
pub const NAMED_TOPICS_MAX: usize = 10_000;

/// Partitions that a member may claim beyond those that it was given. A longer list is not read.
pub const FOREIGN_PARTITIONS_MAX: usize = 1_000;

/// Bytes of all that a classic member of a consumer group says, and what its lists may take when they are read.
pub const CLASSIC_TERMS_BYTES_MAX: usize = 256 << 10;
/// See [`CLASSIC_TERMS_BYTES_MAX`].
pub const CLASSIC_LISTS_BYTES_MAX: usize = 512 << 10;

/// A group of more classic members stays a consumer group: its record would not share a batch with its tombstones.
pub const DOWNGRADED_MEMBERS_MAX: usize = 500;

/// Memory of a group's changes and answers that wait for the log, from which members are told to come back.
pub const BACKLOG_BYTES_MAX: usize = 4 << 20;

/// What the log has refused is offered again after this long.
pub const WRITE_AGAIN_MS: i64 = 500;

/// A member that waits for targets or for others is told to ask again after this long.
pub const HEARTBEAT_SOON_MS: i32 = 500;

/// Work of a plan that is done within a heartbeat, as a pace counts it: some hundred partitions.
pub const PLAN_AT_ONCE_WORK: Knob = Knob::new("PLAN_AT_ONCE_WORK", 256 << 10, 1..4_000);

/// Names in all different subscriptions of a group. With more it gets no new targets.
pub const PLANNED_NAMES_MAX: usize = 500_000;

/// Looks for a member with fewer partitions, after which `uniform` leaves it as even as it has become.
pub const EVENING_LOOKS_MAX: usize = 20_000_000;

/// Targets that come into force in one go.
pub const TARGETS_A_STEP: Knob = Knob::new("TARGETS_A_STEP", 128, 1..3);

/// A timer of a consumer group counts as so many of [`MEMBERS_A_STEP`].
pub const TIMER_AS_MEMBERS: usize = 10;
/// So many names and partitions of a member that goes count as one more.
pub const NAMES_AS_A_MEMBER: usize = 8;

/// For so long a classic group that could not become a consumer group is not looked at again, while it has members.
pub const UPGRADE_AGAIN_MS: i64 = 3_000;

/// Different expressions in one group.
pub const EXPRESSIONS_PER_GROUP_MAX: usize = 100;

/// Bytes of an expression,
pub const EXPRESSION_BYTES_MAX: usize = 8 << 10;
/// its depth,
pub const EXPRESSION_DEPTH_MAX: u32 = 50;
/// Its groups that capture, which only named ones do: matching takes memory for each of them in each state, a gigabyte for 4,000.
pub const NAMED_GROUPS_MAX: usize = 8;
/// and its bytes when it is compiled.
pub const COMPILED_BYTES_MAX: usize = 512 << 10;

/// Bytes of the names that one expression matches, with four more for each. They are one record.
pub const MATCHED_BYTES_MAX: usize = 1_000_000;

/// How long one expression is held against the topics before it is given up.
pub const MATCH_MS_MAX: u64 = 2_000;
/// A first try takes so long, and does not wait for those that have needed more.
pub const MATCH_FIRST_MS: u64 = 20;
/// The pattern of a list has so long.
pub const FILTER_MS_MAX: u64 = 200;

/// And how long it is left alone afterwards. Kafka's constant.
pub const MATCH_AGAIN_MS: i64 = 10_000;

/// Calls that wait for a thread of expressions: one of each shard, and those whose clients have left.
pub const EXPRESSION_CALLS_MAX: usize = 1_024;
