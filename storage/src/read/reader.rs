//! Reads a log from an offset, returning slices of memory for recent batches and file ranges for older ones.
//!
//! Nothing is copied: a memory part is a slice of a commit buffer, and a file part is sent from the page
//! cache by the network layer. A read starts at a batch boundary and ends at one if that is known at no cost.
//! A partial last batch is normal in the Kafka protocol. All parts are below the flushed offset.
//!
//! The bytes of a segment never change; they can only be removed from the log. A read therefore proceeds
//! regardless of concurrent changes, and checks once at the end that its bytes are still in the log. If
//! compaction has replaced them, it starts over.

use std::cell::Cell;
use std::ops::{ControlFlow, Range};
use std::rc::Rc;

use futures_util::future::LocalBoxFuture;
use reactor::File;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::resource::FairPermit;
use wire::kafka::record_batch::BatchHeader;

use super::parts::{LogRead, ReadPart, ReadPosition};
use crate::error::{ReadError, StorageError};
use crate::limits::{COLD_READ_BYTES_PER_PERMIT, HEADER_SCAN_BYTES, READ_PARTS_MAX, VALIDATION_READ_BYTES};
use crate::log_state::offset_index::{IndexEntry, OffsetIndex};
use crate::log_state::segment::Segment;
use crate::log_state::tail::LogPosition;
use crate::log_state::{Health, LogCore};
use crate::options::DirectIo;
use crate::segments::cold_indexes;
use crate::segments::first_read;
use crate::segments::segment_reader::SegmentReader;
use crate::shard_state::cold_segments::{ColdIndexes, ReadMode};
use crate::shard_state::handle::{Log, Visibility};
use crate::types::{Offset, SegmentId};

/// The outcome of checking the in-memory state: either the result, or a segment to read.
enum Plan {
    Done(LogRead),
    Segment(SegmentRequest),
}

/// The parameters for reading from one segment.
#[derive(Clone, Copy)]
struct SegmentRequest {
    from: Offset,
    limit: Offset,
    max_bytes: usize,
    /// The segment, and the position up to which it is flushed.
    end: LogPosition,
    /// The position from which to scan, if the segment's indexes are in memory.
    floor: Option<u64>,
}

/// The first batch of a read, located in its segment.
#[derive(Clone, Copy)]
struct FoundBatch {
    segment_id: SegmentId,
    position: u64,
    size: u64,
    limit: Offset,
}

/// A renewable permit to validate segment data that has not been validated since startup.
///
/// Only a few reads validate at a time, because that takes memory and disk bandwidth, and because the next
/// reader can skip what was already validated. A read must reacquire the permit after a fixed number of
/// bytes, so no client waits for all the reads of another, however many connections that one has.
struct ColdReadPermit<'a> {
    log: &'a Log,
    held: Option<FairPermit>,
    /// The bytes that may still be validated under the current permit.
    remaining_bytes: usize,
}

impl<'a> ColdReadPermit<'a> {
    fn new(log: &'a Log) -> Self {
        Self { log, held: None, remaining_bytes: 0 }
    }

    /// Renews the permit without waiting if it is used up. Returns whether a permit is held.
    fn try_acquire(&mut self) -> bool {
        if self.remaining_bytes == 0 {
            self.held = None;
            self.held = self.log.store.cold_reads.try_acquire(self.log.reader);
            self.remaining_bytes = self.held.as_ref().map_or(0, |_| COLD_READ_BYTES_PER_PERMIT);
        }
        self.held.is_some()
    }

    async fn acquire(&mut self) {
        if !self.try_acquire() {
            self.held = Some(self.log.store.cold_reads.acquire(self.log.reader).await);
            self.remaining_bytes = COLD_READ_BYTES_PER_PERMIT;
        }
    }

    /// Records that `bytes` were validated.
    fn consume(&mut self, bytes: usize) {
        self.remaining_bytes = self.remaining_bytes.saturating_sub(bytes);
    }
}

