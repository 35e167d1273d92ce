//! Runs librdkafka against the real binary: producing with every codec and acks level, consuming with and
//! without a group, and admin calls and their errors. Set `BOOTSTRAP=host:port` to test a broker that is
//! already running.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use fastrand::Rng;
use rdkafka::admin::{NewPartitions, NewTopic, ResourceSpecifier, TopicReplication};
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
use rdkafka::error::RDKafkaErrorCode;
use rdkafka::producer::Producer as _;
use rdkafka::{Offset, TopicPartitionList};
use testkit::admin::{Admin, unique};
use testkit::records::{
    Record, TIMEOUT, assert_same, assert_topic_contains, client_config, now_ms, poll, producer, random_bytes,
    reader, send, send_all, send_with, varied_records,
};
use testkit::{Broker, eventually};

#[test]
fn records_round_trip_in_order_with_every_codec_and_acks_level() {
    let broker = Broker::start();
    let admin = Admin::new(&broker);
    let mut random = Rng::with_seed(1);
    for codec in ["none", "gzip", "snappy", "lz4", "zstd"] {
        for acks in ["0", "1", "all"] {
            let topic = admin.create(&format!("{codec}-{acks}"), 3);
            let mut sent = varied_records(3, &mut random);
            sent.extend(varied_records(3, &mut random));
            let settings = [("compression.type", codec), ("acks", acks), ("linger.ms", "5")];
            send_all(broker.bootstrap(), &topic, &settings, &mut sent);
            assert_topic_contains(broker.bootstrap(), &topic, 3, &sent);
        }
    }
}

#[test]
fn idempotent_producers_of_every_codec_share_partitions() {
    let broker = Broker::start();
    let admin = Admin::new(&broker);
    let topic = admin.create("idempotent", 2);
    let mut sent = Vec::new();
    for (seed, codec) in ["none", "gzip", "snappy", "lz4", "zstd"].into_iter().enumerate() {
        let mut random = Rng::with_seed(seed as u64);
        let mut records: Vec<Record> =
            (0..400).map(|i| Record::new(i % 2, random_bytes(&mut random, 60))).collect();
        let settings =
            [("compression.type", codec), ("enable.idempotence", "true"), ("batch.num.messages", "20")];
        send_all(broker.bootstrap(), &topic, &settings, &mut records);
        sent.extend(records);
    }
    assert_topic_contains(broker.bootstrap(), &topic, 2, &sent);
}

#[test]
fn records_of_900_kb_are_accepted_and_2_mb_rejected() {
    let broker = Broker::start();
    let admin = Admin::new(&broker);
    let mut random = Rng::with_seed(3);
    for codec in ["none", "gzip", "snappy", "lz4", "zstd"] {
        let topic = admin.create(&format!("large-{codec}"), 1);
        let mut sent: Vec<Record> =
            (0..3).map(|_| Record::new(0, random_bytes(&mut random, 900_000))).collect();
        send_all(broker.bootstrap(), &topic, &[("compression.type", codec)], &mut sent);
        assert_topic_contains(broker.bootstrap(), &topic, 1, &sent);
        let mut oversized = [Record::new(0, random_bytes(&mut random, 2_000_000))];
        let results = send(broker.bootstrap(), &topic, &[("compression.type", codec)], &mut oversized);
        assert_eq!(results, [Err(RDKafkaErrorCode::MessageSizeTooLarge)]);
    }
}

#[test]
fn forty_thousand_small_records_keep_their_order() {
    let broker = Broker::start();
    let admin = Admin::new(&broker);
    let topic = admin.create("small", 4);
    let mut sent: Vec<Record> =
        (0..40_000).map(|i: i32| Record::new(i % 4, i.to_be_bytes().to_vec())).collect();
    send_all(broker.bootstrap(), &topic, &[("batch.num.messages", "500"), ("linger.ms", "1")], &mut sent);
    assert_topic_contains(broker.bootstrap(), &topic, 4, &sent);
}

