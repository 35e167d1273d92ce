//! Takes a node out of its cluster, or its disk (`UnregisterBroker`). What follows from that is the controller's duty.

use std::hash::Hash;

use tracing::warn;
use wire::kafka::ErrorCode;

use crate::control::command::{Command, Decided, Decision, Mode, Refusal, Rules};
use crate::ids::NodeId;
use crate::metadata::image::{MetadataImage, Topic};
use crate::metadata::partition::Partition;
use crate::metadata::records::Record;
use crate::metadata::records::seat::Seat;

/// So many partitions are named in a refusal.
const NAMED_MAX: usize = 10;

/// See the module.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetireNode(pub NodeId, pub Retirement);

/// What is to become of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retirement {
    /// Its replicas move away, and then it is forgotten.
    Remove,
    /// It stays after all. What has begun to move goes on.
    Keep,
    /// Its disk is lost, and an empty one may take its place,
    Replace,
    /// even where records go with that.
    ReplaceAndLose,
}

impl Command for RetireNode {
    type Answer = ();

    fn key(&self) -> impl Hash + Eq {}

    fn repeated(&self) -> Option<Refusal> {
        None
    }

    fn work(&self, image: &MetadataImage, _: Mode) -> u64 {
        image.partition_count() as u64
    }

    fn decide(&self, rules: &mut Rules<'_>) -> Decided<()> {
        rules.work += self.work(rules.image, rules.mode);
        let (Self(node, retirement), image) = (*self, rules.image);
        let seat = image.node(node).and_then(|node| node.seat.as_ref()).ok_or_else(|| {
            Refusal::new(
                ErrorCode::BrokerIdNotRegistered,
                format!("Broker ID {node} is not currently registered"),
            )
        })?;
        let leaves = |is_leaving| {
            Vec::from_iter(
                (seat.is_leaving != is_leaving)
                    .then(|| Record::Seat(Box::new(Seat { is_leaving, ..seat.clone() }))),
            )
        };
        let records = match retirement {
            Retirement::Remove => check_removal(image, node).map(|()| leaves(true)),
            Retirement::Keep => Ok(leaves(false)),
            _ if seat.disk.is_none() => Ok(Vec::new()),
            _ => check_loss(image, node, retirement == Retirement::ReplaceAndLose)
                .map(|()| vec![Record::LostDisk { node: node.0 }]),
        };
        if retirement == Retirement::ReplaceAndLose
            && records.as_ref().is_ok_and(|records| !records.is_empty())
            && let Some(partitions) = lost_with(image, node)
        {
            warn!(%node, partitions, "a disk is given up that may have the only copy of records");
        }
        Ok(Decision {
            records: records.map_err(|why| Refusal::new(ErrorCode::InvalidRequest, why))?,
            answer: (),
        })
    }
}

/// Whether the disk of a node may be given up.
pub(in crate::control) fn check_loss(
    image: &MetadataImage,
    node: NodeId,
    may_lose: bool,
) -> Result<(), String> {
    if image.is_live(node) {
        return Err(format!("node {node} is up with the disk that it had"));
    }
    let lost = lost_with(image, node).filter(|_| !may_lose);
    lost.map_or(Ok(()), |those| {
        Err(format!("node {node} may have the only copy of records of {those}: bring its disk back, or give them up with `corelane cluster replace {node} --lose-them`"))
    })
}

fn lost_with(image: &MetadataImage, node: NodeId) -> Option<String> {
    those(image, |_, partition| partition.replica_on(node).is_some() && partition.is_lost_with(node))
}

fn check_removal(image: &MetadataImage, node: NodeId) -> Result<(), String> {
    let left = image.staying().filter(|other| other.id != node).count();
    if left == 0 {
        return Err(format!("node {node} is the last one"));
    }
    if image.nodes().all(|other| other.id == node || other.is_leaving() || other.traits.votes == Some(false))
    {
        return Err(format!("no node but {node} may vote: see `corelane cluster vote`"));
    }
    // The broker's own topics shrink with their cluster.
    if let Some(those) = those(image, |topic, partition| !topic.internal && partition.target().len() > left) {
        return Err(format!(
            "{left} would be left, too few for the replicas of {those}: add a node first, or reassign them to fewer"
        ));
    }
    if image.is_live(node) || !image.has_disk(node) { Ok(()) } else { check_loss(image, node, false) }
}

fn those(image: &MetadataImage, so: impl Fn(&Topic, &Partition) -> bool) -> Option<String> {
    let mut all = image.partitions().filter(|(topic, partition)| so(topic, partition));
    let named: Vec<String> =
        all.by_ref().take(NAMED_MAX).map(|(topic, each)| format!("{}-{}", topic.name, each.index)).collect();
    let more = match all.count() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    (!named.is_empty()).then(|| named.join(", ") + &more)
}