/// See [`Log::read`].
pub(crate) async fn read(
    log: &Log,
    from: Offset,
    max_bytes: usize,
    up_to: Offset,
) -> Result<LogRead, ReadError> {
    if log.visibility == Visibility::Committed && log.cell.core.borrow().config.compaction.is_some() {
        log.cell.core.borrow_mut().cleaner_mut().last_read_at = Some(reactor::now());
    }
    let mut at = from;
    loop {
        let request = match plan(log, at, max_bytes, up_to)? {
            Plan::Done(read) => return Ok(read),
            Plan::Segment(request) => request,
        };
        let swaps = log.cell.core.borrow().swaps();
        let read = read_segment(log, request).await;
        let core = log.cell.core.borrow();
        if from < core.start && core.health != Health::Gone {
            return Err(ReadError::OffsetOutOfRange { start: core.start, end: core.end });
        }
        // If the bytes have left the log, a read error does not indicate a disk problem.
        if core.contains_position(request.end) {
            match read? {
                ControlFlow::Break(read) => return Ok(read),
                ControlFlow::Continue(next_offset) => at = next_offset,
            }
        } else if core.swaps() == swaps {
            return Err(ReadError::Gone);
        }
    }
}

/// Reads from one segment. Returns `Continue` with the next offset if the read starts at an empty batch that
/// should be skipped.
#[inline(never)]
fn read_segment(
    log: &Log,
    request: SegmentRequest,
) -> LocalBoxFuture<'_, Result<ControlFlow<LogRead, Offset>, StorageError>> {
    Box::pin(async move {
        let (segment_id, mut permit) = (request.end.segment, ColdReadPermit::new(log));
        let mut reader = SegmentReader::new(log, segment_id, request.end.position);
        let mut cold = None;
        if request.floor.is_none() {
            if !log.store.cold.has_indexes(log, segment_id) {
                permit.acquire().await;
            }
            cold = Some(cold_indexes::load(log, segment_id).await?);
        }
        let Some((position, header)) = find_or_repair(log, &mut reader, request, &mut cold).await? else {
            return Ok(ControlFlow::Break(LogRead::default()));
        };
        if header.next_offset() > request.limit.0 {
            // The batch is not visible yet. Verify its CRC, in case the header is corrupt.
            permit.acquire().await;
            return reader
                .revalidate(position, &header)
                .await
                .map(|()| ControlFlow::Break(LogRead::default()));
        }
        let may_skip = header.next_offset() < request.limit.0 && log.visibility == Visibility::Committed;
        if header.is_empty_batch() && may_skip && !is_injected(InjectedBug::ReaderStuckAtEmptyBatch) {
            // Verify the CRC first, since a corrupt header could cause records to be skipped.
            reader.revalidate(position, &header).await?;
            reactor::yield_if_needed().await;
            return Ok(ControlFlow::Continue(Offset(header.next_offset())));
        }
        let found = FoundBatch { segment_id, position, size: header.size as u64, limit: request.limit };
        let offsets = cold.as_ref().map(|cold| &cold.offsets);
        let gather = |core: &LogCore, segment: &Segment, file: Option<&File>| {
            gather(core, segment, found, request.max_bytes, offsets, file)
        };
        let gathered = with_file_if_needed(log, segment_id, gather).await?;
        let has_more = gathered.has_more;
        let read = validate(&mut permit, &mut reader, position, &header, gathered).await?;
        let at = Some(ReadPosition::new(segment_id, position));
        Ok(ControlFlow::Break(LogRead {
            at,
            first_batch_bytes: header.size,
            has_more: has_more || read.has_more,
            ..read
        }))
    })
}

/// Locates the first batch of a read. If the lookup fails using index files, they may be corrupt, so it
/// rebuilds them and retries.
async fn find_or_repair(
    log: &Log,
    reader: &mut SegmentReader<'_>,
    SegmentRequest { from, end, floor, .. }: SegmentRequest,
    cold: &mut Option<Rc<ColdIndexes>>,
) -> Result<Option<(u64, BatchHeader)>, StorageError> {
    let mut lookup = async |cold: Option<&ColdIndexes>| {
        let relative = from.relative_to(end.segment.base).unwrap_or(0);
        let floor = floor.or(cold.map(|cold| cold.offsets.floor(relative).0)).unwrap_or(0);
        find(reader, from, floor, end.position, anchors(log, end.segment, floor, cold)).await
    };
    let error = match lookup(cold.as_deref()).await {
        Err(error)
            if cold.is_some()
                && !error.is_resource_exhausted()
                && log.cell.core.borrow().contains_position(end) =>
        {
            error
        }
        found => return found,
    };
    if !cold_indexes::repair(log, end.segment).await.is_ok_and(|repaired| repaired) {
        return Err(error);
    }
    *cold = Some(cold_indexes::load(log, end.segment).await?);
    lookup(cold.as_deref()).await
}

