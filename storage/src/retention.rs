//! Deletes old segments by time and size. As in Kafka, only whole segments below the high watermark are
//! deleted, oldest first.
//!
//! A segment with any batch that lacks a timestamp counts as no older than its file's modification time.
//! Kafka does this only if no record has a timestamp, so there a single record from 1970 can cause fresh ones
//! to be deleted.

use std::fmt;

use crate::error::StorageError;
use crate::limits::MTIME_LOOKUPS_MAX;
use crate::log_state::LogCore;
use crate::log_state::segment::Segment;
use crate::options::Retention;
use crate::shard_state::cold_segments::segment_path;
use crate::shard_state::handle::Log;
use crate::types::{Offset, SegmentId, Timestamp};

/// The retention setting that caused a deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetentionLimit {
    /// The time limit, `retention.ms`.
    Age,
    /// The size limit, `retention.bytes`.
    Size,
}

impl fmt::Display for RetentionLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            RetentionLimit::Age => "retention.ms",
            RetentionLimit::Size => "retention.bytes",
        })
    }
}

/// The result of applying retention to a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetentionOutcome {
    /// The number of segments deleted.
    pub segments: usize,
    /// The total size of the deleted segments.
    pub bytes: u64,
    /// The new log start offset.
    pub start: Offset,
    /// The limit that applied to the newest deleted segment, or `None` if retention deleted no records that
    /// were not already deleted.
    pub limit: Option<RetentionLimit>,
}

/// See [`Log::apply_retention_with`].
pub(crate) async fn apply(
    log: &Log,
    now: Timestamp,
    expiry_limit: Offset,
) -> Result<RetentionOutcome, StorageError> {
    let config = log.config();
    if config.retention_ms.is_some() && config.retention == Retention::Delete {
        load_segment_mtimes(log).await;
    }
    let (is_due, count_before, active_before) = {
        let core = log.cell.core.borrow();
        log.check_alive(core.health)?;
        (retention_start(&core, now, expiry_limit).is_some(), core.segments.len(), core.active().id)
    };
    let (mut applied_limit, mut bytes) = (None, 0);
    if is_due {
        let decide = |core: &LogCore| {
            let (start, limit) =
                retention_start(core, now, expiry_limit).filter(|_| log.store.cleaner.has_config_lease())?;
            applied_limit = Some(limit);
            Some(start)
        };
        bytes = log.advance_log_start(decide).await?.deleted_bytes;
    }
    // If all records have expired or were deleted, replace the active segment with an empty one.
    let (released, count_after, active_after, start) = {
        let mut core = log.cell.core.borrow_mut();
        log.check_alive(core.health)?;
        let stored = core.bytes.get();
        let released = core.roll_if_fully_deleted();
        bytes += stored - core.bytes.get();
        (released, core.segments.len(), core.active().id, core.start)
    };
    log.store.commit.release_dirty(released);
    log.store.schedule_deletion(&log.cell);
    let counters = &log.store.counters;
    let deleted = if applied_limit.is_some() {
        &counters.retention_deleted_bytes
    } else {
        &counters.delete_records_deleted_bytes
    };
    deleted.add(bytes);
    let rolled = usize::from(active_after != active_before);
    Ok(RetentionOutcome {
        segments: (count_before + rolled).saturating_sub(count_after),
        bytes,
        start,
        limit: applied_limit,
    })
}

