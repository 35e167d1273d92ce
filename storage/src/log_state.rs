//! State of one log. No I/O and no waiting: what the other modules borrow between their awaits.

pub(crate) mod cleaning;
pub(crate) mod copies;
pub(crate) mod index_budget;
pub(crate) mod leader_epochs;
pub(crate) mod notifier;
pub(crate) mod offset_index;
pub(crate) mod open_indexes;
pub(crate) mod segment;
pub(crate) mod stored_bytes;
pub(crate) mod tail;
pub(crate) mod time_index;
pub(crate) mod transactions;
pub(crate) mod watch;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use reactor::planted::{Planted, planted};

use crate::data_dir::age_clock::Moment;
use crate::limits::{BLOCK, READ_PARTS_MAX};
use crate::options::{LogConfig, Replicas};
use crate::producer_state::{ProducerBatch, ProducerBudget, ProducerState};
use crate::types::{LeaderEpoch, LogId, Lsn, Offset, SegmentBase, SegmentId, Timestamp};
use cleaning::Cleaning;
use copies::Copies;
use index_budget::IndexBudget;
use leader_epochs::LeaderEpochs;
use notifier::Watchers;
use offset_index::OffsetIndex;
use open_indexes::OpenIndexes;
use segment::{Arrival, Segment};
use stored_bytes::StoredBytes;
use tail::{Chunk, Place, Tail};
use time_index::TimeIndex;
use transactions::{Role, Transactions};
use watch::Watcher;

/// A log as its shard holds it.
pub(crate) struct LogCell {
    pub(crate) id: LogId,
    pub(crate) core: RefCell<LogCore>,
    /// Notified when what readers see or the log start grows, or the log goes.
    watchers: Cell<Watchers>,
    /// Readers see more than when they were notified last.
    grown: Cell<bool>,
    /// The newest commit whose buffer is kept for readers with this log noted for it.
    kept_in: Cell<u64>,
}

/// A segment that an append begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WantedFile {
    /// The only one of its log.
    First,
    Next,
}

/// How far a cut is ([`Log::truncate`](crate::Log::truncate)).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cutting {
    /// Its place is looked for.
    Begun,
    /// It is this entry of the commit log, and in memory when that is durable.
    Staged(Lsn),
}

/// Whether a log serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Health {
    Serving,
    /// Its files have failed.
    Offline,
    /// Deleted, or the store is closed.
    Gone,
}

/// Whether a log is in the store's list of those that a checkpoint looks at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Listed {
    /// It was made in this life, and has never been: nothing on disk is of it, and no checkpoint needs to name it.
    Never,
    No,
    Yes,
}

/// Whether a file of salvaged bytes is there for a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Salvage {
    /// None.
    No,
    /// Written in this life, because the log went offline: the ring is not needed for it.
    Written,
    /// Of an earlier life: the log was recovered with it, and needs it until segments hold the bytes.
    Restored,
}

