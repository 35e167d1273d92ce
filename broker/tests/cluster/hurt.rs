//! One replica is worse off than the others: its disk gives errors or is full, it is damaged where it must be cut, it has slept.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use rdkafka::admin::{NewTopic, TopicReplication};
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer as _};
use rdkafka::{Offset, TopicPartitionList};

use crate::changes::{done, first_segment, write};
use crate::support::Broker;
use crate::support::admin::{Admin, eventually};
use crate::support::faults::Faults;
use crate::support::figures::sum;
use crate::support::mounts;
use crate::support::records::{
    PATIENCE, Record, assert_same, assert_topic_holds, client_config, poll, send_all,
};
use crate::{QUICK, TOPIC, ask, ready};

/// One partition, of which each megabyte is a segment.
fn filled_on(asked: &Broker, nodes: &[i32], records: usize) -> Vec<Record> {
    let (replicas, mut sent) = ([nodes], Vec::new());
    let topic =
        NewTopic::new(TOPIC, 1, TopicReplication::Variable(&replicas)).set("segment.bytes", "1048576");
    Admin::new(asked).try_create(&topic).unwrap();
    write(asked, TOPIC, (1, records), &mut sent);
    sent
}

fn stored(node: &Broker) -> f64 {
    sum(node, "corelane_stored_bytes")
}

fn member(node: &Broker) -> BaseConsumer {
    let settings = [("group.id", "g"), ("socket.timeout.ms", "1000")];
    client_config(node.bootstrap(), &[&QUICK[..], &settings].concat()).create().unwrap()
}

fn commit(member: &BaseConsumer, partitions: std::ops::Range<i32>, metadata: &str) {
    let mut positions = TopicPartitionList::new();
    for partition in partitions {
        let mut position = positions.add_partition(TOPIC, partition);
        position.set_offset(Offset::Offset(5)).unwrap();
        position.set_metadata(metadata);
    }
    eventually("it is committed", || member.commit(&positions, CommitMode::Sync).is_ok());
}

#[test]
fn what_a_leader_cannot_read_is_read_from_another() {
    let (disks, mut made) = ([(); 3].map(|()| Faults::none()), 0..);
    let behind = |port| (port, disks[made.next().unwrap()].env());
    let mut nodes: [Broker; 3] =
        Broker::launch_behind(behind, &["leader.imbalance.check.interval.seconds=1"]);
    nodes.iter().for_each(Broker::wait_ready);
    let sent = filled_on(&nodes[0], &[1, 2, 3], 300);
    nodes[0].stop();
    nodes[0].restart();
    let leads = || ask(&nodes[1], &["status"]).1.lines().nth(1).is_some_and(|line| line.contains("leads 1"));
    eventually("it leads again", || ask(&nodes[1], &["wait"]).0 == 0 && leads());
    disks[0].set(&[&format!("read {} EIO", first_segment(&nodes[0]))]);
    assert_topic_holds(nodes[1].bootstrap(), TOPIC, 1, &sent);
    nodes[0].await_said("a damaged replica is given up");
    let mean =
        |time, count| nodes.iter().map(|node| sum(node, time) / sum(node, count).max(1.0)).sum::<f64>();
    let election = mean("corelane_elections_seconds_total", "corelane_leaderships_begun_total");
    let frame = mean("corelane_replication_frames_seconds_total", "corelane_replication_frames_total");
    assert!([election, frame].iter().all(|seconds| (1e-5..20.0).contains(seconds)), "{election} {frame}");
}

