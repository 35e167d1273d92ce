//! The limits and intervals of backups.

use std::time::Duration;

/// The size at which an object of records is complete, and the most that a restore reads at once.
pub(crate) const OBJECT_BYTES: usize = 8 << 20;
/// The size of one read of a log. A smaller last object is uploaded again with the records that follow it.
pub(crate) const READ_BYTES: usize = 1 << 20;
/// The number of partitions that a shard copies at the same time, each with one object in memory.
pub(crate) const PARTITIONS_IN_FLIGHT: usize = 4;
/// The number of concurrent bucket calls that carry no records.
pub(crate) const CALLS_IN_FLIGHT: usize = 8;
/// The number of definitions or partitions in one page of a backup, or in one call to a shard.
pub(crate) const PAGE_ITEMS: usize = 1_000;
/// The maximum number of backups in a bucket, of all clusters together.
pub(crate) const BACKUPS_MAX: usize = 100_000;
/// The maximum size of exported definitions.
pub(crate) const EXPORT_BYTES_MAX: usize = 32 << 20;
/// The number of losses or paused forwards that `apply` names.
pub(crate) const EXAMPLES_MAX: usize = 10;
/// The controller's work units for one change of `apply`, which copies parts of the image several times.
pub(crate) const CHANGE_WORK: u64 = 100;
/// The maximum size of the arguments of an operation, which are stored in the metadata.
pub(crate) const ARGUMENTS_BYTES_MAX: usize = 16 << 10;
/// The maximum length of a stored error message.
pub(crate) const ERROR_CHARS_MAX: usize = 1_000;
/// The maximum number of notes that a restore keeps for its user. The broker's log has all.
pub(crate) const NOTES_MAX: usize = 10;
/// The number of finished operations that the metadata keeps.
pub(crate) const FINISHED_MAX: usize = 8;

/// The longest time for which one attempt at a cut defers commits, apart from [`CUT_TIME_PER_PARTITION`].
pub(crate) const CUT_TIMEOUT: Duration = Duration::from_secs(2);
/// The time that each partition adds to [`CUT_TIMEOUT`].
pub(crate) const CUT_TIME_PER_PARTITION: Duration = Duration::from_micros(10);
/// The number of attempts at a cut after which a backup fails.
pub(crate) const CUT_ATTEMPTS: u32 = 8;
/// The pause before another attempt at a cut or a restore.
pub(crate) const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The longest pause before a failed scheduled backup is repeated.
pub(crate) const FAILED_BACKUP_DELAY_MS: i64 = 300_000;
/// The interval at which the driver asks the shards for their progress, and at which jobs check their lease.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The interval at which progress is written to the metadata, and at which the schedule is checked.
pub(crate) const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// How long the driver waits for a shard to respond.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a job continues without a call from the driver.
pub(crate) const JOB_LEASE: Duration = Duration::from_mins(1);