/// Loads the modification times of recovered segments that lack timestamps, oldest first and up to a limit.
/// The rest wait for the next call, and are retained until then.
///
/// A segment with data that is only in the commit log counts as new, since its file does not reflect that
/// data.
pub(crate) async fn load_segment_mtimes(log: &Log) {
    let (dir, undated) = {
        let core = log.cell.core.borrow();
        let undated =
            |segment: &&Segment| segment.lacks_timestamps() && segment.modified_at == Timestamp::NONE;
        let ids: Vec<(SegmentId, bool)> = core
            .segments
            .iter()
            .filter(undated)
            .map(|segment| (segment.id, segment.synced >= segment.bytes))
            .take(MTIME_LOOKUPS_MAX.count())
            .collect();
        if ids.is_empty() {
            return;
        }
        (log.store.log_dir(log.cell.id, &core.name), ids)
    };
    // Cap modification times in the future, which come from a wrong clock or the correction for one, so that
    // such a segment ages from now.
    let latest = log.store.age_clock.stamp();
    for (segment_id, is_in_file) in undated {
        let file =
            reactor::fs::metadata(&segment_path(&dir, segment_id, "log")).await.ok().filter(|_| is_in_file);
        let mtime = file.map_or(latest, |file| {
            log.store.age_clock.correct_mtime(Timestamp(file.modified_ms)).min(latest)
        });
        if let Some(segment) = log.cell.core.borrow_mut().segment_mut(segment_id) {
            segment.modified_at = segment.modified_at.max(mtime);
        }
    }
}

/// Returns the log start offset that retention requires and the limit responsible, or `None` if there is
/// nothing to delete.
fn retention_start(core: &LogCore, now: Timestamp, expiry_limit: Offset) -> Option<(Offset, RetentionLimit)> {
    retention_start_below(core, now, core.retention_limit(), expiry_limit)
        .filter(|_| core.config.retention == Retention::Delete)
}

/// See [`Log::pinned_bytes`].
pub(crate) fn pinned_bytes(core: &LogCore, now: Timestamp) -> u64 {
    let Some((wanted, _)) = retention_start_below(core, now, Offset::MAX, Offset::MAX) else { return 0 };
    let pinned = core.segments.iter().skip_while(|segment| segment.next_offset <= core.retention_limit());
    pinned.take_while(|segment| segment.next_offset <= wanted).map(|segment| segment.bytes).sum()
}

