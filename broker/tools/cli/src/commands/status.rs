//! `corelane status`: summarizes a cluster's topics, traffic, brokers, disk usage and groups, and reports its
//! health.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::output::{self, format_size, note, pluralize};
use broker_client::share_group::GROUP_TYPE;
use broker_client::{client_settings, cluster, operation};
use broker_command_line::CommandLine;
use broker_config::group::FUNCTION_GROUP_SUFFIX;
use broker_metrics::activity::Rates;
use broker_operations::forwards::{self, Counts};
use broker_operations::inventory::ListFeatures;
use broker_operations::to_json;
use broker_operations::traffic::{self, ProtocolRates};
use serde_json::{Value, json};
use wire::kafka::describe_cluster::NodeStatus;
use wire::kafka::describe_log_dirs::DescribeLogDirsResult;
use wire::kafka::list_groups::{ListGroupsRequest, ListedGroup};

use super::cluster::state::{Broker, ClusterState, Node, PartitionState};
use super::cluster::survey::{BrokerDetails, BrokerSettings, Survey, partition_of};
use super::partition_figures::{add_rates, rates, replica_rates};
use super::{attention, disks};

/// The number of busiest topics that are listed.
const BUSIEST_TOPICS_MAX: usize = 5;
/// The number of entries that the text lists under "needs attention".
const SYMPTOMS_MAX: usize = 10;
/// The number of asynchronous topics that are named.
const ASYNC_TOPICS_MAX: usize = 5;
/// The number of topics with a single copy that are named.
const SINGLE_COPY_TOPICS_MAX: usize = 20;
const PROTOCOL_COLUMNS: [&str; 7] = [
    "protocol",
    "in_per_second",
    "out_per_second",
    "bytes_in_byte_rate",
    "bytes_out_byte_rate",
    "discards_per_second",
    "discarded",
];

/// Runs `corelane status`. Prints everything that could be collected before returning an error.
pub(crate) fn run(with_history: bool) -> Result<(), CliError> {
    let mut survey = Survey::of(ClusterState::fetch_for_status(client_settings::server())?);
    if survey.state.check_complete().is_err() {
        note("some details are missing: you are not authorized to describe the whole cluster");
    }
    let (state, mut out) = (&survey.state, Vec::new());
    let mut report = summarize_topics(state, &mut out)?;
    // With `listen=direct`, all brokers of a node report the same status.
    let statuses = survey.details.iter().flatten().filter_map(|details| details.status.as_ref());
    let statuses: BTreeMap<i32, &NodeStatus> = statuses.map(|status| (status.node_id, status)).collect();
    if state.check_complete().is_ok() && !statuses.is_empty() {
        summarize_activity(&statuses, &mut report, &mut out)?;
        report["busiest_topics"] = summarize_busiest_topics(&survey.details, &mut out)?;
    }
    // A node that is cut off would report only its own figures.
    let is_member =
        |details: &&mut BrokerDetails| details.status.as_ref().is_some_and(|it| it.has_controller);
    // This is printed last, next to the verdict.
    let mut symptoms = Vec::new();
    if let Some(BrokerDetails { connection, .. }) = survey.details.iter_mut().flatten().find(is_member) {
        if with_history {
            report["history"] = attention::total_history(connection, &mut symptoms)?;
        }
        match attention::list(connection) {
            Ok(list) => {
                attention::write_text(&list, SYMPTOMS_MAX, &mut symptoms)?;
                attention::note_unavailable(survey.verdict, &mut symptoms)?;
                for (name, value) in to_json(&list).as_object().into_iter().flatten() {
                    report[name] = value.clone();
                }
            }
            Err(error) => note(&error.to_string()),
        }
        if state.check_complete().is_ok() {
            report["protocols"] = summarize_protocols(connection, &mut out)?;
            report["forwards"] = summarize_forwards(connection, &mut out)?;
        }
        let used = operation::call_on(connection, &ListFeatures {}, "read the status");
        report["features"] = used.ok().map(|used| used.features).into();
    }
    let mut brokers = Vec::new();
    for (broker, details) in state.brokers.iter().zip(&survey.details) {
        brokers.push(summarize_broker(state, broker, details.as_ref(), &mut out)?);
    }
    // The count is complete if every broker that can coordinate a group reports its groups.
    let coordinators = state.brokers.iter().zip(&mut survey.details).filter(|(broker, _)| !broker.is_fenced);
    let listed: Option<Vec<_>> = coordinators.map(|(_, details)| list_groups(details.as_mut()?)).collect();
    let listed = listed.filter(|_| state.has_controller());
    let groups = listed.as_ref().map(|listed| listed.iter().map(Vec::len).sum::<usize>());
    if let Some(groups) = groups {
        let all = listed.iter().flatten().flatten();
        if let Some(features) = report["features"].as_array_mut()
            && all.clone().any(|group| group.group_id.ends_with(FUNCTION_GROUP_SUFFIX))
        {
            features.push("functions".into());
        }
        let shared = all.filter(|group| group.group_type.eq_ignore_ascii_case(GROUP_TYPE)).count();
        write!(out, "{}", pluralize(groups - shared, "consumer group"))?;
        if shared > 0 {
            write!(out, ", {}", pluralize(shared, "share group"))?;
        }
        writeln!(out)?;
    }
    (report["brokers"], report["groups"]) = (brokers.into(), groups.into());
    survey.finish(report, &[out, symptoms].concat())
}

