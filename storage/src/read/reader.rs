//! From an offset to bytes: slices of memory for the newest batches, ranges of files for older ones.
//!
//! Nothing is copied: a part in memory is a slice of a commit buffer, a part in a file is for the network to send
//! from the page cache. A read is of whole batches at its start and ends at a batch's end where that is known for
//! free; a cut last batch is normal in Kafka's protocol. Parts lie wholly below the flushed offset.
//!
//! The bytes of a segment never change, they only leave the log. So a read goes on whatever happens meanwhile, and asks once, at its
//! end, whether they are still there; when compaction has replaced them it begins again.

use std::cell::Cell;
use std::ops::{ControlFlow, Range};
use std::rc::Rc;

use reactor::File;
use reactor::planted::{Planted, planted};
use wire::kafka::record_batch::BatchHeader;

use super::parts::{Read, ReadPart, ReadPlace};
use crate::error::{ReadError, StorageError};
use crate::fair_turns::FairTurn;
use crate::limits::{CHECK_BYTES, CHECKED_A_TURN_BYTES, READ_PARTS_MAX, WALK_BYTES};
use crate::log_state::offset_index::{IndexEntry, OffsetIndex};
use crate::log_state::segment::Segment;
use crate::log_state::tail::Place;
use crate::log_state::{Health, LogCore};
use crate::options::Direct;
use crate::segments::cold_indexes;
use crate::segments::first_read;
use crate::segments::segment_reader::SegmentReader;
use crate::shard_state::cold_segments::{ColdIndexes, Way};
use crate::shard_state::handle::{Log, Sight};
use crate::types::{Offset, SegmentId};

/// What a look at memory decided.
enum Plan {
    Done(Read),
    Segment(Wanted),
}

/// What is to be read of a segment.
#[derive(Clone, Copy)]
struct Wanted {
    from: Offset,
    limit: Offset,
    max_bytes: usize,
    /// The segment, and how far it is flushed.
    end: Place,
    /// Where to begin the search, if its indexes are in memory.
    floor: Option<u64>,
}

/// A batch found in a segment.
#[derive(Clone, Copy)]
struct Found {
    segment_id: SegmentId,
    position: u64,
    size: u64,
    limit: Offset,
}

/// The turn to look at what was not looked at in this life: a few at a time, for it takes memory and the device, and what one has
/// looked at the next need not. Whoever has looked at much waits for the next one, and clients take turns, so nobody waits for all
/// that others want, on however many connections.
struct Turn<'a> {
    log: &'a Log,
    had: Option<FairTurn>,
    /// Bytes that may yet be looked at.
    left: usize,
}

impl<'a> Turn<'a> {
    fn new(log: &'a Log) -> Self {
        Self { log, had: None, left: 0 }
    }

    /// Whether it need not be waited for.
    fn is_here(&mut self) -> bool {
        if self.left == 0 {
            self.had = None;
            self.had = self.log.store.cold_reads.take_now(self.log.reader);
            self.left = self.had.as_ref().map_or(0, |_| CHECKED_A_TURN_BYTES);
        }
        self.had.is_some()
    }

    async fn take(&mut self) {
        if !self.is_here() {
            self.had = Some(self.log.store.cold_reads.take(self.log.reader).await);
            self.left = CHECKED_A_TURN_BYTES;
        }
    }

    /// So many bytes were looked at.
    fn used(&mut self, bytes: usize) {
        self.left = self.left.saturating_sub(bytes);
    }
}

/// See [`Log::read`].
pub(crate) async fn read(
    log: &Log,
    from: Offset,
    max_bytes: usize,
    up_to: Offset,
) -> Result<Read, ReadError> {
    if log.sight == Sight::Committed && log.cell.core.borrow().config.compaction.is_some() {
        log.cell.core.borrow_mut().cleaning_mut().read_at = Some(reactor::now());
    }
    let mut at = from;
    loop {
        let wanted = match plan(log, at, max_bytes, up_to)? {
            Plan::Done(read) => return Ok(read),
            Plan::Segment(wanted) => wanted,
        };
        let swaps = log.cell.core.borrow().swaps();
        let read = read_segment(log, wanted).await;
        let core = log.cell.core.borrow();
        if from < core.start && core.health != Health::Gone {
            return Err(ReadError::OffsetOutOfRange { start: core.start, end: core.end });
        }
        // If not, a failure says nothing of the disk.
        if core.has_bytes(wanted.end) {
            match read? {
                ControlFlow::Break(read) => return Ok(read),
                ControlFlow::Continue(behind_hole) => at = behind_hole,
            }
        } else if core.swaps() == swaps {
            return Err(ReadError::Gone);
        }
    }
}

