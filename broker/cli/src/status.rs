//! `corelane status`: summarizes a cluster's brokers, topics, groups and disk usage, and reports brokers that
//! reject writes.

use std::io::Write;

use serde_json::{Value, json};
use wire::kafka::Str;
use wire::kafka::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use wire::kafka::describe_log_dirs::DescribeLogDirsResult;
use wire::kafka::list_groups::ListGroupsRequest;
use wire::kafka::metadata::{MetadataResponse, MetadataResponseBroker, MetadataResponseTopic};

use super::cluster::{Cluster, IfMissing};
use super::config::RESOURCE_BROKER;
use super::error::CliError;
use super::topic::pluralize;
use super::{corruption, note, output};

/// Runs `corelane status`. Prints everything that could be collected before returning an error.
pub(super) fn run() -> Result<(), CliError> {
    let mut cluster = Cluster::connect_default()?;
    let metadata = cluster.metadata(None, IfMissing::Fail)?;
    let (mut out, mut brokers) = (Vec::new(), Vec::new());
    let user_topics = || metadata.topics.iter().filter(|topic| !topic.is_internal);
    let partitions = || metadata.topics.iter().flat_map(|topic| &topic.partitions);
    writeln!(out, "cluster {}", metadata.cluster_id.as_deref().unwrap_or("(no ID)"))?;
    print_topics(&metadata, &mut out)?;
    let mut failures = Vec::new();
    let mut groups = Some(0);
    for broker in &metadata.brokers {
        let mut report = json!({
            "broker": broker.node_id,
            "address": format!("{}:{}", broker.host, broker.port),
            "leads": user_topics().flat_map(|topic| &topic.partitions).filter(|partition| partition.leader_id == broker.node_id).count(),
        });
        let found = print_broker(&mut cluster, broker, metadata.controller_id, &mut out, &mut report);
        brokers.push(report);
        let found = found.and_then(|problems| {
            failures.extend(problems.into_iter().map(CliError::Failed));
            count_groups(&mut cluster, broker.node_id)
        });
        match found {
            Ok(found) => groups = groups.zip(found).map(|(all, here)| all + here),
            Err(error) => {
                writeln!(out, "broker {} did not respond", broker.node_id)?;
                groups = None;
                failures.push(error);
            }
        }
    }
    if let Some(groups) = groups {
        writeln!(out, "{}", pluralize(groups, "consumer group"))?;
    }
    let report = json!({
        "cluster": metadata.cluster_id.as_deref(),
        "topics": user_topics().count(),
        "partitions": user_topics().map(|topic| topic.partitions.len()).sum::<usize>(),
        "leaderless": partitions().filter(|partition| partition.leader_id < 0).count(),
        "under_replicated": partitions().filter(|partition| partition.isr_nodes.len() < partition.replica_nodes.len()).count(),
        "groups": groups,
        "brokers": brokers,
        "problems": failures.iter().map(CliError::cause).collect::<Value>(),
    });
    output::print(&report, |_| String::from_utf8_lossy(&out).into_owned())?;
    let last = failures.pop();
    for failure in failures {
        note(&failure.to_string());
    }
    last.map_or(Ok(()), Err)
}

fn print_topics(metadata: &MetadataResponse, out: &mut impl Write) -> Result<(), CliError> {
    let partitions = |topics: &[&MetadataResponseTopic]| -> usize {
        topics.iter().map(|topic| topic.partitions.len()).sum()
    };
    let (internal, user_topics): (Vec<_>, Vec<_>) =
        metadata.topics.iter().partition(|topic| topic.is_internal);
    write!(
        out,
        "{}, {}",
        pluralize(user_topics.len(), "topic"),
        pluralize(partitions(&user_topics), "partition")
    )?;
    if internal.is_empty() {
        writeln!(out)?;
    } else {
        writeln!(out, "; {} in internal topics", pluralize(partitions(&internal), "partition"))?;
    }
    let leaderless = metadata.topics.iter().flat_map(|topic| &topic.partitions);
    let leaderless = leaderless.filter(|partition| partition.leader_id < 0).count();
    if leaderless > 0 {
        writeln!(out, "{} without a leader", pluralize(leaderless, "partition"))?;
    }
    Ok(())
}

