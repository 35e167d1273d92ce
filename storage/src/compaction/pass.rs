//! One pass over one log.

use reactor::planted::{Planted, planted};
use wire::kafka::record_batch::BatchHeader;

use super::due;
use super::filter::{Filter, Rules, Verdict};
use super::key_map::KeyMap;
use super::output::Output;
use super::source::{Old, Source};
use super::work::Work;
use crate::checkpointer::record_changes;
use crate::error::StorageError;
use crate::limits::{
    CHUNKS_FORGOTTEN_A_TURN, COMPACTION_JOINS_MAX, COMPACTION_SPAN_OF_RETENTION_ONE_IN, HELD_OF_FREE_ONE_IN,
    HORIZON_AHEAD_MS_MAX, REPLACED_KEPT,
};
use crate::log_state::segment::Segment;
use crate::log_state::{Health, LogCore};
use crate::shard_state::cleaner::Replaced;
use crate::shard_state::cold_segments::{Way, segment_path};
use crate::shard_state::handle::Log;
use crate::types::{Generation, LeaderEpoch, Offset, SegmentId, Timestamp};
use crate::writeback::turns::turn;

const GROWS: &str = "a batch would grow beyond what consumers take: its producer has compressed with a much larger window than usual";

/// Segments side by side that become one.
struct Group {
    /// What it will be called.
    id: SegmentId,
    old: Vec<Old>,
    bytes: u64,
    first_timestamp: Timestamp,
}

/// A pass whose segments the next checkpoint names. However it ends, they are in the log then, or doomed.
pub(super) struct Pass {
    work: Work,
    groups: Vec<Group>,
    /// The last one that got a file.
    begun: std::cell::Cell<Option<SegmentId>>,
}

impl Pass {
    /// None when the log is not due, or nothing that makes it so is finished.
    pub(super) fn plan(log: &Log) -> Option<Pass> {
        let mut core = log.cell.core.borrow_mut();
        let due = due::of(&core, &log.store.ages)?;
        let count = due.segments.min(core.first_unfinished());
        let end = core.segments[count].id.offset();
        if count == 0 || end < core.cleaned_up_to() || (count < due.segments && end == core.cleaned_up_to()) {
            return None;
        }
        let generation = core.generation_of_pass()?;
        let groups = groups(&core, count, generation);
        let being_made = &mut core.cleaning_mut().being_made;
        assert!(being_made.is_empty(), "one pass at a time");
        being_made.extend(groups.iter().map(|group| group.id));
        core.changed = true;
        drop(core);
        log.store.list(&log.cell);
        log.store.recorded.note_change();
        Some(Pass { work: Work::new(log), groups, begun: std::cell::Cell::new(None) })
    }

    pub(super) fn log(&self) -> &Log {
        &self.work.log
    }

    /// When that checkpoint is durable.
    ///
    /// # Errors
    /// [`StorageError::Gone`] when the log has changed so that it cannot go on. What was replaced by then stays so.
    pub(super) async fn run(self) -> Result<(), StorageError> {
        let start = self.log().start_offset();
        let result = self.clean().await;
        // Files that were taken from under it have not failed.
        let is_in_vain = self.work.go_on().is_err() || self.log().start_offset() != start;
        result.map_err(|error| if is_in_vain && !error.is_no_space() { StorageError::Gone } else { error })
    }

    /// Retention goes on beside a pass, and so does whoever deletes records.
    fn is_deleted(&self, old: &Old) -> bool {
        old.next_offset <= self.log().start_offset()
    }

    async fn clean(&self) -> Result<(), StorageError> {
        let mut filter = self.learn().await?;
        let end = Offset(filter.range().end);
        let left_out = usize::from(planted(Planted::SegmentLeftOut) && self.groups.len() > 1);
        for group in self.groups.iter().skip(left_out).take_while(|group| group.id.offset() < end) {
            if group.old.iter().all(|old| self.is_deleted(old)) {
                continue;
            }
            if group.old.len() > 1 || self.changes(group.old[0], &mut filter).await? {
                let (new, removed) = self.write(group, &mut filter).await?;
                self.swap(group, new).await?;
                self.log().store.counters.compaction_removed_records.add(removed);
            }
        }
        self.work.go_on()?;
        let mut core = self.log().cell.core.borrow_mut();
        let cleaning = core.cleaning_mut();
        assert!(cleaning.up_to <= end);
        (cleaning.up_to, cleaning.horizon, cleaning.put_off) = (end, filter.horizon, None);
        Ok(())
    }

