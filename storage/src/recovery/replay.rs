//! Rebuilds logs from a checkpoint and the commit log entries after it. This module does no I/O and reads no
//! clock.
//!
//! Each entry is used in two ways. Its *payload* restores the bytes that are not synced to a segment; this
//! uses every entry that has not been reclaimed, with newer ones overwriting older ones. Its *effect* on
//! offsets, indexes, producers, epochs and the log start offset is applied only if its [`Lsn`] shows that the
//! log's checkpoint record does not include it.

mod handed_over;
mod unwritten;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;
use std::rc::Rc;

use bytes::Bytes;
use reactor::resource::ClientKey;
use wire::kafka::record_batch::BatchHeader;

use crate::checkpoint::log_record::LogRecord;
use crate::commit_log::format::{Entry, EntryKind};
use crate::commit_log::reference::Reference;
use crate::corrupt::Corrupt;
use crate::data_dir::age_clock::ClockReading;
use crate::error::StorageError;
use crate::log_state::index_budget::IndexBudget;
use crate::log_state::segment::Segment;
use crate::log_state::tail::{Chunk, Edges, LogPosition, SALVAGED_SEQUENCE};
use crate::log_state::transactions::TransactionRole;
use crate::log_state::{IncomingBatch, LogCore, Salvage};
use crate::options::{Catalog, LogConfig};
use crate::producer_state::{ProducerBatch, ProducerBudget};
use crate::types::{LeaderEpoch, LogId, Lsn, Offset, SegmentId, Timestamp};
use crate::writeback::salvage::Piece;
pub(crate) use handed_over::restore_released;
pub(super) use unwritten::{SegmentRun, UnwrittenData};

/// The reason why replay failed. The caller adds the path.
#[derive(Debug)]
pub(crate) enum ReplayError {
    Corrupt(String),
    UnknownLog { id: LogId, name: String },
}

impl ReplayError {
    /// Converts the error, for data in the directory `dir`.
    pub(crate) fn at(self, dir: &Path) -> StorageError {
        match self {
            Self::Corrupt(reason) => StorageError::corrupt(dir, reason),
            Self::UnknownLog { id, name } => StorageError::UnknownLog { id, name },
        }
    }
}

/// A log that is being rebuilt.
struct RecoveringLog {
    core: LogCore,
    /// Entries before this LSN are already reflected in the checkpoint record.
    from: Lsn,
    /// The replayed payloads, in log order. They become the log's tail cache.
    chunks: VecDeque<Chunk>,
    /// An incomplete fragmented append: its first entry, its header, and the bytes received so far.
    pending: Option<(Entry, BatchHeader, u32)>,
    /// All appends before this position are complete.
    complete_to: LogPosition,
    /// Everything before this position is in segments, because it was spilled or a reference says so. It is
    /// applied to `core` at the end.
    spilled: LogPosition,
    /// Whether this log must not be spilled during recovery.
    no_spill: bool,
    /// The bytes that stayed in memory when commit buffers were last released.
    retained_bytes: u64,
    /// Whether the shard has a checkpoint record or an entry of the log, and not only a handover file.
    is_ours: bool,
}

/// The state of a shard's replay.
pub(crate) struct Replay<'a> {
    catalog: &'a Catalog,
    budget: Rc<ProducerBudget>,
    index_memory: Rc<IndexBudget>,
    /// The time assigned to all replayed batches.
    reading: ClockReading,
    logs: BTreeMap<LogId, RecoveringLog>,
    /// The logs that the catalog shows to be deleted.
    pub(crate) deleted: BTreeSet<LogId>,
    /// The sum of `retained_bytes` over all logs.
    retained_bytes: u64,
}

impl<'a> Replay<'a> {
    pub(crate) fn new(
        catalog: &'a Catalog,
        budget: Rc<ProducerBudget>,
        index_memory: Rc<IndexBudget>,
        reading: ClockReading,
    ) -> Self {
        let (logs, deleted) = (BTreeMap::new(), BTreeSet::new());
        Self { catalog, budget, index_memory, reading, logs, deleted, retained_bytes: 0 }
    }

    /// Restores a log from its checkpoint record, except for producers.
    pub(crate) fn restore_log(&mut self, record: &LogRecord) -> Result<(), ReplayError> {
        let id = LogId(record.id);
        let Some(config) = self.config(id, Some(&record.name))? else { return Ok(()) };
        let restored = record.restore(config, &self.budget, &self.index_memory);
        let mut core = restored.map_err(|error| corrupt_record(record, &error))?;
        core.thin_indexes();
        self.logs.insert(id, RecoveringLog::new(core, record.lsn()));
        self.thin_indexes();
        Ok(())
    }