fn summarize_topics(state: &ClusterState, out: &mut impl Write) -> Result<Value, CliError> {
    let internal = state.count(|partition| partition.is_internal);
    let user = state.count(|partition| !partition.is_internal);
    let topics = state.count(|partition| !partition.is_internal && partition.index == 0);
    let tallies = state.facts().partitions;
    writeln!(out, "cluster {}", state.id)?;
    write!(out, "{}, {}", pluralize(topics, "topic"), pluralize(user, "partition"))?;
    if internal > 0 {
        write!(out, "; {} in internal topics", pluralize(internal, "partition"))?;
    }
    writeln!(out)?;
    let (single_copy_topics, single_copy_topic_names) = summarize_single_copies(state, out)?;
    Ok(json!({
        "cluster": state.id,
        "topics": topics,
        "async_topics": summarize_async_topics(state, "durability", |partition| partition.is_async, out)?,
        "async_replication_topics":
            summarize_async_topics(state, "replication", |partition| partition.has_async_replication, out)?,
        "single_copy_topics": single_copy_topics,
        "single_copy_topic_names": single_copy_topic_names,
        "partitions": user,
        "internal_partitions": internal,
        "leaderless": tallies.leaderless.count,
        "under_replicated": tallies.under_replicated.count,
    }))
}

/// Reports the durable topics of which some partition has one replica, although the cluster has nodes for more. Returns
/// their number, and the names of the first.
fn summarize_single_copies<'a>(
    state: &'a ClusterState,
    out: &mut impl Write,
) -> Result<(usize, Vec<&'a str>), CliError> {
    let hosts = state.nodes.values().filter(|node| !node.is_voter_only).count();
    let is_single =
        |it: &PartitionState| hosts > 1 && it.expected_isr == 1 && !it.is_internal && !it.is_in_memory;
    let listed: BTreeSet<&str> =
        state.partitions.iter().filter(|it| is_single(it)).map(|it| it.topic.as_str()).collect();
    // One first partition can stand for those of many topics.
    let is_mixed =
        |it: &&PartitionState| it.index == 0 && !is_single(it) && listed.contains(it.topic.as_str());
    let count =
        state.count(|it| it.index == 0 && is_single(it)) + state.partitions.iter().filter(is_mixed).count();
    let count = count.max(listed.len());
    let names: Vec<&str> = listed.into_iter().take(SINGLE_COPY_TOPICS_MAX).collect();
    if count > 0 {
        let more = if count > names.len() { ", ..." } else { "" };
        writeln!(out, "{} with a single copy: {}{more}", pluralize(count, "topic"), names.join(", "))?;
        let command = CommandLine::new("corelane cluster balance").option("--replicas", hosts.min(3));
        writeln!(out, "  to add replicas, run `{command}`")?;
    }
    Ok((count, names))
}

