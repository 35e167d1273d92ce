//! Corrupts a real data directory by flipping bits in every file, truncating and removing files, and changing
//! the format version.
//!
//! The broker must either serve exactly the acknowledged data, or fail at startup or for the affected
//! partition with a message that names the corrupt file or directory. It must never serve different data or
//! lose data silently. `DAMAGE_ROUNDS` sets the number of bit flips per file, and `DAMAGE_SEED` selects their
//! positions.
//!
//! The data is on a loop device with the file system that `FILE_SYSTEM` selects, so that a test can also corrupt
//! the device below the page cache. This needs root.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests should panic on unexpected errors")]

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use fastrand::Rng;
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer as _};
use rdkafka::{Offset, TopicPartitionList};
use testkit::admin::Admin;
use testkit::metrics::{sum, wait_for};
use testkit::mounts::{LoopDisk, cached_bytes, evict};
use testkit::records::{
    Record, TIMEOUT, assert_same, assert_topic_contains, client_config, is_transient, now_ms, poll,
    random_bytes, reader, send, send_all,
};
use testkit::{Broker, eventually, program};

const SETTINGS: [&str; 6] = [
    "cores=1",
    "dirty.bytes=1048576",
    "tail.bytes=1048576",
    "commit.log.bytes=8388608",
    "log.segment.bytes=1048576",
    "offsets.topic.num.partitions=1",
];
const PARTITIONS: i32 = 2;
const TOPIC: &str = "damaged";
const GROUP: &str = "readers";
const COMMITTED: i64 = 17;
/// The offset that the group committed before `COMMITTED`.
const PREVIOUSLY_COMMITTED: i64 = 11;

/// The data that the broker acknowledged.
struct AckedData {
    records: BTreeMap<(i32, i64), Record>,
    /// A record timestamp halfway through the data, for testing lookups by time.
    middle_ms: i64,
}

/// How the broker behaved on a possibly corrupt data directory.
#[derive(Debug, PartialEq, Eq, Clone, Copy)]
enum Outcome {
    Identical,
    StartupFailed,
    PartitionFailed,
}

fn new_disk() -> LoopDisk {
    LoopDisk::mount(2 << 30).expect("this test needs root and loop devices")
}

/// Writes test data that covers rolled and active segments, every codec, an idempotent producer and a
/// committed offset.
fn fill(broker: &Broker) -> AckedData {
    let admin = Admin::new(broker);
    admin.create_named(TOPIC, PARTITIONS);
    let mut random = Rng::with_seed(7);
    let mut records = BTreeMap::new();
    let start = now_ms() - 1_000_000;
    let mut number = 0;
    for round in 0..6 {
        let codec = ["none", "gzip", "snappy", "lz4", "zstd", "none"][round];
        let mut sent: Vec<Record> = (0..120)
            .map(|index| {
                let mut record = Record::new(
                    index % PARTITIONS,
                    random_bytes(&mut random, 1000 + (index as usize % 7) * 1500),
                );
                number += 1;
                record.timestamp_ms = start + number * 100;
                record.key = (index % 3 == 0).then(|| random_bytes(&mut random, 12));
                record
            })
            .collect();
        let settings =
            [("enable.idempotence", "true"), ("compression.type", codec), ("batch.num.messages", "7")];
        send_all(broker.bootstrap(), TOPIC, &settings, &mut sent);
        records.extend(sent.into_iter().map(|record| ((record.partition, record.offset.unwrap()), record)));
    }
    for offset in [PREVIOUSLY_COMMITTED, COMMITTED] {
        commit(broker, offset);
    }
    AckedData { records, middle_ms: start + number / 2 * 100 }
}

fn commit(broker: &Broker, offset: i64) {
    let consumer: BaseConsumer = client_config(broker.bootstrap(), &[("group.id", GROUP)]).create().unwrap();
    let mut list = TopicPartitionList::new();
    list.add_partition_offset(TOPIC, 0, Offset::Offset(offset)).unwrap();
    consumer.commit(&list, CommitMode::Sync).unwrap();
}

