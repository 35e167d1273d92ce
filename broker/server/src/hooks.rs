//! The calls from this crate to queues, record features and tiering, whose crate depends on this one.
//!
//! A batch without reserved headers makes none of these calls.

use std::any::Any;
use std::cell::OnceCell;
use std::rc::{Rc, Weak};

use broker_shard::PartitionId;
use broker_shard::error_codes::AppendError;
use broker_shard::partition::{AppendHandle, AppendOptions, Partition};
use broker_shard::queues::QueueRequest;
use broker_shard::rpc::ShardResponse;
use broker_shard::validate::PreparedBatch;
use futures_util::future::LocalBoxFuture;

/// What this crate needs from the features of a shard.
pub trait FeatureHooks: Any {
    /// Decodes a batch with reserved headers, marks the records that must be hidden, and appends it.
    fn inspect_and_append<'a>(
        self: Rc<Self>,
        partition: &'a Rc<Partition>,
        batch: &'a PreparedBatch,
        options: AppendOptions,
    ) -> LocalBoxFuture<'a, Result<AppendHandle, AppendError>>;

    /// Serves a request about queues from a shard of any node.
    fn serve_queue_request(
        self: Rc<Self>,
        request: Box<QueueRequest>,
    ) -> LocalBoxFuture<'static, Option<ShardResponse>>;

    /// Returns the furthest offset that a group has committed in a partition, or `None` if a coordinator is unavailable.
    /// It is `i64::MAX` if the topic has queues, which keep their own progress.
    fn consumed_offset(self: Rc<Self>, partition: PartitionId) -> LocalBoxFuture<'static, Option<i64>>;

    /// Returns whether the cluster has tiered records, and this node cannot use their bucket.
    fn has_bucket_fault(&self) -> bool;
}

/// The features of one shard. The reference is weak, because they own the shard's context.
#[derive(Default)]
pub struct Hooks(OnceCell<Weak<dyn FeatureHooks>>);

impl Hooks {
    /// Sets the features. This must precede the opening of the shard's first replica.
    pub fn register(&self, features: Weak<dyn FeatureHooks>) {
        assert!(self.0.set(features).is_ok(), "a shard registers its features once");
    }

    /// Returns the features, unless the shard has stopped.
    pub fn get(&self) -> Option<Rc<dyn FeatureHooks>> {
        self.0.get()?.upgrade()
    }
}
