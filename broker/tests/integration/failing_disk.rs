//! Tests failed writes and syncs, injected into the reactor's file layer in the real binary.
//!
//! - A segment failure takes its partition offline. Data that only the commit log held is saved to a salvage
//!   file, the commit log and the other partitions continue, and a restart on a healthy disk restores every
//!   acknowledged record.
//! - A commit log failure poisons the shard. It fails all pending and future appends until a restart, and
//!   keeps serving flushed data.
//! - A failed metadata change is rolled back. If the rollback also fails, the broker exits.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use fastrand::Rng;
use rdkafka::error::RDKafkaErrorCode::KafkaStorageError;
use testkit::Broker;
use testkit::admin::Admin;
use testkit::faults::Faults;
use testkit::records::{Record, assert_topic_contains, poll, random_bytes, reader, send, send_all};

const NO_RETRIES: [(&str, &str); 3] = [("acks", "all"), ("retries", "0"), ("linger.ms", "0")];
/// One shard, so that the partitions share a commit log, which is small enough to wrap around.
const SETTINGS: [&str; 4] =
    ["cores=1", "dirty.bytes=1048576", "commit.log.bytes=8388608", "log.segment.bytes=1048576"];
const TIMEOUT: Duration = Duration::from_secs(30);

struct Setup {
    faults: Faults,
    broker: Broker,
    random: Rng,
}

impl Setup {
    fn new(seed: u64, settings: &[&str]) -> Self {
        let faults = Faults::none();
        let settings: Vec<&str> = SETTINGS.iter().chain(settings).copied().collect();
        let broker = Broker::spawn_in(None, &faults.env(), &settings);
        broker.await_log("fault rules of");
        Self { faults, broker, random: Rng::with_seed(seed) }
    }

    fn records(&mut self, partition: i32, count: usize, bytes: usize) -> Vec<Record> {
        (0..count).map(|_| Record::new(partition, random_bytes(&mut self.random, bytes))).collect()
    }

    /// Produces `count` records of `bytes` bytes. Returns the acknowledged records and the number rejected.
    fn produce(&mut self, topic: &str, partition: i32, count: usize, bytes: usize) -> (Vec<Record>, usize) {
        let mut records = self.records(partition, count, bytes);
        let results = send(self.broker.bootstrap(), topic, &NO_RETRIES, &mut records);
        let rejected: Vec<_> = results.iter().filter_map(|result| result.err()).collect();
        assert!(rejected.iter().all(|code| *code == KafkaStorageError), "{rejected:?}");
        let acknowledged =
            records.into_iter().zip(results).filter(|(_, result)| result.is_ok()).map(|(record, _)| record);
        (acknowledged.collect(), rejected.len())
    }

    /// Produces to a partition until a record is rejected. Returns the acknowledged records.
    fn produce_until_rejected(&mut self, topic: &str, partition: i32) -> Vec<Record> {
        let deadline = Instant::now() + TIMEOUT;
        let mut acknowledged = Vec::new();
        loop {
            let (more, rejected) = self.produce(topic, partition, 20, 20_000);
            acknowledged.extend(more);
            if rejected > 0 {
                return acknowledged;
            }
            assert!(Instant::now() < deadline, "no record was rejected\n{}", self.broker.log_tail());
        }
    }
}

fn partition_dir(broker: &Broker, topic: &str, partition: i32) -> String {
    let topics = fs::read_dir(broker.data_dir().join("topics")).unwrap();
    let names = topics.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let prefix = format!("{topic}-{partition}-");
    names.into_iter().find(|name| name.starts_with(&prefix)).unwrap()
}

fn salvage_files(dir: &Path) -> Vec<String> {
    let names = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.filter(|name| name.starts_with("salvage-")).collect()
}

