//! `corelane topic`: create, list, describe, alter, add-partitions, trim, delete.

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::time::Duration;

use serde_json::{Value, json};
use wire::kafka::create_partitions::{CreatePartitionsRequest, CreatePartitionsTopic};
use wire::kafka::create_topics::{CreatableTopic, CreatableTopicConfig, CreateTopicsRequest};
use wire::kafka::delete_records::{DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic};
use wire::kafka::delete_topics::{DeleteTopicState, DeleteTopicsRequest};
use wire::kafka::describe_log_dirs::{DescribableLogDirTopic, DescribeLogDirsRequest};
use wire::kafka::metadata::MetadataResponseTopic;
use wire::kafka::{ErrorCode, Request as _, Str};

use super::cluster::{Cluster, Missing};
use super::error::CliError;
use super::offsets::{Bounds, TOPICS_A_REQUEST};
use super::place::{self, Place, Target};
use super::{config, note, output};
use crate::args::settings::Configured;
use crate::args::{Consent, TopicCommand};

const TIMEOUT: Duration = Duration::from_secs(30);
pub(super) const RESOURCE_TOPIC: i8 = 2;
pub(super) const SOURCE_TOPIC: i8 = 1;

/// Runs one of the commands.
pub(super) fn run(command: &TopicCommand) -> Result<(), CliError> {
    match command {
        TopicCommand::Create { name, partitions, replicas, configs } => {
            create(name, (*partitions, *replicas), configs)
        }
        TopicCommand::List { text, count, internal, long } => {
            let mut cluster = Cluster::named()?;
            let mut topics = cluster.metadata(None, Missing::Refuse)?.topics;
            topics.retain(|topic| {
                (*internal || !topic.is_internal)
                    && name_of(topic).contains(text.as_deref().unwrap_or_default())
            });
            topics.sort_by(|a, b| a.name.cmp(&b.name));
            topics.truncate(count.unwrap_or(usize::MAX));
            if *long || output::is_json() || std::io::stdout().is_terminal() {
                return list(&mut cluster, &topics);
            }
            topics.iter().try_for_each(|topic| output::done(&name_of(topic)))
        }
        TopicCommand::Describe { name } => describe(name),
        TopicCommand::Alter { name, configs, unset } => config::alter(&settings_of(name), configs, unset),
        TopicCommand::AddPartitions { name, count } => add_partitions(name, *count),
        TopicCommand::Trim { name, before, partition, id, consent } => {
            trim(name, id.as_deref(), &Target::parse(before)?, *partition, *consent)
        }
        TopicCommand::Delete { names, yes } => {
            output::confirm(*yes, &format!("Delete {} with all records?", names.join(", ")))?;
            delete(names)
        }
    }
}

