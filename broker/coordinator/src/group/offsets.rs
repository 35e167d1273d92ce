//! The committed offsets of all groups in a coordinator.
//!
//! An offset is visible once its record is durable. Until then it is only counted as pending, so that
//! expiration and topic or group deletion do not mistakenly write a tombstone after it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::rc::Rc;

use reactor::resource::ClientKey;
use wire::kafka::Str;
use wire::kafka::consumer_offsets::OffsetCommitValue;

use super::external::PERMANENT;
use super::memory::{
    GROUP_BYTES, GroupMemory, MemoryCharge, OFFSET_BYTES, OFFSET_METADATA_INCLUDED_BYTES, TOPIC_BYTES,
};
use super::records::{OffsetKey, Record, offset_weight};

/// The offset state of one partition in a group.
#[derive(Debug, Default)]
struct Entry {
    /// The durable offset. Boxed because a tree node has many more slots than most groups use.
    committed: Option<Box<OffsetCommitValue>>,
    /// The number of commits in flight to the log.
    pending: u32,
    /// The client that is charged, normally the last one to commit.
    client_key: ClientKey,
    /// The extra bytes charged for the longest metadata among the durable and pending commits.
    metadata_bytes: usize,
}

/// A group's offsets in one topic.
#[derive(Debug, Default)]
struct Topic {
    partitions: BTreeMap<i32, Entry>,
    /// The number of durable offsets that are [`PERMANENT`].
    permanent_count: u32,
    /// The client that committed first and is charged for the topic entry.
    client_key: ClientKey,
}

/// The offsets of one group.
#[derive(Debug, Default)]
pub(super) struct GroupOffsets {
    topics: BTreeMap<Str, Topic>,
    count: usize,
    permanent_count: usize,
    /// The client that committed first and is charged for the group entry.
    client_key: ClientKey,
}

/// Committed offsets by group, topic and partition, with their memory charge.
#[derive(Debug)]
pub(super) struct Offsets {
    groups: BTreeMap<Str, GroupOffsets>,
    /// The name of each topic of `groups`, with the ID of its group.
    by_topic: BTreeSet<(Str, Str)>,
    weight: u64,
    memory_charge: MemoryCharge,
}

/// Returns the bytes that `metadata` needs beyond what every offset is charged for.
fn extra_metadata_bytes(metadata: &str) -> usize {
    metadata.len().saturating_sub(OFFSET_METADATA_INCLUDED_BYTES)
}

/// Returns the memory of an offset if it is [`PERMANENT`], and otherwise 0.
fn permanent_bytes(value: &OffsetCommitValue) -> usize {
    if value.expire_timestamp == PERMANENT { OFFSET_BYTES + extra_metadata_bytes(&value.metadata) } else { 0 }
}

impl Offsets {
    pub(super) fn new(memory: &Rc<GroupMemory>) -> Self {
        Self {
            groups: BTreeMap::new(),
            by_topic: BTreeSet::new(),
            weight: 0,
            memory_charge: MemoryCharge::new(memory),
        }
    }

    /// Returns the additional memory needed to commit an offset with this metadata.
    pub(crate) fn growth(&self, key: &OffsetKey, metadata: &str) -> usize {
        let topic = self.groups.get(&key.group).and_then(|group| group.topics.get(&key.topic));
        if let Some(entry) = topic.and_then(|topic| topic.partitions.get(&key.partition)) {
            return extra_metadata_bytes(metadata).saturating_sub(entry.metadata_bytes);
        }
        let topic_bytes = if topic.is_some() { 0 } else { TOPIC_BYTES + key.topic.len() };
        OFFSET_BYTES + topic_bytes + extra_metadata_bytes(metadata)
    }

    /// Returns the client charged for an offset and the amount, or `None` if there is no such offset.
    pub(super) fn charge(&self, key: &OffsetKey) -> Option<(ClientKey, usize)> {
        let entry = self.groups.get(&key.group)?.topics.get(&key.topic)?.partitions.get(&key.partition)?;
        Some((entry.client_key, OFFSET_BYTES + entry.metadata_bytes))
    }

    /// Returns the offsets of a group, if it has any.
    pub(super) fn group(&self, group: &str) -> Option<&GroupOffsets> {
        self.groups.get(group)
    }

    /// Returns the IDs of the groups that have offsets in a topic.
    pub(super) fn groups_of<'a>(&'a self, topic: &'a Str) -> impl Iterator<Item = &'a Str> {
        let following = self.by_topic.range((topic.clone(), Str::default())..);
        following.map_while(move |(name, group)| (name == topic).then_some(group))
    }

