//! Tracks how far all replicas of a partition have compacted.
//!
//! Each replica compacts independently, so a tombstone may be removed only once every replica has compacted
//! past it. Otherwise a replica that catches up from another could keep the old value forever. Followers
//! report their checkpointed progress when it changes, and the leader distributes the minimum.

use std::ops::Bound;
use std::rc::Rc;

use reactor::YieldBudget;
use storage::types::Offset;

use crate::limits::{COMPACTION_REPORT_INTERVAL, PARTITIONS_PER_YIELD};
use crate::{HostedReplica, ReplicaManager, verification};

impl HostedReplica {
    /// Returns the offset below which no key occurs twice, even after a crash.
    pub(crate) fn cleaned_offset(&self) -> Offset {
        let log = &self.partition.log;
        self.cleaned.get().min(log.cleaned_up_to()).max(log.start_offset())
    }
}

/// Tracks compaction progress for the lifetime of the shard.
pub(crate) async fn run(manager: Rc<ReplicaManager>) {
    loop {
        reactor::tick(COMPACTION_REPORT_INTERVAL).await;
        let (mut advanced, mut last, mut budget) =
            (Vec::new(), Bound::Unbounded, YieldBudget::every(PARTITIONS_PER_YIELD));
        loop {
            let next = manager.compacted.borrow().range((last, Bound::Unbounded)).next().copied();
            let Some(replica) = next.and_then(|log| manager.replica(log)) else { break };
            let log = &replica.partition.log;
            last = Bound::Excluded(log.id());
            publish_min_cleaned(&manager, &replica);
            verification::verify_after_compaction_failure(&manager, &replica);
            if log.cleaned_up_to() != replica.cleaned.get() && !log.is_offline() {
                log.request_checkpoint();
                advanced.push((log.cleaned_up_to(), Rc::clone(&replica)));
            }
            budget.step().await;
        }
        for (cleaned, replica) in advanced {
            if replica.partition.log.wait_checkpointed().await.is_err() {
                break;
            }
            replica.cleaned.set(cleaned);
            budget.step().await;
        }
    }
}

/// Distributes the minimum progress if `replica` is the leader. A follower that is down does not report, and
/// so delays tombstone removal.
fn publish_min_cleaned(manager: &ReplicaManager, replica: &HostedReplica) {
    let log = &replica.partition.log;
    let Some(leader) = manager.leader(log.id()).filter(|leader| leader.is_current()) else { return };
    let min_cleaned = leader
        .followers
        .iter()
        .map(|follower| follower.cleaned.get())
        .fold(replica.cleaned_offset(), Offset::min);
    if leader.cleaned.replace(Some(min_cleaned)) != Some(min_cleaned) {
        log.set_cleaned_on_all_replicas(min_cleaned);
        manager.schedule_followers(&leader);
    }
}
