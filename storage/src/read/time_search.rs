//! Offsets by time (`ListOffsets`): segment by its largest timestamp, batch by the time index, record by a walk.
//!
//! **Contract.** Only records count that are kept and visible: from the log start, also where that lies inside a batch, up to a
//! bound of the caller's, which is not above the flushed offset. The first that fits is answered, whatever order the timestamps
//! have. What a segment's figures say of time is of all that was *staged*, deleted records included: an upper bound, which is
//! tried against the batches.
//!
//! A search may have to go through a batch that is much larger than it was on its way, or through a whole segment. Others have
//! their turn in between, and beyond some bytes a shard goes on with one search at a time. Clients take turns, and of one client's
//! searches those go first that had little so far ([`fair_turns`](crate::fair_turns)): nobody can say how much he will have to go
//! through, but whoever wants little has done little when he is through. Who drops the future ends the search.
//!
//! A topic may take records without a look at them (`record.validation=header`). What cannot be read behind a right checksum is as it was
//! sent, and no damage: then the header's word holds, a record of its largest timestamp.
//!
//! What a search has read and unpacked is in nobody's memory, and one request makes a hundred of them. So who waits for the turn has
//! nothing: a batch that is given up is begun anew. Few searches begin at a time, and for a batch of megabytes one waits for the turn
//! that checks of such batches have too: a shard unpacks one of them at a time, and searches in ordinary batches do not wait for it.

use std::rc::Rc;
use std::time::Duration;

use reactor::planted::{Planted, planted};
use wire::kafka::record_batch::{BatchError, BatchHeader};
use wire::kafka::record_walk::{Search, TimestampedOffset};

use crate::error::{ReadError, StorageError};
use crate::fair_turns::{FairTurn, FairTurns};
use crate::limits::{
    TIME_SEARCH_ALONE_FROM_BYTES, TIME_SEARCH_BYTES_MAX, TIME_SEARCH_STEP_BYTES, TIME_SEARCH_TURN,
    TIME_SEARCH_UNDISTURBED_BYTES, TIME_SEARCH_WIDE_FROM_BYTES,
};
use crate::log_state::segment::Segment;
use crate::log_state::tail::Place;
use crate::log_state::{Health, LogCore};
use crate::segments::cold_indexes;
use crate::segments::segment_reader::SegmentReader;
use crate::shard_state::handle::Log;
use crate::types::{LeaderEpoch, Offset, SegmentId, Timestamp};

/// A record found by time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimestampedRecord {
    /// Its timestamp.
    pub timestamp: Timestamp,
    /// Its offset.
    pub offset: Offset,
    /// Leader epoch of its batch.
    pub epoch: LeaderEpoch,
}

