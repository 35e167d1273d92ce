//! `corelane topic`: the `create`, `list`, `describe`, `alter`, `add-partitions`, `trim` and `delete`
//! subcommands.

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::time::Duration;

use broker_client::args::ConfirmArgs;
use broker_client::cluster::{Cluster, IfMissing, PAGE_PARTITIONS};
use broker_client::configs::{self, RESOURCE_TOPIC, config_target};
use broker_client::error::CliError;
use broker_client::offsets::{Bounds, TOPICS_PER_REQUEST};
use broker_client::output::{self, note, pluralize};
use broker_client::position::{self, Position, Target};
use broker_client::retry::{RETRY_TIMEOUT, RetryState};
use broker_client::{interrupt, operation};
use broker_command_line::CommandLine;
use broker_metadata::topic_name::PARKING_SUFFIX;
use broker_metadata::view_topic::{VIEW_FILTER, VIEW_SOURCE};
use broker_operations::inventory::{ListQueues, Queue, TopicRange};
use serde_json::{Value, json};
use wire::kafka::create_partitions::{CreatePartitionsRequest, CreatePartitionsTopic};
use wire::kafka::create_topics::{CreatableTopic, CreatableTopicConfig, CreateTopicsRequest};
use wire::kafka::delete_records::{DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic};
use wire::kafka::delete_topics::{DeleteTopicState, DeleteTopicsRequest};
use wire::kafka::describe_configs::{
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResourceResult as Setting,
};
use wire::kafka::metadata::{ListingRequest, MetadataResponsePartition, MetadataResponseTopic};
use wire::kafka::{ErrorCode, Request as _, Str};

use super::inventory::topic_usage;
use super::partition_figures::PartitionFigures;
use super::{config, protection, remote};
use crate::args::{CreateTopicArgs, TopicCommand};

const TIMEOUT: Duration = Duration::from_secs(30);
/// The partitions that the first page of a short list has beyond one per topic. Each further page is larger.
const SPARE_PARTITIONS: usize = 500;
const NOT_TRIMMABLE: &str = "the topic's cleanup.policy does not include delete";
const ASYNC_NOTE: &str = "durability=async: records are acknowledged before they are synced\n";
const ASYNC_REPLICATION_NOTE: &str =
    "replication=async: AMQP, STOMP and RocketMQ messages are confirmed before they are replicated\n";
pub(crate) const SOURCE_TOPIC: i8 = 1;

/// Runs a `corelane topic` subcommand.
pub(crate) fn run(command: &TopicCommand) -> Result<(), CliError> {
    match command {
        TopicCommand::Create(args) => {
            let mut cluster = Cluster::connect_default()?;
            args.names.iter().try_for_each(|name| create(&mut cluster, name, args))
        }
        TopicCommand::List { text, after, count, internal, long } => {
            let is_long = *long || output::is_json() || std::io::stdout().is_terminal();
            let [text, after] = [text, after].map(|word| word.as_deref().unwrap_or_default());
            list(text, after, count.unwrap_or(usize::MAX), *internal, is_long)
        }
        TopicCommand::Describe { name, no_usage } => describe(name, !no_usage),
        TopicCommand::Alter { name, configs, unset, consent } => {
            config::alter_with_consent(&config_target(name), configs, unset, *consent)
        }
        TopicCommand::AddPartitions { name, count, num } => {
            add_partitions(name, count.or(*num).unwrap_or_default())
        }
        TopicCommand::Protect { names } => protection::set_on_topics(names, true),
        TopicCommand::Unprotect { names } => protection::set_on_topics(names, false),
        TopicCommand::Trim { name, before, partition, id, consent } => {
            trim(name, id.as_deref(), &Target::parse(before)?, *partition, *consent)
        }
        TopicCommand::Delete { names, consent, if_exists, force } => {
            let mut cluster = Cluster::connect_default()?;
            if !if_exists {
                cluster.require_topics(&names.iter().map(String::as_str).collect::<Vec<_>>())?;
            }
            names.iter().try_for_each(|name| protection::check_topic(&mut cluster, "delete", name))?;
            topic_usage::check_deletion(cluster.bootstrap(), names, *force, consent.dry_run)?;
            if !output::confirm_effect(*consent, || deletion_effect(&mut cluster, names))? {
                return Ok(());
            }
            delete(names, *if_exists)
        }
        TopicCommand::Shard(command) => super::shards::run(command),
    }
}

