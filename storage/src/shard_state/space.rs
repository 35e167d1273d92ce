//! Room on the disk: a state of the store, not a fault.
//!
//! Appends are refused ([`StageError::NoSpace`](crate::StageError::NoSpace), which clients try again) while there is
//! *little* space, less than `free_bytes_min` beside what writeback has yet to write and what checkpoints are yet to be given; or while the disk is *full*: the
//! file system has refused a write, for a quota too. Little space ends when there is an eighth more than that; a full
//! disk when everything could be written. Of little space some appends may take one half ([`Purpose`](crate::Purpose)). Reads, deletions and
//! retention go on: what they must write, a checkpoint, goes into space that is its own and never anybody's in between ([`Held`]).
//! So does the checkpoint that a start writes.
//!
//! Inodes may run out while there is space: whoever then brings records that need a new file is refused, before those that need none
//! have to wait for a file that cannot be made.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use reactor::{File, Instant, OpenOptions};

use crate::commit_log::ring::Ring;
use crate::data_dir::beside::{beside, remove_unfinished};
use crate::data_dir::slot_files::slot_path;
use crate::disk_claims::DiskClaims;
use crate::error::StorageError;
use crate::limits::{
    CHECKPOINT_BYTES_A_LOG, CHECKPOINT_BYTES_A_SEGMENT, CHECKPOINT_GROWS_ONE_IN, CHECKPOINT_RESERVE_BYTES,
    CHECKPOINT_SHRINKS_FROM_TIMES, COMPACTION_OF_RESERVE_ONE_IN, FILES_A_LOG, FILES_A_SEGMENT, FILES_KEPT,
    HYSTERESIS_ONE_IN, SEGMENT_ENDED_FROM_BYTES, SEGMENTS_ON_DISK_MIN, SPACE_KNOWN_FOR,
};
use crate::log_state::WantedFile;
use crate::options::{Purpose, StoreOptions};
use crate::shard_state::StoreInner;

/// One store's part of [`DiskClaims::lacking_bytes`], until it is dropped.
#[derive(Default)]
struct Lacking {
    all: Arc<DiskClaims>,
    own: Cell<u64>,
}

impl Lacking {
    /// Says whether it was something else.
    fn set(&self, bytes: u64) -> bool {
        let before = self.own.replace(bytes);
        self.all.lacking_bytes.fetch_add(bytes.wrapping_sub(before), Ordering::Relaxed);
        before != bytes
    }

    fn of_all(&self) -> u64 {
        self.all.lacking_bytes.load(Ordering::Relaxed)
    }
}

impl Drop for Lacking {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// What is known of the disk.
#[derive(Default)]
pub(crate) struct Space {
    little: Cell<bool>,
    full: Cell<bool>,
    /// Bytes that each file for checkpoints has, as far as is known.
    held: [Cell<u64>; Held::ALL.len()],
    lacking: Lacking,
    /// What all logs that ever had records take in a checkpoint, without producers and indexes.
    logs_bytes: Cell<u64>,
    /// Segments that the last full checkpoint may not know, but for the first of each log.
    pub(crate) new_segments: Cell<u64>,
    /// What a checkpoint was expected to take when the files were looked at.
    provided_for: Cell<u64>,
    /// When the file system was asked.
    looked: Cell<Option<Instant>>,
    /// Of the file system.
    pub(super) total_bytes: Cell<u64>,
    free_bytes: Cell<u64>,
    /// Inodes.
    free_files: Cell<u64>,
    /// Appends are refused for want of these.
    few_inodes: Cell<bool>,
}

impl Space {
    pub(crate) fn new(claims: &Arc<DiskClaims>) -> Self {
        Self { lacking: Lacking { all: Arc::clone(claims), own: Cell::new(0) }, ..Self::default() }
    }

    /// Checkpoints name one more log, of this name.
    pub(crate) fn add_log(&self, name: &str) {
        self.logs_bytes.set(self.logs_bytes.get() + CHECKPOINT_BYTES_A_LOG + name.len() as u64);
    }

    /// It is deleted.
    pub(crate) fn remove_log(&self, name: &str) {
        self.logs_bytes.set(self.logs_bytes.get() - CHECKPOINT_BYTES_A_LOG - name.len() as u64);
    }

    /// Free bytes of the file system a moment ago.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.free_bytes.get()
    }

