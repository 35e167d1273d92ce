//! Joins or bootstraps the cluster and registers the node, before its shards start.
//!
//! The shards start from a metadata image that includes this registration. As a result, they lead no
//! partition that a previous incarnation led, and they know every leader epoch bump that it responded to.
//! Startup waits until a majority of the voters is available.

use std::path::Path;
use std::sync::Arc;

use async_channel::Receiver;
use broker_config::BrokerConfig;
use broker_config::ids::NodeId;
use broker_config::listener::Addresses;
use broker_controller::cluster::{self, ClusterHandles, DataDirState, InboundConnection};
use broker_controller::membership::Membership;
use broker_controller::{ControlError, ControlPlane};
use broker_metadata::image::MetadataImage;
use broker_metadata::records::{EndpointRecord, Record};
use broker_metadata::version::NodeRoles;
use broker_security::auth::listener_security::ListenerSecurity;
use tracing::warn;

use super::error::StartError;
use super::shard_lifecycle::ShardSetup;
use crate::limits::{METADATA_CHANGE_TIMEOUT, PEER_ERROR_LOG_INTERVAL};

/// A node that has joined its cluster and whose registration is in progress.
pub(super) struct Joined {
    pub(super) cluster: cluster::ClusterClient,
    inbound: Vec<Receiver<InboundConnection>>,
    /// Yields the version of the first image that contains the registration.
    registered: Receiver<u64>,
    roles: NodeRoles,
    /// The highest cluster version that the node supports.
    max_version: u8,
}

/// Joins the cluster, and returns once the node knows the cluster and its own node ID.
pub(super) async fn join(
    mut config: BrokerConfig,
    dir: &Path,
    addresses: &[Addresses],
    security: &[Arc<ListenerSecurity>],
    shards: u32,
    start: impl FnOnce(cluster::ClusterSetup) -> Result<(), StartError>,
) -> Result<(Arc<BrokerConfig>, ControlPlane, Joined), StartError> {
    let Some(cluster_config) = config.cluster.clone() else {
        unreachable!("join is called only for cluster nodes")
    };
    let (roles, max_version) = (cluster_config.traits, cluster_config.version);
    let mut membership = Membership::open(dir, shards)?;
    membership.check_config(&config)?;
    let configured_id = config.settings.explicit("node.id").map(|_| NodeId(config.server.node_id));
    let incarnation = reactor::random_u64();
    let peer_addresses = cluster_config.listeners().map(|id| (id, addresses[id.0].shared)).collect();
    let dir = DataDirState {
        disk: membership.disk,
        origin: membership.origin.clone(),
        last_index: membership.last_index(),
    };
    let (setup, ClusterHandles { client, events, inbound, bootstrapped }) = cluster::ClusterSetup::new(
        cluster_config,
        peer_addresses,
        security.to_vec(),
        dir,
        configured_id,
        shards,
        incarnation,
    );
    start(setup)?;
    let (registrations, bootstrap) =
        bootstrapped.await.map_err(|_| StartError::ShardExited)?.map_err(ControlError::Cluster)?;
    let node = membership.join(registrations, bootstrap, configured_id)?.0;
    (config.server.node_id, config.has_served) = (node, membership.has_served);
    // Store the ID so that `DescribeConfigs` reports it. This cannot fail, because the ID is valid.
    let _ = Arc::make_mut(&mut config.settings).set("node.id", &node.to_string(), None);
    let endpoints = config.kafka_listeners().iter().zip(addresses).map(|(listener, bound)| EndpointRecord {
        listener: listener.name.clone(),
        host: listener.advertised_host.clone(),
        port: if listener.advertised_port == 0 { bound.shared.port() } else { listener.advertised_port },
    });
    let registration =
        Record::Node { node, rack: config.server.rack.clone(), endpoints: endpoints.collect() };
    let config = Arc::new(config);
    let (control, registered) =
        membership.start(Arc::clone(&config), client.clone(), events, incarnation, registration, shards)?;
    Ok((config, control, Joined { cluster: client, inbound, registered, roles, max_version }))
}

impl Joined {
    /// Consumes image updates on behalf of the shards, which have not started yet, until an image contains
    /// the registration. The shards then start from that image.
    pub(super) async fn wait_for_registration(
        &self,
        shards: &mut [ShardSetup],
    ) -> Result<Arc<MetadataImage>, StartError> {
        let (mut version, mut timeout) = (None, METADATA_CHANGE_TIMEOUT);
        while version.is_none_or(|version| shards[0].image.version() < version) {
            for shard in &mut *shards {
                shard.image = loop {
                    match reactor::timeout(timeout, shard.updates.recv()).await {
                        Ok(update) => break Arc::clone(&update.map_err(|_| StartError::ShardExited)?.image),
                        Err(_) => self.log_wait(&shard.image),
                    }
                    timeout = PEER_ERROR_LOG_INTERVAL;
                };
            }
            version = version.or(self.registered.try_recv().ok());
        }
        for (shard, inbound) in shards.iter_mut().zip(&self.inbound) {
            shard.cluster = Some((self.cluster.clone(), inbound.clone()));
        }
        Ok(Arc::clone(&shards[0].image))
    }

    fn log_wait(&self, image: &MetadataImage) {
        let node = image.local_node();
        if let Some(reason) = image.registration_error(node, self.roles, self.max_version) {
            warn!(%node, reason, "this node cannot serve in its cluster");
        } else {
            warn!(%node, "waiting for a majority of voters to register this node");
        }
    }
}
