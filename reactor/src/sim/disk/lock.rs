//! Exclusive file locks on a simulated disk.
//!
//! A lock is released when its process stops, but cannot be acquired again until that process's in-flight
//! writes have reached the disk.

use std::io;
use std::path::Path;

use super::dir::InodeId;
use crate::injected_bugs::{InjectedBug, is_injected};
use crate::sim::world::World;
use crate::sim::{clock, current_disk, machine};

/// A held file lock, released on drop.
#[derive(Debug)]
pub(crate) struct Lock {
    machine: u32,
    boot: u32,
    node: InodeId,
}

/// Locks a file, creating it if necessary. Returns `Some(Ok(None))` if it is already locked, and `None`
/// outside a simulation.
pub(crate) fn acquire(path: &Path) -> Option<io::Result<Option<Lock>>> {
    let disk = current_disk()?;
    let mut inner = disk.borrow_mut();
    let opened = inner.open(path, libc::O_CREAT | libc::O_RDWR).and_then(|handle| {
        inner.close(handle);
        inner.node(path)
    });
    if let Some(at_ns) = inner.last_late_write_ns().filter(|_| !is_injected(InjectedBug::LateWrites)) {
        clock::set(at_ns.max(World::now_ns()));
        inner.apply_late_writes(at_ns);
    }
    Some(opened.map(|node| {
        let (machine, boot) = (disk.0.id, disk.0.boot.get());
        inner.locks.insert(node).then(|| Lock { machine, boot, node })
    }))
}

/// Returns whether a file is locked, or `None` outside a simulation.
pub(crate) fn is_held(path: &Path) -> Option<bool> {
    let disk = current_disk()?;
    let inner = disk.borrow();
    Some(inner.node(path).is_ok_and(|node| inner.locks.contains(&node)))
}

impl Drop for Lock {
    fn drop(&mut self) {
        // Locks from before the machine's last restart are already released.
        if let Some(machine) = machine(self.machine).filter(|machine| machine.boot.get() == self.boot) {
            machine.disk.borrow_mut().locks.remove(&self.node);
        }
    }
}
