//! Tests a node on four ext4 file systems on loop devices, one of which fills up, fails, hangs or is unmounted.
//!
//! The tests need root, `mkfs.ext4`, `losetup` and `fsfreeze`.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests should panic on unexpected errors")]

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;
use testkit::admin::Admin;
use testkit::client::Client;
use testkit::disks::{SMALL_COMMIT_LOG, await_states, join, partitions_where, produce, replace};
use testkit::mounts::{FileSystem, mount, run, unmount};
use testkit::records::{Record, assert_topic_contains, send};
use testkit::{Broker, eventually};
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchTopic};

const TOPIC: &str = "orders";
/// The disk that has the fault. It holds the partition with the same number.
const VICTIM: usize = 3;
const DISK_BYTES: u64 = 64 << 20;

/// Four mounted disks. The image of the victim is on a file system of its own, and freezing that hangs the device.
struct Machine {
    root: TempDir,
    dirs: [PathBuf; 4],
}

/// Thaws a file system when dropped. A broker cannot exit until then.
struct Frozen(PathBuf);

impl Machine {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let machine =
            Self { dirs: std::array::from_fn(|disk| root.path().join(format!("disk{disk}"))), root };
        mount_new(&machine.root.path().join("outer.img"), &machine.outer(), 2 * DISK_BYTES);
        (0..4).for_each(|disk| mount_new(&machine.image(disk), &machine.dirs[disk], DISK_BYTES));
        machine
    }

    fn outer(&self) -> PathBuf {
        self.root.path().join("outer")
    }

    fn image(&self, disk: usize) -> PathBuf {
        if disk == VICTIM { self.outer().join("victim.img") } else { self.dirs[disk].with_extension("img") }
    }

    fn start(&self) -> (Broker, Vec<Record>) {
        let settings = [SMALL_COMMIT_LOG, "cores=4", "free.bytes.min=8388608", "log.dir.io.timeout.ms=8000"];
        let broker = Broker::spawn_in(Some(Path::new(&join(&self.dirs))), &[], &settings);
        Admin::new(&broker).create_named(TOPIC, 4);
        let records = produce(&broker, TOPIC, 0..4);
        (broker, records)
    }

    fn hang(&self) -> Frozen {
        run("fsfreeze", &["--freeze"], &[&self.outer()]).unwrap();
        Frozen(self.outer())
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        for dir in self.dirs.iter().chain([&self.outer()]) {
            let _ = run("umount", &["--lazy"], &[dir]);
        }
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        let _ = run("fsfreeze", &["--unfreeze"], &[&self.0]);
    }
}

fn mount_new(image: &Path, dir: &Path, bytes: u64) {
    let _ = fs::remove_file(image);
    File::create(image).unwrap().set_len(bytes).unwrap();
    fs::create_dir_all(dir).unwrap();
    FileSystem::Ext4
        .make(image, &["-b", "4096"])
        .and_then(|()| mount(image, dir))
        .expect("this test needs root and loop devices");
}

/// Checks that the victim is offline, and that everything else works. Returns the records that it has produced.
fn assert_only_victim_is_offline(broker: &Broker) -> Vec<Record> {
    await_states(broker, &["online", "online", "online", "offline"]);
    eventually("one partition has no leader", || {
        partitions_where(broker, TOPIC, |partition| partition.leader_id < 0) == [3]
    });
    let admin = Admin::new(broker);
    let other = admin.create("other", 4);
    assert_topic_contains(broker.bootstrap(), &other, 4, &produce(broker, &other, 0..4));
    admin.delete(&other).unwrap();
    produce(broker, TOPIC, 0..3)
}

fn assert_victim_rejects_writes(broker: &Broker, topic: &str) {
    let outcomes = send(broker.bootstrap(), topic, &[("retries", "0")], &mut [Record::new(3, vec![1])]);
    assert_eq!(outcomes, [Err(rdkafka::error::RDKafkaErrorCode::KafkaStorageError)]);
}