/// See [`Log::offset_for_timestamp`].
pub(crate) async fn first_at_or_after(
    log: &Log,
    timestamp: Timestamp,
    up_to: Offset,
) -> Result<Option<TimestampedRecord>, ReadError> {
    let mut turn = Turn::begin(log).await;
    let mut behind = Offset::ZERO;
    while let Some(part) = next_candidate(log, behind, timestamp, up_to)? {
        match first_in(log, &part, timestamp, &mut turn).await {
            Ok(None) => behind = part.next_offset,
            Ok(found) => return Ok(found),
            // Retention took it meanwhile, or a cut; or compaction, and another has its place.
            Err(_) if is_gone(log, &part) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(None)
}

/// See [`Log::max_timestamp`].
pub(crate) async fn newest(log: &Log, up_to: Offset) -> Result<Option<TimestampedRecord>, ReadError> {
    let mut turn = Turn::begin(log).await;
    let mut newest: Option<TimestampedRecord> = None;
    let mut tried = Vec::new();
    // Mostly one: the others' bounds are not above what it has.
    while let Some(part) = most_promising(log, up_to, newest, &tried)? {
        tried.push(part.segment_id);
        match newest_in(log, &part, &mut turn).await {
            Ok(found) => {
                let better = found.filter(|found| is_better(newest, found.timestamp, found.offset));
                newest = better.or(newest);
            }
            Err(_) if is_gone(log, &part) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(newest.or_else(|| first_without_timestamp(log, up_to)))
}

/// Where no record has a timestamp they all have the largest, as in Kafka.
fn first_without_timestamp(log: &Log, up_to: Offset) -> Option<TimestampedRecord> {
    let core = log.cell.core.borrow();
    let any = core.start < up_to.min(core.flushed);
    any.then(|| TimestampedRecord {
        timestamp: Timestamp::NONE,
        offset: core.start,
        epoch: core.epochs.epoch_at(core.start).unwrap_or(LeaderEpoch::NONE),
    })
}

/// Whether a record is newer than the newest so far, or as new and before it.
fn is_better(newest: Option<TimestampedRecord>, timestamp: Timestamp, offset: Offset) -> bool {
    newest.is_none_or(|newest| {
        newest.timestamp < timestamp || (newest.timestamp == timestamp && offset < newest.offset)
    })
}

fn is_gone(log: &Log, part: &Part) -> bool {
    !log.cell.core.borrow().has_bytes(Place { segment: part.segment_id, position: part.end })
}

/// What counts of one segment.
struct Part {
    segment_id: SegmentId,
    /// The offset behind it.
    next_offset: Offset,
    /// Where its visible bytes end.
    end: u64,
    /// Records from here on,
    start: Offset,
    /// and below.
    up_to: Offset,
}

impl Part {
    /// `None` when nothing of the segment counts.
    fn of(core: &LogCore, segment: &Segment, up_to: Offset) -> Option<Part> {
        let up_to = up_to.min(core.flushed);
        let counts = segment.bytes > 0 && segment.id.offset() < up_to && core.start < segment.next_offset;
        let (segment_id, end) = (segment.id, core.flushed_bytes(segment));
        counts.then_some(Part { segment_id, next_offset: segment.next_offset, end, start: core.start, up_to })
    }

    fn start_in_segment(&self) -> u32 {
        self.start.relative_to(self.segment_id.base).unwrap_or(0)
    }
}

/// The first segment with offsets from `behind` on that may have a record at or after a time.
fn next_candidate(
    log: &Log,
    behind: Offset,
    timestamp: Timestamp,
    up_to: Offset,
) -> Result<Option<Part>, ReadError> {
    let core = log.cell.core.borrow();
    if core.health == Health::Gone {
        return Err(ReadError::Gone);
    }
    let from = core.segments.partition_point(|segment| segment.next_offset <= behind);
    let young = |segment: &&Segment| segment.largest.is_some_and(|(largest, _)| largest >= timestamp);
    Ok(core.segments.range(from..).filter(young).find_map(|segment| Part::of(&core, segment, up_to)))
}

/// The segment whose figures promise the newest record, if that is better than what was found; none that was tried.
fn most_promising(
    log: &Log,
    up_to: Offset,
    newest: Option<TimestampedRecord>,
    tried: &[SegmentId],
) -> Result<Option<Part>, ReadError> {
    let core = log.cell.core.borrow();
    if core.health == Health::Gone {
        return Err(ReadError::Gone);
    }
    let mut best: Option<(Timestamp, Part)> = None;
    for segment in &core.segments {
        let Some((largest, _)) = segment.largest else { continue };
        let promises = is_better(newest, largest, segment.id.offset().max(core.start))
            && best.as_ref().is_none_or(|(best, _)| *best < largest)
            && !tried.contains(&segment.id);
        if promises && let Some(part) = Part::of(&core, segment, up_to) {
            best = Some((largest, part));
        }
    }
    Ok(best.map(|(_, part)| part))
}

/// Positions to begin at.
struct Floors {
    /// Everything before is earlier than the time, or deleted.
    by_time: u64,
    by_start: u64,
    /// The batches from here on are not in the index yet, as far as they count.
    unindexed: u64,
    /// The largest timestamp below the end, as the index has it: in the batch that ends at this offset.
    largest: Option<(Timestamp, Offset)>,
}

/// Looks into the indexes of a segment, which are in memory until it is finished.
async fn floors(log: &Log, part: &Part, timestamp: Timestamp) -> Result<Floors, StorageError> {
    let before = Timestamp(timestamp.0.saturating_sub(1));
    let start = part.start_in_segment();
    let end = part.up_to.relative_to(part.segment_id.base).unwrap_or(u32::MAX);
    let look = |offsets: &crate::log_state::offset_index::OffsetIndex,
                times: &crate::log_state::time_index::TimeIndex| {
        let by_start = offsets.floor(start).0;
        let by_time = times.floor(before).map_or(0, |entry| offsets.floor(entry.relative_offset).0);
        let largest = times.largest_below(end);
        let largest =
            largest.and_then(|at| Some((at.timestamp, part.segment_id.base.absolute(at.relative_offset)?)));
        let unindexed = offsets.floor(end.saturating_sub(1)).0;
        Floors { by_time: by_time.max(by_start), by_start, unindexed, largest }
    };
    {
        let core = log.cell.core.borrow();
        let segment = core.segment(part.segment_id).ok_or(StorageError::Gone)?;
        if let Some(indexes) = &segment.indexes {
            return Ok(look(&indexes.offsets, &indexes.times));
        }
    }
    let indexes = cold_indexes::indexes(log, part.segment_id).await?;
    Ok(look(&indexes.offsets, &indexes.times))
}

async fn first_in(
    log: &Log,
    part: &Part,
    timestamp: Timestamp,
    turn: &mut Turn<'_>,
) -> Result<Option<TimestampedRecord>, StorageError> {
    let mut walk = Batches::new(log, part, floors(log, part, timestamp).await?.by_time);
    while let Some((position, header)) = walk.next(turn).await? {
        if header.max_timestamp < timestamp.0 || header.last_offset() < part.start.0 {
            continue;
        }
        let from = if planted(Planted::TimeSearchSkipsBatch) { Offset::ZERO } else { part.start };
        let wanted = Wanted { at_or_after: Some(timestamp), from };
        let found = turn.search(&mut walk.reader, (position, &header), wanted).await?;
        if let Some(found) = found.filter(|found| found.offset >= part.start.0) {
            return Ok((found.offset < part.up_to.0).then(|| record(&header, found)));
        }
    }
    Ok(None)
}

/// The first record with the largest timestamp of what counts of a segment.
async fn newest_in(
    log: &Log,
    part: &Part,
    turn: &mut Turn<'_>,
) -> Result<Option<TimestampedRecord>, StorageError> {
    let floors = floors(log, part, Timestamp::NONE).await?;
    let (mut newest, mut from) = (None, floors.by_start);
    if let Some((timestamp, offset)) = floors.largest.filter(|(_, offset)| *offset >= part.start) {
        let known = batch_with(log, part, offset, turn).await?;
        let is_kept = |(_, header): &(u64, BatchHeader)| {
            header.max_timestamp == timestamp.0 && header.base_offset >= part.start.0
        };
        if let Some(known) = known.filter(is_kept) {
            (newest, from) = (Some(known), floors.unindexed);
        }
    }
    if planted(Planted::NewestIsStaged) && is_newest_staged(log, part) {
        return Ok(None);
    }
    // Of the batch that holds the log start, what is kept; of the others the headers say enough.
    let mut at_start = None;
    let mut walk = Batches::new(log, part, from);
    while let Some((position, header)) = walk.next(turn).await? {
        let so_far = newest.as_ref().map(|(_, newest): &(u64, BatchHeader)| newest.max_timestamp);
        let so_far = so_far.max(at_start.map(|found: TimestampedRecord| found.timestamp.0));
        if header.last_offset() < part.start.0 || so_far.is_some_and(|so_far| header.max_timestamp <= so_far)
        {
            continue;
        }
        if header.base_offset >= part.start.0 {
            newest = Some((position, header));
        } else {
            at_start = newest_of_batch(&mut walk.reader, part, position, &header, turn).await?;
        }
    }
    match newest {
        Some((position, header)) => newest_of_batch(&mut walk.reader, part, position, &header, turn).await,
        None => Ok(at_start),
    }
}

/// Whether the newest batch of a segment is not visible yet. For a planted bug.
fn is_newest_staged(log: &Log, part: &Part) -> bool {
    let core = log.cell.core.borrow();
    let largest = core.segment(part.segment_id).and_then(|segment| segment.largest);
    largest.is_some_and(|(_, offset)| offset >= part.up_to)
}

async fn newest_of_batch(
    reader: &mut SegmentReader<'_>,
    part: &Part,
    position: u64,
    header: &BatchHeader,
    turn: &mut Turn<'_>,
) -> Result<Option<TimestampedRecord>, StorageError> {
    let wanted = Wanted { at_or_after: None, from: part.start };
    let found = turn.search(reader, (position, header), wanted).await?;
    Ok(found.map(|found| record(header, found)))
}

/// The batch that holds an offset.
async fn batch_with(
    log: &Log,
    part: &Part,
    offset: Offset,
    turn: &mut Turn<'_>,
) -> Result<Option<(u64, BatchHeader)>, StorageError> {
    let at = Part { start: offset, ..*part };
    let mut walk = Batches::new(log, part, floors(log, &at, Timestamp::NONE).await?.by_start);
    while let Some((position, header)) = walk.next(turn).await? {
        if header.last_offset() >= offset.0 {
            return Ok(Some((position, header)));
        }
    }
    Ok(None)
}

/// The batches of a segment that count, one after another.
struct Batches<'a> {
    reader: SegmentReader<'a>,
    position: u64,
    end: u64,
    up_to: Offset,
    expected: Option<i64>,
}

impl<'a> Batches<'a> {
    fn new(log: &'a Log, part: &Part, position: u64) -> Self {
        let reader = SegmentReader::new(log, part.segment_id, part.end);
        Self { reader, position, end: part.end, up_to: part.up_to, expected: None }
    }

    /// The next one and where it lies. What it says of itself was checked in this life, which may take reading all of it.
    async fn next(&mut self, turn: &mut Turn<'_>) -> Result<Option<(u64, BatchHeader)>, StorageError> {
        let position = self.position;
        if position >= self.end {
            return Ok(None);
        }
        let size = self.reader.following(position, self.expected).await?.size;
        turn.work(&mut self.reader, size).await;
        let header = self.reader.checked(position, self.expected).await?;
        self.expected = Some(header.next_offset());
        self.position += header.size as u64;
        Ok((header.base_offset < self.up_to.0).then_some((position, header)))
    }
}

/// What is looked for in a batch.
#[derive(Clone, Copy)]
struct Wanted {
    /// The first record of this time or a later one; none wants the first with the largest time.
    at_or_after: Option<Timestamp>,
    /// Records below do not count.
    from: Offset,
}

impl Wanted {
    fn search<'b>(self, batch: &'b [u8], header: &BatchHeader) -> Result<Search<'b>, BatchError> {
        let search = match self.at_or_after {
            Some(timestamp) => Search::at_or_after(batch, header, timestamp.0, TIME_SEARCH_BYTES_MAX),
            None => Search::largest(batch, header, TIME_SEARCH_BYTES_MAX),
        };
        Ok(search?.from_offset(self.from.0))
    }

    /// What the header says, of records that nobody can read.
    fn unread(self, header: &BatchHeader) -> Option<TimestampedOffset> {
        let offset = header.base_offset.max(self.from.0);
        let counts = offset <= header.last_offset();
        counts.then_some(TimestampedOffset { offset, timestamp: header.max_timestamp })
    }
}

/// Which turn a search needs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// One of a few: it has done little.
    Short,
    /// That of long searches.
    Long,
    /// That for batches of megabytes, as long as it is at one.
    Wide,
}

