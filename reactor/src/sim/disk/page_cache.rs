//! The cached pages of one simulated file.
//!
//! A page is a copy of the device's content from the moment it was loaded, plus the buffered writes since. The two
//! differ while the page is dirty, after its writeback has failed, and after the device has corrupted the data.

use std::collections::BTreeMap;
use std::ops::Range;

/// The size of a page in bytes.
pub(super) const PAGE: usize = 4096;

/// The resident pages of a file, by index.
#[derive(Clone, Default)]
pub(super) struct PageCache(BTreeMap<usize, Box<[u8; PAGE]>>);

/// Returns the indexes of the pages that a byte range touches.
pub(super) fn pages_of(range: &Range<usize>) -> Range<usize> {
    let first = range.start / PAGE;
    first..if range.is_empty() { first } else { range.end.div_ceil(PAGE) }
}

impl PageCache {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns `true` if every page that `range` touches is resident.
    pub(super) fn contains(&self, range: &Range<usize>) -> bool {
        pages_of(range).all(|page| self.0.contains_key(&page))
    }

    /// Loads the missing pages of `range` from `device`, which holds the whole file.
    pub(super) fn load(&mut self, range: &Range<usize>, device: &[u8]) {
        for page in pages_of(&(range.start..range.end.min(device.len()))) {
            self.0.entry(page).or_insert_with(|| {
                let source = &device[page * PAGE..device.len().min((page + 1) * PAGE)];
                let mut bytes = Box::new([0; PAGE]);
                bytes[..source.len()].copy_from_slice(source);
                bytes
            });
        }
    }

    /// Copies the resident bytes from `position` on into `target`, and leaves its other bytes unchanged.
    pub(super) fn read(&self, position: usize, target: &mut [u8]) {
        let range = position..position + target.len();
        for (page, bytes) in self.0.range(pages_of(&range)) {
            let (in_page, in_range) = overlap(*page, &range);
            target[in_range].copy_from_slice(&bytes[in_page]);
        }
    }

    /// Copies `source` into the pages from `position` on, which must be resident.
    pub(super) fn write(&mut self, position: usize, source: &[u8]) {
        let range = position..position + source.len();
        for (page, bytes) in self.0.range_mut(pages_of(&range)) {
            let (in_page, in_range) = overlap(*page, &range);
            bytes[in_page].copy_from_slice(&source[in_range]);
        }
    }

    /// Discards the bytes from `length` on.
    pub(super) fn truncate(&mut self, length: usize) {
        self.0.split_off(&length.div_ceil(PAGE));
        if let Some(last) = self.0.get_mut(&(length / PAGE)) {
            last[length % PAGE..].fill(0);
        }
    }

    /// Evicts the pages with an index in `pages` that `may_evict` accepts, and returns their number.
    pub(super) fn evict(&mut self, pages: Range<usize>, may_evict: impl Fn(usize) -> bool) -> u64 {
        if pages.is_empty() {
            return 0;
        }
        self.0.extract_if(pages, |page, _| may_evict(*page)).count() as u64
    }
}

/// Returns the bytes that a page and `range` have in common, relative to the start of each.
fn overlap(page: usize, range: &Range<usize>) -> (Range<usize>, Range<usize>) {
    let start = page * PAGE;
    let (from, to) = (range.start.max(start), range.end.min(start + PAGE));
    (from - start..to - start, from - range.start..to - range.start)
}
