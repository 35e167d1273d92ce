//! What a checkpoint says of one log: everything that its segment files do not say themselves.
//!
//! A record is the log's state at one [`Lsn`]: exactly the entries before it are in. Its byte positions (`safe`) are
//! those of synced data. A record says what came since the record before: segments that had ended and were safe by then stay
//! as that one has them, and so do index entries of unfinished segments. So a checkpoint costs what changed, and a long record
//! can be cut into several that follow one another.

mod rare;

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::ops::Range;
use std::rc::Rc;

use rkyv::{Archive, Deserialize, Serialize};

use crate::corrupt::Corrupt;
use crate::limits::BLOCK;
use crate::log_state::index_budget::IndexBudget;
use crate::log_state::leader_epochs::LeaderEpochs;
use crate::log_state::offset_index::{self, ENTRY_BYTES, IndexBounds, IndexEntry, OffsetIndex};
use crate::log_state::open_indexes::OpenIndexes;
use crate::log_state::segment::Segment;
use crate::log_state::tail::Place;
use crate::log_state::time_index::{self, TimeEntry, TimeIndex};
use crate::log_state::{Health, LogCore};
use crate::options::LogConfig;
use crate::producer_state::{self, ProducerBudget};
use crate::types::{Generation, LogId, Lsn, Offset, SegmentBase, SegmentId, Timestamp};
use rare::Rare;
pub(crate) use rare::SegmentName;

/// What a segment takes in a checkpoint without its indexes, about.
const SEGMENT_BYTES: usize = 88;

/// State of one log.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
pub(crate) struct LogRecord {
    pub(crate) id: u64,
    pub(crate) name: String,
    pub(crate) lsn_sequence: u64,
    pub(crate) lsn_entry: u32,
    pub(crate) start: i64,
    pub(crate) end: i64,
    /// Base of the first segment.
    pub(crate) first: i64,
    /// Segments from there to below this base are as in the record before; `segments` follow.
    pub(crate) kept_below: i64,
    pub(crate) segments: Vec<SegmentRecord>,
    pub(crate) epochs: Vec<u8>,
    /// Parts that go on ([`producer_state::goes_on`]) follow those of the record before.
    pub(crate) producers: Option<Vec<u8>>,
    /// Segments whose files are to be unlinked.
    pub(crate) doomed: Vec<SegmentName>,
    pub(crate) rare: Option<Box<Rare>>,
}

/// State of one segment.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
pub(crate) struct SegmentRecord {
    pub(crate) base: i64,
    pub(crate) generation: u32,
    pub(crate) bytes: u64,
    pub(crate) next_offset: i64,
    pub(crate) first_timestamp: i64,
    pub(crate) largest_timestamp: i64,
    pub(crate) largest_offset: i64,
    pub(crate) safe: u64,
    pub(crate) allocated: u64,
    pub(crate) indexes: Option<IndexRecord>,
}

/// Index entries of an unfinished segment: of those in the record before, so many are kept; these follow.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
pub(crate) struct IndexRecord {
    pub(crate) offsets_kept: u32,
    pub(crate) offsets: Vec<u8>,
    pub(crate) times_kept: u32,
    pub(crate) times: Vec<u8>,
}

/// How much of the indexes a record holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Extent {
    Whole,
    SinceLast,
    /// All of them, as [`TakenIndexes`].
    Taken,
}

impl Extent {
    /// Segments below are as in the record before.
    fn kept_below(self, core: &LogCore) -> SegmentBase {
        let first = core.segments[0].id.base;
        match self {
            Extent::Whole | Extent::Taken => first,
            Extent::SinceLast => core.recorded_below.max(first),
        }
    }

    /// Entries of both indexes that are as in the record before.
    fn kept(self, indexes: &OpenIndexes) -> (usize, usize) {
        match self {
            Extent::Whole | Extent::Taken => (0, 0),
            Extent::SinceLast => indexes.recorded,
        }
    }
}

/// Index entries of unfinished segments as they were when a record was made, by the segment's base. Each piece gets its own encoded
/// when it is asked for: a large segment has hundreds of thousands.
#[derive(Default)]
struct TakenIndexes {
    of: BTreeMap<i64, (Vec<IndexEntry>, Vec<TimeEntry>)>,
    /// Bytes of each index in a piece.
    most: usize,
}

