//! The device fails the writeback of a segment, and later loses power.
//!
//! The kernel reports such a failure once and marks the pages as clean. Reads then return data that the device
//! does not have, and the next sync succeeds, also in a new process. No acknowledged record may depend on them.

use fastrand::Rng;
use rdkafka::error::RDKafkaErrorCode::KafkaStorageError;
use testkit::admin::Admin;
use testkit::metrics::sum;
use testkit::records::{Record, assert_same, now_ms, poll, random_bytes, reader, send, send_all};
use testkit::{Broker, eventually};

use crate::{DISK_SETTINGS, cut_power, env_or, new_disk};

const TOPIC: &str = "failing";
/// The content of the records that the device fails to write.
const FAILING_BYTE: u8 = 0xa7;
/// Each record is a batch of its own, and a rejection is not hidden by a retry.
const PRODUCER: [(&str, &str); 3] = [("acks", "all"), ("retries", "0"), ("batch.num.messages", "1")];

#[test]
fn committed_batches_survive_failed_writeback_and_power_cuts() {
    let bypassed_bytes = run(20_000, "commit.bypass.min.bytes=0");
    assert!(bypassed_bytes.is_none_or(|bytes| bytes == 0));
}

#[test]
fn batches_that_bypass_the_commit_log_survive_failed_writeback_and_power_cuts() {
    assert_ne!(run(800_000, "commit.bypass.min.bytes=524288"), Some(0), "no batch bypassed the commit log");
}

/// Returns the bytes that bypassed the commit log, or `None` if power cuts cannot be tested.
fn run(record_bytes: usize, bypass: &str) -> Option<u64> {
    let seed = env_or("CRASH_SEED", now_ms() as u64);
    println!("reproduce with CRASH_SEED={seed}");
    let (mut disk, mut random) = (new_disk()?, Rng::with_seed(seed));
    // The commit log gets the same bytes, so it must be on another device.
    let commit_log_dir = tempfile::tempdir().unwrap();
    let commit_log = format!("commit.log.dir={}", commit_log_dir.path().display());
    let settings = ["cores=1", "dirty.bytes=4194304", bypass, &commit_log];
    let mut broker =
        Broker::spawn_in(Some(&disk.path().join("data")), &[], &[&DISK_SETTINGS[..], &settings].concat());
    Admin::new(&broker).create_named(TOPIC, 1);
    let (mut acknowledged, mut bypassed_bytes) = (Vec::new(), 0);
    for restarts_before_the_cut in [false, true] {
        acknowledged.extend(produce_healthy(&broker, record_bytes, &mut random));
        disk.fail_writes_of(Some(FAILING_BYTE));
        eventually("a record is rejected", || {
            let mut records =
                vec![Record::new(0, vec![FAILING_BYTE; record_bytes]); 2_000_000 / record_bytes];
            let outcomes = send(broker.bootstrap(), TOPIC, &PRODUCER, &mut records);
            acknowledged.extend(records.into_iter().filter(|record| record.offset.is_some()));
            outcomes.contains(&Err(KafkaStorageError))
        });
        disk.fail_writes_of(None);
        broker.await_log("partition is offline because its files have failed");
        bypassed_bytes += sum(&broker, "corelane_commit_log_bypassed_bytes_total") as u64;
        if restarts_before_the_cut {
            broker.kill();
            broker.restart();
            acknowledged.extend(produce_healthy(&broker, record_bytes, &mut random));
            // The checkpoint of a clean stop releases all other copies of the records.
            broker.stop();
            broker.restart();
        }
        cut_power(&mut broker, &mut disk, &mut random);
        broker.restart();
        assert_stored(&broker, &acknowledged);
    }
    Some(bypassed_bytes)
}

fn produce_healthy(broker: &Broker, record_bytes: usize, random: &mut Rng) -> Vec<Record> {
    let mut records: Vec<Record> =
        (0..5).map(|_| Record::new(0, random_bytes(random, record_bytes))).collect();
    send_all(broker.bootstrap(), TOPIC, &PRODUCER, &mut records);
    records
}

/// Asserts that each record is at its offset. A rejected record may have been stored between them.
fn assert_stored(broker: &Broker, acknowledged: &[Record]) {
    let end = acknowledged.last().unwrap().offset.unwrap() as usize + 1;
    let stored = poll(&reader(broker.bootstrap(), TOPIC, 1), end);
    for record in acknowledged {
        assert_same(std::slice::from_ref(record), &stored[record.offset.unwrap() as usize..][..1]);
    }
}