/// Like [`retention_start`], but deletes no record from `limit` on, and none for its age from `expiry_limit` on.
pub(crate) fn retention_start_below(
    core: &LogCore,
    now: Timestamp,
    limit: Offset,
    expiry_limit: Offset,
) -> Option<(Offset, RetentionLimit)> {
    let limit = limit.min(core.committed());
    if core.config.retention == Retention::Keep {
        return None;
    }
    let mut excess =
        core.config.retention_bytes.map_or(0, |max_bytes| core.bytes.get().saturating_sub(max_bytes));
    let mut start = None;
    for (index, segment) in core.segments.iter().enumerate() {
        let is_active = index + 1 == core.segments.len();
        let is_older = |(retention_ms, newest)| now.saturating_ms_since(newest) > retention_ms;
        let is_expired = segment.next_offset <= expiry_limit
            && core.config.retention_ms.zip(segment.retention_timestamp()).is_some_and(is_older);
        // Size retention deletes a segment only if all of it is in excess, and never deletes the active
        // segment.
        let is_excess = !is_active && excess > 0 && excess >= segment.bytes;
        if segment.bytes == 0 || segment.next_offset > limit || !(is_expired || is_excess) {
            break;
        }
        excess = excess.saturating_sub(segment.bytes);
        start =
            Some((segment.next_offset, if is_expired { RetentionLimit::Age } else { RetentionLimit::Size }));
    }
    start.filter(|(start, _)| *start > core.start)
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use reactor::{Priority, sleep, spawn, yield_now};
    use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
    use wire::kafka::compression::Codec;
    use wire::kafka::record_batch::BatchHeader;

    use super::*;
    use crate::append::{Append, AppendSource};
    use crate::commit_log::format::{Entry, EntryKind};
    use crate::commit_log::ring::Ring;
    use crate::limits::{RING_FILE_BYTES_MIN, RING_FILES_MIN, RING_FILL_PAUSE, RING_RESERVE_DIVISOR};
    use crate::options::{Catalog, LogConfig, LogSpec, StoreOptions};
    use crate::store::Store;
    use crate::types::{LeaderEpoch, LogId};

    const RECORDS: i64 = 3;

    /// Creates a log in which every record is expired and in its own segment.
    async fn old_log(store: &Store, spec: LogSpec) -> Log {
        let log = store.create_log(spec).unwrap();
        for _ in 0..RECORDS {
            let mut builder = BatchBuilder::new(Codec::None);
            builder.push(&NewRecord { timestamp: 1, value: Some(&[7; 100]), ..NewRecord::default() });
            let bytes = builder.build().unwrap();
            let header = BatchHeader::parse(&bytes).unwrap();
            let leader = AppendSource::Leader { epoch: LeaderEpoch(0) };
            let staged = log.try_append(Append::new(&bytes, &header), leader).unwrap();
            log.wait_durable(staged.ticket).await.unwrap();
        }
        log
    }

    fn has_space(ring: &Ring) -> bool {
        ring.free() > ring.total() / RING_RESERVE_DIVISOR / 2
    }

    /// Fills the ring so that it has no space for an internal entry until the next checkpoint.
    async fn fill_ring(log: &Log) {
        let entry = Entry::without_payload(
            EntryKind::LogStart,
            log.cell.id,
            log.cell.core.borrow().end_position(),
            Offset::ZERO,
        );
        let commit = &log.store.commit;
        while commit.with_ring(|ring| ring.len() < RING_FILES_MIN as usize || has_space(ring)) {
            if commit.with_ring(has_space) {
                commit.wait_durable(commit.stage_internal(&log.cell, &entry, &[])).await.unwrap();
            } else {
                sleep(RING_FILL_PAUSE).await;
            }
        }
    }

    #[test]
    fn retention_works_with_a_full_commit_log() {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions {
            commit_log_bytes: RING_FILES_MIN * RING_FILE_BYTES_MIN,
            ring_first_file_bytes: RING_FILES_MIN * RING_FILE_BYTES_MIN,
            free_bytes_min: 0,
            direct: crate::options::DirectIo::Off,
            ..StoreOptions::new(dir.path(), 0)
        };
        let config = LogConfig { segment_bytes: 1, retention_ms: Some(1_000), ..LogConfig::default() };
        let spec = LogSpec { id: LogId(1), name: "orders-0".to_owned(), config };
        let catalog = Catalog { live: [(LogId(1), spec.clone())].into(), issued_max: LogId(1) };
        let test = move || async move {
            let (store, _) = Store::open(options.clone(), &catalog).await.unwrap();
            let log = old_log(&store, spec).await;
            let inner = Rc::clone(&log.store);
            let lock = inner.maintenance.acquire(1).await;
            fill_ring(&log).await;
            let handle = log.clone();
            let retention = spawn(Priority::Latency, "retention", async move {
                apply(&handle, Timestamp(1_000_000), Offset::MAX).await.unwrap()
            });
            for _ in 0..3 {
                yield_now().await;
            }
            assert!(retention.is_finished(), "retention must not wait");
            assert_eq!((retention.await.start, log.start_offset()), (Offset(RECORDS), Offset(RECORDS)));
            let handle = log.clone();
            let delete = async move { handle.delete_records(Offset(RECORDS)).await.unwrap() };
            let delete = spawn(Priority::Latency, "delete", delete);
            for _ in 0..3 {
                yield_now().await;
            }
            assert!(!delete.is_finished(), "delete_records must wait for a checkpoint");
            drop(lock);
            assert_eq!(delete.await, Offset(RECORDS));
            drop((log, inner, store));
            let (store, _) = Store::open(options, &catalog).await.unwrap();
            assert_eq!(store.log(LogId(1)).unwrap().start_offset(), Offset(RECORDS));
        };
        reactor::Builder::new("test").run(test).unwrap();
    }
}
