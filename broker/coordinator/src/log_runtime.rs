//! The runtime that the transaction, share and MQTT coordinators have in common. It loads a partition
//! of their internal topic, stages records, waits for commits, writes snapshots and trims the log.
//!
//! A coordinator decides and stages one change at a time, under [`CoordinatorLog::write_lock`], and updates its
//! memory in the same poll as the staging. Memory therefore always matches the log, and a rejected append changes
//! nothing. It reports a state only after [`CoordinatorLog::wait_for_commit`].
//!
//! The log is not compacted. When it has grown enough, the runtime appends a snapshot of all live entries and
//! deletes everything before the previous snapshot, so that the log always holds two copies of each entry. A
//! coordinator may instead [keep older records](Coordinator::KEEPS_OLD_RECORDS) and remove them itself.

use std::cell::Cell;
use std::rc::Rc;

use broker_shard::partition::Partition;
use broker_shard::shard::Shard;
use bytes::Bytes;
use futures_util::future::join;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::resource::{ClientKey, FairSemaphore};
use reactor::sync::Notify;
use storage::types::{LeaderEpoch, Offset};
use wire::kafka::ErrorCode;
use wire::kafka::record::Records;
use wire::kafka::record_batch::{Batch, BatchError};

use crate::group::records::SkippedRecords;
use crate::limits::{BATCH_OUTPUT_BYTES_MAX, OFFSET_COMMIT_TIMEOUT, SNAPSHOT_APPENDED_MIN};
pub use crate::load::ReadFailure;
use crate::load::{self, LoadStats, OnIoError, REPAIR_SNAPSHOT_BACKOFF};

/// The size of the small records in which [`SNAPSHOT_APPENDED_MIN`] is measured.
const SMALL_RECORD_BYTES: usize = 352;
/// The factor by which the minimum snapshot threshold shrinks while the disk is full.
const FULL_DISK_DIVISOR: usize = 16;

/// The part of a coordinator that knows what its records mean.
#[allow(async_fn_in_trait, reason = "a coordinator never leaves its shard")]
pub trait Coordinator {
    /// The name of the coordinator's task in stall reports.
    const TASK_NAME: &'static str;

    /// Whether the log keeps records from before its snapshots, among which the cleaner leaves gaps.
    const KEEPS_OLD_RECORDS: bool = false;

    /// A decoded record.
    type Record;
    /// The position of a snapshot that is being written. The default is the beginning.
    type Cursor: Default;

    /// Returns the partition.
    fn log(&self) -> &CoordinatorLog;

    /// Decodes a record, or returns `None` if it is malformed.
    fn decode(key: Bytes, value: Option<Bytes>) -> Option<Self::Record>;

    /// Returns the offset at which a load begins, and an earlier one for a second attempt if that finds corruption. The
    /// whole log is flushed.
    ///
    /// # Errors
    /// Fails with a cause if the load must be retried.
    async fn load_starts(&self) -> Result<[Offset; 2], String> {
        Ok([self.log().partition.log.start_offset(); 2])
    }

    /// Releases what a committed snapshot supersedes, given the start offset of the previous snapshot of this leader
    /// epoch, if any, and that of the new one.
    async fn trim(&self, previous: Option<Offset>, _latest: Offset) -> Result<(), ErrorCode> {
        self.log().trim_to(previous).await
    }

    /// Applies a record that is being loaded.
    fn replay(&self, record: Self::Record);

    /// Drops all entries and releases their memory.
    async fn unload(&self);

    /// Logs that the load skipped corrupt records.
    fn report_corrupt_load(&self);

    /// Logs that a load failed and will be retried.
    fn report_failed_load(&self, cause: &str);

    /// Resumes the work that the loaded entries require. No request is handled before this returns.
    async fn resume(self: &Rc<Self>);

    /// Runs timers until the runtime stops.
    async fn run_timers(self: &Rc<Self>) {}

    /// Notes that a snapshot is due, and that the appended bytes are counted from zero again.
    fn on_snapshot_due(&self) {}

    /// Stages the next entries of a snapshot and advances the cursor. Returns `false` if none were left. The
    /// caller holds the write lock.
    async fn stage_snapshot_chunk(&self, cursor: &mut Self::Cursor) -> Result<bool, ErrorCode>;
}