    /// Largest segment that is sensible on this disk, in bytes.
    pub(crate) fn segment_bytes_max(&self) -> u64 {
        match self.total_bytes.get() {
            0 => u64::MAX,
            total => (total / SEGMENTS_ON_DISK_MIN).max(SEGMENT_ENDED_FROM_BYTES.get()),
        }
    }
}

impl StoreInner {
    /// Appends are refused.
    pub(crate) fn no_space(&self) -> bool {
        self.space.little.get() || self.space.full.get()
    }

    /// The file system has refused a write, and not taken everything since.
    pub(crate) fn disk_is_full(&self) -> bool {
        self.space.full.get()
    }

    /// Asks the file system, unless it was asked a moment ago: writeback does after each write.
    pub(crate) fn look_at_space_again(&self) -> Result<(), StorageError> {
        let is_recent = self.space.looked.get().is_some_and(|looked| looked.elapsed() < SPACE_KNOWN_FOR);
        if is_recent { Ok(()) } else { self.look_at_space() }
    }

    /// Asks the file system.
    pub(crate) fn look_at_space(&self) -> Result<(), StorageError> {
        self.space.looked.set(Some(reactor::now()));
        // It may be on a disk of its own.
        let dir = &self.options.topics_dir();
        let space = reactor::fs::space(dir).map_err(StorageError::io("ask the free space of", dir))?;
        self.space.total_bytes.set(space.total_bytes);
        let free = space.free_bytes;
        self.space.free_bytes.set(free);
        self.space.free_files.set(space.free_files);
        self.note_inodes();
        // Records that took the room of checkpoints could never be deleted again.
        let wanted =
            self.options.free_bytes_min.saturating_add(self.commit.dirty() + self.space.lacking.of_all());
        let reserve = (self.options.free_bytes_min / 2).saturating_add(self.commit.dirty());
        self.commit.set_reserve_left(free >= reserve && !self.space.full.get());
        let more = if self.space.little.get() { self.options.free_bytes_min / HYSTERESIS_ONE_IN } else { 0 };
        self.note_space(free < wanted.saturating_add(more), self.space.full.get());
        Ok(())
    }

    /// Whether there are few inodes: no more than what is in memory may need, and those that are kept.
    pub(crate) fn lacks_inodes(&self, kept: u64) -> bool {
        self.space.free_files.get() < self.inodes_wanted(kept)
    }

    fn inodes_wanted(&self, kept: u64) -> u64 {
        let DiskClaims { undrained_logs, ended_segments, .. } = &*self.options.claims;
        kept + FILES_A_LOG * undrained_logs.load(Ordering::Relaxed)
            + FILES_A_SEGMENT * ended_segments.load(Ordering::Relaxed)
    }

    /// Whether an append that needs a new file is refused for want of inodes. Logs that go on may take half of what is kept, and so
    /// may those that some appends may always go to.
    pub(crate) fn refuses_file(&self, file: WantedFile, purpose: Purpose) -> bool {
        let kept = if file == WantedFile::Next || purpose == Purpose::Coordination {
            FILES_KEPT / 2
        } else {
            FILES_KEPT
        };
        let refuses = self.lacks_inodes(kept);
        if refuses && !self.space.few_inodes.replace(true) {
            let (folder, free) = (self.options.data_dir.display().to_string(), self.space.free_files.get());
            let wanted = self.inodes_wanted(kept);
            tracing::error!(
                folder,
                free,
                wanted,
                "few inodes are left: records that need a new file are refused"
            );
        }
        refuses
    }

    /// Whether there are enough inodes, but for those that are set aside for logs in memory: files that are there need fewer than
    /// those that may be to come. Without room for all of them a checkpoint would only find the disk full.
    pub(crate) fn drain_gives_inodes(&self) -> bool {
        let (free, logs) = (self.space.free_files.get(), self.listed.borrow().len() as u64);
        let is_needless = logs > 0 && free >= FILES_KEPT + FILES_KEPT / HYSTERESIS_ONE_IN;
        is_needless && self.lacks_inodes(FILES_KEPT) && FILES_A_LOG * logs <= free
    }

    /// Records are refused for want of inodes.
    pub(crate) fn has_few_inodes(&self) -> bool {
        self.space.few_inodes.get()
    }

