//! Asks every broker for its state and derives the health verdict. `corelane status` and `corelane cluster
//! status` both report this verdict.

use std::time::Duration;

use broker_client::cluster::{self, node_status};
use broker_client::configs::RESOURCE_BROKER;
use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::output::{self, format_size, note};
use broker_metrics::health::{
    BUCKET_REASON, LINK_REASON, LOSS_REASON, NodeState, RESTORE_REASON, StorageFaults, Verdict,
};
use serde_json::Value;
use wire::kafka::Str;
use wire::kafka::describe_cluster::NodeStatus;
use wire::kafka::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use wire::kafka::describe_log_dirs::{DescribeLogDirsRequest, DescribeLogDirsResult};

use super::state::ClusterState;
use crate::commands::disks;

/// A broker that takes longer than this for a response counts as unresponsive.
const BROKER_TIMEOUT: Duration = Duration::from_secs(5);

/// The note that the health verdict does not cover the contents of a bucket.
const BUCKET_UNCHECKED: &str = "the contents of the bucket; run `corelane remote check --full`";

/// The state of a cluster and of each of its brokers.
pub(crate) struct Survey {
    pub(crate) state: ClusterState,
    /// The responses of the brokers, in the order of [`ClusterState::brokers`]. `None` if there was none.
    pub(crate) details: Vec<Option<BrokerDetails>>,
    pub(crate) verdict: Verdict,
    problems: Vec<String>,
}

/// What one broker reports about itself.
pub(crate) struct BrokerDetails {
    pub(crate) connection: Connection,
    /// `None` if the broker is Kafka.
    pub(crate) status: Option<NodeStatus>,
    pub(crate) settings: BrokerSettings,
    /// Empty if the user may not describe the cluster.
    pub(crate) dirs: Vec<DescribeLogDirsResult>,
}

/// Corelane-specific settings of a broker. All fields are unset for a Kafka broker.
#[derive(Debug, Default)]
pub(crate) struct BrokerSettings {
    /// Number of shards. Also `None` with `listen=direct`, where each broker is a single shard.
    pub(crate) shards: Option<usize>,
    /// The combined maximum size of the broker's commit logs on each disk.
    pub(crate) commit_logs_bytes: Option<i64>,
    /// The value of `free.bytes.min`.
    pub(crate) free_bytes_min: Option<i64>,
    has_bucket: bool,
}

impl Survey {
    /// Queries the brokers of all nodes that were reachable when `state` was fetched.
    pub(crate) fn of(state: ClusterState) -> Self {
        let (mut facts, mut details) = (state.facts(), Vec::new());
        // The survey finds the same faults again, with their causes.
        facts.nodes.iter_mut().for_each(|node| node.storage = StorageFaults::default());
        for broker in &state.brokers {
            let node = facts.nodes.iter_mut().find(|node| node.id == broker.node);
            let Some(node) = node.filter(|node| matches!(node.state, NodeState::Up | NodeState::Out)) else {
                details.push(None);
                continue;
            };
            let response = BrokerDetails::fetch(broker.id, &broker.address).ok();
            if let Some(BrokerDetails { status, settings, dirs, .. }) = &response {
                node.storage.merge(&storage_faults(dirs, settings));
                node.offline_disks.extend(
                    dirs.iter().filter(|dir| disks::is_offline(dir, dirs)).map(|dir| dir.log_dir.to_string()),
                );
                // With `listen=direct`, several brokers report the same disk.
                node.offline_disks.sort();
                node.offline_disks.dedup();
                for reason in
                    status.iter().filter(|status| status.has_controller).flat_map(|status| &status.reasons)
                {
                    facts.has_bucket_fault |= &**reason == BUCKET_REASON;
                    facts.is_restoring |= &**reason == RESTORE_REASON;
                    facts.has_stalled_link |= &**reason == LINK_REASON;
                    facts.loss_reports |= u64::from(&**reason == LOSS_REASON);
                }
                let shared = status.iter().flat_map(|status| &status.settings);
                node.settings =
                    shared.map(|setting| (setting.name.to_string(), setting.value.to_string())).collect();
            } else {
                node.state = NodeState::Unresponsive;
            }
            details.push(response);
        }
        // The nodes' reasons lag behind `cluster clear-losses`, so they count only if nothing better is known.
        facts.loss_reports = state.replication.loss_reports().unwrap_or(facts.loss_reports);
        let health = facts.assess();
        let (verdict, problems) = (health.verdict(), health.problems.into_iter().map(|problem| problem.text));
        let mut survey = Self { state, details, verdict, problems: problems.collect() };
        if survey.state.check_complete().is_err() {
            survey.adopt_reported_verdict();
        }
        survey
    }