    /// Notes the keys of what no pass has had, as many as there is memory for.
    async fn learn(&self) -> Result<Filter, StorageError> {
        self.work.go_on()?;
        let (log, all) = (self.log(), self.groups.iter().flat_map(|group| &group.old));
        let rules = rules(&log.cell.core.borrow(), log);
        let end = all.clone().next_back().map_or(0, |last| last.next_offset.0);
        let from = rules.cleaned_up_to.max(rules.log_start).min(end);
        let bytes = log.store.cleaner.config.get().ok_or(StorageError::Gone)?.buffer_bytes;
        let mut filter = Filter::new(log, KeyMap::new(from..end, bytes).await, rules);
        for old in all.filter(|old| old.next_offset.0 > from && !self.is_deleted(old)) {
            if old.id.base.0 >= filter.range().end {
                break;
            }
            let mut source = Source::open(&self.work, *old, Offset(from)).await?;
            while let Some(header) =
                source.next().await?.filter(|header| header.base_offset < filter.range().end)
            {
                let is_aborted = source.is_aborted(&header) && !planted(Planted::AbortedKeyCounts);
                if header.next_offset() > from && !header.attributes.is_control() && !is_aborted {
                    filter.learn(&header, source.batch()).await.map_err(|error| source.damaged(&error))?;
                }
            }
        }
        Ok(filter)
    }

    /// Whether anything of a segment changes. Mostly its first batches tell; one of keys that come once is never written again.
    async fn changes(&self, old: Old, filter: &mut Filter) -> Result<bool, StorageError> {
        let mut source = Source::open(&self.work, old, filter.log_start()).await?;
        if source.has_skipped_records() {
            return Ok(true);
        }
        while let Some(header) = source.next().await?.filter(|header| header.base_offset < filter.range().end)
        {
            match filter.judge(&header, &source).await.map_err(|error| source.damaged(&error))? {
                Verdict::Stays if plain(&header) == header => {}
                Verdict::Goes if header.is_hole() => {}
                Verdict::Stays | Verdict::Goes | Verdict::Changes { .. } => return Ok(true),
            }
        }
        Ok(false)
    }

    /// The new segment, durable but for its name, and how many records it lacks.
    async fn write(&self, group: &Group, filter: &mut Filter) -> Result<(Segment, u64), StorageError> {
        self.work.go_on()?;
        self.begun.set(Some(group.id));
        let mut output = Output::create(&self.work, group.id, group.bytes).await?;
        let mut removed = 0;
        for old in &group.old {
            if self.is_deleted(old) {
                output.leave_out(old.next_offset.0, LeaderEpoch::NONE.0).await?;
                continue;
            }
            let mut source = Source::open(&self.work, *old, filter.log_start()).await?;
            let mut is_first = true;
            while let Some(header) = source.next().await? {
                let (batch, epoch) = (source.batch(), header.partition_leader_epoch);
                if std::mem::take(&mut is_first) && header.base_offset > old.id.base.0 {
                    // What lies before is below the log start.
                    output.leave_out(header.base_offset, epoch).await?;
                }
                let staying =
                    match filter.judge(&header, &source).await.map_err(|error| source.damaged(&error))? {
                        Verdict::Stays => {
                            output.push(&plain(&header), batch).await.map(|()| header.record_count)?
                        }
                        Verdict::Goes => output.leave_out(header.next_offset(), epoch).await.map(|()| 0)?,
                        Verdict::Changes { horizon } => {
                            let new = filter.rewrite(&header, batch, horizon).await;
                            let new = new.map_err(|error| source.damaged(&error))?;
                            let (header, batch) = new.ok_or_else(|| source.refused(GROWS))?;
                            output.push(&plain(&header), &batch).await.map(|()| header.record_count)?
                        }
                    };
                removed += u64::try_from(header.record_count - staying).unwrap_or(0);
            }
        }
        Ok((output.finish().await?, removed))
    }

    /// An answer for a slow consumer is read when it is sent. Without this one of many partitions might never get a whole one.
    async fn keep_open(&self, group: &Group) {
        let log = self.log();
        let read_at = log.cell.core.borrow().cleaning.as_ref().and_then(|cleaning| cleaning.read_at);
        if read_at.is_none_or(|at| at.elapsed() >= REPLACED_KEPT) {
            return;
        }
        for old in group.old.iter().filter(|old| !self.is_deleted(old)) {
            match log.store.cold.file(log, old.id, Way::Send).await.map(|file| file.share()) {
                Ok(file) if !file.is_one_of_few() => {
                    let until = reactor::now() + REPLACED_KEPT;
                    log.store.cleaner.keep_replaced(Replaced {
                        log: log.id(),
                        segment: old.id,
                        file,
                        bytes: old.bytes,
                        until,
                    });
                }
                // Such a consumer connects anew.
                _ => return,
            }
        }
    }

