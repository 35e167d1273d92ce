//! Disk space and inode management. Running out of space is a recoverable state of the store, not a failure.
//!
//! Appends are rejected with the retriable [`StageError::NoSpace`](crate::StageError::NoSpace) in two cases:
//!
//! * Space is *low*: less than `free_bytes_min` is free after allowing for dirty data, checkpoint preallocation
//!   and promised copies. This ends when free space is an eighth of the reserve above that. Coordinator appends
//!   may still use half of the reserve (see [`Purpose`]), and forwarded records a smaller part.
//! * The disk is *full*: the file system has rejected a write, possibly because of a quota. This ends when
//!   all data has been written.
//!
//! Reads, deletions and retention continue. They only need to write checkpoints, which go to preallocated
//! files whose space is never released ([`CheckpointFile`]). The same holds for the checkpoint written by
//! recovery.
//!
//! Inodes can run out while there is still space. Appends that need a new file are then rejected early, so
//! that other appends do not end up waiting for a file that cannot be created.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use reactor::{File, Instant, OpenOptions};

use crate::commit_log::ring::Ring;
use crate::data_dir::slot_files::slot_path;
use crate::data_dir::temp_files::{remove_temp_files, temp_path};
use crate::disk_claims::DiskClaims;
use crate::error::StorageError;
use crate::limits::{
    CHECKPOINT_BYTES_PER_LOG, CHECKPOINT_BYTES_PER_SEGMENT, CHECKPOINT_HEADROOM_DIVISOR,
    CHECKPOINT_RESERVE_BYTES, CHECKPOINT_SHRINK_FACTOR, COMPACTION_RESERVE_DIVISOR, FREE_SPACE_CACHE_TTL,
    HYSTERESIS_DIVISOR, INODE_RESERVE, INODES_PER_LOG, INODES_PER_SEGMENT, RING_FILL_STEP_BYTES,
    SCARCE_SPACE_BYTES, SEGMENT_ROLL_BYTES_MIN, SEGMENTS_ON_DISK_MIN,
};
use crate::log_state::NewSegmentKind;
use crate::options::{Purpose, StoreOptions};
use crate::shard_state::StoreInner;
use crate::types::LogId;

/// One store's contribution to a byte count of [`DiskClaims`]. It is withdrawn on drop.
struct Claim {
    claims: Arc<DiskClaims>,
    counter: fn(&DiskClaims) -> &AtomicU64,
    bytes: Cell<u64>,
}

impl Default for Claim {
    /// Returns a claim that no other store sees.
    fn default() -> Self {
        Self::new(&Arc::default(), |claims| &claims.dirty_bytes)
    }
}

impl Claim {
    fn new(claims: &Arc<DiskClaims>, counter: fn(&DiskClaims) -> &AtomicU64) -> Self {
        Self { claims: Arc::clone(claims), counter, bytes: Cell::new(0) }
    }

    /// Updates the contribution. Returns whether it changed.
    fn set(&self, bytes: u64) -> bool {
        let before = self.bytes.replace(bytes);
        (self.counter)(&self.claims).fetch_add(bytes.wrapping_sub(before), Ordering::Relaxed);
        before != bytes
    }