/// Reports the topics whose `setting` is `async`, including the topics of such queues. Returns their number.
fn summarize_async_topics(
    state: &ClusterState,
    setting: &str,
    is_async: fn(&PartitionState) -> bool,
    out: &mut impl Write,
) -> Result<usize, CliError> {
    let is_counted = |partition: &PartitionState| is_async(partition) && partition.index == 0;
    let count = state.count(is_counted);
    if count > 0 {
        let listed = state.partitions.iter().filter(|partition| is_counted(partition));
        let mut names: Vec<_> = listed.take(ASYNC_TOPICS_MAX).map(|first| first.topic.as_str()).collect();
        names.extend((count > names.len()).then_some("..."));
        writeln!(out, "{} with {setting}=async: {}", pluralize(count, "topic"), names.join(", "))?;
    }
    Ok(count)
}

/// Reports the total traffic of all nodes, and the load of each core.
fn summarize_activity(
    statuses: &BTreeMap<i32, &NodeStatus>,
    report: &mut Value,
    out: &mut impl Write,
) -> Result<(), CliError> {
    let mut total = Rates::default();
    for status in statuses.values() {
        total += rates(status.bytes_in_rate, status.records_in_rate, status.bytes_out_rate);
    }
    writeln!(out, "traffic: {}", describe_rates(total))?;
    let cores = statuses.iter().flat_map(|(node, status)| {
        let loads = status.core_loads.iter().enumerate();
        loads.map(move |(shard, load)| json!({ "node": node, "shard": shard, "load": (load.0 * 1e3).round() / 1e3 }))
    });
    report["cores"] = cores.collect();
    add_rates(report, Some(total));
    Ok(())
}

/// Reports the traffic and discards of each protocol. The text omits idle protocols, and a table that would only repeat
/// Kafka's traffic.
fn summarize_protocols(connection: &mut Connection, out: &mut impl Write) -> Result<Value, CliError> {
    let Ok(traffic) = operation::call_on(connection, &traffic::Status {}, "read the status") else {
        return Ok(Value::Null);
    };
    operation::note_missing_nodes(traffic.missing_nodes, "the rates of the protocols lack its traffic");
    let is_active = |it: &&ProtocolRates| it.bytes_in > 0.0 || it.bytes_out > 0.0 || it.discarded > 0;
    let active = traffic.protocols.iter().filter(is_active);
    if active.clone().any(|it| it.protocol != "kafka" || it.discarded > 0) {
        let round = |rate: f64| (rate * 10.0).round() / 10.0;
        let rows = active.map(|it| {
            json!({
                "protocol": it.protocol,
                "in_per_second": round(it.messages_in),
                "out_per_second": it.messages_out.map(round),
                "bytes_in_byte_rate": it.bytes_in as i64,
                "bytes_out_byte_rate": it.bytes_out as i64,
                "discards_per_second": round(it.discards),
                "discarded": it.discarded,
            })
        });
        for line in output::table(&rows.collect(), &PROTOCOL_COLUMNS).lines() {
            writeln!(out, "  {line}")?;
        }
    }
    Ok(to_json(&traffic.protocols))
}

/// Reports the forwards that need an operator. They do not affect the health of the cluster.
fn summarize_forwards(connection: &mut Connection, out: &mut impl Write) -> Result<Value, CliError> {
    let Ok(counts) = operation::call_on(connection, &forwards::Status {}, "read the status") else {
        return Ok(Value::Null);
    };
    let Counts { paused, unowned, .. } = counts;
    operation::note_missing_nodes(counts.missing_nodes.iter().copied(), "more forwards may be paused");
    if paused > 0 || unowned > 0 {
        writeln!(out, "forwards: {paused} paused, {unowned} without an owner; see `corelane forward list`")?;
    }
    Ok(to_json(&counts))
}

/// Reports the topics with the highest byte rates. Brokers report no rates for topics that ACLs hide.
fn summarize_busiest_topics(
    brokers: &[Option<BrokerDetails>],
    out: &mut impl Write,
) -> Result<Value, CliError> {
    let mut topics = BTreeMap::<&str, Rates>::new();
    for topic in brokers.iter().flatten().flat_map(|broker| &broker.dirs).flat_map(|dir| &dir.topics) {
        for rates in topic.partitions.iter().map(replica_rates).filter(|rates| *rates != Rates::default()) {
            *topics.entry(&topic.name).or_default() += rates;
        }
    }
    let mut topics = Vec::from_iter(topics);
    topics.sort_by(|(_, a), (_, b)| (b.bytes_in + b.bytes_out).total_cmp(&(a.bytes_in + a.bytes_out)));
    let mut rows = Vec::new();
    for (name, rates) in topics.into_iter().take(BUSIEST_TOPICS_MAX) {
        writeln!(out, "  {name}: {}", describe_rates(rates))?;
        let mut row = json!({ "topic": name });
        add_rates(&mut row, Some(rates));
        rows.push(row);
    }
    Ok(rows.into())
}

