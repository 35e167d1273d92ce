//! The lease under which a shard may route messages by its own copy of the exchanges and bindings.
//!
//! A paused or partitioned node can miss a new queue or binding, and would confirm messages that never reach that
//! queue. It therefore routes only for [`METADATA_LEASE_DURATION`] after it last knew its metadata to be current. In
//! turn, a change that a fenced node has missed is not reported as complete until that node's lease has expired.

use std::cell::{Cell, RefCell};

use broker_config::ids::NodeId;
use reactor::Instant;

use crate::ReplicaManager;
use crate::limits::{METADATA_CHECK_INTERVAL, METADATA_LEASE_DURATION};

/// The lease of this shard, and what it knows about the leases of fenced nodes.
#[derive(Default)]
pub(crate) struct RoutingLease {
    pub(crate) expires_at: Cell<Instant>,
    /// The nodes that serve clients, with their terms, as of the last check.
    terms: RefCell<Vec<(NodeId, u64)>>,
    fenced_leases_expire_at: Cell<Instant>,
}

impl ReplicaManager {
    /// Returns whether this shard may route messages. Unlike [`Self::is_metadata_current`], this does not depend on
    /// the system clock being correct.
    pub fn has_routing_lease(&self) -> bool {
        reactor::now() < self.routing_lease.expires_at.get()
    }

    /// Waits until the nodes that are now fenced have stopped routing messages.
    pub async fn wait_for_fenced_leases(&self) {
        self.record_fenced_nodes();
        let deadline = self.routing_lease.fenced_leases_expire_at.get();
        if reactor::now() < deadline {
            reactor::sleep_until(deadline).await;
        }
    }

    /// Records when the leases of newly fenced or removed nodes expire.
    pub(crate) fn record_fenced_nodes(&self) {
        let (lease, image) = (&self.routing_lease, self.shard.image());
        let nodes = image.nodes().filter(|node| !node.roles.is_voter_only);
        let previous = lease.terms.replace(nodes.map(|node| (node.id, image.term_of(node.id))).collect());
        let is_newly_fenced = |term: &(NodeId, u64)| !image.is_live(term.0) && !previous.contains(term);
        if lease.terms.borrow().iter().any(is_newly_fenced)
            || previous.iter().any(|(id, _)| image.node(*id).is_none())
        {
            // A node that still has a controller needs two checks to notice that its metadata is behind.
            let last_renewal = reactor::now() + 2 * METADATA_CHECK_INTERVAL;
            lease.fenced_leases_expire_at.set(last_renewal + METADATA_LEASE_DURATION);
        }
    }
}