    fn total(&self) -> u64 {
        (self.counter)(&self.claims).load(Ordering::Relaxed)
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// A store's view of its disk's space and inodes.
#[derive(Default)]
pub(crate) struct Space {
    low: Cell<bool>,
    full: Cell<bool>,
    /// The last known allocation of each [`CheckpointFile`], in bytes.
    preallocated: [Cell<u64>; CheckpointFile::ALL.len()],
    deficit: Claim,
    dirty: Claim,
    promised: Claim,
    /// The bytes that are promised to each log.
    pub(crate) promises: RefCell<BTreeMap<LogId, u64>>,
    /// The sum of `promises`.
    pub(crate) promised_bytes: Cell<u64>,
    /// The smallest size of each log that has borrowed from the reserve since the reserve was last intact.
    pub(crate) sizes_before_borrowing: RefCell<BTreeMap<LogId, u64>>,
    /// The estimated checkpoint size of all logs that have had records, excluding producers and indexes.
    logs_bytes: Cell<u64>,
    /// The number of segments that may be missing from the last full checkpoint, not counting each log's
    /// first.
    pub(crate) new_segments: Cell<u64>,
    /// The checkpoint size estimate for which the files were last preallocated.
    preallocated_for: Cell<u64>,
    /// When the file system was last queried.
    last_refresh: Cell<Option<Instant>>,
    /// The size of the file system.
    pub(super) total_bytes: Cell<u64>,
    free_bytes: Cell<u64>,
    /// Whether a burst of appends could reach the reserve before writeback queries the free space.
    pub(crate) is_scarce: Cell<bool>,
    /// The number of free inodes.
    free_inodes: Cell<u64>,
    /// Whether appends are being rejected for lack of inodes.
    low_inodes: Cell<bool>,
}

impl Space {
    pub(crate) fn new(claims: &Arc<DiskClaims>) -> Self {
        Self {
            deficit: Claim::new(claims, |claims| &claims.checkpoint_deficit_bytes),
            dirty: Claim::new(claims, |claims| &claims.dirty_bytes),
            promised: Claim::new(claims, |claims| &claims.promised_bytes),
            ..Self::default()
        }
    }

    /// Adds a log to the checkpoint size estimate.
    pub(crate) fn add_log(&self, name: &str) {
        self.logs_bytes.set(self.logs_bytes.get() + CHECKPOINT_BYTES_PER_LOG + name.len() as u64);
    }

    /// Removes a deleted log from the checkpoint size estimate.
    pub(crate) fn remove_log(&self, name: &str) {
        self.logs_bytes.set(self.logs_bytes.get() - CHECKPOINT_BYTES_PER_LOG - name.len() as u64);
    }

    /// Returns the free bytes as of the last query.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.free_bytes.get()
    }

    /// Returns the free bytes that neither writeback nor checkpoints need, as of the last query.
    pub(crate) fn unclaimed_bytes(&self) -> u64 {
        self.free_bytes.get().saturating_sub(self.dirty.total() + self.deficit.total())
    }

    /// Returns the bytes that all stores of the disk have promised.
    pub(crate) fn total_promised_bytes(&self) -> u64 {
        self.promised.total()
    }

    /// Returns the largest segment size that is reasonable for this disk.
    pub(crate) fn segment_bytes_max(&self) -> u64 {
        match self.total_bytes.get() {
            0 => u64::MAX,
            total => (total / SEGMENTS_ON_DISK_MIN).max(SEGMENT_ROLL_BYTES_MIN.get()),
        }
    }
}

impl StoreInner {
    /// Returns whether appends are rejected because space is low or the disk is full.
    pub(crate) fn no_space(&self) -> bool {
        self.space.low.get() || self.space.full.get()
    }

    /// Returns whether the file system has rejected a write and not all data has been written since.
    pub(crate) fn disk_is_full(&self) -> bool {
        self.space.full.get()
    }

    /// Like [`Self::refresh_space`], unless the last query was very recent. Writeback calls this after every
    /// write.
    pub(crate) fn refresh_space_if_stale(&self) -> Result<(), StorageError> {
        let is_recent = self.space.last_refresh.get().is_some_and(|at| at.elapsed() < FREE_SPACE_CACHE_TTL);
        if is_recent { Ok(()) } else { self.refresh_space() }
    }

    /// Queries the file system and updates the low-space and low-inode states.
    pub(crate) fn refresh_space(&self) -> Result<(), StorageError> {
        self.space.last_refresh.set(Some(reactor::now()));
        // The topics directory may be on a separate disk.
        let dir = &self.options.topics_dir();
        let space = reactor::fs::space(dir).map_err(StorageError::io("query the free space of", dir))?;
        self.space.total_bytes.set(space.total_bytes);
        let free = space.free_bytes;
        self.space.free_bytes.set(free);
        self.space.free_inodes.set(space.free_files);
        self.update_inode_state();
        self.space.dirty.set(self.commit.dirty());
        self.space.promised.set(self.space.promised_bytes.get());
        if self.space.unclaimed_bytes() >= self.options.free_bytes_min {
            self.space.sizes_before_borrowing.borrow_mut().clear();
        }
        // If records used up the space that checkpoints and copies need, they could never be deleted.
        let claimed = self.space.dirty.total() + self.space.deficit.total() + self.space.promised.total();
        let required = self.options.free_bytes_min.saturating_add(claimed);
        self.space.is_scarce.set(free < required.saturating_add(SCARCE_SPACE_BYTES));
        let reserve = (self.options.free_bytes_min / 2).saturating_add(self.commit.dirty());
        self.commit.set_reserve_available(free >= reserve && !self.space.full.get());
        let hysteresis =
            if self.space.low.get() { self.options.free_bytes_min / HYSTERESIS_DIVISOR } else { 0 };
        self.update_space_state(free < required.saturating_add(hysteresis), self.space.full.get());
        Ok(())
    }

