//! A simulated disk and its file system.
//!
//! File data and lengths become durable only when the file is synced, and directory entries only when the
//! directory is synced. A power cut loses a random subset of everything else. The model is deliberately
//! pessimistic: it can lose anything that a real disk is allowed to lose. Direct writes are visible
//! immediately, but are just as volatile until they are synced.
//!
//! As on XFS, a file system sync moves data and directory entries only as far as the drive's cache. The next
//! file sync that starts after it makes them durable.
//!
//! Buffered reads and writes go through a page cache, which outlives the process (see `writeback`).

pub(crate) mod content;
pub(crate) mod dir;
mod errseq;
pub(crate) mod faults;
mod late;
pub(crate) mod lock;
mod page_cache;
mod space;
mod writeback;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io;
use std::ops::Range;
use std::path::{Component, Path};
use std::rc::Rc;

use super::random::Random;
use crate::file::AllocateMode;
use crate::fs::DirEntry;
use content::{Content, Loss};
use dir::{Dir, InodeId};
use errseq::{ErrorCursor, WritebackErrors};
use faults::Faults;

pub use faults::{Fault, FaultOp};

/// The allocation unit in bytes.
const BLOCK: u64 = 4096;
const ROOT: InodeId = 1;

#[derive(Clone)]
enum Inode {
    File(Content),
    Dir(Dir),
}

#[derive(Clone)]
struct OpenHandle {
    node: InodeId,
    count: u32,
    direct: bool,
    reads_ahead: bool,
    path: Rc<str>,
    /// The writeback errors already reported through this handle, for the file and for the file system.
    reported: (ErrorCursor, ErrorCursor),
}

/// The operation counters of a simulated disk.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskStats {
    /// Completed file syncs, by `fdatasync`, `fsync` or `RWF_DSYNC`.
    pub syncs: u64,
    /// Completed file system syncs.
    pub file_system_syncs: u64,
    /// Total bytes written.
    pub written_bytes: u64,
    /// Total bytes read.
    pub read_bytes: u64,
    /// Operations failed by a fault rule.
    pub failed: u64,
    /// Operations rejected because the disk was full.
    pub no_space: u64,
    /// Pages evicted from the page cache.
    pub evicted_pages: u64,
    /// Writebacks that the kernel started by itself.
    pub background_writebacks: u64,
    /// Writebacks outside a sync that were failed by a fault rule.
    pub failed_writebacks: u64,
}

/// The disk of one machine.
#[derive(Clone)]
pub(crate) struct Disk {
    inodes: BTreeMap<InodeId, Inode>,
    next_node: InodeId,
    open: BTreeMap<u32, OpenHandle>,
    next_open: u32,
    /// The locked files.
    locks: BTreeSet<InodeId>,
    /// In-flight writes of killed processes, in order of completion time.
    late: Vec<late::LateWrite>,
    /// The sequence number of the latest change.
    sequence: u64,
    capacity: u64,
    /// The maximum number of files and directories.
    pub(crate) files_max: u64,
    /// Whether a noisy neighbor consumes every block as soon as it is freed.
    pub(crate) noisy_neighbor: bool,
    /// Whether a block stays lost after its first sync failed, regardless of later writes.
    pub(crate) loses_new_blocks: bool,
    /// The average number of operations between two rounds of background writeback and eviction, if there are any.
    pub(crate) memory_pressure: Option<u64>,
    /// Whether the file system supports `fallocate`.
    pub(crate) has_fallocate: bool,
    fua: Option<bool>,
    /// The alignment that direct writes require. A power cut may tear writes in smaller units.
    pub(crate) sector: u64,
    /// File system syncs that no cache flush has followed yet, as the sequence number at completion and the
    /// last one covered.
    in_cache: Vec<(u64, u64)>,
    /// The writeback errors of the whole file system. `failures_by_inode` has those of each file.
    failures: WritebackErrors,
    failures_by_inode: BTreeMap<InodeId, WritebackErrors>,
    pub(crate) faults: Faults,
    pub(crate) stats: DiskStats,
}

