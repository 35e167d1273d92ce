//! Writeback and eviction of cached pages, on request and by the simulated kernel.
//!
//! Writeback moves dirty pages into the drive's cache, where they are not yet durable. If it fails, the pages become
//! clean and keep their content, the device keeps the old content, and the error is recorded in the inode (see
//! `errseq`). Evicting such a page reveals the old content. Evicting the inode loses the error, except for file system
//! syncs.

use std::io;
use std::ops::Range;

use super::content::{Content, WHOLE_FILE};
use super::dir::InodeId;
use super::page_cache::PAGE;
use super::{Disk, FaultOp, Inode, errno};
use crate::sim::random::Random;

impl Disk {
    /// Completes a `sync_file_range` that covers the changes up to sequence number `up_to`.
    pub(crate) fn write_out(&mut self, handle: u32, range: &Range<usize>, up_to: u64) -> io::Result<()> {
        let (node, path) = (self.file(handle)?.0.node, self.path_of(handle));
        // A failure is reported below, like one of earlier writeback.
        let _ = self.write_back(node, &path, range, up_to, &[FaultOp::Writeback, FaultOp::Sync]);
        self.report_writeback_error(handle)
    }

    /// Writes back the pages that a direct read or write overlaps. A failure is also reported by the next sync.
    pub(super) fn prepare_direct_io(&mut self, handle: u32, range: &Range<usize>) -> io::Result<()> {
        let (node, path) = (self.file(handle)?.0.node, self.path_of(handle));
        self.write_back(node, &path, range, u64::MAX, &[FaultOp::Writeback])
    }

    pub(crate) fn is_cached(&self, handle: u32, range: &Range<usize>) -> io::Result<bool> {
        Ok(self.file(handle)?.1.is_cached(range))
    }

    /// Returns the latest writeback error of a file, unless this handle has already reported it.
    pub(super) fn report_writeback_error(&mut self, handle: u32) -> io::Result<()> {
        let open = self.open.get_mut(&handle).ok_or_else(|| errno(libc::EBADF))?;
        let errors = self.failures_by_inode.get_mut(&open.node);
        errors.map_or(Ok(()), |errors| errors.report(&mut open.reported.0))
    }

    /// Under memory pressure, sometimes writes back and evicts random pages. Called before each disk operation.
    pub(crate) fn run_kernel(&mut self, random: &Random) {
        if !self.memory_pressure.is_some_and(|interval| random.one_in(interval)) {
            return;
        }
        let share = *random.pick(&[1, 2, 8]);
        for (path, node) in self.paths() {
            let Some(length) = self.content(node).map(|content| content.len()) else { continue };
            if !random.one_in(share) {
                continue;
            }
            let start = random.below(length as u64 + 1) as usize / PAGE * PAGE;
            let some_pages = start..start + PAGE * random.range(1..9) as usize;
            let range = if random.one_in(2) { WHOLE_FILE } else { some_pages };
            if !random.one_in(3) {
                self.write_back_in_background(node, &path, &range);
            }
            if !random.one_in(3) {
                self.evict(node, &range);
            }
        }
    }

    fn write_back_in_background(&mut self, node: InodeId, path: &str, range: &Range<usize>) {
        let is_dirty = self.content(node).is_some_and(|content| content.has_dirty_pages(range, u64::MAX));
        self.stats.background_writebacks += u64::from(is_dirty);
        let _ = self.write_back(node, path, range, u64::MAX, &[FaultOp::Writeback]);
    }

    /// Evicts the clean pages within `range`, and then the inode if it has no pages and is not open.
    pub(crate) fn evict(&mut self, node: InodeId, range: &Range<usize>) {
        let Some(Inode::File(content)) = self.inodes.get_mut(&node) else { return };
        self.stats.evicted_pages += content.evict(range);
        if !content.has_cached_pages() && self.open.values().all(|open| open.node != node) {
            self.failures_by_inode.remove(&node);
        }
    }

    /// Inverts a byte of a file on the device. A cached copy of its page stays intact.
    pub(crate) fn corrupt(&mut self, node: InodeId, position: usize) {
        if let Some(content) = self.content(node) {
            content.corrupt(position);
        }
    }

    /// Writes the dirty pages that `range` touches, unless a rule for one of `operations` fails that.
    fn write_back(
        &mut self,
        node: InodeId,
        path: &str,
        range: &Range<usize>,
        up_to: u64,
        operations: &[FaultOp],
    ) -> io::Result<()> {
        let Some(Inode::File(content)) = self.inodes.get_mut(&node) else { return Ok(()) };
        if !content.has_dirty_pages(range, up_to) {
            return Ok(());
        }
        let result = operations.iter().try_for_each(|on| self.faults.check(*on, path, &mut self.stats));
        match &result {
            Ok(()) => content.write_back(range, up_to),
            Err(error) => {
                content.fail_writeback(range, up_to);
                self.stats.failed_writebacks += 1;
                self.record_writeback_error(node, error);
            }
        }
        result
    }

    fn content(&mut self, node: InodeId) -> Option<&mut Content> {
        match self.inodes.get_mut(&node) {
            Some(Inode::File(content)) => Some(content),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests;
