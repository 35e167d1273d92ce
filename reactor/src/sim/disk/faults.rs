//! Fault injection rules for the simulated disk.

use std::io;

use super::DiskStats;

/// The kind of operation that a [`Fault`] applies to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FaultOp {
    /// Reading a file.
    Read,
    /// Writing to a file.
    Write,
    /// `fdatasync`, `fsync`, the sync of an `RWF_DSYNC` write, and a [write-out](crate::File::write_out) of dirty
    /// pages.
    Sync,
    /// Writing dirty pages outside a sync: in the background, for a write-out, or before direct I/O.
    Writeback,
    /// Opening a file.
    Open,
    /// Preallocating disk space.
    Allocate,
    /// Renaming, matched by the source path.
    Rename,
    /// Removing a file or directory.
    Unlink,
}

/// A rule that makes matching disk operations fail.
#[derive(Clone, Debug)]
pub struct Fault {
    /// The kind of operation to fail.
    pub on: FaultOp,
    /// A substring that the operation's path must contain.
    pub path: String,
    /// The `errno` to fail with.
    pub errno: i32,
    /// The number of matching operations that succeed before the first failure.
    pub after: u64,
    /// The number of operations to fail.
    pub times: u64,
}

/// The fault rules of one disk.
#[derive(Clone, Default)]
pub(crate) struct Faults {
    rules: Vec<Fault>,
}

impl Faults {
    pub(crate) fn add(&mut self, fault: Fault) {
        self.rules.push(fault);
    }

    pub(crate) fn clear(&mut self) {
        self.rules.clear();
    }

    pub(crate) fn check(&mut self, operation: FaultOp, path: &str, stats: &mut DiskStats) -> io::Result<()> {
        for rule in &mut self.rules {
            if rule.on != operation || !path.contains(&rule.path) || rule.times == 0 {
                continue;
            }
            if rule.after > 0 {
                rule.after -= 1;
                continue;
            }
            rule.times -= 1;
            stats.failed += 1;
            return Err(io::Error::from_raw_os_error(rule.errno));
        }
        Ok(())
    }
}
