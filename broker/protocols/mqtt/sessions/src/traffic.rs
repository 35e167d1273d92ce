//! Counts connections and messages for each virtual host, so that `$SYS` tells a tenant nothing about the others.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use broker_config::ids::ShardId;
use broker_messaging::Messaging;
use broker_server::context::Context;
use broker_server::join::join_all;
use broker_server::survey::{SURVEY_SHARD, Survey};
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
    /// The latest sums over all shards.
    node_total: Survey<Traffic>,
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
}

/// Returns the counters of a virtual host on the shard that calls it.
type FindCounters = fn(&Context, &Str) -> Option<Rc<TrafficCounters>>;

/// Returns the sums over all shards.
pub(crate) async fn node_total(context: &Rc<Context>, vhost: Str, find: FindCounters) -> Traffic {
    let ask = move |first: Rc<Context>| async move {
        let counters = find(&first, &vhost)?;
        Some(counters.node_total.answer(TRAFFIC_CACHE_TIME, sum(&first, &vhost, find)).await)
    };
    context.on_shard_uncounted(SURVEY_SHARD, ask).await.ok().flatten().unwrap_or_default()
}

async fn sum(context: &Rc<Context>, vhost: &Str, find: FindCounters) -> Traffic {
    let read = |shard| {
        let vhost = vhost.clone();
        context.on_shard_uncounted(ShardId(shard), move |other| async move {
            find(&other, &vhost).map(|counters| Traffic {
                connections: counters.connections.get(),
                received: counters.received.get(),
                sent: counters.sent.get(),
            })
        })
    };
    let mut total = Traffic::default();
    for traffic in join_all((0..context.mesh.shards()).map(read)).await.into_iter().flatten().flatten() {
        total.connections += traffic.connections;
        total.received += traffic.received;
        total.sent += traffic.sent;
    }
    total
}
