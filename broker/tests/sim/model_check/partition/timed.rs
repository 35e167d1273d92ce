//! Checks timed elections. The model has no clock, so a wait can end at any moment.

use broker_consensus::isr::election::{Election, ElectionReport, may_be_lost};
use storage::types::{LeaderEpoch, Offset};

use super::{Bounds, CheckResult, Fault, Partition, RESTORED, Replica, SMALL};
use crate::model_check::model_checker::{assert_safe, assert_violated};

/// Whether elections stop waiting for the additional report, and what is then required of them.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Wait {
    Unlimited,
    /// No election may lose an acknowledged record.
    Ends,
    /// A timed election may lose acknowledged records, but each replica that truncates one must report it.
    EndsAndReportsLoss,
}

impl Partition {
    pub(super) fn new_election(&self) -> Election {
        let mut election = Election::new(self.isr.clone(), self.epoch.0 as u64);
        if self.bounds.wait != Wait::Unlimited && !self.has_fault(Fault::WaitNeverEnds) {
            election.end_wait();
        }
        election
    }

    pub(super) fn put_at_risk(&mut self, values: Vec<u8>) {
        self.at_risk = values.into_iter().fold(self.at_risk, |bits, value| bits | 1 << value);
    }

    /// Checks that if all replicas lost power now, any majority of them would elect a leader that has every
    /// acknowledged record. This needs a `min.insync.replicas` that keeps a majority in the ISR.
    pub(super) fn check_majorities_recover(&self) -> CheckResult {
        let count = self.replicas.len();
        if self.bounds.wait != Wait::Ends || 2 * self.bounds.min_isr <= count {
            return Ok(());
        }
        for majority in (0..1_u32 << count).filter(|set| set.count_ones() as usize == count / 2 + 1) {
            let mut election = self.new_election();
            for (_, replica) in
                self.replicas.iter().enumerate().filter(|(index, _)| majority >> index & 1 == 1)
            {
                let report = ElectionReport {
                    image_version: u64::MAX,
                    durable: replica.on_disk(),
                    start: Offset::ZERO,
                    is_confirmed: false,
                    is_candidate: true,
                };
                election.report(replica.id, report);
            }
            let won = election.winner(|log| log);
            self.clone()
                .elect(won.ok_or_else(|| format!("the replicas {majority:b} would elect no leader"))?)?;
        }
        Ok(())
    }

    /// Checks a truncation that the leader of `epoch` requests.
    pub(super) fn check_loss_is_reported(
        &self,
        epoch: LeaderEpoch,
        follower: &Replica,
        at: Offset,
    ) -> CheckResult {
        let truncated = &follower.records[at.0 as usize..];
        if epoch < self.unproven_epoch || truncated.iter().all(|(_, value)| self.at_risk >> value & 1 == 0) {
            return Ok(());
        }
        let is_reported = match self.bounds.fault {
            Some(Fault::TimedElectionUnmarked) => may_be_lost(truncated[0].0, LeaderEpoch::NONE),
            Some(Fault::LossJudgedByMarker) => may_be_lost(follower.marker_epoch, self.unproven_epoch),
            _ => may_be_lost(truncated[0].0, self.unproven_epoch),
        };
        is_reported
            .then_some(())
            .ok_or_else(|| format!("the acknowledged {truncated:?} is truncated without a report"))
    }
}

const INTACT: Bounds = Bounds { epoch: 2, crashes: 1, min_isr: 2, wait: Wait::Ends, ..SMALL };
const REPORTED: Bounds = Bounds { wait: Wait::EndsAndReportsLoss, ..RESTORED };

#[test]
fn any_majority_with_intact_disks_recovers_every_record_only_if_the_wait_ends() {
    for (members, bounds) in [
        (3, Bounds { crashes: 2, separate_sync: true, ..INTACT }),
        (3, Bounds { changes: 1, ..INTACT }),
        (2, Bounds { changes: 1, ..INTACT }),
    ] {
        assert_safe(&Partition::new(3, members, bounds));
        assert_violated(
            None,
            &Partition::new(3, members, Bounds { fault: Some(Fault::WaitNeverEnds), ..bounds }),
        );
    }
}

#[test]
fn restored_snapshot_loses_records_only_in_timed_elections_and_never_silently() {
    for members in [2, 3] {
        assert_violated(None, &Partition::new(3, members, Bounds { wait: Wait::Ends, ..RESTORED }));
        assert_violated(
            None,
            &Partition::new(3, members, Bounds { fault: Some(Fault::TimedElectionUnmarked), ..REPORTED }),
        );
        assert_safe(&Partition::new(3, members, REPORTED));
    }
}

#[test]
#[ignore = "takes minutes; run with .ci/long model_check"]
fn timed_elections_are_safe_in_large_state_spaces() {
    assert_safe(&Partition::new(3, 3, Bounds { stepwise_election: true, ..INTACT }));
    assert_safe(&Partition::new(3, 3, Bounds { epoch: 3, changes: 1, min_isr: 1, ..INTACT }));
    assert_safe(&Partition::new(3, 3, Bounds { changes: 1, ..REPORTED }));
    let repeated = Bounds { epoch: 4, ..REPORTED };
    assert_violated(
        None,
        &Partition::new(3, 3, Bounds { fault: Some(Fault::LossJudgedByMarker), ..repeated }),
    );
    assert_safe(&Partition::new(3, 3, repeated));
}
