//! Everything that a node does with all features: start, metadata changes, moves, measurements and shutdown.
//!
//! Each function destructures [`Features`] without `..`, so a new feature does not compile until every step has
//! considered it. A move between shards calls these functions in order:
//!
//! 1. [`prepare_move`] on the source, while clients are served.
//! 2. [`drain`], once the move is in the source's image.
//! 3. [`release`], once the replica rejects appends.
//! 4. [`adopt`] and then [`start_for_topic`], on the shard that ends up with the replica.
//!
//! | feature | in a move |
//! |---|---|
//! | timers, key index, deduplication | their tasks end, and their state is passed on |
//! | queues | their state is committed, and passed on with its locks |
//! | tiering | it starts again on the target |

use std::rc::Rc;
use std::sync::Arc;

use broker_metadata::image::{MetadataImage, Topic};
use broker_metrics::queues::QueueSeries;
use broker_metrics::timers::TimersByTopic;
use broker_shard::PartitionId;
use broker_shard::partition::{Partition, Role};
use futures_util::future::join4;
use reactor::Priority;

use crate::queue::handover::ReleasedQueues;
use crate::queue::{self, PausedQueues, share_coordinator};
use crate::record_features::dedup::{self, ReleasedWindow};
use crate::record_features::key_index::{self, ReleasedIndex};
use crate::record_features::timers::{self, ReleasedTimers};
use crate::{Features, tiering};

/// The memory that the features of a replica need on any shard, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct Memory {
    /// The deduplication window.
    pub message_id_bytes: usize,
    /// The delivery state of the queues.
    pub queue_bytes: usize,
}

/// The state of a replica's features between two shards.
pub struct Released {
    queues: Option<ReleasedQueues>,
    timers: Option<ReleasedTimers>,
    key_index: Option<ReleasedIndex>,
    message_ids: Option<ReleasedWindow>,
}

/// The latest measurements of a shard's features.
pub struct Observation {
    /// The metrics of all queues on the node. Only one shard has them.
    pub queues: Option<Arc<QueueSeries>>,
    /// The memory of the shard's queues and share coordinators, in bytes.
    pub queue_bytes: usize,
    /// The timers of the partitions that the shard leads.
    pub timers: Arc<TimersByTopic>,
    /// The number of message IDs in the shard's deduplication windows.
    pub message_ids: usize,
}

/// Starts to remove what the features have left behind, once the replicas of the shard's first image are open.
pub fn clean_up(features: &Rc<Features>, image: &Arc<MetadataImage>) {
    let Features { context: _, queues: _, timers: _, deduplication: _, key_indexes: _, tiering: _ } =
        &**features;
    key_index::remove_disabled(features, image);
}

/// Starts the tasks that work for the shard's coordinators, and those that measure, before the shard listens.
pub fn start(features: &Rc<Features>) {
    let Features { context, queues: _, timers: _, deduplication: _, key_indexes: _, tiering: _ } =
        &**features;
    let loading = share_coordinator::run_maintenance(Rc::clone(context));
    reactor::spawn(Priority::Latency, "queue-loads", loading).detach();
    reactor::spawn(Priority::Latency, "queue-jobs", queue::lifecycle::run_jobs(Rc::clone(context))).detach();
    let sync = queue::group_topics::run_sync(Rc::clone(context));
    reactor::spawn(Priority::Latency, "group-topics", sync).detach();
    queue::metrics::spawn(features);
    queue::retention::register(context);
    if context.config.admin_address.is_some() {
        timers::metrics::spawn(features);
    }
}

/// Starts the work that must not happen if the node fails to start, such as writes to the bucket.
pub fn on_listening(features: &Rc<Features>) {
    let Features { context: _, queues: _, timers: _, deduplication: _, key_indexes: _, tiering: _ } =
        &**features;
    tiering::start(features);
}

/// Starts or stops the features of a topic's open replicas. Call this whenever the topic changes.
pub async fn start_for_topic(features: &Rc<Features>, topic: &Topic) {
    // Queues and deduplication windows are loaded when they are first used.
    let Features { context: _, queues: _, timers: _, deduplication: _, key_indexes: _, tiering: _ } =
        &**features;
    timers::start_for_topic(features, topic).await;
    key_index::update_for_topic(features, topic).await;
    tiering::start_for_topic(features, topic).await;
}

