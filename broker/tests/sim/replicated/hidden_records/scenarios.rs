//! Scripted faults that random runs rarely reach. They use the same consumers and checks as those.

use std::time::Duration;

use broker_features::limits::{
    DUE_TIMERS_MAX, RELOCATION_DELAY_MS_MIN, TIMER_SNAPSHOT_AFTER_BYTES, TIMERS_PER_RUN,
};
use broker_node::start::simulated;
use futures_util::future::{join, join3};
use reactor::injected_bugs::InjectedBug;
use reactor::sim::Link;
use reactor::sleep;
use storage::limits::SEGMENT_OPEN_MS_MIN;
use wire::kafka::hidden::Decision;

use super::super::clients::TOPIC;
use super::super::fault_injector::Faults;
use super::super::faults::address;
use super::super::harness::{self, Scenario};
use super::super::inspect::{leader_of, replicas};
use super::super::test_cluster::{SECOND, until};
use super::faults::{Damage, cache_files, damage_cache_files};
use super::history::{Kind, Outcome};
use super::plan::{Deduplication, Plan, Retention};
use super::producer::{Draft, new_producer, prepare, send_new, send_once, send_with_retry};
use super::{PARKING_TOPIC, Workload, log_end, run_plan, timers};
use crate::client::Client;
use crate::history::Counts;

/// Every scenario, with the injected bugs that it detects.
pub(crate) const SCENARIOS: [(Scenario, &[InjectedBug]); 16] = [
    (
        nothing_fails,
        &[
            InjectedBug::EarlyTimer,
            InjectedBug::AbortedTimerFires,
            InjectedBug::HoleMovesOffsets,
            InjectedBug::FillerSkipsRecord,
        ],
    ),
    (node_restarts, &[InjectedBug::MessageIdsNotLoaded]),
    (copies_are_lost_after_a_snapshot, &[InjectedBug::SnapshotOmitsDueTimers]),
    (runs_are_corrupted, &[InjectedBug::CorruptTimersTrusted]),
    (delays_outlast_retention, &[InjectedBug::RetentionDeletesPending, InjectedBug::CanceledRecordPinsLog]),
    (
        leaders_fail_with_uncommitted_copies,
        &[InjectedBug::FiresBeforeReplay, InjectedBug::FollowerShowsHidden],
    ),
    (commands_race_with_each_other, &[InjectedBug::StagedCommandsForgotten]),
    (cancellation_overtakes_delivery, &[InjectedBug::FiresWithoutRecheck]),
    (isolated_leader_fires, &[InjectedBug::RejectsBeforeCommit]),
    (deposed_leader_gets_a_command, &[InjectedBug::UnknownOffsetWithoutLeadershipCheck]),
    (unclean_election_reuses_offsets, &[InjectedBug::OrphanFires]),
    (command_is_resent_after_its_record_was_deleted, &[]),
    (clock_is_set_back_before_a_delivery, &[]),
    (snapshot_lists_a_deleted_record, &[]),
    (node_fails_while_it_parks, &[]),
    (leader_fails_after_a_relocation, &[]),
];

/// Without faults, every timer fires on time.
fn nothing_fails(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let plan =
        Plan { has_transactions: true, has_share_group: true, lateness_ms_max: 200, ..Plan::plain(seed, 1) };
    run_plan(plan, injected, async |_, _| sleep(6 * SECOND).await)
}

/// A standalone node that takes many snapshots loses power repeatedly.
fn node_restarts(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let knobs = &[(TIMER_SNAPSHOT_AFTER_BYTES, 1), (TIMERS_PER_RUN, 4)];
    let plan = Plan { deduplication: Deduplication::WholeRun, knobs, ..Plan::plain(seed, 1) };
    run_plan(plan, injected, async |_, faults| {
        for _ in 0..6 {
            sleep(SECOND).await;
            faults.cut_power_during_writes([0]).await;
            faults.heal().await;
        }
    })
}

