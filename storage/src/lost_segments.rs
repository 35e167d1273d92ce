//! Segments that are not what the checkpoint says: the file is gone, or shorter than what was synced into it.
//!
//! A start looks at the length of every file, so that nothing is acknowledged behind records that are no more. The log is offline
//! then: what is left of it is read, and nothing is written. When the files are back, or the log begins behind them
//! (`DeleteRecords`), it serves again: soon, or after a restart if bytes that only the ring held were salvaged meanwhile.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::rc::Rc;

use reactor::Priority;

use crate::error::StorageError;
use crate::limits::{LOST_LOGGED_MAX, LOST_LOOKED_FOR_EVERY, SEGMENTS_LOOKED_FOR_AT_ONCE};
use crate::log_state::segment::Segment;
use crate::log_state::{Health, LogCell, Salvage};
use crate::options::{Retention, StoreOptions};
use crate::shard_state::cold_segments::segment_path;
use crate::shard_state::{StoreInner, log_dir};
use crate::types::{LogId, SegmentId};
use crate::writeback::turns::{pause, turn};

type Lost = BTreeMap<LogId, (Rc<LogCell>, StorageError)>;

/// Takes the logs offline that have lost a segment, and says so; answers them.
pub(crate) async fn take_offline(options: &StoreOptions, logs: &[Rc<LogCell>]) -> Vec<Rc<LogCell>> {
    let cells = Rc::new(RefCell::new(Vec::from(logs).into_iter()));
    let lost = Rc::new(RefCell::new(Lost::new()));
    let options = Rc::new(options.clone());
    let look = |_| {
        let (options, cells, lost) = (Rc::clone(&options), Rc::clone(&cells), Rc::clone(&lost));
        reactor::spawn(Priority::Background, "lost-segments", async move {
            loop {
                let next = cells.borrow_mut().next();
                let Some(cell) = next else { return };
                if let Some(error) = first_lost(&options, &cell).await {
                    lost.borrow_mut().insert(cell.id, (cell, error));
                }
                reactor::give_way().await;
            }
        })
    };
    let tasks: Vec<_> = (0..SEGMENTS_LOOKED_FOR_AT_ONCE).map(look).collect();
    for task in tasks {
        task.await;
    }
    let lost = lost.take();
    for (place, (cell, error)) in lost.values().enumerate() {
        let mut core = cell.core.borrow_mut();
        core.health = Health::Offline;
        if place < LOST_LOGGED_MAX {
            tracing::error!(log = &*core.name, %error, "partition offline: its files have failed");
        }
    }
    if lost.len() > LOST_LOGGED_MAX {
        let (shard, partitions) = (options.shard, lost.len());
        tracing::error!(shard, partitions, "many partitions offline: their files are missing or cut");
    }
    lost.into_values().map(|(cell, _)| cell).collect()
}

/// What is wrong with the first segment whose file does not have what was synced into it.
async fn first_lost(options: &StoreOptions, cell: &LogCell) -> Option<StorageError> {
    // Of a log that is never trimmed by clients, whoever reads it passes over what has ended and is lost: else nobody could write there again.
    let (active, retention) = (cell.core.borrow().active().id, cell.core.borrow().config.retention);
    first_lost_of(options, cell, |segment| segment == active || retention == Retention::Delete).await
}

/// The same among those that count.
pub(crate) async fn first_lost_of(
    options: &StoreOptions,
    cell: &LogCell,
    counts: impl Fn(SegmentId) -> bool,
) -> Option<StorageError> {
    let (dir, segments) = {
        let core = cell.core.borrow();
        let counts = |segment: &&Segment| segment.safe > 0 && counts(segment.id);
        let segments: Vec<(SegmentId, u64)> =
            core.segments.iter().filter(counts).map(|segment| (segment.id, segment.safe)).collect();
        (log_dir(options, cell.id, &core.name), segments)
    };
    for (segment_id, safe) in segments {
        let path = segment_path(&dir, segment_id, "log");
        let what = match reactor::fs::metadata(&path).await {
            Ok(file) if file.len < safe => format!("it has {} bytes, of which {safe} were synced", file.len),
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                format!("it is missing, and {safe} bytes were synced into it")
            }
            // What else there may be is met by whoever reads or writes it.
            _ => continue,
        };
        return Some(StorageError::corrupt(path, what));
    }
    None
}

/// Lets logs serve again whose files are back, until the store is closed.
pub(crate) async fn watch(inner: Rc<StoreInner>, mut lost: Vec<Rc<LogCell>>) {
    while !lost.is_empty() {
        pause(&inner, LOST_LOOKED_FOR_EVERY).await;
        let mut still = Vec::new();
        for cell in lost {
            // Whoever salvages has it.
            let Ok(_turn) = turn(&inner).await else { return };
            if !waits(&cell) {
                continue;
            }
            if first_lost(&inner.options, &cell).await.is_some() {
                still.push(cell);
                continue;
            }
            if waits(&cell) {
                serve_again(&inner, &cell);
            }
        }
        lost = still;
    }
}

/// Whether a log is offline with all that it had at the start in memory and in the ring.
fn waits(cell: &LogCell) -> bool {
    let core = cell.core.borrow();
    core.health == Health::Offline && core.salvage != Salvage::Written
}

fn serve_again(inner: &StoreInner, cell: &Rc<LogCell>) {
    inner.cold.forget_log(cell.id);
    cell.core.borrow_mut().health = Health::Serving;
    inner.counters.offline_logs.set(inner.counters.offline_logs.get() - 1);
    inner.list(cell);
    tracing::info!(log = &*cell.core.borrow().name, "the files of a partition are back, it serves again");
}