    /// Returns whether fewer inodes are free than dirty data may need plus `reserved`.
    pub(crate) fn lacks_inodes(&self, reserved: u64) -> bool {
        self.space.free_inodes.get() < self.inodes_needed(reserved)
    }

    fn inodes_needed(&self, reserved: u64) -> u64 {
        let DiskClaims { dirty_logs: undrained_logs, rolled_segments: ended_segments, .. } =
            &*self.options.claims;
        reserved
            + INODES_PER_LOG * undrained_logs.load(Ordering::Relaxed)
            + INODES_PER_SEGMENT * ended_segments.load(Ordering::Relaxed)
    }

    /// Returns whether an append that needs a new file must be rejected for lack of inodes. Logs that already
    /// have data, and coordinator appends, may use half of the inode reserve.
    pub(crate) fn rejects_new_file(&self, file: NewSegmentKind, purpose: Purpose) -> bool {
        let reserved = if file == NewSegmentKind::Next || purpose == Purpose::Coordination {
            INODE_RESERVE / 2
        } else {
            INODE_RESERVE
        };
        let rejects = self.lacks_inodes(reserved);
        if rejects && !self.space.low_inodes.replace(true) {
            let (dir, free) = (self.options.data_dir.display().to_string(), self.space.free_inodes.get());
            let wanted = self.inodes_needed(reserved);
            tracing::error!(dir, free, wanted, "low on inodes; rejecting appends that need a new file");
        }
        rejects
    }

    /// Returns whether a checkpoint would end the low-inode state, by releasing the inodes claimed for dirty
    /// logs whose files already exist. It requires enough inodes for the worst case, since the checkpoint
    /// would otherwise find the disk full.
    pub(crate) fn checkpoint_would_free_inodes(&self) -> bool {
        let (free, logs) = (self.space.free_inodes.get(), self.dirty_logs.borrow().len() as u64);
        let has_reserve = logs > 0 && free >= INODE_RESERVE + INODE_RESERVE / HYSTERESIS_DIVISOR;
        has_reserve && self.lacks_inodes(INODE_RESERVE) && INODES_PER_LOG * logs <= free
    }

    /// Returns whether appends are being rejected for lack of inodes.
    pub(crate) fn is_low_on_inodes(&self) -> bool {
        self.space.low_inodes.get()
    }

    /// Clears and logs the end of the low-inode state, with some hysteresis.
    fn update_inode_state(&self) {
        if self.space.low_inodes.get()
            && !self.lacks_inodes(INODE_RESERVE + INODE_RESERVE / HYSTERESIS_DIVISOR)
        {
            self.space.low_inodes.set(false);
            let dir = self.options.data_dir.display().to_string();
            tracing::warn!(dir, "inodes are available again; accepting all appends");
        }
    }

    /// Records whether the file system has rejected a write (`true`) or accepted all data (`false`).
    pub(crate) fn set_disk_full(&self, full: bool) {
        if full {
            self.commit.set_reserve_available(false);
        }
        self.update_space_state(self.space.low.get(), full);
    }

    /// Returns whether `bytes` can be used for non-urgent work without touching the reserve.
    pub(crate) fn has_space_for(&self, dir: &Path, bytes: u64) -> bool {
        let free = reactor::fs::free_space(dir).unwrap_or(0);
        !self.no_space() && free >= self.options.free_bytes_min.saturating_add(bytes)
    }

    /// Returns whether compaction may write `bytes` more to a file that already has `written` bytes.
    ///
    /// Compaction normally leaves some space above the reserve for appends. But it is also what frees space,
    /// so a small output may use part of the reserve.
    pub(crate) fn has_space_to_compact(&self, written: u64, bytes: u64) -> Result<bool, StorageError> {
        self.refresh_space_if_stale()?;
        let reserve = self.options.free_bytes_min;
        let part = reserve / COMPACTION_RESERVE_DIVISOR;
        let reserved = if written + bytes <= part { part / 2 } else { reserve.saturating_add(part) };
        let required = reserved.saturating_add(self.commit.dirty() + self.space.deficit.total() + bytes);
        Ok(!self.disk_is_full() && self.space.free_bytes() >= required)
    }

