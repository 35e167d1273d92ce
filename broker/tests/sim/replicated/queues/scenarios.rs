//! Scripted faults that random runs rarely reach. They use the same clients and checks as those.
//!
//! In the scenarios with three nodes, the owner, the share coordinator and the dead-letter topic each have a
//! node of their own, so that a fault affects one of them.

use std::rc::Rc;
use std::time::Duration;

use broker_coordinator::limits::SNAPSHOT_APPENDED_MIN;
use broker_features::limits::QUEUE_SNAPSHOT_AFTER_BYTES_MIN;
use broker_node::start::simulated;
use broker_shard::queues::{QueueCommand, QueueStamp};
use broker_shard::share_state::{ChainId, ChainPart, StateRequest, StateResponse};
use bytes::Bytes;
use reactor::injected_bugs::InjectedBug;
use reactor::sim::{Link, MachineId, Simulation};
use reactor::sleep;
use storage::limits::IDLE_LOG_WRITES_MAX;

use super::super::clients::TOPIC;
use super::super::fault_injector::Faults;
use super::super::harness::{self, Scenario};
use super::super::inspect::{self, leader_of, partition_id, replicas};
use super::super::test_cluster::SECOND;
use super::faults::{execute, on_shard, repeat_old_command};
use super::operator::{enable_dead_letters, new_generation, reset_offsets, resume, suspend};
use super::owners::STATE_TOPIC;
use super::plan::{GroupPlan, Order, Placement, Plan};
use super::{DEAD_LETTER_TOPIC, Workload, run_plan, until};
use crate::history::Counts;

const OWNER: usize = 0;
const COORDINATOR: usize = 1;
const TARGET: usize = 2;
/// A disk delay that outlasts every scenario's faults.
const STALL: Duration = Duration::from_secs(20);

/// Every scenario, with the injected bugs that it detects.
pub(crate) const SCENARIOS: [(Scenario, &[InjectedBug]); 12] = [
    (
        state_log_is_trimmed,
        &[
            InjectedBug::LostReturn,
            InjectedBug::TwoHolders,
            InjectedBug::TransferEpochReused,
            InjectedBug::StartBeforeSnapshot,
        ],
    ),
    (
        node_restarts,
        &[
            InjectedBug::DeliveryLimitIgnored,
            InjectedBug::KeyOvertakes,
            InjectedBug::KeysNotRebuilt,
            InjectedBug::BackoffForgotten,
            InjectedBug::PriorityBacklogLost,
            InjectedBug::AbortedRecordDelivered,
            InjectedBug::QueueMemoryLeaked,
        ],
    ),
    (
        records_wait_while_consumed_ones_are_deleted,
        &[InjectedBug::TrimBeforeDone, InjectedBug::RetentionFollowsFastestGroup, InjectedBug::EarlyExpiry],
    ),
    (
        messages_arrive_late,
        &[
            InjectedBug::StaleQueueCommand,
            InjectedBug::EpochOnly,
            InjectedBug::NoFencing,
            InjectedBug::UnnumberedWrites,
        ],
    ),
    (
        coordinator_loses_uncommitted_writes,
        &[
            InjectedBug::ConfirmedBeforeCommit,
            InjectedBug::RepeatedWriteConfirmedEarly,
            InjectedBug::CopyBeforeIntent,
            InjectedBug::KeyFreedBeforeCommit,
            InjectedBug::RetentionBeforeCommit,
        ],
    ),
    (owner_loads_during_uncommitted_write, &[InjectedBug::OpenedBeforeCommit]),
    (
        target_stalls,
        &[
            InjectedBug::DoneBeforeCopy,
            InjectedBug::CopyWithoutSequence,
            InjectedBug::RepeatedCopyConfirmedEarly,
        ],
    ),
    (deposed_leader_keeps_serving, &[InjectedBug::TokenOnly]),
    (unclean_election_reuses_offsets, &[InjectedBug::QueueNotTruncated]),
    (state_log_is_corrupted, &[InjectedBug::StateGapIgnored]),
    (full_disk_accepts_acknowledgements, &[]),
    (group_is_reset_after_unconfirmed_deletion, &[InjectedBug::DeletionNotInherited]),
];

/// Returns a plan in which each role has its own node.
fn separated(seed: u64) -> Plan {
    let placement: Placement =
        &[(TOPIC, &[OWNER]), (STATE_TOPIC, &[COORDINATOR]), (DEAD_LETTER_TOPIC, &[TARGET])];
    Plan { placement, ..Plan::plain(seed, 3) }
}

/// A standalone node restarts after its share coordinator has taken snapshots and trimmed its log.
fn state_log_is_trimmed(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_plan(Plan::plain(seed, 1), injected, async |_, faults| {
        faults.cluster.apply(|sim, _| sim.set_knob(&SNAPSHOT_APPENDED_MIN, 4)).await;
        for _ in 0..2 {
            sleep(2 * SECOND).await;
            faults.cluster.kill(0).await;
            faults.heal().await;
        }
    })
}

