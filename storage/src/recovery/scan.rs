//! Finding the commits of a ring: every block of every file is looked at, and the chain decides.
//!
//! A commit counts when its ring id is ours, its checksums hold, it follows the one before (sequence, previous CRC,
//! incarnation not falling), and it is not a leftover of an earlier life: one of a lower incarnation at or above the
//! sequence from which the current one began. The end of the chain is the end of the log, unless some header, of
//! whatever commit, names a higher sequence as durable: then acknowledged commits are gone, which is damage.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use reactor::File;
use reactor::planted::{Planted, planted};

use crate::checkpoint::Summary;
use crate::commit_log::format::{CommitHeader, Entry, HEADER_BYTES, entries};
use crate::commit_log::ring::{self, RingFile, file_number};
use crate::error::StorageError;
use crate::limits::{BLOCK, RING_FILE_BYTES_MIN, RING_FILES_MAX, RING_FILL_BYTES};
use crate::options::Direct;

/// Where there is a header that may be one of the chain. Small, for a large ring may have millions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    sequence: u64,
    /// Position in the file, in blocks.
    block: u32,
    /// Index of the file.
    file: u16,
    /// Of the whole commit.
    blocks: u16,
}

const _: () = assert!(size_of::<Candidate>() == 16 && RING_FILES_MAX <= u16::MAX as usize);

impl Candidate {
    fn at(self) -> u64 {
        u64::from(self.block) * BLOCK
    }
}

/// A commit that was read.
struct Commit {
    header: CommitHeader,
    crc: u32,
    /// With its header and its padding.
    bytes: Bytes,
    place: Candidate,
}

/// A ring as found.
pub(crate) struct Scan {
    pub(crate) files: Vec<RingFile>,
    dir: PathBuf,
    /// By sequence.
    candidates: Vec<Candidate>,
    /// Any header, of any ring, but that of the first commit of all, which says nothing of records.
    pub(crate) has_commits: bool,
    /// The newest life of which there is a header of this ring; 0: none.
    pub(crate) incarnation: u64,
    /// Highest commit and highest checkpoint that headers of this ring call durable.
    pub(crate) named_durable: u64,
    pub(crate) named_checkpoint: u64,
    /// Commits of the chain that no header calls durable. Few: a header names all that were durable when its commit began, and only so
    /// many are in flight.
    unnamed: Vec<Unnamed>,
}

/// A commit that was believed and may not be on the disk.
struct Unnamed {
    place: Candidate,
    /// Of its header, which has that of its body.
    crc: u32,
}

/// A commit of the chain.
pub(crate) struct Found {
    pub(crate) sequence: u64,
    pub(crate) bytes: u64,
    pub(crate) entries: Vec<(Entry, Bytes)>,
}

/// Where the chain stands.
#[derive(Clone)]
pub(crate) struct Chain {
    pub(crate) sequence: u64,
    pub(crate) crc: u32,
    incarnation: u64,
    first: bool,
    /// File number and position behind the newest commit.
    pub(crate) end: Option<(u32, u64)>,
}

impl Chain {
    /// Before the first commit that is needed.
    pub(crate) fn new(reclaimed: u64) -> Self {
        Self { sequence: reclaimed, crc: 0, incarnation: 0, first: true, end: None }
    }
}

/// Opens the files of a ring and finds all commit headers.
pub(crate) async fn scan(
    dir: &Path,
    direct: Direct,
    summary: Option<&Summary>,
) -> Result<Scan, StorageError> {
    let mut scan = Scan {
        files: Vec::new(),
        dir: dir.to_path_buf(),
        candidates: Vec::new(),
        has_commits: false,
        incarnation: 0,
        named_durable: 0,
        named_checkpoint: 0,
        unnamed: Vec::new(),
    };
    let names = reactor::fs::read_dir(dir).map_err(StorageError::io("read folder", dir))?;
    for entry in names {
        let name = entry.name.to_string_lossy().into_owned();
        let Some(number) = file_number(&name) else { continue };
        let path = dir.join(&name);
        if entry.len < RING_FILE_BYTES_MIN
            || !entry.len.is_multiple_of(BLOCK)
            || scan.files.len() == RING_FILES_MAX
        {
            return Err(StorageError::corrupt(
                path,
                format!("{} bytes is no length of a ring file", entry.len),
            ));
        }
        let file = ring::open_file(&path, direct).await?;
        let index = scan.files.len();
        scan.look(&file, index, entry.len, summary).await.map_err(StorageError::io("read", &path))?;
        scan.files.push(RingFile { number, file, bytes: entry.len, holds: None });
    }
    scan.candidates.sort_unstable();
    Ok(scan)
}

