//! Takes the features that depend on a partition along when it moves between shards.
//!
//! | feature | in a move |
//! |---|---|
//! | timers, key index, deduplication | their tasks end, and their state is passed on |
//! | share groups, AMQP queues | their state is committed, and the target loads it as a new leader would |
//! | dead letters, delayed messages, rules | those in flight are finished before the move is committed |
//! | tiering, links | they start again on the target |
//! | cluster backups and restores | they prevent moves |

use std::rc::Rc;

use broker_ledger::Budget;
use broker_messaging::Messaging;
use broker_messaging::host::moves::{self as hosts, HeldForwards, ReleasedFences};
use broker_server::context::Context;
use broker_server::queue;
use broker_server::record_features::dedup::{self, ReleasedWindow};
use broker_server::record_features::key_index::{self, ReleasedIndex};
use broker_server::record_features::timers::{self, ReleasedTimers};
use broker_server::tiering;
use broker_shard::PartitionId;
use broker_shard::partition::{Partition, Role};
use futures_util::future::join4;

/// The features of a replica that is ready to move. Dropping it abandons the move.
pub(super) struct Prepared {
    context: Rc<Context>,
    partition: Rc<Partition>,
    _forwards: HeldForwards,
}

/// The memory that a replica needs at its target. Timers and the key index write more to disk if they are short of it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Needs {
    message_id_bytes: usize,
    queue_bytes: usize,
}

/// The state of the features between two shards.
#[derive(Default)]
pub(super) struct Released {
    timers: Option<ReleasedTimers>,
    key_index: Option<ReleasedIndex>,
    message_ids: Option<ReleasedWindow>,
    fences: ReleasedFences,
}

/// Prepares a move while the source still serves its clients. The call is cancel-safe.
///
/// # Errors
/// Returns the reason why the replica cannot move now.
pub(super) async fn prepare(
    context: &Rc<Context>,
    partition: &Rc<Partition>,
) -> Result<Prepared, &'static str> {
    if context.shard.image().backups().running.is_some() {
        return Err("a backup or a restore is running");
    }
    if partition.leadership().role == Role::Leader && partition.is_behind_bucket() {
        return Err("its log is being reconciled with the bucket");
    }
    let forwards = match context.services.get::<Messaging>() {
        Some(messaging) => hosts::prepare(&messaging, partition.id).await,
        None => Some(HeldForwards::default()),
    };
    let forwards =
        forwards.ok_or("one of its queues is loading, or has messages that wait to be forwarded")?;
    Ok(Prepared { context: Rc::clone(context), partition: Rc::clone(partition), _forwards: forwards })
}

impl Prepared {
    /// Returns the argument for [`check_target`].
    pub(super) fn needs(&self) -> Needs {
        let (context, id) = (&self.context, self.partition.id);
        Needs {
            message_id_bytes: context.deduplication.bytes_of(id),
            queue_bytes: context.queues.bytes_of(id),
        }
    }

    /// Closes the hosts of AMQP queues, and commits the state of all queues. The move must be in the shard's image.
    /// This waits for as long as the share coordinator is unavailable, and is cancel-safe.
    pub(super) async fn drain(&mut self) -> Result<(), &'static str> {
        if let Some(messaging) = self.context.services.get::<Messaging>() {
            hosts::update_hosts(&messaging, self.partition.id);
        }
        self.context.queues.commit(self.partition.id).await;
        Ok(())
    }

    /// Ends the features of a replica that rejects appends. Returns once nothing else writes to its directory.
    pub(super) async fn release(self) -> Released {
        let (context, partition) = (&self.context, &self.partition);
        tiering::release(context, partition.id);
        let ((), timers, key_index, message_ids) = join4(
            context.queues.release(partition.id),
            timers::release(context, partition),
            key_index::release(context, partition),
            dedup::release(context, partition.id),
        )
        .await;
        let messaging = context.services.get::<Messaging>();
        let fences = messaging.map(|messaging| hosts::release(&messaging, partition.id)).unwrap_or_default();
        Released { timers, key_index, message_ids, fences }
    }
}

/// Checks that this shard has the memory for a replica.
///
/// # Errors
/// Names the budget that is too small.
pub(super) fn check_target(
    context: &Rc<Context>,
    _id: PartitionId,
    needs: Needs,
) -> Result<(), &'static str> {
    if needs.message_id_bytes > context.shard.ledger.pool(Budget::MessageIds).free() {
        return Err("the target has no memory for its deduplication window");
    }
    if needs.queue_bytes > queue::unreserved_bytes(context).saturating_sub(context.queues.used_bytes()) {
        return Err("the target has no memory for its queues");
    }
    Ok(())
}

/// Continues the features of a replica that is now in this shard, with the leadership in which it was released.
pub(super) fn adopt(context: &Rc<Context>, partition: &Rc<Partition>, released: Released) {
    if let Some(released) = released.timers {
        timers::adopt(context, partition, released);
    }
    if let Some(released) = released.key_index {
        key_index::adopt(context, partition, released);
    }
    if let Some(released) = released.message_ids {
        dedup::adopt(context, partition, released);
    }
    if let Some(messaging) = context.services.get::<Messaging>() {
        hosts::adopt(&messaging, partition.id, &released.fences);
    }
}
