//! Partition leader election.
//!
//! Planned and unplanned leader changes take the same steps: the leader epoch is bumped, ISR members report
//! the state of their logs, and the controller picks the new leader.
//!
//! A replica can lose records while its process is down without being able to tell, for example because its
//! disk was restored from a snapshot. After a restart it is therefore *unconfirmed* until it has caught up
//! with a leader or become one. An election that has too few confirmed replicas needs one report more, so
//! that it is safe whichever one of them has lost records.
//!
//! The controller limits the wait for that report. It then holds a *timed* election among half of the ISR,
//! which is safe if the disks of that half are intact.

use reactor::injected_bugs::{InjectedBug, is_injected};
use storage::types::{LeaderEpoch, LogId, Offset};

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
    /// Whether the replica is known to have everything that it ever acknowledged.
    pub is_confirmed: bool,
    /// Whether the replica is able to lead. One that is not, for example because it is shutting down, can
    /// still show that the winner has all of its records.
    pub is_candidate: bool,
}

/// The outcome of an election.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ElectionResult {
    /// The new leader. It is identified by log id because its node may lose the disk before it starts
    /// leading.
    pub log: LogId,
    /// The log start offset that the new leader must adopt so that deleted records do not reappear.
    pub start: Offset,
    /// Whether the election could be decided only because its [wait had ended](Election::end_wait).
    pub is_timed: bool,
}

/// An election in progress. It is not persisted; a new controller collects the reports again.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Election {
    isr: Isr,
    epoch_bump_version: u64,
    /// One entry per ISR member, in the order of [`Isr::members`].
    reports: Vec<Option<ElectionReport>>,
    /// The number of members that are known to have lost records, and will never report.
    lost_members: usize,
    has_wait_ended: bool,
}

impl Election {
    /// Starts an election among `isr`. `epoch_bump_version` is the image version that ended the previous
    /// leadership.
    pub fn new(isr: Isr, epoch_bump_version: u64) -> Self {
        Self {
            reports: vec![None; isr.members().len()],
            isr,
            epoch_bump_version,
            lost_members: 0,
            has_wait_ended: false,
        }
    }

    /// Stops waiting for one more member, whose records are known to be lost. Call this once for each.
    pub fn add_lost_member(&mut self) {
        self.lost_members += 1;
    }

    /// Stops waiting for the additional report that unconfirmed replicas need. Half of the ISR is still required.
    pub fn end_wait(&mut self) {
        self.has_wait_ended = true;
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
        let (candidates, quorum) =
            (|| reports().filter(|(_, report)| report.is_candidate), self.isr.election_quorum());
        if candidates().count() < quorum {
            return None;
        }
        let (log, best) =
            candidates().max_by_key(|(log, report)| (report.durable, std::cmp::Reverse(rank(*log))))?;
        let covered = || reports().map(|(_, report)| report).filter(|report| report.durable <= best.durable);
        let able_to_report = self.isr.members().len().saturating_sub(self.lost_members);
        let is_safe = covered().filter(|report| report.is_confirmed).count() >= quorum
            || covered().count() >= able_to_report.min(quorum + 1)
            || is_injected(InjectedBug::RestartedReplicaTrusted);
        // A start offset beyond the committed records was never acknowledged to a client, so it can be
        // capped.
        let start = covered().map(|report| report.start).max()?.min(best.durable.end);
        (is_safe || self.has_wait_ended).then_some(ElectionResult { log, start, is_timed: !is_safe })
    }
}

/// Returns whether a record that a leader lacks may have been acknowledged, given the leader epoch in which it was
/// written and that of the partition's latest timed or unclean election.
///
/// The marker of the replica that holds the record says nothing: the replica may have led in between, without
/// committing anything.
pub fn may_be_lost(record_epoch: LeaderEpoch, unproven_epoch: LeaderEpoch) -> bool {
    record_epoch < unproven_epoch
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn confirmed(end: i64) -> ElectionReport {
        let durable = DurableState { marker_epoch: LeaderEpoch(1), end: Offset(end) };
        ElectionReport {
            image_version: 1,
            durable,
            start: Offset::ZERO,
            is_confirmed: true,
            is_candidate: true,
        }
    }

    const fn restarted(end: i64) -> ElectionReport {
        ElectionReport { is_confirmed: false, ..confirmed(end) }
    }

    const fn stopping(end: i64) -> ElectionReport {
        ElectionReport { is_candidate: false, ..confirmed(end) }
    }

    /// Returns the index of the winning report in an ISR of `members`, of which `lost` are lost.
    fn winner(members: u64, lost: usize, reports: &[ElectionReport]) -> Option<u64> {
        let mut election = Election::new(Isr::new(0, (0..members).map(LogId)).unwrap(), 1);
        (0..lost).for_each(|_| election.add_lost_member());
        (0..).zip(reports).for_each(|(log, report)| assert!(election.report(LogId(log), *report)));
        election.winner(|log| log).map(|result| result.log.0)
    }

    #[test]
    fn half_of_the_isr_suffices_if_it_is_confirmed() {
        assert_eq!(winner(2, 0, &[confirmed(5)]), Some(0));
        assert_eq!(winner(3, 0, &[confirmed(5), confirmed(6)]), Some(1));
    }

    #[test]
    fn unconfirmed_replicas_need_one_report_more() {
        assert_eq!(winner(2, 0, &[restarted(5)]), None);
        assert_eq!(winner(3, 0, &[restarted(5), confirmed(5)]), None);
        assert_eq!(winner(3, 0, &[restarted(5), restarted(5), restarted(6)]), Some(2));
        assert_eq!(winner(5, 0, &[restarted(5); 3]), None);
        assert_eq!(winner(5, 0, &[restarted(5); 4]), Some(0));
    }

    #[test]
    fn ended_wait_needs_half_of_the_isr_and_is_timed_only_if_that_mattered() {
        let decide = |reports: &[ElectionReport]| {
            let mut election = Election::new(Isr::new(0, (0..3).map(LogId)).unwrap(), 1);
            (0..).zip(reports).for_each(|(log, report)| assert!(election.report(LogId(log), *report)));
            election.end_wait();
            election.winner(|log| log).map(|result| (result.log.0, result.is_timed))
        };
        assert_eq!(decide(&[restarted(5)]), None);
        assert_eq!(decide(&[restarted(5), restarted(6)]), Some((1, true)));
        assert_eq!(decide(&[confirmed(5), confirmed(6)]), Some((1, false)));
        assert_eq!(decide(&[restarted(5); 3]), Some((0, false)));
    }

    #[test]
    fn election_does_not_wait_for_members_that_cannot_exist() {
        assert_eq!(winner(1, 0, &[restarted(5)]), Some(0));
        assert_eq!(winner(3, 1, &[restarted(5), restarted(6)]), Some(1));
        assert_eq!(winner(3, 2, &[restarted(5)]), None);
    }

    #[test]
    fn stopping_replica_counts_only_if_the_winner_has_its_records() {
        assert_eq!(winner(2, 0, &[stopping(5), restarted(5)]), Some(1));
        assert_eq!(winner(2, 0, &[stopping(6), restarted(5)]), None);
        assert_eq!(winner(2, 0, &[stopping(6), confirmed(5)]), Some(1));
    }
}
