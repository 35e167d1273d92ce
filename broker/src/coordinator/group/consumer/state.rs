//! What the entries of a consumer group add up to. [`State::apply`] alone changes it.
//!
//! All that is derived from members is a count, so the order of entries about different subjects does not matter, and no log, however
//! damaged, can break an invariant here.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher as _};
use std::sync::Arc;

use rpds::RedBlackTreeMap;
use wire::kafka::consumer_group_records::{GroupValue, TargetEpochValue};
use wire::kafka::{ErrorCode, Str};

use super::entry::{Entry, Fact};
use super::matching::Matched;
use super::member::{Current, Member, Partition, Progress, Terms};
use super::policy::ConsumerPolicy;
use crate::coordinator::group::assignor::Assignor;

/// Of a group that has had no member, and of its empty target: members that join before there is another need an epoch above 0.
pub(super) const FIRST_EPOCH: i32 = 1;
const NEW_GROUP: GroupValue = GroupValue { epoch: FIRST_EPOCH, metadata_hash: 0 };
const NO_TARGET: TargetEpochValue = TargetEpochValue { epoch: FIRST_EPOCH, timestamp: 0 };
/// Partitions whose owners are counted side by side.
const BLOCK: i32 = 16;

/// Copied in no time, for work that is done with pauses.
pub(super) type Members = RedBlackTreeMap<Str, Member>;

/// See the module.
#[derive(Debug, PartialEq)]
pub(super) struct State {
    pub(super) group: GroupValue,
    /// Its time is that of the targets, or when the last member left.
    pub(super) target: TargetEpochValue,
    pub(super) members: Members,
    pub(super) matched: BTreeMap<Str, Arc<Matched>>,
    pub(super) counts: Counts,
}

/// How many members have what. Nothing is there with a count of 0.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Counts {
    pub(super) expressions: BTreeMap<Str, i32>,
    pub(super) classic: i32,
    pub(super) protocols: BTreeMap<Str, i32>,
    /// Partitions in all targets.
    pub(super) targeted: usize,
    /// Instance id and member id.
    instances: BTreeSet<(Str, Str)>,
    /// By a hash of the topic's name. If two have the same, positions are kept that might have gone.
    named: BTreeMap<u64, i32>,
    assignors: BTreeMap<Assignor, i32>,
    /// By epoch.
    stable: BTreeMap<i32, i32>,
    /// More than one only where a classic group had that.
    owners: BTreeMap<Partition, [i16; BLOCK as usize]>,
}

impl State {
    pub(super) fn new() -> Self {
        Self {
            group: NEW_GROUP,
            target: NO_TARGET,
            members: Members::new(),
            matched: BTreeMap::new(),
            counts: Counts::default(),
        }
    }

    pub(super) fn apply(&mut self, entry: &Entry) {
        match entry.0.clone() {
            Fact::Group(value) => self.group = value.unwrap_or(NEW_GROUP),
            Fact::TargetEpoch(value) => self.target = value.unwrap_or(NO_TARGET),
            Fact::Expression(text, Some(matched)) => drop(self.matched.insert(text, matched)),
            Fact::Expression(text, None) => drop(self.matched.remove(&text)),
            Fact::Member(id, terms) => self.change(&id, |member, counts| {
                counts.add_terms(&id, &member.terms, -1);
                member.terms = terms.unwrap_or_default();
                counts.add_terms(&id, &member.terms, 1);
            }),
            Fact::Target(id, target) => self.change(&id, |member, counts| {
                counts.targeted -= member.target().len();
                member.target = target;
                counts.targeted += member.target().len();
            }),
            Fact::Current(id, current) => self.change(&id, |member, counts| {
                counts.add_current(&member.current, -1);
                member.current = current.unwrap_or_default();
                counts.add_current(&member.current, 1);
            }),
        }
    }

    fn change(&mut self, id: &Str, change: impl FnOnce(&mut Member, &mut Counts)) {
        let mut member = self.member(id);
        change(&mut member, &mut self.counts);
        if member == Member::default() {
            self.members.remove_mut(id);
        } else {
            self.members.insert_mut(id.clone(), member);
        }
    }

    /// An empty one if there is none.
    pub(super) fn member(&self, id: &str) -> Member {
        self.members.get(id).cloned().unwrap_or_default()
    }

    /// The id of the member with this instance id.
    pub(super) fn instance(&self, instance: &Str) -> Option<&Str> {
        let (found, id) = self.counts.instances.range((instance.clone(), Str::default())..).next()?;
        (found == instance).then_some(id)
    }

