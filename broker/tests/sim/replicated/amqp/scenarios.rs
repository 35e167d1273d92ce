//! Scripted faults that random runs rarely reach. They use the same clients and checks as those.

use std::time::Duration;

use broker_node::start::simulated::shards;
use reactor::injected_bugs::InjectedBug;
use reactor::sim::{Fault, FaultOp, Link};
use reactor::sleep;

use super::super::async_topics::strike_before_sync;
use super::super::fault_injector::Faults;
use super::super::harness::{self, Scenario};
use super::super::inspect::{is_healthy, leader_of, newest_image, partition_id};
use super::super::test_cluster::{SECOND, until};
use super::plan::Plan;
use super::topology::Queue;
use super::{NACK_DELAY, Workload, groups, logs, run_plan, single_active};
use crate::history::Counts;

/// Every scenario, with the injected bugs that it detects.
pub(crate) const SCENARIOS: [(Scenario, &[InjectedBug]); 17] = [
    (node_loses_power, &[InjectedBug::PublishConfirmedBeforeCommit, InjectedBug::EarlyTimer]),
    (disk_stalls_until_nacks, &[InjectedBug::RetryWithNewSequence]),
    (dead_letters_wait_for_disk_space, &[InjectedBug::DeadLetterFinishedBeforeStored]),
    (node_restarts_after_reclaiming_space, &[InjectedBug::ReclaimsUnfinishedRecord]),
    (links_are_slow, &[InjectedBug::BindOkBeforePeersKnow]),
    (calls_between_nodes_are_lost, &[InjectedBug::SessionBatchNotRetried]),
    (sessions_time_out, &[InjectedBug::LostDeliveriesFreePrefetch, InjectedBug::CommitIgnoresLostAcks]),
    (hosts_are_moved, &[]),
    (hosts_crash, &[]),
    (active_consumers_are_isolated, &[]),
    (async_node_loses_power, &[]),
    (async_hosts_crash_before_their_syncs, &[]),
    (async_target_of_forwards_fails_to_write, &[InjectedBug::ForwardAckedEarly]),
    (node_loses_power_after_reclaiming_around_skipped_messages, &[InjectedBug::SkippedSetNotStored]),
    (hosts_of_selectors_crash, &[]),
    (hosts_with_async_replication_are_moved, &[]),
    (host_of_message_groups_crashes, &[]),
];

/// A standalone node loses power repeatedly while its disk is slow.
fn node_loses_power(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_plan(Plan::plain(seed, 1), injected, async |_, faults| {
        for _ in 0..3 {
            sleep(2 * SECOND).await;
            faults.delay_disk(0, SECOND).await;
            faults.cut_power_during_writes([0]).await;
            faults.heal().await;
        }
    })
}

/// Outboxes repeat their batches and then give them up. The disk recovers and stores them after all.
fn disk_stalls_until_nacks(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let counts = stall_disk(Plan::plain(seed, 1), injected);
    assert!(counts.0.contains_key("messages nacked"), "seed {seed}: no batch has timed out");
    counts
}

pub(super) fn stall_disk(plan: Plan, injected: Option<InjectedBug>) -> Counts {
    run_plan(plan, injected, async |_, faults| {
        sleep(2 * SECOND).await;
        faults.delay_disk(0, NACK_DELAY).await;
        sleep(NACK_DELAY).await;
    })
}

/// Messages expire and are rejected while the disk is too full for their dead letters.
fn dead_letters_wait_for_disk_space(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_plan(Plan { ttl_ms: 2_000, ..Plan::plain(seed, 1) }, injected, async |_, faults| {
        sleep(3 * SECOND).await;
        // This is below the 10/16 of `free.bytes.min` at which dead letters stop. Coordinators continue to 8/16.
        faults.fill_disk(0, 630 << 10).await;
        sleep(5 * SECOND).await;
    })
}

/// The cleaner removes the records around a held message, and a restart then empties all caches.
fn node_restarts_after_reclaiming_space(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_plan(Plan { holds_messages: true, ..Plan::plain(seed, 1) }, injected, async |workload, faults| {
        workload.within("the cleaner to reclaim space", until(logs::is_space_reclaimed)).await;
        faults.cluster.stop(0).await;
    })
}

/// The cleaner removes the selected records between the skipped ones, which must then be found again after a crash.
fn node_loses_power_after_reclaiming_around_skipped_messages(
    seed: u64,
    injected: Option<InjectedBug>,
) -> Counts {
    run_plan(Plan { has_selectors: true, ..Plan::plain(seed, 1) }, injected, async |workload, faults| {
        workload.within("the cleaner to reclaim space", until(logs::is_space_reclaimed)).await;
        faults.cut_power_during_writes([0]).await;
    })
}