    /// Thins the indexes to fit their budget. It may be smaller than when they were written.
    fn thin_indexes(&mut self) {
        while self.index_memory.is_low() && self.index_memory.widen() {
            for log in self.logs.values_mut() {
                log.core.thin_indexes();
            }
        }
    }

    /// Returns the configuration of a live log, or `None` if it was deleted.
    fn config(&mut self, id: LogId, name: Option<&str>) -> Result<Option<LogConfig>, ReplayError> {
        if let Some(spec) = self.catalog.live.get(id) {
            return Ok(Some(spec.config));
        }
        if id > self.catalog.issued_max {
            return Err(ReplayError::UnknownLog { id, name: name.unwrap_or("unknown").to_owned() });
        }
        self.deleted.insert(id);
        Ok(None)
    }

    /// Restores the salvaged bytes of a log, before any entry is replayed. Returns `false` if they are not needed.
    ///
    /// The checkpoint record already accounts for these bytes. A log without a record was deleted or released, or
    /// still has them in the commit log or a handover file.
    pub(crate) fn restore_salvaged(&mut self, id: LogId, pieces: Vec<Piece>) -> bool {
        let Some(log) = self.logs.get_mut(&id) else { return false };
        for piece in pieces {
            log.fill_gaps(piece.at, &piece.bytes, SALVAGED_SEQUENCE);
        }
        // This log's files have failed before.
        log.no_spill = true;
        log.core.salvage = Salvage::Restored;
        log.core.changed = true;
        true
    }

    /// Replays one entry. Returns whether a log now holds its payload.
    pub(crate) fn entry(&mut self, lsn: Lsn, entry: &Entry, payload: Bytes) -> Result<bool, ReplayError> {
        if !self.logs.contains_key(&entry.log) {
            if self.deleted.contains(&entry.log) {
                return Ok(false);
            }
            let Some(config) = self.config(entry.log, None)? else { return Ok(false) };
            let Some(spec) = self.catalog.live.get(entry.log) else { return Ok(false) };
            let (budget, index_memory) = (Rc::clone(&self.budget), Rc::clone(&self.index_memory));
            let core = LogCore::new(&spec.name, Rc::new(config), budget, index_memory);
            self.logs.insert(entry.log, RecoveringLog::new(core, Lsn::default()));
        }
        let Some(log) = self.logs.get_mut(&entry.log) else { return Ok(false) };
        log.is_ours = true;
        let corrupt = |reason| {
            let at = format!("commit {}, entry {}, log {}", lsn.sequence, lsn.entry, entry.log);
            ReplayError::Corrupt(format!("{at}: {reason}"))
        };
        let (effect, leading_bytes) = if entry.kind == EntryKind::Reference {
            let reference =
                Reference::decode(entry, payload.clone()).ok_or_else(|| corrupt("invalid reference"))?;
            log.overlay_reference(lsn.sequence, &reference);
            (reference.append, reference.batch_header)
        } else {
            log.overlay(lsn.sequence, entry, payload.clone());
            (*entry, payload.clone())
        };
        if lsn >= log.from {
            log.apply(&effect, &leading_bytes, self.reading).map_err(corrupt)?;
            self.thin_indexes();
        }
        Ok(!payload.is_empty())
    }

    /// Returns the recovered logs. Each holds in memory exactly the bytes that are not synced to its
    /// segments.
    pub(crate) fn finish(self) -> Result<BTreeMap<LogId, LogCore>, ReplayError> {
        let finish = |(id, log): (LogId, RecoveringLog)| {
            let core = log.finish().map_err(|reason| ReplayError::Corrupt(format!("log {id}: {reason}")))?;
            Ok((id, core))
        };
        self.logs.into_iter().filter(|(_, log)| log.is_ours).map(finish).collect()
    }
}

fn corrupt_record(record: &LogRecord, error: &Corrupt) -> ReplayError {
    ReplayError::Corrupt(format!("checkpoint record of {}: {error}", record.name))
}

