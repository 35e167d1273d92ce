//! The producers of one partition, as a sorted map made of small copy-on-write chunks.
//!
//! The table grows one chunk at a time, so it is never copied as a whole. Producer ids are random, so chunks
//! are regularly split in half; each chunk therefore keeps little spare capacity.
//!
//! A snapshot shares the chunks and can be encoded at leisure, because a shared chunk is copied before it is
//! modified. The table may use up to twice its memory while a snapshot exists.

use std::rc::Rc;

use super::producer::Producer;
use crate::limits::PRODUCERS_PER_STEP;
use crate::types::ProducerId;

/// The maximum number of producers per chunk, which bounds the entries that an insertion moves.
const CHUNK_LEN_MAX: usize = 64;

/// A producer and its id.
type Slot = (ProducerId, Producer);

/// The size of one producer entry, without overhead.
pub(super) const SLOT_BYTES: usize = size_of::<Slot>();

/// A run of producers in ascending id order.
pub(super) type Chunk = Rc<Vec<Slot>>;

/// The overhead of a chunk: its vector header and reference counts.
const CHUNK_OVERHEAD_BYTES: usize = size_of::<Vec<Slot>>() + 2 * size_of::<usize>();

/// A map from producer id to producer state that supports cheap snapshots.
#[derive(Default)]
pub(super) struct ProducerTable {
    /// Non-empty chunks, with ids ascending within and across them.
    chunks: Vec<Chunk>,
    len: usize,
    /// The total capacity of all chunks, in producers.
    slots: usize,
}

impl ProducerTable {
    /// Returns the number of producers.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns the heap memory used, including the table itself.
    pub(super) fn heap_bytes(&self) -> usize {
        let overhead = self.chunks.capacity() * size_of::<Chunk>() + self.chunks.len() * CHUNK_OVERHEAD_BYTES;
        size_of::<Self>() + overhead + self.slots * SLOT_BYTES
    }

    /// Returns the heap memory that is not occupied by producer entries.
    pub(super) fn spare_bytes(&self) -> usize {
        self.heap_bytes() - self.len * SLOT_BYTES
    }

    /// Returns a snapshot of the producers that later changes do not affect.
    pub(super) fn chunks(&self) -> Vec<Chunk> {
        self.chunks.clone()
    }

    /// Appends producers whose ids are all above the existing ones. Returns `false` if they are not.
    #[must_use]
    pub(super) fn append(&mut self, others: ProducerTable) -> bool {
        let (last, first) = (self.chunks.last().and_then(|chunk| chunk.last()), others.chunks.first());
        if let (Some((last, _)), Some(first)) = (last, first)
            && first[0].0 <= *last
        {
            return false;
        }
        if self.len == 0 {
            *self = others;
        } else {
            self.len += others.len;
            self.slots += others.slots;
            self.chunks.extend(others.chunks);
        }
        true
    }

    /// Returns the chunk that holds or would hold `id`, and the result of searching that chunk.
    fn find(&self, id: ProducerId) -> (usize, Result<usize, usize>) {
        let chunk = self.chunks.partition_point(|chunk| chunk[0].0 <= id).saturating_sub(1);
        let slots = self.chunks.get(chunk).map_or(&[][..], |chunk| chunk.as_slice());
        (chunk, slots.binary_search_by_key(&id, |(id, _)| *id))
    }

    /// Iterates over the producers with ids greater than `id`, or over all of them if it is `None`.
    pub(super) fn iter_after(&self, id: Option<ProducerId>) -> impl Iterator<Item = &Slot> {
        let (chunk, skipped) = id.map_or((0, 0), |id| match self.find(id) {
            (chunk, Ok(index)) => (chunk, index + 1),
            (chunk, Err(index)) => (chunk, index),
        });
        self.chunks[chunk..].iter().flat_map(|chunk| chunk.iter()).skip(skipped)
    }

