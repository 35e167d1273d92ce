//! Tests that a full disk is recoverable: `Produce` gets a retriable error, everything else keeps working,
//! and writes resume once space is freed.
//!
//! Some tests inject faults into the reactor's file layer, which any user can run. The others fill a
//! loop-mounted image to the last block, which needs root. `FILE_SYSTEM` selects ext4 or XFS for the tests that
//! need no feature of ext4. If the image cannot be mounted, they print a notice, or fail if `REQUIRE_LOOP` is
//! set, as it is in CI.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests should panic on unexpected errors")]

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use fastrand::Rng;
use rdkafka::admin::{AlterConfig, NewTopic, ResourceSpecifier, TopicReplication};
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer as _};
use rdkafka::error::RDKafkaErrorCode::{self, KafkaStorageError};
use testkit::admin::Admin;
use testkit::faults::Faults;
use testkit::metrics::sum;
use testkit::mounts::{FileSystem, LoopDisk, run, unmount};
use testkit::queue_workload::QueueWorkload;
use testkit::records::{DeliveryOutcome, Record, assert_topic_contains, client_config, random_bytes, send};
use testkit::{Broker, eventually, eventually_within, program, run_to_exit, serve_command};

/// Producer settings without retries, which would hide a rejection.
const NO_RETRIES: [(&str, &str); 3] = [("acks", "all"), ("retries", "0"), ("batch.num.messages", "50")];
const TIMEOUT: Duration = Duration::from_secs(30);
/// Time allowed for a remedy to free space.
const MAX_RECOVERY_TIME: Duration = Duration::from_secs(15);

fn records(random: &mut Rng, count: i32, bytes: usize) -> Vec<Record> {
    (0..count).map(|_| Record::new(0, random_bytes(random, bytes))).collect()
}

/// The acknowledged records of one topic.
#[derive(Default)]
struct Acknowledged(Vec<Record>);

impl Acknowledged {
    /// Produces `records` and remembers the acknowledged ones. Returns the errors of the others.
    fn produce(&mut self, broker: &Broker, topic: &str, records: Vec<Record>) -> Vec<RDKafkaErrorCode> {
        let mut records = records;
        let results = send(broker.bootstrap(), topic, &NO_RETRIES, &mut records);
        let is_ok = |result: &DeliveryOutcome| result.is_ok();
        self.0.extend(
            records.into_iter().zip(&results).filter(|(_, result)| is_ok(result)).map(|(record, _)| record),
        );
        results.into_iter().filter_map(Result::err).collect()
    }

    fn assert_stored(&self, broker: &Broker, topic: &str) {
        assert_topic_contains(broker.bootstrap(), topic, 1, &self.0);
    }
}

/// Produces until writes are rejected twice in a row. The first rejection can end by itself, because bytes that are
/// being written back count both as dirty and as used.
fn fill(broker: &Broker, topic: &str, acknowledged: &mut Acknowledged, random: &mut Rng) {
    let deadline = Instant::now() + Duration::from_secs(120);
    let mut was_rejected = false;
    loop {
        assert!(Instant::now() < deadline, "the disk never filled up\n{}", broker.log_tail());
        let rejected = acknowledged.produce(broker, topic, records(random, 100, 40_000));
        if !rejected.is_empty() {
            assert!(rejected.iter().all(|code| *code == KafkaStorageError), "{rejected:?}");
            if was_rejected && rejected.len() == 100 {
                return;
            }
            std::thread::sleep(Duration::from_millis(500));
        }
        was_rejected = !rejected.is_empty();
    }
}

fn assert_rejected(broker: &Broker, topic: &str, acknowledged: &mut Acknowledged, random: &mut Rng) {
    let rejected = acknowledged.produce(broker, topic, records(random, 3, 100));
    assert_eq!(rejected, [KafkaStorageError; 3], "{}", broker.log_tail());
}

