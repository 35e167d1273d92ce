//! The operations `replication/*`. Each is handled by the node that receives it.

use std::collections::BTreeMap;
use std::time::Duration;

use broker_config::ids::ShardId;
use broker_controller::command::CommandError;
use broker_controller::commands;
use broker_metadata::image::MetadataImage;
use broker_metadata::partition::{Partition, Replica};
use broker_metadata::view::{Access, Operation};
use broker_operations::replication::{
    ClearLosses, Elections, ListElections, ListLosses, Loss, Losses, NodeStatus, Status,
};
use reactor::YieldBudget;
use tracing::info;
use wire::kafka::ErrorCode;

use crate::context::Context;
use crate::join::join_all;
use crate::limits::PARTITIONS_PER_YIELD;
use crate::operations::{Caller, Reply};

/// Registers the operations on a shard.
pub fn register(context: &Context) {
    context.operations.serve(Some(Access::Describe), status);
    context.operations.serve(Some(Access::Describe), elections);
    context.operations.serve(Some(Access::Describe), losses);
    context.operations.serve(Some(Access::Alter), clear_losses);
}

async fn status(Caller { context, .. }: Caller, _: Status) -> Reply<NodeStatus> {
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
    let is_stopping = context.replica_manager.as_ref().is_some_and(|manager| manager.is_stopping());
    Ok(NodeStatus { catching_up, is_stopping, loss_reports: context.shard.image().losses().count() })
}

/// Counts the partitions without a leader by the ISR members that are down.
async fn elections(Caller { context, .. }: Caller, _: ListElections) -> Reply<Vec<Elections>> {
    let (image, configured) = (context.shard.image(), context.config.server.leader_election_wait());
    let (mut counts, mut budget) = (BTreeMap::<_, usize>::new(), YieldBudget::every(PARTITIONS_PER_YIELD));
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
        Elections { node, partitions, limit }
    });
    Ok(rows.collect())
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
    } else {
        configured.ok_or("leader.election.wait.ms is -1")
    }
}

async fn losses(caller: Caller, _: ListLosses) -> Reply<Losses> {
    let image = caller.context.shard.image();
    let (view, losses) = (image.view_for(&caller.session).unaudited(), image.losses());
    let visible = losses
        .reports
        .iter()
        .filter(|report| view.authorize_topic(&report.topic, Operation::Describe).is_ok());
    let reports = visible.map(|report| Loss {
        topic: report.topic.clone(),
        partition: report.partition,
        node: report.node,
        first_offset: report.from,
        last_offset: (report.to > report.from).then_some(report.to - 1),
        known_committed: report.committed,
        acknowledged_at_most: (report.to > report.from).then_some(report.to - report.from),
        timestamp: report.time_ms,
        saved: report.saved.clone(),
    });
    Ok(Losses { count: losses.count(), reports: reports.collect() })
}

async fn clear_losses(caller: Caller, ClearLosses { count }: ClearLosses) -> Reply<()> {
    caller.propose(commands::losses::ClearLosses { count }).await?;
    info!(count, "an operator has cleared the loss reports");
    Ok(())
}
