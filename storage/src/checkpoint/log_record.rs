//! The checkpoint record of one log: all state that its segment files do not contain.
//!
//! A record captures the log at one [`Lsn`], so it reflects exactly the commit log entries before that LSN.
//! Its `synced` positions refer to data that is durable in segment files.
//!
//! Records are incremental. Segments that were already finalized, and index entries that were already
//! recorded, are inherited from the previous record. The cost of a checkpoint is therefore proportional to
//! what changed, and a large record can be split into a sequence of smaller ones.

mod extras;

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
use crate::log_state::tail::LogPosition;
use crate::log_state::time_index::{self, TimeEntry, TimeIndex};
use crate::log_state::{Health, LogCore};
use crate::options::LogConfig;
use crate::producer_state::{self, ProducerBudget};
use crate::types::{Generation, LogId, Lsn, Offset, SegmentBase, SegmentId, Timestamp};
use extras::LogExtras;
pub(crate) use extras::SegmentName;

/// Approximate size of a segment in a checkpoint, excluding its indexes.
const SEGMENT_BYTES: usize = 88;

/// The checkpointed state of one log.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
pub(crate) struct LogRecord {
    pub(crate) id: u64,
    pub(crate) name: String,
    pub(crate) lsn_sequence: u64,
    pub(crate) lsn_entry: u32,
    pub(crate) start: i64,
    pub(crate) end: i64,
    /// The base offset of the log's first segment.
    pub(crate) first_base: i64,
    /// Segments from `first_base` up to this base offset (exclusive) are inherited from the previous record.
    /// `segments` follows them.
    pub(crate) inherited_below: i64,
    pub(crate) segments: Vec<SegmentRecord>,
    pub(crate) epochs: Vec<u8>,
    /// The producer snapshot. A [continuation](producer_state::is_continuation) extends the snapshot of the
    /// previous record.
    pub(crate) producers: Option<Vec<u8>>,
    /// Segments whose files are pending deletion.
    pub(crate) pending_deletion: Vec<SegmentName>,
    pub(crate) extras: Option<Box<LogExtras>>,
}

/// The checkpointed state of one segment.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
pub(crate) struct SegmentRecord {
    pub(crate) base: i64,
    pub(crate) generation: u32,
    pub(crate) bytes: u64,
    pub(crate) next_offset: i64,
    pub(crate) first_timestamp: i64,
    pub(crate) largest_timestamp: i64,
    pub(crate) largest_offset: i64,
    pub(crate) synced: u64,
    pub(crate) allocated: u64,
    pub(crate) indexes: Option<IndexRecord>,
}

/// The index entries of an unfinalized segment. The first `*_kept` entries are inherited from the previous
/// record, and the encoded entries follow them.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
pub(crate) struct IndexRecord {
    pub(crate) offsets_kept: u32,
    pub(crate) offsets: Vec<u8>,
    pub(crate) times_kept: u32,
    pub(crate) times: Vec<u8>,
}

/// Which segments and index entries a record contains.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RecordScope {
    Full,
    Delta,
    /// Like `Full`, but index entries are filled in later from an [`IndexSnapshot`].
    Deferred,
}

impl RecordScope {
    /// Returns the base offset below which segments are inherited from the previous record.
    fn inherited_below(self, core: &LogCore) -> SegmentBase {
        let first = core.segments[0].id.base;
        match self {
            RecordScope::Full | RecordScope::Deferred => first,
            RecordScope::Delta => core.checkpointed_below.max(first),
        }
    }

    /// Returns the number of offset and time index entries inherited from the previous record.
    fn inherited_entries(self, indexes: &OpenIndexes) -> (usize, usize) {
        match self {
            RecordScope::Full | RecordScope::Deferred => (0, 0),
            RecordScope::Delta => indexes.checkpointed,
        }
    }
}

