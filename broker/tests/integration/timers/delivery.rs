//! Delayed records on a running broker.

use std::time::{Duration, Instant};

use rdkafka::producer::Producer as _;
use testkit::admin::Admin;
use testkit::records::{self as client, Record, TIMEOUT, now_ms};
use testkit::share::{ACCEPT, ShareGroup, TOPIC_RESOURCE, try_set_configs};
use testkit::{Broker, eventually, metrics};
use wire::kafka::ErrorCode;
use wire::kafka::batch_builder::{BatchBuilder, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::record_batch::{HEADER_LEN, set_crc};

use super::{DELAY_ENABLED, NEXT_HOUR, Topic, batches, records, set_up_before_due};

#[test]
fn records_arrive_once_in_the_order_of_their_due_times_in_every_codec() {
    let broker = Broker::spawn(&[]);
    let sent_ms = now_ms();
    let at = format!("at x-deliver-at={}", sent_ms + 2_500);
    let specs = ["late x-delay=1200 own=1", "now", &at, "level x-delay-level=1", "past x-deliver-at=5"];
    let topics = [Codec::None, Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd].map(|codec| {
        let topic = Topic::create(&broker, &[DELAY_ENABLED]);
        assert_eq!(topic.try_send(records(BatchBuilder::new(codec), &specs)), Ok(0));
        (topic, codec)
    });
    for (topic, codec) in topics {
        let received = topic.read(0, 5);
        let offsets: Vec<_> = received.iter().map(|received| received.record.offset).collect();
        assert_eq!(offsets, [1, 4, 5, 6, 7]);
        let copies = &received[2..];
        assert!(copies.is_sorted_by_key(|copy| copy.number("x-deliver-at")));
        for (origin, delay_ms) in [(0, 1_200), (2, 2_500), (3, 1_000)] {
            let copy = copies.iter().find(|copy| copy.number("x-origin-offset") == origin).unwrap();
            assert!(specs[origin as usize].starts_with(&copy.value));
            assert!(copy.record.timestamp >= sent_ms + delay_ms, "{} arrived early", copy.value);
            assert!((sent_ms..copy.record.timestamp).contains(&copy.number("x-sent-at")));
            let own = if origin == 0 { &["own"][..] } else { &[] };
            assert_eq!(
                copy.header_names(),
                [own, &["x-deliver-at", "x-sent-at", "x-origin-offset"]].concat()
            );
        }
        assert!(batches(&topic.fetch(0, TIMEOUT)).iter().all(|batch| batch.header.codec() == Ok(codec)));
    }
}

#[test]
fn fetch_waits_behind_hidden_records_and_then_moves_past_them() {
    let broker = Broker::spawn(&[]);
    let topic = Topic::create(&broker, &[DELAY_ENABLED]);
    let hidden = format!("{} {NEXT_HOUR}", "x".repeat(900_000));
    // More than one fetch scans.
    (0..12).for_each(|_| _ = topic.send(&[&hidden]));
    let first = batches(&topic.fetch(0, TIMEOUT));
    assert!(
        first.len() == 1 && first[0].header.attributes.is_control() && first[0].header.next_offset() < 12
    );
    // A client that does not advance past a filler still gets further.
    let started = Instant::now();
    let second = batches(&topic.fetch(0, Duration::from_millis(300)));
    assert!(started.elapsed() >= Duration::from_millis(300), "a filler must not end the wait");
    assert_eq!((second.len(), second[0].header.next_offset()), (1, 12));
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| batches(&topic.fetch(0, TIMEOUT)));
        topic.send(&["visible"]);
        assert_eq!(waiting.join().unwrap()[0].header.base_offset, 12);
    });
}

