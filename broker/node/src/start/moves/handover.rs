//! Moves a batch of replicas away from the shard on which this runs, the *source*.
//!
//! 1. While the replicas are served, the source's backlog is measured, each layer prepares them, and the targets check
//!    their room.
//! 2. AMQP queues pause their deliveries, and the new slots are committed.
//! 3. The features finish their calls to other partitions.
//! 4. Every shard closes the gates of the replicas, and waits until its batches in flight are staged.
//! 5. The replicas reject other appends, and are flushed and committed.
//! 6. The source releases them.
//! 7. The targets adopt them. If storage fails, the source does.
//! 8. Every shard opens the gates.
//!
//! Until step 6, dropping a replica's guards abandons its move. Clients wait from step 4 to step 8.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use broker_config::ids::ShardId;
use broker_controller::commands::move_replicas::{SlotChange, SlotError};
use broker_features::Features;
use broker_metrics::discards::{Reason, Resource};
use broker_replication::{self as replication, ReleasedReplica};
use broker_server::context::Context;
use broker_server::join::join_all;
use broker_server::moves::{self, MoveError};
use broker_shard::partition::{Drained, Leadership, Partition, ReleasedPartition, Role};
use futures_util::future::{Either, select};
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::{Instant, coverage};
use storage::types::LogId;
use storage::{HandoverError, Log, ReleaseGuard, ReleasedLog};

use super::{Plan, Slots, commit_slots, features};
use crate::limits;
use crate::start::replicas;

/// One move of the batch, and its outcome so far.
struct Attempt {
    plan: Plan,
    error: RefCell<Option<MoveError>>,
}

/// A replica that is prepared to leave.
struct Leaving<'a> {
    attempt: &'a Attempt,
    partition: Rc<Partition>,
    leadership: Leadership,
    replica: Option<replication::Leaving>,
    log: ReleaseGuard,
    features: features::Prepared,
}

/// The state of a replica, other than its log, between its release and its adoption.
struct Released {
    plan: Plan,
    /// The source's metadata version at the release.
    image_version: u64,
    /// The records to count as discarded if the topic is deleted before the adoption.
    records: u64,
    partition: ReleasedPartition,
    replica: Option<ReleasedReplica>,
    features: features::Released,
}

/// Moves replicas that were planned in the image with `version`, and returns the pause of each.
pub(super) async fn run(
    context: Rc<Context>,
    plans: Vec<Plan>,
    slots: Slots,
    version: u64,
) -> Vec<Result<Duration, MoveError>> {
    let attempts: Vec<_> =
        plans.into_iter().map(|plan| Attempt { plan, error: RefCell::default() }).collect();
    let veto = if slots == Slots::Committed { MoveError::Abandoned } else { MoveError::Refused };
    let (source, probed_at) = (context.shard.index, reactor::now());
    let has_leader = attempts.iter().any(|attempt| attempt.plan.is_leader);
    // A shard forgets the location of a log that its image does not have yet.
    let is_ready = on_all_shards(&context, move |other| async move {
        other.shard.wait_for_image(version).await;
        if has_leader {
            moves::wait_for_batches_in_flight(&other, source).await;
        }
        !other.moves.is_stopping.get()
    });
    match reactor::timeout(limits::MOVE_PREPARE_TIMEOUT, is_ready).await {
        Ok(true) => {}
        Ok(false) => return vec![Err(MoveError::Stopping); attempts.len()],
        Err(_) => {
            let cause = "a shard does not respond, or the appends in flight are not being staged";
            return vec![Err(veto(cause.to_owned())); attempts.len()];
        }
    }
    // The clients of a saturated shard wait behind its backlog with or without a move.
    let timeout = limits::MOVE_DRAIN_TIMEOUT_MAX.min(limits::MOVE_DRAIN_TIMEOUT + 2 * probed_at.elapsed());
    let preparing = attempts.iter().map(|attempt| async {
        let prepared = reactor::timeout(limits::MOVE_PREPARE_TIMEOUT, prepare(&context, attempt)).await;
        let prepared =
            prepared.unwrap_or_else(|_| Err("the replica could not be prepared in time".to_owned()));
        prepared.map_err(|cause| attempt.fail(veto(cause))).ok()
    });
    let batch: Vec<_> = join_all(preparing).await.into_iter().flatten().collect();
    let pausing = batch.into_iter().map(|mut leaving| async move {
        // With a committed slot, the hosts have closed already.
        if slots == Slots::Uncommitted {
            let paused = leaving.features.pause().await;
            paused.map_err(|cause| leaving.attempt.fail(veto(cause.to_owned()))).ok()?;
        }
        Some(leaving)
    });
    let batch: Vec<_> = join_all(pausing).await.into_iter().flatten().collect();
    let pause = match slots {
        Slots::Uncommitted if !batch.is_empty() => commit_and_hand_over(&context, batch, timeout).await,
        Slots::Committed | Slots::Uncommitted => hand_over(&context, batch, timeout).await,
    };
    attempts.into_iter().map(|attempt| attempt.error.into_inner().map_or(Ok(pause), Err)).collect()
}

