//! Drives the moves of this node's replicas between the shards of a disk.
//!
//! One task serves the requests of [`broker_server::moves`], and moves one batch of replicas at a time. It also makes
//! the metadata agree with the shards: a replica that is not where its slot says is handed over, or else gets a slot
//! on the shard that holds it. That covers commits that arrive late, and handovers that fail.
//!
//! See `design/runtime.md` for the design and its reasons.

mod features;
mod handover;

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use broker_config::ids::{ShardId, ShardSlot};
use broker_controller::command::Mode;
use broker_controller::commands::move_replicas::{MoveReplicas, SlotChange, SlotError, check_move};
use broker_metrics::MoveOutcome;
use broker_server::context::Context;
use broker_server::moves::{DRIVER_SHARD, MoveError, MoveRecord, MoveRequest, Moved};
use broker_shard::PartitionId;
use futures_util::future::{Either, select};
use reactor::{Instant, Priority, coverage};
use storage::types::{LeaderEpoch, LogId};
use tracing::{info, warn};
use wire::kafka::Str;

use crate::limits;

/// The reason of a move that follows a slot which is already committed.
const FOLLOWS_METADATA: &str = "metadata";

/// A move, with the metadata in which it was planned.
#[derive(Clone)]
struct Plan {
    id: PartitionId,
    topic: Str,
    log: LogId,
    slot: ShardSlot,
    leader_epoch: LeaderEpoch,
    is_leader: bool,
    /// Whether the replica is a leader that has followers.
    has_followers: bool,
    source: ShardId,
    target: ShardId,
}

/// Whether the slots of a batch's targets are in the metadata.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Slots {
    Committed,
    Uncommitted,
}

/// Starts the driver, if this is its shard.
pub(super) fn start(context: &Rc<Context>) {
    if context.shard.index == DRIVER_SHARD {
        reactor::spawn(Priority::Latency, "moves", run(Rc::clone(context))).detach();
    }
}

/// Waits for a handover in progress. No other begins on the node afterwards.
pub(super) async fn stop(context: &Context) {
    context.moves.is_stopping.set(true);
    context.shard.wait_for_open_gates().await;
}

async fn run(context: Rc<Context>) {
    let (mut retry_at, mut backoff) = (reactor::now(), limits::MOVE_RETRY_BACKOFF.0);
    loop {
        let due = pin!(wait_for_displaced_replicas(&context, retry_at));
        match select(due, pin!(context.moves.requests.pop())).await {
            Either::Left(((), _)) => {
                let displaced = context.shard.displaced_replicas().into_iter();
                let plans = displaced.filter_map(|(log, _, assigned)| Plan::new(&context, log, assigned));
                move_all(&context, &plans.collect::<Vec<_>>(), Slots::Committed, FOLLOWS_METADATA).await;
            }
            Either::Right((Some(request), _)) => serve(&context, request).await,
            Either::Right((None, _)) => return,
        }
        if context.shard.displaced_replicas().is_empty() {
            (retry_at, backoff) = (reactor::now(), limits::MOVE_RETRY_BACKOFF.0);
        } else if retry_at <= reactor::now() {
            (retry_at, backoff) = (reactor::now() + backoff, limits::MOVE_RETRY_BACKOFF.1.min(2 * backoff));
        }
    }
}

/// Waits until `not_before` has passed and some replica is not where the metadata says.
async fn wait_for_displaced_replicas(context: &Context, not_before: Instant) {
    reactor::sleep_until(not_before).await;
    while context.moves.is_stopping.get() || context.shard.displaced_replicas().is_empty() {
        context.shard.routing_changed().await;
    }
}

async fn serve(context: &Rc<Context>, MoveRequest { moves, reason, results_tx }: MoveRequest) {
    let (mut checked, mut plans, mut seen) = (Vec::new(), Vec::new(), BTreeSet::new());
    for (id, target) in moves {
        let plan =
            if seen.insert(id) { check(context, id, target) } else { Err(SlotError::Duplicate.into()) };
        checked.push(plan.map(|plan| plans.push(plan)));
        reactor::yield_if_needed().await;
    }
    let mut moved = move_all(context, &plans, Slots::Uncommitted, reason).await.into_iter();
    let result =
        |checked: Result<(), _>| checked.and_then(|()| moved.next().unwrap_or(Err(MoveError::Stopping)));
    // The caller may have been canceled.
    let _ = results_tx.send(checked.into_iter().map(result).collect());
}

/// Plans a requested move, unless the metadata rules it out.
fn check(context: &Context, id: PartitionId, target: ShardId) -> Result<Plan, MoveError> {
    let log = context.shard.local_log(id).ok_or(SlotError::NoReplica)?;
    // A view has the logs of its source.
    let plan = Plan::new(context, log, target).filter(|plan| plan.id == id).ok_or(SlotError::NoReplica)?;
    if plan.slot.shard(context.mesh.shards()) != plan.source {
        return Err(MoveError::Refused("an earlier move of the replica has not ended".to_owned()));
    }
    check_move(&context.shard.image(), log, target)?;
    Ok(plan)
}

