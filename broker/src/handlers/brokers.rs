//! Whom clients see: one broker for the node, or one for each of its shards (`listen=direct`), and which of them
//! answers for a partition.

use wire::kafka::Str;
use wire::kafka::error_code::ErrorCode;

use super::context::Peer;
use super::{Context, Refusal};
use crate::config::broker_ids::BrokerIds;
use crate::config::listener::{Addresses, Listener, ListenerId};
use crate::ids::{NodeId, ShardId};
use crate::limits::CUT_OFF_ANSWERS_FOR;
use crate::metadata::image::{MetadataImage, Node, Owner};
use crate::metadata::partition::{Partition, Replica};
use crate::metadata::view::AskedPartition;
use crate::session::Session;
use crate::shard::shard::Target;

/// A broker as clients are told of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Broker {
    /// Its number.
    pub id: i32,
    /// Name or address.
    pub host: Str,
    /// TCP port.
    pub port: i32,
    /// Rack or zone.
    pub rack: Option<Str>,
}

/// The brokers of this node, as clients of one listener are told of them.
#[derive(Debug, Clone)]
pub struct Brokers {
    ids: BrokerIds,
    /// The name by which other nodes have it too.
    listener: String,
    host: Str,
    /// By shard; one for all with `listen=shared`.
    ports: Vec<u16>,
}

/// Why a partition is not served here, and who does if that is known (KIP-951).
#[derive(Debug, Clone)]
pub struct Elsewhere {
    /// What the client is told.
    pub code: ErrorCode,
    /// Where to go.
    pub leader: Option<Box<Leader>>,
}

/// Who leads a partition.
#[derive(Debug, Clone)]
pub struct Leader {
    /// The broker.
    pub broker: Broker,
    /// The epoch of its leadership.
    pub epoch: i32,
}

impl From<ErrorCode> for Elsewhere {
    fn from(code: ErrorCode) -> Self {
        Elsewhere { code, leader: None }
    }
}

