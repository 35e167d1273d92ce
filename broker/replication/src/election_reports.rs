//! A shard's side of leader elections. Each local ISR member of a leaderless partition reports its log state
//! to the controller, and repeats the report until there is a leader. The more reports are pending, the less
//! often they are repeated, so that repeats do not add to the load of a busy controller.
//!
//! The replica has applied the epoch bump, so it accepts nothing more from the old leader. Everything that it
//! accepted earlier is durable before it reports as a candidate.

use std::rc::Rc;

use broker_controller::cluster::messages::ReplicaReport;
use reactor::YieldBudget;
use reactor::injected_bugs::{InjectedBug, is_injected};
use storage::types::{LeaderEpoch, Offset};

use crate::limits::{
    ELECTION_ABSTAIN_DURATION, ELECTION_REPORT_ALLOWANCE, ELECTION_REPORT_INTERVAL, PARTITIONS_PER_CHANGE,
    PARTITIONS_PER_YIELD,
};
use crate::{HostedReplica, ReplicaManager};

/// Sends election reports for the lifetime of the shard.
pub(crate) async fn run(manager: Rc<ReplicaManager>) {
    let repeat_interval =
        || ELECTION_REPORT_INTERVAL + ELECTION_REPORT_ALLOWANCE * manager.leaderless.borrow().len() as u32;
    let mut repeated_at = reactor::now();
    loop {
        if manager.leaderless.borrow().is_empty() {
            manager.election_wakeup.notified().await;
            repeated_at = reactor::now();
        } else {
            let until_repeat = repeat_interval().saturating_sub(repeated_at.elapsed());
            let _ = reactor::timeout(until_repeat, manager.election_wakeup.notified()).await;
        }
        let mut logs = manager.unreported.take();
        if repeated_at.elapsed() >= repeat_interval() {
            (logs, repeated_at) = (manager.leaderless.borrow().clone(), reactor::now());
        }
        let (mut reports, mut budget) = (Vec::new(), YieldBudget::every(PARTITIONS_PER_YIELD));
        // Use one deadline for the whole pass, so that a hung disk delays only the reports that depend on it.
        let deadline = reactor::now() + ELECTION_REPORT_INTERVAL;
        for log in logs {
            match manager.replica(log).filter(|replica| replica.metadata.borrow().0.leader.is_none()) {
                Some(replica) => {
                    let report =
                        reactor::timeout(deadline.since(reactor::now()), build_report(&manager, &replica))
                            .await;
                    // The log handle of a replica that has moved in the meantime no longer describes the log.
                    if manager.replica(log).is_some_and(|current| Rc::ptr_eq(&current, &replica)) {
                        reports.extend(report);
                    }
                }
                None => drop(manager.leaderless.borrow_mut().remove(&log)),
            }
            if reports.len() == PARTITIONS_PER_CHANGE.count() {
                manager.cluster.send_election_reports(std::mem::take(&mut reports));
            }
            budget.step().await;
        }
        if !reports.is_empty() {
            manager.cluster.send_election_reports(reports);
        }
    }
}

async fn build_report(manager: &ReplicaManager, replica: &HostedReplica) -> ReplicaReport {
    // Read this before any await: the report is for this epoch bump, even if another follows.
    let (epoch_bump_version, log) = (replica.metadata.borrow().0.epoch_bump_version, &replica.partition.log);
    let report = |is_candidate: bool, end: Offset| {
        let marker_epoch = log.latest_marked_epoch().unwrap_or(LeaderEpoch::NONE);
        // An offline log would merely look short, and no other replica could catch up with a corrupt one.
        let has_lost_records =
            log.is_offline() || (!is_candidate && replica.partition.retains_corrupt_records());
        let log_state = (!has_lost_records).then(|| (marker_epoch.0, log.start_offset().0, end.0));
        let is_confirmed = replica.is_confirmed();
        ReplicaReport {
            log: log.id().0,
            epoch_bump_version,
            log_state,
            is_confirmed,
            is_candidate,
            has_write_fault: manager.has_write_fault(),
        }
    };
    // Abstain without touching the disk, which may be hung.
    if replica.stepped_down_within(ELECTION_ABSTAIN_DURATION) || defers_to_healthy_replicas(replica) {
        return report(false, log.end_offset());
    }
    let _guard = replica.lock.acquire(1).await;
    let is_healthy = (is_injected(InjectedBug::ReportBeforeSync) || replica.flush().await.is_ok())
        && !log.is_offline()
        && !log.is_gone()
        && !manager.shard.store.is_poisoned()
        // A stopping replica must lead again to pass on the records that only it has.
        && (!manager.is_stopping.get() || replica.had_sole_records.get());
    report(is_healthy, if is_healthy { log.flushed_offset() } else { log.end_offset() })
}

/// Returns whether a corrupt replica should abstain so that a healthy one wins. If elected, it would only
/// step down again, after an ever longer backoff.
///
/// This does not apply during a reassignment, which would trigger elections until this replica leads.
fn defers_to_healthy_replicas(replica: &HostedReplica) -> bool {
    replica.partition.retains_corrupt_records()
        && replica.metadata.borrow().0.reassignment.is_none()
        && replica.leaderless_since.get().is_some_and(|since| since.elapsed() < ELECTION_ABSTAIN_DURATION)
}
