//! Finds the commits to replay, by scanning every block of every ring file for commit headers.
//!
//! Ring files are reused in any order and are not erased, so they also hold old commits. The ones to replay
//! form the *chain*, which starts after the last commit that the checkpoint has reclaimed.
//!
//! A commit continues the chain if:
//!
//! * It has this commit log's id (the ring id) and correct checksums.
//! * It has the next sequence, and holds the header CRC of the previous commit.
//! * Its *incarnation*, a number that increases with every start, is not below that of the previous commit.
//! * It is not *stale*. A stale commit was discarded by an earlier recovery: it has an older incarnation than
//!   the checkpoint, but a sequence at or above the one at which the checkpoint's incarnation began.
//!
//! Each header also records (*advertises*) the latest commit that was durable when it was sealed. If the
//! chain ends before an advertised commit, acknowledged commits are missing, which is corruption. Otherwise,
//! the end of the chain is the end of the commit log.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use reactor::File;
use reactor::injected_bugs::{InjectedBug, is_injected};

use crate::checkpoint::RingSummary;
use crate::commit_log::format::{CommitHeader, Entry, HEADER_BYTES, decode_entries};
use crate::commit_log::ring::{self, RingFile, file_number};
use crate::error::StorageError;
use crate::limits::{BLOCK, REPLAY_COPY_BYTES_MAX, RING_FILE_BYTES_MIN, RING_FILES_MAX, RING_FILL_BYTES};
use crate::options::DirectIo;

/// The location of a header that may belong to the chain. It is kept small, because a large ring may have
/// millions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    sequence: u64,
    /// The position in the file, in blocks.
    block: u32,
    /// The index of the file.
    file: u16,
    /// The size of the commit, in blocks.
    blocks: u16,
}

const _: () = assert!(size_of::<Candidate>() == 16 && RING_FILES_MAX <= u16::MAX as usize);

impl Candidate {
    fn position(self) -> u64 {
        u64::from(self.block) * BLOCK
    }
}

/// A commit read from the ring.
struct Commit {
    header: CommitHeader,
    crc: u32,
    /// The whole commit, including header and padding.
    bytes: Bytes,
    candidate: Candidate,
}

/// The result of scanning a ring.
pub(crate) struct Scan {
    pub(crate) files: Vec<RingFile>,
    dir: PathBuf,
    /// Sorted by sequence.
    candidates: Vec<Candidate>,
    /// Whether the files show signs of use: a header, with any ring id, that has entries or a sequence above
    /// 1.
    ///
    /// The empty commit 1 does not count. A new shard writes it before its first checkpoint, so a crash can
    /// leave it without one.
    pub(crate) has_commits: bool,
    /// The highest incarnation among this commit log's headers, or 0 if there are none.
    pub(crate) incarnation: u64,
    /// The highest sequence that this commit log's headers advertise as durable.
    pub(crate) advertised_durable: u64,
    /// The highest checkpoint that this commit log's headers advertise as durable.
    pub(crate) advertised_checkpoint: u64,
    /// The commits of the chain that no header advertises as durable. There are few, because each header
    /// covers all commits that were durable when it was sealed, and the number in flight is limited.
    unconfirmed: Vec<UnconfirmedCommit>,
}

/// A replayed commit that may not be on disk.
struct UnconfirmedCommit {
    candidate: Candidate,
    /// The header CRC, which also covers the body CRC.
    crc: u32,
}

/// A valid commit of the chain, with its entries.
pub(crate) struct ChainCommit {
    pub(crate) sequence: u64,
    pub(crate) bytes: u64,
    pub(crate) entries: Vec<(Entry, Bytes)>,
}

/// A cursor in the chain of commits.
#[derive(Clone)]
pub(crate) struct Chain {
    /// The sequence of the latest commit. `crc` is its header CRC, and `incarnation` its incarnation.
    pub(crate) sequence: u64,
    pub(crate) crc: u32,
    incarnation: u64,
    /// Whether no commit has been read yet, so that there is no header CRC for the next one to match.
    is_at_start: bool,
    /// The file number and position after the latest commit.
    pub(crate) end: Option<(u32, u64)>,
}