    /// Lets the new segment take the place of the old ones, of those that are left.
    async fn swap(&self, group: &Group, mut new: Segment) -> Result<(), StorageError> {
        let (inner, cell) = (&self.log().store, &self.log().cell);
        let behind = SegmentId::new(new.next_offset.0, 0);
        // Unless the log was cut, what memory has of these is a copy.
        while self.work.go_on().is_ok()
            && cell.core.borrow_mut().tail.forget_some_below(behind, CHUNKS_FORGOTTEN_A_TURN)
        {
            reactor::give_way().await;
        }
        let held = group.bytes + inner.cleaner.replaced_bytes();
        let is_short = !inner.has_space_for(&self.log().folder(), HELD_OF_FREE_ONE_IN * held);
        if is_short {
            inner.cleaner.close_replaced(|_| true);
        } else {
            self.keep_open(group).await;
        }
        // A checkpoint syncs names first: one that is under way would say more than it has synced.
        let turn = turn(inner).await?;
        self.work.go_on()?;
        let dir = self.log().folder();
        {
            let mut core = cell.core.borrow_mut();
            if core.cutting.is_some() {
                return Err(StorageError::Gone);
            }
            if new.next_offset <= core.start {
                core.cleaning_mut().being_made.retain(|id| *id != new.id);
                core.doomed.push(new.id);
                drop(core);
                inner.note_doomed(cell);
                return Ok(());
            }
            date(&mut new, group.old.iter().filter_map(|old| core.segment(old.id)));
            core.swap(new);
        }
        inner.unsynced_dirs.borrow_mut().insert(dir.clone().into());
        inner.recorded.note_change();
        inner.note_doomed(cell);
        if planted(Planted::UnlinkBeforeCheckpoint) {
            let _ = reactor::fs::remove_file(&segment_path(&dir, group.old[0].id, "log")).await;
        }
        drop(turn);
        // Else the old files go within seconds, with those of other passes.
        if is_short {
            record_changes(inner).await.map_err(|_| StorageError::Gone)?;
        }
        Ok(())
    }
}

impl Drop for Pass {
    fn drop(&mut self) {
        let (inner, cell) = (&self.log().store, &self.log().cell);
        let mut core = cell.core.borrow_mut();
        let left = std::mem::take(&mut core.cleaning_mut().being_made);
        core.doomed.extend(self.begun.get().filter(|begun| left.contains(begun)));
        core.changed = true;
        let is_there = core.health != Health::Gone;
        drop(core);
        if is_there {
            inner.list(cell);
            inner.note_doomed(cell);
        }
    }
}

/// The header of a batch that stays: if it is of a transaction, that has committed.
fn plain(own: &BatchHeader) -> BatchHeader {
    if !own.attributes.is_transactional() || own.attributes.is_control() {
        return *own;
    }
    let header = BatchHeader { attributes: own.attributes.without_transaction(), ..*own };
    BatchHeader { crc: crate::crc::crc_with(&header, own), ..header }
}

/// So many of the first segments, as many together as one may hold.
fn groups(core: &LogCore, count: usize, generation: Generation) -> Vec<Group> {
    let config = &core.config;
    // A segment goes when its newest record is old: one that is joined again and again would never.
    let span_ms =
        config.retention_ms.map(|kept| config.segment_ms.max(kept / COMPACTION_SPAN_OF_RETENTION_ONE_IN));
    let mut groups: Vec<Group> = Vec::new();
    for segment in core.segments.range(..count) {
        let old = Old::of(segment);
        let has_room = |group: &&mut Group| {
            let is_near = |span_ms| {
                segment
                    .newest()
                    .is_some_and(|newest| newest.saturating_ms_since(group.first_timestamp) <= span_ms)
            };
            group.bytes + old.bytes <= config.segment_bytes
                && group.old.len() < COMPACTION_JOINS_MAX.count()
                && Offset(old.next_offset.0 - 1).relative_to(group.id.base).is_some()
                && span_ms.is_none_or(is_near)
        };
        if let Some(group) = groups.last_mut().filter(has_room) {
            group.old.push(old);
            group.bytes += old.bytes;
        } else {
            let id = SegmentId { generation, ..old.id };
            groups.push(Group {
                id,
                old: vec![old],
                bytes: old.bytes,
                first_timestamp: segment.first_timestamp,
            });
        }
    }
    groups
}

fn rules(core: &LogCore, log: &Log) -> Rules {
    let kept_ms = core.config.compaction.map(|config| config.delete_retention_ms);
    let kept_ms = kept_ms.filter(|kept_ms| *kept_ms < HORIZON_AHEAD_MS_MAX);
    Rules {
        log_start: core.start.0,
        cleaned_up_to: core.cleaned_up_to().0,
        last: core.committed().0 - 1,
        cleaned_everywhere: core.cleaned_everywhere().0,
        is_replicated: core.high_watermark.is_some(),
        now: log.store.ages.now(),
        kept_ms,
    }
}

/// A segment is as old as the newest record that the old ones ever had, also when that has gone: so retention goes on as it would have.
fn date<'a>(new: &mut Segment, old: impl Iterator<Item = &'a Segment> + Clone) {
    new.largest = old.clone().filter_map(|old| old.largest).max();
    new.first_timestamp = old.clone().map(|old| old.first_timestamp).min().unwrap_or(Timestamp::NONE);
    new.opened = old.clone().next().map_or(Timestamp::NONE, |first| first.opened);
    // What nobody knows is asked of the new file.
    if old.clone().all(|old| old.newest().is_some()) {
        new.touched = old.map(|old| old.touched).max().unwrap_or(Timestamp::NONE);
    }
}