/// Snapshots are written while a backlog is being delivered, and the power fails before the next copies are durable.
fn copies_are_lost_after_a_snapshot(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let plan = Plan { knobs: &[(TIMER_SNAPSHOT_AFTER_BYTES, 1), (DUE_TIMERS_MAX, 4)], ..scripted(seed, 1) };
    run_plan(plan, injected, async |workload, faults| {
        await_snapshots(workload, faults).await;
        let is_writing = || replicas(TOPIC).iter().any(|each| each.high_watermark() < log_end(0));
        for _ in 0..3 {
            store(workload, vec![Kind::Delayed { delay_ms: 500 }.into(); 40]).await;
            faults.delay_disk(0, SECOND / 10).await;
            sleep(2 * SECOND).await;
            workload.within("copies to be written", until(is_writing)).await;
            faults.cluster.power_cut(0).await;
            faults.heal().await;
        }
    })
}

/// Bits flip in the runs of a node that is running.
fn runs_are_corrupted(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_plan(
        Plan { knobs: &[(TIMERS_PER_RUN, 4)], ..Plan::plain(seed, 1) },
        injected,
        async |workload, faults| {
            for _ in 0..4 {
                sleep(SECOND).await;
                damage_cache_files(workload, faults, 0, Damage::BitFlipped, |path| {
                    !path.contains("snapshot")
                })
                .await;
            }
        },
    )
}

/// Records stay pending for longer than `retention.ms`.
fn delays_outlast_retention(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let plan = Plan { retention: Retention::Time, ..Plan::plain(seed, 1) };
    run_plan(plan, injected, async |_, _| sleep(8 * SECOND).await)
}

/// Leaders are killed while their followers have copies and commands that they do not know to be committed.
fn leaders_fail_with_uncommitted_copies(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_plan(Plan::plain(seed, 3), injected, async |workload, faults| {
        for _ in 0..2 {
            let leader = await_leader(workload).await;
            faults.set_peer_links(leader, Link::Slow(SECOND / 10)).await;
            sleep(2 * SECOND).await;
            faults.cluster.kill(leader).await;
            sleep(2 * SECOND).await;
            faults.heal().await;
        }
    })
}

/// A commit and a rollback of the same half message arrive together.
fn commands_race_with_each_other(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_plan(scripted(seed, 1), injected, async |workload, _| {
        let target = store(workload, vec![Kind::Half.into()]).await;
        join(decide(workload, Decision::Commit, target), decide(workload, Decision::Rollback, target)).await;
    })
}

/// A record becomes due while a batch that cancels it waits for another of its records to be committed.
fn cancellation_overtakes_delivery(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_plan(scripted(seed, 1), injected, async |workload, faults| {
        let target = store(workload, vec![Kind::Delayed { delay_ms: 400 }.into()]).await;
        faults.delay_disk(0, 6 * SECOND / 10).await;
        let cancel_both = async {
            sleep(SECOND / 10).await;
            let drafts = [target, target + 1].map(|target| command(Decision::Cancel, target)).into();
            send_new(workload, &mut workload.client(0, "cancellations"), drafts).await;
        };
        join(store(workload, vec![Kind::Delayed { delay_ms: 5_000 }.into()]), cancel_both).await;
    })
}

/// A leader that is cut off from its followers appends a copy, and then gets a cancellation of its record.
fn isolated_leader_fires(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_plan(scripted(seed, 3), injected, async |workload, faults| {
        let target = store(workload, vec![Kind::Delayed { delay_ms: 100 }.into()]).await;
        let leader = await_leader(workload).await;
        faults.set_peer_links(leader, Link::Partitioned).await;
        sleep(SECOND / 5).await;
        send_to(workload, leader, command(Decision::Cancel, target)).await;
        faults.cluster.kill(leader).await;
        sleep(5 * SECOND).await;
    })
}

/// A leader that does not know that it was replaced gets a command for a record of its successor.
fn deposed_leader_gets_a_command(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_plan(scripted(seed, 3), injected, async |workload, faults| {
        store(workload, vec![Kind::Half.into()]).await;
        let leader = await_leader(workload).await;
        faults.depose_unnoticed(leader).await;
        let target = store(workload, vec![Kind::Half.into()]).await;
        send_to(workload, leader, command(Decision::Commit, target)).await;
    })
}

