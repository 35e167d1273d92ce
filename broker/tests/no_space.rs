//! A full disk is a state that ends: produces get a retriable error, all else goes on, and with room everything resumes.
//!
//! Two disks. One is simulated by faults in the reactor's file layer, which any user can run. The other is an image file
//! with ext4 on it, mounted by loop and filled to the last block: it needs root. Where it cannot be mounted the test says
//! so, and fails when `REQUIRE_LOOP` is set, as the gate does.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test stops at the first surprise")]

mod support;

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rdkafka::admin::{AlterConfig, NewTopic, ResourceSpecifier, TopicReplication};
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer as _};
use rdkafka::error::RDKafkaErrorCode::{self, KafkaStorageError};
use support::Broker;
use support::admin::{Admin, eventually};
use support::faults::Faults;
use support::figures::sum;
use support::mounts::{make_ext4, mount, run, unmount};
use support::records::{Answer, Random, Record, assert_topic_holds, client_config, send};

/// Acknowledged or refused at once: no retries that would hide the refusal.
const PLAIN: [(&str, &str); 3] = [("acks", "all"), ("retries", "0"), ("batch.num.messages", "50")];
const PATIENCE: Duration = Duration::from_secs(30);
/// How long a remedy may take to make room.
const ROOM_AFTER_MAX: Duration = Duration::from_secs(15);

fn records(random: &mut Random, count: i32, bytes: usize) -> Vec<Record> {
    (0..count).map(|_| Record::new(0, random.bytes(bytes))).collect()
}

/// What of a topic was acknowledged.
#[derive(Default)]
struct Acknowledged(Vec<Record>);

impl Acknowledged {
    /// Produces, and keeps what was acknowledged; the other answers.
    fn produce(&mut self, broker: &Broker, topic: &str, records: Vec<Record>) -> Vec<RDKafkaErrorCode> {
        let mut records = records;
        let answers = send(broker.bootstrap(), topic, &PLAIN, &mut records);
        let is_ok = |answer: &Answer| answer.is_ok();
        self.0.extend(
            records.into_iter().zip(&answers).filter(|(_, answer)| is_ok(answer)).map(|(record, _)| record),
        );
        answers.into_iter().filter_map(Result::err).collect()
    }

    fn assert_there(&self, broker: &Broker, topic: &str) {
        assert_topic_holds(broker.bootstrap(), topic, 1, &self.0);
    }
}

/// Produces until it is refused.
fn fill(broker: &Broker, topic: &str, acknowledged: &mut Acknowledged, random: &mut Random) {
    let deadline = Instant::now() + Duration::from_secs(120);
    loop {
        assert!(Instant::now() < deadline, "the disk is never full\n{}", broker.log_tail());
        let refused = acknowledged.produce(broker, topic, records(random, 100, 40_000));
        if !refused.is_empty() {
            assert!(refused.iter().all(|code| *code == KafkaStorageError), "{refused:?}");
            return;
        }
    }
}

fn assert_refused(broker: &Broker, topic: &str, acknowledged: &mut Acknowledged, random: &mut Random) {
    let refused = acknowledged.produce(broker, topic, records(random, 3, 100));
    assert_eq!(refused, [KafkaStorageError; 3], "{}", broker.log_tail());
}

/// Who reads what is there can say how far he is, also a group that is new.
fn assert_groups_go_on(broker: &Broker, topic: &str, group: &str) {
    let settings = [("group.id", group), ("auto.offset.reset", "earliest"), ("enable.auto.commit", "false")];
    let consumer: BaseConsumer = client_config(broker.bootstrap(), &settings).create().unwrap();
    consumer.subscribe(&[topic]).unwrap();
    let deadline = Instant::now() + PATIENCE;
    let message = loop {
        assert!(Instant::now() < deadline, "group {group} reads nothing\n{}", broker.log_tail());
        if let Some(Ok(message)) = consumer.poll(Duration::from_millis(100)) {
            break message;
        }
    };
    consumer.commit_message(&message, CommitMode::Sync).unwrap();
}

