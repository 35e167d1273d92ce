//! The state of one shard: its partitions, its resource limits and the current metadata image.

mod early_acks;
mod log_sizes;
mod moves;
mod on_demand;

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use broker_bucket::Bucket;
use broker_config::ids::ShardId;
use broker_config::memory::MemoryScale;
use broker_config::running::DynamicSettings;
use broker_config::topic_config::TopicConfig;
use broker_filter::Filter;
use broker_ledger::{Budget, Ledger};
use broker_metadata::acls::AclGeneration;
use broker_metadata::client_quotas::{EffectiveQuota, Quota};
use broker_metadata::image::MetadataImage;
use broker_metadata::session::Session;
use broker_metadata::view::{PartitionAccess, View};
use broker_metrics::Metrics;
use broker_metrics::discards::{Discards, Reason, Resource};
use indexmap::IndexMap;
use reactor::resource::{FairSemaphore, TokenBucket};
use reactor::sync::{Notify, Semaphore};
use reactor::{BufferPool, PoolBuffer};
use storage::Store;
use storage::limits::{TRICKLE_BYTES_MAX, TRICKLE_PERIOD};
use storage::types::LeaderEpoch;
use wire::kafka::error_code::ErrorCode;
use wire::kafka::types::Uuid;

use super::PartitionId;
use super::budgets::fetch_backoff::FetchBackoff;
use super::budgets::log_rate_limiter::LogRateLimiter;
use super::budgets::memory::ShardMemory;
use super::budgets::requests::RequestBudget;
use super::budgets::validation_limiter::ValidationLimiter;
use super::partition::{Leadership, Partition, Role};
use super::rejected_batches::RejectedBatches;
use crate::limits;
use crate::remote::RemoteReader;
pub use early_acks::EarlyAckGate;
pub use log_sizes::{LogSelection, LogSize, OTHER_LOGS};
pub use moves::{GatePass, MoveStamp};
pub use on_demand::{OpenReplica, can_open_on_demand};

/// The data plane of one core.
pub struct Shard {
    /// The shard's index within the node.
    pub index: ShardId,
    /// The shard's commit log and partition logs.
    pub store: Store,
    /// The shard's metrics.
    pub metrics: Metrics,
    /// Counts the messages that the shard discards.
    pub discards: Rc<Discards>,
    /// The shard's memory budgets, and who holds them.
    pub ledger: Rc<Ledger>,
    /// The pools for the frames and working memory of requests.
    pub request_budget: Rc<RequestBudget>,
    /// The pools for what requests hold while they wait, and for their responses.
    pub memory: ShardMemory,
    /// Pooled receive buffers for large frames.
    frame_buffers: Rc<BufferPool>,
    /// The allowance for frames that use the heap, so that a trickle does not make the pool resident.
    unpooled_frames: TokenBucket,
    /// Limits expensive validation of produced batches. See [`super::validate`].
    pub validation_limiter: ValidationLimiter,
    /// Lets one request at a time build a large response.
    pub(crate) large_responses: Rc<FairSemaphore>,
    /// Limits how many reads filter records at the same time.
    pub filtered_reads: Rc<FairSemaphore>,
    /// Bounds the in-memory record bytes that are pinned by responses being sent.
    pub pinned_records: Semaphore,
    /// Computes the backoff of parked fetches that were woken but still have too few records.
    pub fetch_backoff: FetchBackoff,
    /// Rate-limits log messages that clients can trigger.
    pub log_limiter: LogRateLimiter,
    /// The rejected batches of idempotent producers, which later batches must not overtake.
    pub rejected_batches: RejectedBatches,
    /// Whether the shard may acknowledge records before they are synced.
    pub early_ack_gate: EarlyAckGate,
    /// The extra time that [`Self::disk_timeout`] grants. It is zero unless most nodes of a cluster have slow disks.
    pub disk_allowance: Cell<Duration>,
    /// Held while an image is applied to the replicas, and while a move removes or adds one.
    pub replicas_lock: Semaphore,
    image: RefCell<Arc<MetadataImage>>,
    /// Notified for each image, and when a gate opens.
    image_changed: Notify,
    locations: moves::Locations,
    partitions: RefCell<IndexMap<PartitionId, Rc<Partition>>>,
    on_demand: on_demand::OnDemand,
    remote_reader: OnceCell<Rc<RemoteReader>>,
}

