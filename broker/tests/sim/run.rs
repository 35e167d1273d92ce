//! Runs one seed: a series of broker incarnations with faults, followed by the final verification.

use std::time::Duration;

use reactor::injected_bugs::InjectedBug;
use reactor::sim::Random;

use crate::cluster::Cluster;
use crate::history::{Counts, Phase};
use crate::mover::{self, Aim, Moves};
use crate::plan::{DiskFault, Incarnation, Plan, Termination};

/// The result of a run without invariant violations.
pub(crate) struct Outcome {
    pub(crate) trace_hash: u64,
    pub(crate) counts: Counts,
}

/// Runs the simulation for one seed.
///
/// # Panics
/// Panics at the first invariant violation, with instructions for reproducing it.
pub(crate) fn run(seed: u64, injected: Option<InjectedBug>) -> Outcome {
    let plan = Plan::with_moves(seed, Moves::frequent(seed));
    let aims = plan.moves.is_on().then(|| Random::new(seed, "aims"));
    let random = Random::new(seed, "troubles");
    let mut cluster = Cluster::new(&plan);
    if let Some(bug) = injected {
        cluster.sim.inject_bug(bug);
    }
    let incarnations = plan.incarnations.clone();
    cluster.start_clients(plan);
    for incarnation in &incarnations {
        run_incarnation(&mut cluster, &random, incarnation);
        if let Some(aims) = aims.as_ref().filter(|aims| !incarnation.ends_early && aims.one_in(2)) {
            cluster.run_into_move(&Aim::new(aims));
        }
        cluster.terminate(incarnation.termination);
    }
    // No more faults are injected, so all pending operations must complete.
    let shards = incarnations[0].shards;
    cluster.start_broker(shards);
    cluster.wait_until_started();
    cluster.shared.set_phase(Phase::Draining);
    cluster.wait_for_clients();
    let first = cluster.read_all();
    cluster.terminate(Termination::PowerCut);
    cluster.start_broker(shards % 3 + 1);
    cluster.wait_until_started();
    let second = cluster.read_all();
    cluster.terminate(Termination::Stop);
    cluster.start_broker(shards);
    cluster.wait_until_started();
    let third = cluster.read_all();
    cluster.wait_for_deletions();
    for (at, content) in first {
        let after = [&second[&at], &third[&at]];
        // Retention may have advanced the log start offset.
        let same = |other: &&crate::checkers::LogContents| {
            other.end == content.end && content.records.range(other.start..).eq(other.records.iter())
        };
        assert!(after.iter().all(same), "seed {seed}: partition {at:?} changed without any writes");
    }
    cluster.wait_until_resources_released();
    cluster.fail_on_violation();
    Outcome { trace_hash: cluster.sim.trace_hash(), counts: mover::with_outcomes(cluster.counts()) }
}

/// Runs one incarnation of the broker with its faults, until it must be terminated.
fn run_incarnation(cluster: &mut Cluster, random: &Random, incarnation: &Incarnation) {
    tracing::info!(at_us = reactor::now().as_ns() / 1000, ?incarnation, "starting incarnation");
    cluster.start_broker(incarnation.shards);
    if incarnation.termination == Termination::PowerCutInControlPlane {
        cluster.fail_power_after_calls(random.range(1..120));
    }
    if incarnation.ends_early {
        cluster.run_for(Duration::from_micros(incarnation.duration_us));
        return;
    }
    if !cluster.wait_until_started_or_down() {
        return;
    }
    let interval = Duration::from_micros(incarnation.duration_us / (incarnation.connection_cuts + 4));
    inject_fault(cluster, random, incarnation.fault);
    for step in 0..incarnation.connection_cuts + 4 {
        if !cluster.run_for(interval) {
            return;
        }
        if step < incarnation.connection_cuts {
            cluster.sim.reset_random_connection();
            cluster.count("connections cut", 1);
        }
        // The last interval runs without the fault.
        if step == incarnation.connection_cuts + 2 {
            heal_fault(cluster, incarnation.fault);
        }
    }
}

fn inject_fault(cluster: &mut Cluster, random: &Random, fault: DiskFault) {
    match fault {
        DiskFault::None => {}
        DiskFault::Full => {
            cluster.fill_disk(random.range(0..3 << 20));
            cluster.fail_writeback();
        }
        DiskFault::Slow => cluster.slow_disk(random.range(5..50) as u32),
        DiskFault::CommitLogSyncFails => cluster.fail_syncs("/ring-", random.range(0..200), 1),
        // If a second sync fails, the change cannot be rolled back either.
        DiskFault::MetadataSyncFails => {
            cluster.fail_syncs("/metadata/", random.range(0..8), random.range(1..3));
        }
    }
}

fn heal_fault(cluster: &mut Cluster, fault: DiskFault) {
    match fault {
        DiskFault::Full => cluster.restore_disk_capacity(),
        DiskFault::Slow => cluster.slow_disk(1),
        // A failed sync takes effect immediately, so there is nothing to undo.
        DiskFault::None | DiskFault::CommitLogSyncFails | DiskFault::MetadataSyncFails => {}
    }
}
