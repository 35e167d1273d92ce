//! Verifies a replica by reading its entire log: before a reassignment or a rebuild makes it the only copy,
//! and after compaction has failed on it.
//!
//! A shard reads one chunk at a time, at background priority. Corruption is recorded on the partition, and
//! the leader's maintenance or the follower's stream acts on it.

use std::cell::Cell;
use std::rc::Rc;

use broker_shard::partition::Partition;
use reactor::Priority;
use reactor::injected_bugs::{InjectedBug, is_injected};
use storage::types::{LogId, Offset};
use storage::{VerifyCursor, VerifyOutcome};
use tracing::warn;

use crate::leader_state::LeaderState;
use crate::limits::{ISR_CHECK_INTERVAL, STREAM_COLD_BYTES};
use crate::{HostedReplica, ReplicaManager};

/// The state of a leader's verification.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Verification {
    /// Nothing is about to make this the only replica, or a reassignment built the replica, which verified it
    /// in transit.
    NotNeeded,
    Required,
    Running,
    Passed,
}

/// Starts the leader's verifications that are required. Known corruption makes them unnecessary until the
/// corrupt records are deleted.
pub(crate) fn start_required(manager: &Rc<ReplicaManager>, leader: &Rc<LeaderState>) {
    start(manager, leader, |leader| &leader.verification);
    start(manager, leader, |leader| &leader.rebuild_verification);
}

fn start(
    manager: &Rc<ReplicaManager>,
    leader: &Rc<LeaderState>,
    state: fn(&LeaderState) -> &Cell<Verification>,
) {
    if state(leader).get() != Verification::Required || leader.partition.retains_corrupt_records() {
        return;
    }
    state(leader).set(Verification::Running);
    let (manager, leader) = (Rc::clone(manager), Rc::clone(leader));
    let task = async move {
        let (partition, state) = (&leader.partition, state(&leader));
        let is_wanted = || leader.is_current() && state.get() == Verification::Running;
        let passed = verify_log(&manager, partition, partition.log.flushed_offset(), is_wanted).await;
        if is_wanted() {
            state.set(if passed { Verification::Passed } else { Verification::Required });
            manager.check_now(partition.log.id());
        }
    };
    reactor::spawn(Priority::Background, "replica-check", task).detach();
}

/// Returns the only follower if it is corrupt, and should be discarded once this leader has proved to be intact.
///
/// With `min.insync.replicas=2` the follower is kept, because producers would be blocked until it is rebuilt.
pub(crate) fn sole_follower_to_rebuild(manager: &ReplicaManager, leader: &LeaderState) -> Option<LogId> {
    let [follower] = &leader.followers[..] else { return None };
    let is_wanted = follower.is_corrupt.get()
        && leader.min_isr.get() == 1
        && !leader.partition.retains_corrupt_records()
        && manager.shard.image().is_shard_live(follower.peer.get())
        && manager
            .replica(leader.partition.log.id())
            .is_some_and(|replica| replica.metadata.borrow().0.reassignment.is_none());
    is_wanted.then_some(follower.log)
}

/// Requires the verification that precedes the rebuild of a sole follower, or abandons it and its result.
pub(crate) fn update_rebuild_verification(leader: &LeaderState, is_rebuild_wanted: bool) {
    let state = &leader.rebuild_verification;
    if !is_rebuild_wanted {
        state.set(Verification::NotNeeded);
    } else if state.get() == Verification::NotNeeded {
        state.set(Verification::Required);
    }
}

/// Verifies a replica once per compaction failure. The failure alone does not prove corruption: client data,
/// which every replica has, can also cause it.
pub(crate) fn verify_after_compaction_failure(manager: &Rc<ReplicaManager>, replica: &HostedReplica) {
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