impl Scan {
    async fn look(
        &mut self,
        file: &File,
        index: usize,
        bytes: u64,
        summary: Option<&Summary>,
    ) -> std::io::Result<()> {
        let mut buffer = reactor::aligned(RING_FILL_BYTES);
        let mut position = 0;
        while position < bytes {
            let length = (bytes - position).min(RING_FILL_BYTES as u64) as usize;
            buffer.clear();
            let (read, back) = file.read_at(buffer, length, position).await;
            buffer = back;
            read?;
            for (block, content) in buffer.chunks_exact(BLOCK as usize).enumerate() {
                let Some((header, _)) = CommitHeader::decode(content) else { continue };
                self.has_commits |= header.entries > 0 || header.sequence > 1;
                self.take(&header, index, position / BLOCK + block as u64, summary);
            }
            position += length as u64;
            reactor::yield_now().await;
        }
        Ok(())
    }

    fn take(&mut self, header: &CommitHeader, file: usize, block: u64, summary: Option<&Summary>) {
        let Some(summary) = summary else { return };
        if header.ring_id != u128::from_le_bytes(summary.ring_id) {
            return;
        }
        self.incarnation = self.incarnation.max(header.incarnation);
        self.named_durable = self.named_durable.max(header.durable);
        self.named_checkpoint = self.named_checkpoint.max(header.checkpoint);
        let stale = header.incarnation < summary.incarnation
            && header.sequence >= summary.incarnation_from
            && !planted(Planted::StaleSuffix);
        if header.sequence > summary.reclaimed && !stale {
            let blocks = u16::try_from(u64::from(header.length).div_ceil(BLOCK));
            if let (Ok(blocks), Ok(block)) = (blocks, u32::try_from(block)) {
                self.candidates.push(Candidate {
                    sequence: header.sequence,
                    block,
                    file: file as u16,
                    blocks,
                });
            }
        }
    }

    /// The next commit of the chain, with its entries; `None` at its end.
    pub(crate) async fn next(&mut self, chain: &mut Chain) -> Result<Option<Found>, StorageError> {
        let Some((found, place)) = self.follow(chain).await? else { return Ok(None) };
        let (file, sequence) = (&mut self.files[usize::from(place.file)], found.sequence);
        file.holds = Some((file.holds.map_or(sequence, |(first, _)| first), sequence));
        if sequence > self.named_durable {
            self.unnamed.push(Unnamed { place, crc: chain.crc });
        }
        Ok(Some(found))
    }

    /// Where the chain will end. All of its rest is read for that, and nothing kept.
    pub(crate) async fn end_of(&self, mut chain: Chain) -> Result<Chain, StorageError> {
        while self.follow(&mut chain).await?.is_some() {}
        Ok(chain)
    }

    async fn follow(&self, chain: &mut Chain) -> Result<Option<(Found, Candidate)>, StorageError> {
        let sequence = chain.sequence + 1;
        let from = self.candidates.partition_point(|candidate| candidate.sequence < sequence);
        let mut commits = Vec::new();
        for index in from..self.candidates.len() {
            let candidate = self.candidates[index];
            if candidate.sequence != sequence {
                break;
            }
            commits.extend(self.read(candidate).await?);
        }
        commits.sort_by_key(|commit| std::cmp::Reverse(commit.header.incarnation));
        for Commit { header, crc, bytes, place } in commits {
            let follows =
                chain.first || (header.previous_crc == chain.crc && header.incarnation >= chain.incarnation);
            let follows = follows || planted(Planted::StaleSuffix);
            if !follows {
                continue;
            }
            let Some(entries) = body(&header, &bytes) else { continue };
            let (padded, at) = (bytes.len() as u64, place.at());
            let file = &self.files[usize::from(place.file)];
            *chain = Chain {
                sequence,
                crc,
                incarnation: header.incarnation,
                first: false,
                end: Some((file.number, at + padded)),
            };
            return Ok(Some((Found { sequence, bytes: padded, entries }, place)));
        }
        Ok(None)
    }

    /// Syncs the files with the chain, and before that writes the commits again that nobody knows to be durable. That they can be read
    /// says nothing: their sync may have failed, and what a failed sync covered is not made durable by the next one. The same bytes
    /// are as good torn as they were.
    ///
    /// One that is another by now was in the page cache only, which has dropped it. Nobody was told that it is durable, and nothing
    /// has been written yet that relies on it: the next start goes on from what the disk has.
    ///
    /// The first sync may tell of a failure of an earlier life, of which nobody was told before that was killed. So one that fails
    /// counts when it does so twice.
    pub(crate) async fn make_durable(&self) -> Result<(), StorageError> {
        self.write_unnamed().await?;
        if let Err(error) = self.sync().await {
            tracing::warn!(%error, "the commit log is written and synced once more");
            self.write_unnamed().await?;
            self.sync().await?;
        }
        Ok(())
    }

