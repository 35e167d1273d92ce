//! Runs delayed records, half messages and deduplication on one node and on three, under faults.
//!
//! Idempotent, plain and transactional producers send batches that mix ordinary records, delayed records, half
//! messages, commands and repeated message IDs. Consumers read the topic and a view of it from leaders and
//! followers, and a share group works it off. At the end all faults are healed, every timer must fire, and
//! [`checks`] compares what the consumers saw with what the producers were told.
//!
//! * `HIDDEN_RECORD_SEEDS=500 cargo test --profile sim -p broker --test sim hidden_records_of_many` runs that many
//!   seeds, starting at `SIM_FROM` or at a seed derived from the clock. Odd seeds have one node, and even seeds three.
//! * `SEED=7 cargo test --profile sim -p broker --test sim one_hidden_record_seed` runs one seed. Add
//!   `RUST_LOG=info` to see the faults, the batches and the brokers' logs.

mod checks;
mod consumer;
mod faults;
mod history;
mod plan;
mod producer;
pub(crate) mod scenarios;
mod share_consumer;

use std::rc::Rc;

use broker_features::record_features::timers::{ReplicaTimers, TimerState};
use broker_node::start::simulated;
use reactor::injected_bugs::InjectedBug;
use reactor::sim::Simulation;
use reactor::sleep;
use wire::kafka::delete_topics::DeleteTopicsRequest;

use super::clients::TOPIC;
use super::fault_injector::{FaultProfile, Faults};
use super::faults::NodeOptions;
use super::harness::{self, RunPlan, STEP_TIMEOUT};
use super::inspect::{self, log_end, replicas};
use super::operator::{GROUP_RESOURCE, TOPIC_RESOURCE, alter_configs, reassign_partitions};
use super::test_cluster::{POLL_INTERVAL, SECOND, spawn_all, until};
use crate::checkers::{Verdict, budgets};
use crate::history::Counts;
use crate::mover::Moves;
use history::History;
use plan::{Deduplication, Plan, Retention};

/// A view of the records with the tag `even`.
const VIEW: &str = "even-orders";
const PARKING_TOPIC: &str = "orders-half-parked";
/// Events that must occur at least once in a batch of runs.
const REQUIRED_EVENTS: [&str; 22] = [
    "delayed records delivered",
    "delayed records canceled",
    "delayed records aborted",
    "half messages delivered",
    "half messages rolled back",
    "half messages parked",
    "commands that came too late",
    "commands by message ID",
    "duplicates hidden",
    "message IDs reused after the window",
    "batches with an unknown outcome",
    "batches lost in unclean elections",
    "aborted records skipped",
    "fillers fetched",
    "fetches from followers",
    "records fetched through the view",
    "records acquired",
    "logs emptied by retention",
    "clock steps",
    "snapshots damaged",
    "runs damaged",
    "check-backs",
];

type Workload = harness::Workload<Plan>;

impl RunPlan for Plan {
    type History = History;

    fn seed(&self) -> u64 {
        self.seed
    }

    fn nodes(&self) -> usize {
        self.nodes
    }

    fn moves(&self) -> Moves {
        self.moves
    }

    fn new_history(&self) -> History {
        History::new(self)
    }

    fn fault_profile(&self) -> FaultProfile {
        faults::profile(self)
    }

    fn describe_progress(_: &History) -> String {
        let stats: Vec<_> = timers().iter().map(|each| (each.partition.log.id(), each.stats())).collect();
        format!("{stats:?}")
    }
}

/// Runs one seed with random faults, and returns its event counters.
pub(crate) fn run(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_plan(Plan::random(seed), injected, async |workload, faults| {
        faults::inject_random(workload, faults).await;
    })
}

/// Runs one seed in which moves are the only disturbance. Every timer must then fire on time.
pub(super) fn run_fault_free(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let plan = Plan {
        moves: Moves::constant(seed),
        allows_unclean: false,
        has_reassignments: false,
        skew_ms_max: 0,
        lateness_ms_max: 300,
        ..Plan::random(seed)
    };
    run_plan(plan, injected, async |workload, _| workload.shared.run_without_faults().await)
}

/// Runs the clients of `plan` while `script` injects faults, and then verifies the history.
fn run_plan(
    plan: Plan,
    injected: Option<InjectedBug>,
    script: impl AsyncFnOnce(&Rc<Workload>, &mut Faults) + 'static,
) -> Counts {
    let knobs = plan.knobs;
    let prepare = |sim: &Simulation, _: &mut NodeOptions| {
        for (knob, value) in knobs {
            sim.set_knob(knob, *value);
        }
    };
    harness::run(plan, injected, prepare, async move |workload, faults| {
        workload.within("the topic to be created", workload.set_up()).await;
        let readers = spawn_all(consumer::all(workload).into_iter().chain(share_consumer::all(workload)));
        let mut writers = producer::all(workload);
        if workload.plan.has_reassignments {
            writers.push(Box::pin(reassign_partitions(workload.shared.clone())));
        }
        let writers = spawn_all(writers);

        script(workload, faults).await;

        workload.start_draining(faults).await;
        workload.within("the producers to finish", writers).await;
        workload.within("all timers to fire", workload.await_resolved()).await;
        workload.history.borrow_mut().is_finished = true;
        workload.within("the consumers to reach the log end", readers).await;
        workload.within("the logs to be read again", consumer::read_results(workload)).await;
        workload.verify(checks::check(workload));
        workload.clean_up(faults).await;
    })
}

