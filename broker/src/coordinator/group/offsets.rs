//! Positions of groups: what is durable, and where a newer one is on its way to the log.
//!
//! A position is visible once its record is durable. Until then it is only counted, so that nothing that runs meanwhile
//! (expiry, deletion of a topic or group) writes a tombstone behind it by mistake.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::rc::Rc;

use storage::Origin;
use wire::kafka::Str;
use wire::kafka::consumer_offsets::OffsetCommitValue;

use super::memory::{GroupMemory, Held, POSITION_BYTES, POSITION_TEXT_BYTES, TOPIC_BYTES};
use super::records::{OffsetKey, Record, position_weight};

/// A partition of a group.
#[derive(Debug, Default)]
struct Entry {
    /// In a box: a tree has room for many more than most groups have.
    committed: Option<Box<OffsetCommitValue>>,
    /// Commits on their way to the log.
    pending: u32,
    /// Who committed last, and is charged for it.
    origin: Origin,
    /// Of the longest text among them all, what is counted by itself.
    text_bytes: usize,
}

/// The partitions of one topic.
#[derive(Debug, Default)]
struct Topic {
    partitions: BTreeMap<i32, Entry>,
    /// Who was the first to commit, and is charged for it.
    origin: Origin,
}

/// The partitions of one group.
#[derive(Debug, Default)]
pub(super) struct GroupOffsets {
    topics: BTreeMap<Str, Topic>,
    count: usize,
    /// As that of a topic.
    origin: Origin,
}

/// Positions by group, topic and partition, with the memory that they hold.
#[derive(Debug)]
pub(super) struct Offsets {
    groups: BTreeMap<Str, GroupOffsets>,
    weight: u64,
    held: Held,
}

/// What a text needs beyond what each position has.
fn text_bytes(text: &str) -> usize {
    text.len().saturating_sub(POSITION_TEXT_BYTES)
}

impl Offsets {
    pub(super) fn new(memory: &Rc<GroupMemory>) -> Self {
        Self { groups: BTreeMap::new(), weight: 0, held: Held::nothing(memory) }
    }

    /// How much more memory a position with this text needs than there is for it already.
    pub(crate) fn growth(&self, key: &OffsetKey, text: &str) -> usize {
        let topic = self.groups.get(&key.group).and_then(|group| group.topics.get(&key.topic));
        if let Some(entry) = topic.and_then(|topic| topic.partitions.get(&key.partition)) {
            return text_bytes(text).saturating_sub(entry.text_bytes);
        }
        let topic_bytes = if topic.is_some() { 0 } else { TOPIC_BYTES + key.topic.len() };
        POSITION_BYTES + topic_bytes + text_bytes(text)
    }

    /// Who is charged for a position, and with how much; none if there is no such.
    pub(super) fn charge(&self, key: &OffsetKey) -> Option<(Origin, usize)> {
        let entry = self.groups.get(&key.group)?.topics.get(&key.topic)?.partitions.get(&key.partition)?;
        Some((entry.origin, POSITION_BYTES + entry.text_bytes))
    }

    /// The partitions of a group, if it has any.
    pub(super) fn group(&self, group: &str) -> Option<&GroupOffsets> {
        self.groups.get(group)
    }

    /// The groups that have partitions.
    pub(super) fn group_ids(&self) -> impl Iterator<Item = &Str> {
        self.groups.keys()
    }

    /// All partitions of all groups behind this one, each with its position if that is durable.
    pub(super) fn positions_behind(
        &self,
        last: Option<&OffsetKey>,
        count: usize,
    ) -> Vec<(OffsetKey, Option<i64>)> {
        let place = last.map(|key| (key.topic.clone(), key.partition));
        let first = last.map_or(Bound::Unbounded, |key| Bound::Included(&key.group));
        let all = self.groups.range::<Str, _>((first, Bound::Unbounded)).flat_map(|(id, group)| {
            group.behind(place.as_ref().filter(|_| last.is_some_and(|key| key.group == *id))).map(
                |(topic, partition, entry)| {
                    (
                        OffsetKey { group: id.clone(), topic: topic.clone(), partition },
                        entry.committed.as_ref().map(|value| value.offset),
                    )
                },
            )
        });
        all.take(count).collect()
    }

    /// What the records of all durable positions weigh.
    pub(super) fn weight(&self) -> u64 {
        self.weight
    }

