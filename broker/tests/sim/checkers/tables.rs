//! Of a compacted topic the last record of each key stays, and no value comes back that was deleted.

use std::collections::{BTreeMap, BTreeSet};

use super::Verdict;

/// A record: its key, and a number that no other has, or none for a tombstone.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Entry {
    pub(crate) key: u8,
    pub(crate) serial: Option<u32>,
}

/// What the one writer of a table knows.
#[derive(Default)]
pub(crate) struct Table {
    /// By offset.
    pub(crate) acked: BTreeMap<i64, Entry>,
    /// These may be anywhere, also behind what was sent later.
    pub(crate) unanswered: BTreeSet<Entry>,
    /// Tombstones may go while the run lasts.
    pub(crate) forgets: bool,
}

impl Table {
    /// Of all that was read from the start to the end. Answers the offsets of values whose tombstone was not there: it may have gone
    /// behind the reader's back, but then they have gone before it, and the next reader must not find them.
    pub(crate) fn judge(&self, read: &BTreeMap<i64, Entry>) -> Result<BTreeSet<i64>, String> {
        read.iter().try_for_each(|(offset, entry)| self.was_sent(*offset, *entry))?;
        let (found, mut outlived) = (last_of_each(read), BTreeSet::new());
        for (key, (offset, entry)) in last_of_each(&self.acked) {
            let tombstone = Entry { key, serial: None };
            let may_be_gone = self.forgets && (entry == tombstone || self.unanswered.contains(&tombstone));
            match found.get(&key) {
                Some((at, _)) if *at >= offset => {}
                Some((at, Entry { serial: Some(_), .. })) if may_be_gone => drop(outlived.insert(*at)),
                _ if may_be_gone => {}
                found => {
                    return Err(format!("{found:?} is the last of its key, and not {entry:?} at {offset}"));
                }
            }
        }
        Ok(outlived)
    }

    fn was_sent(&self, offset: i64, entry: Entry) -> Verdict {
        let is_right =
            self.acked.get(&offset).map_or(self.unanswered.contains(&entry), |acked| *acked == entry);
        if is_right { Ok(()) } else { Err(format!("{entry:?} was not stored at {offset}")) }
    }
}

fn last_of_each(records: &BTreeMap<i64, Entry>) -> BTreeMap<u8, (i64, Entry)> {
    records.iter().map(|(offset, entry)| (entry.key, (*offset, *entry))).collect()
}