/// Step 1. Returns the cause of a veto.
async fn prepare<'a>(context: &Rc<Context>, attempt: &'a Attempt) -> Result<Leaving<'a>, String> {
    let (shard, Plan { id, log, target, .. }) = (&context.shard, attempt.plan.clone());
    // This opens a replica that has not been used yet.
    let partition = shard.partition(id).filter(|partition| partition.log.id() == log);
    let partition = partition.ok_or("the replica is not open on its shard")?;
    let leadership = partition.leadership();
    let replica =
        context.replica_manager.as_ref().map(|manager| manager.prepare_move(&partition)).transpose()?;
    let guard = shard.store.prepare_release(log).await.map_err(|error| error.to_string())?;

    let prepare_target = context.on_shard_uncounted(target, move |target| async move {
        target.shard.store.check_room().map_err(|error| error.to_string())?;
        if let Some(manager) = &target.replica_manager {
            manager.prepare_adoption(log).await?;
        }
        Ok::<_, String>(())
    });
    prepare_target.await.map_err(|_| MoveError::Stopping.to_string())??;

    // This comes last, because it holds back dead letters.
    let source = Features::of(context).ok_or_else(|| MoveError::Stopping.to_string())?;
    let features = features::prepare(&source, &partition).await?;
    Ok(Leaving { attempt, partition, leadership, replica, log: guard, features })
}

/// Steps 2 to 8. Returns the pause.
async fn commit_and_hand_over(context: &Rc<Context>, batch: Vec<Leaving<'_>>, timeout: Duration) -> Duration {
    let attempts: Vec<_> = batch.iter().map(|leaving| leaving.attempt).collect();
    let changes = attempts.iter().map(|Attempt { plan, .. }| SlotChange {
        log: plan.log,
        from: plan.slot,
        leader_epoch: Some(plan.leader_epoch),
        to: plan.target,
    });
    let mut commit = pin!(commit_slots(context, changes.collect()));
    // Other nodes route to the targets as soon as they have the image, and the response also waits for the slowest.
    let applied = async {
        while !attempts.iter().any(|attempt| attempt.is_assigned(context)) {
            context.shard.routing_changed().await;
        }
    };
    let response = match select(commit.as_mut(), pin!(applied)).await {
        Either::Left((response, _)) => Some(response),
        Either::Right(_) => None,
    };
    let are_assigned: Vec<_> = attempts.iter().map(|attempt| attempt.is_assigned(context)).collect();
    let pause = hand_over(context, batch, timeout).await;
    let response = if let Some(response) = response { response } else { commit.await };
    for (index, attempt) in attempts.iter().enumerate().filter(|(index, _)| !are_assigned[*index]) {
        match response.as_ref().map(|results| results[index]) {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => attempt.fail(error.into()),
            Err(error) => attempt.fail(error.clone()),
        }
    }
    pause
}

