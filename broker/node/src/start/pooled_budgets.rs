//! The budgets that the shards of a node pool, because their state follows partitions and cannot be moved to disk.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use broker_server::node_wide::NodeWide;
use reactor::resource::Pooling;

use crate::limits::SHARD_STATE_BYTES_MAX;

/// One shard's access to the pooled budgets.
pub(super) struct PooledBudgets {
    pub(super) producers: Pooling,
    pub(super) queues: Pooling,
    pub(super) message_ids: Pooling,
}

#[derive(Default)]
struct Totals {
    producers: Arc<AtomicUsize>,
    queues: Arc<AtomicUsize>,
    message_ids: Arc<AtomicUsize>,
}

impl PooledBudgets {
    pub(super) fn of(node: &NodeWide, shards: u32) -> Self {
        let totals = node.get::<Totals>();
        let pooling = |total: &Arc<AtomicUsize>, shard_bytes_max| Pooling {
            total: Arc::clone(total),
            shards: shards.max(1) as usize,
            shard_bytes_max,
        };
        Self {
            producers: pooling(&totals.producers, SHARD_STATE_BYTES_MAX),
            queues: pooling(&totals.queues, SHARD_STATE_BYTES_MAX),
            message_ids: pooling(&totals.message_ids, usize::MAX),
        }
    }
}