#[test]
fn a_follower_in_which_a_consumer_of_its_rack_finds_damage_is_filled_anew() {
    let mut nodes: [Broker; 3] = Broker::launch_cluster(|node| vec![format!("broker.rack=rack-{node}")]);
    nodes.iter().for_each(Broker::wait_ready);
    let sent = filled_on(&nodes[0], &[1, 2, 3], 300);
    done(&nodes[0], &["wait"]);
    eventually("it has all", || stored(&nodes[1]) > 3e5);
    nodes[1].stop();
    let segment = first_segment(&nodes[1]);
    let mut bytes = std::fs::read(&segment).unwrap();
    bytes[..1_000].fill(0);
    std::fs::write(&segment, bytes).unwrap();
    nodes[1].restart();
    done(&nodes[0], &["wait"]);
    eventually("all are in touch", || {
        nodes.iter().all(|node| sum(node, "corelane_shards_out_of_touch") < 1.0)
    });
    let settings = [("group.id", "near"), ("enable.auto.commit", "false"), ("client.rack", "rack-1")];
    let consumer: BaseConsumer = client_config(nodes[0].bootstrap(), &settings).create().unwrap();
    let mut all = TopicPartitionList::new();
    all.add_partition_offset(TOPIC, 0, Offset::Offset(0)).unwrap();
    consumer.assign(&all).unwrap();
    assert_same(&sent, &poll(&consumer, sent.len()));
    eventually("it is filled anew", || !std::path::Path::new(&segment).exists());
}

#[test]
fn a_follower_that_is_damaged_where_it_must_be_cut_is_filled_anew() {
    let mut nodes: [Broker; 5] = ready(&[]);
    let mut sent = filled_on(&nodes[0], &[1, 4, 5], 10);
    done(&nodes[0], &["wait"]);
    nodes[3..].iter_mut().for_each(Broker::kill);
    send_all(nodes[0].bootstrap(), TOPIC, &[("acks", "1")], &mut [Record::new(0, b"uncommitted".to_vec())]);
    nodes[0].stop();
    let segment = first_segment(&nodes[0]);
    let mut bytes = std::fs::read(&segment).unwrap();
    let at = bytes.windows(11).position(|some| some == b"uncommitted").unwrap();
    bytes[at] ^= 1;
    std::fs::write(&segment, bytes).unwrap();
    nodes[3..].iter_mut().for_each(|node| node.relaunch(std::time::Duration::ZERO));
    nodes[3..].iter().for_each(Broker::wait_ready);
    write(&nodes[1], TOPIC, (1, 10), &mut sent);
    nodes[0].restart();
    eventually("it is filled anew", || !std::path::Path::new(&segment).exists());
    done(&nodes[1], &["wait"]);
    assert_topic_holds(nodes[1].bootstrap(), TOPIC, 1, &sent);
}

#[test]
fn a_new_leader_does_not_commit_damage_that_it_alone_has() {
    let mut nodes: [Broker; 3] = ready(&[]);
    let mut sent = filled_on(&nodes[0], &[1, 2], 10);
    done(&nodes[0], &["wait"]);
    nodes[1..].iter_mut().rev().for_each(Broker::kill);
    send_all(nodes[0].bootstrap(), TOPIC, &[("acks", "1")], &mut [Record::new(0, b"uncommitted".to_vec())]);
    nodes[0].stop();
    let segment = first_segment(&nodes[0]);
    let mut bytes = std::fs::read(&segment).unwrap();
    let at = bytes.windows(11).position(|some| some == b"uncommitted").unwrap();
    bytes[at] ^= 1;
    std::fs::write(&segment, bytes).unwrap();
    nodes[2].relaunch(std::time::Duration::ZERO);
    nodes[0].restart();
    // Time to go on alone, which it must not.
    std::thread::sleep(std::time::Duration::from_secs(4));
    nodes[1].restart();
    write(&nodes[1], TOPIC, (1, 10), &mut sent);
    assert_topic_holds(nodes[1].bootstrap(), TOPIC, 1, &sent);
}

#[test]
fn a_follower_whose_disk_is_full_gets_room_by_a_deletion() {
    let [first, _second, mut third] = ready(&[]);
    let mut sent = filled_on(&first, &[1, 2, 3], 4_000);
    eventually("it has all", || stored(&third) > 4e6);
    third.stop();
    third.set("free.bytes.min=1000000000000000");
    third.restart();
    write(&first, TOPIC, (1, 1), &mut sent);
    third.await_said("a replica cannot follow its leader");
    Admin::new(&first).delete_records(TOPIC, 0, 3_900).unwrap();
    eventually("it has removed segments", || stored(&third) < 2.5e6);
}