fn errno(code: i32) -> io::Error {
    io::Error::from_raw_os_error(code)
}

impl Disk {
    pub(crate) fn new(capacity: u64, fua: Option<bool>) -> Self {
        Self {
            inodes: BTreeMap::from([(ROOT, Inode::Dir(Dir::default()))]),
            next_node: ROOT + 1,
            open: BTreeMap::new(),
            next_open: 1,
            locks: BTreeSet::new(),
            late: Vec::new(),
            sequence: 0,
            capacity,
            files_max: u64::MAX,
            noisy_neighbor: false,
            loses_new_blocks: false,
            memory_pressure: None,
            has_fallocate: true,
            fua,
            sector: content::SECTOR as u64,
            in_cache: Vec::new(),
            failures: WritebackErrors::default(),
            failures_by_inode: BTreeMap::new(),
            faults: Faults::default(),
            stats: DiskStats::default(),
        }
    }

    /// Returns an empty disk with the same properties.
    pub(crate) fn empty_like(&self) -> Self {
        let (sector, loses_new_blocks) = (self.sector, self.loses_new_blocks);
        Self {
            loses_new_blocks,
            memory_pressure: self.memory_pressure,
            has_fallocate: self.has_fallocate,
            sector,
            ..Self::new(self.capacity, self.fua)
        }
    }

    fn tick(&mut self) -> u64 {
        self.sequence += 1;
        self.sequence
    }

    /// Returns the sequence number of the latest change, which is the last one that a sync starting now
    /// covers.
    pub(crate) fn last_sequence(&self) -> u64 {
        self.sequence
    }

    fn dir(&self, node: InodeId) -> io::Result<&Dir> {
        match self.inodes.get(&node) {
            Some(Inode::Dir(dir)) => Ok(dir),
            Some(Inode::File(_)) => Err(errno(libc::ENOTDIR)),
            None => Err(errno(libc::ENOENT)),
        }
    }

    fn dir_mut(&mut self, node: InodeId) -> io::Result<&mut Dir> {
        match self.inodes.get_mut(&node) {
            Some(Inode::Dir(dir)) => Ok(dir),
            Some(Inode::File(_)) => Err(errno(libc::ENOTDIR)),
            None => Err(errno(libc::ENOENT)),
        }
    }

    fn file(&self, handle: u32) -> io::Result<(&OpenHandle, &Content)> {
        let open = self.open.get(&handle).ok_or_else(|| errno(libc::EBADF))?;
        match self.inodes.get(&open.node) {
            Some(Inode::File(content)) => Ok((open, content)),
            _ => Err(errno(libc::EISDIR)),
        }
    }

    fn file_mut(&mut self, handle: u32) -> io::Result<&mut Content> {
        let open = self.open.get(&handle).ok_or_else(|| errno(libc::EBADF))?;
        match self.inodes.get_mut(&open.node) {
            Some(Inode::File(content)) => Ok(content),
            _ => Err(errno(libc::EISDIR)),
        }
    }

    /// Returns the parent directory of `path` and its last component.
    fn parent(&self, path: &Path) -> io::Result<(InodeId, String)> {
        let mut names = path_components(path);
        let last = names.pop().ok_or_else(|| errno(libc::EBUSY))?;
        let mut node = ROOT;
        for name in names {
            node = self.dir(node)?.get(&name).ok_or_else(|| errno(libc::ENOENT))?;
        }
        self.dir(node)?;
        Ok((node, last))
    }

    /// Resolves `path` to an inode number.
    pub(crate) fn node(&self, path: &Path) -> io::Result<InodeId> {
        let mut node = ROOT;
        for name in path_components(path) {
            node = self.dir(node)?.get(&name).ok_or_else(|| errno(libc::ENOENT))?;
        }
        Ok(node)
    }

