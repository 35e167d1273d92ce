//! `corelane topic`: create, list, describe, delete.

use std::collections::BTreeMap;
use std::io::Write;
use std::time::Duration;

use wire::kafka::create_topics::{CreatableTopic, CreatableTopicConfig, CreateTopicsRequest};
use wire::kafka::delete_topics::{DeleteTopicState, DeleteTopicsRequest};
use wire::kafka::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use wire::kafka::metadata::{MetadataResponseBroker, MetadataResponseTopic};
use wire::kafka::{Request as _, Str};

use super::cluster::{Cluster, Missing};
use super::consume::{EARLIEST, LATEST, offsets};
use super::error::CliError;
use super::status::size;
use crate::args::TopicCommand;

const TIMEOUT: Duration = Duration::from_secs(30);
pub(super) const RESOURCE_TOPIC: i8 = 2;
pub(super) const SOURCE_TOPIC: i8 = 1;

/// Runs one of the commands.
pub(super) fn run(command: &TopicCommand) -> Result<(), CliError> {
    match command {
        TopicCommand::Create { name, partitions, replicas, configs, server } => {
            create(&server.server, name, (*partitions, *replicas), configs)
        }
        TopicCommand::List { internal, long, server } => list(&server.server, *internal, *long),
        TopicCommand::Describe { name, server } => describe(&server.server, name),
        TopicCommand::Delete { names, server } => delete(&server.server, names),
    }
}

fn create(
    server: &str,
    name: &str,
    (partitions, replicas): (i32, i16),
    configs: &[String],
) -> Result<(), CliError> {
    let config = |text: &String| {
        let (key, value) = text.split_once('=').ok_or_else(|| {
            CliError::Usage(format!(
                "--config {text}: write it as key=value, for example retention.ms=86400000"
            ))
        })?;
        Ok(CreatableTopicConfig { name: Str::from(key), value: Some(Str::from(value)) })
    };
    let topic = CreatableTopic {
        name: Str::from(name),
        num_partitions: partitions,
        replication_factor: replicas,
        configs: configs.iter().map(config).collect::<Result<_, CliError>>()?,
        ..Default::default()
    };
    let request = CreateTopicsRequest {
        topics: vec![topic],
        timeout_ms: TIMEOUT.as_millis() as i32,
        ..Default::default()
    };
    let response = Cluster::connect(server)?.bootstrap().call(&request)?;
    let result = response.topics.first().ok_or_else(|| CliError::Protocol("no outcome".to_owned()))?;
    CliError::check(
        || format!("topic {name} is not created"),
        result.error_code,
        result.error_message.as_deref(),
    )?;
    let mut out = std::io::stdout().lock();
    if result.num_partitions > 0 {
        writeln!(out, "created {name} with {}", counted(result.num_partitions as usize, "partition"))?;
    } else {
        writeln!(out, "created {name}")?;
    }
    Ok(())
}

fn list(server: &str, internal: bool, long: bool) -> Result<(), CliError> {
    let mut cluster = Cluster::connect(server)?;
    let metadata = cluster.metadata(None, Missing::Refuse)?;
    let sizes = if long { sizes(&mut cluster, &metadata.brokers)? } else { BTreeMap::new() };
    let mut topics = metadata.topics;
    topics.retain(|topic| internal || !topic.is_internal);
    topics.sort_by(|a, b| a.name.cmp(&b.name));
    let mut out = std::io::stdout().lock();
    let name = |topic: &MetadataResponseTopic| topic.name.clone().unwrap_or_default();
    let width = topics.iter().map(|topic| name(topic).chars().count()).max().unwrap_or(0);
    for topic in topics {
        let name = name(&topic);
        if long {
            let partitions = counted(topic.partitions.len(), "partition");
            let bytes = sizes.get(&name).copied().unwrap_or(0);
            writeln!(out, "{:width$}  {partitions:>15}  {:>12}", &*name, size(bytes))?;
        } else {
            writeln!(out, "{}", &*name)?;
        }
    }
    Ok(())
}

/// Bytes of each topic, of all its replicas.
fn sizes(cluster: &mut Cluster, brokers: &[MetadataResponseBroker]) -> Result<BTreeMap<Str, i64>, CliError> {
    let mut sizes = BTreeMap::new();
    for broker in brokers {
        for folder in cluster.folders(broker.node_id)? {
            for topic in folder.topics {
                let bytes: i64 = topic.partitions.iter().map(|partition| partition.partition_size).sum();
                *sizes.entry(topic.name).or_insert(0) += bytes;
            }
        }
    }
    Ok(sizes)
}

