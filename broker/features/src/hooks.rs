//! Serves the calls that `broker_server` makes to the features.

use std::rc::Rc;

use broker_server::hooks::FeatureHooks;
use broker_shard::PartitionId;
use broker_shard::error_codes::AppendError;
use broker_shard::partition::{AppendHandle, AppendOptions, Partition};
use broker_shard::queues::QueueRequest;
use broker_shard::rpc::ShardResponse;
use broker_shard::validate::PreparedBatch;
use futures_util::future::LocalBoxFuture;

use crate::record_features::timers::marking;
use crate::{Features, queue, tiering};

impl FeatureHooks for Features {
    fn inspect_and_append<'a>(
        self: Rc<Self>,
        partition: &'a Rc<Partition>,
        batch: &'a PreparedBatch,
        options: AppendOptions,
    ) -> LocalBoxFuture<'a, Result<AppendHandle, AppendError>> {
        Box::pin(async move { marking::inspect_and_append(&self, partition, batch, options).await })
    }

    fn serve_queue_request(
        self: Rc<Self>,
        request: Box<QueueRequest>,
    ) -> LocalBoxFuture<'static, Option<ShardResponse>> {
        Box::pin(async move { Some(ShardResponse::Queue(Box::new(queue::serve(&self, *request).await))) })
    }

    fn consumed_offset(self: Rc<Self>, partition: PartitionId) -> LocalBoxFuture<'static, Option<i64>> {
        Box::pin(async move { queue::retention::consumed_offset(&self, partition).await })
    }

    fn has_bucket_fault(&self) -> bool {
        tiering::has_bucket_fault(self)
    }
}
