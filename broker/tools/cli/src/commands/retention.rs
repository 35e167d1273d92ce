//! Counts the stored records that a change of a topic's or the brokers' settings would delete.
//!
//! Retention deletes whole segments, so the counts are upper bounds. They cover the topics that the user may describe.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use broker_client::args::ConfigTarget;
use broker_client::cluster::{Cluster, IfMissing};
use broker_client::configs::RESOURCE_TOPIC;
use broker_client::error::CliError;
use broker_client::offsets::{TOPICS_PER_REQUEST, available_offsets};
use broker_client::output::pluralize;
use broker_client::position::now_ms;
use broker_config::topic_config::{self, TopicConfig};
use serde_json::json;
use wire::kafka::Str;
use wire::kafka::describe_configs::{
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResourceResult as Setting,
};
use wire::kafka::metadata::MetadataResponseTopic;

use super::config::{SOURCE_DEFAULT, parse_key_value};
use super::inventory::topic_usage::{self, Ranges};
use super::partition_figures::PartitionFigures;
use super::topic::SOURCE_TOPIC;

/// The topic settings that decide which records are deleted.
const KEYS: [&str; 9] = [
    "retention.ms",
    "retention.bytes",
    "cleanup.policy",
    "retention.consumed",
    "message.ttl.ms",
    "remote.storage.enable",
    "min.compaction.lag.ms",
    "max.compaction.lag.ms",
    "delete.retention.ms",
];
/// The setting of a mirror, to which its own limits do not apply.
const MIRROR_SOURCE: &str = "mirror.source";
const SOURCE_BROKER: i8 = 2;
const SOURCE_CLUSTER: i8 = 3;
/// The number of topics that the text names.
const NAMED_TOPICS_MAX: usize = 10;

/// The records that a change would delete. It is displayed as the object of "deletes".
#[derive(Default)]
pub(crate) struct Loss {
    ranges: Ranges,
    /// The topics that may lose records which cannot be counted.
    uncounted: Vec<Str>,
    /// Whether a size limit was converted to records by their average size.
    is_estimate: bool,
}

/// Returns whether a change names a setting that can delete records.
pub(crate) fn may_delete(target: &ConfigTarget, pairs: &[String], unset: &[String]) -> bool {
    let mut names = pairs.iter().chain(unset).filter_map(|text| text.split('=').next());
    target.group.is_none() && names.any(|name| KEYS.into_iter().any(|key| rank(key, name).is_some()))
}

impl Loss {
    /// Counts what setting the `KEY=VALUE` `pairs` and resetting the keys `unset` would delete now.
    pub(crate) fn count(
        cluster: &mut Cluster,
        target: &ConfigTarget,
        pairs: &[String],
        unset: &[String],
    ) -> Result<Self, CliError> {
        let mut loss = Self::default();
        if !may_delete(target, pairs, unset) {
            return Ok(loss);
        }
        let change = Change::new(target, pairs, unset)?;
        let only = target.topic.as_deref().map(|name| [name]);
        let mut topics = cluster.metadata(only.as_ref().map(|name| &name[..]), IfMissing::Fail)?.topics;
        topics.retain(|topic| !topic.is_view && (only.is_some() || !topic.is_internal));
        let mut stricter = BTreeMap::<Limits, Vec<MetadataResponseTopic>>::new();
        for topics in topics.chunks(TOPICS_PER_REQUEST) {
            let mut settings = describe(cluster, topics)?;
            for topic in topics {
                match settings.remove(&name_of(topic)).map(|settings| change.new_limits(&settings)) {
                    None => loss.uncounted.push(name_of(topic)),
                    Some(limits) if limits == Limits::default() => {}
                    Some(limits) => stricter.entry(limits).or_default().push(topic.clone()),
                }
            }
        }
        for (limits, topics) in stricter {
            loss.add(cluster, limits, &topics);
        }
        Ok(loss)
    }

    /// Returns whether it is certain that no record is deleted.
    pub(crate) fn is_empty(&self) -> bool {
        self.ranges.is_empty() && self.uncounted.is_empty()
    }

    /// Names the groups and queues that have not finished the records.
    pub(crate) fn note_unread(&self, cluster: &mut Cluster) {
        topic_usage::note_unread(cluster.bootstrap(), &self.ranges);
    }