    async fn write_unnamed(&self) -> Result<(), StorageError> {
        for Unnamed { place, crc } in &self.unnamed {
            let file = &self.files[usize::from(place.file)];
            let path = ring::file_path(&self.dir, file.number);
            let again = self.read(*place).await?;
            let again =
                again.filter(|again| again.crc == *crc && body(&again.header, &again.bytes).is_some());
            let Some(Commit { bytes, .. }) = again else {
                let what = format!(
                    "commit {} could be read a moment ago and cannot now: a sync of it has failed. The next start goes on without it",
                    place.sequence
                );
                return Err(StorageError::corrupt(path, what));
            };
            file.file.write_at(bytes, place.at()).await.map_err(StorageError::io("write", &path))?;
        }
        Ok(())
    }

    /// Syncs each file, also behind one that fails: all have then told what they had to.
    async fn sync(&self) -> Result<(), StorageError> {
        let mut result = Ok(());
        for file in self.files.iter().filter(|file| file.holds.is_some()) {
            let path = ring::file_path(&self.dir, file.number);
            result = result.and(file.file.sync_data().await.map_err(StorageError::io("sync", path)));
        }
        result
    }

    /// A commit as it is in the ring; `None` when it does not fit its file.
    async fn read(&self, place: Candidate) -> Result<Option<Commit>, StorageError> {
        let file = &self.files[usize::from(place.file)];
        let padded = usize::from(place.blocks) * BLOCK as usize;
        if place.at() + padded as u64 > file.bytes {
            return Ok(None);
        }
        let (read, bytes) = file.file.read_at(reactor::aligned(padded), padded, place.at()).await;
        let path = ring::file_path(&self.dir, file.number);
        if read.map_err(StorageError::io("read", path))? < padded {
            return Ok(None);
        }
        let header = CommitHeader::decode(&bytes[..BLOCK as usize])
            .filter(|(header, _)| header.length as usize <= padded);
        Ok(header.map(|(header, crc)| Commit { header, crc, bytes: bytes.freeze(), place }))
    }

    /// A ring has its files without a gap, and at least one once there is a checkpoint.
    pub(crate) fn check_files(&self, used: bool) -> Result<(), StorageError> {
        if used && self.files.is_empty() {
            return Err(no_commit_log(&self.dir));
        }
        let mut numbers: Vec<u32> = self.files.iter().map(|file| file.number).collect();
        numbers.sort_unstable();
        match numbers.iter().zip(0..).find(|(number, wanted)| *number != wanted) {
            Some((_, missing)) => {
                Err(StorageError::corrupt(ring::file_path(&self.dir, missing), "the file is missing"))
            }
            None => Ok(()),
        }
    }

    /// The folder, for errors.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }
}

/// There is a checkpoint, and no file of the ring that it belongs to.
pub(crate) fn no_commit_log(dir: &Path) -> StorageError {
    let what = "the commit log is missing, of which the checkpoint knows: is its disk mounted? Is commit.log.dir as it was? To change that, move the files shard-*/ring-*.log along";
    StorageError::corrupt(dir, what)
}

/// The entries of a commit; `None` when it is not whole.
fn body(header: &CommitHeader, commit: &Bytes) -> Option<Vec<(Entry, Bytes)>> {
    let body = commit.slice(HEADER_BYTES..header.length as usize);
    if crc32c::crc32c(&body) == header.body_crc { entries(body, header.entries) } else { None }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;

    use super::*;
    use crate::checkpoint::load;
    use crate::{Catalog, Store, StoreOptions};

    #[test]
    fn a_commit_that_was_only_in_the_page_cache_and_has_gone_is_not_called_durable() {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions {
            direct: Direct::Off,
            free_bytes_min: 0,
            ring_first_file_bytes: RING_FILE_BYTES_MIN,
            ..StoreOptions::new(dir.path(), 0)
        };
        let killed = options.clone();
        let life = async move { drop(Store::open(killed, &Catalog::default()).await.unwrap()) };
        reactor::Builder::new("test").run(|| life).unwrap();
        let start = async move {
            let summary = load(&options.shard_dir()).await.unwrap().unwrap().summary;
            let mut scan = scan(&options.ring_dir(), Direct::Off, Some(&summary)).await.unwrap();
            let mut chain = Chain::new(summary.reclaimed);
            while scan.next(&mut chain).await.unwrap().is_some() {}
            scan.make_durable().await.unwrap();
            let place = scan.unnamed.last().expect("no header names the newest").place;
            let path = ring::file_path(&options.ring_dir(), scan.files[usize::from(place.file)].number);
            let disk = std::fs::OpenOptions::new().write(true).open(path).unwrap();
            disk.write_all_at(&[0; BLOCK as usize], place.at()).unwrap();
            let refused = scan.make_durable().await.unwrap_err();
            assert!(refused.to_string().contains("a sync of it has failed"), "{refused}");
        };
        reactor::Builder::new("test").run(|| start).unwrap();
    }
}