/// Prints one broker and its log directories. Returns the storage problems that make it reject writes.
fn print_broker(
    cluster: &mut Cluster,
    broker: &MetadataResponseBroker,
    controller: i32,
    out: &mut impl Write,
    report: &mut Value,
) -> Result<Vec<String>, CliError> {
    let (id, host, port) = (broker.node_id, &*broker.host, broker.port);
    let settings = BrokerSettings::fetch(cluster, id)?;
    let dirs = match cluster.log_dirs(id) {
        // A user without cluster permissions can still verify the connection and see the authorized topics.
        Err(error @ CliError::Rejected { .. }) => {
            note(&error.to_string());
            Vec::new()
        }
        other => other?,
    };
    let log_dirs = || dirs.iter().filter(|dir| !corruption::is_nested_failure(dir, &dirs));
    let sum = |field: fn(&DescribeLogDirsResult) -> i64| {
        log_dirs().map(field).filter(|bytes| *bytes >= 0).reduce(i64::saturating_add)
    };
    report["records_bytes"] = sum(records_bytes).into();
    report["free_bytes"] = sum(|dir| dir.usable_bytes).into();
    report["disk_bytes"] = sum(|dir| dir.total_bytes).into();
    let rack = broker.rack.as_deref().map_or_else(String::new, |rack| format!(", rack {rack}"));
    let controller = if id == controller { ", controller" } else { "" };
    let shards = settings.shards.map_or_else(String::new, |count| format!(", {}", pluralize(count, "shard")));
    writeln!(out, "broker {id} at {host}:{port}{rack}{shards}{controller}")?;
    for dir in &dirs {
        let path = &*dir.log_dir;
        if !corruption::is_nested_failure(dir, &dirs) {
            writeln!(out, "  {}", describe(dir, &settings))?;
        } else if let Some(name) = partition_of(dir) {
            writeln!(out, "  partition {name} has failed: {path}")?;
        } else {
            writeln!(out, "  low on inodes: {path}")?;
        }
    }
    Ok(problems(id, &dirs, &settings))
}

/// Returns the partition that a failed path belongs to. Returns `None` for the entry that reports a shortage
/// of inodes.
fn partition_of(entry: &DescribeLogDirsResult) -> Option<String> {
    let topic = entry.topics.first()?;
    Some(format!("{}-{}", &*topic.name, topic.partitions.first()?.partition_index))
}

/// Derives from a broker's log directories which writes it rejects and why, widest impact first.
fn problems(id: i32, dirs: &[DescribeLogDirsResult], settings: &BrokerSettings) -> Vec<String> {
    let failed = dirs.iter().filter(|dir| dir.error_code != 0);
    let (nested, top_level): (Vec<_>, Vec<_>) =
        failed.partition(|dir| corruption::is_nested_failure(dir, dirs));
    let mut problems: Vec<String> = top_level
        .into_iter()
        .map(|dir| format!("broker {id} is rejecting writes: {}", rejection_reason(dir, settings)))
        .collect();
    let (partitions, without_inodes): (Vec<_>, Vec<_>) =
        nested.into_iter().partition(|entry| partition_of(entry).is_some());
    problems.extend(without_inodes.into_iter().map(|entry| {
        format!(
            "broker {id} is rejecting writes that need a new file, such as the first records of a \
             partition: {} is low on inodes; delete topics or other files on that disk",
            &*entry.log_dir
        )
    }));
    match partitions[..] {
        [] => {}
        [entry] => problems.push(format!(
            "partition {} on broker {id} is rejecting writes or has unreadable records: {} is corrupt \
             or missing; see docs/reference/durability.md",
            partition_of(entry).unwrap_or_default(),
            &*entry.log_dir
        )),
        _ => problems.push(format!(
            "{} partitions on broker {id} are rejecting writes or have unreadable records: the files \
             listed above are corrupt or missing; see docs/reference/durability.md",
            partitions.len()
        )),
    }
    problems
}

/// Returns the number of groups that a broker coordinates, or `None` if it does not report them.
fn count_groups(cluster: &mut Cluster, node: i32) -> Result<Option<usize>, CliError> {
    let connection = cluster.connection_to(node)?;
    if !connection.supports::<ListGroupsRequest>() {
        return Ok(None);
    }
    let groups = connection.call(&ListGroupsRequest::default())?;
    Ok((groups.error_code == 0).then_some(groups.groups.len()))
}

/// Corelane-specific settings of a broker. All fields are `None` for a Kafka broker.
#[derive(Debug, Default)]
struct BrokerSettings {
    /// Number of shards. Also `None` with `listen=direct`, where each broker is a single shard.
    shards: Option<usize>,
    /// The combined maximum size of the broker's commit logs.
    commit_logs_bytes: Option<i64>,
    free_bytes_min: Option<i64>,
}

