//! The in-memory state of one log.
//!
//! Nothing here does I/O or waits. Other modules borrow this state between their await points.
//!
//! The [crate documentation](crate#terms) defines staged, flushed, synced, finalized and the other terms.

pub(crate) mod batch_range;
pub(crate) mod cleaner_state;
pub(crate) mod copies;
pub(crate) mod flagged;
pub(crate) mod index_budget;
pub(crate) mod leader_epochs;
pub(crate) mod live_records;
mod moves;
pub(crate) mod notifier;
pub(crate) mod offset_index;
pub(crate) mod open_indexes;
pub(crate) mod recent_writes;
pub(crate) mod segment;
pub(crate) mod stored_bytes;
pub(crate) mod tail;
pub(crate) mod time_index;
pub(crate) mod transactions;
mod truncation;
pub(crate) mod watch;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use reactor::injected_bugs::{InjectedBug, is_injected};

use crate::data_dir::age_clock::ClockReading;
use crate::limits::{BLOCK, READ_PARTS_MAX};
use crate::options::{LogConfig, Replicas};
use crate::page_cache_policy::LaggingReads;
use crate::producer_state::{ProducerBatch, ProducerBudget, ProducerState};
use crate::types::{LeaderEpoch, LogId, Lsn, Offset, SegmentBase, SegmentId, Timestamp};
use cleaner_state::CleanerState;
use copies::CopyTracker;
use flagged::FlaggedBatches;
use index_budget::IndexBudget;
use leader_epochs::LeaderEpochs;
use notifier::Watchers;
use segment::{Segment, SegmentAppend};
use stored_bytes::StoredBytes;
use tail::{Chunk, LogPosition, Tail};
use transactions::{TransactionRole, Transactions};
use watch::Watcher;

/// A log's shared state and its watchers, as held by the shard.
pub(crate) struct LogCell {
    pub(crate) id: LogId,
    pub(crate) core: RefCell<LogCore>,
    pub(crate) moves: moves::MoveState,
    pub(crate) lagging_reads: Cell<LaggingReads>,
    /// Notified when the readable range or the log start offset advances, or the log is deleted.
    watchers: Cell<Watchers>,
    /// Whether the readable range has grown since the watchers were last notified.
    grown: Cell<bool>,
    /// The sequence of the latest retained commit that lists this log.
    last_retained_sequence: Cell<u64>,
}

/// The kind of segment file that an append would create.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NewSegmentKind {
    /// The log's first and only segment.
    First,
    Next,
}

/// The progress of a truncation ([`Log::truncate`](crate::Log::truncate)).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TruncationState {
    /// The truncation point is being located.
    Locating,
    /// The truncation is staged at this LSN, and is applied in memory once it is durable.
    Staged(Lsn),
}

/// Whether a log is available.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Health {
    Serving,
    /// The log's files have failed.
    Offline,
    /// The log is being [released](crate::handover). It can be read, but neither it nor its files may change.
    Leaving,
    /// The log was deleted or released, or the store was closed.
    Gone,
}

/// Whether a log is on the store's dirty list, which holds the logs that the next checkpoint visits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DirtyListState {
    /// The log was created since startup and has never been dirty. It has nothing on disk, so checkpoints
    /// omit it.
    NeverListed,
    Unlisted,
    Listed,
}

/// Whether a log has a salvage file, which holds the data that could not be written to its failed segment
/// files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Salvage {
    /// There is no salvage file.
    Absent,
    /// The file was written since startup, when the log went offline. The log no longer needs the commit log.
    Written,
    /// The log was recovered from the file, and needs it until its segments hold the data.
    Restored,
}

