//! A node that has no controller, and does not reach some others, or whose metadata stand still while theirs go on, does not hear of its successors. Clients that still reach it would stay with it
//! for as long as that lasts: so where another may lead, it sends them away.

use std::cell::{Cell, RefCell};
use std::ops::Bound;

use reactor::sync::Notify;
use reactor::{Instant, Pace};

use super::Streams;
use crate::cluster::messages::Status;
use crate::ids::NodeId;
use crate::limits::{CUT_OFF_AFTER, PARTITIONS_STEP};
use crate::metadata::partition::Partition;

/// See the module.
#[derive(Default)]
pub(super) struct CutOff {
    /// Since when it has no controller.
    since: Cell<Option<Instant>>,
    /// Empty until that has lasted.
    from: RefCell<Vec<NodeId>>,
    changed: Notify,
}

impl Streams {
    pub(super) async fn note_reached(&self, status: &Status) {
        let since = self.cut_off.since.get().or(Some(reactor::now())).filter(|_| status.controller.is_none());
        self.cut_off.since.set(since);
        let own = self.shard.image().local_node();
        let has_lasted = since.is_some_and(|since| since.elapsed() >= CUT_OFF_AFTER);
        let unreached = status.nodes.iter().filter(|node| {
            (has_lasted && (node.knows.is_none() || !node.is_heard)) || (status.is_stuck && node.id != own)
        });
        let unreached: Vec<NodeId> = unreached.map(|node| node.id).collect();
        if self.cut_off.from.replace(unreached.clone()) == unreached {
            return;
        }
        self.cut_off.changed.notify_all();
        let (mut last, mut pace) = (Bound::Unbounded, Pace::every(PARTITIONS_STEP));
        loop {
            let next = self.replicas.borrow().range((last, Bound::Unbounded)).next().map(|(log, _)| *log);
            let Some(log) = next else { return };
            last = Bound::Excluded(log);
            self.hurry(log);
            pace.step().await;
        }
    }

    /// Whether other nodes may have newer metadata, of which this one does not hear.
    pub fn is_cut_off(&self) -> bool {
        !self.cut_off.from.borrow().is_empty()
    }

    /// Whether they are enough to elect another leader of a partition.
    pub fn may_be_replaced(&self, partition: &Partition) -> bool {
        self.is_cut_off() && partition.can_elect(|replica| self.cut_off.from.borrow().contains(&replica.node))
    }

    /// Returns when it is cut off from other nodes than now.
    pub async fn cut_off_changes(&self) {
        self.cut_off.changed.notified().await;
    }
}