/// Calls `collect` on a segment, first without its file and then, if memory does not hold all the data, with
/// it. Reads served from memory thus need no file descriptor.
async fn with_file_if_needed(
    log: &Log,
    segment_id: SegmentId,
    collect: impl Fn(&LogCore, &Segment, Option<&File>) -> Option<LogRead>,
) -> Result<LogRead, StorageError> {
    let try_collect = |file: Option<&File>| {
        let core = log.cell.core.borrow();
        let segment = core.segment(segment_id).filter(|_| core.health != Health::Gone);
        segment.map(|segment| collect(&core, segment, file)).ok_or(StorageError::Gone)
    };
    if let Some(read) = try_collect(None)? {
        return Ok(read);
    }
    let file = log.store.cold.file(log, segment_id, ReadMode::Sequential).await?;
    try_collect(Some(&file))?.ok_or_else(|| {
        StorageError::corrupt(
            log.dir(),
            format!("data of segment {segment_id} is neither in memory nor in its file"),
        )
    })
}

/// See [`Log::reread`].
pub(crate) async fn reread(
    log: &Log,
    at: ReadPosition,
    skipped: u64,
    max_bytes: usize,
) -> Result<LogRead, ReadError> {
    let range = at.position + skipped..at.position + skipped + max_bytes as u64;
    let end = LogPosition { segment: at.segment, position: range.end };
    let position = range.start;
    let read = read_range(log, at, range).await;
    if log.cell.core.borrow().contains_position(end) {
        return Ok(read?);
    }
    let file = log.store.cleaner.replaced(log.id(), at.segment).ok_or(ReadError::Gone)?;
    Ok(LogRead {
        at: Some(at),
        ..LogRead::from_parts(vec![ReadPart::File { file, position, len: max_bytes }])
    })
}

#[inline(never)]
fn read_range(
    log: &Log,
    mut at: ReadPosition,
    range: Range<u64>,
) -> LocalBoxFuture<'_, Result<LogRead, StorageError>> {
    Box::pin(async move {
        let end = Cell::new(0);
        let collect = |core: &LogCore, segment: &Segment, file: Option<&File>| {
            end.set(core.flushed_bytes(segment));
            parts(core, segment, range.clone(), range.end, file).map(LogRead::from_parts)
        };
        let read = with_file_if_needed(log, at.segment, collect).await?;
        if read.parts.iter().any(|part| matches!(part, ReadPart::File { .. })) {
            let (mut reader, mut permit) =
                (SegmentReader::new(log, at.segment, end.get()), ColdReadPermit::new(log));
            while at.validated_to < range.end {
                at.validated_to = if let Some(checked) = reader.validated_range(at.validated_to) {
                    checked.to
                } else {
                    permit.acquire().await;
                    let size = reader.validated_header(at.validated_to, None).await?.size;
                    permit.consume(size);
                    at.validated_to + size as u64
                };
                reactor::yield_if_needed().await;
            }
        }
        Ok(LogRead { at: Some(at), ..read })
    })
}

fn plan(log: &Log, from: Offset, max_bytes: usize, up_to: Offset) -> Result<Plan, ReadError> {
    let core = log.cell.core.borrow();
    match core.health {
        Health::Gone => return Err(ReadError::Gone),
        Health::Serving | Health::Offline => {}
    }
    if from < core.start || from > core.end {
        return Err(ReadError::OffsetOutOfRange { start: core.start, end: core.end });
    }
    let limit = up_to.min(core.flushed);
    if from >= limit {
        return Ok(Plan::Done(LogRead::default()));
    }
    if let Some(index) = core.tail.find_batch(from) {
        return Ok(Plan::Done(from_memory(&core, index, max_bytes, limit)));
    }
    let segment = &core.segments[core.segment_index(from)];
    let relative = from.relative_to(segment.id.base).unwrap_or(0);
    let floor = segment.indexes.as_ref().map(|indexes| indexes.offsets.floor(relative).0);
    // A segment that is not finished has its indexes in memory; without any it is small or empty.
    let floor = if segment.id == core.active().id { floor.or(Some(0)) } else { floor };
    let end = core.flushed_bytes(segment);
    Ok(Plan::Segment(SegmentRequest {
        from,
        limit,
        max_bytes,
        end: LogPosition { segment: segment.id, position: end },
        floor,
    }))
}

