//! Counts connections and messages for each virtual host, so that `$SYS` tells a tenant nothing about the others.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use broker_config::ids::ShardId;
use broker_messaging::Messaging;
use broker_server::context::Context;
use reactor::Instant;
use reactor::metrics::{Counter, Gauge};
use wire::kafka::Str;

use crate::limits::TRAFFIC_CACHE_TIME;

/// The counts of one virtual host on one shard.
#[derive(Default)]
pub struct TrafficCounters {
    /// The open connections.
    pub connections: Gauge,
    /// The PUBLISH packets from clients.
    pub received: Counter,
    /// The PUBLISH packets to clients.
    pub sent: Counter,
    /// The latest sums over all shards, and when they were read.
    node_total: Cell<Option<(Traffic, Instant)>>,
}

/// The values of [`TrafficCounters`].
#[derive(Debug, Clone, Copy, Default)]
pub struct Traffic {
    /// The open connections.
    pub connections: u64,
    /// The PUBLISH packets from clients since the node started.
    pub received: u64,
    /// The PUBLISH packets to clients since the node started.
    pub sent: u64,
}

/// The counters of one shard, by virtual host.
#[derive(Default)]
pub struct TrafficByVhost(RefCell<BTreeMap<Str, Rc<TrafficCounters>>>);

impl TrafficByVhost {
    /// Returns the counters of a virtual host, and creates them if necessary.
    pub fn of(&self, vhost: &Str) -> Rc<TrafficCounters> {
        Rc::clone(self.0.borrow_mut().entry(vhost.clone()).or_default())
    }

    /// Forgets the virtual hosts that were deleted.
    pub(crate) fn prune(&self, messaging: &Messaging) {
        self.0.borrow_mut().retain(|vhost, _| messaging.topology().vhost(vhost).is_some());
    }

    /// Returns the sums over all shards. `find` returns the counters on the shard that calls it.
    pub(crate) async fn node_total(
        &self,
        context: &Rc<Context>,
        vhost: &Str,
        find: fn(&Context, &Str) -> Option<Rc<TrafficCounters>>,
    ) -> Traffic {
        let local = self.of(vhost);
        if let Some((total, _)) = local.node_total.get().filter(|(_, at)| at.elapsed() < TRAFFIC_CACHE_TIME) {
            return total;
        }
        let mut total = Traffic::default();
        for shard in (0..context.mesh.shards()).map(ShardId) {
            let vhost = vhost.clone();
            let add = move |context: Rc<Context>| async move {
                find(&context, &vhost).map(|counters| Traffic {
                    connections: total.connections + counters.connections.get(),
                    received: total.received + counters.received.get(),
                    sent: total.sent + counters.sent.get(),
                })
            };
            total = context.on_shard_uncounted(shard, add).await.ok().flatten().unwrap_or(total);
        }
        local.node_total.set(Some((total, reactor::now())));
        total
    }
}
