//! Detects that recovery has fallen back to an older checkpoint because the latest one is corrupt. Commit
//! headers normally reveal this, but not if no commit was written after that checkpoint.
//!
//! The stale checkpoint may list compaction outputs as pending although they have since replaced their
//! inputs. Recovery would then delete the only copy of that data.

use crate::checkpoint::Snapshot;
use crate::error::StorageError;
use crate::options::{Catalog, StoreOptions};
use crate::shard_state::cold_segments::segment_path;
use crate::shard_state::log_dir;
use crate::types::{LogId, SegmentId};

/// Fails if a pending compaction output exists but its first input does not. Only a later checkpoint could
/// have allowed that input to be unlinked.
pub(super) async fn check_not_stale(
    options: &StoreOptions,
    catalog: &Catalog,
    snapshot: &Snapshot,
) -> Result<(), StorageError> {
    for record in snapshot
        .logs
        .values()
        .filter(|record| record.extras.is_some() && catalog.live.contains(LogId(record.id)))
    {
        for new in record.extras.iter().flat_map(|extras| &extras.pending_outputs).map(SegmentId::from) {
            // The original first input may have been deleted because the log start offset advanced.
            let old = record.segments.iter().find(|old| old.base >= new.base.0.max(record.first_base));
            let Some(old) = old.filter(|old| old.synced > 0) else { continue };
            let dir = log_dir(options, LogId(record.id), &record.name);
            let [new, old] =
                [new, SegmentId::new(old.base, old.generation)].map(|id| segment_path(&dir, id, "log"));
            let exists =
                async |path| reactor::fs::exists(path).await.map_err(StorageError::io("check for", path));
            if exists(&new).await? && !exists(&old).await? {
                let reason = format!(
                    "the latest checkpoint is missing or corrupt: the last readable one needs {}, \
                     which compaction has replaced with {}. Only if the first file was lost for \
                     another reason, move the second out of the directory",
                    old.display(),
                    new.display()
                );
                return Err(StorageError::corrupt(options.shard_dir(), reason));
            }
        }
    }
    Ok(())
}