    /// Said when there are some more again than it takes.
    fn note_inodes(&self) {
        if self.space.few_inodes.get() && !self.lacks_inodes(FILES_KEPT + FILES_KEPT / HYSTERESIS_ONE_IN) {
            self.space.few_inodes.set(false);
            let folder = self.options.data_dir.display().to_string();
            tracing::warn!(folder, "inodes again: all records are taken");
        }
    }

    /// Notes whether the file system took everything, or refused a write.
    pub(crate) fn note_full(&self, full: bool) {
        if full {
            self.commit.set_reserve_left(false);
        }
        self.note_space(self.space.little.get(), full);
    }

    /// Whether so many more bytes may be taken for what is not urgent.
    pub(crate) fn has_space_for(&self, dir: &Path, bytes: u64) -> bool {
        let free = reactor::fs::free_space(dir).unwrap_or(0);
        !self.no_space() && free >= self.options.free_bytes_min.saturating_add(bytes)
    }

    /// Whether compaction may write so many bytes more into a file. It leaves appends some room above the reserve; but where there is none it
    /// is what makes room, and may have a file of a part of the reserve for that.
    pub(crate) fn has_space_to_compact(&self, written: u64, bytes: u64) -> Result<bool, StorageError> {
        self.look_at_space_again()?;
        let reserve = self.options.free_bytes_min;
        let part = reserve / COMPACTION_OF_RESERVE_ONE_IN;
        let kept = if written + bytes <= part { part / 2 } else { reserve.saturating_add(part) };
        let wanted = kept.saturating_add(self.commit.dirty() + self.space.lacking.of_all() + bytes);
        Ok(!self.disk_is_full() && self.space.free_bytes() >= wanted)
    }

    /// Whether the ring may have another file. It never gives one back, so on their disk it leaves to records as much as it has: else it would take,
    /// bit by bit, all room that deletions make, until there is nothing left to delete and no record is taken.
    pub(crate) fn has_space_for_ring_file(&self) -> bool {
        let (options, bytes) = (&self.options, self.options.ring_file_bytes);
        let for_records = self.commit.with_ring(Ring::total) + options.free_bytes_min / HYSTERESIS_ONE_IN;
        // One of another size is another one.
        let is_apart = reactor::fs::space(&options.ring_dir())
            .is_ok_and(|space| space.total_bytes != self.space.total_bytes.get());
        self.has_space_for(&options.ring_dir(), if is_apart { bytes } else { bytes + for_records })
    }

    fn note_space(&self, little: bool, full: bool) {
        let before = self.no_space();
        self.space.little.set(little);
        self.space.full.set(full);
        let now = self.no_space();
        if before == now {
            return;
        }
        self.commit.set_no_space(now);
        let folder = self.options.data_dir.display().to_string();
        let reserve = self.options.free_bytes_min;
        if now {
            let cause = if full {
                "the file system refuses writes: no space, no inodes or a quota"
            } else {
                "less than the reserve is free"
            };
            tracing::error!(folder, reserve, cause, "no space: appends are refused, all else goes on");
        } else {
            tracing::warn!(folder, reserve, "space again: appends are taken");
        }
    }

    /// Checkpoints name one more segment of a log.
    pub(crate) fn add_segment(&self) {
        self.space.new_segments.set(self.space.new_segments.get() + 1);
        self.claim_reserves();
    }

    /// Logs have got their first records, or further segments. What checkpoints need for them is not for records from now on: these may come before it is given.
    pub(crate) fn claim_reserves(&self) {
        if !self.reserves_are_due() {
            return;
        }
        let wanted = self.checkpoint_wanted();
        let lacks = |(held, has): (Held, &Cell<u64>)| held.bytes(wanted).saturating_sub(has.get());
        let lacking = Held::ALL.into_iter().zip(&self.space.held).map(lacks).sum();
        if self.space.lacking.set(lacking) {
            // Housekeeping tells when it cannot be asked.
            let _ = self.look_at_space();
            self.pressure.notify_one();
        }
    }

    /// Whether checkpoints have come to need more room since [`Self::keep_reserves`].
    pub(crate) fn reserves_are_due(&self) -> bool {
        self.checkpoint_wanted() > self.space.provided_for.get()
    }

