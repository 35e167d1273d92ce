//! Tests that the core count can change between restarts: partitions are handed over to other shards without
//! loss. Also tests that the CPU list and the memory limit reach the shards.

use std::time::{Duration, Instant};

use rdkafka::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::error::KafkaError;
use rdkafka::error::RDKafkaErrorCode::{AllBrokersDown, BrokerTransportFailure};
use rdkafka::message::Message as _;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};
use rdkafka::{Offset, TopicPartitionList};
use testkit::admin::Admin;
use testkit::records::{Record, assert_topic_contains, send_all};
use testkit::{Broker, metrics};

const PARTITIONS: i32 = 5;
const TIMEOUT: Duration = Duration::from_secs(30);

fn produce(broker: &Broker, round: usize) {
    let producer: BaseProducer = ClientConfig::new()
        .set("bootstrap.servers", broker.bootstrap())
        .set("enable.idempotence", "true")
        .create()
        .unwrap();
    for partition in 0..PARTITIONS {
        for record in 0..40 {
            let value = format!("{round}-{record}");
            let record: BaseRecord<'_, (), str> =
                BaseRecord::to("spread").partition(partition).payload(&value);
            producer.send(record).map_err(|(error, _)| error).unwrap();
        }
    }
    producer.flush(TIMEOUT).unwrap();
}

fn consume(broker: &Broker, partition: i32, count: usize) -> Vec<String> {
    let consumer: BaseConsumer = ClientConfig::new()
        .set("bootstrap.servers", broker.bootstrap())
        .set("group.id", "cores")
        .set("enable.auto.commit", "false")
        .create()
        .unwrap();
    let mut assigned = TopicPartitionList::new();
    assigned.add_partition_offset("spread", partition, Offset::Beginning).unwrap();
    consumer.assign(&assigned).unwrap();
    let (mut values, started) = (Vec::new(), Instant::now());
    while values.len() < count {
        assert!(started.elapsed() < 3 * TIMEOUT, "received only {} of {count} records", values.len());
        let message = match consumer.poll(TIMEOUT).expect("timed out waiting for a record") {
            Ok(message) => message,
            // These errors are informational, and the client reconnects by itself. They occur because the
            // kernel keeps accepting connections for a killed process for a few milliseconds.
            Err(KafkaError::MessageConsumption(AllBrokersDown | BrokerTransportFailure)) => continue,
            Err(error) => panic!("{error}"),
        };
        values.push(String::from_utf8(message.payload().unwrap().to_vec()).unwrap());
    }
    values
}

#[test]
fn records_survive_core_count_changes() {
    let mut broker = Broker::spawn(&["num.partitions=5"]);
    let mut expected = Vec::new();
    for (round, cores) in [1, 3, 2, 4, 1].into_iter().enumerate() {
        produce(&broker, round);
        expected.extend((0..40).map(|record| format!("{round}-{record}")));
        // A kill leaves commit logs to replay and a clean stop does not. Test the handover in both cases.
        if round % 2 == 0 {
            broker.kill();
        } else {
            broker.stop();
        }
        broker.restart_with_cores(cores);
        for partition in 0..PARTITIONS {
            assert_eq!(
                consume(&broker, partition, expected.len()),
                expected,
                "partition {partition}, {cores} cores"
            );
        }
    }
}

#[test]
fn shard_threads_have_priority_over_control_and_admin() {
    let broker = Broker::spawn(&["cores=1"]);
    let mut nice = Vec::new();
    for thread in std::fs::read_dir(format!("/proc/{}/task", broker.pid())).unwrap() {
        let stat = std::fs::read_to_string(thread.unwrap().path().join("stat")).unwrap();
        let (name, rest) = stat.split_once('(').unwrap().1.rsplit_once(") ").unwrap();
        nice.push((name.to_owned(), rest.split(' ').nth(16).unwrap().parse::<i32>().unwrap()));
    }
    let nice_of = |prefix: &str| nice.iter().find(|(name, _)| name.starts_with(prefix)).unwrap().1;
    assert!(nice_of("control") > nice_of("shard") && nice_of("admin") > nice_of("shard"), "{nice:?}");
}

/// Returns the CPUs on which a thread of the broker may run.
fn allowed_cpus(broker: &Broker, thread: &str) -> String {
    let tasks = std::fs::read_dir(format!("/proc/{}/task", broker.pid())).unwrap().flatten();
    let mut statuses = tasks.filter_map(|task| std::fs::read_to_string(task.path().join("status")).ok());
    let status = statuses.find(|status| status.starts_with(&format!("Name:\t{thread}\n"))).unwrap();
    status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:\t")).unwrap().to_owned()
}

#[test]
fn single_shard_is_pinned_only_to_a_listed_cpu() {
    let cpu = reactor::allowed_cpus().pop().unwrap();
    let broker = Broker::spawn(&["cores=1", &format!("cpus={cpu}")]);
    assert_eq!(allowed_cpus(&broker, "shard-0"), cpu.to_string());
    let broker = Broker::spawn(&["cores=1"]);
    assert_eq!(allowed_cpus(&broker, "shard-0"), allowed_cpus(&broker, "control"));
}

#[test]
fn listed_cpu_need_not_be_in_the_inherited_affinity() {
    let [inherited, isolated, ..] = reactor::allowed_cpus()[..] else { return };
    let test = move || async move {
        let broker = Broker::spawn(&["cores=2", &format!("cpus={inherited},{isolated}")]);
        assert_eq!(allowed_cpus(&broker, "control"), inherited.to_string());
        assert!(
            ["shard-0", "shard-1"].iter().any(|shard| allowed_cpus(&broker, shard) == isolated.to_string())
        );
        assert!(!broker.log().contains("can use only 1;"), "{}", broker.log());
    };
    reactor::Builder::new("pinned").cpu(Some(inherited)).spawn(test).unwrap().join().unwrap();
}

#[test]
fn low_memory_limit_shrinks_the_pools_but_admits_large_batches() {
    let mut broker = Broker::spawn(&["cores=2", "message.max.bytes=8000000"]);
    let limits = |broker: &Broker| metrics::samples(broker, "corelane_memory_limit_bytes");
    let before = limits(&broker);
    broker.stop();
    broker.set(&format!("memory.bytes={}", 1000 << 20));
    broker.restart();
    let after = limits(&broker);
    for kind in [
        "write",
        "responses",
        "groups",
        "producers",
        "indexes",
        "messaging_temporary",
        "messaging_unconfirmed",
    ] {
        let limit =
            |samples: &[(String, f64)]| samples.iter().find(|sample| sample.0.contains(kind)).unwrap().1;
        assert!(limit(&after) < limit(&before), "{kind}");
    }
    Admin::new(&broker).create_named("large", 2);
    // Each record is larger than the dirty budget.
    let mut records = [0, 1].map(|partition| Record::new(partition, vec![7; 7_900_000]));
    send_all(broker.bootstrap(), "large", &[], &mut records);
    assert_topic_contains(broker.bootstrap(), "large", 2, &records);
}
