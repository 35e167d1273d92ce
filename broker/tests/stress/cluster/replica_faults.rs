//! Tests in which one replica has a fault: I/O errors, a full or hung disk, corruption at the truncation
//! point, or a long process pause.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use rdkafka::admin::{NewTopic, TopicReplication};
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer as _};
use rdkafka::producer::Producer as _;
use rdkafka::{Offset, TopicPartitionList};
use testkit::admin::Admin;
use testkit::faults::Faults;
use testkit::metrics::sum;
use testkit::records::{
    Record, TIMEOUT, assert_same, assert_topic_contains, client_config, poll, producer, send_all, send_with,
};
use testkit::{Broker, eventually, mounts};

use crate::membership::{cluster_command_ok, first_segment, produce};
use crate::{FAST_RETRY, TOPIC, cluster_command, start_cluster};

/// Creates a single-partition topic with 1 MiB segments on the given nodes, produces `count` records and
/// returns them.
fn create_and_fill_on(broker: &Broker, nodes: &[i32], count: usize) -> Vec<Record> {
    let (replicas, mut sent) = ([nodes], Vec::new());
    let topic =
        NewTopic::new(TOPIC, 1, TopicReplication::Variable(&replicas)).set("segment.bytes", "1048576");
    Admin::new(broker).try_create(&topic).unwrap();
    produce(broker, TOPIC, 1, count, &mut sent);
    sent
}

fn stored_bytes(node: &Broker) -> f64 {
    sum(node, "corelane_stored_bytes")
}

fn group_consumer(node: &Broker) -> BaseConsumer {
    let settings = [("group.id", "g"), ("socket.timeout.ms", "1000")];
    client_config(node.bootstrap(), &[&FAST_RETRY[..], &settings].concat()).create().unwrap()
}

fn commit(consumer: &BaseConsumer, partitions: std::ops::Range<i32>, metadata: &str) {
    let mut offsets = TopicPartitionList::new();
    for partition in partitions {
        let mut entry = offsets.add_partition(TOPIC, partition);
        entry.set_offset(Offset::Offset(5)).unwrap();
        entry.set_metadata(metadata);
    }
    eventually("the offsets are committed", || consumer.commit(&offsets, CommitMode::Sync).is_ok());
}

#[test]
fn data_unreadable_on_leader_is_served_by_another_replica() {
    let (disks, mut node_index) = ([(); 3].map(|()| Faults::none()), 0..);
    let setup = |port| (port, disks[node_index.next().unwrap()].env());
    let mut nodes: [Broker; 3] =
        Broker::launch_cluster_with(setup, &["leader.imbalance.check.interval.seconds=1"]);
    nodes.iter().for_each(Broker::wait_ready);
    let sent = create_and_fill_on(&nodes[0], &[1, 2, 3], 300);
    nodes[0].stop();
    nodes[0].restart();
    let is_leader = || {
        cluster_command(&nodes[1], &["status"])
            .1
            .lines()
            .nth(1)
            .is_some_and(|line| line.contains("leader of 1"))
    };
    eventually("node 1 is the leader again", || cluster_command(&nodes[1], &["wait"]).0 == 0 && is_leader());
    disks[0].set(&[&format!("read {} EIO", first_segment(&nodes[0]))]);
    assert_topic_contains(nodes[1].bootstrap(), TOPIC, 1, &sent);
    nodes[0].await_log("discarding a corrupt replica");
    let mean =
        |time, count| nodes.iter().map(|node| sum(node, time) / sum(node, count).max(1.0)).sum::<f64>();
    let election = mean("corelane_elections_seconds_total", "corelane_leader_elections_total");
    let frame = mean("corelane_replication_frames_seconds_total", "corelane_replication_frames_total");
    assert!([election, frame].iter().all(|seconds| (1e-5..20.0).contains(seconds)), "{election} {frame}");
}

