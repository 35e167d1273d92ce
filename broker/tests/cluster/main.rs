//! Three processes as one broker, with librdkafka: each node is killed, paused and stopped in turn under load. `CLUSTER_ROUNDS` says how often.
//! And who is not taken for a node. [`changes`] has nodes and disks that come and go, [`hurt`] replicas that are unwell, [`kinds`] nodes that differ, [`troubles`] cables and disks.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test stops at the first surprise")]

mod changes;
mod hurt;
mod kinds;
mod relay;
#[path = "../support/mod.rs"]
mod support;
mod troubles;

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use rdkafka::admin::{NewTopic, TopicReplication};
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::metadata::MetadataPartition;
use support::admin::{Admin, eventually};
use support::records::{
    PATIENCE, Random, Record, assert_same, assert_topic_holds, client_config, producer, send_by,
};
use support::{Broker, SetAtEnd};

const TOPIC: &str = "orders";
const PARTITIONS: i32 = 6;
/// By their defaults clients wait for seconds before they ask again who leads.
const QUICK: [(&str, &str); 4] = [
    ("reconnect.backoff.max.ms", "100"),
    ("retry.backoff.ms", "20"),
    ("retry.backoff.max.ms", "50"),
    ("topic.metadata.refresh.interval.ms", "200"),
];

fn ready<const NODES: usize>(settings: &[&str]) -> [Broker; NODES] {
    let nodes = Broker::launch_cluster(|_| settings.iter().map(|setting| (*setting).to_owned()).collect());
    nodes.iter().for_each(Broker::wait_ready);
    nodes
}

