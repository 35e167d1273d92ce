//! A way on when most voters are lost for good: a survivor, stopped, becomes the only voter, with the metadata that it has. Decision 0024.
//!
//! These may lack the newest changes, and nothing may be given out twice: so all that counts leaps ahead. Nodes that were not named as lost take
//! the survivor's metadata in place of their own; those that were hear from it that they have no seat.

use std::path::Path;

use reactor::planted::{Planted, planted};
use storage::types::LeaderEpoch;

use super::ControlError;
use super::membership::{Membership, Who, groups_of, nobody};
use crate::ids::NodeId;
use crate::metadata::image::{Inconsistent, MetadataImage};
use crate::metadata::partition::Partition;
use crate::metadata::records::Record;
use crate::quorum::Point;

/// More than a node that was behind can have missed of terms, entries, versions, logs and epochs.
const LEAP: u32 = 1 << 24;
/// Epochs have 31 bits.
const EPOCH_LEAP: i32 = 1 << 20;

/// What a recovery comes to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recovery {
    /// The survivor.
    pub node: NodeId,
    /// How far its metadata go.
    pub last: Point,
    /// The other nodes that are left.
    pub others: Vec<NodeId>,
    /// Partitions whose newest records may have been on lost nodes alone, as `topic-index`.
    pub short: Vec<String>,
    /// Those that had no replica on another.
    pub empty: Vec<String>,
}

/// Of the metadata log in `dir`, which no process uses. Nothing is changed unless it is `meant`: then it has to be told how far the
/// metadata of the other survivors go. By older ones than theirs, their newer replicas would be removed or cut.
///
/// # Errors
/// The folder is no member's, the nodes that are `lost` are not what this is for, or the log cannot be read or written.
pub fn recover(dir: &Path, lost: &[NodeId], meant: Option<&[Point]>) -> Result<Recovery, ControlError> {
    let mut membership = Membership::open(dir, 1)?;
    let (who, (stored, base)) = (membership.who()?, membership.stored(nobody())?);
    let (entries, term, voters) = stored.all();
    // What it does not know to be committed may be.
    let mut image =
        groups_of(entries).and_then(|groups| base.replay(&groups)).map_err(ControlError::Inconsistent)?;
    if image.seats().is_none() {
        let seats: Vec<Record> =
            who.founding.seats().all.into_iter().map(Box::new).map(Record::Seat).collect();
        image = image.replay(&[seats]).map_err(ControlError::Inconsistent)?;
    }
    let (node, refuse) = (who.member.node, |why: String| Err(ControlError::Cluster(why)));
    if !image.seats().is_some_and(|seats| seats.has(who.member)) || image.cluster_id().is_empty() {
        return refuse(format!("node {node} has no metadata that it is a node of: recover from another"));
    }
    if let Some(wrong) = lost.iter().find(|lost| **lost == node || image.node(**lost).is_none()) {
        let others: Vec<String> =
            image.nodes().filter(|other| other.id != node).map(|other| other.id.to_string()).collect();
        return refuse(format!(
            "node {wrong} is none of the others: this folder is of node {node}, and knows {}",
            others.join(", ")
        ));
    }
    if voters.most(|voter| !lost.contains(&voter.node) && image.has_disk(voter.node)) {
        return refuse(
            "most voters are left: start them, and use `corelane cluster replace` or `remove`".to_owned(),
        );
    }
    let those = |so: &dyn Fn(&Partition) -> bool| {
        image
            .partitions()
            .filter(|(_, each)| so(each))
            .map(|(topic, each)| format!("{}-{}", topic.name, each.index))
            .collect()
    };
    let is_empty =
        |partition: &Partition| partition.replicas.iter().all(|replica| lost.contains(&replica.node));
    let short = those(&|each| !is_empty(each) && !each.can_elect(|replica| !lost.contains(&replica.node)));
    let others = image
        .nodes()
        .map(|other| other.id)
        .filter(|id| *id != node && !lost.contains(id) && image.has_disk(*id))
        .collect();
    let base = stored.base().last;
    let last = Point {
        term: entries.last().map_or(base.term, |last| last.term),
        index: base.index + entries.len() as u64,
    };
    let recovery = Recovery { node, last, others, short, empty: those(&is_empty) };
    let image = without(&image, lost).map_err(ControlError::Inconsistent)?;
    if let Some(theirs) = meant {
        recovery.check_newest(theirs).map_err(ControlError::Cluster)?;
        let (who, leap) = (Who { seats: image.seats().unwrap_or_default(), ..who }, u64::from(LEAP));
        let last = Point { term: term + leap, index: last.index + leap };
        membership.begin_anew(&who, (image.state(), image.version()), last)?;
    }
    Ok(recovery)
}

impl Recovery {
    fn check_newest(&self, theirs: &[Point]) -> Result<(), String> {
        if theirs.len() < self.others.len() {
            let others: Vec<String> = self.others.iter().map(ToString::to_string).collect();
            return Err(format!(
                "other nodes are left ({}): run this without --yes on each, and give the positions that they show with --others",
                others.join(", ")
            ));
        }
        if theirs.iter().any(|other| *other > self.last) {
            return Err("another node that is left has newer metadata: recover from that one".to_owned());
        }
        // Of two that were both made the only voter, neither could follow the other.
        let is_tie = theirs.iter().all(|other| *other == self.last);
        match self.others.first().filter(|lowest| is_tie && **lowest < self.node) {
            Some(lowest) => {
                Err(format!("node {lowest} has the same metadata: recover from that one, and from no other"))
            }
            None => Ok(()),
        }
    }
}

fn without(image: &MetadataImage, lost: &[NodeId]) -> Result<MetadataImage, Inconsistent> {
    let version = image.version() + u64::from(LEAP);
    let epoch_leap = if planted(Planted::NumbersTwice) { 0 } else { EPOCH_LEAP };
    let mut records = vec![Record::NextLogId { next: image.next_log().0 + u64::from(LEAP) }];
    for (topic, partition) in image.partitions() {
        let leader_epoch = LeaderEpoch(partition.leader_epoch.0.saturating_add(epoch_leap));
        let in_sync_version = partition.in_sync_version.saturating_add(EPOCH_LEAP.unsigned_abs());
        let state = Partition { in_sync_version, leader_epoch, ..partition.clone() }
            .in_next_epoch(version + 1)
            .record();
        records.push(Record::Partition { topic: topic.id.0, index: partition.index, state: Box::new(state) });
    }
    records.extend(image.nodes().map(|node| Record::Life { node: node.id.0, is_live: false }));
    records.extend(lost.iter().map(|node| Record::LostDisk { node: node.0 }));
    image.clone().at_version(version).replay(&[records])
}
