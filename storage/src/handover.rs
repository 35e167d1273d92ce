//! Hands logs from one shard's store to another on the same disk, while both run.
//!
//! Segment files stay where they are. The *source* writes everything else, which is each log's checkpoint record
//! and its unsynced tail, to a [handover file](crate::handover_file). That takes one sync, and waits for neither
//! writeback nor a checkpoint. The *target* does no I/O.
//!
//! For crash safety, a move proceeds in this order:
//!
//! 1. *Prepare*, while the log serves: stop its compaction, write it back, and create a blank handover file.
//! 2. *Release*: reject further changes, wait until the log's entries are durable and no task modifies its files,
//!    and sync its directory if that has changed.
//! 3. Write and sync the handover file. If that fails, remove the file durably, and the log continues.
//! 4. *Adopt*: the target rebuilds the log, and stages entries for it at once.
//! 5. Both shards write a checkpoint. The target's has the log, with its tail in segments or carried. The source's
//!    has the sequence up to which the log's entries in its commit log are obsolete.
//! 6. The last of them unlinks the file, once a commit advertises its checkpoint.
//!
//! Every release raises the log's *move count*. From step 3 on, recovery drops a checkpoint record with a lower
//! count than a handover file has, and skips obsolete entries. A shard with other entries of the log has adopted
//! it, and replays them on top of the file. If no shard has, [`startup`] gives the log to its owner.

mod live_state;
pub(crate) mod startup;

use std::rc::Rc;

use futures_util::future::{LocalBoxFuture, join};
use futures_util::{StreamExt as _, stream};
use reactor::injected_bugs::{InjectedBug, is_injected};

use crate::checkpoint::log_record::{LogRecord, SegmentName};
use crate::error::StorageError;
use crate::handover_file::{BlankFile, Handover, TailPiece};
use crate::limits::{CHECKPOINT_FRAME_BYTES, HANDOVER_DIR_SYNCS_MAX, HANDOVER_TAIL_BYTES_MAX};
use crate::log_state::{DirtyListState, Health, LogCell, LogCore};
use crate::options::LogConfig;
use crate::recovery::replay::restore_released;
use crate::shard_state::StoreInner;
use crate::shard_state::handle::Log;
use crate::shard_state::handovers::{FileNeed, FileShare};
use crate::store::Store;
use crate::types::{LogId, Offset};
use crate::writeback::bypass::sync_dir;
use crate::writeback::drain::write_logs;
use crate::writeback::scheduling::lock_maintenance;
use crate::writeback::{WritebackExtent, salvage};
use live_state::LiveState;

/// The reason why a log cannot move to another shard.
#[derive(Clone, Debug, thiserror::Error)]
pub enum HandoverError {
    /// The log is a memory log.
    #[error("a partition that is kept in memory cannot move")]
    InMemory,
    /// The log already has a [`ReleaseGuard`].
    #[error("the partition is already moving")]
    AlreadyMoving,
    /// The log is deleted or offline, or the disk is full or has failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// A log that is ready for [`Store::release`], and still serves. Dropping the guard abandons the move.
pub struct ReleaseGuard {
    log: Log,
}

/// A log that belongs to no shard, and can be sent to any of its disk for [`Store::adopt`]. If it is dropped, the
/// next start recovers the log.
#[must_use = "the log is unavailable until it is adopted"]
pub struct ReleasedLog {
    handover: Box<Handover>,
    live: Box<LiveState>,
    share: FileShare,
}

impl ReleaseGuard {
    /// Returns the log's id.
    pub fn id(&self) -> LogId {
        self.log.id()
    }
}

impl Drop for ReleaseGuard {
    fn drop(&mut self) {
        self.log.cell.moves.is_prepared.set(false);
        self.log.store.handovers.preparing.borrow_mut().remove(&self.id());
        self.log.store.handovers.guards.update(|guards| guards - 1);
    }
}

impl ReleasedLog {
    /// Returns the log's id.
    pub fn id(&self) -> LogId {
        LogId(self.handover.record.id)
    }
}

impl std::fmt::Debug for ReleasedLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReleasedLog").field("id", &self.id()).finish_non_exhaustive()
    }
}

