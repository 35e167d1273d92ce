//! Detects that this node is partitioned from the cluster.
//!
//! A node is partitioned if it has no controller and cannot reach some nodes, or if its metadata stalls while
//! theirs advances. It then would not learn that other leaders have replaced it, and its clients would stay
//! with it for as long as the partition lasts. It therefore sends clients away wherever another leader may
//! have been elected.

use std::cell::{Cell, RefCell};
use std::ops::Bound;

use broker_config::ids::NodeId;
use broker_controller::cluster::messages::QuorumStatus;
use broker_metadata::partition::Partition;
use reactor::sync::Notify;
use reactor::{Instant, YieldBudget};

use crate::ReplicaManager;
use crate::limits::{ISOLATION_TIMEOUT, PARTITIONS_PER_YIELD};

/// The nodes that this node is partitioned from.
#[derive(Default)]
pub(crate) struct Isolation {
    /// Since when the node has had no controller.
    no_controller_since: Cell<Option<Instant>>,
    /// The unreachable nodes. Empty until the condition has persisted.
    partitioned_from: RefCell<Vec<NodeId>>,
    changed: Notify,
}

impl ReplicaManager {
    pub(crate) async fn update_isolation(&self, status: &QuorumStatus) {
        let since = self
            .isolation
            .no_controller_since
            .get()
            .or(Some(reactor::now()))
            .filter(|_| status.controller.is_none());
        self.isolation.no_controller_since.set(since);
        let local = self.shard.image().local_node();
        let has_lasted = since.is_some_and(|since| since.elapsed() >= ISOLATION_TIMEOUT);
        let unreachable = status.nodes.iter().filter(|node| {
            (has_lasted && (node.supported_version.is_none() || !node.recently_heard))
                || (status.is_stalled && node.id != local)
        });
        let unreachable: Vec<NodeId> = unreachable.map(|node| node.id).collect();
        if self.isolation.partitioned_from.replace(unreachable.clone()) == unreachable {
            return;
        }
        self.isolation.changed.notify_all();
        let (mut last, mut budget) = (Bound::Unbounded, YieldBudget::every(PARTITIONS_PER_YIELD));
        // Go backwards, because removing a partition moves the last one into its place.
        for index in (0..self.shard.partition_count()).rev() {
            self.shard
                .partition_at(index)
                .inspect(|partition| partition.set_node_isolated(self.is_isolated()));
            budget.step().await;
        }
        loop {
            let next = self.replicas.borrow().range((last, Bound::Unbounded)).next().map(|(log, _)| *log);
            let Some(log) = next else { return };
            last = Bound::Excluded(log);
            self.check_now(log);
            budget.step().await;
        }
    }

    /// Returns whether other nodes may have newer metadata that this node does not receive.
    pub fn is_isolated(&self) -> bool {
        !self.isolation.partitioned_from.borrow().is_empty()
    }

    /// Returns whether the unreachable nodes are enough to elect another leader for `partition`.
    pub fn may_be_replaced(&self, partition: &Partition) -> bool {
        self.is_isolated()
            && partition.can_elect(|replica| self.isolation.partitioned_from.borrow().contains(&replica.node))
    }

    /// Waits until the set of unreachable nodes changes.
    pub async fn isolation_changed(&self) {
        self.isolation.changed.notified().await;
    }
}