    pub(crate) fn open(&mut self, path: &Path, flags: i32) -> io::Result<u32> {
        self.faults.check(FaultOp::Open, &path.to_string_lossy(), &mut self.stats)?;
        let node = match self.node(path) {
            Ok(_) if flags & (libc::O_CREAT | libc::O_EXCL) == libc::O_CREAT | libc::O_EXCL => {
                return Err(errno(libc::EEXIST));
            }
            Ok(node) => node,
            Err(error) if error.kind() == io::ErrorKind::NotFound && flags & libc::O_CREAT != 0 => {
                let (dir, name) = self.parent(path)?;
                self.check_free_inode()?;
                let (node, sequence) = (self.next_node, self.tick());
                self.next_node += 1;
                self.inodes.insert(node, Inode::File(Content::default()));
                self.dir_mut(dir)?.put(sequence, &name, node);
                node
            }
            Err(error) => return Err(error),
        };
        if flags & libc::O_TRUNC != 0 {
            let sequence = self.tick();
            if let Some(Inode::File(content)) = self.inodes.get_mut(&node) {
                content.release_reserved();
                content.set_length(sequence, 0);
            }
        }
        let handle = self.next_open;
        self.next_open += 1;
        let direct = flags & libc::O_DIRECT != 0;
        let file_errors = self.failures_by_inode.get(&node).map(WritebackErrors::sample).unwrap_or_default();
        let reported = (file_errors, self.failures.sample());
        self.open.insert(
            handle,
            OpenHandle {
                node,
                count: 1,
                direct,
                reads_ahead: true,
                path: path.to_string_lossy().into(),
                reported,
            },
        );
        Ok(handle)
    }

    pub(crate) fn path_of(&self, handle: u32) -> Rc<str> {
        self.open.get(&handle).map_or_else(|| Rc::from(""), |open| open.path.clone())
    }

    pub(crate) fn close(&mut self, handle: u32) {
        if let Some(open) = self.open.get_mut(&handle) {
            open.count -= 1;
            if open.count == 0 {
                self.open.remove(&handle);
            }
        }
    }

    pub(crate) fn disable_read_ahead(&mut self, handle: u32) {
        if let Some(open) = self.open.get_mut(&handle) {
            open.reads_ahead = false;
        }
    }

    pub(crate) fn read(&mut self, handle: u32, position: u64, count: usize) -> io::Result<Vec<u8>> {
        let path = self.path_of(handle);
        self.faults.check(FaultOp::Read, &path, &mut self.stats)?;
        let OpenHandle { direct, reads_ahead, .. } = *self.file(handle)?.0;
        // Check only the position and length. Tests on real disks cover the alignment of the memory.
        if direct && !(position.is_multiple_of(512) && count.is_multiple_of(512)) {
            return Err(errno(libc::EINVAL));
        }
        let start = position.min(1 << 40) as usize;
        let bytes = if direct {
            self.prepare_direct_io(handle, &(start..start + count))?;
            self.file(handle)?.1.read_direct(start, count)
        } else {
            let content = self.file_mut(handle)?;
            if reads_ahead {
                content.read_ahead(&(start..start + count));
            }
            content.read(start, count)
        };
        self.stats.read_bytes += bytes.len() as u64;
        Ok(bytes)
    }

