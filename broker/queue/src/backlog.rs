//! The scanned but undelivered offsets of one priority level.

use std::collections::VecDeque;

use crate::codec::{put_unsigned, take_unsigned};

/// A FIFO queue of ascending offsets, stored as variable-length differences.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    first: Option<i64>,
    last: i64,
    /// The distance from each offset to the next.
    deltas: VecDeque<u8>,
}

impl Backlog {
    pub(crate) fn first(&self) -> Option<i64> {
        self.first
    }

    /// Returns the offsets in ascending order.
    pub(crate) fn offsets(&self) -> impl Iterator<Item = i64> {
        let mut bytes = self.deltas.iter().copied();
        std::iter::successors(self.first, move |offset| Some(offset + take_unsigned(|| bytes.next())? as i64))
    }

    pub(crate) fn push(&mut self, offset: i64) {
        if self.first.is_some() {
            assert!(offset > self.last, "offsets must be scanned in order");
            put_unsigned(&mut self.deltas, offset.abs_diff(self.last));
        } else {
            self.first = Some(offset);
        }
        self.last = offset;
    }

    /// Removes and returns the first offset if it is below `end`.
    pub(crate) fn pop_below(&mut self, end: i64) -> Option<i64> {
        let first = self.first.filter(|first| *first < end)?;
        self.first = take_unsigned(|| self.deltas.pop_front()).map(|delta| first + delta as i64);
        if self.first.is_none() {
            self.deltas.shrink_to(64);
        }
        Some(first)
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.deltas.capacity()
    }
}
