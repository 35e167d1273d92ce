//! Serves `traffic/status`, the traffic and discards of each protocol in the whole cluster.
//!
//! The figures are gathered on demand, because the health checks that poll each node's report do not need them.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use broker_config::listener::Service;
use broker_metadata::view::Access;
use broker_metrics::activity::Rates;
use broker_metrics::protocols::{ByProtocol, ClientProtocol, ProtocolTraffic};
use broker_operations::traffic::{ProtocolRates, Status, Traffic};
use serde_derive::{Deserialize, Serialize};

use crate::context::Context;
use crate::limits::NODE_REPORT_TIMEOUT;
use crate::operations::{self, Caller, Reply};
use crate::rpc;

broker_operations::operations! {
    "traffic/node": StatusOfNode => Vec<ProtocolRates>;
}

/// The counters of one protocol on one shard since startup.
#[derive(Debug, Clone, Copy)]
pub(super) struct ProtocolCounters {
    pub(super) traffic: ProtocolTraffic<u64>,
    /// The discarded messages, except for retention and compaction.
    pub(super) discarded: u64,
}

/// The activity of one protocol during the last sampling interval.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ProtocolActivity {
    per_second: ProtocolTraffic<f64>,
    discards_per_second: f64,
    /// The sum of [`ProtocolCounters::discarded`] at the end of the interval.
    discarded: u64,
}

/// Returns the rates of one node.
#[derive(Serialize, Deserialize)]
struct StatusOfNode {}

impl ProtocolActivity {
    /// Adds the growth of one shard's counters during an interval of length `elapsed`.
    pub(super) fn add_shard(
        &mut self,
        before: &ProtocolCounters,
        after: &ProtocolCounters,
        elapsed: Duration,
    ) {
        let rate = |read: fn(&ProtocolCounters) -> u64| {
            read(after).wrapping_sub(read(before)) as f64 / elapsed.as_secs_f64().max(f64::EPSILON)
        };
        self.per_second.messages_in += rate(|it| it.traffic.messages_in);
        self.per_second.messages_out += rate(|it| it.traffic.messages_out);
        self.per_second.bytes_in += rate(|it| it.traffic.bytes_in);
        self.per_second.bytes_out += rate(|it| it.traffic.bytes_out);
        self.discards_per_second += rate(|it| it.discarded);
        self.discarded = self.discarded.saturating_add(after.discarded);
    }

    /// Returns the protocol's share of the node's traffic.
    pub(super) fn rates(&self) -> Rates {
        let ProtocolTraffic { messages_in, bytes_in, bytes_out, .. } = self.per_second;
        Rates { bytes_in: bytes_in as f32, records_in: messages_in as f32, bytes_out: bytes_out as f32 }
    }

    /// Adds a row that [`describe`] has returned on any node.
    fn add_node(&mut self, row: &ProtocolRates) {
        self.per_second.messages_in += row.messages_in;
        self.per_second.messages_out += row.messages_out.unwrap_or(0.0);
        self.per_second.bytes_in += row.bytes_in;
        self.per_second.bytes_out += row.bytes_out;
        self.discards_per_second += row.discards;
        self.discarded = self.discarded.saturating_add(row.discarded);
    }
}

pub(super) fn register(context: &Context) {
    context.operations.serve(Some(Access::Describe), status);
    context.operations.serve_peers(status_of_node);
}

/// Returns the messages per second that the clients of all nodes publish and receive, for the console's history.
/// Returns `None` if a live node does not respond, and without any call on a node that serves only Kafka.
pub(super) async fn message_rates(context: &Rc<Context>) -> Option<ByProtocol<[f32; 2]>> {
    if context.config.listeners.iter().all(|listener| listener.protocol.service() == Service::Kafka) {
        return None;
    }
    let (sums, missing) = gather(context).await;
    missing
        .is_empty()
        .then(|| sums.map(|sum| [sum.per_second.messages_in as f32, sum.per_second.messages_out as f32]))
}

async fn status(caller: Caller, _: Status) -> Reply<Traffic> {
    let (sums, missing) = gather(&caller.context).await;
    Ok(Traffic { protocols: describe(&sums), missing_nodes: missing.into_iter().collect() })
}

async fn status_of_node(caller: Caller, _: StatusOfNode) -> Reply<Vec<ProtocolRates>> {
    Ok(describe(&caller.context.monitor.protocols.get()))
}

/// Returns the sums of all live nodes, and the live nodes whose figures are missing.
async fn gather(context: &Rc<Context>) -> (ByProtocol<ProtocolActivity>, BTreeSet<i32>) {
    let (mut sums, mut missing) = (ByProtocol::<ProtocolActivity>::default(), BTreeSet::new());
    // A node that hangs must not delay `corelane status` for the usual timeout of operations.
    let nodes = rpc::live_nodes(context);
    for (from, reply) in operations::gather(context, nodes, &StatusOfNode {}, NODE_REPORT_TIMEOUT).await {
        let Ok(rows) = reply else {
            missing.insert(from.node.0);
            continue;
        };
        for (sum, row) in sums.iter_mut().zip(&rows) {
            sum.add_node(row);
        }
    }
    (sums, missing)
}

fn describe(protocols: &ByProtocol<ProtocolActivity>) -> Vec<ProtocolRates> {
    let rows = ClientProtocol::ALL.into_iter().zip(protocols).map(|(protocol, activity)| ProtocolRates {
        protocol: protocol.name().to_owned(),
        messages_in: activity.per_second.messages_in,
        messages_out: protocol.counts_deliveries().then_some(activity.per_second.messages_out),
        bytes_in: activity.per_second.bytes_in,
        bytes_out: activity.per_second.bytes_out,
        discards: activity.discards_per_second,
        discarded: activity.discarded,
    });
    rows.collect()
}
