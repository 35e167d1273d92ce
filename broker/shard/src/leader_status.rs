//! The replication status of a partition that this shard leads. The replication layer updates it, and the
//! partition reads it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use broker_config::ids::NodeId;
use reactor::sync::Notify;
use storage::types::{LogId, Offset};

use crate::unreplicated::UnreplicatedAcks;

/// The logs of a shard that have changes to replicate: a new batch or a new log start offset.
#[derive(Default)]
pub struct ChangedLogs {
    /// The logs that have changed since the set was last drained.
    pub logs: RefCell<BTreeSet<LogId>>,
    /// Notified when a log is added to the set.
    pub notify: Notify,
}

/// The logs of a shard in which a read has found corruption.
pub type CorruptLogs = RefCell<BTreeSet<LogId>>;

/// The status of a replicated partition's leader during one leader epoch.
pub struct LeaderStatus {
    /// The set to which the partition adds its log when there is something to replicate.
    pub changed_logs: Rc<ChangedLogs>,
    /// Whether appends are accepted, paused or rejected.
    pub append_mode: Cell<AppendMode>,
    /// Whether the log still contains records that were deleted under the previous leader. No client is
    /// served during this short period.
    pub is_hidden: Cell<bool>,
    /// Whether the epoch start marker is committed.
    pub is_established: Cell<bool>,
    /// Whether the high watermark has reached every end that earlier leaders have reported. This holds at the latest
    /// once the leader is established.
    pub is_end_known: Cell<bool>,
    /// Whether this node has lost contact with enough ISR members for them to elect another leader. Clients
    /// are then redirected, except for reads of committed records.
    pub is_isolated: Cell<bool>,
    /// Whether the followers can currently acknowledge appends.
    pub isr_health: Cell<IsrHealth>,
    /// A log start offset that enough replicas have reached or passed.
    pub replicated_log_start: Cell<Offset>,
    /// An offset that the log of every ISR member has reached.
    pub lowest_in_sync_end: Cell<Offset>,
    /// The end of the last batch that waits for an early acknowledgement with `acks=all`. The partition raises
    /// it, and then adds its log to `changed_logs`.
    pub receipts_wanted_end: Cell<Offset>,
    /// The offset below which enough replicas hold the records for an early acknowledgement.
    pub early_end: Cell<Offset>,
    /// The end of the last batch whose acknowledgement does not wait for the followers, as with `acks=1`. It starts at
    /// the end of the log if that is uncommitted, because an earlier leader may have acknowledged it.
    pub leader_acks_end: Cell<Offset>,
    /// The batches that are acknowledged without the followers.
    pub unreplicated_acks: UnreplicatedAcks,
    /// The number of leadership checks requested so far. A check confirms that no other leader has been
    /// elected.
    pub checks_requested: Cell<u64>,
    /// The latest leadership check that enough replicas have confirmed. Any election would have involved at
    /// least one of them.
    pub checks_confirmed: Cell<u64>,
    /// The latest leadership check whose caller has stopped waiting.
    pub checks_awaited: Cell<u64>,
    /// Whether the last leadership check that was awaited took a long time.
    pub last_check_was_slow: Cell<bool>,
    /// The nodes of the ISR members that lag by less than a second.
    pub caught_up_nodes: RefCell<Vec<NodeId>>,
    /// Whether no other replica had ever been in sync when this epoch began.
    pub was_only_replica: bool,
    /// Whether consumers have been redirected to followers, which then need high watermark updates without
    /// delay.
    pub has_follower_readers: Cell<bool>,
}

impl LeaderStatus {
    /// Returns whether a consumer should be redirected to the follower on `node`, and records the redirect if
    /// so.
    pub fn try_redirect_to(&self, node: NodeId) -> bool {
        let is_caught_up = self.caught_up_nodes.borrow().contains(&node);
        self.has_follower_readers.set(self.has_follower_readers.get() || is_caught_up);
        is_caught_up
    }
}

/// How a leader currently handles appends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AppendMode {
    /// Appends are staged.
    Accepting,
    /// Appends wait, either for the epoch start marker or for the next leader to catch up during a handover.
    Paused,
    /// Appends are rejected because the epoch start marker cannot be written.
    Rejecting,
}

/// Whether a leader's followers can currently acknowledge appends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IsrHealth {
    /// Enough followers are live and responsive.
    Healthy,
    /// Fewer than `min.insync.replicas` ISR members are live.
    BelowMinIsr,
    /// The followers have not acknowledged anything for a long time. Another leader may have been elected
    /// without this node's knowledge.
    Unresponsive,
}
