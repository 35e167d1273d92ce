//! The key index, with which a topic with `index.keys=true` finds records without scanning its logs.
//!
//! Every replica follows its committed records in the background (`indexer`), and adds an entry of 8 bytes for each
//! of their [keys](Key). The newest entries are in a buffer in memory (`contents`), and the others in sorted files
//! (`run`), which a second task merges, trims and lists in a snapshot (`maintenance`). The files are a
//! [cache](crate::record_features::log_cache).
//!
//! An entry has only a hash of its key, and it outlives a record that compaction removes. It is therefore just a
//! *candidate*, which is verified against the record (`lookup`, `message_ids`).

mod contents;
mod indexer;
mod key;
mod lookup;
mod maintenance;
pub(crate) mod message_ids;
mod reverse_reader;
mod run;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use broker_ledger::{Budget, Charge};
use broker_metadata::image::{MetadataImage, Topic};
use broker_metadata::topic_name::is_internal;
use broker_server::context::Context;
use broker_shard::PartitionId;
use broker_shard::partition::{Partition, Role};
use futures_util::future::{Either, select};
use reactor::sync::{Notify, Semaphore, Sender, oneshot};
use reactor::{Priority, SchedulingGroup};
use storage::Watch;

use crate::Features;
use crate::limits;
use crate::record_features::log_cache::{self, CacheFiles};
use contents::{Candidates, Contents};
pub use key::{AMQP_PROPERTIES_HEADER, Key};
pub use lookup::{Found, Lookup, find};

const FILES: CacheFiles = CacheFiles { name: "keys", format: 2 };

/// The key indexes of the replicas on one shard.
pub struct KeyIndexes {
    replicas: RefCell<BTreeMap<PartitionId, Rc<KeyIndex>>>,
    /// Limits the replicas that hold a part of their log in memory to index it.
    indexing: Semaphore,
    /// Limits the replicas that merge runs or write a snapshot.
    maintaining: Semaphore,
}

/// The key index of one replica.
pub struct KeyIndex {
    partition: Rc<Partition>,
    contents: RefCell<Contents>,
    /// Why the contents are unusable, until the indexer discards them.
    fault: RefCell<Option<io::Error>>,
    /// Whether the indexer is following the log.
    is_running: Cell<bool>,
    /// The ID of the run that the indexer is writing.
    new_run: Cell<Option<u64>>,
    /// What this replica has added to the totals of the shard.
    usage: Cell<Usage>,
    /// The memory of the buffered entries.
    memory: RefCell<Charge>,
    /// Wakes the indexer.
    watch: Watch,
    /// Wakes the maintenance task.
    needs_maintenance: Notify,
    /// Notified after each step of the indexer.
    progress: Notify,
    /// Set when the replica leaves the shard. The tasks then end, and send the contents here if they are usable.
    successor: RefCell<Option<Sender<ReleasedIndex>>>,
}

/// The key index of a replica that is between two shards.
pub(crate) struct ReleasedIndex(Contents);

#[derive(Clone, Copy, Default)]
struct Usage {
    buffered_keys: usize,
    file_bytes: u64,
    backlog_records: u64,
}

impl Default for KeyIndexes {
    fn default() -> Self {
        Self {
            replicas: RefCell::default(),
            indexing: Semaphore::new(limits::KEY_INDEX_READS_MAX),
            maintaining: Semaphore::new(limits::KEY_INDEX_MERGES_MAX),
        }
    }
}

impl KeyIndexes {
    /// Returns the index of a replica on this shard, if it has one.
    pub fn of(&self, partition: &Partition) -> Option<Rc<KeyIndex>> {
        let index = self.replicas.borrow().get(&partition.id).cloned();
        index.filter(|index| std::ptr::eq(&raw const *index.partition, partition))
    }
}

/// Starts or stops the indexes of this shard's replicas of a topic. Call this whenever the topic changes.
pub(crate) async fn update_for_topic(features: &Rc<Features>, topic: &Topic) {
    if !topic.config.index_keys && features.key_indexes.replicas.borrow().is_empty() {
        return;
    }
    for partition in &topic.partitions {
        if let Some(partition) =
            features.context.shard.partition_if_open(PartitionId { topic: topic.id, index: partition.index })
        {
            match features.key_indexes.of(&partition) {
                Some(index) => index.watch.mark(0),
                None if topic.config.index_keys => KeyIndex::start(features, partition, None),
                None => {}
            }
        }
        reactor::yield_if_needed().await;
    }
}

