//! Finds the groups that subscribe to given topics, so that records are kept for them before their first commit.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher as _};

use wire::kafka::Str;
use wire::kafka::consumer_protocol::{self, Assignment};
use wire::kafka::describe_groups::DescribedGroup;

use super::classic::TopicSet;
use super::consumer::GroupType;
use super::external::BROADCAST_MEMBER;
use super::group_coordinator::GroupCoordinator;
use crate::limits::DECODED_ASSIGNMENT_BYTES_MAX;

/// The topics whose subscribers are wanted. They are indexed by [`hash_name`], like the subscriptions of a consumer group.
pub struct TopicSelection(BTreeMap<u64, Str>);

impl TopicSelection {
    /// Selects the topics with these names.
    pub fn new(names: impl Iterator<Item = Str>) -> Self {
        Self(names.map(|name| (hash_name(&name), name)).collect())
    }

    /// Returns whether no topic is selected.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn by_hash(&self, hash: u64) -> Option<&Str> {
        self.0.get(&hash)
    }

    pub(super) fn by_name(&self, name: &str) -> Option<&Str> {
        self.by_hash(hash_name(name))
    }

    /// Returns the selected topics that are in `topics`. It iterates over the smaller set.
    pub(super) fn within(&self, topics: &TopicSet) -> Vec<&Str> {
        if topics.count() < self.0.len() {
            topics.names().filter_map(|name| self.by_name(name)).collect()
        } else {
            self.0.values().filter(|name| topics.contains(name)).collect()
        }
    }
}

impl<T> GroupCoordinator<T> {
    /// Returns the selected topics to which a group's members subscribe, and in which it has no offsets yet. A share
    /// group has none, because it never commits.
    pub fn uncommitted_topics<'a>(&self, id: &Str, selection: &'a TopicSelection) -> Vec<&'a Str> {
        let mut topics = match (self.external.get(id), self.group_type(id)) {
            (Some(external), _) => external_topics(external, selection),
            (None, Some(GroupType::Share)) => Vec::new(),
            (None, Some(_)) => {
                self.consumer_groups.get(id).map(|group| group.topics_among(selection)).unwrap_or_default()
            }
            (None, None) => {
                self.groups.get(id).map(|group| group.topics_among(selection)).unwrap_or_default()
            }
        };
        topics.sort_unstable();
        topics.dedup();
        topics.retain(|topic| !self.offsets.group(id).is_some_and(|offsets| offsets.has_topic(topic)));
        topics
    }
}

/// Returns the selected topics of the external members that commit offsets. A topic can appear several times.
fn external_topics<'a>(group: &DescribedGroup, selection: &'a TopicSelection) -> Vec<&'a Str> {
    let members = group.members.iter().filter(|member| member.member_metadata != BROADCAST_MEMBER);
    let mut assignments: Vec<_> = members.map(|member| &member.member_assignment).collect();
    assignments.dedup();
    let topics = assignments.into_iter().flat_map(|encoded| {
        consumer_protocol::decode::<Assignment>(encoded.clone(), DECODED_ASSIGNMENT_BYTES_MAX)
            .unwrap_or_default()
            .topics
    });
    topics.filter_map(|assigned| selection.by_name(&assigned.topic)).collect()
}

pub(super) fn hash_name(name: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(name.as_bytes());
    hasher.finish()
}
