//! Creates, resets, describes and deletes queues, on whichever shard and node leads their partitions.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use broker_config::share_config::OffsetReset;
use broker_metrics::discards::Reason;
use broker_queue::{Policy, Stamp, Tombstone};
use broker_server::context::Context;
use broker_server::join::join_all;
use broker_server::rpc;
use broker_shard::PartitionId;
use broker_shard::partition::{Isolation, LogBoundary, OffsetQuery, Partition};
use broker_shard::queues::{
    PartitionKey, QueueCommand, QueueRequest, QueueResponse, QueueStamp, QueueStart, QueueStats,
};
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::resource::ClientKey;
use tracing::warn;
use wire::kafka::{ErrorCode, Str};

use super::handle::{Queue, resolve_config};
use super::owner::Owner;
use super::registration;
use crate::Features;

/// How long a leader works on a command before it reports a timeout.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of commands in one call.
const COMMANDS_PER_CALL: usize = 512;

/// The state of a queue after a command, or `None` if the group has no queue on that partition.
pub type CommandResult = Result<Option<QueueStats>, ErrorCode>;

/// Runs commands on the queues of a group, concurrently and once each. Returns their results in order.
///
/// A partition that does not exist gives `UNKNOWN_TOPIC_OR_PARTITION`, and a command that a later one has
/// superseded gives `FENCED_STATE_EPOCH`. After any other error, the command may still take effect and should
/// be retried. The caller must have authorized the client.
pub async fn execute(
    context: &Rc<Context>,
    group: &str,
    commands: &[(PartitionId, QueueCommand)],
) -> Vec<CommandResult> {
    let mut results = vec![Err(ErrorCode::LeaderNotAvailable); commands.len()];
    let (image, mut by_leader) = (context.shard.image(), BTreeMap::<_, Vec<usize>>::new());
    for (index, (id, _)) in commands.iter().enumerate() {
        match image.topic_by_id(&id.topic).and_then(|topic| topic.partition(id.index)) {
            None => results[index] = Err(ErrorCode::UnknownTopicOrPartition),
            Some(partition) => {
                if let Some(leader) = context.shard.leader_address(&image, partition) {
                    by_leader.entry(leader).or_default().push(index);
                }
            }
        }
    }
    drop(image);
    let call = async |indexes: Vec<usize>| {
        let mut results = Vec::with_capacity(indexes.len());
        for indexes in indexes.chunks(COMMANDS_PER_CALL) {
            let first = commands[indexes[0]].0;
            let commands =
                indexes.iter().map(|&index| (commands[index].0.into(), commands[index].1)).collect();
            let request = QueueRequest::Commands { group: group.to_owned(), commands };
            let Some(QueueResponse::Commands(outcomes)) =
                rpc::call_leader_node(context, first, request).await
            else {
                break;
            };
            results.extend(indexes.iter().copied().zip(outcomes));
        }
        results
    };
    for (index, outcome) in join_all(by_leader.into_values().map(call)).await.into_iter().flatten() {
        results[index] =
            outcome.map_err(|code| ErrorCode::from_code(code).unwrap_or(ErrorCode::UnknownServerError));
    }
    results
}

/// Runs commands on the partitions of this node, and follows those that move between its shards.
pub(super) async fn serve(
    features: &Rc<Features>,
    group: &Str,
    commands: Vec<(PartitionKey, QueueCommand)>,
) -> Vec<Result<Option<QueueStats>, i16>> {
    let run = async |(partition, command): (PartitionKey, QueueCommand)| {
        let (id, group): (PartitionId, Str) = (partition.into(), group.clone());
        let applied = features.context.on_owner_cancelable(id, move |holder: Rc<Context>| async move {
            let features = Features::of(&holder).ok_or(ErrorCode::NotLeaderOrFollower)?;
            let owner = Owner::load(&features, id).await?;
            Box::pin(apply(&features, &owner, &group, command)).await
        });
        let result = reactor::timeout(features.context.shard.disk_timeout(COMMAND_TIMEOUT), applied).await;
        result.unwrap_or(Err(ErrorCode::RequestTimedOut)).map_err(i16::from)
    };
    join_all(commands.into_iter().map(run)).await
}

/// Creates a queue that the owner does not have although its group's coordinator has initialized it. Its state
/// was lost, so it starts at the log start offset: records are delivered again, and none is skipped.
pub(super) async fn restore(
    features: &Rc<Features>,
    owner: &Owner,
    group: &Str,
) -> Result<Rc<Queue>, ErrorCode> {
    let stamp = registration::lookup(features, group, owner.partition.id).await?;
    if let Some(stamp) = stamp.filter(|_| owner.queue(group).is_none()) {
        match apply(features, owner, group, QueueCommand::Initialize(stamp, QueueStart::Earliest)).await {
            Ok(_) => {
                let partition = owner.partition.log.name();
                warn!(%partition, %group, "the state of a queue was lost; it restarts at the log start offset");
            }
            Err(ErrorCode::FencedStateEpoch) => {}
            Err(code) => return Err(code),
        }
    }
    owner.journal.check_open()?;
    owner.queue(group).ok_or(ErrorCode::GroupIdNotFound)
}

