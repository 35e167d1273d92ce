//! Old segments go by time and size, as in Kafka: whole segments, oldest first, never above the high watermark.
//! A segment with a batch without timestamps is no older than the last change of its file. (In Kafka only one without any timestamp:
//! there one record of 1970 takes fresh ones along.)

use std::fmt;

use crate::error::StorageError;
use crate::limits::SEGMENTS_DATED_MAX;
use crate::log_state::LogCore;
use crate::log_state::segment::Segment;
use crate::options::Retention;
use crate::shard_state::cold_segments::segment_path;
use crate::shard_state::handle::Log;
use crate::types::{Offset, SegmentId, Timestamp};

/// The setting by which records went.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// `retention.ms`.
    Age,
    /// `retention.bytes`.
    Size,
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Limit::Age => "retention.ms",
            Limit::Size => "retention.bytes",
        })
    }
}

/// What one look of retention has made of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Dropped {
    /// Segments that went.
    pub segments: usize,
    /// Their bytes.
    pub bytes: u64,
    /// Where the log begins now.
    pub start: Offset,
    /// By what the newest of them went; `None` when no record was deleted, but for those that somebody had deleted before.
    pub by: Option<Limit>,
}

/// See [`Log::apply_retention`].
pub(crate) async fn apply(log: &Log, now: Timestamp) -> Result<Dropped, StorageError> {
    let config = log.config();
    if config.retention_ms.is_some() && config.retention == Retention::Delete {
        date_by_files(log).await;
    }
    let (is_due, before) = {
        let core = log.cell.core.borrow();
        log.check_alive(core.health)?;
        (kept_from(&core, now).is_some(), (core.segments.len(), core.active().id))
    };
    let (mut by, mut bytes) = (None, 0);
    if is_due {
        let decide = |core: &LogCore| {
            let (start, limit) = kept_from(core, now).filter(|_| log.store.cleaner.trusts_settings())?;
            by = Some(limit);
            Some(start)
        };
        bytes = log.move_start(decide).await?.deleted_bytes;
    }
    // Everything is old, or was deleted: an empty segment takes the active one's place.
    let (handled, after, start) = {
        let mut core = log.cell.core.borrow_mut();
        log.check_alive(core.health)?;
        let stored = core.bytes.get();
        let handled = core.leave_dead();
        bytes += stored - core.bytes.get();
        (handled, (core.segments.len(), core.active().id), core.start)
    };
    log.store.commit.handled(handled);
    log.store.note_doomed(&log.cell);
    let counters = &log.store.counters;
    let deleted =
        if by.is_some() { &counters.retention_deleted_bytes } else { &counters.delete_records_deleted_bytes };
    deleted.add(bytes);
    let begun = usize::from(after.1 != before.1);
    Ok(Dropped { segments: (before.0 + begun).saturating_sub(after.0), bytes, start, by })
}

/// Finds out when segments without timestamps that were recovered have last changed. One with bytes that are in the
/// commit log only is new: its file knows nothing of them. The oldest ones first; the rest waits for the next time, as what is not dated stays.
pub(crate) async fn date_by_files(log: &Log) {
    let (dir, undated) = {
        let core = log.cell.core.borrow();
        let undated = |segment: &&Segment| segment.has_undated() && segment.touched == Timestamp::NONE;
        let ids: Vec<(SegmentId, bool)> = core
            .segments
            .iter()
            .filter(undated)
            .map(|each| (each.id, each.safe >= each.bytes))
            .take(SEGMENTS_DATED_MAX.count())
            .collect();
        if ids.is_empty() {
            return;
        }
        (log.store.log_dir(log.cell.id, &core.name), ids)
    };
    // A file whose date is later, be it by a wrong clock or by what is added for one, gets old from now on.
    let latest = log.store.ages.to_date();
    for (segment_id, is_in_file) in undated {
        let file =
            reactor::fs::metadata(&segment_path(&dir, segment_id, "log")).await.ok().filter(|_| is_in_file);
        let changed =
            file.map_or(latest, |file| log.store.ages.of_file(Timestamp(file.modified_ms)).min(latest));
        if let Some(segment) = log.cell.core.borrow_mut().segment_mut(segment_id) {
            segment.touched = segment.touched.max(changed);
        }
    }
}

