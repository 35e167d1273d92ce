//! What the leaders of one shard ask for: another in-sync set, or the end of their leadership.
//!
//! Nobody is told what came of it. A leader asks again until its image says so, and only that is refused which can never become right.

use std::hash::Hash;

use reactor::planted::{Planted, planted};
use storage::types::{LeaderEpoch, LogId};

use crate::control::command::{Command, Decided, Decision, Refusal, Rules};
use crate::limits::COPIES_BESIDE_DAMAGED;
use crate::metadata::moves::Changes;
use crate::metadata::partition::{Partition, Replica};
use crate::replication::in_sync::Request;

/// By the log of each leader, each once. One group of records: a topic is copied once for all of its partitions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangeReplicas(pub Vec<(LogId, Asked)>);

/// What one of them wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Asked {
    /// A member more or less.
    Set(Request),
    /// An election, behind this epoch.
    Close(LeaderEpoch),
    /// The same, and an empty log in place of this one, which is damaged.
    Renew(LeaderEpoch, LogId),
    /// An unclean one of itself, behind this epoch: it cannot read what the other members lack.
    Alone(LeaderEpoch),
}

impl Command for ChangeReplicas {
    type Answer = ();

    const IS_OF_CLIENT: bool = false;

    fn key(&self) -> impl Hash + Eq {}

    fn repeated(&self) -> Option<Refusal> {
        None
    }

    fn decide(&self, rules: &mut Rules<'_>) -> Decided<()> {
        let mut changes = Changes::new(rules.image);
        for (log, asked) in &self.0 {
            if let Some((topic, partition)) = rules.image.partition_of(*log)
                && partition.leader == Some(*log)
                && let Some(changed) = granted(&mut changes, partition, *asked)
            {
                changes.put(topic.id, partition, changed);
            }
        }
        Ok(Decision { records: changes.records, answer: () })
    }
}

fn granted(changes: &mut Changes<'_>, partition: &Partition, asked: Asked) -> Option<Partition> {
    match asked {
        Asked::Close(epoch)
            if epoch == partition.leader_epoch && planted(Planted::HandOverWithoutClosing) =>
        {
            let is_next = |each: &&Replica| {
                each.in_sync && changes.image.is_live(each.node) && partition.leader != Some(each.log)
            };
            let leader = partition.replicas.iter().find(is_next).map(|next| next.log);
            Some(Partition { leader, ..partition.closed(changes.version()) })
        }
        Asked::Close(epoch) => {
            (epoch == partition.leader_epoch).then(|| partition.in_next_epoch(changes.version()))
        }
        Asked::Set(request) => {
            let set = partition.in_sync()?.granted(partition.leader_epoch, request)?;
            let replica = |was: &Replica| {
                let in_sync = set.has(was.log);
                Replica { in_sync, growing: was.growing && !in_sync, ..was.clone() }
            };
            Some(Partition {
                replicas: partition.replicas.iter().map(replica).collect(),
                given_up: partition.given_up.iter().copied().filter(|gone| set.has(gone.log)).collect(),
                in_sync_version: set.version,
                ..partition.clone()
            })
        }
        Asked::Alone(epoch) => partition
            .among(changes.version(), |replica| partition.leader == Some(replica.log))
            .filter(|_| epoch == partition.leader_epoch),
        Asked::Renew(epoch, log) => {
            let damaged = partition.replicas.iter().find(|replica| replica.log == log)?.node;
            let is_other =
                |each: &&Replica| each.node != damaged && each.in_sync && changes.image.is_live(each.node);
            let may = epoch == partition.leader_epoch
                && partition.replicas.iter().filter(is_other).count() >= COPIES_BESIDE_DAMAGED
                && !partition.is_lost_with(damaged);
            may.then(|| partition.renewed((damaged, changes.new_log()), changes.version(), |_| true))
        }
    }
}