fn create(cluster: &mut Cluster, name: &str, args: &CreateTopicArgs) -> Result<(), CliError> {
    output::print_message(&create_quietly(cluster, name, args)?)
}

/// Like [`create`], but returns the confirmation instead of printing it.
pub(crate) fn create_quietly(
    cluster: &mut Cluster,
    name: &str,
    args: &CreateTopicArgs,
) -> Result<String, CliError> {
    let config = |text: &String| {
        let (key, value) = config::parse_key_value(text)?;
        Ok(CreatableTopicConfig { name: Str::from(key), value: Some(Str::from(value)) })
    };
    let view_settings = [(VIEW_SOURCE, &args.view_of), (VIEW_FILTER, &args.filter)];
    let view_settings =
        view_settings.into_iter().filter_map(|(key, value)| Some(format!("{key}={}", value.as_ref()?)));
    let settings: Vec<String> = view_settings.chain(args.configs.iter().cloned()).collect();
    let topic = CreatableTopic {
        name: Str::from(name),
        num_partitions: args.partitions,
        replication_factor: args.replicas,
        configs: settings.iter().map(config).collect::<Result<_, CliError>>()?,
        ..Default::default()
    };
    let request = CreateTopicsRequest {
        topics: vec![topic],
        timeout_ms: TIMEOUT.as_millis() as i32,
        validate_only: args.dry_run,
    };
    let mut retry = RetryState::new(Some(RETRY_TIMEOUT));
    let result = loop {
        let response = cluster.bootstrap().call(&request)?;
        let result = CliError::single_result(response.topics)?;
        if args.if_not_exists && result.error_code == ErrorCode::TopicAlreadyExists.code() {
            return Ok(format!("{name} already exists"));
        }
        let context = || format!("cannot create topic {name}");
        let outcome = CliError::check(context, result.error_code, result.error_message.as_deref());
        if !retry.wait_if_throttled(outcome, response.throttle_time_ms)? {
            break result;
        }
    };
    let setting = |key: &str| settings.iter().find_map(|text| text.strip_prefix(key)?.strip_prefix('='));
    if let Some((source, filter)) = setting(VIEW_SOURCE).zip(setting(VIEW_FILTER)) {
        broker_transfer::search::check_broker_filter(source, filter);
    }
    let verb = if args.dry_run { "would create" } else { "created" };
    Ok(match (result.num_partitions, &args.view_of) {
        (_, Some(source)) => format!("{verb} {name} as a view of {source}"),
        (count @ 1.., None) => format!("{verb} {name} with {}", pluralize(count as usize, "partition")),
        _ => format!("{verb} {name}"),
    })
}

fn name_of(topic: &MetadataResponseTopic) -> Str {
    topic.name.clone().unwrap_or_default()
}

/// Lists the first `count` topics whose names contain `text` and sort after `after`, one page at a time.
fn list(
    text: &str,
    after: &str,
    mut count: usize,
    with_internal: bool,
    is_long: bool,
) -> Result<(), CliError> {
    let (mut cluster, mut rows) = (Cluster::connect_for_listing()?, output::PagedList::default());
    let mut listing = ListingRequest {
        partitions_max: count.saturating_add(SPARE_PARTITIONS).min(PAGE_PARTITIONS as usize) as i32,
        first_name: after.into(),
        name_contains: text.into(),
        ..Default::default()
    };
    loop {
        let page = cluster.list_topics(&listing)?;
        let mut topics = page.topics;
        topics.retain(|topic| with_internal || !topic.is_internal);
        topics.retain(|topic| name_of(topic).to_ascii_lowercase().contains(&text.to_ascii_lowercase()));
        topics.retain(|topic| name_of(topic).as_str() > after);
        topics.truncate(count);
        count -= topics.len();
        if is_long {
            let queues = queues_by_topic(&mut cluster, &topics, text)?;
            print_rows(&mut cluster, &topics, &queues, &mut rows)?;
        } else {
            let lines = topics.iter().flat_map(|topic| [topic.name.as_deref().unwrap_or_default(), "\n"]);
            output::write(lines.collect::<String>().as_bytes())?;
        }
        listing.first_name = page.listing.next_name;
        listing.partitions_max = (4 * listing.partitions_max).min(PAGE_PARTITIONS);
        if count == 0 || listing.first_name.is_empty() {
            return rows.finish();
        }
        interrupt::check()?;
    }
}

