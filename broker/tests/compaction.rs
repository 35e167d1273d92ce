//! Compacted topics as a client sees them, on the real binary: what is refused, what stays, and kills in the middle of passes.
//! `COMPACTION_KILLS` says how many.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test stops at the first surprise")]

mod support;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use rdkafka::admin::{AlterConfig, NewTopic, ResourceSpecifier, TopicReplication};
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::{Offset, TopicPartitionList};
use support::Broker;
use support::admin::{Admin, eventually};
use support::figures::sum;
use support::records::{PATIENCE, Random, Record, client_config, is_passing, send, send_all};

const TOPIC: &str = "table";
const REMOVED: &str = "corelane_compaction_removed_records_total";
const EAGER: [(&str, &str); 4] = [
    ("cleanup.policy", "compact"),
    ("segment.bytes", "1048576"),
    ("min.cleanable.dirty.ratio", "0"),
    ("delete.retention.ms", "0"),
];

fn create(broker: &Broker, settings: &[(&'static str, &'static str)]) -> Result<(), RDKafkaErrorCode> {
    let (admin, topic) = (Admin::new(broker), NewTopic::new(TOPIC, 1, TopicReplication::Fixed(1)));
    admin.try_create(&settings.iter().fold(topic, |topic, (name, value)| topic.set(name, value)))?;
    eventually("it is led", || admin.is_led(TOPIC, 1));
    Ok(())
}

/// Sends some 2 MB with 500 keys, every tenth record a tombstone.
fn write(broker: &Broker, random: &mut Random, codec: &str) -> Vec<Record> {
    let record = |_| Record {
        key: Some(random.below(500).to_string().into_bytes()),
        value: (random.below(10) > 0).then(|| random.bytes(1_000)),
        ..Record::new(0, Vec::new())
    };
    let mut records: Vec<Record> = (0..2_200).map(record).collect();
    let settings =
        [("enable.idempotence", "true"), ("compression.type", codec), ("batch.num.messages", "40")];
    send_all(broker.bootstrap(), TOPIC, &settings, &mut records);
    records
}

/// From the start until the client has come to the end.
fn read(broker: &Broker) -> Vec<Record> {
    let settings = [
        ("group.id", "unused"),
        ("enable.partition.eof", "true"),
        ("check.crcs", "true"),
        ("fetch.wait.max.ms", "20"),
    ];
    let consumer: BaseConsumer = client_config(broker.bootstrap(), &settings).create().unwrap();
    let mut list = TopicPartitionList::new();
    list.add_partition_offset(TOPIC, 0, Offset::Beginning).unwrap();
    consumer.assign(&list).unwrap();
    let (mut records, deadline) = (Vec::new(), Instant::now() + PATIENCE);
    loop {
        assert!(Instant::now() < deadline, "the reader stands still behind {:?}", records.last());
        match consumer.poll(Duration::from_millis(100)) {
            Some(Ok(message)) => records.push(Record::of_message(&message)),
            Some(Err(KafkaError::PartitionEOF(_))) => return records,
            Some(Err(error)) => assert!(is_passing(&error), "{error}"),
            None => {}
        }
    }
}

/// The last record of each key that is not deleted.
fn table(records: &[Record]) -> BTreeMap<&Vec<u8>, &Record> {
    let mut table: BTreeMap<_, _> =
        records.iter().filter_map(|record| Some((record.key.as_ref()?, record))).collect();
    table.retain(|_, record| record.value.is_some());
    table
}

#[test]
fn a_topic_is_compacted_once_it_is_told_to_and_takes_no_record_without_a_key_then() {
    let broker = Broker::spawn(&["log.cleaner.backoff.ms=20", "record.validation=header"]);
    let conflict = [("min.compaction.lag.ms", "2"), ("max.compaction.lag.ms", "1")];
    assert_eq!(create(&broker, &conflict), Err(RDKafkaErrorCode::InvalidConfig));
    create(&broker, &EAGER[1..]).unwrap();
    let mut sent = vec![Record::new(0, b"no key".to_vec())];
    send_all(broker.bootstrap(), TOPIC, &[], &mut sent);
    let mut random = Random::new(1);
    for codec in ["none", "gzip", "snappy", "lz4", "zstd"] {
        sent.extend(write(&broker, &mut random, codec));
    }
    // It is alone in the last segment.
    let mut last = [Record { key: Some(b"last".to_vec()), ..Record::new(0, random.bytes(990_000)) }];
    for _ in 0..2 {
        send_all(broker.bootstrap(), TOPIC, &[], &mut last);
        sent.extend(last.clone());
    }
    assert!(sum(&broker, REMOVED) < 1.0);
    let (admin, change) = (Admin::new(&broker), AlterConfig::new(ResourceSpecifier::Topic(TOPIC)));
    let change = EAGER.iter().fold(change, |change, (name, value)| change.set(name, value));
    admin.wait(admin.client.alter_configs([&change], &admin.options)).unwrap().remove(0).unwrap();
    let answers = send(broker.bootstrap(), TOPIC, &[], &mut [Record::new(0, b"no key".to_vec())]);
    assert_eq!(answers, [Err(RDKafkaErrorCode::InvalidRecord)]);
    assert_eq!(admin.delete_records(TOPIC, 0, 1), Err(RDKafkaErrorCode::PolicyViolation));
    let mut stay: Vec<&Record> =
        table(&sent).into_values().chain([&sent[0], &sent[sent.len() - 2]]).collect();
    stay.sort_by_key(|record| record.offset);
    eventually("all else is removed", || sum(&broker, REMOVED) as usize >= sent.len() - stay.len());
    assert!(read(&broker).iter().eq(stay));
    broker.await_said("compaction has removed records");
}

#[test]
fn kills_in_the_middle_of_passes_lose_no_key_and_bring_none_back() {
    let kills = std::env::var("COMPACTION_KILLS").map_or(4, |kills| kills.parse().unwrap());
    let mut broker = Broker::spawn(&["cores=1", "log.cleaner.backoff.ms=10"]);
    create(&broker, &EAGER).unwrap();
    let (mut random, mut sent) = (Random::new(2), Vec::new());
    for kill in 0..kills {
        let before = sum(&broker, "corelane_compaction_read_bytes_total");
        sent.extend(write(&broker, &mut random, ["none", "lz4"][kill % 2]));
        eventually("a pass has begun", || sum(&broker, "corelane_compaction_read_bytes_total") > before);
        std::thread::sleep(Duration::from_millis(random.below(60)));
        broker.kill();
        // Who reads beside a pass may miss a tombstone that is kept for no time.
        broker.set("log.cleaner.enable=false");
        broker.restart();
        assert!(table(&read(&broker)) == table(&sent), "after kill {kill}");
        broker.kill();
        broker.set("log.cleaner.enable=true");
        broker.restart();
    }
    eventually("little more than the last segment is left", || sum(&broker, "corelane_stored_bytes") < 2e6);
}