/// Clients reach a node sooner than the updates from its peers do.
fn links_are_slow(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_plan(Plan { has_exclusive_queues: true, ..Plan::plain(seed, 3) }, injected, async |_, faults| {
        for node in 0..2 {
            faults.set_peer_links(node, Link::Slow(Duration::from_millis(30))).await;
        }
        sleep(4 * SECOND).await;
    })
}

/// Short partitions make calls fail, but end before the sessions time out.
fn calls_between_nodes_are_lost(seed: u64, injected: Option<InjectedBug>) -> Counts {
    lose_calls(Plan::plain(seed, 3), injected)
}

pub(super) fn lose_calls(plan: Plan, injected: Option<InjectedBug>) -> Counts {
    run_plan(plan, injected, async |_, faults| {
        for node in 0..3 {
            sleep(2 * SECOND).await;
            faults.set_peer_links(node, Link::Partitioned).await;
            sleep(SECOND / 2).await;
            faults.cluster.apply(|sim, _| (0..12).for_each(|_| sim.reset_random_connection())).await;
            faults.heal().await;
        }
    })
}

/// All nodes lose contact until their sessions have timed out, but not for long enough to close their connections.
fn sessions_time_out(seed: u64, injected: Option<InjectedBug>) -> Counts {
    time_out_sessions(Plan { holds_messages: true, ..Plan::plain(seed, 3) }, injected)
}

pub(super) fn time_out_sessions(plan: Plan, injected: Option<InjectedBug>) -> Counts {
    run_plan(plan, injected, async |_, faults| {
        for _ in 0..2 {
            sleep(4 * SECOND).await;
            for node in 0..2 {
                faults.set_peer_links(node, Link::Partitioned).await;
            }
            sleep(Duration::from_millis(5_200)).await;
            faults.heal().await;
        }
    })
}

/// A rolling restart, during which an operator reassigns partitions and elects preferred leaders.
fn hosts_are_moved(seed: u64, injected: Option<InjectedBug>) -> Counts {
    move_hosts(steady_consumers(seed), injected)
}

/// Like [`hosts_are_moved`], while the queues confirm messages without their followers.
fn hosts_with_async_replication_are_moved(seed: u64, injected: Option<InjectedBug>) -> Counts {
    move_hosts(Plan { has_async_replication: true, ..steady_consumers(seed) }, injected)
}

pub(super) fn move_hosts(plan: Plan, injected: Option<InjectedBug>) -> Counts {
    run_plan(Plan { has_reassignments: true, ..plan }, injected, async |workload, faults| {
        for node in 0..3 {
            sleep(3 * SECOND).await;
            workload.history.borrow_mut().record_stop_event(node);
            faults.cluster.stop(node).await;
            workload.history.borrow_mut().record_stop_event(node);
            recover(workload, faults).await;
        }
    })
}

/// The hosts of the queues are killed one after the other, while consumers on other nodes have unsettled deliveries.
fn hosts_crash(seed: u64, injected: Option<InjectedBug>) -> Counts {
    crash_hosts(steady_consumers(seed), injected)
}

/// Like [`hosts_crash`]. The next hosts must restore selectors, and locks on skipped messages.
fn hosts_of_selectors_crash(seed: u64, injected: Option<InjectedBug>) -> Counts {
    crash_hosts(Plan { has_selectors: true, ..steady_consumers(seed) }, injected)
}

/// The host of a queue with message groups is killed twice, while consumers on all nodes work on them.
fn host_of_message_groups_crashes(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_plan(
        Plan { has_single_active_consumer: true, ..Plan::plain(seed, 3) },
        injected,
        async |workload, faults| {
            let script = async {
                for _ in 0..2 {
                    sleep(SECOND).await;
                    let node = leader_of(groups::QUEUE, 0).unwrap_or(0);
                    workload.history.borrow_mut().record_stop_event(node);
                    faults.cluster.kill(node).await;
                    sleep(SECOND).await;
                    recover(workload, faults).await;
                }
            };
            Box::pin(groups::run_during(workload, script)).await;
        },
    )
}