async fn apply(features: &Rc<Features>, owner: &Owner, group: &Str, command: QueueCommand) -> CommandResult {
    let partition = &owner.partition;
    let create = |stamp, offset: i64| {
        let offset = offset.clamp(partition.log_start_offset(), partition.high_watermark());
        owner.insert(features, group, broker_queue::Queue::new(stamp, offset, Policy::default()));
    };
    let mut before = None;
    match command {
        QueueCommand::Describe => {
            partition.settle_early_acks().await?;
            return describe(owner, group).await;
        }
        QueueCommand::Initialize(stamp, start) => {
            let start =
                if owner.protects_unmatched(&features.context) { QueueStart::Earliest } else { start };
            let offset = start_offset(&features.context, partition, group, start).await?;
            let stamp = check_stamp(owner, group, stamp)?;
            match owner.queue(group) {
                Some(queue) => queue.update(|machine| machine.advance_stamp(stamp)),
                None => check_memory(features).map(|()| create(stamp, offset))?,
            }
        }
        QueueCommand::Reset(stamp, offset) => {
            let stamp = check_stamp(owner, group, stamp)?;
            match owner.queue(group) {
                Some(queue) if queue.machine.borrow().stamp() == stamp => {}
                Some(queue) => {
                    // The queues of a mirror follow those of its source.
                    if offset > queue.machine.borrow().start_offset()
                        && !partition.is_mirror()
                        && features.context.shard.image().is_backlog_protected(group, &partition.id.topic)
                    {
                        return Err(ErrorCode::PolicyViolation);
                    }
                    count_skipped(&queue, Reason::Purged, offset);
                    create(stamp, offset);
                }
                None => check_memory(features).map(|()| create(stamp, offset))?,
            }
        }
        QueueCommand::Delete(stamp) => {
            let stamp = check_stamp(owner, group, stamp)?;
            owner.queue(group).inspect(|queue| count_skipped(queue, Reason::Deleted, i64::MAX));
            owner.remove(group, Tombstone { stamp, deleted_at_ms: reactor::wall_clock_ms() });
        }
        QueueCommand::Revive | QueueCommand::ReviveAt(_) => {
            let bounds = match command {
                QueueCommand::ReviveAt(offset) => offset..offset.saturating_add(1),
                _ => 0..i64::MAX,
            };
            before = describe(owner, group).await?;
            if let Some((stats, queue)) = before.as_mut().zip(owner.queue(group)) {
                queue.check_open()?;
                queue.follow_log_start();
                stats.revivable = queue.update(|machine| machine.revive(bounds));
            }
        }
    }
    owner.journal.commit().wait().await?;
    if before.is_some() { Ok(before) } else { describe(owner, group).await }
}

/// Counts the unfinished records below `end` that a queue is about to skip, if `retention.consumed` then deletes them.
pub(super) fn count_skipped(queue: &Queue, reason: Reason, end: i64) {
    if queue.partition.config().retention_consumed && !queue.partition.is_mirror() {
        let stats = queue.stats_with_age(0);
        queue.discards.count(reason, stats.lag().min((end - stats.start_offset).max(0) as u64));
    }
}

async fn describe(owner: &Owner, group: &str) -> CommandResult {
    // A closed owner has no queues, whether or not the group has one.
    owner.journal.check_open()?;
    let Some(queue) = owner.queue(group) else { return Ok(None) };
    let stats = queue.stats().await;
    if owner.is_current() { Ok(Some(stats)) } else { Err(ErrorCode::NotLeaderOrFollower) }
}

/// Checks that the owner is open and has applied no later command for the group.
fn check_stamp(owner: &Owner, group: &str, stamp: QueueStamp) -> Result<Stamp, ErrorCode> {
    owner.journal.check_open()?;
    let stamp = Stamp(stamp.epoch, stamp.offset);
    let queue_stamp = owner.queue(group).map(|queue| queue.machine.borrow().stamp());
    let latest = queue_stamp.or(owner.tombstone(group).map(|tombstone| tombstone.stamp));
    if latest > Some(stamp) && !is_injected(InjectedBug::StaleQueueCommand) {
        return Err(ErrorCode::FencedStateEpoch);
    }
    Ok(stamp)
}

pub(super) fn check_memory(features: &Features) -> Result<(), ErrorCode> {
    let reactor::resource::Fill { used, limit } = features.queues.memory().fill();
    if used < limit {
        return Ok(());
    }
    if features.context.shard.log_limiter.allows() {
        warn!(used, limit, "cannot create a queue at the memory limit; consider raising queues.bytes");
    }
    Err(ErrorCode::CoordinatorNotAvailable)
}

async fn start_offset(
    context: &Context,
    partition: &Partition,
    group: &str,
    start: QueueStart,
) -> Result<i64, ErrorCode> {
    let config = resolve_config(context, group);
    let isolation = if config.reads_committed { Isolation::Committed } else { Isolation::Uncommitted };
    partition.settle_early_acks().await?;
    let latest = partition.boundary(LogBoundary::Latest, isolation)?.offset;
    // Starting at the end of such a topic would delete its backlog, so a group must ask for that.
    let keeps_backlog = partition.config().retention_consumed && !config.has_offset_reset;
    match (start, config.offset_reset) {
        _ if keeps_backlog => Ok(partition.log_start_offset()),
        (QueueStart::Earliest, _) | (_, OffsetReset::Earliest) => Ok(partition.log_start_offset()),
        (_, OffsetReset::Latest) => Ok(latest),
        (_, OffsetReset::ByDuration(age_ms)) => {
            let query = OffsetQuery::AtOrAfter((reactor::wall_clock_ms() - age_ms).max(0));
            let found = partition.lookup_offset(query, isolation, ClientKey::UNKNOWN).await?.offset;
            Ok(if found < 0 { latest } else { found })
        }
    }
}
