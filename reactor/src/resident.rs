//! For tests: which pages the process has. Its resident size would say what the tests beside do.

const PAGE_BYTES: usize = 4096;

/// How many of these addresses lie in a page that the process has.
pub(crate) fn count(addresses: &[usize]) -> usize {
    let is_resident = |address: &&usize| {
        let (page, mut found) = (**address / PAGE_BYTES * PAGE_BYTES, 0_u8);
        // SAFETY: writes one byte for one page; one that is not mapped is an error.
        unsafe {
            libc::mincore(std::ptr::without_provenance_mut(page), 1, &raw mut found) == 0 && found & 1 == 1
        }
    };
    addresses.iter().filter(is_resident).count()
}