/// The log start that retention asks for, and by which setting; `None` when nothing is to go.
fn kept_from(core: &LogCore, now: Timestamp) -> Option<(Offset, Limit)> {
    if core.config.retention == Retention::Keep {
        return None;
    }
    let mut excess = core.config.retention_bytes.map_or(0, |kept| core.bytes.get().saturating_sub(kept));
    let mut start = None;
    for (index, segment) in core.segments.iter().enumerate() {
        let is_active = index + 1 == core.segments.len();
        let is_older = |(kept, newest)| now.saturating_ms_since(newest) > kept;
        let aged = core.config.retention_ms.zip(segment.newest()).is_some_and(is_older);
        // A whole segment must be in excess; the active one never goes for its size alone.
        let large = !is_active && excess > 0 && excess >= segment.bytes;
        if segment.bytes == 0 || segment.next_offset > core.committed() || !(aged || large) {
            break;
        }
        excess = excess.saturating_sub(segment.bytes);
        start = Some((segment.next_offset, if aged { Limit::Age } else { Limit::Size }));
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
    use crate::append::{Append, Source};
    use crate::commit_log::format::{Entry, EntryKind};
    use crate::commit_log::ring::Ring;
    use crate::limits::{RING_FILE_BYTES_MIN, RING_FILES_MIN, RING_FILL_PAUSE, RING_RESERVE_ONE_IN};
    use crate::options::{Catalog, LogConfig, LogSpec, StoreOptions};
    use crate::store::Store;
    use crate::types::{LeaderEpoch, LogId};

    const RECORDS: i64 = 3;

    /// A log whose records are all old, each in a segment of its own.
    async fn old_log(store: &Store, spec: LogSpec) -> Log {
        let log = store.create_log(spec).unwrap();
        for _ in 0..RECORDS {
            let mut builder = BatchBuilder::new(Codec::None);
            builder.push(&NewRecord { timestamp: 1, value: Some(&[7; 100]), ..NewRecord::default() });
            let bytes = builder.build().unwrap();
            let header = BatchHeader::parse(&bytes).unwrap();
            let leader = Source::Leader { epoch: LeaderEpoch(0) };
            let staged = log.try_append(Append::new(&bytes, &header), leader).unwrap();
            log.durable(staged.ticket).await.unwrap();
        }
        log
    }

    fn has_room(ring: &Ring) -> bool {
        ring.free() > ring.total() / RING_RESERVE_ONE_IN / 2
    }

    /// Leaves no room for what retention would note, for as long as nobody writes checkpoints.
    async fn fill_ring(log: &Log) {
        let entry =
            Entry::note(EntryKind::LogStart, log.cell.id, log.cell.core.borrow().end_at(), Offset::ZERO);
        let commit = &log.store.commit;
        while commit.with_ring(|ring| ring.len() < RING_FILES_MIN as usize || has_room(ring)) {
            if commit.with_ring(has_room) {
                commit.durable(commit.note(&log.cell, &entry, &[])).await.unwrap();
            } else {
                sleep(RING_FILL_PAUSE).await;
            }
        }
    }

    #[test]
    fn it_needs_no_room_in_the_commit_log() {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions {
            commit_log_bytes: RING_FILES_MIN * RING_FILE_BYTES_MIN,
            ring_first_file_bytes: RING_FILES_MIN * RING_FILE_BYTES_MIN,
            free_bytes_min: 0,
            direct: crate::options::Direct::Off,
            ..StoreOptions::new(dir.path(), 0)
        };
        let config = LogConfig { segment_bytes: 1, retention_ms: Some(1_000), ..LogConfig::default() };
        let spec = LogSpec { id: LogId(1), name: "orders-0".to_owned(), config };
        let catalog = Catalog { live: [(LogId(1), spec.clone())].into(), issued_max: LogId(1) };
        let test = move || async move {
            let (store, _) = Store::open(options.clone(), &catalog).await.unwrap();
            let log = old_log(&store, spec).await;
            let inner = Rc::clone(&log.store);
            let turn = inner.maintenance.acquire(1).await;
            fill_ring(&log).await;
            let looks = log.clone();
            let look = spawn(Priority::Latency, "retention", async move {
                apply(&looks, Timestamp(1_000_000)).await.unwrap()
            });
            for _ in 0..3 {
                yield_now().await;
            }
            assert!(look.is_finished(), "it waits for nobody");
            assert_eq!((look.await.start, log.start_offset()), (Offset(RECORDS), Offset(RECORDS)));
            let asks = log.clone();
            let asked = async move { asks.delete_records(Offset(RECORDS)).await.unwrap() };
            let asked = spawn(Priority::Latency, "delete", asked);
            for _ in 0..3 {
                yield_now().await;
            }
            assert!(!asked.is_finished(), "whoever is told waits for a checkpoint that says so");
            drop(turn);
            assert_eq!(asked.await, Offset(RECORDS));
            drop((log, inner, store));
            let (store, _) = Store::open(options, &catalog).await.unwrap();
            assert_eq!(store.log(LogId(1)).unwrap().start_offset(), Offset(RECORDS));
        };
        reactor::Builder::new("test").run(test).unwrap();
    }
}
