//! Tests nodes with several `log.dirs`. Directories stand in for disks, and renaming one unmounts it.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rdkafka::admin::{NewTopic, TopicReplication};
use tempfile::TempDir;
use testkit::admin::Admin;
use testkit::disks::{
    SMALL_COMMIT_LOG, await_states, corelane, join, partitions_where, placement, produce, replace,
};
use testkit::faults::Faults;
use testkit::metrics::{get, samples};
use testkit::records::{Record, assert_topic_contains};
use testkit::{Broker, eventually, free_port};
use wire::amqp::frame;
use wire::amqp::method::{
    BasicPublish, ChannelOpen, ConnectionClose, ConnectionCloseOk, ConnectionOpen, ConnectionStartOk,
    ConnectionTuneOk,
};

const TOPIC: &str = "orders";
const PARTITIONS: i32 = 6;
const REBALANCE: &str = "disks rebalance --allow-shared-file-system";

fn new_dirs<const COUNT: usize>() -> (TempDir, [PathBuf; COUNT]) {
    let root = tempfile::tempdir().unwrap();
    let dirs = std::array::from_fn(|index| root.path().join(format!("disk{index}")));
    (root, dirs)
}

/// Starts a standalone broker with records in every partition of [`TOPIC`].
fn start(dirs: &[PathBuf], env: &[(&'static str, &Path)]) -> (Broker, Vec<Record>) {
    let broker = Broker::spawn_in(Some(Path::new(&join(dirs))), env, &[SMALL_COMMIT_LOG]);
    Admin::new(&broker).create_named(TOPIC, PARTITIONS);
    let records = produce(&broker, TOPIC, 0..PARTITIONS);
    (broker, records)
}

/// Leaves an empty mount point at `dir`, and returns where its content is now.
fn unmount(dir: &Path) -> PathBuf {
    let detached = dir.with_extension("detached");
    fs::rename(dir, &detached).unwrap();
    fs::create_dir(dir).unwrap();
    detached
}

fn is_empty(dir: &Path) -> bool {
    fs::read_dir(dir).unwrap().next().is_none()
}

fn status(broker: &Broker) -> Result<String, String> {
    corelane(&format!("status -s {}", broker.bootstrap()))
}

#[track_caller]
fn assert_has(text: &str, expected: &str) {
    assert!(text.contains(expected), "expected {expected:?} in: {text}");
}

#[test]
fn first_disk_of_a_standalone_node_has_the_group_memory_of_all_disks() {
    let (_root, dirs) = new_dirs::<3>();
    let settings = [SMALL_COMMIT_LOG, "groups.bytes=2000000"];
    let broker = Broker::spawn_in(Some(Path::new(&join(&dirs))), &[], &settings);
    let limits = samples(&broker, "corelane_memory_limit_bytes");
    let is_wanted = |labels: &str| labels.contains("kind=\"groups\"") && labels.contains("shard=\"0\"");
    let limit = limits.iter().find(|(labels, _)| is_wanted(labels)).map(|(_, bytes)| *bytes as u64);
    assert_eq!(limit, Some(6_000_000));
}

#[test]
fn partitions_stay_on_their_disks_when_the_core_count_changes() {
    let (_root, dirs) = new_dirs::<2>();
    let (mut broker, mut records) = start(&dirs, &[]);
    for cores in [5, 1] {
        broker.kill();
        broker.restart_with_cores(cores);
        assert_eq!(placement(&broker, TOPIC), [[0, 2, 4], [1, 3, 5]]);
        records.extend(produce(&broker, TOPIC, 0..PARTITIONS));
    }
    assert_topic_contains(broker.bootstrap(), TOPIC, PARTITIONS, &records);
    for dir in &dirs {
        assert_eq!(fs::read_dir(dir.join("topics")).unwrap().count(), 3);
        // The lines after the version identify the disk.
        assert!(fs::read_to_string(dir.join("format")).unwrap().lines().count() > 1);
    }
}

#[test]
fn wrong_directories_are_rejected_by_name_and_never_formatted() {
    let (_root, [a, b, c, foreign_first, foreign, empty, link]) = new_dirs();
    let (mut broker, records) = start(&[a.clone(), b.clone(), c.clone()], &[]);
    broker.stop();
    start(&[foreign_first, foreign.clone()], &[]).0.stop();
    fs::create_dir(&empty).unwrap();
    std::os::unix::fs::symlink(&b, &link).unwrap();
    for (dirs, culprit, reason) in [
        (vec![&a, &c, &b], &c, "it holds the disk that belongs at"),
        (vec![&b, &a, &c], &b, "it is not the first disk"),
        (vec![&b], &b, "it is not the first disk"),
        (vec![&a, &foreign, &c], &foreign, "it holds the data of another node"),
        (vec![&a, &b, &link], &link, "it is the same directory"),
        (vec![&empty, &b, &c], &empty, "it holds no data"),
        (vec![&a], &a, "the number of directories in log.dirs has changed from 3 to 1"),
        (vec![&a, &b, &c, &empty], &a, "the number of directories in log.dirs has changed from 3 to 4"),
    ] {
        let expected = format!("{} cannot be used: {reason}", culprit.display());
        assert_has(&corelane(&format!("serve --check --data {}", join(&dirs))).unwrap_err(), &expected);
        broker.set(&format!("log.dirs={}", join(&dirs)));
        assert_has(&broker.try_restart().unwrap_err(), &expected);
        assert!(is_empty(&empty));
    }
    for (dirs, reason) in [(vec![&a, &b, &c, &foreign], "another node"), (vec![&a, &b, &empty], "is missing")]
    {
        assert_has(&corelane(&format!("{REBALANCE} --data {}", join(&dirs))).unwrap_err(), reason);
    }
    assert_has(&replace(&[a, b, c], 1, "").unwrap_err(), "a new disk must be empty");
    broker.unset("log.dirs");
    broker.restart();
    assert_topic_contains(broker.bootstrap(), TOPIC, PARTITIONS, &records);
}

#[test]
fn failed_disk_takes_only_its_own_partitions_offline() {
    let ((root, dirs), faults) = (new_dirs::<2>(), Faults::none());
    let (mut broker, mut records) = start(&dirs, &faults.env());
    faults.set(&["sync */disk1/* EIO"]);
    eventually("its partitions have no leader", || {
        partitions_where(&broker, TOPIC, |partition| partition.leader_id < 0) == [1, 3, 5]
    });
    await_states(&broker, &["online", "offline"]);
    records.extend(produce(&broker, TOPIC, [0, 2, 4]));
    Admin::new(&broker).create_named("new", 2);
    assert_eq!(placement(&broker, "new"), [vec![0, 1], vec![]]);
    let consume = format!("consume {TOPIC} --partition 2 --exit --format %o -s {}", broker.bootstrap());
    let output = corelane(&consume).unwrap();
    assert_has(&output, "4");
    assert_has(&output, "all replicas of orders-1 are offline");

    assert_has(&status(&broker).unwrap_err(), &format!("disk {} of node 1 is offline", dirs[1].display()));
    assert_eq!(get(&broker, "/health/ready").0, 200);
    for sample in [
        "corelane_disk_offline{disk=\"0\"} 0",
        "corelane_disk_offline{disk=\"1\"} 1",
        "corelane_cluster_problems{reason=\"disk_offline\"} 1",
        "corelane_partitions_leaderless 3",
    ] {
        eventually(sample, || get(&broker, "/metrics").1.contains(sample));
    }
    let backup = format!("backup create {}/backup --data {}", root.path().display(), join(&dirs));
    assert_has(&corelane(&backup).unwrap_err(), "one of its disks is offline");

    // The node also starts if the disk fails only during recovery.
    broker.stop();
    faults.set(&["read */disk1/*/ring-* EIO"]);
    broker.restart();
    await_states(&broker, &["online", "offline"]);
    broker.stop();
    faults.set(&[]);
    broker.restart();
    assert_topic_contains(broker.bootstrap(), TOPIC, PARTITIONS, &records);
    status(&broker).unwrap();
}

#[test]
fn unmounted_disk_is_left_alone_and_returns_with_its_records() {
    let (_root, dirs) = new_dirs::<2>();
    let (mut broker, mut records) = start(&dirs, &[]);
    let detached = unmount(&dirs[1]);
    await_states(&broker, &["online", "offline"]);
    broker.stop();
    let checked = corelane(&format!("serve --check --data {}", join(&dirs))).unwrap();
    assert_has(&checked, &format!("{} will be offline", dirs[1].display()));
    broker.restart_with_cores(4);
    assert_eq!(partitions_where(&broker, TOPIC, |partition| partition.offline_replicas == [1]), [1, 3, 5]);
    records.extend(produce(&broker, TOPIC, [0, 2, 4]));
    broker.stop();
    assert!(is_empty(&dirs[1]));
    fs::rename(detached, &dirs[1]).unwrap();
    broker.restart();
    assert_topic_contains(broker.bootstrap(), TOPIC, PARTITIONS, &records);
}

#[test]
fn standalone_node_takes_an_older_copy_of_a_disk_offline() {
    let (_root, [first, second, copy]) = new_dirs();
    let dirs = [first, second];
    let (mut broker, mut records) = start(&dirs, &[]);
    broker.stop();
    assert!(Command::new("cp").arg("-a").args([&dirs[1], &copy]).status().unwrap().success());
    broker.restart();
    records.extend(produce(&broker, TOPIC, 0..PARTITIONS));
    broker.stop();
    let current = unmount(&dirs[1]);
    fs::rename(copy, &dirs[1]).unwrap();
    for command in ["serve --check", REBALANCE] {
        let (Ok(output) | Err(output)) = corelane(&format!("{command} --data {}", join(&dirs)));
        assert_has(&output, "an older copy");
    }
    broker.restart();
    broker.await_log("were acknowledged but are missing");
    await_states(&broker, &["online", "offline"]);
    broker.stop();
    fs::remove_dir_all(&dirs[1]).unwrap();
    fs::rename(current, &dirs[1]).unwrap();
    broker.restart();
    assert_topic_contains(broker.bootstrap(), TOPIC, PARTITIONS, &records);
}

#[test]
fn standalone_replacement_needs_consent_and_retires_the_old_disk() {
    let (_root, dirs) = new_dirs::<2>();
    let (mut broker, mut records) = start(&dirs, &[]);
    broker.kill();
    let old = unmount(&dirs[1]);
    replace(&dirs, 1, "").unwrap();
    broker.restart();
    broker.await_log("may have the only copy of records of 3 partitions");
    await_states(&broker, &["online", "offline"]);
    broker.stop();

    replace(&dirs, 1, "--allow-data-loss").unwrap();
    broker.restart();
    records.retain(|record| record.partition % 2 == 0);
    records.extend(produce(&broker, TOPIC, 0..PARTITIONS));
    broker.kill();
    broker.restart();
    assert_topic_contains(broker.bootstrap(), TOPIC, PARTITIONS, &records);
    let checked = corelane(&format!("serve --check --data {}", join(&[&dirs[0], &old])));
    assert_has(&checked.unwrap_err(), "a disk that was replaced");
}

#[test]
fn rebalance_adds_and_removes_disks() {
    let (_root, dirs) = new_dirs::<3>();
    let (mut broker, mut records) = start(&dirs[..1], &[]);
    assert_has(&corelane(&format!("{REBALANCE} --data {}", join(&dirs))).unwrap_err(), "cannot be locked");
    for count in [3, 2, 1] {
        broker.kill();
        let remove = dirs.get(count).map(|dir| format!("--remove {}", dir.display())).unwrap_or_default();
        corelane(&format!("{REBALANCE} --data {} {remove}", join(&dirs[..count]))).unwrap();
        let stored = dirs.iter().map(|dir| fs::read_dir(dir.join("topics")).unwrap().count());
        assert!(stored.eq((0..3).map(|disk| if disk < count { 6 / count } else { 0 })));
        broker.set(&format!("log.dirs={}", join(&dirs[..count])));
        broker.restart();
        records.extend(produce(&broker, TOPIC, 0..PARTITIONS));
        assert_topic_contains(broker.bootstrap(), TOPIC, PARTITIONS, &records);
    }
}

#[test]
fn commands_do_not_format_an_empty_mount_point() {
    let (_root, dirs) = new_dirs::<3>();
    start(&dirs[..2], &[]).0.stop();
    fs::create_dir(&dirs[2]).unwrap();
    assert_has(&corelane(&format!("disks rebalance --data {}", join(&dirs))).unwrap_err(), "mount its disk");
    unmount(&dirs[1]);
    let replace = format!("disks replace {} --data {}", dirs[1].display(), join(&dirs[..2]));
    assert_has(&corelane(&replace).unwrap_err(), "mount its disk");
    assert!(is_empty(&dirs[1]) && is_empty(&dirs[2]));
}

#[test]
fn standalone_coordinators_stay_on_the_first_disk() {
    let (_root, dirs) = new_dirs::<3>();
    let (mut broker, _) = start(&dirs[..2], &[]);
    let consume = |broker: &Broker| {
        let server = broker.bootstrap();
        let output = corelane(&format!("consume {TOPIC} --group g --exit --format @ -s {server}")).unwrap();
        assert!(placement(broker, "__consumer_offsets")[1..].iter().all(Vec::is_empty));
        output.matches('@').count()
    };
    assert_eq!(consume(&broker), 18);
    let first_disk_gets = |name: &&str| {
        Admin::new(&broker).create_named(name, 1);
        placement(&broker, name)[0] == [0]
    };
    assert!(["single", "second"].iter().any(first_disk_gets), "coordinators must not displace other topics");

    broker.kill();
    corelane(&format!("{REBALANCE} --data {}", join(&dirs))).unwrap();
    broker.set(&format!("log.dirs={}", join(&dirs)));
    broker.set(&format!("cluster={},127.0.0.1:{}", broker.bootstrap(), free_port()));
    assert_has(&broker.try_restart().unwrap_err(), "once without --cluster");
    broker.unset("cluster");
    for cores in [6, 3] {
        broker.restart_with_cores(cores);
        produce(&broker, TOPIC, [0]);
        assert_eq!(consume(&broker), 3);
        broker.kill();
    }
}

#[test]
fn check_backs_of_a_standalone_node_are_on_the_first_disk() {
    let (_root, dirs) = new_dirs::<2>();
    let (broker, _) = start(&dirs, &[]);
    Admin::new(&broker).create_named("__half_checks", 2);
    assert_eq!(placement(&broker, "__half_checks")[0].len(), 2);
}

#[test]
fn full_disk_does_not_block_a_publisher_that_stores_nothing_on_it() {
    let ((_root, dirs), port) = (new_dirs::<2>(), free_port());
    let (mut broker, _) = start(&dirs, &[]);
    broker.stop();
    broker.set(&format!("listeners=PLAINTEXT://{},AMQP://127.0.0.1:{port}", broker.bootstrap()));
    broker.set(&format!("free.bytes.min={}", 1_u64 << 50));
    broker.restart();
    await_states(&broker, &["read-only"; 2]);

    let (mut request, mut response, mut expected) = (frame::PROTOCOL_HEADER.to_vec(), Vec::new(), Vec::new());
    let login = ConnectionStartOk {
        mechanism: "PLAIN".into(),
        response: "\0guest\0guest".into(),
        ..Default::default()
    };
    frame::put_method(&mut request, 0, &login.into());
    frame::put_method(
        &mut request,
        0,
        &ConnectionTuneOk { channel_max: 1, frame_max: 8192, heartbeat: 0 }.into(),
    );
    frame::put_method(
        &mut request,
        0,
        &ConnectionOpen { virtual_host: "/".into(), ..Default::default() }.into(),
    );
    frame::put_method(&mut request, 1, &ChannelOpen::default().into());
    frame::put_method(&mut request, 1, &BasicPublish::default().into());
    frame::put_content(&mut request, 1, &[0, 0], b"unroutable", 8192);
    frame::put_method(&mut request, 0, &ConnectionClose::default().into());
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    stream.write_all(&request).unwrap();
    stream.read_to_end(&mut response).unwrap();
    frame::put_method(&mut expected, 0, &ConnectionCloseOk {}.into());
    assert!(response.ends_with(&expected), "{}", response.escape_ascii());
}

#[test]
fn cluster_node_exits_if_a_disk_blocks_a_shard() {
    let ((_root, dirs), faults) = (new_dirs::<2>(), Faults::none());
    let ports = [free_port(), free_port()];
    let cluster = format!("cluster=127.0.0.1:{},127.0.0.1:{}", ports[0], ports[1]);
    let settings = [SMALL_COMMIT_LOG, &cluster, "log.dir.io.timeout.ms=6000"];
    let mut broker = Broker::launch(ports[0], Some(Path::new(&join(&dirs))), &faults.env(), &settings);
    let _other = Broker::launch(ports[1], None, &[], &settings);
    broker.wait_ready();
    faults.set(&["write */disk1/probe BUSY=60000"]);
    broker.await_log("a shard is blocked");
    broker.await_failure_exit();
}

#[test]
fn backup_covers_all_disks() {
    let (root, dirs) = new_dirs::<4>();
    let (mut broker, _) = start(&dirs[..2], &[]);
    broker.stop();
    broker.restart_with_cores(4);
    Admin::new(&broker).create_named("saved", 4);
    let (records, backup) = (produce(&broker, "saved", 0..4), root.path().join("backup"));
    let run = |verb: &str, dirs: &[PathBuf]| {
        corelane(&format!("backup {verb} {} --data {}", backup.display(), join(dirs)))
    };
    run("create", &dirs[..1]).unwrap();
    corelane(&format!("backup check {}", backup.display())).unwrap();
    assert_has(&run("restore", &dirs[2..3]).unwrap_err(), "must be 2");
    run("restore", &dirs[2..]).unwrap();
    let restored = Broker::spawn_in(Some(Path::new(&join(&dirs[2..]))), &[], &[SMALL_COMMIT_LOG]);
    assert_topic_contains(restored.bootstrap(), "saved", 4, &records);
}

#[test]
fn small_topics_of_a_cluster_are_spread_over_all_disks() {
    let (_root, dirs) = new_dirs::<6>();
    let nodes: [Broker; 3] = Broker::launch_cluster(|node| {
        vec![SMALL_COMMIT_LOG.to_owned(), format!("log.dirs={}", join(&dirs[2 * node..][..2]))]
    });
    nodes.iter().for_each(Broker::wait_ready);
    let (admin, topics) = (Admin::new(&nodes[0]), ["a", "b"]);
    for topic in topics {
        admin.try_create(&NewTopic::new(topic, 3, TopicReplication::Fixed(1))).unwrap();
    }
    for node in &nodes {
        eventually("each disk has one replica", || {
            topics.iter().enumerate().all(|(disk, topic)| placement(node, topic)[disk].len() == 1)
        });
    }
}

#[test]
fn added_disk_of_a_cluster_node_gets_half_of_a_packed_topic() {
    let (_root, [added]) = new_dirs();
    let mut nodes: [Broker; 3] = Broker::launch_cluster(|_| {
        vec![SMALL_COMMIT_LOG.to_owned(), "auto.shard.balance.enable=true".to_owned()]
    });
    nodes.iter().for_each(Broker::wait_ready);
    nodes[0].cli().ok("cluster wait --nodes 3");
    // No other node could restore a replica that ends up on the wrong disk.
    nodes[0].cli().ok(&format!("topic create {TOPIC} --partitions 12 --replicas 1"));
    let records = produce(&nodes[0], TOPIC, 0..12);
    let dirs = [nodes[0].data_dir(), added];
    nodes[0].kill();
    corelane(&format!("{REBALANCE} --data {}", join(&dirs))).unwrap();
    nodes[0].set(&format!("log.dirs={}", join(&dirs)));
    for _ in 0..2 {
        nodes[0].restart();
        assert_topic_contains(nodes[0].bootstrap(), TOPIC, 12, &records);
        assert!(placement(&nodes[0], TOPIC).iter().map(Vec::len).eq([2, 2]));
        nodes[0].kill();
    }
}

#[test]
fn cluster_node_gains_a_disk_loses_it_and_refills_its_replacement() {
    let (_root, [added]) = new_dirs();
    let mut nodes: [Broker; 3] = Broker::launch_cluster(|_| {
        vec![SMALL_COMMIT_LOG.to_owned(), "leader.imbalance.check.interval.seconds=1".to_owned()]
    });
    nodes.iter().for_each(Broker::wait_ready);
    let create = |node: &Broker, name| {
        Admin::new(node).try_create(&NewTopic::new(name, PARTITIONS, TopicReplication::Fixed(3))).unwrap();
    };
    let await_first_node_leads = |node: &Broker| {
        eventually("node 1 has caught up and leads again", || {
            partitions_where(node, TOPIC, |partition| {
                partition.isr_nodes.len() == 3 && partition.leader_id == partition.replica_nodes[0]
            })
            .len()
                == 6
        });
    };
    // The expected placements are those of a spread topic.
    nodes[0].cli().ok("config set auto.shard.balance.enable=false");
    create(&nodes[0], TOPIC);
    let mut records = produce(&nodes[0], TOPIC, 0..PARTITIONS);
    let dirs = [nodes[0].data_dir(), added];
    nodes[0].kill();
    corelane(&format!("{REBALANCE} --data {}", join(&dirs))).unwrap();
    nodes[0].set(&format!("log.dirs={}", join(&dirs)));
    nodes[0].restart();
    await_first_node_leads(&nodes[1]);
    assert_eq!(placement(&nodes[0], TOPIC), [[0, 1, 2], [3, 4, 5]]);

    unmount(&dirs[1]);
    eventually("only the replicas on that disk are out of service", || {
        partitions_where(&nodes[1], TOPIC, |partition| {
            partition.leader_id > 1 && partition.offline_replicas == [1]
        }) == [3, 4, 5]
    });
    assert_eq!(partitions_where(&nodes[1], TOPIC, |partition| partition.leader_id == 1), [0]);
    records.extend(produce(&nodes[1], TOPIC, 0..PARTITIONS));
    create(&nodes[1], "new");
    assert_eq!(placement(&nodes[0], "new")[0].len(), 6);
    eventually("the cluster is degraded", || status(&nodes[1]).unwrap_err().contains("health: degraded"));

    replace(&dirs, 1, "").unwrap();
    nodes[0].stop();
    nodes[0].restart();
    await_first_node_leads(&nodes[1]);
    assert_topic_contains(nodes[0].bootstrap(), TOPIC, PARTITIONS, &records);
    eventually("the cluster is healthy", || status(&nodes[1]).is_ok());
}
