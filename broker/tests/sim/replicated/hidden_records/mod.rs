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

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use broker::start::simulated;
use broker_server::timers::ReplicaTimers;
use broker_shard::limits::{PARKED_BYTES_MAX, SESSION_BYTES_MAX};
use reactor::injected_bugs::InjectedBug;
use reactor::sim::Simulation;
use reactor::sleep;
use wire::kafka::delete_topics::DeleteTopicsRequest;

use super::clients::{RoutingClient, Shared, TOPIC};
use super::fault_injector::Faults;
use super::faults::{NodeOptions, address};
use super::inspect::{self, replicas};
use super::operator::{GROUP_RESOURCE, TOPIC_RESOURCE, alter_configs, reassign_partitions};
use super::queues::POOL_BYTES_MIN;
use super::test_cluster::{POLL_INTERVAL, SECOND, TestCluster, spawn_all, until};
use crate::checkers::{Verdict, budgets};
use crate::history::Counts;
use crate::{env_number, seed_range};
use history::History;
use plan::{Deduplication, Plan, Retention};

/// A view of the records with the tag `even`.
const VIEW: &str = "even-orders";
/// Time allowed for each step at the start and at the end of a run, when there are no faults.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// Events that must occur at least once in a batch of runs.
const REQUIRED_EVENTS: [&str; 22] = [
    "delayed records delivered",
    "delayed records canceled",
    "delayed records aborted",
    "half messages delivered",
    "half messages rolled back",
    "half messages rolled back by the broker",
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

/// The state that all clients of a run share.
struct Workload {
    plan: Plan,
    shared: Shared,
    history: RefCell<History>,
}

/// Runs one seed with random faults, and returns its event counters.
pub(crate) fn run(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_plan(Plan::random(seed), injected, async |workload, faults| {
        faults::inject_random(workload, faults).await;
    })
}

/// Runs the clients of `plan` while `script` injects faults, and then verifies the history.
fn run_plan(
    plan: Plan,
    injected: Option<InjectedBug>,
    script: impl AsyncFnOnce(&Rc<Workload>, &mut Faults) + 'static,
) -> Counts {
    let (seed, nodes, knobs) = (plan.seed, plan.nodes, plan.knobs);
    let prepare = |sim: &Simulation, _: &mut NodeOptions| {
        injected.inspect(|bug| sim.inject_bug(*bug));
        for pool in [&PARKED_BYTES_MAX, &SESSION_BYTES_MAX] {
            sim.set_knob(pool, pool.get().max(POOL_BYTES_MIN));
        }
        for (knob, value) in knobs {
            sim.set_knob(knob, *value);
        }
    };
    TestCluster::run_prepared(seed, nodes, prepare, 600 * SECOND, async move |cluster| {
        tracing::info!(?plan, "starting");
        let addresses = (0..nodes).map(address).collect();
        let shared = Shared { seed, addresses, data_nodes: nodes, ledger: Rc::default() };
        let workload = Rc::new(Workload { history: RefCell::new(History::new(&plan)), plan, shared });
        let mut faults = Faults::new(cluster, &workload.shared, faults::profile(&workload.plan));
        workload.within("the topic to be created", workload.set_up()).await;
        let readers = spawn_all(consumer::all(&workload).into_iter().chain(share_consumer::all(&workload)));
        let mut writers = producer::all(&workload);
        if workload.plan.has_reassignments {
            writers.push(Box::pin(reassign_partitions(workload.shared.clone())));
        }
        let writers = spawn_all(writers);

        script(&workload, &mut faults).await;

        faults.heal().await;
        workload.shared.ledger.borrow_mut().is_draining = true;
        workload.within("the producers to finish", writers).await;
        workload.within("all timers to fire", workload.await_resolved()).await;
        workload.history.borrow_mut().is_finished = true;
        workload.within("the consumers to reach the log end", readers).await;
        workload.within("the logs to be read again", consumer::read_results(&workload)).await;
        workload.verify(checks::check(&workload));
        workload.clean_up(&faults).await;
        workload.shared.ledger.borrow().counts.clone()
    })
}

impl Workload {
    fn client(&self, partition: i32, name: &str) -> RoutingClient {
        RoutingClient::new(&self.shared, partition, name)
    }

    fn is_draining(&self) -> bool {
        self.shared.ledger.borrow().is_draining
    }

    fn is_finished(&self) -> bool {
        self.history.borrow().is_finished
    }

    fn count(&self, what: &'static str, count: usize) {
        self.shared.ledger.borrow_mut().counts.add(what, count as u64);
    }

    fn verify(&self, verdict: Verdict) {
        if let Err(reason) = verdict {
            self.fail(&reason);
        }
    }

    fn fail(&self, reason: &str) -> ! {
        panic!("seed {}: {reason}\n{:?}", self.plan.seed, self.plan);
    }

    /// Runs a step that must finish because there are no faults.
    async fn within<T>(&self, what: &str, step: impl Future<Output = T>) -> T {
        reactor::timeout(STEP_TIMEOUT, step).await.unwrap_or_else(|_| {
            let stats: Vec<_> = timers().iter().map(|each| (each.partition.log.id(), each.stats())).collect();
            self.fail(&format!("timed out waiting for {what}\n{stats:?}\n{}", inspect::describe()))
        })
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

    /// Waits until every replica has the whole log, and has no hidden record left to deliver or to decide.
    async fn await_resolved(&self) {
        let is_idle = |timers: &Rc<ReplicaTimers>| {
            let (stats, replica) = (timers.stats(), &timers.partition);
            let end = log_end(replica.id.index);
            (stats.pending, stats.undecided) == (0, 0)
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
            let has_no_ids = || simulated::contexts().iter().all(|each| each.deduplication.id_count() == 0);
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
    simulated::contexts().iter().flat_map(|context| context.timers.all()).collect()
}

/// Returns the highest log end offset of a partition of the topic.
fn log_end(partition: i32) -> i64 {
    let replicas = replicas(TOPIC).into_iter().filter(|replica| replica.id.index == partition);
    replicas.map(|replica| replica.log.end_offset().0).max().unwrap_or(i64::MAX)
}

/// Checks that no memory and no file of the deleted topic is left.
async fn check_released(faults: &Faults) -> Verdict {
    for context in simulated::contexts() {
        let (timers, ids) = (context.timers.all().len(), context.deduplication.id_count());
        if timers + ids > 0 {
            return Err(format!(
                "the deleted topic has {timers} replicas with timers, and {ids} message IDs"
            ));
        }
        budgets::check_released(&context.shard)?;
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
    let ((first, count), mut all) = (seed_range("HIDDEN_RECORD_SEEDS", 24), Counts::default());
    for seed in first..first + count {
        run(seed, None).0.into_iter().for_each(|(what, times)| all.add(what, times));
    }
    println!("{count} seeds from {first}: {:?}", all.0);
    let missing: Vec<_> =
        REQUIRED_EVENTS.into_iter().filter(|what| all.0.get(what).is_none_or(|times| *times == 0)).collect();
    assert!(missing.is_empty(), "{count} seeds from {first} never covered {missing:?}");
}

#[test]
fn one_hidden_record_seed() {
    if let Some(seed) = env_number("SEED") {
        println!("seed {seed}: {:?}", run(seed, None).0);
    }
}

#[test]
fn hidden_record_run_is_determined_by_seed() {
    assert_eq!(run(2, None).0, run(2, None).0);
}
