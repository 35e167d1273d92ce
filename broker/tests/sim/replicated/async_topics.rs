//! Runs the clients of the cluster workload against a topic with `durability=async`, on one node and on three.
//!
//! The faults strike while acknowledged records are unsynced. [`crashes`](super::crashes) decides which of them may
//! be lost.
//!
//! * `ASYNC_SEEDS=500 cargo test --profile sim -p broker --test sim async_topics_of_many` runs that many seeds,
//!   starting at `SIM_FROM` or at a seed derived from the clock. Odd seeds have one node, and even seeds three.
//! * `SEED=7 cargo test --profile sim -p broker --test sim one_async_seed` runs one seed.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::select;
use reactor::injected_bugs::InjectedBug;
use reactor::sim::{Link, Random, Simulation};
use reactor::sleep;

use super::clients::{self, TOPIC};
use super::fault_injector::{FaultProfile, Faults};
use super::faults::NodeOptions;
use super::harness::{self, RunPlan, Workload};
use super::inspect::{leader_of, replicas};
use super::ledger::PartitionLedger;
use super::operator::reassign_partitions;
use super::test_cluster::{SECOND, spawn_all, until};
use crate::history::Counts;
use crate::mover::Moves;
use crate::workload::pause;

/// Events that must occur at least once in a batch of runs.
const REQUIRED_EVENTS: [&str; 4] =
    ["consumed", "records deleted", "early acks lost", "early acks that survived a crash"];

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
struct Plan {
    seed: u64,
    partitions: i32,
    has_reassignments: bool,
    has_short_election_wait: bool,
    moves: Moves,
}

impl RunPlan for Plan {
    /// The clients record their history in the ledger.
    type History = ();

    fn seed(&self) -> u64 {
        self.seed
    }

    fn nodes(&self) -> usize {
        harness::node_count(self.seed)
    }

    fn moves(&self) -> Moves {
        self.moves
    }

    fn new_history(&self) {}

    fn fault_profile(&self) -> FaultProfile {
        FaultProfile {
            name: "async faults",
            topics: &[TOPIC],
            allows_unclean: false,
            special_fault: |faults, _| Box::pin(strike_before_sync(faults)),
        }
    }

    fn describe_progress((): &()) -> String {
        String::new()
    }
}

/// Runs one seed with random faults, and returns its event counters.
pub(crate) fn run(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let random = Random::new(seed, "async plan");
    let plan = Plan {
        seed,
        partitions: random.range(1..3) as i32,
        has_reassignments: harness::node_count(seed) > 1 && random.one_in(3),
        has_short_election_wait: random.one_in(3),
        moves: Moves::random(seed),
    };
    let prepare = |_: &Simulation, options: &mut NodeOptions| {
        if plan.has_short_election_wait {
            options.settings = &[("leader.election.wait.ms", "300")];
        }
    };
    harness::run(plan, injected, prepare, async |workload, faults| {
        let violation = || workload.shared.ledger.borrow().violation.clone();
        select(Box::pin(run_clients(workload, faults)), Box::pin(until(|| violation().is_some()))).await;
        workload.verify(violation().map_or(Ok(()), Err));
    })
}

async fn run_clients(workload: &Workload<Plan>, faults: &mut Faults) {
    let (plan, shared) = (workload.plan, &workload.shared);
    shared.ledger.borrow_mut().is_async = true;
    shared.ledger.borrow_mut().partitions.resize_with(plan.partitions as usize, PartitionLedger::default);
    let admin = workload.client(0, "admin");
    let create =
        admin.create_with_retry(TOPIC, plan.partitions, plan.nodes() as i16, &[("durability", "async")]);
    workload.within("the topic to be created", create).await;
    let operator = plan.has_reassignments.then(|| reassign_partitions(shared.clone()).boxed_local());
    let clients = spawn_all(
        (0..plan.partitions).flat_map(|index| clients::of_partition(shared, index)).chain(operator),
    );
    for _ in 0..faults.random.range(3..7) {
        if faults.random.one_in(3) {
            faults.inject_round().await;
        } else {
            pause(&faults.random, 1_500_000 * plan.nodes() as u64).await;
            strike_before_sync(faults).await;
        }
        faults.heal().await;
    }
    workload.start_draining(faults).await;
    workload.within("all clients to be served", clients).await;
    // A deposed leader reports its own high watermark as the end.
    workload.within("all replicas to agree", until(have_replicas_agreed)).await;
    workload.within("all partitions to be read", clients::read_partitions(shared)).await;
}

/// Returns whether every replica has committed as much as any replica of its partition holds.
fn have_replicas_agreed() -> bool {
    let all = replicas(TOPIC);
    all.iter().all(|one| {
        all.iter().all(|other| one.id != other.id || one.high_watermark() == other.log.end_offset().0)
    })
}

/// Slows the disks and cuts a follower off from the leader. Then ends one of the two nodes that hold the latest
/// records, and restarts it, sometimes while the other is away.
pub(super) async fn strike_before_sync(faults: &Faults) {
    let (cluster, random) = (&faults.cluster, &faults.random);
    let (leader, step) = (leader_of(TOPIC, 0).unwrap_or(0), random.range(1..3) as usize);
    let [holder, behind] = [step, 3 - step].map(|step| (leader + step) % cluster.nodes);
    for node in [leader, holder] {
        faults.delay_disk(node, Duration::from_millis(*random.pick(&[0, 5, 20, 200]))).await;
    }
    if behind != leader {
        cluster
            .apply(move |sim, machines| sim.set_links(machines[leader], machines[behind], Link::Partitioned))
            .await;
    }
    pause(random, *random.pick(&[100_000, 400_000, 3_000_000])).await;
    let ((victim, other), how) =
        (*random.pick(&[(leader, holder), (leader, holder), (holder, leader)]), random.below(5));
    faults.delay_disk(victim, SECOND / 4).await;
    pause(random, 150_000).await;
    tracing::info!(node = victim + 1, how, at = ?reactor::now(), "striking before a sync");
    faults.delay_disk(victim, Duration::ZERO).await;
    cluster.apply(move |sim, machines| sim.resume(machines[victim])).await;
    match how {
        0 => cluster.stop(victim).await,
        1 => cluster.kill(victim).await,
        _ => cluster.power_cut(victim).await,
    }
    if other != victim {
        cluster.apply(move |sim, machines| sim.set_all_links(machines[victim], Link::Healthy)).await;
        if random.one_in(2) {
            faults.set_peer_links(other, Link::Partitioned).await;
        }
        cluster.start(victim).await;
        sleep(SECOND * random.below(6) as u32).await;
    }
}

#[test]
fn async_topics_of_many_seeds_keep_their_guarantees() {
    harness::sweep("ASYNC_SEEDS", run, &REQUIRED_EVENTS);
}

#[test]
fn one_async_seed() {
    harness::replay(run);
}