fn describe(server: &str, name: &str) -> Result<(), CliError> {
    let mut cluster = Cluster::connect(server)?;
    let found =
        cluster.metadata(Some(&[name]), Missing::Refuse)?.topics.pop().filter(|topic| topic.error_code == 0);
    let topic = found.map_or_else(|| cluster.topic(name, Missing::Refuse), Ok)?;
    let mut partitions: Vec<_> = topic.partitions.iter().collect();
    partitions.sort_by_key(|partition| partition.partition_index);
    // Who is on call needs the rest most when a partition has no leader, or too few copies.
    let mut led = topic.clone();
    led.partitions.retain(|each| each.leader_id >= 0);
    let [earliest, latest] = [EARLIEST, LATEST].map(|edge| match offsets(&mut cluster, &led, edge) {
        Err(error @ CliError::Refused { .. }) => {
            super::note(&error.to_string());
            Ok(Vec::new())
        }
        found => found,
    });
    let (earliest, latest) = (earliest?, latest?);
    let mut out = std::io::stdout().lock();
    let factor = partitions.first().map_or(0, |first| first.replica_nodes.len());
    writeln!(out, "topic {name}, id {}", topic.topic_id)?;
    let counts = (counted(partitions.len(), "partition"), counted(factor, "replica"));
    let are_alike = partitions.iter().all(|each| each.replica_nodes.len() == factor);
    writeln!(out, "{}, {} {}", counts.0, counts.1, if are_alike { "each" } else { "of the first" })?;
    for partition in partitions {
        let index = partition.partition_index;
        let known = |all: &[(i32, i64)]| {
            all.iter()
                .find(|(each, _)| *each == index)
                .map_or("?".to_owned(), |(_, offset)| offset.to_string())
        };
        writeln!(
            out,
            "  partition {index}: offsets {} to {}, leader {}, epoch {}, replicas {:?}, in sync {:?}",
            known(&earliest),
            known(&latest),
            partition.leader_id,
            partition.leader_epoch,
            partition.replica_nodes,
            partition.isr_nodes
        )?;
    }
    for (key, value) in own_settings(&mut cluster, &topic)? {
        writeln!(out, "  {key}={value}")?;
    }
    Ok(())
}

/// The settings that were set on the topic itself.
fn own_settings(
    cluster: &mut Cluster,
    topic: &MetadataResponseTopic,
) -> Result<Vec<(String, String)>, CliError> {
    let resource = DescribeConfigsResource {
        resource_type: RESOURCE_TOPIC,
        resource_name: topic.name.clone().unwrap_or_default(),
        configuration_keys: None,
    };
    let request = DescribeConfigsRequest { resources: vec![resource], ..Default::default() };
    if !cluster.bootstrap().knows::<DescribeConfigsRequest>() {
        return Ok(Vec::new());
    }
    let response = cluster.bootstrap().call(&request)?;
    let result = response.results.first().ok_or_else(|| CliError::Protocol("no settings".to_owned()))?;
    if result.error_code == wire::kafka::ErrorCode::TopicAuthorizationFailed.code() {
        super::note("this user may not see the settings of the topic");
        return Ok(Vec::new());
    }
    CliError::check(|| "describing settings".to_owned(), result.error_code, result.error_message.as_deref())?;
    let own = result.configs.iter().filter(|config| config.config_source == SOURCE_TOPIC);
    Ok(own
        .map(|config| (config.name.to_string(), config.value.as_deref().unwrap_or("null").to_owned()))
        .collect())
}

fn delete(server: &str, names: &[String]) -> Result<(), CliError> {
    let mut cluster = Cluster::connect(server)?;
    let names: Vec<_> = names.iter().map(|name| Str::from(name.as_str())).collect();
    let mut request = DeleteTopicsRequest { timeout_ms: TIMEOUT.as_millis() as i32, ..Default::default() };
    if cluster.bootstrap().version::<DeleteTopicsRequest>(*DeleteTopicsRequest::VERSIONS.end())? >= 6 {
        let state = |name: &Str| DeleteTopicState { name: Some(name.clone()), ..Default::default() };
        request.topics = names.iter().map(state).collect();
    } else {
        request.topic_names = names;
    }
    let response = cluster.bootstrap().call(&request)?;
    let mut out = std::io::stdout().lock();
    let mut failure = Ok(());
    for result in &response.responses {
        let name = result.name.as_deref().unwrap_or_default();
        let unknown = (result.error_code == 3).then_some("there is no such topic");
        let what = || format!("topic {name} is not deleted");
        match CliError::check(what, result.error_code, unknown.or(result.error_message.as_deref())) {
            Ok(()) => writeln!(out, "deleted {name}")?,
            Err(error) => failure = failure.and(Err(error)),
        }
    }
    failure
}

/// "1 partition", "2 partitions".
pub(super) fn counted(count: usize, noun: &str) -> String {
    if count == 1 { format!("1 {noun}") } else { format!("{count} {noun}s") }
}