fn print_rows(
    cluster: &mut Cluster,
    topics: &[MetadataResponseTopic],
    queues: &BTreeMap<String, Vec<Queue>>,
    rows: &mut output::PagedList,
) -> Result<(), CliError> {
    const COLUMNS: [&str; 9] = [
        "topic",
        "partitions",
        "replicas",
        "records",
        "size_bytes",
        "in_byte_rate",
        "records_per_second",
        "out_byte_rate",
        "under_replicated",
    ];
    let (figures, views) = (PartitionFigures::fetch(cluster, topics)?, fetch_views(cluster, topics)?);
    let row = |topic: &MetadataResponseTopic| {
        let keys = || topic.partitions.iter().map(|partition| (name_of(topic), partition.partition_index));
        let count = |matches: fn(&&MetadataResponsePartition) -> bool| {
            figures.is_current.then(|| topic.partitions.iter().filter(matches).count())
        };
        let mut row = json!({
            "topic": &*name_of(topic),
            "partitions": topic.partitions.len(),
            "replicas": topic.partitions.first().map(|first| first.replica_nodes.len()),
            "records": keys().map(|key| figures.bounds.lag(&key, 0)).sum::<Option<i64>>().filter(|_| !topic.is_view),
            "leaderless": count(|partition| partition.leader_id < 0),
            "under_replicated": count(|partition| partition.isr_nodes.len() < partition.replica_nodes.len()),
        });
        mark_async(&mut row, topic);
        add_queue(&mut row, queues.get(&*name_of(topic)));
        add_view(figures.add_usage(row, keys()), topic, &views)
    };
    let durability_column = topics.iter().any(|topic| topic.is_async).then_some("durability");
    let replication_column = topics.iter().any(|topic| topic.has_async_replication).then_some("replication");
    let view_column = topics.iter().any(|topic| topic.is_view).then_some("view_of");
    let queue_column =
        topics.iter().any(|topic| queues.contains_key(&*name_of(topic))).then_some("amqp_queues");
    rows.add(
        topics.iter().map(row).collect(),
        &COLUMNS
            .into_iter()
            .chain(durability_column)
            .chain(replication_column)
            .chain(view_column)
            .chain(queue_column)
            .collect::<Vec<_>>(),
    )
}

/// Adds the durability and the replication to the JSON object of a topic, each only if it is asynchronous.
fn mark_async(row: &mut Value, topic: &MetadataResponseTopic) {
    if topic.is_async {
        row["durability"] = "async".into();
    }
    if topic.has_async_replication {
        row["replication"] = "async".into();
    }
}

/// The source and filter of each view, by name.
type Views = BTreeMap<Str, [Option<String>; 2]>;

/// Fetches the settings of the views among `topics`. They are missing if the user may not describe them.
fn fetch_views(cluster: &mut Cluster, topics: &[MetadataResponseTopic]) -> Result<Views, CliError> {
    const KEYS: [&str; 2] = [VIEW_SOURCE, VIEW_FILTER];
    let resource = |topic| DescribeConfigsResource {
        resource_type: RESOURCE_TOPIC,
        resource_name: name_of(topic),
        configuration_keys: Some(KEYS.map(Str::from_static).into()),
    };
    let resources: Vec<_> = topics.iter().filter(|topic| topic.is_view).map(resource).collect();
    let mut views = Views::new();
    for resources in resources.chunks(TOPICS_PER_REQUEST) {
        let request = DescribeConfigsRequest { resources: resources.to_vec(), ..Default::default() };
        for result in cluster.bootstrap().call(&request)?.results {
            let value = |key| result.configs.iter().find(|setting| &*setting.name == key)?.value.as_deref();
            views.insert(result.resource_name.clone(), KEYS.map(|key| value(key).map(str::to_owned)));
        }
    }
    Ok(views)
}

/// Returns the source of a topic that is a view, if the user may describe its settings.
pub(crate) fn source_of_view(
    cluster: &mut Cluster,
    topic: &MetadataResponseTopic,
) -> Result<Option<String>, CliError> {
    Ok(fetch_views(cluster, std::slice::from_ref(topic))?.into_values().find_map(|[source, _]| source))
}

