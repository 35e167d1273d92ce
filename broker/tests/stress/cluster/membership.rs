//! Tests changes to a cluster that holds data: adding and removing nodes, lost, stale or corrupt disks, and
//! the loss of a majority of voters.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use fastrand::Rng;
use rdkafka::admin::{NewTopic, TopicReplication};
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer as _};
use rdkafka::{Offset, TopicPartitionList};
use testkit::admin::Admin;
use testkit::metrics::{discarded, sum};
use testkit::records::{
    Record, assert_same, assert_topic_contains, client_config, poll, random_bytes, send_all,
};
use testkit::{Broker, eventually, program, run_to_exit};

use crate::{FAST_RETRY, PARTITIONS, TOPIC, cluster_command, start_cluster};

/// Produces `count` records of 1,000 bytes round-robin across `partitions` partitions, and appends them to
/// `sent`.
pub(crate) fn produce(node: &Broker, topic: &str, partitions: i32, count: usize, sent: &mut Vec<Record>) {
    let (from, mut random) = (sent.len(), Rng::with_seed(sent.len() as u64));
    sent.extend((0..count).map(|at| Record::new(at as i32 % partitions, random_bytes(&mut random, 1_000))));
    send_all(
        node.bootstrap(),
        topic,
        &[&FAST_RETRY[..], &[("enable.idempotence", "true")]].concat(),
        &mut sent[from..],
    );
}

/// Creates the test topic, produces 300 records to it and returns them.
pub(crate) fn create_and_fill_topic(node: &Broker) -> Vec<Record> {
    Admin::new(node).try_create(&NewTopic::new(TOPIC, PARTITIONS, TopicReplication::Fixed(-1))).unwrap();
    let mut sent = Vec::new();
    produce(node, TOPIC, PARTITIONS, 300, &mut sent);
    sent
}

/// Runs a `corelane cluster` command, asserts that it succeeds, and returns its output.
pub(crate) fn cluster_command_ok(node: &Broker, args: &[&str]) -> String {
    let (code, output) = cluster_command(node, args);
    assert_eq!(code, 0, "{args:?}: {output}");
    output
}

/// Returns whether the cluster is healthy and every node is a voter.
fn all_nodes_are_voters(node: &Broker) -> bool {
    matches!(cluster_command(node, &["status"]), (0, output) if !output.contains("observer"))
}

fn wipe(node: &mut Broker) {
    node.kill();
    std::fs::remove_dir_all(node.data_dir()).unwrap();
}

