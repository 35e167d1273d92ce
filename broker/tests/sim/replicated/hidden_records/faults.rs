//! Adds clock steps and damaged files of timers and key indexes to the faults of a cluster.

use std::path::Path;

use reactor::sim::Random;
use reactor::{OpenOptions, blocking, sleep};

use super::super::clients::TOPIC;
use super::super::fault_injector::{FaultProfile, Faults};
use super::super::test_cluster::SECOND;
use super::Workload;
use super::plan::Plan;

/// What happens to a snapshot or a run.
#[derive(Clone, Copy, Debug)]
pub(super) enum Damage {
    Deleted,
    Truncated,
    BitFlipped,
}

pub(super) fn profile(plan: &Plan) -> FaultProfile {
    FaultProfile {
        name: "hidden record faults",
        topics: &[TOPIC, TOPIC, TOPIC, TOPIC, "__transaction_state", "__half_checks"],
        allows_unclean: plan.allows_unclean,
        special_fault: |faults, node| Box::pin(faults.delay_disk(node, SECOND / 10)),
    }
}

/// Runs several rounds of faults. Each may also step a clock, and damage files on a node that is running or down.
pub(super) async fn inject_random(workload: &Workload, faults: &mut Faults) {
    let random = Random::new(workload.plan.seed, "timer faults");
    let any_node = || random.below(workload.plan.nodes as u64) as usize;
    for _ in 0..random.range(3..7) {
        if workload.plan.skew_ms_max > 0 {
            let (node, skew_ms) = (any_node(), workload.plan.skew_ms_max * (random.below(5) as i64 - 2) / 2);
            tracing::info!(node = node + 1, skew_ms, "stepping a clock");
            faults.cluster.apply(move |sim, machines| sim.set_wall_clock(machines[node], skew_ms, 0)).await;
            workload.count("clock steps", 1);
        }
        faults.inject_round().await;
        if random.one_in(2) {
            let damage = *random.pick(&[Damage::Deleted, Damage::Truncated, Damage::BitFlipped]);
            damage_cache_files(workload, faults, any_node(), damage, |_| random.one_in(2)).await;
        }
        faults.heal().await;
    }
    sleep(SECOND).await;
}

/// Returns the paths of the snapshots and runs of the timers and key indexes on a node.
pub(super) async fn cache_files(faults: &Faults, node: usize) -> Vec<String> {
    let files = faults.cluster.query(move |sim, machines| sim.files(machines[node])).await;
    files
        .into_iter()
        .map(|(path, _)| path)
        .filter(|path| path.contains("/timers") || path.contains("/keys"))
        .collect()
}

/// Damages those of the [`cache_files`] that `is_chosen` accepts.
pub(super) async fn damage_cache_files(
    workload: &Workload,
    faults: &Faults,
    node: usize,
    damage: Damage,
    is_chosen: impl Fn(&str) -> bool,
) {
    let mut paths = cache_files(faults, node).await;
    paths.retain(|path| is_chosen(path));
    tracing::info!(node = node + 1, ?damage, ?paths, "damaging files");
    let snapshots = paths.iter().filter(|path| path.contains("snapshot")).count();
    workload.count("snapshots damaged", snapshots);
    workload.count("runs damaged", paths.len() - snapshots);
    let random = Random::new(faults.random.next(), "damage");
    let damage_all = async move {
        for path in paths {
            // The broker may have removed the file meanwhile.
            let _ = damage_file(Path::new(&path), damage, &random);
        }
    };
    faults
        .cluster
        .apply(move |sim, machines| {
            // A new reactor would hide that the broker has exited and must be restarted.
            if !sim.has_self_terminated(machines[node]) {
                sim.start(machines[node], move || damage_all);
            }
        })
        .await;
    sleep(SECOND / 50).await;
}

fn damage_file(path: &Path, damage: Damage, random: &Random) -> std::io::Result<()> {
    let (bytes, file) = (blocking::read(path)?, blocking::File::open(path, &OpenOptions::new().write(true))?);
    let position = random.below(bytes.len().max(1) as u64);
    match (damage, bytes.get(position as usize)) {
        (Damage::Deleted, _) => blocking::remove_file(path),
        (Damage::Truncated, _) | (Damage::BitFlipped, None) => file.set_len(position),
        (Damage::BitFlipped, Some(byte)) => file.write_all_at(&[byte ^ (1 << random.below(8))], position),
    }
}
