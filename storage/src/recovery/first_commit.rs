//! Writes the first commit of an incarnation: an empty commit that ties the commit log to its checkpoint.
//!
//! Every start begins a new *incarnation* of the commit log, and makes this commit durable before it writes a
//! checkpoint. The next recovery can therefore require a commit of the checkpoint's incarnation or a later
//! one. An empty commit log, that of another data directory and an older copy all lack one. A crash between
//! the commit and the checkpoint is harmless: the commit is replayed like any other.

use bytes::BytesMut;
use reactor::SyncMethod;

use crate::checkpoint::RingSummary;
use crate::commit_log::format::{CommitHeader, HEADER_BYTES};
use crate::commit_log::ring::Ring;
use crate::error::StorageError;
use crate::limits::{BLOCK, RING_RESERVE_DIVISOR};
use crate::options::StoreOptions;
use crate::recovery::scan::Chain;

/// Appends the first commit to `chain`. Returns `false` if the commit log is too full, in which case the
/// checkpoint must not record that the commit exists. `checkpoint` is the sequence of the loaded checkpoint.
pub(super) async fn write(
    options: &StoreOptions,
    ring: &mut Ring,
    chain: &mut Chain,
    summary: &RingSummary,
    checkpoint: u64,
) -> Result<bool, StorageError> {
    // Leave at least half of the space that is reserved for internal entries, such as carried blocks.
    if ring.free() <= ring.total() / RING_RESERVE_DIVISOR / 2 {
        return Ok(false);
    }
    let sequence = chain.sequence + 1;
    assert!(sequence == summary.incarnation_start);
    let Some((file, position)) = ring.allocate(BLOCK, sequence) else { return Ok(false) };
    let header = CommitHeader {
        ring_id: u128::from_le_bytes(summary.ring_id),
        incarnation: summary.incarnation,
        sequence,
        length: HEADER_BYTES as u32,
        entries: 0,
        previous_crc: chain.crc,
        body_crc: wire::checksum::crc32c(&[]),
        // All replayed commits have been synced.
        durable: chain.sequence,
        checkpoint,
    };
    let (bytes, crc) = header.encode();
    let mut block: BytesMut = reactor::aligned(BLOCK as usize);
    block.extend_from_slice(&bytes);
    block.resize(BLOCK as usize, 0);
    let block = block.freeze();
    let mut written = file.write_and_sync(block.clone(), position, SyncMethod::LinkedFdatasync).await;
    // A file with no commit of the chain has not been synced yet, so this may be a failure from an earlier
    // process.
    if let Err(error) = &written {
        tracing::warn!(%error, "commit log sync failed during recovery; rewriting and retrying once");
        written = file.write_and_sync(block, position, SyncMethod::LinkedFdatasync).await;
    }
    written.map_err(StorageError::io("write the first commit in", options.ring_dir()))?;
    (chain.sequence, chain.crc) = (sequence, crc);
    Ok(true)
}
