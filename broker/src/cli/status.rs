//! `corelane status`: what the cluster is made of, how much it holds, and whether it takes records.

use std::io::Write;

use serde_json::{Value, json};
use wire::kafka::Str;
use wire::kafka::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use wire::kafka::describe_log_dirs::DescribeLogDirsResult;
use wire::kafka::list_groups::ListGroupsRequest;
use wire::kafka::metadata::{MetadataResponse, MetadataResponseBroker, MetadataResponseTopic};

use super::cluster::{Cluster, Missing};
use super::config::RESOURCE_BROKER;
use super::error::CliError;
use super::topic::counted;
use super::{damage, note, output};

/// Runs the command. Says all that can be learnt before it fails.
pub(super) fn run() -> Result<(), CliError> {
    let mut cluster = Cluster::named()?;
    let metadata = cluster.metadata(None, Missing::Refuse)?;
    let (mut out, mut brokers) = (Vec::new(), Vec::new());
    let own = || metadata.topics.iter().filter(|topic| !topic.is_internal);
    let partitions = || metadata.topics.iter().flat_map(|topic| &topic.partitions);
    writeln!(out, "cluster {}", metadata.cluster_id.as_deref().unwrap_or("without an id"))?;
    print_topics(&metadata, &mut out)?;
    let mut failures = Vec::new();
    let mut groups = Some(0);
    for broker in &metadata.brokers {
        let mut told = json!({
            "broker": broker.node_id,
            "address": format!("{}:{}", broker.host, broker.port),
            "leads": own().flat_map(|topic| &topic.partitions).filter(|each| each.leader_id == broker.node_id).count(),
        });
        let found = print_broker(&mut cluster, broker, metadata.controller_id, (&mut out, &mut told));
        brokers.push(told);
        let found = found.and_then(|complaints| {
            failures.extend(complaints.into_iter().map(CliError::Unwell));
            groups_of(&mut cluster, broker.node_id)
        });
        match found {
            Ok(found) => groups = groups.zip(found).map(|(all, here)| all + here),
            Err(error) => {
                writeln!(out, "broker {} did not answer", broker.node_id)?;
                groups = None;
                failures.push(error);
            }
        }
    }
    if let Some(groups) = groups {
        writeln!(out, "{}", counted(groups, "consumer group"))?;
    }
    let told = json!({
        "cluster": metadata.cluster_id.as_deref(),
        "topics": own().count(),
        "partitions": own().map(|topic| topic.partitions.len()).sum::<usize>(),
        "leaderless": partitions().filter(|each| each.leader_id < 0).count(),
        "under_replicated": partitions().filter(|each| each.isr_nodes.len() < each.replica_nodes.len()).count(),
        "groups": groups,
        "brokers": brokers,
        "problems": failures.iter().map(CliError::cause).collect::<Value>(),
    });
    output::print(&told, |_| String::from_utf8_lossy(&out).into_owned())?;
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
    let (internal, own): (Vec<_>, Vec<_>) = metadata.topics.iter().partition(|topic| topic.is_internal);
    write!(out, "{}, {}", counted(own.len(), "topic"), counted(partitions(&own), "partition"))?;
    if internal.is_empty() {
        writeln!(out)?;
    } else {
        writeln!(out, "; {} of the broker's own topics", counted(partitions(&internal), "partition"))?;
    }
    let without = metadata.topics.iter().flat_map(|topic| &topic.partitions);
    let without = without.filter(|each| each.leader_id < 0).count();
    if without > 0 {
        writeln!(out, "{} without a leader", counted(without, "partition"))?;
    }
    Ok(())
}

