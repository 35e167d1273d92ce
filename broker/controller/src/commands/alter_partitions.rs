//! Handles requests from the partition leaders of one shard to change their ISR or end their leadership.
//!
//! There is no response. A leader repeats its request until its image reflects it, and only requests that can
//! never become valid again are rejected.

use broker_consensus::isr::in_sync::IsrChangeRequest;
use broker_metadata::partition::{Partition, Replica};
use broker_metadata::reassignment::PartitionChanges;
use reactor::injected_bugs::{InjectedBug, is_injected};
use storage::types::{LeaderEpoch, LogId};

use crate::command::{Command, CommandContext, Decision, DecisionResult};
use crate::limits::REBUILD_SOURCE_REPLICAS_MIN;

/// Requests from leaders, at most one per leader log id. They form one batch of records, so each topic is
/// copied only once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AlterPartitions(pub Vec<(LogId, LeaderRequest)>);

/// A partition leader's request to the controller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaderRequest {
    /// Adds or removes an ISR member.
    ChangeIsr(IsrChangeRequest),
    /// Ends this leader epoch and starts an election.
    Resign(LeaderEpoch),
    /// Ends this leader epoch and replaces the given corrupt replica with an empty one.
    RebuildReplica(LeaderEpoch, LogId),
    /// Like [`Self::RebuildReplica`], for a follower. The leader has just verified its whole log, so no third
    /// replica has to be in sync.
    RebuildFromVerifiedLeader(LeaderEpoch, LogId),
    /// Ends this leader epoch with an unclean election of the leader itself, which cannot read the records
    /// that the other ISR members lack.
    ElectSelfUnclean(LeaderEpoch),
}

impl Command for AlterPartitions {
    type Response = ();

    const IS_CLIENT_REQUEST: bool = false;

    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<()> {
        let mut changes = PartitionChanges::new(context.image);
        for (log, request) in &self.0 {
            if let Some((topic, partition)) = context.image.partition_of(*log)
                && partition.leader == Some(*log)
                && let Some(changed) = apply_request(&mut changes, partition, *request)
            {
                changes.update(topic.id, partition, changed);
            }
        }
        Ok(Decision { records: changes.records, response: () })
    }
}

/// Returns the partition after `request`, or `None` if the request is rejected.
fn apply_request(
    changes: &mut PartitionChanges<'_>,
    partition: &Partition,
    request: LeaderRequest,
) -> Option<Partition> {
    match request {
        LeaderRequest::Resign(epoch)
            if epoch == partition.leader_epoch && is_injected(InjectedBug::TransferWithoutEpochBump) =>
        {
            let is_next = |replica: &&Replica| {
                replica.in_sync
                    && changes.image.is_replica_live(replica)
                    && partition.leader != Some(replica.log)
            };
            let leader = partition.replicas.iter().find(is_next).map(|next| next.log);
            Some(Partition { leader, ..partition.with_epoch_bump(changes.version()) })
        }
        LeaderRequest::Resign(epoch) => {
            (epoch == partition.leader_epoch).then(|| partition.in_next_epoch(changes.version()))
        }
        LeaderRequest::ChangeIsr(isr_request) => {
            let isr = partition.isr()?.apply_request(partition.leader_epoch, isr_request)?;
            let replica = |old: &Replica| {
                let in_sync = isr.contains(old.log);
                Replica { in_sync, is_adding: old.is_adding && !in_sync, ..old.clone() }
            };
            Some(Partition {
                replicas: partition.replicas.iter().map(replica).collect(),
                lost_replicas: partition
                    .lost_replicas
                    .iter()
                    .copied()
                    .filter(|lost| isr.contains(lost.log))
                    .collect(),
                isr_version: isr.version,
                ..partition.clone()
            })
        }
        LeaderRequest::ElectSelfUnclean(epoch) => partition
            .with_unclean_isr(changes.version(), |replica| partition.leader == Some(replica.log))
            .filter(|_| epoch == partition.leader_epoch),
        LeaderRequest::RebuildReplica(epoch, log) | LeaderRequest::RebuildFromVerifiedLeader(epoch, log) => {
            let is_verified = matches!(request, LeaderRequest::RebuildFromVerifiedLeader(..));
            let sources_min = if is_verified { 1 } else { REBUILD_SOURCE_REPLICAS_MIN };
            let corrupt_node = partition.replicas.iter().find(|replica| replica.log == log)?.node;
            let is_other = |replica: &&Replica| {
                replica.node != corrupt_node && replica.in_sync && changes.image.is_replica_live(replica)
            };
            let is_allowed = epoch == partition.leader_epoch
                && partition.replicas.iter().filter(is_other).count() >= sources_min
                && !partition.depends_on(corrupt_node);
            is_allowed.then(|| {
                partition.with_rebuilt_replica(
                    corrupt_node,
                    changes.allocate_log(),
                    changes.version(),
                    |_| true,
                )
            })
        }
    }
}
