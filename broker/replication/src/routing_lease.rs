//! The lease under which a shard may route messages by its own copy of the exchanges and bindings.
//!
//! A paused or partitioned node can miss a new queue or binding, and would confirm messages that never reach that
//! queue. It therefore routes only for [`METADATA_LEASE_DURATION`] after it last knew its metadata to be current. In
//! turn, a change that a fenced node has missed is not reported as complete until that node's lease has expired.
//!
//! A node that stops in order gives up its lease and announces that, so that no change waits for it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use broker_config::ids::NodeId;
use broker_controller::cluster::messages::QuorumStatus;
use reactor::Instant;

use crate::ReplicaManager;
use crate::limits::{METADATA_CHECK_INTERVAL, METADATA_LEASE_DURATION};

/// The lease of this shard, and what it knows about the leases of fenced nodes.
#[derive(Default)]
pub(crate) struct RoutingLease {
    expires_at: Cell<Instant>,
    is_released: Cell<bool>,
    /// The nodes that serve clients, with their terms, as of the last check.
    terms: RefCell<Vec<(NodeId, u64)>>,
    /// When the leases of fenced or removed nodes expire, by node and incarnation.
    fenced: RefCell<BTreeMap<(NodeId, Option<u64>), Instant>>,
}

impl RoutingLease {
    /// Extends the lease, because the metadata was current at `checked_at`.
    pub(crate) fn renew(&self, checked_at: Instant) {
        self.expires_at.set(checked_at + METADATA_LEASE_DURATION);
    }
}

impl ReplicaManager {
    /// Returns whether this shard may route messages. Unlike [`Self::is_metadata_current`], this does not depend on
    /// the system clock being correct.
    pub fn has_routing_lease(&self) -> bool {
        reactor::now() < self.routing_lease.expires_at.get() && !self.routing_lease.is_released.get()
    }

    /// Gives up this shard's lease for good. Once all shards have done so, the node may announce that it has left.
    pub fn release_routing_lease(&self) {
        self.routing_lease.is_released.set(true);
    }

    /// Waits until the nodes that are now fenced have stopped routing messages.
    pub async fn wait_for_fenced_leases(&self) {
        self.record_fenced_nodes();
        let fenced = &self.routing_lease.fenced;
        if !fenced.borrow().is_empty()
            && let Some(QuorumStatus { nodes, .. }) = self.cluster.status().await
        {
            for node in nodes.iter().filter(|node| node.left_incarnation.is_some()) {
                fenced.borrow_mut().remove(&(node.id, node.left_incarnation));
            }
        }
        let deadline = fenced.borrow().values().max().copied();
        if let Some(deadline) = deadline {
            reactor::sleep_until(deadline).await;
        }
    }

    /// Records when the leases of newly fenced or removed nodes expire.
    pub(crate) fn record_fenced_nodes(&self) {
        let (lease, image) = (&self.routing_lease, self.shard.image());
        let nodes = image.nodes().filter(|node| !node.roles.is_voter_only);
        let previous = lease.terms.replace(nodes.map(|node| (node.id, image.term_of(node.id))).collect());
        let is_newly_fenced = |term: &(NodeId, u64)| !image.is_live(term.0) && !previous.contains(term);
        let (terms, mut fenced, now) = (lease.terms.borrow(), lease.fenced.borrow_mut(), reactor::now());
        let removed = previous.iter().filter(|(id, _)| image.node(*id).is_none());
        // A node that still has a controller needs two checks to notice that its metadata is behind.
        let expires_at = now + 2 * METADATA_CHECK_INTERVAL + METADATA_LEASE_DURATION;
        fenced.retain(|_, expires_at| *expires_at > now);
        for (id, _) in terms.iter().filter(|term| is_newly_fenced(term)).chain(removed) {
            fenced.insert((*id, image.incarnation_of(*id)), expires_at);
        }
    }
}
