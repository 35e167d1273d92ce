//! The *skipped set* of a priority level: the records that a search has passed and that were never delivered.
//!
//! It is a sparse bitmap, so its size does not depend on how many records between them are finished.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::codec::{DecodeError, Decoder, put_signed, put_unsigned};

const WORD_OFFSETS: i64 = 64;
const PAGE_OFFSETS: i64 = 8 * WORD_OFFSETS;
/// The memory of a page, and of the note of its changes, in B-trees whose nodes are half full.
const PAGE_BYTES: usize = 144;
const CHANGE_BYTES: usize = 24;

type Page = [u64; 8];

/// A set of offsets that remembers which of its words have changed.
#[derive(Debug, Clone, Default)]
pub(crate) struct SkippedSet {
    /// The pages that have any offset, by the first offset that they cover.
    pages: BTreeMap<i64, Page>,
    /// One bit for each word that has changed since the last call to [`Self::encode`], by page.
    changed: BTreeMap<i64, u8>,
    offset_count: u64,
}

impl SkippedSet {
    pub(crate) fn offset_count(&self) -> u64 {
        self.offset_count
    }

    /// Returns whether the set has neither offsets nor changes to store.
    pub(crate) fn is_unused(&self) -> bool {
        self.pages.is_empty() && self.changed.is_empty()
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.pages.len() * PAGE_BYTES + self.changed.len() * CHANGE_BYTES
    }

    pub(crate) fn contains(&self, offset: i64) -> bool {
        let (base, word, bit) = locate(offset);
        self.pages.get(&base).is_some_and(|page| page[word] & bit != 0)
    }

    /// Returns the lowest offset that is at least `from`.
    pub(crate) fn first_from(&self, from: i64) -> Option<i64> {
        if self.offset_count == 0 {
            return None;
        }
        self.pages.range(locate(from).0..).find_map(|(base, page)| first_in(*base, page, from))
    }

    /// Returns the offsets in ascending order.
    pub(crate) fn offsets(&self) -> impl Iterator<Item = i64> {
        std::iter::successors(self.first_from(0), |offset| self.first_from(offset + 1))
    }

    /// Returns the range from the lowest to the highest offset of each page, in ascending order.
    pub(crate) fn spans(&self) -> impl Iterator<Item = Range<i64>> {
        self.pages.iter().filter_map(|(base, page)| {
            let last = page.iter().rposition(|bits| *bits != 0)?;
            Some(
                first_in(*base, page, 0)?
                    ..word_start(*base, last + 1) - i64::from(page[last].leading_zeros()),
            )
        })
    }

    pub(crate) fn insert(&mut self, offset: i64) {
        let (base, word, bit) = locate(offset);
        self.change_word(base, word, |bits| {
            assert!(bits & bit == 0, "offset {offset} is skipped twice");
            bits | bit
        });
    }

    /// Removes an offset, and returns whether the set had it.
    pub(crate) fn remove(&mut self, offset: i64) -> bool {
        let ((base, word, bit), is_found) = (locate(offset), self.contains(offset));
        if is_found {
            self.change_word(base, word, |bits| bits & !bit);
        }
        is_found
    }

    /// Removes the offsets within `bounds`, and returns their number.
    pub(crate) fn remove_within(&mut self, bounds: Range<i64>) -> u64 {
        let before = self.offset_count;
        while let Some(first) = self.first_from(bounds.start).filter(|first| *first < bounds.end) {
            let (base, word, _) = locate(first);
            let start = word_start(base, word);
            self.change_word(base, word, |bits| {
                bits & (!bits_from(start, first) | bits_from(start, bounds.end))
            });
        }
        before - self.offset_count
    }

    /// Writes the changed words, or with `is_complete` all that are not 0. Each page starts with `prefix`.
    pub(crate) fn encode(&mut self, prefix: [u8; 2], is_complete: bool, out: &mut Vec<u8>) {
        let mut put_page = |base: i64, mask: u8, page: &Page| {
            for value in [prefix[0], prefix[1], mask] {
                put_unsigned(out, value.into());
            }
            put_signed(out, base);
            words_of(mask).for_each(|word| put_unsigned(out, page[word]));
        };
        let changed = std::mem::take(&mut self.changed);
        if is_complete {
            for (base, page) in &self.pages {
                put_page(*base, page.iter().rfold(0, |mask, bits| (mask << 1) | u8::from(*bits != 0)), page);
            }
        } else {
            for (base, mask) in changed {
                put_page(base, mask, self.pages.get(&base).unwrap_or(&[0; 8]));
            }
        }
    }

    /// Applies one page of [`Self::encode`], whose prefix is already read.
    pub(crate) fn load_page(&mut self, input: &mut Decoder<'_>) -> Result<(), DecodeError> {
        let (mask, base): (u8, _) = (input.unsigned()?, input.bounded()?);
        if base % PAGE_OFFSETS != 0 {
            return Err(DecodeError::Malformed);
        }
        for word in words_of(mask) {
            let bits: u64 = input.unsigned()?;
            self.change_word(base, word, |_| bits);
        }
        self.changed.remove(&base);
        Ok(())
    }

    fn change_word(&mut self, base: i64, word: usize, change: impl FnOnce(u64) -> u64) {
        let page = self.pages.entry(base).or_default();
        self.offset_count -= u64::from(page[word].count_ones());
        page[word] = change(page[word]);
        self.offset_count += u64::from(page[word].count_ones());
        if *page == [0; 8] {
            self.pages.remove(&base);
        }
        *self.changed.entry(base).or_default() |= 1 << word;
    }
}

/// Returns the page of an offset, the index of its word, and its bit.
fn locate(offset: i64) -> (i64, usize, u64) {
    let index = offset.rem_euclid(PAGE_OFFSETS);
    (offset - index, (index / WORD_OFFSETS) as usize, 1 << (index % WORD_OFFSETS))
}

fn word_start(base: i64, word: usize) -> i64 {
    base + word as i64 * WORD_OFFSETS
}

/// Returns the bits for the offsets from `from` on, in the word whose first offset is `start`.
fn bits_from(start: i64, from: i64) -> u64 {
    u64::MAX.checked_shl(from.saturating_sub(start).clamp(0, WORD_OFFSETS) as u32).unwrap_or(0)
}

fn first_in(base: i64, page: &Page, from: i64) -> Option<i64> {
    page.iter().enumerate().find_map(|(word, bits)| {
        let start = word_start(base, word);
        let bits = bits & bits_from(start, from);
        (bits != 0).then(|| start + i64::from(bits.trailing_zeros()))
    })
}

fn words_of(mask: u8) -> impl Iterator<Item = usize> {
    (0..8).filter(move |word: &usize| mask & (1 << *word) != 0)
}
