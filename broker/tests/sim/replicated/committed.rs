//! What was once below a high watermark stays: at any moment, whichever members would answer an election, the one that it chooses has all of it.
//!
//! Clients see a loss only when just the right nodes fail next. This sees that they could.

use std::collections::BTreeMap;
use std::rc::Rc;

use broker::ids::NodeId;
use broker::metadata::image::MetadataImage;
use broker::shard::PartitionId;
use broker::shard::partition::Role;
use broker::shard::shard::Shard;
use storage::Log;
use storage::types::{LeaderEpoch, LogId, Offset};

use super::clients::TOPIC;
use crate::checkers::Verdict;

/// The end of what is committed, and the epoch of the last record before it.
type Point = (Offset, LeaderEpoch);

/// See the module.
#[derive(Default)]
pub(super) struct Committed {
    points: BTreeMap<PartitionId, Point>,
    /// Of nodes that are down only if they were seen as they went.
    replicas: BTreeMap<LogId, Has>,
}

#[derive(Debug)]
struct Has {
    node: NodeId,
    is_last_word: bool,
    mark: Option<LeaderEpoch>,
    start: Offset,
    committed: Offset,
    flushed: Offset,
    end: Offset,
    epochs: Vec<(LeaderEpoch, Offset)>,
}

impl Has {
    fn of(node: NodeId, log: &Log) -> Self {
        let (start, flushed, end) = (log.start_offset(), log.flushed_offset(), log.end_offset());
        let (mark, committed) = (log.newest_mark(), log.high_watermark());
        Self { node, is_last_word: false, mark, start, committed, flushed, end, epochs: log.epochs() }
    }

    fn epoch_before(&self, end: Offset) -> Option<LeaderEpoch> {
        self.epochs.iter().rfind(|(_, begin)| *begin < end && self.start < end).map(|(epoch, _)| *epoch)
    }

    /// Below both high watermarks, an offset that the two have from different epochs.
    fn parts_from(&self, other: &Has) -> Option<Offset> {
        let (start, end) = (self.start.max(other.start), self.committed.min(other.committed));
        let begins = self.epochs.iter().chain(&other.epochs).map(|(_, begin)| start.max(*begin));
        let epoch = |has: &Has, at: Offset| has.epoch_before(Offset(at.0 + 1));
        begins.filter(|at| *at < end).find(|at| epoch(self, *at) != epoch(other, *at))
    }

    fn has(&self, (end, epoch): Point) -> bool {
        self.start >= end || (self.end >= end && self.epoch_before(end) == Some(epoch))
    }
}

impl Committed {
    /// By the newest image that there has been. The records of other topics may go with a disk.
    pub(super) fn look(&mut self, shards: &[Rc<Shard>], image: &MetadataImage) -> Verdict {
        let topics = || [image.topic(TOPIC), image.offsets_topic()].into_iter().flatten();
        let (kept, before) =
            std::mem::take(&mut self.replicas).into_iter().partition(|(_, has)| has.is_last_word);
        let (before, mut settled): (BTreeMap<LogId, Has>, Vec<_>) = (before, Vec::new());
        self.replicas = kept;
        for shard in shards {
            for each in
                shard.partitions().iter().filter(|each| topics().any(|topic| topic.id == each.id.topic))
            {
                let (log, has) = (&each.log, Has::of(shard.image().local_node(), &each.log));
                if log.is_offline() || log.is_gone() {
                    self.replicas.remove(&log.id());
                    continue;
                }
                if let Some(before) = before.get(&log.id()).filter(|before| before.mark > has.mark) {
                    return Err(format!("the newest mark of log {} goes back: {before:?} {has:?}", log.id()));
                }
                let leadership = each.leadership();
                if leadership.role == Role::Leader && log.is_replicated() && each.check_settled().is_ok() {
                    settled.push((each.id, leadership.epoch));
                }
                let (end, known) = (log.high_watermark(), self.points.get(&each.id).copied());
                if let Some(epoch) =
                    has.epoch_before(end).filter(|_| known.is_none_or(|known| known.0 <= end))
                {
                    if known.is_some_and(|known| !has.has(known)) {
                        return Err(format!(
                            "log {} has committed {end}, and lacks {known:?}: {has:?}",
                            log.id()
                        ));
                    }
                    self.points.insert(each.id, (end, epoch));
                }
                self.replicas.insert(log.id(), has);
            }
        }
        for (topic, partition) in
            topics().flat_map(|topic| topic.partitions.iter().map(move |each| (topic, each)))
        {
            let id = PartitionId { topic: topic.id, index: partition.index };
            let point = self.points.get(&id);
            let Some((point, set)) = point.zip(partition.in_sync()) else { continue };
            let members: Vec<&Has> = set.members().iter().filter_map(|log| self.replicas.get(log)).collect();
            if let Some(at) = members.windows(2).find_map(|pair| pair[0].parts_from(pair[1])) {
                return Err(format!(
                    "{}-{} has offset {at} from two epochs: {members:?}",
                    topic.name, partition.index
                ));
            }
            let mark = Some(partition.leader_epoch).filter(|epoch| settled.contains(&(id, *epoch)));
            if let Some(why) = loss(&members, set.members().len().div_ceil(2), (*point, mark)) {
                return Err(format!(
                    "{}-{} has committed {point:?}, and {why}: {set:?} {members:?}",
                    topic.name, partition.index
                ));
            }
        }
        Ok(())
    }

    /// A node goes down, and was looked at in this step.
    pub(super) fn keep(&mut self, node: NodeId) {
        self.replicas.values_mut().filter(|has| has.node == node).for_each(|has| has.is_last_word = true);
    }
}

/// `mark` is that of a leader who counts it as committed.
fn loss(
    members: &[&Has],
    answers: usize,
    (point, mark): (Point, Option<LeaderEpoch>),
) -> Option<&'static str> {
    if members.iter().filter(|each| each.mark < mark).count() >= answers {
        return Some("enough members for an election lack their leader's mark");
    }
    if members.iter().filter(|each| !each.has(point) || each.flushed < point.0).count() >= answers {
        return Some("enough members for an election have not synced it");
    }
    let wins = |one: &Has| {
        members.iter().filter(|other| (other.mark, other.end) <= (one.mark, one.end)).count() >= answers
    };
    members
        .iter()
        .any(|each| !each.has(point) && wins(each))
        .then_some("a member that lacks it could be elected")
}
