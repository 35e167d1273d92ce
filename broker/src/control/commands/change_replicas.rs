//! What the leaders of one shard ask for: another in-sync set, or the end of their leadership.
//!
//! Nobody is told what came of it. A leader asks again until its image says so, and only that is refused which can never become right.

use std::hash::Hash;

use storage::types::{LeaderEpoch, LogId};

use crate::control::command::{Command, Decided, Decision, Refusal, Rules};
use crate::metadata::partition::{Partition, Replica};
use crate::metadata::records::Record;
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
}

impl Command for ChangeReplicas {
    type Answer = ();

    fn key(&self) -> impl Hash + Eq {}

    fn repeated(&self) -> Option<Refusal> {
        None
    }

    fn decide(&self, rules: &mut Rules<'_>) -> Decided<()> {
        let record = |(log, asked): &(LogId, Asked)| {
            let (topic, partition) =
                rules.image.partition_of(*log).filter(|(_, partition)| partition.leader == Some(*log))?;
            let changed = match *asked {
                Asked::Close(epoch) => {
                    (epoch == partition.leader_epoch).then(|| partition.closed(rules.image.version() + 1))?
                }
                Asked::Set(request) => {
                    let set = partition.in_sync()?.granted(partition.leader_epoch, request)?;
                    let replica =
                        |replica: &Replica| Replica { in_sync: set.has(replica.log), ..replica.clone() };
                    let replicas = partition.replicas.iter().map(replica).collect();
                    Partition { replicas, in_sync_version: set.version, ..partition.clone() }
                }
            };
            Some(Record::Partition {
                topic: topic.id.0,
                index: partition.index,
                state: Box::new(changed.record()),
            })
        };
        Ok(Decision { records: self.0.iter().filter_map(record).collect(), answer: () })
    }
}
