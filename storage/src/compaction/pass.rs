//! One compaction pass over one log.

use reactor::injected_bugs::{InjectedBug, is_injected};
use wire::kafka::record_batch::BatchHeader;

use super::filter::{Filter, FilterParams, Verdict};
use super::key_map::KeyMap;
use super::output::SegmentWriter;
use super::source::{BatchCursor, InputSegment};
use super::throttle::Throttle;
use super::{eligibility, sparse};
use crate::checkpointer::checkpoint_changes;
use crate::error::StorageError;
use crate::limits::{
    CHUNKS_DROPPED_PER_STEP, COMPACTION_GROUP_SEGMENTS_MAX, COMPACTION_SPAN_DIVISOR, DELETE_RETENTION_MS_MAX,
    REPLACED_SEGMENT_TTL, UNLINKED_SPACE_DIVISOR,
};
use crate::log_state::cleaner_state::{Needed, Thinned};
use crate::log_state::segment::Segment;
use crate::log_state::{Health, LogCore};
use crate::shard_state::cleaner::ReplacedSegment;
use crate::shard_state::cold_segments::{ReadMode, segment_path};
use crate::shard_state::handle::Log;
use crate::shard_state::removals::Removal;
use crate::types::{Generation, LeaderEpoch, Offset, SegmentId, Timestamp};
use crate::writeback::scheduling::lock_maintenance;

const BATCH_TOO_LARGE: &str = "the rewritten batch would be too large for consumers; its producer used an unusually large \
 compression window";

/// Adjacent segments that are merged into one.
struct SegmentGroup {
    /// The id of the merged segment.
    id: SegmentId,
    inputs: Vec<InputSegment>,
    bytes: u64,
    /// The expected size of the merged segment, if the log has live records.
    live_bytes: Option<u64>,
    first_timestamp: Timestamp,
}

/// A planned compaction pass, whose output segments the next checkpoint lists. When the pass is dropped, each
/// output is either part of the log or pending deletion.
pub(super) struct Pass {
    throttle: Throttle,
    groups: Vec<SegmentGroup>,
    /// The most recent output segment for which a file was created.
    current_output: std::cell::Cell<Option<SegmentId>>,
}

impl Pass {
    /// Plans a pass. Returns `None` if the log is not eligible, or if none of the segments that make it
    /// eligible is finalized.
    pub(super) fn plan(log: &Log) -> Option<Pass> {
        let mut core = log.cell.core.borrow_mut();
        let due = eligibility::evaluate(&core, &log.store).filter(|_| !log.cell.moves.is_prepared.get())?;
        let count = due.segments.min(core.first_unfinalized());
        let (end, cleaned) = (core.segments[count].id.offset(), core.cleaned_up_to());
        let runs = core.live_records().map(|live| sparse::runs(&core, live, count, log.store.no_space()));
        let has_no_prefix = count == 0 || end < cleaned || (count < due.segments && end == cleaned);
        if runs.as_ref().map_or(has_no_prefix, Vec::is_empty) {
            return None;
        }
        let generation = core.next_compaction_generation()?;
        let mut groups = match runs {
            Some(runs) => runs.iter().map(|run| group_run(&core, run, generation)).collect(),
            None => group_segments(&core, count, generation),
        };
        let pending_outputs = &mut core.cleaner_mut().pending_outputs;
        assert!(pending_outputs.is_empty(), "only one compaction pass may run per log");
        pending_outputs.extend(groups.iter().map(|group| group.id));
        // On a full disk, the smaller outputs make room for the larger ones. Other groups keep their order.
        groups.sort_by_key(|group| group.live_bytes);
        core.changed = true;
        drop(core);
        log.store.mark_dirty(&log.cell);
        log.store.checkpoint_progress.require_checkpoint();
        Some(Pass { throttle: Throttle::new(log), groups, current_output: std::cell::Cell::new(None) })
    }

    pub(super) fn log(&self) -> &Log {
        &self.throttle.log
    }

