//! The ring of files that holds the commit log: tracks which files are in use and where the next commit goes.
//!
//! A ring file is zero-filled and synced, along with its directory, before it is used. A commit therefore
//! changes neither the file's length nor its extents, and its sync needs no journal write. A commit never
//! spans files. [`Ring::reclaim`] frees a file once a durable checkpoint covers all of its commits. Files are
//! used in any order; only the sequence in the commit headers defines the order.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use reactor::{File, OpenOptions};

use crate::data_dir::temp_files::temp_path;
use crate::error::StorageError;
use crate::limits::{
    BLOCK, CHECKPOINT_LAG_EIGHTHS, RING_FILE_BYTES_MIN, RING_FILES_MAX, RING_FILL_BYTES, RING_FILL_PAUSE,
    RING_FILL_STEP_BYTES,
};
use crate::options::DirectIo;

/// One file of the ring.
pub(crate) struct RingFile {
    pub(crate) number: u32,
    pub(crate) file: File,
    pub(crate) bytes: u64,
    /// The first and last sequence of the commits in this file that may still be needed, or `None` if the
    /// file is free.
    pub(crate) live_sequences: Option<(u64, u64)>,
}

/// The files of one commit log.
#[derive(Default)]
pub(crate) struct Ring {
    files: Vec<RingFile>,
    /// The index of the file being filled, and the position of its next commit.
    current: Option<(usize, u64)>,
}

/// Returns the path of the ring file with this number.
pub(crate) fn file_path(dir: &Path, number: u32) -> PathBuf {
    dir.join(format!("ring-{number}.log"))
}

/// Parses the number from a ring file's name.
pub(crate) fn file_number(name: &str) -> Option<u32> {
    name.strip_prefix("ring-")?.strip_suffix(".log")?.parse().ok()
}

/// Opens an existing ring file.
pub(crate) async fn open_file(path: &Path, direct: DirectIo) -> Result<File, StorageError> {
    let options = OpenOptions::new().read(true).write(true).direct(direct == DirectIo::Required);
    File::open(path, &options).await.map_err(StorageError::io("open", path))
}

/// Durably creates a zero-filled ring file. It writes at full speed while `is_urgent` returns `true`, and
/// otherwise at a rate that does not delay commits.
///
/// The temporary name is unique, because the kernel may still complete a rename for a killed process while
/// its successor creates the same file. Recovery removes temporary files left by a crash.
pub(crate) async fn create_file(
    dir: &Path,
    number: u32,
    bytes: u64,
    direct: DirectIo,
    is_urgent: impl Fn() -> bool,
) -> Result<RingFile, StorageError> {
    assert!(bytes >= RING_FILE_BYTES_MIN && bytes.is_multiple_of(BLOCK));
    let path = file_path(dir, number);
    let temp = temp_path(&dir.join(format!("ring-{number}-{:016x}", reactor::random_u64())));
    let created = fill_and_rename(&temp, &path, bytes, direct, is_urgent).await;
    match created {
        Ok(file) => {
            reactor::fs::sync_dir(dir).await.map_err(StorageError::io("sync", dir))?;
            Ok(RingFile { number, file, bytes, live_sequences: None })
        }
        Err(error) => {
            // Free the space for the next attempt.
            let _ = reactor::fs::remove_file(&temp).await;
            Err(error)
        }
    }
}

async fn fill_and_rename(
    temp: &Path,
    path: &Path,
    bytes: u64,
    direct: DirectIo,
    is_urgent: impl Fn() -> bool,
) -> Result<File, StorageError> {
    let failed = |operation| StorageError::io(operation, path);
    let options = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(true)
        .direct(direct == DirectIo::Required);
    let file = File::open(temp, &options).await.map_err(failed("create"))?;
    // Disable copy-on-write, so that commits never need newly allocated space.
    file.disable_copy_on_write();
    let is_allocated = match file.allocate(0, bytes).await {
        Err(error) if error.kind() == std::io::ErrorKind::Unsupported => false,
        allocated => allocated.map(|()| true).map_err(failed("reserve space for"))?,
    };
    let mut zeros = reactor::aligned(RING_FILL_BYTES);
    zeros.resize(RING_FILL_BYTES, 0);
    let zeros = Bytes::from(zeros);
    let mut position = 0;
    while position < bytes {
        // Without `fallocate`, the space still counts as free until it is written.
        let step = if !is_allocated || is_urgent() {
            RING_FILL_BYTES
        } else {
            reactor::sleep(RING_FILL_PAUSE).await;
            RING_FILL_STEP_BYTES
        };
        let length = (bytes - position).min(step as u64);
        file.write_at(zeros.slice(..length as usize), position).await.map_err(failed("zero-fill"))?;
        position += length;
    }
    file.sync_all().await.map_err(failed("sync"))?;
    reactor::fs::rename(temp, path).await.map_err(failed("rename"))?;
    Ok(file)
}

impl Ring {
    /// Adds a file, which may be free or in use.
    pub(crate) fn add(&mut self, file: RingFile) {
        assert!(self.files.len() < RING_FILES_MAX);
        self.files.push(file);
    }