/// A partition that this node leads, as resolved from the metadata image.
pub struct ResolvedPartition {
    /// The topic ID and partition index. The topic is a view only if the requested operation allows that.
    pub id: PartitionId,
    /// The shard that owns the partition.
    pub shard: ShardId,
    /// The current leader epoch.
    pub leader_epoch: LeaderEpoch,
    /// The topic's configuration.
    pub config: Arc<TopicConfig>,
}

impl Shard {
    /// Creates a shard with no partitions, using the metadata image that the node started with.
    /// `frame_bytes_max` is `socket.request.max.bytes`.
    pub fn new(
        index: ShardId,
        store: Store,
        image: Arc<MetadataImage>,
        frame_bytes_max: u64,
        scale: MemoryScale,
    ) -> Shard {
        let ledger = Rc::new(Ledger::new(scale));
        Shard {
            index,
            metrics: Metrics::default(),
            discards: Rc::default(),
            request_budget: Rc::new(RequestBudget::new(&ledger, frame_bytes_max)),
            memory: ShardMemory::new(&ledger),
            frame_buffers: BufferPool::new(
                limits::FRAME_BUFFER_BYTES,
                limits::FRAME_BUFFERS_BYTES_MAX,
                limits::FRAME_BUFFERS_READY,
            ),
            unpooled_frames: TokenBucket::new(
                TRICKLE_BYTES_MAX as f64 / TRICKLE_PERIOD.as_secs_f64(),
                TRICKLE_BYTES_MAX as f64,
            ),
            validation_limiter: ValidationLimiter::new(
                store.large_decompression(),
                Budget::Write.tiers_at(scale),
            ),
            large_responses: FairSemaphore::new(1),
            filtered_reads: FairSemaphore::new(limits::FILTERED_READS_MAX.count()),
            pinned_records: Semaphore::new(ledger.limit(Budget::PinnedRecords) as u64),
            fetch_backoff: FetchBackoff::default(),
            log_limiter: LogRateLimiter::default(),
            rejected_batches: RejectedBatches::default(),
            early_ack_gate: EarlyAckGate::default(),
            disk_allowance: Cell::default(),
            image: RefCell::new(image),
            image_changed: Notify::new(),
            replicas_lock: Semaphore::new(1),
            locations: moves::Locations::default(),
            partitions: RefCell::default(),
            on_demand: on_demand::OnDemand::default(),
            remote_reader: OnceCell::new(),
            ledger,
            store,
        }
    }

    /// Extends a timeout for something that waits for disks, such as a commit, while they are slow.
    pub fn disk_timeout(&self, timeout: Duration) -> Duration {
        timeout + self.disk_allowance.get()
    }

    /// Connects the shard to the node's object storage, with a cache of `cache_bytes` bytes for tiered records.
    pub fn set_bucket(self: &Rc<Self>, bucket: Bucket, cache_bytes: usize) {
        assert_eq!(self.partition_count(), 0, "the bucket must be set before any partition is opened");
        self.remote_reader
            .get_or_init(|| Rc::new(RemoteReader::new(Rc::downgrade(self), bucket, cache_bytes)));
    }

    /// Returns the node's object storage, or `None` if `remote.log.storage.url` is not set.
    pub fn bucket(&self) -> Option<Bucket> {
        self.remote_reader.get().map(|reader| reader.bucket.clone())
    }

    /// Allocates a buffer for a frame. A pooled buffer also has space for the data that follows the frame.
    pub fn frame_buffer(&self, frame_bytes: usize) -> PoolBuffer {
        self.pooled_frame_buffer(frame_bytes).unwrap_or_else(|| PoolBuffer::plain(frame_bytes))
    }

