//! Maps nodes and shards to the brokers that clients see, and routes partitions to them.
//!
//! A node appears as one broker, or as one broker per shard with `listen=direct`.

use broker_config::broker_ids::BrokerIds;
use broker_config::ids::{NodeId, ShardId};
use broker_config::listener::{Addresses, Listener};
use broker_config::server::ListenMode;
use broker_metadata::image::{MetadataImage, Node, Owner};
use broker_metadata::partition::{Partition, Replica};
use broker_metadata::session::Session;
use broker_metadata::view::PartitionAccess;
use broker_server::route::{self, Leader, Reach, RoutingError};
use broker_shard::shard::ResolvedPartition;
use wire::kafka::Str;

use super::{Context, Peer, RequestError};
use crate::limits::ISOLATED_CONNECTION_AGE_MAX;

/// A broker as it is advertised to clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Broker {
    /// The broker ID.
    pub id: i32,
    /// The host name or IP address.
    pub host: Str,
    /// The TCP port.
    pub port: i32,
    /// The rack or availability zone, if any.
    pub rack: Option<Str>,
}

/// The brokers that are advertised to the clients of one listener.
#[derive(Debug, Clone)]
pub struct Brokers {
    ids: BrokerIds,
    /// The listener's name, which identifies the same listener on other nodes.
    listener: String,
    host: Str,
    /// The advertised ports, indexed by shard. Has a single entry with `listen=shared`.
    ports: Vec<u16>,
}

impl Brokers {
    /// Creates the advertised brokers for a listener that is bound to `bound`.
    ///
    /// The advertised port stands for the shared address, and the shard ports follow it consecutively, like
    /// the bound ones. An advertised port of 0 means that the bound ports are advertised.
    pub fn new(ids: BrokerIds, listener: &Listener, bound: &Addresses) -> Brokers {
        let advertised = listener.advertised_port;
        let ports = match bound.per_shard.as_slice() {
            [] if advertised == 0 => vec![bound.shared.port()],
            [] => vec![advertised],
            shards if advertised == 0 => shards.iter().map(std::net::SocketAddr::port).collect(),
            shards => (1..=shards.len() as u16).map(|step| advertised.saturating_add(step)).collect(),
        };
        Brokers {
            ids,
            listener: listener.name.clone(),
            host: Str::from(listener.advertised_host.as_str()),
            ports,
        }
    }

    /// Returns the broker ID scheme of this node.
    pub fn ids(&self) -> BrokerIds {
        self.ids
    }

    /// Returns the brokers of this node and of all unfenced nodes, sorted by ID.
    pub fn all(&self, image: &MetadataImage) -> Vec<Broker> {
        self.all_matching(image, |node| !node.is_fenced)
    }

    /// Returns the brokers of this node and of the other nodes that satisfy `include`, sorted by ID.
    pub fn all_matching(&self, image: &MetadataImage, include: impl Fn(&Node) -> bool) -> Vec<Broker> {
        let mut all: Vec<Broker> =
            (0..self.ports.len() as u32).map(|shard| self.local_broker(image, ShardId(shard))).collect();
        all.extend(image.nodes().filter(|node| node.id != image.local_node() && include(node)).flat_map(
            |node| {
                let brokers = if node.roles.is_direct { node.shards } else { 1 };
                (0..brokers).filter_map(|shard| self.remote_broker(image, node.id, ShardId(shard)))
            },
        ));
        all.sort_by_key(|broker| broker.id);
        all
    }

    /// Returns the broker for a shard of another node, or `None` if that node does not have this listener.
    fn remote_broker(&self, image: &MetadataImage, id: NodeId, shard: ShardId) -> Option<Broker> {
        let (node, ids) = (image.node(id)?, image.broker_ids(id));
        let endpoint = node.endpoints.iter().find(|endpoint| endpoint.listener == self.listener)?;
        Some(Broker {
            id: ids.broker_id(id, shard),
            host: Str::from(endpoint.host.as_str()),
            port: i32::from(endpoint.port) + if ids.is_per_shard() { 1 + shard.0 as i32 } else { 0 },
            rack: rack(image, id, ids),
        })
    }

    /// Returns the broker that leads a partition, on any node.
    pub fn leader_broker(&self, image: &MetadataImage, partition: &Partition) -> Option<Broker> {
        match image.owner_of(partition) {
            Owner::Shard(shard) => Some(self.local_broker(image, shard)),
            Owner::Node(node) => self.remote_broker(image, node, image.shard_of(partition.replica_on(node)?)),
            Owner::Leaderless => None,
        }
    }

    /// Returns the broker to which a client is redirected for `leader`, or `None` if the leader's node does
    /// not have this listener.
    pub fn redirect_to(&self, image: &MetadataImage, leader: &Leader) -> Option<Broker> {
        if leader.address.node == image.local_node() {
            Some(self.local_broker(image, leader.address.shard))
        } else {
            self.remote_broker(image, leader.address.node, leader.address.shard)
        }
    }

    /// Returns the broker that represents a shard of this node.
    pub fn local_broker(&self, image: &MetadataImage, shard: ShardId) -> Broker {
        let node = image.local_node();
        let port = self.ports.get(if self.ids.is_per_shard() { shard.index() } else { 0 });
        let rack = rack(image, node, self.ids);
        let port = port.copied().map_or(-1, i32::from);
        Broker { id: self.ids.broker_id(node, shard), host: self.host.clone(), port, rack }
    }

    /// Returns the broker ID of a partition's leader, or -1 if it has none.
    pub fn leader_id(&self, image: &MetadataImage, partition: &Partition) -> i32 {
        image.live_leader(partition).map_or(-1, |leader| self.replica_broker_id(image, leader))
    }