/// The work of one search, in steps.
struct Turn<'a> {
    log: &'a Log,
    stage: Stage,
    /// Of that stage.
    taken: Option<FairTurn>,
    /// For how long it had turns before this one.
    had: Duration,
    done_bytes: usize,
}

impl<'a> Turn<'a> {
    async fn begin(log: &'a Log) -> Self {
        let taken = Some(log.store.short_searches.take(log.reader).await);
        Self { log, stage: Stage::Short, taken, had: Duration::ZERO, done_bytes: 0 }
    }

    /// A batch of so many bytes is about to be gone through.
    async fn work(&mut self, reader: &mut SegmentReader<'_>, bytes: usize) {
        self.done_bytes = self.done_bytes.saturating_add(bytes);
        self.enter(self.stage_at(bytes));
        if self.is_over() {
            self.give_back();
        }
        if !self.has_turn_now() {
            self.wait(reader).await;
        }
        reactor::give_way().await;
    }

    fn stage_at(&self, batch_bytes: usize) -> Stage {
        if batch_bytes >= TIME_SEARCH_WIDE_FROM_BYTES {
            Stage::Wide
        } else if self.done_bytes > TIME_SEARCH_ALONE_FROM_BYTES {
            Stage::Long
        } else {
            Stage::Short
        }
    }