impl BrokerSettings {
    fn fetch(cluster: &mut Cluster, node: i32) -> Result<Self, CliError> {
        let names = ["cores", "listen", "commit.log.bytes", "free.bytes.min"];
        let resource = DescribeConfigsResource {
            resource_type: RESOURCE_BROKER,
            resource_name: Str::from(node.to_string()),
            configuration_keys: Some(names.map(Str::from_static).to_vec()),
        };
        let connection = cluster.connection_to(node)?;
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
        Ok(Self {
            shards: cores.map(|cores| cores as usize),
            commit_logs_bytes: number("commit.log.bytes")
                .map(|bytes| bytes.saturating_mul(cores.unwrap_or(1))),
            free_bytes_min: number("free.bytes.min"),
        })
    }
}

fn records_bytes(dir: &DescribeLogDirsResult) -> i64 {
    let sizes =
        dir.topics.iter().flat_map(|topic| &topic.partitions).map(|partition| partition.partition_size);
    sizes.fold(0_i64, i64::saturating_add)
}

fn describe(dir: &DescribeLogDirsResult, settings: &BrokerSettings) -> String {
    let bytes = records_bytes(dir);
    let commit_logs =
        settings.commit_logs_bytes.map(|bytes| format!(", commit logs of up to {}", format_size(bytes)));
    let free = (dir.usable_bytes >= 0).then(|| format!(", {} free", format_size(dir.usable_bytes)));
    format!(
        "{}: {} of records{}{}",
        &*dir.log_dir,
        format_size(bytes),
        commit_logs.unwrap_or_default(),
        free.unwrap_or_default()
    )
}

/// Explains why a log directory rejects writes.
fn rejection_reason(dir: &DescribeLogDirsResult, settings: &BrokerSettings) -> String {
    let reserve = settings.free_bytes_min.unwrap_or(0);
    // Records awaiting writeback count as used space, so writes can be rejected before free space drops to
    // the reserve.
    if (0..reserve.saturating_mul(2)).contains(&dir.usable_bytes) {
        format!(
            "the disk of {} is full: {} free, but {} plus a margin is reserved; delete topics or records",
            &*dir.log_dir,
            format_size(dir.usable_bytes),
            format_size(reserve)
        )
    } else {
        format!("the disk of {} is full or has failed; see the broker log", &*dir.log_dir)
    }
}

/// Formats a byte count in the binary unit that leaves one to four integer digits.
pub(super) fn format_size(bytes: i64) -> String {
    let units = ["bytes", "KiB", "MiB", "GiB", "TiB"];
    let mut scaled = bytes.max(0) as f64;
    let mut unit = 0;
    while scaled >= 1024.0 && unit + 1 < units.len() {
        scaled /= 1024.0;
        unit += 1;
    }
    match (unit, bytes) {
        (0, 1) => "1 byte".to_owned(),
        (0, _) => format!("{bytes} bytes"),
        _ => format!("{scaled:.1} {}", units[unit]),
    }
}

#[cfg(test)]
mod tests {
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

    #[test]
    fn reports_all_problems_with_the_worst_first() {
        let report = |dirs: &[DescribeLogDirsResult]| problems(1, dirs, &BrokerSettings::default());
        let corrupt = [log_dir("/d/topics/a-0/0.log", 56, &[0]), log_dir("/d/topics/a-1", 56, &[1])];
        assert_eq!(report(&[log_dir("/d", 0, &[0, 1])]), Vec::<String>::new());

        let one = report(&[log_dir("/d", 0, &[0, 1]), corrupt[0].clone()]);
        assert!(
            one.len() == 1 && one[0].starts_with("partition a-0 on broker 1 is rejecting writes"),
            "{one:?}"
        );

        let [first, second] = corrupt;
        let all = report(&[first, second, log_dir("/d/topics", 56, &[]), log_dir("/d", 56, &[0, 1])]);
        assert_eq!(all.len(), 3, "{all:?}");
        assert!(
            all[0].starts_with("broker 1 is rejecting writes: the disk of /d is full or has failed"),
            "{all:?}"
        );
        assert!(all[1].contains("/d/topics is low on inodes"), "{all:?}");
        assert!(all[2].starts_with("2 partitions on broker 1 are rejecting writes"), "{all:?}");
    }

    #[test]
    fn formats_sizes_in_binary_units() {
        assert_eq!(super::format_size(1), "1 byte");
        assert_eq!(super::format_size(0), "0 bytes");
        assert_eq!(super::format_size(1536), "1.5 KiB");
        assert_eq!(super::format_size(3 << 40), "3.0 TiB");
    }
}
