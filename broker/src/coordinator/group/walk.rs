//! The order in which a snapshot and a sweep go over all groups, some records at a time: each group, its entries if it is a
//! consumer group, then its positions by topic and partition.

use wire::kafka::Str;
use wire::kafka::consumer_group_records::Subject;

use super::records::Record;

/// How far a walk is: behind a group's own record, or behind one of its positions.
#[derive(Clone, Debug, PartialEq)]
pub struct Walked {
    pub(super) group: Str,
    /// Topic and partition.
    pub(super) position: Option<(Str, i32)>,
    pub(super) entry: Option<Subject>,
}

impl Walked {
    /// Behind what this record is about.
    pub(super) fn to(record: &Record) -> Self {
        let (group, position, entry) = about(record);
        Self {
            group: group.clone(),
            position: position.map(|(topic, partition)| (topic.clone(), partition)),
            entry,
        }
    }

    /// Whether the walk has come by what this record is about.
    pub(super) fn has_passed(&self, record: &Record) -> bool {
        let position = self.position.as_ref().map(|(topic, partition)| (topic, *partition));
        about(record) <= (&self.group, position, self.entry.clone())
    }
}

/// What a record is about: of two about the same, the later one counts.
pub(super) fn about(record: &Record) -> (&Str, Option<(&Str, i32)>, Option<Subject>) {
    match record {
        Record::Group(id, _) => (id, None, None),
        Record::Consumer(id, entry) => (id, None, Some(entry.subject())),
        Record::Offset(key, _) => (&key.group, Some((&key.topic, key.partition)), None),
    }
}
