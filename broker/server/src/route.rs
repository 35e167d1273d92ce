//! Finds the shard or node that leads a partition, after authorizing the client's access to it.

use broker_config::ids::ShardAddress;
use broker_metadata::image::MetadataImage;
use broker_metadata::partition::Partition;
use broker_metadata::session::Session;
use broker_metadata::view::PartitionAccess;
use broker_shard::shard::{ResolvedPartition, Shard};
use storage::types::LeaderEpoch;
use wire::kafka::ErrorCode;

use crate::context::Context;

/// Where a partition is led, as seen from one shard.
pub enum Route {
    /// This shard leads the partition.
    Local(ResolvedPartition),
    /// Another shard of this node leads the partition.
    Shard(ResolvedPartition),
    /// Another node leads the partition.
    Node(Leader),
}

/// The partitions that a request may use. For any other partition, it gets a [`RoutingError`] that names the
/// leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// The partitions that the connection's own shard leads.
    Shard,
    /// The partitions that any shard of this node leads.
    Node,
}

/// The current leader of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Leader {
    /// The shard that owns the partition.
    pub address: ShardAddress,
    /// The leader epoch.
    pub epoch: LeaderEpoch,
}

/// The reason why a partition cannot be served here.
#[derive(Debug, Clone)]
pub struct RoutingError {
    /// The error code for the client.
    pub code: ErrorCode,
    /// The partition's leader, if it has one that is out of reach. The protocol redirects its client there,
    /// or forwards the request.
    pub leader: Option<Box<Leader>>,
}

impl Leader {
    /// Returns the leader of `partition`, if it is live.
    pub fn of(image: &MetadataImage, partition: &Partition) -> Option<Self> {
        Some(Self { address: image.leader_address(partition)?, epoch: partition.leader_epoch })
    }

    /// Like [`Self::of`], but a leader on this node has the shard that holds it, which can differ during a move.
    pub fn located(shard: &Shard, image: &MetadataImage, partition: &Partition) -> Option<Self> {
        Some(Self { address: shard.leader_address(image, partition)?, epoch: partition.leader_epoch })
    }
}

impl From<ErrorCode> for RoutingError {
    fn from(code: ErrorCode) -> Self {
        RoutingError { code, leader: None }
    }
}

/// Authorizes the requested operation and returns where the partition is led.
///
/// # Errors
/// Fails if the partition does not exist, the client is not authorized, or the partition has no live leader.
pub fn route(
    context: &Context,
    session: &Session,
    requested: PartitionAccess<'_>,
) -> Result<Route, ErrorCode> {
    match context.shard.resolve(session, requested) {
        Ok(target) if target.shard == context.shard.index => Ok(Route::Local(target)),
        Ok(target) => Ok(Route::Shard(target)),
        Err(code @ ErrorCode::NotLeaderOrFollower) => {
            find_leader(context, session, requested).map(Route::Node).ok_or(code)
        }
        Err(code) => Err(code),
    }
}

/// Like [`route`], for a partition that must be within `reach`.
pub fn resolve(
    context: &Context,
    session: &Session,
    requested: PartitionAccess<'_>,
    reach: Reach,
) -> Result<ResolvedPartition, RoutingError> {
    let leader = match (route(context, session, requested)?, reach) {
        (Route::Local(target), _) | (Route::Shard(target), Reach::Node) => return Ok(target),
        (Route::Shard(target), Reach::Shard) => Leader {
            address: ShardAddress::new(context.address().node, target.shard),
            epoch: target.leader_epoch,
        },
        (Route::Node(leader), _) => leader,
    };
    Err(RoutingError { code: ErrorCode::NotLeaderOrFollower, leader: Some(Box::new(leader)) })
}

fn find_leader(context: &Context, session: &Session, requested: PartitionAccess<'_>) -> Option<Leader> {
    let image = context.shard.image();
    let (_, partition) = image.view_for(session).find_partition(requested).ok()?;
    Leader::of(&image, partition)
}
