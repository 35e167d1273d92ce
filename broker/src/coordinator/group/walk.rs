//! The order in which a snapshot and a sweep go over all groups, some records at a time: each group, then its positions by topic and
//! partition.

use wire::kafka::Str;

use super::records::Record;

/// How far a walk is: behind a group's own record, or behind one of its positions.
#[derive(Clone, Debug, PartialEq)]
pub struct Walked {
    pub(super) group: Str,
    /// Topic and partition.
    pub(super) position: Option<(Str, i32)>,
}

impl Walked {
    /// Behind what this record is about.
    pub(super) fn to(record: &Record) -> Self {
        let (group, position) = about(record);
        Self { group: group.clone(), position: position.map(|(topic, partition)| (topic.clone(), partition)) }
    }

    /// Whether the walk has come by what this record is about.
    pub(super) fn has_passed(&self, record: &Record) -> bool {
        let position = self.position.as_ref().map(|(topic, partition)| (topic, *partition));
        about(record) <= (&self.group, position)
    }
}

/// What a record is about: of two about the same, the later one counts.
pub(super) fn about(record: &Record) -> (&Str, Option<(&Str, i32)>) {
    match record {
        Record::Group(id, _) => (id, None),
        Record::Offset(key, _) => (&key.group, Some((&key.topic, key.partition))),
    }
}
