//! Bounds the size of a group coordinator's log by writing [snapshots](crate::group::snapshot)
//! and advancing the log start offset.
//!
//! Only whole segments can be deleted, so each snapshot starts a new segment. Disk usage is therefore
//! independent of `segment.bytes`.

use std::rc::Rc;

use futures_channel::oneshot;
use reactor::Priority;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::resource::ClientKey;
use storage::Weight;
use storage::types::Offset;
use tracing::warn;
use wire::kafka::ErrorCode;

use super::{GroupRuntime, SpaceReservation, StageError, Work};
use crate::load::REPAIR_SNAPSHOT_BACKOFF;
use crate::{Record, ScanCursor, SnapshotMark, limits};

/// The approximate weight of one snapshot part, in small records.
const SNAPSHOT_PART_WEIGHT: u64 = 1_000;

/// The start of a durable snapshot.
#[derive(Clone, Copy)]
pub(super) struct Snapshot {
    start: Offset,
    mark: SnapshotMark,
}

/// The outcome of writing one snapshot part.
pub(super) enum PartOutcome {
    /// The part is durable. Holds the cursor for the next part, if any.
    Written(Option<ScanCursor>),
    /// Nothing was written, because the part after this cursor needs a reservation of this many KiB.
    NeedsSpace(Option<ScanCursor>, u64),
}

impl GroupRuntime {
    pub(super) fn trim_if_due(self: &Rc<Self>) {
        let mut coordinator = self.coordinator.borrow_mut();
        if !coordinator.wants_snapshot() || self.trim_disabled.get() || self.check_serving().is_err() {
            return;
        }
        // The first snapshot after a load allows no trim. If leadership changes often, the log would keep
        // growing, so write two.
        let is_first = self.last_snapshot.get().is_none();
        let twice = coordinator.is_log_oversized() || (is_first && coordinator.is_trim_overdue());
        let task =
            self.clone().snapshot_and_trim(self.load_generation.get(), coordinator.begin_snapshot(), twice);
        reactor::spawn(Priority::Background, "group-snapshot", task).detach();
    }

    /// Trims the log past the corruption found by a load, retrying until it succeeds. Followers cannot be
    /// rebuilt until then.
    pub(super) fn trim_past_corruption(self: &Rc<Self>) {
        let (runtime, generation, end) =
            (self.clone(), self.load_generation.get(), self.partition.log.end_offset());
        let task = async move {
            let mut backoff = REPAIR_SNAPSHOT_BACKOFF.0;
            while runtime.load_generation.get() == generation
                && !runtime.is_stopped()
                && runtime.partition.log.start_offset() < end
            {
                if runtime.check_serving().is_ok() && !runtime.coordinator.borrow().is_snapshot_running() {
                    let mark = runtime.coordinator.borrow_mut().begin_snapshot();
                    runtime.clone().snapshot_and_trim(generation, mark, true).await;
                }
                if is_injected(InjectedBug::SnapshotNotRetried) {
                    return;
                }
                reactor::sleep(backoff).await;
                backoff = (2 * backoff).min(REPAIR_SNAPSHOT_BACKOFF.1);
            }
        };
        if !self.trim_disabled.get() {
            reactor::spawn(Priority::Background, "group-snapshot", task).detach();
        }
    }

    /// Writes one snapshot, or two if `twice`, and trims the log to the start of the previous snapshot.
    ///
    /// A reload of the coordinator abandons the operation.
    async fn snapshot_and_trim(self: Rc<Self>, generation: u64, mark: SnapshotMark, twice: bool) {
        let partition = self.partition.log.name();
        let mut previous = self.write_snapshot(generation, mark).await;
        if twice && previous.is_ok() {
            let mark = self.coordinator.borrow_mut().begin_snapshot();
            previous = self.write_snapshot(generation, mark).await;
        }
        let trimmed = match previous {
            Ok(None) => Ok(None),
            Ok(Some(Snapshot { start, mark })) => self
                .trim_to(start, generation)
                .await
                .map(|()| Some(mark))
                .map_err(|code| warn!(%partition, ?code, "failed to trim offsets log")),
            Err(code) => {
                warn!(%partition, ?code, "failed to write group snapshot; offsets log was not trimmed");
                Err(())
            }
        };
        if self.load_generation.get() != generation {
            return;
        }
        let Ok(trimmed) = trimmed else { return self.coordinator.borrow_mut().abort_snapshot() };
        self.coordinator.borrow_mut().finish_snapshot(trimmed);
        // Check again, because appends or deletions during the snapshot may have been the last for a while.
        self.trim_if_due();
    }

    async fn trim_to(&self, start: Offset, generation: u64) -> Result<(), ErrorCode> {
        // Snapshots do not include the offsets of open transactions.
        if !is_injected(InjectedBug::TrimDropsTransactionalOffsets) {
            self.rewrite_open_transactions(start, generation).await?;
        }
        self.partition.delete_records(start.0).await.map(drop)
    }

    /// Writes a snapshot and waits until it is durable. Returns the previous snapshot, if any.
    async fn write_snapshot(
        &self,
        generation: u64,
        mark: SnapshotMark,
    ) -> Result<Option<Snapshot>, ErrorCode> {
        let check_load = || {
            let is_same = self.load_generation.get() == generation && !self.is_stopped();
            if is_same { Ok(()) } else { Err(ErrorCode::NotCoordinator) }
        };
        self.partition.log.roll_segment().await;
        let start = self.partition.log.end_offset();
        let (mut after, mut reservation) = (None, SpaceReservation::default());
        loop {
            check_load()?;
            let (done, written) = oneshot::channel();
            self.work.borrow_mut().push_back(Work::Snapshot(after, reservation, done));
            self.work_added.notify_all();
            (after, reservation) = match written.await.unwrap_or(Err(ErrorCode::NotCoordinator))? {
                PartOutcome::Written(None) => break,
                PartOutcome::Written(next) => (next, SpaceReservation::default()),
                PartOutcome::NeedsSpace(after, kib) => {
                    (after, self.reserve_space(kib, ClientKey::UNKNOWN).await)
                }
            };
        }
        check_load()?;
        Ok(self.last_snapshot.replace(Some(Snapshot { start, mark })))
    }

    pub(super) async fn append_snapshot(
        self: &Rc<Self>,
        after: Option<ScanCursor>,
        reservation: SpaceReservation,
        done: oneshot::Sender<Result<PartOutcome, ErrorCode>>,
    ) {
        let unstaged = self.work.borrow().iter().find_map(|work| match work {
            Work::Append(append, _) => Some(append.id),
            Work::Snapshot(..) => None,
        });
        let part = self.coordinator.borrow().snapshot(after.as_ref(), SNAPSHOT_PART_WEIGHT, unstaged);
        let largest_kib = part.records.iter().map(Record::kib).max().unwrap_or(0);
        if largest_kib >= reservation.kib + limits::LARGE_RECORD_KIB.get() {
            let _ = done.send(Ok(PartOutcome::NeedsSpace(after, part.records.iter().map(Record::kib).sum())));
            return;
        }
        let staged = self.stage(&part.records, Weight::Reserved).await;
        drop(reservation);
        match staged {
            // A partly written part is harmless: it only repeats what the log already holds.
            Err(StageError { code, .. }) => {
                let _ = done.send(Err(code));
            }
            Ok(staged) => {
                let runtime = self.clone();
                let report = async move {
                    let _ = done.send(
                        runtime.wait_for_commit(staged).await.map(|()| PartOutcome::Written(part.next)),
                    );
                };
                reactor::spawn(Priority::Latency, "group-snapshot", report).detach();
            }
        }
    }
}
