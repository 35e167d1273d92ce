//! A bitmap of the records that must stay in one part of a log, with their sizes.

use std::ops::Range;

/// The records that are still in use within a window of offsets. All records outside the window count as live. A record
/// that is not live must never become live again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LiveRecords {
    /// The offsets that `words` describes.
    pub window: Range<i64>,
    /// The words that have live records, in ascending order of `first`.
    pub words: Vec<LiveWord>,
}

/// The live records among [`Self::OFFSETS`] consecutive offsets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LiveWord {
    /// The first offset, which is a multiple of [`Self::OFFSETS`].
    pub first: i64,
    /// Bit `n` is set if the record at `first + n` is live.
    pub mask: u64,
    /// The estimated size of the live records. It affects only when a segment is cleaned, not what is retained.
    pub bytes: u32,
}

impl LiveWord {
    /// The number of offsets that a word describes.
    pub const OFFSETS: i64 = 64;

    fn count_within(&self, bounds: &Range<i64>) -> u32 {
        let count_from = |offset: i64| {
            let shift = (offset - self.first).clamp(0, Self::OFFSETS) as u32;
            self.mask.checked_shr(shift).map_or(0, u64::count_ones)
        };
        count_from(bounds.start).saturating_sub(count_from(bounds.end))
    }
}

impl LiveRecords {
    /// Returns whether any record within `bounds` is live.
    pub(crate) fn has_any(&self, bounds: &Range<i64>) -> bool {
        bounds.start < self.window.start
            || bounds.end > self.window.end
            || self.words_of(bounds).any(|word| word.count_within(bounds) > 0)
    }

    /// Returns the number of live offsets of a segment, and their estimated bytes. The records of one word are assumed to
    /// be equally large, and those outside the window to have the segment's average size.
    pub(crate) fn measure(&self, segment: Range<i64>, segment_bytes: u64) -> (u64, u64) {
        let inside = segment.start.max(self.window.start)..segment.end.min(self.window.end);
        let offsets = (segment.end - segment.start) as u64;
        let mut count = offsets - (inside.end - inside.start).max(0) as u64;
        let mut bytes = segment_bytes.saturating_mul(count) / offsets.max(1);
        for word in self.words_of(&inside) {
            let live = u64::from(word.count_within(&inside));
            count += live;
            bytes += u64::from(word.bytes) * live / u64::from(word.mask.count_ones().max(1));
        }
        (count, bytes.min(segment_bytes))
    }

    fn words_of(&self, bounds: &Range<i64>) -> impl Iterator<Item = &LiveWord> {
        let first = self.words.partition_point(|word| word.first + LiveWord::OFFSETS <= bounds.start);
        self.words[first..].iter().take_while(move |word| word.first < bounds.end)
    }
}