#[test]
fn cancellation_is_idempotent_and_fails_after_delivery() {
    let (broker, topic) = set_up_before_due(3_000, |delay_ms| {
        let broker = Broker::spawn(&[]);
        let topic = Topic::create(&broker, &[DELAY_ENABLED]);
        topic.send(&[&format!("canceled x-delay={delay_ms}"), "delivered x-delay=1", "plain"]);
        topic.try_cancel(&[
            "- x-timer-cancel=0",
            "- x-timer-cancel=0",
            &format!("last x-delay={delay_ms}"),
        ])?;
        Some((broker, topic))
    });
    topic.send(&["- x-timer-cancel=0"]);
    assert_eq!(topic.values(3), ["plain", "delivered", "last"]);
    let cases = [
        ("x-timer-cancel=1", "already delivered"),
        ("x-timer-cancel=2", "not a delayed record"),
        ("x-timer-cancel=99", "no record at offset 99"),
        ("x-timer-cancel=-1", "no record at offset -1"),
        ("x-half-commit=0", "not a half message"),
        ("x-timer-cancel=order-1", "index.keys"),
        ("x-delay=5s", "milliseconds"),
        ("x-delay=2592000001", "delay.ms.max"),
    ];
    for (header, reason) in cases {
        let message = topic.rejection(&["innocent", &format!("- {header}")]);
        assert!(message.contains(header) && message.contains(reason), "{message}");
    }
    broker.await_log("x-timer-cancel=1: the record was already delivered");
}

#[test]
fn records_that_were_read_ahead_are_delivered_in_order_unless_they_are_canceled() {
    let (broker, topic) = set_up_before_due(1_000, |delay_ms| {
        let broker = Broker::spawn(&[]);
        let topic = Topic::create(&broker, &[DELAY_ENABLED]);
        let spec = |value: &str, extra_ms: i64| format!("{value} x-delay={}", delay_ms + extra_ms);
        topic.send(&[&spec("third", 200), "first x-delay=1", &spec("canceled", 100), &spec("second", 0)]);
        topic.read(0, 1);
        topic.try_cancel(&["- x-timer-cancel=2"])?;
        Some((broker, topic))
    });
    assert_eq!(topic.values(3), ["first", "second", "third"]);
    let memory = || metrics::samples(&broker, "corelane_memory_used_bytes");
    eventually("the memory is released", || {
        memory().iter().all(|(labels, bytes)| !labels.contains("\"timers\"") || *bytes == 0.0)
    });
}

#[test]
fn retry_of_an_idempotent_batch_starts_no_second_timer() {
    let broker = Broker::spawn(&[]);
    let topic = Topic::create(&broker, &[DELAY_ENABLED]);
    let builder =
        |base_sequence| BatchBuilder::new(Codec::Lz4).producer(Producer { id: 7, epoch: 0, base_sequence });
    let batch = records(builder(0), &["first x-delay=50"]);
    assert_eq!(topic.try_send(batch.clone()), Ok(0));
    assert_eq!(topic.values(1), ["first"]);
    assert_eq!(topic.try_send(batch), Ok(0));
    assert_eq!(topic.try_send(records(builder(1), &["second x-delay=100"])), Ok(2));
    assert_eq!(topic.values(2), ["first", "second"]);
}

#[test]
fn transaction_delivers_its_delayed_records_only_after_a_commit() {
    let broker = Broker::spawn(&[]);
    let topic = Topic::create(&broker, &[DELAY_ENABLED]);
    let producer = client::producer(broker.bootstrap(), &[("transactional.id", &topic.name)]);
    producer.init_transactions(TIMEOUT).unwrap();
    let begin = |value: &str| {
        producer.begin_transaction().unwrap();
        let headers = vec![("x-delay".to_owned(), Some(b"1".to_vec()))];
        client::send_with(&producer, &topic.name, &mut [Record { headers, ..Record::new(0, value.into()) }]);
    };
    begin("aborted");
    producer.abort_transaction(TIMEOUT).unwrap();
    begin("committed");
    topic.send(&["later x-delay=100"]);
    assert_eq!(topic.values(1), ["later"]);
    producer.commit_transaction(TIMEOUT).unwrap();
    assert_eq!(topic.values(2), ["later", "committed"]);
}

