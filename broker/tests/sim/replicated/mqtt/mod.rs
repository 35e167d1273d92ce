//! Runs MQTT clients with persistent sessions on one node and on three, under faults.
//!
//! Each publisher sends the numbers from 0 to a topic of its own, and each subscriber reads all topics. A client
//! reconnects to a random node after any failure, and sometimes without one. No session may be lost. Every number must
//! reach every subscriber, for the first time in order, and at QoS 2 only once. At the end, the retained message of a
//! topic must be its last number. No message of a replaced connection may follow one of its successor.
//!
//! Most runs have so little memory that the backlogs of absent subscribers are spilled, promoted and cleaned
//! throughout. [`probes`] checks the routes of new subscriptions, and [`scenarios`] has the scripted cases.
//!
//! * `MQTT_SEEDS=500 cargo test --profile sim -p broker --test sim mqtt_runs_of_many` runs that many seeds, starting at
//!   `SIM_FROM` or at a seed derived from the clock. Odd seeds have one node, and even seeds three.
//! * `SEED=7 cargo test --profile sim -p broker --test sim one_mqtt_seed` runs one seed. Add `RUST_LOG=info` to see the
//!   faults and the brokers' logs, or `RUST_LOG=info,sim::replicated::mqtt=debug` to see every packet too.

mod clients;
mod history;
mod probes;
mod rules;
pub(crate) mod scenarios;

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use broker_coordinator::limits::SNAPSHOT_APPENDED_MIN;
use broker_ledger::budgets::MQTT_BACKLOG_BYTES_MAX;
use broker_metadata::topic_name::MQTT_SESSIONS_TOPIC;
use broker_mqtt_sessions::limits::{SEGMENT_BYTES_MAX, SNAPSHOT_SLACK_BYTES};
use futures_util::FutureExt as _;
use reactor::coverage;
use reactor::injected_bugs::InjectedBug;
use reactor::sim::{Random, Simulation};
use testkit::mqtt_packet::RETAIN;
use wire::kafka::partitioner;

use self::clients::Device;
use self::history::{History, Message, PUBLISHERS, SUBSCRIBERS};
use self::probes::Prober;
use super::fault_injector::{FaultProfile, Faults};
use super::faults::NodeOptions;
use super::harness::{self, RunPlan};
use super::inspect;
use super::test_cluster::{SECOND, spawn_all, until};
use crate::history::Counts;
use crate::mover::{Moves, times_reached};
use crate::workload::pause;

/// The longest time for which each subscriber stays offline, in seconds.
const ABSENCES_MAX_S: [u64; SUBSCRIBERS] = [0, 6, 25];
/// The shared subscription to the messages of the first publisher.
const SHARED_FILTER: &str = "$share/workers/0";
/// The setting with which no session misses a message, for runs that fill disks. That fault shrinks a disk to a few
/// megabytes, and by default a session on a full disk misses messages once its backlog is a sixteenth of the disk.
const UNLIMITED_BACKLOGS: &[(&str, &str)] = &[("mqtt.session.queued.bytes.max", "-1")];
/// The coverage marks in the life of a backlog. Crashes are aimed at them.
const PAGING_EVENTS: [&str; 7] = [
    "MQTT bodies spilled",
    "MQTT page written",
    "MQTT page promoted",
    "MQTT bodies loaded",
    "MQTT snapshot with items",
    "MQTT items released",
    "MQTT cleaning in progress",
];
/// Further events that must occur at least once in a batch of runs.
const REQUIRED_EVENTS: [&str; 10] = [
    "messages completed",
    "publishes repeated",
    "releases repeated",
    "deliveries repeated",
    "probes delivered",
    "logs cleaned",
    "crashes during paging",
    "MQTT page absorbed",
    "MQTT load with items",
    "MQTT session retired",
];

type Workload = harness::Workload<Plan>;

#[derive(Debug)]
struct Plan {
    seed: u64,
    nodes: usize,
    /// Whether backlogs are certain to be spilled and cleaned. Otherwise, the seed decides each limit.
    has_low_memory: bool,
    /// Whether clients keep their connections unless the script or the broker closes them.
    is_scripted: bool,
    settings: &'static [(&'static str, &'static str)],
    moves: Moves,
}