    /// Returns whether there is space for another ring file of `bytes`.
    ///
    /// The ring never shrinks, so on a shared disk it leaves at least its own size for records. Otherwise, it
    /// would gradually take all the space that deletions free, until nothing is left to delete and no append
    /// is accepted.
    pub(crate) fn has_space_for_ring_file(&self, bytes: u64) -> bool {
        let options = &self.options;
        let for_records = self.commit.with_ring(Ring::total) + options.free_bytes_min / HYSTERESIS_DIVISOR;
        // A file system with a different size must be a different file system.
        let is_separate = reactor::fs::space(&options.ring_dir())
            .is_ok_and(|space| space.total_bytes != self.space.total_bytes.get());
        self.has_space_for(&options.ring_dir(), if is_separate { bytes } else { bytes + for_records })
    }

    fn update_space_state(&self, low: bool, full: bool) {
        let before = self.no_space();
        self.space.low.set(low);
        self.space.full.set(full);
        let now = self.no_space();
        if before == now {
            return;
        }
        self.commit.set_no_space(now);
        let dir = self.options.data_dir.display().to_string();
        let reserve = self.options.free_bytes_min;
        if now {
            let cause = if full {
                "the file system is rejecting writes (out of space, inodes or quota)"
            } else if self.space.promised.total() > 0 && self.space.unclaimed_bytes() >= reserve {
                "the free space above the reserve is needed to deliver pending delayed records or MQTT backlogs"
            } else {
                "free space is below the reserve"
            };
            tracing::error!(
                dir,
                reserve,
                cause,
                "out of disk space; rejecting appends while other operations continue"
            );
        } else {
            tracing::warn!(dir, reserve, "disk space is available again; accepting appends");
        }
    }

    /// Adds a segment to the checkpoint size estimate.
    pub(crate) fn add_segment(&self) {
        self.space.new_segments.set(self.space.new_segments.get() + 1);
        self.claim_reserves();
    }

    /// Claims the extra space that checkpoints need after logs got their first records or more segments. This
    /// keeps appends from using that space before it is preallocated.
    pub(crate) fn claim_reserves(&self) {
        if !self.needs_preallocation() {
            return;
        }
        let checkpoint_bytes = self.estimated_checkpoint_bytes();
        let shortfall = |(file, current): (CheckpointFile, &Cell<u64>)| {
            file.bytes(checkpoint_bytes).saturating_sub(current.get())
        };
        let deficit = CheckpointFile::ALL.into_iter().zip(&self.space.preallocated).map(shortfall).sum();
        if self.space.deficit.set(deficit) {
            // Housekeeping logs query failures.
            let _ = self.refresh_space();
            self.pressure.notify_one();
        }
    }

    /// Returns whether checkpoints need more space than at the last [`Self::preallocate_checkpoint_files`].
    pub(crate) fn needs_preallocation(&self) -> bool {
        self.estimated_checkpoint_bytes() > self.space.preallocated_for.get()
    }

    /// Preallocates the checkpoint slots and reserve files, as far as there is space. This is not cancel
    /// safe, because a write of zeros could remain in flight.
    pub(crate) async fn preallocate_checkpoint_files(&self) {
        let dir = self.options.shard_dir();
        let checkpoint_bytes = self.estimated_checkpoint_bytes();
        self.space.preallocated_for.set(checkpoint_bytes);
        let _files = self.checkpoint_files.acquire(1).await;
        let mut deficit = 0;
        for (file, current) in CheckpointFile::ALL.into_iter().zip(&self.space.preallocated) {
            let bytes = file.bytes(checkpoint_bytes);
            // Shrink a reserve file that was sized for a much larger state, since its content is unused.
            // Slots are recreated at every start.
            let is_oversized = |current: u64| {
                current > CHECKPOINT_SHRINK_FACTOR * bytes && matches!(file, CheckpointFile::Reserve(_))
            };
            if current.get() >= bytes && !is_oversized(current.get()) {
                continue;
            }
            let path = file.path(&dir);
            let allocated = allocated(&path).await;
            let more = bytes.saturating_sub(allocated);
            let required_free = if is_oversized(allocated) {
                bytes
            } else {
                self.options.free_bytes_min.saturating_add(more)
            };
            if self.disk_is_full() || reactor::fs::free_space(&dir).unwrap_or(0) < required_free {
                current.set(allocated);
                deficit += more;
                continue;
            }
            if is_oversized(allocated) {
                let _ = reactor::fs::remove_file(&path).await;
                current.set(0);
            }
            match preallocate(&path, bytes).await {
                Ok(()) => current.set(bytes),
                Err(error) => {
                    tracing::warn!(%error, "failed to preallocate space for checkpoints; will retry");
                    deficit += more;
                }
            }
        }
        if self.space.deficit.set(deficit) {
            let _ = self.refresh_space();
        }
        // More logs or segments may have been added in the meantime.
        self.claim_reserves();
    }

