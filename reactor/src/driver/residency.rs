//! Asks the kernel which pages of a file are in the page cache.
//!
//! `cachestat` needs Linux 6.5. `mincore` exists in every kernel, but inspects a mapping, and both `mmap` and `munmap`
//! take a write lock that all threads of the process share. An open file therefore keeps its latest mappings.

use std::ops::Range;
use std::os::fd::RawFd;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::limits::{RESIDENCY_WINDOW_BYTES, RESIDENCY_WINDOWS_MAX, RESIDENCY_WINDOWS_PER_FILE};
use crate::sys;

/// The number of windows in the process.
static WINDOWS: AtomicUsize = AtomicUsize::new(0);

/// The mappings of one file, with the most recently used one last. They keep the file open.
#[derive(Debug, Default)]
pub(super) struct Windows(Mutex<Vec<Window>>);

/// A mapping of [`RESIDENCY_WINDOW_BYTES`] of a file, which is never dereferenced.
#[derive(Debug)]
struct Window {
    position: u64,
    address: usize,
}

impl Windows {
    /// Returns how many of the pages that `range` touches are cached, or `None` if `mincore` fails.
    pub(super) fn cached_pages(&self, file: RawFd, range: Range<u64>) -> Option<u64> {
        // A reactor that finds the windows in use maps its own, so that it never waits for another one.
        let (mut kept, mut temporary) = (self.0.try_lock(), Vec::new());
        let windows = kept.as_deref_mut().unwrap_or(&mut temporary);
        let (mut from, mut cached) = (range.start, 0);
        while from < range.end {
            let position = from / RESIDENCY_WINDOW_BYTES * RESIDENCY_WINDOW_BYTES;
            let window = match windows.iter().position(|window| window.position == position) {
                Some(index) => windows.remove(index),
                None => Window::map(file, position)?,
            };
            let to = range.end.min(position + RESIDENCY_WINDOW_BYTES);
            cached += window.cached_pages(from..to)?;
            windows.push(window);
            if windows.len() > RESIDENCY_WINDOWS_PER_FILE
                || WINDOWS.load(Ordering::Relaxed) > RESIDENCY_WINDOWS_MAX
            {
                windows.remove(0);
            }
            from = to;
        }
        Some(cached)
    }
}

impl Window {
    fn map(file: RawFd, position: u64) -> Option<Self> {
        let (bytes, offset) = (RESIDENCY_WINDOW_BYTES as usize, position as libc::off_t);
        // SAFETY: This creates a new mapping, which is never dereferenced.
        let mapping = unsafe {
            libc::mmap(std::ptr::null_mut(), bytes, libc::PROT_READ, libc::MAP_SHARED, file, offset)
        };
        (mapping != libc::MAP_FAILED).then(|| {
            WINDOWS.fetch_add(1, Ordering::Relaxed);
            Self { position, address: mapping.addr() }
        })
    }

    fn cached_pages(&self, range: Range<u64>) -> Option<u64> {
        let page_bytes = sys::page_bytes();
        let start = range.start / page_bytes * page_bytes;
        let (bytes, mut pages) =
            ((range.end - start) as usize, [0u8; RESIDENCY_WINDOW_BYTES as usize / 4096]);
        let pages = &mut pages[..bytes.div_ceil(page_bytes as usize)];
        let address = std::ptr::without_provenance_mut(self.address + (start - self.position) as usize);
        // SAFETY: `pages` has a byte for each page of the range.
        let code = unsafe { libc::mincore(address, bytes, pages.as_mut_ptr()) };
        (code == 0).then(|| pages.iter().filter(|page| *page & 1 == 1).count() as u64)
    }
}

impl Drop for Window {
    fn drop(&mut self) {
        // SAFETY: The arguments describe the mapping that this window owns.
        unsafe {
            libc::munmap(std::ptr::without_provenance_mut(self.address), RESIDENCY_WINDOW_BYTES as usize)
        };
        WINDOWS.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Returns `false` if `mincore` fails, or reports every page as cached, even beyond the end of the file. It does so for
/// a process that neither owns the file nor may write to it.
pub(super) fn has_mincore(file: RawFd) -> bool {
    const BEYOND_ANY_FILE: u64 = 1 << 50;
    Windows::default().cached_pages(file, BEYOND_ANY_FILE..BEYOND_ANY_FILE + 1) == Some(0)
}

/// Returns how many pages of a range are cached, or `None` if `cachestat` is unavailable or not permitted.
pub(super) fn cachestat(file: RawFd, position: u64, length: u64) -> Option<u64> {
    #[repr(C)]
    struct Range {
        position: u64,
        length: u64,
    }
    #[repr(C)]
    #[derive(Default)]
    struct CacheStat {
        pages: u64,
        dirty: u64,
        writeback: u64,
        evicted: u64,
        recently_evicted: u64,
    }
    let range = Range { position, length };
    let mut cached = CacheStat::default();
    // SAFETY: Both structs match the layout that cachestat(2) expects, and outlive the call.
    let code = unsafe { libc::syscall(sys::CACHESTAT, file, &raw const range, &raw mut cached, 0) };
    (code == 0).then_some(cached.pages)
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd as _;
    use std::os::unix::fs::FileExt as _;

    use super::*;

    #[test]
    fn repeated_checks_need_no_new_mapping() {
        let (file, windows, edge) =
            (tempfile::tempfile().unwrap(), Windows::default(), RESIDENCY_WINDOW_BYTES);
        assert_eq!(windows.cached_pages(file.as_raw_fd(), edge - 1..edge + 1), Some(0));
        file.write_all_at(&[1; 2], edge - 1).unwrap();
        // An invalid descriptor cannot be mapped.
        assert_eq!(windows.cached_pages(-1, edge - 1..edge + 1), Some(2));
        assert_eq!(windows.cached_pages(-1, 2 * edge..2 * edge + 1), None);
    }

    #[test]
    fn file_keeps_only_its_latest_windows() {
        let (file, windows) = (tempfile::tempfile().unwrap(), Windows::default());
        assert_eq!(windows.cached_pages(file.as_raw_fd(), 0..100 * RESIDENCY_WINDOW_BYTES), Some(0));
        assert_eq!(windows.0.lock().unwrap().len(), RESIDENCY_WINDOWS_PER_FILE);
    }
}
