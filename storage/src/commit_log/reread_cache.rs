//! Validated copies of old batches that were read from the disk a second time.
//!
//! The bytes at a position of a segment never change, so entries need no invalidation. Once a segment's
//! [`SegmentTag`] is replaced, its entries are unreachable and expire like any others.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use reactor::{Instant, PoolBuffer};

use crate::log_state::batch_range::BatchRange;

/// Identifies a segment for as long as its file is unchanged. A shard never reuses a tag.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SegmentTag(pub(crate) u64);

/// A segment, and the position of a batch in it.
type Key = (SegmentTag, u64);

/// The reread batches of one shard.
#[derive(Default)]
pub(super) struct RereadCache {
    entries: BTreeMap<Key, Entry>,
    /// The buffers that hold the entries, numbered in the order in which they were filled.
    buffers: BTreeMap<u64, Buffer>,
    /// The unused rest of the last buffer.
    open: PoolBuffer,
    bytes: u64,
}

struct Entry {
    range: BatchRange,
    bytes: Bytes,
    buffer: u64,
}

/// The unit of eviction.
struct Buffer {
    keys: Vec<Key>,
    bytes: u64,
    last_used: Instant,
}

impl RereadCache {
    /// Returns the total size of the buffers.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the cached bytes at the start of `range`, and a range of whole batches that includes them.
    pub(super) fn get(&mut self, tag: SegmentTag, range: Range<u64>) -> Option<(Vec<Bytes>, BatchRange)> {
        let (mut parts, mut covered, mut at) = (Vec::new(), None::<BatchRange>, range.start);
        while at < range.end
            && let Some(entry) = containing(&self.entries, (tag, at))
            && !covered.is_some_and(|covered| covered.meets_at_empty_batches(entry.range))
        {
            let BatchRange { from, to, .. } = entry.range;
            parts.push(entry.bytes.slice((at - from) as usize..(to.min(range.end) - from) as usize));
            covered = Some(covered.map_or(entry.range, |covered| covered.join(entry.range)));
            at = to;
            if let Some(buffer) = self.buffers.get_mut(&entry.buffer) {
                buffer.last_used = reactor::now();
            }
        }
        Some((parts, covered?))
    }

    /// Copies `parts`, which hold the batches in `range`. If they need another buffer, `allocate` is called with
    /// their size, and may decline.
    pub(super) fn insert(
        &mut self,
        tag: SegmentTag,
        range: BatchRange,
        parts: &[Bytes],
        allocate: impl FnOnce(usize) -> Option<PoolBuffer>,
    ) {
        let (key, length, now) = ((tag, range.from), (range.to - range.from) as usize, reactor::now());
        if containing(&self.entries, key).is_some() {
            return;
        }
        let mut number = self.buffers.last_key_value().map_or(0, |(number, _)| *number);
        if self.open.capacity() < length {
            let Some(buffer) = allocate(length) else { return };
            self.bytes += buffer.capacity() as u64;
            self.open = buffer;
            number += 1;
        }
        let new = Buffer { keys: Vec::new(), bytes: self.open.capacity() as u64, last_used: now };
        let buffer = self.buffers.entry(number).or_insert(new);
        buffer.keys.push(key);
        buffer.last_used = now;
        for part in parts {
            self.open.extend_from_slice(part);
        }
        assert_eq!(self.open.len(), length, "the parts must fill their range");
        self.entries.insert(key, Entry { range, bytes: self.open.split_to(length), buffer: number });
    }

    /// Returns the numbers of the buffers, oldest first, and when each was last used.
    pub(super) fn buffers(&self) -> impl Iterator<Item = (u64, Instant)> {
        self.buffers.iter().map(|(number, buffer)| (*number, buffer.last_used))
    }

    /// Evicts the entries of one buffer.
    pub(super) fn evict(&mut self, number: u64) {
        let Some(buffer) = self.buffers.remove(&number) else { return };
        if self.buffers.range(number..).next().is_none() {
            self.open = PoolBuffer::default();
        }
        self.bytes -= buffer.bytes;
        for key in &buffer.keys {
            self.entries.remove(key);
        }
    }
}

fn containing(entries: &BTreeMap<Key, Entry>, (tag, position): Key) -> Option<&Entry> {
    let (_, entry) = entries.range((tag, 0)..=(tag, position)).next_back()?;
    (position < entry.range.to).then_some(entry)
}