/// Asserts that a group, even a new one, can consume and commit offsets.
fn assert_group_can_commit(broker: &Broker, topic: &str, group: &str) {
    let settings = [("group.id", group), ("auto.offset.reset", "earliest"), ("enable.auto.commit", "false")];
    let consumer: BaseConsumer = client_config(broker.bootstrap(), &settings).create().unwrap();
    consumer.subscribe(&[topic]).unwrap();
    let deadline = Instant::now() + TIMEOUT;
    let message = loop {
        assert!(Instant::now() < deadline, "group {group} received no records\n{}", broker.log_tail());
        if let Some(Ok(message)) = consumer.poll(Duration::from_millis(100)) {
            break message;
        }
    };
    consumer.commit_message(&message, CommitMode::Sync).unwrap();
}

/// Waits until writes succeed again, without a restart.
fn await_resumed(broker: &Broker, topic: &str, acknowledged: &mut Acknowledged, random: &mut Rng) {
    eventually_within(TIMEOUT, "writes resume", || {
        acknowledged.produce(broker, topic, records(random, 1, 100)).is_empty()
    });
}

#[test]
fn produce_fails_on_enospc_or_edquot_and_then_resumes() {
    let faults = Faults::none();
    let settings = ["dirty.bytes=1048576", "commit.log.bytes=8388608", "log.segment.bytes=1048576"];
    let mut broker = Broker::spawn_in(None, &faults.env(), &settings);
    broker.await_log("fault rules of");
    let admin = Admin::new(&broker);
    let topic = admin.create("quota", 1);
    let mut random = Rng::with_seed(11);
    let mut acknowledged = Acknowledged::default();
    acknowledged.produce(&broker, &topic, records(&mut random, 20, 10_000));

    faults.set(&["write */topics/* EDQUOT", "allocate * EDQUOT", "write */checkpoint-* ENOSPC"]);
    fill(&broker, &topic, &mut acknowledged, &mut random);
    acknowledged.assert_stored(&broker, &topic);
    assert!(!broker.log().contains("partition is offline"), "{}", broker.log_tail());

    faults.set(&[]);
    await_resumed(&broker, &topic, &mut acknowledged, &mut random);
    // Batches that fit only after the commit log has grown must resume too.
    let deadline = Instant::now() + TIMEOUT;
    while !acknowledged.produce(&broker, &topic, records(&mut random, 100, 40_000)).is_empty() {
        assert!(Instant::now() < deadline, "large batches did not resume\n{}", broker.log_tail());
    }
    acknowledged.assert_stored(&broker, &topic);

    faults.set(&["write */topics/* ENOSPC"]);
    fill(&broker, &topic, &mut acknowledged, &mut random);
    broker.kill();
    broker.restart();
    acknowledged.assert_stored(&broker, &topic);
    faults.set(&[]);
    await_resumed(&broker, &topic, &mut acknowledged, &mut random);
    acknowledged.assert_stored(&broker, &topic);
}

#[test]
fn metadata_change_fails_on_full_disk_and_later_succeeds() {
    let faults = Faults::none();
    let broker = Broker::spawn_in(None, &faults.env(), &[]);
    let admin = Admin::new(&broker);
    faults.set(&["write */metadata/* ENOSPC"]);
    assert_eq!(
        admin.try_create(&NewTopic::new("refused", 1, TopicReplication::Fixed(1))),
        Err(KafkaStorageError)
    );
    faults.set(&[]);
    admin.create("again", 1);
}

/// The ways to free space that `docs/troubleshoot/disk-full.md` recommends.
#[derive(Clone, Copy, Debug)]
enum Remedy {
    TopicDelete,
    DeleteRecords,
    RetentionMs,
    RetentionBytes,
    LargerDisk,
}

impl Remedy {
    const ALL: [Remedy; 5] = [
        Remedy::DeleteRecords,
        Remedy::RetentionMs,
        Remedy::RetentionBytes,
        Remedy::TopicDelete,
        Remedy::LargerDisk,
    ];