    /// Prints a command's output followed by the verdict. Fails with the problems unless the cluster is healthy.
    pub(crate) fn finish(&self, mut json: Value, text: &[u8]) -> Result<(), CliError> {
        (json["health"], json["problems"]) = (self.verdict.name().into(), self.problems.clone().into());
        let unchecked =
            self.details.iter().flatten().any(|it| it.settings.has_bucket).then_some(BUCKET_UNCHECKED);
        json["unchecked"] = unchecked.into_iter().collect();
        output::print(&json, |_| {
            let unchecked = unchecked.map(|part| format!("not checked: {part}\n")).unwrap_or_default();
            format!("{}{unchecked}health: {}\n", String::from_utf8_lossy(text), self.verdict.name())
        })?;
        let Some((last, others)) = self.problems.split_last() else { return Ok(()) };
        for problem in others {
            note(&output::sanitize(problem));
        }
        Err(CliError::Unhealthy { verdict: self.verdict, problem: output::sanitize(last) })
    }

    /// ACLs can hide problems from this user, so prefer the verdict of a node unless ours is worse. The best
    /// verdict of any node counts, because a node that is cut off from the others reports an outage.
    fn adopt_reported_verdict(&mut self) {
        let statuses = self.details.iter().flatten().filter_map(|details| details.status.as_ref());
        let Some(status) = statuses.min_by_key(|status| status.verdict) else { return };
        let verdict = Verdict::from_code(status.verdict);
        if let Some(verdict) =
            verdict.filter(|verdict| *verdict >= self.verdict && !status.reasons.is_empty())
        {
            (self.verdict, self.problems) = (verdict, status.reasons.iter().map(Str::to_string).collect());
        }
    }
}

impl BrokerDetails {
    fn fetch(id: i32, address: &str) -> Result<Self, CliError> {
        let mut connection = Connection::open_with_timeout(address, BROKER_TIMEOUT)?;
        let (status, settings) = (node_status(&mut connection)?, BrokerSettings::fetch(&mut connection, id)?);
        let mut dirs = Vec::new();
        if connection.supports::<DescribeLogDirsRequest>() {
            dirs = connection
                .call(&DescribeLogDirsRequest {
                    topics: None,
                    include_rates: status.is_some(),
                    summarize: true,
                })?
                .results;
        }
        Ok(Self { connection, status, settings, dirs })
    }
}

impl BrokerSettings {
    fn fetch(connection: &mut Connection, id: i32) -> Result<Self, CliError> {
        let names = [
            "cores",
            "listen",
            "commit.log.bytes",
            "free.bytes.min",
            "log.dirs",
            "remote.log.storage.system.enable",
        ];
        let resource = DescribeConfigsResource {
            resource_type: RESOURCE_BROKER,
            resource_name: Str::from(id.to_string()),
            configuration_keys: Some(names.map(Str::from_static).to_vec()),
        };
        if !connection.supports::<DescribeConfigsRequest>() {
            return Ok(Self::default());
        }
        let request = DescribeConfigsRequest { resources: vec![resource], ..Default::default() };
        let results = connection.call(&request)?.results;
        let value = |name: &str| {
            let config =
                results.iter().flat_map(|result| &result.configs).find(|config| &*config.name == name);
            config.and_then(|config| config.value.as_deref())
        };
        let number = |name: &str| value(name).and_then(|text| text.parse::<i64>().ok());
        let is_shard = value("listen") == Some("direct");
        let cores = number("cores").filter(|_| !is_shard);
        let disks = value("log.dirs").map_or(1, |dirs| dirs.split(',').count() as i64);
        let shards_per_disk = cores.map(|cores| (cores / disks).max(1));
        Ok(Self {
            shards: shards_per_disk.map(|shards| (shards * disks) as usize),
            commit_logs_bytes: number("commit.log.bytes")
                .map(|bytes| bytes.saturating_mul(shards_per_disk.unwrap_or(1))),
            free_bytes_min: number("free.bytes.min"),
            has_bucket: value("remote.log.storage.system.enable") == Some("true"),
        })
    }
}

