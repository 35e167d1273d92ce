//! A checkpoint that is not the newest, for that one is damaged, and that no commit has named yet.
//!
//! It may call the segments of a pass *being made* that have taken the place of the old ones since. A start would remove the only copy.

use crate::checkpoint::Snapshot;
use crate::error::StorageError;
use crate::options::{Catalog, StoreOptions};
use crate::shard_state::cold_segments::segment_path;
use crate::shard_state::log_dir;
use crate::types::{LogId, SegmentId};

/// Refuses a start that finds such a segment, and not the first of those that it replaces: only a later checkpoint lets that be unlinked.
pub(super) async fn refuse_older(
    options: &StoreOptions,
    catalog: &Catalog,
    snapshot: &Snapshot,
) -> Result<(), StorageError> {
    for record in snapshot.logs.values().filter(|record| catalog.live.contains_key(&LogId(record.id))) {
        for new in record.rare.iter().flat_map(|rare| &rare.being_made).map(SegmentId::from) {
            // The very first may have gone with the log's start.
            let old = record.segments.iter().find(|old| old.base >= new.base.0.max(record.first));
            let Some(old) = old.filter(|old| old.safe > 0) else { continue };
            let dir = log_dir(options, LogId(record.id), &record.name);
            let [new, old] =
                [new, SegmentId::new(old.base, old.generation)].map(|id| segment_path(&dir, id, "log"));
            let exists =
                async |path| reactor::fs::exists(path).await.map_err(StorageError::io("look for", path));
            if exists(&new).await? && !exists(&old).await? {
                let what = format!(
                    "the newest checkpoint is missing or damaged: the last readable one needs {}, which compaction has replaced by {}. \
                     Only if the first of these was lost in another way, move the second out of the folder",
                    old.display(),
                    new.display()
                );
                return Err(StorageError::corrupt(options.shard_dir(), what));
            }
        }
    }
    Ok(())
}