    pub(super) fn get(&self, id: ProducerId) -> Option<&Producer> {
        let (chunk, Ok(index)) = self.find(id) else { return None };
        Some(&self.chunks[chunk][index].1)
    }

    pub(super) fn get_mut(&mut self, id: ProducerId) -> Option<&mut Producer> {
        let (chunk, Ok(index)) = self.find(id) else { return None };
        Some(&mut unshare(&mut self.chunks[chunk])[index].1)
    }

    /// Inserts a producer. Panics if the id is already present.
    pub(super) fn insert(&mut self, id: ProducerId, producer: Producer) {
        let (mut at, index) = self.find(id);
        let Err(mut index) = index else { unreachable!("producer {id} already exists") };
        if self.chunks.is_empty() {
            self.chunks.reserve_exact(1);
            self.chunks.push(Chunk::default());
        } else if self.chunks[at].len() == CHUNK_LEN_MAX {
            // Inserting after the end of a full chunk starts a new one. Inserting within it splits it in
            // half.
            let kept = if index == CHUNK_LEN_MAX { CHUNK_LEN_MAX } else { CHUNK_LEN_MAX / 2 };
            let full = unshare(&mut self.chunks[at]);
            let rest = full.split_off(kept);
            let before = full.capacity();
            full.shrink_to_fit();
            self.slots = self.slots + rest.capacity() + full.capacity() - before;
            self.chunks.insert(at + 1, Rc::new(rest));
            if index > kept || kept == CHUNK_LEN_MAX {
                (at, index) = (at + 1, index - kept);
            }
        }
        let chunk = unshare(&mut self.chunks[at]);
        if chunk.len() == chunk.capacity() {
            let before = chunk.capacity();
            chunk.reserve_exact((before / 2 + 1).min(CHUNK_LEN_MAX - before));
            self.slots += chunk.capacity() - before;
        }
        chunk.insert(index, (id, producer));
        self.len += 1;
    }

    /// Performs one step of [`Self::retain`], over about [`PRODUCERS_PER_STEP`] producers starting at
    /// `chunk`. Returns the chunk for the next step, or `None` when done.
    pub(super) fn retain_from(
        &mut self,
        chunk: usize,
        mut keep: impl FnMut(ProducerId, &mut Producer) -> bool,
    ) -> Option<usize> {
        let end = (chunk + PRODUCERS_PER_STEP / CHUNK_LEN_MAX).min(self.chunks.len());
        let first = chunk.min(end);
        let mut kept = first;
        for at in first..end {
            let chunk = unshare(&mut self.chunks[at]);
            let (len, slots) = (chunk.len(), chunk.capacity());
            chunk.retain_mut(|(id, producer)| keep(*id, producer));
            if chunk.len() <= chunk.capacity() / 2 {
                chunk.shrink_to_fit();
            }
            self.len -= len - chunk.len();
            self.slots -= slots - chunk.capacity();
            if !chunk.is_empty() {
                self.chunks.swap(kept, at);
                kept += 1;
            }
        }
        self.chunks.drain(kept..end);
        if self.chunks.len() <= self.chunks.capacity() / 2 {
            self.chunks.shrink_to_fit();
        }
        (kept < self.chunks.len()).then_some(kept)
    }

    /// Keeps the producers for which `keep` returns `true`, and frees the memory of the others.
    pub(super) fn retain(&mut self, mut keep: impl FnMut(ProducerId, &mut Producer) -> bool) {
        let mut from = Some(0);
        while let Some(chunk) = from {
            from = self.retain_from(chunk, &mut keep);
        }
    }
}

