//! The contents of a simulated file: its cached pages, the bytes that the device returns, the durable bytes, and
//! the changes that are not durable yet.
//!
//! A change is either a written range or a new length. An extending write creates one of each, and they can
//! be lost independently. An older change never overwrites durable data from a newer one.
//!
//! A successful sync makes exactly the changes from before its start durable. A change covered by a failed
//! sync or failed writeback is *dropped*: no later sync makes it durable, because Linux marks such pages clean.
//! Changes that have already reached the drive's cache are exempt.
//!
//! With [`Disk::loses_new_blocks`](super::Disk), a block whose first sync failed stays lost. Later writes to
//! it are cached and their syncs succeed, but they never reach the device. ext4 behaves this way in
//! Linux 6.18 after `EIO` or `ENOSPC` from the device, but not in 6.1 or 7.3. XFS does not in any of those
//! versions.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::page_cache::{PAGE, PageCache, pages_of};
use crate::sim::random::Random;

/// The unit in which a power cut tears writes.
pub(crate) const SECTOR: usize = 512;
/// The unit in which the file system tracks whether data was ever written.
const BLOCK: usize = super::BLOCK as usize;
/// How far the kernel reads beyond a buffered read that misses the cache.
const READ_AHEAD_BYTES: usize = 4 * PAGE;
/// The byte range that covers any file.
pub(super) const WHOLE_FILE: Range<usize> = 0..usize::MAX;

#[derive(Clone)]
enum ChangeKind {
    Bytes { position: usize, bytes: Box<[u8]> },
    Length(usize),
}

#[derive(Clone)]
struct Change {
    sequence: u64,
    /// Whether a failed sync covered the change, so that later syncs skip it.
    dropped: bool,
    /// Whether the change has reached the drive's cache.
    in_drive_cache: bool,
    /// Whether the change is a write through the page cache.
    is_buffered: bool,
    kind: ChangeKind,
}

impl Change {
    fn new(sequence: u64, kind: ChangeKind) -> Self {
        Self { sequence, dropped: false, in_drive_cache: false, is_buffered: false, kind }
    }

    /// Returns the bytes that the change keeps dirty in the page cache.
    fn dirty_range(&self) -> Option<Range<usize>> {
        let ChangeKind::Bytes { position, bytes } = &self.kind else { return None };
        (self.is_buffered && !self.dropped && !self.in_drive_cache).then(|| *position..position + bytes.len())
    }

    /// Returns `true` if writeback of `pages` that covers the changes up to `up_to` writes any of this change.
    fn is_due(&self, pages: &Range<usize>, up_to: u64) -> bool {
        let dirty = self.dirty_range().map_or(0..0, |range| pages_of(&range));
        self.sequence <= up_to && dirty.start.max(pages.start) < dirty.end.min(pages.end)
    }

    /// Removes and returns the part of a dirty write from the start of `page` on, if the write crosses it.
    fn split_off(&mut self, page: usize) -> Option<Self> {
        let at = page.checked_mul(PAGE)?;
        let start = self.dirty_range().filter(|range| range.start < at && at < range.end)?.start;
        let ChangeKind::Bytes { bytes, .. } = &mut self.kind else { return None };
        let kind = ChangeKind::Bytes { position: at, bytes: bytes[at - start..].into() };
        *bytes = bytes[..at - start].into();
        Some(Self { kind, ..*self })
    }
}

/// The contents of a file.
#[derive(Clone, Default)]
pub(crate) struct Content {
    cache: PageCache,
    /// The bytes that the device returns, durable or not. This always has the length of the file.
    device: Vec<u8>,
    durable: Vec<u8>,
    changes: Vec<Change>,
    /// The bytes reserved regardless of the file length. `reserved_durable` is the part that survives a power
    /// cut.
    reserved: usize,
    reserved_durable: usize,
    /// The sequence number of the newest durable change to each sector, tracked while older changes are still
    /// pending.
    newest: BTreeMap<usize, u64>,
    /// The sequence number of the newest durable length change.
    newest_length: u64,
    /// Blocks that buffered writes can no longer make durable, until the file is truncated below them.
    lost: BTreeSet<usize>,
    /// The end of the range that has been written to the disk, even if only with zeros.
    written_end: usize,
    /// Whether the last write was direct.
    pub(crate) direct: bool,
}

/// Which unsynced changes a power cut loses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Loss {
    /// All changes are lost.
    All,
    /// No change is lost.
    Nothing,
    /// Each change is lost as a whole with probability 1/2.
    Changes,
    /// Each sector of each change is lost independently. Most sectors survive if `keep` is `true`, and most
    /// are lost otherwise.
    Sectors { keep: bool },
    /// All changes after a random point are lost.
    Suffix,
}