#[test]
fn client_cannot_forge_hidden_records_or_copies() {
    let broker = Broker::spawn(&[]);
    let topic = Topic::create(&broker, &[DELAY_ENABLED]);
    topic.send(&["victim x-delay=1500"]);
    let forge = |flags: u8, record_attributes: u8, specs: &[&str]| {
        let mut bytes = records(BatchBuilder::new(Codec::None), specs).to_vec();
        bytes[21] |= flags;
        bytes[HEADER_LEN + 1] = record_attributes;
        set_crc(&mut bytes);
        topic.try_send(bytes.into()).unwrap();
    };
    let cancel = "a __hidden=\0\0\0\0\0\0\0\0";
    forge(0x40, 3, &[cancel]);
    forge(0, 3, &[cancel, &format!("- {NEXT_HOUR}")]);
    forge(0x20, 0, &["b x-origin-offset=0"]);
    let mut values = topic.values(4);
    values.sort();
    assert_eq!(values, ["a", "a", "b", "victim"]);
}

#[test]
fn pending_records_are_delivered_after_delays_are_turned_off() {
    let broker = Broker::spawn(&[]);
    let topic = Topic::create(&broker, &[]);
    topic.configure(&[DELAY_ENABLED]);
    let offset = topic.send(&["pending x-delay=1000", "canceled x-delay=3600000"]);
    let compact = [("cleanup.policy", "compact")];
    assert_eq!(
        try_set_configs(&topic.address, TOPIC_RESOURCE, &topic.name, &compact),
        ErrorCode::InvalidConfig
    );
    topic.configure(&[("delay.enable", "false")]);
    topic.send(&[&format!("- x-timer-cancel={}", offset + 1)]);
    assert!(topic.rejection(&[&format!("late {NEXT_HOUR}")]).contains("delay.enable=true"));
    assert_eq!(topic.values(1), ["pending"]);
}

#[test]
fn delays_apply_when_the_broker_validates_only_batch_headers() {
    let broker = Broker::spawn(&["record.validation=header"]);
    let topic = Topic::create(&broker, &[DELAY_ENABLED, ("delay.headers.ignore", "true")]);
    topic.send(&[&format!("hidden {NEXT_HOUR}"), "visible"]);
    assert_eq!(topic.values(1), ["visible"]);
    let plain = Topic::create(&broker, &[]);
    assert!(plain.rejection(&[&format!("early {NEXT_HOUR}")]).contains("delay.enable=true"));
    assert!(plain.rejection(&["half x-half=g"]).contains("delay.enable=true"));
    plain.configure(&[("delay.headers.ignore", "true")]);
    plain.send(&[&format!("own {NEXT_HOUR}")]);
    assert_eq!(plain.values(1), ["own"]);
}

#[test]
fn delay_header_is_found_in_a_compressed_record_that_spans_chunks() {
    let broker = Broker::spawn(&[]);
    let topic = Topic::create(&broker, &[DELAY_ENABLED]);
    let spec = format!("{} {}{NEXT_HOUR}", "x".repeat(3_000_000), "h=1 ".repeat(5_000));
    topic.try_send(records(BatchBuilder::new(Codec::Zstd), &[&spec, "visible"])).unwrap();
    assert_eq!(topic.values(1), ["visible"]);
}

#[test]
fn copies_fit_the_size_limit_of_their_topic() {
    let broker = Broker::spawn(&[]);
    let topic = Topic::create(&broker, &[DELAY_ENABLED, ("max.message.bytes", "10000")]);
    let at = now_ms() + 1_000;
    for index in 0..40 {
        // On a slow machine, the first records are delivered before the last are sent.
        let at = at.max(now_ms() + 500);
        topic.send(&[&format!("{index:02}{} x-deliver-at={at}", "x".repeat(index * 100))]);
    }
    assert!(topic.values(40).is_sorted());
    assert!(batches(&topic.fetch(0, TIMEOUT)).iter().all(|batch| batch.bytes.len() <= 10_000));
}

