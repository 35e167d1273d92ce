//! What the clients of a cluster were told, and the rules for that.

use std::collections::{BTreeMap, BTreeSet};

use super::clients::Table;
use crate::checkers::Verdict;
use crate::history::Counts;

/// Which record of which writer; numbers count from 0 for each.
pub(super) type Stamp = (u32, u32);

#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "facts that come apart")]
pub(super) struct Ledger {
    pub(super) partitions: Vec<Known>,
    /// Writers that are idempotent and wait for `acks=all`.
    pub(super) exact: BTreeSet<u32>,
    /// Topics beside the one that is written to, and whether they must be there.
    pub(super) topics: BTreeMap<String, bool>,
    pub(super) is_made: bool,
    /// Leaders delete by size, so a partition may start anywhere.
    pub(super) has_retention: bool,
    /// As it was written.
    pub(super) table: Table,
    /// It gets unclean elections.
    pub(super) table_is_risky: bool,
    /// Of the newest image that there has been, also on a node that is down.
    pub(super) version: u64,
    /// No partition is to be moved for now.
    pub(super) holds_still: bool,
    /// All has healed: each client is served once more, and leaves.
    pub(super) is_draining: bool,
    pub(super) clients: u32,
    /// Transactions go on, or are not judged yet.
    pub(super) is_copying: bool,
    pub(super) counts: Counts,
    pub(super) broken: Option<String>,
}

/// Of one partition.
#[derive(Default)]
pub(super) struct Known {
    /// What was acknowledged with `acks=all`, or shown to a consumer.
    pub(super) committed: BTreeMap<i64, Stamp>,
    /// By the newest epoch that there was when it was said: where the log starts and ends at least. A leader of an older one need not know.
    promised: BTreeMap<i32, (i64, i64)>,
    /// No record at or above it was asked to be deleted.
    pub(super) start_asked: i64,
}

impl Ledger {
    pub(super) fn judge(&mut self, partition: i32, verdict: Verdict) {
        if let Err(why) = verdict {
            self.broken.get_or_insert(format!("partition {partition}: {why}"));
        }
    }
}

impl Known {
    pub(super) fn commit(&mut self, offset: i64, stamp: Stamp) -> Verdict {
        let before = *self.committed.entry(offset).or_insert(stamp);
        if before == stamp {
            Ok(())
        } else {
            Err(format!("{stamp:?} is at {offset}, where {before:?} was committed"))
        }
    }

    pub(super) fn promise(&mut self, epoch: i32, (start, end): (i64, i64)) {
        let known = self.promised.entry(epoch).or_default();
        *known = (known.0.max(start), known.1.max(end));
    }

    /// What a leader of this epoch must show at least.
    pub(super) fn promised(&self, epoch: i32) -> (i64, i64) {
        self.promised
            .range(..=epoch)
            .fold((0, 0), |most, (_, (start, end))| (most.0.max(*start), most.1.max(*end)))
    }

    /// Of all that is there at the end, from `start` on.
    pub(super) fn judge_whole(
        &self,
        exact: &BTreeSet<u32>,
        start: i64,
        read: &BTreeMap<i64, Stamp>,
    ) -> Verdict {
        if !(self.promised(i32::MAX).0..=self.start_asked).contains(&start) {
            return Err(format!(
                "it starts at {start}; {} was promised, {} asked for",
                self.promised(i32::MAX).0,
                self.start_asked
            ));
        }
        if let Some(lost) =
            self.committed.range(start..).find(|(offset, stamp)| read.get(offset) != Some(stamp))
        {
            return Err(format!("{lost:?} is lost: {:?} is there", read.get(lost.0)));
        }
        let mut last = BTreeMap::new();
        for (offset, (writer, number)) in read.iter().filter(|(_, (writer, _))| exact.contains(writer)) {
            if let Some(before) = last.insert(writer, number).filter(|before| **before + 1 != *number) {
                return Err(format!(
                    "record {number} of writer {writer} is at {offset}, behind its record {before}"
                ));
            }
        }
        Ok(())
    }
}
