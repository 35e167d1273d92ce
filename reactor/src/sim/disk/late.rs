//! Writes that outlive their process: past the page cache, taken by the system and not yet by the disk when it was killed.
//!
//! The locks that keep a folder from the next process wait for them (`late_writes`). So only what a process wrote that had locked
//! something comes late: others have no next one that would wait.

use bytes::Bytes;

use super::folder::Node;
use super::{Disk, Inode};

/// One such write.
#[derive(Clone)]
pub(super) struct Late {
    at_ns: u64,
    node: Node,
    position: u64,
    bytes: Bytes,
}

impl Late {
    pub(super) fn node(&self) -> Node {
        self.node
    }
}

impl Disk {
    /// Lets a write come at a later time. False: it must come now.
    pub(crate) fn delay_write(&mut self, handle: u32, position: u64, bytes: &Bytes, at_ns: u64) -> bool {
        let direct = self.open.get(&handle).filter(|open| open.direct && !self.locks.is_empty());
        let Some(node) = direct.map(|open| open.node) else { return false };
        self.late.push(Late { at_ns, node, position, bytes: bytes.clone() });
        self.late.sort_by_key(|late| late.at_ns);
        true
    }

    /// When the last of them comes.
    pub(crate) fn lands_by(&self) -> Option<u64> {
        self.late.last().map(|late| late.at_ns)
    }

    /// Lets those come whose time is up.
    pub(crate) fn land_until(&mut self, now_ns: u64) {
        let due = self.late.partition_point(|late| late.at_ns <= now_ns);
        for late in self.late.drain(..due).collect::<Vec<_>>() {
            let sequence = self.tick();
            if let Some(Inode::File(content)) = self.inodes.get_mut(&late.node) {
                content.write(sequence, late.position as usize, &late.bytes);
            }
        }
    }
}
