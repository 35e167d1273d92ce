//! Tests of a cluster of real broker processes, driven by librdkafka.
//!
//! This file kills, pauses and stops each node in turn under load (`CLUSTER_ROUNDS` sets the number of
//! rounds), and checks that invalid peers are rejected. The modules cover the rest:
//!
//! - [`membership`]: adding, removing and replacing nodes and disks.
//! - [`replica_faults`]: faults that affect a single replica.
//! - [`mixed_nodes`]: nodes that differ in version, role or settings.
//! - [`many_topics`]: failover and recovery at scale.
//! - [`chaos`]: network and disk faults under load.
//! - [`queues`]: share groups under faults, and in a rolling upgrade.
//! - [`timers`]: delayed records, half messages and deduplication under faults.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests should panic on unexpected errors")]

mod chaos;
mod many_topics;
mod membership;
mod mixed_nodes;
mod mqtt_sessions;
mod proxy;
mod queues;
mod replica_faults;
mod timers;
mod views;

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use fastrand::Rng;
use rdkafka::admin::{NewTopic, TopicReplication};
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::metadata::MetadataPartition;
use testkit::admin::Admin;
use testkit::records::{
    Record, TIMEOUT, assert_same, assert_topic_contains, client_config, producer, random_bytes, send_with,
};
use testkit::{Broker, SetOnDrop, eventually, program};

const TOPIC: &str = "orders";
const PARTITIONS: i32 = 6;
/// Client settings for fast failover. With the defaults, clients wait for seconds before they refresh
/// metadata.
const FAST_RETRY: [(&str, &str); 4] = [
    ("reconnect.backoff.max.ms", "100"),
    ("retry.backoff.ms", "20"),
    ("retry.backoff.max.ms", "50"),
    ("topic.metadata.refresh.interval.ms", "200"),
];

fn start_cluster<const NODES: usize>(settings: &[&str]) -> [Broker; NODES] {
    let nodes = Broker::launch_cluster(|_| settings.iter().map(|setting| (*setting).to_owned()).collect());
    nodes.iter().for_each(Broker::wait_ready);
    nodes
}