impl RecoveringLog {
    fn new(core: LogCore, from: Lsn) -> Self {
        let synced_end = core.unsynced_from();
        Self {
            core,
            from,
            chunks: VecDeque::new(),
            pending: None,
            complete_to: synced_end,
            spilled: synced_end,
            no_spill: false,
            retained_bytes: 0,
            is_ours: true,
        }
    }

    /// Applies an entry's payload on top of those of earlier entries.
    fn overlay(&mut self, sequence: u64, entry: &Entry, payload: Bytes) {
        let at = LogPosition { segment: entry.segment, position: entry.position.0 };
        match entry.kind {
            EntryKind::Append => {
                self.truncate_chunks(at);
                if entry.is_last_fragment() {
                    self.complete_to = LogPosition { position: at.position + payload.len() as u64, ..at };
                }
                let edges = match (entry.fragment_start == 0, entry.is_last_fragment()) {
                    (true, true) => Edges::Whole,
                    (true, false) => Edges::First,
                    (false, false) => Edges::Middle,
                    (false, true) => Edges::Last,
                };
                self.chunks.push_back(Chunk {
                    at,
                    bytes: payload,
                    sequence,
                    base_offset: entry.offset,
                    // Filled in by `finish`.
                    next_offset: Offset::NONE,
                    edges,
                });
            }
            EntryKind::Carry => self.fill_gaps(at, &payload, sequence),
            EntryKind::Truncate => self.truncate_chunks(at),
            EntryKind::TruncateFully => {
                self.truncate_chunks(LogPosition { segment: SegmentId::default(), position: 0 });
            }
            EntryKind::LogStart | EntryKind::EpochMarker => {}
            EntryKind::Reference => unreachable!("references are decoded first"),
        }
    }

    /// Like [`Self::overlay`], for an append whose leading bytes are in its segment.
    fn overlay_reference(&mut self, sequence: u64, reference: &Reference) {
        let Reference { append, synced_to, rest, .. } = reference;
        self.truncate_chunks(LogPosition { position: append.position.0, ..*synced_to });
        // The segments also hold all earlier bytes.
        self.chunks.clear();
        self.spilled = *synced_to;
        if append.is_last_fragment() {
            self.complete_to = LogPosition { position: synced_to.position + rest.len() as u64, ..*synced_to };
        }
        self.fill_gaps(*synced_to, rest, sequence);
    }

    /// Drops the bytes at or after `at`.
    fn truncate_chunks(&mut self, at: LogPosition) {
        self.complete_to = self.complete_to.min(at);
        self.spilled = self.spilled.min(at);
        while let Some(newest) = self.chunks.back_mut() {
            if newest.at >= at {
                self.chunks.pop_back();
            } else {
                if newest.at.segment == at.segment && newest.end() > at.position {
                    newest.bytes.truncate((at.position - newest.at.position) as usize);
                    newest.edges = Edges::Raw;
                }
                return;
            }
        }
    }

    /// Inserts those bytes of a carried or salvaged block that no existing chunk covers.
    fn fill_gaps(&mut self, at: LogPosition, payload: &Bytes, sequence: u64) {
        let end = at.position + payload.len() as u64;
        let mut gaps = Vec::new();
        let mut position = at.position;
        let first = self.chunks.partition_point(|chunk| chunk.at.segment < at.segment);
        for chunk in self.chunks.range(first..) {
            if chunk.at.segment > at.segment || chunk.at.position >= end {
                break;
            }
            if chunk.at.position > position {
                gaps.push(position..chunk.at.position);
            }
            position = position.max(chunk.end());
        }
        if position < end {
            gaps.push(position..end);
        }
        for gap in gaps {
            let range = (gap.start - at.position) as usize..(gap.end - at.position) as usize;
            let at = LogPosition { segment: at.segment, position: gap.start };
            let chunk = Chunk {
                at,
                bytes: payload.slice(range),
                sequence,
                base_offset: Offset::ZERO,
                next_offset: Offset::ZERO,
                edges: Edges::Raw,
            };
            let index = self.chunks.partition_point(|chunk| chunk.at < at);
            self.chunks.insert(index, chunk);
        }
    }