    /// Runs the pass. A checkpoint written after [`Self::plan`] must be durable first.
    ///
    /// # Errors
    /// [`StorageError::Gone`] if the log changed in a way that invalidates the pass. Segments that were
    /// already replaced stay replaced.
    pub(super) async fn run(self) -> Result<(), StorageError> {
        let start = self.log().start_offset();
        let _files = self.log().store.use_files(&self.log().cell).ok_or(StorageError::Gone)?;
        let result = self.clean().await;
        // An I/O error on files that were deleted during the pass is not a failure.
        let is_aborted = self.throttle.check_valid().is_err() || self.log().start_offset() != start;
        result.map_err(|error| if is_aborted && !error.is_no_space() { StorageError::Gone } else { error })
    }

    /// Returns whether retention or `DeleteRecords`, which both run concurrently with the pass, has deleted
    /// the segment.
    fn is_deleted(&self, old: &InputSegment) -> bool {
        old.next_offset <= self.log().start_offset()
    }

    async fn clean(&self) -> Result<(), StorageError> {
        let mut filter = self.build_filter().await?;
        let end = Offset(filter.range().end);
        if filter.needed.is_some() {
            // Replication has no other sign that this log lacks batches, so the first swap must not precede it.
            let mut core = self.log().cell.core.borrow_mut();
            core.cleaner_mut().cleaned_up_to = core.cleaned_up_to().max(end);
        }
        let skipped = usize::from(is_injected(InjectedBug::CompactionSkipsSegment) && self.groups.len() > 1);
        for group in self.groups.iter().skip(skipped).take_while(|group| group.id.offset() < end) {
            if group.inputs.iter().all(|old| self.is_deleted(old)) {
                continue;
            }
            if group.inputs.len() > 1 || self.needs_rewrite(group.inputs[0], &mut filter).await? {
                let (new, removed) = self.write(group, &mut filter).await?;
                self.swap(group, new).await?;
                self.log().store.counters.compaction_removed_records.add(removed);
                // Compaction by offset removes only records that their consumers have finished.
                if filter.needed.is_none() {
                    self.log().store.removals.add(self.log().id(), Removal::Compaction, removed);
                }
            }
            self.record_retained(group, &filter);
        }
        self.throttle.check_valid()?;
        let mut core = self.log().cell.core.borrow_mut();
        let cleaner = core.cleaner_mut();
        assert!(cleaner.cleaned_up_to <= end || self.groups[0].live_bytes.is_some());
        let end = end.max(cleaner.cleaned_up_to);
        (cleaner.cleaned_up_to, cleaner.delete_horizon, cleaner.backoff) = (end, filter.horizon, None);
        if let Some(Needed::Offsets(needed)) = filter.needed.as_deref() {
            cleaner.thinned = Thinned { end, records: needed.count_below(end.0) };
        }
        Ok(())
    }

    /// Notes how many offsets of a cleaned group are live, so that it is not cleaned again until there are fewer.
    fn record_retained(&self, group: &SegmentGroup, filter: &Filter) {
        let (Some(Needed::Live(live)), Some(last)) = (filter.needed.as_deref(), group.inputs.last()) else {
            return;
        };
        let mut core = self.log().cell.core.borrow_mut();
        let (first, base) = (core.segments[0].id.offset(), group.id.offset());
        let retained = &mut core.cleaner_mut().retained_offsets;
        *retained = retained.split_off(&first);
        for old in &group.inputs {
            retained.remove(&old.id.offset());
        }
        retained.insert(base, live.measure(base.0..last.next_offset.0, 0).0);
    }

    /// Returns the leader epoch of a segment that has only one, and no live record. It is replaced without being read.
    fn epoch_if_dead(&self, old: &InputSegment, filter: &Filter) -> Option<LeaderEpoch> {
        let is_dead = matches!(filter.needed.as_deref(), Some(Needed::Live(_)))
            && filter.needs_any(old.id.base.0..old.next_offset.0) == Some(false);
        let epoch = self.log().epoch_at(old.id.offset());
        epoch.filter(|_| is_dead && epoch == self.log().epoch_at(Offset(old.next_offset.0 - 1)))
    }