/// A coordinator's partition, for one leader epoch.
pub struct CoordinatorLog {
    /// The replica that this shard leads.
    pub partition: Rc<Partition>,
    /// The leader epoch in which the coordinator was started.
    pub epoch: LeaderEpoch,
    /// The shard.
    pub shard: Rc<Shard>,
    /// Held from deciding a change until it is staged.
    pub write_lock: Rc<FairSemaphore>,
    /// Notified when the runtime starts serving or stops.
    pub changed: Notify,
    /// Notified when a snapshot is due or the runtime stops.
    pub wake_maintenance: Notify,
    /// The error for requests while the runtime is not serving.
    unavailable: Cell<Option<ErrorCode>>,
    /// The memory of all entries, in bytes.
    live_bytes: Cell<usize>,
    /// The bytes appended since the last snapshot.
    appended_bytes: Cell<usize>,
    can_trim: Cell<bool>,
}

impl CoordinatorLog {
    /// Creates the log of a coordinator that has yet to be loaded by [`run`].
    pub(crate) fn new(partition: Rc<Partition>, shard: Rc<Shard>) -> Self {
        Self {
            epoch: partition.leadership().epoch,
            partition,
            shard,
            write_lock: FairSemaphore::new(1),
            changed: Notify::new(),
            wake_maintenance: Notify::new(),
            unavailable: Cell::new(Some(ErrorCode::CoordinatorLoadInProgress)),
            live_bytes: Cell::new(0),
            appended_bytes: Cell::new(0),
            can_trim: Cell::new(false),
        }
    }

    /// Fails unless the coordinator has been loaded and has not stopped.
    pub fn check_serving(&self) -> Result<(), ErrorCode> {
        self.unavailable.get().map_or(Ok(()), Err)
    }

    /// Returns whether the first attempt to load the log is in progress.
    pub fn is_loading(&self) -> bool {
        self.unavailable.get() == Some(ErrorCode::CoordinatorLoadInProgress)
    }

    /// Returns whether [`Self::stop`] was called.
    pub fn is_stopped(&self) -> bool {
        self.unavailable.get() == Some(ErrorCode::NotCoordinator)
    }

    /// Stops the runtime because the leadership has ended.
    pub fn stop(&self) {
        self.unavailable.set(Some(ErrorCode::NotCoordinator));
        self.changed.notify_all();
        self.wake_maintenance.notify_all();
    }

    /// Stages a batch, even on a full disk. The caller must hold the write lock.
    pub async fn stage(&self, batch: Result<Bytes, BatchError>) -> Result<(), ErrorCode> {
        self.stage_at(batch).await.map(drop)
    }

    /// Like [`Self::stage`], and returns the offset of the batch's first record.
    pub async fn stage_at(&self, batch: Result<Bytes, BatchError>) -> Result<Offset, ErrorCode> {
        let is_current = || !self.is_stopped() && self.partition.leadership().epoch == self.epoch;
        let appended = self.partition.append_internal(batch, is_current).await;
        self.check_serving()
            .and(appended.map(|handle| handle.base_offset).map_err(|_| ErrorCode::CoordinatorNotAvailable))
    }

    /// Reads the batch that contains a staged `offset`, and those that follow it within `bytes_max`. Their checksums are
    /// verified, and they may be uncommitted or empty.
    ///
    /// # Errors
    /// Fails if the first batch is still unreadable after a few retries.
    pub async fn read_batches(&self, offset: Offset, bytes_max: usize) -> Result<Vec<Batch>, ReadFailure> {
        let log = self.partition.log.with_uncommitted();
        if !(log.start_offset()..log.end_offset()).contains(&offset) {
            return Err(ReadFailure::Missing("the offset is outside the log".to_owned()));
        }
        log.wait_flushed_above(offset).await.map_err(|error| ReadFailure::Unavailable(error.to_string()))?;
        load::read_batches(&log, offset, bytes_max).await
    }

    /// Reports corruption, and waits until another replica has taken over. If the runtime is not stopped on return, the
    /// data is lost: there is no other replica, or unclean leader election is enabled.
    pub async fn wait_for_failover(&self) {
        load::wait_for_failover(&self.partition, || self.is_stopped()).await;
    }

    /// Returns whether records may be removed, which is not so if the load skipped data that may be readable later.
    pub fn can_trim(&self) -> bool {
        self.can_trim.get()
    }

    /// Deletes the records before the start of a committed snapshot, if there is one.
    pub async fn trim_to(&self, snapshot: Option<Offset>) -> Result<(), ErrorCode> {
        let Some(snapshot) = snapshot else { return Ok(()) };
        // An offset of -1 stands for the high watermark.
        let start = if is_injected(InjectedBug::StartBeforeSnapshot) { -1 } else { snapshot.0 };
        self.partition.delete_records(start).await.map(drop)
    }