    /// A commit with this text is on its way to the log.
    pub(super) fn begin(&mut self, key: &OffsetKey, text: &str, origin: Origin) {
        let memory = Rc::clone(self.held.memory());
        let entry = self.entry(key, origin);
        entry.pending += 1;
        let bytes_before = POSITION_BYTES + entry.text_bytes;
        entry.text_bytes = entry.text_bytes.max(text_bytes(text));
        let bytes = POSITION_BYTES + entry.text_bytes;
        let origin = memory.next_holder(entry.origin, origin, bytes);
        let before = std::mem::replace(&mut entry.origin, origin);
        self.held.give_back(before, bytes_before);
        self.held.take(origin, bytes);
    }

    /// A commit that was begun is durable or has failed.
    pub(super) fn end(&mut self, key: &OffsetKey) {
        let entry = self.entry(key, Origin::UNKNOWN);
        entry.pending = entry.pending.saturating_sub(1);
        self.settle_text(key);
        self.drop_if_void(key);
    }

    /// When nothing is on its way the text that is kept is the one that counts.
    fn settle_text(&mut self, key: &OffsetKey) {
        let entry = self.entry(key, Origin::UNKNOWN);
        if entry.pending == 0 {
            let text = entry.committed.as_ref().map_or(0, |value| text_bytes(&value.metadata));
            let before = std::mem::replace(&mut entry.text_bytes, text);
            let origin = entry.origin;
            self.held.take(origin, text);
            self.held.give_back(origin, before);
        }
    }

    /// Makes a durable record visible; `None` forgets the position.
    pub(super) fn apply(&mut self, key: &OffsetKey, value: Option<OffsetCommitValue>) {
        let weight = |value: &OffsetCommitValue| position_weight(key, value);
        self.weight += value.as_ref().map_or(0, weight);
        let before = std::mem::replace(&mut self.entry(key, Origin::UNKNOWN).committed, value.map(Box::new));
        self.weight -= before.as_deref().map_or(0, weight);
        self.settle_text(key);
        self.drop_if_void(key);
    }

    /// The entry of a partition, made for `origin` if there is none.
    fn entry(&mut self, key: &OffsetKey, origin: Origin) -> &mut Entry {
        let held = &mut self.held;
        let group = self.groups.entry(key.group.clone()).or_insert_with(|| {
            held.take(origin, key.group.len());
            GroupOffsets { origin, ..GroupOffsets::default() }
        });
        let topic = group.topics.entry(key.topic.clone()).or_insert_with(|| {
            held.take(origin, TOPIC_BYTES + key.topic.len());
            Topic { origin, ..Topic::default() }
        });
        topic.partitions.entry(key.partition).or_insert_with(|| {
            group.count += 1;
            held.take(origin, POSITION_BYTES);
            Entry { origin, ..Entry::default() }
        })
    }

    fn drop_if_void(&mut self, key: &OffsetKey) {
        let Some(group) = self.groups.get_mut(&key.group) else { return };
        let Some(topic) = group.topics.get_mut(&key.topic) else { return };
        let void = |entry: &Entry| entry.committed.is_none() && entry.pending == 0;
        if !topic.partitions.get(&key.partition).is_some_and(void) {
            return;
        }
        if let Some(entry) = topic.partitions.remove(&key.partition) {
            group.count -= 1;
            self.held.give_back(entry.origin, POSITION_BYTES + entry.text_bytes);
        }
        if topic.partitions.is_empty() {
            self.held.give_back(topic.origin, TOPIC_BYTES + key.topic.len());
            group.topics.remove(&key.topic);
        }
        if group.topics.is_empty() {
            self.held.give_back(group.origin, key.group.len());
            self.groups.remove(&key.group);
        }
    }
}

impl GroupOffsets {
    /// Partitions with a position, or one on its way.
    pub(super) fn count(&self) -> usize {
        self.count
    }

    /// The durable position in a partition.
    pub(super) fn get(&self, topic: &str, partition: i32) -> Option<&OffsetCommitValue> {
        self.topics.get(topic)?.partitions.get(&partition)?.committed.as_deref()
    }

    /// The durable positions by topic.
    pub(super) fn topics(
        &self,
    ) -> impl Iterator<Item = (&Str, impl Iterator<Item = (i32, &OffsetCommitValue)>)> {
        self.topics.iter().map(|(name, topic)| {
            let entries = topic.partitions.iter();
            (name, entries.filter_map(|(index, entry)| Some((*index, entry.committed.as_deref()?))))
        })
    }

    /// Partitions in order, behind this one of a topic, with their durable positions where no newer one is on its way.
    pub(super) fn settled_behind(
        &self,
        place: Option<&(Str, i32)>,
    ) -> impl Iterator<Item = (&Str, i32, Option<&OffsetCommitValue>)> {
        self.behind(place).map(|(topic, partition, entry)| {
            (topic, partition, entry.committed.as_deref().filter(|_| entry.pending == 0))
        })
    }