    /// Writes `bytes` and returns the sequence number of the change. Direct writes must be sector-aligned in
    /// memory and on disk.
    pub(crate) fn write(
        &mut self,
        handle: u32,
        position: u64,
        bytes: &[u8],
        alignment: usize,
    ) -> io::Result<u64> {
        let path = self.path_of(handle);
        let in_sectors = position.is_multiple_of(self.sector) && alignment as u64 >= self.sector;
        if self.file(handle)?.0.direct && !in_sectors {
            return Err(errno(libc::EINVAL));
        }
        if position > i64::MAX as u64 / 2 {
            return Err(errno(libc::EFBIG));
        }
        if let Err(error) = self.faults.check(FaultOp::Write, &path, &mut self.stats) {
            // A failed write may be partial.
            let part = bytes.len() / 2 / content::SECTOR * content::SECTOR;
            if part > 0 && position + part as u64 <= self.file(handle)?.1.len() as u64 {
                self.apply_write(handle, position, &bytes[..part])?;
            }
            return Err(error);
        }
        if let Err(error) = self.check_free_space(handle, position + bytes.len() as u64) {
            // Write the part that fits in the space already allocated to the file.
            let fits = (self.file(handle)?.1.space() as u64).saturating_sub(position) as usize;
            let part = fits.min(bytes.len()) / content::SECTOR * content::SECTOR;
            if part > 0 {
                self.apply_write(handle, position, &bytes[..part])?;
            }
            return Err(error);
        }
        let direct = self.file(handle)?.0.direct;
        if direct {
            self.prepare_direct_io(handle, &(position as usize..position as usize + bytes.len()))?;
        }
        let sequence = self.apply_write(handle, position, bytes)?;
        let content = self.file_mut(handle)?;
        if direct {
            content.restore_blocks(position as usize, bytes.len());
        }
        content.direct = direct;
        self.stats.written_bytes += bytes.len() as u64;
        Ok(sequence)
    }

    /// Applies a write that was in flight at a crash. Any subset of its sectors may survive.
    pub(crate) fn write_torn(&mut self, handle: u32, position: u64, bytes: &[u8]) {
        if position <= i64::MAX as u64 / 2 {
            let _ = self.apply_write(handle, position, bytes);
        }
    }

    /// Changes the content of a file, and returns the sequence number of the change.
    fn apply_write(&mut self, handle: u32, position: u64, bytes: &[u8]) -> io::Result<u64> {
        let sequence = self.tick();
        let write = if self.file(handle)?.0.direct { Content::write_direct } else { Content::write };
        write(self.file_mut(handle)?, sequence, position as usize, bytes);
        Ok(sequence)
    }

    /// Makes a single write durable (`RWF_DSYNC`).
    pub(crate) fn sync_write(&mut self, handle: u32, change: u64) -> io::Result<()> {
        let path = self.path_of(handle);
        if let Err(error) = self.faults.check(FaultOp::Sync, &path, &mut self.stats) {
            self.on_sync_failure(handle, change, &error);
            let _ = self.report_writeback_error(handle);
            return Err(error);
        }
        self.report_writeback_error(handle)?;
        self.stats.syncs += 1;
        self.file_mut(handle)?.persist_one(change);
        Ok(())
    }

    /// Completes a sync that covers the changes up to sequence number `up_to`.
    pub(crate) fn sync(&mut self, handle: u32, up_to: u64) -> io::Result<()> {
        let path = self.path_of(handle);
        let failed = self.faults.check(FaultOp::Sync, &path, &mut self.stats).err();
        self.stats.syncs += 1;
        if let Some(error) = &failed {
            self.on_sync_failure(handle, up_to, error);
        }
        let node = self.open.get(&handle).ok_or_else(|| errno(libc::EBADF))?.node;
        // Also report the errors of earlier writeback.
        let reported = self.report_writeback_error(handle);
        failed.map_or(Ok(()), Err).and(reported)?;
        match self.inodes.get_mut(&node) {
            Some(Inode::File(content)) => content.persist(up_to),
            Some(Inode::Dir(dir)) => dir.persist(up_to),
            None => {}
        }
        self.flush(up_to);
        Ok(())
    }

    /// Flushes the drive's cache for a sync that started at sequence number `moment`.
    fn flush(&mut self, moment: u64) {
        let covered = self.in_cache.extract_if(.., |(ended, _)| *ended <= moment).map(|(_, up_to)| up_to);
        let Some(up_to) = covered.max() else { return };
        for inode in self.inodes.values_mut() {
            match inode {
                Inode::File(content) => content.persist(up_to),
                Inode::Dir(dir) => dir.persist(up_to),
            }
        }
    }