    /// Gives checkpoints the room that they may need, in each of the files that they are written into, when there is space for it. Holds
    /// the store's maintenance turn: a checkpoint on a full disk may be writing into a reserve.
    pub(crate) async fn keep_reserves(&self) {
        let dir = self.options.shard_dir();
        let wanted = self.checkpoint_wanted();
        self.space.provided_for.set(wanted);
        let mut lacking = 0;
        for (held, has) in Held::ALL.into_iter().zip(&self.space.held) {
            let bytes = held.bytes(wanted);
            // From a time when there was more to be said. What lies in a reserve is of no use; slots are made anew by each start.
            let is_long =
                |has: u64| has > CHECKPOINT_SHRINKS_FROM_TIMES * bytes && matches!(held, Held::Reserve(_));
            if has.get() >= bytes && !is_long(has.get()) {
                continue;
            }
            let path = held.path(&dir);
            let allocated = allocated(&path).await;
            let more = bytes.saturating_sub(allocated);
            let wants =
                if is_long(allocated) { bytes } else { self.options.free_bytes_min.saturating_add(more) };
            if self.disk_is_full() || reactor::fs::free_space(&dir).unwrap_or(0) < wants {
                has.set(allocated);
                lacking += more;
                continue;
            }
            if is_long(allocated) {
                let _ = reactor::fs::remove_file(&path).await;
                has.set(0);
            }
            match keep(&path, bytes).await {
                Ok(()) => has.set(bytes),
                Err(error) => {
                    tracing::warn!(%error, "no reserve for checkpoints, to be tried again");
                    // This file system never will, and is not asked every second.
                    if error.kind() == std::io::ErrorKind::Unsupported {
                        has.set(bytes);
                    } else {
                        lacking += more;
                    }
                }
            }
        }
        if self.space.lacking.set(lacking) {
            let _ = self.look_at_space();
        }
        // More may have come meanwhile.
        self.claim_reserves();
    }

    /// Bytes that a checkpoint of all logs may need: in steps, so that they are seldom kept anew, and with some to grow. The last one
    /// says what little there is of many kinds; of what a crowd of clients can make much of, nothing may have been written yet.
    fn checkpoint_wanted(&self) -> u64 {
        let logs = self.space.logs_bytes.get();
        // In a checkpoint a producer takes half of what it does in memory, at most, and an entry of an index nearly all.
        let in_memory = (self.budget.used_bytes() / 2 + self.index_memory.used_bytes()) as u64;
        let full = self.slots.borrow().full_bytes();
        let known = (logs + in_memory).max(full + full / CHECKPOINT_GROWS_ONE_IN);
        let bytes =
            CHECKPOINT_RESERVE_BYTES.max(known + self.space.new_segments.get() * CHECKPOINT_BYTES_A_SEGMENT);
        // Four steps to twice as much.
        bytes.next_multiple_of(bytes.next_power_of_two() / 8)
    }

    /// Which files have room is to be looked at again.
    pub(crate) fn forget_reserves(&self) {
        self.space.held.iter().for_each(|has| has.set(0));
    }
}

/// A file of a shard whose space is for checkpoints, whatever others do with the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Held {
    Slot(usize),
    Reserve(Reserve),
}

impl Held {
    /// In the order in which they get it.
    const ALL: [Held; 4] =
        [Held::Slot(0), Held::Slot(1), Held::Reserve(Reserve::Start), Held::Reserve(Reserve::Running)];

    fn path(self, shard_dir: &Path) -> PathBuf {
        match self {
            Held::Slot(slot) => slot_path(shard_dir, slot),
            Held::Reserve(reserve) => reserve.path(shard_dir),
        }
    }

    /// What it has where a checkpoint is expected to take so much. A reserve is for one that takes more.
    fn bytes(self, checkpoint: u64) -> u64 {
        match self {
            Held::Slot(_) => checkpoint,
            Held::Reserve(_) => 2 * checkpoint,
        }
    }
}

/// A file into which a full checkpoint goes that is too long for its slot on a full disk; then it *is* the slot. Nobody else can
/// come by its space in between, as when it were removed first.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Reserve {
    /// For a running shard, so that deletions make room; for a start when there is no other.
    Running,
    /// For a start only, so that one that was killed on a full disk can begin again.
    Start,
}

impl Reserve {
    /// In the order in which a start takes them. When both are taken, both slots are as long as they were.
    pub(crate) const ALL: [Reserve; 2] = [Reserve::Start, Reserve::Running];

