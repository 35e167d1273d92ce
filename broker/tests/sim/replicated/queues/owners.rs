//! Observes what clients cannot: which owner of a queue served a request, and where the logs start.
//!
//! The guarantees of a queue are stated in terms of its owners, because a deposed leader may still deliver
//! records. A request is attributed to an owner by looking at its node before and after the request.

use std::net::SocketAddr;
use std::rc::{Rc, Weak};

use broker_features::queue::Queue;
use broker_node::start::simulated;
use broker_shard::partition::Partition;
use reactor::{Instant, sleep};

use super::super::clients::TOPIC;
use super::super::inspect::{self, partition_id, replicas};
use super::{POLL_INTERVAL, Workload};

pub(super) const STATE_TOPIC: &str = "__share_group_state";

/// Orders the successive owners of one queue.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct OwnerId {
    leader_epoch: i32,
    /// A partition with one replica keeps its leader epoch across restarts, and so does a queue that is reset.
    first_seen: Instant,
}

/// The owners that have been seen.
#[derive(Default)]
pub(super) struct Owners(Vec<SeenOwner>);

struct SeenOwner {
    /// The weak reference keeps another queue from getting the same address.
    queue: Weak<Queue>,
    name: (&'static str, i32),
    id: OwnerId,
}

impl Owners {
    /// Returns a lower bound for the owner that serves a request which is sent to `node` now.
    pub(super) fn before_request(&mut self, node: SocketAddr, group: &'static str, index: i32) -> OwnerId {
        self.current(node, group, index).unwrap_or_else(|| {
            let leader_epoch = local_replica(node, index).map_or(0, |replica| replica.leadership().epoch.0);
            OwnerId { leader_epoch, first_seen: reactor::now() }
        })
    }

    /// Returns an upper bound for the owner that served the request to which `node` just responded.
    pub(super) fn after_response(&mut self, node: SocketAddr, group: &'static str, index: i32) -> OwnerId {
        self.current(node, group, index).unwrap_or_else(|| OwnerId::latest(index))
    }

    /// Returns the number of owners that were not the first of their queue.
    pub(super) fn replacements(&self) -> usize {
        let has_predecessor =
            |index: &usize| self.0[..*index].iter().any(|earlier| earlier.name == self.0[*index].name);
        (0..self.0.len()).filter(has_predecessor).count()
    }

    fn current(&mut self, node: SocketAddr, group: &'static str, index: i32) -> Option<OwnerId> {
        let replica = local_replica(node, index)?;
        let queue = simulated::features().into_iter().find_map(|features| {
            features
                .queues
                .loaded(replica.id, group)
                .filter(|_| features.context.config.listeners[0].address == node)
        })?;
        let queue = Rc::downgrade(&queue);
        if let Some(seen) = self.0.iter().find(|seen| seen.queue.ptr_eq(&queue)) {
            return Some(seen.id);
        }
        let id = OwnerId { leader_epoch: replica.leadership().epoch.0, first_seen: reactor::now() };
        self.0.push(SeenOwner { queue, name: (group, index), id });
        Some(id)
    }
}

impl OwnerId {
    /// Returns a bound above all owners of a partition that have been seen, and below all that are seen later
    /// in the latest leader epoch.
    pub(super) fn latest(index: i32) -> Self {
        Self { leader_epoch: inspect::epoch(index), first_seen: reactor::now() }
    }
}

/// Records the log start offsets of the topic until the run ends.
pub(super) async fn sample_logs(workload: Rc<Workload>) {
    while workload.plan.deletes_consumed && !workload.history.borrow().is_finished {
        for replica in replicas(TOPIC) {
            let log_starts = &mut workload.history.borrow_mut().log_starts;
            let starts = log_starts.entry(replica.id.index).or_default();
            let is_new = starts.keys().next_back().is_none_or(|last| *last < replica.log_start_offset());
            if is_new && replica.log_start_offset() > 0 {
                starts.insert(replica.log_start_offset(), reactor::now());
                workload.count("consumed records deleted", 1);
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

pub(super) fn are_logs_empty() -> bool {
    replicas(TOPIC).iter().all(|replica| replica.log_start_offset() == replica.high_watermark())
}

pub(super) fn is_state_log_trimmed() -> bool {
    replicas(STATE_TOPIC).iter().any(|replica| replica.log_start_offset() > 0)
}

fn local_replica(node: SocketAddr, index: i32) -> Option<Rc<Partition>> {
    let id = partition_id(TOPIC, index)?;
    let contexts = simulated::contexts().into_iter();
    contexts
        .filter(|context| context.config.listeners[0].address == node)
        .find_map(|context| context.shard.partition(id))
}