/// Fails with the name of the source if the topic is a view. If the user may not see that name, this succeeds and
/// leaves the rejection to the broker.
pub(crate) fn check_not_view(cluster: &mut Cluster, topic: &MetadataResponseTopic) -> Result<(), CliError> {
    source_of_view(cluster, topic)?.map_or(Ok(()), |source| {
        Err(CliError::Failed(format!("{} is a read-only view; use its source, {source}", &*name_of(topic))))
    })
}

/// Adds the source and filter to the JSON object of a topic, if it is a view.
fn add_view(mut row: Value, topic: &MetadataResponseTopic, views: &Views) -> Value {
    if let Some([source, filter]) = views.get(&name_of(topic)) {
        row["view_of"] = source.as_deref().unwrap_or("(not authorized)").into();
        row["filter"] = filter.as_deref().into();
    }
    row
}

/// Returns the AMQP queues of one page of topics, by topic name. The topics are sorted, and their names contain `text`.
fn queues_by_topic(
    cluster: &mut Cluster,
    topics: &[MetadataResponseTopic],
    text: &str,
) -> Result<BTreeMap<String, Vec<Queue>>, CliError> {
    let mut queues = BTreeMap::<_, Vec<_>>::new();
    let Some((first, last)) = topics.first().zip(topics.last()) else { return Ok(queues) };
    let [first, last] = [first, last].map(|topic| name_of(topic).to_string());
    let topics = Some(TopicRange { first, last, text: text.to_owned() });
    let request = ListQueues { topics, names_only: true, ..ListQueues::default() };
    for queue in operation::amqp_queues(cluster.bootstrap(), request)? {
        if let Some(topic) = queue.topic.clone() {
            queues.entry(topic).or_default().push(queue);
        }
    }
    Ok(queues)
}

/// Adds the names of a topic's AMQP queues to its JSON object, and the queue that owns it, if any.
fn add_queue(row: &mut Value, queues: Option<&Vec<Queue>>) {
    let Some(queues) = queues else { return };
    row["amqp_queues"] = queues.iter().map(|queue| queue.queue.as_str()).collect();
    if let Some(owner) = queues.iter().find(|queue| queue.owns_topic) {
        (row["amqp_queue"], row["amqp_vhost"]) = (owner.queue.as_str().into(), owner.vhost.as_str().into());
    }
}

/// Returns the line that explains a topic's relation to its AMQP queue, or no text for any other topic.
fn explain_queue(description: &Value) -> String {
    let [Some(queue), Some(vhost)] =
        ["amqp_queue", "amqp_vhost"].map(|key| description[key].as_str().map(output::sanitize))
    else {
        return String::new();
    };
    format!(
        "stores the AMQP queue '{queue}' in vhost '{vhost}', including acknowledged messages that are not deleted \
         yet; see `corelane queue describe`\n"
    )
}

/// The columns of `topic describe`. Only a tiered topic has `remote_bytes`.
const PARTITION_COLUMNS: [&str; 11] = [
    "partition",
    "start",
    "end",
    "size_bytes",
    "remote_bytes",
    "leader",
    "epoch",
    "replicas",
    "in_sync",
    "in_byte_rate",
    "out_byte_rate",
];