impl TakenIndexes {
    fn of(core: &LogCore, most: usize) -> Self {
        let with_indexes = core.segments.range(core.first_unfinished()..).filter_map(|segment| {
            let indexes = segment.indexes.as_ref()?;
            let entries = (indexes.offsets.entries().to_vec(), indexes.times.entries().to_vec());
            Some((segment.id.base.0, entries))
        });
        Self { of: with_indexes.collect(), most }
    }

    /// Puts the entries into a piece that only says where they begin.
    fn fill(&self, piece: &mut LogRecord) {
        for segment in &mut piece.segments {
            if let Some((offsets, times)) = self.of.get(&segment.base)
                && let Some(record) = &mut segment.indexes
            {
                let some = part(record.offsets_kept as usize, self.most / ENTRY_BYTES, offsets.len());
                offset_index::encode(&offsets[some], &mut record.offsets);
                let some = part(record.times_kept as usize, self.most / time_index::ENTRY_BYTES, times.len());
                time_index::encode(&times[some], &mut record.times);
            }
        }
    }
}

/// So many from a place on, or as many as there are.
fn part(from: usize, most: usize, length: usize) -> Range<usize> {
    from.min(length)..(from + most).min(length)
}

impl LogRecord {
    /// The log's state now, before the entry `lsn`, but for its producers. Notes that the indexes are recorded.
    pub(crate) fn of(id: LogId, core: &mut LogCore, lsn: Lsn, extent: Extent) -> Self {
        assert!(core.health != Health::Gone);
        core.doomed_recorded = core.doomed.len();
        let mut epochs = Vec::new();
        core.epochs.encode(&mut epochs);
        let first = core.segments[0].id.base;
        let kept_below = extent.kept_below(core);
        let since = core.segments.partition_point(|segment| segment.id.base < kept_below);
        core.recorded_below = core.segments[core.first_unfinished()].id.base;
        Self {
            id: id.0,
            name: core.name.to_string(),
            lsn_sequence: lsn.sequence,
            lsn_entry: lsn.entry,
            // The entry that moves the start may lie before `lsn` and not be applied yet. It is durable when the
            // checkpoint counts.
            start: core.start_staged.0,
            end: core.end.0,
            first: first.0,
            kept_below: kept_below.0,
            segments: core
                .segments
                .range_mut(since..)
                .map(|segment| SegmentRecord::of(segment, extent))
                .collect(),
            epochs,
            producers: None,
            doomed: core.doomed.iter().map(SegmentName::from).collect(),
            rare: Rare::of(core),
        }
    }

    /// All of the log's state now, in pieces of about `most` bytes that go on from one another. Those of its producers are made when
    /// they are asked for, and say what was so now.
    pub(crate) fn pieces(
        id: LogId,
        core: &mut LogCore,
        lsn: Lsn,
        extent: Extent,
        most: usize,
    ) -> Pieces<producer_state::Parts> {
        let kept_below = extent.kept_below(core);
        let since = core.segments.partition_point(|segment| segment.id.base < kept_below);
        let bytes = core.segments.range(since..).map(|segment| {
            let indexes = segment.indexes.as_ref();
            SEGMENT_BYTES + indexes.map_or(0, |indexes| IndexRecord::bytes(indexes, extent))
        });
        let (records, taken) = if bytes.sum::<usize>() <= 2 * most {
            (vec![Self::of(id, core, lsn, extent)], TakenIndexes::default())
        } else {
            // Several pieces of segments hold everything, and need no record before them.
            let taken = TakenIndexes::of(core, most);
            (Self::of(id, core, lsn, Extent::Taken).split_segments(most, &taken), taken)
        };
        Pieces { taken, ..Pieces::new(records, core.producers.parts(core.end, most)) }
    }

    /// Whether it need not be cut by its segments and their indexes.
    fn fits(&self, most: usize) -> bool {
        self.segments.iter().map(SegmentRecord::size_hint).sum::<usize>() <= 2 * most
    }

    /// Bytes in a checkpoint, about.
    pub(crate) fn size_hint(&self) -> usize {
        let segments: usize = self.segments.iter().map(SegmentRecord::size_hint).sum();
        let others =
            self.epochs.len() + self.producers.as_ref().map_or(0, Vec::len) + size_of_val(&self.doomed[..]);
        256 + segments + others + self.rare.as_ref().map_or(0, |rare| rare.size_hint())
    }