/// The index entries of unfinalized segments at the time a record was created.
///
/// A large segment has hundreds of thousands of entries, so each piece of the record encodes its own range on
/// demand.
#[derive(Default)]
struct IndexSnapshot {
    by_base: BTreeMap<i64, (Vec<IndexEntry>, Vec<TimeEntry>)>,
    /// Maximum bytes of each index in one piece.
    max_bytes: usize,
}

impl IndexSnapshot {
    fn capture(core: &LogCore, max_bytes: usize) -> Self {
        let with_indexes = core.segments.range(core.first_unfinalized()..).filter_map(|segment| {
            let indexes = segment.indexes.as_ref()?;
            let entries = (indexes.offsets.entries().to_vec(), indexes.times.entries().to_vec());
            Some((segment.id.base.0, entries))
        });
        Self { by_base: with_indexes.collect(), max_bytes }
    }

    /// Encodes the entries for a piece that so far holds only their starting indices.
    fn fill(&self, piece: &mut LogRecord) {
        for segment in &mut piece.segments {
            if let Some((offsets, times)) = self.by_base.get(&segment.base)
                && let Some(record) = &mut segment.indexes
            {
                let range =
                    clamped_range(record.offsets_kept as usize, self.max_bytes / ENTRY_BYTES, offsets.len());
                offset_index::encode(&offsets[range], &mut record.offsets);
                let range = clamped_range(
                    record.times_kept as usize,
                    self.max_bytes / time_index::ENTRY_BYTES,
                    times.len(),
                );
                time_index::encode(&times[range], &mut record.times);
            }
        }
    }
}

/// Returns the range of up to `max_len` items that starts at `from`, clamped to `length`.
fn clamped_range(from: usize, max_len: usize, length: usize) -> Range<usize> {
    from.min(length)..(from + max_len).min(length)
}

impl LogRecord {
    /// Captures the log's current state, except for producers, as of just before `lsn`. Marks its index
    /// entries as checkpointed.
    pub(crate) fn capture(id: LogId, core: &mut LogCore, lsn: Lsn, scope: RecordScope) -> Self {
        assert!(core.health != Health::Gone);
        core.checkpointed_deletions = core.pending_deletion.len();
        let mut epochs = Vec::new();
        core.epochs.encode(&mut epochs);
        let first = core.segments[0].id.base;
        let inherited_below = scope.inherited_below(core);
        let first_changed = core.segments.partition_point(|segment| segment.id.base < inherited_below);
        core.checkpointed_below = core.segments[core.first_unfinalized()].id.base;
        Self {
            id: id.0,
            name: core.name.to_string(),
            lsn_sequence: lsn.sequence,
            lsn_entry: lsn.entry,
            // The entry that advances the log start offset may precede `lsn` without having been applied yet.
            // It is durable by the time the checkpoint is.
            start: core.start_staged.0,
            end: core.end.0,
            first_base: first.0,
            inherited_below: inherited_below.0,
            segments: core
                .segments
                .range_mut(first_changed..)
                .map(|segment| SegmentRecord::capture(segment, scope))
                .collect(),
            epochs,
            producers: None,
            pending_deletion: core.pending_deletion.iter().map(SegmentName::from).collect(),
            extras: LogExtras::capture(core),
        }
    }

    /// Captures the log's full current state as consecutive records of about `max_bytes` each. Producer state
    /// is encoded lazily, but reflects the time of this call.
    pub(crate) fn capture_split(
        id: LogId,
        core: &mut LogCore,
        lsn: Lsn,
        scope: RecordScope,
        max_bytes: usize,
    ) -> SplitRecord<producer_state::SnapshotParts> {
        let inherited_below = scope.inherited_below(core);
        let first_changed = core.segments.partition_point(|segment| segment.id.base < inherited_below);
        let bytes = core.segments.range(first_changed..).map(|segment| {
            let indexes = segment.indexes.as_ref();
            SEGMENT_BYTES + indexes.map_or(0, |indexes| IndexRecord::bytes(indexes, scope))
        });
        let (records, index_snapshot) = if bytes.sum::<usize>() <= 2 * max_bytes {
            (vec![Self::capture(id, core, lsn, scope)], IndexSnapshot::default())
        } else {
            // A record that is split by segments is always full, so it does not depend on a previous record.
            let index_snapshot = IndexSnapshot::capture(core, max_bytes);
            (
                Self::capture(id, core, lsn, RecordScope::Deferred)
                    .split_segments(max_bytes, &index_snapshot),
                index_snapshot,
            )
        };
        SplitRecord { index_snapshot, ..SplitRecord::new(records, core.producers.parts(core.end, max_bytes)) }
    }