fn describe_rates(Rates { bytes_in, records_in, bytes_out }: Rates) -> String {
    let [bytes_in, bytes_out] = [bytes_in, bytes_out].map(|bytes| format_size(bytes as i64));
    format!("{bytes_in}/s in ({records_in:.1} records/s), {bytes_out}/s out")
}

/// Prints one broker and its log directories, and returns the same as JSON.
fn summarize_broker(
    state: &ClusterState,
    broker: &Broker,
    details: Option<&BrokerDetails>,
    out: &mut impl Write,
) -> Result<Value, CliError> {
    let Broker { id, node, address, .. } = broker;
    let liveness = state.nodes.get(node).map_or("down", Node::liveness);
    let rack = state.nodes.get(node).and_then(|node| node.rack.as_ref());
    let mut facts = vec![format!("broker {id} at {address}")];
    facts.extend(rack.map(|rack| format!("rack {rack}")));
    facts.extend(details.and_then(|details| details.settings.shards).map(|count| pluralize(count, "shard")));
    let status = details.and_then(|details| details.status.as_ref());
    let io_backend = status.map(|status| &*status.io_backend).filter(|name| !name.is_empty());
    facts.extend(io_backend.map(str::to_owned));
    facts.extend((state.controller_broker() == Some(*id)).then(|| "controller".to_owned()));
    facts.extend((liveness != "up").then(|| liveness.to_uppercase()));
    // With `listen=direct`, the first broker of a node stands for all.
    let remarks =
        if state.broker(*node) == *id { state.replication.describe_node(*node) } else { String::new() };
    writeln!(out, "{}{remarks}", facts.join(", "))?;
    let mut slow_paths = Vec::new();
    for path in status.iter().filter(|_| state.broker(*node) == *id).flat_map(|status| &status.slow_paths) {
        writeln!(out, "  slow path: {}: {}", &*path.name, &*path.reason)?;
        slow_paths.push(json!({ "path": &*path.name, "reason": &*path.reason }));
    }
    let leads = state.count(|partition| partition.leader_broker == Some(*id));
    let mut report = json!({
        "broker": id,
        "address": address,
        "state": liveness,
        "catching_up": state.replication.catching_up(*node),
        "io_backend": io_backend,
        "slow_paths": io_backend.map(|_| slow_paths),
        "leads": state.has_controller().then_some(leads),
    });
    let Some(BrokerDetails { settings, dirs, .. }) = details else { return Ok(report) };
    let sum = |field: fn(&DescribeLogDirsResult) -> i64| {
        let log_dirs = dirs.iter().filter(|dir| !cluster::is_nested_failure(dir, dirs));
        log_dirs.map(field).filter(|bytes| *bytes >= 0).reduce(i64::saturating_add)
    };
    report["records_bytes"] = sum(records_bytes).into();
    report["free_bytes"] = sum(|dir| dir.usable_bytes).into();
    report["disk_bytes"] = sum(|dir| dir.total_bytes).into();
    for dir in dirs {
        let path = &*dir.log_dir;
        if disks::is_offline(dir, dirs) {
            writeln!(out, "  {path}: OFFLINE")?;
        } else if !cluster::is_nested_failure(dir, dirs) {
            writeln!(out, "  {}", describe(dir, settings))?;
        } else if let Some(name) = partition_of(dir) {
            writeln!(out, "  partition {name} has corrupt or missing data: {path}")?;
        } else {
            writeln!(out, "  low on inodes: {path}")?;
        }
    }
    Ok(report)
}

/// Returns the groups that a broker coordinates, or `None` if it does not report them.
fn list_groups(details: &mut BrokerDetails) -> Option<Vec<ListedGroup>> {
    let groups = details.connection.call(&ListGroupsRequest::default()).ok()?;
    (groups.error_code == 0).then_some(groups.groups)
}

pub(crate) fn records_bytes(dir: &DescribeLogDirsResult) -> i64 {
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
