//! One replica of a partition is damaged, which nobody knows yet. Then nodes stop, die and sleep, while it is read, written and moved.
//!
//! Judged: nobody is told that something acknowledged is missing, and when all nodes are back all is served.
//!
//! * `DAMAGE_SEEDS=500 cargo test -p broker --test sim damage_of_many`: so many, from `SIM_FROM` or from the clock.

mod cases;
mod subject;

use reactor::planted::Planted;
use reactor::sim::Random;
use reactor::sleep;

use super::stage::{SECOND, Stage};
use super::{assert_found, inside};
use crate::workload::pause;
use crate::{first_and_count, log_if_asked};
use subject::{Kind, Subject, VICTIM};

fn run(seed: u64, planted: Option<Planted>) {
    let random = Random::new(seed, "damage");
    let nodes = *random.pick(&[2, 2, 3, 3, 4]);
    Stage::play((seed, nodes), planted, 1_000 * SECOND, async move |stage| {
        let kind = *random.pick(&[Kind::Records, Kind::Positions, Kind::Transactions]);
        let replicas = some_nodes(&random, nodes, 2);
        let subject = Subject::filled(&stage, kind, &replicas).await;
        let damaged = *random.pick(&replicas) as usize - 1;
        tracing::info!(?kind, ?replicas, damaged = damaged + 1, "TROUBLE");
        let is_calm = random.one_in(3);
        stage.stop(damaged).await;
        if is_calm {
            // It has loaded by then.
            stage.start(damaged).await;
            sleep(10 * SECOND).await;
            stage.rot(damaged, VICTIM).await;
        } else {
            stage.damage(damaged, VICTIM).await;
            stage.start(damaged).await;
        }
        for step in 0..random.range(5..25) {
            next_trouble(&stage, &subject, &random, (step, is_calm)).await;
            pause(&random, *random.pick(&[5_000, 500_000, 4_000_000])).await;
        }
        for node in 0..nodes {
            stage.start(node).await;
        }
        sleep(5 * SECOND).await;
        // In place of a move that waits.
        subject.move_to(&some_nodes(&random, nodes, nodes)).await;
        assert!(subject.serves_within(40).await, "seed {seed}: not served\n{}", inside::describe());
    });
}

async fn next_trouble(stage: &Stage, subject: &Subject, random: &Random, (step, is_calm): (u64, bool)) {
    let (node, trouble) =
        (random.below(stage.nodes as u64) as usize, random.range(if is_calm { 4..10 } else { 0..14 }));
    tracing::info!(at_ms = reactor::now().as_ns() / 1_000_000, node = node + 1, trouble, "TROUBLE");
    match trouble {
        0 | 1 => stage.kill(node).await,
        2 => stage.stop(node).await,
        3 => {
            stage.act(move |sim, machines| sim.pause(machines[node])).await;
            pause(random, 6_000_000).await;
            stage.act(move |sim, machines| sim.resume(machines[node])).await;
        }
        // Writers of records do not wait for a check when the other replica is down: docs/cluster.md, Limits.
        4..7 => {
            let least = 1 + usize::from(subject.kind == Kind::Records && !is_calm);
            subject.move_to(&some_nodes(random, stage.nodes, least)).await;
        }
        7 => _ = subject.write(&format!("step-{step}.")).await,
        8 | 9 => _ = subject.serves().await,
        _ => {
            for node in 0..stage.nodes {
                stage.start(node).await;
            }
        }
    }
}

fn some_nodes(random: &Random, nodes: usize, least: usize) -> Vec<i32> {
    let mut all: Vec<i32> = (1..=nodes as i32).collect();
    let count = random.range(least as u64..nodes as u64 + 1);
    (0..count).map(|_| all.remove(random.below(all.len() as u64) as usize)).collect()
}

#[test]
fn damage_of_many_seeds_to_one_replica_loses_nothing() {
    let (first, count) = first_and_count("DAMAGE_SEEDS", 4);
    log_if_asked();
    (first..first + count).for_each(|seed| run(seed, None));
    println!("{count} seeds from {first}");
}

#[test]
#[ignore = "takes minutes"]
fn what_damage_must_not_lead_to_is_found() {
    assert_found([Planted::CheckReadsNothing, Planted::MoveDropsSound, Planted::AloneBeforeLoad], run);
}
