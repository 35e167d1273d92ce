//! Fills topics for cluster backups, and follows the progress of a backup.

use std::ops::Range;

use serde_json::Value;

use crate::records::{Record, send_all};
use crate::{Cli, Cluster};

/// Produces a record of about 1 kB for each number.
pub fn produce(cluster: &Cluster, topic: &str, numbers: Range<u32>) {
    let padding = "0".repeat(990);
    let record = |number: u32| Record {
        key: Some((number % 100).to_string().into()),
        ..Record::new(0, format!("{padding}{number:010}").into())
    };
    let mut records: Vec<_> = numbers.map(record).collect();
    send_all(&cluster.bootstrap(), topic, &[("batch.size", "100000")], &mut records);
}

/// Returns the offset, key and number of each record of a topic with one partition.
pub fn dump(cli: &Cli, topic: &str) -> String {
    cli.ok(&format!("consume {topic} --exit --format %o,%k,%v\\n")).replace(&"0".repeat(990), "")
}

/// Returns the status of the running or most recent operation.
pub fn current(cli: &Cli) -> Value {
    cli.json("backup status")["operations"][0].clone()
}

/// Returns the IDs of the backups in the bucket.
pub fn ids(cli: &Cli) -> Vec<u64> {
    cli.json("backup list").as_array().unwrap().iter().map(|row| row["id"].as_u64().unwrap()).collect()
}
