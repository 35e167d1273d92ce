//! Loads the indexes of finalized segments, and rebuilds them from the segment if their files are missing or
//! corrupt.

use std::rc::Rc;

use super::index_file;
use super::segment_reader::SegmentReader;
use crate::error::StorageError;
use crate::log_state::offset_index::{IndexBounds, IndexedBatch, OffsetIndex};
use crate::log_state::time_index::TimeIndex;
use crate::shard_state::cold_segments::{ColdIndexes, segment_path};
use crate::shard_state::handle::Log;
use crate::types::{Offset, Position, SegmentId, Timestamp};

/// Returns the indexes of a finalized segment, from the cache if possible.
pub(crate) async fn load(log: &Log, segment_id: SegmentId) -> Result<Rc<ColdIndexes>, StorageError> {
    let key = (log.cell.id, segment_id);
    if let Some(indexes) = log.store.cold.cached_indexes(key) {
        return Ok(indexes);
    }
    let (bytes, next_offset) = {
        let core = log.cell.core.borrow();
        let segment = core.segment(segment_id).ok_or(StorageError::Gone)?;
        (segment.bytes, segment.next_offset)
    };
    let bounds = IndexBounds {
        segment_bytes: bytes,
        offset_span: next_offset.since(segment_id.offset()).unwrap_or(0),
    };
    let dir = log.store.log_dir(key.0, &log.name());
    match index_file::read(&dir, segment_id, bounds).await {
        Some(indexes) => Ok(log.store.cold.cache_indexes(key, indexes)),
        None => rebuild(log, segment_id).await,
    }
}

/// Rebuilds a finalized segment's indexes after a failed lookup. Returns `false` if they have already been
/// rebuilt since startup. An error means that the segment itself is corrupt.
pub(crate) async fn repair(log: &Log, segment_id: SegmentId) -> Result<bool, StorageError> {
    if log.store.cold.mark_rebuilt((log.cell.id, segment_id)) {
        return Ok(false);
    }
    rebuild(log, segment_id).await.map(|_| true)
}

async fn rebuild(log: &Log, segment_id: SegmentId) -> Result<Rc<ColdIndexes>, StorageError> {
    let key = (log.cell.id, segment_id);
    log.store.cold.mark_rebuilt(key);
    let bytes = log.cell.core.borrow().segment(segment_id).ok_or(StorageError::Gone)?.bytes;
    let indexes = build_indexes(log, segment_id, bytes).await?;
    // If the segment was deleted in the meantime, new index files would never be removed.
    if log.cell.core.borrow().segment(segment_id).is_none() {
        return Err(StorageError::Gone);
    }
    let _files = log.store.use_files(&log.cell).ok_or(StorageError::Gone)?;
    let dir = log.store.log_dir(key.0, &log.name());
    let written = async {
        let files = index_file::write(&dir, segment_id, &indexes.offsets, &indexes.times).await?;
        index_file::sync(&dir, segment_id, files).await
    };
    let written = written.await;
    let written = written.map_or_else(|error| error.to_string(), |()| "written".to_owned());
    let path = segment_path(&dir, segment_id, "index");
    tracing::warn!(
        file = %path.display(),
        written,
        "rebuilt missing or corrupt indexes from the segment"
    );
    Ok(log.store.cold.cache_indexes(key, indexes))
}

/// Builds a segment's indexes by scanning its batch headers.
async fn build_indexes(log: &Log, segment_id: SegmentId, bytes: u64) -> Result<ColdIndexes, StorageError> {
    let interval = log.config().index_interval_bytes;
    let mut reader = SegmentReader::new(log, segment_id, bytes);
    let (mut offsets, mut times) = (OffsetIndex::new(), TimeIndex::new());
    let (mut position, mut expected) = (0, segment_id.base.0);
    while position < bytes {
        let header = reader.next_header(position, Some(expected)).await?;
        expected = header.next_offset();
        let last = Offset(header.last_offset());
        if let Some(batch) = IndexedBatch::new(segment_id.base, last, Position(position), header.size as u32)
        {
            times.observe(Timestamp(header.max_timestamp), batch.last_relative_offset);
            if offsets.append(batch, interval) {
                times.append();
            }
        }
        position += header.size as u64;
        if reactor::should_yield() {
            reactor::yield_now().await;
        }
    }
    times.append();
    Ok(ColdIndexes { offsets, times })
}