impl Content {
    pub(crate) fn len(&self) -> usize {
        self.device.len()
    }

    /// Returns the disk space allocated to the file in bytes.
    pub(crate) fn space(&self) -> usize {
        self.device.len().max(self.reserved)
    }

    pub(crate) fn reserve_space(&mut self, up_to: usize) {
        self.reserved = self.reserved.max(up_to);
    }

    /// Releases the reserved space, as any change of the length does.
    pub(crate) fn release_reserved(&mut self) {
        (self.reserved, self.reserved_durable) = (0, 0);
    }

    /// Returns `true` if a power cut could lose written data.
    pub(crate) fn has_unsynced_bytes(&self) -> bool {
        self.changes.iter().any(|change| matches!(change.kind, ChangeKind::Bytes { .. }))
    }

    /// Returns `true` if a sync covering the changes up to `up_to` has anything to write.
    pub(crate) fn is_dirty(&self, up_to: u64) -> bool {
        self.changes
            .iter()
            .any(|change| !change.dropped && !change.in_drive_cache && change.sequence <= up_to)
    }

    /// Moves the changes up to sequence number `up_to` into the drive's cache.
    pub(crate) fn write_out(&mut self, up_to: u64) {
        self.write_out_where(|change| change.sequence <= up_to);
    }

    /// Returns `true` if changes up to sequence number `up_to` keep a page dirty that `range` touches.
    pub(crate) fn has_dirty_pages(&self, range: &Range<usize>, up_to: u64) -> bool {
        self.changes.iter().any(|change| change.is_due(&pages_of(range), up_to))
    }

    /// Like [`Self::write_out`], but only for the pages that `range` touches.
    pub(crate) fn write_back(&mut self, range: &Range<usize>, up_to: u64) {
        let pages = self.split_changes(range);
        self.write_out_where(|change| change.is_due(&pages, up_to));
    }

    /// Drops the changes that [`Self::write_back`] would have written.
    pub(crate) fn fail_writeback(&mut self, range: &Range<usize>, up_to: u64) {
        let pages = self.split_changes(range);
        for change in &mut self.changes {
            change.dropped |= change.is_due(&pages, up_to);
        }
    }

    /// Splits the dirty writes that lie partly in the pages that `range` touches, and returns those pages.
    fn split_changes(&mut self, range: &Range<usize>) -> Range<usize> {
        let pages = pages_of(range);
        for mut change in std::mem::take(&mut self.changes) {
            let (after, within) = (change.split_off(pages.end), change.split_off(pages.start));
            self.changes.extend([Some(change), within, after].into_iter().flatten());
        }
        pages
    }

    fn write_out_where(&mut self, covered: impl Fn(&Change) -> bool) {
        for change in self.changes.iter_mut().filter(|change| !change.dropped && covered(change)) {
            let dirty = change.dirty_range().unwrap_or_default();
            change.in_drive_cache = true;
            // The kernel writes the current content of a page, which may include later changes.
            for page in pages_of(&dirty).filter(|page| !self.lost.contains(&(page * PAGE / BLOCK))) {
                let start = dirty.start.max(page * PAGE);
                let end = dirty.end.min((page + 1) * PAGE).min(self.device.len());
                if start < end {
                    self.cache.read(start, &mut self.device[start..end]);
                }
            }
        }
    }

    /// Returns `true` if every page that `range` touches is cached.
    pub(crate) fn is_cached(&self, range: &Range<usize>) -> bool {
        self.cache.contains(range)
    }

    pub(crate) fn has_cached_pages(&self) -> bool {
        !self.cache.is_empty()
    }

    /// Evicts the clean pages that lie entirely within `range`, and returns their number.
    pub(crate) fn evict(&mut self, range: &Range<usize>) -> u64 {
        let dirty: BTreeSet<usize> =
            self.changes.iter().filter_map(Change::dirty_range).flat_map(|range| pages_of(&range)).collect();
        self.cache.evict(range.start.div_ceil(PAGE)..range.end / PAGE, |page| !dirty.contains(&page))
    }

    /// Inverts a byte on the device, but not in the page cache.
    pub(crate) fn corrupt(&mut self, position: usize) {
        for bytes in [&mut self.device, &mut self.durable] {
            if let Some(byte) = bytes.get_mut(position) {
                *byte = !*byte;
            }
        }
    }