fn copy(from: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    let status = Command::new("cp").arg("-a").args([from, to]).status().unwrap();
    assert!(status.success());
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let mut all = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() { all.extend(files(&path)) } else { all.push(path) }
    }
    all.sort();
    all
}

impl AckedData {
    /// Starts the broker and compares everything it serves with the acknowledged data. Any failure must be
    /// reported with one of `names`.
    fn verify(&self, broker: &mut Broker, scenario: &str, names: &[&str]) -> Outcome {
        if let Err(output) = broker.try_restart() {
            assert_reported(&output, scenario, names);
            return Outcome::StartupFailed;
        }
        let settings = [("group.id", GROUP), ("fetch.wait.max.ms", "10"), ("check.crcs", "false")];
        let consumer: BaseConsumer = client_config(broker.bootstrap(), &settings).create().unwrap();
        let read_count = self.read(broker, &consumer, scenario);
        let outcome = if read_count == self.records.len() && self.check_offsets(broker, &consumer, scenario) {
            Outcome::Identical
        } else {
            assert_reported(&broker.log(), scenario, names);
            Outcome::PartitionFailed
        };
        // Drop the consumer first, because closing it waits for a response from the broker.
        drop(consumer);
        broker.kill();
        outcome
    }

    /// Reads and verifies records until all have arrived or progress stops. Returns the number of records
    /// read.
    fn read(&self, broker: &Broker, consumer: &BaseConsumer, scenario: &str) -> usize {
        let mut list = TopicPartitionList::new();
        for partition in 0..PARTITIONS {
            list.add_partition_offset(TOPIC, partition, Offset::Beginning).unwrap();
        }
        consumer.assign(&list).unwrap();
        let mut next = vec![0; PARTITIONS as usize];
        let (mut read_count, mut last_progress) = (0, Instant::now());
        while read_count < self.records.len() {
            match consumer.poll(Duration::from_millis(20)) {
                Some(Ok(message)) => {
                    let record = Record::from_message(&message);
                    let key = (record.partition, record.offset.unwrap());
                    let expected = next[key.0 as usize];
                    assert_eq!(key.1, expected, "{scenario}: offset gap in partition {}", key.0);
                    assert!(
                        self.records.get(&key) == Some(&record),
                        "{scenario}: record {key:?} differs from the acknowledged one"
                    );
                    next[key.0 as usize] = key.1 + 1;
                    (read_count, last_progress) = (read_count + 1, Instant::now());
                }
                Some(Err(error)) => assert!(is_transient(&error), "{scenario}: {error}"),
                None => {}
            }
            let output = broker.log();
            let has_failed = output.contains("failed to read records")
                || output.contains("failed to create the partition log");
            let timeout = if has_failed { Duration::from_millis(700) } else { TIMEOUT };
            if last_progress.elapsed() > timeout {
                break;
            }
        }
        read_count
    }

    /// Checks lookups by timestamp and the group's committed offset. Returns `false` if the broker reported
    /// corrupt group records.
    fn check_offsets(&self, broker: &Broker, consumer: &BaseConsumer, scenario: &str) -> bool {
        let mut list = TopicPartitionList::new();
        for partition in 0..PARTITIONS {
            list.add_partition_offset(TOPIC, partition, Offset::Offset(self.middle_ms)).unwrap();
        }
        let found = consumer.offsets_for_times(list, TIMEOUT).unwrap();
        for element in found.elements() {
            let first = self
                .records
                .range((element.partition(), 0)..(element.partition() + 1, 0))
                .find(|(_, record)| record.timestamp_ms >= self.middle_ms);
            let ((_, offset), _) = first.unwrap();
            assert_eq!(element.offset(), Offset::Offset(*offset), "{scenario}: wrong offset for timestamp");
        }
        let mut list = TopicPartitionList::new();
        list.add_partition(TOPIC, 0);
        if broker.log().contains("failed to load groups") {
            return false;
        }
        let committed = consumer.committed_offsets(list, TIMEOUT).unwrap();
        let committed = committed.elements()[0].offset();
        // The broker logs the corrupt record, and the group falls back to its previous committed offset.
        let skipped = broker.log().contains("skipping unreadable coordinator records");
        let expected = skipped && committed == Offset::Offset(PREVIOUSLY_COMMITTED);
        assert!(
            expected || committed == Offset::Offset(COMMITTED),
            "{scenario}: unexpected committed offset {committed:?}"
        );
        !skipped
    }
}