    /// Like [`Self::frame_buffer`], but returns `None` instead of allocating outside the bounded pool.
    pub fn pooled_frame_buffer(&self, frame_bytes: usize) -> Option<PoolBuffer> {
        let uses_pool = frame_bytes <= limits::FRAME_BUFFER_BYTES
            && !self.unpooled_frames.try_take(frame_bytes as f64, reactor::now());
        if uses_pool { self.frame_buffers.take(limits::FRAME_BUFFER_BYTES) } else { None }
    }

    /// Returns the pooled frame buffers to the kernel if they have not been needed for a while.
    pub async fn release_idle_frame_buffers(&self) {
        let pool = &self.frame_buffers;
        while pool.last_used().is_some_and(|at| at.elapsed() >= limits::FRAME_BUFFERS_IDLE_TIMEOUT)
            && pool.shrink_step()
        {
            reactor::yield_if_needed().await;
        }
    }

    /// Returns the most recently applied metadata image.
    pub fn image(&self) -> Arc<MetadataImage> {
        self.image.borrow().clone()
    }

    /// Returns the party that is charged for the memory of a partition: its innermost namespace, or else the broker.
    pub fn memory_owner(&self, partition: PartitionId) -> broker_ledger::Owner {
        let image = self.image();
        let topic = image.topic_by_id(&partition.topic);
        let namespace = topic.and_then(|topic| image.namespaces().containing(&topic.name).last());
        namespace
            .map_or(broker_ledger::Owner::BROKER, |namespace| self.ledger.namespace_owner(&namespace.name))
    }

    /// Counts records that the topic with this ID has lost, unless it holds the broker's own state.
    pub fn count_discards(&self, reason: Reason, topic: Uuid, records: u64) {
        if records > 0
            && let Some(topic) = self.image.borrow().topic_by_id(&topic).filter(|topic| !topic.internal)
        {
            self.discards.count(reason, Resource::topic(&topic.name), records);
        }
    }

    /// Runs `deletion`, and counts the offsets by which the partition's log start offset advances as discarded records.
    pub async fn count_deletion<T>(
        &self,
        reason: Reason,
        partition: &Partition,
        deletion: impl Future<Output = T>,
    ) -> T {
        let start = partition.log_start_offset();
        let result = deletion.await;
        self.count_discards(reason, partition.id.topic, (partition.log_start_offset() - start).max(0) as u64);
        result
    }

    /// Returns the version of the most recently applied metadata image.
    pub fn image_version(&self) -> u64 {
        self.image.borrow().version()
    }