    fn path(self, shard_dir: &Path) -> PathBuf {
        shard_dir.join(match self {
            Reserve::Running => "reserve",
            Reserve::Start => "reserve-start",
        })
    }
}

/// Writes a checkpoint: where it belongs, or on a full disk into one of the reserves, which `write` is given.
///
/// One that takes it neither is too short, or the file system copies on write and needs free space for any: there it is removed.
pub(crate) async fn with_reserves(
    shard_dir: &Path,
    reserves: &[Reserve],
    mut write: impl AsyncFnMut(Option<&Path>) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    let mut written = write(None).await;
    for path in reserves.iter().map(|reserve| reserve.path(shard_dir)) {
        let is_refused = written.as_ref().is_err_and(StorageError::is_no_space);
        if !is_refused || !reactor::fs::exists(&path).await.unwrap_or(false) {
            continue;
        }
        tracing::warn!(folder = %shard_dir.display(), "no space: the reserve of checkpoints is used");
        written = write(Some(&path)).await;
        if written.as_ref().is_err_and(StorageError::is_no_space)
            && reactor::fs::remove_file(&path).await.is_ok()
        {
            written = write(None).await;
        }
    }
    written
}

/// Whether there is space for files that are to have so many bytes each, and the reserve beside it.
pub(crate) async fn has_space_to_keep(
    options: &StoreOptions,
    files: &[(PathBuf, u64)],
) -> Result<bool, StorageError> {
    let (mut more, mut free) = (0, u64::MAX);
    for (path, bytes) in files {
        let lacking = bytes.saturating_sub(allocated(path).await);
        if lacking > 0 {
            // The folder of a shard may be on a disk of its own, or not be there yet.
            let dir = &options.data_dir;
            let there = reactor::fs::free_space(path.parent().unwrap_or(dir))
                .or_else(|_| reactor::fs::free_space(dir));
            free = free.min(there.map_err(StorageError::io("ask the free space of", dir))?);
            more += lacking;
        }
    }
    Ok(more == 0 || free >= options.free_bytes_min.saturating_add(more))
}

/// A new file for a slot of checkpoints, beside it, with as much space as the old one has; `None` if there is not enough for both, or no old
/// one. What is much too long for a checkpoint of so many bytes gets less, unless it is to stay.
pub(crate) async fn new_slot(
    options: &StoreOptions,
    slot: &Path,
    checkpoint: u64,
) -> Result<Option<PathBuf>, StorageError> {
    let has = allocated(slot).await;
    let wanted = CHECKPOINT_RESERVE_BYTES.max(checkpoint + checkpoint / CHECKPOINT_GROWS_ONE_IN);
    let is_long = has > CHECKPOINT_SHRINKS_FROM_TIMES * wanted && !options.keeps_slots;
    let bytes = if is_long { wanted } else { has.max(checkpoint) };
    let free = reactor::fs::free_space(&options.shard_dir()).unwrap_or(0);
    if has == 0 || free < options.free_bytes_min.saturating_add(bytes) {
        return Ok(None);
    }
    let anew = beside(slot);
    let _ = reactor::fs::remove_file(&anew).await;
    // It becomes durable with what is written into it.
    match give(&anew, bytes).await {
        Err(error) if error.kind() != std::io::ErrorKind::Unsupported => {
            tracing::info!(%error, path = %slot.display(), "checkpoints go on in the old file");
            remove_unfinished(&options.shard_dir()).await?;
            Ok(None)
        }
        _ => Ok(Some(anew)),
    }
}

/// Bytes of the disk that a file has; one that is not there has none.
async fn allocated(path: &Path) -> u64 {
    reactor::fs::metadata(path).await.map_or(0, |file| file.allocated)
}

/// Sees to it that a file has space for so many bytes, durably, whatever is in it.
pub(crate) async fn keep(path: &Path, bytes: u64) -> std::io::Result<()> {
    if allocated(path).await >= bytes {
        return Ok(());
    }
    give(path, bytes).await?.sync_all().await?;
    reactor::fs::sync_dir(path.parent().unwrap_or(path)).await
}

async fn give(path: &Path, bytes: u64) -> std::io::Result<File> {
    let file = File::open(path, &OpenOptions::new().write(true).create(true)).await?;
    if file.size().await? == 0 {
        file.write_in_place();
    }
    file.keep_space(bytes).await?;
    Ok(file)
}