    /// Estimates the size of a full checkpoint, with headroom, rounded up so that files rarely need to grow.
    ///
    /// The last full checkpoint accounts for miscellaneous state. Producers and indexes are estimated from
    /// memory, because clients can create a lot of them before any checkpoint is written.
    fn estimated_checkpoint_bytes(&self) -> u64 {
        let logs = self.space.logs_bytes.get();
        // A producer takes at most half as much in a checkpoint as in memory, and an index entry nearly as
        // much.
        let in_memory = (self.budget.used_bytes() / 2 + self.index_memory.used_bytes()) as u64;
        let full = self.slots.borrow().full_bytes();
        let estimate = (logs + in_memory).max(full + full / CHECKPOINT_HEADROOM_DIVISOR);
        let bytes = CHECKPOINT_RESERVE_BYTES
            .max(estimate + self.space.new_segments.get() * CHECKPOINT_BYTES_PER_SEGMENT);
        // Round up, with four steps per doubling.
        bytes.next_multiple_of(bytes.next_power_of_two() / 8)
    }

    /// Forces the allocation of the checkpoint files to be checked again.
    pub(crate) fn invalidate_preallocation(&self) {
        self.space.preallocated.iter().for_each(|current| current.set(0));
    }
}

/// A file whose space is preallocated for a shard's checkpoints, regardless of other use of the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CheckpointFile {
    Slot(usize),
    Reserve(Reserve),
}

impl CheckpointFile {
    /// All checkpoint files, in the order in which they are preallocated.
    const ALL: [CheckpointFile; 4] = [
        CheckpointFile::Slot(0),
        CheckpointFile::Slot(1),
        CheckpointFile::Reserve(Reserve::Start),
        CheckpointFile::Reserve(Reserve::Running),
    ];

    fn path(self, shard_dir: &Path) -> PathBuf {
        match self {
            CheckpointFile::Slot(slot) => slot_path(shard_dir, slot),
            CheckpointFile::Reserve(reserve) => reserve.path(shard_dir),
        }
    }

    /// Returns the size to preallocate for an expected checkpoint size. Reserve files are for checkpoints
    /// that exceed the estimate.
    fn bytes(self, checkpoint: u64) -> u64 {
        match self {
            CheckpointFile::Slot(_) => checkpoint,
            CheckpointFile::Reserve(_) => 2 * checkpoint,
        }
    }
}

/// A spare file for a full checkpoint that does not fit its slot on a full disk. It is then renamed to the
/// slot. Deleting it first to make space would let something else take that space.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Reserve {
    /// Used by a running shard, so that deletions can free space. Recovery uses it as a last resort.
    Running,
    /// Used only by recovery, so that a broker killed on a full disk can start again.
    Start,
}

impl Reserve {
    /// The reserve files in the order in which recovery uses them. Once both are used, both slots have the
    /// size that the reserves had.
    pub(crate) const ALL: [Reserve; 2] = [Reserve::Start, Reserve::Running];

    fn path(self, shard_dir: &Path) -> PathBuf {
        shard_dir.join(match self {
            Reserve::Running => "reserve",
            Reserve::Start => "reserve-start",
        })
    }
}

/// Writes a checkpoint to its slot or, if the disk is full, to one of the reserve files, whose path is passed
/// to `write`.
///
/// If a reserve file fails too, it is either too small or on a copy-on-write file system, where every write
/// needs free space. It is then deleted, and the slot is tried again.
pub(crate) async fn with_reserves(
    shard_dir: &Path,
    reserves: &[Reserve],
    mut write: impl AsyncFnMut(Option<&Path>) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    let mut written = write(None).await;
    for path in reserves.iter().map(|reserve| reserve.path(shard_dir)) {
        let is_rejected = written.as_ref().is_err_and(StorageError::is_no_space);
        if !is_rejected || !reactor::fs::exists(&path).await.unwrap_or(false) {
            continue;
        }
        tracing::warn!(dir = %shard_dir.display(), "out of disk space; using a checkpoint reserve file");
        written = write(Some(&path)).await;
        if written.as_ref().is_err_and(StorageError::is_no_space)
            && reactor::fs::remove_file(&path).await.is_ok()
        {
            written = write(None).await;
        }
    }
    written
}