/// Returns a chunk for modification, first copying it, with the same capacity, if a snapshot shares it.
fn unshare(chunk: &mut Chunk) -> &mut Vec<Slot> {
    if Rc::strong_count(chunk) > 1 {
        let mut copy = Vec::with_capacity(chunk.capacity());
        copy.extend_from_slice(chunk);
        *chunk = Rc::new(copy);
    }
    Rc::make_mut(chunk)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use fastrand::Rng;

    use super::super::ContentCrc;
    use super::super::producer::WrittenBatch;
    use super::*;
    use crate::SEEDS;
    use crate::types::{Offset, ProducerEpoch, Sequence, Timestamp};

    fn producer(number: i64) -> Producer {
        let batch = WrittenBatch {
            last_offset: Offset(number),
            timestamp: Timestamp(number),
            last_sequence: Sequence::ZERO,
            last_offset_delta: 0,
            content: ContentCrc::UNKNOWN,
        };
        Producer::new(ProducerEpoch(0), batch, Timestamp(number))
    }

    fn contents(chunks: &[Chunk]) -> Vec<(i64, i64)> {
        let slots = chunks.iter().flat_map(|chunk| chunk.iter());
        slots.map(|(id, producer)| (id.0, producer.last_seen.0)).collect()
    }

    #[test]
    fn snapshot_is_unaffected_by_later_changes() {
        for seed in SEEDS {
            let mut rng = Rng::with_seed(seed);
            let mut table = ProducerTable::default();
            for step in 0..1000 {
                table.insert(ProducerId(step * 2), producer(step));
            }
            let (snapshot, before) = (table.chunks(), contents(&table.chunks()));
            for step in 0..500 {
                let odd = ProducerId(rng.i64(0..1000) * 2 + 1);
                if table.get(odd).is_none() {
                    table.insert(odd, producer(-1));
                }
                if let Some(known) = table.get_mut(ProducerId(rng.i64(0..2000))) {
                    *known = producer(-2);
                }
                if step == 250 {
                    table.retain(|_, producer| producer.last_seen.0 % 3 != 0);
                }
            }
            assert_eq!(contents(&snapshot), before, "seed {seed}");
            assert_eq!(table.slots, table.chunks.iter().map(|chunk| chunk.capacity()).sum::<usize>());
        }
    }

    #[test]
    fn table_behaves_like_a_map() {
        for seed in SEEDS {
            let mut rng = Rng::with_seed(seed);
            let (mut table, mut map) = (ProducerTable::default(), BTreeMap::new());
            let ascending = rng.u32(..2) == 0;
            for step in 0..rng.i64(0..2000) {
                let id = if ascending { step } else { rng.i64(0..5000) };
                if map.insert(id, step).is_none() {
                    table.insert(ProducerId(id), producer(step));
                } else {
                    *table.get_mut(ProducerId(id)).unwrap() = producer(step);
                }
                if rng.u32(..500) == 0 {
                    let kept = rng.i64(0..4);
                    table.retain(|_, producer| producer.last_seen.0 % 4 < kept);
                    map.retain(|_, step| *step % 4 < kept);
                }
            }
            let found = contents(&table.chunks());
            assert_eq!(found, map.iter().map(|(id, step)| (*id, *step)).collect::<Vec<_>>(), "seed {seed}");
            assert_eq!(table.len(), map.len());
            let from = rng.i64(0..5000);
            let after = table.iter_after(Some(ProducerId(from))).map(|(id, _)| id.0);
            assert!(after.eq(map.range(from + 1..).map(|(id, _)| *id)), "seed {seed}");
            assert_eq!(table.slots, table.chunks.iter().map(|chunk| chunk.capacity()).sum::<usize>());
            assert!(table.get(ProducerId(9999)).is_none());
        }
    }

    #[test]
    fn large_table_has_low_overhead() {
        let mut table = ProducerTable::default();
        let mut rng = Rng::with_seed(1);
        for number in 0..100_000 {
            table.insert(ProducerId((rng.u64(..) >> 1) as i64), producer(number));
        }
        assert_eq!(SLOT_BYTES, 120);
        let bytes = table.heap_bytes();
        assert!(bytes < 100_000 * 150, "{bytes}");
        table.retain(|_, producer| producer.last_seen.0 % 50 == 0);
        assert!(table.heap_bytes() < 2000 * 190, "{}", table.heap_bytes());
    }
}
