//! Scripted faults for the transfers: those of the other AMQP scenarios, and crashes that are aimed at commits.

use std::time::Duration;

use reactor::injected_bugs::InjectedBug;
use reactor::{Knob, sleep};

use super::super::super::fault_injector::Faults;
use super::super::super::harness::{self, Scenario};
use super::super::super::test_cluster::{SECOND, until};
use super::super::connection::CommitOutcome;
use super::super::plan::Plan;
use super::super::scenarios as scripts;
use super::super::{Workload, run_plan};
use super::books::{State, Transaction};
use crate::history::Counts;
use crate::workload::pause;

/// Every scenario, with the injected bugs that it detects.
pub(crate) const SCENARIOS: [(Scenario, &[InjectedBug]); 11] = [
    (target_is_full, &[InjectedBug::CommitSkipsReservation]),
    (
        commits_are_interrupted_on_one_node,
        &[
            InjectedBug::PreparedBeforeCommit,
            InjectedBug::SendsBeforeIntent,
            InjectedBug::IntentEndsBeforeSends,
            InjectedBug::IntentLocksNotRestored,
            InjectedBug::IntentRepeatedAsNew,
        ],
    ),
    (commits_are_interrupted, &[]),
    (staged_commits_are_interrupted, &[]),
    (disk_stalls_during_commits, &[InjectedBug::PreparedAbortsAlone, InjectedBug::StagedSendsNotKept]),
    (gateway_stays_down, &[]),
    (disk_stalls_until_commits_time_out, &[InjectedBug::UnknownCommitRolledBack]),
    (disks_fill_up, &[]),
    (calls_between_nodes_are_lost, &[]),
    (sessions_time_out, &[InjectedBug::CommitIgnoresLostAcks]),
    (hosts_are_moved, &[]),
];

/// The time that is added to each disk operation while a fault waits for its moment in a commit.
const DISK_DELAY: Duration = Duration::from_millis(20);
/// Longer than a prepared source waits before it queries the anchor.
const STALL: Duration = Duration::from_secs(7);
/// The broker's knobs, by their names, with values that stage all but the smallest transactions.
const STAGING_KNOBS: [Knob; 2] = [
    Knob::new("TRANSACTION_INLINE_BYTES_MAX", 512, 0..1),
    Knob::new("TRANSACTION_CHUNK_BYTES_MAX", 2 << 10, 0..1),
];

/// Ends a gateway, another node or all nodes during a commit.
pub(super) async fn interrupt_commit(workload: &Workload, faults: &Faults) {
    let (nodes, random) = (workload.plan.nodes, &faults.random);
    let Some(gateway) = run_into_commit(workload, faults).await else { return };
    let other = (gateway + 1 + random.below(2) as usize) % nodes;
    let victims = match random.below(4) {
        0 => vec![gateway],
        1 => vec![other],
        2 => vec![other, gateway],
        _ => (0..nodes).collect(),
    };
    tracing::info!(?victims, at = ?reactor::now(), "interrupting a commit");
    let is_power_cut = !random.one_in(3);
    for node in victims {
        if is_power_cut { faults.cluster.power_cut(node).await } else { faults.cluster.kill(node).await }
    }
    pause(random, 2_000_000).await;
}

/// Slows all disks down, and waits for a random moment in a new commit, preferably one with several sources. Returns
/// its gateway, unless no worker commits anything.
async fn run_into_commit(workload: &Workload, faults: &Faults) -> Option<usize> {
    await_commits(workload).await;
    delay_disks(faults, DISK_DELAY).await;
    let (first, started) = (workload.history.borrow().books.transactions.len(), reactor::now());
    let is_target = |it: &&Transaction| {
        it.state == State::Committing && (it.has_several_sources() || started.elapsed() > SECOND)
    };
    while started.elapsed() < 10 * SECOND {
        sleep(Duration::from_millis(2)).await;
        let found =
            workload.history.borrow().books.transactions[first..].iter().find(is_target).map(|it| it.gateway);
        if found.is_some() {
            pause(&faults.random, 8 * DISK_DELAY.as_micros() as u64).await;
            return found;
        }
    }
    None
}

/// Gives the workers time to recover from earlier faults, until some more transactions have succeeded.
pub(super) async fn await_commits(workload: &Workload) {
    let first = workload.history.borrow().books.transactions.len();
    let count = || {
        let transactions = &workload.history.borrow().books.transactions[first..];
        transactions.iter().filter(|it| it.state == State::Ended(CommitOutcome::Committed)).count()
    };
    let _ = reactor::timeout(10 * SECOND, until(|| count() >= 8)).await;
}

