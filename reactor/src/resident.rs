//! A test helper that checks whether specific pages are resident. The process's RSS would also reflect
//! concurrent tests.

const PAGE_BYTES: usize = 4096;

/// Returns how many of `addresses` are in resident pages.
pub(crate) fn count(addresses: &[usize]) -> usize {
    let is_resident = |address: &&usize| {
        let (page, mut status) = (**address / PAGE_BYTES * PAGE_BYTES, 0_u8);
        // SAFETY: `mincore` writes one byte for the one page, and returns an error if the page is unmapped.
        unsafe {
            libc::mincore(std::ptr::without_provenance_mut(page), 1, &raw mut status) == 0 && status & 1 == 1
        }
    };
    addresses.iter().filter(is_resident).count()
}