    /// Applies the remedy as an operator would, with the CLI or an admin client. Returns an error if it
    /// cannot be applied in this environment.
    fn apply(
        self,
        broker: &Broker,
        admin: &Admin,
        disk: &LoopDisk,
        topic: &str,
        end: i64,
    ) -> Result<(), String> {
        match self {
            Remedy::TopicDelete => {
                let program = program();
                run(program, &["topic", "delete", topic, "--server", broker.bootstrap()], &[])?;
            }
            Remedy::DeleteRecords => admin.delete_records(topic, 0, end).unwrap(),
            Remedy::RetentionMs => alter(admin, topic, "retention.ms", "1000"),
            Remedy::RetentionBytes => alter(admin, topic, "retention.bytes", "1000000"),
            Remedy::LargerDisk => disk.enlarge(400 << 20)?,
        }
        Ok(())
    }
}

fn alter(admin: &Admin, topic: &str, key: &str, value: &str) {
    let change = AlterConfig::new(ResourceSpecifier::Topic(topic)).set(key, value);
    let altered = admin.wait(admin.client.alter_configs([&change], &admin.options)).unwrap();
    altered.into_iter().next().unwrap().unwrap();
}

/// Uses the default segment size, which the broker reduces automatically on a small disk.
#[test]
fn each_documented_remedy_frees_space_without_restart() {
    let Some(disk) = LoopDisk::mount(128 << 20) else { return };
    let settings = ["free.bytes.min=16777216", "dirty.bytes=4194304", "commit.log.bytes=16777216"];
    let broker = Broker::spawn_in(Some(&disk.path().join("data")), &[], &settings);
    let admin = Admin::new(&broker);
    let mut random = Rng::with_seed(7);
    // Use one topic per shard, because each shard checks free space independently.
    let (other, another) = (admin.create("other", 1), admin.create("another", 1));
    for remedy in Remedy::ALL {
        let topic = admin.create("full", 1);
        let mut acknowledged = Acknowledged::default();
        fill(&broker, &topic, &mut acknowledged, &mut random);
        fill(&broker, &other, &mut Acknowledged::default(), &mut random);
        fill(&broker, &another, &mut Acknowledged::default(), &mut random);
        let applied = Instant::now();
        if let Err(reason) = remedy.apply(&broker, &admin, &disk, &topic, acknowledged.0.len() as i64) {
            assert!(matches!(remedy, Remedy::LargerDisk), "{remedy:?}: {reason}");
            eprintln!("\nNOT TESTED: growing a mounted file system: {reason}\n");
            continue;
        }
        await_resumed(&broker, &other, &mut Acknowledged::default(), &mut random);
        await_resumed(&broker, &another, &mut Acknowledged::default(), &mut random);
        println!("{remedy:?}: writes resumed after {:?}", applied.elapsed());
        assert!(applied.elapsed() < MAX_RECOVERY_TIME, "{remedy:?} took {:?}", applied.elapsed());
        if !matches!(remedy, Remedy::TopicDelete) {
            admin.delete(&topic).unwrap();
        }
    }
}

/// The group and the share state topic are new. The load generator's own records are rejected until its consumers
/// have accepted enough of the backlog.
#[test]
fn acknowledgements_on_a_full_disk_free_space_with_retention_consumed() {
    let Some(disk) = LoopDisk::mount(128 << 20) else { return };
    let settings = ["free.bytes.min=16777216", "dirty.bytes=4194304", "commit.log.bytes=16777216"];
    let mut broker = Broker::spawn_in(Some(&disk.path().join("data")), &[], &settings);
    let admin = Admin::new(&broker);
    let topic = admin.create("jobs", 1);
    alter(&admin, &topic, "retention.consumed", "true");
    let (mut backlog, mut random) = (Acknowledged::default(), Rng::with_seed(8));
    fill(&broker, &topic, &mut backlog, &mut random);
    assert_rejected(&broker, &topic, &mut backlog, &mut random);
    let free_bytes = || reactor::fs::free_space(&disk.path()).unwrap();
    let free_bytes_when_full = free_bytes();

    let args = format!("--topic {topic} --group workers --records 100 --size 100 --consumers 2");
    assert_eq!(QueueWorkload::start(&broker, &args).verify()["foreign"], backlog.0.len());
    let backlog_bytes = backlog.0.len() as u64 * 40_000;
    eventually("most of the backlog is freed", || free_bytes() > free_bytes_when_full + backlog_bytes / 2);

    broker.kill();
    broker.restart();
    assert_eq!(QueueWorkload::start(&broker, &args).verify()["foreign"], 0);
}