#[test]
fn followers_of_groups_keep_little_more_than_their_leader() {
    let nodes: [Broker; 3] = ready(&["offsets.topic.num.partitions=1"]);
    Admin::new(&nodes[0]).try_create(&NewTopic::new(TOPIC, 20, TopicReplication::Fixed(1))).unwrap();
    let (member, long) = (member(&nodes[0]), "x".repeat(4_000));
    (0..400).for_each(|_| commit(&member, 0..20, &long));
    eventually("all have little of 32 MB", || nodes.iter().all(|node| stored(node) < 20e6));
}

#[test]
fn a_coordinator_that_has_slept_does_not_say_that_a_position_is_deleted() {
    let nodes: [Broker; 3] = ready(&["offsets.topic.num.partitions=1"]);
    let admin = Admin::new(&nodes[0]);
    admin.try_create(&NewTopic::new(TOPIC, 2, TopicReplication::Fixed(3))).unwrap();
    commit(&member(&nodes[0]), 1..2, "");
    let told = admin.client.inner().fetch_metadata(Some("__consumer_offsets"), PATIENCE).unwrap();
    let leader = told.topics()[0].partitions()[0].leader() as usize;
    let (first, second) = (&nodes[leader - 1], &nodes[leader % 3]);
    let mut asker = TcpStream::connect(first.bootstrap()).unwrap();
    asker.set_read_timeout(Some(PATIENCE)).unwrap();
    let mut delete = |before_answer: &dyn Fn()| {
        // OffsetDelete 0 without a client id: group g, partition 0 of the topic.
        asker
            .write_all(b"\0\0\0\x21\0\x2f\0\0\0\0\0\0\xff\xff\0\x01g\0\0\0\x01\0\x06orders\0\0\0\x01\0\0\0\0")
            .unwrap();
        before_answer();
        let mut length = [0; 4];
        asker.read_exact(&mut length).ok()?;
        let mut answer = vec![0; u32::from_be_bytes(length) as usize];
        asker.read_exact(&mut answer).unwrap();
        Some(i16::from_be_bytes([answer[4], answer[5]]))
    };
    assert_eq!(delete(&|| {}), Some(0));
    first.freeze();
    eventually("it is fenced", || sum(second, "corelane_nodes_fenced") > 0.0);
    commit(&member(second), 0..1, "");
    assert_ne!(delete(&|| first.thaw()), Some(0));
}

/// A file system that can be frozen.
struct OwnDisk(tempfile::TempDir);

impl OwnDisk {
    fn new() -> Result<Self, String> {
        let (image, disk) = (tempfile::NamedTempFile::new().unwrap(), tempfile::tempdir().unwrap());
        image.as_file().set_len(4 << 30).unwrap();
        mounts::make_ext4(image.path(), &[])?;
        mounts::mount(image.path(), disk.path()).map(|()| Self(disk))
    }
}

impl Drop for OwnDisk {
    fn drop(&mut self) {
        let _ = mounts::run("fsfreeze", &["--unfreeze"], &[self.0.path()]);
        let _ = mounts::run("umount", &["--lazy"], &[self.0.path()]);
    }
}

#[test]
fn a_leader_whose_mark_hangs_gives_way() {
    let disk = match OwnDisk::new() {
        Ok(disk) => disk,
        Err(why) => return assert!(std::env::var_os("REQUIRE_LOOP").is_none(), "{why}"),
    };
    let own = format!("commit.log.dir={}/logs", disk.0.path().display());
    let nodes: [Broker; 3] = Broker::launch_cluster(|node| Vec::from_iter((node == 0).then(|| own.clone())));
    // It thaws before they are killed.
    let frozen = disk;
    nodes.iter().for_each(Broker::wait_ready);
    mounts::run("fsfreeze", &["--freeze"], &[frozen.0.path()]).unwrap();
    let sent = filled_on(&nodes[1], &[1, 2, 3], 10);
    assert_topic_holds(nodes[1].bootstrap(), TOPIC, 1, &sent);
}