    /// Captures the full state with which another shard continues the log, except for producers. The shard's own
    /// checkpoints continue as if this had not been called.
    pub(crate) fn capture_for_move(id: LogId, core: &mut LogCore) -> Self {
        let before = (core.checkpointed_below, core.checkpointed_deletions);
        let entries: Vec<_> =
            core.segments.iter().filter_map(|segment| Some(segment.indexes.as_ref()?.checkpointed)).collect();
        let mut record = Self::capture(id, core, Lsn::default(), RecordScope::Full);
        record.extras.get_or_insert_default().move_count += 1;
        (core.checkpointed_below, core.checkpointed_deletions) = before;
        let indexes = core.segments.iter_mut().filter_map(|segment| segment.indexes.as_mut());
        indexes.zip(entries).for_each(|(indexes, entries)| indexes.checkpointed = entries);
        record
    }

    /// Returns how often the log has been released by a shard.
    pub(crate) fn move_count(&self) -> u32 {
        self.extras.as_ref().map_or(0, |extras| extras.move_count)
    }

    /// Returns whether the segments and their indexes are small enough not to be split.
    fn fits(&self, max_bytes: usize) -> bool {
        self.segments.iter().map(SegmentRecord::size_hint).sum::<usize>() <= 2 * max_bytes
    }

    /// Returns the approximate encoded size in bytes.
    pub(crate) fn size_hint(&self) -> usize {
        let segments: usize = self.segments.iter().map(SegmentRecord::size_hint).sum();
        let others = self.epochs.len()
            + self.producers.as_ref().map_or(0, Vec::len)
            + size_of_val(&self.pending_deletion[..]);
        256 + segments + others + self.extras.as_ref().map_or(0, |rare| rare.size_hint())
    }

    /// Splits a loaded full record into consecutive records of about `max_bytes` each.
    pub(crate) fn split(mut self, max_bytes: usize) -> SplitRecord<std::vec::IntoIter<Vec<u8>>> {
        let producers: Vec<Vec<u8>> = self.producer_parts().map(<[u8]>::to_vec).collect();
        self.producers = None;
        let records = if self.fits(max_bytes) {
            vec![self]
        } else {
            self.split_segments(max_bytes, &IndexSnapshot::default())
        };
        SplitRecord::new(records, producers.into_iter())
    }

    /// Returns the parts of the producer snapshot, as they were written.
    pub(crate) fn producer_parts(&self) -> impl Iterator<Item = &[u8]> {
        self.producers.iter().flat_map(|producers| producer_state::parts(producers))
    }

    fn split_segments(mut self, max_bytes: usize, index_snapshot: &IndexSnapshot) -> Vec<LogRecord> {
        assert!(self.inherited_below <= self.first_base);
        let segments = std::mem::take(&mut self.segments);
        let begin = |inherited_below| LogRecord {
            name: self.name.clone(),
            epochs: Vec::new(),
            producers: None,
            pending_deletion: Vec::new(),
            extras: None,
            segments: Vec::new(),
            inherited_below,
            ..self
        };
        let mut pieces = vec![begin(self.inherited_below)];
        let mut bytes = 0;
        for (part, part_bytes) in segments.into_iter().flat_map(|s| s.split(max_bytes, index_snapshot)) {
            // A segment may appear only once per piece.
            let is_repeated =
                pieces.last().and_then(|piece| piece.segments.last()).is_some_and(|s| s.base == part.base);
            if bytes >= max_bytes || is_repeated {
                pieces.push(begin(part.base));
                bytes = 0;
            }
            bytes += part_bytes;
            if let Some(piece) = pieces.last_mut() {
                piece.segments.push(part);
            }
        }
        if let Some(last) = pieces.last_mut() {
            (last.epochs, last.pending_deletion, last.extras) =
                (self.epochs, self.pending_deletion, self.extras);
        }
        pieces
    }

