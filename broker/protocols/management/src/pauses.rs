//! Gathers the pauses of forwards that only the hosts of queues know, because they concern single targets.

use std::collections::BTreeMap;
use std::rc::Rc;

use broker_messaging::Topology;
use broker_messaging::stats::report::QueueReport;
use broker_metadata::messaging::queue::QueueDefinition;
use broker_server::context::Context;
use broker_server::operations::{Caller, Gathered, Reply, gather_shards};
use serde_derive::{Deserialize, Serialize};

/// The number of pauses that one shard reports.
const SHARD_PAUSES_MAX: usize = 250;

broker_operations::operations! {
    "forwards/pauses": ListPausesOnShard => Pauses;
}

/// Lists the forwards that one shard has paused for single targets.
#[derive(Serialize, Deserialize)]
struct ListPausesOnShard {}

/// The reasons of pauses for single targets, by the ID of the forward.
pub(crate) type Pauses = BTreeMap<String, String>;

pub(crate) fn register(context: &Context) {
    context.operations.serve_peers(list_on_shard);
}

/// Returns the pauses of all shards.
pub(crate) async fn gather(context: &Rc<Context>) -> Gathered<Pauses> {
    let replies = gather_shards(context, &ListPausesOnShard {}).await;
    Gathered::of_replies(context, replies).map(|pauses| pauses.into_iter().flatten().collect())
}

/// Returns the pauses that [`is_paused`] needs for some queues. It makes no call unless messages wait in one of them.
///
/// The missing nodes include those of `reports`.
pub(crate) async fn gather_for(
    context: &Rc<Context>,
    reports: &Gathered<Vec<Option<QueueReport>>>,
) -> Gathered<Pauses> {
    let is_needed = reports.found.iter().flatten().any(has_waiting_messages);
    let mut pauses = if is_needed { gather(context).await } else { Gathered::default() };
    pauses.missing_nodes.extend(&reports.missing_nodes);
    pauses
}

/// Returns whether the dead letters of a queue, or the messages of a delay queue, are paused for any target.
pub(crate) fn is_paused(
    topology: &Topology,
    queue: &QueueDefinition,
    report: Option<&QueueReport>,
    pauses: &Pauses,
) -> bool {
    topology.is_forwarding_paused(queue)
        || (report.is_some_and(has_waiting_messages)
            && topology.image.queue_forwards(queue).any(|forward| pauses.contains_key(&forward.to_string())))
}

/// Returns whether the state of a queue depends on the pauses.
pub(crate) fn has_waiting_messages(report: &QueueReport) -> bool {
    report.dead_letters_waiting > 0
}

async fn list_on_shard(caller: Caller, _: ListPausesOnShard) -> Reply<Pauses> {
    let pauses = caller.context.paused_forwards.list(SHARD_PAUSES_MAX);
    Ok(pauses.iter().map(|pause| (pause.forward.to_string(), pause.denial.to_string())).collect())
}