fn describe(name: &str, with_usage: bool) -> Result<(), CliError> {
    let mut cluster = Cluster::connect_for_listing()?;
    let found =
        cluster.metadata(Some(&[name]), IfMissing::Fail)?.topics.pop().filter(|topic| topic.error_code == 0);
    let mut topic = found.map_or_else(|| cluster.topic(name, IfMissing::Fail), Ok)?;
    topic.partitions.sort_by_key(|partition| partition.partition_index);
    let figures = PartitionFigures::fetch(&mut cluster, std::slice::from_ref(&topic))?;
    let partitions = topic.partitions.iter().map(|partition| {
        let key = (name_of(&topic), partition.partition_index);
        let row = json!({
            "partition": key.1,
            "start": figures.bounds.starts.get(&key),
            "end": figures.bounds.ends.get(&key),
            "leader": (figures.is_current && partition.leader_id >= 0).then_some(partition.leader_id),
            "epoch": partition.leader_epoch,
            "replicas": partition.replica_nodes,
            "in_sync": figures.is_current.then_some(&partition.isr_nodes),
        });
        figures.add_usage(row, std::iter::once(key))
    });
    let settings = match configs::describe(&mut cluster, &config_target(name)) {
        Err(CliError::Rejected { code, .. }) if code == ErrorCode::TopicAuthorizationFailed.code() => {
            note("not authorized to describe the topic's settings");
            Vec::new()
        }
        settings => settings?,
    };
    // A view reports the settings of its source, but nothing can be produced to it.
    let features = if topic.is_view { Vec::new() } else { enabled_features(&settings) };
    let description = json!({
        "topic": name,
        "features": (!settings.is_empty()).then_some(&features),
        "protected": (!settings.is_empty()).then(|| !topic.is_view && protection::is_set(&settings)),
        "id": topic.topic_id.to_string(),
        "partitions": partitions.collect::<Value>(),
        "settings": settings.iter().filter(|setting| setting.config_source == SOURCE_TOPIC).map(config::row).collect::<Value>(),
    });
    let views = fetch_views(&mut cluster, std::slice::from_ref(&topic))?;
    let mut description = add_view(description, &topic, &views);
    mark_async(&mut description, &topic);
    add_queue(&mut description, queues_by_topic(&mut cluster, std::slice::from_ref(&topic), "")?.get(name));
    let usage = with_usage.then(|| topic_usage::fetch(cluster.bootstrap(), name)).transpose()?;
    if let Some(usage) = &usage {
        topic_usage::add_to(&mut description, usage);
    }
    // Kafka also has tiered topics, but does not report their size.
    let has_remote_sizes = is_enabled(&settings, "remote.storage.enable")
        && !topic.is_view
        && remote::add_sizes(cluster.bootstrap(), name, &mut description["partitions"]).is_ok();
    let mut columns = PARTITION_COLUMNS.to_vec();
    columns.retain(|column| has_remote_sizes || *column != "remote_bytes");
    let kind =
        description["view_of"].as_str().map(|source| format!(", a view of {source}")).unwrap_or_default();
    let factor = topic.partitions.first().map_or(0, |first| first.replica_nodes.len());
    let is_uniform = topic.partitions.iter().all(|partition| partition.replica_nodes.len() == factor);
    let summary = format!(
        "topic {name}, id {}{kind}\n{}, {} {}\n{}",
        topic.topic_id,
        pluralize(topic.partitions.len(), "partition"),
        pluralize(factor, "replica"),
        if is_uniform { "each" } else { "for the first partition" },
        if features.is_empty() { String::new() } else { format!("enabled: {}\n", features.join(", ")) }
    );
    output::print(&description, |description| {
        output::sections([
            summary
                + if topic.is_async { ASYNC_NOTE } else { "" }
                + if topic.has_async_replication { ASYNC_REPLICATION_NOTE } else { "" }
                + &explain_queue(description),
            output::table(&description["partitions"], &columns),
            output::table(&description["settings"], &["setting", "value"]),
            usage.as_ref().map(topic_usage::render).unwrap_or_default(),
        ])
    })
}

/// Returns the names of the features for which a topic's settings make the broker act on record headers.
fn enabled_features(settings: &[Setting]) -> Vec<&'static str> {
    let features = [
        ("delay.enable", "delayed records"),
        ("delay.enable", "half messages"),
        ("dedup.window.ms", "deduplication"),
        ("index.keys", "key index"),
        ("deletion.protection", "deletion protection"),
    ];
    features
        .into_iter()
        .filter_map(|(setting, feature)| is_enabled(settings, setting).then_some(feature))
        .collect()
}

/// Returns whether a setting is `true` or a positive number.
pub(crate) fn is_enabled(settings: &[Setting], name: &str) -> bool {
    let value = settings.iter().find(|setting| setting.name == name).and_then(|found| found.value.as_deref());
    value.is_some_and(|value| value.eq_ignore_ascii_case("true") || value.parse().is_ok_and(|ms: i64| ms > 0))
}

