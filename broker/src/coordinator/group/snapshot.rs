//! Snapshots: the live records written once more, so that the log before them can go.
//!
//! A snapshot is taken in parts while requests are served. That is sound because each part holds what its range of groups and
//! positions will be when all that is staged before it is durable; and whatever changes later is in the log behind it. The log
//! may end in the middle of a part, when the power is cut or a batch of it is refused: so nothing is in it that a record
//! before it has replaced. That one is durable whenever the part is, for commits are durable in their order.
//! When the last part is durable, the log may start where the first one began. It starts at the snapshot before: whatever a disk
//! damages is there in an older form too, and a group that reads some records again is better off than one that skips some.

use std::collections::BTreeMap;
use std::ops::Bound;

use wire::kafka::Str;

use super::appends::AppendId;
use super::group_coordinator::GroupCoordinator;
use super::records::Record;
use super::walk::{Walked, about};
use crate::coordinator::limits;

/// How much the log has, by [`Record::weight`]: a few groups that say much make it as long as many that do not.
#[derive(Debug, Default)]
pub(crate) struct Growth {
    /// Since the last snapshot.
    pub(super) appended: u64,
    /// All that was read or written, also what says nothing any more.
    total: u64,
    /// Of that, what lies before the log start.
    cut: u64,
    /// A snapshot is being written.
    pub(crate) running: bool,
    /// The last one could not be written, or the log not be cut.
    has_failed: bool,
}

impl Growth {
    pub(super) fn add(&mut self, weight: u64) {
        self.appended += weight;
        self.total += weight;
    }

    fn held(&self) -> u64 {
        self.total - self.cut
    }
}

/// Where a snapshot begins, by the weight before it.
#[derive(Clone, Copy, Debug)]
pub struct SnapshotMark(u64);

/// A part of a snapshot.
#[derive(Debug, PartialEq)]
pub struct SnapshotPart {
    /// Records to be appended; may be empty.
    pub records: Vec<Record>,
    /// Where the next part begins; `None` when this was the last.
    pub next: Option<Walked>,
}

impl<T> GroupCoordinator<T> {
    /// What the durable records weigh that a snapshot would have; as many as there are when all are short.
    pub fn live_weight(&self) -> u64 {
        self.groups.weight() + self.consumers.weight() + self.offsets.weight() + self.unstable.weight
    }

    /// The log that is read has this record, whatever becomes of it.
    pub(crate) fn note_read(&mut self, record: &Record) {
        self.growth.total += record.weight();
    }

    /// Whether the log has become much longer than what it says.
    pub fn wants_snapshot(&self) -> bool {
        let is_due = self.growth.appended >= self.worth_a_snapshot();
        !self.growth.running && (is_due || (self.has_outgrown_log() && !self.growth.has_failed))
    }

    /// Whether one is being written.
    pub fn is_in_snapshot(&self) -> bool {
        self.growth.running
    }

    fn worth_a_snapshot(&self) -> u64 {
        limits::SNAPSHOT_APPENDED_MIN.get().max(2 * self.live_weight())
    }

    /// What the log has when it was cut last: that between two snapshots, and both of these.
    fn usual_weight(&self) -> u64 {
        self.worth_a_snapshot() + 2 * self.live_weight()
    }

    /// The most that a log has that is cut at each snapshot.
    fn longest_weight(&self) -> u64 {
        self.usual_weight() + self.worth_a_snapshot()
    }

    /// Whether the log is longer than one ever gets that is cut at each snapshot.
    pub fn has_long_log(&self) -> bool {
        self.growth.held() > self.longest_weight()
    }

    /// Whether it is far longer, as when most of its groups were deleted: nothing more may be appended that asks for a snapshot.
    pub fn has_outgrown_log(&self) -> bool {
        self.growth.held() > 2 * self.longest_weight()
    }

    /// The log was read: what it usually has is no reason for a snapshot.
    pub(super) fn forget_usual_growth(&mut self) {
        self.growth.appended = self.growth.appended.saturating_sub(self.usual_weight());
    }

    /// A snapshot begins at the log's end; records from now on count for the next one.
    pub fn snapshot_begins(&mut self) -> SnapshotMark {
        let mark = SnapshotMark(self.growth.total);
        self.growth.total += self.live_weight();
        self.growth.appended = 0;
        self.growth.running = true;
        mark
    }

    /// It is given up: another is asked for when enough is appended.
    pub fn snapshot_fails(&mut self) {
        self.growth.running = false;
        self.growth.has_failed = true;
    }

    /// The snapshot is durable, and the log was cut where one began, if there was one before it.
    pub fn snapshot_ends(&mut self, cut: Option<SnapshotMark>) {
        self.growth.running = false;
        self.growth.has_failed = false;
        if let Some(SnapshotMark(weight)) = cut {
            self.growth.cut = weight.min(self.growth.total);
        }
    }

    /// The part that begins behind `after` (`None`: with the first group), of about `weight_max` short records, as
    /// [`Record::weight`] counts. To be staged before anything else is.
    ///
    /// `unstaged` is the first append that was given out and is not staged yet, if there is one: it will lie behind the
    /// part in the log. What is staged and not yet durable is in the part, in place of what is durable; so a refusal to stage must be reported before
    /// the next part is taken, or the part would hold what the log refused.
    pub fn snapshot(
        &self,
        after: Option<&Walked>,
        weight_max: u64,
        unstaged: Option<AppendId>,
    ) -> SnapshotPart {
        let (mut records, mut weight, mut next) = (Vec::new(), 0, None);
        let first = after.map_or(Bound::Unbounded, |walked| Bound::Included(&walked.group));
        'groups: for (id, group) in self.groups.range::<Str, _>((first, Bound::Unbounded)) {
            let begun = after.filter(|walked| walked.group == *id);
            let own = group.persisted.as_ref().filter(|_| begun.is_none());
            let own = own.map(|value| Record::Group(id.clone(), Some(value.clone())));
            let own = own.into_iter().chain(self.consumers.records_behind(id, begun));
            let place = begun.and_then(|walked| walked.position.as_ref());
            let offsets = self.offsets.group(id).into_iter();
            for record in own.chain(offsets.flat_map(|offsets| offsets.records_behind(id, place))) {
                weight += record.weight();
                next = (weight >= weight_max).then(|| Walked::to(&record));
                records.push(record);
                if next.is_some() {
                    break 'groups;
                }
            }
        }
        let is_here = |record: &&Record| {
            after.is_none_or(|walked| !walked.has_passed(record))
                && next.as_ref().is_none_or(|next| next.has_passed(record))
        };
        let staged = self.fx.appends.records(unstaged).filter(is_here);
        let newest: BTreeMap<_, &Record> = staged.map(|record| (about(record), record)).collect();
        records.retain(|record| !newest.contains_key(&about(record)));
        records.extend(newest.into_values().cloned());
        SnapshotPart { records, next }
    }
}
