//! Checks the early acknowledgements of `durability=async`.
//!
//! Followers send a receipt at once and sync in a separate step, and a crash drops whatever is not synced. An
//! acknowledged record may be lost only if two replicas have dropped it, or if one has and an election is timed.
//! Committed records, which consumers may have seen, are checked as without early acknowledgements.

use broker_consensus::isr::leader::IsrTracker;
use reactor::injected_bugs::InjectedBug;
use storage::types::LeaderEpoch;

use super::{Bounds, CheckResult, Fault, Partition, SMALL, Wait};
use crate::model_check::model_checker::{assert_safe, assert_violated};

/// The fate of the records. Each set has one bit for each value.
#[derive(Clone, Default, Hash)]
pub(super) struct EarlyAcks {
    acknowledged: u8,
    /// For each replica, the records that it has dropped in a crash.
    dropped: [u8; 4],
    may_be_lost: u8,
    /// The epoch of the latest election, and the records of its winner.
    winner: Option<(LeaderEpoch, u8)>,
}

impl EarlyAcks {
    pub(super) fn record_acks(&mut self, leader: &IsrTracker, log: &[(LeaderEpoch, u8)]) -> CheckResult {
        let acknowledged = values(&log[..leader.early_end().0 as usize]);
        self.acknowledged |= acknowledged;
        let successor = self.winner.filter(|(epoch, _)| *epoch > leader.epoch());
        successor.map_or(Ok(()), |(_, kept)| self.check_lost(acknowledged & !kept))
    }

    fn check_lost(&self, lost: u8) -> CheckResult {
        match lost & !self.may_be_lost {
            0 => Ok(()),
            lost => Err(format!("the new leader lacks the records {lost:#b}, which were acknowledged early")),
        }
    }
}

impl Partition {
    /// Checks the log of an election's winner.
    pub(super) fn check_early_acks(&mut self, winner: usize, is_timed: bool) -> CheckResult {
        let is_timed = is_timed && !self.has_fault(Fault::TimedElectionUnmarked);
        let (early, kept) = (&mut self.early, values(&self.replicas[winner].records));
        if is_timed {
            early.may_be_lost |= early.dropped.iter().fold(0, |all, dropped| all | dropped) & !kept;
        }
        early.winner = Some((self.epoch, kept));
        early.check_lost(early.acknowledged & !kept)
    }

    /// Applies the consequences of a crash that matter only once unsynced records are acknowledged.
    pub(super) fn drop_unsynced(&mut self, index: usize) {
        let replica = &mut self.replicas[index];
        let dropped = values(&replica.records.split_off(replica.synced));
        let (end, marker_epoch) = (replica.end(), replica.marker_epoch);
        replica.epochs.retain(|(epoch, start)| *start < end || *epoch == marker_epoch);
        replica.is_confirmed = false;
        self.early.dropped[index] |= dropped;
        for other in (0..self.replicas.len()).filter(|other| *other != index) {
            self.early.may_be_lost |= self.early.dropped[other] & dropped;
        }
        self.register_restart(index);
    }
}

fn values(records: &[(LeaderEpoch, u8)]) -> u8 {
    records.iter().fold(0, |bits, (_, value)| bits | 1 << value)
}

const ASYNC: Bounds = Bounds { epoch: 2, crashes: 1, separate_sync: true, acks_early: true, ..SMALL };

#[test]
fn one_crash_loses_no_early_ack() {
    assert_safe(&Partition::new(3, 3, ASYNC));
    assert_safe(&Partition::new(2, 2, Bounds { stepwise_election: true, ..ASYNC }));
}

#[test]
fn one_crash_loses_no_early_ack_across_isr_changes() {
    assert_safe(&Partition::new(3, 3, Bounds { changes: 1, ..ASYNC }));
    assert_safe(&Partition::new(3, 2, Bounds { changes: 1, ..ASYNC }));
    assert_safe(&Partition::new(2, 2, Bounds { changes: 2, ..ASYNC }));
}

#[test]
fn timed_election_loses_early_acks_but_no_committed_record() {
    let timed = Bounds { wait: Wait::Ends, ..ASYNC };
    assert_safe(&Partition::new(3, 3, timed));
    assert_violated(
        None,
        &Partition::new(3, 3, Bounds { fault: Some(Fault::TimedElectionUnmarked), ..timed }),
    );
}

#[test]
fn each_injected_early_ack_bug_is_detected() {
    for (bug, members, changes) in [
        (InjectedBug::IsrChangeIgnoresEarlyAcks, 3, 1),
        (InjectedBug::EarlyAckDuringIsrChange, 3, 1),
        (InjectedBug::EarlyAckAlone, 1, 0),
        (InjectedBug::CaughtUpIgnoresReceipts, 3, 0),
        (InjectedBug::RestartedReplicaTrusted, 3, 0),
    ] {
        assert_violated(Some(bug), &Partition::new(3, members, Bounds { changes, ..ASYNC }));
    }
    assert_violated(None, &Partition::new(3, 3, Bounds { fault: Some(Fault::ReportsBeforeSync), ..ASYNC }));
}

#[test]
#[ignore = "takes minutes; run with .ci/long model_check"]
fn early_acks_are_safe_across_two_isr_changes() {
    assert_safe(&Partition::new(3, 3, Bounds { changes: 2, ..ASYNC }));
    assert_safe(&Partition::new(3, 2, Bounds { changes: 2, ..ASYNC }));
}

#[test]
#[ignore = "takes minutes; run with .ci/long model_check"]
fn early_acks_are_safe_in_large_state_spaces() {
    assert_safe(&Partition::new(3, 3, Bounds { crashes: 3, wait: Wait::Ends, ..ASYNC }));
    assert_safe(&Partition::new(3, 3, Bounds { records: 2, ..ASYNC }));
    assert_safe(&Partition::new(3, 3, Bounds { epoch: 3, ..ASYNC }));
    assert_safe(&Partition::new(3, 3, Bounds { stepwise_election: true, ..ASYNC }));
    assert_safe(&Partition::new(4, 3, Bounds { changes: 1, min_isr: 2, ..ASYNC }));
}