fn create(name: &str, (partitions, replicas): (i32, i16), configs: &[String]) -> Result<(), CliError> {
    let config = |text: &String| {
        let (key, value) = config::pair(text)?;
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
    let response = Cluster::named()?.bootstrap().call(&request)?;
    let result = response.topics.first().ok_or_else(|| CliError::Protocol("no outcome".to_owned()))?;
    CliError::check(
        || format!("topic {name} is not created"),
        result.error_code,
        result.error_message.as_deref(),
    )?;
    output::done(&match result.num_partitions {
        count @ 1.. => format!("created {name} with {}", counted(count as usize, "partition")),
        _ => format!("created {name}"),
    })
}

fn name_of(topic: &MetadataResponseTopic) -> Str {
    topic.name.clone().unwrap_or_default()
}

fn settings_of(name: &str) -> Configured {
    Configured { topic: Some(name.to_owned()), ..Configured::default() }
}

fn list(cluster: &mut Cluster, topics: &[MetadataResponseTopic]) -> Result<(), CliError> {
    let (bounds, sizes) = (Bounds::of(cluster, topics), sizes(cluster, topics)?);
    let row = |topic: &MetadataResponseTopic| {
        let all = || topic.partitions.iter().map(|each| (name_of(topic), each.partition_index));
        json!({
            "topic": &*name_of(topic),
            "partitions": topic.partitions.len(),
            "replicas": topic.partitions.first().map(|first| first.replica_nodes.len()),
            "records": all().map(|each| bounds.behind(&each, 0)).sum::<Option<i64>>(),
            "size_bytes": all().map(|each| sizes.get(&each)).sum::<Option<i64>>(),
        })
    };
    output::list(
        topics.iter().map(row).collect(),
        &["topic", "partitions", "replicas", "records", "size_bytes"],
    )
}

/// Bytes of the largest replica of each partition, as far as brokers tell this user.
fn sizes(
    cluster: &mut Cluster,
    topics: &[MetadataResponseTopic],
) -> Result<BTreeMap<(Str, i32), i64>, CliError> {
    let asked = topics.iter().map(|topic| DescribableLogDirTopic {
        topic: name_of(topic),
        partitions: topic.partitions.iter().map(|each| each.partition_index).collect(),
    });
    let request =
        DescribeLogDirsRequest { topics: (topics.len() <= TOPICS_A_REQUEST).then(|| asked.collect()) };
    let mut sizes = BTreeMap::new();
    for broker in cluster.brokers()? {
        let folders =
            cluster.node(broker).and_then(|broker| broker.call(&request)).unwrap_or_default().results;
        for topic in folders.into_iter().flat_map(|folder| folder.topics) {
            for each in topic.partitions {
                let bytes = sizes.entry((topic.name.clone(), each.partition_index)).or_insert(0);
                *bytes = each.partition_size.max(*bytes);
            }
        }
    }
    Ok(sizes)
}

fn describe(name: &str) -> Result<(), CliError> {
    const COLUMNS: [&str; 8] =
        ["partition", "start", "end", "size_bytes", "leader", "epoch", "replicas", "in_sync"];
    let mut cluster = Cluster::named()?;
    let found =
        cluster.metadata(Some(&[name]), Missing::Refuse)?.topics.pop().filter(|topic| topic.error_code == 0);
    let mut topic = found.map_or_else(|| cluster.topic(name, Missing::Refuse), Ok)?;
    topic.partitions.sort_by_key(|partition| partition.partition_index);
    let one = std::slice::from_ref(&topic);
    let (bounds, sizes) = (Bounds::of(&mut cluster, one), sizes(&mut cluster, one)?);
    let partitions = topic.partitions.iter().map(|each| {
        let key = (name_of(&topic), each.partition_index);
        json!({
            "partition": key.1,
            "start": bounds.starts.get(&key),
            "end": bounds.ends.get(&key),
            "size_bytes": sizes.get(&key),
            "leader": (each.leader_id >= 0).then_some(each.leader_id),
            "epoch": each.leader_epoch,
            "replicas": each.replica_nodes,
            "in_sync": each.isr_nodes,
        })
    });
    let settings = match config::describe(&mut cluster, &settings_of(name)) {
        Err(CliError::Refused { code, .. }) if code == ErrorCode::TopicAuthorizationFailed.code() => {
            note("this user may not see the settings of the topic");
            Vec::new()
        }
        settings => settings?,
    };
    let told = json!({
        "topic": name,
        "id": topic.topic_id.to_string(),
        "partitions": partitions.collect::<Value>(),
        "settings": settings.iter().filter(|each| each.config_source == SOURCE_TOPIC).map(config::row).collect::<Value>(),
    });
    let factor = topic.partitions.first().map_or(0, |first| first.replica_nodes.len());
    let are_alike = topic.partitions.iter().all(|each| each.replica_nodes.len() == factor);
    let head = format!(
        "topic {name}, id {}\n{}, {} {}\n",
        topic.topic_id,
        counted(topic.partitions.len(), "partition"),
        counted(factor, "replica"),
        if are_alike { "each" } else { "of the first" }
    );
    output::print(&told, |told| {
        output::sections([
            head,
            output::table(&told["partitions"], &COLUMNS),
            output::table(&told["settings"], &["setting", "value"]),
        ])
    })
}

fn add_partitions(name: &str, more: i32) -> Result<(), CliError> {
    let mut cluster = Cluster::named()?;
    let count = more.saturating_add(cluster.topic(name, Missing::Refuse)?.partitions.len() as i32);
    let request = CreatePartitionsRequest {
        topics: vec![CreatePartitionsTopic { name: name.into(), count, assignments: None }],
        timeout_ms: TIMEOUT.as_millis() as i32,
        validate_only: false,
    };
    let result = CliError::one(cluster.bootstrap().call(&request)?.results)?;
    CliError::check(
        || format!("topic {name} gets no more partitions"),
        result.error_code,
        result.error_message.as_deref(),
    )?;
    output::done(&format!("{name} has {count} partitions"))
}

fn trim(
    name: &str,
    id: Option<&str>,
    before: &Target,
    only: Option<i32>,
    consent: Consent,
) -> Result<(), CliError> {
    let mut cluster = Cluster::named()?;
    let topic = cluster.topic(name, Missing::Refuse)?;
    let shown = topic.topic_id.to_string();
    let made_anew = || CliError::Unwell(format!("nothing is deleted: {name} was made anew meanwhile"));
    if id.is_some_and(|id| id != shown) {
        return Err(made_anew());
    }
    let partitions = place::partitions(&topic, only)?;
    let starts = Place::Beginning.positions(&mut cluster, &topic, &partitions)?;
    let next = before.positions(&mut cluster, &topic, only)?;
    let going = |index: &i32| next[index] - starts[index];
    let rows = next.iter().map(|(index, at)| json!({ "topic_id": shown, "partition": index, "start": starts[index], "new_start": at, "records_deleted": going(index) }));
    output::list(rows.collect(), &["partition", "start", "new_start", "records_deleted"])?;
    let records = counted(next.keys().map(going).sum::<i64>() as usize, "record");
    if !output::is_meant(consent, &format!("Delete {records} of {name}?"))? {
        return Ok(());
    }
    let topic = cluster.topic(name, Missing::Refuse)?;
    if topic.topic_id.to_string() != shown {
        return Err(made_anew());
    }
    let mut by_leader = BTreeMap::<i32, Vec<_>>::new();
    for each in &topic.partitions {
        let partition_index = each.partition_index;
        if let Some(&offset) = next.get(&partition_index) {
            by_leader
                .entry(each.leader_id)
                .or_default()
                .push(DeleteRecordsPartition { partition_index, offset });
        }
    }
    for (leader, partitions) in by_leader {
        let topics = vec![DeleteRecordsTopic { name: name.into(), partitions }];
        let answer = cluster
            .node(leader)?
            .call(&DeleteRecordsRequest { topics, timeout_ms: TIMEOUT.as_millis() as i32 })?;
        for each in CliError::one(answer.topics)?.partitions {
            let why = (each.error_code == ErrorCode::PolicyViolation.code())
                .then_some("its cleanup.policy lacks delete");
            CliError::check(
                || format!("partition {} is not trimmed", each.partition_index),
                each.error_code,
                why,
            )?;
        }
    }
    output::done(&format!("deleted {records} of {name}"))
}

fn delete(names: &[String]) -> Result<(), CliError> {
    let mut cluster = Cluster::named()?;
    let names: Vec<_> = names.iter().map(|name| Str::from(name.as_str())).collect();
    let mut request = DeleteTopicsRequest { timeout_ms: TIMEOUT.as_millis() as i32, ..Default::default() };
    if cluster.bootstrap().version::<DeleteTopicsRequest>(*DeleteTopicsRequest::VERSIONS.end())? >= 6 {
        let state = |name: &Str| DeleteTopicState { name: Some(name.clone()), ..Default::default() };
        request.topics = names.iter().map(state).collect();
    } else {
        request.topic_names = names;
    }
    let response = cluster.bootstrap().call(&request)?;
    let mut failure = Ok(());
    for result in &response.responses {
        let name = result.name.as_deref().unwrap_or_default();
        let unknown = (result.error_code == 3).then_some("there is no such topic");
        let what = || format!("topic {name} is not deleted");
        match CliError::check(what, result.error_code, unknown.or(result.error_message.as_deref())) {
            Ok(()) => output::done(&format!("deleted {name}"))?,
            Err(error) => failure = failure.and(Err(error)),
        }
    }
    failure
}

/// "1 partition", "2 partitions".
pub(super) fn counted(count: usize, noun: &str) -> String {
    if count == 1 { format!("1 {noun}") } else { format!("{count} {noun}s") }
}