/// What was read, or where to go on behind a hole.
async fn read_segment(log: &Log, wanted: Wanted) -> Result<ControlFlow<Read, Offset>, StorageError> {
    let (segment_id, mut turn) = (wanted.end.segment, Turn::new(log));
    let mut reader = SegmentReader::new(log, segment_id, wanted.end.position);
    let mut cold = None;
    if wanted.floor.is_none() {
        if !log.store.cold.has_indexes(log, segment_id) {
            turn.take().await;
        }
        cold = Some(cold_indexes::indexes(log, segment_id).await?);
    }
    let Some((position, header)) = find_or_repair(log, &mut reader, wanted, &mut cold).await? else {
        return Ok(ControlFlow::Break(Read::default()));
    };
    if header.next_offset() > wanted.limit.0 {
        // Nothing of the batch is shown yet, if it is what it says.
        turn.take().await;
        return reader.check_anew(position, &header).await.map(|()| ControlFlow::Break(Read::default()));
    }
    let is_passed_over = header.next_offset() < wanted.limit.0 && log.sight == Sight::Committed;
    if header.is_hole() && is_passed_over && !planted(Planted::ReaderStandsAtHole) {
        // Who believed a damaged one would pass over records.
        reader.check_anew(position, &header).await?;
        reactor::give_way().await;
        return Ok(ControlFlow::Continue(Offset(header.next_offset())));
    }
    let found = Found { segment_id, position, size: header.size as u64, limit: wanted.limit };
    let offsets = cold.as_ref().map(|cold| &cold.offsets);
    let gather = |core: &LogCore, segment: &Segment, file: Option<&File>| {
        gather(core, segment, found, wanted.max_bytes, offsets, file)
    };
    let gathered = with_file_if_needed(log, segment_id, gather).await?;
    let more_left = gathered.more;
    let read = look_at(&mut turn, &mut reader, (position, &header), gathered).await?;
    let at = Some(ReadPlace::new(segment_id, position));
    Ok(ControlFlow::Break(Read { at, first_bytes: header.size, more: more_left || read.more, ..read }))
}

/// The batch that a read begins with. When it is not found by indexes from files it may be these that are wrong.
async fn find_or_repair(
    log: &Log,
    reader: &mut SegmentReader<'_>,
    Wanted { from, end, floor, .. }: Wanted,
    cold: &mut Option<Rc<ColdIndexes>>,
) -> Result<Option<(u64, BatchHeader)>, StorageError> {
    let mut look = async |cold: Option<&ColdIndexes>| {
        let relative = from.relative_to(end.segment.base).unwrap_or(0);
        let floor = floor.or(cold.map(|cold| cold.offsets.floor(relative).0)).unwrap_or(0);
        find(reader, from, floor, end.position, anchors(log, end.segment, floor, cold)).await
    };
    let error = match look(cold.as_deref()).await {
        Err(error) if cold.is_some() && !error.is_shortage() && log.cell.core.borrow().has_bytes(end) => {
            error
        }
        found => return found,
    };
    if !cold_indexes::repair(log, end.segment).await.is_ok_and(|repaired| repaired) {
        return Err(error);
    }
    *cold = Some(cold_indexes::indexes(log, end.segment).await?);
    look(cold.as_deref()).await
}