/// Applies the shard's next image, after its topic changes and before requests can see it.
pub async fn apply_image(features: &Features, image: &MetadataImage) {
    let Features { context: _, queues: _, timers: _, deduplication: _, key_indexes: _, tiering: _ } =
        features;
    tiering::update_pointers(features, image).await;
}

/// Starts to finish the work on a partition that a planned leader change would interrupt. Returns `None` if there is
/// none. New work is held back until the future's result is dropped.
pub fn prepare_handover(
    features: &Features,
    id: PartitionId,
) -> Option<impl Future<Output = PausedQueues> + use<>> {
    // The next leader derives the state of the others from the log or from the metadata.
    let Features { context: _, queues, timers: _, deduplication: _, key_indexes: _, tiering: _ } = features;
    queues.prepare_handover(id)
}

/// Checks that the features let a replica leave this shard.
///
/// # Errors
/// Returns the reason why the replica cannot move now.
pub fn prepare_move(features: &Features, partition: &Partition) -> Result<(), &'static str> {
    let Features { context: _, queues: _, timers: _, deduplication: _, key_indexes: _, tiering: _ } =
        features;
    if partition.leadership().role == Role::Leader && partition.is_behind_bucket() {
        return Err("its log is being reconciled with the bucket");
    }
    Ok(())
}

/// Returns the memory that a replica would take along in a move.
pub fn memory_of(features: &Features, id: PartitionId) -> Memory {
    // Timers and the key index write more to disk if they are short of memory. Uploads share one budget.
    let Features { context: _, queues, timers: _, deduplication, key_indexes: _, tiering: _ } = features;
    Memory { message_id_bytes: deduplication.bytes_of(id), queue_bytes: queues.bytes_of(id) }
}

/// Commits the state that a leaving replica keeps in other partitions. This waits for as long as the share coordinator
/// is unavailable, and is cancel-safe.
pub async fn drain(features: &Features, id: PartitionId) {
    let Features { context: _, queues, timers: _, deduplication: _, key_indexes: _, tiering: _ } = features;
    queues.commit(id).await;
}

/// Ends the features of a replica that rejects appends. Returns once nothing else writes to its directory.
pub async fn release(features: &Features, partition: &Rc<Partition>) -> Released {
    let Features { context: _, queues, timers: _, deduplication: _, key_indexes: _, tiering: _ } = features;
    tiering::release(features, partition.id);
    let (queues, timers, key_index, message_ids) = join4(
        queues.release(partition.id),
        timers::release(features, partition),
        key_index::release(features, partition),
        dedup::release(features, partition.id),
    )
    .await;
    Released { queues, timers, key_index, message_ids }
}

/// Continues the features of a replica that is now in this shard, with the leadership in which it was released.
pub fn adopt(features: &Rc<Features>, partition: &Rc<Partition>, released: Released) {
    // `start_for_topic` resumes tiering.
    let Features { context: _, queues: _, timers: _, deduplication: _, key_indexes: _, tiering: _ } =
        &**features;
    let Released { queues, timers, key_index, message_ids } = released;
    if let Some(released) = queues {
        queue::handover::adopt(features, partition, released);
    }
    if let Some(released) = timers {
        timers::adopt(features, partition, released);
    }
    if let Some(released) = key_index {
        key_index::adopt(features, partition, released);
    }
    if let Some(released) = message_ids {
        dedup::adopt(features, partition, released);
    }
}

/// Returns the latest measurements, for a snapshot of the shard's metrics.
pub fn observe(features: &Features) -> Observation {
    // The key index and tiering update the shard's metrics themselves.
    let Features { context: _, queues, timers, deduplication, key_indexes: _, tiering: _ } = features;
    Observation {
        queues: queues.series(),
        queue_bytes: queues.used_bytes(),
        timers: timers.gauges(),
        message_ids: deduplication.id_count(),
    }
}

/// Stops the features, once the shard's shutdown has begun.
pub fn stop(features: &Features) {
    // The tasks of the others watch the shutdown signal.
    let Features { context: _, queues, timers: _, deduplication: _, key_indexes: _, tiering: _ } = features;
    queues.stop_all();
}