/// The state of one log. It reflects everything that has been *staged*, except for the `flushed` fields.
pub(crate) struct LogCore {
    pub(crate) name: Rc<str>,
    pub(crate) config: Rc<LogConfig>,
    /// The log start offset.
    pub(crate) start: Offset,
    /// The log start offset once all staged entries are durable.
    pub(crate) start_staged: Offset,
    /// The truncation in progress, if any. Nothing else is staged for the log meanwhile.
    pub(crate) truncation: Option<TruncationState>,
    /// The log end offset, including staged batches.
    pub(crate) end: Offset,
    /// Everything below this offset is durable. `flushed_position` is the corresponding byte position.
    pub(crate) flushed: Offset,
    pub(crate) flushed_position: LogPosition,
    /// The high watermark, between `start` and `end`, or `None` if the log is not replicated.
    pub(crate) high_watermark: Option<Offset>,
    /// Appends under a lower leader epoch are rejected.
    pub(crate) fence: LeaderEpoch,
    /// The segments in offset order. There is always at least one, and the last is the active segment.
    pub(crate) segments: VecDeque<Segment>,
    /// Segments below this base offset are in their final form in the log's last checkpoint record.
    pub(crate) checkpointed_below: SegmentBase,
    /// The total size of all segments.
    pub(crate) bytes: StoredBytes,
    /// Cached lower bounds: all segments below these base offsets are fully synced or finalized,
    /// respectively.
    synced_below: Cell<SegmentBase>,
    finalized_below: Cell<SegmentBase>,
    pub(crate) tail: Tail,
    pub(crate) epochs: LeaderEpochs,
    /// The highest epoch for which an epoch start marker was written, regardless of later truncations.
    pub(crate) latest_marked_epoch: LeaderEpoch,
    pub(crate) producers: ProducerState,
    pub(crate) transactions: Option<Box<Transactions>>,
    pub(crate) flagged: Option<Box<FlaggedBatches>>,
    /// The shard's memory budget for the indexes of unfinalized segments.
    index_memory: Rc<IndexBudget>,
    pub(crate) health: Health,
    /// Whether this is a [memory log](crate::memory_logs). It never changes, and is false for a recovered log.
    pub(crate) is_in_memory: bool,
    /// The state of the data that only the commit log held when the log's files failed.
    pub(crate) salvage: Salvage,
    /// Whether the state has changed since the last checkpoint.
    pub(crate) changed: bool,
    pub(crate) dirty_list_state: DirtyListState,
    /// Whether the partial last block has been carried forward with no append since.
    pub(crate) carried: bool,
    /// Bytes staged since writeback last processed this log. They count against the dirty budget.
    pub(crate) dirty_bytes: u64,
    /// Segments that were removed from the log. Their files are unlinked after the next checkpoint.
    pub(crate) pending_deletion: Vec<SegmentId>,
    /// How many leading entries of `pending_deletion` are in the log's last checkpoint record.
    pub(crate) checkpointed_deletions: usize,
    pub(crate) cleaner: Option<Box<CleanerState>>,
    /// How often the log has been released by a shard.
    pub(crate) move_count: u32,
}

/// The byte position and offsets assigned to a batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AppendSlot {
    pub(crate) at: LogPosition,
    pub(crate) base_offset: Offset,
    pub(crate) next_offset: Offset,
}

/// The properties of a batch that the log's state depends on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IncomingBatch {
    pub(crate) bytes: u64,
    pub(crate) last_offset_delta: i32,
    pub(crate) max_timestamp: Timestamp,
    pub(crate) epoch: LeaderEpoch,
    pub(crate) producer: Option<ProducerBatch>,
    pub(crate) transactional: Option<TransactionRole>,
    pub(crate) is_flagged: bool,
    /// Whether this batch may trigger a time-based roll.
    pub(crate) allow_time_roll: bool,
}

impl LogCell {
    pub(crate) fn new(id: LogId, core: LogCore) -> Rc<Self> {
        Rc::new(Self {
            id,
            core: RefCell::new(core),
            moves: moves::MoveState::default(),
            lagging_reads: Cell::default(),
            watchers: Cell::default(),
            grown: Cell::new(false),
            last_retained_sequence: Cell::new(0),
        })
    }

    /// Registers a watcher.
    pub(crate) fn watch(&self, watcher: Watcher) {
        self.with_watchers(|watchers| watchers.add(watcher));
    }

    /// Calls `f` with the log's watchers.
    pub(crate) fn with_watchers<T>(&self, f: impl FnOnce(&mut Watchers) -> T) -> T {
        let mut watchers = self.watchers.take();
        let result = f(&mut watchers);
        self.watchers.set(watchers);
        result
    }

    /// Returns and clears the flag that the readable range has grown.
    pub(crate) fn take_grown(&self) -> bool {
        self.grown.take()
    }