impl Store {
    /// Does the part of a release that is possible while the log serves: it stops compaction, writes the log back
    /// and creates the handover file. This may wait for a checkpoint. Concurrent calls share their syncs.
    ///
    /// # Errors
    /// Any [`HandoverError`]. It holds [`StorageError::Gone`] if the store has no such log.
    #[inline(never)]
    pub fn prepare_release(&self, id: LogId) -> LocalBoxFuture<'_, Result<ReleaseGuard, HandoverError>> {
        Box::pin(async move {
            let (inner, log) = (self.inner(), self.log(id).ok_or(StorageError::Gone)?);
            if log.is_in_memory() {
                return Err(HandoverError::InMemory);
            }
            if log.cell.moves.is_prepared.replace(true) {
                return Err(HandoverError::AlreadyMoving);
            }
            inner.handovers.guards.update(|guards| guards + 1);
            inner.handovers.preparing.borrow_mut().insert(id, Rc::clone(&log.cell));
            let guard = ReleaseGuard { log: log.clone() };
            // File operations must not be canceled, so they run in their own task.
            let preparing = async move { prepare(&guard.log).await.map(|()| guard) };
            let (sender, prepared) = reactor::sync::oneshot();
            let task = async move { drop(sender.send(preparing.await)) };
            reactor::spawn(reactor::Priority::Latency, "prepare-release", task).detach();
            Ok(prepared.await.map_err(|_| StorageError::Gone)??)
        })
    }

    /// Durably gives up the logs, with one sync for all of them, and returns a result for each guard.
    ///
    /// Changes to the logs are rejected from the start of the call. Afterwards, the handles of a released log
    /// behave like those of a deleted one, and keep their final offsets. A log that fails continues in this store.
    /// The future must not be dropped, or the logs reject changes until the next start.
    #[inline(never)]
    pub fn release(
        &self,
        guards: Vec<ReleaseGuard>,
    ) -> LocalBoxFuture<'_, Vec<Result<ReleasedLog, HandoverError>>> {
        Box::pin(async move {
            let inner = self.inner();
            let logs: Vec<&Log> = guards.iter().map(|guard| &guard.log).collect();
            assert!(logs.iter().all(|log| Rc::ptr_eq(&log.store, inner)), "a guard belongs to another store");
            let results = match release_all(inner, &logs).await {
                Ok(results) => results,
                Err(error) => logs.iter().map(|_| Err(error.clone())).collect(),
            };
            for log in logs {
                replace_health(log, Health::Leaving, Health::Serving);
            }
            results.into_iter().map(|result| result.map_err(HandoverError::from)).collect()
        })
    }

    /// Checks that the store can take further logs. It reserves nothing.
    ///
    /// # Errors
    /// Fails with a storage error if the store rejects appends.
    pub fn check_room(&self) -> Result<(), HandoverError> {
        let inner = self.inner();
        check_running(inner)?;
        if inner.no_space() {
            return Err(StorageError::NoSpace.into());
        }
        Ok(())
    }

    /// Takes over a log that a store of the same disk has released, which may be this one. The log has its old
    /// configuration, and is not fenced. This needs neither I/O nor disk space, and exceeds memory budgets if it
    /// has to.
    ///
    /// # Errors
    /// Returns the log if the store is closed or poisoned.
    ///
    /// # Panics
    /// Panics if the store has a log with that id.
    #[inline(never)]
    pub fn adopt(
        &self,
        released: ReleasedLog,
    ) -> LocalBoxFuture<'_, Result<Log, (ReleasedLog, HandoverError)>> {
        Box::pin(async move {
            let inner = self.inner();
            let rebuilt = rebuild(inner, &released.handover, released.live.config.clone()).await;
            let mut core = match rebuilt.and_then(|core| check_running(inner).map(|()| core)) {
                Ok(core) => core,
                Err(error) => return Err((released, error.into())),
            };
            let id = released.id();
            released.live.apply(inner, id, &mut core);
            let cell = insert(inner, id, core);
            let need = FileNeed { share: released.share, adopted: Some(Rc::clone(&cell)) };
            inner.handovers.needs.borrow_mut().push(need);
            Ok(Log::new(inner, cell))
        })
    }
}

fn check_running(inner: &StoreInner) -> Result<(), StorageError> {
    inner.commit.check_alive()?;
    if inner.is_closed() { Err(StorageError::Gone) } else { Ok(()) }
}

fn replace_health(log: &Log, from: Health, to: Health) {
    let health = &mut log.cell.core.borrow_mut().health;
    if *health == from {
        *health = to;
    }
}

/// See [`Store::prepare_release`].
async fn prepare(log: &Log) -> Result<(), StorageError> {
    let (inner, cell) = (&log.store, &log.cell);
    let check = || check_running(inner).and_then(|()| log.check_alive(cell.core.borrow().health));
    check()?;
    let mut lock = lock_maintenance(inner).await?;
    // A compaction pass needs the lock in order to end.
    while cell.moves.file_users.get() > 0 {
        drop(lock);
        inner.handovers.files_idle.notified().await;
        lock = lock_maintenance(inner).await?;
    }
    check()?;
    if inner.handovers.preparing.borrow().contains_key(&cell.id) {
        write_back_preparing(inner).await?;
    }
    drop(lock);
    let _creating = inner.handovers.creating_blank.acquire(1).await;
    check()?;
    if inner.handovers.blank.borrow().is_none() {
        let blank = BlankFile::create(&inner.options.data_dir).await?;
        inner.handovers.blank.replace(Some(blank));
    }
    Ok(())
}

