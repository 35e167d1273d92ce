//! Connects the share coordinators of a shard to the owners of queues.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use broker_config::ids::ShardAddress;
use broker_server::context::Context;
use broker_server::join::join_all;
use broker_server::rpc::{self, HasLeader};
use broker_server::yielding;
use broker_shard::PartitionId;
use broker_shard::queues::{PartitionKey, QueueRequest};
use broker_shard::share_state::{StateRequest, StateResponse};
use wire::kafka::ErrorCode;

use super::state_log::find_coordinator;

/// The interval at which leaders are told about their queues, and the state of deleted topics is swept.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(5);
/// The number of rounds after a change of the metadata or the load of a coordinator. A leader may not be ready for the first.
const ROUNDS_AFTER_CHANGE: u32 = 4;
/// After those, only one in this many rounds runs.
const QUIET_ROUNDS: u32 = 12;
/// How long one round waits for a leader, or for the sweep.
const STEP_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of partitions in one [`QueueRequest::Load`].
const PARTITIONS_PER_LOAD: usize = 4_096;

/// Serves an owner's request about the state of its partition.
pub(super) async fn serve(context: &Context, partition: PartitionId, request: StateRequest) -> StateResponse {
    let coordinator = find_coordinator(context, partition);
    match coordinator.and_then(|coordinator| context.share_coordinators.leaders.get(coordinator.index)) {
        Some(runtime) => runtime.handle(partition, request).await,
        None => StateResponse::Unavailable(ErrorCode::NotCoordinator.into()),
    }
}

/// Tells the leaders of partitions with queues to load them, so that their timers run without any consumer, and
/// sweeps the state of deleted topics. Runs for the lifetime of the shard.
pub(crate) async fn run_maintenance(context: Rc<Context>) {
    let coordinators = &context.share_coordinators;
    let (mut version, mut rounds) = (context.shard.image_version(), 0_u32);
    loop {
        let has_loaded = if coordinators.leaders.all().is_empty() {
            coordinators.wait_for_load().await;
            true
        } else {
            reactor::timeout(reactor::until_tick(MAINTENANCE_INTERVAL), coordinators.wait_for_load())
                .await
                .is_ok()
        };
        let is_current = context.replica_manager.as_ref().is_none_or(|manager| manager.is_metadata_current());
        let has_changed = std::mem::replace(&mut version, context.shard.image_version()) != version;
        rounds = if has_loaded || has_changed || !is_current { 0 } else { rounds.wrapping_add(1) };
        if rounds < ROUNDS_AFTER_CHANGE || rounds.is_multiple_of(QUIET_ROUNDS) {
            request_loads(&context).await;
            let _ = reactor::timeout(STEP_TIMEOUT, sweep(&context)).await;
        }
    }
}

async fn request_loads(context: &Rc<Context>) {
    let mut by_leader = BTreeMap::<ShardAddress, Vec<PartitionKey>>::new();
    for runtime in context.share_coordinators.leaders.all() {
        yielding::for_each(runtime.partitions_with_queues().await, |partition| {
            if let Some(leader) = partition.leader(context) {
                by_leader.entry(leader.address).or_default().push(partition.into());
            }
        })
        .await;
    }
    let request = async |(leader, partitions): (ShardAddress, Vec<PartitionKey>)| {
        for partitions in partitions.chunks(PARTITIONS_PER_LOAD) {
            let request = QueueRequest::Load(partitions.to_vec());
            // The next round repeats the request, so a failure does not matter.
            let _ = reactor::timeout(STEP_TIMEOUT, rpc::call(context, leader, request)).await;
        }
    };
    join_all(by_leader.into_iter().map(request)).await;
}

async fn sweep(context: &Context) {
    for runtime in context.share_coordinators.leaders.all() {
        // In outdated metadata, a new topic would look deleted.
        if context.replica_manager.as_ref().is_none_or(|manager| manager.is_metadata_current()) {
            // If an append fails, the next round finds those partitions again.
            let _ = runtime.sweep_deleted_topics().await;
        }
    }
}