    /// Builds the key map for as much of the dirty range as fits in memory.
    async fn build_filter(&self) -> Result<Filter, StorageError> {
        self.throttle.check_valid()?;
        let (log, inputs) = (self.log(), self.groups.iter().flat_map(|group| &group.inputs));
        let rules = filter_params(&log.cell.core.borrow(), log);
        let end = inputs.clone().map(|old| old.next_offset.0).max().unwrap_or(0);
        let needed = log.cell.core.borrow().needed().cloned();
        // Compaction by offset reads no keys.
        let from = if needed.is_some() { end } else { rules.cleaned_up_to.max(rules.log_start).min(end) };
        let bytes = log.store.cleaner.config.get().ok_or(StorageError::Gone)?.buffer_bytes;
        let mut filter = Filter::new(log, KeyMap::new(from..end, bytes).await, needed, rules);
        for old in inputs.filter(|old| old.next_offset.0 > from && !self.is_deleted(old)) {
            if old.id.base.0 >= filter.range().end {
                break;
            }
            let mut source = BatchCursor::open(&self.throttle, *old, Offset(from)).await?;
            while let Some(header) =
                source.next().await?.filter(|header| header.base_offset < filter.range().end)
            {
                let is_aborted = source.is_aborted(&header) && !is_injected(InjectedBug::AbortedKeyCounts);
                if header.next_offset() > from && !header.attributes.is_control() && !is_aborted {
                    filter
                        .add_keys(&header, source.batch())
                        .await
                        .map_err(|error| source.corruption(&error))?;
                }
            }
        }
        Ok(filter)
    }

    /// Returns whether compaction would change the segment. The first few batches usually decide this. A
    /// segment with only unique keys is never rewritten.
    async fn needs_rewrite(&self, old: InputSegment, filter: &mut Filter) -> Result<bool, StorageError> {
        let mut source = BatchCursor::open(&self.throttle, old, filter.log_start()).await?;
        if source.has_skipped_records() {
            return Ok(true);
        }
        while let Some(header) = source.next().await?.filter(|header| header.base_offset < filter.range().end)
        {
            match filter.classify(&header, &source).await.map_err(|error| source.corruption(&error))? {
                Verdict::Retain if retained_header(&header) == header => {}
                Verdict::Discard if header.is_empty_batch() => {}
                Verdict::Retain | Verdict::Discard | Verdict::Rewrite { .. } => return Ok(true),
            }
        }
        Ok(false)
    }

    /// Writes and syncs the merged segment, but not its directory. Also returns the number of records
    /// removed.
    async fn write(&self, group: &SegmentGroup, filter: &mut Filter) -> Result<(Segment, u64), StorageError> {
        self.throttle.check_valid()?;
        self.current_output.set(Some(group.id));
        let mut output = SegmentWriter::create(&self.throttle, group.id, group.bytes).await?;
        let mut removed = 0;
        for old in &group.inputs {
            if self.is_deleted(old) {
                output.skip_to(old.next_offset.0, LeaderEpoch::NONE.0).await?;
                continue;
            }
            if let Some(epoch) = self.epoch_if_dead(old, filter) {
                output.skip_to(old.next_offset.0, epoch.0).await?;
                continue;
            }
            let mut source = BatchCursor::open(&self.throttle, *old, filter.log_start()).await?;
            let mut is_first = true;
            while let Some(header) = source.next().await? {
                let (batch, epoch) = (source.batch(), header.partition_leader_epoch);
                if std::mem::take(&mut is_first) && header.base_offset > old.id.base.0 {
                    // The skipped offsets are below the log start offset.
                    output.skip_to(header.base_offset, epoch).await?;
                }
                let retained = match filter
                    .classify(&header, &source)
                    .await
                    .map_err(|error| source.corruption(&error))?
                {
                    Verdict::Retain => {
                        output.push(&retained_header(&header), batch).await.map(|()| header.record_count)?
                    }
                    Verdict::Discard => output.skip_to(header.next_offset(), epoch).await.map(|()| 0)?,
                    Verdict::Rewrite { horizon } => {
                        let new = filter.rewrite(&header, batch, horizon).await;
                        let new = new.map_err(|error| source.corruption(&error))?;
                        let (header, batch) = new.ok_or_else(|| source.uncleanable(BATCH_TOO_LARGE))?;
                        output.push(&retained_header(&header), &batch).await.map(|()| header.record_count)?
                    }
                };
                removed += u64::try_from(header.record_count - retained).unwrap_or(0);
            }
        }
        Ok((output.finish().await?, removed))
    }