impl Chain {
    /// Creates a cursor before the first commit that the checkpoint needs.
    pub(crate) fn new(reclaimed: u64) -> Self {
        Self { sequence: reclaimed, crc: 0, incarnation: 0, is_at_start: true, end: None }
    }
}

/// Opens the ring files in `dir` and finds all commit headers. `summary` comes from the checkpoint. Without
/// it, no commit is considered for the chain.
pub(crate) async fn scan(
    dir: &Path,
    direct: DirectIo,
    summary: Option<&RingSummary>,
) -> Result<Scan, StorageError> {
    let mut scan = Scan {
        files: Vec::new(),
        dir: dir.to_path_buf(),
        candidates: Vec::new(),
        has_commits: false,
        incarnation: 0,
        advertised_durable: 0,
        advertised_checkpoint: 0,
        unconfirmed: Vec::new(),
    };
    let names = match reactor::fs::read_dir(dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
        names => names.map_err(StorageError::io("read directory", dir))?,
    };
    for entry in names {
        let name = entry.name.to_string_lossy().into_owned();
        let Some(number) = file_number(&name) else {
            continue;
        };
        let path = dir.join(&name);
        if scan.files.len() == RING_FILES_MAX {
            let reason = format!("the commit log has more than the maximum of {RING_FILES_MAX} ring files");
            return Err(StorageError::corrupt(dir, reason));
        }
        if entry.len < RING_FILE_BYTES_MIN || !entry.len.is_multiple_of(BLOCK) {
            return Err(StorageError::corrupt(
                path,
                format!("{} bytes is not a valid size for a ring file", entry.len),
            ));
        }
        let file = ring::open_file(&path, direct).await?;
        let index = scan.files.len();
        scan.scan_file(&file, index, entry.len, summary).await.map_err(StorageError::io("read", &path))?;
        scan.files.push(RingFile { number, file, bytes: entry.len, live_sequences: None });
    }
    scan.candidates.sort_unstable();
    Ok(scan)
}

impl Scan {
    async fn scan_file(
        &mut self,
        file: &File,
        index: usize,
        bytes: u64,
        summary: Option<&RingSummary>,
    ) -> std::io::Result<()> {
        let mut buffer = reactor::aligned(RING_FILL_BYTES);
        let mut position = 0;
        while position < bytes {
            let length = (bytes - position).min(RING_FILL_BYTES as u64) as usize;
            buffer.clear();
            let (read, returned) = file.read_at(buffer, length, position).await;
            buffer = returned;
            read?;
            for (block, content) in buffer.chunks_exact(BLOCK as usize).enumerate() {
                let Some((header, _)) = CommitHeader::decode(content) else { continue };
                self.has_commits |= header.entries > 0 || header.sequence > 1;
                self.add_header(&header, index, position / BLOCK + block as u64, summary);
            }
            position += length as u64;
            reactor::yield_now().await;
        }
        Ok(())
    }

