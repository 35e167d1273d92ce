//! A cluster changes while it has records: nodes come and go, disks are lost, old or damaged, most voters burn.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use rdkafka::admin::{NewTopic, TopicReplication};
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer as _};
use rdkafka::{Offset, TopicPartitionList};

use crate::support::admin::{Admin, eventually};
use crate::support::figures::sum;
use crate::support::records::{
    Random, Record, assert_same, assert_topic_holds, client_config, poll, send_all,
};
use crate::support::{Broker, ends};
use crate::{PARTITIONS, QUICK, TOPIC, ask, ready};

pub(crate) fn write(node: &Broker, topic: &str, (partitions, count): (i32, usize), sent: &mut Vec<Record>) {
    let (from, mut random) = (sent.len(), Random::new(sent.len() as u64));
    sent.extend((0..count).map(|at| Record::new(at as i32 % partitions, random.bytes(1_000))));
    send_all(
        node.bootstrap(),
        topic,
        &[&QUICK[..], &[("enable.idempotence", "true")]].concat(),
        &mut sent[from..],
    );
}

pub(crate) fn filled(node: &Broker) -> Vec<Record> {
    Admin::new(node).try_create(&NewTopic::new(TOPIC, PARTITIONS, TopicReplication::Fixed(-1))).unwrap();
    let mut sent = Vec::new();
    write(node, TOPIC, (PARTITIONS, 300), &mut sent);
    sent
}

/// What a command says that has to succeed.
pub(crate) fn done(node: &Broker, words: &[&str]) -> String {
    let (code, said) = ask(node, words);
    assert_eq!(code, 0, "{words:?}: {said}");
    said
}

/// And all is well.
fn all_vote(node: &Broker) -> bool {
    matches!(ask(node, &["status"]), (0, said) if !said.contains("observer"))
}

fn wipe(node: &mut Broker) {
    node.kill();
    std::fs::remove_dir_all(node.data_dir()).unwrap();
}