fn add_partitions(name: &str, added: i32) -> Result<(), CliError> {
    let mut cluster = Cluster::connect_default()?;
    let count = added.saturating_add(cluster.topic(name, IfMissing::Fail)?.partitions.len() as i32);
    let request = CreatePartitionsRequest {
        topics: vec![CreatePartitionsTopic { name: name.into(), count, assignments: None }],
        timeout_ms: TIMEOUT.as_millis() as i32,
        validate_only: false,
    };
    let mut retry = RetryState::new(Some(RETRY_TIMEOUT));
    loop {
        let response = cluster.bootstrap().call(&request)?;
        let result = CliError::single_result(response.results)?;
        let context = || format!("cannot add partitions to topic {name}");
        let outcome = CliError::check(context, result.error_code, result.error_message.as_deref());
        if !retry.wait_if_throttled(outcome, response.throttle_time_ms)? {
            break;
        }
    }
    output::print_message(&format!("{name} now has {count} partitions"))
}

fn trim(
    name: &str,
    id: Option<&str>,
    before: &Target,
    only: Option<i32>,
    confirm: ConfirmArgs,
) -> Result<(), CliError> {
    let mut cluster = Cluster::connect_default()?;
    let topic = cluster.topic(name, IfMissing::Fail)?;
    let topic_id = topic.topic_id.to_string();
    let recreated = || CliError::Failed(format!("no records were deleted: topic {name} has been recreated"));
    if id.is_some_and(|id| id != topic_id) {
        return Err(recreated());
    }
    if topic.is_view {
        return Err(CliError::Failed(format!("cannot trim {name}: it is a view; trim its source instead")));
    }
    let settings = configs::describe(&mut cluster, &config_target(name)).unwrap_or_default();
    check_trimmable(name, &settings)?;
    protection::check_topic(&mut cluster, "trim", name)?;
    let partitions = position::partitions(&topic, only)?;
    let starts = Position::Beginning.resolve(&mut cluster, &topic, &partitions)?;
    let new_starts = before.resolve(&mut cluster, &topic, only)?;
    let deleted_count = |index: &i32| new_starts[index] - starts[index];
    let rows = new_starts.iter().map(|(index, offset)| json!({ "topic_id": topic_id, "partition": index, "start": starts[index], "new_start": offset, "records_deleted": deleted_count(index) }));
    let (mut rows, mut columns) =
        (rows.collect::<Vec<_>>(), vec!["partition", "start", "new_start", "records_deleted"]);
    before.add_time(&mut rows, &mut columns);
    output::list(rows, &columns)?;
    if confirm.dry_run && !output::is_json() {
        note("the counts are upper bounds, which include transaction markers and compacted records");
    }
    if !confirm.yes {
        let range = |(index, end): (&i32, &i64)| ((name_of(&topic), *index), starts[index]..*end);
        topic_usage::note_unread(cluster.bootstrap(), &new_starts.iter().map(range).collect());
    }
    // Transaction markers and compacted records have offsets too.
    let records =
        format!("up to {}", pluralize(new_starts.keys().map(deleted_count).sum::<i64>() as usize, "record"));
    if name.ends_with(PARKING_SUFFIX) {
        note(
            "parked half messages in this range are deleted, and never delivered unless you have redriven them",
        );
    } else if settings.is_empty() || is_enabled(&settings, "delay.enable") {
        note(&format!(
            "pending delayed records and half messages in this range are deleted and never delivered; see \
             `{}` and `{}`",
            CommandLine::new("corelane timers").name(name),
            CommandLine::new("corelane half list").name(name)
        ));
    }
    if !output::should_apply(confirm, &format!("Delete {records} from {name}?"))? {
        return Ok(());
    }
    let topic = cluster.topic(name, IfMissing::Fail)?;
    if topic.topic_id.to_string() != topic_id {
        return Err(recreated());
    }
    let mut by_leader = BTreeMap::<i32, Vec<_>>::new();
    for partition in &topic.partitions {
        let partition_index = partition.partition_index;
        if let Some(&offset) = new_starts.get(&partition_index) {
            by_leader
                .entry(partition.leader_id)
                .or_default()
                .push(DeleteRecordsPartition { partition_index, offset });
        }
    }
    for (leader, partitions) in by_leader {
        let topics = vec![DeleteRecordsTopic { name: name.into(), partitions }];
        let response = cluster
            .connection_to(leader)?
            .call(&DeleteRecordsRequest { topics, timeout_ms: TIMEOUT.as_millis() as i32 })?;
        for result in CliError::single_result(response.topics)?.partitions {
            let hint = match ErrorCode::from_code(result.error_code) {
                Some(ErrorCode::PolicyViolation) => Some(
                    "the topic or one of its queues is protected, or its cleanup.policy does not include delete",
                ),
                Some(ErrorCode::RequestTimedOut) => {
                    Some("a backup is copying it, or the request timed out; try again later")
                }
                _ => None,
            };
            CliError::check(
                || format!("cannot trim partition {}", result.partition_index),
                result.error_code,
                hint,
            )?;
        }
    }
    output::print_message(&format!("deleted {records} from {name}"))
}

