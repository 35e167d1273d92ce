//! Named bounds of transactions.

use std::time::Duration;

/// Bytes of a transactional id; a longer one is an invalid request. Kafka's own bound is that of its strings.
pub const ID_BYTES_MAX: usize = 4_096;
/// Memory of an id without its text.
pub const ID_BYTES: usize = 352;
/// That of a topic in a transaction, without its name.
pub const TOPIC_BYTES: usize = 192;
/// That of a partition.
pub const PARTITION_BYTES: usize = 24;
/// Memory of one transaction, which is written whole at each change: 20,000 partitions, or 1,000 topics. More is `POLICY_VIOLATION`.
pub const TRANSACTION_BYTES_MAX: usize = 512 << 10;
/// Ids that are looked at in one go.
pub const IDS_STEP: usize = 200;
/// Who comes back while markers are written waits so long, and is then told `CONCURRENT_TRANSACTIONS`.
pub const PARKED_MAX: Duration = Duration::from_millis(500);
/// So many of a shard at a time; more are told at once. They may hold places among the calls of other nodes.
pub const PARKED_ASKS_MAX: usize = 1_024;
/// What a shard asks coordinators on other nodes at a time. Clients take turns here, for among calls they do not.
pub const ADMISSIONS_MAX: usize = 512;
/// A batch waits so long for its coordinator, and the requests behind it with it. Then its client sends it again.
pub const ADMITTED_WITHIN: Duration = Duration::from_secs(1);
/// Transactions of a shard whose markers are on their way at a time; and half as many again whose markers were late.
pub const ENDING_MAX: usize = 1_024;
/// The same of those with more than [`WIDE_FROM`] partitions, which wait for each other: a marker takes 2 KB of its leader's memory.
pub const WIDE_ENDING_MAX: usize = 64;
/// See [`WIDE_ENDING_MAX`].
pub const WIDE_FROM: usize = 16;
/// An id that takes more memory than this is not served while snapshots fall behind the log.
pub const LARGE_FROM_BYTES: usize = 2 << 10;
/// Markers of one transaction that a leader waits for at a time.
pub const MARKERS_AT_ONCE: usize = 128;
/// It waits so long: the coordinator sends none of that transaction again meanwhile, to whomever.
pub const MARKED_WITHIN: Duration = Duration::from_secs(5);
/// When that was in vain, for those that follow in the call.
pub const MARKED_BEHIND_LATE_WITHIN: Duration = Duration::from_millis(100);
/// The first and the longest pause before markers are sent again.
pub const MARKED_AGAIN_AFTER: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(1));
/// Who waits for a marker looks so often whether another leads by now.
pub const LEADER_LOOKED_AT_EVERY: Duration = Duration::from_millis(200);
/// Markers that have not got through for so long are told of.
pub const ENDING_LOGGED_AFTER: Duration = Duration::from_secs(30);
/// Idle ids are looked for so often.
pub const SWEEP_EVERY_MS: i64 = 60_000;
/// No id is forgotten for want of memory that was used within so long.
pub const KEPT_MS_MIN: i64 = 3_600_000;
/// A time-out that the log has refused is tried again after so long.
pub const TIMEOUT_AGAIN_MS: i64 = 500;
/// States and producer ids that `ListTransactions` may name if it has a pattern: it waits with them.
pub const FILTERS_BESIDE_A_PATTERN_MAX: usize = 500;
