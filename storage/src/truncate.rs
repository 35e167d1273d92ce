//! Cutting the end of a log, for replication.
//!
//! Crash order: the truncation is an entry of the commit log; when it is durable, memory is cut; a checkpoint follows;
//! only then may the caller stage again, which is when bytes in the segments are overwritten.

use reactor::{File, OpenOptions};

use crate::checkpointer::{Goal, checkpoint};
use crate::cold_segments::segment_path;
use crate::commit_log::format::{Entry, EntryKind};
use crate::error::StorageError;
use crate::limits::BLOCK;
use crate::log::Log;
use crate::segment_reader::SegmentReader;
use crate::tail::Place;
use crate::types::{LeaderEpoch, Offset, Position, SegmentBase};

/// See [`Log::truncate`].
pub(crate) async fn truncate(log: &Log, to: Offset) -> Result<Offset, StorageError> {
    let inner = &log.store;
    let _turn = crate::maintenance::turn(inner).await?;
    inner.commit.all_durable().await?;
    let (base, end) = {
        let core = log.cell.core.borrow();
        log.check_alive(core.health)?;
        if to >= core.end {
            return Ok(core.end);
        }
        // Its segment may be gone.
        if to < core.start {
            return Err(StorageError::OffsetOutOfRange { start: core.start, end: core.end });
        }
        let segment = &core.segments[core.segment_index(to)];
        (segment.base, segment.bytes)
    };
    let (position, batch) = batch_of(log, base, end, to).await?;
    let at = Place { segment: base, position };
    let to = {
        let mut core = log.cell.core.borrow_mut();
        log.check_alive(core.health)?;
        // Also a start that is only staged: its entry comes before this one. And the log cannot end inside the batch that
        // holds its start: what came next would leave a gap.
        let start = core.start_staged;
        if batch < start {
            return Err(StorageError::OffsetOutOfRange { start, end: core.end });
        }
        core.truncating = Some(batch);
        batch
    };
    let entry = Entry {
        kind: EntryKind::Truncate,
        log: log.cell.id,
        segment: base,
        position: Position(position),
        offset: to,
        total: 0,
        fragment_at: 0,
        epoch: LeaderEpoch::NONE,
        length: 0,
    };
    let sequence = inner.commit.note(&log.cell, &entry, &[]);
    inner.commit.durable(sequence).await?;
    {
        let mut core = log.cell.core.borrow_mut();
        log.check_alive(core.health)?;
        core.truncate(to, at);
    }
    inner.cold.forget_log(log.cell.id);
    inner.list(&log.cell);
    checkpoint(inner, Goal::Everything).await?;
    inner.commit.notify([&log.cell]);
    give_space_back(log, base, position).await;
    Ok(to)
}

/// What is behind the end takes space that others may need. It harms nobody, and is overwritten one day.
async fn give_space_back(log: &Log, base: SegmentBase, end: u64) {
    let path = segment_path(&log.store.log_dir(log.cell.id, &log.name()), base, "log");
    let end = end.next_multiple_of(BLOCK);
    let cut = async {
        let file = File::open(&path, &OpenOptions::new().write(true)).await?;
        if file.size().await? > end { file.set_len(end).await } else { Ok(()) }
    };
    match cut.await {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            tracing::warn!(%error, path = %path.display(), "a truncated log keeps its space until it has grown again");
        }
        _ => {}
    }
}

/// Position and base offset of the batch that holds `offset`.
async fn batch_of(
    log: &Log,
    base: crate::types::SegmentBase,
    end: u64,
    offset: Offset,
) -> Result<(u64, Offset), StorageError> {
    let mut reader = SegmentReader::new(log, base, end);
    let mut position = 0;
    while position < end {
        let header = reader.header(position).await?;
        if header.last_offset() >= offset.0 {
            return Ok((position, Offset(header.base_offset)));
        }
        position += header.size as u64;
        if reactor::should_yield() {
            reactor::yield_now().await;
        }
    }
    Ok((end, offset))
}