    fn add(&mut self, cluster: &mut Cluster, limits: Limits, topics: &[MetadataResponseTopic]) {
        let figures = PartitionFigures::fetch(cluster, topics).unwrap_or_default();
        let recent = limits.age_ms.map(|ms| available_offsets(cluster, topics, (now_ms() - ms).max(0)));
        for topic in topics {
            let mut is_counted = topic.error_code == 0;
            for partition in &topic.partitions {
                let key = (name_of(topic), partition.partition_index);
                let mut count = || {
                    let (start, end) = (*figures.bounds.starts.get(&key)?, *figures.bounds.ends.get(&key)?);
                    if start >= end {
                        return Some(());
                    }
                    let mut new_start = match &recent {
                        None => start,
                        // A negative offset means that no record is that recent.
                        Some(recent) => {
                            recent.get(&key).map(|offset| if *offset < 0 { end } else { *offset })?
                        }
                    };
                    if let Some(bytes_max) = limits.bytes {
                        let usage = figures.add_usage(json!({}), std::iter::once(key.clone()));
                        let bytes = usage["size_bytes"].as_i64()?;
                        if bytes > bytes_max {
                            let kept = i128::from(end - start) * i128::from(bytes_max) / i128::from(bytes);
                            new_start = new_start.max(end - kept as i64);
                            self.is_estimate = true;
                        }
                    }
                    self.ranges.extend((new_start > start).then(|| (key.clone(), start..new_start.min(end))));
                    (!limits.has_uncountable).then_some(())
                };
                is_counted &= count().is_some();
            }
            self.uncounted.extend((!is_counted).then(|| name_of(topic)));
        }
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut by_topic = BTreeMap::<&str, i64>::new();
        for ((topic, _), range) in &self.ranges {
            *by_topic.entry(topic.as_str()).or_default() += range.end - range.start;
        }
        let mut counted: Vec<_> = by_topic.into_iter().collect();
        counted.sort_by_key(|(_, records)| -records);
        let mut parts = Vec::new();
        if !counted.is_empty() {
            let records = pluralize(counted.iter().map(|(_, records)| *records as usize).sum(), "record");
            let topics = match counted[..] {
                [(topic, _)] => topic.to_owned(),
                _ => abridge(counted.iter().map(|(topic, records)| format!("{topic} ({records})"))),
            };
            parts
                .push(format!("up to {}{records} of {topics}", if self.is_estimate { "about " } else { "" }));
        }
        if !self.uncounted.is_empty() {
            let topics = abridge(self.uncounted.iter().map(ToString::to_string));
            parts.push(if parts.is_empty() {
                format!("an unknown number of records of {topics}")
            } else {
                format!("records of {topics} that cannot be counted")
            });
        }
        formatter.write_str(&if parts.is_empty() {
            "no records now".to_owned()
        } else {
            parts.join(", plus ")
        })
    }
}

/// The limits of a topic that a change introduces or tightens.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Limits {
    age_ms: Option<i64>,
    bytes: Option<i64>,
    /// Whether the change also deletes by a rule that offsets cannot express, such as compaction.
    has_uncountable: bool,
}

/// New values at one level of the settings.
struct Change<'a> {
    source: i8,
    /// `None` resets a setting.
    values: BTreeMap<&'a str, Option<String>>,
}

impl<'a> Change<'a> {
    fn new(target: &ConfigTarget, pairs: &'a [String], unset: &'a [String]) -> Result<Self, CliError> {
        let source = match target {
            ConfigTarget { topic: Some(_), .. } => SOURCE_TOPIC,
            ConfigTarget { broker: Some(_), .. } => SOURCE_BROKER,
            ConfigTarget { .. } => SOURCE_CLUSTER,
        };
        let set = pairs.iter().map(|pair| parse_key_value(pair).map(|(key, value)| (key, Some(value))));
        let values = set.chain(unset.iter().map(|key| Ok((key.as_str(), None))));
        Ok(Self { source, values: values.collect::<Result<_, _>>()? })
    }

