//! Writes the first commit of an incarnation: an empty commit that ties the ring to its checkpoint.
//!
//! It is made durable before the incarnation's first checkpoint. That checkpoint can therefore tell its own
//! ring from an empty one, one of another data directory, or an older copy, none of which has a commit of its
//! incarnation or a later one. A crash between the two steps leaves an ordinary commit in the chain.

use bytes::BytesMut;
use reactor::SyncMethod;

use crate::checkpoint::RingSummary;
use crate::commit_log::format::{CommitHeader, HEADER_BYTES};
use crate::commit_log::ring::Ring;
use crate::error::StorageError;
use crate::limits::{BLOCK, RING_RESERVE_DIVISOR};
use crate::options::StoreOptions;
use crate::recovery::scan::Chain;

/// Appends the first commit to `chain`. Returns `false` if the ring is too full, in which case the checkpoint
/// must not claim that the commit exists.
pub(super) async fn write(
    options: &StoreOptions,
    ring: &mut Ring,
    chain: &mut Chain,
    summary: &RingSummary,
    checkpoint: u64,
) -> Result<bool, StorageError> {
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
        body_crc: crc32c::crc32c(&[]),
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
