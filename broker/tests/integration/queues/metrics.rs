//! The metrics and warnings that describe queues.

use std::collections::BTreeMap;
use std::time::Duration;

use testkit::client::Client;
use testkit::records::{TIMEOUT, now_ms};
use testkit::share::*;
use testkit::{Broker, eventually, metrics, retry};
use wire::kafka::ErrorCode;
use wire::kafka::alter_share_group_offsets::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic,
};
use wire::kafka::batch_builder::NewRecord;
use wire::kafka::delete_records::{DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic};

const DEAD_LETTER_TOPIC: &str = "errors.deadletterqueue.topic.name";

/// Returns the values of a group's series, by their names without the common prefix.
fn series(broker: &Broker, group: &ShareGroup) -> BTreeMap<String, f64> {
    let labels = format!("{{group=\"{}\",topic=\"{}\"}} ", group.name, group.topic);
    let sample = |line: &str| {
        let (name, value) = line.strip_prefix("corelane_queue_")?.split_once(&labels)?;
        Some((name.to_owned(), value.parse().unwrap()))
    };
    metrics::get(broker, "/metrics").1.lines().filter_map(sample).collect()
}

/// Waits until a group's series have the expected values, and all others apart from the age are 0.
#[track_caller]
fn await_series(broker: &Broker, group: &ShareGroup, expected: &[(&str, u32)]) {
    let expected: BTreeMap<_, _> =
        expected.iter().map(|(name, value)| ((*name).to_owned(), f64::from(*value))).collect();
    let matched = retry(TIMEOUT, || {
        let mut found = series(broker, group);
        found.retain(|name, value| *value > 0.0 && name != "oldest_age_seconds");
        if found == expected { Ok(()) } else { Err(found) }
    });
    assert_eq!(matched, Ok(()), "expected {expected:?}");
}

/// Returns the log lines that contain `message`, once there is one.
fn await_warnings(broker: &Broker, message: &str) -> Vec<String> {
    eventually(message, || broker.log().contains(message));
    broker.log().lines().filter(|line| line.contains(message)).map(str::to_owned).collect()
}

#[test]
fn series_describe_the_states_and_outcomes_of_records() {
    let broker = Broker::spawn(&["group.share.min.record.lock.duration.ms=100"]);
    let accepts_dead_letters = [("errors.deadletterqueue.group.enable", "true")];
    create_topic(broker.bootstrap(), "dlq.present", 1, &accepts_dead_letters);
    let settings = [("share.redelivery.backoff.ms", "600000"), (DEAD_LETTER_TOPIC, "dlq.present")];
    let busy = ShareGroup::create(&broker, 2, &[], &settings);
    let two_hours_old = NewRecord { timestamp: now_ms() - 7_200_000, ..new_record(b"job") };
    busy.produce_records(0, &vec![two_hours_old; 15]);
    let mut consumer = busy.consumer("member");
    consumer.poll();
    let outcomes = vec![batch(0..=0, &[REJECT]), batch(1..=2, &[RELEASE]), batch(3..=6, &[ACCEPT])];
    assert_eq!(consumer.acknowledge_batches(0, outcomes, false), ErrorCode::None);
    busy.produce(0, 4);
    busy.produce(1, 5);

    let settings = [
        ("share.record.lock.duration.ms", "100"),
        ("share.delivery.count.limit", "2"),
        (DEAD_LETTER_TOPIC, "dlq.missing"),
    ];
    let failing = ShareGroup::create(&broker, 1, &[], &settings);
    failing.produce(0, 1);
    let mut slow = failing.consumer("member");
    assert_eq!([slow.poll_offsets(), slow.poll_offsets()], [[(0, 1)], [(0, 2)]]);

    let expiring = ShareGroup::create(&broker, 1, &[("message.ttl.ms", "1")], &[]);
    expiring.produce(0, 3);

    let expected = [
        ("ready_records", 9),
        ("in_flight_records", 8),
        ("in_backoff_records", 2),
        ("dead_records", 1),
        ("holding_consumers", 1),
        ("delivered_records_total", 15),
        ("accepted_records_total", 4),
        ("released_records_total", 2),
        ("rejected_records_total", 1),
        ("dead_lettered_records_total", 1),
    ];
    await_series(&broker, &busy, &expected);
    eventually("the age is that of the oldest partition", || {
        (7_200.0..7_300.0).contains(&series(&broker, &busy)["oldest_age_seconds"])
    });
    let expected = [
        ("dead_letter_waiting_records", 1),
        ("delivered_records_total", 2),
        ("redelivered_records_total", 1),
        ("lock_expired_records_total", 2),
    ];
    await_series(&broker, &failing, &expected);
    await_series(&broker, &expiring, &[("expired_records_total", 3)]);
    let memory = metrics::samples(&broker, "corelane_memory_used_bytes");
    assert!(memory.iter().any(|(labels, bytes)| labels.contains("kind=\"queues\"") && *bytes > 0.0));
}