    /// Adds a chunk from a newly sealed commit to the tail cache.
    pub(crate) fn push_chunk(&self, chunk: Chunk) {
        let mut core = self.core.borrow_mut();
        if core.health != Health::Gone {
            core.tail.push(chunk);
        }
    }

    /// Advances the flushed offset and position after a commit became durable. The caller notifies the
    /// watchers.
    pub(crate) fn flush_to(&self, flushed: Offset, at: LogPosition) {
        let mut core = self.core.borrow_mut();
        if core.health == Health::Gone {
            return;
        }
        assert!(core.flushed <= flushed && flushed <= core.end && core.flushed_position <= at);
        if core.high_watermark.is_none_or(|committed| core.flushed < committed) {
            self.grown.set(true);
        }
        core.flushed = flushed;
        core.flushed_position = at;
    }

    /// Records that the log is listed in the retained commit `sequence`, and returns `false` if it already
    /// was. Sequences must be passed in ascending order.
    pub(crate) fn mark_retained(&self, sequence: u64) -> bool {
        self.last_retained_sequence.replace(sequence) != sequence
    }

    /// Releases the log's slices of the commit buffer `sequence`. Returns the number of bytes that had to be
    /// copied.
    pub(crate) fn release(&self, sequence: u64, copies: &CopyTracker) -> usize {
        let mut core = self.core.borrow_mut();
        let synced_end = core.unsynced_from();
        core.tail.release(sequence, synced_end, copies)
    }
}

impl LogCore {
    pub(crate) fn new(
        name: &str,
        config: Rc<LogConfig>,
        budget: Rc<ProducerBudget>,
        index_memory: Rc<IndexBudget>,
    ) -> Self {
        let mut segments = VecDeque::with_capacity(1);
        segments.push_back(Segment::new(SegmentId::default()));
        Self {
            name: name.into(),
            high_watermark: (config.replicas == Replicas::Several).then_some(Offset::ZERO),
            fence: LeaderEpoch::NONE,
            config,
            start: Offset::ZERO,
            start_staged: Offset::ZERO,
            truncation: None,
            end: Offset::ZERO,
            flushed: Offset::ZERO,
            flushed_position: LogPosition { segment: SegmentId::default(), position: 0 },
            segments,
            checkpointed_below: SegmentBase(0),
            bytes: StoredBytes::default(),
            synced_below: Cell::new(SegmentBase(0)),
            finalized_below: Cell::new(SegmentBase(0)),
            tail: Tail::default(),
            epochs: LeaderEpochs::new(),
            latest_marked_epoch: LeaderEpoch::NONE,
            producers: ProducerState::new(budget),
            transactions: None,
            flagged: None,
            index_memory,
            health: Health::Serving,
            is_in_memory: false,
            salvage: Salvage::Absent,
            changed: false,
            dirty_list_state: DirtyListState::Unlisted,
            carried: false,
            dirty_bytes: 0,
            pending_deletion: Vec::new(),
            checkpointed_deletions: 0,
            cleaner: None,
            move_count: 0,
        }
    }

    /// Replaces the configuration. When the log changes to or from a single replica, everything staged counts
    /// as committed.
    pub(crate) fn set_config(&mut self, config: Rc<LogConfig>) {
        match config.replicas {
            Replicas::One => {
                self.high_watermark = None;
                self.producers.commit_below(self.end);
            }
            Replicas::Several => self.high_watermark = self.high_watermark.or(Some(self.end)),
        }
        self.config = config;
    }

    /// Returns the offset below which consumers can read: the high watermark, capped at the flushed offset.
    pub(crate) fn committed(&self) -> Offset {
        self.high_watermark.map_or(self.flushed, |high_watermark| high_watermark.min(self.flushed))
    }

    /// Advances the high watermark of a replicated log, capped at the log end offset. Returns whether it
    /// moved.
    pub(crate) fn advance_high_watermark(&mut self, to: Offset) -> bool {
        let to = to.min(self.end);
        if self.high_watermark.is_none_or(|before| to <= before) {
            return false;
        }
        self.high_watermark = Some(to);
        self.producers.commit_below(to);
        self.changed = true;
        true
    }

    pub(crate) fn active(&self) -> &Segment {
        let Some(active) = self.segments.back() else { unreachable!("a log always has an active segment") };
        active
    }