    /// Returns the broker IDs of a partition's replicas and of its ISR.
    pub fn replicas_and_isr(&self, image: &MetadataImage, partition: &Partition) -> (Vec<i32>, Vec<i32>) {
        let (all, id) = (partition.replicas.iter(), |replica| self.replica_broker_id(image, replica));
        let mut in_sync = Vec::with_capacity(all.len());
        in_sync
            .extend(all.clone().filter(|replica| replica.in_sync && image.is_replica_live(replica)).map(id));
        (all.map(id).collect(), in_sync)
    }

    /// Returns the broker IDs of the replicas on fenced nodes. With `isr_only`, returns only ISR members,
    /// which are eligible to lead when they come back (KIP-966).
    pub fn offline_replicas(&self, image: &MetadataImage, partition: &Partition, isr_only: bool) -> Vec<i32> {
        let offline = partition
            .replicas
            .iter()
            .filter(|replica| (replica.in_sync || !isr_only) && !image.is_replica_live(replica));
        offline.map(|replica| self.replica_broker_id(image, replica)).collect()
    }

    fn replica_broker_id(&self, image: &MetadataImage, replica: &Replica) -> i32 {
        if replica.node == image.local_node() {
            self.ids.broker_id(replica.node, image.shard_of(replica))
        } else {
            image.broker_at(replica.node, replica.slot)
        }
    }
}

fn rack(image: &MetadataImage, node: NodeId, ids: BrokerIds) -> Option<Str> {
    // The shards of a node fail together, so they share a rack.
    let default_rack = || ids.is_per_shard().then(|| Str::from(format!("node-{node}")));
    image.node(node).and_then(|node| node.rack.clone()).or_else(default_rack)
}

/// Presents a shard as a Kafka broker, or as a part of one.
pub trait AsBroker {
    /// Returns the broker ID to advertise as the controller. Any broker can serve controller requests, so
    /// this node is advertised while no controller is known.
    fn controller_id(&self, image: &MetadataImage) -> i32;

    /// Checks whether this node may serve a routing request from `peer`.
    ///
    /// Clients refresh metadata over an existing connection, so an isolated node would give them the same
    /// stale result forever. Closing the connection makes them try other nodes. A new connection is still
    /// served, because this may be the only node that the client can reach.
    ///
    /// # Errors
    /// Fails if the connection should be closed.
    fn check_not_isolated(&self, peer: &Peer) -> Result<(), RequestError>;

    /// Returns the extent of the broker that the client is connected to: the whole node, or only this shard
    /// with `listen=direct`. The client is redirected for any partition beyond it (KIP-951).
    fn reach(&self) -> Reach;

    /// Returns whether this shard may serve requests for resources that `owner` owns.
    fn can_serve(&self, owner: ShardId) -> bool;

    /// Returns the shards that make up the broker that the client is connected to.
    fn shards_of_broker(&self) -> impl Iterator<Item = ShardId>;

    /// Looks up a partition for a client and authorizes the requested operation.
    ///
    /// # Errors
    /// Fails if the partition does not exist, the client is not authorized, or another broker leads the
    /// partition.
    fn resolve(
        &self,
        session: &Session,
        requested: PartitionAccess<'_>,
    ) -> Result<ResolvedPartition, RoutingError>;
}

impl AsBroker for Context {
    fn controller_id(&self, image: &MetadataImage) -> i32 {
        let known = self
            .replica_manager
            .as_ref()
            .and_then(|replica_manager| replica_manager.controller())
            .filter(|node| image.is_live(*node));
        image.first_broker(known.unwrap_or(image.local_node()))
    }

    fn check_not_isolated(&self, peer: &Peer) -> Result<(), RequestError> {
        if self.is_isolated() && peer.opened.elapsed() >= ISOLATED_CONNECTION_AGE_MAX {
            Err(RequestError::Isolated)
        } else {
            Ok(())
        }
    }

    fn reach(&self) -> Reach {
        match self.config.server.listen {
            ListenMode::Shared => Reach::Node,
            ListenMode::Direct => Reach::Shard,
        }
    }

    fn can_serve(&self, owner: ShardId) -> bool {
        owner == self.shard.index || self.reach() == Reach::Node
    }

    fn shards_of_broker(&self) -> impl Iterator<Item = ShardId> {
        (0..self.mesh.shards()).map(ShardId).filter(|shard| self.can_serve(*shard))
    }

    fn resolve(
        &self,
        session: &Session,
        requested: PartitionAccess<'_>,
    ) -> Result<ResolvedPartition, RoutingError> {
        route::resolve(self, session, requested, self.reach())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shard_ports_follow_advertised_port() {
        let ports = |mode, advertised_port| {
            let bound = Addresses::new(([127, 0, 0, 1], 9092).into(), mode, 3).unwrap();
            let listener = Listener {
                is_peer_only: false,
                name: "PLAINTEXT".to_owned(),
                protocol: broker_config::listener::Protocol::Plaintext,
                address: bound.shared,
                advertised_host: "broker.example".to_owned(),
                advertised_port,
            };
            Brokers::new(BrokerIds::new(mode), &listener, &bound).ports
        };
        assert_eq!(ports(ListenMode::Shared, 0), [9092]);
        assert_eq!(ports(ListenMode::Shared, 19092), [19092]);
        assert_eq!(ports(ListenMode::Direct, 0), [9093, 9094, 9095], "the bound ports are advertised");
        assert_eq!(ports(ListenMode::Direct, 19092), [19093, 19094, 19095]);
    }
}