/// Checks that only the failing partition goes offline, that the commit log keeps wrapping around, and that a
/// restart restores all records.
fn check_segment_failure(rule: &str) {
    let mut setup = Setup::new(21, &[]);
    let admin = Admin::new(&setup.broker);
    let topic = admin.create("segments", 2);
    let (mut bad, _) = setup.produce(&topic, 0, 60, 20_000);
    let (mut good, _) = setup.produce(&topic, 1, 60, 20_000);
    let dir = partition_dir(&setup.broker, &topic, 0);

    setup.faults.set(&[&rule.replace("PARTITION_DIR", &dir)]);
    bad.extend(setup.produce_until_rejected(&topic, 0));
    setup.broker.await_log("partition is offline because its files have failed");
    setup.broker.await_log("unwritten records to a salvage file");
    let shard = setup.broker.data_dir().join("shard-0");
    assert_eq!(salvage_files(&shard).len(), 1);
    let log = setup.broker.log();
    assert!(log.contains(&salvage_files(&shard)[0]), "the log should name the salvage file\n{log}");

    // Write four times the commit log's size to the healthy partition. The offline one keeps rejecting writes
    // and serving reads.
    for _ in 0..16 {
        let (more, rejected) = setup.produce(&topic, 1, 100, 20_000);
        assert_eq!(rejected, 0, "{}", setup.broker.log_tail());
        good.extend(more);
    }
    let (_, rejected) = setup.produce(&topic, 0, 5, 100);
    assert_eq!(rejected, 5);
    let all: Vec<Record> = bad.iter().chain(&good).cloned().collect();
    assert_topic_contains(setup.broker.bootstrap(), &topic, 2, &all);
    assert_eq!(
        setup.broker.log().matches("partition is offline").count(),
        1,
        "the failure should be logged once"
    );

    // Use a kill as the harder case: the commit log no longer holds any data of the failed partition.
    setup.broker.kill();
    setup.faults.set(&[]);
    setup.broker.restart();
    setup.broker.await_log("restoring salvaged records");
    assert_topic_contains(setup.broker.bootstrap(), &topic, 2, &all);
    let (more, rejected) = setup.produce(&topic, 0, 50, 20_000);
    assert_eq!(rejected, 0, "the partition should accept writes again");
    bad.extend(more);

    // Restart twice more, before and after the salvaged data has been written back to segments.
    setup.broker.kill();
    // A kill during the removal of a salvage file leaves its backup link.
    fs::write(shard.join("salvage-00000000000000ff.old"), "salvaged").unwrap();
    setup.broker.restart();
    let all: Vec<Record> = bad.iter().chain(&good).cloned().collect();
    assert_topic_contains(setup.broker.bootstrap(), &topic, 2, &all);
    setup.broker.stop();
    assert_eq!(
        salvage_files(&shard),
        Vec::<String>::new(),
        "the salvage file should be deleted after writeback"
    );
    setup.broker.restart();
    assert_topic_contains(setup.broker.bootstrap(), &topic, 2, &all);
}

#[test]
fn segment_write_failure_takes_only_its_partition_offline() {
    check_segment_failure("write */topics/PARTITION_DIR/* EIO");
}

#[test]
fn segment_sync_failure_takes_only_its_partition_offline() {
    check_segment_failure("sync */topics/PARTITION_DIR/*.log EIO");
}

#[test]
fn segment_open_failure_takes_only_its_partition_offline() {
    check_segment_failure("open */topics/PARTITION_DIR/*.log EROFS times=1");
}

#[test]
fn segment_open_is_retried_on_emfile() {
    let mut setup = Setup::new(22, &[]);
    let admin = Admin::new(&setup.broker);
    let topic = admin.create("descriptors", 1);
    setup.faults.set(&["open */topics/* EMFILE times=5"]);
    let (mut sent, rejected) = setup.produce(&topic, 0, 200, 20_000);
    assert_eq!(rejected, 0);
    sent.extend(setup.produce(&topic, 0, 200, 20_000).0);
    assert!(!setup.broker.log().contains("offline"), "{}", setup.broker.log_tail());
    assert_topic_contains(setup.broker.bootstrap(), &topic, 1, &sent);
}

