//! Partition leader election.
//!
//! Planned and unplanned leader changes take the same steps: the leader epoch is bumped, ISR members report
//! the state of their logs, and the controller picks the new leader.

use reactor::injected_bugs::{InjectedBug, is_injected};
use storage::types::{LogId, Offset};

use super::in_sync::Isr;
use super::leader::DurableState;

/// The log state that an ISR member reports after it has applied an epoch bump.
///
/// A replica with a corrupt log does not report, because its log would merely look short.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ElectionReport {
    /// The version of the metadata image that the replica has applied.
    pub image_version: u64,
    /// The replica's durable state, after syncing everything it accepted from the old leader.
    pub durable: DurableState,
    /// The replica's log start offset.
    pub start: Offset,
}

/// The outcome of an election.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ElectionResult {
    /// The new leader. It is identified by log id because its node may lose the disk before it starts
    /// leading.
    pub log: LogId,
    /// The log start offset that the new leader must adopt so that deleted records do not reappear.
    pub start: Offset,
}

/// An election in progress. It is not persisted; a new controller collects the reports again.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Election {
    isr: Isr,
    epoch_bump_version: u64,
    /// One entry per ISR member, in the order of [`Isr::members`].
    reports: Vec<Option<ElectionReport>>,
}

impl Election {
    /// Starts an election among `isr`. `epoch_bump_version` is the image version that ended the previous
    /// leadership.
    pub fn new(isr: Isr, epoch_bump_version: u64) -> Self {
        Self { reports: vec![None; isr.members().len()], isr, epoch_bump_version }
    }

    /// Records the report of replica `log` and returns whether it counts.
    ///
    /// A report counts only if it comes from an ISR member that has applied the epoch bump, and thus no
    /// longer accepts data from the old leader.
    pub fn report(&mut self, log: LogId, report: ElectionReport) -> bool {
        let index = self.isr.members().iter().position(|member| *member == log);
        let index = index.filter(|_| {
            report.image_version >= self.epoch_bump_version
                || is_injected(InjectedBug::ResponseBeforeEpochBump)
        });
        index.map(|index| self.reports[index] = Some(report)).is_some()
    }

    /// Returns the most complete replica among those that have reported, or `None` if too few have. The
    /// lowest `rank` breaks ties.
    pub fn winner<R: Ord>(&self, rank: impl Fn(LogId) -> R) -> Option<ElectionResult> {
        let reports = || {
            self.isr.members().iter().zip(&self.reports).filter_map(|(log, report)| Some((*log, (*report)?)))
        };
        if reports().count() < self.isr.election_quorum() {
            return None;
        }
        let (log, best) =
            reports().max_by_key(|(log, report)| (report.durable, std::cmp::Reverse(rank(*log))))?;
        // A start offset beyond the committed records was never acknowledged to a client, so it can be
        // capped.
        let start = reports().map(|(_, report)| report.start).max()?.min(best.durable.end);
        Some(ElectionResult { log, start })
    }
}