/// Writes back all logs that are being prepared, so that none gathers a long tail while the others take their turns.
/// The caller must hold the maintenance lock.
async fn write_back_preparing(inner: &Rc<StoreInner>) -> Result<(), StorageError> {
    let is_idle = |cell: &&Rc<LogCell>| cell.moves.file_users.get() == 0;
    let cells: Vec<Rc<LogCell>> =
        inner.handovers.preparing.borrow().values().filter(is_idle).cloned().collect();
    write_logs(inner, &cells, WritebackExtent::Blocks).await?;
    sync_changed_dirs(inner, &cells).await?;
    for cell in cells {
        inner.handovers.preparing.borrow_mut().remove(&cell.id);
    }
    Ok(())
}

/// See [`Store::release`]. The caller lets the logs that are not released serve again.
async fn release_all(
    inner: &Rc<StoreInner>,
    logs: &[&Log],
) -> Result<Vec<Result<ReleasedLog, StorageError>>, StorageError> {
    check_running(inner)?;
    let cells: Vec<Rc<LogCell>> = logs.iter().map(|log| Rc::clone(&log.cell)).collect();
    let tail_bytes: u64 = cells.iter().map(|cell| cell.core.borrow().unsynced_bytes()).sum();
    if tail_bytes > HANDOVER_TAIL_BYTES_MAX.get() {
        inner.commit.wait_all_durable().await?;
        let _lock = lock_maintenance(inner).await?;
        write_logs(inner, &cells, WritebackExtent::Blocks).await?;
    }
    for log in logs {
        replace_health(log, Health::Serving, Health::Leaving);
    }
    let mut leaving = Vec::new();
    for log in logs.iter().copied().filter(|log| check_leaving(log).is_ok()) {
        wait_until_still(log).await?;
        leaving.push(Rc::clone(&log.cell));
    }
    sync_changed_dirs(inner, &leaving).await?;
    let mut captured = Vec::with_capacity(logs.len());
    for log in logs {
        captured.push(capture(log).await);
    }
    if captured.iter().all(Result::is_err) {
        return Ok(captured.into_iter().filter_map(Result::err).map(Err).collect());
    }
    let share = write_file(inner, captured.iter().flatten().map(|(handover, _)| handover)).await?;
    let detach = |(log, captured): (&&Log, Result<(Handover, LiveState), StorageError>)| {
        let (handover, mut live) = captured?;
        // The catalog overrides the file for a log that was deleted meanwhile.
        if inner.logs.borrow().contains_key(&log.id()) {
            live.take_final(log);
            remove(log, handover.source_sequence);
            Ok(ReleasedLog { handover: Box::new(handover), live: Box::new(live), share: share.split() })
        } else {
            Err(StorageError::Gone)
        }
    };
    let results = logs.iter().zip(captured).map(detach).collect();
    inner.handovers.needs.borrow_mut().push(FileNeed { share, adopted: None });
    Ok(results)
}

/// Fails if a log that is being released was deleted or has gone offline.
fn check_leaving(log: &Log) -> Result<(), StorageError> {
    match log.cell.core.borrow().health {
        Health::Leaving => Ok(()),
        Health::Offline => Err(StorageError::Offline(log.id())),
        Health::Serving | Health::Gone => Err(StorageError::Gone),
    }
}

/// Waits until all entries of a leaving log are durable, and no task modifies its files.
async fn wait_until_still(log: &Log) -> Result<(), StorageError> {
    log.wait_truncation_done().await;
    match log.wait_flushed_above(Offset(log.end_offset().0 - 1)).await {
        Err(StorageError::Gone) if log.is_gone() => return Ok(()),
        flushed => flushed?,
    }
    log.store.commit.wait_durable(log.cell.moves.last_internal_sequence.get()).await?;
    while log.cell.moves.file_users.get() > 0 {
        log.store.handovers.files_idle.notified().await;
    }
    Ok(())
}

/// Makes the files of the logs durable in their directories. No task may be modifying those files.
async fn sync_changed_dirs(inner: &StoreInner, cells: &[Rc<LogCell>]) -> Result<(), StorageError> {
    let changed: Vec<&Rc<LogCell>> = cells.iter().filter(|cell| cell.moves.has_changed_dir.get()).collect();
    if changed.is_empty() || is_injected(InjectedBug::HandoverSkipsDirSync) {
        return Ok(());
    }
    let sync_log_dir = async |cell: &Rc<LogCell>| {
        let dir = inner.log_dir(cell.id, &cell.core.borrow().name);
        // The directory of a deleted log is not needed, and may be gone.
        sync_dir(inner, &dir).await.or_else(|error| match cell.core.borrow().health {
            Health::Gone => Ok(()),
            _ => Err(error),
        })
    };
    let log_dirs =
        stream::iter(changed.iter().copied()).map(sync_log_dir).buffer_unordered(HANDOVER_DIR_SYNCS_MAX);
    let (log_dirs, topics) =
        join(log_dirs.collect::<Vec<_>>(), sync_dir(inner, &inner.options.topics_dir())).await;
    log_dirs.into_iter().fold(topics, Result::and)?;
    for cell in changed {
        cell.moves.has_changed_dir.set(false);
    }
    Ok(())
}

