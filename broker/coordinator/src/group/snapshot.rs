//! Snapshots of a coordinator's log: all live records are appended again so that the log before them can be
//! deleted.
//!
//! A snapshot is written in parts while requests are served. This is correct because each part holds the
//! state that its key range will have once all earlier staged appends are durable, and all later changes
//! follow it in the log.
//!
//! The log may end in the middle of a part after a power failure or a rejected batch. A part therefore never
//! contains a value that an earlier record has replaced. That earlier record is durable whenever the part is,
//! because commits become durable in order.
//!
//! Once the last part is durable, the log could start at the first part. Instead it starts at the previous
//! snapshot, so that a corrupt record still has an older copy. Reprocessing some records is better for a
//! group than skipping some.

use std::collections::BTreeMap;
use std::ops::Bound;

use wire::kafka::Str;

use super::appends::AppendId;
use super::cursor::{ScanCursor, scan_key};
use super::group_coordinator::GroupCoordinator;
use super::records::Record;
use crate::limits;

/// The size of the log by [`Record::weight`], so that a few large records count like many small ones.
#[derive(Debug, Default)]
pub(crate) struct LogGrowth {
    /// The weight appended since the last snapshot.
    pub(super) appended: u64,
    /// The weight of everything read or written, including superseded records.
    total: u64,
    /// The part of `total` that precedes the log start offset.
    trimmed: u64,
    /// Whether a snapshot is being written.
    pub(crate) running: bool,
    /// Whether the last snapshot, or the trim after it, failed.
    has_failed: bool,
}

impl LogGrowth {
    pub(super) fn add(&mut self, weight: u64) {
        self.appended += weight;
        self.total += weight;
    }

    fn retained(&self) -> u64 {
        self.total - self.trimmed
    }
}

/// The start of a snapshot, as the total weight of the records before it.
#[derive(Clone, Copy, Debug)]
pub struct SnapshotMark(u64);

/// One part of a snapshot.
#[derive(Debug, PartialEq)]
pub struct SnapshotPart {
    /// The records to append. May be empty.
    pub records: Vec<Record>,
    /// The cursor for the next part, or `None` if this is the last one.
    pub next: Option<ScanCursor>,
}

impl<T> GroupCoordinator<T> {
    /// Returns the weight of the durable records that a snapshot would contain. If all are small, this is
    /// their count.
    pub fn live_weight(&self) -> u64 {
        self.groups.weight() + self.consumer_groups.weight() + self.offsets.weight() + self.txn_offsets.weight
    }

    /// Counts a record read during a load toward the log size, whether or not it is applied.
    pub(crate) fn count_loaded_record(&mut self, record: &Record) {
        self.growth.total += record.weight();
    }

    /// Returns whether the log has grown enough, relative to its live records, to need a snapshot.
    pub fn wants_snapshot(&self) -> bool {
        let is_due = self.growth.appended >= self.snapshot_threshold();
        !self.growth.running && (is_due || (self.is_log_oversized() && !self.growth.has_failed))
    }

    /// Returns whether a snapshot is being written.
    pub fn is_snapshot_running(&self) -> bool {
        self.growth.running
    }

    fn snapshot_threshold(&self) -> u64 {
        limits::SNAPSHOT_APPENDED_MIN.get().max(2 * self.live_weight())
    }

    /// Returns the expected log weight just after a trim: two snapshots and the appends between them.
    fn trimmed_log_weight(&self) -> u64 {
        self.snapshot_threshold() + 2 * self.live_weight()
    }

    /// Returns the maximum weight of a log that is trimmed at every snapshot.
    fn max_expected_weight(&self) -> u64 {
        self.trimmed_log_weight() + self.snapshot_threshold()
    }

    /// Returns whether the log is larger than it could be if it had been trimmed at every snapshot.
    pub fn is_trim_overdue(&self) -> bool {
        self.growth.retained() > self.max_expected_weight()
    }

    /// Returns whether the log is more than twice its expected maximum, for example after most groups were
    /// deleted.
    ///
    /// Such a log needs a snapshot even if nothing more is appended.
    pub fn is_log_oversized(&self) -> bool {
        self.growth.retained() > 2 * self.max_expected_weight()
    }

    /// Discounts the normal size of a trimmed log after a load, so that loading alone does not trigger a
    /// snapshot.
    pub(super) fn discount_loaded_weight(&mut self) {
        self.growth.appended = self.growth.appended.saturating_sub(self.trimmed_log_weight());
    }

    /// Starts a snapshot at the end of the log. Later records count toward the next snapshot.
    pub fn begin_snapshot(&mut self) -> SnapshotMark {
        let mark = SnapshotMark(self.growth.total);
        self.growth.total += self.live_weight();
        self.growth.appended = 0;
        self.growth.running = true;
        mark
    }

    /// Abandons the running snapshot. Another is requested once enough has been appended.
    pub fn abort_snapshot(&mut self) {
        self.growth.running = false;
        self.growth.has_failed = true;
    }

    /// Completes a durable snapshot. `trimmed_to` is the mark of the previous snapshot if the log was trimmed
    /// to it.
    pub fn finish_snapshot(&mut self, trimmed_to: Option<SnapshotMark>) {
        self.growth.running = false;
        self.growth.has_failed = false;
        if let Some(SnapshotMark(weight)) = trimmed_to {
            self.growth.trimmed = weight.min(self.growth.total);
        }
    }

    /// Returns the snapshot part that follows `after` (`None` for the first part), with a [`Record::weight`]
    /// of about `weight_max`. The caller must stage it before anything else.
    ///
    /// `unstaged` is the first append that has been returned but not staged, if any. It will follow the part
    /// in the log.
    ///
    /// Records that are staged but not yet durable replace their durable versions in the part. A staging
    /// failure must therefore be reported before the next part is taken, or the part would contain rejected
    /// records.
    pub fn snapshot(
        &self,
        after: Option<&ScanCursor>,
        weight_max: u64,
        unstaged: Option<AppendId>,
    ) -> SnapshotPart {
        let (mut records, mut weight, mut next) = (Vec::new(), 0, None);
        let first = after.map_or(Bound::Unbounded, |cursor| Bound::Included(&cursor.group));
        'groups: for (id, group) in self.groups.range::<Str, _>((first, Bound::Unbounded)) {
            let resume = after.filter(|cursor| cursor.group == *id);
            let group_records = group.persisted.as_ref().filter(|_| resume.is_none());
            let group_records = group_records.map(|value| Record::Group(id.clone(), Some(value.clone())));
            let group_records =
                group_records.into_iter().chain(self.consumer_groups.records_after(id, resume));
            let after_partition = resume.and_then(|cursor| cursor.partition.as_ref());
            let offsets = self.offsets.group(id).into_iter();
            for record in
                group_records.chain(offsets.flat_map(|offsets| offsets.records_after(id, after_partition)))
            {
                weight += record.weight();
                next = (weight >= weight_max).then(|| ScanCursor::after(&record));
                records.push(record);
                if next.is_some() {
                    break 'groups;
                }
            }
        }
        let is_in_range = |record: &&Record| {
            after.is_none_or(|cursor| !cursor.has_passed(record))
                && next.as_ref().is_none_or(|next| next.has_passed(record))
        };
        let staged = self.fx.appends.records(unstaged).filter(is_in_range);
        let newest: BTreeMap<_, &Record> = staged.map(|record| (scan_key(record), record)).collect();
        records.retain(|record| !newest.contains_key(&scan_key(record)));
        records.extend(newest.into_values().cloned());
        SnapshotPart { records, next }
    }
}