/// Whether it succeeds, and what it says.
fn recover(data: &Path, words: &[&str]) -> (bool, String) {
    let output = ends(
        Command::new(env!("CARGO_BIN_EXE_corelane"))
            .args(["cluster", "recover", "--data"])
            .arg(data)
            .args(words),
    );
    (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

pub(crate) fn first_segment(node: &Broker) -> String {
    segment_of(node, "*orders*")
}

fn segment_of(node: &Broker, path: &str) -> String {
    let found =
        Command::new("find").arg(node.data_dir()).args(["-path", path, "-name", "*.log"]).output().unwrap();
    String::from_utf8(found.stdout).unwrap().lines().min().unwrap().to_owned()
}

fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

#[test]
fn a_lone_node_grows_into_four_and_leaves_them_its_records() {
    let mut lone = Broker::spawn(&[]);
    let mut sent = filled(&lone);
    lone.stop();
    let mut second = Broker::launch_beside(&[&lone], &[]);
    lone.set(&format!("cluster={},{}", lone.bootstrap(), second.bootstrap()));
    lone.restart_with_cores(1);
    second.wait_ready();
    let others = [(); 2].map(|()| Broker::launch_beside(&[&second], &[]));
    others.iter().for_each(Broker::wait_ready);
    assert!(done(&lone, &["balance", "--replicas", "3", "--dry-run"]).contains("6 partitions would change"));
    done(&lone, &["balance", "--replicas", "3"]);
    eventually("three vote", || done(&others[0], &["status"]).matches("observer").count() == 1);
    let status = done(&others[0], &["status"]);
    assert!(
        status.matches("in sync in 4").count() == 2 && status.matches("in sync in 5").count() == 2,
        "{status}"
    );
    assert!(!status.contains("leads 0") && status.matches("observer").count() == 1, "{status}");
    write(&second, TOPIC, (PARTITIONS, 60), &mut sent);

    done(&lone, &["remove", "1"]);
    lone.await_left();
    assert!(lone.said().contains("the node was removed"));
    assert!(
        ask(&second, &["remove", "2"]).1.contains("2 would be left, too few for the replicas of orders-0")
    );
    eventually("the others vote", || all_vote(&second));
    second.kill();
    write(&others[0], TOPIC, (PARTITIONS, 60), &mut sent);
    assert_topic_holds(others[1].bootstrap(), TOPIC, PARTITIONS, &sent);
}

#[test]
fn every_disk_may_be_lost_in_turn_and_an_old_one_stays_out() {
    let [mut first, mut second, mut third] = ready(&["min.insync.replicas=2"]);
    let mut sent = filled(&first);
    Admin::new(&first).try_create(&NewTopic::new("single", 1, TopicReplication::Variable(&[&[1]]))).unwrap();
    assert!(ask(&second, &["replace", "1"]).1.contains("node 1 is up"));
    first.stop();
    let (data, aside) = (first.data_dir(), first.data_dir().with_extension("aside"));
    std::fs::rename(&data, &aside).unwrap();
    first.relaunch(Duration::ZERO);
    eventually("it is fenced", || {
        ask(&second, &["replace", "1"]).1.contains("only copy of records of single-0")
    });
    done(&second, &["replace", "1", "--lose-them"]);
    first.wait_ready();
    done(&first, &["wait"]);
    write(&first, "single", (1, 1), &mut Vec::new());

    first.stop();
    let new = data.with_extension("new");
    std::fs::rename(&data, &new).and_then(|()| std::fs::rename(&aside, &data)).unwrap();
    assert!(first.try_restart().unwrap_err().contains("this disk was given up"));
    std::fs::rename(&data, &aside).and_then(|()| std::fs::rename(&new, &data)).unwrap();
    first.restart();

    for node in [&mut second, &mut third] {
        eventually("all vote", || all_vote(&first));
        wipe(node);
        write(&first, TOPIC, (PARTITIONS, 60), &mut sent);
        node.set("cluster.replace.lost.disk=true");
        node.restart();
    }
    eventually("all vote", || all_vote(&first));
    first.kill();
    assert_topic_holds(third.bootstrap(), TOPIC, PARTITIONS, &sent);
}

#[test]
fn an_older_copy_of_a_folder_is_refused_and_the_last_node_can_go_on_without_the_others() {
    let [mut first, mut second, mut third] = ready(&[]);
    let backup = second.data_dir().with_extension("backup");
    second.stop();
    copy(&second.data_dir(), &backup);
    second.restart();
    let mut sent = filled(&first);
    wipe(&mut second);
    copy(&backup, &second.data_dir());
    assert!(second.try_restart().unwrap_err().contains("it is an older copy"));

    std::fs::remove_dir_all(second.data_dir()).unwrap();
    write(&first, TOPIC, (PARTITIONS, 60), &mut sent);
    wipe(&mut first);
    let data = third.data_dir();
    let recover = |words: &[&str]| recover(&data, words);
    assert!(!recover(&["--lost", "1,2", "--yes"]).0, "it runs");
    third.stop();
    assert!(recover(&["--lost", "1", "--yes"]).1.contains("most voters are left"));
    assert!(recover(&["--lost", "1,2"]).1.contains("nothing is changed"));
    assert!(recover(&["--lost", "1,2", "--yes"]).0);
    third.restart();
    write(&third, TOPIC, (PARTITIONS, 60), &mut sent);
    first.restart();
    second.restart();
    eventually("all vote", || all_vote(&first));
    third.kill();
    assert_topic_holds(first.bootstrap(), TOPIC, PARTITIONS, &sent);
}

#[test]
fn what_is_acknowledged_after_an_unclean_election_stays_when_the_lost_leader_is_back() {
    let [first, mut second, mut third] = ready(&["leader.imbalance.check.interval.seconds=1"]);
    let admin = Admin::new(&first);
    admin.try_create(&NewTopic::new(TOPIC, 1, TopicReplication::Variable(&[&[3, 2]]))).unwrap();
    let mut sent = Vec::new();
    write(&first, TOPIC, (1, 10), &mut sent);
    second.stop();
    write(&first, TOPIC, (1, 100), &mut Vec::new());
    admin.delete_records(TOPIC, 0, 100).unwrap();
    third.stop();
    second.restart();
    eventually("nobody leads", || {
        sum(&second, "corelane_partitions_leaderless") > 0.0 && sum(&second, "corelane_nodes_fenced") > 0.0
    });
    // ElectLeaders 1 without a client id: unclean, of all partitions, within 4 s.
    let mut asker = TcpStream::connect(second.bootstrap()).unwrap();
    asker.write_all(b"\0\0\0\x13\0\x2b\0\x01\0\0\0\0\xff\xff\x01\xff\xff\xff\xff\0\0\x10\0").unwrap();
    asker.read_exact(&mut [0; 4]).unwrap();
    write(&first, TOPIC, (1, 50), &mut sent);
    third.restart();
    eventually("it leads again", || {
        ask(&first, &["status"]).1.lines().nth(3).is_some_and(|line| line.contains("leads 1"))
    });
    assert_topic_holds(first.bootstrap(), TOPIC, 1, &sent);
}

#[test]
fn a_recovery_wants_the_newest_metadata_that_are_left() {
    let mut nodes: [Broker; 4] = ready(&[]);
    nodes[2].stop();
    Admin::new(&nodes[3]).try_create(&NewTopic::new(TOPIC, 1, TopicReplication::Variable(&[&[4]]))).unwrap();
    let mut sent = Vec::new();
    write(&nodes[3], TOPIC, (1, 10), &mut sent);
    for node in [0, 1, 3] {
        nodes[node].kill();
    }
    let position = |node: &Broker| {
        let said = recover(&node.data_dir(), &["--lost", "1,2"]).1;
        said.split_once("up to position ").unwrap().1.split(';').next().unwrap().to_owned()
    };
    let with = |node: usize, others: &[&str]| {
        recover(&nodes[node].data_dir(), &[&["--lost", "1,2", "--yes"], others].concat())
    };
    assert!(with(2, &[]).1.contains("other nodes are left (4)"));
    assert!(with(2, &["--others", &position(&nodes[3])]).1.contains("has newer metadata"));
    assert!(with(3, &["--others", &position(&nodes[2])]).0);
    nodes[3].restart();
    nodes[2].restart();
    assert_topic_holds(nodes[2].bootstrap(), TOPIC, 1, &sent);
}

#[test]
fn two_lost_disks_of_four_are_filled_though_all_copies_are_asked_for() {
    let mut nodes: [Broker; 5] = ready(&["min.insync.replicas=4"]);
    Admin::new(&nodes[0])
        .try_create(&NewTopic::new(TOPIC, 1, TopicReplication::Variable(&[&[1, 2, 4, 5]])))
        .unwrap();
    let mut sent = Vec::new();
    write(&nodes[0], TOPIC, (1, 10), &mut sent);
    nodes[3..].iter_mut().for_each(wipe);
    for node in ["4", "5"] {
        eventually("it is given up", || ask(&nodes[0], &["replace", node]).0 == 0);
    }
    nodes[3..].iter_mut().for_each(Broker::restart);
    done(&nodes[0], &["wait", "--timeout", "60"]);
    write(&nodes[0], TOPIC, (1, 10), &mut sent);
    assert_topic_holds(nodes[0].bootstrap(), TOPIC, 1, &sent);
}

#[test]
fn a_damaged_replica_is_filled_anew() {
    let [mut first, mut second, _third] = ready(&["leader.imbalance.check.interval.seconds=1"]);
    Admin::new(&first)
        .try_create(&NewTopic::new(TOPIC, 1, TopicReplication::Variable(&[&[1, 2, 3]])))
        .unwrap();
    let mut sent = Vec::new();
    write(&first, TOPIC, (1, 300), &mut sent);
    first.stop();
    let segment = first_segment(&first);
    let mut bytes = std::fs::read(&segment).unwrap();
    bytes[..1_000].fill(0);
    std::fs::write(&segment, bytes).unwrap();
    first.restart();
    let leads = || ask(&second, &["status"]).1.lines().nth(1).is_some_and(|line| line.contains("leads 1"));
    eventually("it leads again", || ask(&second, &["wait"]).0 == 0 && leads());
    assert_topic_holds(second.bootstrap(), TOPIC, 1, &sent);
    first.await_said("a damaged replica is given up");
    eventually("it leads again", || ask(&second, &["wait"]).0 == 0 && leads());
    assert_topic_holds(second.bootstrap(), TOPIC, 1, &sent);
    assert!(!Path::new(&segment).exists());

    // A follower's, which its start finds.
    second.stop();
    std::fs::remove_file(first_segment(&second)).unwrap();
    second.restart();
    eventually("it is filled anew", || {
        sum(&second, "corelane_logs_offline") < 1.0 && sum(&second, "corelane_stored_bytes") > 3e5
    });
}

#[test]
fn a_position_that_is_damaged_on_one_replica_is_told_by_another() {
    let [mut first, second, _third] =
        ready(&["offsets.topic.num.partitions=1", "leader.imbalance.check.interval.seconds=1"]);
    damage_a_position(&mut first, 7..=7);
    first.restart();
    first.await_said("a damaged replica is given up");
    await_position(&second, 7);
}

#[test]
fn a_replica_that_knows_of_its_damage_is_not_elected_again_beside_a_sound_one() {
    let [mut first, second, mut third] =
        ready(&["offsets.topic.num.partitions=1", "leader.imbalance.check.interval.seconds=1"]);
    damage_a_position(&mut first, 7..=7);
    third.kill();
    first.restart();
    first.await_said("group records that cannot be read");
    await_position(&second, 7);
    let begun = |node| sum(node, "corelane_leaderships_begun_total");
    let before = begun(&second);
    eventually("the sound one has offered it", || begun(&second) >= before + 4.0);
    assert_eq!(first.said().matches("group records that cannot be read").count(), 1);
}

#[test]
fn the_only_sound_replica_is_not_removed() {
    let [mut first, second] = ready(&[
        "default.replication.factor=1",
        "offsets.topic.num.partitions=1",
        "leader.imbalance.check.interval.seconds=1",
    ]);
    damage_a_position(&mut first, 7..=7);
    first.restart();
    first.await_said("group records that cannot be read");
    await_position(&second, 7);
    let remove = ["5", env!("CARGO_BIN_EXE_corelane"), "cluster", "remove", "2", "-s", first.bootstrap()];
    assert_eq!(ends(Command::new("timeout").args(remove)).status.code(), Some(124), "it waits");
    first.stop();
    first.restart();
    await_position(&second, 7);
    done(&first, &["remove", "2", "--cancel"]);
    await_position(&second, 7);
}

#[test]
fn a_lone_node_with_an_old_damaged_position_grows() {
    let mut lone = Broker::spawn(&["offsets.topic.num.partitions=1"]);
    damage_a_position(&mut lone, 1..=7);
    let second = Broker::launch_beside(&[&lone], &[]);
    lone.set(&format!("cluster={},{}", lone.bootstrap(), second.bootstrap()));
    lone.restart();
    second.wait_ready();
    eventually("it is copied", || ask(&lone, &["status"]).1.contains("in sync in 1"));
    await_position(&second, 7);
}

fn group_at(node: &Broker, offset: i64) -> (BaseConsumer, TopicPartitionList) {
    let mut position = TopicPartitionList::new();
    position.add_partition_offset(TOPIC, 0, Offset::Offset(offset)).unwrap();
    (
        client_config(node.bootstrap(), &[&QUICK[..], &[("group.id", "damaged")]].concat()).create().unwrap(),
        position,
    )
}

/// The first of these; the node is stopped then.
fn damage_a_position(node: &mut Broker, offsets: std::ops::RangeInclusive<i64>) {
    filled(node);
    for (group, position) in offsets.map(|offset| group_at(node, offset)) {
        eventually("it is committed", || group.commit(&position, CommitMode::Sync).is_ok());
    }
    done(node, &["wait"]);
    node.stop();
    let segment = segment_of(node, "*consumer_offsets*");
    let mut bytes = std::fs::read(&segment).unwrap();
    let at = bytes.windows(7).position(|some| some == b"damaged").unwrap();
    bytes[at] ^= 1;
    std::fs::write(&segment, bytes).unwrap();
}

fn await_position(node: &Broker, offset: i64) {
    let (group, position) = group_at(node, 0);
    eventually("it is told", || {
        group.committed_offsets(position.clone(), Duration::from_secs(2)).is_ok_and(|told| {
            assert_eq!(told.elements()[0].offset(), Offset::Offset(offset));
            true
        })
    });
}

#[test]
fn a_consumer_reads_in_its_rack() {
    let nodes: [Broker; 3] = Broker::launch_cluster(|node| vec![format!("broker.rack=rack-{node}")]);
    nodes.iter().for_each(Broker::wait_ready);
    let sent = filled(&nodes[0]);
    eventually("all are in touch", || {
        nodes.iter().all(|node| sum(node, "corelane_shards_out_of_touch") < 1.0)
    });
    let read = || nodes.each_ref().map(|node| sum(node, "corelane_fetch_read_bytes_total") > 0.0);
    let consumer: BaseConsumer =
        client_config(nodes[0].bootstrap(), &[("group.id", "near"), ("client.rack", "rack-1")])
            .create()
            .unwrap();
    let mut all = TopicPartitionList::new();
    (0..PARTITIONS)
        .for_each(|partition| all.add_partition_offset(TOPIC, partition, Offset::Beginning).unwrap());
    consumer.assign(&all).unwrap();
    assert_same(&sent, &poll(&consumer, sent.len()));
    assert_eq!(read(), [false, true, false]);
}

#[test]
fn tombstones_go_when_every_replica_has_cleaned_and_not_before() {
    let [first, second, mut third] = ready(&["log.cleaner.backoff.ms=20"]);
    let eager = [
        ("cleanup.policy", "compact"),
        ("min.cleanable.dirty.ratio", "0"),
        ("delete.retention.ms", "6000"),
        ("segment.ms", "200"),
    ];
    let topic = NewTopic::new(TOPIC, 1, TopicReplication::Variable(&[&[1, 2, 3]]));
    Admin::new(&first)
        .try_create(&eager.iter().fold(topic, |topic, (name, value)| topic.set(name, value)))
        .unwrap();
    let put = |key: &str, value: Option<Vec<u8>>| {
        send_all(
            first.bootstrap(),
            TOPIC,
            &QUICK,
            &mut [Record { key: Some(key.into()), value, ..Record::new(0, Vec::new()) }],
        );
    };
    let removed = |node: &Broker| sum(node, "corelane_compaction_removed_records_total") as u32;
    put("key", Some(b"old".to_vec()));
    third.stop();
    put("key", None);
    // A log keeps its last record.
    put("last", Some(Vec::new()));
    eventually("the old value is removed", || removed(&first) == 1 && removed(&second) == 1);
    // Three times as long as it takes them to tell each other.
    std::thread::sleep(Duration::from_secs(9));
    assert_eq!([removed(&first), removed(&second)], [1, 1]);
    let back = Instant::now();
    third.restart();
    eventually("it has removed the old value", || removed(&third) > 0);
    eventually("one has removed the tombstone", || [&first, &second].map(removed) != [1; 2]);
    assert!(back.elapsed() >= Duration::from_secs(6), "a reader may have got the old value since");
    eventually("both have", || [&first, &second].map(removed) == [2; 2]);
}