/// A standalone node loses power repeatedly, while a group with key order and one with priorities have backlogs.
fn node_restarts(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let group = |name, order, backoff_ms| GroupPlan {
        name,
        order,
        backoff_ms,
        reads_committed: true,
        delivery_limit: 2,
        ..GroupPlan::plain()
    };
    let groups = vec![group("workers", Order::Key, &[2_000]), group("auditors", Order::Priority, &[])];
    let plan = Plan { groups, has_transactions: true, ..Plan::plain(seed, 1) };
    run_plan(plan, injected, async |workload, faults| {
        for _ in 0..3 {
            suspend(workload, 1).await;
            sleep(2 * SECOND).await;
            resume(workload, 1);
            await_event(workload, "accepts confirmed").await;
            faults.cut_power_during_writes([0]).await;
            faults.heal().await;
        }
    })
}

/// With `retention.consumed` and a time to live, records wait for a slow group and for their dead letters.
fn records_wait_while_consumed_ones_are_deleted(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let groups = vec![GroupPlan::plain(), GroupPlan { name: "auditors", ..GroupPlan::plain() }];
    let plan = Plan { groups, deletes_consumed: true, ttl: Some(3 * SECOND), ..Plan::plain(seed, 1) };
    run_plan(plan, injected, async |workload, _| {
        suspend(workload, 1).await;
        sleep(4 * SECOND).await;
        resume(workload, 1);
        let client = workload.client(0, "scenario");
        enable_dead_letters(workload, &client, false).await;
        sleep(4 * SECOND).await;
        enable_dead_letters(workload, &client, true).await;
    })
}

/// The requests of a deposed group coordinator and of a crashed owner arrive after those of their successors.
fn messages_arrive_late(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_plan(Plan::plain(seed, 1), injected, async |workload, faults| {
        // An owner loads the state and crashes, and its first snapshot is delayed.
        sleep(SECOND).await;
        let (crashed, old_state) = open_state().await;
        sleep(2 * SECOND).await;
        write_snapshot(ChainId { token: crashed, number: 1 }, old_state.clone()).await;
        repeat_old_command(faults).await;
        sleep(2 * SECOND).await;

        // An owner writes two snapshots, and a duplicate of the first arrives last.
        suspend(workload, 0).await;
        sleep(3 * SECOND).await;
        let (token, state) = open_state().await;
        for (number, state) in [(1, old_state.clone()), (2, state), (1, old_state)] {
            write_snapshot(ChainId { token, number }, state).await;
        }
        resume(workload, 0);
        sleep(2 * SECOND).await;
    })
}

/// The coordinator's disk stalls, the owner repeats its write, and then both nodes lose power.
fn coordinator_loses_uncommitted_writes(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let groups = vec![GroupPlan { order: Order::Key, ..GroupPlan::plain() }];
    let plan = Plan { groups, deletes_consumed: true, ..separated(seed) };
    run_plan(plan, injected, async |workload, faults| {
        let stored_start = stall_coordinator(workload, faults).await;
        sleep(SECOND / 4).await;
        // The owner stops waiting for a response, and sends the write again through the third node.
        let cut = |sim: &Simulation, all: &[MachineId]| {
            sim.set_link(all[COORDINATOR], all[OWNER], Link::Partitioned);
        };
        faults.cluster.apply(cut).await;
        sleep(3 * SECOND).await;
        let log_start = replicas(TOPIC)[0].log_start_offset();
        if log_start > stored_start {
            workload.fail(&format!("the log starts at {log_start}, but the stored queue at {stored_start}"));
        }
        faults.cluster.power_cut(COORDINATOR).await;
        faults.cluster.power_cut(OWNER).await;
    })
}

/// The owner restarts while its last write is uncommitted, and then the coordinator loses that write.
fn owner_loads_during_uncommitted_write(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let groups = vec![GroupPlan { order: Order::Key, ..GroupPlan::plain() }];
    run_plan(Plan { groups, ..separated(seed) }, injected, async |workload, faults| {
        stall_coordinator(workload, faults).await;
        sleep(SECOND / 5).await;
        faults.cluster.kill(OWNER).await;
        faults.cluster.start(OWNER).await;
        sleep(7 * SECOND).await;
        faults.cluster.power_cut(COORDINATOR).await;
    })
}