    /// Completes a file system sync that covers the changes up to sequence number `up_to`.
    ///
    /// An error on any file fails the whole sync, and also the next file system sync through every other open
    /// handle.
    pub(crate) fn sync_all(&mut self, handle: u32, up_to: u64) -> io::Result<()> {
        let mut result = Ok(());
        for (path, node) in self.paths() {
            let Some(Inode::File(content)) = self.inodes.get_mut(&node) else { continue };
            if !content.is_dirty(up_to) {
                continue;
            }
            if let Err(error) = self.faults.check(FaultOp::Sync, &path, &mut self.stats) {
                if !content.direct {
                    content.fail_sync(up_to);
                    self.record_writeback_error(node, &error);
                }
                result = result.and(Err(error));
            } else {
                content.write_out(up_to);
            }
        }
        let open = self.open.get_mut(&handle).ok_or_else(|| errno(libc::EBADF))?;
        result.and(self.failures.report(&mut open.reported.1))?;
        self.stats.file_system_syncs += 1;
        let ended = self.tick();
        self.in_cache.push((ended, up_to));
        Ok(())
    }

    /// Applies the effects of a failed sync.
    ///
    /// Buffered pages are marked clean and never written again. Direct writes remain in the drive's cache,
    /// where a later sync can still flush them.
    fn on_sync_failure(&mut self, handle: u32, up_to: u64, error: &io::Error) {
        let Some(node) = self.open.get(&handle).filter(|open| !open.direct).map(|open| open.node) else {
            return;
        };
        if let Some(Inode::File(content)) = self.inodes.get_mut(&node) {
            content.fail_sync(up_to);
            self.record_writeback_error(node, error);
        }
    }

    /// Records a writeback error for a file and for the file system, after the affected changes were dropped.
    fn record_writeback_error(&mut self, node: InodeId, error: &io::Error) {
        if let Some(Inode::File(content)) = self.inodes.get_mut(&node).filter(|_| self.loses_new_blocks) {
            content.lose_new_blocks();
        }
        self.failures_by_inode.entry(node).or_default().add(error);
        self.failures.add(error);
    }

    pub(crate) fn allocate(&mut self, handle: u32, end: u64, mode: AllocateMode) -> io::Result<()> {
        if !self.has_fallocate {
            return Err(errno(libc::EOPNOTSUPP));
        }
        let path = self.path_of(handle);
        self.faults.check(FaultOp::Allocate, &path, &mut self.stats)?;
        if let Err(error) = self.check_free_space(handle, end) {
            // Like ext4, keep whatever space could be allocated.
            let free = self.free_space() / BLOCK * BLOCK;
            let content = self.file_mut(handle)?;
            if mode == AllocateMode::KeepSize && free > 0 {
                content.reserve_space(content.space().next_multiple_of(BLOCK as usize) + free as usize);
            }
            return Err(error);
        }
        let sequence = self.tick();
        let content = self.file_mut(handle)?;
        match mode {
            AllocateMode::Extend if content.len() < end as usize => {
                content.set_length(sequence, end as usize);
            }
            AllocateMode::Extend => {}
            AllocateMode::KeepSize => content.reserve_space(end as usize),
        }
        Ok(())
    }

    pub(crate) fn set_length(&mut self, handle: u32, length: u64) -> io::Result<()> {
        self.check_free_space(handle, length)?;
        let sequence = self.tick();
        let content = self.file_mut(handle)?;
        content.release_reserved();
        content.set_length(sequence, length as usize);
        Ok(())
    }

    pub(crate) fn length(&self, handle: u32) -> io::Result<u64> {
        Ok(self.file(handle)?.1.len() as u64)
    }

    pub(crate) fn make_dir(&mut self, path: &Path) -> io::Result<()> {
        let (parent, name) = self.parent(path)?;
        if self.dir(parent)?.get(&name).is_some() {
            return Err(errno(libc::EEXIST));
        }
        self.check_free_inode()?;
        let (node, sequence) = (self.next_node, self.tick());
        self.next_node += 1;
        self.inodes.insert(node, Inode::Dir(Dir::default()));
        self.dir_mut(parent)?.put(sequence, &name, node);
        Ok(())
    }

