//! Gives partitions other nodes or other leaders (`AlterPartitionReassignments`, `ElectLeaders`). The steps are [`Changes`]'.

use std::collections::BTreeSet;
use std::hash::Hash;

use tracing::warn;
use wire::kafka::{ErrorCode, Uuid};

use super::new_partitions::manual;
use crate::control::command::{Command, Decided, Decision, Mode, Outcomes, Refusal, Rules};
use crate::metadata::image::MetadataImage;
use crate::metadata::moves::Changes;
use crate::metadata::partition::Partition;
use crate::metadata::view::{AskedPartition, Operation, TopicRef};

/// By topic and index. One group of records: a topic is copied once for all of its partitions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MovePartitions(pub Vec<(Uuid, i32, Wish)>);

/// What is wanted of one of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Wish {
    /// To be on these brokers.
    To(Vec<i32>),
    /// To go back to where its move began.
    Cancel,
    /// That its preferred replica leads.
    Preferred,
    /// That the best of its live replicas leads, whatever it lacks. Ordinary elections that began up to this version have had their time.
    Unclean(u64),
}

impl Command for MovePartitions {
    type Answer = Outcomes<()>;

    fn key(&self) -> impl Hash + Eq {}

    fn repeated(&self) -> Option<Refusal> {
        None
    }

    fn work(&self, _: &MetadataImage, _: Mode) -> u64 {
        self.0.len() as u64
    }

    fn decide(&self, rules: &mut Rules<'_>) -> Decided<Outcomes<()>> {
        let (mut changes, mut seen, view) =
            (Changes::new(rules.image), BTreeSet::new(), rules.image.seen_by_operator());
        let mut forced = Vec::new();
        let one = |(topic, index, wish): &(Uuid, i32, Wish)| {
            let asked =
                AskedPartition { topic: TopicRef::Id(*topic), index: *index, operation: Operation::Describe };
            let (named, partition) = view.find_partition(asked)?;
            if !seen.insert((topic.0, *index)) {
                return Err(Refusal::new(ErrorCode::InvalidRequest, "The partition is named twice."));
            }
            let after = wished(&changes, partition, wish)?;
            forced.extend(
                (matches!(wish, Wish::Unclean(_)) && after != *partition).then_some((&named.name, *index)),
            );
            changes.put(*topic, partition, after);
            Ok(())
        };
        let answer = self.0.iter().map(one).collect();
        if let Some((topic, partition)) = forced.first() {
            warn!(%topic, partition, partitions = forced.len(), "an unclean election may lose records");
        }
        rules.work += self.0.len() as u64;
        Ok(Decision { records: changes.records, answer })
    }
}

fn wished(changes: &Changes<'_>, partition: &Partition, wish: &Wish) -> Result<Partition, Refusal> {
    let image = changes.image;
    match wish {
        Wish::To(brokers) => {
            let nodes = manual(image, brokers, None)?.nodes;
            Ok(if nodes == partition.target() { partition.clone() } else { partition.moved_to(nodes) })
        }
        Wish::Cancel => {
            let none = || {
                Refusal::new(ErrorCode::NoReassignmentInProgress, "No partition reassignment is in progress.")
            };
            let mut from = partition.moving.as_ref().ok_or_else(none)?.from.clone();
            // It may have been removed since.
            from.retain(|node| image.node(*node).is_some());
            let now = || partition.replicas.iter().map(|replica| replica.node).collect();
            Ok(partition.moved_to(if from.is_empty() { now() } else { from }))
        }
        Wish::Preferred if partition.moving.as_ref().is_some_and(|moving| moving.from != moving.to) => {
            Err(Refusal::new(ErrorCode::PreferredLeaderNotAvailable, "The partition is being reassigned."))
        }
        Wish::Preferred => Ok(partition.moved_to(partition.target())),
        Wish::Unclean(overdue)
            if partition.closed_at > *overdue
                && partition.can_elect(|replica| image.is_live(replica.node)) =>
        {
            Ok(partition.clone())
        }
        Wish::Unclean(_) => unclean(changes, partition),
    }
}

/// As it is where it has a leader, or all of its members.
pub(in crate::control) fn unclean(
    changes: &Changes<'_>,
    partition: &Partition,
) -> Result<Partition, Refusal> {
    let image = changes.image;
    // Not only where too few are live: one of these may be damaged, and never answer.
    let all_are_live =
        partition.replicas.iter().all(|replica| !replica.in_sync || image.is_live(replica.node));
    if image.serving(partition).is_some() || (all_are_live && partition.given_up.is_empty()) {
        return Ok(partition.clone());
    }
    // A member that is left was counted on for more than one that had to go.
    partition
        .among(changes.version(), |replica| replica.in_sync && image.is_live(replica.node))
        .or_else(|| partition.among(changes.version(), |replica| image.is_live(replica.node)))
        .ok_or_else(|| {
            Refusal::new(
                ErrorCode::EligibleLeadersNotAvailable,
                "Eligible topic partition leaders are not available.",
            )
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::listener::ListenerId;
    use crate::config::{BrokerConfig, Settings};
    use crate::ids::NodeId;
    use crate::metadata::image::Local;
    use crate::metadata::records::seat::Seat;
    use crate::metadata::records::{PartitionRecord, Record};
    use crate::session::Session;

    const TOPIC: Uuid = Uuid([1; 16]);
    const CLOSED_AT: u64 = 2;

    /// Of three replicas in sync, none of which leads.
    fn is_forced(live: &[i32], overdue: u64) -> bool {
        let config = BrokerConfig::new(Settings::default()).unwrap();
        let mut records = vec![Record::Topic { topic: TOPIC.0, name: "t".to_owned() }];
        for node in 1..=3 {
            records.push(Record::Seat(Box::new(Seat::new(NodeId(node), node as u64))));
            records.push(Record::Life { node, is_live: true });
        }
        let partition = |state| Record::Partition { topic: TOPIC.0, index: 0, state: Box::new(state) };
        records.push(partition(PartitionRecord::new((1..=3).zip(1..), 0)));
        let empty =
            MetadataImage::empty(Local { node: NodeId(1), settings: config.settings.clone() }).unwrap();
        let image = empty.apply(&records).unwrap().image;
        let mut records = vec![partition(image.partitions().next().unwrap().1.closed(CLOSED_AT).record())];
        records.extend(
            (1..=3).filter(|node| !live.contains(node)).map(|node| Record::Life { node, is_live: false }),
        );
        let (image, session) =
            (image.apply(&records).unwrap().image, Session::new(ListenerId(0), ([127, 0, 0, 1], 1).into()));
        let mut rules = Rules::new(&image, &config, &session, Mode::Apply);
        !MovePartitions(vec![(TOPIC, 0, Wish::Unclean(overdue))])
            .decide(&mut rules)
            .unwrap()
            .records
            .is_empty()
    }

    #[test]
    fn an_unclean_election_waits_for_an_ordinary_one_that_has_enough_members() {
        assert!(!is_forced(&[2, 3], CLOSED_AT - 1));
        assert!(is_forced(&[2, 3], CLOSED_AT) && is_forced(&[3], CLOSED_AT - 1));
    }
}