/// How `corelane cluster` ends when it asks this node, and all that it says.
fn ask(node: &Broker, words: &[&str]) -> (i32, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_corelane"));
    let output = support::ends(command.arg("cluster").args(words).args(["-s", node.bootstrap()]));
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

/// Whether a node says that every partition has three replicas in sync, and that each node leads some.
fn is_whole(node: &Broker) -> bool {
    let asker: BaseConsumer = client_config(node.bootstrap(), &[]).create().unwrap();
    asker.fetch_metadata(Some(TOPIC), Duration::from_secs(1)).is_ok_and(|told| {
        let all = told.topics()[0].partitions();
        all.iter().all(|each| each.isr().len() == 3)
            && all
                .iter()
                .map(MetadataPartition::leader)
                .filter(|leader| *leader > 0)
                .collect::<BTreeSet<_>>()
                .len()
                == 3
    })
}

/// One record to each partition, again and again; all of them, and when each round was acknowledged.
fn write(
    bootstrap: &str,
    (rounds, stop): (&AtomicUsize, &AtomicBool),
    pause: Duration,
) -> (Vec<Record>, Vec<Instant>) {
    let settings = [
        &QUICK[..],
        &[
            ("enable.idempotence", "true"),
            ("linger.ms", "0"),
            ("socket.timeout.ms", "1000"),
            ("request.timeout.ms", "1000"),
        ],
    ]
    .concat();
    let (producer, mut random) = (producer(bootstrap, &settings), Random::new(1));
    let (mut sent, mut times) = (Vec::new(), Vec::new());
    while !stop.load(Ordering::SeqCst) {
        let mut records: Vec<Record> =
            (0..PARTITIONS).map(|partition| Record::new(partition, random.bytes(300))).collect();
        let answers = send_by(&producer, TOPIC, &mut records);
        assert!(answers.iter().all(Result::is_ok), "{answers:?}");
        sent.extend(records);
        times.push(Instant::now());
        rounds.fetch_add(1, Ordering::SeqCst);
        std::thread::sleep(pause);
    }
    (sent, times)
}

/// As the one member of a group, until it has so many as `wanted` says when `stop` is set.
fn read(bootstrap: &str, (wanted, stop): (&AtomicUsize, &AtomicBool), count: &AtomicUsize) -> Vec<Record> {
    let settings = [
        &QUICK[..],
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
    let (mut got, mut last) = (Vec::new(), Instant::now());
    while !(stop.load(Ordering::SeqCst) && got.len() >= wanted.load(Ordering::SeqCst) * PARTITIONS as usize)
        && last.elapsed() < PATIENCE
    {
        if let Some(Ok(message)) = consumer.poll(Duration::from_millis(50)) {
            got.push(Record::of_message(&message));
            count.fetch_add(1, Ordering::SeqCst);
            last = Instant::now();
        }
    }
    got
}

#[test]
fn any_node_may_be_killed_paused_or_stopped_and_nothing_is_lost_or_comes_twice() {
    let mut nodes: [Broker; 3] =
        ready(&["min.insync.replicas=2", "leader.imbalance.check.interval.seconds=1"]);
    let bootstrap = nodes.each_ref().map(Broker::bootstrap).join(",");
    Admin::new(&nodes[1]).try_create(&NewTopic::new(TOPIC, PARTITIONS, TopicReplication::Fixed(-1))).unwrap();
    let (rounds, stop, is_written) = (AtomicUsize::new(0), AtomicBool::new(false), AtomicBool::new(false));
    let goes_on = |what: &str| {
        let before = rounds.load(Ordering::SeqCst);
        eventually(what, || rounds.load(Ordering::SeqCst) > before + 2);
    };
    let mut troubles = Vec::new();
    let ((sent, times), got) = std::thread::scope(|scope| {
        let (ends, _reader_ends) = (SetAtEnd(&stop), SetAtEnd(&is_written));
        let writer = scope.spawn(|| write(&bootstrap, (&rounds, &stop), Duration::ZERO));
        let reader = scope.spawn(|| read(&bootstrap, (&rounds, &is_written), &AtomicUsize::new(0)));
        for round in 0..std::env::var("CLUSTER_ROUNDS").map_or(3, |rounds| rounds.parse().unwrap()) {
            eventually("all replicas are in sync", || nodes.iter().all(is_whole));
            goes_on("records are acknowledged");
            let (node, trouble, began) =
                (&mut nodes[(round + round / 3) % 3], ["kill", "pause", "stop"][round % 3], Instant::now());
            match trouble {
                "kill" => node.kill(),
                "pause" => node.freeze(),
                _ => node.stop(),
            }
            goes_on(trouble);
            troubles.push((trouble, began, Instant::now()));
            if trouble == "pause" { node.thaw() } else { node.restart() }
        }
        drop(ends);
        let written = writer.join().unwrap();
        is_written.store(true, Ordering::SeqCst);
        (written, reader.join().unwrap())
    });
    for (trouble, began, ended) in troubles {
        let gaps =
            times.windows(2).filter(|pair| pair[1] > began && pair[0] < ended).map(|pair| pair[1] - pair[0]);
        println!("{trouble}: {} ms without an acknowledgement", gaps.max().unwrap().as_millis());
    }
    assert_same(&sent, &got);
    nodes.iter_mut().for_each(Broker::kill);
    nodes[1..].iter_mut().for_each(|node| node.relaunch(Duration::ZERO));
    nodes[1..].iter().for_each(Broker::wait_ready);
    assert_topic_holds(nodes[1].bootstrap(), TOPIC, PARTITIONS, &sent);
}

#[test]
fn who_is_on_call_is_told_what_is_down_and_who_may_stop() {
    let [first, _second, mut third] = ready(&["min.insync.replicas=2"]);
    let admin = Admin::new(&first);
    admin.try_create(&NewTopic::new(TOPIC, PARTITIONS, TopicReplication::Fixed(-1))).unwrap();
    assert_eq!(ask(&third, &["wait"]).0, 0);
    assert_eq!(["1", "2", "3", "4"].map(|node| ask(&first, &["may-stop", node]).0), [0, 0, 0, 2]);
    let (_, all_up) = ask(&first, &["status"]);
    let line = all_up.lines().find(|line| line.contains(third.bootstrap())).unwrap();
    let gone = line.split_whitespace().next().unwrap();
    let other = if gone == "1" { "2" } else { "1" };
    let gauges = || {
        ["nodes_fenced", "partitions_under_replicated", "partitions_leaderless"]
            .map(|name| support::figures::sum(&first, &format!("corelane_{name}")) as i32)
    };
    assert_eq!(gauges(), [0; 3]);

    third.kill();
    assert_eq!(ask(&first, &["may-stop", other]).0, 1, "whether or not it is fenced yet");
    eventually("others lead", || gauges() == [1, PARTITIONS, 0]);
    let (code, said) = ask(&first, &["status"]);
    assert!(code == 1 && said.contains("DOWN") && said.contains(&format!("node {gone} is down")), "{said}");
    assert!(ask(&first, &["may-stop", other]).1.contains("1 of 3 voters would be left"));
    assert_eq!([ask(&first, &["may-stop", gone]).0, ask(&first, &["wait", "--timeout", "0"]).0], [0, 1]);

    third.relaunch(Duration::ZERO);
    assert_eq!(ask(&third, &["wait"]).0, 0);
    admin
        .try_create(&NewTopic::new("strict", 1, TopicReplication::Fixed(3)).set("min.insync.replicas", "3"))
        .unwrap();
    assert!(ask(&first, &["may-stop", other]).1.contains("acks=all would be refused by partition strict-0"));
}

#[test]
fn a_node_that_was_paused_deletes_nothing_by_a_retention_that_was_raised_meanwhile() {
    let mut nodes: [Broker; 3] = ready(&["log.retention.check.interval.ms=100"]);
    nodes.sort_by_key(|node| node.bootstrap().to_owned());
    let [first, second, _third] = &nodes;
    let topic = NewTopic::new(TOPIC, 1, TopicReplication::Variable(&[&[1]])).set("retention.ms", "5000");
    Admin::new(second).try_create(&topic).unwrap();
    let out_of_touch = || support::figures::sum(first, "corelane_shards_out_of_touch") as u32;
    eventually("retention is at work", || out_of_touch() == 0);
    let mut sent = vec![Record::new(0, Random::new(1).bytes(10))];
    support::records::send_all(first.bootstrap(), TOPIC, &[], &mut sent);
    first.freeze();
    eventually("it is fenced", || support::figures::sum(second, "corelane_nodes_fenced") > 0.0);
    let retain = |ms| Admin::new(second).set_only(TOPIC, ("retention.ms", ms));
    retain("-1");
    std::thread::sleep(Duration::from_secs(6));
    first.thaw();
    assert_eq!(ask(second, &["wait"]).0, 0);
    assert_topic_holds(first.bootstrap(), TOPIC, 1, &sent);
    retain("1");
    eventually("retention goes on", || first.said().contains("retention has deleted records"));
}

#[test]
fn nodes_reach_each_other_when_a_client_has_all_connections() {
    let [first, second, mut third] = ready(&["max.connections=20"]);
    let _idle: Vec<_> = [&first, &second]
        .iter()
        .flat_map(|node| (0..40).map(|_| TcpStream::connect(node.bootstrap()).unwrap()))
        .collect();
    third.kill();
    third.restart();
}

#[test]
fn who_keeps_handshakes_open_from_the_address_of_a_node_does_not_keep_it_out() {
    let nodes: [Broker; 3] = ready(&[]);
    let begin = |_| {
        let mut stream = TcpStream::connect(nodes[0].bootstrap()).unwrap();
        stream.write_all(&broker::cluster::MAGIC.to_be_bytes()).unwrap();
        stream.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
        stream
    };
    let is_closed = |stream: &mut TcpStream| stream.read_to_end(&mut Vec::new()).is_ok();
    let mut held: Vec<TcpStream> = (0..2 * broker::limits::HANDSHAKES_AN_ADDRESS_MAX).map(begin).collect();
    eventually("the oldest is closed", || is_closed(&mut held[0]));
    assert!(!is_closed(&mut begin(0)) && !is_closed(held.last_mut().unwrap()));
}

#[test]
fn a_node_with_another_secret_is_refused_and_nothing_is_founded() {
    let dir = tempfile::tempdir().unwrap();
    let secret = |node: usize| {
        let file = dir.path().join(node.to_string());
        std::fs::write(&file, format!("the secret of node number {node}\n")).unwrap();
        vec![format!("cluster.secret.file={}", file.display())]
    };
    let [first, mut second] = Broker::launch_cluster(secret);
    first.await_said("the secrets differ");
    assert!(!first.said().contains("is ready") && !first.said().contains("the secret of"));
    second.kill();
    second.set(&secret(0)[0]);
    second.restart();
    first.wait_ready();
}

#[test]
fn a_stranger_an_empty_folder_and_a_folder_of_the_wrong_kind_are_refused_by_name() {
    let [first, _second, mut third] = ready(&[]);
    let mut stranger = TcpStream::connect(first.bootstrap()).unwrap();
    stranger.write_all(&broker::cluster::MAGIC.to_be_bytes()).unwrap();
    stranger.read_exact(&mut [0; 17]).unwrap();
    stranger.write_all(&[0xff; 12]).unwrap();
    assert_eq!(stranger.read(&mut [0]).unwrap(), 0);
    first.await_said("a peer is refused");

    third.stop();
    let (data, aside) = (third.data_dir(), third.data_dir().with_extension("aside"));
    std::fs::rename(&data, &aside).unwrap();
    third.relaunch(Duration::ZERO);
    third.await_said("node 3 had another data folder");
    third.kill();
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&aside, &data).unwrap();
    third.restart();
    third.stop();
    third.unset("cluster");
    assert!(third.try_restart().unwrap_err().contains("is of a node of a cluster: start it with --cluster"));

    let mut lone = Broker::spawn(&[]);
    lone.stop();
    lone.set(&format!("cluster={},{}", lone.bootstrap(), first.bootstrap()));
    lone.relaunch(Duration::ZERO);
    lone.await_said("two clusters");
    lone.kill();
    lone.unset("cluster");
    lone.restart();
}

#[test]
fn produce_and_consume_go_on_without_the_node_that_they_were_given() {
    let mut nodes: [Broker; 3] = ready(&[]);
    Admin::new(&nodes[1]).try_create(&NewTopic::new(TOPIC, 3, TopicReplication::Fixed(3))).unwrap();
    eventually("all know the topic", || nodes.iter().all(is_whole));
    let [mut writer, mut reader] = [&["produce"][..], &["consume", "--count", "6"]].map(|words| {
        let mut command = Command::new("timeout");
        command.args(["60", env!("CARGO_BIN_EXE_corelane")]).args(words).args([
            TOPIC,
            "-s",
            nodes[0].bootstrap(),
        ]);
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