    /// Returns up to `count` bytes at `position`, read through the page cache.
    pub(crate) fn read(&mut self, position: usize, count: usize) -> Vec<u8> {
        let mut bytes = self.read_direct(position, count);
        self.cache.load(&(position..position + count), &self.device);
        self.cache.read(position, &mut bytes);
        bytes
    }

    /// Loads the pages that follow `range`, if a read of it misses the cache.
    pub(crate) fn read_ahead(&mut self, range: &Range<usize>) {
        if !self.cache.contains(&(range.start..range.end.min(self.len()))) {
            self.cache.load(&(range.end..range.end + READ_AHEAD_BYTES), &self.device);
        }
    }

    /// Returns up to `count` bytes at `position`, read from the device.
    pub(crate) fn read_direct(&self, position: usize, count: usize) -> Vec<u8> {
        let start = position.min(self.len());
        self.device[start..(start + count).min(self.len())].to_vec()
    }

    /// Writes into the page cache.
    pub(crate) fn write(&mut self, sequence: u64, position: usize, bytes: &[u8]) {
        let change = self.begin_write(sequence, position, bytes);
        self.cache.load(&(position..position + bytes.len()), &self.device);
        self.cache.write(position, bytes);
        self.changes.push(Change { is_buffered: true, ..change });
    }

    /// Writes to the device, and invalidates the cached pages of the range after writing back the dirty ones.
    pub(crate) fn write_direct(&mut self, sequence: u64, position: usize, bytes: &[u8]) {
        let range = position..position + bytes.len();
        if self.has_cached_pages() {
            self.write_back(&range, u64::MAX);
            self.cache.evict(pages_of(&range), |_| true);
        }
        let change = self.begin_write(sequence, position, bytes);
        self.device[range].copy_from_slice(bytes);
        self.changes.push(change);
    }

    /// Extends the file for a write, and returns the write's change.
    fn begin_write(&mut self, sequence: u64, position: usize, bytes: &[u8]) -> Change {
        let end = position + bytes.len();
        if end > self.len() {
            self.set_length(sequence, end);
        } else if end > self.durable.len() && self.has_dropped_length() {
            // As in ext4 and XFS, rewriting the range also dirties the length again.
            self.changes.push(Change::new(sequence, ChangeKind::Length(self.len())));
        }
        Change::new(sequence, ChangeKind::Bytes { position, bytes: bytes.into() })
    }

    fn has_dropped_length(&self) -> bool {
        self.changes.iter().any(|change| change.dropped && matches!(change.kind, ChangeKind::Length(_)))
    }

    pub(crate) fn set_length(&mut self, sequence: u64, length: usize) {
        self.device.resize(length, 0);
        self.cache.truncate(length);
        self.lost.retain(|block| block * BLOCK < length);
        self.written_end = self.written_end.min(length);
        self.changes.push(Change::new(sequence, ChangeKind::Length(length)));
    }

    /// Makes the changes up to sequence number `up_to` durable.
    pub(crate) fn persist(&mut self, up_to: u64) {
        self.persist_where(|change| !change.dropped && change.sequence <= up_to);
        self.reserved_durable = self.reserved;
    }

    /// Makes one write durable, including the length change that it caused.
    pub(crate) fn persist_one(&mut self, sequence: u64) {
        self.persist_where(|change| change.sequence == sequence);
    }

    fn persist_where(&mut self, covered: impl Fn(&Change) -> bool) {
        self.write_out_where(&covered);
        let mut pending = Vec::new();
        for change in std::mem::take(&mut self.changes) {
            if !covered(&change) {
                pending.push(change);
                continue;
            }
            if let ChangeKind::Bytes { position, bytes } = &change.kind {
                self.written_end = self.written_end.max(position + bytes.len()).min(self.device.len());
            }
            // Do not overwrite a newer write that is already durable. The drive's cache holds only the newest
            // data.
            let (newest, lost) = (&self.newest, &self.lost);
            let newer = |at: usize| {
                newest.get(&(at / SECTOR)).is_none_or(|last| *last < change.sequence)
                    && !lost.contains(&(at / BLOCK))
            };
            match &change.kind {
                ChangeKind::Length(_) if change.sequence < self.newest_length => {}
                kind => apply(&mut self.durable, kind, newer),
            }
            match &change.kind {
                // The sequence number matters only while older changes are pending.
                _ if pending.is_empty() => {}
                ChangeKind::Length(_) => self.newest_length = self.newest_length.max(change.sequence),
                ChangeKind::Bytes { position, bytes } => {
                    let sectors = position / SECTOR..(position + bytes.len()).div_ceil(SECTOR);
                    for sector in sectors {
                        let newest = self.newest.entry(sector).or_default();
                        *newest = change.sequence.max(*newest);
                    }
                }
            }
        }
        self.changes = pending;
        if self.changes.is_empty() {
            self.newest.clear();
        }
    }

