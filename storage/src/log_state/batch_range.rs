//! Ranges of whole batches within a segment.

use wire::kafka::record_batch::BatchHeader;

/// A byte range of a segment that holds whole batches. It never holds two empty batches in a row, so readers
/// find all such pairs at the boundaries of ranges.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct BatchRange {
    pub(crate) from: u64,
    pub(crate) to: u64,
    /// The expected base offset of the batch that starts at `to`.
    pub(crate) next_offset: i64,
    /// Whether the first batch is empty.
    pub(crate) starts_empty: bool,
    /// Whether the last batch is empty.
    pub(crate) ends_empty: bool,
}

impl BatchRange {
    /// Returns the range of the one batch at `position`.
    pub(crate) fn of_batch(position: u64, header: &BatchHeader) -> Self {
        Self {
            from: position,
            to: position + header.size as u64,
            next_offset: header.next_offset(),
            starts_empty: header.is_empty_batch(),
            ends_empty: header.is_empty_batch(),
        }
    }

    /// Returns whether this range ends with an empty batch and `next` continues with another.
    pub(crate) fn meets_at_empty_batches(self, next: Self) -> bool {
        self.to == next.from && self.ends_empty && next.starts_empty
    }

    /// Returns the union with a range that overlaps or touches this one.
    pub(crate) fn join(self, other: Self) -> Self {
        let first = if other.from < self.from { other } else { self };
        let last = if other.to > self.to { other } else { self };
        Self { from: first.from, starts_empty: first.starts_empty, ..last }
    }

    /// Returns whether this range precedes `other` and cannot be joined with it.
    pub(crate) fn is_apart_before(self, other: Self) -> bool {
        self.to < other.from || self.meets_at_empty_batches(other)
    }
}
