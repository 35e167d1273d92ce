//! From members and topics to targets. Works on a copy, with pauses, so the group may go on meanwhile.

use std::collections::BTreeMap;
use std::sync::Arc;

use wire::kafka::message::Pace;
use wire::kafka::{Str, Uuid};

use super::catalog::Catalog;
use super::entry::{TARGET_PARTITION_BYTES, owning_bytes};
use super::matching::Matched;
use super::member::{Member, Partition, Terms};
use super::state::Members;
use crate::coordinator::group::assignor::{Assignor, Divided, Division, work};
use crate::coordinator::limits;

/// All that a plan is made of.
pub struct Planning {
    pub(super) epoch: i32,
    /// Of the topics for which the targets were made, if these are of this epoch.
    pub(super) hash: Option<i64>,
    pub(super) members: Members,
    pub(super) matched: BTreeMap<Str, Arc<Matched>>,
    pub(super) assignor: Assignor,
    pub(super) catalog: Arc<dyn Catalog>,
    pub(super) partitions_max: usize,
}

/// What has come of it.
pub struct Plan {
    /// Of the catalog.
    pub(super) version: u64,
    pub(super) outcome: Outcome,
}

pub(super) enum Outcome {
    /// Neither members nor their topics have changed. With [`Targets::bytes`].
    Same(usize),
    TooLarge,
    Targets(Targets),
}

pub(super) struct Targets {
    /// The group's, when the plan was begun.
    pub(super) epoch: i32,
    pub(super) hash: i64,
    /// The most that partitions take on the way there.
    pub(super) bytes: usize,
    /// Only those that differ.
    pub(super) changed: Vec<(Str, Arc<[Partition]>)>,
}

/// How many partitions each topic has, and the classes that subscribe to it.
type Subscribed = BTreeMap<Uuid, (usize, Vec<usize>)>;

impl Planning {
    /// Makes the plan.
    pub async fn run(self, pace: &mut impl Pace) -> Plan {
        Plan { version: self.catalog.version(), outcome: self.outcome(pace).await }
    }

    async fn outcome(&self, pace: &mut impl Pace) -> Outcome {
        // Static members first, and by instance: `range` gives them the same after a restart.
        let mut order = BTreeMap::new();
        for (id, member) in &self.members {
            work(pace, 2).await;
            order.insert((member.terms.instance_id.is_none(), &member.terms.instance_id, id), (id, member));
        }
        let members: Vec<_> = order.into_values().collect();
        let (mut division, mut known, mut classes) = (Division::default(), BTreeMap::new(), Vec::new());
        for (number, (_, Member { terms, .. })) in (0..).zip(&members) {
            work(pace, 1 + terms.topics.count()).await;
            let class = *known.entry((&terms.topics, &terms.expression)).or_insert_with(|| {
                division.classes.push(Vec::new());
                classes.push(&**terms);
                classes.len() - 1
            });
            division.class_of.push(class);
            division.classes[class].push(number);
        }
        let Some(subscribed) = self.subscribed(&classes, pace).await else { return Outcome::TooLarge };
        let (mut hash, mut partitions, mut bytes) = (0, 0, left_bytes(&members, &subscribed, pace).await);
        for (id, (count, classes)) in &subscribed {
            work(pace, classes.len()).await;
            (hash, partitions) = (hash_with(hash, id, *count), partitions + count);
            bytes += count * TARGET_PARTITION_BYTES
                + owning_bytes(*count, classes.iter().map(|class| division.classes[*class].len()).sum());
        }
        if self.hash == Some(hash) {
            return Outcome::Same(bytes);
        }
        if partitions > self.partitions_max {
            return Outcome::TooLarge;
        }
        let mut ids = Vec::with_capacity(subscribed.len());
        for (id, (count, classes)) in subscribed {
            work(pace, count).await;
            ids.push(id);
            division.topics.push(Divided { classes, owners: vec![None; count] });
        }
        note_owners(&mut division, &ids, &members, pace).await;
        self.assignor.assign(&mut division, pace).await;
        let changed = changes(division, &ids, &members, pace).await;
        Outcome::Targets(Targets { epoch: self.epoch, hash, bytes, changed })
    }

