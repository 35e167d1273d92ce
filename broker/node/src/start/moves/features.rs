//! Takes the layers that depend on a partition along when it moves between shards.
//!
//! | layer | in a move |
//! |---|---|
//! | queues, record features, tiering | see [`lifecycle`] |
//! | consumers of AMQP queues | they pause before the move is committed, and resume on the target |
//! | dead letters, delayed messages, rules | those in flight are finished before the move is committed |
//! | links | they start again on the target |
//! | cluster backups and restores | they prevent moves |

use std::rc::Rc;

use broker_features::Features;
use broker_features::lifecycle;
use broker_messaging::Messaging;
use broker_messaging::host::moves::{self as hosts, HeldForwards, PausedHosts, ReleasedFences};
use broker_shard::partition::Partition;

/// The features of a replica that is ready to move. Dropping it abandons the move.
pub(super) struct Prepared {
    features: Rc<Features>,
    partition: Rc<Partition>,
    _forwards: HeldForwards,
    paused: PausedHosts,
}

/// The state of the features between two shards.
pub(super) struct Released {
    features: lifecycle::Released,
    fences: ReleasedFences,
}

/// Prepares a move while the source still serves its clients. The call is cancel-safe.
///
/// # Errors
/// Returns the reason why the replica cannot move now.
pub(super) async fn prepare(
    features: &Rc<Features>,
    partition: &Rc<Partition>,
) -> Result<Prepared, &'static str> {
    let context = &features.context;
    if context.shard.image().backups().running.is_some() {
        return Err("a backup or a restore is running");
    }
    lifecycle::prepare_move(features, partition)?;
    let forwards = match context.services.get::<Messaging>() {
        Some(messaging) => hosts::prepare(&messaging, partition.id).await,
        None => Some(HeldForwards::default()),
    };
    let forwards =
        forwards.ok_or("one of its queues is loading, or has messages that wait to be forwarded")?;
    Ok(Prepared {
        features: Rc::clone(features),
        partition: Rc::clone(partition),
        _forwards: forwards,
        paused: PausedHosts::default(),
    })
}

impl Prepared {
    /// Stops the deliveries of AMQP queues. Call this directly before the move is committed.
    ///
    /// # Errors
    /// Returns the reason why the replica cannot move now.
    pub(super) async fn pause(&mut self) -> Result<(), &'static str> {
        if let Some(messaging) = self.features.context.services.get::<Messaging>() {
            let paused = hosts::pause(&messaging, self.partition.id).await;
            self.paused = paused.ok_or("one of its queues has deliveries that do not reach their node")?;
        }
        Ok(())
    }

    /// Closes the hosts of AMQP queues, and commits the state of all queues. The move must be in the shard's image.
    /// This waits for as long as the share coordinator is unavailable, and is cancel-safe.
    pub(super) async fn drain(&mut self) -> Result<(), &'static str> {
        if let Some(messaging) = self.features.context.services.get::<Messaging>() {
            hosts::update_hosts(&messaging, self.partition.id);
        }
        lifecycle::drain(&self.features, self.partition.id).await;
        Ok(())
    }

    /// Ends the features of a replica that rejects appends. Returns once nothing else writes to its directory.
    pub(super) async fn release(self) -> Released {
        let features = lifecycle::release(&self.features, &self.partition).await;
        let messaging = self.features.context.services.get::<Messaging>();
        let fences =
            messaging.map(|messaging| hosts::release(&messaging, self.partition.id)).unwrap_or_default();
        Released { features, fences }
    }
}

/// Continues the features of a replica that is now in this shard, with the leadership in which it was released.
pub(super) fn adopt(features: &Rc<Features>, partition: &Rc<Partition>, released: Released) {
    lifecycle::adopt(features, partition, released.features);
    if let Some(messaging) = features.context.services.get::<Messaging>() {
        hosts::adopt(&messaging, partition.id, &released.fences);
    }
}
