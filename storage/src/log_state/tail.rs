//! The tail cache of one log: its newest bytes, as slices of the commit buffers they were written from.
//!
//! Chunks are in log order. Most are whole batches, but a batch larger than a commit has several. A partial
//! block that outlived its batch's eviction, or was restored by recovery, is a chunk without batch boundaries
//! ([`Edges::Raw`]).
//!
//! Chunks that are synced to the segment file are only a cache and may be dropped. The others are the only
//! copy outside the commit log and must stay. They are copied when their commit buffer is evicted, so that an
//! idle partition does not pin a large buffer.

use std::collections::VecDeque;

use bytes::Bytes;

use super::copies::CopyTracker;
use crate::limits::CHUNKS_DROPPED_PER_STEP;
use crate::types::{Offset, SegmentId};

/// The commit sequence assigned to bytes from a salvage or handover file. It is older than any real commit.
pub(crate) const SALVAGED_SEQUENCE: u64 = 0;

/// A byte position in a log: a segment and a position within it. Positions sort in log order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LogPosition {
    pub(crate) segment: SegmentId,
    pub(crate) position: u64,
}

/// Which part of a batch a chunk holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Edges {
    Whole,
    First,
    Middle,
    Last,
    /// Bytes whose batch boundaries are unknown.
    Raw,
}

impl Edges {
    pub(crate) fn starts_batch(self) -> bool {
        matches!(self, Self::Whole | Self::First)
    }

    pub(crate) fn ends_batch(self) -> bool {
        matches!(self, Self::Whole | Self::Last)
    }
}

/// A contiguous range of a log's bytes in memory.
#[derive(Clone, Debug)]
pub(crate) struct Chunk {
    pub(crate) at: LogPosition,
    pub(crate) bytes: Bytes,
    /// The sequence of the commit that holds these bytes.
    pub(crate) sequence: u64,
    /// The base offset of the batch that the chunk belongs to. Like `next_offset`, it is meaningless for a
    /// raw chunk.
    pub(crate) base_offset: Offset,
    pub(crate) next_offset: Offset,
    pub(crate) edges: Edges,
}

impl Chunk {
    pub(crate) fn end(&self) -> u64 {
        self.at.position + self.bytes.len() as u64
    }

    pub(crate) fn end_position(&self) -> LogPosition {
        LogPosition { segment: self.at.segment, position: self.end() }
    }
}

/// The in-memory chunks of one log.
#[derive(Debug, Default)]
pub(crate) struct Tail {
    chunks: VecDeque<Chunk>,
    /// The end of the cached chunks that were carried forward, and the sequence of the commit that now holds them.
    carried: Option<Box<(LogPosition, u64)>>,
}

impl Tail {
    /// Appends a chunk.
    pub(crate) fn push(&mut self, chunk: Chunk) {
        assert!(self.chunks.back().is_none_or(|newest| newest.end_position() <= chunk.at));
        self.chunks.push_back(chunk);
    }

    /// Returns the index of the first chunk with bytes at or after `at`.
    pub(crate) fn index_of(&self, at: LogPosition) -> usize {
        self.chunks.partition_point(|chunk| chunk.end_position() <= at)
    }

    /// Iterates over the chunks from `index` onwards.
    pub(crate) fn iter_from(&self, index: usize) -> impl Iterator<Item = &Chunk> {
        self.chunks.range(index.min(self.chunks.len())..)
    }

    /// Returns the index of the chunk that starts the batch containing `offset`, or the next batch after it.
    /// Returns `None` if that batch may not be in memory.
    pub(crate) fn find_batch(&self, offset: Offset) -> Option<usize> {
        // Raw chunks occur only at the front, and their offsets are 0.
        let raw = self.raw_count();
        let first = self.chunks.range(raw..).find(|chunk| chunk.edges.starts_batch())?;
        if offset < first.base_offset {
            return None;
        }
        let index =
            self.chunks.partition_point(|chunk| chunk.edges == Edges::Raw || chunk.next_offset <= offset);
        let chunk = self.chunks.get(index)?;
        chunk.edges.starts_batch().then_some(index)
    }

