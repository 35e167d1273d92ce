//! Checks that committed data cannot be lost: at any moment, whichever ISR members take part in an election,
//! the winner must have everything that was ever below a high watermark.
//!
//! Clients would see a loss only if exactly the right nodes failed next. This checker detects that the loss
//! is possible.

use std::collections::BTreeMap;
use std::rc::Rc;

use broker_config::ids::NodeId;
use broker_metadata::image::MetadataImage;
use broker_shard::PartitionId;
use broker_shard::partition::Role;
use broker_shard::shard::Shard;
use storage::Log;
use storage::types::{LeaderEpoch, LogId, Offset};

use super::clients::TOPIC;
use crate::checkers::Verdict;

/// The end of the committed data, and the leader epoch of its last record.
type CommitPoint = (Offset, LeaderEpoch);

/// Tracks the commit point of each partition and the state of its replicas.
#[derive(Default)]
pub(super) struct CommitChecker {
    points: BTreeMap<PartitionId, CommitPoint>,
    /// Replica states by log ID. A node that is down has entries only if it was sampled as it went down.
    replicas: BTreeMap<LogId, ReplicaState>,
}

/// A snapshot of one replica's log.
#[derive(Debug)]
struct ReplicaState {
    node: NodeId,
    is_final: bool,
    marker_epoch: Option<LeaderEpoch>,
    start: Offset,
    committed: Offset,
    flushed: Offset,
    end: Offset,
    epochs: Vec<(LeaderEpoch, Offset)>,
}

impl ReplicaState {
    fn capture(node: NodeId, log: &Log) -> Self {
        let (start, flushed, end) = (log.start_offset(), log.flushed_offset(), log.end_offset());
        let (marker_epoch, committed) = (log.latest_marked_epoch(), log.high_watermark());
        Self { node, is_final: false, marker_epoch, start, committed, flushed, end, epochs: log.epochs() }
    }

    fn epoch_before(&self, end: Offset) -> Option<LeaderEpoch> {
        self.epochs.iter().rfind(|(_, begin)| *begin < end && self.start < end).map(|(epoch, _)| *epoch)
    }

    /// Returns an offset below both high watermarks at which the two replicas have different leader epochs,
    /// if there is one.
    fn divergence_from(&self, other: &ReplicaState) -> Option<Offset> {
        let (start, end) = (self.start.max(other.start), self.committed.min(other.committed));
        let epoch_starts = self.epochs.iter().chain(&other.epochs).map(|(_, begin)| start.max(*begin));
        let epoch = |state: &ReplicaState, at: Offset| state.epoch_before(Offset(at.0 + 1));
        epoch_starts.filter(|at| *at < end).find(|at| epoch(self, *at) != epoch(other, *at))
    }

    fn contains(&self, (end, epoch): CommitPoint) -> bool {
        self.start >= end || (self.end >= end && self.epoch_before(end) == Some(epoch))
    }
}

impl CommitChecker {
    /// Samples all replicas and checks them against `image`, which must be the newest image so far. Only the
    /// main topic and the offsets topic are checked, because other topics may be lost with a disk.
    pub(super) fn check(&mut self, shards: &[Rc<Shard>], image: &MetadataImage) -> Verdict {
        let topics = || [image.topic(TOPIC), image.offsets_topic()].into_iter().flatten();
        let (kept, before) =
            std::mem::take(&mut self.replicas).into_iter().partition(|(_, state)| state.is_final);
        let (before, mut settled): (BTreeMap<LogId, ReplicaState>, Vec<_>) = (before, Vec::new());
        self.replicas = kept;
        for shard in shards {
            for replica in
                shard.partitions().iter().filter(|replica| topics().any(|topic| topic.id == replica.id.topic))
            {
                let (log, state) =
                    (&replica.log, ReplicaState::capture(shard.image().local_node(), &replica.log));
                if log.is_offline() || log.is_gone() {
                    self.replicas.remove(&log.id());
                    continue;
                }
                if let Some(before) =
                    before.get(&log.id()).filter(|before| before.marker_epoch > state.marker_epoch)
                {
                    return Err(format!(
                        "the latest epoch start marker of log {} regressed from {before:?} to {state:?}",
                        log.id()
                    ));
                }
                let leadership = replica.leadership();
                if leadership.role == Role::Leader
                    && log.is_replicated()
                    && replica.check_established().is_ok()
                {
                    settled.push((replica.id, leadership.epoch));
                }
                let (end, known) = (log.high_watermark(), self.points.get(&replica.id).copied());
                if let Some(epoch) =
                    state.epoch_before(end).filter(|_| known.is_none_or(|known| known.0 <= end))
                {
                    if known.is_some_and(|known| !state.contains(known)) {
                        return Err(format!(
                            "log {} has committed up to {end}, but lacks {known:?}: {state:?}",
                            log.id()
                        ));
                    }
                    self.points.insert(replica.id, (end, epoch));
                }
                self.replicas.insert(log.id(), state);
            }
        }
        for (topic, partition) in
            topics().flat_map(|topic| topic.partitions.iter().map(move |each| (topic, each)))
        {
            let id = PartitionId { topic: topic.id, index: partition.index };
            let point = self.points.get(&id);
            let Some((point, isr)) = point.zip(partition.isr()) else { continue };
            let members: Vec<&ReplicaState> =
                isr.members().iter().filter_map(|log| self.replicas.get(log)).collect();
            if let Some(at) = members.windows(2).find_map(|pair| pair[0].divergence_from(pair[1])) {
                return Err(format!(
                    "{}-{} has diverged at committed offset {at}: {members:?}",
                    topic.name, partition.index
                ));
            }
            let marker_epoch = Some(partition.leader_epoch).filter(|epoch| settled.contains(&(id, *epoch)));
            if let Some(reason) =
                possible_loss(&members, isr.members().len().div_ceil(2), *point, marker_epoch)
            {
                return Err(format!(
                    "{}-{} has committed {point:?}, but {reason}: {isr:?} {members:?}",
                    topic.name, partition.index
                ));
            }
        }
        Ok(())
    }

    /// Retains the last sampled state of a node that is going down. The node must have been sampled in this
    /// step.
    pub(super) fn retain_final_state(&mut self, node: NodeId) {
        self.replicas.values_mut().filter(|state| state.node == node).for_each(|state| state.is_final = true);
    }
}

/// Returns why an election among `quorum` of the `members` could lose `point`, if it could. `marker_epoch` is
/// the epoch of a leader that considers its epoch start marker committed.
fn possible_loss(
    members: &[&ReplicaState],
    quorum: usize,
    point: CommitPoint,
    marker_epoch: Option<LeaderEpoch>,
) -> Option<&'static str> {
    if members.iter().filter(|member| member.marker_epoch < marker_epoch).count() >= quorum {
        return Some("an election quorum lacks the leader's epoch start marker");
    }
    if members.iter().filter(|member| !member.contains(point) || member.flushed < point.0).count() >= quorum {
        return Some("an election quorum has not flushed it");
    }
    let wins = |candidate: &ReplicaState| {
        members
            .iter()
            .filter(|other| (other.marker_epoch, other.end) <= (candidate.marker_epoch, candidate.end))
            .count()
            >= quorum
    };
    members
        .iter()
        .any(|member| !member.contains(point) && wins(member))
        .then_some("a member that lacks it could be elected")
}
