//! Creates mirrors, and keeps their partition counts and settings equal to those in the source.

use std::collections::BTreeMap;

use broker_config::topic_config::{self, ConfigSource, DURABILITY, MIRROR_SOURCE, Overrides};
use broker_controller::command::Command as _;
use broker_controller::commands::alter_configs::{
    AlterConfigs, ConfigChange, ConfigOperation, RESOURCE_TOPIC,
};
use broker_controller::commands::create_partitions::CreatePartitions;
use broker_controller::commands::create_topic::CreateTopic;
use broker_metadata::image::Topic;
use broker_metadata::links::Link;
use broker_metadata::records::Record;
use broker_metadata::records::link::{LinkChange, LinkState, Mirror};
use broker_server::context::Context;
use broker_server::operations::invalid;
use wire::kafka::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResult};
use wire::kafka::metadata::MetadataResponseTopic;
use wire::kafka::{Str, Uuid};

use super::timers::parks_for_writable_topic;
use crate::changes::{Change, commit_all, find, has_source};
use crate::error::{LinkError, check};
use crate::limits::{ITEMS_PER_REQUEST, MIRRORS_MAX};
use crate::source::{Source, Topics};

/// The settings that decide which records a topic keeps. Their effective values become overrides, so that no
/// default of this cluster, present or future, deletes what the source would keep.
///
/// Each has the value to use if the source reports none that is valid here, which is the one without a limit. Kafka
/// accepts any negative `retention.bytes`, and Redpanda's `delete.retention.ms` is -1 or absent by default.
const PINNED_SETTINGS: [(&str, &str); 6] = [
    ("cleanup.policy", ""),
    ("retention.ms", "-1"),
    ("retention.bytes", "-1"),
    ("delete.retention.ms", "9223372036854775807"),
    ("min.compaction.lag.ms", "0"),
    ("max.message.bytes", "2147483647"),
];
/// The settings that are copied if they differ from the local value, and if this broker accepts their value.
const OTHER_SETTINGS: [&str; 21] = [
    "max.compaction.lag.ms",
    "min.cleanable.dirty.ratio",
    "segment.bytes",
    "segment.ms",
    "compression.type",
    "message.timestamp.type",
    "message.timestamp.before.max.ms",
    "message.timestamp.after.max.ms",
    "message.ttl.ms",
    "retention.consumed",
    "errors.deadletterqueue.group.enable",
    "delay.enable",
    "delay.headers.ignore",
    "delay.ms.max",
    "half.check.after.ms",
    "half.check.interval.ms",
    "half.check.max",
    "dedup.window.ms",
    "index.keys",
    "rocketmq.group",
    "message.type",
];
/// How the names of internal topics begin. Redpanda does not mark its audit log and its transform logs as internal.
const INTERNAL_PREFIXES: [&str; 2] = ["__", "_redpanda."];

/// Returns whether a source topic stores the records of an application, unlike an internal topic or a view.
pub(crate) fn is_eligible(name: &str, topic: &MetadataResponseTopic) -> bool {
    !(topic.is_internal || topic.is_view || INTERNAL_PREFIXES.iter().any(|prefix| name.starts_with(prefix)))
}