/// Starts a task that removes the indexes of topics whose `index.keys` was turned off while this node was down.
pub(crate) fn remove_disabled(features: &Rc<Features>, image: &Arc<MetadataImage>) {
    let (features, image) = (Rc::clone(features), Arc::clone(image));
    let task = async move {
        let context = &features.context;
        for topic in image.topics().filter(|topic| !topic.config.index_keys && !is_internal(&topic.name)) {
            for partition in &topic.partitions {
                let replica =
                    context.shard.partition_if_open(PartitionId { topic: topic.id, index: partition.index });
                if let Some(replica) = replica.filter(|replica| replica.log.end_offset().0 > 0)
                    && reactor::fs::exists(&FILES.snapshot_path(&replica.log.dir())).await.unwrap_or(false)
                    && features.key_indexes.of(&replica).is_none()
                    && replica.leadership().role != Role::Removed
                {
                    KeyIndex::start(&features, replica, None);
                }
                reactor::yield_if_needed().await;
            }
        }
    };
    reactor::spawn_in_group(SchedulingGroup::SYSTEM, Priority::Background, "key-index", task).detach();
}

/// Ends the index of a replica that is leaving this shard, if it has one. Returns once that no longer uses its files.
pub(crate) async fn release(features: &Features, partition: &Partition) -> Option<ReleasedIndex> {
    let (index, (successor, released)) = (features.key_indexes.of(partition)?, oneshot());
    index.successor.replace(Some(successor));
    index.watch.mark(0);
    match select(released, pin!(features.context.stopping.wait())).await {
        Either::Left((released, _)) => released.ok(),
        Either::Right(_) => None,
    }
}

/// Continues the index of a replica that has arrived on this shard.
pub(crate) fn adopt(features: &Rc<Features>, partition: &Rc<Partition>, released: ReleasedIndex) {
    KeyIndex::start(features, Rc::clone(partition), Some(released.0));
}

/// Spawns a background task that ends when the shutdown begins, at the latest.
fn spawn(
    context: &Rc<Context>,
    name: &'static str,
    work: impl Future<Output = ()> + 'static,
) -> reactor::Task<()> {
    let context = Rc::clone(context);
    reactor::spawn_in_group(SchedulingGroup::SYSTEM, Priority::Background, name, async move {
        select(pin!(context.stopping.wait()), Box::pin(work)).await;
    })
}

impl KeyIndex {
    /// Starts the tasks. Without `contents`, they load the snapshot first.
    fn start(features: &Rc<Features>, partition: Rc<Partition>, contents: Option<Contents>) {
        let context = &features.context;
        // A second index would change the files that the first one has passed on.
        if partition.is_leaving() {
            return;
        }
        let (owner, is_adopted) = (context.shard.memory_owner(partition.id), contents.is_some());
        let index = Rc::new(Self {
            partition,
            contents: RefCell::new(contents.unwrap_or_default()),
            fault: RefCell::new(None),
            is_running: Cell::new(false),
            new_run: Cell::new(None),
            usage: Cell::default(),
            memory: RefCell::new(context.shard.ledger.pool(Budget::KeyIndex).empty_charge(&owner)),
            watch: Watch::new(1),
            needs_maintenance: Notify::new(),
            progress: Notify::new(),
            successor: RefCell::new(None),
        });
        index.partition.watch(&index.watch, 0);
        features.key_indexes.replicas.borrow_mut().insert(index.partition.id, Rc::clone(&index));
        spawn(context, "key-index", index.run(Rc::clone(features), is_adopted)).detach();
    }

