//! Stores aborted transactions in files named `aborted-<number>.txnindex`, so that they do not accumulate in
//! memory or in checkpoints.
//!
//! A file is an immutable array of [`CompletedTransaction`] entries, each of four big-endian 8-byte integers.
//! Its length and checksum are stored in the checkpoint.
//!
//! For crash safety, the file and its directory are synced first, then the entries are dropped from memory,
//! and then a checkpoint records the file. A file that no checkpoint lists is overwritten. A file is unlinked
//! only after a checkpoint has recorded it as deleted.

use std::io;
use std::path::{Path, PathBuf};

use bytes::{Buf, BytesMut};
use reactor::{File, OpenOptions};

use crate::error::StorageError;
use crate::limits::{ABORTED_PER_FILE_MAX, ABORTED_PER_FILE_MIN};
use crate::log_state::transactions::{AbortedFile, CompletedTransaction};
use crate::log_state::{Health, LogCell};
use crate::shard_state::StoreInner;

pub(crate) const ENTRY_BYTES: usize = 32;

/// Moves aborted transactions from memory to files, before a checkpoint. Entries that cannot be written,
/// because the disk is full or the log has no directory yet, stay in memory and so go into the checkpoint.
pub(crate) async fn write_due(inner: &StoreInner, cell: &LogCell) {
    while let Some((number, entries)) = next_file_content(cell) {
        let dir = inner.log_dir(cell.id, &cell.core.borrow().name);
        let numbers = entries
            .iter()
            .flat_map(|txn| [txn.producer_id, txn.first_offset, txn.marker_offset, txn.last_stable_offset]);
        let content: Vec<u8> = numbers.flat_map(i64::to_be_bytes).collect();
        let crc = wire::checksum::crc32c(&content);
        if write(&dir, number, content).await.is_err() {
            // Remove the file: after a failed sync, rewritten bytes might never reach the disk.
            let _ = reactor::fs::remove_file(&path(&dir, number)).await;
            return;
        }
        let core = &mut *cell.core.borrow_mut();
        // If the entries differ, the log was truncated in the meantime.
        let Some(transactions) = core
            .transactions
            .as_mut()
            .filter(|transactions| transactions.aborted.iter().take(entries.len()).eq(&entries))
        else {
            return;
        };
        let (first, below) = entries
            .iter()
            .fold((i64::MAX, 0), |(first, _), txn| (first.min(txn.first_offset), txn.marker_offset + 1));
        transactions.files.push(AbortedFile {
            number,
            count: entries.len() as u32,
            crc,
            first_offset: first,
            end_offset: below,
        });
        transactions.next_file += 1;
        transactions.aborted.drain(..entries.len());
        if transactions.aborted.len() < transactions.aborted.capacity() / 4 {
            transactions.aborted.shrink_to_fit();
        }
        core.changed = true;
    }
}

/// Unlinks the files pending deletion, after a checkpoint. Failures are retried after the next one.
pub(crate) async fn unlink_deleted(inner: &StoreInner, cell: &LogCell) {
    let next = || cell.core.borrow().transactions.as_ref()?.pending_deletion.last().copied();
    while let Some(number) = next() {
        let file = path(&inner.log_dir(cell.id, &cell.core.borrow().name), number);
        if reactor::fs::remove_file(&file).await.is_err_and(|error| error.kind() != io::ErrorKind::NotFound) {
            return;
        }
        cell.core
            .borrow_mut()
            .transactions
            .as_mut()
            .and_then(|transactions| transactions.pending_deletion.pop());
    }
}

/// Reads and verifies the entries of a file.
pub(crate) async fn read(dir: &Path, info: AbortedFile) -> Result<Vec<CompletedTransaction>, StorageError> {
    let (path, length) =
        (path(dir, info.number), (info.count as usize).min(ABORTED_PER_FILE_MAX) * ENTRY_BYTES);
    let lost = || {
        StorageError::corrupt(
            &path,
            format!(
                "the list of aborted transactions from offset {} to {} is missing or corrupt",
                info.first_offset, info.end_offset
            ),
        )
    };
    let file = match File::open(&path, &OpenOptions::new().read(true)).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(lost()),
        opened => opened.map_err(StorageError::io("open", &path))?,
    };
    let (read, bytes) = file.read_at(BytesMut::with_capacity(length), length, 0).await;
    if read.map_err(StorageError::io("read", &path))? != length || wire::checksum::crc32c(&bytes) != info.crc
    {
        return Err(lost());
    }
    let entry = |mut txn: &[u8]| CompletedTransaction {
        producer_id: txn.get_i64(),
        first_offset: txn.get_i64(),
        marker_offset: txn.get_i64(),
        last_stable_offset: txn.get_i64(),
    };
    Ok(bytes
        .chunks_exact(ENTRY_BYTES)
        .map(entry)
        .take_while(|txn| txn.marker_offset < info.end_offset)
        .collect())
}

/// Returns the number and entries of the next file, if enough aborted transactions are below the high
/// watermark.
fn next_file_content(cell: &LogCell) -> Option<(u64, Vec<CompletedTransaction>)> {
    let core = &mut *cell.core.borrow_mut();
    core.prune_completed_transactions();
    let (from, committed) = (core.aborted_from(), core.committed());
    let transactions = core.transactions.as_mut().filter(|_| core.health == Health::Serving)?;
    core.changed |= transactions.drop_aborted_below(from);
    let count =
        transactions.aborted.partition_point(|txn| txn.marker_offset < committed.0).min(ABORTED_PER_FILE_MAX);
    (count >= ABORTED_PER_FILE_MIN.count())
        .then(|| (transactions.next_file, transactions.aborted.range(..count).copied().collect()))
}

async fn write(dir: &Path, number: u64, content: Vec<u8>) -> io::Result<()> {
    let file =
        File::open(&path(dir, number), &OpenOptions::new().write(true).create(true).truncate(true)).await?;
    file.write_at(content.into(), 0).await?;
    file.sync_data().await?;
    reactor::fs::sync_dir(dir).await
}

pub(crate) fn path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("aborted-{number}.txnindex"))
}

/// Returns whether `name` is a file name that [`path`] produces.
pub(crate) fn is_file_name(name: &str) -> bool {
    let number = name.strip_prefix("aborted-").and_then(|rest| rest.strip_suffix(".txnindex"));
    number.is_some_and(|number| !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_keeps_its_format() {
        let dir = tempfile::tempdir().unwrap();
        let content = [1_i64, 3, 4, 2].map(i64::to_be_bytes).concat();
        std::fs::write(dir.path().join("aborted-7.txnindex"), &content).unwrap();
        let info = AbortedFile {
            number: 7,
            count: 1,
            crc: wire::checksum::crc32c(&content),
            first_offset: 3,
            end_offset: 5,
        };
        let path = dir.path().to_path_buf();
        let entries =
            reactor::Builder::new("test").run(move || async move { read(&path, info).await.unwrap() });
        let expected =
            CompletedTransaction { producer_id: 1, first_offset: 3, marker_offset: 4, last_stable_offset: 2 };
        assert_eq!(entries.unwrap(), [expected]);
    }
}