/// Brings the mirrors of `topics` up to date. Returns the reason for each topic for which that failed.
pub(super) async fn synchronize(
    context: &Context,
    source: &mut Source,
    name: &str,
    topics: &Topics,
) -> Result<BTreeMap<Str, String>, LinkError> {
    forget_deleted(context, name).await?;
    let image = context.shard.image();
    let (link, mut problems) = (find(&image, name)?, BTreeMap::new());
    let is_wanted = |(name, topic): &(&Str, &MetadataResponseTopic)| match link.mirrors.get(name.as_str()) {
        Some(mirror) => mirror.state == LinkState::Active && has_source(mirror, topic.topic_id),
        None => link.definition.state == LinkState::Active && !parks_for_writable_topic(link, name),
    };
    let wanted: Vec<_> = topics.iter().filter(is_wanted).map(|(name, _)| name).collect();
    for chunk in wanted.chunks(ITEMS_PER_REQUEST) {
        let results = describe(source, chunk).await?;
        let (mut names, mut changes, mut unchanged) = (Vec::new(), Vec::new(), None);
        for described in &results {
            let Some((name, topic)) = topics.get_key_value(&described.resource_name) else { continue };
            if let Err(error) = check(described.error_code, || "read the topic's settings".to_owned()) {
                problems.insert(name.clone(), error.to_string());
                continue;
            }
            let is_named = link.definition.topics.split('|').any(|part| part == name.as_str());
            if described
                .configs
                .iter()
                .any(|entry| topic_config::selects_memory(&entry.name, entry.value.as_deref()))
            {
                // A problem blocks a promotion, so a pattern merely leaves the topic out, as it does a view.
                problems
                    .extend(is_named.then(|| (name.clone(), "a memory topic cannot be mirrored".to_owned())));
                continue;
            }
            let local =
                link.mirrors.get(name.as_str()).and_then(|mirror| image.topic_by_id(&Uuid(mirror.topic)));
            // Most topics have the same settings as the one before them, apart from the name of their source.
            let overrides = local.map(|local| &*local.overrides);
            let compared = overrides
                .map(|all| all.iter().filter(|(key, _)| key.as_str() != MIRROR_SOURCE).collect::<Vec<_>>());
            let inputs = (compared, &described.configs);
            let settings = if unchanged.as_ref() == Some(&inputs) {
                Vec::new()
            } else {
                changed_settings(context, overrides, described)
            };
            unchanged = settings.is_empty().then_some(inputs);
            // Two links in opposite directions would otherwise copy each other's mirrors without end.
            let is_mirror =
                described.configs.iter().any(|entry| entry.name == MIRROR_SOURCE && entry.value.is_some());
            let change = match local {
                Some(local) => update(link, local, topic.partitions.len(), settings),
                None if is_mirror && !is_named => (!link.definition.prefix.is_empty()
                    && link.mirrors.size() < MIRRORS_MAX)
                    .then(|| exclude(link, name)),
                None => Some(create(link, name, topic, settings)),
            };
            if let Some(change) = change {
                names.push(name.clone());
                changes.push(change);
            }
            reactor::yield_if_needed().await;
        }
        let outcomes = names.into_iter().zip(commit_all(context, changes).await?);
        problems.extend(outcomes.filter_map(|(name, outcome)| Some((name, outcome.err()?.message))));
    }
    Ok(problems)
}

/// Removes the read-only mirrors whose topic an operator has deleted, so that they are copied again.
async fn forget_deleted(context: &Context, name: &str) -> Result<(), LinkError> {
    let records = |image: &broker_metadata::image::MetadataImage, link: &Link| -> Vec<Record> {
        let is_deleted =
            |mirror: &Mirror| mirror.state.is_read_only() && !image.has_topic_id(&Uuid(mirror.topic));
        let deleted = link.mirrors.iter().filter(|(_, mirror)| is_deleted(mirror));
        deleted.map(|(topic, _)| LinkChange::Mirror(topic.clone(), None).into_record(&link.name)).collect()
    };
    let image = context.shard.image();
    if !records(&image, find(&image, name)?).is_empty() {
        Change::of_link(name, move |context, link| Ok(records(context.image, link))).commit(context).await?;
    }
    Ok(())
}

async fn describe(source: &mut Source, names: &[&Str]) -> Result<Vec<DescribeConfigsResult>, LinkError> {
    let keys: Vec<_> = PINNED_SETTINGS
        .into_iter()
        .map(|(name, _)| name)
        .chain(OTHER_SETTINGS)
        .chain([MIRROR_SOURCE, DURABILITY])
        .map(Str::from)
        .collect();
    let resources = names.iter().map(|name| DescribeConfigsResource {
        resource_type: RESOURCE_TOPIC,
        resource_name: (*name).clone(),
        configuration_keys: Some(keys.clone()),
    });
    let request = DescribeConfigsRequest { resources: resources.collect(), ..Default::default() };
    Ok(source.call(&request, 1, 4).await?.results)
}

/// Returns the overrides to set or, without a value, to remove on a mirror that has the overrides `current`.
fn changed_settings(
    context: &Context,
    current: Option<&Overrides>,
    described: &DescribeConfigsResult,
) -> Vec<(Str, Option<Str>)> {
    let (image, none) = (context.shard.image(), Overrides::new());
    let current = current.unwrap_or(&none);
    let reported = |name: &str| {
        let definition = topic_config::find(name)?;
        let value = described.configs.iter().find(|entry| entry.name == name)?.value.as_deref()?;
        definition.check(value).is_ok().then(|| definition.canonical(value))
    };
    let is_default_on_both = |name: &str, value: &str| {
        let local =
            topic_config::find(name).map(|it| image.with_layers(&none, |layers| layers.candidates(it)));
        local.is_some_and(|found| {
            found[0].source == ConfigSource::Default && found[0].text.as_deref() == Some(value)
        }) && described
            .configs
            .iter()
            .any(|it| it.name == name && it.config_source == ConfigSource::Default as i8)
    };
    let pinned = PINNED_SETTINGS.into_iter().filter_map(|(name, fallback)| {
        let value = reported(name).unwrap_or_else(|| fallback.to_owned());
        // As an override, a retention that no user has chosen would delete the backlogs of queues after a failover.
        let value = (name != "retention.ms" || !is_default_on_both(name, &value)).then_some(value);
        (current.get(name) != value.as_ref()).then_some((name, value))
    });
    let others = OTHER_SETTINGS.into_iter().filter_map(|name| {
        let (definition, value) = (topic_config::find(name)?, reported(name)?);
        let effective =
            image.with_layers(current, |layers| layers.candidates(definition)).into_iter().next()?;
        effective
            .scaled()
            .is_none_or(|text| definition.canonical(&text) != value)
            .then_some((name, Some(value)))
    });
    pinned.chain(others).map(|(name, value)| (Str::from(name), value.map(Str::from))).collect()
}