    /// Accounts for a record of `record_bytes` that changed an entry's memory from `before` to `after` bytes.
    pub fn account(&self, record_bytes: usize, before: usize, after: usize) {
        self.live_bytes.set(self.live_bytes.get() + after - before);
        self.appended_bytes.set(self.appended_bytes.get() + record_bytes);
        if self.wants_snapshot() {
            self.wake_maintenance.notify_all();
        }
    }

    /// Returns the offset after the last staged record.
    pub fn end_offset(&self) -> Offset {
        self.partition.log.end_offset()
    }

    /// Waits until all records below `end` are committed.
    pub async fn wait_for_commit(&self, end: Offset) -> Result<(), ErrorCode> {
        self.partition
            .log
            .wait_flushed_above(Offset(end.0 - 1))
            .await
            .map_err(|_| ErrorCode::CoordinatorNotAvailable)?;
        self.partition.wait_for_commit(end, self.epoch).await.map_err(|_| ErrorCode::NotCoordinator)
    }

    /// Confirms that this runtime was still the coordinator when the call was made.
    pub async fn confirm_leadership(&self) -> Result<(), ErrorCode> {
        let leads = self.partition.confirm_leadership_within(self.epoch, OFFSET_COMMIT_TIMEOUT).await;
        self.check_serving().and(if leads { Ok(()) } else { Err(ErrorCode::CoordinatorNotAvailable) })
    }

    /// Returns the timestamp for new records.
    pub fn now_ms(&self) -> i64 {
        self.partition.log.age_clock().stamp().0
    }

    /// Returns the bytes appended since the last snapshot.
    pub fn appended_bytes(&self) -> usize {
        self.appended_bytes.get()
    }

    /// Returns the appended bytes at which a snapshot is due.
    pub fn snapshot_threshold(&self) -> usize {
        // The logs of all coordinators together must fit in the space reserved for a full disk.
        let divisor = if self.shard.store.is_full() { FULL_DISK_DIVISOR } else { 1 };
        let live_bytes_min = SNAPSHOT_APPENDED_MIN.count().div_ceil(2 * divisor) * SMALL_RECORD_BYTES;
        2 * self.live_bytes.get().max(live_bytes_min)
    }

    fn wants_snapshot(&self) -> bool {
        self.appended_bytes.get() >= self.snapshot_threshold()
    }
}

/// Loads a coordinator's log and runs its maintenance until it stops.
///
/// First waits for metadata `version`, which has all the topics that the previous coordinator knew.
pub(crate) async fn run<C: Coordinator>(coordinator: Rc<C>, version: u64) {
    let log = coordinator.log();
    log.shard.wait_for_image(version).await;
    if let Some(can_trim) = load(&*coordinator).await {
        log.can_trim.set(can_trim);
        log.partition.mark_loaded(log.epoch);
        // Uncommitted records may still be truncated, so wait before serving.
        if log.wait_for_commit(log.end_offset()).await.is_ok() {
            start_serving(&coordinator).await;
            join(coordinator.run_timers(), run_trimming(&*coordinator, can_trim)).await;
        }
    }
    coordinator.unload().await;
}

/// Loads the log, retrying as needed. Returns `None` if the runtime stops first.
///
/// Returns `Some(false)` if data was skipped that may be readable later, in which case the log must not be
/// trimmed.
async fn load<C: Coordinator>(coordinator: &C) -> Option<bool> {
    let log = coordinator.log();
    let replay = async |on_io_error| replay_log(coordinator, on_io_error).await;
    let on_failure = async |cause: String| {
        coordinator.report_failed_load(&cause);
        log.unavailable.set(Some(ErrorCode::CoordinatorNotAvailable));
        coordinator.unload().await;
    };
    let stats = load::with_retries(&log.partition, || log.is_stopped(), replay, on_failure).await?;
    if stats.is_corrupt {
        coordinator.report_corrupt_load();
        if log.partition.log.is_replicated() {
            // Force a snapshot: followers cannot be rebuilt until the log starts after the corruption.
            log.appended_bytes.set(4 * log.snapshot_threshold());
        }
    }
    Some(!stats.had_io_errors)
}

