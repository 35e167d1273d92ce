//! Writes and reads *items*: the message bodies and pages that a coordinator keeps in its log instead of its memory.
//!
//! An item is the value of one record, or of consecutive records if it is large. It never moves, so the state refers to
//! it by [`Location`]. The [reclaimer](super::reclaim) removes those that the state can no longer reach.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use broker_coordinator::log_runtime::ReadFailure;
use bytes::Bytes;
use reactor::sync::Notify;
use rkyv::util::AlignedVec;
use storage::LiveWord;
use storage::types::Offset;
use tracing::error;
use wire::kafka::record_batch::HEADER_LEN;
use wire::kafka::record_view::RecordViews;

use super::SessionCoordinator;
use super::fragments::{self, ITEM_RECORD_BYTES};
use crate::limits::{
    BATCH_BYTES, ITEM_BATCH_BYTES, ITEM_PART_BYTES_MAX, ITEM_READ_RETRY_DELAY, MARKED_WORDS_MAX,
};
use crate::state::records::Location;

/// The result of reading an item.
pub(crate) enum Item {
    Found(AlignedVec),
    /// The item is corrupt, and no other replica can take over.
    Lost,
}

/// Keeps the reclaimer from removing items that are being read, or that the state does not refer to yet.
pub(crate) struct ItemGuard {
    guards: Rc<Guards>,
    number: u64,
}

/// The [`ItemGuard`]s of a coordinator.
#[derive(Default)]
pub(super) struct Guards {
    /// The lowest offset that each guard protects, by its number.
    offsets: RefCell<BTreeMap<u64, i64>>,
    next_number: Cell<u64>,
    dropped: Notify,
}

/// The reachable items within a window of offsets. The window shrinks when they need too much memory.
pub(crate) struct Marks {
    window: Range<i64>,
    /// The mask and the bytes of each [`LiveWord`], by its first offset.
    words: BTreeMap<i64, (u64, u32)>,
}

/// The records of the last read, which often include the next item.
#[derive(Default)]
struct ReadAhead {
    offsets: Range<i64>,
    values: Vec<(i64, Bytes)>,
    bytes: usize,
}

impl Guards {
    fn add(self: &Rc<Self>, offset: i64) -> ItemGuard {
        let number = self.next_number.replace(self.next_number.get() + 1);
        self.offsets.borrow_mut().insert(number, offset);
        ItemGuard { guards: Rc::clone(self), number }
    }

    /// Waits until the guards that now protect offsets below `end` are dropped. Later guards do not delay it.
    pub(super) async fn wait_for_those_below(&self, end: i64) {
        let next_number = self.next_number.get();
        while self.offsets.borrow().range(..next_number).any(|(_, offset)| *offset < end) {
            self.dropped.notified().await;
        }
    }
}

impl Drop for ItemGuard {
    fn drop(&mut self) {
        self.guards.offsets.borrow_mut().remove(&self.number);
        self.guards.dropped.notify_all();
    }
}

impl Marks {
    pub(crate) fn new(window: Range<i64>) -> Self {
        Self { window, words: BTreeMap::new() }
    }

    pub(crate) fn window(&self) -> Range<i64> {
        self.window.clone()
    }

    /// Marks the part of an item of about `bytes` that is within the window. Marking it again changes nothing.
    pub(crate) fn add(&mut self, location: Location, bytes: u32) {
        let Range { start, end } = location.offsets();
        let record_bytes = bytes / (end - start).max(1) as u32 + ITEM_RECORD_BYTES as u32;
        for offset in start.max(self.window.start)..end.min(self.window.end) {
            let index = offset % LiveWord::OFFSETS;
            let (mask, bytes) = self.words.entry(offset - index).or_default();
            if *mask & (1 << index) == 0 {
                (*mask, *bytes) = (*mask | (1 << index), bytes.saturating_add(record_bytes));
            }
        }
        while self.words.len() > MARKED_WORDS_MAX.count()
            && let Some((first, _)) = self.words.pop_last()
        {
            self.window.end = first;
        }
    }

