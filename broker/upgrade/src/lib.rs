//! Converts the data of a stopped node from format 2, that of build b8b00ef0, to format 7, that of 0.1.0.
//!
//! The broker knows nothing about format 2, and this crate never starts a store. It has its own copies of the layouts
//! that it converts, because both formats are frozen.
//!
//! | module | converts |
//! |---|---|
//! | `node_files` | the files `format` and `owner` |
//! | `metadata` | the metadata log and its snapshot, with the Raft entries in them |
//! | `checkpoint` | the latest checkpoint of each shard |
//! | `mqtt`, `segments` | the logs of `__mqtt_sessions` and `__mqtt_retained` |
//!
//! Everything else has the same bytes in both formats, or is a cache that the broker rebuilds. Every record keeps its
//! offset and every Raft entry its index, so the nodes of a cluster are converted independently.
//!
//! For crash safety, an upgrade proceeds in this order:
//!
//! 1. Convert everything without writing, so that a refusal changes nothing.
//! 2. Write and sync each new file beside the one that it replaces (`staging`). The old build can still run.
//! 3. Replace the version in the first directory's `format` file with a mark. No build opens the node from here on, and
//!    a repeated upgrade continues with the next step.
//! 4. Rename the new files into place, and sync their directories.
//! 5. Replace the mark with the new version.
//!
//! See `design/formats.md` for the design and its reasons.
#![forbid(unsafe_code)]

mod archive;
mod checkpoint;
mod commit_log;
mod dirs;
mod error;
mod metadata;
mod mqtt;
mod node_files;
mod segments;
mod staging;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

pub use dirs::NodeDirs;
use error::Result;
pub use error::UpgradeError;
use node_files::{Progress, read_progress};
use staging::Staging;

/// What an upgrade has found.
#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The data needs no conversion, and nothing was changed.
    Current,
    /// The data was converted or, after [`check`], can be.
    Converted {
        /// The definitions that could not be kept as they were, each in a sentence.
        warnings: BTreeSet<String>,
    },
}

/// Returns what [`upgrade`] would, without changing anything.
pub fn check(dirs: &NodeDirs) -> Result<Outcome> {
    let _locks = node_files::lock(dirs, false)?;
    Ok(match read_progress(dirs)? {
        Progress::Current => Outcome::Current,
        Progress::NotStarted => Outcome::Converted { warnings: convert(dirs, &Staging::dry_run())? },
        Progress::Marked => Outcome::Converted { warnings: BTreeSet::new() },
    })
}

/// Converts the data of a node, or finishes an interrupted conversion. `before_change` is called before each change to
/// the file system, which lets a test stop there.
///
/// # Errors
/// Only an I/O error can follow a change. The upgrade can then be repeated.
pub fn upgrade(dirs: &NodeDirs, before_change: &dyn Fn()) -> Result<Outcome> {
    if check(dirs)? == Outcome::Current {
        return Ok(Outcome::Current);
    }
    let _locks = node_files::lock(dirs, true)?;
    let staging = Staging::new(before_change);
    let mut warnings = BTreeSet::new();
    match read_progress(dirs)? {
        Progress::Current => return Ok(Outcome::Current),
        Progress::Marked => {}
        Progress::NotStarted => {
            // The old build may have run since an earlier attempt.
            staging.discard(dirs)?;
            warnings = convert(dirs, &staging).inspect_err(|_| _ = staging.discard(dirs))?;
            node_files::set_mark(dirs, &staging)?;
        }
    }
    staging.install(dirs)?;
    node_files::clear_mark(dirs, &staging)?;
    Ok(Outcome::Converted { warnings })
}

/// Stages every file but the first directory's `format`, and returns the warnings.
fn convert(dirs: &NodeDirs, staging: &Staging<'_>) -> Result<BTreeSet<String>> {
    node_files::convert(dirs, staging)?;
    let summary = metadata::convert(&dirs.data[0].join("metadata"), staging)?;
    for dir in &dirs.data {
        for shard in 0..node_files::shard_count(dir)? {
            let name = format!("shard-{shard}");
            let ring_dir = dirs.commit_logs.as_ref().unwrap_or(dir).join(&name);
            let mut checkpoint = checkpoint::load(&dir.join(name))?;
            commit_log::check_clean_stop(&ring_dir, &checkpoint, staging)?;
            for (format, log) in checkpoint.mqtt_logs.values_mut() {
                let converter = mqtt::Converter::new(*format, summary.session_partitions);
                segments::convert(&dir.join("topics"), log, converter, staging)?;
            }
            checkpoint.stage(staging)?;
        }
    }
    Ok(summary.warnings)
}