    /// Returns the IDs of the groups that have offsets.
    pub(super) fn group_ids(&self) -> impl Iterator<Item = &Str> {
        self.groups.keys()
    }

    /// Returns up to `count` keys that follow `last`, across all groups, each with its durable offset if it
    /// has one.
    pub(super) fn offsets_after(
        &self,
        last: Option<&OffsetKey>,
        count: usize,
    ) -> Vec<(OffsetKey, Option<i64>)> {
        let after = last.map(|key| (key.topic.clone(), key.partition));
        let first = last.map_or(Bound::Unbounded, |key| Bound::Included(&key.group));
        let entries = self.groups.range::<Str, _>((first, Bound::Unbounded)).flat_map(|(id, group)| {
            group.entries_after(after.as_ref().filter(|_| last.is_some_and(|key| key.group == *id))).map(
                |(topic, partition, entry)| {
                    (
                        OffsetKey { group: id.clone(), topic: topic.clone(), partition },
                        entry.committed.as_ref().map(|value| value.offset),
                    )
                },
            )
        });
        entries.take(count).collect()
    }

    /// Returns the total weight of the records of all durable offsets.
    pub(super) fn weight(&self) -> u64 {
        self.weight
    }

    /// Registers an in-flight commit with this metadata.
    pub(super) fn begin_commit(&mut self, key: &OffsetKey, metadata: &str, client_key: ClientKey) {
        let memory = Rc::clone(self.memory_charge.memory());
        let entry = self.entry(key, client_key);
        entry.pending += 1;
        let bytes_before = OFFSET_BYTES + entry.metadata_bytes;
        entry.metadata_bytes = entry.metadata_bytes.max(extra_metadata_bytes(metadata));
        let bytes = OFFSET_BYTES + entry.metadata_bytes;
        let client_key = memory.next_owner(entry.client_key, client_key, bytes);
        let previous = std::mem::replace(&mut entry.client_key, client_key);
        self.memory_charge.release(previous, bytes_before);
        self.memory_charge.add(client_key, bytes);
    }

    /// Unregisters an in-flight commit that became durable or failed.
    pub(super) fn end_commit(&mut self, key: &OffsetKey) {
        let entry = self.entry(key, ClientKey::UNKNOWN);
        entry.pending = entry.pending.saturating_sub(1);
        self.update_metadata_charge(key);
        self.drop_if_unused(key);
    }

    /// Once no commit is in flight, adjusts the charge to the size of the durable metadata.
    fn update_metadata_charge(&mut self, key: &OffsetKey) {
        let entry = self.entry(key, ClientKey::UNKNOWN);
        if entry.pending == 0 {
            let bytes = entry.committed.as_ref().map_or(0, |value| extra_metadata_bytes(&value.metadata));
            let previous = std::mem::replace(&mut entry.metadata_bytes, bytes);
            let client_key = entry.client_key;
            self.memory_charge.add(client_key, bytes);
            self.memory_charge.release(client_key, previous);
        }
    }

    /// Makes a durable record visible. `None` deletes the offset.
    pub(super) fn apply(&mut self, key: &OffsetKey, value: Option<OffsetCommitValue>) {
        let weight = |value: &OffsetCommitValue| offset_weight(key, value);
        let new_bytes = value.as_ref().map_or(0, permanent_bytes);
        self.weight += value.as_ref().map_or(0, weight);
        let previous =
            std::mem::replace(&mut self.entry(key, ClientKey::UNKNOWN).committed, value.map(Box::new));
        self.weight -= previous.as_deref().map_or(0, weight);
        self.count_permanent(key, previous.as_deref().map_or(0, permanent_bytes), new_bytes);
        self.update_metadata_charge(key);
        self.drop_if_unused(key);
    }

    /// Records a change in the [`permanent_bytes`] of an offset. A topic and a group count while they have such offsets.
    fn count_permanent(&mut self, key: &OffsetKey, old_bytes: usize, new_bytes: usize) {
        if old_bytes == new_bytes {
            return;
        }
        let Some(group) = self.groups.get_mut(&key.group) else { return };
        let Some(topic) = group.topics.get_mut(&key.topic) else { return };
        let overhead = |in_topic: u32, in_group: usize| {
            usize::from(in_topic > 0) * (TOPIC_BYTES + key.topic.len())
                + usize::from(in_group > 0) * (GROUP_BYTES + 2 * key.group.len())
        };
        let before = old_bytes + overhead(topic.permanent_count, group.permanent_count);
        topic.permanent_count = topic.permanent_count + u32::from(new_bytes > 0) - u32::from(old_bytes > 0);
        group.permanent_count =
            group.permanent_count + usize::from(new_bytes > 0) - usize::from(old_bytes > 0);
        let after = new_bytes + overhead(topic.permanent_count, group.permanent_count);
        self.memory_charge.update_permanent(before, after);
    }

