//! Tests of share groups on three nodes. `loadgen queue` provides the clients, and fails if a record is neither
//! accepted nor dead-lettered, returns after a confirmed acknowledgement, has two dead letters, exceeds the
//! delivery limit or overtakes an earlier record with its key.
//!
//! `QUEUE_ROUNDS` sets the number of faults, and `SEED` reproduces their timing and the records.

use std::time::{Duration, Instant};

use fastrand::Rng;
use rdkafka::admin::{NewTopic, TopicReplication};
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use testkit::admin::Admin;
use testkit::queue_workload::QueueWorkload;
use testkit::records::{TIMEOUT, client_config, now_ms};
use testkit::{Broker, eventually};

use crate::membership::{cluster_command_ok, create_and_fill_topic};
use crate::{TOPIC, start_cluster};

const DEAD_LETTER_TOPIC: &str = "dlq.orders";
const SHARE_STATE_TOPIC: &str = "__share_group_state";
/// With one partition in each internal topic, its leader is the coordinator.
const SETTINGS: [&str; 4] = [
    "min.insync.replicas=2",
    "leader.imbalance.check.interval.seconds=1",
    "offsets.topic.num.partitions=1",
    "share.coordinator.state.topic.num.partitions=1",
];
/// The roles that a node can have in a share group, each with the topic whose partition 0 that node leads.
const ROLES: [(&str, &str); 4] = [
    ("data leader", TOPIC),
    ("share coordinator", SHARE_STATE_TOPIC),
    ("group coordinator", "__consumer_offsets"),
    ("dead-letter leader", DEAD_LETTER_TOPIC),
];
/// Time allowed for clients to recover from a fault. It covers several of their timeouts.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap())
}

/// Creates both topics with three partitions. Each dead-letter partition has another leader than its source.
fn create_topics(node: &Broker) {
    let admin = Admin::new(node);
    let source = TopicReplication::Variable(&[&[1, 2, 3], &[2, 3, 1], &[3, 1, 2]]);
    let target = TopicReplication::Variable(&[&[2, 1, 3], &[3, 2, 1], &[1, 3, 2]]);
    admin.try_create(&NewTopic::new(TOPIC, 3, source)).unwrap();
    let target =
        NewTopic::new(DEAD_LETTER_TOPIC, 3, target).set("errors.deadletterqueue.group.enable", "true");
    admin.try_create(&target).unwrap();
}

/// Returns the index of the node that leads partition 0 of `topic`, according to `node`.
pub(crate) fn leader_index(node: &Broker, topic: &str) -> usize {
    let client: BaseConsumer = client_config(node.bootstrap(), &[]).create().unwrap();
    let mut leader = 0;
    eventually(&format!("{topic} has a leader"), || {
        let metadata = client.fetch_metadata(Some(topic), TIMEOUT).unwrap();
        leader =
            metadata.topics()[0].partitions().first().map_or(0, rdkafka::metadata::MetadataPartition::leader);
        leader > 0
    });
    leader as usize - 1
}

