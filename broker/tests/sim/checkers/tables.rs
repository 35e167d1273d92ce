//! Checks that a compacted topic keeps the latest record of each key, and that deleted values never reappear.

use std::collections::{BTreeMap, BTreeSet};

use super::Verdict;

/// A record: its key and a unique serial number, which is `None` for a tombstone.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Entry {
    pub(crate) key: u8,
    pub(crate) serial: Option<u32>,
}

/// The history of the table's only writer.
#[derive(Default)]
pub(crate) struct Table {
    /// Acknowledged records by offset.
    pub(crate) acked: BTreeMap<i64, Entry>,
    /// Records with an unknown outcome. They may be at any offset, even after records that were sent later.
    pub(crate) in_doubt: BTreeSet<Entry>,
    /// Whether tombstones may be removed during the run.
    pub(crate) tombstones_expire: bool,
}

impl Table {
    /// Checks the records of a complete read of the topic.
    ///
    /// Returns the offsets of deleted values that were read without their tombstone. The tombstone may have
    /// been removed during the read, but only after the value, so the next read must not find these offsets.
    pub(crate) fn check(&self, read: &BTreeMap<i64, Entry>) -> Result<BTreeSet<i64>, String> {
        read.iter().try_for_each(|(offset, entry)| self.check_was_sent(*offset, *entry))?;
        let (found, mut orphaned) = (latest_by_key(read), BTreeSet::new());
        for (key, (offset, entry)) in latest_by_key(&self.acked) {
            let tombstone = Entry { key, serial: None };
            let may_be_gone =
                self.tombstones_expire && (entry == tombstone || self.in_doubt.contains(&tombstone));
            match found.get(&key) {
                Some((at, _)) if *at >= offset => {}
                Some((at, Entry { serial: Some(_), .. })) if may_be_gone => drop(orphaned.insert(*at)),
                _ if may_be_gone => {}
                found => {
                    return Err(format!(
                        "the latest record of its key is {found:?}, expected {entry:?} at {offset}"
                    ));
                }
            }
        }
        Ok(orphaned)
    }

    fn check_was_sent(&self, offset: i64, entry: Entry) -> Verdict {
        let is_valid =
            self.acked.get(&offset).map_or(self.in_doubt.contains(&entry), |acked| *acked == entry);
        if is_valid { Ok(()) } else { Err(format!("found {entry:?} at {offset}, where it was not written")) }
    }
}

fn latest_by_key(records: &BTreeMap<i64, Entry>) -> BTreeMap<u8, (i64, Entry)> {
    records.iter().map(|(offset, entry)| (entry.key, (*offset, *entry))).collect()
}
