//! Verifies a replica by reading its entire log: before a reassignment makes it the only replica, and after
//! compaction has failed on it.
//!
//! A shard reads one chunk at a time, at background priority. Corruption is recorded on the partition, and
//! the leader's maintenance or the follower's stream acts on it.

use std::rc::Rc;

use broker_shard::partition::Partition;
use reactor::Priority;
use reactor::injected_bugs::{InjectedBug, is_injected};
use storage::types::Offset;
use storage::{VerifyCursor, VerifyOutcome};
use tracing::warn;

use super::leader_state::LeaderState;
use super::{HostedReplica, ReplicaManager};
use crate::limits::{ISR_CHECK_INTERVAL, STREAM_COLD_BYTES};

/// The state of a leader's verification.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Verification {
    /// No reassignment makes this the only replica, or that reassignment built the replica, which verified it
    /// in transit.
    NotNeeded,
    Required,
    Running,
    Passed,
}

/// Starts the leader's verification if one is required. Known corruption makes it unnecessary until the
/// corrupt records are deleted.
pub(super) fn verify_before_reassignment(manager: &Rc<ReplicaManager>, leader: &Rc<LeaderState>) {
    if leader.verification.get() != Verification::Required || leader.partition.retains_corrupt_records() {
        return;
    }
    leader.verification.set(Verification::Running);
    let (manager, leader) = (Rc::clone(manager), Rc::clone(leader));
    let task = async move {
        let (partition, is_wanted) =
            (&leader.partition, || leader.is_current() && leader.verification.get() == Verification::Running);
        let passed = verify_log(&manager, partition, partition.log.flushed_offset(), is_wanted).await;
        if is_wanted() {
            leader.verification.set(if passed { Verification::Passed } else { Verification::Required });
            manager.check_now(partition.log.id());
        }
    };
    reactor::spawn(Priority::Background, "replica-check", task).detach();
}

/// Verifies a replica once per compaction failure. The failure alone does not prove corruption: client data,
/// which every replica has, can also cause it.
pub(super) fn verify_after_compaction_failure(manager: &Rc<ReplicaManager>, replica: &HostedReplica) {
    let failed = replica.partition.log.uncleanable_until();
    if replica.uncleanable_until.replace(failed) != failed && failed.is_some() {
        let (manager, partition) = (Rc::clone(manager), Rc::clone(&replica.partition));
        let task = async move {
            let is_wanted = || !partition.log.is_gone() && partition.log.uncleanable_until() == failed;
            verify_log(&manager, &partition, partition.log.high_watermark(), is_wanted).await;
        };
        reactor::spawn(Priority::Background, "replica-check", task).detach();
    }
}

/// Verifies the log below `end`. Returns `false` if it is corrupt or the verification is no longer wanted.
async fn verify_log(
    manager: &ReplicaManager,
    partition: &Partition,
    end: Offset,
    is_wanted: impl Fn() -> bool,
) -> bool {
    let mut cursor =
        VerifyCursor::new(if is_injected(InjectedBug::CheckReadsNothing) { end } else { Offset::ZERO });
    loop {
        let permit = manager.verify_permit.acquire(1).await;
        let is_complete = cursor.offset().max(partition.log.start_offset()) >= end;
        if is_complete || !is_wanted() {
            return is_complete;
        }
        let result = partition.log.verify(&mut cursor, STREAM_COLD_BYTES.count()).await;
        drop(permit);
        match result {
            VerifyOutcome::Intact { .. } => {}
            // If the verification is no longer wanted, the log may have been truncated in the meantime.
            VerifyOutcome::Corrupt { below, cause } if is_wanted() => {
                warn!(partition = %partition.log.name(), %below, %cause, "replica is corrupt");
                partition.record_corruption_below(below);
                return false;
            }
            _ => reactor::sleep(ISR_CHECK_INTERVAL).await,
        }
        reactor::yield_if_needed().await;
    }
}
