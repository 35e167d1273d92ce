//! The layout of backups in a bucket.
//!
//! ```text
//! backups/roots/<cluster id>/<backup id>               a copy of the index, which makes the backup exist
//! backups/data/<cluster id>/<backup id>-<random>.*     the index, pages, manifests and objects
//! ```
//!
//! The index lists pages of definitions and pages of partitions, all of which are checksummed JSON. A partition has
//! manifests and objects in the formats of tiered storage. Nothing is ever modified. A backup may refer to the objects
//! of earlier backups of its cluster, but to nothing outside its cluster's data directory.

use broker_bucket::{Bucket, BucketError, new_key, seal, unseal};
use broker_config::topic_config::Overrides;
use serde::de::DeserializeOwned;
use serde_derive::{Deserialize, Serialize};
use storage::{FORMAT_VERSION, explain_incompatible_format};

use crate::error::{Result, failed};

/// The directory of the roots of all clusters.
pub(crate) const ROOTS: &str = "backups/roots";

/// Identifies a backup within a bucket.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BackupId {
    pub(crate) cluster: String,
    pub(crate) id: u64,
}

/// The table of contents of a backup.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Index {
    /// The [data format](FORMAT_VERSION), which covers this layout and the records of the internal topics.
    pub(crate) format: u32,
    /// The key of this index in the data directory.
    pub(crate) key: String,
    /// The time of the cut, in milliseconds since the Unix epoch.
    pub(crate) created_ms: i64,
    /// Whether the schedule made the backup, and may therefore delete it. Backups of 0.1.0 lack this field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) scheduled: bool,
    pub(crate) topics: usize,
    /// The size of all objects of records that the backup refers to.
    pub(crate) bytes: u64,
    /// The part of `bytes` that no earlier backup had.
    pub(crate) added_bytes: u64,
    /// Whether the cluster had an authorizer.
    pub(crate) enforces_acls: bool,
    /// The values that topics inherited from the broker's settings.
    pub(crate) topic_defaults: Overrides,
    /// The keys of the pages of [definitions](crate::definitions::Definition), in the order in which they apply.
    pub(crate) definitions: Vec<String>,
    /// The keys of the pages of [`StoredPartition`]s. Partitions that never had a record are omitted.
    pub(crate) partitions: Vec<String>,
}

/// The records of one partition at the cut.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct StoredPartition {
    pub(crate) topic: String,
    pub(crate) topic_id: [u8; 16],
    pub(crate) index: i32,
    pub(crate) leader_epoch: i32,
    /// The start offset of the local log. The first object may begin below it.
    pub(crate) start: i64,
    /// The high watermark.
    pub(crate) end: i64,
    /// The key of the manifest of the local log, which is empty if that has no records.
    pub(crate) manifest: String,
    /// The size of the objects in `manifest`.
    pub(crate) bytes: u64,
    /// Identifies the last batch, so that the next backup can tell whether the log still continues this one.
    pub(crate) last_batch: Option<BatchId>,
    pub(crate) tier: Option<StoredTier>,
}

/// The fields that distinguish a batch from any other that a log could have at its offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BatchId {
    pub(crate) base_offset: i64,
    pub(crate) leader_epoch: i32,
    pub(crate) crc: u32,
}

/// The tiered records of a partition. The fields are those of its pointer.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct StoredTier {
    pub(crate) start: i64,
    pub(crate) end: i64,
    pub(crate) needed_from: i64,
    pub(crate) last_epoch: i32,
    pub(crate) bytes: u64,
    pub(crate) manifest: String,
}

impl BackupId {
    pub(crate) fn from_root_key(key: &str) -> Option<Self> {
        let (cluster, id) = key.strip_prefix(ROOTS)?.strip_prefix('/')?.split_once('/')?;
        Some(Self { cluster: cluster.to_owned(), id: id.parse().ok()? })
    }

    pub(crate) fn root_key(&self) -> String {
        format!("{ROOTS}/{}/{:020}", self.cluster, self.id)
    }

    pub(crate) fn data_dir(&self) -> String {
        format!("backups/data/{}", self.cluster)
    }

    /// Returns an unused key for an object of this backup.
    pub(crate) fn new_key(&self, extension: &str) -> Result<String> {
        Ok(new_key(&self.data_dir(), self.id, random()?, extension))
    }

    /// Stores a page of this backup, and returns its key.
    pub(crate) async fn write_page(
        &self,
        bucket: &Bucket,
        items: &[impl serde::Serialize],
    ) -> Result<String> {
        let key = self.new_key("list")?;
        write(bucket, &key, &items).await.map(|()| key)
    }
}

impl Index {
    pub(crate) async fn read(bucket: &Bucket, key: &str) -> Result<Self> {
        let index: serde_json::Value = read(bucket, key).await?;
        let version = index["format"].as_u64().and_then(|version| u32::try_from(version).ok());
        if let Some(version) = version.filter(|version| *version != FORMAT_VERSION) {
            return Err(failed(format!("{key} {}.", explain_incompatible_format(version))));
        }
        serde_json::from_value(index).map_err(|error| failed(format!("{key} is malformed: {error}")))
    }
}

impl StoredPartition {
    pub(crate) async fn read_page(bucket: &Bucket, key: &str) -> Result<Vec<Self>> {
        read(bucket, key).await
    }

    /// Returns the keys of the partition's manifests.
    pub(crate) fn manifests(&self) -> impl Iterator<Item = &String> {
        self.tier.iter().map(|tier| &tier.manifest).chain([&self.manifest]).filter(|key| !key.is_empty())
    }
}

/// Stores a value as checksummed JSON.
pub(crate) async fn write(bucket: &Bucket, key: &str, value: &impl serde::Serialize) -> Result {
    Ok(bucket.put(key, seal(&serde_json::to_vec(value).map_err(failed)?)).await?)
}

/// Loads what [`write()`] has stored.
pub(crate) async fn read<T: DeserializeOwned>(bucket: &Bucket, key: &str) -> Result<T> {
    serde_json::from_slice(&unseal(key, bucket.get(key).await?)?)
        .map_err(|error| BucketError::Corrupt { key: key.to_owned(), reason: error.to_string() }.into())
}

pub(crate) fn random() -> Result<u64> {
    reactor::blocking::random_bytes().map(u64::from_be_bytes).map_err(failed)
}
