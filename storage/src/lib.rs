//! The storage engine: one log per partition and one commit log per shard.
//!
//! A [`Store`] belongs to one shard. It runs on that shard's reactor and shares no log with other shards.
//! Appends to all of its [`Log`]s are staged in memory, and the commit log (a write-ahead log) makes them
//! durable with one write and one sync. The cost of an acknowledgement therefore does not depend on the
//! number of partitions written. In the background, writeback copies the batches into each partition's
//! segment files, checkpoints record its progress, and the space in the commit log is reused. Recovery trusts
//! only the latest checkpoint, the commit log and salvage files.
//!
//! A batch passes through `append`, `commit_log` (write and sync), `log_state::tail` (reads from memory),
//! `writeback` (segment files) and `read::reader` (reads from files).
//!
//! The write order that makes a crash safe is documented in the modules that enforce it: `commit_log`,
//! `writeback`, `writeback::drain`, `checkpointer`, `recovery`, `truncate`, `compaction`, `deletion` and
//! `handover`.
//!
//! # Terms
//!
//! Segment, offset, high watermark and leader epoch mean what they do in Kafka. The following terms are
//! specific to this crate.
//!
//! ## The commit log
//!
//! * **Log**: the local replica of one partition. The commit log is always called by its full name.
//! * **Commit log**: the write-ahead log that all logs of a shard share.
//! * **Ring**, **ring file**: the commit log's layout on disk, a set of preallocated files (`ring-<n>.log`)
//!   that are reused. A file is **reclaimed**, or freed for reuse, once a checkpoint covers its commits.
//! * **Entry**: one change to one log, in the commit log. It is either an append, or an **internal entry**: a
//!   truncation, a new log start offset, an epoch start marker or a carried block.
//! * **Commit**: a group of entries that is made durable with one write and one sync. Its number is its
//!   **sequence**. This is unrelated to Kafka's *committed* records (those below the high watermark) and to
//!   producer sequence numbers. An **LSN** is a sequence plus the index of an entry in that commit.
//! * **Staged**: accepted, with its order fixed, but not necessarily durable.
//! * **Sealed**: a commit is sealed when its header and checksums are filled in. It takes no more entries,
//!   and is ready to be written.
//! * **Flushed**: durable in the commit log. **Synced**, said of a log's data, means durable in a segment
//!   file.
//! * **Advertise**: each commit header records the latest commit and the latest checkpoint that were durable
//!   when it was sealed. It *advertises* them, so that recovery notices if they are lost.
//! * **Chain**: the consecutive commits that recovery replays. Each header holds the CRC of the previous one.
//! * **Incarnation**: a number in each commit header that increases with every start. It keeps a commit that
//!   one recovery discarded from being accepted by a later one.
//! * **Torn tail**: incomplete commits that a crash left at the end of the commit log. They were never
//!   acknowledged.
//! * **Poisoned**: the state of a commit log after a failed write or sync. It accepts nothing until restart.
//! * **Bypass**: large batches are written to their segments before their commits, which are held back as a
//!   **group**. The commits are then **abridged**: they hold **references** instead of those batches.
//! * **Admission**: the wait for memory and commit log space before an append is staged. Appends of clients
//!   that send little are **light**, and go before **heavy** ones (see [`Weight`]).
//!
//! ## Segments
//!
//! * **Tail**, or **tail cache**: a log's newest bytes, kept in memory for readers and for writeback.
//! * **Writeback**: the background copying of flushed data from the tail to segment files.
//! * **Write out**: to send a file's dirty pages from the page cache to the device, and wait for them. Unlike a
//!   sync, this does not make them durable.
//! * **Dirty**: dirty bytes are waiting for writeback, and the **dirty budget** limits them per shard. The
//!   **dirty list** holds the logs that the next checkpoint must visit.
//! * **Block**: 4 KiB, the unit of direct I/O. Writeback normally writes only whole blocks.
//! * **Carried block**: a log's partial last block, staged again as a new entry so that the ring file with
//!   its original entries can be reclaimed.
//! * **Drain**: to write back or carry a log's data, so that it no longer needs the commits to be reclaimed.
//! * **Finalized**: a rolled segment is finalized once its file is synced, with its final length and its
//!   index files.
//! * **Generation**: distinguishes segments with the same base offset, after a truncation or compaction.
//! * **Salvage**: when a log's segment files fail, the log goes offline, and the data that only the commit
//!   log holds is saved to a **salvage file**. The commit log can then be reclaimed for the other logs.
//!
//! ## Checkpoints and disk space
//!
//! * **Checkpoint**: a durable snapshot of a shard's state, from which recovery replays the commit log. A
//!   **full** checkpoint covers all logs, and a **delta** covers those that changed.
//! * **Checkpoint record** (`LogRecord`): the state of one log in a checkpoint, such as its segments, offsets
//!   and producers. It is not a Kafka record.
//! * **Slot**: one of a shard's two checkpoint files. Full checkpoints alternate between them, and deltas are
//!   appended to the slot with the latest full checkpoint.
//! * **Reserve file**: a preallocated spare file. On a full disk, it takes a checkpoint that does not fit its
//!   slot, and is then renamed to the slot.
//! * **Disk space reserve**: the free space that producers may not use ([`StoreOptions::free_bytes_min`]).
//! * **Claim**: space or inodes that pending work will need, and that therefore no longer count as free (see
//!   [`DiskClaims`]).
//! * **Maintenance lock**: the per-shard lock that serializes writeback, checkpoints and deletion.
//! * **Handover file**: holds the logs that one shard has **released**, until the checkpoints of that shard and
//!   of the ones that **adopt** them reflect the move.
//! * **Catalog**: the logs that exist according to the metadata log ([`Catalog`]).
#![forbid(unsafe_code)]