#[test]
fn free_space_reserve_applies_to_separate_topics_disk() {
    let Some(disk) = LoopDisk::mount(96 << 20) else { return };
    let mut broker = Broker::spawn(&["free.bytes.min=33554432", "dirty.bytes=4194304"]);
    broker.stop();
    let topics = broker.data_dir().join("topics");
    fs::remove_dir(&topics).unwrap();
    std::os::unix::fs::symlink(disk.path(), &topics).unwrap();
    broker.restart();
    let topic = Admin::new(&broker).create("full", 1);
    fill(&broker, &topic, &mut Acknowledged::default(), &mut Rng::with_seed(3));
    assert!(reactor::fs::free_space(&disk.path()).unwrap() >= 16 << 20);
    assert_group_can_commit(&broker, &topic, "readers");

    // Simulate the disk not being mounted.
    broker.kill();
    fs::remove_file(&topics).unwrap();
    fs::create_dir(&topics).unwrap();
    let output = broker.try_restart().unwrap_err();
    assert!(output.contains("which is not mounted"), "{output}");
}

#[test]
fn ext4_inline_data_files_survive_remount() {
    let Some(disk) = LoopDisk::mount_with(FileSystem::Ext4, 256 << 20, &["-O", "inline_data", "-I", "1024"])
    else {
        return;
    };
    let mut broker = Broker::spawn_in(Some(&disk.path().join("data")), &[], &["commit.log.bytes=16777216"]);
    let topic = Admin::new(&broker).create("kept", 1);
    let (mut acknowledged, mut random) = (Acknowledged::default(), Rng::with_seed(5));
    for _ in 0..2 {
        assert_eq!(acknowledged.produce(&broker, &topic, records(&mut random, 5, 10)), []);
        broker.stop();
        disk.remount("defaults");
        broker.restart();
        acknowledged.assert_stored(&broker, &topic);
    }
}

#[test]
fn shard_on_dedicated_disk_can_be_removed_and_added() {
    let Some(disk) = LoopDisk::mount(256 << 20) else { return };
    let mut broker = Broker::spawn(&["cores=1", "commit.log.bytes=16777216"]);
    let topic = Admin::new(&broker).create("kept", 1);
    broker.stop();
    let shard = broker.data_dir().join("shard-1");
    fs::create_dir(&shard).unwrap();
    run("mount", &["--bind"], &[&disk.path(), &shard]).unwrap();
    let (mut acknowledged, mut random) = (Acknowledged::default(), Rng::with_seed(5));
    for (incarnation, cores) in [2, 1, 2, 1, 2].into_iter().enumerate() {
        if incarnation == 3 && FileSystem::selected() == FileSystem::Ext4 {
            fs::remove_dir(shard.join("lost+found")).unwrap();
        }
        broker.set_cores(cores);
        broker.restart();
        assert_eq!(shard.join("ring-0.log").exists(), cores == 2, "{}", broker.log_tail());
        assert_eq!(acknowledged.produce(&broker, &topic, records(&mut random, 5, 100)), []);
        acknowledged.assert_stored(&broker, &topic);
        broker.stop();
    }
    unmount(&shard).unwrap();
}

#[test]
fn commit_log_growth_does_not_consume_freed_space() {
    let Some(disk) = LoopDisk::mount(160 << 20) else { return };
    let settings = ["cores=1", "free.bytes.min=16777216", "dirty.bytes=4194304"];
    let broker = Broker::spawn_in(Some(&disk.path().join("data")), &[], &settings);
    let admin = Admin::new(&broker);
    let mut random = Rng::with_seed(9);
    for round in 0..6 {
        let topic = admin.create("full", 1);
        let mut acknowledged = Acknowledged::default();
        await_resumed(&broker, &topic, &mut acknowledged, &mut random);
        fill(&broker, &topic, &mut acknowledged, &mut random);
        let megabytes = acknowledged.0.len() / 25;
        assert!(megabytes >= 32, "only {megabytes} MB of records fit after {round} deletions");
        admin.delete(&topic).unwrap();
    }
}

