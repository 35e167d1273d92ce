//! The producers of one partition, by id, in chunks.
//!
//! A crowd grows chunk by chunk, without a moment in which all of it is copied. Ids are drawn by chance, so chunks are cut in two and
//! half full now and then: each has little more room than it needs.
//!
//! Whoever writes all of them down takes the chunks as they are, and need not hurry: one that changes meanwhile is copied first. So
//! a crowd may take its memory twice for as long as that lasts.

use std::rc::Rc;

use super::producer::Producer;
use crate::limits::PRODUCERS_STEP;
use crate::types::ProducerId;

/// Producers of one chunk: what an insertion moves at most.
const CHUNK: usize = 64;

/// One producer with its id.
type Slot = (ProducerId, Producer);

/// Bytes of one producer, with nothing around it.
pub(super) const SLOT_BYTES: usize = size_of::<Slot>();

/// Some producers, ascending by id.
pub(super) type Chunk = Rc<Vec<Slot>>;

/// Bytes around the producers of a chunk: where they are, and how many share them.
const CHUNK_AROUND_BYTES: usize = size_of::<Vec<Slot>>() + 2 * size_of::<usize>();

/// See the module.
#[derive(Default)]
pub(super) struct Table {
    /// None is empty. Ids ascend within each, and from each to the next.
    chunks: Vec<Chunk>,
    len: usize,
    /// Room for producers in all chunks.
    slots: usize,
}

impl Table {
    /// Number of producers.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Bytes on the heap, its own included.
    pub(super) fn heap_bytes(&self) -> usize {
        let around = self.chunks.capacity() * size_of::<Chunk>() + self.chunks.len() * CHUNK_AROUND_BYTES;
        size_of::<Self>() + around + self.slots * SLOT_BYTES
    }

    /// Of these, bytes that no producer takes.
    pub(super) fn spare_bytes(&self) -> usize {
        self.heap_bytes() - self.len * SLOT_BYTES
    }

    /// The producers as they are now, whatever becomes of the table.
    pub(super) fn chunks(&self) -> Vec<Chunk> {
        self.chunks.clone()
    }