impl Brokers {
    /// What a listener tells, bound to these addresses. Its advertised port is that of the shared address; those of the
    /// shards follow it as the bound ones do. Port 0 stands for the one that was bound.
    pub fn new(ids: BrokerIds, listener: &Listener, bound: &Addresses) -> Brokers {
        let advertised = listener.advertised_port;
        let ports = match bound.of_shards.as_slice() {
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

    /// How they are numbered.
    pub fn ids(&self) -> BrokerIds {
        self.ids
    }

    /// All of them, and those of the other nodes that are live.
    pub fn all(&self, image: &MetadataImage) -> Vec<Broker> {
        self.all_of(image, |node| !node.is_fenced)
    }

    /// All of them, and those of some other nodes.
    pub fn all_of(&self, image: &MetadataImage, is_told: impl Fn(&Node) -> bool) -> Vec<Broker> {
        let mut all: Vec<Broker> =
            (0..self.ports.len() as u32).map(|shard| self.of_shard(image, ShardId(shard))).collect();
        all.extend(image.nodes().filter(|node| node.id != image.local_node() && is_told(node)).flat_map(
            |node| {
                let brokers = if node.traits.is_direct { node.shards } else { 1 };
                (0..brokers).filter_map(|shard| self.of_node(image, node.id, ShardId(shard)))
            },
        ));
        all.sort_by_key(|broker| broker.id);
        all
    }

    /// That for a shard of another node, if this has the listener.
    fn of_node(&self, image: &MetadataImage, id: NodeId, shard: ShardId) -> Option<Broker> {
        let (node, ids) = (image.node(id)?, image.broker_ids(id));
        let endpoint = node.endpoints.iter().find(|endpoint| endpoint.listener == self.listener)?;
        Some(Broker {
            id: ids.of(id, shard),
            host: Str::from(endpoint.host.as_str()),
            port: i32::from(endpoint.port) + if ids.are_shards() { 1 + shard.0 as i32 } else { 0 },
            rack: rack(image, id, ids),
        })
    }

    /// The one that serves a partition, on whichever node.
    pub fn of_leader(&self, image: &MetadataImage, partition: &Partition) -> Option<Broker> {
        match image.owner_of(partition) {
            Owner::Shard(shard) => Some(self.of_shard(image, shard)),
            Owner::Node(node) => self.of_node(image, node, image.shard_of(partition.replica_on(node)?)),
            Owner::Nobody => None,
        }
    }

    /// The one that answers for a shard of this node.
    pub fn of_shard(&self, image: &MetadataImage, shard: ShardId) -> Broker {
        let node = image.local_node();
        let port = self.ports.get(if self.ids.are_shards() { shard.index() } else { 0 });
        let rack = rack(image, node, self.ids);
        let port = port.copied().map_or(-1, i32::from);
        Broker { id: self.ids.of(node, shard), host: self.host.clone(), port, rack }
    }

    /// The leader of a partition; -1 while there is none.
    pub fn leader(&self, image: &MetadataImage, partition: &Partition) -> i32 {
        image.serving(partition).map_or(-1, |leader| self.of_replica(image, leader))
    }

    /// The replicas of a partition, and those of them that are in sync.
    pub fn replicas(&self, image: &MetadataImage, partition: &Partition) -> (Vec<i32>, Vec<i32>) {
        let (all, id) = (partition.replicas.iter(), |replica| self.of_replica(image, replica));
        let mut in_sync = Vec::with_capacity(all.len());
        in_sync.extend(all.clone().filter(|replica| replica.in_sync && image.is_live(replica.node)).map(id));
        (all.map(id).collect(), in_sync)
    }

    /// Those on fenced nodes; with `in_sync` only the members of the set, which may lead when they are back (KIP-966).
    pub fn offline(&self, image: &MetadataImage, partition: &Partition, in_sync: bool) -> Vec<i32> {
        let offline = partition
            .replicas
            .iter()
            .filter(|replica| (replica.in_sync || !in_sync) && !image.is_live(replica.node));
        offline.map(|replica| self.of_replica(image, replica)).collect()
    }

    fn of_replica(&self, image: &MetadataImage, replica: &Replica) -> i32 {
        if replica.node == image.local_node() {
            self.ids.of(replica.node, image.shard_of(replica))
        } else {
            image.broker_at(replica.node, replica.place)
        }
    }
}

fn rack(image: &MetadataImage, node: NodeId, ids: BrokerIds) -> Option<Str> {
    // Two shards of a node fail together, so they are of one rack.
    let own = || ids.are_shards().then(|| Str::from(format!("node-{node}")));
    image.node(node).and_then(|node| node.rack.clone()).or_else(own)
}

impl Context {
    /// Whom clients of a listener are told to connect to.
    pub fn brokers(&self, listener: ListenerId) -> &Brokers {
        &self.advertised_brokers[listener.0]
    }

    /// How the brokers of this node are numbered, whoever asks.
    pub fn broker_ids(&self) -> BrokerIds {
        self.brokers(ListenerId::FIRST).ids()
    }

    /// The broker that is told to be the controller. Any shard of any node does as well, so it is this one while there is none.
    pub fn controller(&self, image: &MetadataImage) -> i32 {
        let known = self
            .streams
            .as_ref()
            .and_then(|streams| streams.controller())
            .filter(|node| image.is_live(*node));
        image.first_broker(known.unwrap_or(image.local_node()))
    }

    /// For who asks where to go. Clients ask over a connection that they have, and would hear the same of a node that is cut off for ever; when
    /// that is closed they try others too. A new one is answered, for there may be no other.
    ///
    /// # Errors
    /// It is to be closed.
    pub fn check_in_touch(&self, peer: &Peer) -> Result<(), Refusal> {
        if self.is_cut_off() && peer.opened.elapsed() >= CUT_OFF_ANSWERS_FOR {
            Err(Refusal::CutOff)
        } else {
            Ok(())
        }
    }

    /// Whether other nodes may have newer metadata, of which this one does not hear.
    pub fn is_cut_off(&self) -> bool {
        self.streams.as_ref().is_some_and(|streams| streams.is_cut_off())
    }

    /// Whether this node is cut off from others that may have elected another leader of a partition.
    pub fn may_be_replaced(&self, partition: &Partition) -> bool {
        self.streams.as_ref().is_some_and(|streams| streams.may_be_replaced(partition))
    }

    /// Whether a client that asks this shard is at the right place for what `owner` owns.
    pub fn answers_for(&self, owner: ShardId) -> bool {
        owner == self.shard.index || !self.broker_ids().are_shards()
    }

    /// The shards that are this broker to clients: all of the node, or this one.
    pub fn shards_of_broker(&self) -> impl Iterator<Item = ShardId> + use<> {
        let (own, direct) = (self.shard.index, self.broker_ids().are_shards());
        (0..self.lane.shards()).map(ShardId).filter(move |shard| !direct || *shard == own)
    }

    /// Finds a partition for a client that wants to do something with it.
    ///
    /// # Errors
    /// There is none, clients may not do that, or the client has to ask another broker.
    pub fn resolve(&self, session: &Session, wanted: AskedPartition<'_>) -> Result<Target, Elsewhere> {
        let target =
            self.shard.resolve(session, wanted).map_err(|code| self.elsewhere(session, wanted, code))?;
        if self.answers_for(target.shard) {
            return Ok(target);
        }
        let broker = self.brokers(session.listener).of_shard(&self.shard.image(), target.shard);
        let leader = Some(Box::new(Leader { broker, epoch: target.leader_epoch.0 }));
        Err(Elsewhere { code: ErrorCode::NotLeaderOrFollower, leader })
    }

    /// With the leader, if that is on another node.
    fn elsewhere(&self, session: &Session, wanted: AskedPartition<'_>, code: ErrorCode) -> Elsewhere {
        let leader = || {
            let image = self.shard.image();
            let (_, partition) = image.seen_by(session).find_partition(wanted).ok()?;
            let broker = self.brokers(session.listener).of_leader(&image, partition)?;
            Some(Box::new(Leader { broker, epoch: partition.leader_epoch.0 }))
        };
        Elsewhere { code, leader: (code == ErrorCode::NotLeaderOrFollower).then(leader).flatten() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::server::ListenMode;

    #[test]
    fn advertised_ports_of_shards_follow_the_advertised_one() {
        let ports = |mode, advertised_port| {
            let bound = Addresses::new(([127, 0, 0, 1], 9092).into(), mode, 3).unwrap();
            let listener = Listener {
                name: "PLAINTEXT".to_owned(),
                protocol: crate::config::listener::Protocol::Plaintext,
                address: bound.shared,
                advertised_host: "broker.example".to_owned(),
                advertised_port,
            };
            Brokers::new(BrokerIds::new(mode), &listener, &bound).ports
        };
        assert_eq!(ports(ListenMode::Shared, 0), [9092]);
        assert_eq!(ports(ListenMode::Shared, 19092), [19092]);
        assert_eq!(ports(ListenMode::Direct, 0), [9093, 9094, 9095], "those that were bound");
        assert_eq!(ports(ListenMode::Direct, 19092), [19093, 19094, 19095]);
    }
}
