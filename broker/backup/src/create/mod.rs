//! Creates a backup.
//!
//! The write order is: objects, manifests, pages, the index, the index's key in the metadata, and the root. The
//! metadata change fences a driver that has been replaced. A failure before the root leaves only unused objects.

pub(crate) mod cut;
pub(crate) mod upload;

use broker_metadata::image::MetadataImage;
use broker_metadata::records::backup::Phase;

use crate::catalog;
use crate::definitions::export::{self, Purpose};
use crate::driver::Driver;
use crate::driver::steps::Upload;
use crate::error::{Result, failed};
use crate::format::{self, BackupId, Index};
use crate::job::Progress;
use crate::limits::PAGE_ITEMS;

/// Creates a backup, and deletes the scheduled backups that exceed `backup.keep`.
pub(crate) async fn run(driver: &Driver) -> Result {
    if driver.operation.phase != Phase::Finishing {
        driver.confirm_ownership().await?;
        if driver.context.shard.image().backups().failures > 0 {
            // Repeated failures must not fill the bucket. An error is reported by the cleanup after this backup.
            let _ = catalog::collect_garbage(driver).await;
        }
        write(driver, &allocate_id(driver).await?).await?;
        driver.enter(Phase::Finishing).await?;
    }
    catalog::prune(driver)
        .await
        .map_err(|error| failed(format!("The backup is complete, but its cleanup failed. {error}")))
}

async fn allocate_id(driver: &Driver) -> Result<BackupId> {
    let existing = catalog::list(&driver.bucket()?, Some(&driver.own_backup(0).cluster)).await?;
    let (newest, is_full) = (existing.last().map_or(0, |backup| backup.id), driver.arguments.full);
    driver.progress.take();
    driver
        .update(move |state| {
            state.last_backup_id = state.last_backup_id.max(newest).saturating_add(1);
            // Without its root, the base may have lost objects too.
            state.base.take_if(|base| is_full || broker_bucket::sequence_of(base) != Some(newest));
            if let Some(running) = &mut state.running {
                (running.backup_id, running.phase, running.done_bytes) =
                    (state.last_backup_id, Phase::Preparing, 0);
            }
        })
        .await?;
    Ok(driver.own_backup(driver.current()?.backup_id))
}

async fn write(driver: &Driver, backup: &BackupId) -> Result {
    let cut = cut::take(driver).await?;
    driver.enter(Phase::Copying).await?;
    let upload = Upload { token: driver.operation.token };
    let partitions = driver.await_jobs(|| cut.shards.clone(), &upload, Progress::default()).await?;
    // The shards have skipped the topics that were deleted meanwhile. After this change, the driver knows of those.
    driver.update(|_| ()).await?;
    let (latest, progress) = (driver.context.shard.image(), driver.progress.get());
    let index = Index {
        format: storage::FORMAT_VERSION,
        key: backup.new_key("index")?,
        created_ms: cut.time_ms,
        scheduled: driver.arguments.scheduled,
        topics: cut
            .image
            .topics_unordered()
            .filter(|topic| !topic.internal && latest.has_topic_id(&topic.id))
            .count(),
        bytes: progress.done_bytes,
        added_bytes: progress.added_bytes,
        enforces_acls: cut.image.acls().are_enforced(),
        topic_defaults: export::topic_defaults(&cut.image),
        definitions: write_definitions(driver, backup, &cut.image, &latest).await?,
        partitions,
    };
    format::write(&driver.bucket()?, &index.key, &index).await?;
    catalog::check_complete(driver, backup, &index.key).await?;
    driver.confirm_ownership().await?;
    let base = index.key.clone();
    driver.update(move |state| state.base = Some(base.clone())).await?;
    format::write(&driver.bucket()?, &backup.root_key(), &index).await
}

async fn write_definitions(
    driver: &Driver,
    backup: &BackupId,
    image: &MetadataImage,
    latest: &MetadataImage,
) -> Result<Vec<String>> {
    let (mut definitions, mut keys) = (export::all(image, Purpose::Backup { latest }).peekable(), Vec::new());
    while definitions.peek().is_some() {
        let page: Vec<_> = definitions.by_ref().take(PAGE_ITEMS).collect();
        keys.push(backup.write_page(&driver.bucket()?, &page).await?);
    }
    Ok(keys)
}
