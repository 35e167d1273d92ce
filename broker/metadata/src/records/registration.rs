//! Cluster membership. A *registration* binds a node id to a disk and an address.

use broker_config::cluster::NODES_MAX;
use broker_config::ids::NodeId;
use broker_consensus::quorum::{Index, Member};
use rkyv::{Archive, Deserialize, Serialize};

/// The registration of one node.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct NodeRegistration {
    pub node: NodeId,
    /// The disk id. `None` from when the disk is declared lost until an empty one replaces it.
    pub disk: Option<u64>,
    /// The address at which peers connect to the node. Empty until the node has reported it.
    pub address: String,
    /// Whether the node is being decommissioned: its replicas and its vote move to other nodes, and then it
    /// is removed.
    pub is_decommissioning: bool,
    pub progress: DiskProgress,
}

/// How much of the Raft log a disk is known to have. A disk that starts with less is a stale copy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
pub struct DiskProgress {
    pub index: Index,
    /// The incarnation of the process that reported `index`.
    pub incarnation: u64,
}

/// All registrations as of some committed metadata version.
///
/// Nodes gossip the newest set that they know, so a lagging node can accept a controller that joined while it
/// was away.
#[derive(Debug, Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Registrations {
    /// The image version, or 0 for the initial nodes.
    pub version: u64,
    /// The registrations, in order of node id.
    pub nodes: Vec<NodeRegistration>,
}

/// A request to join the cluster, from a node with an empty data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeJoinRequest {
    pub disk: u64,
    /// The configured node id, if any.
    pub node: Option<NodeId>,
    pub address: String,
    /// Whether the node was configured to declare its previous disk lost.
    pub replaces_disk: bool,
    /// Whether the node only votes and must get no replicas.
    pub is_vote_only: bool,
}

impl NodeRegistration {
    /// Creates a registration with only a node id and a disk id.
    pub fn new(node: NodeId, disk: u64) -> Self {
        Self {
            node,
            disk: Some(disk),
            address: String::new(),
            is_decommissioning: false,
            progress: DiskProgress::default(),
        }
    }

    /// Returns the error message for a joining node that wants this registration while it is bound to another
    /// disk.
    pub fn conflict_message(&self) -> String {
        let node = self.node;
        format!(
            "node {node} is registered with a different data directory: mount the disk that it had, \
             or declare that disk lost with `corelane cluster replace {node}`"
        )
    }

    /// Returns the quorum member, or `None` if the disk is lost.
    pub fn member(&self) -> Option<Member> {
        self.disk.map(|disk| Member { node: self.node, disk })
    }
}

impl Registrations {
    /// Returns the members of all registrations that have a disk.
    pub fn members(&self) -> impl Iterator<Item = Member> {
        self.nodes.iter().filter_map(NodeRegistration::member)
    }

    /// Returns the registration that is bound to `disk`.
    pub fn by_disk(&self, disk: u64) -> Option<&NodeRegistration> {
        self.nodes.iter().find(|registration| registration.disk == Some(disk))
    }

    /// Returns whether `member` is registered with its disk.
    pub fn contains(&self, member: Member) -> bool {
        self.members().any(|registered| registered == member)
    }

    /// Returns whether the registrations are well formed. Call this on those received from a peer.
    pub fn is_valid(&self) -> bool {
        self.nodes.len() <= NODES_MAX && self.nodes.is_sorted_by(|one, next| one.node < next.node)
    }

    /// Returns the current state of the registration that a joining node would take. It has no disk if it is
    /// vacant or new.
    ///
    /// # Errors
    /// Returns the reason if no registration is available.
    pub fn resolve_join(&self, request: &NodeJoinRequest) -> Result<NodeRegistration, String> {
        let at_address = self.nodes.iter().find(|registration| registration.address == request.address);
        let existing = match request.node {
            Some(node) => self.nodes.iter().find(|registration| registration.node == node),
            // An initial node that never reported its address may have been at this one.
            None => {
                at_address.or_else(|| self.nodes.iter().find(|registration| registration.address.is_empty()))
            }
        };
        if let Some(other) = at_address.filter(|candidate| Some(*candidate) != existing) {
            return Err(format!("{} is the address of node {}", other.address, other.node));
        }
        let next = || self.nodes.last().map_or(Some(1), |last| last.node.0.checked_add(1)).map(NodeId);
        match (existing, request.node.or_else(next)) {
            (Some(registration), _) if registration.is_decommissioning => {
                Err(format!("node {} is being removed", registration.node))
            }
            (Some(registration), _) => Ok(registration.clone()),
            (None, Some(node)) if self.nodes.len() < NODES_MAX => {
                Ok(NodeRegistration { disk: None, ..NodeRegistration::new(node, 0) })
            }
            (None, _) => {
                Err(format!("a cluster can have at most {NODES_MAX} nodes, and node ids must be below 2^31"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joining_node_is_matched_by_id_then_address_or_gets_a_new_id() {
        let registration = |node, address: &str| NodeRegistration {
            address: address.to_owned(),
            ..NodeRegistration::new(NodeId(node), 7)
        };
        let nodes = vec![
            registration(1, "a"),
            NodeRegistration { disk: None, ..registration(2, "b") },
            NodeRegistration { is_decommissioning: true, ..registration(5, "c") },
        ];
        let registrations = Registrations { version: 9, nodes };
        let resolve = |registrations: &Registrations, node: Option<i32>, address: &str| {
            let request = NodeJoinRequest {
                disk: 8,
                node: node.map(NodeId),
                address: address.to_owned(),
                replaces_disk: false,
                is_vote_only: false,
            };
            registrations.resolve_join(&request).map(|registration| (registration.node.0, registration.disk))
        };
        assert_eq!(resolve(&registrations, None, "a"), Ok((1, Some(7))), "its disk may merely be unmounted");
        assert_eq!(resolve(&registrations, Some(1), "d"), Ok((1, Some(7))));
        assert_eq!(resolve(&registrations, None, "b"), Ok((2, None)));
        assert_eq!(resolve(&registrations, Some(2), "d"), Ok((2, None)));
        assert_eq!(resolve(&registrations, None, "d"), Ok((6, None)));
        assert_eq!(resolve(&registrations, Some(3), "d"), Ok((3, None)));
        assert_eq!(resolve(&registrations, Some(2), "a"), Err("a is the address of node 1".to_owned()));
        assert_eq!(resolve(&registrations, None, "c"), Err("node 5 is being removed".to_owned()));
        assert_eq!(
            resolve(&Registrations { version: 0, nodes: vec![registration(1, "")] }, None, "d"),
            Ok((1, Some(7)))
        );
    }
}