#[test]
fn producing_to_an_unknown_topic_creates_it() {
    let broker = Broker::start();
    let topic = unique("auto");
    let mut sent = vec![Record::new(0, b"first".to_vec())];
    send_all(broker.bootstrap(), &topic, &[], &mut sent);
    assert_topic_contains(broker.bootstrap(), &topic, 1, &sent);
}

#[test]
fn topics_are_created_expanded_deleted_and_validated() {
    let broker = Broker::start();
    let admin = Admin::new(&broker);
    let topic = admin.create("admin", 2);
    assert_eq!(admin.partition_count(&topic), 2);
    let duplicate = NewTopic::new(&topic, 2, TopicReplication::Fixed(1));
    assert_eq!(admin.try_create(&duplicate), Err(RDKafkaErrorCode::TopicAlreadyExists));
    let invalid = NewTopic::new("no spaces", 1, TopicReplication::Fixed(1));
    assert_eq!(admin.try_create(&invalid), Err(RDKafkaErrorCode::InvalidTopic));
    let name = unique("factor");
    let factor = NewTopic::new(&name, 1, TopicReplication::Fixed(99));
    assert_eq!(admin.try_create(&factor), Err(RDKafkaErrorCode::InvalidReplicationFactor));

    let grown = NewPartitions::new(&topic, 5);
    admin.wait(admin.client.create_partitions([&grown], &admin.options)).unwrap()[0].as_ref().unwrap();
    eventually("five partitions", || admin.partition_count(&topic) == 5);
    assert_eq!(admin.delete(&topic), Ok(()));
    assert_eq!(admin.delete(&unique("never")), Err(RDKafkaErrorCode::UnknownTopicOrPartition));
}

#[test]
fn configs_set_at_creation_are_described() {
    let broker = Broker::start();
    let admin = Admin::new(&broker);
    let topic = unique("configs");
    admin
        .try_create(&NewTopic::new(&topic, 1, TopicReplication::Fixed(1)).set("retention.ms", "123456"))
        .unwrap();
    let resource = ResourceSpecifier::Topic(&topic);
    let describe = || {
        let results = admin.wait(admin.client.describe_configs([&resource], &admin.options)).unwrap();
        results.into_iter().next().unwrap()
    };
    eventually("the topic is described", || describe().is_ok());
    let described = describe().unwrap();
    let value = |name: &str| described.get(name).and_then(|entry| entry.value.clone());
    assert_eq!(value("retention.ms").as_deref(), Some("123456"));
    assert_eq!(value("cleanup.policy").as_deref(), Some("delete"));
    assert_eq!(value("max.message.bytes").as_deref(), Some("1048588"));
}

/// Produces ten records to partition 0, with timestamps one second apart from `start_ms`. Each value is the
/// record's index.
fn fill(broker: &Broker, topic: &str, start_ms: i64) -> Vec<Record> {
    let mut records: Vec<Record> = (0..10u8).map(|i| Record::new(0, vec![i])).collect();
    for (i, record) in records.iter_mut().enumerate() {
        record.timestamp_ms = start_ms + i as i64 * 1000;
    }
    send_all(broker.bootstrap(), topic, &[("batch.num.messages", "2")], &mut records);
    records
}

#[test]
fn offsets_for_times_and_seek_find_the_right_records() {
    let broker = Broker::start();
    let admin = Admin::new(&broker);
    let topic = admin.create("time", 1);
    let start = now_ms() - 3_600_000;
    let sent = fill(&broker, &topic, start);
    let consumer = reader(broker.bootstrap(), &topic, 1);
    assert_eq!(consumer.fetch_watermarks(&topic, 0, TIMEOUT).unwrap(), (0, 10));
    for (at, expected) in [(0, Offset::Offset(0)), (4000, Offset::Offset(4)), (4001, Offset::Offset(5))] {
        assert_eq!(offset_at(&consumer, &topic, start + at), expected, "at {at} ms");
    }
    assert_eq!(offset_at(&consumer, &topic, start + 9001), Offset::End);
    poll(&consumer, 10);
    consumer.seek(&topic, 0, Offset::Offset(7), TIMEOUT).unwrap();
    assert_same(&sent[7..], &poll(&consumer, 3));
    consumer.seek(&topic, 0, Offset::Beginning, TIMEOUT).unwrap();
    assert_same(&sent, &poll(&consumer, 10));
    consumer.seek(&topic, 0, Offset::End, TIMEOUT).unwrap();
    let mut after = [Record::new(0, b"after".to_vec())];
    std::thread::sleep(Duration::from_millis(200));
    send_all(broker.bootstrap(), &topic, &[], &mut after);
    assert_same(&after, &poll(&consumer, 1));
}

