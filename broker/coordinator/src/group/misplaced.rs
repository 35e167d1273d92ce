//! Relocates groups that are stored in the wrong `__consumer_offsets` partition.
//!
//! A group's partition, its *home*, depends on the partition count. Clients cannot add partitions to this
//! topic, but earlier versions allowed it, which left older commits in partitions where nothing looks for
//! them. Every startup therefore runs these steps:
//!
//! 1. Each runtime reads its log.
//! 2. Misplaced records are sent to their home partition, which durably keeps the newer version.
//! 3. The source partition writes tombstones.
//! 4. Once all shards have finished, all runtimes start serving.
//!
//! At worst, a crash leaves a record in both partitions, and the next startup repeats the process.
//!
//! A log that is temporarily unreadable may contain misplaced offsets. Their home partition would report no
//! committed offsets, and consumers would reset. If partitions were added, no runtime therefore serves until
//! all logs have been read. Otherwise an unreadable log affects only its own groups.
//!
//! If partitions were added more than once, several partitions may hold records of the same group, and each
//! sends its own. The home partition handles one transfer at a time and writes its merged state instead of
//! the received records, so the last record in its log is always the newest.

use std::cell::Cell;
use std::collections::BTreeMap;

use reactor::sync::Notify;
use storage::types::LogId;
use wire::kafka::Str;

use super::group_coordinator::partition_for;
use super::records::{OffsetKey, Record};
use crate::{GroupCoordinator, limits};

/// Whether partitions were added to `__consumer_offsets` after its creation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PartitionsAdded {
    /// There is no sign that the partition count ever changed.
    No,
    /// The partition count differs from the one a new topic would get.
    Maybe,
    /// The partitions were not created together.
    Yes,
}

impl PartitionsAdded {
    /// Infers the value from the log IDs of all partitions, in order, and the partition count of a new topic.
    ///
    /// Log IDs are assigned sequentially, so a gap means that partitions were added later.
    pub fn detect(logs: impl Iterator<Item = LogId> + Clone, default_count: usize) -> PartitionsAdded {
        let is_gap = |(log, next): (LogId, LogId)| next.0 != log.0 + 1;
        if logs.clone().zip(logs.clone().skip(1)).any(is_gap) {
            PartitionsAdded::Yes
        } else if logs.count() != default_count {
            PartitionsAdded::Maybe
        } else {
            PartitionsAdded::No
        }
    }
}

/// Identifies one partition of `__consumer_offsets` and describes the topic's layout.
#[derive(Clone, Copy, Debug)]
pub struct OffsetsPartition {
    /// The partition index.
    pub index: i32,
    /// The number of partitions in the topic.
    pub count: u32,
    /// Whether partitions were added to the topic.
    pub added: PartitionsAdded,
}

impl OffsetsPartition {
    /// Returns whether all groups must keep waiting for this log after `attempts` failed loads.
    ///
    /// The wait is bounded if it is only possible, not certain, that partitions were added.
    pub(crate) fn blocks_startup(self, attempts: u32) -> bool {
        match self.added {
            PartitionsAdded::No => false,
            PartitionsAdded::Maybe => attempts < limits::LOAD_ATTEMPTS_BEFORE_SKIP,
            PartitionsAdded::Yes => true,
        }
    }

    pub(crate) fn is_home_of(self, group: &str) -> bool {
        partition_for(group, self.count) as i32 == self.index
    }
}

/// The live records of misplaced groups, by key.
#[derive(Debug, Default)]
pub(crate) struct MisplacedRecords(BTreeMap<(Str, Option<OffsetKey>), Record>);

impl MisplacedRecords {
    /// Applies the next record of the log.
    pub(crate) fn replay(&mut self, record: Record) {
        let (record_key, is_live) = match &record {
            // Consumer groups were introduced after adding partitions was disallowed.
            Record::Consumer(..) => return,
            Record::Group(id, value) => ((id.clone(), None), value.is_some()),
            Record::Offset(key, value) => ((key.group.clone(), Some(key.clone())), value.is_some()),
        };
        if is_live {
            self.0.insert(record_key, record);
        } else {
            self.0.remove(&record_key);
        }
    }

    /// Returns copies of the live records.
    pub(crate) fn records(&self) -> Vec<Record> {
        self.0.values().cloned().collect()
    }

    /// Removes and returns the records of the groups for which `predicate` returns true.
    pub(crate) fn extract_groups(&mut self, predicate: impl Fn(&str) -> bool) -> MisplacedRecords {
        let all = std::mem::take(&mut self.0).into_iter();
        let (taken, remaining) = all.partition(|((group, _), _)| predicate(group));
        self.0 = remaining;
        MisplacedRecords(taken)
    }

    /// Returns the tombstones that delete these records from their source partition.
    pub(crate) fn tombstones(&self) -> Vec<Record> {
        let tombstone = |record: &Record| match record {
            Record::Group(id, _) => Record::Group(id.clone(), None),
            Record::Consumer(id, entry) => Record::Consumer(id.clone(), entry.tombstone()),
            Record::Offset(key, _) => Record::Offset(key.clone(), None),
        };
        self.0.values().map(tombstone).collect()
    }
}

impl<T> GroupCoordinator<T> {
    /// Merges a record that another partition held for a group of this one. Call this before
    /// [`Self::finish_load`].
    ///
    /// Returns `false`, and ignores the record, unless it is newer than the local state.
    pub(crate) fn adopt(&mut self, record: &Record) -> bool {
        let is_newer = match (record, self.current_record(record)) {
            (Record::Group(_, Some(value)), Record::Group(_, current)) => {
                current.is_none_or(|current| current.current_state_timestamp < value.current_state_timestamp)
            }
            (Record::Offset(_, Some(value)), Record::Offset(_, current)) => {
                current.is_none_or(|current| current.commit_timestamp < value.commit_timestamp)
            }
            _ => false,
        };
        if is_newer {
            self.replay(record.clone());
        }
        is_newer
    }

    /// Returns the current record for the key of `record`, or a tombstone if there is none.
    pub(crate) fn current_record(&self, record: &Record) -> Record {
        match record {
            Record::Consumer(..) => unreachable!("consumer groups are never misplaced"),
            Record::Group(id, _) => {
                let group = self.groups.get(id);
                Record::Group(id.clone(), group.and_then(|group| group.persisted.clone()))
            }
            Record::Offset(key, _) => {
                let offsets = self.offsets.group(&key.group);
                let committed = offsets.and_then(|offsets| offsets.get(&key.topic, key.partition));
                Record::Offset(key.clone(), committed.cloned())
            }
        }
    }
}

/// Waits for all shards to finish relocating their misplaced groups.
pub(crate) struct RelocationBarrier {
    finished: Cell<u32>,
    shards: u32,
    changed: Notify,
}

impl RelocationBarrier {
    pub(crate) fn new(shards: u32) -> Self {
        Self { finished: Cell::new(0), shards, changed: Notify::new() }
    }

    /// Marks one more shard as finished.
    pub(crate) fn arrive(&self) {
        self.finished.set(self.finished.get() + 1);
        self.changed.notify_all();
    }

    /// Waits until all shards have finished.
    pub(crate) async fn wait(&self) {
        while self.finished.get() < self.shards {
            self.changed.notified().await;
        }
    }
}
