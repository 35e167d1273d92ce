//! Requests moves of this node's replicas between the shards of a disk, and lets calls follow them (decision 0123).
//!
//! The driver that performs the moves is a task of [`DRIVER_SHARD`]. It is in the node crate, because it calls every
//! layer that keeps state for a partition.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use broker_config::ids::ShardId;
use broker_controller::commands::move_replicas::SlotError;
use broker_shard::PartitionId;
use broker_shard::mesh::ShardGone;
use futures_channel::oneshot;
use reactor::sync::{self, Permit, Queue, Semaphore};
use wire::kafka::ErrorCode;

use crate::append::call::ProduceCall;
use crate::context::Context;
use crate::limits;

/// The shard that drives the node's moves, and that has their [list](Moves::recent) and metrics.
pub const DRIVER_SHARD: ShardId = ShardId(0);

/// A completed move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Moved {
    /// The shard that held the replica.
    pub source: ShardId,
    /// The shard that holds it now.
    pub target: ShardId,
    /// The time from closing the replica's first gate to opening its last one.
    pub pause: Duration,
}

/// The reason why a replica has not moved. It continues on its shard.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MoveError {
    /// The metadata does not allow the move.
    #[error(transparent)]
    Slot(#[from] SlotError),
    /// The source or the target is not ready. Nothing has changed, and a later attempt may succeed.
    #[error("{0}")]
    Refused(String),
    /// The new slot is not known to be committed. If it is committed later, the replica moves then.
    #[error("the new slot could not be committed: {0}")]
    Commit(String),
    /// The handover failed after the new slot was committed.
    #[error("the move was abandoned: {0}")]
    Abandoned(String),
    /// The node is shutting down.
    #[error("the node is shutting down")]
    Stopping,
}

/// An attempt to move a replica.
#[derive(Debug, Clone)]
pub struct MoveRecord {
    /// When the attempt ended, in milliseconds since the Unix epoch.
    pub at_ms: i64,
    /// The name of the topic.
    pub topic: String,
    /// The partition index.
    pub partition: i32,
    /// The shard that held the replica.
    pub source: ShardId,
    /// The shard that was to hold it.
    pub target: ShardId,
    /// The reason that was passed to [`move_partitions`], or `metadata` if the move only followed a committed slot.
    pub reason: &'static str,
    /// The pause, or why the replica has not moved.
    pub outcome: Result<Duration, MoveError>,
}

/// A call of [`move_partitions`] that waits for the driver.
pub struct MoveRequest {
    /// The partitions, each with its target.
    pub moves: Vec<(PartitionId, ShardId)>,
    /// Why they should move.
    pub reason: &'static str,
    /// Receives the result of each.
    pub results_tx: sync::Sender<Vec<Result<Moved, MoveError>>>,
}

/// A shard's state of moves. Other shards than [`DRIVER_SHARD`] use only [`Self::is_stopping`].
pub struct Moves {
    /// The requests for the driver.
    pub requests: Queue<MoveRequest>,
    /// Whether the shard takes part in no further move, because it is shutting down.
    pub is_stopping: Cell<bool>,
    lock: Semaphore,
    recent: RefCell<VecDeque<MoveRecord>>,
}

impl Default for Moves {
    fn default() -> Self {
        Self {
            requests: Queue::new(limits::MOVE_REQUESTS_MAX),
            is_stopping: Cell::new(false),
            lock: Semaphore::new(1),
            recent: RefCell::default(),
        }
    }
}

impl Moves {
    /// Waits until no move is in progress. None starts until the permit is dropped.
    pub async fn lock(&self) -> Permit {
        self.lock.acquire(1).await
    }

    /// Returns the latest attempts, oldest first.
    pub fn recent(&self) -> Vec<MoveRecord> {
        self.recent.borrow().iter().cloned().collect()
    }

    /// Adds an attempt to [`Self::recent`].
    pub fn record(&self, record: MoveRecord) {
        let mut recent = self.recent.borrow_mut();
        if recent.len() == limits::RECENT_MOVES_MAX {
            recent.pop_front();
        }
        recent.push_back(record);
    }
}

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
                    owner = self.shard.owner_after_move(id, stamp).await
                }
                Ok(result) => return result,
                Err(ShardGone) => break,
            }
        }
        Err(ErrorCode::NotLeaderOrFollower)
    }
}
