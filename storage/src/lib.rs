//! Storage: one log per partition, one commit log per shard.
//!
//! A [`Store`] is one shard's: it lives on that shard's reactor and shares nothing. Appends of all its [`Log`]s are
//! staged in memory and made durable together by the commit log, one write and one sync for everything that waits;
//! so an acknowledgement costs the same however many partitions are written. Behind it, writeback brings the bytes
//! into each partition's segments, checkpoints say how far that is, and ring files are used again. Recovery believes
//! the newest checkpoint, the ring and what was salvaged, nothing else.
//!
//! The way of a batch: `append` → `commit_log` (write, sync) → `log_state/tail` (readers) → `writeback` → segment files →
//! `read/reader` (ranges of them). The order of writes that makes a crash harmless is told where it is kept:
//! `commit_log`, `writeback`, `writeback/drain`, `checkpointer`, `recovery`, `truncate`, `compaction`, `deletion`.
#![forbid(unsafe_code)]

mod append;
mod checkpoint;
mod checkpointer;
mod commit_log;
mod commit_rate;
mod compaction;
mod corrupt;
mod crc;
mod damage;
mod data_dir;
mod deletion;
mod disk_claims;
mod error;
pub mod fair_line;
pub mod fair_turns;
mod folder_check;
mod freeing;
mod hand_over;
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
mod retention;
mod segments;
mod shard_state;
mod shares;
mod still;
mod store;
mod sweep;
mod truncate;
pub mod types;
mod verify;
mod writeback;

#[cfg(test)]
mod seeded;

pub use append::{Append, Source, Staged, Ticket};
pub use commit_log::CommitStats;
pub use commit_log::admission::Promise;
pub use commit_rate::CommitMarks;
pub use crc::crc_with;
pub use damage::first_readable;
pub use data_dir::age_clock::{AgeClock, Clocks};
pub use data_dir::{DataDir, FORMAT_VERSION, has_older_format, refuse_volatile};
pub use deletion::Retired;
pub use disk_claims::DiskClaims;
pub use error::{ReadError, StageError, StorageError, is_lost};
pub use folder_check::check_folders;
pub use hand_over::{begin_move, place_anew};
pub use log_state::leader_epochs::EpochEnd;
pub use log_state::transactions::{EndedTransaction, OpenTransaction};
pub use log_state::watch::Watch;
pub use options::{
    Catalog, CleanerConfig, Compaction, Direct, Known, LogConfig, LogSpec, Purpose, Replicas, Retention,
    StoreOptions, SyncChoice,
};
pub use read::parts::{Read, ReadPart, ReadPlace};
pub use read::time_search::TimestampedRecord;
pub use recovery::{RecoveryReport, append_bytes_max};
pub use retention::{Dropped, Limit};
pub use shard_state::SyncProbe;
pub use shard_state::handle::Log;
pub use shard_state::metrics::StoreStats;
pub use shares::Weight;
pub use shares::{Origin, Shares};
pub use still::{RingPart, Still};
pub use store::Store;
pub use verify::Verified;
