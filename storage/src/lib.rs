//! The storage engine: one log per partition and one commit log per shard.
//!
//! A [`Store`] belongs to one shard. It runs on that shard's reactor and shares no log with other shards.
//! Appends to all of its [`Log`]s are staged in memory, and the commit log (a write-ahead log in a ring of
//! preallocated files) makes them durable with one write and one sync. The cost of an acknowledgement
//! therefore does not depend on the number of partitions written. In the background, writeback copies the
//! batches into each partition's segment files, checkpoints record its progress, and ring files are reused.
//! Recovery trusts only the latest checkpoint, the commit log and salvage files.
//!
//! A batch passes through `append`, `commit_log` (write and sync), `log_state::tail` (reads from memory),
//! `writeback` (segment files) and `read::reader` (reads from files).
//!
//! The write order that makes a crash safe is documented in the modules that enforce it: `commit_log`,
//! `writeback`, `writeback::drain`, `checkpointer`, `recovery`, `truncate`, `compaction` and `deletion`.
#![forbid(unsafe_code)]

mod append;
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
mod disk_claims;
mod error;
mod freeze;
mod incremental_free;
pub mod limits;
mod log;
mod log_start;
mod log_state;
mod lost_segments;
mod maintenance;
mod options;
pub mod producer_state;
mod read;
mod recovery;
mod resharding;
mod retention;
mod segments;
mod shard_state;
mod skip_corrupt;
mod store;
mod sweep;
mod truncate;
pub mod types;
mod verify;
mod writeback;

pub use append::{Append, AppendSource, DurabilityTicket, StagedAppend};
pub use commit_log::CommitStats;
pub use commit_log::admission::AppendReservation;
pub use commit_rate::CommitActivity;
pub use crc::crc_with_header;
pub use data_dir::age_clock::{AgeClock, ClockBounds};
pub use data_dir::{DataDir, FORMAT_VERSION, check_not_volatile, has_older_format};
pub use deletion::DetachedLog;
pub use dir_check::check_dirs;
pub use disk_claims::DiskClaims;
pub use error::{ReadError, StageError, StorageError, is_data_loss};
pub use freeze::{FrozenStore, RingFileExtent};
pub use log_state::leader_epochs::EpochEnd;
pub use log_state::transactions::{CompletedTransaction, OpenTransaction};
pub use log_state::watch::Watch;
pub use options::{
    Catalog, CleanerConfig, Compaction, DirectIo, LogConfig, LogSpec, Purpose, Replicas, Retention,
    ShardPresence, StoreOptions, SyncMode,
};
pub use read::parts::{LogRead, ReadPart, ReadPosition};
pub use read::time_search::TimestampedRecord;
pub use recovery::{RecoveryReport, append_bytes_max};
pub use resharding::{begin_reshard, reshard};
pub use retention::{RetentionLimit, RetentionOutcome};
pub use shard_state::SyncProbe;
pub use shard_state::handle::Log;
pub use shard_state::metrics::StoreStats;
pub use skip_corrupt::first_readable;
pub use store::Store;
pub use types::Weight;
pub use verify::VerifyOutcome;

/// The seeds that property tests iterate over. Their assertions include the seed, to reproduce a failure.
#[cfg(test)]
const SEEDS: std::ops::Range<u64> = 0..200;
