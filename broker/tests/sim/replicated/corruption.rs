//! Silently corrupts one replica of a partition, and then stops, kills and pauses nodes while the partition
//! is read, written and reassigned.
//!
//! The checks are that no client is ever told that acknowledged data is missing, and that all data is served
//! once every node is back.
//!
//! * `DAMAGE_SEEDS=500 cargo test -p broker --test sim damage_of_many` runs that many seeds, starting at
//!   `SIM_FROM` or at a seed derived from the clock.

mod cases;
mod target;

use reactor::injected_bugs::InjectedBug;
use reactor::sim::Random;
use reactor::sleep;

use super::inspect;
use super::test_cluster::{SECOND, TestCluster};
use crate::workload::pause;
use crate::{init_logging, seed_range};
use target::{Kind, TargetPartition, VICTIM, enable_scrubbing};

pub(crate) fn run(seed: u64, injected: Option<InjectedBug>) {
    let random = Random::new(seed, "damage");
    let nodes = *random.pick(&[2, 2, 3, 3, 4]);
    TestCluster::run(seed, nodes, injected, 1_000 * SECOND, async move |cluster| {
        let kind = *random.pick(&[Kind::Records, Kind::Offsets, Kind::Transactions]);
        let replicas = random_nodes(&random, nodes, 2);
        let target = TargetPartition::populated(&cluster, kind, &replicas).await;
        let corrupt_node = *random.pick(&replicas) as usize - 1;
        tracing::info!(?kind, ?replicas, node = corrupt_node + 1, "injecting corruption");
        let no_crashes = random.one_in(3);
        if Random::new(seed, "scrubbing").one_in(2) {
            enable_scrubbing().await;
        }
        cluster.stop(corrupt_node).await;
        if no_crashes {
            // Wait for the node to finish loading before corrupting its files.
            cluster.start(corrupt_node).await;
            sleep(10 * SECOND).await;
            cluster.corrupt(corrupt_node, VICTIM).await;
        } else {
            cluster.stop_and_corrupt(corrupt_node, VICTIM).await;
            cluster.start(corrupt_node).await;
        }
        for step in 0..random.range(5..25) {
            inject_next_fault(&cluster, &target, &random, step, no_crashes).await;
            pause(&random, *random.pick(&[5_000, 500_000, 4_000_000])).await;
        }
        for node in 0..nodes {
            cluster.start(node).await;
        }
        sleep(5 * SECOND).await;
        // This supersedes any reassignment that is still pending.
        target.reassign(&random_nodes(&random, nodes, nodes)).await;
        assert!(
            target.serves_within(40).await,
            "seed {seed}: the data is not served\n{}",
            inspect::describe()
        );
    });
}

async fn inject_next_fault(
    cluster: &TestCluster,
    target: &TargetPartition,
    random: &Random,
    step: u64,
    no_crashes: bool,
) {
    let (node, fault) =
        (random.below(cluster.nodes as u64) as usize, random.range(if no_crashes { 4..10 } else { 0..14 }));
    tracing::info!(at_ms = reactor::now().as_ns() / 1_000_000, node = node + 1, fault, "injecting fault");
    match fault {
        0 | 1 => cluster.kill(node).await,
        2 => cluster.stop(node).await,
        3 => {
            cluster.apply(move |sim, machines| sim.pause(machines[node])).await;
            pause(random, 6_000_000).await;
            cluster.apply(move |sim, machines| sim.resume(machines[node])).await;
        }
        // A reassignment to one replica discards one that has already left the ISR without a verification.
        4..7 => {
            let min_count = 1 + usize::from(target.kind == Kind::Records && !no_crashes);
            target.reassign(&random_nodes(random, cluster.nodes, min_count)).await;
        }
        7 => _ = target.write(&format!("step-{step}.")).await,
        8 | 9 => _ = target.serves().await,
        _ => {
            for node in 0..cluster.nodes {
                cluster.start(node).await;
            }
        }
    }
}

fn random_nodes(random: &Random, nodes: usize, min_count: usize) -> Vec<i32> {
    let mut all: Vec<i32> = (1..=nodes as i32).collect();
    let count = random.range(min_count as u64..nodes as u64 + 1);
    (0..count).map(|_| all.remove(random.below(all.len() as u64) as usize)).collect()
}

#[test]
fn damage_of_many_seeds_loses_no_data() {
    let (first, count) = seed_range("DAMAGE_SEEDS", 4);
    init_logging();
    (first..first + count).for_each(|seed| run(seed, None));
    println!("{count} seeds from {first}");
}
