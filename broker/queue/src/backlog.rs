//! The scanned but undelivered offsets of one priority level.

use std::collections::VecDeque;

use crate::codec::{put_unsigned, take_unsigned};
use crate::skipped::SkippedSet;

/// A FIFO queue of ascending offsets. The skipped ones come first. The others are *listed* as variable-length
/// differences, and are not stored: a new owner scans them again.
#[derive(Debug, Clone, Default)]
pub(crate) struct Backlog {
    pub(crate) skipped: SkippedSet,
    first: Option<i64>,
    last: i64,
    /// The distance from each offset to the next.
    deltas: VecDeque<u8>,
}

impl Backlog {
    pub(crate) fn first(&self) -> Option<i64> {
        self.first_from(0)
    }

    /// Returns the first skipped offset from `from` on or, if there is none, the first listed offset.
    pub(crate) fn first_from(&self, from: i64) -> Option<i64> {
        self.skipped.first_from(from).or(self.first)
    }

    pub(crate) fn first_listed(&self) -> Option<i64> {
        self.first
    }

    /// Returns the offsets in ascending order.
    pub(crate) fn offsets(&self) -> impl Iterator<Item = i64> {
        self.skipped.offsets().chain(self.listed())
    }

    /// Returns the listed offsets in ascending order.
    pub(crate) fn listed(&self) -> impl Iterator<Item = i64> {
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
        match self.skipped.first_from(0) {
            Some(first) => (first < end && self.skipped.remove(first)).then_some(first),
            None => self.pop_listed_below(end),
        }
    }

    /// Removes an offset that is skipped or is the first listed one. Returns `false` for any other.
    pub(crate) fn remove(&mut self, offset: i64) -> bool {
        if self.first == Some(offset) {
            self.pop_listed_below(offset + 1).is_some()
        } else {
            self.skipped.remove(offset)
        }
    }

    /// Moves the listed offsets below `end` to the skipped set.
    pub(crate) fn skip_below(&mut self, end: i64) {
        while let Some(offset) = self.pop_listed_below(end) {
            self.skipped.insert(offset);
        }
    }

    pub(crate) fn clear_listed(&mut self) {
        (self.first, self.deltas) = (None, VecDeque::new());
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.deltas.capacity() + self.skipped.memory_bytes()
    }

    fn pop_listed_below(&mut self, end: i64) -> Option<i64> {
        let first = self.first.filter(|first| *first < end)?;
        self.first = take_unsigned(|| self.deltas.pop_front()).map(|delta| first + delta as i64);
        if self.first.is_none() {
            self.deltas.shrink_to(64);
        }
        Some(first)
    }
}