    fn enter(&mut self, stage: Stage) {
        if std::mem::replace(&mut self.stage, stage) != stage {
            self.give_back();
        }
    }

    /// Looks through a batch.
    async fn search(
        &mut self,
        reader: &mut SegmentReader<'_>,
        (position, header): (u64, &BatchHeader),
        wanted: Wanted,
    ) -> Result<Option<TimestampedOffset>, StorageError> {
        let mut undisturbed_bytes = TIME_SEARCH_UNDISTURBED_BYTES;
        self.enter(self.stage_at(header.size));
        if !self.has_turn_now() {
            self.wait(reader).await;
        }
        loop {
            let batch = reader.batch(position, header).await?;
            let Ok(mut search) = wanted.search(&batch, header) else { return Ok(wanted.unread(header)) };
            let mut done_bytes = 0;
            loop {
                match search.go_on(TIME_SEARCH_STEP_BYTES) {
                    Ok(Some(found)) => return Ok(found),
                    Ok(None) => {}
                    Err(_) => return Ok(wanted.unread(header)),
                }
                done_bytes += TIME_SEARCH_STEP_BYTES;
                self.done_bytes = self.done_bytes.saturating_add(TIME_SEARCH_STEP_BYTES);
                self.enter(self.stage.max(self.stage_at(done_bytes)));
                let gives_up = done_bytes >= undisturbed_bytes && self.is_over();
                if gives_up || !self.has_turn_now() {
                    break;
                }
                reactor::give_way().await;
            }
            drop(search);
            drop(batch);
            // Who is disturbed again and again still comes to the end of a batch.
            undisturbed_bytes = undisturbed_bytes.max(2 * done_bytes);
            self.wait(reader).await;
        }
    }