fn offset_at(consumer: &BaseConsumer, topic: &str, time_ms: i64) -> Offset {
    let mut list = TopicPartitionList::new();
    list.add_partition_offset(topic, 0, Offset::Offset(time_ms)).unwrap();
    consumer.offsets_for_times(list, TIMEOUT).unwrap().find_partition(topic, 0).unwrap().offset()
}

#[test]
fn delete_records_advances_log_start_offset() {
    let broker = Broker::start();
    let admin = Admin::new(&broker);
    let topic = admin.create("purge", 1);
    let sent = fill(&broker, &topic, now_ms());
    let mut list = TopicPartitionList::new();
    list.add_partition_offset(&topic, 0, Offset::Offset(6)).unwrap();
    let results = admin.wait(admin.client.delete_records(&list, &admin.options)).unwrap();
    assert_eq!(results.find_partition(&topic, 0).unwrap().offset(), Offset::Offset(6));
    let consumer = reader(broker.bootstrap(), &topic, 1);
    assert_eq!(consumer.fetch_watermarks(&topic, 0, TIMEOUT).unwrap(), (6, 10));
    assert_same(&sent[6..], &poll(&consumer, 4));
}

#[test]
fn recreated_topic_contains_only_new_records() {
    let broker = Broker::start();
    let admin = Admin::new(&broker);
    let topic = admin.create("reborn", 2);
    fill(&broker, &topic, now_ms());
    admin.delete(&topic).unwrap();
    let new_topic = NewTopic::new(&topic, 2, TopicReplication::Fixed(1));
    eventually("the topic can be recreated", || admin.try_create(&new_topic).is_ok());
    let mut sent = varied_records(2, &mut Rng::with_seed(9));
    send_all(broker.bootstrap(), &topic, &[], &mut sent);
    assert_eq!(sent[0].offset, Some(0));
    assert_topic_contains(broker.bootstrap(), &topic, 2, &sent);
}

#[test]
fn idempotent_producer_survives_topic_recreation() {
    let broker = Broker::start();
    let admin = Admin::new(&broker);
    let topic = admin.create("outlived", 1);
    let producer =
        producer(broker.bootstrap(), &[("enable.idempotence", "true"), ("batch.num.messages", "5")]);
    let records = || {
        let mut sent: Vec<Record> = (0..50_u8).map(|i| Record::new(0, vec![i])).collect();
        let results = send_with(&producer, &topic, &mut sent);
        assert!(results.iter().all(Result::is_ok), "{results:?}, {:?}", producer.client().fatal_error());
        sent
    };
    records();
    admin.delete(&topic).unwrap();
    let new_topic = NewTopic::new(&topic, 1, TopicReplication::Fixed(1));
    eventually("the topic can be recreated", || admin.try_create(&new_topic).is_ok());
    let sent = records();
    assert_topic_contains(broker.bootstrap(), &topic, 1, &sent);
}