#[test]
fn retention_stops_at_pending_records_that_are_too_dense_to_relocate() {
    let broker = Broker::spawn(&["log.retention.check.interval.ms=50"]);
    let configs = [DELAY_ENABLED, ("segment.bytes", "1048576"), ("retention.bytes", "1")];
    let topic = Topic::create(&broker, &configs);
    let large = "x".repeat(600_000);
    for spec in [&large, &format!("{large} {NEXT_HOUR}"), &format!("{large} {NEXT_HOUR}"), &large, &large] {
        topic.send(&[spec]);
    }
    let log_start = || topic.fetch(4, Duration::ZERO).log_start_offset;
    eventually("the first segment is deleted", || log_start() == 1);
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(log_start(), 1);
    Admin::new(&broker).delete_records(&topic.name, 0, 2).unwrap();
    broker.await_log("deleted before their delivery");
    topic.send(&["- x-timer-cancel=2"]);
    eventually("retention resumes", || log_start() == 4);
}

#[test]
fn share_group_gets_a_delayed_record_and_does_not_delete_it_before() {
    let broker = Broker::spawn(&[]);
    let group = ShareGroup::create(&broker, 1, &[DELAY_ENABLED, ("retention.consumed", "true")], &[]);
    let topic = Topic { address: broker.bootstrap().to_owned(), name: group.topic.clone() };
    topic.send(&["first", "delayed x-delay=4000", "third"]);
    let mut consumer = group.consumer("member");
    assert_eq!(consumer.poll_offsets(), [(0, 1), (2, 1)]);
    for offset in [0, 2] {
        assert_eq!(consumer.acknowledge(offset..=offset, ACCEPT), ErrorCode::None);
    }
    eventually("the first record is deleted", || topic.fetch(3, Duration::ZERO).log_start_offset == 1);
    assert_eq!(consumer.poll_offsets(), [(3, 1)]);
    assert_eq!(consumer.acknowledge(3..=3, ACCEPT), ErrorCode::None);
    eventually("all records are deleted", || topic.fetch(4, Duration::ZERO).log_start_offset == 4);
    assert_eq!(group.describe(0).lag, 0);
}

#[test]
fn conflict_with_compaction_is_rejected_or_logged() {
    let broker = Broker::spawn(&["log.cleanup.policy=compact"]);
    let compacted = Topic::create(&broker, &[]);
    for setting in [DELAY_ENABLED, ("dedup.window.ms", "1")] {
        let code = try_set_configs(&compacted.address, TOPIC_RESOURCE, &compacted.name, &[setting]);
        assert_eq!(code, ErrorCode::InvalidConfig);
    }
    let topic = Topic::create(&broker, &[DELAY_ENABLED, ("cleanup.policy", "delete")]);
    topic.send(&["soon x-delay=500"]);
    topic.configure(&[("delay.enable", "false"), ("cleanup.policy", "compact")]);
    broker.await_log("is not compacted while it has hidden records");
}

#[test]
fn queue_without_consumers_does_not_count_pending_records_as_ready() {
    let broker = Broker::spawn(&[]);
    let group = ShareGroup::create(&broker, 1, &[DELAY_ENABLED], &[]);
    let topic = Topic { address: broker.bootstrap().to_owned(), name: group.topic.clone() };
    topic.send(&[format!("pending {NEXT_HOUR}").as_str(); 5]);
    eventually("nothing is ready", || group.stats().ready == 0);
    topic.send(&["soon x-delay=1"]);
    assert_eq!(topic.values(1), ["soon"]);
    eventually("only the copy is ready", || group.stats().ready == 1);
    assert_eq!(group.consumer("member").poll_offsets(), [(6, 1)]);
}