/// State of a log. Everything here is of the *staged* end, but for `flushed`.
pub(crate) struct LogCore {
    pub(crate) name: Rc<str>,
    pub(crate) config: Rc<LogConfig>,
    pub(crate) start: Offset,
    /// Where the log will start when the entries staged so far are durable.
    pub(crate) start_staged: Offset,
    /// While it is being cut nothing else is staged for it.
    pub(crate) cutting: Option<Cutting>,
    pub(crate) end: Offset,
    /// Below it everything is durable, at `flushed_at`.
    pub(crate) flushed: Offset,
    pub(crate) flushed_at: Place,
    /// Of a replicated log: below it everything is committed. Between start and end.
    pub(crate) high_watermark: Option<Offset>,
    /// Leaders of epochs below append no more.
    pub(crate) fence: LeaderEpoch,
    /// Never empty; the last is the active one.
    pub(crate) segments: VecDeque<Segment>,
    /// Segments with a lower base are in the last record that was made of the log as they will stay.
    pub(crate) recorded_below: SegmentBase,
    /// Bytes of all of them.
    pub(crate) bytes: StoredBytes,
    /// Segments with a lower base are wholly in their files, and here with their indexes.
    safe_below: Cell<SegmentBase>,
    finished_below: Cell<SegmentBase>,
    pub(crate) tail: Tail,
    pub(crate) epochs: LeaderEpochs,
    /// The highest epoch that was ever marked here, whatever was cut since.
    pub(crate) newest_mark: LeaderEpoch,
    pub(crate) producers: ProducerState,
    pub(crate) transactions: Option<Box<Transactions>>,
    /// Of the shard, for unfinished segments.
    index_memory: Rc<IndexBudget>,
    pub(crate) health: Health,
    /// What became of bytes that only the ring held when the files failed.
    pub(crate) salvage: Salvage,
    /// Differs from what the last checkpoint says.
    pub(crate) changed: bool,
    pub(crate) listed: Listed,
    /// The partial block was carried forward once and nothing came since.
    pub(crate) carried: bool,
    /// Bytes staged since writeback last went through the log: its part of the dirty budget.
    pub(crate) unhandled: u64,
    /// Segments out of the log whose files go after the next checkpoint.
    pub(crate) doomed: Vec<SegmentId>,
    /// So many of them, the first ones, are named in the last record that was made of the log.
    pub(crate) doomed_recorded: usize,
    pub(crate) cleaning: Option<Box<Cleaning>>,
}

/// Where and as what a batch is staged.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Slot {
    pub(crate) at: Place,
    pub(crate) base_offset: Offset,
    pub(crate) next_offset: Offset,
}

/// A batch as the log sees it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Arriving {
    pub(crate) bytes: u64,
    pub(crate) last_offset_delta: i32,
    pub(crate) max_timestamp: Timestamp,
    pub(crate) epoch: LeaderEpoch,
    pub(crate) producer: Option<ProducerBatch>,
    pub(crate) transactional: Option<Role>,
    /// It may end a segment for its age.
    pub(crate) may_age: bool,
}

impl LogCell {
    pub(crate) fn new(id: LogId, core: LogCore) -> Rc<Self> {
        Rc::new(Self {
            id,
            core: RefCell::new(core),
            watchers: Cell::default(),
            grown: Cell::new(false),
            kept_in: Cell::new(0),
        })
    }

    /// Tells `watcher` of growth from now on.
    pub(crate) fn watch(&self, watcher: Watcher) {
        self.with_watchers(|watchers| watchers.add(watcher));
    }

    /// Calls `f` with those who watch the log.
    pub(crate) fn with_watchers<T>(&self, f: impl FnOnce(&mut Watchers) -> T) -> T {
        let mut watchers = self.watchers.take();
        let result = f(&mut watchers);
        self.watchers.set(watchers);
        result
    }

    /// Whether more was flushed since this was asked last.
    pub(crate) fn has_grown(&self) -> bool {
        self.grown.take()
    }

    /// A commit with bytes of this log is on its way to disk.
    pub(crate) fn push_chunk(&self, chunk: Chunk) {
        let mut core = self.core.borrow_mut();
        if core.health != Health::Gone {
            core.tail.push(chunk);
        }
    }

    /// A commit is durable up to this offset and place. Its watchers are yet to be told.
    pub(crate) fn flush_to(&self, flushed: Offset, at: Place) {
        let mut core = self.core.borrow_mut();
        if core.health == Health::Gone {
            return;
        }
        assert!(core.flushed <= flushed && flushed <= core.end && core.flushed_at <= at);
        if core.high_watermark.is_none_or(|committed| core.flushed < committed) {
            self.grown.set(true);
        }
        core.flushed = flushed;
        core.flushed_at = at;
    }

    /// Whether the log is not yet noted for the buffer of `sequence`, a commit that is newer than those before; from now on it is.
    pub(crate) fn is_new_in(&self, sequence: u64) -> bool {
        self.kept_in.replace(sequence) != sequence
    }

