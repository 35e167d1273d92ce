//! Checks that recovery is bounded by the size of the commit log, both in virtual time and in bytes read.

use std::time::Duration;

use super::Verdict;

/// Measurements of one broker startup.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StartupStats {
    pub(crate) duration: Duration,
    pub(crate) read_bytes: u64,
    /// Maximum total size of the commit logs, for the shard count of this or the previous incarnation,
    /// whichever is larger.
    pub(crate) commit_log_bytes: u64,
    /// Total size of the handover files that recent moves have left, times the shard count. Each shard reads them all.
    pub(crate) handover_bytes: u64,
    /// The factor by which the disk was slowed down.
    pub(crate) disk_slowdown: u32,
}

/// Time allowed for a startup with nothing to replay and 80 idle partitions.
const TIME_BASE: Duration = Duration::from_secs(2);
const TIME_PER_MIB: Duration = Duration::from_secs(2);
/// Bytes allowed for reading checkpoints, the metadata log and segment tails.
const BYTES_BASE: u64 = 16 << 20;

pub(crate) fn check_bounded(stats: StartupStats) -> Verdict {
    let mib = (stats.commit_log_bytes >> 20) as u32 + 1;
    let time_max = (TIME_BASE + TIME_PER_MIB * mib) * stats.disk_slowdown;
    // Each commit log is read twice: once to find its last commit, and once to replay it. Handover files are
    // read to make them durable, to check the directory, to recover, and to claim their logs.
    let bytes_max = BYTES_BASE + 4 * stats.commit_log_bytes + 4 * stats.handover_bytes;
    if stats.duration > time_max || stats.read_bytes > bytes_max {
        return Err(format!("{stats:?} exceeds the limit of {time_max:?} or {bytes_max} bytes"));
    }
    Ok(())
}