    /// Returns the entry for a partition, creating it and charging the client if necessary.
    fn entry(&mut self, key: &OffsetKey, client_key: ClientKey) -> &mut Entry {
        let memory_charge = &mut self.memory_charge;
        let group = self.groups.entry(key.group.clone()).or_insert_with(|| {
            memory_charge.add(client_key, key.group.len());
            GroupOffsets { client_key, ..GroupOffsets::default() }
        });
        let topic = group.topics.entry(key.topic.clone()).or_insert_with(|| {
            memory_charge.add(client_key, TOPIC_BYTES + key.topic.len());
            self.by_topic.insert((key.topic.clone(), key.group.clone()));
            Topic { client_key, ..Topic::default() }
        });
        topic.partitions.entry(key.partition).or_insert_with(|| {
            group.count += 1;
            memory_charge.add(client_key, OFFSET_BYTES);
            Entry { client_key, ..Entry::default() }
        })
    }

    fn drop_if_unused(&mut self, key: &OffsetKey) {
        let Some(group) = self.groups.get_mut(&key.group) else { return };
        let Some(topic) = group.topics.get_mut(&key.topic) else { return };
        let is_unused = |entry: &Entry| entry.committed.is_none() && entry.pending == 0;
        if !topic.partitions.get(&key.partition).is_some_and(is_unused) {
            return;
        }
        if let Some(entry) = topic.partitions.remove(&key.partition) {
            group.count -= 1;
            self.memory_charge.release(entry.client_key, OFFSET_BYTES + entry.metadata_bytes);
        }
        if topic.partitions.is_empty() {
            self.memory_charge.release(topic.client_key, TOPIC_BYTES + key.topic.len());
            group.topics.remove(&key.topic);
            self.by_topic.remove(&(key.topic.clone(), key.group.clone()));
        }
        if group.topics.is_empty() {
            self.memory_charge.release(group.client_key, key.group.len());
            self.groups.remove(&key.group);
        }
    }
}

impl GroupOffsets {
    /// Returns whether a commit for the partition is in flight.
    pub(super) fn is_pending(&self, topic: &str, partition: i32) -> bool {
        let entry = self.topics.get(topic).and_then(|topic| topic.partitions.get(&partition));
        entry.is_some_and(|entry| entry.pending > 0)
    }

    /// Returns whether any partition of a topic has a durable or pending offset.
    pub(super) fn has_topic(&self, topic: &str) -> bool {
        self.topics.contains_key(topic)
    }

    /// Returns the durable offsets in a topic.
    pub(super) fn in_topic(&self, topic: &str) -> impl Iterator<Item = &OffsetCommitValue> {
        let entries = self.topics.get(topic).into_iter().flat_map(|topic| topic.partitions.values());
        entries.filter_map(|entry| entry.committed.as_deref())
    }

    /// Returns the number of partitions with a durable or pending offset.
    pub(super) fn count(&self) -> usize {
        self.count
    }

    /// Returns the number of durable offsets that are [`PERMANENT`].
    pub(super) fn permanent_count(&self) -> usize {
        self.permanent_count
    }

    /// Returns the durable offset of a partition.
    pub(super) fn get(&self, topic: &str, partition: i32) -> Option<&OffsetCommitValue> {
        self.topics.get(topic)?.partitions.get(&partition)?.committed.as_deref()
    }

    /// Returns the durable offsets, grouped by topic.
    pub(super) fn topics(
        &self,
    ) -> impl Iterator<Item = (&Str, impl Iterator<Item = (i32, &OffsetCommitValue)>)> {
        self.topics.iter().map(|(name, topic)| {
            let entries = topic.partitions.iter();
            (name, entries.filter_map(|(index, entry)| Some((*index, entry.committed.as_deref()?))))
        })
    }

    /// Iterates over the partitions that follow `after`. The offset is `None` if a commit is in flight.
    pub(super) fn idle_offsets_after(
        &self,
        after: Option<&(Str, i32)>,
    ) -> impl Iterator<Item = (&Str, i32, Option<&OffsetCommitValue>)> {
        self.entries_after(after).map(|(topic, partition, entry)| {
            (topic, partition, entry.committed.as_deref().filter(|_| entry.pending == 0))
        })
    }