    async fn subscribed(&self, classes: &[&Terms], pace: &mut impl Pace) -> Option<Subscribed> {
        let (mut all, mut left) = (Subscribed::new(), limits::PLANNED_NAMES_MAX);
        for (class, terms) in classes.iter().enumerate() {
            let matched = terms.expression.as_ref().and_then(|text| self.matched.get(text));
            for name in
                terms.topics.names().chain(matched.into_iter().flat_map(|matched| matched.topics.names()))
            {
                work(pace, 4).await;
                left = left.checked_sub(1)?;
                let Some((id, count)) = self.catalog.find(name) else { continue };
                let (_, classes) = all.entry(id).or_insert((count, Vec::new()));
                if classes.last() != Some(&class) {
                    classes.push(class);
                }
            }
        }
        Some(all)
    }
}

/// Of topics that nobody wants any more: members keep them for as long as they like, and may take them while this plan is made.
async fn left_bytes(members: &[(&Str, &Member)], subscribed: &Subscribed, pace: &mut impl Pace) -> usize {
    let (mut bytes, of) =
        (0, |topic, count| if subscribed.contains_key(&topic) { 0 } else { owning_bytes(count, 1) });
    for (_, member) in members {
        let owned = [&member.current.assigned, &member.current.revoking];
        work(pace, 1 + member.target().len() + owned[0].len() + owned[1].len()).await;
        let has = owned
            .iter()
            .flat_map(|all| all.chunk_by(|a, b| a.0.0 == b.0.0))
            .map(|run| of(run[0].0.0, run.len()));
        let may_take = member.target().chunk_by(|a, b| a.0 == b.0).map(|run| of(run[0].0, run.len()));
        bytes += has.sum::<usize>().max(may_take.sum());
    }
    bytes
}

/// By the targets so far, as far as there are these partitions and their members want them.
async fn note_owners(
    division: &mut Division,
    ids: &[Uuid],
    members: &[(&Str, &Member)],
    pace: &mut impl Pace,
) {
    for (number, (_, member)) in members.iter().enumerate() {
        for run in member.target().chunk_by(|a, b| a.0 == b.0) {
            work(pace, run.len()).await;
            let Ok(at) = ids.binary_search(&run[0].0) else { continue };
            let topic = &mut division.topics[at];
            if topic.classes.binary_search(&division.class_of[number]).is_err() {
                continue;
            }
            for (_, index) in run {
                if let Some(owner) = topic.owners.get_mut(*index as usize) {
                    *owner = Some(number as u32);
                }
            }
        }
    }
}

async fn changes(
    division: Division,
    ids: &[Uuid],
    members: &[(&Str, &Member)],
    pace: &mut impl Pace,
) -> Vec<(Str, Arc<[Partition]>)> {
    let mut targets = vec![Vec::new(); members.len()];
    for (id, topic) in ids.iter().zip(division.topics) {
        for (index, owner) in (0..).zip(topic.owners) {
            work(pace, 1).await;
            let Some(owner) = owner else { unreachable!("an assignor has left out a partition") };
            targets[owner as usize].push((*id, index));
        }
    }
    let mut changed = Vec::new();
    for ((id, member), target) in members.iter().zip(targets) {
        work(pace, 1 + target.len()).await;
        if member.target.as_deref() != Some(&target) {
            changed.push(((*id).clone(), target.into()));
        }
    }
    changed
}

/// FNV-1a. It is written down: with another, each group would get one more epoch.
fn hash_with(hash: i64, topic: &Uuid, partitions: usize) -> i64 {
    let bytes = topic.0.into_iter().chain((partitions as u32).to_be_bytes());
    bytes.fold(hash, |hash, byte| (hash ^ i64::from(byte)).wrapping_mul(0x100_0000_01b3))
}