#[test]
fn disabled_retention_deletes_nothing_even_on_full_disk() {
    let Some(disk) = LoopDisk::mount(64 << 20) else { return };
    let settings = [
        "cores=1",
        "free.bytes.min=16777216",
        "log.retention.check.interval.ms=10",
        "storage.retention=false",
    ];
    let mut broker = Broker::spawn_in(Some(&disk.path().join("data")), &[], &settings);
    let admin = Admin::new(&broker);
    let topic = admin.create("old", 1);
    alter(&admin, &topic, "retention.ms", "1");
    let mut acknowledged = Acknowledged::default();
    fill(&broker, &topic, &mut acknowledged, &mut Rng::with_seed(4));
    acknowledged.assert_stored(&broker, &topic);
    broker.stop();
    broker.set("storage.retention=true");
    broker.restart();
    broker.await_log("retention deleted segments");
}

#[test]
fn incremental_segment_freeing_spares_linked_and_open_files() {
    const UNLINKED_BYTES: &str = "corelane_unlinked_bytes";
    const FREED_BYTES: &str = "corelane_freed_in_steps_bytes_total";
    let Some(disk) = LoopDisk::mount(512 << 20) else { return };
    disk.remount("discard");
    let settings = ["free.bytes.min=8388608", "commit.log.bytes=16777216", "log.segment.bytes=7000000"];
    let mut broker = Broker::spawn_in(Some(&disk.path().join("data")), &[], &settings);
    let topic = Admin::new(&broker).create("old", 1);
    Acknowledged::default().produce(&broker, &topic, records(&mut Rng::with_seed(1), 600, 40_000));
    broker.stop();
    broker.restart();
    let paths = |dir: PathBuf| fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let files = paths(broker.data_dir().join("topics")).flat_map(paths);
    let mut segments: Vec<PathBuf> = files.filter(|path| path.extension().unwrap() == "log").collect();
    segments.sort();
    let [linked, open, unreferenced] = [0, 1, 2].map(|index| fs::read(&segments[index]).unwrap());
    let link = disk.path().join("link");
    fs::hard_link(&segments[0], &link).unwrap();
    let mut reader = File::open(&segments[1]).unwrap();
    Admin::new(&broker).delete_records(&topic, 0, 599).unwrap();
    broker.await_log("deleted records at a client's request");
    eventually("the unreferenced segment is freed", || {
        sum(&broker, FREED_BYTES) as usize >= unreferenced.len()
    });
    assert!(segments[..3].iter().all(|path| !path.exists()));
    assert_eq!(sum(&broker, UNLINKED_BYTES) as usize, linked.len() + open.len());
    let mut contents = Vec::new();
    reader.read_to_end(&mut contents).unwrap();
    assert!(contents == open);
    drop(reader);
    eventually("the closed segment is freed", || {
        sum(&broker, FREED_BYTES) as usize == unreferenced.len() + open.len()
    });
    write_filler(&disk.path());
    eventually("all unlinked segments are released on a full disk", || sum(&broker, UNLINKED_BYTES) < 1.0);
    assert!(fs::read(&link).unwrap() == linked);
}

/// Writes a file in `dir` until its disk is completely full, and returns its path.
fn write_filler(dir: &Path) -> PathBuf {
    let path = dir.join("filler");
    let mut file = File::create(&path).unwrap();
    for length in [1 << 20, 4096, 512] {
        while file.write_all(&vec![7; length]).is_ok() {}
    }
    // The file system may still reject data that the page cache accepted.
    let _ = file.sync_all();
    path
}

#[test]
fn completely_full_disk_loses_nothing_and_recovers() {
    let Some(disk) = LoopDisk::mount(256 << 20) else { return };
    fill_completely_and_recover(&disk);
}

/// ext4 supports `fallocate` only for files with extents.
#[test]
fn completely_full_disk_without_fallocate_loses_nothing_and_recovers() {
    let Some(disk) = LoopDisk::mount_with(FileSystem::Ext4, 256 << 20, &["-O", "^extent,^64bit"]) else {
        return;
    };
    assert!(!reactor::fs::probe(&disk.path()).unwrap().fallocate);
    fill_completely_and_recover(&disk);
}

