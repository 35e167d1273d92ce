//! Runs queues: per-record delivery from a partition to a group of competing consumers.
//!
//! The leader of a partition is the *owner* of all its queues, one per group. It keeps each in a
//! [`broker_queue::Queue`] state machine, and stores their state in `__share_group_state` through the
//! [`state_log`]. An acknowledgement is confirmed only once that write is committed. An owner that loses its
//! leadership or is fenced drops everything, and the next owner loads the committed state. In a move between shards,
//! the queues go with their partition instead.
//!
//! A protocol serves a consumer from any shard of the node with [`sessions`], [`fetch`] and [`consumer`]. Those
//! call [`find`] on the shard that leads the partition, and then use the [`Queue`]. [`commands`] creates,
//! resets, describes and deletes queues from any shard. The queues of AMQP clients are opened through [`amqp`], and
//! those of RocketMQ's POP consumers through [`pop`].
//!
//! See `design/queues.md` for the design and its reasons.

pub mod amqp;
mod attention;
mod backlogs;
pub mod commands;
mod consumed;
pub mod consumer;
mod consumer_offsets;
mod dead_letter_path;
pub(crate) mod dead_letters;
mod delivery;
mod discards;
mod driver;
pub mod fetch;
mod group_sizes;
pub mod group_topics;
mod handle;
pub(crate) mod handover;
mod inspection;
mod journal;
pub(crate) mod lifecycle;
pub mod metrics;
mod owner;
pub mod pop;
pub mod reader;
mod reclaim;
pub(crate) mod record_state;
mod registration;
pub mod retention;
pub mod saved;
pub mod sessions;
pub(crate) mod share_coordinator;
pub mod stall;
mod state_log;
mod warnings;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use broker_metrics::queues::QueueSeries;
use broker_shard::PartitionId;
use broker_shard::queues::{QueueRequest, QueueResponse};
use reactor::resource::PooledUsage;
use reactor::sync::Notify;
use wire::kafka::{ErrorCode, Str};

pub use broker_queue::{Acknowledgement, AcquiredRange, Departure, Outcome};
pub use delivery::{AcquireLimits, Delivery, Turn};
pub use handle::{Queue, resolve_config};
pub use handover::PausedQueues;
pub use journal::{Commit, coalesced};

use crate::Features;
use owner::Owner;

/// The queues of the partitions that one shard leads.
#[derive(Default)]
pub struct Queues {
    owners: RefCell<BTreeMap<PartitionId, Rc<Owner>>>,
    /// The partitions whose owners have had a queue of a share group or a POP group.
    with_groups: RefCell<BTreeSet<PartitionId>>,
    /// The estimated memory of all queues and of the shard's share coordinators, in bytes.
    used_bytes: Rc<PooledUsage>,
    sessions: sessions::Sessions,
    closed_events: Rc<metrics::ClosedEvents>,
    series: RefCell<Option<Arc<QueueSeries>>>,
    absent: registration::AbsentQueues,
    pop_queue_added: Notify,
    group_queries: consumer_offsets::Queries,
    nearly_full: backlogs::NearlyFull,
    group_sizes: Rc<group_sizes::GroupSizes>,
}

impl Queues {
    pub(crate) fn new(used_bytes: Rc<PooledUsage>) -> Self {
        Self { used_bytes, ..Self::default() }
    }

    /// Returns the estimated memory of all queues and of the shard's share coordinators, in bytes.
    pub fn used_bytes(&self) -> usize {
        self.used_bytes.get()
    }

    /// Returns the shard's usage of `queues.bytes`, which all shards of the node pool.
    pub fn memory(&self) -> &PooledUsage {
        &self.used_bytes
    }

    /// Returns the estimated memory of the queues of one partition, in bytes.
    pub(crate) fn bytes_of(&self, partition: PartitionId) -> usize {
        let queues = self.owners.borrow().get(&partition).map(|owner| owner.queues());
        queues.iter().flatten().map(|queue| queue.charged_bytes.get()).sum()
    }

