//! `corelane disks list`: the state and usage of each data directory.

use broker_client::client_settings;
use broker_client::cluster::is_nested_failure;
use broker_client::error::CliError;
use broker_client::output::{self, note};
use serde_json::{Value, json};
use wire::kafka::describe_log_dirs::{DescribeLogDirsResult, DescribeLogDirsTopic};

use super::cluster::state::ClusterState;
use super::cluster::survey::Survey;
use super::status::records_bytes;

pub(crate) fn list() -> Result<(), CliError> {
    let state = ClusterState::fetch_for_status(client_settings::server())?;
    state.check_complete()?;
    let survey = Survey::of(state);
    for (broker, _) in
        survey.state.brokers.iter().zip(&survey.details).filter(|(_, details)| details.is_none())
    {
        note(&format!("broker {} did not respond, so its disks are not listed", broker.id));
    }
    let columns = ["broker", "directory", "state", "replicas", "stored_bytes", "free_bytes", "total_bytes"];
    output::list(rows(&survey), &columns)
}

/// Returns one row for each data directory of the brokers that have responded.
pub(crate) fn rows(survey: &Survey) -> Vec<Value> {
    let mut rows = Vec::new();
    for (broker, details) in survey.state.brokers.iter().zip(&survey.details) {
        let dirs = details.as_ref().map_or(&[][..], |details| &details.dirs);
        for dir in dirs.iter().filter(|dir| !is_nested_failure(dir, dirs)) {
            let is_online = !is_offline(dir, dirs);
            let state = match dir.error_code {
                0 => "online",
                _ if is_online => "read-only",
                _ => "offline",
            };
            let replicas: usize = dir.topics.iter().map(replica_count).sum();
            rows.push(json!({
                "broker": broker.id,
                "directory": &*dir.log_dir,
                "state": state,
                "replicas": is_online.then_some(replicas),
                "stored_bytes": is_online.then(|| records_bytes(dir)),
                "free_bytes": u64::try_from(dir.usable_bytes).ok(),
                "total_bytes": u64::try_from(dir.total_bytes).ok(),
            }));
        }
    }
    rows
}

/// Returns the number of replicas that an entry stands for. A summary reports omitted replicas under an empty topic
/// name, with their count in place of the partition index.
fn replica_count(topic: &DescribeLogDirsTopic) -> usize {
    if topic.name.is_empty() {
        topic.partitions.iter().map(|omitted| omitted.partition_index.max(0) as usize).sum()
    } else {
        topic.partitions.len()
    }
}

/// Returns whether `dir`, one of a broker's `dirs`, is an offline disk. A disk that only rejects writes reports its
/// free space.
pub(crate) fn is_offline(dir: &DescribeLogDirsResult, dirs: &[DescribeLogDirsResult]) -> bool {
    dir.error_code != 0 && dir.usable_bytes < 0 && !is_nested_failure(dir, dirs)
}
