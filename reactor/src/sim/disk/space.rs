//! Space and inode accounting for the simulated disk.

use std::collections::BTreeSet;
use std::io;

use super::dir::InodeId;
use super::{BLOCK, Disk, Inode, ROOT, errno};

impl Disk {
    pub(crate) fn capacity(&self) -> u64 {
        self.capacity
    }

    pub(crate) fn set_capacity(&mut self, capacity: u64) {
        self.capacity = capacity;
    }

    /// Returns the inodes that occupy space: those with a visible entry, and those that are unlinked but
    /// still open.
    fn live_inodes(&self) -> BTreeSet<InodeId> {
        let mut seen = BTreeSet::new();
        let mut dirs = vec![ROOT];
        while let Some(node) = dirs.pop() {
            if let Some(Inode::Dir(dir)) = self.inodes.get(&node) {
                for (_, entry) in dir.entries() {
                    if seen.insert(entry) {
                        dirs.push(entry);
                    }
                }
            }
        }
        seen.extend(self.open.values().map(|open| open.node));
        seen
    }

    /// Returns the bytes in use.
    pub(crate) fn used(&self) -> u64 {
        let live = self.live_inodes();
        let sizes = live.iter().map(|node| match self.inodes.get(node) {
            Some(Inode::File(content)) => (content.space() as u64).next_multiple_of(BLOCK),
            _ => BLOCK,
        });
        sizes.sum()
    }

    pub(crate) fn free_space(&self) -> u64 {
        if self.noisy_neighbor {
            return 0;
        }
        if self.capacity == u64::MAX {
            return u64::MAX / 2;
        }
        self.capacity.saturating_sub(self.used())
    }

    pub(crate) fn free_files(&self) -> u64 {
        if self.files_max == u64::MAX {
            return u64::MAX;
        }
        self.files_max.saturating_sub(self.live_inodes().len() as u64)
    }

    /// Fails with `ENOSPC` if no inode is free.
    pub(super) fn check_free_inode(&mut self) -> io::Result<()> {
        if self.free_files() == 0 {
            self.stats.no_space += 1;
            return Err(errno(libc::ENOSPC));
        }
        Ok(())
    }

    /// Fails with `ENOSPC` if the file cannot grow to `length`.
    pub(super) fn check_free_space(&mut self, handle: u32, length: u64) -> io::Result<()> {
        let allocated = self.file(handle)?.1.space() as u64;
        let additional = length.next_multiple_of(BLOCK).saturating_sub(allocated.next_multiple_of(BLOCK));
        if additional > 0 && additional > self.free_space() {
            self.stats.no_space += 1;
            return Err(errno(libc::ENOSPC));
        }
        Ok(())
    }
}