#[test]
fn full_disk_rejects_only_its_own_writes_and_recovers() {
    let machine = Machine::new();
    let (broker, mut records) = machine.start();
    let filler = machine.dirs[VICTIM].join("filler");
    fs::write(&filler, vec![0; DISK_BYTES as usize]).unwrap_err();
    await_states(&broker, &["online", "online", "online", "read-only"]);
    assert_victim_rejects_writes(&broker, TOPIC);
    records.extend(produce(&broker, TOPIC, 0..3));
    fs::remove_file(filler).unwrap();
    await_states(&broker, &["online"; 4]);
    records.extend(produce(&broker, TOPIC, 0..4));
    assert_topic_contains(broker.bootstrap(), TOPIC, 4, &records);
}

#[test]
fn hung_disk_does_not_stall_the_others() {
    let machine = Machine::new();
    let (mut broker, mut records) = machine.start();
    Admin::new(&broker).create_named("to-delete", 4);
    let frozen = machine.hang();
    records.extend(produce(&broker, TOPIC, 0..3));
    assert_victim_rejects_writes(&broker, "to-delete");
    broker.await_log("has not completed within log.dir.io.timeout.ms");
    Admin::new(&broker).delete("to-delete").unwrap();
    records.extend(assert_only_victim_is_offline(&broker));
    drop(frozen);
    broker.stop();
    broker.restart();
    assert_topic_contains(broker.bootstrap(), TOPIC, 4, &records);
}

#[test]
fn fetch_stops_waiting_for_a_hung_disk() {
    let machine = Machine::new();
    let ((mut broker, _), dir) = (machine.start(), &machine.dirs[VICTIM]);
    broker.stop();
    // Remounting empties the page cache.
    unmount(dir).and_then(|()| mount(&machine.image(VICTIM), dir)).unwrap();
    broker.restart();
    let _frozen = machine.hang();
    // Reads hang once they queue behind a probe write.
    std::thread::sleep(std::time::Duration::from_secs(3));
    let from_start =
        |partition| FetchPartition { partition, partition_max_bytes: 1 << 20, ..Default::default() };
    let topic =
        FetchTopic { topic: TOPIC.into(), partitions: [0, 3].map(from_start).into(), ..Default::default() };
    let request = FetchRequest { max_bytes: 1 << 20, topics: vec![topic], ..Default::default() };
    let response = Client::connect(broker.bootstrap()).call(4, &request);
    assert!(
        response.responses[0].partitions.iter().map(|partition| partition.error_code == 0).eq([true, false])
    );
}

#[test]
fn node_starts_with_a_hung_disk() {
    let machine = Machine::new();
    let (mut broker, _) = machine.start();
    broker.stop();
    let _frozen = machine.hang();
    broker.restart();
    assert_only_victim_is_offline(&broker);
}

#[test]
fn failed_disk_is_unmounted_and_replaced() {
    let machine = Machine::new();
    let ((mut broker, mut records), dir) = (machine.start(), &machine.dirs[VICTIM]);
    // Every request to a device without capacity fails.
    let device = Command::new("findmnt").args(["-n", "-o", "SOURCE"]).arg(dir).output().unwrap().stdout;
    File::create(machine.image(VICTIM)).unwrap();
    run("losetup", &["--set-capacity", str::from_utf8(&device).unwrap().trim()], &[]).unwrap();
    records.extend(assert_only_victim_is_offline(&broker));
    broker.stop();
    broker.restart();
    records.extend(assert_only_victim_is_offline(&broker));
    broker.stop();
    unmount(dir).unwrap();
    broker.restart();
    records.extend(assert_only_victim_is_offline(&broker));
    assert!(fs::read_dir(dir).unwrap().next().is_none());

    mount_new(&machine.image(VICTIM), dir, DISK_BYTES);
    replace(&machine.dirs, VICTIM, "--allow-data-loss").unwrap();
    broker.stop();
    broker.restart();
    records.retain(|record| record.partition != 3);
    records.extend(produce(&broker, TOPIC, 0..4));
    assert_topic_contains(broker.bootstrap(), TOPIC, 4, &records);
}