    /// Resumes writing at `position` in the file that holds the latest commit.
    pub(crate) fn resume(&mut self, number: u32, position: u64) {
        assert!(self.current.is_none() && position.is_multiple_of(BLOCK));
        self.current =
            self.files.iter().position(|file| file.number == number).map(|index| (index, position));
    }

    /// Returns whether a commit of `bytes` would directly follow the previous one.
    pub(crate) fn fits_current_file(&self, bytes: u64) -> bool {
        self.current.is_some_and(|(index, at)| at + bytes <= self.files[index].bytes)
    }

    /// Allocates `bytes` for the commit with this sequence. Returns the file and position, or `None` if no
    /// file has enough space.
    pub(crate) fn allocate(&mut self, bytes: u64, sequence: u64) -> Option<(File, u64)> {
        assert!(bytes.is_multiple_of(BLOCK) && bytes > 0);
        if !self.fits_current_file(bytes) {
            // Pick the smallest file that fits, to keep large files for large commits.
            let free = (0..self.files.len())
                .filter(|index| {
                    self.files[*index].live_sequences.is_none() && self.files[*index].bytes >= bytes
                })
                .filter(|index| self.current.is_none_or(|(current, _)| current != *index))
                .min_by_key(|index| self.files[*index].bytes)?;
            self.current = Some((free, 0));
        }
        let (index, at) = self.current?;
        let file = &mut self.files[index];
        assert!(file.live_sequences.is_none_or(|(_, last)| last < sequence));
        file.live_sequences = Some((file.live_sequences.map_or(sequence, |(first, _)| first), sequence));
        self.current = Some((index, at + bytes));
        Some((file.file.clone(), at))
    }

    /// Frees the files that hold no commit above `sequence`. With `include_current`, the file being filled
    /// can be freed too, since a ring that cannot grow may have no other.
    pub(crate) fn reclaim(&mut self, sequence: u64, include_current: bool) {
        for (index, file) in self.files.iter_mut().enumerate() {
            let is_current = self.current.is_some_and(|(current, _)| current == index);
            if (include_current || !is_current)
                && file.live_sequences.is_some_and(|(_, last)| last <= sequence)
            {
                file.live_sequences = None;
                self.current = self.current.filter(|_| !is_current);
            }
        }
    }

    /// Returns whether no file is currently being filled.
    pub(crate) fn has_no_current_file(&self) -> bool {
        self.current.is_none()
    }

    /// Returns the last sequence of each full file, in ascending order. A checkpoint can free these files.
    pub(crate) fn full_file_sequences(&self) -> Vec<u64> {
        let current = self.current.map(|(index, _)| index);
        let full = self.files.iter().enumerate().filter(|(index, _)| Some(*index) != current);
        let mut last: Vec<u64> =
            full.filter_map(|(_, file)| file.live_sequences.map(|(_, last)| last)).collect();
        last.sort_unstable();
        last
    }

    /// Returns each file's number, its size, and the length of its prefix that may be needed.
    pub(crate) fn extents(&self) -> Vec<(u32, u64, u64)> {
        let used = |index, file: &RingFile| match self.current {
            Some((current, at)) if current == index => at,
            _ => file.live_sequences.map_or(0, |_| file.bytes),
        };
        self.files
            .iter()
            .enumerate()
            .map(|(index, file)| (file.number, file.bytes, used(index, file)))
            .collect()
    }

    /// Returns the size of the largest file.
    pub(crate) fn largest(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).max().unwrap_or(0)
    }

    /// Returns the total size of all files.
    pub(crate) fn total(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).sum()
    }

    /// Returns the bytes available for commits without reclaiming a file.
    pub(crate) fn free(&self) -> u64 {
        let rest = self.current.map_or(0, |(index, at)| self.files[index].bytes - at);
        let current = self.current.map(|(index, _)| index);
        let free = self
            .files
            .iter()
            .enumerate()
            .filter(|(index, file)| file.live_sequences.is_none() && Some(*index) != current);
        rest + free.map(|(_, file)| file.bytes).sum::<u64>()
    }

    /// Returns whether so much of the ring is in use that appends will soon wait for a checkpoint.
    pub(crate) fn is_nearly_full(&self) -> bool {
        self.total() - self.free() >= self.total() / 8 * CHECKPOINT_LAG_EIGHTHS
    }

    /// Returns a block that holds no needed commit: the position of the next commit, or the start of a free
    /// file.
    pub(crate) fn unused_block(&self) -> Option<(File, u64)> {
        if let Some((index, at)) = self.current
            && at < self.files[index].bytes
        {
            return Some((self.files[index].file.clone(), at));
        }
        self.files.iter().find(|file| file.live_sequences.is_none()).map(|file| (file.file.clone(), 0))
    }

    /// Returns the number to use for the next new file.
    pub(crate) fn next_number(&self) -> u32 {
        self.files.iter().map(|file| file.number + 1).max().unwrap_or(0)
    }

    /// Returns the size of the smallest file.
    pub(crate) fn smallest(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).min().unwrap_or(0)
    }

    /// Returns the number of files.
    pub(crate) fn len(&self) -> usize {
        self.files.len()
    }
}
