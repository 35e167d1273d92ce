//! What a node of a cluster does before its shards begin: it finds its cluster, or founds it, and registers.
//!
//! Its shards begin with an image that has its registration. So they lead nothing that an earlier process has led, and know every closing that
//! it has answered. Without most voters there is no start: it waits.

use std::path::Path;
use std::sync::Arc;

use async_channel::Receiver;
use tracing::warn;

use super::error::StartError;
use super::on_shard::ShardSetup;
use crate::auth::gate::Gate;
use crate::cluster::{self, Ends, Folder, Followed};
use crate::config::BrokerConfig;
use crate::config::listener::Addresses;
use crate::control::membership::Membership;
use crate::control::{Control, ControlError};
use crate::ids::NodeId;
use crate::limits::{CHANGE_WAITED_FOR, PEER_LOGGED_EVERY};
use crate::metadata::image::MetadataImage;
use crate::metadata::records::{EndpointRecord, Record};
use crate::metadata::version::Traits;

/// A node that is of a cluster, and is registering.
pub(super) struct Joined {
    pub(super) cluster: cluster::Client,
    followed: Vec<Receiver<Followed>>,
    /// In which version of the image it has.
    registered: Receiver<u64>,
    /// Its traits, and the newest version that it knows.
    started_with: (Traits, u8),
}

/// Returns when the node knows its cluster, and its number there.
pub(super) async fn join(
    mut config: BrokerConfig,
    dir: &Path,
    (addresses, gates, wanted): (&[Addresses], &[Arc<Gate>], u32),
    start: impl FnOnce(cluster::Setup) -> Result<(), StartError>,
) -> Result<(Arc<BrokerConfig>, Control, Joined), StartError> {
    let Some(of_cluster) = config.cluster.clone() else { unreachable!("it is of a cluster") };
    let started_with = (of_cluster.traits, of_cluster.version);
    let mut membership = Membership::open(dir, wanted)?;
    let told = config.settings.explicit("node.id").map(|_| NodeId(config.server.node_id));
    let (address, life) = (addresses[of_cluster.listener.0].shared, reactor::random_u64());
    let gate = gates[of_cluster.listener.0].clone();
    let folder =
        Folder { disk: membership.disk, past: membership.past.clone(), last_index: membership.last_index() };
    let (setup, Ends { client, events, followed, founded }) =
        cluster::Setup::new(of_cluster, (address, gate), folder, (told, wanted, life));
    start(setup)?;
    let founded = founded.await.map_err(|_| StartError::ShardEnded)?.map_err(ControlError::Cluster)?;
    let node = membership.join(founded, told)?.0;
    (config.server.node_id, config.has_served) = (node, membership.has_served);
    // The number is a valid one, and tools ask for it.
    let _ = Arc::make_mut(&mut config.settings).set("node.id", &node.to_string(), None);
    let endpoints = config.listeners.iter().zip(addresses).map(|(listener, bound)| EndpointRecord {
        listener: listener.name.clone(),
        host: listener.advertised_host.clone(),
        port: if listener.advertised_port == 0 { bound.shared.port() } else { listener.advertised_port },
    });
    let registration =
        Record::Node { node, rack: config.server.rack.clone(), endpoints: endpoints.collect() };
    let config = Arc::new(config);
    let (control, registered) =
        membership.begin(Arc::clone(&config), (client.clone(), events, life), (registration, wanted))?;
    Ok((config, control, Joined { cluster: client, followed, registered, started_with }))
}

impl Joined {
    /// Takes the images of shards that have not begun, up to one with the registration; they begin with that.
    pub(super) async fn registered(
        &self,
        shards: &mut [ShardSetup],
    ) -> Result<Arc<MetadataImage>, StartError> {
        let (mut version, mut patience) = (None, CHANGE_WAITED_FOR);
        while version.is_none_or(|version| shards[0].image.version() < version) {
            for shard in &mut *shards {
                shard.image = loop {
                    match reactor::timeout(patience, shard.updates.recv()).await {
                        Ok(update) => break Arc::clone(&update.map_err(|_| StartError::ShardEnded)?.image),
                        Err(_) => self.log_wait(&shard.image),
                    }
                    patience = PEER_LOGGED_EVERY;
                };
            }
            version = version.or(self.registered.try_recv().ok());
        }
        for (shard, followed) in shards.iter_mut().zip(&self.followed) {
            shard.cluster = Some((self.cluster.clone(), followed.clone()));
        }
        Ok(Arc::clone(&shards[0].image))
    }

    fn log_wait(&self, image: &MetadataImage) {
        let node = image.local_node();
        if let Some(reason) = image.hindrance(node, self.started_with) {
            warn!(%node, reason, "this node cannot serve in its cluster");
        } else {
            warn!(%node, "this node waits for most voters of its cluster");
        }
    }
}