    /// Returns the lowest marked offset, or else the end of the window.
    pub(super) fn first(&self) -> i64 {
        let word = self.words.first_key_value();
        word.map_or(self.window.end, |(first, (mask, _))| first + i64::from(mask.trailing_zeros()))
    }

    /// Returns the fields of each [`LiveWord`], in ascending order.
    pub(super) fn into_words(self) -> Vec<(i64, u64, u32)> {
        self.words.into_iter().map(|(first, (mask, bytes))| (first, mask, bytes)).collect()
    }
}

impl SessionCoordinator {
    /// Stages items, and returns their locations in the same order. Any later write commits them too. The caller must
    /// keep the guard until the state refers to them.
    pub(super) async fn write_items(&self, mut items: &[Bytes]) -> Option<(Vec<Location>, ItemGuard)> {
        let guard = self.guards.add(self.log.end_offset().0);
        let record_bytes_max = self.fragment_bytes_max().min(ITEM_PART_BYTES_MAX);
        let mut locations = Vec::with_capacity(items.len());
        while let Some(first) = items.first() {
            let _staging = self.staging.acquire(1).await;
            let (batch_bytes_max, mut bytes) = (ITEM_BATCH_BYTES.count().min(record_bytes_max), 0);
            let fits = |item: &&Bytes| {
                bytes += ITEM_RECORD_BYTES + item.len();
                bytes <= batch_bytes_max
            };
            let count = items.iter().take_while(fits).count().max(1);
            if first.len() > record_bytes_max {
                let (start, mut records) = (self.log.end_offset(), 0_u16);
                for part in first.chunks(record_bytes_max) {
                    let offset = self.stage_items(&[first.slice_ref(part)]).await?;
                    assert_eq!(
                        offset,
                        start.0 + i64::from(records),
                        "the records of an item are consecutive"
                    );
                    records += 1;
                }
                locations.push(Location::new(start.0, records));
            } else {
                let start = self.stage_items(&items[..count]).await?;
                locations.extend((start..).take(count).map(|offset| Location::new(offset, 1)));
            }
            items = &items[count..];
        }
        Some((locations, guard))
    }

    /// Reads items, in the order of `locations`. They must be reachable when the future is first polled.
    pub(super) async fn read_items(&self, locations: &[Location]) -> Option<Vec<Item>> {
        let mut order: Vec<_> =
            locations.iter().map(|location| location.offsets().start).zip(0_usize..).collect();
        order.sort_unstable();
        let _guard = order.first().map(|(offset, _)| self.guards.add(*offset));
        let mut items: Vec<_> = locations.iter().map(|_| Item::Lost).collect();
        let mut read = ReadAhead::default();
        for (_, index) in order {
            items[index] = self.read_item(locations[index], &mut read).await?;
            reactor::yield_if_needed().await;
        }
        Some(items)
    }

    /// Like [`Self::read_items`], for a range of the bytes of one item. A range beyond its end is [`Item::Lost`].
    pub(super) async fn read_item_range(&self, location: Location, range: Range<usize>) -> Option<Item> {
        let offsets = location.offsets();
        let _guard = self.guards.add(offsets.start);
        let (mut offset, mut part) = (offsets.start, AlignedVec::new());
        // All records but the last have the size of the first, which depends on the node that wrote them.
        let mut record_bytes = None;
        while offset < offsets.end
            && let Item::Found(record) =
                self.read_item(Location::new(offset, 1), &mut ReadAhead::default()).await?
        {
            let record_bytes = *record_bytes.get_or_insert(record.len().max(1));
            let skipped =
                (range.start + part.len()).checked_sub((offset - offsets.start) as usize * record_bytes);
            let rest = skipped.and_then(|skipped| record.get(skipped..)).unwrap_or_default();
            part.extend_from_slice(&rest[..rest.len().min(range.len() - part.len())]);
            if part.len() == range.len() {
                return Some(Item::Found(part));
            }
            offset = (offset + 1).max(offsets.start + (range.start / record_bytes) as i64);
        }
        Some(Item::Lost)
    }