    /// Keeps the replaced files open for a while if consumers are active. A response to a slow consumer reads
    /// its files as it is sent, so a consumer of many partitions might otherwise never receive a complete
    /// response.
    async fn keep_open(&self, group: &SegmentGroup) {
        let log = self.log();
        let read_at = log.cell.core.borrow().cleaner.as_ref().and_then(|cleaning| cleaning.last_read_at);
        if read_at.is_none_or(|at| at.elapsed() >= REPLACED_SEGMENT_TTL) {
            return;
        }
        for old in group.inputs.iter().filter(|old| !self.is_deleted(old)) {
            match log.store.cold.file(log, old.id, ReadMode::Sequential).await.map(|file| file.share()) {
                Ok(file) if !file.uses_scarce_descriptor() => {
                    let until = reactor::now() + REPLACED_SEGMENT_TTL;
                    log.store.cleaner.keep_replaced(ReplacedSegment {
                        log: log.id(),
                        segment: old.id,
                        file,
                        bytes: old.bytes,
                        until,
                    });
                }
                // File descriptors are scarce. An affected consumer will reconnect.
                _ => return,
            }
        }
    }

    /// Replaces the group's remaining input segments with the new segment.
    async fn swap(&self, group: &SegmentGroup, mut new: Segment) -> Result<(), StorageError> {
        let (inner, cell) = (&self.log().store, &self.log().cell);
        let next_segment = SegmentId::new(new.next_offset.0, 0);
        // Unless the log was truncated, the tail cache holds only copies of these segments.
        while self.throttle.check_valid().is_ok()
            && cell.core.borrow_mut().tail.drop_some_below(next_segment, CHUNKS_DROPPED_PER_STEP)
        {
            reactor::yield_if_needed().await;
        }
        let held = group.bytes + inner.cleaner.replaced_bytes();
        let is_low_on_space = !inner.has_space_for(&self.log().dir(), UNLINKED_SPACE_DIVISOR * held);
        if is_low_on_space {
            inner.cleaner.close_replaced(|_| true);
        } else {
            self.keep_open(group).await;
        }
        // A checkpoint syncs directories first, so one in progress would record a segment whose directory
        // entry it has not synced.
        let lock = lock_maintenance(inner).await?;
        self.throttle.check_valid()?;
        let dir = self.log().dir();
        {
            let mut core = cell.core.borrow_mut();
            if core.truncation.is_some() {
                return Err(StorageError::Gone);
            }
            if new.next_offset <= core.start {
                core.cleaner_mut().pending_outputs.retain(|id| *id != new.id);
                core.pending_deletion.push(new.id);
                drop(core);
                inner.schedule_deletion(cell);
                return Ok(());
            }
            inherit_timestamps(&mut new, group.inputs.iter().filter_map(|old| core.segment(old.id)));
            core.replace_segments(new);
        }
        inner.add_unsynced_dir(cell, &dir);
        inner.checkpoint_progress.require_checkpoint();
        inner.schedule_deletion(cell);
        if is_injected(InjectedBug::UnlinkBeforeCheckpoint) {
            let _ = reactor::fs::remove_file(&segment_path(&dir, group.inputs[0].id, "log")).await;
        }
        drop(lock);
        // With enough space, the old files are unlinked within seconds, together with those of other passes.
        if is_low_on_space {
            checkpoint_changes(inner).await.map_err(|_| StorageError::Gone)?;
        }
        Ok(())
    }
}

impl Drop for Pass {
    fn drop(&mut self) {
        let (inner, cell) = (&self.log().store, &self.log().cell);
        let mut core = cell.core.borrow_mut();
        let unfinished = std::mem::take(&mut core.cleaner_mut().pending_outputs);
        core.pending_deletion.extend(self.current_output.get().filter(|id| unfinished.contains(id)));
        core.changed = true;
        let is_live = core.health != Health::Gone;
        drop(core);
        if is_live {
            inner.mark_dirty(cell);
            inner.schedule_deletion(cell);
        }
    }
}