/// Replays the log from the first of its [starts](Coordinator::load_starts), and after corruption from the second.
async fn replay_log<C: Coordinator>(coordinator: &C, on_io_error: OnIoError) -> Result<LoadStats, String> {
    let log = &coordinator.log().partition.log;
    let flushed = log.wait_flushed_above(Offset(log.end_offset().0 - 1)).await;
    flushed.map_err(|_| "failed to flush the end of the log".to_owned())?;
    let stored = log.with_uncommitted();
    let [mut start, fallback] = coordinator.load_starts().await?;
    loop {
        let has_gap = Cell::new(false);
        let decode = |batch: &Batch| {
            has_gap.set(has_gap.get() || (C::KEEPS_OLD_RECORDS && batch.header.is_empty_batch()));
            decode_batch::<C>(batch)
        };
        let mut stats =
            load::read_from(&stored, start, on_io_error, decode, |record| coordinator.replay(record)).await?;
        stats.is_corrupt |= has_gap.get();
        if !stats.is_corrupt || start == fallback {
            return Ok(stats);
        }
        coordinator.unload().await;
        start = fallback;
    }
}

/// Decodes a batch. If any record is malformed, the whole batch is skipped.
fn decode_batch<C: Coordinator>(batch: &Batch) -> (Vec<C::Record>, Option<SkippedRecords>) {
    let decoded = Records::new(batch, BATCH_OUTPUT_BYTES_MAX).ok().and_then(|decoded| {
        let results =
            decoded.map(|record| record.ok().and_then(|record| C::decode(record.key?, record.value)));
        results.collect::<Option<Vec<_>>>()
    });
    let (offset, records) = (batch.header.base_offset, batch.header.record_count.into());
    let skipped = decoded.is_none().then(|| SkippedRecords {
        offset,
        records,
        cause: "not a valid batch of this coordinator".to_owned(),
    });
    (decoded.unwrap_or_default(), skipped)
}

async fn start_serving<C: Coordinator>(coordinator: &Rc<C>) {
    let log = coordinator.log();
    let _guard = log.write_lock.acquire(ClientKey::UNKNOWN).await;
    if !log.is_stopped() {
        log.unavailable.set(None);
        coordinator.resume().await;
        log.changed.notify_all();
    }
}

/// Writes snapshots and trims the log to the previous one, until the runtime stops.
async fn run_trimming<C: Coordinator>(coordinator: &C, can_trim: bool) {
    let log = coordinator.log();
    // A leader epoch may be too short for two snapshots, so write both now if the loaded log is unusually large.
    let (mut previous, expected_bytes) = (None, 3 * log.snapshot_threshold());
    let mut required = if log.appended_bytes.get() > expected_bytes { 2_u8 } else { 0 };
    // A load that began at the last snapshot has counted exactly the bytes that were appended since.
    if !C::KEEPS_OLD_RECORDS {
        log.appended_bytes.set(0);
    }
    let mut backoff = REPAIR_SNAPSHOT_BACKOFF.0;
    while !log.is_stopped() {
        if required == 0 && !log.wants_snapshot() {
            log.wake_maintenance.notified().await;
            continue;
        }
        log.appended_bytes.set(0);
        coordinator.on_snapshot_due();
        let trim = async {
            let latest = snapshot(coordinator).await?;
            coordinator.trim(previous.replace(latest), latest).await
        };
        // A failed snapshot is normally made up for by the next. Required ones are retried, because followers
        // may depend on them.
        if can_trim && trim.await.is_err() && required > 0 && !is_injected(InjectedBug::SnapshotNotRetried) {
            let until = reactor::now() + backoff;
            while !log.is_stopped() && reactor::now() < until {
                let _ = reactor::timeout(until.since(reactor::now()), log.wake_maintenance.notified()).await;
            }
            backoff = (2 * backoff).min(REPAIR_SNAPSHOT_BACKOFF.1);
        } else {
            required = required.saturating_sub(1);
        }
    }
}

/// Writes a snapshot of all entries and returns its start offset once it is committed.
async fn snapshot<C: Coordinator>(coordinator: &C) -> Result<Offset, ErrorCode> {
    let (log, mut cursor) = (coordinator.log(), C::Cursor::default());
    log.partition.log.roll_segment().await;
    let start = log.end_offset();
    loop {
        log.wait_for_commit(log.end_offset()).await?;
        let guard = log.write_lock.acquire(ClientKey::UNKNOWN).await;
        if !coordinator.stage_snapshot_chunk(&mut cursor).await? {
            drop(guard);
            // Also wait for the tombstones of entries that were removed before the scan reached them.
            return log.wait_for_commit(log.end_offset()).await.map(|()| start);
        }
    }
}