/// A follower that lacks committed records becomes the leader. Its predecessor, whose snapshot has timers for those
/// records, later leads again.
fn unclean_election_reuses_offsets(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let knobs = &[(TIMER_SNAPSHOT_AFTER_BYTES, 1), (DUE_TIMERS_MAX, 64)];
    let plan = Plan { allows_unclean: true, replicas: 2, knobs, ..Plan::plain(seed, 3) };
    run_plan(plan, injected, async |_, faults| {
        faults.elect_uncleanly().await;
        faults.heal().await;
        sleep(6 * SECOND).await;
    })
}

/// The response to a batch with a cancellation is lost, and retention deletes the canceled record before the retry.
fn command_is_resent_after_its_record_was_deleted(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_plan(Plan { retention: Retention::Time, ..scripted(seed, 1) }, injected, async |workload, _| {
        let target = store(workload, vec![Kind::Delayed { delay_ms: 60_000 }.into()]).await;
        let (mut client, drafts) =
            (workload.client(0, "resends"), vec![command(Decision::Cancel, target), Kind::Ordinary.into()]);
        let batch = prepare(workload, &client, Some(new_producer(workload)), None, drafts);
        Client::new(address(0), "lost").call(12, &batch.request).await.unwrap();
        workload
            .within("the record to be deleted", until(|| replicas(TOPIC)[0].log_start_offset() > target))
            .await;
        let outcome = send_with_retry(workload, &mut client, &batch).await.ok();
        assert_eq!(outcome, Some(Outcome::Stored { base_offset: target + 1 }), "seed {}", workload.plan.seed);
    })
}

/// The clock is set back while a due record waits for a batch with a command, which holds the partition's lock.
fn clock_is_set_back_before_a_delivery(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_plan(Plan { skew_ms_max: 2_000, ..scripted(seed, 1) }, injected, async |workload, faults| {
        let first = store(workload, vec![Kind::Delayed { delay_ms: 400 }.into()]).await;
        faults.delay_disk(0, 8 * SECOND / 10).await;
        let cancel = async {
            sleep(SECOND / 10).await;
            decide(workload, Decision::Cancel, first + 1).await;
        };
        let set_back = async {
            sleep(6 * SECOND / 10).await;
            faults.cluster.apply(|sim, machines| sim.set_wall_clock(machines[0], -2_000, 0)).await;
        };
        join3(store(workload, vec![Kind::Delayed { delay_ms: 5_000 }.into()]), cancel, set_back).await;
    })
}

/// A node restarts from a snapshot with a pending record, which has since been delivered and deleted. The node must
/// not report it as deleted before its delivery.
fn snapshot_lists_a_deleted_record(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let knobs = &[(TIMER_SNAPSHOT_AFTER_BYTES, 1)];
    let plan = Plan { retention: Retention::Time, knobs, ..scripted(seed, 1) };
    let log = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().unwrap()).finish();
    // While `tracing` knows only one subscriber, the first thread that reaches a log statement decides for all whether it
    // is enabled. That may be the thread of another test.
    let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
    let _logging = tracing::subscriber::set_default(subscriber);
    let counts = run_plan(plan, injected, async |workload, faults| {
        await_snapshots(workload, faults).await;
        let first = store(workload, vec![Kind::Delayed { delay_ms: 500 }.into()]).await;
        sleep(SECOND / 4).await;
        faults.cluster.apply(|sim, _| sim.set_knob(&TIMER_SNAPSHOT_AFTER_BYTES, 1 << 20)).await;
        sleep(3 * SECOND).await;
        store(workload, vec![Kind::Delayed { delay_ms: 8_000 }.into()]).await;
        workload
            .within("the copy to be deleted", until(|| replicas(TOPIC)[0].log_start_offset() > first + 1))
            .await;
        faults.cluster.kill(0).await;
    });
    let log = std::fs::read_to_string(log.path()).unwrap();
    assert!(
        log.contains("a batch was answered") && !log.contains("deleted before their delivery"),
        "seed {seed}: {log}"
    );
    counts
}

