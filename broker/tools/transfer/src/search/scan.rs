//! The state of a search in one partition. This module performs no I/O.
//!
//! A fetch only reads forward. To return the newest records first, a scan therefore reads a window at the end
//! of its unread range, returns it in reverse, and then reads the window before it.

use std::collections::VecDeque;
use std::ops::Range;

/// The initial length of a backward window, in offsets. It doubles with each window that fits the buffer.
const WINDOW_MIN: i64 = 64;

/// The order in which a search returns records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Order {
    OldestFirst,
    NewestFirst,
}

/// A fetched record. Records that do not match are kept too, because their timestamps drive the merge.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) offset: i64,
    pub(super) timestamp: i64,
    /// The text to print, or `None` if the record does not match.
    pub(super) output: Option<Vec<u8>>,
}

impl Entry {
    fn size_bytes(&self) -> usize {
        size_of::<Self>() + self.output.as_ref().map_or(0, Vec::len)
    }
}

/// Buffers the records of one partition and returns them in the order of the search.
#[derive(Debug)]
pub(super) struct Scan {
    order: Order,
    /// The offsets that are neither returned nor in a complete buffer.
    unread: Range<i64>,
    /// The offsets that have been read into the buffer so far, while it is being filled.
    filling: Option<Range<i64>>,
    /// Entries in offset order.
    buffer: VecDeque<Entry>,
    buffer_bytes: usize,
    /// The limit on `buffer_bytes`, which the buffer exceeds by at most one entry.
    buffer_bytes_max: usize,
    window: i64,
}

impl Scan {
    pub(super) fn new(order: Order, offsets: Range<i64>, buffer_bytes_max: usize) -> Self {
        let buffer = VecDeque::new();
        Self {
            order,
            unread: offsets,
            filling: None,
            buffer,
            buffer_bytes: 0,
            buffer_bytes_max,
            window: WINDOW_MIN,
        }
    }

    /// Returns the offset to fetch from, or `None` if the scan has a record to return or is finished.
    pub(super) fn fetch_offset(&mut self) -> Option<i64> {
        if self.filling.is_none() && self.buffer.is_empty() && !self.unread.is_empty() {
            let start = match self.order {
                Order::OldestFirst => self.unread.start,
                Order::NewestFirst => self.unread.start.max(self.unread.end - self.window),
            };
            self.filling = Some(start..start);
        }
        self.filling.as_ref().map(|filling| filling.end)
    }

    /// Returns whether the scan needs the fetched record at `offset`.
    pub(super) fn needs(&self, offset: i64) -> bool {
        self.filling.as_ref().is_some_and(|filling| (filling.end..self.unread.end).contains(&offset))
    }

    /// Returns whether the scan needs more fetched records.
    pub(super) fn is_filling(&self) -> bool {
        self.filling.is_some()
    }

    /// Buffers a record that the scan [needs](Self::needs).
    pub(super) fn push(&mut self, entry: Entry) {
        assert!(self.needs(entry.offset), "offset {} is outside the window", entry.offset);
        let next = entry.offset + 1;
        self.buffer_bytes += entry.size_bytes();
        self.buffer.push_back(entry);
        while self.order == Order::NewestFirst && self.is_full() && self.buffer.len() > 1 {
            // The oldest entries are needed last. They stay unread and are fetched again.
            if let (Some(oldest), Some(filling)) = (self.buffer.pop_front(), &mut self.filling) {
                self.buffer_bytes -= oldest.size_bytes();
                filling.start = oldest.offset + 1;
            }
        }
        self.advance_to(next);
        if self.is_full() {
            self.end_of_response();
        }
    }

    /// Records that all offsets below `next` have been read, including those without a record.
    pub(super) fn advance_to(&mut self, next: i64) {
        let Some(filling) = &mut self.filling else { return };
        filling.end = next.clamp(filling.end, self.unread.end);
        if filling.end < self.unread.end {
            return;
        }
        match self.order {
            Order::OldestFirst => self.unread.start = filling.end,
            Order::NewestFirst => {
                self.window = (filling.end - filling.start).saturating_mul(2);
                self.unread.end = filling.start;
            }
        }
        self.filling = None;
    }