    /// A record of everything, as it was read, as several of about `most` bytes, each of which goes on where the one before ends.
    pub(crate) fn split(mut self, most: usize) -> Pieces<std::vec::IntoIter<Vec<u8>>> {
        let producers: Vec<Vec<u8>> = self.producer_parts().map(<[u8]>::to_vec).collect();
        self.producers = None;
        let records =
            if self.fits(most) { vec![self] } else { self.split_segments(most, &TakenIndexes::default()) };
        Pieces::new(records, producers.into_iter())
    }

    /// What it says of producers, in the parts in which it was written.
    pub(crate) fn producer_parts(&self) -> impl Iterator<Item = &[u8]> {
        self.producers.iter().flat_map(|producers| producer_state::parts(producers))
    }

    fn split_segments(mut self, most: usize, taken: &TakenIndexes) -> Vec<LogRecord> {
        assert!(self.kept_below <= self.first);
        let segments = std::mem::take(&mut self.segments);
        let begin = |kept_below| LogRecord {
            name: self.name.clone(),
            epochs: Vec::new(),
            producers: None,
            doomed: Vec::new(),
            rare: None,
            segments: Vec::new(),
            kept_below,
            ..self
        };
        let mut pieces = vec![begin(self.kept_below)];
        let mut bytes = 0;
        for (part, part_bytes) in segments.into_iter().flat_map(|s| s.split(most, taken)) {
            // A piece has a segment once.
            let again =
                pieces.last().and_then(|piece| piece.segments.last()).is_some_and(|s| s.base == part.base);
            if bytes >= most || again {
                pieces.push(begin(part.base));
                bytes = 0;
            }
            bytes += part_bytes;
            if let Some(piece) = pieces.last_mut() {
                piece.segments.push(part);
            }
        }
        if let Some(last) = pieces.last_mut() {
            (last.epochs, last.doomed, last.rare) = (self.epochs, self.doomed, self.rare);
        }
        pieces
    }

    /// Whether the segment files have all bytes of the log, synced.
    pub(crate) fn is_in_segments(&self) -> bool {
        self.segments.iter().all(|segment| segment.safe == segment.bytes)
    }

    pub(crate) fn lsn(&self) -> Lsn {
        Lsn { sequence: self.lsn_sequence, entry: self.lsn_entry }
    }

    /// Completes the record from the one that it replaces; false when they do not fit together. Costs what this one says, not
    /// what that one did: segments that are gone may stay in front of the first one.
    #[must_use]
    pub(crate) fn complete_from(&mut self, before: Option<LogRecord>) -> bool {
        let (mut old, producers) = before.map_or_else(Default::default, |old| (old.segments, old.producers));
        if let Some(part) = self.producers.as_mut().filter(|part| producer_state::goes_on(part)) {
            let Some(mut all) = producers else { return false };
            all.append(part);
            *part = all;
        }
        for segment in &mut self.segments {
            let Some(indexes) = &mut segment.indexes else { continue };
            if indexes.offsets_kept == 0 && indexes.times_kept == 0 {
                continue;
            }
            let place = old.binary_search_by_key(&segment.base, |old| old.base);
            let before = place.ok().and_then(|place| old[place].indexes.take());
            if !before.is_some_and(|before| indexes.complete_from(before)) {
                return false;
            }
        }
        if self.kept_below > self.first {
            if old.binary_search_by_key(&self.first, |old| old.base).is_err() {
                return false;
            }
            old.truncate(old.partition_point(|segment| segment.base < self.kept_below));
            old.append(&mut self.segments);
            self.segments = old;
            self.kept_below = self.first;
        }
        if self.gone() > self.segments.len() / 2 {
            self.forget_gone();
        }
        true
    }

    fn gone(&self) -> usize {
        self.segments.partition_point(|segment| segment.base < self.first)
    }

    /// Forgets the segments that are gone: the record is complete and nothing follows it.
    pub(crate) fn forget_gone(&mut self) {
        self.segments.drain(..self.gone());
    }