/// Without a restart, within seconds.
fn await_resumed(broker: &Broker, topic: &str, acknowledged: &mut Acknowledged, random: &mut Random) {
    let deadline = Instant::now() + PATIENCE;
    while !acknowledged.produce(broker, topic, records(random, 1, 100)).is_empty() {
        assert!(Instant::now() < deadline, "produces do not resume\n{}", broker.log_tail());
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn a_file_system_that_refuses_writes_stops_produces_until_it_takes_them_again() {
    let faults = Faults::none();
    let settings = ["dirty.bytes=1048576", "commit.log.bytes=8388608", "log.segment.bytes=1048576"];
    let mut broker = Broker::spawn_in(None, &faults.env(), &settings);
    broker.await_said("fault rules of");
    let admin = Admin::new(&broker);
    let topic = admin.create("quota", 1);
    let mut random = Random::new(11);
    let mut acknowledged = Acknowledged::default();
    acknowledged.produce(&broker, &topic, records(&mut random, 20, 10_000));

    faults.set(&["write */topics/* EDQUOT", "allocate * EDQUOT", "write */checkpoint-* ENOSPC"]);
    fill(&broker, &topic, &mut acknowledged, &mut random);
    acknowledged.assert_there(&broker, &topic);
    assert!(!broker.said().contains("partition offline"), "{}", broker.log_tail());

    faults.set(&[]);
    await_resumed(&broker, &topic, &mut acknowledged, &mut random);
    // Batches too that only a grown commit log takes.
    let deadline = Instant::now() + PATIENCE;
    while !acknowledged.produce(&broker, &topic, records(&mut random, 100, 40_000)).is_empty() {
        assert!(Instant::now() < deadline, "large batches do not resume\n{}", broker.log_tail());
    }
    acknowledged.assert_there(&broker, &topic);

    faults.set(&["write */topics/* ENOSPC"]);
    fill(&broker, &topic, &mut acknowledged, &mut random);
    broker.kill();
    broker.restart();
    acknowledged.assert_there(&broker, &topic);
    faults.set(&[]);
    await_resumed(&broker, &topic, &mut acknowledged, &mut random);
    acknowledged.assert_there(&broker, &topic);
}

#[test]
fn a_change_of_metadata_that_finds_no_room_is_refused_and_the_next_is_not() {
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

/// What docs/operations.md names as making room.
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

    /// As a user would: by the program, or by any admin client. Says why it cannot be tried here.
    fn apply(self, broker: &Broker, admin: &Admin, disk: &Loop, topic: &str, end: i64) -> Result<(), String> {
        match self {
            Remedy::TopicDelete => {
                let program = env!("CARGO_BIN_EXE_corelane");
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

/// With the default size of segments: on a small disk they are small by themselves.
#[test]
fn each_remedy_of_the_manual_makes_room_without_a_restart() {
    let Some(disk) = Loop::mount(128 << 20) else { return };
    let settings = ["free.bytes.min=16777216", "dirty.bytes=4194304", "commit.log.bytes=16777216"];
    let broker = Broker::spawn_in(Some(&disk.path().join("data")), &[], &settings);
    let admin = Admin::new(&broker);
    let mut random = Random::new(7);
    // On either shard, if there are two: each looks for itself.
    let (other, another) = (admin.create("other", 1), admin.create("another", 1));
    for remedy in Remedy::ALL {
        let topic = admin.create("full", 1);
        let mut acknowledged = Acknowledged::default();
        fill(&broker, &topic, &mut acknowledged, &mut random);
        fill(&broker, &other, &mut Acknowledged::default(), &mut random);
        fill(&broker, &another, &mut Acknowledged::default(), &mut random);
        let applied = Instant::now();
        if let Err(why) = remedy.apply(&broker, &admin, &disk, &topic, acknowledged.0.len() as i64) {
            assert!(matches!(remedy, Remedy::LargerDisk), "{remedy:?}: {why}");
            eprintln!("\nNOT TESTED: a file system that grows in use: {why}\n");
            continue;
        }
        await_resumed(&broker, &other, &mut Acknowledged::default(), &mut random);
        await_resumed(&broker, &another, &mut Acknowledged::default(), &mut random);
        println!("{remedy:?}: room after {:?}", applied.elapsed());
        assert!(applied.elapsed() < ROOM_AFTER_MAX, "{remedy:?} took {:?}", applied.elapsed());
        if !matches!(remedy, Remedy::TopicDelete) {
            admin.delete(&topic).unwrap();
        }
    }
}

#[test]
fn the_reserve_is_kept_where_the_records_lie_when_they_have_a_disk_of_their_own() {
    let Some(disk) = Loop::mount(96 << 20) else { return };
    let mut broker = Broker::spawn(&["free.bytes.min=33554432", "dirty.bytes=4194304"]);
    broker.stop();
    let topics = broker.data_dir().join("topics");
    fs::remove_dir(&topics).unwrap();
    std::os::unix::fs::symlink(disk.path(), &topics).unwrap();
    broker.restart();
    let topic = Admin::new(&broker).create("full", 1);
    fill(&broker, &topic, &mut Acknowledged::default(), &mut Random::new(3));
    assert!(reactor::fs::free_space(&disk.path()).unwrap() >= 16 << 20);
    assert_groups_go_on(&broker, &topic, "readers");

    // As if it were not mounted.
    broker.kill();
    fs::remove_file(&topics).unwrap();
    fs::create_dir(&topics).unwrap();
    let said = broker.try_restart().unwrap_err();
    assert!(said.contains("which is not mounted"), "{said}");
}

#[test]
fn small_files_that_ext4_keeps_in_their_inodes_are_there_after_it_was_mounted_again() {
    let Some(disk) = Loop::mount_with(256 << 20, &["-O", "inline_data", "-I", "1024"]) else { return };
    let mut broker = Broker::spawn_in(Some(&disk.path().join("data")), &[], &["commit.log.bytes=16777216"]);
    let topic = Admin::new(&broker).create("kept", 1);
    let (mut acknowledged, mut random) = (Acknowledged::default(), Random::new(5));
    for _ in 0..2 {
        assert_eq!(acknowledged.produce(&broker, &topic, records(&mut random, 5, 10)), []);
        broker.stop();
        unmount(&disk.path()).unwrap();
        mount(&disk.dir.path().join("image"), &disk.path()).unwrap();
        broker.restart();
        acknowledged.assert_there(&broker, &topic);
    }
}

#[test]
fn a_shard_on_a_disk_of_its_own_may_go_and_come_again() {
    let Some(disk) = Loop::mount(256 << 20) else { return };
    let mut broker = Broker::spawn(&["cores=1", "commit.log.bytes=16777216"]);
    let topic = Admin::new(&broker).create("kept", 1);
    broker.stop();
    let shard = broker.data_dir().join("shard-1");
    fs::create_dir(&shard).unwrap();
    run("mount", &["--bind"], &[&disk.path(), &shard]).unwrap();
    let (mut acknowledged, mut random) = (Acknowledged::default(), Random::new(5));
    for (life, cores) in [2, 1, 2, 1, 2].into_iter().enumerate() {
        if life == 3 {
            fs::remove_dir(shard.join("lost+found")).unwrap();
        }
        broker.set_cores(cores);
        broker.restart();
        assert_eq!(shard.join("ring-0.log").exists(), cores == 2, "{}", broker.log_tail());
        assert_eq!(acknowledged.produce(&broker, &topic, records(&mut random, 5, 100)), []);
        acknowledged.assert_there(&broker, &topic);
        broker.stop();
    }
    unmount(&shard).unwrap();
}

#[test]
fn commit_logs_leave_the_room_that_deletions_make_to_records() {
    let Some(disk) = Loop::mount(160 << 20) else { return };
    let settings = ["cores=1", "free.bytes.min=16777216", "dirty.bytes=4194304"];
    let broker = Broker::spawn_in(Some(&disk.path().join("data")), &[], &settings);
    let admin = Admin::new(&broker);
    let mut random = Random::new(9);
    for round in 0..6 {
        let topic = admin.create("full", 1);
        let mut acknowledged = Acknowledged::default();
        await_resumed(&broker, &topic, &mut acknowledged, &mut random);
        fill(&broker, &topic, &mut acknowledged, &mut random);
        let megabytes = acknowledged.0.len() / 25;
        assert!(megabytes >= 32, "room for {megabytes} MB of records after {round} deletions");
        admin.delete(&topic).unwrap();
    }
}

#[test]
fn a_broker_on_a_backup_deletes_nothing_for_its_age_also_when_the_disk_is_full() {
    let Some(disk) = Loop::mount(64 << 20) else { return };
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
    fill(&broker, &topic, &mut acknowledged, &mut Random::new(4));
    acknowledged.assert_there(&broker, &topic);
    broker.stop();
    broker.set("storage.retention=true");
    broker.restart();
    broker.await_said("retention has deleted records");
}

#[test]
fn with_discard_old_segments_go_in_steps_but_stay_whole_for_a_link_and_a_reader_and_go_at_once_when_space_is_short()
 {
    const HELD: &str = "corelane_unlinked_bytes";
    const FREED: &str = "corelane_freed_in_steps_bytes_total";
    let Some(disk) = Loop::mount(512 << 20) else { return };
    run("mount", &["-o", "remount,discard"], &[&disk.path()]).unwrap();
    let settings = ["free.bytes.min=8388608", "commit.log.bytes=16777216", "log.segment.bytes=7000000"];
    let mut broker = Broker::spawn_in(Some(&disk.path().join("data")), &[], &settings);
    let topic = Admin::new(&broker).create("old", 1);
    Acknowledged::default().produce(&broker, &topic, records(&mut Random::new(1), 600, 40_000));
    broker.stop();
    broker.restart();
    let paths = |dir: PathBuf| fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let files = paths(broker.data_dir().join("topics")).flat_map(paths);
    let mut segments: Vec<PathBuf> = files.filter(|path| path.extension().unwrap() == "log").collect();
    segments.sort();
    let [linked, read, alone] = [0, 1, 2].map(|index| fs::read(&segments[index]).unwrap());
    let link = disk.path().join("link");
    fs::hard_link(&segments[0], &link).unwrap();
    let mut reader = File::open(&segments[1]).unwrap();
    Admin::new(&broker).delete_records(&topic, 0, 599).unwrap();
    broker.await_said("a client has deleted records");
    eventually("one is freed", || sum(&broker, FREED) as usize >= alone.len());
    assert!(segments[..3].iter().all(|path| !path.exists()));
    assert_eq!(sum(&broker, HELD) as usize, linked.len() + read.len());
    let mut later = Vec::new();
    reader.read_to_end(&mut later).unwrap();
    assert!(later == read);
    drop(reader);
    eventually("the next is freed", || sum(&broker, FREED) as usize == alone.len() + read.len());
    disk.fill_to_the_brim();
    eventually("nothing is held", || sum(&broker, HELD) < 1.0);
    assert!(fs::read(&link).unwrap() == linked);
}

/// An ext4 file system in a file, unmounted when dropped.
struct Loop {
    dir: tempfile::TempDir,
}

impl Loop {
    /// `None`, said loudly, where it cannot be mounted.
    fn mount(bytes: u64) -> Option<Self> {
        Self::mount_with(bytes, &[])
    }

    /// With options of `mkfs.ext4`.
    fn mount_with(bytes: u64, options: &[&str]) -> Option<Self> {
        let target = Path::new(env!("CARGO_TARGET_TMPDIR"));
        let dir = tempfile::Builder::new().prefix("loop-").tempdir_in(target).unwrap();
        File::create(dir.path().join("image")).unwrap().set_len(bytes).unwrap();
        fs::create_dir(dir.path().join("mounted")).unwrap();
        let image = dir.path().join("image");
        match make_ext4(&image, options).and_then(|()| mount(&image, &dir.path().join("mounted"))) {
            Ok(()) => Some(Self { dir }),
            Err(why) => {
                let text = format!(
                    "NOT TESTED: a full file system on a loop device, which needs root, mkfs.ext4 and loop devices: {why}"
                );
                assert!(std::env::var_os("REQUIRE_LOOP").is_none(), "{text}");
                eprintln!("\n{text}\n");
                None
            }
        }
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("mounted")
    }

    /// Gives the file system more room while it is in use.
    fn enlarge(&self, bytes: u64) -> Result<(), String> {
        let image = self.dir.path().join("image");
        File::options().write(true).open(&image).unwrap().set_len(bytes).unwrap();
        let found =
            Command::new("losetup").args(["--noheadings", "--output", "NAME", "-j"]).arg(&image).output();
        let device = String::from_utf8(found.unwrap().stdout).unwrap().trim().to_owned();
        run("losetup", &["--set-capacity", &device], &[])?;
        run("resize2fs", &[&device], &[])
    }

    /// Writes a file until nothing more fits.
    fn fill_to_the_brim(&self) -> PathBuf {
        Self::fill_folder(&self.path())
    }

    fn fill_folder(folder: &Path) -> PathBuf {
        let path = folder.join("filler");
        let mut file = File::create(&path).unwrap();
        for length in [1 << 20, 4096, 512] {
            while file.write_all(&vec![7; length]).is_ok() {}
        }
        // What the page cache took may still be refused by the file system.
        let _ = file.sync_all();
        path
    }
}

impl Drop for Loop {
    fn drop(&mut self) {
        if let Err(error) = unmount(&self.path()) {
            eprintln!("{} stays mounted: {error}", self.path().display());
        }
    }
}

#[test]
fn a_file_system_filled_to_the_brim_loses_nothing_and_resumes_when_there_is_room() {
    let Some(disk) = Loop::mount(256 << 20) else { return };
    let settings = [
        "free.bytes.min=33554432",
        "dirty.bytes=8388608",
        "commit.log.bytes=16777216",
        "log.segment.bytes=4194304",
        "group.initial.rebalance.delay.ms=0",
    ];
    let data = disk.path().join("data");
    let mut broker = Broker::spawn_in(Some(&data), &[], &settings);
    let admin = Admin::new(&broker);
    let (kept, victim) = (admin.create("kept", 1), admin.create("victim", 1));
    let mut random = Random::new(5);
    let (mut kept_records, mut victim_records) = (Acknowledged::default(), Acknowledged::default());
    kept_records.produce(&broker, &kept, records(&mut random, 400, 40_000));

    // Its own records fill it: the reserve stays.
    fill(&broker, &victim, &mut victim_records, &mut random);
    fill(&broker, &kept, &mut kept_records, &mut random);
    assert_refused(&broker, &kept, &mut kept_records, &mut random);
    kept_records.assert_there(&broker, &kept);
    victim_records.assert_there(&broker, &victim);
    assert_groups_go_on(&broker, &kept, "new-on-a-full-disk");

    // Somebody else takes the rest, and the process dies on the full disk.
    let filler = disk.fill_to_the_brim();
    broker.kill();
    broker.restart();
    assert_refused(&broker, &kept, &mut kept_records, &mut random);
    kept_records.assert_there(&broker, &kept);
    victim_records.assert_there(&broker, &victim);

    // DeleteRecords and DeleteTopics work there, and are what makes room.
    let start = kept_records.0.len() / 2;
    let admin = Admin::new(&broker);
    admin.delete_records(&kept, 0, start as i64).unwrap();
    admin.delete(&victim).unwrap();
    await_resumed(&broker, &kept, &mut kept_records, &mut random);
    kept_records.0.drain(..start);
    kept_records.assert_there(&broker, &kept);

    // To the brim under load, at any moment; then the filler goes.
    fs::remove_file(&filler).unwrap();
    let more = std::thread::spawn({
        let disk = disk.path();
        move || {
            std::thread::sleep(Duration::from_millis(300));
            Loop::fill_folder(&disk)
        }
    });
    fill(&broker, &kept, &mut kept_records, &mut random);
    let filler = more.join().unwrap();
    assert_refused(&broker, &kept, &mut kept_records, &mut random);
    kept_records.assert_there(&broker, &kept);
    broker.kill();
    broker.restart();
    kept_records.assert_there(&broker, &kept);
    fs::remove_file(&filler).unwrap();
    await_resumed(&broker, &kept, &mut kept_records, &mut random);
    broker.stop();
}

#[test]
fn a_broker_that_keeps_nothing_free_starts_on_a_disk_without_a_free_block() {
    let Some(disk) = Loop::mount(128 << 20) else { return };
    let settings = ["free.bytes.min=0", "dirty.bytes=4194304", "commit.log.bytes=16777216"];
    let mut broker = Broker::spawn_in(Some(&disk.path().join("data")), &[], &settings);
    let admin = Admin::new(&broker);
    let topic = admin.create("full", 1);
    let mut random = Random::new(3);
    let mut acknowledged = Acknowledged::default();
    // What the broker leaves free may be no more than its memory has yet to write: then there is no room unless others make some.
    let mut fillers = vec![disk.path().join("others")];
    fs::write(&fillers[0], vec![1; 8 << 20]).unwrap();
    fill(&broker, &topic, &mut acknowledged, &mut random);
    for life in 0..3 {
        let folder = disk.path().join(format!("others-{life}"));
        if fs::create_dir(&folder).is_ok() {
            fillers.push(Loop::fill_folder(&folder));
        }
        broker.kill();
        broker.restart();
    }
    for filler in fillers {
        fs::remove_file(filler).unwrap();
    }
    await_resumed(&broker, &topic, &mut acknowledged, &mut random);
    acknowledged.assert_there(&broker, &topic);
}

#[test]
fn a_want_of_inodes_is_told_as_such_and_the_broker_stays_ready() {
    let Some(disk) = Loop::mount_with(128 << 20, &["-N", "128"]) else { return };
    let settings = ["cores=1", "free.bytes.min=1048576", "dirty.bytes=4194304", "commit.log.bytes=16777216"];
    let broker = Broker::spawn_in(Some(&disk.path().join("data")), &[], &settings);
    let corelane = |arguments: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_corelane"));
        command.args(arguments).env("CORELANE_BOOTSTRAP", broker.bootstrap());
        command
    };
    let mut producer =
        corelane(&["produce", "fresh"]).stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    producer.stdin.take().unwrap().write_all(b"x\n").unwrap();
    let said = BufReader::new(producer.stderr.take().unwrap()).lines().next().unwrap().unwrap();
    producer.kill().unwrap();
    producer.wait().unwrap();
    assert!(said.contains("partition 0 of fresh refuses records: they need a new file"), "{said}");

    let status = corelane(&["status"]).output().unwrap();
    let said = String::from_utf8(status.stderr).unwrap();
    assert_eq!(status.status.code(), Some(1), "{said}");
    assert!(
        said.contains("refuses records that need a new file") && !said.contains("takes no records"),
        "{said}"
    );
    let health = corelane(&["health", "--ready", "--admin", &broker.admin()]).output().unwrap();
    let said = String::from_utf8(health.stdout).unwrap();
    let expected =
        "ready: clients are served; few inodes are left: records that need a new file are refused\n";
    assert_eq!((health.status.code(), &*said), (Some(0), expected));
}