mod append;
mod bandwidth_policy;
mod cache_files;
mod checkpoint;
mod checkpointer;
mod commit_log;
mod commit_rate;
mod compaction;
mod corrupt;
mod crc;
mod data_dir;
mod deletion;
mod dir_check;
mod dir_listing;
mod disk_claims;
mod disks;
mod error;
mod flagged;
mod format;
mod forwarding_space;
mod freeze;
mod handover;
mod handover_file;
mod hold;
mod incremental_free;
pub mod limits;
mod log;
mod log_start;
mod log_state;
mod lost_segments;
mod maintenance;
mod memory_logs;
mod options;
mod page_cache_policy;
pub mod producer_state;
mod read;
mod recovery;
mod resharding;
mod retention;
mod scrub;
mod segments;
mod shard_state;
mod skip_corrupt;
mod store;
mod sweep;
mod tiered;
mod truncate;
pub mod types;
mod verify;
mod writeback;

pub use append::{Append, AppendSource, DurabilityTicket, StagedAppend};
pub use cache_files::is_cache_file_name;
pub use commit_log::CommitStats;
pub use commit_log::admission::AppendReservation;
pub use commit_rate::CommitActivity;
pub use crc::crc_with_header;
pub use data_dir::age_clock::{AgeClock, ClockBounds};
pub use data_dir::{DataDir, check_compatible, check_format_version, check_not_volatile};
pub use deletion::DetachedLog;
pub use dir_check::{check_dirs, check_shards};
pub use dir_listing::SharedDirListing;
pub use disk_claims::DiskClaims;
pub use disks::{Disk, DiskStatus, Disks, RebalanceReport, inspect_disks, prepare_replacement, rebalance};
pub use error::{ReadError, StageError, StorageError, is_data_loss};
pub use format::{FORMAT_VERSION, UPGRADE_MARK, explain_incompatible_format};
pub use freeze::{FrozenStore, RingFileExtent};
pub use handover::startup::LogExchange;
pub use handover::{HandoverError, ReleaseGuard, ReleasedLog};
pub use log_state::cleaner_state::{CleaningStatus, NeededOffsets};
pub use log_state::leader_epochs::EpochEnd;
pub use log_state::live_records::{LiveRecords, LiveWord};
pub use log_state::transactions::{CompletedTransaction, OpenTransaction};
pub use log_state::watch::Watch;
pub use options::{
    Catalog, CleanerConfig, Compaction, DirectIo, LiveLogs, LogConfig, LogSpec, Purpose, Replicas, Retention,
    ScrubberConfig, SegmentWrites, ShardPresence, StoreOptions, SyncMode,
};
pub use read::origin::{ReadOrigin, ReadSource};
pub use read::parts::{LogRead, ReadPart, ReadPosition};
pub use read::time_search::TimestampedRecord;
pub use recovery::{RecoveryReport, append_bytes_max, new_shard_bytes};
pub use resharding::{begin_reshard, reshard};
pub use retention::{RetentionLimit, RetentionOutcome};
pub use shard_state::SyncProbe;
pub use shard_state::handle::{ExpectedLag, Log};
pub use shard_state::metrics::StoreStats;
pub use shard_state::removals::Removal;
pub use skip_corrupt::first_readable;
pub use store::{Store, WriteStatus};
pub use types::Weight;
pub use verify::{VerifyCursor, VerifyOutcome};

/// The seeds that property tests iterate over. Their assertions include the seed, to reproduce a failure.
#[cfg(test)]
const SEEDS: std::ops::Range<u64> = 0..200;