    /// Records that give the durable positions again, behind this partition.
    pub(super) fn records_behind(
        &self,
        group: &Str,
        place: Option<&(Str, i32)>,
    ) -> impl Iterator<Item = Record> {
        self.behind(place).filter_map(move |(topic, partition, entry)| {
            let key = OffsetKey { group: group.clone(), topic: topic.clone(), partition };
            Some(Record::Offset(key, Some(entry.committed.as_deref()?.clone())))
        })
    }

    /// Tombstones for every partition, also for what is on its way.
    pub(super) fn tombstones(&self, group: &Str) -> impl Iterator<Item = Record> {
        self.behind(None).map(move |(topic, partition, _)| {
            Record::Offset(OffsetKey { group: group.clone(), topic: topic.clone(), partition }, None)
        })
    }

    fn behind(&self, place: Option<&(Str, i32)>) -> impl Iterator<Item = (&Str, i32, &Entry)> {
        let first = place.map_or(Bound::Unbounded, |(topic, _)| Bound::Included(topic));
        self.topics.range::<Str, _>((first, Bound::Unbounded)).flat_map(move |(name, topic)| {
            let begun = place.filter(|(topic, _)| topic == name);
            let first = begun.map_or(Bound::Unbounded, |(_, partition)| Bound::Excluded(*partition));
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

    fn at(offset: i64) -> OffsetCommitValue {
        OffsetCommitValue { offset, ..OffsetCommitValue::default() }
    }

    #[test]
    fn memory_is_given_back_with_the_last_position() {
        let memory = GroupMemory::new(1 << 20);
        let mut offsets = Offsets::new(&memory);
        let text = "x".repeat(100);
        assert_eq!(offsets.growth(&key(0), &text), POSITION_BYTES + TOPIC_BYTES + 1 + 68);
        offsets.begin(&key(0), &text, Origin::UNKNOWN);
        assert_eq!(offsets.growth(&key(0), &text), 0);
        offsets.apply(&key(0), Some(at(7)));
        offsets.end(&key(0));
        assert_eq!(memory.used(), POSITION_BYTES + TOPIC_BYTES + 2, "the text that was kept is short");
        assert_eq!(offsets.growth(&key(1), ""), POSITION_BYTES);
        offsets.apply(&key(0), None);
        assert_eq!(memory.used(), 0);
        offsets.apply(&key(0), Some(at(7)));
        drop(offsets);
        assert_eq!(memory.used(), 0);
    }

    #[test]
    fn a_pending_commit_is_counted_but_not_seen() {
        let mut offsets = Offsets::new(&GroupMemory::new(0));
        offsets.begin(&key(0), "", Origin::UNKNOWN);
        let group = offsets.group("g").unwrap();
        assert_eq!((group.count(), group.get("t", 0)), (1, None));
        assert_eq!(group.topics().map(|(_, partitions)| partitions.count()).sum::<usize>(), 0);
        offsets.apply(&key(0), Some(at(7)));
        offsets.end(&key(0));
        assert_eq!(offsets.group("g").unwrap().get("t", 0), Some(&at(7)));
        assert_eq!(offsets.weight(), 1);
    }

    #[test]
    fn nothing_is_left_of_a_commit_that_failed() {
        let mut offsets = Offsets::new(&GroupMemory::new(0));
        offsets.begin(&key(0), "", Origin::UNKNOWN);
        offsets.end(&key(0));
        assert!(offsets.group("g").is_none());
        assert_eq!(offsets.weight(), 0);
    }

    #[test]
    fn a_position_with_a_newer_one_on_its_way_is_not_picked_for_forgetting() {
        let mut offsets = Offsets::new(&GroupMemory::new(0));
        offsets.apply(&key(0), Some(at(7)));
        offsets.apply(&key(1), Some(at(8)));
        offsets.begin(&key(1), "", Origin::UNKNOWN);
        let group = offsets.group("g").unwrap();
        let settled: Vec<_> = group.settled_behind(None).map(|(_, _, value)| value.is_some()).collect();
        assert_eq!(settled, [true, false]);
        assert_eq!(group.settled_behind(Some(&("t".into(), 0))).count(), 1);
        assert_eq!(group.tombstones(&"g".into()).count(), 2);
        offsets.apply(&key(0), None);
        assert_eq!(offsets.charge(&key(0)), None);
    }
}
