//! Keeps a stopping cluster node open until its clients have moved to other nodes.
//!
//! Clients learn of another address only when they refresh their routes. A gateway needs no leaderships, so the node
//! hands those over in the meantime. The first shard decides for all, because they must stop together.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use broker_config::ids::ShardId;
use broker_server::context::Context;
use broker_server::join::join_all;
use reactor::{Instant, Priority};
use tracing::info;

use crate::limits::{DRAIN_DECISION_TIMEOUT, DRAIN_POLL_INTERVAL, SHUTDOWN_TIMEOUT, SUCCESSOR_TIMEOUT};
use crate::service::{RocketMq, Stage};

const DECIDING_SHARD: ShardId = ShardId(0);

impl RocketMq {
    /// Starts the shutdown of this shard's front end. If no client has to move first, closes all connections.
    ///
    /// The shard's coordinators and partitions must keep running until this returns, and the shard itself until
    /// [`Self::finish_shutdown`] does.
    pub async fn start_shutdown(self: &Rc<Self>) {
        self.redirects.begin_stop();
        let may_drain = self.context.replica_manager.is_some()
            && !self.listeners.borrow().is_empty()
            && !self.drain_timeout().is_zero();
        if may_drain && self.context.shard.index == DECIDING_SHARD {
            reactor::spawn(Priority::Latency, "rocketmq-drain", Rc::clone(self).drain()).detach();
            // Only this shard may give up on the decision, because all must pass the barriers in the same order.
            self.wait_for(Stage::Draining, DRAIN_DECISION_TIMEOUT).await;
            self.enter(Stage::Draining);
        }
        if !may_drain || self.wait_for(Stage::Draining, SHUTDOWN_TIMEOUT).await == Some(Stage::Unneeded) {
            self.close().await;
        }
    }

    /// Waits until the clients have moved, and closes the connections, unless [`Self::start_shutdown`] has done so.
    pub async fn finish_shutdown(&self) {
        if !self.listeners.borrow().is_empty() {
            self.wait_for(Stage::Drained, self.drain_timeout() + SHUTDOWN_TIMEOUT).await;
            self.close().await;
        }
    }

    /// A client needs up to one interval to refresh its routes, and another until its heartbeat here is overdue.
    fn drain_timeout(&self) -> Duration {
        2 * self.context.config.rocketmq.drain_interval()
    }

    /// Waits until the node has reached or passed `stage`, and returns its stage. Returns `None` after `timeout`.
    async fn wait_for(&self, stage: Stage, timeout: Duration) -> Option<Stage> {
        let reached = move |context: Rc<Context>| async move {
            let shard = context.services.get::<Self>()?;
            while shard.stage.get() < stage {
                shard.stage_changed.notified().await;
            }
            Some(shard.stage.get())
        };
        let reached = reactor::timeout(timeout, self.context.on_shard_uncounted(DECIDING_SHARD, reached));
        reached.await.ok()?.ok()?
    }

    async fn drain(self: Rc<Self>) {
        if reactor::timeout(self.drain_timeout(), self.wait_for_clients()).await.is_err() {
            info!("some RocketMQ clients may not have moved to another node; closing their connections");
        }
        self.enter(if self.stage.get() == Stage::Serving { Stage::Unneeded } else { Stage::Drained });
    }

    /// Returns once no client relies on this node, or the remaining ones have no other node to move to.
    async fn wait_for_clients(&self) {
        let mut found_at = None::<Instant>;
        loop {
            let listeners = self.needed_listeners().await;
            if listeners.is_empty() {
                return;
            }
            if self.redirects.has_successor(&listeners).await {
                if found_at.replace(reactor::now()).is_none() {
                    let timeout_ms = self.drain_timeout().as_millis() as u64;
                    info!(timeout_ms, "waiting for RocketMQ clients to move to other nodes");
                    self.enter(Stage::Draining);
                }
            } else if found_at.is_none_or(|at| at.elapsed() >= SUCCESSOR_TIMEOUT) {
                return;
            }
            reactor::sleep(DRAIN_POLL_INTERVAL).await;
        }
    }

    /// Returns the names of the listeners on which clients may still send requests, for all shards.
    async fn needed_listeners(&self) -> BTreeSet<String> {
        let of_shard = |context: Rc<Context>| async move {
            let (shard, now) = (context.services.get::<Self>()?, reactor::now());
            let mut listeners = shard.redirects.named_listeners();
            for client in shard.clients.borrow().values() {
                if client.reliance.is_active(now) && !listeners.contains(&client.endpoint.listener) {
                    listeners.insert(client.endpoint.listener.clone());
                }
            }
            Some(listeners)
        };
        let ask = |shard| self.context.on_shard_uncounted(ShardId(shard), of_shard);
        let found = join_all((0..self.context.mesh.shards()).map(ask)).await;
        found.into_iter().filter_map(|listeners| listeners.ok()?).flatten().collect()
    }

    /// Advances to `stage`, unless the node has passed it.
    fn enter(&self, stage: Stage) {
        self.stage.update(|current| current.max(stage));
        self.stage_changed.notify_all();
    }
}