    async fn stage_items(&self, values: &[Bytes]) -> Option<i64> {
        let offset = self
            .stage_batch(|| fragments::encode_items(values, self.starts.get(), self.log.now_ms()))
            .await?;
        self.account(values.iter().map(|value| ITEM_RECORD_BYTES + value.len()).sum());
        Some(offset.0)
    }

    async fn read_item(&self, location: Location, read: &mut ReadAhead) -> Option<Item> {
        let mut item = AlignedVec::new();
        for offset in location.offsets() {
            loop {
                let failure = match self.read_record(offset, read).await {
                    Ok(value) => break item.extend_from_slice(&value),
                    Err(failure) => failure,
                };
                if self.is_lost(offset, failure).await? {
                    return Some(Item::Lost);
                }
            }
        }
        Some(Item::Found(item))
    }

    async fn read_record(&self, offset: i64, read: &mut ReadAhead) -> Result<Bytes, ReadFailure> {
        if !read.offsets.contains(&offset) {
            // Reads grow for as long as the items follow each other. Otherwise, each returns one batch.
            let bytes_max = if offset == read.offsets.end { (2 * read.bytes).min(BATCH_BYTES) } else { 0 };
            *read = ReadAhead { offsets: offset..offset, ..ReadAhead::default() };
            for batch in self.log.read_batches(Offset(offset), bytes_max.max(1)).await? {
                let records =
                    RecordViews::new(&batch.header, &batch.bytes[HEADER_LEN..]).map_while(Result::ok);
                let items = records.filter(|record| record.key.is_some_and(fragments::is_item));
                read.values
                    .extend(items.filter_map(|item| Some((item.offset, batch.bytes.slice_ref(item.value?)))));
                read.offsets.end = batch.header.next_offset();
                read.bytes += batch.bytes.len();
            }
        }
        match read.values.binary_search_by_key(&offset, |(offset, _)| *offset) {
            Ok(index) => Ok(read.values[index].1.clone()),
            Err(_) => Err(ReadFailure::Missing("the log has no item at this offset".to_owned())),
        }
    }

    /// Reports a failed read, and returns whether the record is lost. If not, the caller must read it again.
    async fn is_lost(&self, offset: i64, failure: ReadFailure) -> Option<bool> {
        use ReadFailure::{Corrupt, Io, Missing, Unavailable};
        // The log of a deposed leader may have been truncated or cleaned on behalf of its successor.
        self.log.check_serving().ok().filter(|()| self.log.partition.leadership().epoch == self.log.epoch)?;
        let (Corrupt(cause) | Io(cause) | Missing(cause) | Unavailable(cause)) = &failure;
        if self.log.shard.log_limiter.allows() {
            let partition = self.log.partition.log.name();
            error!(%partition, offset, %cause, "failed to read queued MQTT messages");
        }
        let is_permanent = matches!(failure, Corrupt(_) | Missing(_));
        if is_permanent {
            reactor::coverage::reached("MQTT item missing");
            self.log.wait_for_failover().await;
        } else {
            if matches!(failure, Io(_)) && self.log.partition.has_other_replicas() {
                self.log.partition.record_corruption();
            }
            reactor::sleep(ITEM_READ_RETRY_DELAY).await;
        }
        self.log.check_serving().ok().map(|()| is_permanent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_are_marked_once_and_only_within_the_window() {
        let mut marks = Marks::new(62..66);
        for (offset, records) in [(10, 1), (63, 4), (63, 4), (70, 1)] {
            marks.add(Location::new(offset, records), 400);
        }
        let bytes = 100 + ITEM_RECORD_BYTES as u32;
        assert_eq!(marks.first(), 63);
        assert_eq!(marks.into_words(), [(0, 1 << 63, bytes), (64, 0b11, 2 * bytes)]);
    }

    #[test]
    fn window_ends_before_the_first_mark_that_does_not_fit() {
        let (mut marks, words) = (Marks::new(0..i64::MAX), MARKED_WORDS_MAX.get() as i64);
        for word in (0..words + 2).rev().chain([words + 1]) {
            marks.add(Location::new(128 * word + 5, 1), 1);
        }
        assert_eq!(marks.window(), 0..128 * words);
        assert_eq!(marks.into_words().len(), words as usize);
    }
}