/// Asserts that an error or warning in the broker's `output` mentions one of `names`.
fn assert_reported(output: &str, scenario: &str, names: &[&str]) {
    // A fatal startup error is printed as plain text, not as a log line.
    let is_report =
        |line: &&str| line.starts_with("corelane: ") || line.contains(" ERROR ") || line.contains(" WARN ");
    let lines: Vec<&str> = output.lines().filter(is_report).collect();
    assert!(
        lines.iter().any(|line| names.iter().any(|name| line.contains(name))),
        "{scenario}: no error or warning mentions any of {names:?}:\n{output}"
    );
}

/// Returns the strings that may identify corruption of `path` in an error message, such as the file or its
/// directory.
fn names_of(path: &Path, data: &Path) -> Vec<String> {
    let relative = path.strip_prefix(data).unwrap();
    let dir = relative.parent().map(|dir| dir.to_string_lossy().into_owned());
    let mut names = vec![relative.to_string_lossy().into_owned()];
    if relative.starts_with("metadata") {
        names.push("is unknown to the metadata log".to_owned());
    }
    names.extend(dir.filter(|dir| !dir.is_empty()));
    names
}

/// Snapshots of a data directory after a kill and after a clean stop, and the data that both contain.
struct Snapshots {
    broker: Broker,
    /// Declared after the broker, so that it is dropped after it.
    disk: LoopDisk,
    data: PathBuf,
    dirs: Vec<(&'static str, PathBuf)>,
    expected_data: AckedData,
}

fn snapshots() -> Snapshots {
    let disk = new_disk();
    let data = disk.path().join("data");
    let mut broker = Broker::spawn_in(Some(&data), &[], &SETTINGS);
    let expected_data = fill(&broker);
    // After an idle second, the broker durably records that the latest commit completed.
    std::thread::sleep(Duration::from_millis(2500));
    broker.kill();
    let killed = disk.path().join("killed");
    copy(&data, &killed);
    broker.restart();
    broker.stop();
    let stopped = disk.path().join("stopped");
    copy(&data, &stopped);
    Snapshots { broker, disk, data, dirs: vec![("killed", killed), ("stopped", stopped)], expected_data }
}

impl Snapshots {
    /// Restores a snapshot, applies `corrupt` to `path`, and verifies the broker on the result.
    fn verify_corrupted(
        &mut self,
        snapshot: usize,
        scenario: &str,
        path: &Path,
        corrupt: impl FnOnce(&Path),
    ) -> Outcome {
        let (kind, dir) = &self.dirs[snapshot];
        copy(dir, &self.data);
        let path = self.data.join(path);
        let names = names_of(&path, &self.data);
        corrupt(&path);
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let scenario = format!("{scenario} of {} after the broker was {kind}", names[0]);
        self.expected_data.verify(&mut self.broker, &scenario, &names)
    }

