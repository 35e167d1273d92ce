//! Starts two clusters with a link between them, and compares their topics.

use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::error::KafkaError;
use rdkafka::{Offset, TopicPartitionList};
use serde_json::Value;

use crate::records::{self, Record, TIMEOUT};
use crate::{Cli, Cluster, retry};

/// Settings that make links and coordinators quick.
pub const QUICK: [&str; 5] = [
    "link.sync.interval.ms=200",
    "offsets.topic.num.partitions=2",
    "transaction.state.log.num.partitions=1",
    "group.initial.rebalance.delay.ms=0",
    "num.partitions=1",
];

/// A source and a target cluster, with a command line for each.
pub struct Pair {
    pub source: Cluster,
    pub target: Cluster,
    pub old: Cli,
    pub new: Cli,
}

impl Pair {
    pub fn start(source: &[&str], target: &[&str]) -> Self {
        Self::of(Cluster::start(1, &[&QUICK, source].concat()), Cluster::start(1, &[&QUICK, target].concat()))
    }

    pub fn of(source: Cluster, target: Cluster) -> Self {
        Self { old: source.cli(), new: target.cli(), source, target }
    }

    /// Creates the link `old`.
    pub fn link(&self, options: &str) {
        self.new.ok(&format!("link create old --from {} {options}", self.source.bootstrap()));
    }

    /// Waits until the link's status satisfies `condition`, and returns it.
    #[track_caller]
    pub fn await_status(&self, condition: impl Fn(&Value) -> bool) -> Value {
        let status = retry(2 * TIMEOUT, || {
            let text = self.new.attempt("link status old --json")?;
            Some(serde_json::from_str(&text).unwrap()).filter(&condition).ok_or(text)
        });
        status.expect("unexpected status")
    }

    #[track_caller]
    pub fn catch_up(&self) -> Value {
        self.await_status(|status| status["lag"] == 0 && status["error"].is_null())
    }

    /// Asserts that a mirror shows the source's `count` committed records in both isolation levels.
    #[track_caller]
    pub fn assert_identical(&self, topic: &str, count: usize) {
        let expected = dump(&self.source, topic, "read_committed");
        assert_eq!(expected.len(), count);
        for isolation in ["read_committed", "read_uncommitted"] {
            assert_eq!(dump(&self.target, topic, isolation), expected, "{isolation}");
        }
    }
}

/// Returns the records of partition 0 as `OFFSET:VALUE`, separated by spaces.
pub fn contents(cli: &Cli, topic: &str) -> String {
    cli.ok(&format!("consume {topic} -p 0 --exit --format %o:%v\\n")).trim().replace('\n', " ")
}

/// Reads partition 0 to its end with librdkafka.
pub fn dump(cluster: &Cluster, topic: &str, isolation: &str) -> Vec<Record> {
    let settings = [
        ("group.id", "dump"),
        ("enable.auto.commit", "false"),
        ("enable.partition.eof", "true"),
        ("check.crcs", "true"),
        ("fetch.wait.max.ms", "10"),
        ("isolation.level", isolation),
    ];
    let consumer: BaseConsumer = records::client_config(&cluster.bootstrap(), &settings).create().unwrap();
    let (mut partitions, mut found) = (TopicPartitionList::new(), Vec::new());
    partitions.add_partition_offset(topic, 0, Offset::Beginning).unwrap();
    consumer.assign(&partitions).unwrap();
    loop {
        match consumer.poll(TIMEOUT).expect("the consumer did not reach the end") {
            Ok(message) => found.push(Record::from_message(&message)),
            Err(KafkaError::PartitionEOF(_)) => return found,
            Err(error) => assert!(records::is_transient(&error), "{error}"),
        }
    }
}
