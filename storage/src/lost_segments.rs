//! Detects segment files that are missing, or shorter than the checkpoint says was synced.
//!
//! Startup checks the length of every segment file, so that nothing is acknowledged after records that were
//! lost. An affected log goes offline: its remaining data can be read, but nothing is written. It comes back
//! online once the files are restored or `DeleteRecords` moves the log start offset past them. That takes a
//! few seconds, or a restart if its data has been salvaged in the meantime.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::rc::Rc;

use reactor::Priority;

use crate::error::StorageError;
use crate::limits::{LOST_LOGS_REPORTED_MAX, LOST_SEGMENT_CHECK_INTERVAL, SEGMENT_CHECK_CONCURRENCY};
use crate::log_state::segment::Segment;
use crate::log_state::{Health, LogCell, Salvage};
use crate::options::{Retention, StoreOptions};
use crate::shard_state::cold_segments::segment_path;
use crate::shard_state::{StoreInner, log_dir};
use crate::types::{LogId, SegmentId};
use crate::writeback::scheduling::{lock_maintenance, sleep_unless_closed};

type LostLogs = BTreeMap<LogId, (Rc<LogCell>, StorageError)>;

/// Takes the logs with lost segments offline, logs an error for them, and returns them.
pub(crate) async fn take_offline(options: &StoreOptions, logs: &[Rc<LogCell>]) -> Vec<Rc<LogCell>> {
    let cells = Rc::new(RefCell::new(Vec::from(logs).into_iter()));
    let lost = Rc::new(RefCell::new(LostLogs::new()));
    let options = Rc::new(options.clone());
    let spawn_checker = |_| {
        let (options, cells, lost) = (Rc::clone(&options), Rc::clone(&cells), Rc::clone(&lost));
        reactor::spawn(Priority::Background, "lost-segments", async move {
            loop {
                let next = cells.borrow_mut().next();
                let Some(cell) = next else { return };
                if let Some(error) = first_lost(&options, &cell).await {
                    lost.borrow_mut().insert(cell.id, (cell, error));
                }
                reactor::yield_if_needed().await;
            }
        })
    };
    let tasks: Vec<_> = (0..SEGMENT_CHECK_CONCURRENCY).map(spawn_checker).collect();
    for task in tasks {
        task.await;
    }
    let lost = lost.take();
    for (index, (cell, error)) in lost.values().enumerate() {
        let mut core = cell.core.borrow_mut();
        core.health = Health::Offline;
        if index < LOST_LOGS_REPORTED_MAX {
            tracing::error!(log = &*core.name, %error, "partition is offline because its files have failed");
        }
    }
    if lost.len() > LOST_LOGS_REPORTED_MAX {
        let (shard, partitions) = (options.shard, lost.len());
        tracing::error!(
            shard,
            partitions,
            "many partitions are offline because their files are missing or truncated"
        );
    }
    lost.into_values().map(|(cell, _)| cell).collect()
}

/// Returns an error for the first segment whose file lacks synced data, if any.
async fn first_lost(options: &StoreOptions, cell: &LogCell) -> Option<StorageError> {
    // In a log without time or size retention, only the active segment counts, and readers skip other lost
    // segments. Clients never trim such a log, so it would otherwise stay unwritable.
    let (active, retention) = (cell.core.borrow().active().id, cell.core.borrow().config.retention);
    first_lost_among(options, cell, |segment| segment == active || retention != Retention::Keep).await
}

/// Like [`first_lost`], but checks the segments for which `include` returns `true`.
pub(crate) async fn first_lost_among(
    options: &StoreOptions,
    cell: &LogCell,
    include: impl Fn(SegmentId) -> bool,
) -> Option<StorageError> {
    let (dir, segments) = {
        let core = cell.core.borrow();
        let is_included = |segment: &&Segment| segment.synced > 0 && include(segment.id);
        let segments: Vec<(SegmentId, u64)> =
            core.segments.iter().filter(is_included).map(|segment| (segment.id, segment.synced)).collect();
        (log_dir(options, cell.id, &core.name), segments)
    };
    for (segment_id, synced) in segments {
        let path = segment_path(&dir, segment_id, "log");
        let reason = match reactor::fs::metadata(&path).await {
            Ok(file) if file.len < synced => {
                format!("the file has {} bytes, but {synced} were synced", file.len)
            }
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                format!("the file is missing, but {synced} bytes were synced to it")
            }
            // Other errors surface on the next read or write.
            _ => continue,
        };
        return Some(StorageError::corrupt(path, reason));
    }
    None
}

/// Periodically brings logs back online whose files have been restored, until the store is closed.
pub(crate) async fn watch(inner: Rc<StoreInner>, mut lost: Vec<Rc<LogCell>>) {
    while !lost.is_empty() {
        sleep_unless_closed(&inner, LOST_SEGMENT_CHECK_INTERVAL).await;
        let mut still_lost = Vec::new();
        for cell in lost {
            // Take the lock so as not to race with salvaging.
            let Ok(_lock) = lock_maintenance(&inner).await else { return };
            if !can_come_online(&cell) {
                continue;
            }
            if first_lost(&inner.options, &cell).await.is_some() {
                still_lost.push(cell);
                continue;
            }
            if can_come_online(&cell) {
                bring_online(&inner, &cell);
            }
        }
        lost = still_lost;
    }
}

/// Returns whether a log is offline but can come back without a restart, because its recovered data is still
/// in memory and in the commit log.
fn can_come_online(cell: &LogCell) -> bool {
    let core = cell.core.borrow();
    core.health == Health::Offline && core.salvage != Salvage::Written
}

fn bring_online(inner: &StoreInner, cell: &Rc<LogCell>) {
    inner.cold.evict_log(cell.id);
    cell.core.borrow_mut().health = Health::Serving;
    inner.counters.offline_logs.set(inner.counters.offline_logs.get() - 1);
    inner.mark_dirty(cell);
    tracing::info!(log = &*cell.core.borrow().name, "partition is back online; its files have been restored");
}
