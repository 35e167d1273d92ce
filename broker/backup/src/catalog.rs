//! Lists, checks and deletes the backups in a bucket.
//!
//! Deleting a backup removes its root, and then the objects to which no other backup refers. That is safe even for a
//! driver that has been replaced: it keeps the objects of later backup ids and of the *base*, the only earlier backup
//! whose objects a new one may reuse. If any remaining backup cannot be read, no object is deleted.

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use broker_bucket::{Bucket, Manifest, sequence_of};
use broker_metadata::records::backup::Phase;
use broker_operations::backup::Backup;
use broker_server::context::Context;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::admin::{self, Arguments};
use crate::definitions::Definition;
use crate::driver::Driver;
use crate::error::{Result, failed};
use crate::format::{BackupId, Index, ROOTS, StoredPartition};
use crate::job::{self, Progress};
use crate::limits::{BACKUPS_MAX, CALLS_IN_FLIGHT};

/// Returns the backups of one cluster or of all, ordered by cluster and id.
pub(crate) async fn list(bucket: &Bucket, cluster: Option<&str>) -> Result<Vec<BackupId>> {
    let dir = cluster.map_or_else(|| ROOTS.to_owned(), |cluster| format!("{ROOTS}/{cluster}"));
    let (mut backups, mut after) = (Vec::new(), None::<String>);
    while backups.len() <= BACKUPS_MAX {
        let page = bucket.list(&dir, after.as_deref()).await?;
        let Some(last) = page.last() else { return Ok(backups) };
        after = Some(last.key.clone());
        backups.extend(page.iter().filter_map(|listed| BackupId::from_root_key(&listed.key)));
    }
    Err(failed(format!("{} has more than {BACKUPS_MAX} backups.", bucket.url())))
}

/// Describes all backups to a client.
pub(crate) async fn describe(context: &Context, bucket: &Bucket) -> Result<Vec<Backup>> {
    let own = context.shard.image().cluster_id().to_string();
    let describe = async |backup: BackupId| {
        let index = Index::read(bucket, &backup.root_key()).await;
        let row = Backup {
            own: backup.cluster == own,
            cluster: backup.cluster,
            id: backup.id,
            ..Backup::default()
        };
        match index {
            Ok(index) => Backup {
                created: Some(index.created_ms),
                scheduled: Some(index.scheduled),
                topics: Some(index.topics),
                size_bytes: Some(index.bytes),
                added_bytes: Some(index.added_bytes),
                ..row
            },
            Err(error) => Backup { error: Some(error.to_string()), ..row },
        }
    };
    Ok(stream::iter(list(bucket, None).await?).map(describe).buffered(CALLS_IN_FLIGHT).collect().await)
}

/// Returns the latest backup that matches a request. Unless the request names a cluster, `prefers_own` chooses between
/// the backups of the cluster `own` and those of the others.
pub(crate) async fn find(
    bucket: &Bucket,
    wanted: &Arguments,
    own: &str,
    prefers_own: bool,
) -> Result<BackupId> {
    let mut backups = list(bucket, None).await?;
    let is_preferred = |backup: &BackupId| (backup.cluster == own) == prefers_own;
    match &wanted.cluster {
        Some(cluster) => backups.retain(|backup| backup.cluster == *cluster),
        None if backups.iter().any(is_preferred) => backups.retain(is_preferred),
        None => {}
    }
    if backups.windows(2).any(|pair| pair[0].cluster != pair[1].cluster) {
        return Err(failed(
            "Several clusters have backups here. Choose one from `corelane backup list` with --source-cluster.",
        ));
    }
    backups.into_iter().rfind(|backup| wanted.id.is_none_or(|id| id == backup.id)).ok_or_else(|| {
        let id = wanted.id.map(|id| format!(" {id}")).unwrap_or_default();
        let cluster =
            wanted.cluster.as_ref().map(|cluster| format!(" of cluster {cluster}")).unwrap_or_default();
        failed(format!("{} has no backup{id}{cluster}. See `corelane backup list`.", bucket.url()))
    })
}

/// Reads all of a backup and verifies its checksums.
pub(crate) async fn check(driver: &Driver) -> Result {
    let backup = driver.arguments.backup();
    driver.enter(Phase::Copying).await?;
    let outcome = verify(driver, &backup).await;
    if outcome.is_err() && backup == driver.own_backup(backup.id) {
        // The next backup must not inherit the damage.
        driver.update(|state| state.base = None).await?;
    }
    outcome
}

async fn verify(driver: &Driver, backup: &BackupId) -> Result {
    let bucket = &admin::open_bucket(&driver.context, driver.arguments.url.as_deref())?;
    let index = Index::read(bucket, &backup.root_key()).await?;
    driver.progress.set(Progress::expected(index.bytes));
    for key in &index.definitions {
        Definition::read_page(bucket, key).await?;
    }
    for key in &index.partitions {
        let page = StoredPartition::read_page(bucket, key).await?;
        let tasks = page.iter().flat_map(StoredPartition::manifests).map(|manifest| async move {
            for object in Manifest::load(bucket, manifest).await?.entries(bucket).await? {
                bucket.verify_object(&object).await?;
                driver.progress.update(|progress| progress + Progress::done(object.bytes));
            }
            Ok(())
        });
        job::run_all(tasks).await?;
    }
    Ok(())
}

