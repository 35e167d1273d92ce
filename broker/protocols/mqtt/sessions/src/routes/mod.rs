//! Routes, which tell a gateway the coordinators that may have subscribers of a topic.
//!
//! **A gateway skips a coordinator only if none of its acknowledged subscriptions matches.** Routes are not durable.
//! Each coordinator advertises the keys of its filters to all live nodes, and a SUBACK waits until they have them. A
//! node that may have missed some keys of a coordinator also sends it the publications that match its summary in the
//! metadata, or all of them if it has none.
//!
//! | module | purpose |
//! |---|---|
//! | `keys` | the hashes that stand for filters, and the search for those that match a topic |
//! | `table` | the routes of a node, which all its shards read |
//! | `registry` | decides which changes that table takes, and for which partitions it is complete |
//! | `summary` | a few durable patterns that cover all filters of a coordinator |
//! | `advertiser` | what a coordinator has yet to tell one node |
//!
//! The I/O is in `coordinator/advertising.rs`, `coordinator/summarizing.rs` and `gateway/routing.rs`. The rkyv layouts
//! are a peer format.

mod advertiser;
pub(crate) mod keys;
mod registry;
mod summary;
mod table;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use broker_config::ids::ShardId;
use rkyv::{Archive, Deserialize, Serialize};

pub(crate) use self::advertiser::Advertiser;
pub(crate) use self::keys::RouteKey;
pub(crate) use self::registry::{Cursor, Registry};
pub(crate) use self::summary::{Pattern, Summary};
pub(crate) use self::table::{RouteTable, Targets, Term};
use crate::partition_set::PartitionSet;

/// The shard that has the [`Registry`] of its node.
pub(crate) const REGISTRY_SHARD: ShardId = ShardId(0);

#[derive(Archive, Serialize, Deserialize)]
pub(crate) enum Request {
    Update(Arc<Update>),
    /// Reads the routes of these partitions from this key on, for a node that lacks them.
    Copy(PartitionSet, RouteKey),
}

#[derive(Archive, Serialize, Deserialize)]
pub(crate) enum Response {
    Updated(Receipt),
    Copied(CopiedPage),
}

/// Changes to the routes of one partition. Applying it again has no further effect.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Update {
    pub(crate) partition: i32,
    pub(crate) position: Position,
    /// The [`Receipt::token`] under which the node has applied all earlier updates, or `None` to ask for it.
    token: Option<u64>,
    /// Keys, and whether the partition now has them.
    changes: Vec<(RouteKey, bool)>,
    page: Option<Page>,
}

/// The order of a partition's updates.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    pub(crate) leader_epoch: i32,
    /// The version of the coordinator's metadata. Unlike the epoch of an unreplicated partition, a restart raises it.
    pub(crate) image_version: u64,
    /// The number of updates that the coordinator has created.
    pub(crate) number: u64,
}

/// All keys of a partition from `first` to `last`, in ascending order. The pages of a *sweep* cover all keys.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
struct Page {
    first: RouteKey,
    last: RouteKey,
    keys: Vec<RouteKey>,
}

/// The result of an [`Update`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy)]
pub(crate) struct Receipt {
    /// Whether all shards of the node now route accordingly.
    pub(crate) is_applied: bool,
    /// A random number that changes whenever the node may have missed updates.
    pub(crate) token: u64,
    /// The version of the node's metadata. It is recent enough to show every node that has copied the routes as they
    /// were before the update.
    pub(crate) image_version: u64,
}

/// A part of the routes of another node.
#[derive(Archive, Serialize, Deserialize, Debug, Default)]
pub(crate) struct CopiedPage {
    /// The requested partitions of which that node has all routes.
    pub(crate) complete: PartitionSet,
    entries: Vec<(RouteKey, PartitionSet)>,
    /// The start of the next page, if there is one.
    pub(crate) next: Option<RouteKey>,
}