    /// Returns the offset after the last batch that is fully in the cache.
    pub(crate) fn sealed_offset(&self) -> Option<Offset> {
        let last = self.chunks.back().filter(|last| last.edges != Edges::Raw)?;
        Some(if last.edges.ends_batch() { last.next_offset } else { last.base_offset })
    }

    /// Returns the sequence of the oldest commit that holds bytes at or after `at`. A carried block is in a
    /// newer commit than the chunks after it.
    pub(crate) fn oldest_sequence_from(&self, at: LogPosition) -> Option<u64> {
        let (first, raw) = (self.index_of(at), self.raw_count());
        let raws = self.chunks.range(first.min(raw)..raw);
        // After the raw chunks, sequences ascend among the carried chunks and among the rest.
        let next = first.max(raw);
        let after_carried = self.carried.as_ref().map(|carried| self.index_of(carried.0).max(next));
        let others = after_carried.into_iter().chain([next]).filter_map(|index| self.chunks.get(index));
        raws.chain(others).map(|chunk| self.durable_sequence(chunk)).min()
    }

    /// Returns the sequence of the commit from which recovery would restore the unsynced bytes of `chunk`.
    pub(crate) fn durable_sequence(&self, chunk: &Chunk) -> u64 {
        match self.carried.as_deref() {
            Some(&(end, sequence)) if chunk.end_position() <= end => chunk.sequence.max(sequence),
            _ => chunk.sequence,
        }
    }

    /// Records that the unsynced bytes before `end`, which is the end of a chunk, were carried forward in the commit
    /// `sequence`. Unlike [`Self::replace_with_carried`], this keeps all chunks available to readers.
    pub(crate) fn mark_carried(&mut self, end: LogPosition, sequence: u64) {
        self.carried = Some(Box::new((end, sequence)));
    }

    /// Returns the number of raw chunks, which are all at the front.
    fn raw_count(&self) -> usize {
        // There are usually none, so avoid a binary search over thousands of cold chunks.
        if self.chunks.front().is_none_or(|chunk| chunk.edges != Edges::Raw) {
            return 0;
        }
        self.chunks.partition_point(|chunk| chunk.edges == Edges::Raw)
    }

    /// Releases the slices of commit buffers up to `sequence`: drops synced chunks and copies the rest.
    /// Returns the bytes copied.
    pub(crate) fn release(&mut self, sequence: u64, synced_end: LogPosition, copies: &CopyTracker) -> usize {
        self.drop_evicted(sequence, synced_end);
        let raw = self.raw_count();
        let raws = self.chunks.range_mut(..raw).filter(|chunk| chunk.sequence == sequence);
        let mut copied: usize = raws.map(|chunk| copy_out(chunk, synced_end, copies)).sum();
        let first =
            self.chunks.partition_point(|chunk| chunk.edges == Edges::Raw || chunk.sequence < sequence);
        let same = self.chunks.range_mut(first..).take_while(|chunk| chunk.sequence == sequence);
        copied += same.map(|chunk| copy_out(chunk, synced_end, copies)).sum::<usize>();
        self.shrink();
        copied
    }

    /// Drops the synced chunks of commits up to `sequence`, whose buffers were evicted.
    pub(crate) fn drop_evicted(&mut self, sequence: u64, synced_end: LogPosition) {
        while let Some(chunk) = self.chunks.front() {
            // A raw chunk is useless to readers, and its sequence may be higher than those after it.
            let is_evicted = chunk.sequence <= sequence || chunk.edges == Edges::Raw;
            if !is_evicted || chunk.end_position() > synced_end {
                break;
            }
            self.chunks.pop_front();
        }
        self.shrink();
    }

