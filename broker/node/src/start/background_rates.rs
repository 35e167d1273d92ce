//! Divides the node's rate limits for compaction and scrubbing among its shards.
//!
//! A packed topic can put most of the data on one shard. Half of each limit therefore follows the stored bytes, and the
//! other half is divided evenly.

use std::rc::Rc;

use broker_config::ids::ShardId;
use broker_server::context::Context;
use broker_server::join::join_all;
use broker_server::moves::DRIVER_SHARD;
use reactor::{Priority, YieldBudget};

use super::layout;
use crate::limits::{PARTITIONS_PER_YIELD, STORED_SHARE_INTERVAL};

/// Starts the task that updates each shard's share of the stored bytes, if this is its shard.
pub(super) fn spawn(context: &Rc<Context>) {
    if context.shard.index == DRIVER_SHARD && context.mesh.shards() > 1 {
        reactor::spawn(Priority::Background, "background-rates", run(Rc::clone(context))).detach();
    }
}

/// Configures this shard's log cleaner and scrubber from the dynamic settings.
pub(super) fn apply(context: &Context) {
    let (store, settings, shards) =
        (&context.shard.store, context.shard.dynamic_settings(), context.mesh.shards());
    let even = 1.0 / f64::from(shards);
    let share = even.midpoint(context.moves.stored_share.get().unwrap_or(even));
    store.set_cleaner(layout::cleaner_config(&settings, shards, share, &context.config));
    store.set_scrubber(layout::scrubber_config(&settings, share));
}

async fn run(context: Rc<Context>) {
    let shards = || (0..context.mesh.shards()).map(ShardId);
    loop {
        reactor::tick(STORED_SHARE_INTERVAL).await;
        let sizes = join_all(shards().map(|shard| context.on_shard_uncounted(shard, stored_bytes))).await;
        let Ok(sizes) = sizes.into_iter().collect::<Result<Vec<u64>, _>>() else { return };
        if context.stopping.has_begun() {
            return;
        }
        let total: u64 = sizes.iter().sum();
        let updates = shards().zip(sizes).map(|(shard, bytes)| {
            context.on_shard_uncounted(shard, move |owner| async move {
                owner.moves.stored_share.set((total > 0).then(|| bytes as f64 / total as f64));
                apply(&owner);
            })
        });
        join_all(updates).await;
    }
}

async fn stored_bytes(context: Rc<Context>) -> u64 {
    let (mut bytes, mut budget) = (0, YieldBudget::every(PARTITIONS_PER_YIELD));
    for partition in (0..).map_while(|index| context.shard.partition_at(index)) {
        bytes += if partition.log.is_in_memory() { 0 } else { partition.log.size_bytes() };
        budget.step().await;
    }
    bytes
}
