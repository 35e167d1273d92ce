//! Files of aborted transactions, `aborted-<number>.txnindex`, so that neither memory nor checkpoints grow with them.
//!
//! Each has entries of four numbers of 8 bytes, big-endian ([`EndedTransaction`]), and never changes. Length and checksum are in the
//! checkpoint.
//!
//! **Crash order**: the file and its name are synced → memory gives the entries up → a checkpoint says so. A file that none names is written
//! anew. One is unlinked behind the checkpoint that has doomed it.

use std::io;
use std::path::{Path, PathBuf};

use bytes::{Buf, BytesMut};
use reactor::{File, OpenOptions};

use crate::error::StorageError;
use crate::limits::{ABORTED_A_FILE_MAX, ABORTED_A_FILE_MIN};
use crate::log_state::transactions::{EndedTransaction, Filed};
use crate::log_state::{Health, LogCell};
use crate::shard_state::StoreInner;

pub(crate) const ENTRY_BYTES: usize = 32;

/// Before a checkpoint. What cannot be written, on a full disk or before the log has a folder, stays in memory and so in the checkpoint.
pub(crate) async fn write_due(inner: &StoreInner, cell: &LogCell) {
    while let Some((number, entries)) = due(cell) {
        let dir = inner.log_dir(cell.id, &cell.core.borrow().name);
        let numbers = entries.iter().flat_map(|one| [one.producer, one.first, one.marker, one.stable]);
        let content: Vec<u8> = numbers.flat_map(i64::to_be_bytes).collect();
        let crc = crc32c::crc32c(&content);
        if write(&dir, number, content).await.is_err() {
            // After a failed sync the same bytes might never come to the disk.
            let _ = reactor::fs::remove_file(&path(&dir, number)).await;
            return;
        }
        let core = &mut *cell.core.borrow_mut();
        // Else the log was cut meanwhile.
        let Some(all) =
            core.transactions.as_mut().filter(|all| all.aborted.iter().take(entries.len()).eq(&entries))
        else {
            return;
        };
        let (first, below) =
            entries.iter().fold((i64::MAX, 0), |(first, _), one| (first.min(one.first), one.marker + 1));
        all.filed.push(Filed { number, count: entries.len() as u32, crc, first, below });
        all.next_file += 1;
        all.aborted.drain(..entries.len());
        if all.aborted.len() < all.aborted.capacity() / 4 {
            all.aborted.shrink_to_fit();
        }
        core.changed = true;
    }
}

/// Behind that checkpoint. What cannot be removed is tried again behind the next.
pub(crate) async fn unlink_doomed(inner: &StoreInner, cell: &LogCell) {
    let next = || cell.core.borrow().transactions.as_ref()?.doomed.last().copied();
    while let Some(number) = next() {
        let file = path(&inner.log_dir(cell.id, &cell.core.borrow().name), number);
        if reactor::fs::remove_file(&file).await.is_err_and(|error| error.kind() != io::ErrorKind::NotFound) {
            return;
        }
        cell.core.borrow_mut().transactions.as_mut().and_then(|all| all.doomed.pop());
    }
}

/// The entries of a file.
pub(crate) async fn read(dir: &Path, filed: Filed) -> Result<Vec<EndedTransaction>, StorageError> {
    let (path, length) =
        (path(dir, filed.number), (filed.count as usize).min(ABORTED_A_FILE_MAX) * ENTRY_BYTES);
    let lost = || {
        StorageError::corrupt(
            &path,
            format!(
                "it is not known which transactions were aborted from offset {} to {}",
                filed.first, filed.below
            ),
        )
    };
    let file = match File::open(&path, &OpenOptions::new().read(true)).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(lost()),
        opened => opened.map_err(StorageError::io("open", &path))?,
    };
    let (read, bytes) = file.read_at(BytesMut::with_capacity(length), length, 0).await;
    if read.map_err(StorageError::io("read", &path))? != length || crc32c::crc32c(&bytes) != filed.crc {
        return Err(lost());
    }
    let entry = |mut one: &[u8]| EndedTransaction {
        producer: one.get_i64(),
        first: one.get_i64(),
        marker: one.get_i64(),
        stable: one.get_i64(),
    };
    Ok(bytes.chunks_exact(ENTRY_BYTES).map(entry).take_while(|one| one.marker < filed.below).collect())
}

/// The name and the entries of the next file, if there are enough that no cut will take.
fn due(cell: &LogCell) -> Option<(u64, Vec<EndedTransaction>)> {
    let core = &mut *cell.core.borrow_mut();
    core.forget_ended();
    let (from, committed) = (core.aborted_from(), core.committed());
    let all = core.transactions.as_mut().filter(|_| core.health == Health::Serving)?;
    core.changed |= all.forget_below(from);
    let count = all.aborted.partition_point(|one| one.marker < committed.0).min(ABORTED_A_FILE_MAX);
    (count >= ABORTED_A_FILE_MIN.count())
        .then(|| (all.next_file, all.aborted.range(..count).copied().collect()))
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
