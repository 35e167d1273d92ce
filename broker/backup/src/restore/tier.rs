//! Restores tiered records, without storing them on local disks.
//!
//! The key of a copy depends only on the object, so a repeated restore finds the copies that it has already made.

use broker_bucket::{Bucket, Manifest, ObjectEntry, new_key};
use broker_controller::command::Decision;
use broker_features::tiering::partition_dir;
use broker_metadata::records::remote::{PartitionKey, PointerStage, RemotePointer, RemoteRecord};
use wire::kafka::Uuid;

use crate::driver::Driver;
use crate::error::Result;
use crate::format::{self, Index, StoredPartition, StoredTier};
use crate::job::{self, Progress};
use crate::state::Decide;

/// The sequence of a partition's first pointer.
const SEQUENCE: u64 = 1;

/// A tiered partition that is being restored.
struct Tiered {
    partition: PartitionKey,
    /// The partition's directory in this cluster's bucket.
    dir: String,
    stored: StoredTier,
}

/// Copies the tiered objects of a backup to where this cluster keeps its own.
pub(super) async fn copy_objects(driver: &Driver, source: &Bucket, index: &Index) -> Result {
    let (target, partitions) = (&driver.bucket()?, find_partitions(driver, source, index).await?);
    driver.progress.set(Progress::expected(partitions.iter().map(|tiered| tiered.stored.bytes).sum()));
    for tiered in &partitions {
        let objects = Manifest::load(source, &tiered.stored.manifest).await?.entries(source).await?;
        let copies = objects.iter().map(async |object| -> Result {
            let key = tiered.key_of(object);
            if target.size(&key).await.ok() != Some(object.bytes) {
                if source.url() == target.url() {
                    target.copy(&object.key, &key).await?;
                } else {
                    target.put(&key, source.get(&object.key).await?).await?;
                }
            }
            driver.progress.update(|progress| progress + Progress::done(object.bytes));
            Ok(())
        });
        if source.url() == target.url() {
            job::run_all(copies).await?;
        } else {
            // These objects pass through memory, so they are copied one at a time.
            for copy in copies {
                copy.await?;
            }
        }
    }
    Ok(())
}

/// Writes the manifests of the copied objects, and commits their pointers.
pub(super) async fn set_pointers(driver: &Driver, source: &Bucket, index: &Index) -> Result {
    let partitions = find_partitions(driver, source, index).await?;
    job::run_all(partitions.iter().map(|tiered| tiered.set_pointer(driver, source))).await.map(drop)
}

async fn find_partitions(driver: &Driver, source: &Bucket, index: &Index) -> Result<Vec<Tiered>> {
    let (image, mut found) = (driver.context.shard.image(), Vec::new());
    for key in &index.partitions {
        found.extend(StoredPartition::read_page(source, key).await?.into_iter().filter_map(|stored| {
            let topic = image
                .topic(driver.arguments.restored_name(&stored.topic)?)
                .filter(|topic| topic.config.is_restoring())?;
            let partition = (topic.id.0, stored.index);
            Some(Tiered { partition, stored: stored.tier?, dir: partition_dir(&image, &partition) })
        }));
    }
    Ok(found)
}

impl Tiered {
    fn key_of(&self, object: &ObjectEntry) -> String {
        new_key(&self.dir, SEQUENCE, object.start as u64, &format!("{:08x}.records", object.footer_crc))
    }

    async fn set_pointer(&self, driver: &Driver, source: &Bucket) -> Result {
        let (stored, mut copy) = (Manifest::load(source, &self.stored.manifest).await?, Manifest::default());
        for object in stored.entries(source).await? {
            copy.push(ObjectEntry { key: self.key_of(&object), ..object }, &[])?;
        }
        copy.epochs = stored.epochs;
        let manifest = if copy.is_empty() {
            String::new()
        } else {
            copy.store(&driver.bucket()?, &self.dir, SEQUENCE, format::random()?).await?
        };
        let (partition, &StoredTier { start, end, needed_from, last_epoch, bytes, .. }) =
            (self.partition, &self.stored);
        let pointer = RemotePointer {
            sequence: SEQUENCE,
            base_sequence: SEQUENCE,
            start,
            end,
            needed_from,
            last_epoch,
            bytes,
            manifest,
        };
        let command = Decide::new(move |context| {
            let is_new = context.image.has_topic_id(&Uuid(partition.0))
                && !context.image.remote().current.contains_key(&partition);
            let record = RemoteRecord::Pointer {
                partition,
                stage: PointerStage::Current,
                pointer: Some(pointer.clone()),
            };
            Ok(Decision { records: if is_new { vec![record.into()] } else { Vec::new() }, response: () })
        });
        driver.propose([command]).await.map(drop)
    }
}
