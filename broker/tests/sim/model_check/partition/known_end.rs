//! Checks the end of the log that a leader reports before its marker is committed.
//!
//! A leader reports its known end at all times. That end must be committed, and no leader of an earlier epoch may ever
//! report a higher one, even if it is a zombie that is still committing.

use broker_consensus::isr::leader::IsrTracker;
use storage::types::{LeaderEpoch, Offset};

use super::{Bounds, CheckResult, Fault, Partition, RESTORED, Replica, SMALL, Step};
use crate::model_check::model_checker::{Transitions, assert_safe, assert_violated};

/// A replica's knowledge of the end of the log.
#[derive(Clone, Default, Hash)]
pub(super) struct KnownEnds {
    high_watermark: u8,
    /// The last epoch that the replica has finished leading, and its end. A crash clears it.
    pub(super) final_end: Option<(LeaderEpoch, Offset)>,
}

impl Replica {
    /// Keeps the end of a leadership that is ending.
    pub(super) fn record_final_end(&mut self, bounds: Bounds) {
        let Some(leader) = self.tracker.as_ref().filter(|_| bounds.reports_ends) else { return };
        let guess = (bounds.fault == Some(Fault::FinalEndWithoutKnownEnd)).then(|| self.high_watermark());
        self.ends.final_end = leader.known_end().or(guess).map(|end| (leader.epoch(), end));
    }

    /// Tells the tracker of a new leadership what its replica knows.
    pub(super) fn inherit_end(&mut self, bounds: Bounds) {
        let high_watermark = self.high_watermark();
        let Some(leader) = self.tracker.as_mut().filter(|_| bounds.reports_ends) else { return };
        leader.inherit_high_watermark(high_watermark);
        if let Some((epoch, end)) = self.ends.final_end {
            leader.record_final_end(epoch, end);
        }
        if bounds.fault == Some(Fault::OutdatedWatermarkTrusted) {
            leader.record_final_end(previous_epoch(leader), high_watermark);
        }
    }

    fn high_watermark(&self) -> Offset {
        Offset(self.ends.high_watermark.into())
    }
}

impl Partition {
    /// Lets a leader send its high watermark to a follower, or receive the final end of a former leader.
    pub(super) fn known_end_steps(&self, index: usize, leader: &IsrTracker, out: &mut Transitions<Self>) {
        let others =
            self.replicas.iter().enumerate().filter(|(other, _)| self.bounds.reports_ends && *other != index);
        for (other, replica) in others {
            let sent = self.replicas[index].ends.high_watermark.min(replica.records.len() as u8);
            if replica.session.is_some_and(|(epoch, _)| epoch == leader.epoch())
                && sent > replica.ends.high_watermark
            {
                self.push_infallible_step(Step::SendHighWatermark(index, other), out, |next| {
                    next.replicas[other].ends.high_watermark = sent;
                });
            }
            let final_end = match (self.bounds.fault, &replica.tracker) {
                (Some(Fault::FinalEndBeforeFence), Some(zombie)) => {
                    zombie.known_end().map(|end| (zombie.epoch(), end))
                }
                (Some(Fault::AnyFormerLeaderTrusted), _) => {
                    replica.ends.final_end.map(|(_, end)| (previous_epoch(leader), end))
                }
                _ => replica.ends.final_end,
            };
            if let Some((epoch, end)) = final_end {
                self.push_infallible_step(Step::SendFinalEnd(other, index), out, |next| {
                    next.replicas[index].tracker.as_mut().unwrap().record_final_end(epoch, end);
                });
            }
        }
    }

    /// Has every leader report its end, and checks the reports.
    pub(super) fn check_known_ends(&mut self) -> CheckResult {
        if !self.bounds.reports_ends {
            return Ok(());
        }
        let mut reports = Vec::new();
        for replica in &mut self.replicas {
            let Some(leader) = &replica.tracker else { continue };
            let Some(end) = leader.known_end().map(|end| end.0 as usize) else { continue };
            let (epoch, values) =
                (leader.epoch().0 as usize, replica.records[..end].iter().map(|(_, value)| value));
            if !values.eq(self.committed.iter().take(end)) {
                return Err(format!(
                    "epoch {epoch} ends at {end}, but only {:?} is committed",
                    self.committed
                ));
            }
            replica.ends.high_watermark = replica.ends.high_watermark.max(end as u8);
            self.reported_ends[epoch] = self.reported_ends[epoch].max(end as u8);
            reports.push((epoch, end as u8));
        }
        for (epoch, end) in reports {
            if let Some(earlier) = self.reported_ends[..=epoch].iter().find(|earlier| **earlier > end) {
                return Err(format!("epoch {epoch} ends at {end}, although {earlier} was reported"));
            }
        }
        Ok(())
    }
}

fn previous_epoch(leader: &IsrTracker) -> LeaderEpoch {
    LeaderEpoch(leader.epoch().0 - 1)
}

const REPORTING: Bounds = Bounds { reports_ends: true, min_isr: 2, ..SMALL };

#[test]
fn reported_end_is_committed_and_never_below_an_earlier_one() {
    assert_safe(&Partition::new(2, 2, Bounds { records: 2, ..REPORTING }));
    assert_safe(&Partition::new(
        2,
        2,
        Bounds { epoch: 2, crashes: 1, separate_sync: true, stepwise_election: true, ..REPORTING },
    ));
    assert_safe(&Partition::new(3, 3, Bounds { epoch: 2, ..REPORTING }));
}

#[test]
fn each_wrong_source_of_the_end_is_detected() {
    for fault in [
        Fault::OutdatedWatermarkTrusted,
        Fault::AnyFormerLeaderTrusted,
        Fault::FinalEndBeforeFence,
        Fault::FinalEndWithoutKnownEnd,
    ] {
        print!("{fault:?}, ");
        assert_violated(
            None,
            &Partition::new(2, 2, Bounds { fault: Some(fault), separate_sync: true, ..REPORTING }),
        );
    }
}

#[test]
#[ignore = "takes minutes; run with .ci/long model_check"]
fn reported_end_is_safe_in_large_state_spaces() {
    assert_safe(&Partition::new(3, 3, REPORTING));
    assert_safe(&Partition::new(3, 3, Bounds { min_isr: 3, ..REPORTING }));
    assert_safe(&Partition::new(3, 3, Bounds { epoch: 2, min_isr: 1, changes: 2, ..REPORTING }));
    assert_safe(&Partition::new(3, 3, Bounds { reports_ends: true, ..RESTORED }));
    let asynchronous = Bounds { epoch: 2, crashes: 1, separate_sync: true, acks_early: true, ..REPORTING };
    assert_safe(&Partition::new(3, 3, asynchronous));
}