    /// The commit buffer of `sequence` is given up. Says how many bytes were copied.
    pub(crate) fn release(&self, sequence: u64, copies: &Copies) -> usize {
        let mut core = self.core.borrow_mut();
        let safe = core.unsafe_from();
        core.tail.release(sequence, safe, copies)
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
            cutting: None,
            end: Offset::ZERO,
            flushed: Offset::ZERO,
            flushed_at: Place { segment: SegmentId::default(), position: 0 },
            segments,
            recorded_below: SegmentBase(0),
            bytes: StoredBytes::default(),
            safe_below: Cell::new(SegmentBase(0)),
            finished_below: Cell::new(SegmentBase(0)),
            tail: Tail::default(),
            epochs: LeaderEpochs::new(),
            newest_mark: LeaderEpoch::NONE,
            producers: ProducerState::new(budget),
            transactions: None,
            index_memory,
            health: Health::Serving,
            salvage: Salvage::No,
            changed: false,
            listed: Listed::No,
            carried: false,
            unhandled: 0,
            doomed: Vec::new(),
            doomed_recorded: 0,
            cleaning: None,
        }
    }

    /// Takes other settings. What the only replica has staged counts as committed, before and after.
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

    /// Below it readers see everything.
    pub(crate) fn committed(&self) -> Offset {
        self.high_watermark.map_or(self.flushed, |high_watermark| high_watermark.min(self.flushed))
    }

    /// Moves the high watermark of a replicated log up, but not above its end; says whether it has moved.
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
        let Some(active) = self.segments.back() else { unreachable!("a log has an active segment") };
        active
    }

    pub(crate) fn active_mut(&mut self) -> &mut Segment {
        let Some(active) = self.segments.back_mut() else { unreachable!("a log has an active segment") };
        active
    }

    pub(crate) fn end_at(&self) -> Place {
        let active = self.active();
        Place { segment: active.id, position: active.bytes }
    }

    /// Where the bytes begin that are only in the ring and in memory.
    pub(crate) fn unsafe_from(&self) -> Place {
        self.segments[self.first_unsafe()].unsafe_from()
    }

    /// Whether a file has bytes that were written without a sync.
    pub(crate) fn waits_for_sync(&self) -> bool {
        self.segments.range(self.first_unsafe()..).any(|segment| segment.written > segment.safe)
    }

    /// The files hold everything before `to`, safely.
    pub(crate) fn note_safe(&mut self, to: Place) {
        let from = self.unsafe_from();
        if to <= from {
            return;
        }
        let first = self.segments.partition_point(|segment| segment.id < from.segment);
        for segment in self.segments.range_mut(first..).take_while(|segment| segment.id <= to.segment) {
            segment.advance_safe(if segment.id < to.segment { segment.bytes } else { to.position });
            segment.written = segment.safe / BLOCK * BLOCK;
        }
    }

    /// Index of the first segment of which the file does not hold everything; the active one if there is none.
    fn first_unsafe(&self) -> usize {
        self.first_not(&self.safe_below, Segment::is_safe)
    }

    /// Index of the first segment that is not finished; the active one if there is none.
    pub(crate) fn first_unfinished(&self) -> usize {
        self.first_not(&self.finished_below, Segment::is_finished)
    }

    /// Looks at each segment once: one that has ended and is safe, or finished, stays so.
    fn first_not(&self, below: &Cell<SegmentBase>, is_done: fn(&Segment) -> bool) -> usize {
        let last = self.segments.len() - 1;
        let known = self.segments.partition_point(|segment| segment.id.base < below.get());
        let first = (known..last).find(|index| !is_done(&self.segments[*index])).unwrap_or(last);
        below.set(self.segments[first].id.base);
        first
    }

    /// Bytes that were staged and are not durable yet.
    pub(crate) fn unflushed_bytes(&self) -> u64 {
        let first = self.segments.partition_point(|segment| segment.id < self.flushed_at.segment);
        self.segments.range(first..).map(|segment| segment.bytes - self.flushed_bytes(segment)).sum()
    }

    /// Fixes where a batch goes, rolling the segment if it must; `None` when offsets would overflow.
    pub(crate) fn append(&mut self, arriving: &Arriving, moment: Moment) -> Option<Slot> {
        let arrival = self.arrival(arriving, moment)?;
        if self.active().must_roll(&arrival, &self.config) {
            self.roll();
        }
        if arriving.transactional.is_some() {
            self.forget_ended();
        }
        Some(self.apply(arriving, arrival))
    }

    /// What file a batch is the first to need.
    pub(crate) fn wanted_file(&self, arriving: &Arriving, moment: Moment) -> Option<WantedFile> {
        let active = self.active();
        let rolls = |arrival: Arrival| active.must_roll(&arrival, &self.config);
        if active.bytes == 0 && self.segments.len() == 1 {
            Some(WantedFile::First)
        } else if active.bytes == 0 || self.arrival(arriving, moment).is_some_and(rolls) {
            Some(WantedFile::Next)
        } else {
            None
        }
    }

    /// A batch at the log's end; `None` when its offsets would overflow.
    pub(crate) fn arrival(&self, arriving: &Arriving, moment: Moment) -> Option<Arrival> {
        let last_offset = self.end.checked_add(i64::from(arriving.last_offset_delta))?;
        last_offset.checked_next()?;
        let Moment { now, to_date } = moment;
        Some(Arrival {
            bytes: arriving.bytes,
            last_offset,
            max_timestamp: arriving.max_timestamp,
            now,
            to_date,
            may_age: arriving.may_age,
        })
    }

    /// Counts a batch at the end of the active segment.
    pub(crate) fn apply(&mut self, arriving: &Arriving, arrival: Arrival) -> Slot {
        let base_offset = self.end;
        assert!(
            self.cutting.is_none()
                && base_offset == self.active().next_offset
                && base_offset <= arrival.last_offset
        );
        let next_offset = Offset(arrival.last_offset.0 + 1);
        let slot = Slot { at: self.end_at(), base_offset, next_offset };
        let (interval, index_memory) = (self.config.index_interval_bytes, Rc::clone(&self.index_memory));
        self.active_mut().append(&arrival, interval, &index_memory);
        self.bytes.add(arrival.bytes);
        if arriving.epoch > LeaderEpoch::NONE
            && self.epochs.latest().is_none_or(|latest| latest.epoch < arriving.epoch)
        {
            self.epochs.assign(arriving.epoch, base_offset);
        }
        if let (Some(role), Some(producer)) = (arriving.transactional, &arriving.producer) {
            self.note_transactional(producer, role);
        }
        let is_of_coordinator =
            |batch: &ProducerBatch| arriving.transactional.is_some() && !batch.has_sequence();
        match (&arriving.producer, self.high_watermark) {
            (None, _) => {}
            // No client would be charged for it.
            (Some(producer), _) if is_of_coordinator(producer) && !self.producers.knows(producer.id) => {}
            (Some(producer), None) => self.producers.record(producer, base_offset, arrival.now),
            (Some(producer), Some(_)) => self.producers.record_above(producer, base_offset, arrival.now),
        }
        self.end = next_offset;
        self.changed = true;
        self.carried = false;
        assert!(self.start <= self.flushed && self.flushed <= self.end);
        slot
    }

    /// Begins another segment at the log's end.
    pub(crate) fn roll(&mut self) {
        let next = SegmentId { base: self.end.into(), ..self.active().id };
        assert!(self.cutting.is_none());
        let active = self.active_mut();
        assert!(active.bytes > 0 && active.id < next);
        if let Some(indexes) = &mut active.indexes {
            indexes.end();
        }
        self.segments.push_back(Segment::new(next));
        if self.flushed == self.end {
            self.flushed_at = Place { segment: next, position: 0 };
        }
        self.changed = true;
    }

    /// Gives up entries of indexes that are closer than the shard has memory for.
    pub(crate) fn thin_indexes(&mut self) {
        let (first, interval) = (self.first_unfinished(), self.config.index_interval_bytes);
        for indexes in self.segments.range_mut(first..).filter_map(|segment| segment.indexes.as_mut()) {
            indexes.thin(interval);
        }
    }

    /// The segment that holds `offset`, or the active one.
    pub(crate) fn segment_index(&self, offset: Offset) -> usize {
        self.segments.partition_point(|segment| segment.id.offset() <= offset).saturating_sub(1)
    }

    /// The segment with this name.
    pub(crate) fn segment(&self, id: SegmentId) -> Option<&Segment> {
        let index = self.segments.binary_search_by_key(&id, |segment| segment.id).ok()?;
        self.segments.get(index)
    }

    pub(crate) fn segment_mut(&mut self, id: SegmentId) -> Option<&mut Segment> {
        let index = self.segments.binary_search_by_key(&id, |segment| segment.id).ok()?;
        self.segments.get_mut(index)
    }

    /// Whether a segment is in the log, and reaches so far.
    pub(crate) fn has_bytes(&self, end: Place) -> bool {
        self.health != Health::Gone
            && self.segment(end.segment).is_some_and(|segment| segment.bytes >= end.position)
    }

    /// How far of a segment is durable, in the ring or in the file.
    pub(crate) fn flushed_bytes(&self, segment: &Segment) -> u64 {
        match segment.id.cmp(&self.flushed_at.segment) {
            // A compacted one may have taken the place of that, under a later name.
            _ if segment.is_finished() && !planted(Planted::FlushedByName) => segment.bytes,
            std::cmp::Ordering::Less => segment.bytes,
            std::cmp::Ordering::Equal => self.flushed_at.position,
            std::cmp::Ordering::Greater => 0,
        }
    }

    /// Moves the log start to `to`, which is not above the end; whole segments below it are doomed. Answers how many of their
    /// bytes writeback need not go through any more.
    pub(crate) fn advance_start(&mut self, to: Offset) -> u64 {
        if to <= self.start {
            return 0;
        }
        assert!(to <= self.end);
        self.start = to;
        self.start_staged = self.start_staged.max(to);
        self.epochs.truncate_start(to);
        self.advance_high_watermark(to);
        self.changed = true;
        self.doom_dead()
    }

    /// Begins another segment when the active one has records and none of them is live, so that its file can go too. Answers as
    /// [`Self::advance_start`].
    pub(crate) fn leave_dead(&mut self) -> u64 {
        if self.start < self.end || self.active().bytes == 0 || self.cutting.is_some() {
            return 0;
        }
        self.roll();
        self.doom_dead()
    }

    /// Segments below the log start go, but for the active one. Answers as [`Self::advance_start`].
    pub(crate) fn doom_dead(&mut self) -> u64 {
        let mut unwritten = 0;
        while self.segments.len() > 1 && self.segments[0].next_offset <= self.start {
            if let Some(gone) = self.segments.pop_front() {
                self.bytes.remove(gone.bytes);
                unwritten += gone.unwritten();
                self.doomed.push(gone.id);
            }
        }
        let first = self.segments[0].id;
        self.tail.forget_below(first);
        let handled = unwritten.min(self.unhandled);
        self.unhandled -= handled;
        handled
    }

    /// Ends the log at `to`, which begins a batch at `at` or is the end. That closes the segment there, and the log goes on in one of the
    /// next generation. `from_files` are the indexes of that segment if it is finished; without them it is walked through until it is finished again.
    /// Answers as [`Self::advance_start`].
    pub(crate) fn truncate(
        &mut self,
        to: Offset,
        at: Place,
        from_files: Option<(OffsetIndex, TimeIndex)>,
    ) -> u64 {
        assert!(self.start_staged <= to && to <= self.end && self.flushed == self.end);
        self.epochs.truncate_end(to);
        self.changed = true;
        if to == self.end {
            return 0;
        }
        let next = self.next_generation(to);
        self.doom_from(
            self.segments.partition_point(|segment| Place { segment: segment.id, position: 0 } < at),
        );
        if at.position > 0 {
            let memory = Rc::clone(&self.index_memory);
            let segment = self.active_mut();
            assert!(segment.id == at.segment);
            let cut_bytes = segment.bytes - at.position;
            segment
                .shorten(to, at.position, || OpenIndexes::of_files(from_files.unwrap_or_default(), memory));
            self.bytes.remove(cut_bytes);
        }
        self.tail.truncate(at);
        self.producers.truncate(to);
        self.transactions.iter_mut().for_each(|all| all.truncate(to));
        self.forget_cleaned(to);
        self.high_watermark = self.high_watermark.map(|before| before.min(to));
        self.go_on_in(next, at.segment.base);
        self.doom_dead()
    }

    /// Empties the log, which starts at `start` from now on, be that above or below its records. The newest mark stays.
    pub(crate) fn begin_at(&mut self, start: Offset) {
        assert!(start >= Offset::ZERO && self.flushed == self.end);
        let next = self.next_generation(start);
        self.doom_from(0);
        self.tail.clear();
        self.epochs = LeaderEpochs::new();
        self.producers.clear();
        self.transactions.iter_mut().for_each(|all| all.truncate(Offset::ZERO));
        self.forget_cleaned(Offset::ZERO);
        (self.start, self.start_staged) = (start, start);
        self.high_watermark = self.high_watermark.map(|_| start);
        self.go_on_in(next, next.base);
        assert!(self.bytes.get() == 0);
    }

    /// An epoch begins at the log's end.
    pub(crate) fn mark(&mut self, epoch: LeaderEpoch) {
        assert!(self.takes_epoch(epoch));
        self.epochs.assign(epoch, self.end);
        self.newest_mark = self.newest_mark.max(epoch);
        self.changed = true;
    }

    /// Whether what is of this epoch can follow what the log has.
    pub(crate) fn takes_epoch(&self, epoch: LeaderEpoch) -> bool {
        self.epochs.latest().is_none_or(|latest| latest.epoch <= epoch)
    }

    /// The active segment is always of the newest cut: compaction makes none.
    fn next_generation(&self, base: Offset) -> SegmentId {
        let step = u32::from(!planted(Planted::GenerationStays));
        SegmentId::new(base.0, self.active().id.generation.0 + step)
    }

    /// The segments from an index on go.
    fn doom_from(&mut self, index: usize) {
        for gone in self.segments.drain(index..) {
            self.bytes.remove(gone.bytes);
            self.doomed.push(gone.id);
        }
    }

    /// After a cut: the log ends where this new segment begins. Those from `changed` on are not as they were known.
    fn go_on_in(&mut self, next: SegmentId, changed: SegmentBase) {
        assert!(self.segments.back().is_none_or(|last| last.id < next && last.next_offset == next.offset()));
        self.segments.push_back(Segment::new(next));
        for below in [&self.safe_below, &self.finished_below] {
            below.set(below.get().min(changed));
        }
        self.recorded_below = self.recorded_below.min(changed);
        (self.end, self.flushed, self.flushed_at) = (next.offset(), next.offset(), self.end_at());
        self.changed = true;
        self.carried = false;
    }

    /// Bytes of one segment from `from` to `to`, as far as memory has them from `from` on without a gap.
    pub(crate) fn memory(&self, segment: SegmentId, from: u64, to: u64) -> Vec<Bytes> {
        self.memory_until(segment, from..to, to)
    }

    /// As [`memory`](Self::memory); it may end at `enough` when it has very many pieces.
    pub(crate) fn memory_until(&self, segment: SegmentId, range: Range<u64>, enough: u64) -> Vec<Bytes> {
        let Range { start: from, end: to } = range;
        let mut at = from;
        let mut parts = Vec::new();
        for chunk in self.tail.from(self.tail.index_of(Place { segment, position: from })) {
            let is_enough = at >= enough && parts.len() >= READ_PARTS_MAX.count();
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
mod tests {
    use super::*;

    #[test]
    fn an_idle_log_costs_less_than_a_kibibyte() {
        let heap = size_of::<Segment>() + "topic-of-usual-length-17".len() + size_of::<LogConfig>();
        let total = size_of::<LogCell>() + 16 + heap;
        assert!(total < 1024, "{total} bytes");
    }
}