    /// Replaces the unsynced bytes before `end` with `bytes`, an exact copy that was carried forward in the
    /// commit `sequence`.
    pub(crate) fn replace_with_carried(
        &mut self,
        synced_end: LogPosition,
        end: u64,
        bytes: Bytes,
        sequence: u64,
    ) {
        let index = self.index_of(synced_end);
        let at = synced_end;
        let mut rest: Vec<Chunk> = Vec::new();
        for mut chunk in self.chunks.drain(index..) {
            if chunk.at.segment != at.segment || chunk.at.position >= end {
                rest.push(chunk);
            } else if chunk.end() > end {
                // The start of this chunk is covered by the copy.
                chunk.bytes = chunk.bytes.slice((end - chunk.at.position) as usize..);
                chunk.at.position = end;
                chunk.edges = if chunk.edges.ends_batch() { Edges::Last } else { Edges::Middle };
                rest.push(chunk);
            }
        }
        self.chunks.push_back(Chunk {
            at,
            bytes,
            sequence,
            base_offset: Offset::ZERO,
            next_offset: Offset::ZERO,
            edges: Edges::Raw,
        });
        // Raw chunks must be at the front, so drop everything before this one.
        let last = self.chunks.len() - 1;
        self.chunks.drain(..last);
        self.chunks.extend(rest);
    }

    /// Drops the chunks of all segments below `segment`.
    pub(crate) fn drop_below(&mut self, segment: SegmentId) {
        let count = self.chunks.partition_point(|chunk| chunk.at.segment < segment);
        // Moving many chunks would take as long as dropping them.
        if count > CHUNKS_DROPPED_PER_STEP && self.chunks.len() - count <= CHUNKS_DROPPED_PER_STEP {
            let rest = self.chunks.split_off(count);
            discard(std::mem::replace(&mut self.chunks, rest));
        } else {
            self.chunks.drain(..count);
        }
    }

    /// Like [`Self::drop_below`], but drops at most `max` chunks. Returns whether more may remain.
    pub(crate) fn drop_some_below(&mut self, segment: SegmentId, max: usize) -> bool {
        let count = self.chunks.partition_point(|chunk| chunk.at.segment < segment).min(max);
        self.chunks.drain(..count);
        count == max
    }

    /// Drops the bytes at or after `at`, which must be the start of a batch.
    pub(crate) fn truncate(&mut self, at: LogPosition) {
        while let Some(chunk) = self.chunks.back_mut() {
            if chunk.end_position() <= at {
                break;
            }
            if chunk.at >= at {
                self.chunks.pop_back();
                continue;
            }
            let kept = (at.position - chunk.at.position) as usize;
            chunk.bytes = chunk.bytes.slice(..kept);
            chunk.edges = Edges::Raw;
            break;
        }
    }

    pub(crate) fn clear(&mut self) {
        discard(std::mem::take(self).chunks);
    }

    pub(crate) fn chunk_count(&self) -> usize {
        self.chunks.len()
    }

    /// Frees unused capacity once there is much of it.
    pub(crate) fn shrink(&mut self) {
        if self.chunks.is_empty() {
            self.clear();
        } else if self.chunks.len() < self.chunks.capacity() / 4 {
            self.chunks.shrink_to_fit();
        }
    }
}

/// Drops `chunks`, in the background if they are so many that this would stall the shard.
fn discard(mut chunks: VecDeque<Chunk>) {
    if chunks.len() > CHUNKS_DROPPED_PER_STEP {
        let dropping = async move {
            while !chunks.is_empty() {
                chunks.truncate(chunks.len().saturating_sub(CHUNKS_DROPPED_PER_STEP));
                reactor::yield_if_needed().await;
            }
        };
        reactor::spawn(reactor::Priority::Background, "cache-discard", dropping).detach();
    }
}