async fn delay_disks(faults: &Faults, delay: Duration) {
    for node in 0..faults.cluster.nodes {
        faults.delay_disk(node, delay).await;
    }
}

/// Makes the broker stage most transactions, and waits until it has staged one.
async fn stage_commits(workload: &Workload, faults: &Faults) {
    for knob in STAGING_KNOBS {
        faults.cluster.apply(move |sim, _| sim.set_knob(&knob, knob.default_value())).await;
    }
    workload.within("a staged transaction", until(super::has_staged)).await;
}

fn plan(seed: u64, nodes: usize) -> Plan {
    Plan { has_transfers: true, ..Plan::plain(seed, nodes) }
}

/// Nothing fails, except the commits that do not fit into the till.
fn target_is_full(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let plan = Plan { is_fault_free: true, has_only_planned_changes: true, ..plan(seed, 1) };
    run_plan(plan, injected, async |workload, _| {
        let rollbacks = || workload.shared.ledger.borrow().counts.0.get("transfers to a full queue").copied();
        workload.within("the till to be full", until(|| rollbacks() >= Some(10))).await;
    })
}

fn commits_are_interrupted_on_one_node(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_plan(plan(seed, 1), injected, async |workload, faults| interrupt_commits(workload, faults, 8).await)
}

fn commits_are_interrupted(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_plan(plan(seed, 3), injected, async |workload, faults| interrupt_commits(workload, faults, 3).await)
}

fn staged_commits_are_interrupted(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_plan(plan(seed, 3), injected, async |workload, faults| {
        stage_commits(workload, faults).await;
        interrupt_commits(workload, faults, 2).await;
    })
}

async fn interrupt_commits(workload: &Workload, faults: &mut Faults, rounds: usize) {
    for _ in 0..rounds {
        interrupt_commit(workload, faults).await;
        faults.heal().await;
    }
}

/// Commits pause between their steps, while prepared sources time out and retention runs.
fn disk_stalls_during_commits(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_plan(plan(seed, 1), injected, async |workload, faults| {
        stage_commits(workload, faults).await;
        for _ in 0..4 {
            run_into_commit(workload, faults).await;
            delay_disks(faults, STALL).await;
            sleep(STALL).await;
            faults.heal().await;
        }
    })
}

/// A node loses power during its clients' commits. The other two must decide those, and drain all queues, without it.
fn gateway_stays_down(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_plan(plan(seed, 3), injected, async |workload, faults| {
        let gateway = run_into_commit(workload, faults).await.expect("no fault has started yet");
        faults.cluster.power_cut(gateway).await;
        delay_disks(faults, Duration::ZERO).await;
        workload.shared.ledger.borrow_mut().is_draining = true;
        super::await_drained(workload).await;
    })
}

fn disk_stalls_until_commits_time_out(seed: u64, injected: Option<InjectedBug>) -> Counts {
    scripts::stall_disk(plan(seed, 1), injected)
}

/// The disks fill up one after the other: first too far for clients, and then also for the coordinators.
fn disks_fill_up(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_plan(plan(seed, harness::node_count(seed)), injected, async |workload, faults| {
        for free_bytes in [630 << 10, 0] {
            await_commits(workload).await;
            faults.fill_disk(faults.random.below(workload.plan.nodes as u64) as usize, free_bytes).await;
            sleep(3 * SECOND).await;
            faults.heal().await;
        }
    })
}

fn calls_between_nodes_are_lost(seed: u64, injected: Option<InjectedBug>) -> Counts {
    scripts::lose_calls(plan(seed, 3), injected)
}

fn sessions_time_out(seed: u64, injected: Option<InjectedBug>) -> Counts {
    scripts::time_out_sessions(plan(seed, 3), injected)
}

/// No commit fails in a rolling restart with reassignments, unless its own gateway stops.
fn hosts_are_moved(seed: u64, injected: Option<InjectedBug>) -> Counts {
    scripts::move_hosts(Plan { has_only_planned_changes: true, ..plan(seed, 3) }, injected)
}

/// Takes `AMQP_SCENARIO_SEEDS` and `SCENARIO`, like the other AMQP scenarios.
#[test]
fn amqp_scenarios_commit_atomically() {
    harness::run_scenarios("AMQP_SCENARIO_SEEDS", &SCENARIOS);
}