    pub(crate) fn active_mut(&mut self) -> &mut Segment {
        let Some(active) = self.segments.back_mut() else {
            unreachable!("a log always has an active segment")
        };
        active
    }

    pub(crate) fn end_position(&self) -> LogPosition {
        let active = self.active();
        LogPosition { segment: active.id, position: active.bytes }
    }

    /// Returns the position of the first byte that is not yet synced to a segment file.
    pub(crate) fn unsynced_from(&self) -> LogPosition {
        self.segments[self.first_unsynced()].unsynced_from()
    }

    /// Returns whether any segment file has been written but not synced.
    pub(crate) fn has_unsynced_writes(&self) -> bool {
        self.segments.range(self.first_unsynced()..).any(|segment| segment.written > segment.synced)
    }

    /// Records that the segment files durably hold everything before `to`.
    pub(crate) fn mark_synced_to(&mut self, to: LogPosition) {
        let from = self.unsynced_from();
        if to <= from {
            return;
        }
        let first = self.segments.partition_point(|segment| segment.id < from.segment);
        for segment in self.segments.range_mut(first..).take_while(|segment| segment.id <= to.segment) {
            segment.advance_synced(if segment.id < to.segment {
                segment.bytes
            } else {
                to.position.min(segment.bytes)
            });
            segment.written = segment.synced / BLOCK * BLOCK;
        }
    }

    /// Returns the index of the first segment that is not fully synced, or that of the active segment.
    fn first_unsynced(&self) -> usize {
        self.first_pending(&self.synced_below, Segment::is_synced)
    }

    /// Returns the index of the first segment that is not finalized, or that of the active segment.
    pub(crate) fn first_unfinalized(&self) -> usize {
        self.first_pending(&self.finalized_below, Segment::is_finalized)
    }

    /// Returns the index of the first segment that is not `is_done`. The result is cached in `below`, which
    /// is valid because a rolled segment stays synced or finalized.
    fn first_pending(&self, below: &Cell<SegmentBase>, is_done: fn(&Segment) -> bool) -> usize {
        let last = self.segments.len() - 1;
        let known = self.segments.partition_point(|segment| segment.id.base < below.get());
        let first = (known..last).find(|index| !is_done(&self.segments[*index])).unwrap_or(last);
        below.set(self.segments[first].id.base);
        first
    }

    /// Returns the bytes that are staged but not yet durable.
    pub(crate) fn unflushed_bytes(&self) -> u64 {
        let first = self.segments.partition_point(|segment| segment.id < self.flushed_position.segment);
        self.segments.range(first..).map(|segment| segment.bytes - self.flushed_bytes(segment)).sum()
    }

    /// Returns the bytes that have not been written to segment files.
    pub(crate) fn unwritten_bytes(&self) -> u64 {
        self.segments.range(self.first_unsynced()..).map(Segment::unwritten).sum()
    }

    /// Assigns a batch its offsets and position, rolling the segment if necessary. Returns `None` if offsets
    /// would overflow.
    pub(crate) fn append(&mut self, incoming: &IncomingBatch, reading: ClockReading) -> Option<AppendSlot> {
        let segment_append = self.segment_append(incoming, reading)?;
        if self.active().should_roll(&segment_append, &self.config) {
            self.roll();
        }
        if incoming.transactional.is_some() {
            self.prune_completed_transactions();
        }
        Some(self.apply(incoming, segment_append))
    }

    /// Returns the kind of segment file that appending this batch would create, if any.
    pub(crate) fn new_segment_needed(
        &self,
        incoming: &IncomingBatch,
        reading: ClockReading,
    ) -> Option<NewSegmentKind> {
        let active = self.active();
        let rolls = |segment_append: SegmentAppend| active.should_roll(&segment_append, &self.config);
        if active.bytes == 0 && self.segments.len() == 1 {
            Some(NewSegmentKind::First)
        } else if active.bytes == 0 || self.segment_append(incoming, reading).is_some_and(rolls) {
            Some(NewSegmentKind::Next)
        } else {
            None
        }
    }