/// Returns the partition that a failed path belongs to. Returns `None` for the entry that reports a shortage
/// of inodes.
pub(crate) fn partition_of(entry: &DescribeLogDirsResult) -> Option<String> {
    let topic = entry.topics.first()?;
    Some(format!("{}-{}", &*topic.name, topic.partitions.first()?.partition_index))
}

/// Derives a broker's storage faults from its log directories.
fn storage_faults(dirs: &[DescribeLogDirsResult], settings: &BrokerSettings) -> StorageFaults {
    let mut faults = StorageFaults::default();
    for dir in dirs.iter().filter(|dir| dir.error_code != 0 && !disks::is_offline(dir, dirs)) {
        if !cluster::is_nested_failure(dir, dirs) {
            faults.rejects_writes = Some(rejection_reason(dir, settings));
        } else if let Some(name) = partition_of(dir) {
            faults.corrupt.add(|| name);
        } else {
            faults.is_low_on_inodes = true;
        }
    }
    faults
}

/// Explains why a log directory rejects writes.
fn rejection_reason(dir: &DescribeLogDirsResult, settings: &BrokerSettings) -> String {
    let (path, reserve) = (&*dir.log_dir, settings.free_bytes_min.unwrap_or(0));
    // Records awaiting writeback count as used space, so writes can be rejected before free space drops to
    // the reserve.
    if (0..reserve.saturating_mul(2)).contains(&dir.usable_bytes) {
        format!(
            "the disk that holds {path} is full. It has {} free, and writes stop shortly before that falls to \
             free.bytes.min ({}). Delete topics or records, or enlarge the disk",
            format_size(dir.usable_bytes),
            format_size(reserve)
        )
    } else {
        format!(
            "a write to {path} failed. The node's log tells whether the disk has failed or is out of space; see \
             docs/operate/disaster-recovery.md"
        )
    }
}

#[cfg(test)]
mod tests {
    use broker_metrics::health::{Facts, NodeFacts};
    use wire::kafka::describe_log_dirs::{DescribeLogDirsPartition, DescribeLogDirsTopic};

    use super::*;

    fn log_dir(path: &str, code: i16, partitions: &[i32]) -> DescribeLogDirsResult {
        let topic = |index: &i32| DescribeLogDirsTopic {
            name: Str::from_static("a"),
            partitions: vec![DescribeLogDirsPartition { partition_index: *index, ..Default::default() }],
        };
        DescribeLogDirsResult {
            error_code: code,
            log_dir: Str::from(path),
            topics: partitions.iter().map(topic).collect(),
            usable_bytes: 1 << 40,
            ..Default::default()
        }
    }

    fn problems(dirs: &[DescribeLogDirsResult]) -> Vec<String> {
        let storage = storage_faults(dirs, &BrokerSettings::default());
        let nodes = vec![NodeFacts {
            id: 1,
            state: NodeState::Up,
            storage,
            offline_disks: Vec::new(),
            settings: Vec::new(),
        }];
        let health = Facts { has_controller: true, nodes, ..Facts::default() }.assess();
        health.problems.into_iter().map(|problem| problem.text).collect()
    }

    #[test]
    fn reports_all_problems_with_the_worst_first() {
        let corrupt = [log_dir("/d/topics/a-0/0.log", 56, &[0]), log_dir("/d/topics/a-1", 56, &[1])];
        assert_eq!(problems(&[log_dir("/d", 0, &[0, 1])]), Vec::<String>::new());

        let one = problems(&[log_dir("/d", 0, &[0, 1]), corrupt[0].clone()]);
        assert!(
            one.len() == 1 && one[0].starts_with("node 1 has corrupt or missing data in partition a-0"),
            "{one:?}"
        );

        let [first, second] = corrupt;
        let all = problems(&[first, second, log_dir("/d/topics", 56, &[]), log_dir("/d", 56, &[0, 1])]);
        assert_eq!(all.len(), 3, "{all:?}");
        assert!(all[0].starts_with("node 1 is rejecting writes: a write to /d failed"), "{all:?}");
        assert!(all[1].contains("is low on inodes"), "{all:?}");
        assert!(all[2].contains("corrupt or missing data in 2 partitions"), "{all:?}");
    }
}