    /// Drops the changes up to sequence number `up_to` after a failed sync, except those in the drive's
    /// cache.
    pub(crate) fn fail_sync(&mut self, up_to: u64) {
        for change in &mut self.changes {
            change.dropped |= !change.in_drive_cache && change.sequence <= up_to;
        }
    }

    /// Marks the blocks that the failed sync would have written for the first time as lost.
    pub(crate) fn lose_new_blocks(&mut self) {
        for change in self.changes.iter().filter(|change| change.dropped) {
            let ChangeKind::Bytes { position, bytes } = &change.kind else { continue };
            for block in position / BLOCK..(position + bytes.len()).min(self.device.len()).div_ceil(BLOCK) {
                let start = (block * BLOCK).min(self.durable.len());
                let end = (start + BLOCK).min(self.durable.len());
                if block * BLOCK >= self.written_end && self.durable[start..end].iter().all(|byte| *byte == 0)
                {
                    self.lost.insert(block);
                }
            }
        }
    }

    /// Restores the lost blocks in a range after a direct write, which always reaches the disk.
    pub(crate) fn restore_blocks(&mut self, position: usize, length: usize) {
        if !self.lost.is_empty() {
            let blocks = position / BLOCK..(position + length).div_ceil(BLOCK);
            self.lost.retain(|block| !blocks.contains(block));
        }
    }

    /// Simulates a power cut. The durable data survives, along with the pending changes that `possible_loss` selects.
    pub(crate) fn power_cut(&mut self, loss: Loss, random: &Random) {
        self.cache = PageCache::default();
        if self.changes.is_empty() {
            return;
        }
        self.reserved = self.reserved_durable;
        self.lost.clear();
        let (changes, newest) = (std::mem::take(&mut self.changes), std::mem::take(&mut self.newest));
        let survivors = if loss == Loss::Suffix { random.below(changes.len() as u64 + 1) } else { 0 };
        let mut length = self.durable.len();
        for (index, change) in changes.iter().enumerate() {
            let survives = match loss {
                Loss::All => false,
                Loss::Nothing => true,
                Loss::Suffix => (index as u64) < survivors,
                Loss::Changes | Loss::Sectors { .. } => random.one_in(2),
            };
            let newer = |at: usize| newest.get(&(at / SECTOR)).is_none_or(|last| *last < change.sequence);
            match (&change.kind, loss) {
                (ChangeKind::Length(new), _) if survives && change.sequence > self.newest_length => {
                    length = *new;
                }
                (ChangeKind::Length(_), _) => {}
                (kind, Loss::Sectors { keep }) => {
                    apply(&mut self.durable, kind, |at| random.one_in(8) != keep && newer(at));
                }
                (kind, _) if survives => apply(&mut self.durable, kind, newer),
                _ => {}
            }
        }
        self.durable.resize(length, 0);
        self.device = self.durable.clone();
    }
}