/// Steps 3 to 8, for the replicas that the image assigns to their targets. Step 3 may take `timeout`, and so may steps 4
/// and 5 together. Returns the pause.
async fn hand_over(context: &Rc<Context>, mut batch: Vec<Leaving<'_>>, timeout: Duration) -> Duration {
    batch.retain(|Leaving { attempt, .. }| {
        let is_assigned = attempt.is_assigned(context);
        if is_assigned {
            coverage::reached("move committed");
        } else {
            attempt.fail(SlotError::SlotChanged.into());
        }
        is_assigned
    });
    let finishing = batch.into_iter().map(|mut leaving| async move {
        let finished = reactor::timeout(timeout, leaving.features.drain()).await;
        leaving.attempt.check(finished.unwrap_or(Err("its queues could not be drained in time")))?;
        Some(leaving)
    });
    let batch: Vec<_> = join_all(finishing).await.into_iter().flatten().collect();
    if batch.is_empty() {
        return Duration::ZERO;
    }

    let (source, started) = (context.shard.index, reactor::now());
    let deadline = started + timeout;
    let has_leader = batch.iter().any(|leaving| leaving.leadership.role == Role::Leader);
    let mut holders: BTreeMap<_, _> =
        batch.iter().map(|leaving| (leaving.attempt.plan.log, source)).collect();
    let logs: Vec<_> = holders.keys().copied().collect();
    let closing = on_all_shards(context, move |other| close_gates(other, logs, source, has_leader, deadline));
    if matches!(reactor::timeout(timeout, closing).await, Ok(true)) {
        let drained = join_all(batch.into_iter().map(|leaving| drain(leaving, deadline))).await;
        holders.extend(transfer(context, drained.into_iter().flatten().collect()).await);
    } else {
        for Leaving { attempt, .. } in batch {
            if reactor::now() < deadline {
                attempt.abandon(MoveError::Stopping);
            } else {
                attempt.abandon("the appends in flight were not staged in time");
            }
        }
    }
    let open_gates = move |other: Rc<Context>| async move {
        for (log, holder) in holders {
            other.shard.open_gate(log, holder);
        }
        true
    };
    on_all_shards(context, open_gates).await;
    started.elapsed()
}

/// Step 4 on one shard. Returns whether the handover can continue.
async fn close_gates(
    context: Rc<Context>,
    logs: Vec<LogId>,
    source: ShardId,
    has_leader: bool,
    deadline: Instant,
) -> bool {
    // After the deadline, the call that opens the gates may have overtaken this one.
    if context.moves.is_stopping.get() || reactor::now() >= deadline {
        return false;
    }
    if is_injected(InjectedBug::MoveSkipsGate) && context.shard.index != source {
        return true;
    }
    for log in logs {
        context.shard.close_gate(log, source);
    }
    // No batch is on its way to a follower.
    if has_leader && !is_injected(InjectedBug::MoveSkipsBarrier) {
        moves::wait_for_batches_in_flight(&context, source).await;
    }
    true
}

/// Step 5.
async fn drain(mut leaving: Leaving<'_>, deadline: Instant) -> Option<(Leaving<'_>, Drained)> {
    let draining = async {
        let drained = leaving.partition.drain().await.map_err(|error| error.to_string())?;
        if let Some(replica) = &mut leaving.replica {
            replica.drain().await?;
        }
        if leaving.partition.leadership() == leaving.leadership {
            Ok(drained)
        } else {
            Err("the partition's leader has changed, or its topic was deleted".to_owned())
        }
    };
    let drained = reactor::timeout(deadline.since(reactor::now()), draining).await;
    let drained = drained.unwrap_or_else(|_| Err("its records were not committed in time".to_owned()));
    let drained = leaving.attempt.check(drained)?;
    Some((leaving, drained))
}