#[test]
fn directory_sync_is_retried_on_emfile() {
    let mut setup = Setup::new(23, &[]);
    let admin = Admin::new(&setup.broker);
    let topic = admin.create("names", 1);
    setup.faults.set(&["open */topics EMFILE times=3"]);
    // Write enough data to trigger checkpoints.
    let mut sent = Vec::new();
    for _ in 0..3 {
        let (more, rejected) = setup.produce(&topic, 0, 200, 20_000);
        assert_eq!(rejected, 0, "{}", setup.broker.log_tail());
        sent.extend(more);
    }
    assert!(
        setup.broker.log().contains("Too many open files"),
        "the fault was never triggered\n{}",
        setup.broker.log_tail()
    );
    setup.faults.set(&[]);
    setup.broker.kill();
    setup.broker.restart();
    assert_topic_contains(setup.broker.bootstrap(), &topic, 1, &sent);
}

#[test]
fn partition_that_fails_again_after_restart_is_salvaged_again() {
    // The tail cache must hold all salvaged data. Otherwise consumers get only what the segment files
    // contain.
    let mut setup = Setup::new(23, &["tail.bytes=33554432"]);
    let admin = Admin::new(&setup.broker);
    let topic = admin.create("again", 2);
    let (mut bad, _) = setup.produce(&topic, 0, 60, 20_000);
    let rule = format!("sync */topics/{}/*.log EIO", partition_dir(&setup.broker, &topic, 0));
    setup.faults.set(&[&rule]);
    bad.extend(setup.produce_until_rejected(&topic, 0));
    for round in 0..3 {
        // Cover both a kill and a clean stop, which writes a checkpoint while the partition is offline.
        if round == 1 {
            setup.broker.stop();
        } else {
            setup.broker.kill();
        }
        setup.broker.restart();
        assert_topic_contains(setup.broker.bootstrap(), &topic, 2, &bad);
        bad.extend(setup.produce_until_rejected(&topic, 0));
        assert_topic_contains(setup.broker.bootstrap(), &topic, 2, &bad);
    }
    setup.broker.kill();
    setup.faults.set(&[]);
    setup.broker.restart_with_cores(2);
    assert_topic_contains(setup.broker.bootstrap(), &topic, 2, &bad);
    assert_eq!(setup.produce(&topic, 0, 5, 100).1, 0);
}

#[test]
fn unwritable_partition_does_not_block_startup_with_any_core_count() {
    let mut setup = Setup::new(24, &[]);
    let admin = Admin::new(&setup.broker);
    let topic = admin.create("cores", 2);
    let (mut all, _) = setup.produce(&topic, 0, 60, 20_000);
    all.extend(setup.produce(&topic, 1, 60, 20_000).0);
    let rule = format!("write */topics/{}/* EIO", partition_dir(&setup.broker, &topic, 0));
    setup.faults.set(&[&rule]);
    all.extend(setup.produce_until_rejected(&topic, 0));
    for cores in [2, 1, 3] {
        setup.broker.kill();
        setup.broker.restart_with_cores(cores);
        let kept_core_count = setup
            .broker
            .log()
            .contains("failed to redistribute partitions; keeping the previous number of cores");
        assert_eq!(kept_core_count, cores > 1, "{}", setup.broker.log_tail());
        let (more, rejected) = setup.produce(&topic, 1, 5, 100);
        assert_eq!(rejected, 0, "the healthy partition should accept writes");
        all.extend(more);
        assert_topic_contains(setup.broker.bootstrap(), &topic, 2, &all);
    }
    setup.broker.kill();
    setup.faults.set(&[]);
    setup.broker.restart();
    assert!(!setup.broker.log().contains("redistribute partitions"), "{}", setup.broker.log_tail());
    assert_topic_contains(setup.broker.bootstrap(), &topic, 2, &all);
    assert_eq!(setup.produce(&topic, 0, 5, 100).1, 0);
}