/// Fails if the topic's cleanup policy forbids deleting records. If the user may not read the policy, the
/// broker still enforces it later.
fn check_trimmable(name: &str, settings: &[Setting]) -> Result<(), CliError> {
    let policy = settings.iter().find(|setting| &*setting.name == "cleanup.policy");
    match policy.and_then(|policy| policy.value.as_deref()) {
        Some(policy) if !policy.contains("delete") => {
            Err(CliError::Failed(format!("cannot trim topic {name}: {NOT_TRIMMABLE}")))
        }
        _ => Ok(()),
    }
}

fn deletion_effect(cluster: &mut Cluster, names: &[String]) -> Result<String, CliError> {
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    let mut topics = cluster.metadata(Some(&names), IfMissing::Fail)?.topics;
    topics.retain(|topic| topic.error_code != ErrorCode::UnknownTopicOrPartition.code());
    let bounds = Bounds::fetch(cluster, &topics);
    let describe = |topic: &MetadataResponseTopic| {
        let name = name_of(topic);
        if topic.is_view {
            return format!("view {name}, whose records stay in its source");
        }
        let counts = topic.partitions.iter().map(|it| bounds.lag(&(name.clone(), it.partition_index), 0));
        let records = counts.sum::<Option<i64>>().filter(|_| topic.error_code == 0);
        format!("topic {name} with {}", output::pluralize_if_known(records.map(i64::unsigned_abs), "record"))
    };
    let effects: Vec<_> = topics.iter().map(describe).collect();
    Ok(if effects.is_empty() {
        "delete nothing".to_owned()
    } else {
        format!("delete {}", effects.join(", and "))
    })
}

fn delete(names: &[String], if_exists: bool) -> Result<(), CliError> {
    let mut cluster = Cluster::connect_default()?;
    let mut names: Vec<_> = names.iter().map(|name| Str::from(name.as_str())).collect();
    let mut retry = RetryState::new(Some(RETRY_TIMEOUT));
    let mut failure = Ok(());
    loop {
        let request = delete_request(&mut cluster, std::mem::take(&mut names))?;
        let response = cluster.bootstrap().call(&request)?;
        let mut throttled = Ok(());
        for result in &response.responses {
            let name = result.name.as_deref().unwrap_or_default();
            let unknown = (result.error_code == 3).then_some("the topic does not exist");
            let context = || format!("cannot delete topic {name}");
            match CliError::check(context, result.error_code, unknown.or(result.error_message.as_deref())) {
                Ok(()) => output::print_message(&format!("deleted {name}"))?,
                Err(_) if if_exists && unknown.is_some() => {
                    output::print_message(&format!("{name} does not exist"))?;
                }
                Err(error) if result.error_code == ErrorCode::ThrottlingQuotaExceeded.code() => {
                    names.push(Str::from(name));
                    throttled = throttled.and(Err(error));
                }
                Err(error) => failure = failure.and(Err(error)),
            }
        }
        if !retry.wait_if_throttled(throttled, response.throttle_time_ms)? {
            return failure;
        }
    }
}

fn delete_request(cluster: &mut Cluster, names: Vec<Str>) -> Result<DeleteTopicsRequest, CliError> {
    let mut request = DeleteTopicsRequest { timeout_ms: TIMEOUT.as_millis() as i32, ..Default::default() };
    if cluster.bootstrap().version::<DeleteTopicsRequest>(*DeleteTopicsRequest::VERSIONS.end())? >= 6 {
        let state = |name: &Str| DeleteTopicState { name: Some(name.clone()), ..Default::default() };
        request.topics = names.iter().map(state).collect();
    } else {
        request.topic_names = names;
    }
    Ok(request)
}