    /// The log that this record describes, without its producers; flushed up to its end, which the caller makes true.
    pub(crate) fn restore(
        &self,
        config: LogConfig,
        budget: &Rc<ProducerBudget>,
        index_memory: &Rc<IndexBudget>,
    ) -> Result<LogCore, Corrupt> {
        let corrupt = |entry, why| Corrupt { what: "log record", entry, why };
        let mut core = LogCore::new(&self.name, Rc::new(config), Rc::clone(budget), Rc::clone(index_memory));
        core.segments.clear();
        for (entry, record) in self.segments.iter().enumerate() {
            let segment = record.restore(index_memory)?;
            let ascends = core.segments.back().is_none_or(|before: &Segment| {
                before.id.base < segment.id.base && before.next_offset <= segment.id.offset()
            });
            if !ascends {
                return Err(corrupt(entry, "segments do not ascend"));
            }
            core.bytes.add(segment.bytes);
            core.segments.push_back(segment);
        }
        let Some(active) = core.segments.back() else { return Err(corrupt(0, "no segment")) };
        if active.next_offset.0 != self.end || self.start < 0 || self.start > self.end {
            return Err(corrupt(self.segments.len(), "start and end do not fit the segments"));
        }
        core.end = Offset(self.end);
        core.flushed = core.end;
        core.flushed_at = Place { segment: active.id, position: active.bytes };
        core.epochs = LeaderEpochs::decode(&self.epochs)?;
        core.doomed = self.doomed.iter().map(SegmentId::from).collect();
        core.high_watermark = core.high_watermark.map(|_| core.end);
        self.rare.iter().try_for_each(|rare| rare.restore(&mut core))?;
        if let Some(entry) = core.doomed.iter().position(|doomed| core.segment(*doomed).is_some()) {
            return Err(corrupt(entry, "a segment of the log is to be removed"));
        }
        core.advance_start(Offset(self.start));
        Ok(core)
    }
}

/// Records of one log that go on from one another, and hold all that is to be said of it.
pub(crate) struct Pieces<P: Iterator<Item = Vec<u8>>> {
    records: std::vec::IntoIter<LogRecord>,
    taken: TakenIndexes,
    producers: Peekable<P>,
}

impl<P: Iterator<Item = Vec<u8>>> Pieces<P> {
    fn new(records: Vec<LogRecord>, producers: P) -> Self {
        Self { records: records.into_iter(), taken: TakenIndexes::default(), producers: producers.peekable() }
    }
}

impl<P: Iterator<Item = Vec<u8>>> Iterator for Pieces<P> {
    type Item = LogRecord;

    fn next(&mut self) -> Option<LogRecord> {
        let mut piece = self.records.next()?;
        self.taken.fill(&mut piece);
        if !self.records.as_slice().is_empty() {
            return Some(piece);
        }
        piece.producers = self.producers.next();
        if self.producers.peek().is_some() {
            // The last one says what a record says once: whoever knows no parts meets one there, and refuses it.
            let rest = LogRecord {
                name: piece.name.clone(),
                kept_below: piece.end + 1,
                segments: Vec::new(),
                epochs: std::mem::take(&mut piece.epochs),
                producers: None,
                doomed: std::mem::take(&mut piece.doomed),
                rare: piece.rare.take(),
                ..piece
            };
            self.records = vec![rest].into_iter();
        }
        Some(piece)
    }
}

impl SegmentRecord {
    fn size_hint(&self) -> usize {
        SEGMENT_BYTES + self.indexes.as_ref().map_or(0, |indexes| indexes.offsets.len() + indexes.times.len())
    }

    /// The record as several of about `most` bytes, by its index entries, and the bytes of each. Entries that were taken are not yet
    /// in them.
    fn split(mut self, most: usize, taken: &TakenIndexes) -> Vec<(SegmentRecord, usize)> {
        let Some(indexes) = self.indexes.take() else { return vec![(self, SEGMENT_BYTES)] };
        let (offsets, times) = taken.of.get(&self.base).map_or_else(
            || (indexes.offsets.len() / ENTRY_BYTES, indexes.times.len() / time_index::ENTRY_BYTES),
            |(offsets, times)| (offsets.len(), times.len()),
        );
        let (offsets_most, times_most) = (most / ENTRY_BYTES, most / time_index::ENTRY_BYTES);
        let count = offsets.div_ceil(offsets_most).max(times.div_ceil(times_most)).max(1);
        let parts = (0..count).map(|number| {
            let offsets = part(number * offsets_most, offsets_most, offsets);
            let times = part(number * times_most, times_most, times);
            let bytes = offsets.len() * ENTRY_BYTES + times.len() * time_index::ENTRY_BYTES;
            let indexes = Some(indexes.part(offsets, times));
            (SegmentRecord { indexes, ..self }, SEGMENT_BYTES + bytes)
        });
        parts.collect()
    }