#[test]
fn follower_is_rebuilt_when_follower_fetch_finds_corruption() {
    let mut nodes: [Broker; 3] = Broker::launch_cluster(|node| vec![format!("broker.rack=rack-{node}")]);
    nodes.iter().for_each(Broker::wait_ready);
    let sent = create_and_fill_on(&nodes[0], &[1, 2, 3], 300);
    cluster_command_ok(&nodes[0], &["wait"]);
    eventually("the follower has caught up", || stored_bytes(&nodes[1]) > 3e5);
    nodes[1].stop();
    let segment = first_segment(&nodes[1]);
    let mut bytes = std::fs::read(&segment).unwrap();
    bytes[..1_000].fill(0);
    std::fs::write(&segment, bytes).unwrap();
    nodes[1].restart();
    cluster_command_ok(&nodes[0], &["wait"]);
    eventually("no shard is stale", || nodes.iter().all(|node| sum(node, "corelane_shards_stale") < 1.0));
    let settings = [("group.id", "near"), ("enable.auto.commit", "false"), ("client.rack", "rack-1")];
    let consumer: BaseConsumer = client_config(nodes[0].bootstrap(), &settings).create().unwrap();
    let mut all = TopicPartitionList::new();
    all.add_partition_offset(TOPIC, 0, Offset::Offset(0)).unwrap();
    consumer.assign(&all).unwrap();
    assert_same(&sent, &poll(&consumer, sent.len()));
    eventually("the replica is rebuilt", || !std::path::Path::new(&segment).exists());
}

#[test]
fn follower_corrupt_at_truncation_point_is_rebuilt() {
    let mut nodes: [Broker; 5] = start_cluster(&[]);
    let mut sent = create_and_fill_on(&nodes[0], &[1, 4, 5], 10);
    cluster_command_ok(&nodes[0], &["wait"]);
    nodes[3..].iter_mut().for_each(Broker::kill);
    send_all(nodes[0].bootstrap(), TOPIC, &[("acks", "1")], &mut [Record::new(0, b"uncommitted".to_vec())]);
    nodes[0].stop();
    let segment = first_segment(&nodes[0]);
    let mut bytes = std::fs::read(&segment).unwrap();
    let at = bytes.windows(11).position(|window| window == b"uncommitted").unwrap();
    bytes[at] ^= 1;
    std::fs::write(&segment, bytes).unwrap();
    nodes[3..].iter_mut().for_each(|node| node.relaunch(std::time::Duration::ZERO));
    nodes[3..].iter().for_each(Broker::wait_ready);
    eventually("the restarted replicas have a leader", || {
        cluster_command(&nodes[1], &["elect-unclean", "--yes"]).1.contains("elected a leader for 1 partition")
    });
    produce(&nodes[1], TOPIC, 1, 10, &mut sent);
    nodes[0].restart();
    eventually("the replica is rebuilt", || !std::path::Path::new(&segment).exists());
    cluster_command_ok(&nodes[1], &["wait"]);
    assert_topic_contains(nodes[1].bootstrap(), TOPIC, 1, &sent);
}

#[test]
fn new_leader_does_not_commit_corrupt_unreplicated_batch() {
    // The leader rejects writes soon after it misses its peers. It notices a killed peer at once, but a paused one only
    // after these timeouts.
    let timeouts = ["broker.session.timeout.ms=60000", "controller.quorum.fetch.timeout.ms=60000"];
    let mut nodes: [Broker; 3] = start_cluster(&timeouts);
    let mut sent = create_and_fill_on(&nodes[0], &[1, 2], 10);
    cluster_command_ok(&nodes[0], &["wait"]);
    let producer = producer(nodes[0].bootstrap(), &[("acks", "1")]);
    producer.client().fetch_metadata(Some(TOPIC), TIMEOUT).unwrap();
    nodes[1..].iter().for_each(Broker::pause);
    send_with(&producer, TOPIC, &mut [Record::new(0, b"uncommitted".to_vec())])[0].unwrap();
    nodes[1..].iter_mut().for_each(Broker::kill);
    nodes[0].stop();
    for node in &mut nodes {
        node.unset("broker.session.timeout.ms");
        node.unset("controller.quorum.fetch.timeout.ms");
    }
    let segment = first_segment(&nodes[0]);
    let mut bytes = std::fs::read(&segment).unwrap();
    let at = bytes.windows(11).position(|window| window == b"uncommitted").unwrap();
    bytes[at] ^= 1;
    std::fs::write(&segment, bytes).unwrap();
    nodes[2].relaunch(std::time::Duration::ZERO);
    nodes[0].restart();
    // Give the leader enough time to commit on its own, which it must not do.
    std::thread::sleep(std::time::Duration::from_secs(4));
    nodes[1].restart();
    produce(&nodes[1], TOPIC, 1, 10, &mut sent);
    assert_topic_contains(nodes[1].bootstrap(), TOPIC, 1, &sent);
}