/// Returns whether each file can be preallocated to its given size without touching the disk space reserve.
pub(crate) async fn can_preallocate(
    options: &StoreOptions,
    files: &[(PathBuf, u64)],
) -> Result<bool, StorageError> {
    let (mut more, mut free) = (0, u64::MAX);
    for (path, bytes) in files {
        let deficit = bytes.saturating_sub(allocated(path).await);
        if deficit > 0 {
            // A shard directory may be on a separate disk, or may not exist yet.
            let dir = &options.data_dir;
            let dir_free = reactor::fs::free_space(path.parent().unwrap_or(dir))
                .or_else(|_| reactor::fs::free_space(dir));
            free = free.min(dir_free.map_err(StorageError::io("query the free space of", dir))?);
            more += deficit;
        }
    }
    Ok(more == 0 || free >= options.free_bytes_min.saturating_add(more))
}

/// Creates a temporary replacement for a checkpoint slot, with as much space as the old file. Returns `None`
/// if there is no old file or not enough space for both.
///
/// If the old file is far larger than a checkpoint of `checkpoint` bytes needs, the new one is smaller,
/// unless `keep_slot_space` is set.
pub(crate) async fn create_replacement_slot(
    options: &StoreOptions,
    slot: &Path,
    checkpoint: u64,
) -> Result<Option<PathBuf>, StorageError> {
    let current = allocated(slot).await;
    let wanted = CHECKPOINT_RESERVE_BYTES.max(checkpoint + checkpoint / CHECKPOINT_HEADROOM_DIVISOR);
    let is_oversized = current > CHECKPOINT_SHRINK_FACTOR * wanted && !options.keep_slot_space;
    let bytes = if is_oversized { wanted } else { current.max(checkpoint) };
    let free = reactor::fs::free_space(&options.shard_dir()).unwrap_or(0);
    if current == 0 || free < options.free_bytes_min.saturating_add(bytes) {
        return Ok(None);
    }
    let replacement = temp_path(slot);
    // A file that an earlier attempt has left may have blocks whose sync has failed.
    if reactor::fs::remove_file(&replacement)
        .await
        .is_err_and(|error| error.kind() != std::io::ErrorKind::NotFound)
    {
        return Ok(None);
    }
    // The allocation is synced together with the checkpoint that is written to the file.
    if let Err(error) = open_and_allocate(&replacement, bytes).await {
        tracing::info!(%error, path = %slot.display(), "failed to recreate a checkpoint file; reusing the old one");
        remove_temp_files(&options.shard_dir()).await?;
        return Ok(None);
    }
    Ok(Some(replacement))
}

/// Returns the disk space allocated to a file, or 0 if it does not exist.
async fn allocated(path: &Path) -> u64 {
    reactor::fs::metadata(path).await.map_or(0, |file| file.allocated)
}

/// Durably preallocates at least `bytes` for a checkpoint file, without changing its frames. Nothing else may
/// write to the file meanwhile.
pub(crate) async fn preallocate(path: &Path, bytes: u64) -> std::io::Result<()> {
    if allocated(path).await >= bytes {
        return Ok(());
    }
    open_and_allocate(path, bytes).await?.sync_all().await?;
    reactor::fs::sync_dir(path.parent().unwrap_or(path)).await
}

async fn open_and_allocate(path: &Path, bytes: u64) -> std::io::Result<File> {
    let file = File::open(path, &OpenOptions::new().write(true).create(true)).await?;
    if file.size().await? == 0 {
        file.disable_copy_on_write();
    }
    match file.reserve_space(bytes).await {
        Err(error) if error.kind() == std::io::ErrorKind::Unsupported => append_zeros(&file, bytes).await?,
        reserved => reserved?,
    }
    Ok(file)
}

/// Reserves space without `fallocate`, by durably extending a checkpoint file to `bytes` with zeros. Recovery ignores
/// everything after the last frame.
async fn append_zeros(file: &File, bytes: u64) -> std::io::Result<()> {
    let (length, zeros) = (file.size().await?, Bytes::from(vec![0; RING_FILL_STEP_BYTES]));
    let append = async {
        for position in (length..bytes).step_by(zeros.len()) {
            file.write_at(zeros.slice(..zeros.len().min((bytes - position) as usize)), position).await?;
        }
        file.sync_all().await
    };
    let appended = append.await;
    if appended.is_err() {
        // Blocks whose first sync has failed may lose later writes.
        file.set_len(length).await?;
    }
    appended
}