    /// Keeps the index for as long as it is enabled, and then removes it.
    async fn run(self: Rc<Self>, features: Rc<Features>, mut is_adopted: bool) {
        let mut released = None;
        loop {
            if self.is_enabled() {
                if !is_adopted {
                    self.load(&features).await;
                }
                self.is_running.set(true);
                let maintenance = Rc::clone(&self).maintain(Rc::clone(&features), is_adopted);
                let maintenance = spawn(&features.context, "key-index-merge", maintenance);
                self.follow_log(&features).await;
                self.is_running.set(false);
                self.needs_maintenance.notify_one();
                maintenance.await;
                released = Some(self.contents.take()).filter(|_| self.fault.borrow().is_none());
                self.set_usage(&features.context, Usage::default());
            }
            is_adopted = false;
            // The files of a removed replica go with its directory. The snapshot is removed last, because
            // `remove_disabled` looks for it, and so retries a removal that has failed.
            let (dir, log) = (self.partition.log.dir(), &self.partition.log);
            if !log.is_gone() && !self.partition.config().index_keys {
                released = None;
                let _permit = features.key_indexes.maintaining.acquire(1).await;
                if FILES.remove_unused_runs(&dir, |_| false).await.is_ok() {
                    let _ = FILES.remove_snapshot(&dir).await;
                }
            }
            if !self.is_enabled() {
                break;
            }
        }
        if features.key_indexes.of(&self.partition).is_some() {
            features.key_indexes.replicas.borrow_mut().remove(&self.partition.id);
        }
        if let Some((successor, contents)) = self.successor.take().zip(released) {
            let _ = successor.send(ReleasedIndex(contents));
        }
    }

    fn is_enabled(&self) -> bool {
        let partition = &self.partition;
        partition.config().index_keys
            && partition.leadership().role != Role::Removed
            && !partition.log.is_gone()
            && self.successor.borrow().is_none()
    }

    /// Returns the offset below which the index covers the log.
    pub fn indexed_offset(&self) -> i64 {
        let position = self.contents.borrow().position;
        if self.fault.borrow().is_none() && position.is_in(&self.partition.log) { position.offset } else { 0 }
    }

    /// Returns the newest candidates for `key` in `offsets`, which must not be empty. It reads at most one file.
    ///
    /// Returns `None` if the index does not cover the range, or cannot be read.
    async fn candidates(&self, key: Key<'_>, offsets: Range<i64>) -> Option<Candidates> {
        let hash = key.hash();
        while offsets.end <= self.indexed_offset() {
            if let Some(candidates) = self.contents.borrow().buffer.search(hash, &offsets) {
                return Some(candidates);
            }
            let Some(run) = self.contents.borrow().last_run_in(&offsets) else {
                return Some(Candidates { searched_from: offsets.start, offsets: Vec::new() });
            };
            match run.search(&self.partition.log.dir(), hash, &offsets).await {
                Ok(candidates) => return Some(candidates),
                // The run was merged or deleted meanwhile.
                Err(_) if !self.contents.borrow().runs.contains(&run) => {}
                Err(error) => {
                    self.handle_read_error(error);
                    return None;
                }
            }
        }
        None
    }

    /// Has the index rebuilt if `error`, which concerns one of its current runs, is permanent.
    fn handle_read_error(&self, error: io::Error) {
        if log_cache::is_lost(&error) {
            self.fault.replace(Some(error));
            self.watch.mark(0);
        }
    }

    /// Updates this replica's part of the shard's totals.
    fn update_usage(&self, context: &Context) {
        let (contents, log) = (self.contents.borrow(), &self.partition.log);
        let backlog_records = log.high_watermark().0 - contents.position.offset.max(log.start_offset().0);
        let usage = Usage {
            buffered_keys: contents.buffer.len(),
            file_bytes: contents.runs.iter().map(run::Run::file_bytes).sum(),
            backlog_records: backlog_records.max(0) as u64,
        };
        self.set_usage(context, usage);
    }

    fn set_usage(&self, context: &Context, new: Usage) {
        let (old, metrics) = (self.usage.replace(new), &context.shard.metrics);
        self.memory.borrow_mut().resize(new.buffered_keys * limits::BUFFERED_KEY_BYTES);
        metrics.key_index_bytes.change(old.file_bytes, new.file_bytes);
        metrics.key_index_backlog.change(old.backlog_records, new.backlog_records);
    }
}
