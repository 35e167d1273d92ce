//! Tests half messages. Records are produced with raw requests, and read with `corelane consume`.

mod checks;
mod decisions;
mod parking;

use serde_json::Value;
use testkit::client::Client;
use testkit::share::{TOPIC_RESOURCE, build_batch, code, create_topic, new_record, set_configs};
use testkit::{Broker, Cli, eventually};
use wire::kafka::ErrorCode;
use wire::kafka::batch_builder::NewRecord;
use wire::kafka::compression::Codec;
use wire::kafka::metadata::{MetadataRequest, MetadataRequestTopic};
use wire::kafka::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};

const TOPIC: &str = "paid-orders";
const CHECKS: &str = "__half_checks";
const PARKED: &str = "paid-orders-half-parked";
const PARKED_METRIC: &str = "corelane_half_parked_total";
const GROUP: &str = "shop";
const COMMIT: &str = "x-half-commit";
const ROLLBACK: &str = "x-half-rollback";
/// Settings with which check-backs come at once and never end.
const FREQUENT_CHECKS: [(&str, &str); 3] =
    [("half.check.after.ms", "1"), ("half.check.interval.ms", "100"), ("half.check.max", "100000")];

/// A client of [`TOPIC`], which has one partition. Every call uses a new connection.
struct Shop {
    bootstrap: String,
}

impl Shop {
    /// Creates the topic with `delay.enable` and further settings.
    fn create(broker: &Broker, configs: &[(&str, &str)]) -> Self {
        create_topic(broker.bootstrap(), TOPIC, 1, &[&[("delay.enable", "true")], configs].concat());
        Self { bootstrap: broker.bootstrap().to_owned() }
    }

    fn configure(&self, topic: &str, name: &str, value: &str) {
        set_configs(&self.bootstrap, TOPIC_RESOURCE, topic, &[(name, value)]);
    }

    /// Waits until partition 0 of a topic has a leader, and returns its address.
    fn leader(&self, topic: &str) -> String {
        let topics = Some(vec![MetadataRequestTopic { name: Some(topic.into()), ..Default::default() }]);
        let request = MetadataRequest { topics, allow_auto_topic_creation: false, ..Default::default() };
        let mut address = None;
        eventually(&format!("{topic} has a leader"), || {
            let metadata = Client::connect(&self.bootstrap).call(12, &request);
            let id = metadata.topics[0].partitions.first().map(|partition| partition.leader_id);
            let leader = metadata.brokers.iter().find(|broker| Some(broker.node_id) == id);
            address = leader.map(|leader| format!("{}:{}", leader.host, leader.port));
            address.is_some()
        });
        address.unwrap()
    }

    /// Produces one batch, and returns its base offset, or the error code and message.
    fn produce(&self, topic: &str, records: &[NewRecord<'_>]) -> Result<i64, (ErrorCode, String)> {
        let records = Some(build_batch(Codec::None, records));
        let partition_data = vec![PartitionProduceData { index: 0, records }];
        let topic_data = vec![TopicProduceData { name: topic.into(), partition_data, ..Default::default() }];
        let request = ProduceRequest { acks: -1, timeout_ms: 20_000, topic_data, ..Default::default() };
        let mut outcome = None;
        eventually("the leader responds", || {
            let mut response = Client::connect(&self.leader(topic)).call(9, &request);
            let outcome = outcome.insert(response.responses.remove(0).partition_responses.remove(0));
            code(outcome.error_code) != ErrorCode::NotLeaderOrFollower
        });
        let outcome = outcome.unwrap();
        match code(outcome.error_code) {
            ErrorCode::None => Ok(outcome.base_offset),
            code => Err((code, outcome.error_message.as_deref().unwrap_or_default().to_owned())),
        }
    }

    /// Sends a half message with further headers, and returns its offset.
    fn half(&self, value: &str, headers: &[(&str, &str)]) -> i64 {
        let headers = [("x-half", GROUP)].into_iter().chain(headers.iter().copied());
        let headers: Vec<_> = headers.map(|(name, value)| (name, Some(value.as_bytes()))).collect();
        self.produce(TOPIC, &[NewRecord { headers: &headers, ..new_record(value.as_bytes()) }]).unwrap()
    }

    /// Sends a command, and returns the error message if it is rejected.
    fn decide(&self, command: &str, target: impl std::fmt::Display + Copy) -> Result<(), String> {
        let target = target.to_string();
        let record = NewRecord { headers: &[(command, Some(target.as_bytes()))], ..new_record(b"command") };
        self.produce(TOPIC, &[record]).map(drop).map_err(|(code, message)| {
            assert_eq!(code, ErrorCode::InvalidRecord, "{message}");
            message
        })
    }

    /// Runs `corelane`, and returns its standard output, or its standard error if it fails.
    fn cli(&self, arguments: &str) -> Result<String, String> {
        Cli::new(&self.bootstrap).attempt(arguments)
    }

    /// Returns all visible records of a topic.
    fn read(&self, topic: &str) -> Vec<Value> {
        self.leader(topic);
        let lines = self.cli(&format!("consume {topic} --exit --json")).unwrap();
        lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// Returns the parked half messages, oldest first.
    fn read_parked(&self) -> Vec<Value> {
        self.leader(PARKED);
        let mut lines = Cli::new(&self.bootstrap).json_lines(&format!("search {PARKED} -n 0"));
        // The last line is the summary.
        lines.pop();
        lines
    }

    /// Asserts that consumers get exactly these values. Half messages are delivered in the order of their commits
    /// or offsets, so any that is going to be delivered precedes one that is sent and committed now.
    #[track_caller]
    fn assert_delivers(&self, expected: &[&str]) {
        let last = self.half("last", &[]);
        self.decide(COMMIT, last).unwrap();
        let mut records = Vec::new();
        eventually("the last half message is delivered", || {
            records = self.read(TOPIC);
            records.iter().any(|record| header(record, "x-origin-offset") == Some(&last.to_string()))
        });
        let values = records.iter().map(|record| record["value"].as_str().unwrap());
        assert_eq!(values.filter(|value| *value != "last").collect::<Vec<_>>(), expected);
    }

    /// Returns the check-backs for the half message at `offset`.
    fn checks(&self, offset: i64) -> Vec<Value> {
        let mut checks = self.read(CHECKS);
        checks.retain(|check| header(check, "x-half-offset") == Some(&offset.to_string()));
        checks
    }

    /// Waits until the half message at `offset` has had at least `count` check-backs, and returns them.
    fn await_checks(&self, offset: i64, count: usize) -> Vec<Value> {
        let mut checks = Vec::new();
        eventually(&format!("offset {offset} has {count} check-backs"), || {
            checks = self.checks(offset);
            checks.len() >= count
        });
        checks
    }
}

fn headers(record: &Value) -> impl Iterator<Item = (&str, &str)> {
    let headers = record["headers"].as_array().unwrap().iter();
    headers.map(|header| (header["key"].as_str().unwrap(), header["value"].as_str().unwrap()))
}

fn header<'a>(record: &'a Value, name: &str) -> Option<&'a str> {
    headers(record).find(|(key, _)| *key == name).map(|(_, value)| value)
}

#[track_caller]
fn assert_rejected<T: std::fmt::Debug>(outcome: Result<T, String>, reason: &str) {
    let message = outcome.unwrap_err();
    assert!(message.contains(reason), "{message}");
}