    /// Records the end of a fetch response. A forward scan can return whatever it has read so far.
    pub(super) fn end_of_response(&mut self) {
        if let Some(filling) = self.filling.take_if(|_| self.order == Order::OldestFirst) {
            self.unread.start = filling.end;
        }
    }

    /// Restricts the scan to the offsets that the partition still has, after retention or truncation.
    pub(super) fn restrict(&mut self, available: &Range<i64>) {
        let remaining = self.remaining();
        let offsets = remaining.start.max(available.start)..remaining.end.min(available.end);
        *self = Self::new(self.order, offsets, self.buffer_bytes_max);
    }

    /// Returns the next entry in the order of the search, unless a fetch is needed first.
    pub(super) fn peek(&self) -> Option<&Entry> {
        match self.order {
            _ if self.is_filling() => None,
            Order::OldestFirst => self.buffer.front(),
            Order::NewestFirst => self.buffer.back(),
        }
    }

    /// Removes the entry that [`Self::peek`] returns.
    pub(super) fn pop(&mut self) -> Option<Entry> {
        self.buffer_bytes -= self.peek()?.size_bytes();
        match self.order {
            Order::OldestFirst => self.buffer.pop_front(),
            Order::NewestFirst => self.buffer.pop_back(),
        }
    }

    /// Returns the offsets that have not been returned yet.
    pub(super) fn remaining(&self) -> Range<i64> {
        match (self.peek(), self.order) {
            (None, _) => self.unread.clone(),
            (Some(next), Order::OldestFirst) => next.offset..self.unread.end,
            (Some(next), Order::NewestFirst) => self.unread.start..next.offset + 1,
        }
    }

    fn is_full(&self) -> bool {
        self.buffer_bytes > self.buffer_bytes_max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns up to `count` offsets from a log whose responses each cover one batch of ten offsets.
    fn read(scan: &mut Scan, log: &[i64], count: usize) -> Vec<i64> {
        let mut returned = Vec::new();
        while returned.len() < count && !scan.remaining().is_empty() {
            let Some(from) = scan.fetch_offset() else {
                returned.push(scan.pop().unwrap().offset);
                continue;
            };
            for &offset in log.iter().filter(|offset| *offset / 10 == from / 10) {
                if scan.needs(offset) {
                    scan.push(Entry { offset, timestamp: 0, output: Some(vec![0; 100]) });
                }
            }
            scan.advance_to(from / 10 * 10 + 10);
            scan.end_of_response();
            assert!(scan.buffer_bytes <= scan.buffer_bytes_max + size_of::<Entry>() + 100);
        }
        returned
    }

    #[test]
    fn pages_return_each_record_once_despite_gaps_and_small_buffers() {
        let log: Vec<i64> =
            (0..1000).filter(|offset| offset % 7 != 0 && !(200..700).contains(offset)).collect();
        for order in [Order::OldestFirst, Order::NewestFirst] {
            for (buffer_bytes_max, page_size) in [(0, 1000), (500, 13), (1 << 20, 1), (1 << 20, 1000)] {
                let (mut offsets, mut returned) = (15..995, Vec::new());
                while !offsets.is_empty() {
                    let mut scan = Scan::new(order, offsets, buffer_bytes_max);
                    returned.extend(read(&mut scan, &log, page_size));
                    offsets = scan.remaining();
                }
                if order == Order::NewestFirst {
                    returned.reverse();
                }
                let expected: Vec<_> =
                    log.iter().copied().filter(|offset| (15..995).contains(offset)).collect();
                assert_eq!(returned, expected, "{order:?}, {buffer_bytes_max} bytes, pages of {page_size}");
            }
        }
    }

    #[test]
    fn restricted_scan_skips_deleted_offsets() {
        let mut scan = Scan::new(Order::NewestFirst, 0..100, 1 << 20);
        assert_eq!(scan.fetch_offset(), Some(36));
        scan.restrict(&(97..200));
        assert_eq!(read(&mut scan, &[97, 98, 99, 100], 10), [99, 98, 97]);
    }
}
