//! Direct writes that reach the disk after their process was killed.
//!
//! Directory locks wait for these writes (see `late_writes`). Only the writes of a process that held a lock
//! are delayed, because otherwise its successor would have nothing to wait on.

use bytes::Bytes;

use super::dir::InodeId;
use super::{Disk, Inode};

/// An in-flight write of a killed process.
#[derive(Clone)]
pub(super) struct LateWrite {
    at_ns: u64,
    node: InodeId,
    position: u64,
    bytes: Bytes,
}

impl LateWrite {
    pub(super) fn node(&self) -> InodeId {
        self.node
    }
}

impl Disk {
    /// Delays a write until `at_ns`. Returns `false` if the write is not eligible for a delay.
    pub(crate) fn delay_write(&mut self, handle: u32, position: u64, bytes: &Bytes, at_ns: u64) -> bool {
        let direct = self.open.get(&handle).filter(|open| open.direct && !self.locks.is_empty());
        let Some(node) = direct.map(|open| open.node) else { return false };
        self.late.push(LateWrite { at_ns, node, position, bytes: bytes.clone() });
        self.late.sort_by_key(|late| late.at_ns);
        true
    }

    /// Returns the time at which the last delayed write completes.
    pub(crate) fn last_late_write_ns(&self) -> Option<u64> {
        self.late.last().map(|late| late.at_ns)
    }

    /// Applies the delayed writes that are due by `now_ns`.
    pub(crate) fn apply_late_writes(&mut self, now_ns: u64) {
        let due = self.late.partition_point(|late| late.at_ns <= now_ns);
        for late in self.late.drain(..due).collect::<Vec<_>>() {
            let sequence = self.tick();
            if let Some(Inode::File(content)) = self.inodes.get_mut(&late.node) {
                content.write_direct(sequence, late.position as usize, &late.bytes);
            }
        }
    }
}