/// Checks that all writes are rejected after a commit log failure, that flushed data is still served, and
/// that a restart restores every acknowledged record.
fn check_commit_log_failure(rule: &str, settings: &[&str]) {
    let mut setup = Setup::new(31, settings);
    let admin = Admin::new(&setup.broker);
    let topic = admin.create("ring", 2);
    let mut sent = setup.produce(&topic, 0, 30, 5_000).0;
    sent.extend(setup.produce(&topic, 1, 30, 5_000).0);

    // Keep many batches in flight, so that some are in the failing commit and others are queued behind it.
    setup.faults.set(&[rule]);
    let started = Instant::now();
    let settings = [
        ("acks", "all"),
        ("retries", "0"),
        ("linger.ms", "0"),
        ("batch.num.messages", "1"),
        ("max.in.flight", "5"),
    ];
    let mut records = setup.records(0, 40, 100_000);
    let results = send(setup.broker.bootstrap(), &topic, &settings, &mut records);
    assert!(
        started.elapsed() < Duration::from_secs(5),
        "writes should be rejected immediately, not time out"
    );
    let rejected = results.iter().filter(|result| result.is_err()).count();
    assert!(rejected > 0 && results.iter().all(|result| result.is_ok() || *result == Err(KafkaStorageError)));
    let first_rejected = results.iter().position(Result::is_err).unwrap();
    assert!(
        results[first_rejected..].iter().all(Result::is_err),
        "a write was acknowledged after the failure"
    );
    sent.extend(
        records.into_iter().zip(&results).filter(|(_, result)| result.is_ok()).map(|(record, _)| record),
    );
    setup.broker.await_log("commit log poisoned");

    // The disk has recovered, but its contents are unknown, so both partitions keep rejecting writes.
    setup.faults.set(&[]);
    for partition in [0, 1] {
        assert_eq!(
            setup.produce(&topic, partition, 3, 100).1,
            3,
            "writes should be rejected until a restart"
        );
    }
    assert_topic_contains(setup.broker.bootstrap(), &topic, 2, &sent);
    assert_eq!(
        setup.broker.log().matches("commit log poisoned").count(),
        1,
        "the failure should be logged once"
    );

    setup.broker.kill();
    setup.broker.restart();
    // Rejected records may be present, because their outcome is unknown. Acknowledged records must be at
    // their offsets.
    let consumer = reader(setup.broker.bootstrap(), &topic, 2);
    let mut missing: Vec<&Record> = sent.iter().collect();
    let deadline = Instant::now() + TIMEOUT;
    while !missing.is_empty() {
        assert!(Instant::now() < deadline, "{} acknowledged records are missing", missing.len());
        if let Some(Ok(message)) = consumer.poll(Duration::from_millis(100)) {
            let found = Record::from_message(&message);
            missing.retain(|record| **record != found);
        }
    }
    let mut more = setup.records(0, 10, 100);
    send_all(setup.broker.bootstrap(), &topic, &NO_RETRIES, &mut more);
}

#[test]
fn commit_log_sync_failure_rejects_writes_and_serves_flushed_data() {
    check_commit_log_failure("sync */shard-0/ring-0* EIO after=1 times=1", &["commit.sync.method=fdatasync"]);
}

#[test]
fn commit_log_dsync_failure_rejects_writes_and_serves_flushed_data() {
    check_commit_log_failure("sync */shard-0/ring-0* EIO after=1 times=1", &["commit.sync.method=dsync"]);
}

#[test]
fn commit_log_write_failure_rejects_writes_and_serves_flushed_data() {
    check_commit_log_failure(
        "write */shard-0/ring-0* EIO after=1 times=1",
        &["commit.sync.method=fdatasync"],
    );
}