/// What `take` makes of a segment. It gets the file only if memory does not have everything, which needs no descriptor; and what memory
/// has given up is in a file.
async fn with_file_if_needed(
    log: &Log,
    segment_id: SegmentId,
    take: impl Fn(&LogCore, &Segment, Option<&File>) -> Option<Read>,
) -> Result<Read, StorageError> {
    let take = |file: Option<&File>| {
        let core = log.cell.core.borrow();
        let segment = core.segment(segment_id).filter(|_| core.health != Health::Gone);
        segment.map(|segment| take(&core, segment, file)).ok_or(StorageError::Gone)
    };
    if let Some(read) = take(None)? {
        return Ok(read);
    }
    let file = log.store.cold.file(log, segment_id, Way::Send).await?;
    take(Some(&file))?.ok_or_else(|| {
        StorageError::corrupt(log.folder(), format!("bytes of segment {segment_id} are nowhere"))
    })
}

/// See [`Log::read_again`].
pub(crate) async fn read_again(
    log: &Log,
    at: ReadPlace,
    skipped: u64,
    max_bytes: usize,
) -> Result<Read, ReadError> {
    let range = at.position + skipped..at.position + skipped + max_bytes as u64;
    let end = Place { segment: at.segment, position: range.end };
    let position = range.start;
    let read = read_range(log, at, range).await;
    if log.cell.core.borrow().has_bytes(end) {
        return Ok(read?);
    }
    let file = log.store.cleaner.replaced(log.id(), at.segment).ok_or(ReadError::Gone)?;
    Ok(Read { at: Some(at), ..Read::of(vec![ReadPart::File { file, position, len: max_bytes }]) })
}

async fn read_range(log: &Log, mut at: ReadPlace, range: Range<u64>) -> Result<Read, StorageError> {
    let end = Cell::new(0);
    let take = |core: &LogCore, segment: &Segment, file: Option<&File>| {
        end.set(core.flushed_bytes(segment));
        parts(core, segment, (range.clone(), range.end), file).map(Read::of)
    };
    let read = with_file_if_needed(log, at.segment, take).await?;
    if read.parts.iter().any(|part| matches!(part, ReadPart::File { .. })) {
        let (mut reader, mut turn) = (SegmentReader::new(log, at.segment, end.get()), Turn::new(log));
        while at.checked < range.end {
            at.checked = if let Some(checked) = reader.checked_from(at.checked) {
                checked.to
            } else {
                turn.take().await;
                let size = reader.checked(at.checked, None).await?.size;
                turn.used(size);
                at.checked + size as u64
            };
            reactor::give_way().await;
        }
    }
    Ok(Read { at: Some(at), ..read })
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
        return Ok(Plan::Done(Read::default()));
    }
    if let Some(index) = core.tail.batch_of(from) {
        return Ok(Plan::Done(from_memory(&core, index, max_bytes, limit)));
    }
    let segment = &core.segments[core.segment_index(from)];
    let relative = from.relative_to(segment.id.base).unwrap_or(0);
    let floor = segment.indexes.as_ref().map(|indexes| indexes.offsets.floor(relative).0);
    // A segment that is not finished has its indexes in memory; without any it is small or empty.
    let floor = if segment.id == core.active().id { floor.or(Some(0)) } else { floor };
    let end = core.flushed_bytes(segment);
    Ok(Plan::Segment(Wanted {
        from,
        limit,
        max_bytes,
        end: Place { segment: segment.id, position: end },
        floor,
    }))
}

/// Whole batches of one segment from memory.
fn from_memory(core: &LogCore, index: usize, max_bytes: usize, limit: Offset) -> Read {
    let mut parts = Vec::new();
    let (mut bytes, mut whole, mut whole_bytes, mut first_bytes) = (0, 0, 0, 0);
    let mut next_offset = limit;
    let at = core.tail.from(index).next().map(|first| first.at);
    for chunk in core.tail.from(index) {
        let is_beside = at.is_some_and(|at| at.segment == chunk.at.segment);
        let is_enough = bytes + chunk.bytes.len() > max_bytes || parts.len() >= READ_PARTS_MAX.count();
        if !is_beside || chunk.next_offset > limit || (whole > 0 && is_enough) {
            break;
        }
        bytes += chunk.bytes.len();
        parts.push(ReadPart::Memory(chunk.bytes.clone()));
        if chunk.edges.ends() {
            if whole == 0 {
                first_bytes = bytes;
            }
            (whole, whole_bytes, next_offset) = (parts.len(), bytes, chunk.next_offset);
            if bytes >= max_bytes {
                break;
            }
        }
    }
    parts.truncate(whole);
    let at = at.filter(|_| whole > 0).map(|Place { segment, position }| ReadPlace::new(segment, position));
    Read { parts, bytes: whole_bytes, first_bytes, at, more: next_offset < limit }
}

