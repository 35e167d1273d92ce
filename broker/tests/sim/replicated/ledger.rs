//! Records what the cluster's clients have observed, and checks it for consistency.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use super::clients::Table;
use super::crashes::Crashes;
use crate::checkers::Verdict;
use crate::history::Counts;

/// Identifies a record as `(writer, sequence)`. Sequences start at 0 for each writer.
pub(super) type Stamp = (u32, u32);

/// An acknowledgement for `acks=all`, and the newest leader epoch when it arrived.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ack {
    pub(super) offset: i64,
    pub(super) stamp: Stamp,
    pub(super) epoch: i32,
    /// The newest metadata version when it arrived.
    pub(super) version: u64,
    pub(super) arrived_at: reactor::Instant,
}

#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(super) struct Ledger {
    pub(super) partitions: Vec<PartitionLedger>,
    /// Writers that are idempotent and use `acks=all`.
    pub(super) idempotent_writers: BTreeSet<u32>,
    /// The additional topics, and whether each must exist.
    pub(super) topics: BTreeMap<String, bool>,
    pub(super) is_created: bool,
    /// Whether the main topic has or will get `durability=async`.
    pub(super) is_async: bool,
    pub(super) crashes: Rc<RefCell<Crashes>>,
    /// Whether size-based retention is enabled, in which case a partition may start at any offset.
    pub(super) has_retention: bool,
    /// The expected contents of the compacted table.
    pub(super) table: Table,
    /// Whether the table is subject to unclean elections.
    pub(super) table_allows_unclean: bool,
    /// The highest metadata version seen so far, including on nodes that are now down.
    pub(super) version: u64,
    /// Whether new reassignments are suspended.
    pub(super) reassignments_paused: bool,
    /// Whether all faults have been healed. Each client then completes one more operation and exits.
    pub(super) is_draining: bool,
    /// The start of the current period without faults, in which clients must not notice moves.
    pub(super) fault_free_since: Option<reactor::Instant>,
    pub(super) clients: u32,
    /// Whether the transactional workload is still running or has yet to be verified.
    pub(super) transactions_active: bool,
    pub(super) counts: Counts,
    pub(super) violation: Option<String>,
}

/// What clients have observed of one partition.
#[derive(Default)]
pub(super) struct PartitionLedger {
    /// Records that were acknowledged with `acks=all` or returned to a consumer, by offset.
    pub(super) committed: BTreeMap<i64, Stamp>,
    /// The acknowledgements of an asynchronous topic. The final read moves each to `committed` or `lost`.
    pub(super) early_acks: Vec<Ack>,
    /// Acknowledged records whose loss crashes explain.
    pub(super) lost: BTreeSet<Stamp>,
    /// Lower bounds on the log start and end offsets, keyed by the newest leader epoch at the time they were
    /// observed. A leader of an older epoch need not reflect them.
    bounds_by_epoch: BTreeMap<i32, (i64, i64)>,
    /// The highest offset passed to `DeleteRecords`.
    pub(super) requested_start: i64,
}

impl Ledger {
    pub(super) fn record_verdict(&mut self, partition: i32, verdict: Verdict) {
        if let Err(reason) = verdict {
            self.violation.get_or_insert(format!("partition {partition}: {reason}"));
        }
    }
}

impl PartitionLedger {
    pub(super) fn commit(&mut self, offset: i64, stamp: Stamp) -> Verdict {
        let before = *self.committed.entry(offset).or_insert(stamp);
        if before == stamp {
            Ok(())
        } else {
            Err(format!("found {stamp:?} at {offset}, where {before:?} was committed"))
        }
    }

    pub(super) fn record_bounds(&mut self, epoch: i32, start: i64, end: i64) {
        let known = self.bounds_by_epoch.entry(epoch).or_default();
        *known = (known.0.max(start), known.1.max(end));
    }

    /// Returns the minimum log start and end offsets that a leader of `epoch` must report.
    pub(super) fn min_bounds(&self, epoch: i32) -> (i64, i64) {
        self.bounds_by_epoch
            .range(..=epoch)
            .fold((0, 0), |max, (_, (start, end))| (max.0.max(*start), max.1.max(*end)))
    }

    /// Checks the final contents of the partition, read from log start offset `start`.
    pub(super) fn check_contents(
        &self,
        idempotent_writers: &BTreeSet<u32>,
        start: i64,
        read: &BTreeMap<i64, Stamp>,
    ) -> Verdict {
        if !(self.min_bounds(i32::MAX).0..=self.requested_start).contains(&start) {
            return Err(format!(
                "the log starts at {start}, but {} was acknowledged and {} was requested",
                self.min_bounds(i32::MAX).0,
                self.requested_start
            ));
        }
        if let Some(lost) =
            self.committed.range(start..).find(|(offset, stamp)| read.get(offset) != Some(stamp))
        {
            return Err(format!(
                "committed record {lost:?} is lost; its offset holds {:?}",
                read.get(lost.0)
            ));
        }
        let mut last = BTreeMap::new();
        for (offset, (writer, number)) in
            read.iter().filter(|(_, (writer, _))| idempotent_writers.contains(writer))
        {
            let follows = |before: u32| {
                before < *number
                    && (before + 1..*number).all(|skipped| self.lost.contains(&(*writer, skipped)))
            };
            if let Some(before) = last.insert(writer, *number).filter(|before| !follows(*before)) {
                return Err(format!(
                    "record {number} of writer {writer} at {offset} follows its record {before}"
                ));
            }
        }
        Ok(())
    }
}