    /// Describes appending the batch at the log end offset. Returns `None` if offsets would overflow.
    pub(crate) fn segment_append(
        &self,
        incoming: &IncomingBatch,
        reading: ClockReading,
    ) -> Option<SegmentAppend> {
        let last_offset = self.end.checked_add(i64::from(incoming.last_offset_delta))?;
        last_offset.checked_next()?;
        let ClockReading { now, stamp } = reading;
        Some(SegmentAppend {
            bytes: incoming.bytes,
            last_offset,
            max_timestamp: incoming.max_timestamp,
            now,
            stamp,
            allow_time_roll: incoming.allow_time_roll,
        })
    }

    /// Updates the state for a batch appended to the active segment.
    pub(crate) fn apply(&mut self, incoming: &IncomingBatch, segment_append: SegmentAppend) -> AppendSlot {
        let base_offset = self.end;
        assert!(
            self.truncation.is_none()
                && base_offset == self.active().next_offset
                && base_offset <= segment_append.last_offset
        );
        let next_offset = Offset(segment_append.last_offset.0 + 1);
        let slot = AppendSlot { at: self.end_position(), base_offset, next_offset };
        let (interval, index_memory) = (self.config.index_interval_bytes, Rc::clone(&self.index_memory));
        self.active_mut().append(&segment_append, interval, &index_memory);
        self.bytes.add(segment_append.bytes);
        if incoming.epoch > LeaderEpoch::NONE
            && self.epochs.latest().is_none_or(|latest| latest.epoch < incoming.epoch)
        {
            self.epochs.assign(incoming.epoch, base_offset);
        }
        if let (Some(role), Some(producer)) = (incoming.transactional, &incoming.producer) {
            self.apply_transactional(producer, role);
        }
        if incoming.is_flagged {
            self.add_flagged(base_offset..next_offset);
        }
        let is_from_coordinator =
            |batch: &ProducerBatch| incoming.transactional.is_some() && !batch.has_sequence();
        match (&incoming.producer, self.high_watermark) {
            (None, _) => {}
            // Do not create producer state that cannot be charged to a client.
            (Some(producer), _) if is_from_coordinator(producer) && !self.producers.contains(producer.id) => {
            }
            (Some(producer), None) => self.producers.record(producer, base_offset, segment_append.now),
            (Some(producer), Some(_)) => {
                self.producers.record_uncommitted(producer, base_offset, segment_append.now);
            }
        }
        self.end = next_offset;
        self.changed = true;
        self.carried = false;
        assert!(self.start <= self.flushed && self.flushed <= self.end);
        slot
    }

    /// Starts a new active segment at the log end offset.
    pub(crate) fn roll(&mut self) {
        let next = SegmentId { base: self.end.into(), ..self.active().id };
        assert!(self.truncation.is_none());
        let active = self.active_mut();
        assert!(active.bytes > 0 && active.id < next);
        if let Some(indexes) = &mut active.indexes {
            indexes.on_roll();
        }
        self.segments.push_back(Segment::new(next));
        if self.flushed == self.end {
            self.flushed_position = LogPosition { segment: next, position: 0 };
        }
        self.changed = true;
    }

    /// Thins the in-memory indexes to the shard's current index interval.
    pub(crate) fn thin_indexes(&mut self) {
        let (first, interval) = (self.first_unfinalized(), self.config.index_interval_bytes);
        for indexes in self.segments.range_mut(first..).filter_map(|segment| segment.indexes.as_mut()) {
            indexes.thin(interval);
        }
    }

    /// Returns the index of the segment that contains `offset`, or that of the active segment if `offset` is
    /// beyond it.
    pub(crate) fn segment_index(&self, offset: Offset) -> usize {
        self.segments.partition_point(|segment| segment.id.offset() <= offset).saturating_sub(1)
    }

    /// Returns the segment with this id.
    pub(crate) fn segment(&self, id: SegmentId) -> Option<&Segment> {
        let index = self.segments.binary_search_by_key(&id, |segment| segment.id).ok()?;
        self.segments.get(index)
    }

    pub(crate) fn segment_mut(&mut self, id: SegmentId) -> Option<&mut Segment> {
        let index = self.segments.binary_search_by_key(&id, |segment| segment.id).ok()?;
        self.segments.get_mut(index)
    }

    /// Returns whether the segment of `end` is still in the log and extends at least to that position.
    pub(crate) fn contains_position(&self, end: LogPosition) -> bool {
        self.health != Health::Gone
            && self.segment(end.segment).is_some_and(|segment| segment.bytes >= end.position)
    }

