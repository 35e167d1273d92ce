//! Storage: one log per partition, one commit log per shard.
//!
//! A [`Store`] is one shard's: it lives on that shard's reactor and shares nothing. Appends of all its [`Log`]s are
//! staged in memory and made durable together by the commit log, one write and one sync for everything that waits;
//! so an acknowledgement costs the same however many partitions are written. Behind it, writeback brings the bytes
//! into each partition's segments, checkpoints say how far that is, and ring files are used again. Recovery believes
//! the newest checkpoint, the ring and what was salvaged, nothing else.
//!
//! The way of a batch: `append` → `commit_log` (write, sync) → `tail` (readers) → `writeback` → segment files →
//! `reader` (ranges of them). The order of writes that makes a crash harmless is told where it is kept:
//! `commit_log`, `writeback`, `checkpointer`, `drain`, `recovery`, `truncate`, `deletion`.
#![forbid(unsafe_code)]

mod age_clock;
mod append;
mod beside;
mod checkpoint;
mod checkpoint_old;
mod checkpointer;
mod cold_indexes;
mod cold_segments;
mod commit_log;
mod commit_rate;
mod copies;
mod corrupt;
mod crc;
mod damage;
mod data_dir;
mod deletion;
mod disk_claims;
mod drain;
mod ended_segments;
mod ended_watches;
mod error;
pub mod fair_line;
pub mod fair_turns;
mod first_read;
mod folder_check;
mod gone;
mod hand_over;
mod handle;
mod index_budget;
mod index_file;
mod leader_epochs;
pub mod limits;
mod log;
mod log_record;
mod log_start;
mod lost_segments;
mod maintenance;
mod metrics;
mod new_segments;
mod notifier;
mod offset_index;
mod open_indexes;
mod options;
mod owner;
pub mod producer_state;
mod reached;
mod reader;
mod recorded;
mod recovery;
mod retention;
mod salvage;
mod segment;
mod segment_reader;
mod shard_state;
mod shared_sync;
mod shares;
mod slot_files;
mod space;
mod store;
mod stored_bytes;
mod sweep;
mod tail;
mod time_index;
mod time_search;
mod truncate;
mod turns;
pub mod types;
mod watch;
mod write_gather;
mod writeback;

#[cfg(test)]
mod seeded;

pub use age_clock::{AgeClock, Clocks};
pub use append::{Append, Source, Staged, Ticket};
pub use commit_log::CommitStats;
pub use commit_log::admission::Promise;
pub use commit_rate::CommitMarks;
pub use crc::crc_with;
pub use damage::first_readable;
pub use data_dir::{DataDir, refuse_volatile};
pub use deletion::Retired;
pub use disk_claims::DiskClaims;
pub use error::{ReadError, StageError, StorageError};
pub use folder_check::check_folders;
pub use hand_over::{begin_move, place_anew};
pub use handle::Log;
pub use leader_epochs::EpochEnd;
pub use metrics::StoreStats;
pub use options::{
    Catalog, Direct, Known, LogConfig, LogSpec, Purpose, Replicas, Retention, StoreOptions, SyncChoice,
};
pub use reader::{Read, ReadPart, ReadPlace};
pub use recovery::{RecoveryReport, append_bytes_max};
pub use retention::{Dropped, Limit};
pub use shard_state::SyncProbe;
pub use shares::Weight;
pub use shares::{Origin, Shares};
pub use store::Store;
pub use time_search::TimestampedRecord;
pub use watch::Watch;