/// Reads whole batches of one segment from the tail cache.
fn from_memory(core: &LogCore, index: usize, max_bytes: usize, limit: Offset) -> LogRead {
    let mut parts = Vec::new();
    let (mut bytes, mut whole, mut whole_bytes, mut first_batch_bytes) = (0, 0, 0, 0);
    let mut next_offset = limit;
    let at = core.tail.iter_from(index).next().map(|first| first.at);
    for chunk in core.tail.iter_from(index) {
        let is_same_segment = at.is_some_and(|at| at.segment == chunk.at.segment);
        let is_enough = bytes + chunk.bytes.len() > max_bytes || parts.len() >= READ_PARTS_MAX.count();
        if !is_same_segment || chunk.next_offset > limit || (whole > 0 && is_enough) {
            break;
        }
        bytes += chunk.bytes.len();
        parts.push(ReadPart::Memory(chunk.bytes.clone()));
        if chunk.edges.ends_batch() {
            if whole == 0 {
                first_batch_bytes = bytes;
            }
            (whole, whole_bytes, next_offset) = (parts.len(), bytes, chunk.next_offset);
            if bytes >= max_bytes {
                break;
            }
        }
    }
    parts.truncate(whole);
    let at = at
        .filter(|_| whole > 0)
        .map(|LogPosition { segment, position }| ReadPosition::new(segment, position));
    LogRead { parts, bytes: whole_bytes, first_batch_bytes, at, has_more: next_offset < limit }
}

/// The expected offset of the batch at the floor position: its last offset according to the index, or the
/// base offset for the segment's first batch.
#[derive(Clone, Copy)]
enum Anchor {
    First(i64),
    Last(i64),
    Unknown,
}

/// What the index knows about the batches around an offset.
#[derive(Clone, Copy)]
struct Anchors {
    floor: Anchor,
    /// The position and last offset of the next indexed batch, if it is far from the floor.
    next: Option<(u64, i64)>,
}

fn anchors(log: &Log, segment_id: SegmentId, floor: u64, cold: Option<&ColdIndexes>) -> Anchors {
    let core = log.cell.core.borrow();
    let in_memory = core
        .segment(segment_id)
        .and_then(|segment| segment.indexes.as_ref())
        .map(|in_memory| &in_memory.offsets);
    let entries = cold.map(|cold| &cold.offsets).or(in_memory).map_or(&[][..], OffsetIndex::entries);
    let last_offset = |entry: &IndexEntry| segment_id.base.0 + i64::from(entry.relative_offset);
    let above = entries.partition_point(|entry| u64::from(entry.position) <= floor);
    let at_floor = entries[..above].last().filter(|entry| u64::from(entry.position) == floor);
    let next = entries.get(above).map(|entry| (u64::from(entry.position), last_offset(entry)));
    Anchors {
        floor: match at_floor {
            _ if floor == 0 => Anchor::First(segment_id.base.0),
            Some(entry) => Anchor::Last(last_offset(entry)),
            None => Anchor::Unknown,
        },
        next: next.filter(|(position, _)| *position > floor + HEADER_SCAN_BYTES as u64),
    }
}

/// Validates the parts of `gathered` that have not been validated since startup, truncating the read at
/// corrupt data.
async fn validate(
    permit: &mut ColdReadPermit<'_>,
    reader: &mut SegmentReader<'_>,
    position: u64,
    header: &BatchHeader,
    gathered: LogRead,
) -> Result<LogRead, StorageError> {
    let mut read = gathered;
    read_first(permit, reader, position, header, &mut read).await?;
    if let Some(valid_bytes) = validate_file_parts(permit, reader, position, header, &mut read).await? {
        read.truncate(valid_bytes);
    }
    Ok(read)
}