    /// Returns how many bytes of a segment are durable, in either the commit log or its file.
    pub(crate) fn flushed_bytes(&self, segment: &Segment) -> u64 {
        match segment.id.cmp(&self.flushed_position.segment) {
            // A compacted segment may have replaced the one in `flushed_position`, under a higher id.
            _ if segment.is_finalized() && !is_injected(InjectedBug::FlushedByName) => segment.bytes,
            std::cmp::Ordering::Less => segment.bytes,
            std::cmp::Ordering::Equal => self.flushed_position.position,
            std::cmp::Ordering::Greater => 0,
        }
    }

    /// Advances the log start offset to `to`, which must not exceed the log end offset, and removes the
    /// segments below it. Returns the dirty bytes that no longer need writeback.
    pub(crate) fn advance_start(&mut self, to: Offset) -> u64 {
        if to <= self.start {
            return 0;
        }
        assert!(to <= self.end);
        self.start = to;
        self.start_staged = self.start_staged.max(to);
        self.epochs.truncate_start(to);
        self.trim_flagged();
        self.advance_high_watermark(to);
        self.changed = true;
        self.remove_segments_below_start()
    }

    /// Rolls and removes the active segment if all of its records are below the log start offset. Returns the
    /// dirty bytes that no longer need writeback.
    pub(crate) fn roll_if_fully_deleted(&mut self) -> u64 {
        if self.start < self.end || self.active().bytes == 0 || self.truncation.is_some() {
            return 0;
        }
        self.roll();
        self.remove_segments_below_start()
    }

    /// Removes the segments below the log start offset, except the active one. Returns the dirty bytes that
    /// no longer need writeback.
    pub(crate) fn remove_segments_below_start(&mut self) -> u64 {
        let mut unwritten = 0;
        while self.segments.len() > 1 && self.segments[0].next_offset <= self.start {
            if let Some(removed) = self.segments.pop_front() {
                self.bytes.remove(removed.bytes);
                unwritten += removed.unwritten();
                self.pending_deletion.push(removed.id);
            }
        }
        let first = self.segments[0].id;
        self.tail.drop_below(first);
        let released = unwritten.min(self.dirty_bytes);
        self.dirty_bytes -= released;
        released
    }

    /// Starts a leader epoch at the log end offset.
    pub(crate) fn mark_epoch(&mut self, epoch: LeaderEpoch) {
        assert!(self.accepts_epoch(epoch));
        self.epochs.assign(epoch, self.end);
        self.latest_marked_epoch = self.latest_marked_epoch.max(epoch);
        self.changed = true;
    }

    /// Returns whether `epoch` is at least the log's latest leader epoch.
    pub(crate) fn accepts_epoch(&self, epoch: LeaderEpoch) -> bool {
        self.epochs.latest().is_none_or(|latest| latest.epoch <= epoch)
    }

    /// Returns the contiguous in-memory bytes of a segment that start at `from`, up to `to`.
    pub(crate) fn cached_bytes(&self, segment: SegmentId, from: u64, to: u64) -> Vec<Bytes> {
        self.cached_bytes_limited(segment, from..to, to)
    }

    /// Like [`cached_bytes`](Self::cached_bytes), but may stop after position `min_end` once it has collected
    /// [`READ_PARTS_MAX`] parts.
    pub(crate) fn cached_bytes_limited(
        &self,
        segment: SegmentId,
        range: Range<u64>,
        min_end: u64,
    ) -> Vec<Bytes> {
        let Range { start: from, end: to } = range;
        let mut at = from;
        let mut parts = Vec::new();
        for chunk in self.tail.iter_from(self.tail.index_of(LogPosition { segment, position: from })) {
            let is_enough = at >= min_end && parts.len() >= READ_PARTS_MAX.count();
            if chunk.at.segment != segment || chunk.at.position > at || at >= to || is_enough {
                break;
            }
            let begin = (at - chunk.at.position) as usize;
            let end = (to.min(chunk.end()) - chunk.at.position) as usize;
            if begin < end {
                parts.push(chunk.bytes.slice(begin..end));
                at += (end - begin) as u64;
            }
        }
        parts
    }
}

#[cfg(test)]
mod tests;