    /// Returns whether all of the log's data is synced to its segment files.
    pub(crate) fn is_in_segments(&self) -> bool {
        self.segments.iter().all(|segment| segment.synced == segment.bytes)
    }

    pub(crate) fn lsn(&self) -> Lsn {
        Lsn { sequence: self.lsn_sequence, entry: self.lsn_entry }
    }

    /// Merges in the state inherited from the previous record. Returns `false` if the two are inconsistent.
    ///
    /// The cost is proportional to the size of this record, not the previous one. To achieve that, deleted
    /// segments may remain before the first segment; see [`Self::prune_deleted`].
    #[must_use]
    pub(crate) fn merge_previous(&mut self, previous: Option<LogRecord>) -> bool {
        let (mut old, producers) =
            previous.map_or_else(Default::default, |old| (old.segments, old.producers));
        if let Some(part) = self.producers.as_mut().filter(|part| producer_state::is_continuation(part)) {
            let Some(mut all) = producers else { return false };
            all.append(part);
            *part = all;
        }
        for segment in &mut self.segments {
            let Some(indexes) = &mut segment.indexes else { continue };
            if indexes.offsets_kept == 0 && indexes.times_kept == 0 {
                continue;
            }
            let index = old.binary_search_by_key(&segment.base, |old| old.base);
            let before = index.ok().and_then(|index| old[index].indexes.take());
            if !before.is_some_and(|before| indexes.merge_previous(before)) {
                return false;
            }
        }
        if self.inherited_below > self.first_base {
            if old.binary_search_by_key(&self.first_base, |old| old.base).is_err() {
                return false;
            }
            old.truncate(old.partition_point(|segment| segment.base < self.inherited_below));
            old.append(&mut self.segments);
            self.segments = old;
            self.inherited_below = self.first_base;
        }
        if self.deleted_count() > self.segments.len() / 2 {
            self.prune_deleted();
        }
        true
    }

    fn deleted_count(&self) -> usize {
        self.segments.partition_point(|segment| segment.base < self.first_base)
    }

    /// Removes deleted segments from the record. Must be called after the last merge.
    pub(crate) fn prune_deleted(&mut self) {
        self.segments.drain(..self.deleted_count());
    }

    /// Rebuilds the log's state, except for producers. The log is marked as flushed up to its end, which the
    /// caller must ensure.
    pub(crate) fn restore(
        &self,
        config: LogConfig,
        budget: &Rc<ProducerBudget>,
        index_memory: &Rc<IndexBudget>,
    ) -> Result<LogCore, Corrupt> {
        let corrupt = |entry, reason| Corrupt { structure: "log record", entry, reason };
        let mut core = LogCore::new(&self.name, Rc::new(config), Rc::clone(budget), Rc::clone(index_memory));
        core.segments.clear();
        for (entry, record) in self.segments.iter().enumerate() {
            let segment = record.restore(index_memory)?;
            let ascends = core.segments.back().is_none_or(|before: &Segment| {
                before.id.base < segment.id.base && before.next_offset <= segment.id.offset()
            });
            if !ascends {
                return Err(corrupt(entry, "segment offsets are not ascending"));
            }
            core.bytes.add(segment.bytes);
            core.segments.push_back(segment);
        }
        let Some(active) = core.segments.back() else { return Err(corrupt(0, "log has no segments")) };
        if active.next_offset.0 != self.end || self.start < 0 || self.start > self.end {
            return Err(corrupt(self.segments.len(), "log start and end offsets do not match the segments"));
        }
        core.end = Offset(self.end);
        core.flushed = core.end;
        core.flushed_position = LogPosition { segment: active.id, position: active.bytes };
        core.epochs = LeaderEpochs::decode(&self.epochs)?;
        core.pending_deletion = self.pending_deletion.iter().map(SegmentId::from).collect();
        core.high_watermark = core.high_watermark.map(|_| core.end);
        self.extras.iter().try_for_each(|rare| rare.restore(&mut core))?;
        if let Some(entry) = core.pending_deletion.iter().position(|id| core.segment(*id).is_some()) {
            return Err(corrupt(entry, "a live segment is marked for deletion"));
        }
        core.advance_start(Offset(self.start));
        Ok(core)
    }
}

