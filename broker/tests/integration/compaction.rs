//! Tests compacted topics from a client's perspective, against the real binary: which requests are rejected,
//! which records are retained, and crashes during compaction. `COMPACTION_KILLS` sets the number of crashes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use fastrand::Rng;
use rdkafka::admin::{AlterConfig, NewTopic, ResourceSpecifier, TopicReplication};
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::{Offset, TopicPartitionList};
use testkit::admin::Admin;
use testkit::metrics::sum;
use testkit::records::{Record, TIMEOUT, client_config, is_transient, random_bytes, send, send_all};
use testkit::{Broker, eventually};

const TOPIC: &str = "table";
const REMOVED_RECORDS_METRIC: &str = "corelane_compaction_removed_records_total";
const EAGER_COMPACTION: [(&str, &str); 4] = [
    ("cleanup.policy", "compact"),
    ("segment.bytes", "1048576"),
    ("min.cleanable.dirty.ratio", "0"),
    ("delete.retention.ms", "0"),
];

fn create(broker: &Broker, settings: &[(&'static str, &'static str)]) -> Result<(), RDKafkaErrorCode> {
    let (admin, topic) = (Admin::new(broker), NewTopic::new(TOPIC, 1, TopicReplication::Fixed(1)));
    admin.try_create(&settings.iter().fold(topic, |topic, (name, value)| topic.set(name, value)))?;
    eventually("the partition has a leader", || admin.has_leaders(TOPIC, 1));
    Ok(())
}

/// Produces about 2 MB of records with 500 distinct keys. About one record in ten is a tombstone.
fn write(broker: &Broker, random: &mut Rng, codec: &str) -> Vec<Record> {
    let record = |_| Record {
        key: Some(random.u64(..500).to_string().into_bytes()),
        value: (random.u64(..10) > 0).then(|| random_bytes(random, 1_000)),
        ..Record::new(0, Vec::new())
    };
    let mut records: Vec<Record> = (0..2_200).map(record).collect();
    let settings =
        [("enable.idempotence", "true"), ("compression.type", codec), ("batch.num.messages", "40")];
    send_all(broker.bootstrap(), TOPIC, &settings, &mut records);
    records
}

/// Consumes the partition from the beginning to its end.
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
    let (mut records, deadline) = (Vec::new(), Instant::now() + TIMEOUT);
    loop {
        assert!(Instant::now() < deadline, "consumer is stuck after {:?}", records.last());
        match consumer.poll(Duration::from_millis(100)) {
            Some(Ok(message)) => records.push(Record::from_message(&message)),
            Some(Err(KafkaError::PartitionEOF(_))) => return records,
            Some(Err(error)) => assert!(is_transient(&error), "{error}"),
            None => {}
        }
    }
}

/// Returns the latest record for each key, omitting deleted keys.
fn table(records: &[Record]) -> BTreeMap<&Vec<u8>, &Record> {
    let mut table: BTreeMap<_, _> =
        records.iter().filter_map(|record| Some((record.key.as_ref()?, record))).collect();
    table.retain(|_, record| record.value.is_some());
    table
}

#[test]
fn enabling_compaction_compacts_topic_and_rejects_null_keys() {
    // With `record.validation=header`, the broker normally does not parse records. A compacted topic must
    // reject null keys regardless.
    let broker = Broker::spawn(&[
        "log.cleaner.backoff.ms=20",
        "record.validation=header",
        "delay.headers.ignore=true",
    ]);
    let conflict = [("min.compaction.lag.ms", "2"), ("max.compaction.lag.ms", "1")];
    assert_eq!(create(&broker, &conflict), Err(RDKafkaErrorCode::InvalidConfig));
    // Omit `cleanup.policy=compact`, the first setting, so that the topic still accepts a null key.
    create(&broker, &EAGER_COMPACTION[1..]).unwrap();
    let mut sent = vec![Record::new(0, b"no key".to_vec())];
    send_all(broker.bootstrap(), TOPIC, &[], &mut sent);
    let mut random = Rng::with_seed(1);
    for codec in ["none", "gzip", "snappy", "lz4", "zstd"] {
        sent.extend(write(&broker, &mut random, codec));
    }
    // The second of these large records ends up alone in the active segment.
    let mut last =
        [Record { key: Some(b"last".to_vec()), ..Record::new(0, random_bytes(&mut random, 990_000)) }];
    for _ in 0..2 {
        send_all(broker.bootstrap(), TOPIC, &[], &mut last);
        sent.extend(last.clone());
    }
    assert!(sum(&broker, REMOVED_RECORDS_METRIC) < 1.0);
    let (admin, change) = (Admin::new(&broker), AlterConfig::new(ResourceSpecifier::Topic(TOPIC)));
    let change = EAGER_COMPACTION.iter().fold(change, |change, (name, value)| change.set(name, value));
    admin.wait(admin.client.alter_configs([&change], &admin.options)).unwrap().remove(0).unwrap();
    let results = send(broker.bootstrap(), TOPIC, &[], &mut [Record::new(0, b"no key".to_vec())]);
    assert_eq!(results, [Err(RDKafkaErrorCode::InvalidRecord)]);
    assert_eq!(admin.delete_records(TOPIC, 0, 1), Err(RDKafkaErrorCode::PolicyViolation));
    // Besides the latest record of each key, two records survive: the one without a key, and the first large
    // one. Its replacement is in the active segment, which compaction does not read.
    let (keyless, first_large) = (&sent[0], &sent[sent.len() - 2]);
    let mut retained: Vec<&Record> = table(&sent).into_values().chain([keyless, first_large]).collect();
    retained.sort_by_key(|record| record.offset);
    eventually("all other records are removed", || {
        sum(&broker, REMOVED_RECORDS_METRIC) as usize >= sent.len() - retained.len()
    });
    assert!(read(&broker).iter().eq(retained));
    broker.await_log("compaction removed records");
}

#[test]
fn crash_during_compaction_neither_loses_nor_resurrects_keys() {
    let kills = std::env::var("COMPACTION_KILLS").map_or(4, |kills| kills.parse().unwrap());
    let mut broker = Broker::spawn(&["cores=1", "log.cleaner.backoff.ms=10"]);
    create(&broker, &EAGER_COMPACTION).unwrap();
    let (mut random, mut sent) = (Rng::with_seed(2), Vec::new());
    for kill in 0..kills {
        let before = sum(&broker, "corelane_compaction_read_bytes_total");
        sent.extend(write(&broker, &mut random, ["none", "lz4"][kill % 2]));
        eventually("compaction has started", || {
            sum(&broker, "corelane_compaction_read_bytes_total") > before
        });
        std::thread::sleep(Duration::from_millis(random.u64(..60)));
        broker.kill();
        // Disable the cleaner while reading. With `delete.retention.ms=0`, a concurrent reader could miss a
        // tombstone.
        broker.set("log.cleaner.enable=false");
        broker.restart();
        assert!(table(&read(&broker)) == table(&sent), "after kill {kill}");
        broker.kill();
        broker.set("log.cleaner.enable=true");
        broker.restart();
    }
    eventually("little more than the active segment remains", || sum(&broker, "corelane_stored_bytes") < 2e6);
}
