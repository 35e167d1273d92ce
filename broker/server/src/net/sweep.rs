//! The background task that closes a shard's idle connections and releases the memory of closed ones.

use std::rc::Rc;
use std::time::Duration;

use broker_metrics::CloseReason;
use tracing::info;

use crate::context::Context;
use crate::limits;
use crate::net::connections::Activity;

/// Periodically closes idle connections and trims memory. Never returns.
///
/// A connection is closed at the latest after 1.5 times `idle_max`, or 5 seconds after `idle_max` if that is
/// sooner.
pub async fn run(context: Rc<Context>, idle_max: Duration) {
    let interval = (idle_max / 2).clamp(limits::IDLE_SWEEP_MIN, limits::IDLE_SWEEP_MAX);
    loop {
        reactor::tick(interval).await;
        let shard = &context.shard;
        let on_closed = |activity: &Activity, reason: CloseReason, idle_for: Duration| {
            shard.metrics.record_close(reason);
            if shard.log_limiter.allows() {
                let stuck = matches!(reason, CloseReason::Stuck);
                info!(peer = %activity.peer().address(), idle_s = idle_for.as_secs(), stuck, "closed idle connection");
            }
        };
        context.connections.close_idle(idle_max, on_closed).await;
        shard.release_idle_frame_buffers().await;
        trim_memory(&context).await;
    }
}

async fn trim_memory(context: &Context) {
    let Some(bytes) = context.connections.take_due_trim(context.mesh.shards() as usize) else { return };
    let mut next = 0;
    while let Some(partition) = context.shard.partition_at(next) {
        next += 1;
        // Finished watches are small, but they are scattered across otherwise free pages and keep those
        // from being released.
        partition.log.prune_watches().await;
        reactor::yield_if_needed().await;
    }
    reactor::trim_free_memory(bytes).await;
}