fn crash_hosts(plan: Plan, injected: Option<InjectedBug>) -> Counts {
    run_plan(plan, injected, async |workload, faults| {
        for queue in [Queue::Orders.name(), Queue::Pinned.name(), single_active::QUEUE] {
            sleep(2 * SECOND).await;
            let node = leader_of(queue, 0).unwrap_or(0);
            workload.history.borrow_mut().record_stop_event(node);
            faults.cluster.kill(node).await;
            sleep(SECOND).await;
            workload.history.borrow_mut().record_stop_event(node);
            recover(workload, faults).await;
        }
    })
}

/// The node of the single active consumer is cut off, with or without the queue's host, until a standby has started.
fn active_consumers_are_isolated(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let plan = Plan { has_single_active_consumer: true, ..Plan::plain(seed, 3) };
    run_plan(plan, injected, async |workload, faults| {
        for _ in 0..3 {
            let node = workload.await_active_consumer().await;
            workload.history.borrow_mut().isolated_node = Some(node);
            faults.set_peer_links(node, Link::Partitioned).await;
            workload.await_active_consumer().await;
            recover(workload, faults).await;
            sleep(2 * SECOND).await;
        }
    })
}

/// A standalone node loses messages that it has confirmed early, but no delivered ones.
fn async_node_loses_power(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let counts = run_plan(Plan { is_async: true, ..Plan::plain(seed, 1) }, injected, async |_, faults| {
        for _ in 0..12 {
            sleep(SECOND).await;
            faults.delay_disk(0, SECOND).await;
            sleep(SECOND / 2).await;
            faults.cluster.power_cut(0).await;
            faults.heal().await;
        }
    });
    assert!(counts.0["early confirms lost"] > 0, "seed {seed}: no message was confirmed before its sync");
    counts
}

/// One of the two nodes that hold the latest messages of an asynchronous queue ends.
fn async_hosts_crash_before_their_syncs(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_plan(Plan { is_async: true, ..Plan::plain(seed, 3) }, injected, async |_, faults| {
        for _ in 0..3 {
            sleep(4 * SECOND).await;
            strike_before_sync(faults).await;
            faults.heal().await;
        }
    })
}

/// The shard of an asynchronous queue cannot write a forwarded message, while the shard of its source keeps working.
fn async_target_of_forwards_fails_to_write(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let plan = Plan { is_async: true, ttl_ms: 100, ..Plan::plain(seed, 1) };
    run_plan(plan, injected, async |_, faults| {
        for queue in [Queue::Reminders, Queue::DeadLetters].repeat(2) {
            sleep(2 * SECOND).await;
            faults.delay_disk(0, Duration::from_millis(5)).await;
            let path = loop {
                match shard_with_unsynced_messages(queue) {
                    Some(directory) => break format!("/{directory}/ring-"),
                    None => sleep(Duration::from_millis(1)).await,
                }
            };
            let fault = Fault { on: FaultOp::Write, path, errno: 5, after: 0, times: u64::MAX };
            faults.cluster.apply(|sim, machines| sim.fail(machines[0], fault)).await;
            sleep(SECOND).await;
            faults.cluster.power_cut(0).await;
            faults.cluster.apply(|sim, machines| sim.heal(machines[0])).await;
            faults.heal().await;
        }
    })
}

/// Returns the directory of the queue's shard, if the queue has unsynced messages.
fn shard_with_unsynced_messages(queue: Queue) -> Option<String> {
    let id = partition_id(queue.name(), 0)?;
    let shard = shards().into_iter().find(|shard| {
        shard.partitions().iter().any(|it| it.id == id && it.log.flushed_offset() < it.log.end_offset())
    })?;
    Some(format!("shard-{}", shard.index))
}

/// Returns a plan whose consumers must not notice that another node stops.
fn steady_consumers(seed: u64) -> Plan {
    Plan {
        holds_messages: true,
        has_single_active_consumer: true,
        keeps_consumers: true,
        ..Plan::plain(seed, 3)
    }
}

async fn recover(workload: &Workload, faults: &mut Faults) {
    faults.heal().await;
    sleep(SECOND).await;
    workload
        .within("a healthy cluster", until(|| newest_image().is_some_and(|image| is_healthy(&image, 3))))
        .await;
    if workload.plan.has_single_active_consumer {
        workload.await_active_consumer().await;
    }
}

/// Set `AMQP_SCENARIO_SEEDS` to run each scenario with that many seeds, and `SCENARIO` to run only the one with that
/// index.
#[test]
fn amqp_scenarios_keep_the_guarantees() {
    harness::run_scenarios("AMQP_SCENARIO_SEEDS", &SCENARIOS);
}