    pub(crate) fn unlink(&mut self, path: &Path, is_dir: bool) -> io::Result<()> {
        self.faults.check(FaultOp::Unlink, &path.to_string_lossy(), &mut self.stats)?;
        let (parent, name) = self.parent(path)?;
        let node = self.dir(parent)?.get(&name).ok_or_else(|| errno(libc::ENOENT))?;
        match (self.inodes.get(&node), is_dir) {
            (Some(Inode::Dir(_)), false) => return Err(errno(libc::EISDIR)),
            (Some(Inode::File(_)), true) => return Err(errno(libc::ENOTDIR)),
            (Some(Inode::Dir(dir)), true) if !dir.is_empty() => return Err(errno(libc::ENOTEMPTY)),
            _ => {}
        }
        let sequence = self.tick();
        self.dir_mut(parent)?.remove(sequence, &name);
        Ok(())
    }

    pub(crate) fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        self.faults.check(FaultOp::Rename, &from.to_string_lossy(), &mut self.stats)?;
        let (old, old_name) = self.parent(from)?;
        let (new, new_name) = self.parent(to)?;
        let node = self.dir(old)?.get(&old_name).ok_or_else(|| errno(libc::ENOENT))?;
        let sequence = self.tick();
        if old == new {
            self.dir_mut(old)?.rename(sequence, &old_name, &new_name);
        } else {
            self.dir_mut(new)?.put(sequence, &new_name, node);
            self.dir_mut(old)?.remove(sequence, &old_name);
        }
        Ok(())
    }

    /// Returns the length and allocated size of a file in bytes, or `None` for a directory.
    pub(crate) fn status(&self, path: &Path) -> io::Result<Option<(u64, u64)>> {
        match self.inodes.get(&self.node(path)?) {
            Some(Inode::File(content)) => Ok(Some((content.len() as u64, content.space() as u64))),
            Some(Inode::Dir(_)) => Ok(None),
            None => Err(errno(libc::ENOENT)),
        }
    }

    pub(crate) fn read_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        let entries = self.dir(self.node(path)?)?.entries();
        Ok(entries
            .filter_map(|(name, node)| {
                let (is_dir, len) = match self.inodes.get(&node)? {
                    Inode::File(content) => (false, content.len() as u64),
                    Inode::Dir(_) => (true, 0),
                };
                Some(DirEntry { name: OsString::from(name), is_dir, len })
            })
            .collect())
    }

    /// Returns `true` if an open file whose path contains `part` has data that a power cut could lose.
    pub(crate) fn is_unsynced(&self, part: &str) -> bool {
        let mut named = self.open.values().filter(|open| open.path.contains(part));
        named.any(|open| match self.inodes.get(&open.node) {
            Some(Inode::File(content)) => content.has_unsynced_bytes(),
            _ => false,
        })
    }

    pub(crate) fn has_fua(&self) -> Option<bool> {
        self.fua
    }

    /// Simulates a power cut, which loses a random subset of the unsynced changes.
    pub(crate) fn power_cut(&mut self, random: &Random) {
        self.apply_late_writes(u64::MAX);
        self.in_cache.clear();
        (self.failures, self.failures_by_inode) = Default::default();
        let losses = [
            Loss::All,
            Loss::Nothing,
            Loss::Changes,
            Loss::Sectors { keep: true },
            Loss::Sectors { keep: false },
            Loss::Suffix,
        ];
        // Usually the whole disk uses one loss mode, but sometimes each inode gets its own.
        let mixed = random.one_in(3);
        let disk_loss = *random.pick(&losses);
        for inode in self.inodes.values_mut() {
            let loss = if mixed { *random.pick(&losses) } else { disk_loss };
            match inode {
                Inode::File(content) => content.power_cut(loss, random),
                Inode::Dir(dir) => dir.power_cut(loss, random),
            }
        }
        self.close_all();
    }

    /// Closes all files and releases all locks after the process has exited. No data is lost.
    pub(crate) fn close_all(&mut self) {
        self.open.clear();
        self.locks.clear();
        self.remove_unreachable();
    }

    fn remove_unreachable(&mut self) {
        let mut reachable = BTreeSet::from([ROOT]);
        let mut dirs = vec![ROOT];
        while let Some(node) = dirs.pop() {
            if let Some(Inode::Dir(dir)) = self.inodes.get(&node) {
                dirs.extend(dir.reachable().filter(|node| reachable.insert(*node)));
            }
        }
        reachable.extend(self.open.values().map(|open| open.node));
        reachable.extend(self.late.iter().map(late::LateWrite::node));
        self.inodes.retain(|node, _| reachable.contains(node));
        self.failures_by_inode.retain(|node, _| reachable.contains(node));
    }

    /// Returns the path and length of every file, sorted by path.
    pub(crate) fn files(&self) -> Vec<(String, u64)> {
        let length = |node| match self.inodes.get(&node) {
            Some(Inode::File(content)) => content.len() as u64,
            _ => 0,
        };
        self.paths().into_iter().map(|(path, node)| (path, length(node))).collect()
    }

    /// Returns the path of every directory.
    pub(crate) fn dirs(&self) -> Vec<String> {
        self.walk().1
    }

    fn paths(&self) -> Vec<(String, InodeId)> {
        self.walk().0
    }

    /// Walks the tree and returns all files and all directories.
    fn walk(&self) -> (Vec<(String, InodeId)>, Vec<String>) {
        let (mut file_paths, mut dir_paths) = (Vec::new(), Vec::new());
        let mut dirs = vec![(String::new(), ROOT)];
        while let Some((path, node)) = dirs.pop() {
            dir_paths.push(path.clone());
            if let Some(Inode::Dir(dir)) = self.inodes.get(&node) {
                for (name, entry) in dir.entries() {
                    let path = format!("{path}/{name}");
                    match self.inodes.get(&entry) {
                        Some(Inode::File(_)) => file_paths.push((path, entry)),
                        _ => dirs.push((path, entry)),
                    }
                }
            }
        }
        file_paths.sort();
        (file_paths, dir_paths)
    }
}

