//! The operations `replication/*` (decision 0081). Each is handled by the node that receives it.
//!
//! | action | request | response |
//! |---|---|---|
//! | `status` | | `catching_up`: a number of replicas on this node; `loss_reports`: their number in the cluster |
//! | `elections` | | a list of `node`, `partitions` that wait for it, and `limit`, which says for how long |
//! | `losses` | | `count`, and the `reports` that have details and whose topics the client may describe |
//! | `clear-losses` | `count`, as returned by `losses` | |

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use broker_config::ids::ShardId;
use broker_controller::command::CommandError;
use broker_controller::commands::losses::ClearLosses;
use broker_metadata::image::MetadataImage;
use broker_metadata::partition::{Partition, Replica};
use broker_metadata::version::WITH_SELF_RECOVERY;
use broker_metadata::view::{Access, Operation};
use futures_util::future::LocalBoxFuture;
use reactor::YieldBudget;
use serde_json::{Value, json};
use tracing::info;
use wire::kafka::ErrorCode;

use crate::context::Context;
use crate::join::join_all;
use crate::limits::PARTITIONS_PER_YIELD;
use crate::operations::{Feature, Reply, Request, invalid};

/// Registers the operations on a shard.
pub fn register(context: &Context) {
    context.operations.register("replication", Rc::new(Admin));
}

struct Admin;

impl Feature for Admin {
    fn required_access(&self, action: &str) -> Option<Access> {
        Some(if matches!(action, "status" | "elections" | "losses") {
            Access::Describe
        } else {
            Access::Alter
        })
    }

    fn serve(self: Rc<Self>, request: Request) -> LocalBoxFuture<'static, Reply> {
        Box::pin(async move {
            match request.action.as_str() {
                "status" => status(&request.context).await,
                "elections" => Ok(elections(&request.context).await),
                "losses" => Ok(losses(&request)),
                "clear-losses" => {
                    let count = request.body["count"].as_u64();
                    let count = count.ok_or_else(|| invalid("The argument 'count' must be a number."))?;
                    request.propose(ClearLosses { count }).await?;
                    info!(count, "an operator has cleared the loss reports");
                    Ok(Value::Null)
                }
                _ => Err(request.unknown_action()),
            }
        })
    }
}

async fn status(context: &Rc<Context>) -> Reply {
    let calls = (0..context.mesh.shards()).map(|shard| {
        context.on_shard_uncounted(ShardId(shard), |owner| async move {
            match &owner.replica_manager {
                Some(manager) => manager.count_catching_up().await,
                None => 0,
            }
        })
    });
    let catching_up = join_all(calls).await.into_iter().sum::<Result<usize, _>>();
    let catching_up = catching_up
        .map_err(|_| CommandError::new(ErrorCode::BrokerNotAvailable, "The node is shutting down."))?;
    Ok(json!({ "catching_up": catching_up, "loss_reports": context.shard.image().losses().count() }))
}

/// Counts the partitions without a leader by the ISR members that are down. `node` is null if none is.
async fn elections(context: &Context) -> Value {
    let (image, configured) = (context.shard.image(), context.config.server.leader_election_wait());
    let (mut counts, mut budget) = (BTreeMap::<_, u64>::new(), YieldBudget::every(PARTITIONS_PER_YIELD));
    for (_, partition) in image.partitions() {
        if image.live_leader(partition).is_none() {
            let is_absent = |replica: &&Replica| replica.in_sync && !image.is_replica_live(replica);
            let mut absent = partition.replicas.iter().filter(is_absent).peekable();
            if absent.peek().is_none() {
                *counts.entry(None).or_default() += 1;
            }
            for replica in absent {
                *counts
                    .entry(Some((replica.node.0, wait_limit(&image, partition, configured))))
                    .or_default() += 1;
            }
        }
        budget.step().await;
    }
    let rows = counts.into_iter().map(|(wait, partitions)| {
        let (node, limit) = wait.unzip();
        let limit = limit.map(|limit| match limit {
            Ok(limit) => format!("for up to {} s (leader.election.wait.ms)", limit.as_secs_f64()),
            Err(reason) => format!("without a time limit, because {reason}"),
        });
        json!({ "node": node, "partitions": partitions, "limit": limit })
    });
    rows.collect()
}

/// Returns how long an election waits for the ISR members that are down, or why there is no limit.
fn wait_limit(
    image: &MetadataImage,
    partition: &Partition,
    configured: Option<Duration>,
) -> Result<Duration, &'static str> {
    if !partition.can_elect(|replica| image.is_replica_live(replica)) {
        Err("more than half of the ISR is down")
    } else if !partition.has_majority(|replica| image.is_replica_live(replica)) {
        Err("no majority of the replicas is up")
    } else if image.cluster_version() < WITH_SELF_RECOVERY {
        Err("the cluster version is below 14")
    } else {
        configured.ok_or("leader.election.wait.ms is -1")
    }
}

fn losses(request: &Request) -> Value {
    let image = request.context.shard.image();
    let (view, losses) = (image.view_for(&request.session).unaudited(), image.losses());
    let visible = losses
        .reports
        .iter()
        .filter(|report| view.authorize_topic(&report.topic, Operation::Describe).is_ok());
    let reports = visible.map(|report| {
        json!({
            "topic": report.topic,
            "partition": report.partition,
            "node": report.node,
            "first_offset": report.from,
            "last_offset": (report.to > report.from).then_some(report.to - 1),
            "known_committed": report.committed,
            "timestamp": report.time_ms,
            "saved": report.saved,
        })
    });
    json!({ "count": losses.count(), "reports": reports.collect::<Value>() })
}
