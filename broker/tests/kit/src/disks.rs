//! Helpers for the tests of nodes with several disks.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};
use wire::kafka::describe_log_dirs::DescribeLogDirsRequest;
use wire::kafka::metadata::{MetadataRequest, MetadataResponsePartition};

use crate::client::Client;
use crate::records::{Record, send_all};
use crate::{Broker, eventually, program, run_to_exit};

pub const SMALL_COMMIT_LOG: &str = "commit.log.bytes=8388608";

/// Returns the value of `log.dirs` for these directories.
pub fn join(dirs: &[impl AsRef<Path>]) -> String {
    dirs.iter().map(|dir| dir.as_ref().to_str().unwrap()).collect::<Vec<_>>().join(",")
}

/// Runs a `corelane` command. Returns its standard output and standard error, as an error if it fails.
pub fn corelane(line: &str) -> Result<String, String> {
    let mut command = Command::new(program());
    command.env("CORELANE_STORAGE_VOLATILE", "true").env("CORELANE_COMMIT_LOG_BYTES", "8388608");
    let output = run_to_exit(command.args(line.split_whitespace()));
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    if output.status.success() { Ok(text) } else { Err(text) }
}

/// Runs `corelane disks replace` for one of `dirs`.
pub fn replace(dirs: &[PathBuf], index: usize, flags: &str) -> Result<String, String> {
    corelane(&format!(
        "disks replace {} --data {} --allow-shared-file-system {flags}",
        dirs[index].display(),
        join(dirs)
    ))
}

/// Waits until `corelane disks list` shows these states.
pub fn await_states(broker: &Broker, expected: &[&str]) {
    eventually(&format!("the disks are {expected:?}"), || {
        let output = corelane(&format!("disks list --json -s {}", broker.bootstrap())).unwrap_or_default();
        let rows: Vec<Value> = serde_json::from_str(&output).unwrap_or_default();
        rows.iter().map(|row| row["state"].clone()).collect::<Value>() == json!(expected)
    });
}

/// Returns the partitions of `topic` in each data directory, according to `DescribeLogDirs`.
pub fn placement(broker: &Broker, topic: &str) -> Vec<Vec<i32>> {
    let request = DescribeLogDirsRequest { topics: None, ..Default::default() };
    let dirs = Client::connect(broker.bootstrap()).call(4, &request).results.into_iter();
    let topics =
        dirs.map(|dir| dir.topics.into_iter().find(|found| &*found.name == topic).unwrap_or_default());
    topics.map(|topic| topic.partitions.iter().map(|partition| partition.partition_index).collect()).collect()
}

/// Returns the partitions of `topic` whose metadata matches `predicate`.
pub fn partitions_where(
    broker: &Broker,
    topic: &str,
    predicate: impl Fn(&MetadataResponsePartition) -> bool,
) -> Vec<i32> {
    let request = MetadataRequest { topics: None, ..Default::default() };
    let topics = Client::connect(broker.bootstrap()).call(9, &request).topics;
    let topic = topics.into_iter().find(|found| found.name.as_deref() == Some(topic)).unwrap();
    topic.partitions.into_iter().filter(predicate).map(|partition| partition.partition_index).collect()
}

/// Produces a few distinct records to each of `partitions`, and returns them.
pub fn produce(broker: &Broker, topic: &str, partitions: impl IntoIterator<Item = i32>) -> Vec<Record> {
    let record = |partition| Record::new(partition, fastrand::u64(..).to_be_bytes().repeat(300));
    let mut records: Vec<Record> =
        partitions.into_iter().flat_map(|partition| [partition; 3]).map(record).collect();
    send_all(broker.bootstrap(), topic, &[("enable.idempotence", "true")], &mut records);
    records
}
