//! The two index files of a finalized segment, which hold Kafka's entries followed by a checksummed trailer.
//!
//! ```text
//! entries | 12 bytes 0xff | magic "CLix" | length of the entries u32 | crc of the entries u32
//! ```
//!
//! If either file is invalid in any way, including a missing trailer, both are rebuilt from the segment.

use std::path::{Path, PathBuf};

use bytes::BytesMut;
use reactor::{File, OpenOptions};

use crate::error::StorageError;
use crate::limits::INDEX_ENTRIES_PER_STEP;
use crate::log_state::offset_index::{self, IndexBounds, OffsetIndex};
use crate::log_state::time_index::{self, TimeIndex};
use crate::shard_state::cold_segments::{ColdIndexes, segment_path};
use crate::types::SegmentId;

const MAGIC: &[u8; 4] = b"CLix";
const ONES: [u8; 12] = [0xff; 12];
const TRAILER_BYTES: usize = 24;

const EXTENSIONS: [&str; 2] = ["index", "timeindex"];

/// Writes both index files. The caller must sync them and their directory.
pub(crate) async fn write(
    dir: &Path,
    segment: SegmentId,
    offsets: &OffsetIndex,
    times: &TimeIndex,
) -> Result<Vec<File>, StorageError> {
    let mut files = Vec::with_capacity(EXTENSIONS.len());
    let mut content = [offsets.len() * offset_index::ENTRY_BYTES, times.len() * time_index::ENTRY_BYTES]
        .map(|bytes| Vec::with_capacity(bytes + TRAILER_BYTES));
    for entries in offsets.entries().chunks(INDEX_ENTRIES_PER_STEP) {
        offset_index::encode(entries, &mut content[0]);
        reactor::yield_if_needed().await;
    }
    for entries in times.entries().chunks(INDEX_ENTRIES_PER_STEP) {
        time_index::encode(entries, &mut content[1]);
        reactor::yield_if_needed().await;
    }
    for (extension, mut content) in EXTENSIONS.into_iter().zip(content) {
        append_trailer(&mut content);
        let path = segment_path(dir, segment, extension);
        let options = OpenOptions::new().write(true).create(true).truncate(true);
        let file = File::open(&path, &options).await.map_err(StorageError::io("open", &path))?;
        file.write_at(content.into(), 0).await.map_err(StorageError::io("write", &path))?;
        files.push(file);
    }
    Ok(files)
}

/// Removes both index files, if they exist.
pub(crate) async fn remove(dir: &Path, segment: SegmentId) -> Result<(), StorageError> {
    for path in EXTENSIONS.map(|extension| segment_path(dir, segment, extension)) {
        match reactor::fs::remove_file(&path).await {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(StorageError::io("remove", path)(error));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Syncs the content of both index files.
pub(crate) async fn sync(dir: &Path, segment: SegmentId, files: Vec<File>) -> Result<(), StorageError> {
    for (extension, file) in EXTENSIONS.into_iter().zip(files) {
        let path = segment_path(dir, segment, extension);
        file.sync_data().await.map_err(StorageError::io("sync", path))?;
    }
    Ok(())
}

/// Reads both index files. Returns `None` if either is missing, corrupt or outside `bounds`.
pub(crate) async fn read(dir: &Path, segment: SegmentId, bounds: IndexBounds) -> Option<ColdIndexes> {
    let entries_max = bounds.segment_bytes as usize / wire::kafka::record_batch::HEADER_LEN + 1;
    let file = |extension| segment_path(dir, segment, extension);
    let offsets = read_all(file("index"), entries_max * offset_index::ENTRY_BYTES).await?;
    let times = read_all(file("timeindex"), entries_max * time_index::ENTRY_BYTES).await?;
    let offsets = OffsetIndex::decode(entries(&offsets)?, bounds).ok()?;
    let times = TimeIndex::decode(entries(&times)?, bounds.offset_span).ok()?;
    Some(ColdIndexes { offsets, times })
}

/// Reads a whole index file. Returns `None` if it is unreadable or its entries exceed `length_max` bytes.
async fn read_all(path: PathBuf, length_max: usize) -> Option<BytesMut> {
    let file = File::open(&path, &OpenOptions::new().read(true)).await.ok()?;
    let length = usize::try_from(file.size().await.ok()?).ok()?;
    if length > length_max + TRAILER_BYTES {
        return None;
    }
    let (read, bytes) = file.read_at(BytesMut::with_capacity(length), length, 0).await;
    (read.ok()? == length).then_some(bytes)
}

fn append_trailer(content: &mut Vec<u8>) {
    let (length, crc) = (content.len() as u32, wire::checksum::crc32c(content));
    content.extend_from_slice(&ONES);
    content.extend_from_slice(MAGIC);
    content.extend_from_slice(&length.to_le_bytes());
    content.extend_from_slice(&crc.to_le_bytes());
}

/// Returns the entries of a file, or `None` if its trailer does not match them.
fn entries(content: &[u8]) -> Option<&[u8]> {
    let (entries, _) = content.split_last_chunk::<TRAILER_BYTES>()?;
    let mut sealed = entries.to_vec();
    append_trailer(&mut sealed);
    (sealed == content).then_some(entries)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log_state::offset_index::IndexedBatch;
    use crate::types::{Offset, Position, Timestamp};

    fn sample() -> (OffsetIndex, TimeIndex) {
        let (mut offsets, mut times) = (OffsetIndex::new(), TimeIndex::new());
        for number in 0..20 {
            let position = Position(number as u64 * 5000);
            let batch =
                IndexedBatch::new(crate::types::SegmentBase(0), Offset(number * 50), position, 5000).unwrap();
            times.observe(Timestamp(1000 + number * 10), batch.last_relative_offset);
            if offsets.append(batch, 4096) {
                times.append();
            }
        }
        (offsets, times)
    }

    #[test]
    fn bit_flip_or_truncation_is_detected() {
        let (offsets, times) = sample();
        let mut bytes = [Vec::new(), Vec::new()];
        offsets.encode(&mut bytes[0]);
        times.encode(&mut bytes[1]);
        for (which, mut bytes) in bytes.into_iter().enumerate() {
            let plain = bytes.clone();
            append_trailer(&mut bytes);
            assert_eq!(entries(&bytes), Some(&plain[..]));
            for length in 0..bytes.len() {
                assert_eq!(entries(&bytes[..length]), None, "file {which}, cut at {length}");
            }
            for bit in 0..bytes.len() * 8 {
                let mut bad = bytes.clone();
                bad[bit / 8] ^= 1 << (bit % 8);
                assert_eq!(entries(&bad), None, "file {which}, bit {bit}");
            }
        }
    }
}
