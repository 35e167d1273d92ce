//! Finds the partitions in which a tombstone has to delete its key.
//!
//! Compaction works within a partition, and producers differ in the partition that they choose for a key. A tombstone
//! therefore goes to each partition that has a record with its key. It goes to no other, because a consumer of the
//! whole topic could read it there after a later value of the key. Tombstones wait here so that many share one search.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use broker_client::cluster::Cluster;
use broker_client::configs;
use broker_client::error::CliError;
use broker_client::output::{note, pluralize};
use wire::kafka::ErrorCode;
use wire::kafka::batch_builder::NewRecord;
use wire::kafka::partitioner::partition_of;
use wire::kafka::record::Record;

use crate::args::SearchArgs;
use crate::search::{self, found::FoundRecord};

/// The memory for waiting tombstones.
const PENDING_BYTES_MAX: usize = 64 << 20;
/// The memory that a tombstone or one of its headers takes besides its bytes.
const OVERHEAD_BYTES: usize = 256;

/// A tombstone without its key.
pub(super) struct Tombstone {
    pub(super) timestamp: i64,
    pub(super) headers: Vec<(String, Option<Vec<u8>>)>,
    /// Where to send it.
    pub(super) partitions: BTreeSet<i32>,
    /// The partition to which this command has since sent a value of the key, which must survive.
    overwritten_in: Option<i32>,
}

/// The tombstones whose partitions are not known yet, by key.
#[derive(Default)]
pub(super) struct PendingTombstones {
    by_key: BTreeMap<Vec<u8>, Tombstone>,
    bytes: usize,
    /// Whether the topic may be compacted. The first tombstone looks that up.
    may_be_compacted: Option<bool>,
    /// Whether the user was not allowed to search the topic.
    is_search_denied: bool,
}

impl PendingTombstones {
    pub(super) fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes >= PENDING_BYTES_MAX
    }

    /// Fails if tombstones were sent without a search, so that they may have missed values.
    pub(super) fn check_complete(&self, topic: &str) -> Result<(), CliError> {
        if !self.is_search_denied {
            return Ok(());
        }
        Err(CliError::AccessDenied(format!(
            "without the right to read {topic}, each tombstone went only where the Java client would put its key, \
             and values in other partitions are NOT deleted; repeat the command with that right, or with --partition"
        )))
    }

    /// Returns whether tombstones may delete keys in `topic`. That is assumed if the user may not read its settings.
    pub(super) fn applies_to(&mut self, cluster: &mut Cluster, topic: &str) -> bool {
        *self.may_be_compacted.get_or_insert_with(|| {
            let settings = configs::describe(cluster, &configs::config_target(topic)).unwrap_or_default();
            let policy = settings.iter().find(|setting| setting.name == "cleanup.policy");
            policy.and_then(|policy| policy.value.as_deref()).is_none_or(|policy| policy.contains("compact"))
        })
    }

    /// Adds a tombstone, which replaces any earlier one of its key. `certain` is a partition that needs it in any case.
    pub(super) fn add(&mut self, key: &[u8], record: &NewRecord<'_>, certain: Option<i32>) {
        let own = |(name, value): &(&str, Option<&[u8]>)| ((*name).to_owned(), value.map(<[u8]>::to_vec));
        let headers: Vec<_> = record.headers.iter().map(own).collect();
        let sizes = headers.iter().map(|(name, value)| name.len() + value.as_ref().map_or(0, Vec::len));
        self.bytes += sizes.chain([key.len()]).map(|bytes| bytes + OVERHEAD_BYTES).sum::<usize>();
        let partitions = certain.into_iter().collect();
        let tombstone = Tombstone { timestamp: record.timestamp, headers, partitions, overwritten_in: None };
        self.by_key.insert(key.to_vec(), tombstone);
    }

    /// Notes that a value of `key` is being sent to `partition`, where it replaces the older values by itself.
    pub(super) fn overwrite(&mut self, key: &[u8], partition: i32) {
        if let Some(tombstone) = self.by_key.get_mut(key) {
            tombstone.overwritten_in = Some(partition);
        }
    }

    /// Searches `topic`, and removes and returns the tombstones with their partitions. A key that is not found gets the
    /// one of the topic's `partition_count` that a value would get.
    pub(super) fn locate(
        &mut self,
        topic: &str,
        partition_count: usize,
    ) -> Result<BTreeMap<Vec<u8>, Tombstone>, CliError> {
        self.bytes = 0;
        let by_key = std::mem::take(&mut self.by_key);
        // The brokers can search for one key, with their index if the topic has one.
        let only_key = by_key.keys().next().filter(|key| by_key.len() == 1 && !key.is_empty());
        let args = SearchArgs {
            topic: topic.to_owned(),
            key: only_key.and_then(|key| String::from_utf8(key.clone()).ok()),
            from: "beginning".to_owned(),
            until: "end".to_owned(),
            ..SearchArgs::default()
        };
        let by_key = RefCell::new(by_key);
        let visit = |found: &FoundRecord, record: &Record| {
            let mut by_key = by_key.borrow_mut();
            if let Some(tombstone) = record.key.as_deref().and_then(|key| by_key.get_mut(key)) {
                tombstone.partitions.insert(found.id.partition);
            }
            Ok(Vec::new())
        };
        let searched = search::select(&args, &visit, &mut |_| Ok(0));
        let mut by_key = by_key.into_inner();
        let missing = by_key.values().filter(|tombstone| tombstone.partitions.is_empty()).count();
        match searched {
            Ok(_) if missing == 0 => {}
            Ok(_) => note(&format!("found no record in {topic} for {}", pluralize(missing, "deleted key"))),
            Err(error) if error.has_code(&[ErrorCode::TopicAuthorizationFailed]) => {
                self.is_search_denied = true;
            }
            Err(error) => {
                note(&format!(
                    "did not send {}, because the search for their keys failed",
                    pluralize(by_key.len(), "tombstone")
                ));
                return Err(error);
            }
        }
        for (key, Tombstone { partitions, overwritten_in, .. }) in &mut by_key {
            if partitions.is_empty() {
                partitions.insert(partition_of(key, partition_count) as i32);
            }
            partitions.retain(|partition| Some(*partition) != *overwritten_in);
        }
        Ok(by_key)
    }
}