/// Reads the leading file part into buffers if it has not been validated since startup. See [`first_read`].
async fn read_first(
    permit: &mut ColdReadPermit<'_>,
    reader: &SegmentReader<'_>,
    position: u64,
    header: &BatchHeader,
    read: &mut LogRead,
) -> Result<(), StorageError> {
    let Some(ReadPart::File { file, len, .. }) = read.parts.first() else { return Ok(()) };
    let (file, end) = (file.clone(), position + *len as u64);
    // A short unvalidated remainder is validated through the page cache instead. A range rarely ends at a
    // batch boundary, so repeating the same read would otherwise hit the device every time.
    let is_validated = || {
        reader.validated_range(position).is_some_and(|checked| checked.to + HEADER_SCAN_BYTES as u64 >= end)
    };
    if is_validated() || permit.log.store.options.direct == DirectIo::Off {
        return Ok(());
    }
    if !permit.try_acquire() {
        read.drop_trailing_memory(header.size);
        permit.acquire().await;
        if is_validated() {
            return Ok(());
        }
    }
    // If the file cannot be opened this way, the regular read reports the error.
    let Ok(to_read) = reader.file_for_first_read().await else { return Ok(()) };
    // The regular read also reports corruption, and finds where it starts.
    let Ok(first) = first_read::read(reader, &to_read, position..end, header.base_offset).await else {
        return Ok(());
    };
    permit.consume((first.end - position) as usize);
    if first.end == position {
        return Ok(());
    }
    let mut parts: Vec<ReadPart> = first.parts.into_iter().map(ReadPart::Memory).collect();
    let rest = read.parts.split_off(1);
    if first.end < end && !(first.has_partial_batch && rest.is_empty()) {
        parts.push(ReadPart::File { file, position: first.end, len: (end - first.end) as usize });
    }
    parts.extend(rest);
    *read = LogRead { has_more: read.has_more, ..LogRead::from_parts(parts) };
    Ok(())
}

/// Validates the batches that a read takes from a file, unless they have been validated since startup.
///
/// Clients may not verify CRCs, and cannot verify offsets. Validation also loads the data into the page cache
/// before it is sent. If a batch after the first is corrupt, this returns the number of valid bytes before
/// it, and the error is reported to the read that starts there.
async fn validate_file_parts(
    permit: &mut ColdReadPermit<'_>,
    reader: &mut SegmentReader<'_>,
    position: u64,
    header: &BatchHeader,
    read: &mut LogRead,
) -> Result<Option<usize>, StorageError> {
    let Some(length) = read.bytes_to_file_end() else { return Ok(None) };
    let end = position + length as u64;
    reader.set_read_size(length.min(VALIDATION_READ_BYTES));
    let begin = position;
    let (mut position, mut expected) = (position, Some(header.base_offset));
    while position < end {
        if let Some(checked) = reader.validated_range(position) {
            (position, expected) = (checked.to, Some(checked.next_offset));
            continue;
        }
        if !permit.try_acquire() {
            read.drop_trailing_memory(header.size);
            reader.release();
            permit.acquire().await;
            continue;
        }
        let header = match reader.validated_header(position, expected).await {
            Ok(header) => header,
            Err(StorageError::Gone) => return Err(StorageError::Gone),
            Err(_) if position > begin => return Ok(Some((position - begin) as usize)),
            Err(error) => return Err(error),
        };
        permit.consume(header.size);
        (position, expected) = (position + header.size as u64, Some(header.next_offset()));
        if reactor::should_yield() {
            reactor::yield_now().await;
        }
    }
    Ok(None)
}