#[test]
fn dropped_records_are_logged_once_and_stay_counted_after_a_reset() {
    let broker = Broker::spawn(&[]);
    let group = ShareGroup::create(&broker, 1, &[], &[]);
    group.produce(0, 3);
    let mut consumer = group.consumer("member");
    consumer.poll();
    assert_eq!(consumer.acknowledge(0..=1, REJECT), ErrorCode::None);
    await_warnings(&broker, "reason=rejected");
    assert_eq!(consumer.acknowledge(2..=2, REJECT), ErrorCode::None);

    group.produce(0, 10);
    let partitions = vec![DeleteRecordsPartition { partition_index: 0, offset: 7 }];
    let topics = vec![DeleteRecordsTopic { name: group.topic.as_str().into(), partitions }];
    Client::connect(broker.bootstrap()).call(2, &DeleteRecordsRequest { topics, timeout_ms: 20_000 });
    let deleted = await_warnings(&broker, "reason=overtaken");
    assert!(deleted[0].contains("total=4") && deleted[0].contains(&group.name), "{deleted:?}");
    let discarded = await_warnings(&broker, "reason=rejected");
    assert!(matches!(&discarded[..], [line] if line.contains("total=2")), "{discarded:?}");

    // The reset replaces the queue, whose last events have had no time to be reported.
    consumer.poll();
    assert_eq!(consumer.acknowledge(7..=12, ACCEPT), ErrorCode::None);
    let partitions = vec![AlterShareGroupOffsetsRequestPartition { partition_index: 0, start_offset: 11 }];
    let topics =
        vec![AlterShareGroupOffsetsRequestTopic { topic_name: group.topic.as_str().into(), partitions }];
    let reset =
        AlterShareGroupOffsetsRequest { group_id: group.name.as_str().into(), topics, ..Default::default() };
    assert_eq!(group.call_coordinator(0, &reset).error_code, 0);
    let expected = [
        ("ready_records", 2),
        ("delivered_records_total", 9),
        ("accepted_records_total", 6),
        ("rejected_records_total", 3),
    ];
    await_series(&broker, &group, &expected);
    assert_eq!(
        ["rejected", "overtaken", "trimmed"].map(|reason| metrics::discarded(&broker, reason)),
        [3, 4, 7]
    );
}

#[test]
fn key_that_blocks_a_queue_is_reported_with_its_offset() {
    let broker = Broker::spawn(&[]);
    let settings = [("share.ordering", "key"), ("share.record.lock.duration.ms", "3600000")];
    let group = ShareGroup::create(&broker, 1, &[], &settings);
    let with_key = |key| NewRecord { key: Some(key), ..new_record(b"") };
    group.produce_records(0, &[with_key(b"cold"), with_key(b"hot!")]);
    let mut holder = group.consumer("holder");
    assert_eq!(holder.poll_offsets(), [(0, 1), (1, 1)]);
    let mut other = group.consumer("other");
    for _ in 0..5 {
        group.produce_records(0, &vec![with_key(b"hot!"); 20_000]);
        // A fetch responds once it has scanned the new records, so the timeouts below do not include the scan.
        assert!(delivered(&other.fetch(Duration::ZERO)).is_empty());
    }
    std::thread::scope(|scope| {
        scope.spawn(|| assert_eq!(other.poll_offsets(), [(2, 1)]));
        let expected = [
            ("in_flight_records", 2),
            ("blocked_records", 100_000),
            ("blocked_partitions", 1),
            ("holding_consumers", 1),
            ("waiting_consumers", 1),
            ("delivered_records_total", 2),
        ];
        await_series(&broker, &group, &expected);
        let warnings = await_warnings(&broker, "a queue is blocked by the records that wait for one key");
        assert!(matches!(&warnings[..], [line] if line.contains("offset=1")), "{warnings:?}");
        assert_eq!(holder.acknowledge(1..=1, ACCEPT), ErrorCode::None);
    });
}

#[test]
fn largest_backlogs_are_exported_after_a_restart_without_consumers() {
    let mut broker = Broker::spawn(&["metrics.lag.series.max=1"]);
    let [small, large] = [1, 2].map(|records| {
        let group = ShareGroup::create(&broker, 1, &[], &[]);
        group.produce(0, records);
        group
    });
    broker.stop();
    broker.restart();
    eventually("one queue is omitted", || metrics::sum(&broker, "corelane_queue_series_omitted") > 0.0);
    await_series(&broker, &large, &[("ready_records", 2)]);
    assert_eq!(series(&broker, &small), BTreeMap::new());
}