/// What the index says of the batch at `floor`: its last offset. Of the first batch, its first.
#[derive(Clone, Copy)]
enum Anchor {
    First(i64),
    Last(i64),
    Unknown,
}

/// What the index says of the batches around an offset.
#[derive(Clone, Copy)]
struct Anchors {
    floor: Anchor,
    /// Position and last offset of the next one that the index names, if it is far.
    next: Option<(u64, i64)>,
}

fn anchors(log: &Log, segment_id: SegmentId, floor: u64, cold: Option<&ColdIndexes>) -> Anchors {
    let core = log.cell.core.borrow();
    let own = core.segment(segment_id).and_then(|segment| segment.indexes.as_ref()).map(|own| &own.offsets);
    let entries = cold.map(|cold| &cold.offsets).or(own).map_or(&[][..], OffsetIndex::entries);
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
        next: next.filter(|(position, _)| *position > floor + WALK_BYTES as u64),
    }
}

/// What was gathered, with what was not looked at in this life looked at.
async fn look_at(
    turn: &mut Turn<'_>,
    reader: &mut SegmentReader<'_>,
    at: (u64, &BatchHeader),
    gathered: Read,
) -> Result<Read, StorageError> {
    let mut read = gathered;
    read_first(turn, reader, at, &mut read).await?;
    if let Some(good) = check(turn, reader, at, &mut read).await? {
        read.cut(good);
    }
    Ok(read)
}

/// Reads what lies in the file and was not looked at in this life, see [`first_read`].
async fn read_first(
    turn: &mut Turn<'_>,
    reader: &SegmentReader<'_>,
    (position, header): (u64, &BatchHeader),
    read: &mut Read,
) -> Result<(), StorageError> {
    let Some(ReadPart::File { file, len, .. }) = read.parts.first() else { return Ok(()) };
    let (file, end) = (file.clone(), position + *len as u64);
    // What little follows what was looked at is looked at through the page cache: a range seldom ends with a batch, and who asks for
    // the same again would wait for the device each time.
    let is_known =
        || reader.checked_from(position).is_some_and(|checked| checked.to + WALK_BYTES as u64 >= end);
    if is_known() || turn.log.store.options.direct == Direct::Off {
        return Ok(());
    }
    if !turn.is_here() {
        read.end_with_file(header.size);
        turn.take().await;
        if is_known() {
            return Ok(());
        }
    }
    // If it cannot be opened so, reading it the other way tells why.
    let Ok(to_read) = reader.file_for_first_read().await else { return Ok(()) };
    // What is wrong behind the first batch is told by the other way, too, and where it begins.
    let Ok(first) = first_read::read(reader, &to_read, position..end, header.base_offset).await else {
        return Ok(());
    };
    turn.used((first.end - position) as usize);
    if first.end == position {
        return Ok(());
    }
    let mut parts: Vec<ReadPart> = first.parts.into_iter().map(ReadPart::Memory).collect();
    let rest = read.parts.split_off(1);
    if first.end < end && !(first.cut && rest.is_empty()) {
        parts.push(ReadPart::File { file, position: first.end, len: (end - first.end) as usize });
    }
    parts.extend(rest);
    *read = Read { more: read.more, ..Read::of(parts) };
    Ok(())
}