impl Workload {
    fn is_finished(&self) -> bool {
        self.history.borrow().is_finished
    }

    async fn set_up(&self) {
        let (plan, client) = (&self.plan, self.client(0, "setup"));
        client.create_with_retry(TOPIC, plan.partitions, plan.replicas, &[]).await;
        alter_configs(&client, TOPIC_RESOURCE, TOPIC, plan.topic_configs()).await;
        alter_configs(&client, GROUP_RESOURCE, share_consumer::GROUP, share_consumer::configs()).await;
        if plan.has_view {
            client.create_with_retry(VIEW, -1, -1, &[("view.source", TOPIC), ("view.filter", "even")]).await;
        }
        // Every node must know the settings before the first record is produced.
        sleep(SECOND / 5).await;
    }

    /// Waits until every replica has the whole log, and has no hidden record left to deliver, decide or park.
    async fn await_resolved(&self) {
        let is_idle = |timers: &Rc<ReplicaTimers>| {
            let (stats, replica) = (timers.stats(), &timers.partition);
            let end = log_end(replica.id.index);
            (stats.pending, stats.undecided) == (0, 0)
                && timers.with_state(TimerState::oldest_unresolved).is_none()
                && [stats.replayed_offset, replica.log.last_stable_offset().0] == [end; 2]
        };
        let is_resolved = || {
            let timers = timers();
            !timers.is_empty() && timers.len() == replicas(TOPIC).len() && timers.iter().all(is_idle)
        };
        let mut client = self.client(0, "cleanup");
        while !is_resolved() {
            if !self.plan.has_check_backs {
                producer::roll_back_undecided(self, &mut client).await;
            }
            sleep(4 * POLL_INTERVAL).await;
        }
    }

    /// Checks that retention proceeds, that message IDs expire, and that deleting the topic frees everything.
    async fn clean_up(&self, faults: &Faults) {
        if self.plan.retention != Retention::Forever {
            let is_empty =
                || replicas(TOPIC).iter().all(|each| each.log_start_offset() == each.high_watermark());
            self.within("retention to delete all records", until(is_empty)).await;
            self.count("logs emptied by retention", 1);
        }
        if self.plan.deduplication == Deduplication::ShortWindow {
            let has_no_ids = || simulated::features().iter().all(|each| each.deduplication.id_count() == 0);
            self.within("the message IDs to expire", until(has_no_ids)).await;
        }
        let client = self.client(0, "teardown");
        for name in [VIEW, TOPIC] {
            let request = DeleteTopicsRequest {
                topic_names: vec![name.into()],
                timeout_ms: 1_000,
                ..Default::default()
            };
            let delete = async {
                while inspect::has_topic(name) {
                    client.call_any(5, &request).await;
                    sleep(POLL_INTERVAL).await;
                }
            };
            self.within("a topic to be deleted", delete).await;
        }
        let deadline = reactor::now() + STEP_TIMEOUT / 4;
        while let Err(reason) = check_released(faults).await {
            if reactor::now() > deadline {
                self.fail(&reason);
            }
            sleep(4 * POLL_INTERVAL).await;
        }
    }
}

/// Returns the timers of all replicas on the nodes that are running.
fn timers() -> Vec<Rc<ReplicaTimers>> {
    simulated::features().iter().flat_map(|features| features.timers.all()).collect()
}

/// Checks that no memory and no file of the deleted topic is left.
async fn check_released(faults: &Faults) -> Verdict {
    for features in simulated::features() {
        let (timers, ids) = (features.timers.all().len(), features.deduplication.id_count());
        if timers + ids > 0 {
            return Err(format!(
                "the deleted topic has {timers} replicas with timers, and {ids} message IDs"
            ));
        }
        budgets::check_released(&features.context.shard)?;
    }
    for node in 0..faults.cluster.nodes {
        if let Some(path) = faults::cache_files(faults, node).await.first() {
            return Err(format!("{path} has outlived its topic"));
        }
    }
    Ok(())
}

#[test]
fn hidden_records_of_many_seeds_keep_their_guarantees() {
    harness::sweep("HIDDEN_RECORD_SEEDS", run, &REQUIRED_EVENTS);
}

#[test]
fn one_hidden_record_seed() {
    harness::replay(run);
}

#[test]
fn hidden_record_run_is_determined_by_seed() {
    assert_eq!(run(2, None).0, run(2, None).0);
}