/// A node loses power before the parking topic has a half message, and again before its partition has recorded that.
fn node_fails_while_it_parks(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_plan(Plan { has_check_backs: true, ..scripted(seed, 1) }, injected, async |workload, faults| {
        let target = store(workload, vec![Kind::Half.into()]).await;
        let has_begun = || timers().iter().any(|each| each.stats().replayed_offset > target + 1);
        let is_copied = || replicas(PARKING_TOPIC).iter().any(|each| each.high_watermark() > 0);
        for has_reached in [&has_begun as &dyn Fn() -> bool, &is_copied] {
            faults.delay_disk(0, SECOND / 50).await;
            let reach = async {
                while !has_reached() {
                    sleep(Duration::from_millis(1)).await;
                }
            };
            workload.within("the next step of parking", reach).await;
            faults.cluster.power_cut(0).await;
            faults.cluster.start(0).await;
        }
        workload.within("the parking to complete", workload.await_resolved()).await;
        // The last write survives some of the power cuts, and nothing is repeated then.
        let is_repeated = simulated::contexts().iter().any(|each| each.shard.metrics.half_parked.get() > 0);
        workload.count("copies sent again", is_repeated.into());
        decide(workload, Decision::Commit, target).await;
    })
}

/// Retention passes two long delays, and their leader fails. One is then canceled by its first offset, and the other
/// must be delivered.
fn leader_fails_after_a_relocation(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let knobs = &[(RELOCATION_DELAY_MS_MIN, 100), (SEGMENT_OPEN_MS_MIN, 100)];
    let plan = Plan { retention: Retention::Time, knobs, ..scripted(seed, 3) };
    run_plan(plan, injected, async |workload, faults| {
        let first = store(workload, vec![Kind::Delayed { delay_ms: 25_000 }.into(); 2]).await;
        let displace = async {
            while replicas(TOPIC).iter().any(|each| each.log_start_offset() <= first + 1) {
                store(workload, vec![Kind::Ordinary.into(); 20]).await;
                sleep(SECOND / 2).await;
            }
        };
        workload.within("retention to pass the pending records", displace).await;
        if !timers().iter().any(|each| each.stats().pending == 2) {
            workload.fail("retention has waited for the delivery");
        }
        faults.cluster.kill(await_leader(workload).await).await;
        sleep(2 * SECOND).await;
        faults.heal().await;
        send_new(workload, &mut workload.client(0, "scenario"), vec![command(Decision::Cancel, first)]).await;
    })
}

/// Returns a plan without random producers.
fn scripted(seed: u64, nodes: usize) -> Plan {
    Plan { has_producers: false, ..Plan::plain(seed, nodes) }
}

fn command(decision: Decision, target: i64) -> Draft {
    Kind::Command { decision, target, id: None }.into()
}

/// Produces a batch that must be accepted, and returns its base offset.
async fn store(workload: &Workload, drafts: Vec<Draft>) -> i64 {
    match send_new(workload, &mut workload.client(0, "scenario"), drafts).await {
        Outcome::Stored { base_offset } => base_offset,
        outcome => workload.fail(&format!("a valid batch has the outcome {outcome:?}")),
    }
}

/// Sends a command to a standalone node, without a delay for routing.
async fn decide(workload: &Workload, decision: Decision, target: i64) {
    send_to(workload, 0, command(decision, target)).await;
}

/// Sends a record to a node once, whether or not that is the leader.
async fn send_to(workload: &Workload, node: usize, draft: Draft) {
    let batch = prepare(workload, &workload.client(0, "scenario"), None, None, vec![draft]);
    send_once(workload, &mut Client::new(address(node), "scenario"), &batch).await;
}

/// Produces to a standalone node until it writes snapshots, which it cannot before the log has a directory.
async fn await_snapshots(workload: &Workload, faults: &Faults) {
    while cache_files(faults, 0).await.is_empty() {
        store(workload, vec![Kind::Delayed { delay_ms: 1 }.into(); 50]).await;
        sleep(SECOND / 2).await;
    }
}

async fn await_leader(workload: &Workload) -> usize {
    let find = async {
        loop {
            match leader_of(TOPIC, 0) {
                Some(leader) => return leader,
                None => sleep(Duration::from_millis(10)).await,
            }
        }
    };
    workload.within("a leader", find).await
}

/// Set `HIDDEN_RECORD_SCENARIO_SEEDS` to run each scenario with that many seeds, and `SCENARIO` to run only the one with
/// that index.
#[test]
fn hidden_record_scenarios_keep_the_guarantees() {
    harness::run_scenarios("HIDDEN_RECORD_SCENARIO_SEEDS", &SCENARIOS);
}
