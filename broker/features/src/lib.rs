//! The features that keep state of their own for a partition, beside its log.
//!
//! - [`queue`] delivers single records to competing consumers: share groups, AMQP queues and RocketMQ's POP consumers.
//! - [`record_features`] has delayed records, half messages, deduplication, the key index and queries.
//! - [`tiering`] moves old records to a bucket.
//!
//! [`Features`] holds their state on one shard. The node starts, moves and stops them only through
//! [`lifecycle`], and `broker_server` calls them only through its [hooks](broker_server::hooks).
//!
//! To add a feature, give it a field in [`Features`]. Every step of the lifecycle then fails to compile until it says
//! what happens to the new feature.
#![forbid(unsafe_code)]

mod hooks;
pub mod lifecycle;
pub mod limits;
pub mod queue;
pub mod record_features;
pub mod tiering;

use std::any::Any;
use std::rc::Rc;

use broker_config::ids::ShardId;
use broker_server::context::Context;
use broker_shard::mesh::ShardGone;
use futures_util::future::OptionFuture;

use crate::queue::Queues;
use crate::record_features::dedup::Deduplication;
use crate::record_features::key_index::KeyIndexes;
use crate::record_features::timers::Timers;
use crate::tiering::Tiering;

/// The state of all features on one shard.
pub struct Features {
    /// The shard.
    pub context: Rc<Context>,
    /// The queues of the partitions that this shard leads.
    pub queues: Queues,
    /// The delayed records and half messages of this shard's replicas.
    pub timers: Timers,
    /// The recent message IDs of the partitions that this shard leads.
    pub deduplication: Deduplication,
    /// The key indexes of this shard's replicas.
    key_indexes: KeyIndexes,
    /// The uploads of this shard's tiered partitions.
    tiering: Tiering,
}

impl Features {
    /// Creates the state of a shard, and registers its hooks. The caller must keep the result for as long as the shard
    /// runs. `queue_bytes` counts the memory of the queues together with that of the shard's share coordinators.
    pub fn new(context: &Rc<Context>, queue_bytes: Rc<reactor::resource::PooledUsage>) -> Rc<Self> {
        let features = Rc::new(Self {
            context: Rc::clone(context),
            queues: Queues::new(queue_bytes),
            timers: Timers::default(),
            deduplication: Deduplication::default(),
            key_indexes: KeyIndexes::default(),
            tiering: Tiering::default(),
        });
        context.hooks.register(Rc::<Self>::downgrade(&features));
        features
    }

    /// Returns the features of a shard, unless it has stopped. This is for calls that arrive with only a [`Context`].
    /// A front end keeps its own reference.
    pub fn of(context: &Context) -> Option<Rc<Self>> {
        let features: Rc<dyn Any> = context.hooks.get()?;
        features.downcast().ok()
    }

    /// Like [`Context::on_shard`], with the features of the target.
    pub async fn on_shard<T, F, Fut>(&self, target: ShardId, work: F) -> Result<T, ShardGone>
    where
        T: Send + 'static,
        F: FnOnce(Rc<Self>) -> Fut + Send + 'static,
        Fut: Future<Output = T> + 'static,
    {
        let work = move |context: Rc<Context>| OptionFuture::from(Self::of(&context).map(work));
        self.context.on_shard(target, work).await?.ok_or(ShardGone)
    }

    /// Like [`Context::on_shard_uncounted`], with the features of the target.
    pub async fn on_shard_uncounted<T, F, Fut>(&self, target: ShardId, work: F) -> Result<T, ShardGone>
    where
        T: Send + 'static,
        F: FnOnce(Rc<Self>) -> Fut + Send + 'static,
        Fut: Future<Output = T> + 'static,
    {
        let work = move |context: Rc<Context>| OptionFuture::from(Self::of(&context).map(work));
        self.context.on_shard_uncounted(target, work).await?.ok_or(ShardGone)
    }
}