    fn add_header(&mut self, header: &CommitHeader, file: usize, block: u64, summary: Option<&RingSummary>) {
        let Some(summary) = summary else { return };
        if header.ring_id != u128::from_le_bytes(summary.ring_id) {
            return;
        }
        self.incarnation = self.incarnation.max(header.incarnation);
        self.advertised_durable = self.advertised_durable.max(header.durable);
        self.advertised_checkpoint = self.advertised_checkpoint.max(header.checkpoint);
        let stale = header.incarnation < summary.incarnation
            && header.sequence >= summary.incarnation_start
            && !is_injected(InjectedBug::StaleSuffix);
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

    /// Advances `chain` and returns the next commit, or `None` at the end of the chain.
    pub(crate) async fn next(&mut self, chain: &mut Chain) -> Result<Option<ChainCommit>, StorageError> {
        let Some((found, candidate)) = self.follow(chain).await? else { return Ok(None) };
        let file = &mut self.files[usize::from(candidate.file)];
        let sequence = found.sequence;
        file.live_sequences = Some((file.live_sequences.map_or(sequence, |(first, _)| first), sequence));
        if sequence > self.advertised_durable {
            self.unconfirmed.push(UnconfirmedCommit { candidate, crc: chain.crc });
        }
        Ok(Some(found))
    }

    /// Returns the end of the chain. This reads all remaining commits, and passes each entry to `visit`, with the
    /// sequence of its commit.
    pub(crate) async fn find_end(
        &self,
        mut chain: Chain,
        mut visit: impl FnMut(u64, &Entry, Bytes),
    ) -> Result<Chain, StorageError> {
        while let Some((commit, _)) = self.follow(&mut chain).await? {
            for (entry, payload) in commit.entries {
                visit(commit.sequence, &entry, payload);
            }
        }
        Ok(chain)
    }

    /// Advances `chain` by one commit, without recording anything. If several commits have the next sequence,
    /// the valid one with the highest incarnation wins.
    async fn follow(&self, chain: &mut Chain) -> Result<Option<(ChainCommit, Candidate)>, StorageError> {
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
        for Commit { header, crc, bytes, candidate } in commits {
            let follows = chain.is_at_start
                || (header.previous_crc == chain.crc && header.incarnation >= chain.incarnation);
            let follows = follows || is_injected(InjectedBug::StaleSuffix);
            if !follows {
                continue;
            }
            let Some(entries) = decode_body(&header, &bytes) else { continue };
            let padded = bytes.len() as u64;
            let file = &self.files[usize::from(candidate.file)];
            *chain = Chain {
                sequence,
                crc,
                incarnation: header.incarnation,
                is_at_start: false,
                end: Some((file.number, candidate.position() + padded)),
            };
            return Ok(Some((ChainCommit { sequence, bytes: padded, entries }, candidate)));
        }
        Ok(None)
    }

    /// Rewrites the commits that are not known to be durable, then syncs the files that hold the chain.
    ///
    /// A readable commit is not necessarily durable: its sync may have failed, and a later sync does not
    /// cover the same pages again. The rewrite is safe even if torn, because the bytes are identical.
    ///
    /// Each commit is read again before it is rewritten. If it differs from what was replayed, it existed
    /// only in the page cache and has been evicted, and this function fails. That commit was never
    /// acknowledged and nothing depends on it yet, so the next start continues from what is on disk.
    ///
    /// The kernel reports a failed write to the next sync of the file, even one by another process. The first
    /// sync here may therefore fail for a write of the previous, killed process, so it is retried once.
    pub(crate) async fn make_durable(&self) -> Result<(), StorageError> {
        self.rewrite_unconfirmed().await?;
        if let Err(error) = self.sync().await {
            tracing::warn!(%error, "commit log sync failed during recovery; rewriting and retrying once");
            self.rewrite_unconfirmed().await?;
            self.sync().await?;
        }
        Ok(())
    }

    async fn rewrite_unconfirmed(&self) -> Result<(), StorageError> {
        for UnconfirmedCommit { candidate, crc } in &self.unconfirmed {
            let file = &self.files[usize::from(candidate.file)];
            let path = ring::file_path(&self.dir, file.number);
            let reread = self.read(*candidate).await?;
            let reread = reread
                .filter(|reread| reread.crc == *crc && decode_body(&reread.header, &reread.bytes).is_some());
            let Some(Commit { bytes, .. }) = reread else {
                let reason = format!(
                    "commit {} is no longer readable because an earlier sync of it failed; the next \
                     start will continue without it",
                    candidate.sequence
                );
                return Err(StorageError::corrupt(path, reason));
            };
            file.file
                .write_at(bytes, candidate.position())
                .await
                .map_err(StorageError::io("write", &path))?;
        }
        Ok(())
    }

    /// Syncs the files that hold commits of the chain, and returns the first error. It continues after a
    /// failure, so that no file keeps an old error for the retry to report.
    async fn sync(&self) -> Result<(), StorageError> {
        let mut result = Ok(());
        for file in self.files.iter().filter(|file| file.live_sequences.is_some()) {
            let path = ring::file_path(&self.dir, file.number);
            result = result.and(file.file.sync_data().await.map_err(StorageError::io("sync", path)));
        }
        result
    }

    /// Reads a commit from the ring. Returns `None` if it does not fit in its file or its header is invalid.
    async fn read(&self, candidate: Candidate) -> Result<Option<Commit>, StorageError> {
        let file = &self.files[usize::from(candidate.file)];
        let padded = usize::from(candidate.blocks) * BLOCK as usize;
        if candidate.position() + padded as u64 > file.bytes {
            return Ok(None);
        }
        let (read, bytes) = file.file.read_at(reactor::aligned(padded), padded, candidate.position()).await;
        let path = ring::file_path(&self.dir, file.number);
        if read.map_err(StorageError::io("read", path))? < padded {
            return Ok(None);
        }
        let header = CommitHeader::decode(&bytes[..BLOCK as usize])
            .filter(|(header, _)| header.length as usize <= padded);
        Ok(header.map(|(header, crc)| Commit { header, crc, bytes: bytes.freeze(), candidate }))
    }

    /// Checks that the ring's file numbers have no gaps, and that there is at least one file if there is a
    /// checkpoint.
    pub(crate) fn check_files(&self, has_checkpoint: bool) -> Result<(), StorageError> {
        if has_checkpoint && self.files.is_empty() {
            return Err(missing_commit_log(&self.dir));
        }
        let mut numbers: Vec<u32> = self.files.iter().map(|file| file.number).collect();
        numbers.sort_unstable();
        match numbers.iter().zip(0..).find(|(number, expected)| *number != expected) {
            Some((_, missing)) => {
                Err(StorageError::corrupt(ring::file_path(&self.dir, missing), "the file is missing"))
            }
            None => Ok(()),
        }
    }

    /// Returns the ring's directory, for use in errors.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }
}

/// Returns the error for a checkpoint whose commit log has no files.
pub(crate) fn missing_commit_log(dir: &Path) -> StorageError {
    let reason = "the checkpoint refers to a commit log that is missing; check that its disk is mounted and that \
     commit.log.dir has not changed (to change it, move the files shard-*/ring-*.log as well)";
    StorageError::corrupt(dir, reason)
}

/// Verifies the body CRC and decodes the entries of a commit. Returns `None` if the body is torn or corrupt.
fn decode_body(header: &CommitHeader, commit: &Bytes) -> Option<Vec<(Entry, Bytes)>> {
    let body = commit.slice(HEADER_BYTES..header.length as usize);
    let body = if commit.len() <= REPLAY_COPY_BYTES_MAX { Bytes::copy_from_slice(&body) } else { body };
    if wire::checksum::crc32c(&body) == header.body_crc { decode_entries(body, header.entries) } else { None }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;

    use super::*;
    use crate::checkpoint::load;
    use crate::{Catalog, Store, StoreOptions};

    #[test]
    fn make_durable_fails_if_cached_commit_was_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions {
            direct: DirectIo::Off,
            free_bytes_min: 0,
            ring_first_file_bytes: RING_FILE_BYTES_MIN,
            ..StoreOptions::new(dir.path(), 0)
        };
        let killed = options.clone();
        let first_run = async move { drop(Store::open(killed, &Catalog::default()).await.unwrap()) };
        reactor::Builder::new("test").run(|| first_run).unwrap();
        let start = async move {
            let summary = load(&options.shard_dir()).await.unwrap().unwrap().summary;
            let mut scan = scan(&options.ring_dir(), DirectIo::Off, Some(&summary)).await.unwrap();
            let mut chain = Chain::new(summary.reclaimed);
            while scan.next(&mut chain).await.unwrap().is_some() {}
            scan.make_durable().await.unwrap();
            let candidate = scan.unconfirmed.last().expect("the latest commit must be unconfirmed").candidate;
            let path = ring::file_path(&options.ring_dir(), scan.files[usize::from(candidate.file)].number);
            let disk = std::fs::OpenOptions::new().write(true).open(path).unwrap();
            disk.write_all_at(&[0; BLOCK as usize], candidate.position()).unwrap();
            let rejected = scan.make_durable().await.unwrap_err();
            assert!(rejected.to_string().contains("an earlier sync of it failed"), "{rejected}");
        };
        reactor::Builder::new("test").run(|| start).unwrap();
    }
}