/// Steps 6 and 7. Returns the replicas that have reached their targets.
async fn transfer(context: &Rc<Context>, batch: Vec<(Leaving<'_>, Drained)>) -> Vec<(LogId, ShardId)> {
    let shard = &context.shard;
    let releasing = batch.into_iter().map(|(leaving, drained)| async move {
        let Leaving { attempt, partition, replica, log: guard, features, .. } = leaving;
        let features = features.release().await;
        let _lock = shard.replicas_lock.acquire(1).await;
        if partition.leadership().role == Role::Removed {
            attempt.abandon(SlotError::NoReplica);
            return None;
        }
        let released = Released {
            plan: attempt.plan.clone(),
            image_version: shard.image_version(),
            records: replicas::records_lost_by_deletion(shard, &partition),
            replica: replica.map(replication::Leaving::release),
            partition: shard.release_partition(drained),
            features,
        };
        shard.close_gate(attempt.plan.log, attempt.plan.target);
        Some(((attempt, released, partition), guard))
    });
    let (batch, guards): (Vec<_>, Vec<_>) = join_all(releasing).await.into_iter().flatten().unzip();
    let logs = if guards.is_empty() { Vec::new() } else { shard.store.release(guards).await };
    let adopting = batch.into_iter().zip(logs).map(|((attempt, released, partition), log)| async move {
        let Some(log) = attempt.check(log) else {
            install(context, released, partition.log.clone()).await;
            return None;
        };
        coverage::reached("partition released");
        let adopted =
            context.on_shard_uncounted(attempt.plan.target, move |target| adopt(target, released, log));
        match adopted.await {
            Ok(Ok(())) => return Some((attempt.plan.log, attempt.plan.target)),
            Ok(Err(rejected)) => {
                let (released, log, error) = *rejected;
                attempt.abandon(error);
                // If both stores have failed, the next start recovers the log.
                let _ = adopt(Rc::clone(context), released, log).await;
            }
            Err(_) => attempt.abandon(MoveError::Stopping),
        }
        None
    });
    join_all(adopting).await.into_iter().flatten().collect()
}

/// Step 7. Hands the replica back if this shard's store has failed.
async fn adopt(
    context: Rc<Context>,
    released: Released,
    log: ReleasedLog,
) -> Result<(), Box<(Released, ReleasedLog, HandoverError)>> {
    // With an older image, a replica that has reported in an election would follow the old leader again.
    context.shard.wait_for_image(released.image_version).await;
    match context.shard.store.adopt(log).await {
        Ok(log) => install(&context, released, log).await,
        Err((log, error)) => return Err(Box::new((released, log, error))),
    }
    coverage::reached("partition adopted");
    Ok(())
}

/// Resumes a replica whose log is in this shard's store, and applies what the metadata has changed since its release.
async fn install(context: &Rc<Context>, released: Released, log: Log) {
    let (shard, Released { plan, records, .. }) = (&context.shard, &released);
    let _lock = shard.replicas_lock.acquire(1).await;
    let image = shard.image();
    let found = image.partition_of(plan.log);
    let is_replica =
        found.and_then(|(_, at)| at.replica_on(image.local_node())).is_some_and(|it| it.log == plan.log);
    let Some((topic, described)) = found.filter(|_| is_replica) else {
        if *records > 0 && !image.has_topic_id(&plan.id.topic) {
            shard.discards.count(Reason::Deleted, Resource::topic(&plan.topic), *records);
        }
        // The files of a lost replica are kept.
        if found.is_none() {
            replicas::remove_in_background(shard.store.detach_log(plan.log).into_iter().collect());
        }
        return;
    };
    shard.close_gate(plan.log, shard.index);
    let partition = shard.adopt_partition(released.partition, log);
    if topic.config.remote_storage {
        partition.update_remote_pointer(&image);
    }
    if let Some((manager, replica)) = context.replica_manager.as_ref().zip(released.replica) {
        manager.adopt_replica(&partition, replica);
    }
    if let Some(features) = Features::of(context) {
        features::adopt(&features, &partition, released.features);
        replicas::update_adopted(&features, &image, topic, described).await;
    }
}

/// Runs `work` on every shard concurrently, and returns whether it has returned `true` on all.
async fn on_all_shards<F, Fut>(context: &Rc<Context>, work: F) -> bool
where
    F: FnOnce(Rc<Context>) -> Fut + Clone + Send + 'static,
    Fut: Future<Output = bool> + 'static,
{
    let calls =
        (0..context.mesh.shards()).map(|shard| context.on_shard_uncounted(ShardId(shard), work.clone()));
    join_all(calls).await.into_iter().all(|result| result == Ok(true))
}

impl Attempt {
    /// Returns whether this shard's image assigns the replica to its target.
    fn is_assigned(&self, context: &Context) -> bool {
        let Plan { log, target, .. } = self.plan;
        Plan::new(context, log, target).is_some_and(|now| now.slot.shard(context.mesh.shards()) == target)
    }

    fn fail(&self, error: MoveError) {
        self.error.replace(Some(error));
    }

    fn abandon(&self, cause: impl Display) {
        self.fail(MoveError::Abandoned(cause.to_string()));
    }

    /// Abandons the move if one of its steps has failed.
    fn check<T>(&self, step: Result<T, impl Display>) -> Option<T> {
        step.map_err(|cause| self.abandon(cause)).ok()
    }
}