#[test]
fn topic_recreated_under_load_keeps_all_later_acked_records() {
    let broker = Broker::start();
    let admin = Admin::new(&broker);
    let topic = admin.create("made-again-busy", 1);
    let reader: BaseConsumer = client_config(broker.bootstrap(), &[]).create().unwrap();
    let end = || reader.fetch_watermarks(&topic, 0, TIMEOUT).map_or(0, |(_, end)| end);
    let settings = [("enable.idempotence", "true"), ("batch.num.messages", "20")];
    let producer = producer(broker.bootstrap(), &settings);
    let is_recreated = AtomicBool::new(false);
    let send = || {
        let mut sent: Vec<Record> = Vec::new();
        loop {
            let is_last = is_recreated.load(Ordering::Relaxed);
            let next = sent.len() as u32;
            let mut records: Vec<Record> =
                (next..next + 1_000).map(|i| Record::new(0, i.to_be_bytes().to_vec())).collect();
            let results = send_with(&producer, &topic, &mut records);
            let failed = results.iter().find(|result| result.is_err());
            assert!(failed.is_none(), "{failed:?}, {:?}", producer.client().fatal_error());
            sent.append(&mut records);
            if is_last {
                return sent;
            }
        }
    };
    let sent = std::thread::scope(|scope| {
        let sending = scope.spawn(send);
        eventually("records are being produced", || end() > 100);
        admin.delete(&topic).unwrap();
        let new_topic = NewTopic::new(&topic, 1, TopicReplication::Fixed(1));
        // The producer may auto-create the topic first.
        let exists = |created| matches!(created, Ok(()) | Err(RDKafkaErrorCode::TopicAlreadyExists));
        eventually("the topic is recreated", || exists(admin.try_create(&new_topic)));
        is_recreated.store(true, Ordering::Relaxed);
        sending.join().unwrap()
    });
    let stored = end() as usize;
    assert!((1_000..sent.len()).contains(&stored), "the recreated topic has {stored} records");
    let values = |records: &[Record]| records.iter().map(|record| record.value.clone()).collect::<Vec<_>>();
    let read = poll(&testkit::records::reader(broker.bootstrap(), &topic, 1), stored);
    assert!(
        values(&read) == values(&sent[sent.len() - stored..]),
        "expected the most recently sent records, each exactly once"
    );
}

fn group_consumer(broker: &Broker, group: &str, settings: &[(&str, &str)]) -> BaseConsumer {
    let mut config = client_config(broker.bootstrap(), settings);
    config
        .set("group.id", group)
        .set("auto.offset.reset", "earliest")
        .set("enable.auto.commit", "false")
        .set("session.timeout.ms", "6000")
        .set("heartbeat.interval.ms", "200")
        .set("fetch.wait.max.ms", "50");
    config.create().unwrap()
}

/// Polls the members until each is assigned the given number of partitions. Returns the records received in
/// the meantime.
fn await_assignment(members: &[(&BaseConsumer, usize)]) -> Vec<Record> {
    let mut records = Vec::new();
    eventually("the group is balanced", || {
        let mut settled = true;
        for (member, partitions) in members {
            if let Some(Ok(message)) = member.poll(Duration::from_millis(20)) {
                records.push(Record::from_message(&message));
            }
            settled &= member.assignment().unwrap().count() == *partitions;
        }
        settled
    });
    records
}

#[test]
fn group_splits_partitions_and_rebalances_when_member_leaves() {
    let broker = Broker::start();
    let admin = Admin::new(&broker);
    for strategy in ["range", "cooperative-sticky"] {
        let topic = admin.create(&format!("group-{strategy}"), 4);
        let group = unique("group");
        let settings = [("partition.assignment.strategy", strategy)];
        let first = group_consumer(&broker, &group, &settings);
        let second = group_consumer(&broker, &group, &settings);
        first.subscribe(&[&topic]).unwrap();
        await_assignment(&[(&first, 4)]);
        second.subscribe(&[&topic]).unwrap();
        await_assignment(&[(&first, 2), (&second, 2)]);
        let mut sent: Vec<Record> = (0..80).map(|i| Record::new(i % 4, vec![i as u8])).collect();
        send_all(broker.bootstrap(), &topic, &[], &mut sent);
        let mut consumed = Vec::new();
        eventually("the members have consumed all records", || {
            for consumer in [&first, &second] {
                if let Some(Ok(message)) = consumer.poll(Duration::from_millis(5)) {
                    consumed.push(Record::from_message(&message));
                }
            }
            consumed.len() == sent.len()
        });
        assert_same(&sent, &consumed);
        first.commit_consumer_state(CommitMode::Sync).unwrap();
        second.commit_consumer_state(CommitMode::Sync).unwrap();
        drop(second);
        let early = await_assignment(&[(&first, 4)]);
        assert!(early.is_empty(), "committed records were redelivered");
        let mut more: Vec<Record> = (0..20).map(|i| Record::new(i % 4, vec![i as u8])).collect();
        send_all(broker.bootstrap(), &topic, &[], &mut more);
        assert_same(&more, &poll(&first, 20));
    }
}