    /// Calls `f` with the client's view of the current image. Unlike [`Self::image`], this does not touch the
    /// reference count that all shards share.
    pub fn with_view<T>(&self, session: &Session, f: impl FnOnce(View<'_>) -> T) -> T {
        f(self.image.borrow().view_for(session))
    }

    /// Like [`Self::with_view`], for the whole image.
    pub fn with_image<T>(&self, f: impl FnOnce(&MetadataImage) -> T) -> T {
        f(&self.image.borrow())
    }

    /// Returns the edition of the current image's ACLs, which can be compared to detect changes.
    pub fn acl_edition(&self) -> AclGeneration {
        self.image.borrow().acls().generation()
    }

    /// Returns whether a topic with this ID exists.
    pub fn has_topic_id(&self, id: &Uuid) -> bool {
        self.image.borrow().has_topic_id(id)
    }

    /// Applies the next metadata image.
    pub fn set_image(&self, image: Arc<MetadataImage>) {
        let previous = self.image.replace(image);
        assert!(
            previous.version() <= self.image.borrow().version(),
            "metadata images must be applied in order"
        );
        self.on_demand.ahead_of_image.take();
        self.forget_settled_locations();
        self.image_changed.notify_all();
    }

    /// Waits until this shard has applied the image with `version` or a later one.
    pub async fn wait_for_image(&self, version: u64) {
        while self.image.borrow().version() < version {
            self.image_changed.notified().await;
        }
    }

    /// Returns the current broker settings, including dynamic changes.
    pub fn dynamic_settings(&self) -> Arc<DynamicSettings> {
        self.image.borrow().running().clone()
    }

    /// Returns the quota that applies to a client, if any.
    pub fn client_quota<'a>(
        &self,
        session: &'a Session,
        client_id: &'a str,
        quota: Quota,
    ) -> Option<EffectiveQuota<'a>> {
        self.image.borrow().client_quotas().for_client(session.principal.user()?, client_id, quota)
    }

    /// Returns the partition with this ID, if the shard has a replica of it. Opens the replica if this is its
    /// first use.
    pub fn partition(&self, id: PartitionId) -> Option<Rc<Partition>> {
        self.partition_if_open(id).or_else(|| self.open_on_demand(id))
    }

    /// Like [`Self::partition`], but ignores a replica that is [not open yet](can_open_on_demand).
    pub fn partition_if_open(&self, id: PartitionId) -> Option<Rc<Partition>> {
        self.partitions.borrow().get(&id).cloned()
    }

    /// Like [`Self::partition`], but `id` may also belong to a view. The result is then the partition of its source,
    /// with the filter that every read must apply.
    pub fn partition_or_source(&self, id: PartitionId) -> Option<(Rc<Partition>, Option<Filter>)> {
        if let Some(partition) = self.partition(id) {
            return Some((partition, None));
        }
        let image = self.image.borrow();
        let view = &image.topic_by_id(&id.topic)?.config;
        let source = image.topic(view.view_source.as_ref()?)?;
        Some((self.partition(PartitionId { topic: source.id, ..id })?, Some(view.view_filter.clone()?)))
    }

    /// Returns the number of open partitions on this shard.
    pub fn partition_count(&self) -> usize {
        self.partitions.borrow().len()
    }

    /// Returns all open partitions without yielding. Code that runs while clients are being served
    /// should iterate with [`Self::partition_at`] instead.
    pub fn partitions(&self) -> Vec<Rc<Partition>> {
        self.partitions.borrow().values().cloned().collect()
    }

    /// Returns the partition at `index`, for iteration with yields in between. Indexes change when partitions
    /// are removed.
    pub fn partition_at(&self, index: usize) -> Option<Rc<Partition>> {
        self.partitions.borrow().get_index(index).map(|(_, partition)| partition.clone())
    }

    /// Removes a partition from the shard. Tasks that wait for its high watermark fail.
    pub fn remove(&self, id: PartitionId) {
        if let Some(partition) = self.unlist(id) {
            partition.set_leadership(Leadership { role: Role::Removed, ..partition.leadership() });
        }
    }

    /// Takes a partition out of the shard's map without changing it.
    pub(crate) fn unlist(&self, id: PartitionId) -> Option<Rc<Partition>> {
        self.partitions.borrow_mut().swap_remove(&id)
    }

    /// Adds a partition to the shard.
    pub fn insert(&self, partition: Rc<Partition>) {
        if let Some(reader) = self.remote_reader.get() {
            partition.set_remote_reader(reader);
        }
        let previous = self.partitions.borrow_mut().insert(partition.id, partition);
        assert!(previous.is_none(), "a shard has at most one replica of a partition");
    }

    /// Looks up a partition in the metadata image and authorizes the requested operation.
    ///
    /// # Errors
    /// Fails if the partition does not exist, the client is not authorized, or this node is not the leader.
    pub fn resolve(
        &self,
        session: &Session,
        requested: PartitionAccess<'_>,
    ) -> Result<ResolvedPartition, ErrorCode> {
        let image = self.image.borrow();
        let (topic, partition) =
            image.view_for(session).find_partition(requested).map_err(|denied| denied.code)?;
        let Some(leader) = image.live_leader(partition).filter(|leader| leader.node == image.local_node())
        else {
            return Err(ErrorCode::NotLeaderOrFollower);
        };
        Ok(ResolvedPartition {
            id: PartitionId { topic: topic.id, index: requested.index },
            shard: self.location_of(&image, leader),
            leader_epoch: partition.leader_epoch,
            config: topic.config.clone(),
        })
    }
}