#[test]
fn delete_records_frees_space_on_follower_with_full_disk() {
    let [first, _second, mut third] = start_cluster(&[]);
    let mut sent = create_and_fill_on(&first, &[1, 2, 3], 4_000);
    eventually("the follower has caught up", || stored_bytes(&third) > 4e6);
    third.stop();
    third.set("free.bytes.min=1000000000000000");
    third.restart();
    produce(&first, TOPIC, 1, 1, &mut sent);
    third.await_log("replica failed to follow its leader");
    Admin::new(&first).delete_records(TOPIC, 0, 3_900).unwrap();
    eventually("the follower has deleted segments", || stored_bytes(&third) < 2.5e6);
}

#[test]
fn offsets_topic_is_trimmed_on_followers() {
    let nodes: [Broker; 3] = start_cluster(&["offsets.topic.num.partitions=1"]);
    Admin::new(&nodes[0]).try_create(&NewTopic::new(TOPIC, 20, TopicReplication::Fixed(1))).unwrap();
    let (consumer, metadata) = (group_consumer(&nodes[0]), "x".repeat(4_000));
    (0..400).for_each(|_| commit(&consumer, 0..20, &metadata));
    eventually("every node stores less than 20 MB of the 32 MB written", || {
        nodes.iter().all(|node| stored_bytes(node) < 20e6)
    });
}

#[test]
fn stale_coordinator_does_not_acknowledge_offset_delete() {
    let nodes: [Broker; 3] = start_cluster(&["offsets.topic.num.partitions=1"]);
    let admin = Admin::new(&nodes[0]);
    admin.try_create(&NewTopic::new(TOPIC, 2, TopicReplication::Fixed(3))).unwrap();
    commit(&group_consumer(&nodes[0]), 1..2, "");
    let metadata = admin.client.inner().fetch_metadata(Some("__consumer_offsets"), TIMEOUT).unwrap();
    let leader = metadata.topics()[0].partitions()[0].leader() as usize;
    let (first, second) = (&nodes[leader - 1], &nodes[leader % 3]);
    let mut stream = TcpStream::connect(first.bootstrap()).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut delete = |before_response: &dyn Fn()| {
        // `OffsetDelete` v0 with a null client ID, for group "g" and partition 0 of the topic.
        stream
            .write_all(b"\0\0\0\x21\0\x2f\0\0\0\0\0\0\xff\xff\0\x01g\0\0\0\x01\0\x06orders\0\0\0\x01\0\0\0\0")
            .unwrap();
        before_response();
        let mut length = [0; 4];
        stream.read_exact(&mut length).ok()?;
        let mut response = vec![0; u32::from_be_bytes(length) as usize];
        stream.read_exact(&mut response).unwrap();
        Some(i16::from_be_bytes([response[4], response[5]]))
    };
    assert_eq!(delete(&|| {}), Some(0));
    first.pause();
    eventually("the paused node is fenced", || sum(second, "corelane_nodes_fenced") > 0.0);
    commit(&group_consumer(second), 0..1, "");
    assert_ne!(delete(&|| first.resume()), Some(0));
}

/// A loop-mounted ext4 file system that can be frozen with `fsfreeze`.
struct FreezableDisk(tempfile::TempDir);

impl FreezableDisk {
    fn new() -> Result<Self, String> {
        let (image, disk) = (tempfile::NamedTempFile::new().unwrap(), tempfile::tempdir().unwrap());
        image.as_file().set_len(4 << 30).unwrap();
        mounts::FileSystem::selected().make(image.path(), &[])?;
        mounts::mount(image.path(), disk.path()).map(|()| Self(disk))
    }
}

impl Drop for FreezableDisk {
    fn drop(&mut self) {
        let _ = mounts::run("fsfreeze", &["--unfreeze"], &[self.0.path()]);
        let _ = mounts::run("umount", &["--lazy"], &[self.0.path()]);
    }
}

#[test]
fn leader_steps_down_when_epoch_start_marker_write_hangs() {
    let disk = match FreezableDisk::new() {
        Ok(disk) => disk,
        Err(reason) => return assert!(std::env::var_os("REQUIRE_LOOP").is_none(), "{reason}"),
    };
    let log_dir_setting = format!("commit.log.dir={}/logs", disk.0.path().display());
    let nodes: [Broker; 3] =
        Broker::launch_cluster(|node| Vec::from_iter((node == 0).then(|| log_dir_setting.clone())));
    // Rebind the disk so that it is dropped, and thus thawed, before the nodes are killed.
    let frozen = disk;
    nodes.iter().for_each(Broker::wait_ready);
    mounts::run("fsfreeze", &["--freeze"], &[frozen.0.path()]).unwrap();
    let sent = create_and_fill_on(&nodes[1], &[1, 2, 3], 10);
    assert_topic_contains(nodes[1].bootstrap(), TOPIC, 1, &sent);
}
