//! The order in which snapshots and sweeps scan groups.
//!
//! Each group's own record comes first, then its consumer group entries, and then its offsets by topic and
//! partition.

use wire::kafka::Str;
use wire::kafka::consumer_group_records::GroupRecordKey;

use super::records::Record;

/// The position of an incremental scan: just after a group record, a consumer group entry or an offset.
#[derive(Clone, Debug, PartialEq)]
pub struct ScanCursor {
    pub(super) group: Str,
    /// The topic and partition of the last offset visited, if any.
    pub(super) partition: Option<(Str, i32)>,
    pub(super) entry: Option<GroupRecordKey>,
}

impl ScanCursor {
    /// Returns the cursor just after `record`.
    pub(super) fn after(record: &Record) -> Self {
        let (group, topic_partition, entry) = scan_key(record);
        Self {
            group: group.clone(),
            partition: topic_partition.map(|(topic, partition)| (topic.clone(), partition)),
            entry,
        }
    }

    /// Returns whether the scan has already visited the key of `record`.
    pub(super) fn has_passed(&self, record: &Record) -> bool {
        let topic_partition = self.partition.as_ref().map(|(topic, partition)| (topic, *partition));
        scan_key(record) <= (&self.group, topic_partition, self.entry.clone())
    }
}

/// Returns a record's key in scan order. Of two records with the same key, the later one wins.
pub(super) fn scan_key(record: &Record) -> (&Str, Option<(&Str, i32)>, Option<GroupRecordKey>) {
    match record {
        Record::Group(id, _) => (id, None, None),
        Record::Consumer(id, entry) => (id, None, Some(entry.subject())),
        Record::Offset(key, _) => (&key.group, Some((&key.topic, key.partition)), None),
    }
}