#[test]
fn new_member_resumes_from_committed_offset() {
    let broker = Broker::start();
    let admin = Admin::new(&broker);
    let topic = admin.create("resume", 1);
    let group = unique("resume");
    let sent = fill(&broker, &topic, now_ms());
    let first = group_consumer(&broker, &group, &[]);
    first.subscribe(&[&topic]).unwrap();
    assert_same(&sent[..6], &poll(&first, 6));
    let mut list = TopicPartitionList::new();
    list.add_partition_offset(&topic, 0, Offset::Offset(6)).unwrap();
    first.commit(&list, CommitMode::Sync).unwrap();
    drop(first);
    let second = group_consumer(&broker, &group, &[]);
    second.subscribe(&[&topic]).unwrap();
    assert_same(&sent[6..], &poll(&second, 4));
    let committed = second.committed(TIMEOUT).unwrap();
    assert_eq!(committed.find_partition(&topic, 0).unwrap().offset(), Offset::Offset(6));
}

#[test]
fn static_member_keeps_assignment_after_restart() {
    let broker = Broker::start();
    let admin = Admin::new(&broker);
    let topic = admin.create("static", 4);
    let group = unique("static");
    let first = group_consumer(&broker, &group, &[("group.instance.id", "one")]);
    let second = group_consumer(&broker, &group, &[("group.instance.id", "two")]);
    first.subscribe(&[&topic]).unwrap();
    second.subscribe(&[&topic]).unwrap();
    await_assignment(&[(&first, 2), (&second, 2)]);
    let before = partitions_of(&second);
    let others = partitions_of(&first);
    drop(second);
    let restarted = group_consumer(&broker, &group, &[("group.instance.id", "two")]);
    restarted.subscribe(&[&topic]).unwrap();
    await_assignment(&[(&first, 2), (&restarted, 2)]);
    assert_eq!(partitions_of(&restarted), before);
    assert_eq!(partitions_of(&first), others);
}

fn partitions_of(consumer: &BaseConsumer) -> BTreeSet<i32> {
    consumer
        .assignment()
        .unwrap()
        .elements()
        .iter()
        .map(rdkafka::topic_partition_list::TopicPartitionListElem::partition)
        .collect()
}

/// A disabled feature must produce an error, rather than look like a slow broker.
#[test]
fn disabled_group_protocol_fails_fast_and_is_logged() {
    let broker = Broker::spawn(&["group.coordinator.rebalance.protocols=classic"]);
    let started = Instant::now();
    let settings = [("group.protocol", "consumer"), ("group.id", "a-group"), ("client.id", "asks-too-much")];
    let consumer: BaseConsumer = client_config(broker.bootstrap(), &settings).create().unwrap();
    consumer.subscribe(&["any"]).unwrap();
    let message = loop {
        if let Some(Err(error)) = consumer.poll(Duration::from_millis(100)) {
            break error.to_string();
        }
        assert!(started.elapsed() < TIMEOUT, "the consumer received no error");
    };
    assert!(started.elapsed() < Duration::from_secs(5), "{message} after {:?}", started.elapsed());
    broker.await_log("The consumer protocol is not enabled");
}