#[test]
fn new_node_on_a_small_disk_fails_check_and_start() {
    // XFS has no file system of this size.
    let Some(disk) = LoopDisk::mount_with(FileSystem::Ext4, 8 << 20, &[]) else { return };
    for options in [&["--check"][..], &[]] {
        let output = run_to_exit(serve_command(&disk.path(), &[]).args(options));
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains("but a new node needs"), "{error}");
    }
}

/// ramfs has neither `O_DIRECT` nor `fallocate`, and reports no free space.
#[test]
fn ramfs_works_with_warnings_unless_a_setting_forbids_it() {
    // The loop device shows that mounting is allowed. Dropping the disk unmounts its replacement.
    let Some(disk) = LoopDisk::mount(16 << 20) else { return };
    unmount(&disk.path()).unwrap();
    run("mount", &["-t", "ramfs", "ramfs"], &[&disk.path()]).unwrap();
    let mut broker = Broker::spawn_in(Some(&disk.path().join("data")), &[], &["dirty.bytes=1048576"]);
    assert!(
        ["O_DIRECT", "fallocate"]
            .iter()
            .all(|name| broker.log().contains(&format!("file system without {name}")))
    );
    let (topic, mut acknowledged) = (Admin::new(&broker).create("kept", 1), Acknowledged::default());
    assert_eq!(acknowledged.produce(&broker, &topic, records(&mut Rng::with_seed(1), 100, 40_000)), []);
    broker.kill();
    broker.restart_with_cores(1);
    acknowledged.assert_stored(&broker, &topic);
    broker.stop();
    for (setting, remedy) in [
        ("storage.o_direct=true", "storage.o_direct=false"),
        ("storage.volatile=false", "storage.volatile=true"),
    ] {
        broker.set(setting);
        assert!(broker.try_restart().unwrap_err().contains(remedy));
    }
}

fn fill_completely_and_recover(disk: &LoopDisk) {
    let settings = [
        "free.bytes.min=33554432",
        "dirty.bytes=8388608",
        "commit.log.bytes=16777216",
        "commit.bypass.min.bytes=524288",
        "log.segment.bytes=4194304",
        "group.initial.rebalance.delay.ms=0",
    ];
    let data = disk.path().join("data");
    let mut broker = Broker::spawn_in(Some(&data), &[], &settings);
    let admin = Admin::new(&broker);
    let (kept, victim) = (admin.create("kept", 1), admin.create("victim", 1));
    let mut random = Rng::with_seed(5);
    let (mut kept_records, mut victim_records) = (Acknowledged::default(), Acknowledged::default());
    kept_records.produce(&broker, &kept, records(&mut random, 400, 40_000));

    // The broker's own records fill the disk up to the reserve.
    fill(&broker, &victim, &mut victim_records, &mut random);
    fill(&broker, &kept, &mut kept_records, &mut random);
    assert_rejected(&broker, &kept, &mut kept_records, &mut random);
    assert!(
        sum(&broker, "corelane_commit_log_bypassed_bytes_total") > 0.0,
        "no batch bypassed the commit log"
    );
    kept_records.assert_stored(&broker, &kept);
    victim_records.assert_stored(&broker, &victim);
    assert_group_can_commit(&broker, &kept, "new-on-a-full-disk");

    // Another process uses up the reserve, and the broker crashes on the full disk.
    let filler = write_filler(&disk.path());
    broker.kill();
    broker.restart();
    assert_rejected(&broker, &kept, &mut kept_records, &mut random);
    kept_records.assert_stored(&broker, &kept);
    victim_records.assert_stored(&broker, &victim);

    // `DeleteRecords` and `DeleteTopics` still work, and free space.
    let start = kept_records.0.len() / 2;
    let admin = Admin::new(&broker);
    admin.delete_records(&kept, 0, start as i64).unwrap();
    admin.delete(&victim).unwrap();
    await_resumed(&broker, &kept, &mut kept_records, &mut random);
    kept_records.0.drain(..start);
    kept_records.assert_stored(&broker, &kept);

    // Fill the disk completely while the broker is under load, then remove the filler.
    fs::remove_file(&filler).unwrap();
    let filler_thread = std::thread::spawn({
        let disk = disk.path();
        move || {
            std::thread::sleep(Duration::from_millis(300));
            write_filler(&disk)
        }
    });
    fill(&broker, &kept, &mut kept_records, &mut random);
    let filler = filler_thread.join().unwrap();
    assert_rejected(&broker, &kept, &mut kept_records, &mut random);
    kept_records.assert_stored(&broker, &kept);
    broker.kill();
    broker.restart();
    kept_records.assert_stored(&broker, &kept);
    fs::remove_file(&filler).unwrap();
    await_resumed(&broker, &kept, &mut kept_records, &mut random);

    // So far, the page cache could have hidden a write that never reached the disk.
    broker.stop();
    disk.remount("defaults");
    broker.restart();
    kept_records.assert_stored(&broker, &kept);
}

