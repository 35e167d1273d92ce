//! The requests and results of [moves](crate::moves), and the state that a shard keeps for them.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::time::Duration;

use broker_config::ids::ShardId;
use broker_controller::commands::move_replicas::SlotError;
use broker_shard::PartitionId;
use reactor::sync::{self, Permit, Queue, Semaphore};

use crate::limits;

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
    /// The reason that was passed to [`move_partitions`](crate::moves::move_partitions), or `metadata` if the move
    /// only followed a committed slot.
    pub reason: &'static str,
    /// The pause, or why the replica has not moved.
    pub outcome: Result<Duration, MoveError>,
}

/// A call of [`move_partitions`](crate::moves::move_partitions) that waits for the driver.
pub struct MoveRequest {
    /// The partitions, each with its target.
    pub moves: Vec<(PartitionId, ShardId)>,
    /// Why they should move.
    pub reason: &'static str,
    /// Receives the result of each.
    pub results_tx: sync::Sender<Vec<Result<Moved, MoveError>>>,
}

/// A shard's state of moves. Only the driver's shard uses the requests, the lock and the list.
pub struct Moves {
    /// The requests for the driver.
    pub requests: Queue<MoveRequest>,
    /// Whether the shard takes part in no further move, because it is shutting down.
    pub is_stopping: Cell<bool>,
    /// The fraction of the node's stored bytes that packing and moves have put on the shard, if that is known.
    pub stored_share: Cell<Option<f64>>,
    lock: Semaphore,
    recent: RefCell<VecDeque<MoveRecord>>,
}

impl Default for Moves {
    fn default() -> Self {
        Self {
            requests: Queue::new(limits::MOVE_REQUESTS_MAX),
            is_stopping: Cell::new(false),
            stored_share: Cell::new(None),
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
