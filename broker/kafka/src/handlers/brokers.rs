//! Maps nodes and shards to the brokers that clients see, and routes partitions to them.
//!
//! A node appears as one broker, or as one broker per shard with `listen=direct`.

use broker_model::config::broker_ids::BrokerIds;
use broker_model::config::listener::{Addresses, Listener, ListenerId};
use broker_model::ids::{NodeId, ShardId};
use broker_model::metadata::image::{MetadataImage, Node, Owner};
use broker_model::metadata::partition::{Partition, Replica};
use broker_model::metadata::view::PartitionAccess;
use broker_model::session::Session;
use broker_shard::shard::ResolvedPartition;
use wire::kafka::Str;
use wire::kafka::error_code::ErrorCode;

use super::context::Peer;
use super::{Context, RequestError};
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

/// The reason why a partition cannot be served here, with its current leader if known (KIP-951).
#[derive(Debug, Clone)]
pub struct RoutingError {
    /// The error code for the client.
    pub code: ErrorCode,
    /// The leader to which the client should send the request.
    pub leader: Option<Box<Leader>>,
}

/// The current leader of a partition.
#[derive(Debug, Clone)]
pub struct Leader {
    /// The leader's broker.
    pub broker: Broker,
    /// The leader epoch.
    pub epoch: i32,
}

impl From<ErrorCode> for RoutingError {
    fn from(code: ErrorCode) -> Self {
        RoutingError { code, leader: None }
    }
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
        in_sync.extend(all.clone().filter(|replica| replica.in_sync && image.is_live(replica.node)).map(id));
        (all.map(id).collect(), in_sync)
    }

    /// Returns the broker IDs of the replicas on fenced nodes. With `isr_only`, returns only ISR members,
    /// which are eligible to lead when they come back (KIP-966).
    pub fn offline_replicas(&self, image: &MetadataImage, partition: &Partition, isr_only: bool) -> Vec<i32> {
        let offline = partition
            .replicas
            .iter()
            .filter(|replica| (replica.in_sync || !isr_only) && !image.is_live(replica.node));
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

impl Context {
    /// Returns the brokers that are advertised on `listener`.
    pub fn brokers(&self, listener: ListenerId) -> &Brokers {
        &self.advertised_brokers[listener.0]
    }

    /// Returns the broker ID scheme of this node, which is the same for all listeners.
    pub fn broker_ids(&self) -> BrokerIds {
        self.brokers(ListenerId::FIRST).ids()
    }

    /// Returns the broker ID to advertise as the controller. Any broker can serve controller requests, so
    /// this node is advertised while no controller is known.
    pub fn controller_id(&self, image: &MetadataImage) -> i32 {
        let known = self
            .replica_manager
            .as_ref()
            .and_then(|replica_manager| replica_manager.controller())
            .filter(|node| image.is_live(*node));
        image.first_broker(known.unwrap_or(image.local_node()))
    }

    /// Checks whether this node may serve a routing request from `peer`.
    ///
    /// Clients refresh metadata over an existing connection, so an isolated node would give them the same
    /// stale result forever. Closing the connection makes them try other nodes. A new connection is still
    /// served, because this may be the only node that the client can reach.
    ///
    /// # Errors
    /// Fails if the connection should be closed.
    pub fn check_not_isolated(&self, peer: &Peer) -> Result<(), RequestError> {
        if self.is_isolated() && peer.opened.elapsed() >= ISOLATED_CONNECTION_AGE_MAX {
            Err(RequestError::Isolated)
        } else {
            Ok(())
        }
    }

    /// Returns whether other nodes may have newer metadata that this node is not receiving.
    pub fn is_isolated(&self) -> bool {
        self.replica_manager.as_ref().is_some_and(|replica_manager| replica_manager.is_isolated())
    }

    /// Returns whether this node has lost contact with replicas that may have elected another leader for
    /// `partition`.
    pub fn may_be_replaced(&self, partition: &Partition) -> bool {
        self.replica_manager
            .as_ref()
            .is_some_and(|replica_manager| replica_manager.may_be_replaced(partition))
    }

    /// Returns whether this shard may serve requests for resources that `owner` owns.
    pub fn can_serve(&self, owner: ShardId) -> bool {
        owner == self.shard.index || !self.broker_ids().is_per_shard()
    }

    /// Returns the shards that make up the broker that the client is connected to: all shards, or only this
    /// one with `listen=direct`.
    pub fn shards_of_broker(&self) -> impl Iterator<Item = ShardId> + use<> {
        let (own, direct) = (self.shard.index, self.broker_ids().is_per_shard());
        (0..self.mesh.shards()).map(ShardId).filter(move |shard| !direct || *shard == own)
    }

    /// Looks up a partition for a client and authorizes the requested operation.
    ///
    /// # Errors
    /// Fails if the partition does not exist, the client is not authorized, or another broker leads the
    /// partition.
    pub fn resolve(
        &self,
        session: &Session,
        requested: PartitionAccess<'_>,
    ) -> Result<ResolvedPartition, RoutingError> {
        let target = self
            .shard
            .resolve(session, requested)
            .map_err(|code| self.routing_error(session, requested, code))?;
        if self.can_serve(target.shard) {
            return Ok(target);
        }
        let broker = self.brokers(session.listener).local_broker(&self.shard.image(), target.shard);
        let leader = Some(Box::new(Leader { broker, epoch: target.leader_epoch.0 }));
        Err(RoutingError { code: ErrorCode::NotLeaderOrFollower, leader })
    }

    /// Builds the routing error for `code`, including the leader if it is on another node.
    fn routing_error(
        &self,
        session: &Session,
        requested: PartitionAccess<'_>,
        code: ErrorCode,
    ) -> RoutingError {
        let leader = || {
            let image = self.shard.image();
            let (_, partition) = image.view_for(session).find_partition(requested).ok()?;
            let broker = self.brokers(session.listener).leader_broker(&image, partition)?;
            Some(Box::new(Leader { broker, epoch: partition.leader_epoch.0 }))
        };
        RoutingError { code, leader: (code == ErrorCode::NotLeaderOrFollower).then(leader).flatten() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use broker_model::config::server::ListenMode;

    #[test]
    fn shard_ports_follow_advertised_port() {
        let ports = |mode, advertised_port| {
            let bound = Addresses::new(([127, 0, 0, 1], 9092).into(), mode, 3).unwrap();
            let listener = Listener {
                name: "PLAINTEXT".to_owned(),
                protocol: broker_model::config::listener::Protocol::Plaintext,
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