/// Runs `corelane cluster recover`. Returns whether it succeeded, and its output.
fn recover(data: &Path, args: &[&str]) -> (bool, String) {
    let output =
        run_to_exit(Command::new(program()).args(["cluster", "recover", "--data"]).arg(data).args(args));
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
fn standalone_node_expands_to_four_nodes_and_is_decommissioned() {
    let mut standalone = Broker::spawn(&[]);
    let mut sent = create_and_fill_topic(&standalone);
    standalone.stop();
    let mut second = Broker::launch_joining(&[&standalone], &[]);
    standalone.set(&format!("cluster={},{}", standalone.bootstrap(), second.bootstrap()));
    standalone.restart_with_cores(1);
    second.wait_ready();
    let others = [(); 2].map(|()| Broker::launch_joining(&[&second], &[]));
    others.iter().for_each(Broker::wait_ready);
    eventually("the topic has three replicas", || {
        let described = standalone.cli().json(&format!("topic describe {TOPIC}"));
        described["partitions"]
            .as_array()
            .unwrap()
            .iter()
            .all(|it| it["replicas"].as_array().unwrap().len() == 3)
    });
    cluster_command_ok(&standalone, &["wait", "--nodes", "4"]);
    cluster_command_ok(&standalone, &["balance"]);
    eventually("three nodes are voters", || {
        cluster_command_ok(&others[0], &["status"]).matches("observer").count() == 1
    });
    let status = cluster_command_ok(&others[0], &["status"]);
    assert!(
        status.matches("in ISR of 4").count() == 2 && status.matches("in ISR of 5").count() == 2,
        "{status}"
    );
    assert!(!status.contains("leader of 0") && status.matches("observer").count() == 1, "{status}");
    produce(&second, TOPIC, PARTITIONS, 60, &mut sent);

    cluster_command_ok(&standalone, &["remove", "1"]);
    standalone.await_failure_exit();
    assert!(standalone.log().contains("the node was removed"));
    assert!(
        cluster_command(&second, &["remove", "2"])
            .1
            .contains("2 node(s) would remain, too few for the replicas of orders-0")
    );
    eventually("the remaining nodes are voters", || all_nodes_are_voters(&second));
    second.kill();
    produce(&others[0], TOPIC, PARTITIONS, 60, &mut sent);
    assert_topic_contains(others[1].bootstrap(), TOPIC, PARTITIONS, &sent);
}

#[test]
fn every_disk_can_be_replaced_and_replaced_disk_is_rejected() {
    let [mut first, mut second, mut third] = start_cluster(&["min.insync.replicas=2"]);
    let mut sent = create_and_fill_topic(&first);
    Admin::new(&first).try_create(&NewTopic::new("single", 1, TopicReplication::Variable(&[&[1]]))).unwrap();
    assert!(cluster_command(&second, &["replace", "1"]).1.contains("node 1 is still running"));
    first.stop();
    let (data, old) = (first.data_dir(), first.data_dir().with_extension("aside"));
    std::fs::rename(&data, &old).unwrap();
    first.relaunch(Duration::ZERO);
    eventually("node 1 is fenced", || {
        cluster_command(&second, &["replace", "1"]).1.contains("only copy of records in single-0")
    });
    cluster_command_ok(&second, &["replace", "1", "--allow-data-loss"]);
    first.wait_ready();
    cluster_command_ok(&first, &["wait"]);
    produce(&first, "single", 1, 1, &mut Vec::new());

    first.stop();
    let new = data.with_extension("new");
    std::fs::rename(&data, &new).and_then(|()| std::fs::rename(&old, &data)).unwrap();
    assert!(first.try_restart().unwrap_err().contains("its disk was declared lost"));
    std::fs::rename(&data, &old).and_then(|()| std::fs::rename(&new, &data)).unwrap();
    first.restart();

    for node in [&mut second, &mut third] {
        eventually("all nodes are voters", || all_nodes_are_voters(&first));
        wipe(node);
        produce(&first, TOPIC, PARTITIONS, 60, &mut sent);
        node.set("cluster.replace.lost.disk=true");
        node.restart();
    }
    eventually("all nodes are voters", || all_nodes_are_voters(&first));
    first.kill();
    assert_topic_contains(third.bootstrap(), TOPIC, PARTITIONS, &sent);
}

#[test]
fn stale_data_dir_is_rejected_and_last_node_recovers_cluster() {
    // The last node must accept writes alone.
    let [mut first, mut second, mut third] = start_cluster(&["min.insync.replicas=1"]);
    let backup = second.data_dir().with_extension("backup");
    second.stop();
    copy(&second.data_dir(), &backup);
    second.restart();
    let mut sent = create_and_fill_topic(&first);
    wipe(&mut second);
    copy(&backup, &second.data_dir());
    assert!(second.try_restart().unwrap_err().contains("the directory is a stale copy"));

    std::fs::remove_dir_all(second.data_dir()).unwrap();
    produce(&first, TOPIC, PARTITIONS, 60, &mut sent);
    wipe(&mut first);
    let data = third.data_dir();
    let recover = |args: &[&str]| recover(&data, args);
    assert!(!recover(&["--lost", "1,2", "--yes"]).0, "recovery must fail while the node is running");
    third.stop();
    assert!(recover(&["--lost", "1", "--yes"]).1.contains("a majority of the voters has survived"));
    assert!(recover(&["--lost", "1,2"]).1.contains("no changes were made"));
    assert!(recover(&["--lost", "1,2", "--yes"]).0);
    third.restart();
    produce(&third, TOPIC, PARTITIONS, 60, &mut sent);
    first.restart();
    second.restart();
    eventually("all nodes are voters", || all_nodes_are_voters(&first));
    third.kill();
    assert_topic_contains(first.bootstrap(), TOPIC, PARTITIONS, &sent);
}

#[test]
fn records_acked_after_unclean_election_survive_return_of_old_leader() {
    let [first, mut second, mut third] = start_cluster(&["leader.imbalance.check.interval.seconds=1"]);
    let admin = Admin::new(&first);
    admin.try_create(&NewTopic::new(TOPIC, 1, TopicReplication::Variable(&[&[3, 2]]))).unwrap();
    let mut sent = Vec::new();
    produce(&first, TOPIC, 1, 10, &mut sent);
    second.stop();
    produce(&first, TOPIC, 1, 100, &mut Vec::new());
    admin.delete_records(TOPIC, 0, 100).unwrap();
    third.stop();
    second.restart();
    eventually("the partition is leaderless", || {
        // The metric is absent until the restarted node has assessed the cluster.
        testkit::metrics::get(&second, "/metrics").1.contains("\ncorelane_partitions_leaderless 1\n")
            && sum(&second, "corelane_nodes_fenced") > 0.0
    });
    // `ElectLeaders` v1 with a null client ID: unclean election of all partitions, with a 4 s timeout.
    let mut stream = TcpStream::connect(second.bootstrap()).unwrap();
    stream.write_all(b"\0\0\0\x13\0\x2b\0\x01\0\0\0\0\xff\xff\x01\xff\xff\xff\xff\0\0\x10\0").unwrap();
    stream.read_exact(&mut [0; 4]).unwrap();
    produce(&first, TOPIC, 1, 50, &mut sent);
    third.restart();
    eventually("node 3 is the leader again", || {
        cluster_command(&first, &["status"]).1.lines().nth(3).is_some_and(|line| line.contains("leader of 1"))
    });
    assert_topic_contains(first.bootstrap(), TOPIC, 1, &sent);
}

#[test]
fn unclean_election_command_reports_and_saves_the_records_that_it_loses() {
    let [first, mut second, mut third] = start_cluster(&[
        "min.insync.replicas=1",
        "authorizer.class.name=StandardAuthorizer",
        "allow.everyone.if.no.acl.found=true",
    ]);
    Admin::new(&first).try_create(&NewTopic::new(TOPIC, 1, TopicReplication::Variable(&[&[3, 2]]))).unwrap();
    let mut sent = Vec::new();
    produce(&first, TOPIC, 1, 10, &mut sent);
    second.stop();
    produce(&first, TOPIC, 1, 100, &mut Vec::new());
    third.stop();
    second.restart();
    eventually("the partition is listed", || {
        let (code, output) = cluster_command(&first, &["elect-unclean"]);
        code == 1 && output.contains("orders-0 has no leader") && output.contains("no changes were made")
    });
    eventually("the status says what the election waits for", || {
        let status = cluster_command(&first, &["status"]).1;
        status.contains("replica of 1, awaited by 1 election")
            && status.contains("1 election waits for node 3 without a time limit")
    });
    assert!(
        cluster_command_ok(&first, &["elect-unclean", "--yes"]).contains("elected a leader for 1 partition")
    );
    third.restart();
    third.await_log("truncating committed records that the leader lacks");
    assert_eq!(discarded(&third, "truncated"), 100);
    let saved = std::fs::read(segment_of(&third, "*/truncated/*")).unwrap();
    let batches = wire::kafka::record_batch::Batches::new(saved.into()).map(|batch| batch.unwrap().header);
    let offsets = batches.flat_map(|header| header.base_offset..header.next_offset());
    assert_eq!(offsets.collect::<Vec<_>>(), (10..110).collect::<Vec<_>>());
    cluster_command_ok(&first, &["wait"]);
    let (code, status) = cluster_command(&first, &["status"]);
    assert!(code == 1 && status.contains("run `corelane cluster losses`"), "{status}");
    eventually("the metric shows the loss", || sum(&second, "corelane_loss_reports") > 0.5);
    assert!(cluster_command_ok(&second, &["losses"]).contains("00000000000000000010.orders-0."));
    let report = &second.cli().json("cluster losses")["reports"][0];
    assert_eq!([&report["known_committed"], &report["acknowledged_at_most"]], [100, 100]);
    assert!(cluster_command_ok(&second, &["clear-losses"]).contains("cleared 1 loss report"));
    eventually("the cluster is healthy", || cluster_command(&first, &["status"]).0 == 0);
    assert_topic_contains(first.bootstrap(), TOPIC, 1, &sent);
    second.await_log("cleared the loss reports (1)");
    let describe_only = ["acl", "allow", "ANONYMOUS", "describe", "--cluster", "-s", first.bootstrap()];
    assert!(run_to_exit(Command::new(program()).args(describe_only)).status.success());
    assert!(cluster_command_ok(&first, &["losses"]).contains("no loss reports"));
    assert_ne!(cluster_command(&first, &["clear-losses"]).0, 0);
}

#[test]
fn recovery_requires_newest_surviving_metadata() {
    let mut nodes: [Broker; 4] = start_cluster(&[]);
    nodes[2].stop();
    Admin::new(&nodes[3]).try_create(&NewTopic::new(TOPIC, 1, TopicReplication::Variable(&[&[4]]))).unwrap();
    let mut sent = Vec::new();
    produce(&nodes[3], TOPIC, 1, 10, &mut sent);
    for node in [0, 1, 3] {
        nodes[node].kill();
    }
    let position = |node: &Broker| {
        let output = recover(&node.data_dir(), &["--lost", "1,2"]).1;
        output.split_once("up to position ").unwrap().1.split(';').next().unwrap().to_owned()
    };
    let recover_on = |node: usize, others: &[&str]| {
        recover(&nodes[node].data_dir(), &[&["--lost", "1,2", "--yes"], others].concat())
    };
    assert!(recover_on(2, &[]).1.contains("other nodes have survived (4)"));
    assert!(recover_on(2, &["--others", &position(&nodes[3])]).1.contains("has newer metadata"));
    assert!(recover_on(3, &["--others", &position(&nodes[2])]).0);
    nodes[3].restart();
    nodes[2].restart();
    assert_topic_contains(nodes[2].bootstrap(), TOPIC, 1, &sent);
}

#[test]
fn two_of_four_replicas_are_rebuilt_despite_min_isr_of_four() {
    let mut nodes: [Broker; 5] = start_cluster(&["min.insync.replicas=4"]);
    Admin::new(&nodes[0])
        .try_create(&NewTopic::new(TOPIC, 1, TopicReplication::Variable(&[&[1, 2, 4, 5]])))
        .unwrap();
    let mut sent = Vec::new();
    produce(&nodes[0], TOPIC, 1, 10, &mut sent);
    nodes[3..].iter_mut().for_each(wipe);
    for node in ["4", "5"] {
        eventually("the disk is declared lost", || cluster_command(&nodes[0], &["replace", node]).0 == 0);
    }
    nodes[3..].iter_mut().for_each(Broker::restart);
    cluster_command_ok(&nodes[0], &["wait", "--timeout", "60"]);
    produce(&nodes[0], TOPIC, 1, 10, &mut sent);
    assert_topic_contains(nodes[0].bootstrap(), TOPIC, 1, &sent);
}

#[test]
fn corrupt_replica_is_rebuilt() {
    let [mut first, mut second, _third] = start_cluster(&["leader.imbalance.check.interval.seconds=1"]);
    Admin::new(&first)
        .try_create(&NewTopic::new(TOPIC, 1, TopicReplication::Variable(&[&[1, 2, 3]])))
        .unwrap();
    let mut sent = Vec::new();
    produce(&first, TOPIC, 1, 300, &mut sent);
    first.stop();
    let segment = first_segment(&first);
    let mut bytes = std::fs::read(&segment).unwrap();
    bytes[..1_000].fill(0);
    std::fs::write(&segment, bytes).unwrap();
    first.restart();
    let is_leader = || {
        cluster_command(&second, &["status"])
            .1
            .lines()
            .nth(1)
            .is_some_and(|line| line.contains("leader of 1"))
    };
    eventually("node 1 is the leader again", || cluster_command(&second, &["wait"]).0 == 0 && is_leader());
    assert_topic_contains(second.bootstrap(), TOPIC, 1, &sent);
    first.await_log("discarding a corrupt replica");
    eventually("node 1 is the leader again", || cluster_command(&second, &["wait"]).0 == 0 && is_leader());
    assert_topic_contains(second.bootstrap(), TOPIC, 1, &sent);
    assert!(!Path::new(&segment).exists());

    // A follower's missing segment is detected at startup.
    second.stop();
    std::fs::remove_file(first_segment(&second)).unwrap();
    second.restart();
    eventually("the replica is rebuilt", || {
        sum(&second, "corelane_logs_offline") < 1.0 && sum(&second, "corelane_stored_bytes") > 3e5
    });
}

#[test]
fn corrupt_committed_offset_is_served_by_another_replica() {
    let [mut first, second, _third] =
        start_cluster(&["offsets.topic.num.partitions=1", "leader.imbalance.check.interval.seconds=1"]);
    corrupt_committed_offset(&mut first, 7..=7);
    first.restart();
    first.await_log("discarding a corrupt replica");
    await_committed_offset(&second, 7);
}

#[test]
fn known_corrupt_replica_is_not_reelected_over_healthy_one() {
    let [mut first, second, mut third] =
        start_cluster(&["offsets.topic.num.partitions=1", "leader.imbalance.check.interval.seconds=1"]);
    corrupt_committed_offset(&mut first, 7..=7);
    // Let the first node leave the ISR, so that the second does not have to wait for the third.
    std::thread::sleep(2 * broker_replication::limits::FENCED_FOLLOWER_TIMEOUT);
    third.kill();
    first.restart();
    first.await_log("skipping unreadable coordinator records");
    await_committed_offset(&second, 7);
    // The corrupt replica is the preferred leader, and several leader imbalance checks pass.
    std::thread::sleep(Duration::from_secs(6));
    await_committed_offset(&second, 7);
    assert_eq!(first.log().matches("skipping unreadable coordinator records").count(), 1);
}

#[test]
fn only_healthy_replica_is_not_removed() {
    let [mut first, second] = start_cluster(&[
        "default.replication.factor=1",
        "offsets.topic.num.partitions=1",
        "leader.imbalance.check.interval.seconds=1",
    ]);
    corrupt_committed_offset(&mut first, 7..=7);
    first.restart();
    first.await_log("skipping unreadable coordinator records");
    await_committed_offset(&second, 7);
    let remove = ["5", program(), "cluster", "remove", "2", "-s", first.bootstrap()];
    let status = run_to_exit(Command::new("timeout").args(remove)).status;
    first.stop();
    first.restart();
    // The removal races with the rebuild of the corrupt replica, and may only succeed after it.
    if status.success() {
        second.await_log("discarding a corrupt replica and rebuilding it");
        return await_committed_offset(&first, 7);
    }
    assert_eq!(status.code(), Some(124), "the removal should block");
    await_committed_offset(&second, 7);
    cluster_command_ok(&first, &["remove", "2", "--cancel"]);
    await_committed_offset(&second, 7);
}

#[test]
fn standalone_node_with_superseded_corrupt_offset_can_expand() {
    let mut standalone = Broker::spawn(&["offsets.topic.num.partitions=1"]);
    corrupt_committed_offset(&mut standalone, 1..=7);
    let second = Broker::launch_joining(&[&standalone], &[]);
    standalone.set(&format!("cluster={},{}", standalone.bootstrap(), second.bootstrap()));
    standalone.restart();
    second.wait_ready();
    eventually("the offsets partition and the topic are replicated", || {
        cluster_command(&standalone, &["status"]).1.matches("in ISR of 7").count() == 2
    });
    await_committed_offset(&second, 7);
}

fn consumer_with_offset(node: &Broker, offset: i64) -> (BaseConsumer, TopicPartitionList) {
    let mut offsets = TopicPartitionList::new();
    offsets.add_partition_offset(TOPIC, 0, Offset::Offset(offset)).unwrap();
    (
        client_config(node.bootstrap(), &[&FAST_RETRY[..], &[("group.id", "corrupt")]].concat())
            .create()
            .unwrap(),
        offsets,
    )
}

/// Commits each of `offsets`, stops the node, and corrupts the record of the first commit on disk.
fn corrupt_committed_offset(node: &mut Broker, offsets: std::ops::RangeInclusive<i64>) {
    create_and_fill_topic(node);
    for (consumer, commit) in offsets.map(|offset| consumer_with_offset(node, offset)) {
        eventually("the offset is committed", || consumer.commit(&commit, CommitMode::Sync).is_ok());
    }
    cluster_command_ok(node, &["wait"]);
    node.stop();
    let segment = segment_of(node, "*consumer_offsets*");
    let mut bytes = std::fs::read(&segment).unwrap();
    let at = bytes.windows(7).position(|window| window == b"corrupt").unwrap();
    bytes[at] ^= 1;
    std::fs::write(&segment, bytes).unwrap();
}

fn await_committed_offset(node: &Broker, offset: i64) {
    let (consumer, partitions) = consumer_with_offset(node, 0);
    eventually("the committed offset is returned", || {
        consumer.committed_offsets(partitions.clone(), Duration::from_secs(2)).is_ok_and(|committed| {
            assert_eq!(committed.elements()[0].offset(), Offset::Offset(offset));
            true
        })
    });
}

#[test]
fn consumer_fetches_from_replica_in_its_rack() {
    let nodes: [Broker; 3] = Broker::launch_cluster(|node| vec![format!("broker.rack=rack-{node}")]);
    nodes.iter().for_each(Broker::wait_ready);
    let sent = create_and_fill_topic(&nodes[0]);
    eventually("no shard is stale", || nodes.iter().all(|node| sum(node, "corelane_shards_stale") < 1.0));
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
fn tombstones_are_kept_until_every_replica_has_compacted() {
    let [first, second, mut third] = start_cluster(&["log.cleaner.backoff.ms=20"]);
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
            &FAST_RETRY,
            &mut [Record { key: Some(key.into()), value, ..Record::new(0, Vec::new()) }],
        );
    };
    let removed = |node: &Broker| sum(node, "corelane_compaction_removed_records_total") as u32;
    put("key", Some(b"old".to_vec()));
    third.stop();
    put("key", None);
    // The last record of a log is never removed, so the tombstone must not be last.
    put("last", Some(Vec::new()));
    eventually("the old value is removed", || removed(&first) == 1 && removed(&second) == 1);
    // Wait three times as long as the replicas need to exchange their compaction progress.
    std::thread::sleep(Duration::from_secs(9));
    assert_eq!([removed(&first), removed(&second)], [1, 1]);
    let restarted_at = Instant::now();
    third.restart();
    eventually("node 3 has removed the old value", || removed(&third) > 0);
    eventually("one replica has removed the tombstone", || [&first, &second].map(removed) != [1; 2]);
    assert!(
        restarted_at.elapsed() >= Duration::from_secs(6),
        "tombstone was removed less than delete.retention.ms after the old value was last readable"
    );
    eventually("both replicas have removed the tombstone", || [&first, &second].map(removed) == [2; 2]);
}
