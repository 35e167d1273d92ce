//! Disaster recovery after a majority of the voters is permanently lost.
//!
//! A stopped survivor becomes the only voter, with whatever metadata it has. That metadata may lack the
//! latest changes, and no id may be issued twice, so all counters jump ahead. The other survivors replace
//! their metadata with this node's. Nodes that were declared lost learn from it that they are no longer
//! registered.

use std::path::Path;

use broker_config::ids::NodeId;
use broker_consensus::quorum::LogPosition;
use broker_metadata::image::{InconsistentMetadata, MetadataImage};
use broker_metadata::partition::Partition;
use broker_metadata::records::Record;
use broker_metadata::records::remote::RemoteRecord;
use reactor::injected_bugs::{InjectedBug, is_injected};
use storage::types::LeaderEpoch;

use super::ControlError;
use super::membership::{MemberIdentity, Membership, decode_entries, placeholder_context};

/// The jump in terms, indexes, image versions and log ids. It exceeds what a lagging node can have missed.
const COUNTER_JUMP: u32 = 1 << 24;
/// The jump in leader epochs and ISR versions. It is smaller because epochs have only 31 bits.
const EPOCH_JUMP: i32 = 1 << 20;

/// The effects of a recovery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveryPlan {
    /// The id of the surviving node.
    pub node: NodeId,
    /// The position of its last metadata entry.
    pub last: LogPosition,
    /// The other surviving nodes.
    pub others: Vec<NodeId>,
    /// The partitions, as `topic-index`, whose latest records may have been only on lost nodes.
    pub at_risk: Vec<String>,
    /// The partitions whose replicas were all on lost nodes.
    pub empty: Vec<String>,
}

/// Plans a recovery from the metadata log in `dir`, which no process may be using, and executes it if
/// `confirmed` is given.
///
/// `confirmed` lists the metadata positions of the other survivors. Recovering from older metadata than
/// theirs would delete or truncate their newer replicas.
///
/// # Errors
/// Fails if the directory does not belong to a cluster member, if `lost` does not call for a recovery, if
/// another survivor should be used, or if the log cannot be read or written.
pub fn recover(
    dir: &Path,
    lost: &[NodeId],
    confirmed: Option<&[LogPosition]>,
) -> Result<RecoveryPlan, ControlError> {
    let mut membership = Membership::open(dir, 1)?;
    let (identity, (stored, base)) =
        (membership.identity()?, membership.recover_raft_state(placeholder_context())?);
    let (entries, term, voters) = stored.parts();
    // Replay all entries: those that are not known to be committed may still be.
    let mut image = decode_entries(entries)
        .and_then(|batches| base.replay(&batches))
        .map_err(ControlError::Inconsistent)?;
    if image.registrations().is_none() {
        let registrations: Vec<Record> = identity
            .bootstrap
            .registrations()
            .nodes
            .into_iter()
            .map(Box::new)
            .map(Record::Registration)
            .collect();
        image = image.replay(&[registrations]).map_err(ControlError::Inconsistent)?;
    }
    let (node, fail) = (identity.member.node, |reason: String| Err(ControlError::Cluster(reason)));
    if !image.registrations().is_some_and(|registrations| registrations.contains(identity.member))
        || image.cluster_id().is_empty()
    {
        return fail(format!("node {node} is not registered in its own metadata: recover from another node"));
    }
    if let Some(invalid) = lost.iter().find(|lost| **lost == node || image.node(**lost).is_none()) {
        let others: Vec<String> =
            image.nodes().filter(|other| other.id != node).map(|other| other.id.to_string()).collect();
        return fail(format!(
            "node {invalid} is not a peer: this data directory belongs to node {node}, whose peers are {}",
            others.join(", ")
        ));
    }
    if voters.majority(|voter| !lost.contains(&voter.node) && image.has_disk(voter.node)) {
        return fail(
            "a majority of the voters has survived: start them, and use `corelane cluster replace` or \
             `remove`"
                .to_owned(),
        );
    }
    let partitions_where = |predicate: &dyn Fn(&Partition) -> bool| {
        image
            .partitions()
            .filter(|(_, partition)| predicate(partition))
            .map(|(topic, partition)| format!("{}-{}", topic.name, partition.index))
            .collect()
    };
    let is_empty =
        |partition: &Partition| partition.replicas.iter().all(|replica| lost.contains(&replica.node));
    let at_risk = partitions_where(&|partition| {
        !is_empty(partition) && !partition.can_elect(|replica| !lost.contains(&replica.node))
    });
    let others = image
        .nodes()
        .map(|other| other.id)
        .filter(|id| *id != node && !lost.contains(id) && image.has_disk(*id))
        .collect();
    let base = stored.base().last;
    let last = LogPosition {
        term: entries.last().map_or(base.term, |last| last.term),
        index: base.index + entries.len() as u64,
    };
    let recovery = RecoveryPlan { node, last, others, at_risk, empty: partitions_where(&is_empty) };
    let image = recovered_image(&image, lost).map_err(ControlError::Inconsistent)?;
    if let Some(peer_positions) = confirmed {
        recovery.check_newest(peer_positions).map_err(ControlError::Cluster)?;
        let (identity, jump) = (
            MemberIdentity { registrations: image.registrations().unwrap_or_default(), ..identity },
            u64::from(COUNTER_JUMP),
        );
        let last = LogPosition { term: term + jump, index: last.index + jump };
        membership.reset_as_sole_voter(&identity, image.snapshot_records(), image.version(), last)?;
    }
    Ok(recovery)
}