    /// Takes in producers behind all that are there; false when they are not behind them.
    #[must_use]
    pub(super) fn append(&mut self, others: Table) -> bool {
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

    /// The chunk that has the id or would take it, and its place there.
    fn find(&self, id: ProducerId) -> (usize, Result<usize, usize>) {
        let chunk = self.chunks.partition_point(|chunk| chunk[0].0 <= id).saturating_sub(1);
        let slots = self.chunks.get(chunk).map_or(&[][..], |chunk| chunk.as_slice());
        (chunk, slots.binary_search_by_key(&id, |(id, _)| *id))
    }

    /// Those behind an id, be it there or not; without one, all.
    pub(super) fn behind(&self, id: Option<ProducerId>) -> impl Iterator<Item = &Slot> {
        let (chunk, skipped) = id.map_or((0, 0), |id| match self.find(id) {
            (chunk, Ok(place)) => (chunk, place + 1),
            (chunk, Err(place)) => (chunk, place),
        });
        self.chunks[chunk..].iter().flat_map(|chunk| chunk.iter()).skip(skipped)
    }

    pub(super) fn get(&self, id: ProducerId) -> Option<&Producer> {
        let (chunk, Ok(place)) = self.find(id) else { return None };
        Some(&self.chunks[chunk][place].1)
    }

    pub(super) fn get_mut(&mut self, id: ProducerId) -> Option<&mut Producer> {
        let (chunk, Ok(place)) = self.find(id) else { return None };
        Some(&mut own(&mut self.chunks[chunk])[place].1)
    }

    /// Takes a producer that is not there yet.
    pub(super) fn insert(&mut self, id: ProducerId, producer: Producer) {
        let (mut at, place) = self.find(id);
        let Err(mut place) = place else { unreachable!("producer {id} is there already") };
        if self.chunks.is_empty() {
            self.chunks.reserve_exact(1);
            self.chunks.push(Chunk::default());
        } else if self.chunks[at].len() == CHUNK {
            // Behind all of a full chunk another begins; within one it is cut in two.
            let kept = if place == CHUNK { CHUNK } else { CHUNK / 2 };
            let full = own(&mut self.chunks[at]);
            let rest = full.split_off(kept);
            let before = full.capacity();
            full.shrink_to_fit();
            self.slots = self.slots + rest.capacity() + full.capacity() - before;
            self.chunks.insert(at + 1, Rc::new(rest));
            if place > kept || kept == CHUNK {
                (at, place) = (at + 1, place - kept);
            }
        }
        let chunk = own(&mut self.chunks[at]);
        if chunk.len() == chunk.capacity() {
            let before = chunk.capacity();
            chunk.reserve_exact((before / 2 + 1).min(CHUNK - before));
            self.slots += chunk.capacity() - before;
        }
        chunk.insert(place, (id, producer));
        self.len += 1;
    }

    /// Keeps those of some producers for which `keep` is true, and gives back the memory of the others: of [`PRODUCERS_STEP`] or so
    /// from a chunk on. Where the next step begins, `None` after the last.
    pub(super) fn retain_from(
        &mut self,
        chunk: usize,
        mut keep: impl FnMut(ProducerId, &mut Producer) -> bool,
    ) -> Option<usize> {
        let end = (chunk + PRODUCERS_STEP / CHUNK).min(self.chunks.len());
        let first = chunk.min(end);
        let mut kept = first;
        for at in first..end {
            let chunk = own(&mut self.chunks[at]);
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

    /// The same with all of them.
    pub(super) fn retain(&mut self, mut keep: impl FnMut(ProducerId, &mut Producer) -> bool) {
        let mut from = Some(0);
        while let Some(chunk) = from {
            from = self.retain_from(chunk, &mut keep);
        }
    }
}

/// A chunk that is to change. Who has taken it as it is keeps it so.
fn own(chunk: &mut Chunk) -> &mut Vec<Slot> {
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

    use super::super::Content;
    use super::super::producer::WrittenBatch;
    use super::*;
    use crate::seeded::{Random, SEEDS};
    use crate::types::{Offset, ProducerEpoch, Sequence, Timestamp};

    fn producer(number: i64) -> Producer {
        let batch = WrittenBatch {
            last_offset: Offset(number),
            timestamp: Timestamp(number),
            last_sequence: Sequence::ZERO,
            last_offset_delta: 0,
            content: Content::UNKNOWN,
        };
        Producer::new(ProducerEpoch(0), batch, Timestamp(number))
    }

    fn seen(chunks: &[Chunk]) -> Vec<(i64, i64)> {
        let slots = chunks.iter().flat_map(|chunk| chunk.iter());
        slots.map(|(id, producer)| (id.0, producer.seen.0)).collect()
    }

    #[test]
    fn who_has_taken_the_producers_keeps_them_as_they_were() {
        for seed in SEEDS {
            let mut random = Random::new(seed);
            let mut table = Table::default();
            for step in 0..1000 {
                table.insert(ProducerId(step * 2), producer(step));
            }
            let (taken, before) = (table.chunks(), seen(&table.chunks()));
            for step in 0..500 {
                let odd = ProducerId(random.below(1000) as i64 * 2 + 1);
                if table.get(odd).is_none() {
                    table.insert(odd, producer(-1));
                }
                if let Some(known) = table.get_mut(ProducerId(random.below(2000) as i64)) {
                    *known = producer(-2);
                }
                if step == 250 {
                    table.retain(|_, producer| producer.seen.0 % 3 != 0);
                }
            }
            assert_eq!(seen(&taken), before, "seed {seed}");
            assert_eq!(table.slots, table.chunks.iter().map(|chunk| chunk.capacity()).sum::<usize>());
        }
    }

    #[test]
    fn it_is_a_map_whatever_the_order_of_ids() {
        for seed in SEEDS {
            let mut random = Random::new(seed);
            let (mut table, mut map) = (Table::default(), BTreeMap::new());
            let ascending = random.one_in(2);
            for step in 0..random.below(2000) as i64 {
                let id = if ascending { step } else { random.below(5000) as i64 };
                if map.insert(id, step).is_none() {
                    table.insert(ProducerId(id), producer(step));
                } else {
                    *table.get_mut(ProducerId(id)).unwrap() = producer(step);
                }
                if random.one_in(500) {
                    let kept = random.below(4) as i64;
                    table.retain(|_, producer| producer.seen.0 % 4 < kept);
                    map.retain(|_, step| *step % 4 < kept);
                }
            }
            let found = seen(&table.chunks());
            assert_eq!(found, map.iter().map(|(id, step)| (*id, *step)).collect::<Vec<_>>(), "seed {seed}");
            assert_eq!(table.len(), map.len());
            let from = random.below(5000) as i64;
            let behind = table.behind(Some(ProducerId(from))).map(|(id, _)| id.0);
            assert!(behind.eq(map.range(from + 1..).map(|(id, _)| *id)), "seed {seed}");
            assert_eq!(table.slots, table.chunks.iter().map(|chunk| chunk.capacity()).sum::<usize>());
            assert!(table.get(ProducerId(9999)).is_none());
        }
    }

    #[test]
    fn a_crowd_takes_little_more_than_its_producers() {
        let mut table = Table::default();
        let mut random = Random::new(1);
        for number in 0..100_000 {
            table.insert(ProducerId((random.next() >> 1) as i64), producer(number));
        }
        assert_eq!(SLOT_BYTES, 120);
        let bytes = table.heap_bytes();
        assert!(bytes < 100_000 * 150, "{bytes}");
        table.retain(|_, producer| producer.seen.0 % 50 == 0);
        assert!(table.heap_bytes() < 2000 * 190, "{}", table.heap_bytes());
    }
}