fn path_components(path: &Path) -> Vec<String> {
    path.components()
        .filter_map(|part| match part {
            Component::Normal(name) => Some(name.to_string_lossy().into_owned()),
            _ => None,
        })
        .collect()
}

/// An open simulated file. It closes on drop, unless its machine has restarted since.
#[derive(Debug)]
pub(crate) struct Handle {
    pub(super) machine: u32,
    /// The machine's boot count when the file was opened.
    pub(super) boot: u32,
    pub(super) number: u32,
}

impl Handle {
    fn with<T>(&self, f: impl FnOnce(&RefCell<Disk>) -> io::Result<T>) -> io::Result<T> {
        let machine = super::machine(self.machine).filter(|machine| machine.boot.get() == self.boot);
        f(&machine.ok_or_else(|| errno(libc::EBADF))?.disk)
    }

    pub(crate) fn set_length(&self, length: u64) -> io::Result<()> {
        self.with(|disk| disk.borrow_mut().set_length(self.number, length))
    }

    pub(crate) fn length(&self) -> io::Result<u64> {
        self.with(|disk| disk.borrow().length(self.number))
    }

    pub(crate) fn is_cached(&self, range: &Range<usize>) -> bool {
        self.with(|disk| disk.borrow().is_cached(self.number, range)).unwrap_or(false)
    }

    pub(crate) fn disable_read_ahead(&self) {
        let _ = self.with(|disk| {
            disk.borrow_mut().disable_read_ahead(self.number);
            Ok(())
        });
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        let _ = self.with(|disk| {
            disk.borrow_mut().close(self.number);
            Ok(())
        });
    }
}