/// The disk of the dead-letter topic stalls until the owner repeats its transfer. The first time the disk
/// recovers, and the second time it loses the batches.
fn target_stalls(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_plan(separated(seed), injected, async |_, faults| {
        faults.delay_disk(TARGET, 7 * SECOND).await;
        sleep(7 * SECOND).await;
        faults.heal().await;
        sleep(8 * SECOND).await;
        faults.delay_disk(TARGET, STALL).await;
        sleep(8 * SECOND).await;
        faults.cluster.power_cut(TARGET).await;
    })
}

/// A leader is replaced while it is paused. Its stalled disk then keeps it from applying that change.
fn deposed_leader_keeps_serving(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let placement: Placement =
        &[(TOPIC, &[OWNER, COORDINATOR, TARGET]), (STATE_TOPIC, &[COORDINATOR, TARGET])];
    run_plan(Plan { placement, ..Plan::plain(seed, 3) }, injected, async |workload, faults| {
        suspend(workload, 0).await;
        sleep(2 * SECOND).await;
        resume(workload, 0);
        await_event(workload, "accepts confirmed").await;
        faults.depose_unnoticed(leader_of(TOPIC, 0).unwrap()).await;
        sleep(3 * SECOND).await;
    })
}

/// A follower that lacks consumed records becomes the leader, and new records get their offsets.
fn unclean_election_reuses_offsets(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let plan = Plan { allows_unclean: true, replicas: 2, ..Plan::plain(seed, 3) };
    run_plan(plan, injected, async |_, faults| {
        faults.elect_uncleanly().await;
        faults.heal().await;
        sleep(4 * SECOND).await;
    })
}

/// The writes that add a backlog of blocked records to a queue are corrupted, and later ones are not.
fn state_log_is_corrupted(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let groups = vec![GroupPlan { order: Order::Key, locks_max: 5, ..GroupPlan::plain() }];
    let plan = Plan { groups, corrupts_state: true, ..Plan::plain(seed, 1) };
    run_plan(plan, injected, async |workload, faults| {
        // No snapshot supersedes the writes, and a clean stop moves them all to segments.
        let knobs = [&SNAPSHOT_APPENDED_MIN, &QUEUE_SNAPSHOT_AFTER_BYTES_MIN, &IDLE_LOG_WRITES_MAX];
        faults.cluster.apply(move |sim, _| knobs.iter().for_each(|knob| sim.set_knob(knob, 1 << 20))).await;
        suspend(workload, 0).await;
        sleep(4 * SECOND).await;
        resume(workload, 0);
        // The name of a deleted group marks the write that contains it.
        let mark = async {
            loop {
                execute("victim", QueueCommand::Delete(QueueStamp::default())).await;
            }
        };
        futures_util::future::select(Box::pin(mark), Box::pin(await_event(workload, "accepts confirmed")))
            .await;
        await_event(workload, "accepts confirmed").await;
        await_event(workload, "accepts confirmed").await;
        faults.cluster.stop_and_corrupt(0, "victim").await;
    })
}

/// Consumers work off a backlog while the disk is too full for producers.
fn full_disk_accepts_acknowledgements(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_plan(Plan::plain(seed, 1), injected, async |workload, faults| {
        suspend(workload, 0).await;
        sleep(3 * SECOND).await;
        // This is just below `free.bytes.min`. Coordinators may use half of that reserve.
        faults.fill_disk(0, 1_000 << 10).await;
        let is_full = || simulated::shards().iter().all(|shard| shard.store.is_full());
        workload.within("the disk to count as full", until(is_full)).await;
        resume(workload, 0);
        for _ in 0..3 {
            await_event(workload, "accepts confirmed").await;
        }
        assert!(is_full());
    })
}

/// A leader deletes consumed records and is cut off before its followers know. The group is reset to those records on
/// the successor, and a later election completes the deletion. The group must not have started on them.
fn group_is_reset_after_unconfirmed_deletion(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let groups = vec![GroupPlan { delivery_limit: 1, locks_max: 5, ..GroupPlan::plain() }];
    let plan = Plan { groups, deletes_consumed: true, ..Plan::plain(seed, 3) };
    run_plan(plan, injected, async |workload, faults| {
        let deleted_end =
            Box::pin(workload.within("an unconfirmed deletion", cut_off_during_deletion(workload, faults)))
                .await;
        reset_offsets(workload, &mut workload.client(0, "resets"), &[0]).await;
        let generation = new_generation(workload, &[0]);
        workload.history.borrow_mut().groups[0].generations.push(generation);
        faults.heal().await;
        let is_healthy = || inspect::newest_image().is_some_and(|image| inspect::is_healthy(&image, 3));
        workload.within("the replica to rejoin the ISR", until(is_healthy)).await;
        let described = async {
            loop {
                match execute("workers", QueueCommand::Describe).await {
                    Some(stats) => break stats.start_offset,
                    None => sleep(SECOND / 10).await,
                }
            }
        };
        let start = workload.within("the queue to be described", described).await;
        if start < deleted_end {
            workload
                .fail(&format!("the queue starts at {start}, but a replica has deleted up to {deleted_end}"));
        }

        // Records wait for their dead letters while the deposed leader can be elected again.
        let client = workload.client(0, "scenario");
        enable_dead_letters(workload, &client, false).await;
        resume(workload, 0);
        sleep(SECOND).await;
        cut_off_leader(workload, faults).await;
        faults.heal().await;
        enable_dead_letters(workload, &client, true).await;
    })
}

