//! Decommissions a node or declares its disk lost (`UnregisterBroker`). The controller's reconciliation
//! carries out the consequences.

use broker_config::ids::NodeId;
use broker_metadata::image::{MetadataImage, Topic};
use broker_metadata::partition::Partition;
use broker_metadata::records::Record;
use broker_metadata::records::registration::NodeRegistration;
use tracing::warn;
use wire::kafka::ErrorCode;

use crate::command::{Command, CommandContext, CommandError, Decision, DecisionResult, Mode};

/// The maximum number of partitions that an error message lists.
const LISTED_PARTITIONS_MAX: usize = 10;

/// Applies a decommissioning action to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DecommissionNode(pub NodeId, pub DecommissionAction);

/// What to do with the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DecommissionAction {
    /// Moves the node's replicas away and then removes the node.
    Remove,
    /// Cancels the removal. Reassignments that have already started continue.
    Cancel,
    /// Declares the node's disk lost, so that an empty one can replace it.
    ReplaceDisk,
    /// Like [`Self::ReplaceDisk`], even if records are lost with the disk.
    ForceReplaceDisk,
}

impl Command for DecommissionNode {
    type Response = ();

    fn estimated_work(&self, image: &MetadataImage, _: Mode) -> u64 {
        image.partition_count() as u64
    }

    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<()> {
        context.work += self.estimated_work(context.image, context.mode);
        let (Self(node, action), image) = (*self, context.image);
        let registration = image.node(node).and_then(|node| node.registration.as_ref()).ok_or_else(|| {
            CommandError::new(
                ErrorCode::BrokerIdNotRegistered,
                format!("Broker ID {node} is not currently registered"),
            )
        })?;
        let set_decommissioning = |is_decommissioning| {
            Vec::from_iter((registration.is_decommissioning != is_decommissioning).then(|| {
                Record::Registration(Box::new(NodeRegistration {
                    is_decommissioning,
                    ..registration.clone()
                }))
            }))
        };
        let records = match action {
            DecommissionAction::Remove => check_removal(image, node).map(|()| set_decommissioning(true)),
            DecommissionAction::Cancel => Ok(set_decommissioning(false)),
            _ if registration.disk.is_none() => Ok(Vec::new()),
            _ => check_disk_loss(image, node, action == DecommissionAction::ForceReplaceDisk)
                .map(|()| vec![Record::LostDisk { node: node.0 }]),
        };
        if action == DecommissionAction::ForceReplaceDisk
            && records.as_ref().is_ok_and(|records| !records.is_empty())
            && let Some(partitions) = dependent_partitions(image, node)
        {
            warn!(%node, partitions, "declared a disk lost that may hold the only copy of some records");
        }
        Ok(Decision {
            records: records.map_err(|why| CommandError::new(ErrorCode::InvalidRequest, why))?,
            response: (),
        })
    }
}

/// Checks that the disk of `node` may be declared lost. Unless `allow_data_loss` is set, no partition may
/// depend on it.
pub(crate) fn check_disk_loss(
    image: &MetadataImage,
    node: NodeId,
    allow_data_loss: bool,
) -> Result<(), String> {
    if image.is_live(node) {
        return Err(format!("node {node} is still running with its registered disk"));
    }
    let lost = dependent_partitions(image, node).filter(|_| !allow_data_loss);
    lost.map_or(Ok(()), |partitions| {
        Err(format!(
            "node {node} may have the only copy of records in {partitions}: restore its disk, or accept \
         the loss with `corelane cluster replace {node} --allow-data-loss`"
        ))
    })
}

fn dependent_partitions(image: &MetadataImage, node: NodeId) -> Option<String> {
    list_partitions(image, |topic, partition| {
        !topic.config.is_in_memory() && partition.replica_on(node).is_some() && partition.depends_on(node)
    })
}

fn check_removal(image: &MetadataImage, node: NodeId) -> Result<(), String> {
    let remaining = image.assignable_nodes().filter(|other| other.id != node).count();
    if remaining == 0 {
        return Err(format!("node {node} is the last node that can host replicas"));
    }
    if image.nodes().all(|other| {
        other.id == node || other.is_decommissioning() || other.roles.voter_override == Some(false)
    }) {
        return Err(format!("node {node} is the only node that may vote: see `corelane cluster vote`"));
    }
    // Internal topics shrink with the cluster.
    if let Some(partitions) = list_partitions(image, |topic, partition| {
        !topic.internal && partition.target_nodes().len() > remaining
    }) {
        return Err(format!(
            "only {remaining} node(s) would remain, too few for the replicas of {partitions}: add a \
             node first, or reassign them to fewer replicas"
        ));
    }
    if image.is_live(node) || !image.has_disk(node) { Ok(()) } else { check_disk_loss(image, node, false) }
}

/// Lists the partitions that match `predicate` for an error message, or returns `None` if there are none.
fn list_partitions(image: &MetadataImage, predicate: impl Fn(&Topic, &Partition) -> bool) -> Option<String> {
    let mut matching = image.partitions().filter(|(topic, partition)| predicate(topic, partition));
    let listed: Vec<String> = matching
        .by_ref()
        .take(LISTED_PARTITIONS_MAX)
        .map(|(topic, partition)| format!("{}-{}", topic.name, partition.index))
        .collect();
    let more = match matching.count() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    (!listed.is_empty()).then(|| listed.join(", ") + &more)
}