    /// Applies an entry's effect to the log's state. The error describes why the entry does not fit.
    fn apply(&mut self, entry: &Entry, payload: &Bytes, reading: ClockReading) -> Result<(), &'static str> {
        match entry.kind {
            EntryKind::Append => self.append(entry, payload, reading),
            EntryKind::Carry => Ok(()),
            EntryKind::Reference => unreachable!("references are decoded first"),
            EntryKind::Truncate => self.truncate(entry),
            EntryKind::TruncateFully => {
                self.flush();
                self.core.truncate_fully_and_start_at(entry.offset);
                Ok(())
            }
            EntryKind::EpochMarker => {
                let is_valid_epoch = entry.epoch > LeaderEpoch::NONE && self.core.accepts_epoch(entry.epoch);
                if !is_valid_epoch || entry.offset != self.core.end {
                    return Err("epoch start marker does not match the log's end offset or epoch");
                }
                self.core.mark_epoch(entry.epoch);
                Ok(())
            }
            EntryKind::LogStart => {
                if entry.offset > self.core.end {
                    return Err("log start offset is above the log end offset");
                }
                if entry.segment > self.core.active().id {
                    self.roll_to(entry)?;
                }
                self.flush();
                self.core.advance_start(entry.offset);
                Ok(())
            }
        }
    }

    fn truncate(&mut self, entry: &Entry) -> Result<(), &'static str> {
        self.flush();
        let (core, to) = (&mut self.core, entry.offset);
        let at = LogPosition { segment: entry.segment, position: entry.position.0 };
        let is_inside = |segment: &Segment| {
            let is_first = to == segment.id.offset();
            (segment.id.offset()..segment.next_offset).contains(&to)
                && at.position < segment.bytes
                && is_first == (at.position == 0)
        };
        if to < core.start || (to != core.end && !core.segment(at.segment).is_some_and(is_inside)) {
            return Err("truncation point is outside the log");
        }
        core.truncate(to, at, None);
        Ok(())
    }

    /// Rolls to the segment that `entry` names, which must start at the log end offset.
    fn roll_to(&mut self, entry: &Entry) -> Result<(), &'static str> {
        let core = &mut self.core;
        let follows = entry.segment == SegmentId { base: core.end.into(), ..core.active().id }
            && entry.position.0 == 0
            && core.active().bytes > 0;
        if !follows {
            return Err("new segment does not start at the log end offset");
        }
        core.roll();
        // The segment that was just rolled may be entirely below the log start offset.
        core.remove_segments_below_start();
        Ok(())
    }

    /// Marks everything replayed so far as flushed, since it came from the commit log.
    fn flush(&mut self) {
        self.core.flushed = self.core.end;
        self.core.flushed_position = self.core.end_position();
    }

    /// Replays one fragment of an append. The batch takes effect with its last fragment.
    fn append(&mut self, entry: &Entry, payload: &Bytes, reading: ClockReading) -> Result<(), &'static str> {
        let (first, header, received) = if entry.fragment_start == 0 {
            let header = BatchHeader::peek(payload).map_err(|_| "append is not a valid record batch")?;
            if header.size != entry.batch_bytes as usize || header.base_offset != entry.offset.0 {
                return Err("append entry does not match its batch header");
            }
            (*entry, header, entry.length)
        } else {
            let Some((first, header, received)) = self.pending.take() else {
                return Err("append fragment is missing its preceding fragments");
            };
            if received != entry.fragment_start || first.offset != entry.offset {
                return Err("fragment belongs to another append");
            }
            (first, header, received + entry.length)
        };
        if !entry.is_last_fragment() {
            self.pending = Some((first, header, received));
            return Ok(());
        }
        if first.segment > self.core.active().id {
            self.roll_to(&first)?;
        }
        let position = LogPosition { segment: first.segment, position: first.position.0 };
        if position != self.core.end_position() || first.offset != self.core.end {
            return Err("append is not at the log end offset");
        }
        let producer = ProducerBatch::from_header(&header, ClientKey::UNKNOWN).ok().flatten();
        let incoming = IncomingBatch {
            allow_time_roll: false,
            is_flagged: header.attributes.is_flagged(),
            transactional: TransactionRole::from_batch(&header, payload),
            bytes: u64::from(first.batch_bytes),
            last_offset_delta: header.last_offset_delta,
            max_timestamp: Timestamp(header.max_timestamp),
            epoch: first.epoch,
            // The content CRC stays unknown, because the topic may have recompressed what the client sent.
            producer,
        };
        if header.last_offset_delta < 0 {
            return Err("batch has a negative last offset delta");
        }
        let segment_append = self.core.segment_append(&incoming, reading).ok_or("offsets overflow")?;
        self.core.apply(&incoming, segment_append);
        self.flush();
        Ok(())
    }

    /// Moves the unsynced bytes into the tail cache. Fails if they do not reach the log end without a gap.
    fn finish(mut self) -> Result<LogCore, String> {
        self.flush();
        let mut core = self.core;
        // No entry records that a fully deleted active segment was rolled, so repeat that here.
        core.roll_if_fully_deleted();
        // Drop the high watermark if the log was replicated when its record was captured, but no longer is.
        core.set_config(Rc::clone(&core.config));
        core.mark_synced_to(self.spilled);
        let (end, synced_end) = (core.end_position(), core.unsynced_from());
        // An append whose last fragment did not become durable was never acknowledged.
        while self.chunks.back().is_some_and(|chunk| chunk.at >= end) {
            self.chunks.pop_back();
        }
        let mut at = synced_end;
        let mut dirty_bytes = 0;
        let mut chunks: Vec<Chunk> = Vec::new();
        for mut chunk in self.chunks {
            // Skip chunks of deleted segments. Also skip fragments of an append that an earlier incarnation
            // never completed, which lie beyond the end of their segment.
            let bytes = core.segment(chunk.at.segment).map_or(0, |segment| segment.bytes);
            if chunk.at.segment < at.segment || chunk.at.position >= bytes {
                continue;
            }
            chunk.bytes.truncate((bytes - chunk.at.position) as usize);
            if chunk.at.segment == at.segment && chunk.at.position < at.position {
                let skip = (at.position - chunk.at.position) as usize;
                if skip >= chunk.bytes.len() {
                    continue;
                }
                chunk.bytes = chunk.bytes.slice(skip..);
                chunk.at = at;
                chunk.edges = Edges::Raw;
            }
            if chunk.at.segment > at.segment && next_segment_if_at_end(&core, at) == Some(chunk.at.segment) {
                at = LogPosition { segment: chunk.at.segment, position: 0 };
            }
            if chunk.at != at {
                return Err(format!(
                    "bytes from position {} of segment {} are missing",
                    at.position, at.segment
                ));
            }
            at.position = chunk.end();
            dirty_bytes += chunk.bytes.len() as u64;
            chunks.push(chunk);
        }
        // A truncation leaves an empty active segment.
        if end.position == 0 && next_segment_if_at_end(&core, at) == Some(end.segment) {
            at = end;
        }
        if at != end && !(synced_end == at && core.segments.iter().all(Segment::is_synced)) {
            return Err(format!("bytes from position {} of segment {} are missing", at.position, at.segment));
        }
        set_next_offsets(&mut chunks, core.end);
        for chunk in chunks {
            core.tail.push(chunk);
        }
        core.dirty_bytes = dirty_bytes;
        // Replay does not look at batches that the checkpoint covers, so any of them may be empty.
        core.segments.iter_mut().for_each(|segment| segment.recent_writes.forget_below(segment.bytes));
        Ok(core)
    }
}