/// Waits until each partition has had a new dead letter. That takes a delivery, an acknowledgement, a write of
/// the share state and a transfer.
fn await_progress(node: &Broker, workload: &mut QueueWorkload, what: &str) {
    let started = Instant::now();
    let mut first_ends = [None; 3];
    let mut waiting = vec![0, 1, 2];
    while !waiting.is_empty() {
        workload.assert_running();
        assert!(
            started.elapsed() < RECOVERY_TIMEOUT,
            "{what}: no new dead letters in partitions {waiting:?}"
        );
        // A new client does not wait for a paused leader that it remembers.
        let client: BaseConsumer = client_config(node.bootstrap(), &[]).create().unwrap();
        waiting.retain(|partition| {
            let end = client.fetch_watermarks(DEAD_LETTER_TOPIC, *partition, Duration::from_secs(1));
            !end.is_ok_and(|(_, end)| end > *first_ends[*partition as usize].get_or_insert(end))
        });
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Kills or pauses the node with each role in turn, and returns the results of the verified run.
fn run_under_faults(options: &str) -> serde_json::Value {
    let seed = env_number("SEED").unwrap_or(now_ms() as u64);
    println!("seed {seed}");
    let (mut nodes, mut random): ([Broker; 3], _) = (start_cluster(&SETTINGS), Rng::with_seed(seed));
    create_topics(&nodes[0]);
    let args = format!(
        "--topic {TOPIC} --dead-letter-topic {DEAD_LETTER_TOPIC} --seed {seed} --seconds 1000000 --rate 200 \
         --size 200 --linger-ms 10 --in-flight 1 --consumers 4 --max-records 20 --process-ms 1 --release 0.1 \
         --reject 0.05 --poison 0.02 --delivery-limit 4 --timeout-ms 2000 --retry-ms 60000 --stall-seconds 30 \
         --group-config share.record.lock.duration.ms=3000 --group-config share.redelivery.backoff.ms=10,50 \
         --group-config share.dead.letters.per.minute.max=-1 {options}"
    );
    let mut workload = QueueWorkload::start(&nodes[0], &args);
    await_progress(&nodes[0], &mut workload, "start");
    for round in 0..env_number("QUEUE_ROUNDS").unwrap_or(8) as usize {
        let ((role, topic), is_kill) = (ROLES[round % ROLES.len()], (round / ROLES.len()).is_multiple_of(2));
        std::thread::sleep(Duration::from_millis(random.u64(..1_500)));
        let (victim, started) = (leader_index(&nodes[0], topic), Instant::now());
        let fault = if is_kill { "killed" } else { "paused" };
        let what = format!("round {round}: {fault} node {}, the {role}", victim + 1);
        if is_kill {
            nodes[victim].kill();
        } else {
            nodes[victim].pause();
        }
        await_progress(&nodes[(victim + 1) % 3], &mut workload, &what);
        println!("{what}: all partitions made progress after {} ms", started.elapsed().as_millis());
        if is_kill {
            nodes[victim].restart();
        } else {
            nodes[victim].resume();
        }
        cluster_command_ok(&nodes[victim], &["wait"]);
        let rejoined = Instant::now();
        await_progress(&nodes[victim], &mut workload, &format!("after {what}"));
        println!(
            "round {round}: and again {} ms after the node had rejoined",
            rejoined.elapsed().as_millis()
        );
    }
    workload.stop_producing();
    let results = workload.verify();
    println!("{}", workload.output());
    assert_eq!(results["foreign"], 0);
    results
}

#[test]
fn queue_keeps_its_guarantees_when_any_node_is_killed_or_paused() {
    let results = run_under_faults("");
    assert!(["accepted", "dead_letters", "redeliveries"].iter().all(|name| results[name].as_u64() > Some(0)));
}

#[test]
fn key_order_holds_when_any_node_is_killed_or_paused() {
    let results = run_under_faults("--keys uniform:200 --key-order");
    assert!(results["accepted"].as_u64() > Some(200), "some keys must have several records");
}

/// The consumers drain a backlog slowly, so that the pause does not include the recovery of a producer.
/// `QUEUE_PAUSE_MS_MAX` sets the longest pause that passes. The default tolerates a debug build on a busy machine.
#[test]
fn deliveries_resume_soon_after_the_leader_dies() {
    let mut nodes: [Broker; 3] = start_cluster(&SETTINGS);
    // Each node dies once, so the share coordinator and the active controller die too.
    for (victim, replicas) in [[1, 2, 3], [2, 3, 1], [3, 1, 2]].iter().enumerate() {
        let topic = format!("backlog-{victim}");
        Admin::new(&nodes[victim])
            .try_create(&NewTopic::new(&topic, 1, TopicReplication::Variable(&[replicas])))
            .unwrap();
        let args = "--backlog --records 2000 --size 100 --consumers 2 --max-records 10 --record-limit --process-ms 5";
        let mut workload = QueueWorkload::start(&nodes[victim], &format!("--topic {topic} {args}"));
        eventually("the consumers have joined", || workload.output().contains("have joined"));
        std::thread::sleep(Duration::from_secs(1));
        assert_eq!(leader_index(&nodes[victim], &topic), victim);
        let is_coordinator = leader_index(&nodes[victim], SHARE_STATE_TOPIC) == victim;
        let killed_ms = now_ms();
        nodes[victim].kill();
        let results = workload.verify();
        let pause_ms = results["longest_pause_ms"].as_f64().unwrap();
        let also = if is_coordinator { " and share coordinator" } else { "" };
        println!("killed node {}, the leader{also}: deliveries paused for {pause_ms:.0} ms", victim + 1);
        assert!(results["longest_pause_ended_unix_ms"].as_i64() > Some(killed_ms), "{}", workload.output());
        assert!(
            pause_ms <= env_number("QUEUE_PAUSE_MS_MAX").unwrap_or(10_000) as f64,
            "{}",
            workload.output()
        );
        nodes[victim].restart();
        cluster_command_ok(&nodes[victim], &["wait"]);
    }
}

#[test]
fn share_group_receives_the_records_from_before_a_rolling_upgrade() {
    let mut nodes: [Broker; 3] = start_cluster(&[]);
    let sent = create_and_fill_topic(&nodes[0]);
    for node in &mut nodes {
        crate::mixed_nodes::install(node, true).unwrap();
        cluster_command_ok(node, &["wait"]);
    }
    let args = format!("--topic {TOPIC} --group workers --records 600 --size 100 --consumers 2");

    assert!(cluster_command_ok(&nodes[1], &["upgrade"]).contains("upgraded the cluster"));
    let results = QueueWorkload::start(&nodes[0], &args).verify();
    assert_eq!(
        results["foreign"],
        sent.len(),
        "the group must also receive the records from before the upgrade"
    );
}
