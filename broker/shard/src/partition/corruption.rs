//! Tracks the corruption and read errors found in a replica's files since the broker started.

use std::cell::{Cell, OnceCell, RefCell};
use std::path::PathBuf;
use std::rc::Rc;

use reactor::injected_bugs::{InjectedBug, is_injected};
use storage::StorageError;
use storage::types::{LeaderEpoch, Offset};

use super::Partition;
use crate::leader_status::CorruptLogs;
use crate::limits::READ_FAILURE_REPORT_TTL;

#[derive(Default)]
pub(super) struct CorruptionState {
    /// The most recent read failure.
    unreadable: RefCell<Option<Box<ReadFailure>>>,
    /// An exclusive upper bound on the offset of the corrupt data. `None` if no corruption has been found.
    below: Cell<Option<Offset>>,
    /// The last leader epoch in which a coordinator loaded this partition.
    loaded_in: Cell<Option<LeaderEpoch>>,
    report_to: OnceCell<Rc<CorruptLogs>>,
}

/// A failed read of one file.
struct ReadFailure {
    at: reactor::Instant,
    file: PathBuf,
    /// The first offset that the read requested from the file or the log.
    offset: i64,
    /// Whether the partition was offline at the time.
    offline: bool,
}

/// The part of a [`CorruptionState`] that moves to another shard with its replica.
pub(super) struct Findings {
    unreadable: Option<Box<ReadFailure>>,
    below: Option<Offset>,
}

impl CorruptionState {
    pub(super) fn take_findings(&self) -> Findings {
        Findings { unreadable: self.unreadable.take(), below: self.below.take() }
    }
}

impl From<Findings> for CorruptionState {
    fn from(Findings { unreadable, below }: Findings) -> Self {
        Self { unreadable: unreadable.into(), below: below.into(), ..Self::default() }
    }
}

impl Partition {
    /// Sets where this partition reports corruption. Used only if it has other replicas.
    pub fn report_corruption_to(&self, corrupt_logs: &Rc<CorruptLogs>) {
        self.corruption.report_to.get_or_init(|| Rc::clone(corrupt_logs));
    }

    /// Records corruption at an unknown offset. If there are other replicas, one of them takes over as
    /// leader.
    pub fn record_corruption(&self) {
        let inject_low_bound = is_injected(InjectedBug::CorruptionAssumedAtStart);
        self.record_corruption_below(if inject_low_bound {
            Offset(self.log.start_offset().0 + 1)
        } else {
            self.log.end_offset()
        });
    }

    /// Records corruption in a record below offset `end`.
    pub fn record_corruption_below(&self, end: Offset) {
        self.corruption.below.set(self.corruption.below.get().max(Some(end)));
        self.corruption.report_to.get().map(|corrupt_logs| corrupt_logs.borrow_mut().insert(self.log.id()));
        self.notify_followers();
    }

    /// Records that reading the record at `offset` failed with `cause`.
    pub(super) fn record_read_failure(&self, cause: &StorageError, offset: i64) {
        if cause.is_corruption() {
            self.record_corruption_below(Offset(offset.saturating_add(1)));
        }
        self.corruption.unreadable.replace(cause.path().map(|file| {
            let (at, offline) = (reactor::now(), self.log.is_offline());
            Box::new(ReadFailure { at, file: file.to_path_buf(), offset, offline })
        }));
    }

    /// Records that the coordinator of `epoch` has loaded the whole log, or is allowed to skip the unreadable
    /// part.
    pub fn mark_loaded(&self, epoch: LeaderEpoch) {
        self.corruption.loaded_in.set(Some(epoch));
    }

    /// Returns whether a coordinator has loaded the log in the current leader epoch.
    pub fn is_loaded(&self) -> bool {
        self.corruption.loaded_in.get() == Some(self.leadership().epoch)
    }

    /// Returns whether another replica may have the records that this leader cannot read.
    pub fn has_other_replicas(&self) -> bool {
        self.log.is_replicated() && !self.status_is(|status| status.was_only_replica)
    }

    /// Returns whether any corruption has been found.
    pub fn is_corrupt(&self) -> bool {
        self.corruption.below.get().is_some()
    }

    /// Returns whether the corruption may affect records that have not been deleted since.
    pub fn retains_corrupt_records(&self) -> bool {
        self.corruption.below.get().is_some_and(|end| {
            end > self.log.start_offset() || is_injected(InjectedBug::TrimmedCorruptionCounts)
        })
    }

    /// Returns the file or directory to report as failed, if the partition is offline, is known to be corrupt
    /// or had a recent read failure that is not resolved.
    pub fn failed_file(&self) -> Option<PathBuf> {
        let offline = self.log.is_offline();
        let unreadable = self.corruption.unreadable.borrow();
        let recent = unreadable.as_ref().filter(|failed| {
            // The failure is resolved once the missing files are back or the affected records are deleted.
            let repaired = failed.offline && !offline || failed.offset < self.log.start_offset().0;
            !repaired && failed.at.elapsed() < READ_FAILURE_REPORT_TTL
        });
        let file = recent.map(|failed| failed.file.clone()).or_else(|| self.log.corrupt_file());
        // A corrupt replica that has stepped down is no longer read, so it has no recent read failure.
        let is_corrupt = self.log.is_replicated() && self.retains_corrupt_records();
        file.or_else(|| (offline || is_corrupt).then(|| self.log.dir()))
    }
}