/// Fails unless the bucket has everything to which a new index refers. A node may have written to another place, and
/// objects of earlier backups may have been lost.
pub(crate) async fn check_complete(driver: &Driver, backup: &BackupId, index_key: &str) -> Result {
    let (bucket, mut missing) = (&driver.bucket()?, LiveKeys::default());
    missing.add_backup(bucket, index_key).await.map_err(|error| {
        failed(format!("The backup cannot be read back. Check that remote.log.storage.url is the same place on every node: {error}"))
    })?;
    let mut page = bucket.list(&backup.data_dir(), None).await?;
    while let Some(last) = page.last() {
        for listed in &page {
            missing.0.remove(&LiveKeys::hash(&listed.key));
        }
        page = bucket.list(&backup.data_dir(), Some(&last.key)).await?;
    }
    if missing.0.is_empty() {
        return Ok(());
    }
    driver.update(|state| state.base = None).await?;
    Err(failed(format!(
        "The bucket has lost {} objects, so earlier backups are damaged. Remove any rule that expires objects. The \
         next backup uploads everything again.",
        missing.0.len()
    )))
}

/// Deletes the backup that the operation names. The newest readable one that remains then counts as the last backup.
pub(crate) async fn delete(driver: &Driver) -> Result {
    let id = driver.operation.backup_id;
    driver.confirm_ownership().await?;
    driver.enter(Phase::Finishing).await?;
    driver
        .update(move |state| {
            state.base.take_if(|base| sequence_of(base) == Some(id));
            // After a rollback of the metadata, the bucket can have backups that the metadata does not list.
            state.last_backup_id = state.last_backup_id.max(id);
        })
        .await?;
    let (bucket, deleted) = (&driver.bucket()?, driver.own_backup(id));
    bucket.delete(&deleted.root_key()).await?;
    let mut newest_ms = 0;
    for backup in list(bucket, Some(&deleted.cluster)).await?.iter().rev() {
        if let Ok(index) = Index::read(bucket, &backup.root_key()).await {
            newest_ms = index.created_ms;
            break;
        }
    }
    driver.update(move |state| state.last_success_ms = state.last_success_ms.min(newest_ms)).await?;
    collect_garbage(driver).await
}

/// Deletes the scheduled backups beyond `backup.keep`. A backup whose index cannot be read stays, and fails the cleanup.
pub(crate) async fn prune(driver: &Driver) -> Result {
    driver.confirm_ownership().await?;
    let keep = driver.context.shard.dynamic_settings().backup.keep as usize;
    let (bucket, mut scheduled) = (&driver.bucket()?, Vec::new());
    for backup in list(bucket, Some(&driver.own_backup(0).cluster)).await? {
        if Index::read(bucket, &backup.root_key()).await.is_ok_and(|index| index.scheduled) {
            scheduled.push(backup);
        }
    }
    for backup in scheduled.iter().rev().skip(keep) {
        bucket.delete(&backup.root_key()).await?;
    }
    collect_garbage(driver).await
}

/// Deletes the objects of deleted and failed backups. The caller has confirmed the cluster's ownership.
pub(crate) async fn collect_garbage(driver: &Driver) -> Result {
    driver.current()?;
    let (bucket, state) = (&driver.bucket()?, driver.context.shard.image().backups().clone());
    let last = driver.own_backup(state.last_backup_id);
    let mut live = LiveKeys::default();
    for key in list(bucket, Some(&last.cluster)).await?.iter().map(BackupId::root_key).chain(state.base) {
        live.add_backup(bucket, &key).await.map_err(|error| {
            failed(format!(
                "Unused objects were not deleted, because the backup {key} cannot be read: {error}"
            ))
        })?;
    }
    let mut after = None::<String>;
    loop {
        let page = bucket.list(&last.data_dir(), after.as_deref()).await?;
        let Some(listed) = page.last() else { return Ok(()) };
        after = Some(listed.key.clone());
        let keys = page.iter().map(|listed| listed.key.as_str());
        let unused =
            keys.filter(|key| sequence_of(key).is_some_and(|id| id <= last.id) && !live.contains(key));
        stream::iter(unused)
            .map(|key| bucket.delete(key))
            .buffer_unordered(CALLS_IN_FLIGHT)
            .try_collect::<()>()
            .await?;
    }
}

/// The hashes of the keys that are in use. A collision only keeps an unused object.
#[derive(Default)]
struct LiveKeys(BTreeSet<u64>);

impl LiveKeys {
    fn hash(key: &str) -> u64 {
        BuildHasherDefault::<DefaultHasher>::default().hash_one(key)
    }

    fn contains(&self, key: &str) -> bool {
        self.0.contains(&Self::hash(key))
    }

    fn add<'a>(&mut self, keys: impl IntoIterator<Item = &'a String>) {
        self.0.extend(keys.into_iter().map(|key| Self::hash(key)));
    }

    async fn add_backup(&mut self, bucket: &Bucket, key: &str) -> Result {
        let index = Index::read(bucket, key).await?;
        self.add(index.definitions.iter().chain(&index.partitions).chain([&index.key]));
        for key in &index.partitions {
            let page = StoredPartition::read_page(bucket, key).await?;
            let manifests = || page.iter().flat_map(StoredPartition::manifests);
            self.add(manifests());
            let loads =
                manifests().map(|key| async move { Manifest::load(bucket, key).await?.keys(bucket).await });
            let mut loads = stream::iter(loads).buffer_unordered(CALLS_IN_FLIGHT);
            while let Some(keys) = loads.try_next().await? {
                self.add(&keys);
            }
        }
        Ok(())
    }
}