/// Suspends the group, and replaces the leader when only it has deleted some records. Returns the end of those.
async fn cut_off_during_deletion(workload: &Workload, faults: &mut Faults) -> i64 {
    let client = workload.client(0, "resets");
    let starts = || replicas(TOPIC).into_iter().map(|replica| replica.log.staged_start_offset().0);
    loop {
        // Waiting dead letters hold back the deletion, which then covers many records at once.
        enable_dead_letters(workload, &client, false).await;
        sleep(5 * SECOND).await;
        suspend(workload, 0).await;
        let before = starts().max();
        let deletion = async {
            while starts().max() == before {
                sleep(SECOND / 5_000).await;
            }
            cut_off_leader(workload, faults).await;
        };
        let both = futures_util::future::join(enable_dead_letters(workload, &client, true), deletion);
        if reactor::timeout(30 * SECOND, both).await.is_ok()
            && let Some(end) = starts().max()
            && starts().filter(|start| *start == end).count() == 1
        {
            return end;
        }
        // The followers have learned of the deletion, or the new leader has repeated it.
        faults.heal().await;
        resume(workload, 0);
    }
}

/// Cuts off the leader of the first partition from its peers, and waits until they have replaced it.
async fn cut_off_leader(workload: &Workload, faults: &Faults) {
    workload.within("a leader", until(|| leader_of(TOPIC, 0).is_some())).await;
    let old = leader_of(TOPIC, 0).unwrap();
    faults.set_peer_links(old, Link::Partitioned).await;
    workload.within("an election", until(|| leader_of(TOPIC, 0).is_some_and(|new| new != old))).await;
}

/// Stalls the coordinator's disk just before the consumers start on a backlog. Returns the queue's start offset
/// at that moment, which no later write can advance.
async fn stall_coordinator(workload: &Workload, faults: &Faults) -> i64 {
    suspend(workload, 0).await;
    sleep(3 * SECOND).await;
    faults.delay_disk(COORDINATOR, STALL).await;
    let stats = execute(workload.plan.groups[0].name, QueueCommand::Describe).await.unwrap();
    resume(workload, 0);
    stats.start_offset
}

/// Waits until a counter increases.
async fn await_event(workload: &Workload, event: &str) {
    let count = || workload.shared.ledger.borrow().counts.0.get(event).copied();
    let before = count();
    let increase = async {
        while count() == before {
            sleep(SECOND / 500).await;
        }
    };
    workload.within(event, increase).await;
}

/// Sends a request to the share coordinator, as an owner of the first partition.
async fn call_coordinator(request: StateRequest) -> StateResponse {
    let partition = partition_id(TOPIC, 0).unwrap();
    let index = broker_coordinator::share::partition_for(partition, replicas(STATE_TOPIC).len());
    let call = move |context: Rc<broker_server::context::Context>| async move {
        context.share_coordinators.leaders.get(index).unwrap().handle(partition, request).await
    };
    on_shard(|context| context.share_coordinators.leaders.get(index).is_some(), call).await.unwrap()
}

/// Becomes the owner of the first partition. Returns the token and the stored state.
async fn open_state() -> (u64, Bytes) {
    let (mut request, mut state) = (StateRequest::Open { leader_epoch: inspect::epoch(0) }, Vec::new());
    loop {
        let StateResponse::Page { token, chain, chain_bytes, bytes } = call_coordinator(request).await else {
            // The real owner was fenced, and has taken over again.
            (request, state) = (StateRequest::Open { leader_epoch: inspect::epoch(0) }, Vec::new());
            continue;
        };
        state.extend_from_slice(&bytes);
        if state.len() as u64 == chain_bytes {
            return (token, state.into());
        }
        request = StateRequest::Read { token, chain, position: state.len() as u64 };
    }
}

async fn write_snapshot(chain: ChainId, bytes: Bytes) {
    let part = ChainPart { chain, position: 0, has_snapshot: true, bytes };
    call_coordinator(StateRequest::Write { leader_epoch: inspect::epoch(0), has_queues: true, part }).await;
}

/// Set `QUEUE_SCENARIO_SEEDS` to run each scenario with that many seeds.
#[test]
fn queue_scenarios_keep_the_guarantees() {
    harness::run_scenarios("QUEUE_SCENARIO_SEEDS", &SCENARIOS);
}