/// Replaces a chunk's slice of a commit buffer with a copy of its unsynced bytes. Returns the bytes copied.
fn copy_out(chunk: &mut Chunk, synced_end: LogPosition, copies: &CopyTracker) -> usize {
    if chunk.at < synced_end && chunk.at.segment == synced_end.segment {
        let skip = (synced_end.position - chunk.at.position) as usize;
        chunk.bytes = copies.track(&chunk.bytes[skip..]);
        chunk.at = synced_end;
        chunk.edges = Edges::Raw;
    } else {
        chunk.bytes = copies.track(&chunk.bytes[..]);
    }
    chunk.bytes.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT: SegmentId = SegmentId::new(0, 0);

    fn at(position: u64) -> LogPosition {
        LogPosition { segment: SEGMENT, position }
    }

    /// Returns a tail of 100-byte batches with one offset each, where batch `n` is in commit `n + 1`.
    fn tail(batches: u64) -> Tail {
        let mut tail = Tail::default();
        for number in 0..batches {
            tail.push(Chunk {
                at: at(number * 100),
                bytes: Bytes::from(vec![number as u8; 100]),
                sequence: number + 1,
                base_offset: Offset(number as i64),
                next_offset: Offset(number as i64 + 1),
                edges: Edges::Whole,
            });
        }
        tail
    }

    fn ranges(tail: &Tail) -> Vec<(u64, u64)> {
        tail.chunks.iter().map(|chunk| (chunk.at.position, chunk.end())).collect()
    }

    #[test]
    fn find_batch_returns_only_cached_batches() {
        let mut tail = tail(5);
        assert_eq!(tail.find_batch(Offset(3)), Some(3));
        tail.release(2, at(500), &CopyTracker::default());
        assert_eq!(tail.find_batch(Offset(1)), None);
        assert_eq!(tail.find_batch(Offset(2)), Some(0));
        assert_eq!(tail.find_batch(Offset(5)), None);
    }

    #[test]
    fn release_drops_synced_bytes_and_copies_the_rest() {
        let mut tail = tail(3);
        tail.release(1, at(150), &CopyTracker::default());
        assert_eq!(ranges(&tail), [(100, 200), (200, 300)]);
        tail.release(2, at(150), &CopyTracker::default());
        assert_eq!(ranges(&tail), [(150, 200), (200, 300)]);
        assert_eq!(tail.chunks[0].edges, Edges::Raw);
        assert_eq!(tail.find_batch(Offset(2)), Some(1));
    }

    #[test]
    fn carried_block_replaces_covered_chunks() {
        let mut tail = tail(4);
        tail.replace_with_carried(at(150), 300, Bytes::from(vec![9; 150]), 7);
        assert_eq!(ranges(&tail), [(150, 300), (300, 400)]);
        assert_eq!(
            tail.oldest_sequence_from(at(150)),
            Some(4),
            "the next chunk is in an older commit than the carried block"
        );
        assert_eq!(tail.oldest_sequence_from(at(300)), Some(4));
        tail.drop_evicted(0, at(300));
        assert_eq!(ranges(&tail), [(300, 400)]);
    }

    #[test]
    fn chunks_marked_as_carried_stay_readable_and_need_only_the_new_commit() {
        let mut tail = tail(4);
        tail.mark_carried(at(300), 7);
        assert_eq!((tail.find_batch(Offset(0)), tail.oldest_sequence_from(at(150))), (Some(0), Some(4)));
        tail.truncate(at(300));
        assert_eq!(tail.oldest_sequence_from(at(150)), Some(7));
        for sequence in 1..=3 {
            tail.release(sequence, at(150), &CopyTracker::default());
        }
        assert_eq!(ranges(&tail), [(150, 200), (200, 300)]);
        assert_eq!([150, 300].map(|from| tail.oldest_sequence_from(at(from))), [Some(7), None]);
    }

    #[test]
    fn many_deleted_chunks_vanish_at_once_and_are_freed_later() {
        let test = || async {
            for kept in [0, 1] {
                let (mut tail, copies, next) = (tail(5_000), CopyTracker::default(), SegmentId::new(1, 0));
                tail.chunks[0].bytes = copies.track([0; 100]);
                tail.chunks[4_999].at.segment = next;
                if kept == 0 {
                    tail.clear();
                } else {
                    tail.drop_below(next);
                }
                assert_eq!((tail.chunk_count(), copies.bytes()), (kept, 100));
                while copies.bytes() > 0 {
                    reactor::sleep(std::time::Duration::from_millis(1)).await;
                }
            }
        };
        reactor::Builder::new("test").run(test).unwrap();
    }

    #[test]
    fn truncate_drops_later_chunks() {
        let mut tail = tail(4);
        tail.truncate(at(200));
        assert_eq!(ranges(&tail), [(0, 100), (100, 200)]);
        tail.truncate(at(0));
        assert!(tail.chunks.is_empty());
    }
}