/// Scans from `floor` to the batch that contains `from`.
///
/// If index entries are far apart, it tries the next indexed batch first. [`gather`] ends reads at indexed
/// batches when it can, so a sequential reader avoids rescanning the gap.
async fn find(
    reader: &mut SegmentReader<'_>,
    from: Offset,
    floor: u64,
    end: u64,
    Anchors { floor: anchor, next }: Anchors,
) -> Result<Option<(u64, BatchHeader)>, StorageError> {
    if let Some((position, last_offset)) = next.filter(|(position, _)| *position < end)
        && let Ok(header) = reader.next_header(position, None).await
        && header.last_offset() == last_offset
        && (header.base_offset..=last_offset).contains(&from.0)
    {
        return Ok(Some((position, header)));
    }
    let mut position = floor;
    let mut expected = match anchor {
        Anchor::First(offset) => Some(offset),
        Anchor::Last(_) | Anchor::Unknown => None,
    };
    while position < end {
        let header = reader.next_header(position, expected).await?;
        if let Anchor::Last(offset) = anchor
            && position == floor
            && header.last_offset() != offset
        {
            return Err(reader.corruption(
                position,
                &format!("batch does not end at offset {offset}, as the index claims"),
            ));
        }
        if header.last_offset() >= from.0 {
            // Logs have no gaps, so a batch that starts later means that the scan started at the wrong
            // position.
            if header.base_offset > from.0 {
                return Err(
                    reader.corruption(position, &format!("offset {from} not found at its expected position"))
                );
            }
            // The CRC is verified later, together with the rest of the read.
            return Ok(Some((position, header)));
        }
        // A skipped batch needs no CRC check: only its last offset matters, and the next batch confirms it.
        expected = Some(header.next_offset());
        if position + header.size as u64 >= end {
            // There is no next batch to confirm it.
            reader.revalidate(position, &header).await?;
        }
        position += header.size as u64;
        if reactor::should_yield() {
            reactor::yield_now().await;
        }
    }
    Ok(None)
}

/// Collects the parts of a read, starting at `found`. Returns `None` in the same cases as [`parts`].
fn gather(
    core: &LogCore,
    segment: &Segment,
    found: FoundBatch,
    max_bytes: usize,
    cold: Option<&OffsetIndex>,
    file: Option<&File>,
) -> Option<LogRead> {
    let offsets = segment.indexes.as_ref().map(|indexes| &indexes.offsets).or(cold);
    let first_end = found.position + found.size;
    let limit_end = if found.limit >= segment.next_offset || found.limit == core.flushed {
        core.flushed_bytes(segment)
    } else {
        let relative = found.limit.relative_to(found.segment_id.base).unwrap_or(u32::MAX);
        offsets.map_or(0, |offsets| offsets.floor(relative).0).max(first_end)
    };
    let mut end = limit_end.min(found.position.saturating_add(max_bytes as u64)).max(first_end);
    if end < limit_end
        && let Some(offsets) = offsets
    {
        let entries = offsets.entries();
        let above = entries.partition_point(|entry| u64::from(entry.position) <= end);
        let boundary = entries[..above].last().map_or(0, |entry| u64::from(entry.position));
        if boundary >= first_end {
            end = boundary;
        }
    }
    let read = LogRead::from_parts(parts(core, segment, found.position..end, first_end, file)?);
    let has_more = found.position + (read.bytes as u64) < limit_end || segment.next_offset < found.limit;
    Some(LogRead { has_more, ..read })
}

/// Returns a range of a segment, preferring memory to the file. It may stop after `min_end` if there are very
/// many parts. Returns `None` if some bytes are neither in memory nor available from `file`.
fn parts(
    core: &LogCore,
    segment: &Segment,
    range: Range<u64>,
    min_end: u64,
    file: Option<&File>,
) -> Option<Vec<ReadPart>> {
    let in_file = segment.written.max(segment.synced);
    let mut parts = Vec::new();
    let Range { start: mut at, end } = range;
    while at < end {
        if at >= min_end && parts.len() >= READ_PARTS_MAX.count() {
            break;
        }
        let memory = core.cached_bytes_limited(segment.id, at..end, min_end);
        if !memory.is_empty() {
            at += memory.iter().map(|bytes| bytes.len() as u64).sum::<u64>();
            parts.extend(memory.into_iter().map(ReadPart::Memory));
            continue;
        }
        let next =
            core.tail.iter_from(core.tail.index_of(LogPosition { segment: segment.id, position: at })).next();
        let next = next.filter(|chunk| chunk.at.segment == segment.id);
        let next = next.map_or(end, |chunk| chunk.at.position);
        let stop = end.min(in_file).min(next);
        let file = file.filter(|_| stop > at)?;
        parts.push(ReadPart::File { file: file.share(), position: at, len: (stop - at) as usize });
        at = stop;
    }
    Some(parts)
}
