//! Follower fetching (KIP-392). A leader in another rack redirects a consumer to an ISR member in the
//! consumer's rack, which then serves its fetches.

use broker_config::ids::{NodeId, ShardId};
use broker_metadata::session::Session;
use broker_metadata::view::PartitionAccess;
use broker_shard::PartitionId;
use broker_shard::partition::RackReplica;
use wire::kafka::Str;

use crate::context::Context;

/// The live nodes in a consumer's rack.
pub struct Rack(Vec<NodeId>);

impl Rack {
    /// Looks up the rack `name`. Returns `None` if the name is empty, or if this node is standalone or has
    /// stale metadata and so would not learn that it is lagging.
    pub fn lookup(context: &Context, name: &Str) -> Option<Self> {
        context
            .replica_manager
            .as_ref()
            .filter(|replica_manager| !name.is_empty() && replica_manager.is_metadata_current())?;
        let image = context.shard.image();
        Some(Self(
            image
                .nodes()
                .filter(|node| !node.is_fenced && node.rack.as_ref() == Some(name))
                .map(|node| node.id)
                .collect(),
        ))
    }

    /// Returns the local shard to read from and the replica that should serve the consumer. Returns `None` if
    /// the rack does not affect the read.
    pub(super) fn select_replica(
        &self,
        context: &Context,
        session: &Session,
        requested: PartitionAccess<'_>,
    ) -> Option<(PartitionId, ShardId, RackReplica)> {
        let image = context.shard.image();
        let (topic, partition) = image.view_for(session).find_partition(requested).ok()?;
        let leader = image.live_leader(partition).filter(|leader| !self.0.contains(&leader.node))?;
        let local = partition.replica_on(image.local_node())?;
        let mut candidates = partition.replicas.iter().filter(|replica| {
            replica.in_sync && self.0.contains(&replica.node) && image.is_disk_online(replica)
        });
        let selected = if local == leader {
            RackReplica::Remote(candidates.next()?.node)
        } else {
            candidates.find(|replica| *replica == local).map(|_| RackReplica::Local)?
        };
        let shard = context.shard.location_of(&image, local);
        Some((PartitionId { topic: topic.id, index: requested.index }, shard, selected))
    }
}