    /// The member that a request names, under the instance id that it claims. The id is no part of the request's frame.
    pub(super) fn identify(&self, id: &str, instance: Option<&Str>) -> Result<(Str, Member), ErrorCode> {
        if let Some(instance) = instance
            && self.instance(instance).ok_or(ErrorCode::UnknownMemberId)? != id
        {
            return Err(ErrorCode::FencedInstanceId);
        }
        let (id, member) = self.members.get_key_value(id).ok_or(ErrorCode::UnknownMemberId)?;
        Ok((id.clone(), member.clone()))
    }

    /// How many members have it.
    pub(super) fn owners(&self, partition: Partition) -> i16 {
        let (block, at) = place_of(partition);
        self.counts.owners.get(&block).map_or(0, |owners| owners[at])
    }

    /// Whether any member wants the topic.
    pub(super) fn is_subscribed_to(&self, topic: &str) -> bool {
        self.counts.named.contains_key(&hash_of(topic))
            || self.matched.values().any(|matched| matched.topics.contains(topic))
    }

    /// Whether this one does.
    pub(super) fn subscribes(&self, terms: &Terms, topic: &str) -> bool {
        let matched = terms.expression.as_ref().and_then(|text| self.matched.get(text));
        terms.topics.contains(topic) || matched.is_some_and(|matched| matched.topics.contains(topic))
    }

    /// Whether it has an expression of which nobody knows yet what it matches.
    pub(super) fn is_unmatched(&self, terms: &Terms) -> bool {
        terms.expression.as_ref().is_some_and(|text| !self.matched.contains_key(text))
    }

    /// The one that most members ask for; of equals the first of the policy.
    pub(super) fn assignor(&self, policy: &ConsumerPolicy) -> Assignor {
        let most = policy.assignors.iter().rev().max_by_key(|each| self.counts.assignors.get(each));
        most.copied().unwrap_or(Assignor::Uniform)
    }

    pub(super) fn is_assigning(&self) -> bool {
        self.group.epoch != self.target.epoch
    }

    /// Whether there are members, and each has its target.
    pub(super) fn is_stable(&self) -> bool {
        !self.is_assigning()
            && self.counts.stable.get(&self.target.epoch) == Some(&(self.members.size() as i32))
    }
}

impl Counts {
    fn add_terms(&mut self, id: &Str, terms: &Terms, by: i32) {
        add(&mut self.expressions, terms.expression.clone(), by);
        add(&mut self.protocols, terms.protocols().iter().map(|protocol| protocol.name.clone()), by);
        add(&mut self.named, terms.topics.names().map(hash_of), by);
        add(&mut self.assignors, terms.assignor, by);
        self.classic += by * i32::from(terms.classic.is_some());
        if let Some(instance) = terms.instance_id.clone() {
            if by > 0 {
                self.instances.insert((instance, id.clone()));
            } else {
                self.instances.remove(&(instance, id.clone()));
            }
        }
    }

    fn add_current(&mut self, current: &Current, by: i16) {
        let is_stable = current.progress == Progress::Stable && current.epoch >= FIRST_EPOCH;
        add(&mut self.stable, is_stable.then_some(current.epoch), by.into());
        for all in [&current.assigned, &current.revoking] {
            for run in all.chunk_by(|a, b| place_of(a.0).0 == place_of(b.0).0) {
                let block = place_of(run[0].0).0;
                let owners = self.owners.entry(block).or_default();
                for (partition, _) in run {
                    let count = &mut owners[place_of(*partition).1];
                    *count = count.wrapping_add(by);
                }
                if owners.iter().all(|count| *count == 0) {
                    self.owners.remove(&block);
                }
            }
        }
    }
}

/// The epoch behind this one. Epochs of a group are only asked whether they are equal, so they may begin anew.
pub(super) fn next_epoch(epoch: i32) -> i32 {
    epoch.wrapping_add(1).max(FIRST_EPOCH)
}

fn add<K: Ord + Clone>(counts: &mut BTreeMap<K, i32>, keys: impl IntoIterator<Item = K>, by: i32) {
    for key in keys {
        let count = counts.entry(key.clone()).or_default();
        *count += by;
        if *count == 0 {
            counts.remove(&key);
        }
    }
}

fn place_of((topic, index): Partition) -> (Partition, usize) {
    ((topic, index.div_euclid(BLOCK)), index.rem_euclid(BLOCK) as usize)
}

fn hash_of(name: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(name.as_bytes());
    hasher.finish()
}