/// Returns the header for a retained batch, with the transactional flag cleared. Only committed transactional
/// batches are retained.
fn retained_header(original: &BatchHeader) -> BatchHeader {
    if !original.attributes.is_transactional() || original.attributes.is_control() {
        return *original;
    }
    let header = BatchHeader { attributes: original.attributes.without_transaction(), ..*original };
    BatchHeader { crc: crate::crc::crc_with_header(&header, original), ..header }
}

/// Groups the first `count` segments so that each group fits in one segment.
fn group_segments(core: &LogCore, count: usize, generation: Generation) -> Vec<SegmentGroup> {
    let config = &core.config;
    // Retention goes by a segment's newest record, so a segment that is merged again and again would never
    // expire.
    let span_ms =
        config.retention_ms.map(|retention_ms| config.segment_ms.max(retention_ms / COMPACTION_SPAN_DIVISOR));
    let mut groups: Vec<SegmentGroup> = Vec::new();
    for segment in core.segments.range(..count) {
        let old = InputSegment::from_segment(segment);
        let fits = |group: &&mut SegmentGroup| {
            let is_near = |span_ms| {
                segment
                    .retention_timestamp()
                    .is_some_and(|newest| newest.saturating_ms_since(group.first_timestamp) <= span_ms)
            };
            group.bytes + old.bytes <= config.segment_bytes
                && group.inputs.len() < COMPACTION_GROUP_SEGMENTS_MAX.count()
                && Offset(old.next_offset.0 - 1).relative_to(group.id.base).is_some()
                && span_ms.is_none_or(is_near)
        };
        if let Some(group) = groups.last_mut().filter(fits) {
            group.inputs.push(old);
            group.bytes += old.bytes;
        } else {
            let id = SegmentId { generation, ..old.id };
            groups.push(SegmentGroup {
                id,
                inputs: vec![old],
                bytes: old.bytes,
                live_bytes: None,
                first_timestamp: segment.first_timestamp,
            });
        }
    }
    groups
}

fn group_run(core: &LogCore, run: &sparse::Run, generation: Generation) -> SegmentGroup {
    let (first, segments) = (&core.segments[run.segments.start], core.segments.range(run.segments.clone()));
    SegmentGroup {
        id: SegmentId { generation, ..first.id },
        inputs: segments.clone().map(InputSegment::from_segment).collect(),
        bytes: segments.map(|segment| segment.bytes).sum(),
        live_bytes: Some(run.live_bytes),
        first_timestamp: first.first_timestamp,
    }
}

fn filter_params(core: &LogCore, log: &Log) -> FilterParams {
    let delete_retention_ms = core.config.compaction.map(|config| config.delete_retention_ms);
    let delete_retention_ms =
        delete_retention_ms.filter(|delete_retention_ms| *delete_retention_ms < DELETE_RETENTION_MS_MAX);
    FilterParams {
        log_start: core.start.0,
        cleaned_up_to: core.cleaned_up_to().0,
        last_offset: core.last_stable().0 - 1,
        cleaned_on_all_replicas: core.cleaned_on_all_replicas().0,
        is_replicated: core.high_watermark.is_some(),
        now: log.store.age_clock.now(),
        delete_retention_ms,
    }
}

/// Gives the merged segment the timestamps of its inputs, including those of removed records, so that
/// compaction does not affect retention.
fn inherit_timestamps<'a>(new: &mut Segment, old: impl Iterator<Item = &'a Segment> + Clone) {
    new.max_timestamp = old.clone().filter_map(|old| old.max_timestamp).max();
    new.first_timestamp = old.clone().map(|old| old.first_timestamp).min().unwrap_or(Timestamp::NONE);
    new.opened_at = old.clone().next().map_or(Timestamp::NONE, |first| first.opened_at);
    // If any input's age is unknown, the new file's modification time is used later.
    if old.clone().all(|old| old.retention_timestamp().is_some()) {
        new.modified_at = old.map(|old| old.modified_at).max().unwrap_or(Timestamp::NONE);
    }
}