/// Returns the change that creates a topic and makes it a mirror in one step.
fn create(
    link: &Link,
    source: &str,
    topic: &MetadataResponseTopic,
    configs: Vec<(Str, Option<Str>)>,
) -> Change {
    let command = CreateTopic {
        name: format!("{}{source}", link.definition.prefix).into(),
        partitions: topic.partitions.len() as i32,
        replication_factor: -1,
        assignments: Vec::new(),
        allows_similar_name: true,
        configs,
    };
    let (source, source_id, now_ms) = (source.to_owned(), topic.topic_id.0, reactor::wall_clock_ms());
    let definition = link.definition.clone();
    Change::of_link(&link.name, move |context, link| {
        if link.definition != definition || link.mirrors.contains_key(&source) {
            return Ok(Vec::new());
        }
        if link.mirrors.size() >= MIRRORS_MAX {
            return Err(invalid(format!("A link can have at most {MIRRORS_MAX} topics.")));
        }
        if context.image.has_topic(&command.name) {
            return Err(invalid(
                "a topic of that name already exists here (delete it, or exclude it with --topics)",
            ));
        }
        let mut created = command.decide(context)?;
        let topic = created.response.id.0;
        let mirror = Mirror { topic, source_id, caught_up_ms: now_ms, ..blank(LinkState::Active) };
        let value = Some(format!("link/{}/{source}", link.name));
        created.records.push(Record::TopicConfig { topic, name: MIRROR_SOURCE.to_owned(), value });
        created.records.push(LinkChange::Mirror(source.clone(), Some(mirror)).into_record(&link.name));
        Ok(created.records)
    })
}

/// Returns the change that permanently excludes a source topic that is itself a mirror, even once it is promoted. Its
/// records may have come from this cluster, whose consumers would receive them again.
fn exclude(link: &Link, source: &str) -> Change {
    let source = source.to_owned();
    Change::of_link(&link.name, move |_, link| {
        let record =
            LinkChange::Mirror(source.clone(), Some(blank(LinkState::Detached))).into_record(&link.name);
        Ok(if link.mirrors.contains_key(&source) { Vec::new() } else { vec![record] })
    })
}

fn blank(state: LinkState) -> Mirror {
    Mirror {
        topic: [0; 16],
        source_id: [0; 16],
        state,
        generation: 0,
        stopped: Vec::new(),
        skips_gaps: false,
        caught_up_ms: 0,
        promoted_end: 0,
    }
}

/// Returns the change that gives a mirror `partitions` partitions and new settings, if it needs one.
fn update(
    link: &Link,
    local: &Topic,
    partitions: usize,
    settings: Vec<(Str, Option<Str>)>,
) -> Option<Change> {
    if settings.is_empty() && partitions <= local.partitions.len() {
        return None;
    }
    let operations = settings.into_iter().map(|(name, value)| ConfigOperation {
        name,
        operation: i8::from(value.is_none()),
        value,
    });
    let change = ConfigChange::Incremental(operations.collect());
    let alter = AlterConfigs { resource_type: RESOURCE_TOPIC, resource_name: local.name.clone(), change };
    let grow = CreatePartitions { topic: local.name.clone(), count: partitions as i32, assignments: None };
    let id = local.id;
    Some(Change::of_link(&link.name, move |context, _| {
        let image = context.image;
        let Some(topic) = image.topic_by_id(&id).filter(|topic| topic.config.is_mirror()) else {
            return Ok(Vec::new());
        };
        let mut records = alter.decide(context)?.records;
        if partitions > topic.partitions.len() {
            records.extend(grow.decide(context)?.records);
        }
        Ok(records)
    }))
}