    fn of(segment: &mut Segment, extent: Extent) -> Self {
        let (timestamp, offset) = segment.largest.unwrap_or((Timestamp::NONE, Offset::NONE));
        Self {
            base: segment.id.base.0,
            generation: segment.id.generation.0,
            bytes: segment.bytes,
            next_offset: segment.next_offset.0,
            first_timestamp: segment.first_timestamp.0,
            largest_timestamp: timestamp.0,
            largest_offset: offset.0,
            safe: segment.safe,
            allocated: segment.allocated,
            indexes: segment.indexes.as_mut().map(|indexes| IndexRecord::of(indexes, extent)),
        }
    }

    fn restore(&self, index_memory: &Rc<IndexBudget>) -> Result<Segment, Corrupt> {
        let corrupt = |why| Corrupt { what: "segment record", entry: 0, why };
        if self.base < 0
            || self.generation > Generation::MAX.0
            || self.next_offset < self.base
            || self.safe > self.bytes
        {
            return Err(corrupt("numbers do not fit together"));
        }
        let mut segment = Segment::new(SegmentId::new(self.base, self.generation));
        segment.bytes = self.bytes;
        segment.next_offset = Offset(self.next_offset);
        segment.first_timestamp = Timestamp(self.first_timestamp);
        if self.largest_timestamp > Timestamp::NONE.0 {
            segment.largest = Some((Timestamp(self.largest_timestamp), Offset(self.largest_offset)));
        }
        segment.safe = self.safe;
        segment.written = self.safe / BLOCK * BLOCK;
        segment.allocated = self.allocated;
        if let Some(indexes) = &self.indexes {
            let span = (self.next_offset - self.base) as u64;
            let bounds = IndexBounds { segment_bytes: self.bytes, offset_span: span };
            let mut times = TimeIndex::decode(&indexes.times, span)?;
            if let Some((timestamp, offset)) = segment.largest
                && let Some(relative) = offset.relative_to(segment.id.base)
            {
                times.observe(timestamp, relative);
            }
            let offsets = OffsetIndex::decode(&indexes.offsets, bounds)?;
            let indexes = OpenIndexes::recovered(offsets, times, Rc::clone(index_memory));
            segment.indexes = Some(Box::new(indexes));
        }
        Ok(segment)
    }
}

impl IndexRecord {
    /// Puts the entries that are kept before the others; false when there are not so many.
    fn complete_from(&mut self, mut before: IndexRecord) -> bool {
        let offsets = self.offsets_kept as usize * ENTRY_BYTES;
        let times = self.times_kept as usize * time_index::ENTRY_BYTES;
        if before.offsets.len() < offsets || before.times.len() < times {
            return false;
        }
        before.offsets.truncate(offsets);
        before.offsets.append(&mut self.offsets);
        before.times.truncate(times);
        before.times.append(&mut self.times);
        *self = IndexRecord { offsets_kept: 0, times_kept: 0, ..before };
        true
    }

    /// Some of its entries, as those that follow the ones before them; none where they were taken.
    fn part(&self, offsets: Range<usize>, times: Range<usize>) -> IndexRecord {
        let bytes = |of: &[u8], range: &Range<usize>, each| {
            of.get(range.start * each..range.end * each).unwrap_or_default().to_vec()
        };
        IndexRecord {
            offsets_kept: self.offsets_kept + offsets.start as u32,
            offsets: bytes(&self.offsets, &offsets, ENTRY_BYTES),
            times_kept: self.times_kept + times.start as u32,
            times: bytes(&self.times, &times, time_index::ENTRY_BYTES),
        }
    }

    /// Bytes of the entries that a record has.
    fn bytes(indexes: &OpenIndexes, extent: Extent) -> usize {
        let kept = extent.kept(indexes);
        (indexes.offsets.len() - kept.0) * ENTRY_BYTES
            + (indexes.times.len() - kept.1) * time_index::ENTRY_BYTES
    }

    fn of(indexes: &mut OpenIndexes, extent: Extent) -> Self {
        let kept = extent.kept(indexes);
        let (mut offsets, mut times) = (Vec::new(), Vec::new());
        if extent != Extent::Taken {
            offset_index::encode(&indexes.offsets.entries()[kept.0..], &mut offsets);
            time_index::encode(&indexes.times.entries()[kept.1..], &mut times);
        }
        indexes.recorded = (indexes.offsets.len(), indexes.times.len());
        Self { offsets_kept: kept.0 as u32, offsets, times_kept: kept.1 as u32, times }
    }
}

#[cfg(test)]
mod tests;
