//! Tells from the commit log of a shard whether it was stopped cleanly. The commit log itself needs no conversion.
//!
//! Format 2 has no mark of a clean stop. A stop ends with a checkpoint, though, so no change follows the last one. A
//! node that was killed in that state is as good as a stopped one.

use std::fs::File;
use std::io::{BufReader, ErrorKind, Read as _};
use std::path::Path;

use crate::archive::{u32_at, u64_at};
use crate::checkpoint::Checkpoint;
use crate::dirs::{file_name, has_extension, list};
use crate::error::{Result, UpgradeError};
use crate::staging::Staging;

/// Every commit starts at a multiple of this size.
const BLOCK_BYTES: usize = 4096;
const READ_BYTES: usize = 1 << 20;
const MAGIC: &[u8] = b"CLcommit";
/// The only version of a commit that format 7 replays.
const VERSION: u32 = 2;
/// The file with which b8b00ef0 locked out its predecessors. Format 7 would take it for a corrupt ring file.
const DOWNGRADE_GUARD: &str = "ring-4294967295.log";

/// Checks that `checkpoint` reflects every entry of the commit log in `dir`.
pub(crate) fn check_clean_stop(dir: &Path, checkpoint: &Checkpoint, staging: &Staging<'_>) -> Result<()> {
    let summary = &checkpoint.summary;
    let mut has_commits = false;
    for path in list(dir)? {
        if file_name(&path) == DOWNGRADE_GUARD {
            staging.remove(&path)?;
        } else if file_name(&path).starts_with("ring-") && has_extension(&path, "log") {
            let mut file =
                BufReader::with_capacity(READ_BYTES, File::open(&path).map_err(UpgradeError::io(&path))?);
            let mut block = [0; BLOCK_BYTES];
            loop {
                match file.read_exact(&mut block) {
                    Err(error) if error.kind() == ErrorKind::UnexpectedEof => break,
                    result => result.map_err(UpgradeError::io(&path))?,
                }
                // The ring ID is random, so the records of clients cannot pass for a header.
                if !block.starts_with(MAGIC) || block[16..32] != summary.ring_id {
                    continue;
                }
                has_commits = true;
                let sequence = u64_at(&block, 40);
                let is_stale =
                    u64_at(&block, 32) < summary.incarnation && sequence >= summary.incarnation_start;
                let is_later = sequence > checkpoint.reflected && u32_at(&block, 52) > 0;
                let is_unreadable = sequence > summary.reclaimed && u32_at(&block, 8) != VERSION;
                if !is_stale && (is_later || is_unreadable) {
                    return Err(UpgradeError::UncleanStop(path));
                }
            }
        }
    }
    if has_commits {
        Ok(())
    } else {
        Err(UpgradeError::refused(dir, "does not hold the commit log of this node: check commit.log.dir"))
    }
}