    /// Returns the files of a snapshot, relative to its root.
    fn files(&self, snapshot: usize) -> Vec<PathBuf> {
        let dir = &self.dirs[snapshot].1;
        let unimportant = ["lock", "reserve", "reserve-start"];
        let all = files(dir).into_iter().map(|path| path.strip_prefix(dir).unwrap().to_path_buf());
        all.filter(|path| !unimportant.iter().any(|name| path.ends_with(name))).collect()
    }
}

/// Returns the positions of nonzero bytes. Flipping a bit in unwritten space would test nothing.
fn nonzero_positions(bytes: &[u8]) -> Vec<usize> {
    (0..bytes.len()).filter(|at| bytes[*at] != 0).collect()
}

#[test]
fn bit_flip_in_any_file_is_reported_or_harmless() {
    let rounds = std::env::var("DAMAGE_ROUNDS").map_or(2, |text| text.parse().unwrap());
    let seed = std::env::var("DAMAGE_SEED").map_or(1, |text| text.parse().unwrap());
    eprintln!("DAMAGE_SEED={seed} DAMAGE_ROUNDS={rounds}");
    let mut random = Rng::with_seed(seed);
    let mut snapshots = snapshots();
    let mut outcomes: BTreeMap<String, BTreeMap<String, u32>> = BTreeMap::new();
    for snapshot in 0..2 {
        for path in snapshots.files(snapshot) {
            let bytes = fs::read(snapshots.dirs[snapshot].1.join(&path)).unwrap();
            let positions = nonzero_positions(&bytes);
            for round in 0..rounds {
                // Target headers every other round: they are a small part of a large file, but the most
                // sensitive.
                let at = match round % 2 {
                    _ if positions.is_empty() => continue,
                    0 => positions[random.usize(..positions.len().min(200))],
                    _ => positions[random.usize(..positions.len())],
                };
                let (bit, is_evicted) = (random.u64(..8), random.bool());
                let scenario =
                    format!("bit {bit} of {} byte {at}", if is_evicted { "evicted" } else { "cached" });
                let outcome = snapshots.verify_corrupted(snapshot, &scenario, &path, |path| {
                    let mut bytes = bytes.clone();
                    bytes[at] ^= 1 << bit;
                    fs::write(path, bytes).unwrap();
                    // The broker finds the flipped bit either in the page cache or on the device.
                    if is_evicted {
                        evict(path);
                    }
                });
                let kind =
                    path.extension().unwrap_or(path.file_name().unwrap()).to_string_lossy().into_owned();
                let top_dir = path.components().next().unwrap().as_os_str().to_string_lossy().into_owned();
                *outcomes
                    .entry(format!("{top_dir} {kind}"))
                    .or_default()
                    .entry(format!("{outcome:?}"))
                    .or_default() += 1;
            }
        }
    }
    eprintln!("{outcomes:#?}");
}

#[test]
fn truncated_or_missing_file_is_reported_or_rebuilt() {
    let mut snapshots = snapshots();
    for snapshot in 0..2 {
        for path in snapshots.files(snapshot) {
            snapshots.verify_corrupted(snapshot, "removal", &path, |path| fs::remove_file(path).unwrap());
            let length = fs::metadata(snapshots.dirs[snapshot].1.join(&path)).unwrap().len();
            // The newest commit log file would look intact if it were cut exactly between two commits.
            let length = length / 2 + u64::from(path.to_string_lossy().contains("ring-"));
            snapshots.verify_corrupted(snapshot, "truncation", &path, |path| {
                fs::OpenOptions::new().write(true).open(path).unwrap().set_len(length).unwrap();
            });
        }
    }
}

#[test]
fn missing_directory_is_reported() {
    let mut snapshots = snapshots();
    for snapshot in 0..2 {
        let topic = snapshots.files(snapshot).into_iter().find(|path| path.starts_with("topics")).unwrap();
        for path in
            [Path::new("shard-0"), Path::new("metadata"), Path::new("topics"), topic.parent().unwrap()]
        {
            let outcome = snapshots
                .verify_corrupted(snapshot, "removal", path, |path| fs::remove_dir_all(path).unwrap());
            assert_ne!(outcome, Outcome::Identical, "removal of {} went unnoticed", path.display());
        }
    }
}

/// Returns the path of the first segment of partition 0.
fn first_segment(snapshots: &Snapshots) -> PathBuf {
    let is_first_segment = |path: &PathBuf| {
        path.to_string_lossy().contains(&format!("{TOPIC}-0-")) && path.ends_with("00000000000000000000.log")
    };
    snapshots.files(1).into_iter().find(is_first_segment).unwrap()
}

fn produce_one(broker: &Broker, partition: i32) -> bool {
    let mut record = [Record::new(partition, vec![1; 100])];
    send(broker.bootstrap(), TOPIC, &[("acks", "all"), ("retries", "0")], &mut record)[0].is_ok()
}

fn corelane(broker: &Broker, arguments: &[&str]) -> Command {
    let mut command = Command::new(program());
    command.args(arguments).env("CORELANE_BOOTSTRAP", broker.bootstrap());
    command
}

#[test]
fn partition_is_offline_until_missing_segment_is_restored() {
    let mut snapshots = snapshots();
    let path = first_segment(&snapshots);
    copy(&snapshots.dirs[1].1, &snapshots.data);
    fs::remove_file(snapshots.data.join(&path)).unwrap();
    let broker = &mut snapshots.broker;
    broker.restart();
    assert_reported(&broker.log(), "removal", &[&*path.to_string_lossy()]);
    assert!(broker.log().contains("partition is offline because its files have failed"));
    assert!(!produce_one(broker, 0) && produce_one(broker, 1), "only partition 0 should be offline");
    assert!((sum(broker, "corelane_logs_offline") - 1.0).abs() < 0.1);
    let health =
        corelane(broker, &["health", "--ready", "--admin", &broker.admin_address()]).output().unwrap();
    let output = String::from_utf8(health.stdout).unwrap();
    assert!(
        health.status.success() && output.contains("partitions offline after file errors: 1"),
        "{output}"
    );
    let status = corelane(broker, &["status"]).output().unwrap();
    let output = String::from_utf8(status.stderr).unwrap();
    assert!(!status.status.success() && output.contains(&format!("partition {TOPIC}-0")), "{output}");
    assert!(status.status.code() == Some(1) && output.contains("disaster-recovery.md"), "{output}");
    testkit::eventually("the metric is degraded", || sum(broker, "corelane_cluster_health") as i32 == 1);
    // A read that failed on the missing file must not keep `status` failing after the repair.
    let mut consumer = corelane(broker, &["consume", TOPIC, "--partition", "0", "--exit"]);
    let mut consumer = consumer.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    broker.await_log("failed to read records");
    consumer.kill().unwrap();
    consumer.wait().unwrap();

    fs::copy(snapshots.dirs[1].1.join(&path), snapshots.data.join(&path)).unwrap();
    broker.await_log("partition is back online");
    assert!(produce_one(broker, 0));
    let status = corelane(broker, &["status"]).output().unwrap();
    assert!(status.status.success(), "{}", String::from_utf8_lossy(&status.stderr));
    broker.stop();
}

#[test]
fn consume_reports_offset_to_resume_from_after_corruption() {
    let mut snapshots = snapshots();
    let path = first_segment(&snapshots);
    copy(&snapshots.dirs[1].1, &snapshots.data);
    let mut bytes = fs::read(snapshots.data.join(&path)).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(snapshots.data.join(&path), bytes).unwrap();
    let broker = &mut snapshots.broker;
    broker.restart();
    let arguments = ["consume", TOPIC, "--partition", "0", "--exit", "--format", "%o\\n"];
    let mut child =
        corelane(broker, &arguments).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut message = String::new();
    BufReader::new(child.stderr.take().unwrap()).read_line(&mut message).unwrap();
    child.kill().unwrap();
    let before = offsets_of(&child.wait_with_output().unwrap().stdout);
    assert!(
        message.contains(&*path.to_string_lossy())
            && message.contains(&format!("topic {TOPIC}, partition 0")),
        "{message}"
    );
    let next = message.split("--from ").nth(1).and_then(|rest| rest.split(';').next()).unwrap();
    let bad = message.split("offsets ").nth(1).and_then(|rest| rest.split(' ').next()).unwrap();
    let (bad, next): (i64, i64) = (bad.parse().unwrap(), next.parse().unwrap());
    assert!(
        before == (0..bad).collect::<Vec<_>>(),
        "all records before the corruption should be printed: {before:?}, {message}"
    );
    // A batch holds at most seven records.
    assert!(bad < next && next <= bad + 7, "{message}");
    broker.await_log("failed to read records");
    assert!(broker.log().contains(&format!("--partition 0 --from {next}")), "{}", broker.log_tail());
    let end = snapshots.expected_data.records.range((0, 0)..(1, 0)).count() as i64;
    let from = next.to_string();
    let arguments = [&arguments[..], &["--from", &from]].concat();
    let rest = corelane(broker, &arguments).output().unwrap();
    assert_eq!(offsets_of(&rest.stdout), (next..end).collect::<Vec<_>>());
    broker.stop();
}

fn offsets_of(printed: &[u8]) -> Vec<i64> {
    String::from_utf8_lossy(printed).lines().map(|line| line.parse().unwrap()).collect()
}

#[test]
fn unsupported_format_version_fails_with_clear_error() {
    let mut snapshots = snapshots();
    let cases = [
        ("corelane 2", "from a development build"),
        ("corelane 99", "from a newer version"),
        ("kafka", "written by another program"),
        ("", "is missing or empty"),
    ];
    for (version, explanation) in cases {
        let outcome = snapshots
            .verify_corrupted(0, version, Path::new("format"), |path| fs::write(path, version).unwrap());
        assert_eq!(outcome, Outcome::StartupFailed, "{version:?}");
        assert!(snapshots.broker.log().contains(explanation));
    }
}

#[test]
fn corrupt_indexes_are_rebuilt() {
    let mut snapshots = snapshots();
    let indexes: Vec<PathBuf> =
        snapshots.files(1).into_iter().filter(|path| path.to_string_lossy().ends_with("index")).collect();
    assert!(!indexes.is_empty());
    for path in indexes {
        let original = fs::read(snapshots.dirs[1].1.join(&path)).unwrap();
        for corrupt_bytes in [&original[..original.len() / 2], &[0xff; 64][..], &[][..]] {
            let outcome = snapshots
                .verify_corrupted(1, "corruption", &path, |path| fs::write(path, corrupt_bytes).unwrap());
            assert_eq!(outcome, Outcome::Identical, "{}", path.display());
            assert_eq!(
                fs::read(snapshots.data.join(&path)).unwrap(),
                original,
                "{} was not restored",
                path.display()
            );
        }
    }
}

#[test]
fn unmounted_commit_log_dir_fails_startup() {
    let disk = new_disk();
    let (log_dir, moved) = (disk.path().join("commits"), disk.path().join("elsewhere"));
    let setting = format!("commit.log.dir={}", log_dir.display());
    let settings: Vec<&str> = SETTINGS.iter().copied().chain([setting.as_str()]).collect();
    let mut broker = Broker::spawn_in(None, &[], &settings);
    let expected_data = fill(&broker);
    broker.kill();
    fs::rename(&log_dir, &moved).unwrap();
    let output = broker.try_restart().unwrap_err();
    assert!(
        output.contains("commits/shard-0 is corrupt: the checkpoint refers to a commit log that is missing"),
        "{output}"
    );
    assert!(output.contains("check that its disk is mounted"), "{output}");
    fs::remove_dir_all(&log_dir).unwrap();
    fs::rename(&moved, &log_dir).unwrap();
    assert_eq!(expected_data.verify(&mut broker, "no corruption", &[]), Outcome::Identical);
}

#[test]
fn scrubber_reports_corruption_that_no_client_reads() {
    let mut snapshots = snapshots();
    let path = first_segment(&snapshots);
    let (file, broker) = (snapshots.data.join(&path), &mut snapshots.broker);
    let good = fs::read(&file).unwrap();
    broker.restart();
    let config = corelane(broker, &["config", "set", "log.scrubber.interval.ms=1000"]).output().unwrap();
    assert!(config.status.success(), "{config:?}");
    wait_for(broker, "corelane_scrub_read_bytes_total", good.len() as f64);
    // The page cache keeps an intact copy, which must not deceive the scrubber.
    assert!(fs::read(&file).unwrap() == good);
    snapshots.disk.flip_bit_on_device(&file, 5_000);
    wait_for(broker, "corelane_logs_corrupt", 1.0);
    broker.await_log("scrubber found corrupt data");
    let status = corelane(broker, &["status"]).output().unwrap();
    let output = String::from_utf8([status.stdout, status.stderr].concat()).unwrap();
    assert!(!status.status.success() && output.contains(&format!("{TOPIC}-0")), "{output}");
    snapshots.disk.flip_bit_on_device(&file, 5_000);
    eventually("the next pass finds the segment intact", || sum(broker, "corelane_logs_corrupt") < 1.0);
    assert!(corelane(broker, &["status"]).output().unwrap().status.success());
}

#[test]
fn committed_batches_are_verified_again_after_eviction() {
    assert_eq!(corrupt_device_below_page_cache(10_000, "commit.bypass.min.bytes=0"), 0);
}

#[test]
fn batches_that_bypass_the_commit_log_are_verified_again_after_eviction() {
    assert_ne!(
        corrupt_device_below_page_cache(800_000, "commit.bypass.min.bytes=524288"),
        0,
        "no batch bypassed the commit log"
    );
}

/// Corrupts a batch on the device after the running broker has written and served it, and evicts its segment.
/// Returns the bytes that bypassed the commit log.
fn corrupt_device_below_page_cache(record_bytes: usize, bypass: &str) -> u64 {
    let (disk, mut random) = (new_disk(), Rng::with_seed(9));
    let settings =
        ["cores=1", "dirty.bytes=2097152", "tail.bytes=1048576", "commit.log.bytes=8388608", bypass];
    let broker = Broker::spawn_in(Some(&disk.path().join("data")), &[], &settings);
    Admin::new(&broker).create_named(TOPIC, 1);
    // Most of the records do not fit into the broker's own memory.
    let mut sent: Vec<Record> = (0..12_000_000 / record_bytes)
        .map(|_| Record::new(0, random_bytes(&mut random, record_bytes)))
        .collect();
    send_all(
        broker.bootstrap(),
        TOPIC,
        &[("batch.num.messages", "1"), ("enable.idempotence", "true")],
        &mut sent,
    );
    let is_segment = |path: &PathBuf| path.extension().is_some_and(|kind| kind == "log");
    let is_ours = |path: &PathBuf| path.to_string_lossy().contains(&format!("/{TOPIC}-0-"));
    let segment = files(&broker.data_dir()).into_iter().filter(is_segment).find(is_ours).unwrap();
    // Large reads do not load what was written directly.
    fs::read(&segment).unwrap();
    for _ in 0..3 {
        assert_topic_contains(broker.bootstrap(), TOPIC, 1, &sent);
    }
    assert!(cached_bytes(&segment) > 0, "the segment is not in the page cache");

    // The position is in the value of the third record.
    disk.flip_bit_on_device(&segment, 5 * record_bytes as u64 / 2);
    evict(&segment);
    // A later read must not trust the pages that an earlier one has loaded.
    for _ in 0..3 {
        let consumer = reader(broker.bootstrap(), TOPIC, 1);
        assert_same(&sent[..2], &poll(&consumer, 2));
        broker.await_log("failed to read records");
        assert!(
            !matches!(consumer.poll(Duration::from_millis(700)), Some(Ok(_))),
            "the corrupt batch was served"
        );
    }
    assert_reported(&broker.log(), "eviction", &[&segment.file_name().unwrap().to_string_lossy()]);
    sum(&broker, "corelane_commit_log_bypassed_bytes_total") as u64
}