/// Performs moves in batches, and returns their results in the same order.
async fn move_all(
    context: &Rc<Context>,
    plans: &[Plan],
    slots: Slots,
    reason: &'static str,
) -> Vec<Result<Moved, MoveError>> {
    let mut results = vec![Err(MoveError::Stopping); plans.len()];
    // A leader waits for its followers, so it must not share a batch with one. Two nodes could wait for each other.
    let mut groups = BTreeMap::<_, Vec<usize>>::new();
    for (index, plan) in plans.iter().enumerate() {
        groups.entry((plan.has_followers, plan.source)).or_default().push(index);
    }
    for indexes in groups.values().flat_map(|group| group.chunks(limits::MOVE_BATCH_MAX)) {
        let _lock = context.moves.lock().await;
        let batch: Vec<_> = indexes.iter().map(|index| plans[*index].clone()).collect();
        let (source, version) = (batch[0].source, context.shard.image_version());
        let moving =
            context.on_shard_uncounted(source, move |source| handover::run(source, batch, slots, version));
        let mut abandoned = Vec::new();
        for (index, outcome) in indexes.iter().zip(moving.await.unwrap_or_default()) {
            let Plan { log, source, target, .. } = plans[*index];
            report(context, &plans[*index], reason, &outcome);
            abandoned.extend(matches!(outcome, Err(MoveError::Abandoned(_))).then_some(log));
            results[*index] = outcome.map(|pause| Moved { source, target, pause });
        }
        restore_slots(context, &abandoned).await;
    }
    results
}

/// Commits slots on the shards that hold these replicas. If that fails, [`run`] tries the handover again later.
async fn restore_slots(context: &Context, logs: &[LogId]) {
    let plans = logs.iter().filter_map(|log| Plan::new(context, *log, context.shard.index));
    let displaced = plans.filter(|plan| plan.slot.shard(context.mesh.shards()) != plan.source);
    let change =
        |plan: Plan| SlotChange { log: plan.log, from: plan.slot, leader_epoch: None, to: plan.source };
    let changes: Vec<_> = displaced.map(change).collect();
    if !changes.is_empty() {
        let _ = commit_slots(context, changes).await;
    }
}

/// Commits slots, and returns the result of each change.
///
/// # Errors
/// Fails if the outcome is unknown.
async fn commit_slots(
    context: &Context,
    changes: Vec<SlotChange>,
) -> Result<Vec<Result<ShardSlot, SlotError>>, MoveError> {
    let proposal = context.control.propose(vec![MoveReplicas(changes)], Mode::Apply);
    let Ok(outcomes) = reactor::timeout(limits::MOVE_COMMIT_TIMEOUT, proposal).await else {
        return Err(MoveError::Commit("the controller has not responded".to_owned()));
    };
    let outcome = outcomes.and_then(|mut outcomes| outcomes.remove(0));
    outcome.map_err(|error| MoveError::Commit(error.message))
}

/// Logs and counts the outcome of a move.
fn report(context: &Context, plan: &Plan, reason: &'static str, outcome: &Result<Duration, MoveError>) {
    let Plan { id, topic, source, target, .. } = plan;
    let partition = format_args!("{topic}-{}", id.index);
    match outcome {
        Ok(pause) => {
            let pause_ms = format_args!("{:.1}", pause.as_secs_f64() * 1e3);
            info!(%partition, %source, %target, reason, %pause_ms, "moved a partition to another shard");
            context.shard.metrics.record_move(reason, MoveOutcome::Moved(*pause));
        }
        Err(error @ (MoveError::Commit(_) | MoveError::Abandoned(_))) => {
            warn!(%partition, %source, %target, reason, %error, "failed to move a partition; it stays on its shard");
            context.shard.metrics.record_move(reason, MoveOutcome::Abandoned);
            if matches!(error, MoveError::Abandoned(_)) {
                coverage::reached("move abandoned");
            }
        }
        Err(MoveError::Slot(_) | MoveError::Refused(_) | MoveError::Stopping) => {
            return context.shard.metrics.record_move(reason, MoveOutcome::Refused);
        }
    }
    context.moves.record(MoveRecord {
        at_ms: reactor::wall_clock_ms(),
        topic: topic.to_string(),
        partition: id.index,
        source: *source,
        target: *target,
        reason,
        outcome: outcome.clone(),
    });
}

impl Plan {
    /// Plans the move of the local replica with this log. Returns `None` if there is no such replica.
    fn new(context: &Context, log: LogId, target: ShardId) -> Option<Self> {
        let image = context.shard.image();
        let (topic, partition) = image.partition_of(log)?;
        let replica = partition.replica_on(image.local_node()).filter(|replica| replica.log == log)?;
        Some(Self {
            id: PartitionId { topic: topic.id, index: partition.index },
            topic: topic.name.clone(),
            log,
            slot: replica.slot,
            leader_epoch: partition.leader_epoch,
            is_leader: partition.leader == Some(log),
            has_followers: partition.leader == Some(log) && !partition.is_unreplicated(),
            source: context.shard.location_of(&image, replica),
            target,
        })
    }
}