#[test]
fn failed_checkpoints_are_retried_then_poison_shard() {
    let mut setup = Setup::new(41, &[]);
    let admin = Admin::new(&setup.broker);
    let topic = admin.create("checkpoints", 1);
    setup.faults.set(&["sync */shard-0/checkpoint-* EIO times=2"]);
    let mut sent = Vec::new();
    for _ in 0..8 {
        let (more, rejected) = setup.produce(&topic, 0, 100, 20_000);
        assert_eq!(rejected, 0, "{}", setup.broker.log_tail());
        sent.extend(more);
    }
    setup.faults.set(&["write */shard-0/checkpoint-* EIO"]);
    sent.extend(setup.produce_until_rejected(&topic, 0));
    setup.broker.await_log("commit log poisoned");
    assert_topic_contains(setup.broker.bootstrap(), &topic, 1, &sent);
    setup.broker.kill();
    setup.faults.set(&[]);
    setup.broker.restart();
    assert_topic_contains(setup.broker.bootstrap(), &topic, 1, &sent);
}

#[test]
fn read_errors_are_transient_and_limited_to_their_partition() {
    let mut setup = Setup::new(51, &["tail.bytes=1048576"]);
    let admin = Admin::new(&setup.broker);
    let topic = admin.create("reads", 2);
    let bad = setup.produce(&topic, 0, 200, 20_000).0;
    let good = setup.produce(&topic, 1, 200, 20_000).0;
    setup.broker.stop();
    setup.broker.restart();
    let all: Vec<Record> = bad.iter().chain(&good).cloned().collect();
    setup.faults.set(&[&format!("read */topics/{}/*.log EIO", partition_dir(&setup.broker, &topic, 0))]);
    let consumer = reader(setup.broker.bootstrap(), &topic, 2);
    let consumed = poll(&consumer, good.len());
    assert!(consumed.iter().all(|record| record.partition == 1), "got records from the unreadable partition");
    setup.faults.set(&[]);
    assert_topic_contains(setup.broker.bootstrap(), &topic, 2, &all);
    assert_eq!(setup.produce(&topic, 0, 3, 100).1, 0, "read errors should not take the partition offline");
}

#[test]
fn failed_topic_deletion_keeps_records_across_restart() {
    let mut setup = Setup::new(25, &[]);
    let admin = Admin::new(&setup.broker);
    let topic = admin.create("stays", 1);
    let (mut all, _) = setup.produce(&topic, 0, 20, 1_000);
    setup.faults.set(&["sync */metadata/*.log* EIO times=1"]);
    assert_eq!(admin.delete(&topic), Err(KafkaStorageError));
    let (more, rejected) = setup.produce(&topic, 0, 20, 1_000);
    assert_eq!(rejected, 0);
    all.extend(more);
    setup.broker.kill();
    setup.faults.set(&[]);
    setup.broker.restart();
    assert_topic_contains(setup.broker.bootstrap(), &topic, 1, &all);
    admin.delete(&topic).unwrap();
}

#[test]
fn broker_exits_when_metadata_rollback_fails() {
    let mut setup = Setup::new(26, &[]);
    let admin = Admin::new(&setup.broker);
    let (topic, other) = (admin.create("goes", 1), admin.create("other", 1));
    let (all, _) = setup.produce(&other, 0, 20, 1_000);
    setup.faults.set(&["sync */metadata/*.log* EIO"]);
    let result = admin.wait(admin.client.delete_topics(&[&topic], &admin.options));
    assert!(result.is_err(), "expected no response, got {result:?}");
    setup.broker.await_failure_exit();
    setup.broker.await_log("the state of the metadata on disk is unknown");
    setup.faults.set(&[]);
    setup.broker.restart();
    assert_topic_contains(setup.broker.bootstrap(), &other, 1, &all);
    admin.create("again", 1);
}