    /// Returns records that recreate the durable offsets of the partitions that follow `after`.
    pub(super) fn records_after(
        &self,
        group: &Str,
        after: Option<&(Str, i32)>,
    ) -> impl Iterator<Item = Record> {
        self.entries_after(after).filter_map(move |(topic, partition, entry)| {
            let key = OffsetKey { group: group.clone(), topic: topic.clone(), partition };
            Some(Record::Offset(key, Some(entry.committed.as_deref()?.clone())))
        })
    }

    /// Returns a tombstone for every partition, including those with only a pending commit.
    pub(super) fn tombstones(&self, group: &Str) -> impl Iterator<Item = Record> {
        self.entries_after(None).map(move |(topic, partition, _)| {
            Record::Offset(OffsetKey { group: group.clone(), topic: topic.clone(), partition }, None)
        })
    }

    fn entries_after(&self, after: Option<&(Str, i32)>) -> impl Iterator<Item = (&Str, i32, &Entry)> {
        let first = after.map_or(Bound::Unbounded, |(topic, _)| Bound::Included(topic));
        self.topics.range::<Str, _>((first, Bound::Unbounded)).flat_map(move |(name, topic)| {
            let resume = after.filter(|(topic, _)| topic == name);
            let first = resume.map_or(Bound::Unbounded, |(_, partition)| Bound::Excluded(*partition));
            let partitions = topic.partitions.range((first, Bound::Unbounded));
            partitions.map(move |(partition, entry)| (name, *partition, entry))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(partition: i32) -> OffsetKey {
        OffsetKey { group: "g".into(), topic: "t".into(), partition }
    }

    fn offset_value(offset: i64) -> OffsetCommitValue {
        OffsetCommitValue { offset, ..OffsetCommitValue::default() }
    }

    #[test]
    fn deleting_last_offset_releases_all_memory() {
        let memory = GroupMemory::new(1 << 20);
        let mut offsets = Offsets::new(&memory);
        let metadata = "x".repeat(100);
        assert_eq!(offsets.growth(&key(0), &metadata), OFFSET_BYTES + TOPIC_BYTES + 1 + 68);
        offsets.begin_commit(&key(0), &metadata, ClientKey::UNKNOWN);
        assert_eq!(offsets.growth(&key(0), &metadata), 0);
        offsets.apply(&key(0), Some(offset_value(7)));
        offsets.end_commit(&key(0));
        assert_eq!(
            memory.used(),
            OFFSET_BYTES + TOPIC_BYTES + 2,
            "only the short durable metadata is charged"
        );
        assert_eq!(offsets.growth(&key(1), ""), OFFSET_BYTES);
        offsets.apply(&key(0), None);
        assert_eq!(memory.used(), 0);
        offsets.apply(&key(0), Some(offset_value(7)));
        drop(offsets);
        assert_eq!(memory.used(), 0);
    }

    #[test]
    fn pending_commit_is_counted_but_not_visible() {
        let mut offsets = Offsets::new(&GroupMemory::new(0));
        offsets.begin_commit(&key(0), "", ClientKey::UNKNOWN);
        let group = offsets.group("g").unwrap();
        assert_eq!((group.count(), group.get("t", 0)), (1, None));
        assert_eq!(group.topics().map(|(_, partitions)| partitions.count()).sum::<usize>(), 0);
        offsets.apply(&key(0), Some(offset_value(7)));
        offsets.end_commit(&key(0));
        assert_eq!(offsets.group("g").unwrap().get("t", 0), Some(&offset_value(7)));
        assert_eq!(offsets.weight(), 1);
    }

    #[test]
    fn failed_commit_leaves_no_state() {
        let mut offsets = Offsets::new(&GroupMemory::new(0));
        offsets.begin_commit(&key(0), "", ClientKey::UNKNOWN);
        offsets.end_commit(&key(0));
        assert!(offsets.group("g").is_none());
        assert_eq!(offsets.weight(), 0);
    }

    #[test]
    fn offset_with_pending_commit_is_not_eligible_for_expiration() {
        let mut offsets = Offsets::new(&GroupMemory::new(0));
        offsets.apply(&key(0), Some(offset_value(7)));
        offsets.apply(&key(1), Some(offset_value(8)));
        offsets.begin_commit(&key(1), "", ClientKey::UNKNOWN);
        let group = offsets.group("g").unwrap();
        let idle: Vec<_> = group.idle_offsets_after(None).map(|(_, _, value)| value.is_some()).collect();
        assert_eq!(idle, [true, false]);
        assert_eq!(group.idle_offsets_after(Some(&("t".into(), 0))).count(), 1);
        assert_eq!(group.tombstones(&"g".into()).count(), 2);
        offsets.apply(&key(0), None);
        assert_eq!(offsets.charge(&key(0)), None);
    }
}