/// Returns the next segment if `at` is the end of its segment.
fn next_segment_if_at_end(core: &LogCore, at: LogPosition) -> Option<SegmentId> {
    let index = core.segments.binary_search_by_key(&at.segment, |segment| segment.id).ok()?;
    // A reference to a fragment of a batch that was never completed points beyond the end.
    let is_at_end = core.segments[index].bytes <= at.position;
    core.segments.get(index + 1).filter(|_| is_at_end).map(|segment| segment.id)
}

/// Sets each chunk's `next_offset` to the base offset of the following batch.
fn set_next_offsets(chunks: &mut [Chunk], end: Offset) {
    let (mut next, mut current) = (end, end);
    for chunk in chunks.iter_mut().rev() {
        if chunk.edges == Edges::Raw {
            (chunk.base_offset, chunk.next_offset) = (Offset::ZERO, Offset::ZERO);
            continue;
        }
        if chunk.edges.ends_batch() {
            current = next;
        }
        chunk.next_offset = current;
        next = chunk.base_offset;
    }
    // Raw chunks must be at the front, so every chunk before one becomes raw too.
    if let Some(last_raw) = chunks.iter().rposition(|chunk| chunk.edges == Edges::Raw) {
        for chunk in &mut chunks[..last_raw] {
            chunk.edges = Edges::Raw;
            (chunk.base_offset, chunk.next_offset) = (Offset::ZERO, Offset::ZERO);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::LogSpec;
    use crate::types::{LeaderEpoch, Position, SegmentId};
    use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
    use wire::kafka::compression::Codec;
    use wire::kafka::record_batch::set_base_offset;

    pub(super) fn catalog() -> Catalog {
        let spec = LogSpec { id: LogId(1), name: "t-0".to_owned(), config: LogConfig::default() };
        Catalog { live: [(LogId(1), spec)].into(), issued_max: LogId(5) }
    }

    pub(super) fn batch(offset: i64, length: usize) -> Bytes {
        let mut builder = BatchBuilder::new(Codec::None);
        builder.push(&NewRecord { value: Some(&vec![offset as u8; length]), ..NewRecord::default() });
        let mut bytes = builder.build().unwrap().to_vec();
        set_base_offset(&mut bytes, offset);
        bytes.into()
    }

    pub(super) fn append(
        position: u64,
        offset: i64,
        total: usize,
        fragment: std::ops::Range<usize>,
    ) -> Entry {
        Entry {
            kind: EntryKind::Append,
            log: LogId(1),
            segment: SegmentId::new(0, 0),
            position: Position(position + fragment.start as u64),
            offset: Offset(offset),
            batch_bytes: total as u32,
            fragment_start: fragment.start as u32,
            epoch: LeaderEpoch(0),
            length: fragment.len() as u32,
        }
    }

    pub(super) fn lsn(sequence: u64) -> Lsn {
        Lsn { sequence, entry: 0 }
    }

    pub(super) fn replay(catalog: &Catalog) -> Replay<'_> {
        let reading = ClockReading { now: Timestamp(0), stamp: Timestamp(0) };
        Replay::new(catalog, Rc::default(), Rc::default(), reading)
    }

    #[test]
    fn append_without_last_fragment_is_discarded() {
        let catalog = catalog();
        let mut replay = replay(&catalog);
        let (first, second) = (batch(0, 50), batch(1, 500));
        replay.entry(lsn(1), &append(0, 0, first.len(), 0..first.len()), first.clone()).unwrap();
        let at = first.len() as u64;
        replay.entry(lsn(2), &append(at, 1, second.len(), 0..300), second.slice(..300)).unwrap();
        let core = replay.finish().unwrap().remove(&LogId(1)).unwrap();
        assert_eq!((core.end, core.flushed, core.dirty_bytes), (Offset(1), Offset(1), at));
        assert_eq!(core.cached_bytes(SegmentId::new(0, 0), 0, u64::MAX), [first]);
    }

    #[test]
    fn fragments_are_reassembled() {
        let catalog = catalog();
        let mut replay = replay(&catalog);
        let bytes = batch(0, 500);
        for (number, range) in [(1, 0..200), (2, 200..400), (3, 400..bytes.len())] {
            let piece = bytes.slice(range.clone());
            replay.entry(lsn(number), &append(0, 0, bytes.len(), range), piece).unwrap();
        }
        let core = replay.finish().unwrap().remove(&LogId(1)).unwrap();
        assert_eq!(core.end, Offset(1));
        assert_eq!(core.cached_bytes(SegmentId::new(0, 0), 0, u64::MAX).concat(), bytes);
        assert_eq!(core.tail.find_batch(Offset(0)), Some(0));
    }

    #[test]
    fn replay_is_linear_in_segment_count() {
        const SEGMENTS: i64 = 60_000;
        let catalog = catalog();
        let batches: Vec<Bytes> = (0..SEGMENTS).map(|offset| batch(offset, 10)).collect();
        let started = std::time::Instant::now();
        let mut replay = replay(&catalog);
        for (offset, bytes) in (0..).zip(&batches) {
            let entry = append(0, offset, bytes.len(), 0..bytes.len());
            let entry = Entry { segment: SegmentId::new(offset, 0), ..entry };
            replay.entry(lsn(1 + offset as u64), &entry, bytes.clone()).unwrap();
        }
        let core = replay.finish().unwrap().remove(&LogId(1)).unwrap();
        assert_eq!((core.segments.len() as i64, core.end), (SEGMENTS, Offset(SEGMENTS)));
        // A quadratic replay takes at least half a minute. The bound leaves room for a busy machine.
        assert!(started.elapsed().as_secs() < 15, "{:?}", started.elapsed());
    }

    #[test]
    fn fully_deleted_segment_is_removed_again_on_replay() {
        let catalog = catalog();
        let (first, second) = (batch(0, 50), batch(1, 50));
        let deleted = Entry { kind: EntryKind::LogStart, offset: Offset(1), ..append(0, 0, 0, 0..0) };
        let next = Entry { segment: SegmentId::new(1, 0), ..append(0, 1, second.len(), 0..second.len()) };
        for has_later_append in [false, true] {
            let mut replay = replay(&catalog);
            replay.entry(lsn(1), &append(0, 0, first.len(), 0..first.len()), first.clone()).unwrap();
            replay.entry(lsn(2), &deleted, Bytes::new()).unwrap();
            if has_later_append {
                replay.entry(lsn(3), &next, second.clone()).unwrap();
            }
            let core = replay.finish().unwrap().remove(&LogId(1)).unwrap();
            assert_eq!((core.segments.len(), core.active().id), (1, SegmentId::new(1, 0)));
            assert_eq!(core.pending_deletion, [SegmentId::new(0, 0)]);
        }
    }

    #[test]
    fn append_with_gap_is_corrupt() {
        let catalog = catalog();
        let bytes = batch(3, 50);
        let error = replay(&catalog).entry(lsn(1), &append(0, 3, bytes.len(), 0..bytes.len()), bytes.clone());
        assert!(matches!(error, Err(ReplayError::Corrupt(_))));
        let error = replay(&catalog).entry(lsn(1), &append(0, 0, 99, 0..99), bytes.slice(..99));
        assert!(matches!(error, Err(ReplayError::Corrupt(_))), "the entry's length differs from its batch's");
    }

    #[test]
    fn carried_block_fills_only_gaps() {
        let mut partial =
            RecoveringLog::new(LogCore::new("t-0", Rc::default(), Rc::default(), Rc::default()), lsn(100));
        let whole: Bytes = (0..100u8).collect::<Vec<u8>>().into();
        let carry = |range: std::ops::Range<usize>| Entry {
            kind: EntryKind::Carry,
            ..append(range.start as u64, 0, 0, 0..0)
        };
        let piece = |entry: Entry, range: std::ops::Range<usize>| (entry, whole.slice(range));
        for (sequence, (entry, bytes)) in [
            piece(append(20, 0, 20, 0..20), 20..40),
            piece(append(60, 0, 10, 0..10), 60..70),
            piece(carry(10..30), 10..30),
            piece(carry(10..90), 10..90),
        ]
        .into_iter()
        .enumerate()
        {
            partial.overlay(sequence as u64, &entry, bytes);
        }
        let mut at = 10;
        for chunk in &partial.chunks {
            assert_eq!((chunk.at.position, u64::from(chunk.bytes[0])), (at, at));
            at = chunk.end();
        }
        assert_eq!(at, 90);
    }

    #[test]
    fn unknown_logs_are_distinguished_from_deleted_logs() {
        let catalog = catalog();
        let bytes = batch(0, 50);
        let entry = |id| Entry { log: LogId(id), ..append(0, 0, bytes.len(), 0..bytes.len()) };
        let mut replay = replay(&catalog);
        assert!(!replay.entry(lsn(1), &entry(4), bytes.clone()).unwrap());
        assert!(replay.deleted.contains(&LogId(4)));
        let error = replay.entry(lsn(2), &entry(6), bytes.clone());
        assert!(matches!(error, Err(ReplayError::UnknownLog { id: LogId(6), .. })));
    }

    #[test]
    fn retry_matches_replayed_batch_despite_recompression() {
        use crate::producer_state::{ContentCrc, ProducerCheck};
        let producer = wire::kafka::batch_builder::Producer { id: 5, epoch: 0, base_sequence: 0 };
        let [sent, stored] = [Codec::Gzip, Codec::None].map(|codec| {
            let mut builder = BatchBuilder::new(codec).producer(producer);
            builder.push(&NewRecord::default());
            builder.build().unwrap()
        });
        let catalog = catalog();
        let mut replay = replay(&catalog);
        replay.entry(lsn(1), &append(0, 0, stored.len(), 0..stored.len()), stored).unwrap();
        let sent = BatchHeader::peek(&sent).unwrap();
        let retry = ProducerBatch::from_header(&sent, ClientKey::UNKNOWN).unwrap().unwrap();
        let found = replay.finish().unwrap()[&LogId(1)].producers.check(&retry);
        assert!(
            matches!(found, ProducerCheck::Duplicate(first) if first.content.may_match(ContentCrc::from_header(&sent)))
        );
    }
}