/// One broker with its folders; what to say if it does not take all records.
fn print_broker(
    cluster: &mut Cluster,
    broker: &MetadataResponseBroker,
    controller: i32,
    (out, told): (&mut impl Write, &mut Value),
) -> Result<Vec<String>, CliError> {
    let (id, host, port) = (broker.node_id, &*broker.host, broker.port);
    let settings = Settings::of(cluster, id)?;
    let folders = match cluster.folders(id) {
        // Any user may see that it gets in, and what is there for it.
        Err(refused @ CliError::Refused { .. }) => {
            note(&refused.to_string());
            Vec::new()
        }
        other => other?,
    };
    let whole = || folders.iter().filter(|folder| !damage::is_part(folder, &folders));
    let sum = |of: fn(&DescribeLogDirsResult) -> i64| {
        whole().map(of).filter(|bytes| *bytes >= 0).reduce(i64::saturating_add)
    };
    told["records_bytes"] = sum(records_bytes).into();
    told["free_bytes"] = sum(|folder| folder.usable_bytes).into();
    told["disk_bytes"] = sum(|folder| folder.total_bytes).into();
    let rack = broker.rack.as_deref().map_or_else(String::new, |rack| format!(", rack {rack}"));
    let controller = if id == controller { ", controller" } else { "" };
    let shards = settings.shards.map_or_else(String::new, |count| format!(", {}", counted(count, "shard")));
    writeln!(out, "broker {id} at {host}:{port}{rack}{shards}{controller}")?;
    for folder in &folders {
        let path = &*folder.log_dir;
        if !damage::is_part(folder, &folders) {
            writeln!(out, "  {}", describe(folder, &settings))?;
        } else if let Some(name) = partition_of(folder) {
            writeln!(out, "  partition {name} has failed: {path}")?;
        } else {
            writeln!(out, "  few inodes are left: {path}")?;
        }
    }
    Ok(complaints(id, &folders, &settings))
}

/// The partition that a part of a folder is of; none has the one that takes no new files.
fn partition_of(part: &DescribeLogDirsResult) -> Option<String> {
    let topic = part.topics.first()?;
    Some(format!("{}-{}", &*topic.name, topic.partitions.first()?.partition_index))
}

/// Which records a broker does not take, and why, by what it says of its folders. What concerns most partitions comes first.
fn complaints(id: i32, folders: &[DescribeLogDirsResult], settings: &Settings) -> Vec<String> {
    let failed = folders.iter().filter(|folder| folder.error_code != 0);
    let (parts, whole): (Vec<_>, Vec<_>) = failed.partition(|folder| damage::is_part(folder, folders));
    let mut complaints: Vec<String> = whole
        .into_iter()
        .map(|folder| format!("broker {id} takes no records: {}", refused(folder, settings)))
        .collect();
    let (partitions, without_inodes): (Vec<_>, Vec<_>) =
        parts.into_iter().partition(|part| partition_of(part).is_some());
    complaints.extend(without_inodes.into_iter().map(|part| {
        format!(
            "broker {id} refuses records that need a new file, as the first ones of a partition do: few inodes are left \
             for {}; delete topics, or other files on that disk",
            &*part.log_dir
        )
    }));
    match partitions[..] {
        [] => {}
        [part] => complaints.push(format!(
            "partition {} of broker {id} takes no records, or not all of them can be read: {} is damaged or missing; see \
             docs/durability.md",
            partition_of(part).unwrap_or_default(),
            &*part.log_dir
        )),
        _ => complaints.push(format!(
            "{} partitions of broker {id} take no records, or not all of them can be read: their files, which are named \
             above, are damaged or missing; see docs/durability.md",
            partitions.len()
        )),
    }
    complaints
}

/// How many groups a broker coordinates, if it says so.
fn groups_of(cluster: &mut Cluster, node: i32) -> Result<Option<usize>, CliError> {
    let connection = cluster.node(node)?;
    if !connection.knows::<ListGroupsRequest>() {
        return Ok(None);
    }
    let groups = connection.call(&ListGroupsRequest::default())?;
    Ok((groups.error_code == 0).then_some(groups.groups.len()))
}

