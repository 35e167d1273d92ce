//! A read of old batches that have no validated copy in the page cache. It reads them into buffers, validates them in
//! place and serves them from there.
//!
//! Batches that are not cached are normally read with direct I/O, which saves allocating page cache and
//! copying out of it. Sequential readers then get [readahead](crate::shard_state::read_ahead) from the broker.
//! All other reads use the page cache, which serves the next reader (see [`reader`](crate::read::reader)).
//!
//! Slow consumers can hold buffers for a long time, and the reactor has only a limited number
//! ([`reactor::read_buffer`]). When none is left, the rest is read through the page cache.

use std::ops::Range;

use bytes::Bytes;
use wire::kafka::record_batch::{BatchHeader, HEADER_LEN};

use super::segment_reader::SegmentReader;
use crate::error::StorageError;
use crate::limits::{BLOCK, FIRST_READ_BUFFERS_MAX};
use crate::log_state::batch_range::BatchRange;
use crate::shard_state::cold_segments::ReadMode;

/// The result of a first read.
pub(crate) struct FirstRead {
    /// Whole, validated batches, in order.
    pub(crate) parts: Vec<Bytes>,
    /// The location of the batches in the segment.
    pub(crate) range: BatchRange,
    /// Whether the rest of the requested range is the start of a batch that extends beyond it.
    pub(crate) has_partial_batch: bool,
}

/// Reads and validates a range of a segment file, as far as buffers are available and the batches form one
/// [`BatchRange`]. The range must start with the batch at `base_offset`. Returns `None` if no batch was read.
pub(crate) async fn read(
    reader: &SegmentReader<'_>,
    range: Range<u64>,
    base_offset: i64,
    mode: ReadMode,
) -> Result<Option<FirstRead>, StorageError> {
    let file = reader.open(mode).await?;
    if mode == ReadMode::Direct {
        reader.schedule_read_ahead(&file, range.clone())?;
    }
    let mut rope = Rope { begin: range.start / BLOCK * BLOCK, length: 0, buffers: Vec::new() };
    let mut validated: Option<BatchRange> = None;
    let has_partial_batch = loop {
        let (position, expected) =
            validated.map_or((range.start, base_offset), |validated| (validated.to, validated.next_offset));
        match rope.batch(reader, position, range.end)? {
            NextBatch::Whole(header) => {
                let batch = BatchRange::of_batch(position, &header);
                if validated.is_some_and(|validated| validated.meets_at_empty_batches(batch)) {
                    break false;
                }
                reader.check_header(position, &header, Some(expected))?;
                let checked = header.verify_crc_chunks(rope.pieces(batch.from..batch.to));
                checked.map_err(|error| reader.corruption(position, &error))?;
                validated = Some(validated.map_or(batch, |validated| validated.join(batch)));
                if reactor::should_yield() {
                    reactor::yield_now().await;
                }
            }
            NextBatch::Partial => break true,
            NextBatch::NeedMore => {
                if rope.buffers.len() == FIRST_READ_BUFFERS_MAX {
                    break false;
                }
                let from = rope.begin + rope.length as u64;
                if mode == ReadMode::Direct
                    && let Some(bytes) = reader.read_ahead_at(from).await
                {
                    rope.length += bytes.len();
                    rope.buffers.push(bytes);
                    continue;
                }
                let Some(buffer) = reactor::read_buffer().await else { break false };
                let remaining = (range.end - from).next_multiple_of(BLOCK);
                let length = buffer.remaining().min(remaining as usize);
                let (read, buffer) = file.read_fixed(buffer, length, from).await;
                let read = read.map_err(|cause| reader.read_error(cause))?;
                if from + (read as u64) < range.end.min(from + length as u64) {
                    return Err(reader.corruption(from + read as u64, &"unexpected end of file"));
                }
                rope.length += length;
                rope.buffers.push(buffer.freeze());
            }
            NextBatch::End => break false,
        }
    };
    let Some(range) = validated else { return Ok(None) };
    reader.mark_read(range, mode);
    Ok(Some(FirstRead { parts: rope.slices(range.from..range.to), range, has_partial_batch }))
}

/// The contents of the read buffers at a given position.
enum NextBatch {
    Whole(BatchHeader),
    /// More data must be read first.
    NeedMore,
    /// The batch extends beyond the range.
    Partial,
    /// The range has ended.
    End,
}

/// A sequence of buffers that hold consecutive bytes of a file.
struct Rope {
    /// The file position of the first buffer.
    begin: u64,
    length: usize,
    buffers: Vec<Bytes>,
}

impl Rope {
    fn batch(&self, reader: &SegmentReader<'_>, position: u64, end: u64) -> Result<NextBatch, StorageError> {
        if position == end {
            return Ok(NextBatch::End);
        }
        if end - position < HEADER_LEN as u64 {
            return Ok(NextBatch::Partial);
        }
        let buffered_end = end.min(self.begin + self.length as u64);
        if buffered_end < position + HEADER_LEN as u64 {
            return Ok(NextBatch::NeedMore);
        }
        let mut bytes = [0; HEADER_LEN];
        let mut at = 0;
        for piece in self.pieces(position..position + HEADER_LEN as u64) {
            bytes[at..at + piece.len()].copy_from_slice(piece);
            at += piece.len();
        }
        let header = BatchHeader::peek(&bytes).map_err(|error| reader.corruption(position, &error))?;
        Ok(match position + header.size as u64 {
            batch_end if batch_end > end => NextBatch::Partial,
            batch_end if batch_end > buffered_end => NextBatch::NeedMore,
            _ => NextBatch::Whole(header),
        })
    }

    /// Returns the buffers that overlap a file range, each with the overlapping range within it.
    fn overlapping(&self, range: Range<u64>) -> impl Iterator<Item = (&Bytes, Range<usize>)> {
        let (from, to) = ((range.start - self.begin) as usize, (range.end - self.begin) as usize);
        let mut begin = 0;
        self.buffers.iter().filter_map(move |buffer| {
            let (start, end) = (begin, begin + buffer.len());
            begin = end;
            let within = from.max(start)..to.min(end);
            (within.start < within.end).then(|| (buffer, within.start - start..within.end - start))
        })
    }

    fn pieces(&self, range: Range<u64>) -> impl Iterator<Item = &[u8]> {
        self.overlapping(range).map(|(buffer, within)| &buffer[within])
    }

    fn slices(&self, range: Range<u64>) -> Vec<Bytes> {
        self.overlapping(range).map(|(buffer, within)| buffer.slice(within)).collect()
    }
}