/// Runs `corelane cluster` against `node`. Returns the exit code and the combined stdout and stderr.
fn cluster_command(node: &Broker, args: &[&str]) -> (i32, String) {
    let mut command = Command::new(program());
    let output = testkit::run_to_exit(command.arg("cluster").args(args).args(["-s", node.bootstrap()]));
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

/// Returns whether `node` reports three in-sync replicas for every partition, and every node as a leader of
/// some partition.
fn is_healthy(node: &Broker) -> bool {
    let client: BaseConsumer = client_config(node.bootstrap(), &[]).create().unwrap();
    client.fetch_metadata(Some(TOPIC), Duration::from_secs(1)).is_ok_and(|metadata| {
        let partitions = metadata.topics()[0].partitions();
        partitions.iter().all(|partition| partition.isr().len() == 3)
            && partitions
                .iter()
                .map(MetadataPartition::leader)
                .filter(|leader| *leader > 0)
                .collect::<BTreeSet<_>>()
                .len()
                == 3
    })
}

/// Produces one record to each partition per round until `stop` is set. Returns all records and the time at
/// which each round was acknowledged.
fn produce_rounds(
    bootstrap: &str,
    rounds: &AtomicUsize,
    stop: &AtomicBool,
    pause: Duration,
) -> (Vec<Record>, Vec<Instant>) {
    let settings = [
        &FAST_RETRY[..],
        &[
            ("enable.idempotence", "true"),
            ("linger.ms", "0"),
            ("socket.timeout.ms", "1000"),
            ("request.timeout.ms", "1000"),
        ],
    ]
    .concat();
    let (producer, mut random) = (producer(bootstrap, &settings), Rng::with_seed(1));
    let (mut sent, mut times) = (Vec::new(), Vec::new());
    while !stop.load(Ordering::SeqCst) {
        let mut records: Vec<Record> =
            (0..PARTITIONS).map(|partition| Record::new(partition, random_bytes(&mut random, 300))).collect();
        let results = send_with(&producer, TOPIC, &mut records);
        assert!(results.iter().all(Result::is_ok), "{results:?}");
        sent.extend(records);
        times.push(Instant::now());
        rounds.fetch_add(1, Ordering::SeqCst);
        std::thread::sleep(pause);
    }
    (sent, times)
}

/// Consumes as the only member of a group, until `stop` is set and `rounds` records per partition have
/// arrived. `count` tracks the number consumed so far.
fn consume_rounds(
    bootstrap: &str,
    rounds: &AtomicUsize,
    stop: &AtomicBool,
    count: &AtomicUsize,
) -> Vec<Record> {
    let settings = [
        &FAST_RETRY[..],
        &[
            ("group.id", "readers"),
            ("auto.offset.reset", "earliest"),
            ("auto.commit.interval.ms", "100"),
            ("fetch.wait.max.ms", "50"),
            ("socket.timeout.ms", "1100"),
        ],
    ]
    .concat();
    let consumer: BaseConsumer = client_config(bootstrap, &settings).create().unwrap();
    consumer.subscribe(&[TOPIC]).unwrap();
    let (mut consumed, mut last) = (Vec::new(), Instant::now());
    while !(stop.load(Ordering::SeqCst)
        && consumed.len() >= rounds.load(Ordering::SeqCst) * PARTITIONS as usize)
        && last.elapsed() < TIMEOUT
    {
        if let Some(Ok(message)) = consumer.poll(Duration::from_millis(50)) {
            consumed.push(Record::from_message(&message));
            count.fetch_add(1, Ordering::SeqCst);
            last = Instant::now();
        }
    }
    consumed
}

#[test]
fn no_loss_or_duplicates_when_any_node_is_killed_paused_or_stopped() {
    let mut nodes: [Broker; 3] =
        start_cluster(&["min.insync.replicas=2", "leader.imbalance.check.interval.seconds=1"]);
    let bootstrap = nodes.each_ref().map(Broker::bootstrap).join(",");
    Admin::new(&nodes[1]).try_create(&NewTopic::new(TOPIC, PARTITIONS, TopicReplication::Fixed(-1))).unwrap();
    let (rounds, stop, producer_done) = (AtomicUsize::new(0), AtomicBool::new(false), AtomicBool::new(false));
    let await_progress = |what: &str| {
        let before = rounds.load(Ordering::SeqCst);
        eventually(what, || rounds.load(Ordering::SeqCst) > before + 2);
    };
    let mut faults = Vec::new();
    let ((sent, times), consumed) = std::thread::scope(|scope| {
        let (stop_guard, _reader_guard) = (SetOnDrop(&stop), SetOnDrop(&producer_done));
        let writer = scope.spawn(|| produce_rounds(&bootstrap, &rounds, &stop, Duration::ZERO));
        let reader =
            scope.spawn(|| consume_rounds(&bootstrap, &rounds, &producer_done, &AtomicUsize::new(0)));
        for round in 0..std::env::var("CLUSTER_ROUNDS").map_or(3, |rounds| rounds.parse().unwrap()) {
            eventually("all replicas are in sync", || nodes.iter().all(is_healthy));
            await_progress("records are acknowledged");
            let (node, fault, started) =
                (&mut nodes[(round + round / 3) % 3], ["kill", "pause", "stop"][round % 3], Instant::now());
            match fault {
                "kill" => node.kill(),
                "pause" => node.pause(),
                _ => node.stop(),
            }
            await_progress(fault);
            faults.push((fault, started, Instant::now()));
            if fault == "pause" { node.resume() } else { node.restart() }
        }
        drop(stop_guard);
        let written = writer.join().unwrap();
        producer_done.store(true, Ordering::SeqCst);
        (written, reader.join().unwrap())
    });
    for (fault, started, ended) in faults {
        let gaps = times
            .windows(2)
            .filter(|pair| pair[1] > started && pair[0] < ended)
            .map(|pair| pair[1] - pair[0]);
        println!("{fault}: {} ms without an acknowledgment", gaps.max().unwrap().as_millis());
    }
    assert_same(&sent, &consumed);
    nodes.iter_mut().for_each(Broker::kill);
    nodes[1..].iter_mut().for_each(|node| node.relaunch(Duration::ZERO));
    nodes[1..].iter().for_each(Broker::wait_ready);
    // The restarted replicas wait for node 1 until it is declared lost.
    eventually("the disk is declared lost", || cluster_command(&nodes[1], &["replace", "1"]).0 == 0);
    assert_topic_contains(nodes[1].bootstrap(), TOPIC, PARTITIONS, &sent);
}

#[test]
fn cli_reports_down_nodes_and_which_may_stop() {
    let [first, _second, mut third] = start_cluster(&["min.insync.replicas=2"]);
    let admin = Admin::new(&first);
    admin.try_create(&NewTopic::new(TOPIC, PARTITIONS, TopicReplication::Fixed(-1))).unwrap();
    assert_eq!(cluster_command(&third, &["wait"]).0, 0);
    assert_eq!(["1", "2", "3", "4"].map(|node| cluster_command(&first, &["may-stop", node]).0), [0, 0, 0, 2]);
    let (_, all_up) = cluster_command(&first, &["status"]);
    let line = all_up.lines().find(|line| line.contains(third.bootstrap())).unwrap();
    let killed_id = line.split_whitespace().next().unwrap();
    let other_id = if killed_id == "1" { "2" } else { "1" };
    let gauges = || {
        ["nodes_fenced", "partitions_under_replicated", "partitions_leaderless"]
            .map(|name| testkit::metrics::sum(&first, &format!("corelane_{name}")) as i32)
    };
    eventually("the metrics show no problem", || gauges() == [0; 3]);

    third.kill();
    assert_eq!(
        cluster_command(&first, &["may-stop", other_id]).0,
        1,
        "may-stop must fail even before the killed node is fenced"
    );
    eventually("leadership has moved to the other nodes", || gauges() == [1, PARTITIONS, 0]);
    let (code, output) = cluster_command(&first, &["status"]);
    assert!(
        code == 1 && output.contains("DOWN") && output.contains(&format!("node {killed_id} is down")),
        "{output}"
    );
    assert!(cluster_command(&first, &["may-stop", other_id]).1.contains("only 1 of 3 voters would remain"));
    assert_eq!(
        [
            cluster_command(&first, &["may-stop", killed_id]).0,
            cluster_command(&first, &["wait", "--timeout", "0"]).0
        ],
        [0, 1]
    );

    third.relaunch(Duration::ZERO);
    assert_eq!(cluster_command(&third, &["wait"]).0, 0);
    admin
        .try_create(&NewTopic::new("strict", 1, TopicReplication::Fixed(3)).set("min.insync.replicas", "3"))
        .unwrap();
    assert!(
        cluster_command(&first, &["may-stop", other_id])
            .1
            .contains("partition strict-0 would fall below min.insync.replicas")
    );
}

#[test]
fn paused_node_does_not_apply_stale_retention_setting() {
    let mut nodes: [Broker; 3] = start_cluster(&["log.retention.check.interval.ms=100"]);
    nodes.sort_by_key(|node| node.bootstrap().to_owned());
    let [first, second, _third] = &nodes;
    let topic = NewTopic::new(TOPIC, 1, TopicReplication::Variable(&[&[1]])).set("retention.ms", "5000");
    Admin::new(second).try_create(&topic).unwrap();
    let stale_shards = || testkit::metrics::sum(first, "corelane_shards_stale") as u32;
    eventually("no shard is stale, so retention is active", || stale_shards() == 0);
    let mut sent = vec![Record::new(0, random_bytes(&mut Rng::with_seed(1), 10))];
    testkit::records::send_all(first.bootstrap(), TOPIC, &[], &mut sent);
    first.pause();
    eventually("the paused node is fenced", || testkit::metrics::sum(second, "corelane_nodes_fenced") > 0.0);
    let set_retention = |ms| Admin::new(second).replace_configs(TOPIC, "retention.ms", ms);
    set_retention("-1");
    std::thread::sleep(Duration::from_secs(6));
    first.resume();
    assert_eq!(cluster_command(second, &["wait"]).0, 0);
    assert_topic_contains(first.bootstrap(), TOPIC, 1, &sent);
    set_retention("1");
    eventually("retention resumes", || first.log().contains("retention deleted segments"));
}

#[test]
fn peers_connect_when_clients_exhaust_max_connections() {
    let [first, second, mut third] = start_cluster(&["max.connections=20", "max.connections.per.ip=1000"]);
    let _idle: Vec<_> = [&first, &second]
        .iter()
        .flat_map(|node| (0..40).map(|_| TcpStream::connect(node.bootstrap()).unwrap()))
        .collect();
    third.kill();
    third.restart();
}

#[test]
fn stalled_handshakes_from_peer_address_do_not_lock_out_peer() {
    let nodes: [Broker; 3] = start_cluster(&[]);
    let start_handshake = |_| {
        let mut stream = TcpStream::connect(nodes[0].bootstrap()).unwrap();
        stream.write_all(&broker_controller::cluster::MAGIC.to_be_bytes()).unwrap();
        stream.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
        stream
    };
    let is_closed = |stream: &mut TcpStream| stream.read_to_end(&mut Vec::new()).is_ok();
    let mut held: Vec<TcpStream> =
        (0..2 * broker_controller::limits::HANDSHAKES_PER_ADDRESS_MAX).map(start_handshake).collect();
    eventually("the oldest handshake is closed", || is_closed(&mut held[0]));
    assert!(!is_closed(&mut start_handshake(0)) && !is_closed(held.last_mut().unwrap()));
}

#[test]
fn mismatched_secret_is_rejected_and_blocks_bootstrap() {
    let dir = tempfile::tempdir().unwrap();
    let secret = |node: usize| {
        let file = dir.path().join(node.to_string());
        std::fs::write(&file, format!("the secret of node number {node}\n")).unwrap();
        vec![format!("cluster.secret.file={}", file.display())]
    };
    let [first, mut second] = Broker::launch_cluster(secret);
    first.await_log("the cluster secrets differ");
    assert!(!first.log().contains("is ready") && !first.log().contains("the secret of"));
    second.kill();
    second.set(&secret(0)[0]);
    second.restart();
    first.wait_ready();
}

#[test]
fn invalid_peer_and_empty_or_mismatched_data_dir_are_rejected_with_reason() {
    let [first, _second, mut third] = start_cluster(&[]);
    let mut invalid_peer = TcpStream::connect(first.bootstrap()).unwrap();
    invalid_peer.write_all(&broker_controller::cluster::MAGIC.to_be_bytes()).unwrap();
    invalid_peer.read_exact(&mut [0; 17]).unwrap();
    invalid_peer.write_all(&[0xff; 12]).unwrap();
    assert_eq!(invalid_peer.read(&mut [0]).unwrap(), 0);
    first.await_log("rejected peer connection");

    third.stop();
    let (data, saved) = (third.data_dir(), third.data_dir().with_extension("aside"));
    std::fs::rename(&data, &saved).unwrap();
    third.relaunch(Duration::ZERO);
    third.await_log("node 3 is registered with a different data directory");
    third.kill();
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&saved, &data).unwrap();
    third.restart();
    third.stop();
    third.unset("cluster");
    assert!(third.try_restart().unwrap_err().contains("belongs to a cluster node: start it with --cluster"));

    let mut standalone = Broker::spawn(&[]);
    standalone.stop();
    standalone.set(&format!("cluster={},{}", standalone.bootstrap(), first.bootstrap()));
    standalone.relaunch(Duration::ZERO);
    standalone.await_log("two clusters");
    standalone.kill();
    standalone.unset("cluster");
    standalone.restart();
}

#[test]
fn cli_produce_and_consume_survive_loss_of_bootstrap_node() {
    let mut nodes: [Broker; 3] = start_cluster(&[]);
    Admin::new(&nodes[1]).try_create(&NewTopic::new(TOPIC, 3, TopicReplication::Fixed(3))).unwrap();
    eventually("all nodes know the topic", || nodes.iter().all(is_healthy));
    let [mut writer, mut reader] = [&["produce"][..], &["consume", "--count", "6"]].map(|args| {
        let mut command = Command::new("timeout");
        command.args(["60", program()]).args(args).args([TOPIC, "-s", nodes[0].bootstrap()]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap()
    });
    let mut lines = BufReader::new(reader.stdout.take().unwrap()).lines();
    for number in 0..6 {
        if number == 1 {
            nodes[0].kill();
        }
        writeln!(writer.stdin.as_mut().unwrap(), "{number}").unwrap();
        assert_eq!(lines.next().unwrap().unwrap(), number.to_string());
    }
    assert!(writer.wait().unwrap().success() && reader.wait().unwrap().success());
}
