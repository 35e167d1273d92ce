//! Requests moves of this node's replicas between the shards of a disk, and lets calls follow them.
//!
//! The driver that performs the moves is a task of [`DRIVER_SHARD`]. It is in the node crate, because it calls every
//! layer that keeps state for a partition.

use std::rc::Rc;

use broker_config::ids::ShardId;
use broker_shard::PartitionId;
use broker_shard::mesh::ShardGone;
use futures_channel::oneshot;
use reactor::sync;
use wire::kafka::ErrorCode;

use crate::append::call::ProduceCall;
use crate::context::Context;
pub use crate::move_state::{MoveError, MoveRecord, MoveRequest, Moved, Moves};

/// The shard that drives the node's moves, and that has their [list](Moves::recent) and metrics.
pub const DRIVER_SHARD: ShardId = ShardId(0);

/// Moves this node's replica of each partition to the given shard, and returns the results in the same order.
///
/// Any shard may call this. Calls are served one at a time, and continue if their future is dropped. `reason` appears
/// in the log and as a label of the metrics.
pub async fn move_partitions(
    context: &Rc<Context>,
    moves: Vec<(PartitionId, ShardId)>,
    reason: &'static str,
) -> Vec<Result<Moved, MoveError>> {
    let count = moves.len();
    let request = move |driver: Rc<Context>| async move {
        let (results_tx, results_rx) = sync::oneshot();
        driver.moves.requests.push(MoveRequest { moves, reason, results_tx }).await.ok()?;
        results_rx.await.ok()
    };
    let results = context.on_shard_uncounted(DRIVER_SHARD, request).await;
    results.ok().flatten().unwrap_or_else(|| vec![Err(MoveError::Stopping); count])
}

/// Waits until `owner` has staged every batch that this shard has routed to it so far. The batches of the owner's own
/// connections count as [appends in progress](broker_shard::partition::Partition::begin_append) instead.
pub async fn wait_for_batches_in_flight(context: &Context, owner: ShardId) {
    if owner != context.shard.index {
        context.shard.wait_for_passes().await;
        let (reached_tx, reached_rx) = oneshot::channel();
        // A stopped shard drops the barrier, and stages nothing more.
        let _ = context.produce_mesh.send(owner, ProduceCall::Barrier(reached_tx)).await;
        let _ = reached_rx.await;
    }
}

impl Context {
    /// Runs `work` on the shard that holds this node's replica of a partition. If it fails with
    /// `NOT_LEADER_OR_FOLLOWER` because the replica has moved, it runs again on the new shard.
    ///
    /// # Errors
    /// Fails like `work`, and with `NOT_LEADER_OR_FOLLOWER` if the node has no replica or the shard has stopped.
    pub async fn on_owner<T, F, Fut>(self: &Rc<Self>, id: PartitionId, work: F) -> Result<T, ErrorCode>
    where
        T: Send + 'static,
        F: FnOnce(Rc<Context>) -> Fut + Clone + Send + 'static,
        Fut: Future<Output = Result<T, ErrorCode>> + 'static,
    {
        self.follow_moves(id, move |owner| self.on_shard(owner, work.clone())).await
    }

    /// Like [`Self::on_owner`], but cancels `work` if the returned future is dropped.
    pub async fn on_owner_cancelable<T, F, Fut>(
        self: &Rc<Self>,
        id: PartitionId,
        work: F,
    ) -> Result<T, ErrorCode>
    where
        T: Send + 'static,
        F: FnOnce(Rc<Context>) -> Fut + Clone + Send + 'static,
        Fut: Future<Output = Result<T, ErrorCode>> + 'static,
    {
        self.follow_moves(id, move |owner| self.on_shard_cancelable(owner, work.clone())).await
    }

    async fn follow_moves<T, Fut>(
        &self,
        id: PartitionId,
        call: impl Fn(ShardId) -> Fut,
    ) -> Result<T, ErrorCode>
    where
        Fut: Future<Output = Result<Result<T, ErrorCode>, ShardGone>>,
    {
        let mut owner = self.shard.holder_of(id);
        while let Some(shard) = owner {
            let stamp = self.shard.move_stamp();
            match call(shard).await {
                Ok(Err(ErrorCode::NotLeaderOrFollower)) => {
                    owner = self.shard.owner_after_move(id, stamp).await;
                }
                Ok(result) => return result,
                Err(ShardGone) => break,
            }
        }
        Err(ErrorCode::NotLeaderOrFollower)
    }
}