/// What Corelane says of itself; nothing if it is Kafka.
#[derive(Debug, Default)]
struct Settings {
    /// `None` for a shard that is a broker itself, too.
    shards: Option<usize>,
    /// The size that all commit logs grow to.
    commit_logs_bytes: Option<i64>,
    free_bytes_min: Option<i64>,
}

impl Settings {
    fn of(cluster: &mut Cluster, node: i32) -> Result<Self, CliError> {
        let names = ["cores", "listen", "commit.log.bytes", "free.bytes.min"];
        let resource = DescribeConfigsResource {
            resource_type: RESOURCE_BROKER,
            resource_name: Str::from(node.to_string()),
            configuration_keys: Some(names.map(Str::from_static).to_vec()),
        };
        let connection = cluster.node(node)?;
        if !connection.knows::<DescribeConfigsRequest>() {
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

fn records_bytes(folder: &DescribeLogDirsResult) -> i64 {
    let sizes = folder.topics.iter().flat_map(|topic| &topic.partitions).map(|each| each.partition_size);
    sizes.fold(0_i64, i64::saturating_add)
}

fn describe(folder: &DescribeLogDirsResult, settings: &Settings) -> String {
    let bytes = records_bytes(folder);
    let commit_logs =
        settings.commit_logs_bytes.map(|bytes| format!(", commit logs of up to {}", size(bytes)));
    let free = (folder.usable_bytes >= 0).then(|| format!(", {} free", size(folder.usable_bytes)));
    format!(
        "{}: {} of records{}{}",
        &*folder.log_dir,
        size(bytes),
        commit_logs.unwrap_or_default(),
        free.unwrap_or_default()
    )
}

/// Why a folder takes no records.
fn refused(folder: &DescribeLogDirsResult, settings: &Settings) -> String {
    let reserve = settings.free_bytes_min.unwrap_or(0);
    // Records that wait to be written to segments are counted as if they were, so it is not the reserve alone.
    if (0..reserve.saturating_mul(2)).contains(&folder.usable_bytes) {
        format!(
            "the disk of {} is full: {} are free, and {} are kept in reserve, with a margin above that; delete topics or records",
            &*folder.log_dir,
            size(folder.usable_bytes),
            size(reserve)
        )
    } else {
        format!("the disk of {} is full or has failed; the broker's log says which", &*folder.log_dir)
    }
}

/// Bytes in the unit that leaves one to four digits.
pub(super) fn size(bytes: i64) -> String {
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

    fn folder(path: &str, code: i16, partitions: &[i32]) -> DescribeLogDirsResult {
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
    fn all_that_is_wrong_is_told_the_worst_first() {
        let told = |folders: &[DescribeLogDirsResult]| complaints(1, folders, &Settings::default());
        let damaged = [folder("/d/topics/a-0/0.log", 56, &[0]), folder("/d/topics/a-1", 56, &[1])];
        assert_eq!(told(&[folder("/d", 0, &[0, 1])]), Vec::<String>::new());

        let one = told(&[folder("/d", 0, &[0, 1]), damaged[0].clone()]);
        assert!(
            one.len() == 1 && one[0].starts_with("partition a-0 of broker 1 takes no records"),
            "{one:?}"
        );

        let [first, second] = damaged;
        let all = told(&[first, second, folder("/d/topics", 56, &[]), folder("/d", 56, &[0, 1])]);
        assert_eq!(all.len(), 3, "{all:?}");
        assert!(
            all[0].starts_with("broker 1 takes no records: the disk of /d is full or has failed"),
            "{all:?}"
        );
        assert!(all[1].contains("few inodes are left for /d/topics"), "{all:?}");
        assert!(all[2].starts_with("2 partitions of broker 1 take no records"), "{all:?}");
    }

    #[test]
    fn sizes_are_readable() {
        assert_eq!(super::size(1), "1 byte");
        assert_eq!(super::size(0), "0 bytes");
        assert_eq!(super::size(1536), "1.5 KiB");
        assert_eq!(super::size(3 << 40), "3.0 TiB");
    }
}
