//! The group runtimes of one shard: one for each `__consumer_offsets` partition that the shard leads.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use async_channel::{Receiver, Sender};
use broker_metadata::image::MetadataImage;
use broker_shard::partition::Partition;
use broker_shard::shard::Shard;
use reactor::resource::FairSemaphore;
use reactor::sync::Notify;
use wire::kafka::Uuid;

use super::group::consumer::Catalog;
use super::jobs::JobScheduler;
use super::runtime::{GroupRuntime, QueueJob};
use super::{GroupMemory, GroupPolicy, TopicSource, limits};

/// State shared by the group runtimes of a shard.
pub struct Shared {
    pub(super) policy: GroupPolicy,
    pub(super) memory: Rc<GroupMemory>,
    pub(super) jobs: JobScheduler,
    /// The jobs for [`GroupRuntimes::next_queue_job`]. Each is charged to the group memory, which bounds them.
    pub(super) queue_jobs: (Sender<QueueJob>, Receiver<QueueJob>),
    /// Limits the in-flight bytes of heavy writers. See [`GroupRuntime::acquire_commit_permit`].
    pub(super) heavy_commits: Rc<FairSemaphore>,
    /// The source of topic metadata. `None` in some tests.
    pub(super) shard: Option<Rc<Shard>>,
    is_listening: Cell<bool>,
    listening: Notify,
}

impl TopicSource for Shard {
    fn topic_exists(&self, _name: &str, id: &Uuid) -> bool {
        self.has_topic_id(id)
    }

    fn catalog(&self) -> Arc<dyn Catalog> {
        self.image()
    }
}

impl Shared {
    /// Creates the shared state for one shard. Without a `shard`, deleted topics are not detected.
    pub fn new(policy: GroupPolicy, bytes_max: usize, shard: Option<Rc<Shard>>) -> Rc<Shared> {
        Rc::new(Shared {
            policy,
            memory: GroupMemory::new(bytes_max),
            jobs: JobScheduler::new(),
            queue_jobs: async_channel::unbounded(),
            heavy_commits: FairSemaphore::new(limits::HEAVY_COMMIT_BYTES_MAX),
            shard,
            is_listening: Cell::new(false),
            listening: Notify::new(),
        })
    }

    /// Lets the runtimes serve, because clients can now reach the node.
    ///
    /// A runtime loads its log before that, but starts no timer. Otherwise the sessions of its members would expire
    /// while a slower shard is still recovering.
    pub fn on_listening(&self) {
        self.is_listening.set(true);
        self.listening.notify_all();
    }

    pub(super) async fn wait_until_listening(&self) {
        while !self.is_listening.get() {
            self.listening.notified().await;
        }
    }

    /// Returns the current metadata image, if there is a shard.
    pub(super) fn topics(&self) -> Option<Arc<MetadataImage>> {
        self.shard.as_ref().map(|shard| shard.image())
    }
}

/// The group runtimes of one shard, by partition index.
pub struct GroupRuntimes {
    shared: Rc<Shared>,
    runtimes: RefCell<BTreeMap<i32, Rc<GroupRuntime>>>,
}

impl GroupRuntimes {
    /// Creates an empty set of runtimes.
    pub fn new(shared: Rc<Shared>) -> GroupRuntimes {
        GroupRuntimes { shared, runtimes: RefCell::default() }
    }

    /// Starts a runtime for `partition` unless one is running.
    ///
    /// If the log may already contain records, `topics` must be the current metadata.
    pub fn start(&self, partition: &Rc<Partition>, topics: Option<Arc<MetadataImage>>) {
        self.runtimes
            .borrow_mut()
            .entry(partition.id.index)
            .or_insert_with(|| GroupRuntime::start(partition.clone(), self.shared.clone(), topics));
    }

    /// See [`Shared::on_listening`].
    pub fn on_listening(&self) {
        self.shared.on_listening();
    }

    /// Returns the runtime of a partition, if this shard leads it.
    pub fn get(&self, index: i32) -> Option<Rc<GroupRuntime>> {
        self.runtimes.borrow().get(&index).cloned()
    }

    /// Returns all runtimes.
    pub fn all(&self) -> Vec<Rc<GroupRuntime>> {
        self.runtimes.borrow().values().cloned().collect()
    }

    /// Returns the number of groups across all runtimes.
    pub fn group_count(&self) -> usize {
        self.runtimes.borrow().values().map(|runtime| runtime.group_count()).sum()
    }

    /// Returns the scheduler for long-running consumer group work.
    pub fn jobs(&self) -> &JobScheduler {
        &self.shared.jobs
    }

    /// Waits for the next job that needs the leaders of other partitions. Returns `None` after a shutdown.
    pub async fn next_queue_job(&self) -> Option<QueueJob> {
        self.shared.queue_jobs.1.recv().await.ok()
    }

    /// Returns the group memory budget of the shard.
    pub fn memory(&self) -> &GroupMemory {
        &self.shared.memory
    }

    /// Schedules the creation of queues on partitions that were added to topics of share groups.
    pub fn on_partitions_added(&self) {
        // The same sweep does both.
        self.on_topics_deleted();
    }

    /// Schedules the removal of offsets after topics were deleted from the shard's metadata image.
    pub fn on_topics_deleted(&self) {
        for runtime in self.runtimes.borrow().values() {
            runtime.on_topics_deleted();
        }
    }

    /// Stops the runtime of a partition, if there is one, after leadership loss.
    pub fn stop(&self, index: i32) {
        let runtime = self.runtimes.borrow_mut().remove(&index);
        if let Some(runtime) = runtime {
            runtime.stop();
        }
    }

    /// Stops all runtimes when the shard shuts down.
    pub fn stop_all(&self) {
        self.shared.queue_jobs.0.close();
        for runtime in self.runtimes.take().into_values() {
            runtime.stop();
        }
    }
}
