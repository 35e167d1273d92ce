//! Fills tiered topics, and follows their records into the bucket.

use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::Value;

use crate::{Bucket, Cli, Cluster, LONG_TIMEOUT, eventually_within};

/// Broker settings with which every step of tiering takes a fraction of a second.
pub const FAST: [&str; 6] = [
    "remote.log.object.bytes=1024",
    "remote.log.manager.task.interval.ms=50",
    "remote.log.claim.interval.ms=100",
    "remote.log.delete.delay.ms=200",
    "replica.lag.time.max.ms=2000",
    "offsets.topic.num.partitions=1",
];
/// The options of a topic that keeps nothing locally once it is claimed.
pub const TIERED: &str = "-c remote.storage.enable=true -c local.retention.ms=1";

/// Returns one line of about 200 bytes per number.
pub fn lines(numbers: Range<i64>) -> String {
    numbers.map(|number| number.to_string() + &".".repeat(200) + "\n").collect()
}

pub fn produce(cli: &Cli, topic: &str, numbers: Range<i64>) {
    cli.ok_with_input(&format!("produce {topic}"), &lines(numbers));
}

/// Asserts that a topic has exactly the given [`lines`].
#[track_caller]
pub fn assert_records(cli: &Cli, topic: &str, expected: impl Iterator<Item = i64>) {
    let text = cli.ok(&format!("consume {topic} --exit"));
    let numbers: Vec<i64> = text.lines().map(|line| line.trim_end_matches('.').parse().unwrap()).collect();
    assert_eq!(numbers, expected.collect::<Vec<_>>());
}

/// Returns the status of a topic's first partition.
pub fn status(cli: &Cli, topic: &str) -> Value {
    let text = cli.attempt(&format!("remote status {topic} --json")).unwrap_or_default();
    serde_json::from_str::<Value>(&text).unwrap_or_default()["partitions"][0].clone()
}

#[track_caller]
pub fn wait_for(cli: &Cli, topic: &str, field: &str, offset: i64) {
    let mut last = Value::Null;
    eventually_within(LONG_TIMEOUT, &format!("{field} of {topic} is {offset}"), || {
        let current = status(cli, topic);
        if current != last {
            println!("{current}");
            last = current;
        }
        last[field] == offset
    });
}

/// Waits until `count` nodes report a state that starts with `state`.
#[track_caller]
pub fn wait_for_nodes(cli: &Cli, count: usize, state: &str) {
    eventually_within(LONG_TIMEOUT, &format!("{count} nodes report '{state}'"), || {
        cli.attempt("remote status").unwrap_or_default().matches(&format!(": {state}")).count() == count
    });
}

pub fn objects(bucket: &Bucket, extension: &str) -> Vec<PathBuf> {
    bucket
        .files()
        .into_iter()
        .filter(|path| path.extension().is_some_and(|found| found == extension))
        .collect()
}

/// Waits long enough for an upload, a claim and a deletion, before a test asserts that none has happened.
pub fn let_tiering_run() {
    std::thread::sleep(Duration::from_secs(1));
}

/// Starts a cluster whose topic `t` has the offsets 0 to 29 only in the bucket, in three objects.
pub fn start_tiered(nodes: usize, bucket: &Bucket) -> (Cluster, Cli) {
    let cluster = Cluster::with_bucket(nodes, bucket, &FAST);
    let cli = cluster.cli();
    cli.ok(&format!("topic create t {TIERED}"));
    for first in [0, 10, 20] {
        produce(&cli, "t", first..first + 10);
    }
    wait_for(&cli, "t", "local_start", 30);
    (cluster, cli)
}