/// Applies a change to `target`, limited to the sectors whose position `chosen` accepts. Bytes past the end
/// are kept, and a later length change decides whether they remain.
fn apply(target: &mut Vec<u8>, kind: &ChangeKind, mut chosen: impl FnMut(usize) -> bool) {
    match kind {
        ChangeKind::Length(length) => target.resize(*length, 0),
        ChangeKind::Bytes { position, bytes } => {
            let end = position + bytes.len();
            if target.len() < end {
                target.resize(end, 0);
            }
            let mut cursor = *position;
            while cursor < end {
                let next = (cursor / SECTOR * SECTOR + SECTOR).min(end);
                if chosen(cursor) {
                    target[cursor..next].copy_from_slice(&bytes[cursor - position..next - position]);
                }
                cursor = next;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_synced_data_survives_worst_case_power_cut() {
        let random = Random::new(1, "test");
        let mut content = Content::default();
        content.write(1, 0, &[1; 1024]);
        content.persist(1);
        content.write(2, 512, &[2; 1024]);
        assert_eq!(content.read(0, 4096)[512..1536], [2; 1024]);
        content.power_cut(Loss::All, &random);
        assert_eq!(content.read(0, 4096), [1; 1024]);
        content.write(3, 0, &[3; 512]);
        content.persist(2);
        content.power_cut(Loss::All, &random);
        assert_eq!(content.read(0, 4096), [1; 1024], "the sync started before that write");
    }

    #[test]
    fn length_and_data_are_lost_independently_and_sectors_tear() {
        let mut zeros = false;
        let mut torn = false;
        let mut short = false;
        for seed in 0..200 {
            let random = Random::new(seed, "test");
            let mut content = Content::default();
            content.write(1, 0, &[7; 4096]);
            content.power_cut(Loss::Sectors { keep: true }, &random);
            let bytes = content.read(0, 8192);
            assert!(bytes.chunks(SECTOR).all(|sector| sector == [0; SECTOR] || sector == [7; SECTOR]));
            short |= bytes.is_empty();
            torn |= bytes.contains(&7) && bytes.contains(&0);
            let mut content = Content::default();
            content.write(1, 0, &[7; 4096]);
            content.power_cut(Loss::Changes, &random);
            zeros |= content.read(0, 4096) == [0; 4096];
        }
        assert!(zeros && torn && short);
    }

    #[test]
    fn older_change_does_not_overwrite_durable_data() {
        for seed in 0..50 {
            let mut content = Content::default();
            content.write(1, 0, &[1; 1024]);
            content.fail_sync(1);
            content.write(2, 0, &[2; 512]);
            content.persist(2);
            content.write(3, 512, &[3; 512]);
            content.write(4, 512, &[4; 512]);
            content.persist_one(4);
            content.power_cut(Loss::Nothing, &Random::new(seed, "test"));
            assert_eq!(content.read(0, 4096), [[2; 512], [4; 512]].concat());
        }
    }

    #[test]
    fn sync_does_not_restore_overwritten_data() {
        let mut content = Content::default();
        content.write(1, 0, &[1; 1024]);
        content.write(2, 0, &[2; 512]);
        content.persist_one(2);
        content.persist(2);
        content.power_cut(Loss::All, &Random::new(1, "test"));
        assert_eq!(content.read(0, 4096), [[2; 512], [1; 512]].concat());
    }

    #[test]
    fn block_with_failed_first_sync_is_lost_until_truncation() {
        let random = Random::new(1, "test");
        let survives_after = |change: &dyn Fn(&mut Content)| {
            let mut content = Content::default();
            content.write(1, 0, &[1; BLOCK]);
            content.persist(1);
            content.write(2, 0, &[2; 2 * BLOCK]);
            content.fail_sync(2);
            content.lose_new_blocks();
            change(&mut content);
            content.write(4, 0, &[4; 2 * BLOCK]);
            content.persist(4);
            assert_eq!(content.read(0, 2 * BLOCK), [4; 2 * BLOCK]);
            content.power_cut(Loss::All, &random);
            let durable = content.read(0, 2 * BLOCK);
            assert_eq!(durable[..BLOCK], [4; BLOCK], "a previously written block is not lost");
            durable[BLOCK..] == [4; BLOCK]
        };
        assert!(!survives_after(&|_| {}));
        assert!(survives_after(&|content| content.set_length(3, 0)));
        assert!(survives_after(&|content| content.restore_blocks(BLOCK, 1)));
    }

    #[test]
    fn next_sync_skips_data_of_failed_sync() {
        let mut content = Content::default();
        content.write(1, 0, &[1; 512]);
        content.fail_sync(1);
        content.write(2, 512, &[2; 512]);
        content.persist(2);
        content.power_cut(Loss::All, &Random::new(1, "test"));
        assert_eq!(content.read(0, 1024)[..512], [0; 512]);
        assert_eq!(content.read(0, 1024)[512..], [2; 512]);
    }

    #[test]
    fn rewrite_after_failed_sync_persists_data_and_length() {
        let mut content = Content::default();
        content.write(1, 0, &[1; 1024]);
        content.fail_sync(1);
        content.write(2, 0, &[1; 1024]);
        content.persist(2);
        content.power_cut(Loss::All, &Random::new(1, "test"));
        assert_eq!(content.read(0, 4096), [1; 1024]);
    }

    #[test]
    fn failed_sync_does_not_drop_data_in_drive_cache() {
        let mut content = Content::default();
        content.write(1, 0, &[1; 512]);
        content.write_out(1);
        assert!(!content.is_dirty(1));
        content.fail_sync(1);
        content.persist(1);
        content.power_cut(Loss::All, &Random::new(1, "test"));
        assert_eq!(content.read(0, 1024), [1; 512]);
    }
}