#[test]
fn broker_without_reserve_starts_on_completely_full_disk() {
    let Some(disk) = LoopDisk::mount(128 << 20) else { return };
    let settings = ["free.bytes.min=0", "dirty.bytes=4194304", "commit.log.bytes=16777216"];
    let mut broker = Broker::spawn_in(Some(&disk.path().join("data")), &[], &settings);
    let admin = Admin::new(&broker);
    let topic = admin.create("full", 1);
    let mut random = Rng::with_seed(3);
    let mut acknowledged = Acknowledged::default();
    // The space that the broker leaves free may only just cover its dirty data. Writes can then resume only
    // if other files are deleted.
    let mut fillers = vec![disk.path().join("others")];
    fs::write(&fillers[0], vec![1; 8 << 20]).unwrap();
    fill(&broker, &topic, &mut acknowledged, &mut random);
    for incarnation in 0..3 {
        let dir = disk.path().join(format!("others-{incarnation}"));
        if fs::create_dir(&dir).is_ok() {
            fillers.push(write_filler(&dir));
        }
        broker.kill();
        broker.restart();
    }
    for filler in fillers {
        fs::remove_file(filler).unwrap();
    }
    await_resumed(&broker, &topic, &mut acknowledged, &mut random);
    acknowledged.assert_stored(&broker, &topic);
}

#[test]
fn inode_exhaustion_is_reported_and_broker_stays_ready() {
    let Some(disk) = LoopDisk::mount_with(FileSystem::Ext4, 128 << 20, &["-N", "128"]) else { return };
    let settings = ["cores=1", "free.bytes.min=1048576", "dirty.bytes=4194304", "commit.log.bytes=16777216"];
    let broker = Broker::spawn_in(Some(&disk.path().join("data")), &[], &settings);
    let corelane = |arguments: &[&str]| {
        let mut command = Command::new(program());
        command.args(arguments).env("CORELANE_BOOTSTRAP", broker.bootstrap());
        command
    };
    let mut producer =
        corelane(&["produce", "fresh"]).stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    producer.stdin.take().unwrap().write_all(b"x\n").unwrap();
    let output = BufReader::new(producer.stderr.take().unwrap()).lines().next().unwrap().unwrap();
    producer.kill().unwrap();
    producer.wait().unwrap();
    assert!(output.contains("the records need a new segment file"), "{output}");

    let status = corelane(&["status"]).output().unwrap();
    let output = String::from_utf8(status.stderr).unwrap();
    assert_eq!(status.status.code(), Some(1), "{output}");
    assert!(
        output.contains("is rejecting writes that need a new file")
            && !output.contains("is rejecting writes:"),
        "{output}"
    );
    let health = corelane(&["health", "--ready", "--admin", &broker.admin_address()]).output().unwrap();
    let output = String::from_utf8(health.stdout).unwrap();
    let expected = "ready: serving clients; few inodes are left: records that need a new file are rejected\n";
    assert_eq!((health.status.code(), &*output), (Some(0), expected));
}