/// Captures the state of a leaving log as of one moment.
async fn capture(log: &Log) -> Result<(Handover, LiveState), StorageError> {
    check_leaving(log)?;
    let (mut record, pieces, producers, live) = {
        let mut core = log.cell.core.borrow_mut();
        assert!(core.flushed == core.end && core.truncation.is_none());
        let producers = core.producers.parts(core.end, CHECKPOINT_FRAME_BYTES.count());
        let record = LogRecord::capture_for_move(log.id(), &mut core);
        (record, salvage::unsynced_pieces(&core), producers, LiveState::capture(&core))
    };
    let source_sequence = log.store.commit.durable_sequence();
    for part in producers {
        record.producers.get_or_insert_default().extend(part);
        reactor::yield_if_needed().await;
    }
    let mut tail: Vec<TailPiece> = Vec::new();
    for salvage::Piece { at, bytes } in pieces {
        let segment = SegmentName::from(&at.segment);
        match tail.last_mut().filter(|last| last.segment == segment) {
            Some(last) => last.bytes.extend_from_slice(&bytes),
            None => tail.push(TailPiece { segment, position: at.position, bytes: bytes.to_vec() }),
        }
        reactor::yield_if_needed().await;
    }
    let source_ring_id = log.store.summary.get().ring_id;
    Ok((Handover { record, tail, source_ring_id, source_sequence }, live))
}

/// Durably writes a handover file. After an error, no recovery will use the file, or the store is poisoned.
async fn write_file(
    inner: &StoreInner,
    handovers: impl Iterator<Item = &Handover>,
) -> Result<FileShare, StorageError> {
    let blank = inner.handovers.blank.take();
    let blank = match blank {
        Some(blank) => blank,
        None => BlankFile::create(&inner.options.data_dir).await?,
    };
    // A checkpoint may have consumed the error of a directory sync.
    check_running(inner)?;
    let Err(error) = blank.fill(handovers).await else { return Ok(FileShare::new(&blank.path)) };
    if !is_injected(InjectedBug::FailedHandoverKept)
        && let Err(error) = blank.remove().await
    {
        // Recovery may find the file, and would then discard whatever is appended from now on.
        inner.commit.poison(&format!("failed to undo the release of a partition: {error}"));
    }
    Err(error)
}

/// Removes a released log from its store, without its files.
fn remove(log: &Log, obsolete_to: u64) {
    let (inner, id) = (&log.store, log.id());
    drop(crate::deletion::detach(inner, id));
    inner.commit.remove_bypass_log(id);
    inner.removed.borrow_mut().push(id);
    inner.handovers.released.borrow_mut().insert(id.0, obsolete_to);
    inner.handovers.elsewhere.borrow_mut().insert(id);
}

/// Rebuilds a released log, and charges its memory to the store.
async fn rebuild(
    inner: &StoreInner,
    handover: &Handover,
    config: LogConfig,
) -> Result<LogCore, StorageError> {
    let restored = restore_released(handover, config, &inner.budget, &inner.index_memory).await;
    restored.map_err(|error| error.at(&inner.options.data_dir))
}

/// Adds a rebuilt log to a store, whose checkpoints know nothing of it.
fn insert(inner: &StoreInner, id: LogId, mut core: LogCore) -> Rc<LogCell> {
    core.config = inner.intern_config((*core.config).clone());
    inner.cleaner.register(id, &core.config);
    for indexes in core.segments.iter_mut().filter_map(|segment| segment.indexes.as_mut()) {
        indexes.checkpointed = (0, 0);
    }
    (core.changed, core.dirty_list_state) = (true, DirtyListState::NeverListed);
    core.bytes.attach(&inner.counters.stored_bytes);
    inner.commit.add_recovered_dirty(core.dirty_bytes);
    inner.space.new_segments.update(|count| count + core.segments.len() as u64 - 1);
    let cell = LogCell::new(id, core);
    let before = inner.logs.borrow_mut().insert(id, Rc::clone(&cell));
    assert!(before.is_none(), "log {id} was created on the shard that it is moving to");
    inner.handovers.elsewhere.borrow_mut().remove(&id);
    // Reads that were in flight when the log last left may have cached its state of that time.
    inner.cold.evict_log(id);
    inner.mark_dirty(&cell);
    inner.schedule_deletion(&cell);
    cell
}
