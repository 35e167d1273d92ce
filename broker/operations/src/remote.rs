//! The bucket of tiered storage.

use std::collections::BTreeMap;

use serde_derive::{Deserialize, Serialize};

crate::operations! {
    "remote/status": Status => Tier;
    "remote/check": Check => Checked;
    "remote/unknown": ListUnknownPrefixes => Vec<String>;
    "remote/adopt": Adopt => Adopted;
}

/// The topic ID and index of a partition.
pub type PartitionKey = ([u8; 16], i32);

/// Describes every node's access to the bucket, and one page of the tiered partitions that the caller may describe.
#[derive(Debug, Serialize, Deserialize)]
pub struct Status {
    /// The name of a topic, or `None` for all.
    pub topic: Option<String>,
    /// The [`Tier::next`] of the previous page, or `None` for the first.
    pub from: Option<PartitionKey>,
}

/// Checks the objects of a partition, for a limited time.
#[derive(Debug, Serialize, Deserialize)]
pub struct Check {
    /// The name of the topic.
    pub topic: String,
    /// The index of the partition.
    pub partition: i32,
    /// The offset at which to start.
    #[serde(default)]
    pub from: i64,
    /// Whether to verify all records, and not only the index of each object.
    #[serde(default)]
    pub full: bool,
}

/// Lists the cluster's prefixes that have objects but belong to no topic. Only an operator deletes those.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListUnknownPrefixes {}

/// Makes this cluster the owner of its bucket, and fences every other copy of the cluster.
#[derive(Debug, Serialize, Deserialize)]
pub struct Adopt {
    /// The records to keep where a log and the bucket differ, or `None` to report a conflict.
    pub keep: Option<Keep>,
}

/// One of two conflicting versions of a partition.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Keep {
    /// The records in the log.
    Local,
    /// The records in the bucket.
    Bucket,
}

/// The state of tiered storage.
#[derive(Debug, Serialize, Deserialize)]
pub struct Tier {
    /// The URL of the bucket.
    pub url: Option<String>,
    /// The number of the cluster's confirmed claim to the bucket.
    pub claim: Option<u64>,
    /// The number of partitions whose leaders are still comparing their logs with an adopted bucket.
    pub adopting: usize,
    /// The number of partitions to add to each topic, so that it can take the rest of an adopted bucket.
    pub missing_partitions: BTreeMap<String, i32>,
    /// The number of partitions whose logs conflict with an adopted bucket.
    pub conflicts: usize,
    /// The live nodes.
    pub nodes: Vec<Node>,
    /// The partitions on this page.
    pub partitions: Vec<Partition>,
    /// The first partition of the next page, or `None` on the last page.
    pub next: Option<PartitionKey>,
}

/// A node's access to the bucket.
#[derive(Debug, Serialize, Deserialize)]
pub struct Node {
    /// The ID of the node.
    pub node: i32,
    /// Why the node cannot use the bucket.
    pub problem: Option<String>,
}

/// A tiered partition. The fields that describe its log are `None` if it has no reachable leader.
#[derive(Debug, Serialize, Deserialize)]
pub struct Partition {
    /// The name of the topic.
    pub topic: String,
    /// The index of the partition.
    pub partition: i32,
    /// The log start offset that clients see.
    pub start: i64,
    /// The first offset in the leader's log.
    pub local_start: Option<i64>,
    /// The offset after the last uploaded record.
    pub remote_end: i64,
    /// The high watermark.
    pub end: Option<i64>,
    /// The offset up to which a claim in the bucket lists the records.
    pub claimed_end: i64,
    /// The size in the bucket.
    pub remote_bytes: u64,
    /// The size of the leader's log.
    pub local_bytes: Option<u64>,
    /// Why tiering makes no progress.
    pub problem: Option<String>,
}

/// The result of a [`Check`].
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Checked {
    /// The number of objects that were checked.
    pub objects: u64,
    /// The size of those objects.
    pub bytes: u64,
    /// The ranges of offsets that are missing or corrupt, each with the reason.
    pub problems: Vec<String>,
    /// The offset at which to continue, or `None` if the check has ended.
    pub next: Option<i64>,
}

/// The result of an [`Adopt`].
#[derive(Debug, Serialize, Deserialize)]
pub struct Adopted {
    /// The number of the new claim.
    pub claim: u64,
    /// The number of partitions in the bucket that the cluster has deleted or does not know.
    pub unknown_partitions: usize,
}