    fn new_limits(&self, settings: &[Setting]) -> Limits {
        let find = |key: &str| settings.iter().find(|setting| setting.name == key);
        if find(MIRROR_SOURCE).is_some() {
            return Limits::default();
        }
        let old = |key: &str| find(key).and_then(|it| it.value.as_deref()).unwrap_or_default().to_owned();
        let explicit = |key: &str| self.explicit_value(find(key)?);
        let new = |key: &str| {
            let default = || topic_config::find(key)?.default.map(str::to_owned);
            explicit(key).or_else(default).unwrap_or_default()
        };
        let gains =
            |key: &str, word: &str| !old(key).contains(word) && new(key).to_lowercase().contains(word);
        let limit = |text: String| text.trim().parse::<i64>().ok().filter(|limit| *limit >= 0);
        let tighter = |key: &str, is_new: bool| {
            limit(new(key)).filter(|new| is_new || limit(old(key)).is_none_or(|old| *new < old))
        };
        let (deletes, starts_deleting) =
            (new("cleanup.policy").contains("delete"), gains("cleanup.policy", "delete"));
        // Only the default retention time waits for queues.
        let stops_waiting = explicit("retention.ms").is_some()
            && find("retention.ms").is_some_and(|it| it.config_source == SOURCE_DEFAULT);
        let age_ms = tighter("retention.ms", starts_deleting || stops_waiting).filter(|_| deletes);
        let bytes = tighter("retention.bytes", starts_deleting).filter(|_| deletes);
        // The sizes of partitions omit the bucket.
        let loses_remote = old("remote.storage.enable") == "true" && bytes.is_some();
        let resolve = |value: &dyn Fn(&str) -> String| {
            let text = |key: &str| Some(value(key)).filter(|_| find(key).is_some());
            TopicConfig::read(|key| {
                text(key).map(Cow::Owned).or(topic_config::find(key)?.default.map(Cow::from))
            })
            .ok()
        };
        let has_uncountable = loses_remote
            || resolve(&old).zip(resolve(&new)).is_some_and(|(old, new)| new.has_stricter_rules_than(&old));
        Limits { age_ms, bytes, has_uncountable }
    }

    /// Returns the value of a topic's setting after the change, unless that is the built-in default.
    fn explicit_value(&self, setting: &Setting) -> Option<String> {
        let kept = setting.synonyms.iter().filter(|it| {
            it.source != SOURCE_DEFAULT
                && (it.source != self.source || !self.values.contains_key(it.name.as_str()))
        });
        let kept = kept.map(|it| (it.name.as_str(), it.source, it.value.as_deref()));
        let added = self.values.iter().map(|(name, value)| (*name, self.source, value.as_deref()));
        let candidates = kept.chain(added).filter_map(|(name, source, value)| {
            let (position, scale) = rank(&setting.name, name)?;
            Some(((source, position), scale, value?))
        });
        let (_, scale, value) = candidates.min_by_key(|(precedence, ..)| *precedence)?;
        Some(
            value
                .parse::<i64>()
                .map_or_else(|_| value.to_owned(), |number| number.saturating_mul(scale).to_string()),
        )
    }
}

/// Returns the precedence of `name` among the names that can set the topic setting `key`, and the scale of its unit.
fn rank(key: &str, name: &str) -> Option<(usize, i64)> {
    if key == name {
        return Some((0, 1));
    }
    let mut synonyms = topic_config::find(key)?.synonyms.iter().enumerate();
    synonyms.find(|(_, synonym)| synonym.name == name).map(|(index, synonym)| (index + 1, synonym.scale))
}

/// Returns the relevant settings of those topics whose settings the user may describe.
fn describe(
    cluster: &mut Cluster,
    topics: &[MetadataResponseTopic],
) -> Result<BTreeMap<Str, Vec<Setting>>, CliError> {
    let resource = |topic| DescribeConfigsResource {
        resource_type: RESOURCE_TOPIC,
        resource_name: name_of(topic),
        configuration_keys: Some(KEYS.into_iter().chain([MIRROR_SOURCE]).map(Str::from_static).collect()),
    };
    let resources = topics.iter().map(resource).collect();
    let request = DescribeConfigsRequest { resources, include_synonyms: true, include_documentation: false };
    let results = cluster.bootstrap().call(&request)?.results.into_iter();
    Ok(results.filter(|it| it.error_code == 0).map(|it| (it.resource_name, it.configs)).collect())
}

fn abridge(names: impl ExactSizeIterator<Item = String>) -> String {
    let more = names.len().saturating_sub(NAMED_TOPICS_MAX);
    let listed = names.take(NAMED_TOPICS_MAX).collect::<Vec<_>>().join(", ");
    if more == 0 { listed } else { format!("{listed} and {}", pluralize(more, "further topic")) }
}

fn name_of(topic: &MetadataResponseTopic) -> Str {
    topic.name.clone().unwrap_or_default()
}