impl Plan {
    /// Returns the plan of a scenario.
    fn scripted(seed: u64, nodes: usize) -> Self {
        Self { seed, nodes, has_low_memory: true, is_scripted: true, settings: &[], moves: Moves::default() }
    }
}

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
        History::default()
    }

    fn fault_profile(&self) -> FaultProfile {
        FaultProfile {
            name: "MQTT faults",
            topics: &["__mqtt_sessions", "__mqtt_sessions", "__mqtt_retained"],
            allows_unclean: false,
            // The disk stalls until clients give up their connections and gateways repeat their calls.
            special_fault: |faults, node| {
                Box::pin(faults.delay_disk(node, 7 * SECOND).then(|()| reactor::sleep(7 * SECOND)))
            },
        }
    }

    fn describe_progress(history: &History) -> String {
        format!("{history:?}")
    }
}

/// Runs one seed with random faults, and returns its event counters.
pub(crate) fn run(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let (nodes, has_low_memory) = (harness::node_count(seed), !seed.is_multiple_of(5));
    let (settings, moves) = (UNLIMITED_BACKLOGS, Moves::random(seed));
    run_plan(
        Plan { seed, nodes, has_low_memory, is_scripted: false, settings, moves },
        injected,
        async move |workload, faults| {
            // The topics of sessions are internal, so only the topic of a rule can move.
            let echoes = if workload.plan.moves.is_on() { Some(rules::create(workload).await) } else { None };
            let echoes = spawn_all(echoes);
            let mut subscribers = Vec::new();
            for (index, absence_max_s) in ABSENCES_MAX_S.into_iter().enumerate() {
                let device = subscribed(workload, &format!("subscriber-{index}"), "+").await;
                subscribers.push(device.run_subscriber(index, absence_max_s).boxed_local());
            }
            let leaver = subscribed(workload, "leaver", SHARED_FILTER).await;
            let worker = subscribed(workload, "worker", SHARED_FILTER).await;
            let group = spawn_all([run_group(Rc::clone(workload), leaver, worker).boxed_local()]);
            let prober = spawn_all([Prober::on_all_nodes(workload).run().boxed_local()]);
            let subscribers = spawn_all(subscribers);
            let publisher = |index| {
                Device::new(workload, format!("publisher-{index}")).run_publisher(index).boxed_local()
            };
            let publishers = spawn_all((0..PUBLISHERS.len()).map(publisher));

            let has_backlog = || workload.history.borrow().published.iter().sum::<u64>() >= 150;
            workload.within("the first backlogs", until(has_backlog)).await;
            faults.inject_random().await;
            for _ in 0..2 {
                let event = *faults.random.pick(&PAGING_EVENTS);
                crash_after(workload, faults, event, "subscriber-2").await;
            }

            workload.start_draining(faults).await;
            workload.within("the publishers to finish", publishers).await;
            workload
                .within("all messages to arrive", until(|| workload.history.borrow().has_delivered_all()))
                .await;
            workload.within("the shared subscription to get all messages", group).await;
            workload.within("all messages to return through the rules", echoes).await;
            workload.within("all probes to arrive", prober).await;
            for index in (0..PUBLISHERS.len()).filter(|index| PUBLISHERS[*index] & RETAIN != 0) {
                let Some(last) = workload.history.borrow().published[index].checked_sub(1) else { continue };
                let mut reader = Device::new(workload, format!("latecomer-{index}"));
                workload.within("a subscription", reader.subscribe(&index.to_string())).await;
                let retained =
                    Message::decode(&workload.within("a retained message", reader.next_message()).await)
                        .number;
                assert_eq!(
                    retained, last,
                    "seed {seed}: the retained message of publisher {index} is outdated"
                );
            }
            workload.history.borrow_mut().is_finished = true;
            workload.within("the subscribers to leave", subscribers).await;
        },
    )
}

/// Runs one seed in which moves of the topic between two [`rules`] are the only disturbance.
pub(super) fn run_fault_free(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let nodes = harness::node_count(seed);
    let plan = Plan { has_low_memory: false, moves: Moves::constant(seed), ..Plan::scripted(seed, nodes) };
    run_plan(plan, injected, async |workload, faults| {
        let echoes = spawn_all([rules::create(workload).await]);
        let publisher =
            |index| Device::new(workload, format!("publisher-{index}")).run_publisher(index).boxed_local();
        let publishers = spawn_all((0..PUBLISHERS.len()).map(publisher));
        workload.shared.run_without_faults().await;
        workload.start_draining(faults).await;
        workload.within("the publishers to finish", publishers).await;
        workload.within("all messages to return through the rules", echoes).await;
    })
}

