//! The first commit of a life: it has no entries, and says whose the ring is.
//!
//! It is durable before the checkpoint with which the life begins. So a checkpoint can tell its own ring from an empty one, from
//! that of another folder, and from an older copy: in any of these there is no commit of its life or a later one. A life that ends
//! between the two leaves a commit that belongs to the chain like any other.

use bytes::BytesMut;
use reactor::SyncMethod;

use crate::checkpoint::Summary;
use crate::commit_log::format::{CommitHeader, HEADER_BYTES};
use crate::commit_log::ring::Ring;
use crate::error::StorageError;
use crate::limits::{BLOCK, RING_RESERVE_ONE_IN};
use crate::options::StoreOptions;
use crate::recovery::scan::Chain;

/// Writes the commit behind `chain`; false when the ring is so full that it must not: then the checkpoint says nothing of it.
pub(super) async fn write(
    options: &StoreOptions,
    ring: &mut Ring,
    chain: &mut Chain,
    summary: &Summary,
    checkpoint: u64,
) -> Result<bool, StorageError> {
    if ring.free() <= ring.total() / RING_RESERVE_ONE_IN / 2 {
        return Ok(false);
    }
    let sequence = chain.sequence + 1;
    assert!(sequence == summary.incarnation_from);
    let Some((file, position)) = ring.place(BLOCK, sequence) else { return Ok(false) };
    let header = CommitHeader {
        ring_id: u128::from_le_bytes(summary.ring_id),
        incarnation: summary.incarnation,
        sequence,
        length: HEADER_BYTES as u32,
        entries: 0,
        previous_crc: chain.crc,
        body_crc: crc32c::crc32c(&[]),
        // What was replayed was synced.
        durable: chain.sequence,
        checkpoint,
    };
    let (bytes, crc) = header.encode();
    let mut block: BytesMut = reactor::aligned(BLOCK as usize);
    block.extend_from_slice(&bytes);
    block.resize(BLOCK as usize, 0);
    let block = block.freeze();
    let mut written = file.write_and_sync(block.clone(), position, SyncMethod::LinkedFdatasync).await;
    // A file without a commit of the chain was not synced yet, and may tell of a failure of an earlier life.
    if let Err(error) = &written {
        tracing::warn!(%error, "the commit log is written and synced once more");
        written = file.write_and_sync(block, position, SyncMethod::LinkedFdatasync).await;
    }
    written.map_err(StorageError::io("write the first commit in", options.ring_dir()))?;
    (chain.sequence, chain.crc) = (sequence, crc);
    Ok(true)
}