    /// Returns the queue of a group on a partition, if this shard has loaded it and still owns it.
    pub fn loaded(&self, partition: PartitionId, group: &str) -> Option<Rc<Queue>> {
        self.owners.borrow().get(&partition).filter(|owner| owner.is_current())?.queue(group)
    }

    /// Returns the owners that may have queues other than those of AMQP.
    fn group_owners(&self) -> Vec<Rc<Owner>> {
        let owners = self.owners.borrow();
        self.with_groups.borrow().iter().filter_map(|id| owners.get(id).cloned()).collect()
    }

    /// Returns the latest metrics of all queues on the node. Only one shard has them.
    pub(crate) fn series(&self) -> Option<Arc<QueueSeries>> {
        self.series.borrow().clone()
    }

    /// Waits until all changes so far to a partition's queues are committed, or their owner is gone. This takes as long
    /// as the share coordinator is unavailable. The call is cancel-safe.
    pub(crate) async fn commit(&self, partition: PartitionId) {
        let Some(owner) = self.owners.borrow().get(&partition).cloned() else { return };
        owner.wait_until_opened().await;
        let _ = owner.journal.commit_changes().wait().await;
    }

    /// Drops all queues when the shard shuts down.
    pub(crate) fn stop_all(&self) {
        self.owners.take().values().for_each(|owner| owner.close());
    }
}

/// Returns the queue of a group on a partition that this shard leads. The caller must have authorized the client.
///
/// The first call for a partition waits until its queues are loaded, which takes as long as their share
/// coordinator is unavailable. The call is cancel-safe, so the caller should limit the wait.
///
/// # Errors
/// - `NOT_LEADER_OR_FOLLOWER` if this shard does not lead the partition.
/// - `GROUP_ID_NOT_FOUND` if the group's coordinator has not initialized the queue.
/// - `COORDINATOR_NOT_AVAILABLE` if that cannot be determined at the moment.
pub async fn find(
    features: &Rc<Features>,
    partition: PartitionId,
    group: &Str,
) -> Result<Rc<Queue>, ErrorCode> {
    let owner = Owner::load(features, partition).await?;
    match owner.queue(group) {
        Some(queue) => {
            queue.refresh_config(&features.context);
            Ok(queue)
        }
        None => Box::pin(commands::restore(features, &owner, group)).await,
    }
}

/// Serves a request from another shard or node.
pub(crate) async fn serve(features: &Rc<Features>, request: QueueRequest) -> QueueResponse {
    let context = &features.context;
    match request {
        QueueRequest::Commands { group, commands } => {
            QueueResponse::Commands(commands::serve(features, &group.into(), commands).await)
        }
        QueueRequest::State(partition, request) => {
            QueueResponse::State(share_coordinator::serve(context, partition.into(), request).await)
        }
        QueueRequest::Registration { group, partition } => QueueResponse::Registration(
            registration::serve(context, &group, partition.into()).map_err(i16::from),
        ),
        QueueRequest::Groups(partition) => {
            let owner = Owner::start(features, partition.into()).ok().filter(|owner| owner.is_loaded());
            let groups = |owner: Rc<Owner>| {
                owner
                    .queues()
                    .iter()
                    .filter(|queue| queue.driver.rules().is_listed)
                    .map(|queue| queue.name.to_string())
                    .collect()
            };
            QueueResponse::Groups(owner.map(groups))
        }
        QueueRequest::Reclaim(offsets) => {
            reclaim::serve(context, offsets);
            QueueResponse::Done
        }
        QueueRequest::Load(partitions) => {
            for partition in partitions {
                // The coordinator repeats the request, so it does not matter if the leader has changed.
                let _ = Owner::start(features, partition.into());
                reactor::yield_if_needed().await;
            }
            QueueResponse::Done
        }
    }
}