/// An iterator over consecutive records that together hold the state of one log.
pub(crate) struct SplitRecord<P: Iterator<Item = Vec<u8>>> {
    records: std::vec::IntoIter<LogRecord>,
    index_snapshot: IndexSnapshot,
    producers: Peekable<P>,
}

impl<P: Iterator<Item = Vec<u8>>> SplitRecord<P> {
    fn new(records: Vec<LogRecord>, producers: P) -> Self {
        Self {
            records: records.into_iter(),
            index_snapshot: IndexSnapshot::default(),
            producers: producers.peekable(),
        }
    }
}

impl<P: Iterator<Item = Vec<u8>>> Iterator for SplitRecord<P> {
    type Item = LogRecord;

    fn next(&mut self) -> Option<LogRecord> {
        let mut piece = self.records.next()?;
        self.index_snapshot.fill(&mut piece);
        if !self.records.as_slice().is_empty() {
            return Some(piece);
        }
        piece.producers = self.producers.next();
        if self.producers.peek().is_some() {
            // Move the fields that appear only once to the last record. A version that does not support parts
            // then finds a continuation there and rejects it.
            let rest = LogRecord {
                name: piece.name.clone(),
                inherited_below: piece.end + 1,
                segments: Vec::new(),
                epochs: std::mem::take(&mut piece.epochs),
                producers: None,
                pending_deletion: std::mem::take(&mut piece.pending_deletion),
                extras: piece.extras.take(),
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

    /// Splits the record by index entries into records of about `max_bytes`, each returned with its size.
    /// Entries from `index_snapshot` are counted but not yet filled in.
    fn split(mut self, max_bytes: usize, index_snapshot: &IndexSnapshot) -> Vec<(SegmentRecord, usize)> {
        let Some(indexes) = self.indexes.take() else { return vec![(self, SEGMENT_BYTES)] };
        let (offsets, times) = index_snapshot.by_base.get(&self.base).map_or_else(
            || (indexes.offsets.len() / ENTRY_BYTES, indexes.times.len() / time_index::ENTRY_BYTES),
            |(offsets, times)| (offsets.len(), times.len()),
        );
        let (max_offsets, max_times) = (max_bytes / ENTRY_BYTES, max_bytes / time_index::ENTRY_BYTES);
        let count = offsets.div_ceil(max_offsets).max(times.div_ceil(max_times)).max(1);
        let parts = (0..count).map(|number| {
            let offsets = clamped_range(number * max_offsets, max_offsets, offsets);
            let times = clamped_range(number * max_times, max_times, times);
            let bytes = offsets.len() * ENTRY_BYTES + times.len() * time_index::ENTRY_BYTES;
            let indexes = Some(indexes.part(offsets, times));
            (SegmentRecord { indexes, ..self }, SEGMENT_BYTES + bytes)
        });
        parts.collect()
    }

    fn capture(segment: &mut Segment, scope: RecordScope) -> Self {
        let (timestamp, offset) = segment.max_timestamp.unwrap_or((Timestamp::NONE, Offset::NONE));
        Self {
            base: segment.id.base.0,
            generation: segment.id.generation.0,
            bytes: segment.bytes,
            next_offset: segment.next_offset.0,
            first_timestamp: segment.first_timestamp.0,
            largest_timestamp: timestamp.0,
            largest_offset: offset.0,
            synced: segment.synced,
            allocated: segment.allocated,
            indexes: segment.indexes.as_mut().map(|indexes| IndexRecord::capture(indexes, scope)),
        }
    }

    fn restore(&self, index_memory: &Rc<IndexBudget>) -> Result<Segment, Corrupt> {
        let corrupt = |reason| Corrupt { structure: "segment record", entry: 0, reason };
        if self.base < 0
            || self.generation > Generation::MAX.0
            || self.next_offset < self.base
            || self.synced > self.bytes
        {
            return Err(corrupt("inconsistent offsets, sizes or generation"));
        }
        let mut segment = Segment::new(SegmentId::new(self.base, self.generation));
        segment.bytes = self.bytes;
        segment.next_offset = Offset(self.next_offset);
        segment.first_timestamp = Timestamp(self.first_timestamp);
        if self.largest_timestamp > Timestamp::NONE.0 {
            segment.max_timestamp = Some((Timestamp(self.largest_timestamp), Offset(self.largest_offset)));
        }
        segment.synced = self.synced;
        segment.written = self.synced / BLOCK * BLOCK;
        segment.allocated = self.allocated;
        if let Some(indexes) = &self.indexes {
            let span = (self.next_offset - self.base) as u64;
            let bounds = IndexBounds { segment_bytes: self.bytes, offset_span: span };
            let mut times = TimeIndex::decode(&indexes.times, span)?;
            if let Some((timestamp, offset)) = segment.max_timestamp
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
    /// Prepends the entries inherited from `previous`. Returns `false` if it has too few.
    fn merge_previous(&mut self, mut previous: IndexRecord) -> bool {
        let offsets = self.offsets_kept as usize * ENTRY_BYTES;
        let times = self.times_kept as usize * time_index::ENTRY_BYTES;
        if previous.offsets.len() < offsets || previous.times.len() < times {
            return false;
        }
        previous.offsets.truncate(offsets);
        previous.offsets.append(&mut self.offsets);
        previous.times.truncate(times);
        previous.times.append(&mut self.times);
        *self = IndexRecord { offsets_kept: 0, times_kept: 0, ..previous };
        true
    }

    /// Returns a record with the given ranges of entries, which inherits all earlier ones. Deferred entries
    /// are left empty.
    fn part(&self, offsets: Range<usize>, times: Range<usize>) -> IndexRecord {
        let bytes = |encoded: &[u8], range: &Range<usize>, entry_bytes| {
            encoded.get(range.start * entry_bytes..range.end * entry_bytes).unwrap_or_default().to_vec()
        };
        IndexRecord {
            offsets_kept: self.offsets_kept + offsets.start as u32,
            offsets: bytes(&self.offsets, &offsets, ENTRY_BYTES),
            times_kept: self.times_kept + times.start as u32,
            times: bytes(&self.times, &times, time_index::ENTRY_BYTES),
        }
    }

    /// Returns the encoded size of the entries that a record with this scope contains.
    fn bytes(indexes: &OpenIndexes, scope: RecordScope) -> usize {
        let kept = scope.inherited_entries(indexes);
        (indexes.offsets.len() - kept.0) * ENTRY_BYTES
            + (indexes.times.len() - kept.1) * time_index::ENTRY_BYTES
    }

    fn capture(indexes: &mut OpenIndexes, scope: RecordScope) -> Self {
        let kept = scope.inherited_entries(indexes);
        let (mut offsets, mut times) = (Vec::new(), Vec::new());
        if scope != RecordScope::Deferred {
            offset_index::encode(&indexes.offsets.entries()[kept.0..], &mut offsets);
            time_index::encode(&indexes.times.entries()[kept.1..], &mut times);
        }
        indexes.checkpointed = (indexes.offsets.len(), indexes.times.len());
        Self { offsets_kept: kept.0 as u32, offsets, times_kept: kept.1 as u32, times }
    }
}

#[cfg(test)]
mod tests;