/// Looks at the batches of which a read has bytes from a file, those that were not looked at in this life: a client may
/// not check them, and cannot check their offsets. What is read here is in the page cache when it is sent. Answers how many bytes
/// lie before damage, if there is any behind the first batch: whoever asks for what follows hears of it.
async fn check(
    turn: &mut Turn<'_>,
    reader: &mut SegmentReader<'_>,
    (position, header): (u64, &BatchHeader),
    read: &mut Read,
) -> Result<Option<usize>, StorageError> {
    let Some(length) = read.bytes_to_file_end() else { return Ok(None) };
    let end = position + length as u64;
    reader.read_ahead(length.min(CHECK_BYTES));
    let begin = position;
    let (mut position, mut expected) = (position, Some(header.base_offset));
    while position < end {
        if let Some(checked) = reader.checked_from(position) {
            (position, expected) = (checked.to, Some(checked.next_offset));
            continue;
        }
        if !turn.is_here() {
            read.end_with_file(header.size);
            reader.forget();
            turn.take().await;
            continue;
        }
        let header = match reader.checked(position, expected).await {
            Ok(header) => header,
            Err(StorageError::Gone) => return Err(StorageError::Gone),
            Err(_) if position > begin => return Ok(Some((position - begin) as usize)),
            Err(error) => return Err(error),
        };
        turn.used(header.size);
        (position, expected) = (position + header.size as u64, Some(header.next_offset()));
        if reactor::should_yield() {
            reactor::yield_now().await;
        }
    }
    Ok(None)
}

/// Walks from `floor` to the batch that holds `from`, or the first one after it. Where entries of the index lie far apart it looks at
/// the next one first: a read ends there if it can ([`gather`]), and the one that follows it need not go through all that is between.
async fn find(
    reader: &mut SegmentReader<'_>,
    from: Offset,
    floor: u64,
    end: u64,
    Anchors { floor: anchor, next }: Anchors,
) -> Result<Option<(u64, BatchHeader)>, StorageError> {
    if let Some((position, last_offset)) = next.filter(|(position, _)| *position < end)
        && let Ok(header) = reader.following(position, None).await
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
        let header = reader.following(position, expected).await?;
        if let Anchor::Last(offset) = anchor
            && position == floor
            && header.last_offset() != offset
        {
            return Err(reader.damaged(position, &format!("a batch does not end at offset {offset}")));
        }
        if header.last_offset() >= from.0 {
            // Logs are dense: a batch that begins above was looked for in the wrong place.
            if header.base_offset > from.0 {
                return Err(reader.damaged(position, &format!("offset {from} is not where it should be")));
            }
            // Its checksum is looked at with those of what is read behind it.
            return Ok(Some((position, header)));
        }
        // Where it ends and the next one begins agree, or that one is refused: what else it holds is not asked for.
        expected = Some(header.next_offset());
        if position + header.size as u64 >= end {
            // There is no next one.
            reader.check_anew(position, &header).await?;
        }
        position += header.size as u64;
        if reactor::should_yield() {
            reactor::yield_now().await;
        }
    }
    Ok(None)
}

/// The parts from a found batch on, in its segment; none as for [`parts`].
fn gather(
    core: &LogCore,
    segment: &Segment,
    found: Found,
    max_bytes: usize,
    cold: Option<&OffsetIndex>,
    file: Option<&File>,
) -> Option<Read> {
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
    let read = Read::of(parts(core, segment, (found.position..end, first_end), file)?);
    let more = found.position + (read.bytes as u64) < limit_end || segment.next_offset < found.limit;
    Some(Read { more, ..read })
}

/// A range of a segment, from memory as far as that has it. It may end at `enough` when it has very many parts. None when there are
/// bytes that neither memory nor the file has.
fn parts(
    core: &LogCore,
    segment: &Segment,
    (range, enough): (Range<u64>, u64),
    file: Option<&File>,
) -> Option<Vec<ReadPart>> {
    let in_file = segment.written.max(segment.safe);
    let mut parts = Vec::new();
    let Range { start: mut at, end } = range;
    while at < end {
        if at >= enough && parts.len() >= READ_PARTS_MAX.count() {
            break;
        }
        let memory = core.memory_until(segment.id, at..end, enough);
        if !memory.is_empty() {
            at += memory.iter().map(|bytes| bytes.len() as u64).sum::<u64>();
            parts.extend(memory.into_iter().map(ReadPart::Memory));
            continue;
        }
        let next = core.tail.from(core.tail.index_of(Place { segment: segment.id, position: at })).next();
        let next = next.filter(|chunk| chunk.at.segment == segment.id);
        let next = next.map_or(end, |chunk| chunk.at.position);
        let stop = end.min(in_file).min(next);
        let file = file.filter(|_| stop > at)?;
        parts.push(ReadPart::File { file: file.share(), position: at, len: (stop - at) as usize });
        at = stop;
    }
    Some(parts)
}