impl RecoveryPlan {
    fn check_newest(&self, peer_positions: &[LogPosition]) -> Result<(), String> {
        if peer_positions.len() < self.others.len() {
            let others: Vec<String> = self.others.iter().map(ToString::to_string).collect();
            return Err(format!(
                "other nodes have survived ({}): run this command without --yes on each, and pass the \
                 positions that they print with --others",
                others.join(", ")
            ));
        }
        if peer_positions.iter().any(|other| *other > self.last) {
            return Err("another surviving node has newer metadata: recover from that node".to_owned());
        }
        // Break ties by node id: if two nodes each became the only voter, neither could follow the other.
        let is_tie = peer_positions.iter().all(|other| *other == self.last);
        match self.others.first().filter(|lowest| is_tie && **lowest < self.node) {
            Some(lowest) => Err(format!("node {lowest} has the same metadata: recover from that node only")),
            None => Ok(()),
        }
    }
}

/// Returns the image with all counters advanced, all nodes fenced and the disks of the `lost` nodes declared
/// lost.
fn recovered_image(image: &MetadataImage, lost: &[NodeId]) -> Result<MetadataImage, InconsistentMetadata> {
    let version = image.version() + u64::from(COUNTER_JUMP);
    let epoch_jump = if is_injected(InjectedBug::RecoveryReusesEpochs) { 0 } else { EPOCH_JUMP };
    let mut records = vec![Record::NextLogId { next: image.next_log().0 + u64::from(COUNTER_JUMP) }];
    for (topic, partition) in image.partitions() {
        let leader_epoch = LeaderEpoch(partition.leader_epoch.0.saturating_add(epoch_jump));
        let in_sync_version = partition.isr_version.saturating_add(EPOCH_JUMP.unsigned_abs());
        let state = Partition { isr_version: in_sync_version, leader_epoch, ..partition.clone() }
            .in_next_epoch(version + 1)
            .to_record();
        records.push(Record::Partition { topic: topic.id.0, index: partition.index, state: Box::new(state) });
    }
    records.extend(image.nodes().map(|node| Record::Liveness { node: node.id.0, is_live: false }));
    records.extend(lost.iter().map(|node| Record::LostDisk { node: node.0 }));
    // The bucket may have newer pointers, and the lost nodes may still be writing to it.
    if !image.remote().owners.is_empty() {
        records.push(RemoteRecord::Fence("the metadata was recovered from a single node".to_owned()).into());
    }
    image.clone().at_version(version).replay(&[records])
}