/// Runs `script`, and returns the event counters together with the brokers' coverage marks.
fn run_plan(
    plan: Plan,
    injected: Option<InjectedBug>,
    script: impl AsyncFnOnce(&Rc<Workload>, &mut Faults) + 'static,
) -> Counts {
    let (random, has_low_memory) = (Random::new(plan.seed, "MQTT limits"), plan.has_low_memory);
    let settings = plan.settings;
    let prepare = |sim: &Simulation, options: &mut NodeOptions| {
        (options.has_mqtt, options.settings) = (true, settings);
        if has_low_memory {
            sim.set_knob(&MQTT_BACKLOG_BYTES_MAX, random.range(32 << 10..128 << 10));
            sim.set_knob(&SEGMENT_BYTES_MAX, random.range(8 << 10..64 << 10));
            sim.set_knob(&SNAPSHOT_SLACK_BYTES, random.range(2 << 10..16 << 10));
            sim.set_knob(&SNAPSHOT_APPENDED_MIN, 40);
        }
    };
    harness::run(plan, injected, prepare, async move |workload, faults| {
        script(workload, faults).await;
        // No disk is corrupted here, so only the cleaner can have removed the item.
        if times_reached("MQTT item missing") > 0 {
            workload.fail("a coordinator needed a spilled item that its log does not have");
        }
        workload.count("logs cleaned", cleaned_logs());
        for (event, times) in coverage::counts() {
            workload.count(event, times as usize);
        }
    })
}

/// Returns an offline client that has a subscription.
async fn subscribed(workload: &Rc<Workload>, client_id: &str, filter: &str) -> Device {
    let mut device = Device::new(workload, client_id.to_owned());
    workload.within("a subscription", device.subscribe(filter)).await;
    device.disconnect();
    device
}

/// Lets both members of a shared subscription collect a backlog. One then ends its session, so the other must get
/// every message.
async fn run_group(workload: Rc<Workload>, mut leaver: Device, mut worker: Device) {
    leaver.stay_offline(20).await;
    leaver.end_session().await;
    worker.stay_offline(10).await;
    let (mut numbers, mut is_count_final) = (BTreeSet::new(), false);
    while !is_count_final || (numbers.len() as u64) < workload.history.borrow().published[0] {
        is_count_final = workload.is_draining();
        numbers.extend(worker.poll_message().await.map(|packet| Message::decode(&packet).number));
    }
}

/// Cuts the power of a client's coordinator, or of all nodes, just after the next `event`, if that comes soon.
async fn crash_after(workload: &Workload, faults: &mut Faults, event: &str, client_id: &str) {
    let (before, deadline) = (times_reached(event), reactor::now() + 3 * SECOND);
    while times_reached(event) == before {
        if reactor::now() > deadline {
            return;
        }
        reactor::sleep(Duration::from_millis(1)).await;
    }
    pause(&faults.random, *faults.random.pick(&[100, 2_000, 50_000])).await;
    let leader = coordinator_of(client_id).filter(|_| !faults.random.one_in(3));
    tracing::info!(event, node = leader.map(|node| node + 1), at = ?reactor::now(), "cutting the power");
    for node in leader.map_or(0..workload.plan.nodes, |node| node..node + 1) {
        faults.cluster.power_cut(node).await;
    }
    workload.count("crashes during paging", 1);
    pause(&faults.random, 2_000_000).await;
    faults.heal().await;
}

/// Returns the number of replicas of the sessions topic that the cleaner has rewritten.
fn cleaned_logs() -> usize {
    inspect::replicas(MQTT_SESSIONS_TOPIC).iter().filter(|replica| replica.log.cleaned_up_to().0 > 0).count()
}

/// Returns the partition that holds a session of the default virtual host.
fn partition_of(client_id: &str) -> Option<i32> {
    let count = inspect::newest_image()?.topic(MQTT_SESSIONS_TOPIC)?.partitions.len();
    let hash = |text: &str| partitioner::partition_of(text.as_bytes(), count);
    Some(((hash("/") + hash(client_id)) % count) as i32)
}

/// Returns the index of the node that coordinates a session.
fn coordinator_of(client_id: &str) -> Option<usize> {
    inspect::leader_of(MQTT_SESSIONS_TOPIC, partition_of(client_id)?)
}

#[test]
fn mqtt_runs_of_many_seeds_keep_their_guarantees() {
    harness::sweep("MQTT_SEEDS", run, &[&PAGING_EVENTS[..], &REQUIRED_EVENTS].concat());
}

#[test]
fn one_mqtt_seed() {
    harness::replay(run);
}

#[test]
fn mqtt_run_is_determined_by_seed() {
    assert_eq!(run(2, None).0, run(2, None).0);
}
