//! Groups in a partition of `__consumer_offsets` that is not theirs, and how they come home.
//!
//! The partition of a group follows from the number of partitions. That number never changes while clients cannot add
//! partitions; but where they once could, what was committed before lies where nobody looks for it. So each start looks:
//! ```text
//! every host reads its log → strays go to their home, which keeps what is newer, durably → the partition that had them
//! writes tombstones → when all shards are through, all hosts open
//! ```
//! A crash anywhere leaves a stray in both places at worst, and the next start finds the same.
//!
//! A log that cannot be read at first may have strays, and their home would say that there are no such positions: the consumer would
//! begin anew. So where partitions were added no host opens before all logs are read. Elsewhere a log that fails keeps nobody waiting
//! but its own groups.
//!
//! Where partitions were added more than once, several have something of one group, and each is brought by itself. So what the home
//! writes is never what was brought but what it knows by then, one batch of strays after the other: the last word in its log is the
//! newest.

use std::cell::Cell;
use std::collections::BTreeMap;

use reactor::sync::Notify;
use storage::types::LogId;
use wire::kafka::Str;

use super::group_coordinator::partition_of;
use super::records::{OffsetKey, Record};
use crate::coordinator::{GroupCoordinator, limits};

/// Whether the topic had fewer partitions when some groups were kept in it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Added {
    /// As far as can be known it always had as many.
    None,
    /// It has another number than new ones get.
    Perhaps,
    /// Its partitions were not made together.
    Some,
}

impl Added {
    /// By the logs of all partitions, in order, and the number that a new topic would get. Logs are numbered as they are made.
    pub fn of(logs: impl Iterator<Item = LogId> + Clone, count_of_new: usize) -> Added {
        let is_gap = |(log, next): (LogId, LogId)| next.0 != log.0 + 1;
        if logs.clone().zip(logs.clone().skip(1)).any(is_gap) {
            Added::Some
        } else if logs.count() != count_of_new {
            Added::Perhaps
        } else {
            Added::None
        }
    }
}

/// The place of one partition among all of its topic.
#[derive(Clone, Copy, Debug)]
pub struct Place {
    /// Its index.
    pub index: i32,
    /// How many there are.
    pub count: u32,
    /// Whether some were added.
    pub added: Added,
}

impl Place {
    /// Whether all groups wait for a log that could not be read so many times. What is only possible is not waited for for ever.
    pub(crate) fn is_awaited(self, tries: u32) -> bool {
        match self.added {
            Added::None => false,
            Added::Perhaps => tries < limits::LOADS_AWAITED,
            Added::Some => true,
        }
    }

    pub(crate) fn is_home_of(self, group: &str) -> bool {
        partition_of(group, self.count) as i32 == self.index
    }
}

/// What is live of strays: records by what they are about.
#[derive(Debug, Default)]
pub(crate) struct Strays(BTreeMap<(Str, Option<OffsetKey>), Record>);

impl Strays {
    /// Takes in the next record of the log.
    pub(crate) fn replay(&mut self, record: Record) {
        let (about, live) = match &record {
            // Since there are such groups no partitions can be added.
            Record::Consumer(..) => return,
            Record::Group(id, value) => ((id.clone(), None), value.is_some()),
            Record::Offset(key, value) => ((key.group.clone(), Some(key.clone())), value.is_some()),
        };
        if live {
            self.0.insert(about, record);
        } else {
            self.0.remove(&about);
        }
    }

    /// The records.
    pub(crate) fn records(&self) -> Vec<Record> {
        self.0.values().cloned().collect()
    }

    /// Takes out those of some groups.
    pub(crate) fn take_of(&mut self, is_taken: impl Fn(&str) -> bool) -> Strays {
        let all = std::mem::take(&mut self.0).into_iter();
        let (taken, left) = all.partition(|((group, _), _)| is_taken(group));
        self.0 = left;
        Strays(taken)
    }

    /// Records that delete them where they were.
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
    /// Takes in what another partition kept of a group whose home is here, before [`Self::loaded`], unless what is known
    /// here is newer. False: it is.
    pub(crate) fn adopt(&mut self, record: &Record) -> bool {
        let is_newer = match (record, self.known(record)) {
            (Record::Group(_, Some(value)), Record::Group(_, known)) => {
                known.is_none_or(|known| known.current_state_timestamp < value.current_state_timestamp)
            }
            (Record::Offset(_, Some(value)), Record::Offset(_, known)) => {
                known.is_none_or(|known| known.commit_timestamp < value.commit_timestamp)
            }
            _ => false,
        };
        if is_newer {
            self.replay(record.clone());
        }
        is_newer
    }

    /// What is known by now of what a record is about.
    pub(crate) fn known(&self, about: &Record) -> Record {
        match about {
            Record::Consumer(..) => unreachable!("no consumer group is a stray"),
            Record::Group(id, _) => {
                let group = self.groups.get(id);
                Record::Group(id.clone(), group.and_then(|group| group.persisted.clone()))
            }
            Record::Offset(key, _) => {
                let offsets = self.offsets.group(&key.group);
                let position = offsets.and_then(|offsets| offsets.get(&key.topic, key.partition));
                Record::Offset(key.clone(), position.cloned())
            }
        }
    }
}

/// How many shards have brought their strays home.
pub(crate) struct Settling {
    through: Cell<u32>,
    shards: u32,
    changed: Notify,
}

impl Settling {
    pub(crate) fn new(shards: u32) -> Self {
        Self { through: Cell::new(0), shards, changed: Notify::new() }
    }

    /// One more shard is through.
    pub(crate) fn add(&self) {
        self.through.set(self.through.get() + 1);
        self.changed.notify_all();
    }

    /// Waits until all are.
    pub(crate) async fn done(&self) {
        while self.through.get() < self.shards {
            self.changed.notified().await;
        }
    }
}