    /// Whether it has had its turn, and others wait for theirs.
    fn is_over(&self) -> bool {
        self.taken.as_ref().is_some_and(|turn| turn.is_over(TIME_SEARCH_TURN))
    }

    fn give_back(&mut self) {
        self.had += self.taken.take().map_or(Duration::ZERO, |turn| turn.lasts());
    }

    fn turns(&self) -> &'a Rc<FairTurns> {
        let store = &self.log.store;
        match self.stage {
            Stage::Short => &store.short_searches,
            Stage::Long => &store.long_searches,
            Stage::Wide => &store.long_unpacking,
        }
    }

    fn has_turn_now(&mut self) -> bool {
        if self.taken.is_none() {
            self.taken = self.turns().take_now(self.log.reader);
        }
        self.taken.is_some()
    }

    /// Waits for the turn, and holds nothing meanwhile.
    async fn wait(&mut self, reader: &mut SegmentReader<'_>) {
        reader.forget();
        self.give_back();
        self.taken = Some(self.turns().take_again(self.log.reader, self.had).await);
    }
}

fn record(header: &BatchHeader, found: TimestampedOffset) -> TimestampedRecord {
    TimestampedRecord {
        timestamp: Timestamp(found.timestamp),
        offset: Offset(found.offset),
        epoch: LeaderEpoch(header.partition_leader_epoch),
    }
}
