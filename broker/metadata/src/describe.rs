//! Builds `DescribeConfigs` entries: value, source, synonyms, type and documentation (KIP-226, KIP-569).

use broker_config::definition::{Definition, Scope, Synonym};
use broker_config::group_config::GROUP_CONFIG;
use broker_config::ids::NodeId;
use broker_config::kafka_settings::TUNING;
use broker_config::share_config::preset_delivery_limit;
use broker_config::topic_config::{self, Candidate, ConfigSource, Overrides, TOPIC};
use tracing::level_filters::LevelFilter;

use crate::image::MetadataImage;
use crate::min_isr::MIN_ISR;
use crate::view_topic::{VIEW_FILTER, VIEW_SOURCE};

/// One configuration entry of a resource.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DescribedConfig {
    /// The configuration name.
    pub name: &'static str,
    /// The effective value, or `None` for null.
    pub value: Option<String>,
    /// The source of the effective value.
    pub source: ConfigSource,
    /// Whether the setting cannot be changed at run time.
    pub read_only: bool,
    /// Whether the value is a secret, in which case `value` is `None`.
    pub sensitive: bool,
    /// Every source that provides a value, in order of precedence.
    pub synonyms: Vec<DescribedSynonym>,
    /// The protocol code of the value's type.
    pub kind: i8,
    /// The description of the setting.
    pub documentation: &'static str,
}

/// A value that one source provides for a setting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DescribedSynonym {
    /// The name under which the source provides the value.
    pub name: &'static str,
    /// The value, in the unit that `name` implies.
    pub value: Option<String>,
    /// The source of the value.
    pub source: ConfigSource,
}

/// Describes all settings of a topic that has these overrides. `min_isr` is the result of
/// [`MetadataImage::derived_min_isr`] for the topic.
///
/// Settings without a value are left out. Kafka never reports a null value for a topic, and Java applications that
/// pass the settings to `Collectors.toMap` or `Properties.put` would throw on one.
pub fn topic(image: &MetadataImage, overrides: &Overrides, min_isr: Option<i32>) -> Vec<DescribedConfig> {
    let mut configs = if overrides.contains_key(VIEW_SOURCE) {
        view(image, overrides)
    } else {
        stored_topic(image, overrides, min_isr)
    };
    configs.retain(|config| config.value.is_some());
    configs
}

fn stored_topic(image: &MetadataImage, overrides: &Overrides, min_isr: Option<i32>) -> Vec<DescribedConfig> {
    image.with_layers(overrides, |layers| {
        let describe = |definition: &'static Definition| {
            let candidates = match min_isr.filter(|_| definition.name == MIN_ISR) {
                Some(value) => {
                    let text = Some(value.to_string());
                    vec![Candidate { name: MIN_ISR, text, scale: 1, source: ConfigSource::Default }]
                }
                None => layers.candidates(definition),
            };
            let first = candidates.first();
            let value = first.and_then(Candidate::scaled).map(std::borrow::Cow::into_owned);
            let source = first.map_or(ConfigSource::Default, |first| first.source);
            let synonyms = candidates
                .into_iter()
                .filter_map(|candidate| {
                    let name = if candidate.source == ConfigSource::Default {
                        default_name(definition)?
                    } else {
                        candidate.name
                    };
                    Some(DescribedSynonym { name, value: candidate.text, source: candidate.source })
                })
                .collect();
            config_entry(definition, value, source, synonyms)
        };
        TOPIC.iter().map(describe).collect()
    })
}

/// Describes all settings of a view that has these overrides. Tools expect every topic to have a cleanup policy and
/// the like, so the other settings are reported as read-only defaults, with the values of the source.
fn view(image: &MetadataImage, overrides: &Overrides) -> Vec<DescribedConfig> {
    let mut entries = stored_topic(image, overrides, None);
    let Some(source) = overrides.get(VIEW_SOURCE).and_then(|name| image.topic(name)) else { return entries };
    let inherited = stored_topic(image, &source.overrides, image.derived_min_isr_of(source));
    for (entry, inherited) in entries.iter_mut().zip(inherited) {
        entry.read_only = entry.name != VIEW_FILTER;
        if !overrides.contains_key(entry.name) {
            (entry.value, entry.source, entry.synonyms) =
                (inherited.value, ConfigSource::Default, Vec::new());
        }
    }
    entries
}

/// Returns the name under which Kafka reports a topic setting's default: that of the broker setting, and only
/// if that setting has a default.
fn default_name(definition: &Definition) -> Option<&'static str> {
    let name = definition.synonyms.first()?.name;
    broker_config::find(name)?.default.map(|_| name)
}

/// Describes all settings of broker `node`. For `None` (the cluster-wide default), describes only the
/// dynamically set values, as Kafka does. Kafka's tuning settings are described only if they are set.
pub fn broker(image: &MetadataImage, node: Option<NodeId>) -> Vec<DescribedConfig> {
    let definitions = broker_config::sections().into_iter().flat_map(|(_, table)| table);
    let describe = |definition: &'static Definition| {
        let synonyms = broker_synonyms(image, node, definition);
        let first = synonyms.first().cloned();
        if first.is_none() && (node.is_none() || broker_config::find(definition.name).is_none()) {
            return None;
        }
        let source = first.as_ref().map_or(ConfigSource::Default, |first| first.source);
        let entry = config_entry(definition, first.and_then(|first| first.value), source, synonyms);
        Some(if image.settings().is_sensitive(definition) { hide_value(entry) } else { entry })
    };
    definitions.chain(TUNING).filter_map(describe).collect()
}

/// Returns the value that is in effect for a broker setting whose value in `source` is `text`. Tools copy
/// these values into requests, so they must not be ones that the cluster would not use.
fn effective_value(
    image: &MetadataImage,
    name: &str,
    source: ConfigSource,
    text: Option<String>,
) -> Option<String> {
    let capped = |text: &str| {
        let nodes = image.assignable_nodes().count().max(1);
        text.parse::<usize>().map_or(nodes, |factor| factor.min(nodes))
    };
    let default_min_isr = |factor_setting| {
        let replicas = capped(image.settings().text(factor_setting)?);
        image.derived_min_isr(replicas, &Overrides::new())
    };
    match (name, source) {
        (_, _) if name.ends_with(".replication.factor") => text.map(|text| capped(&text).to_string()),
        // The number of cores that "all" resolved to is otherwise not visible to clients.
        ("cores", ConfigSource::Default) => Some(image.shards().to_string()),
        (MIN_ISR, ConfigSource::Default) => {
            default_min_isr("default.replication.factor").map(|value| value.to_string()).or(text)
        }
        ("transaction.state.log.min.isr", ConfigSource::Default) => {
            let derived = default_min_isr("transaction.state.log.replication.factor");
            Some(derived.unwrap_or(image.default_config().min_insync_replicas).to_string())
        }
        _ => text,
    }
}

/// Returns the values of a broker setting in order of precedence, starting with its own and including
/// equivalent settings in other units. The result is empty if the setting has no value.
fn broker_synonyms(
    image: &MetadataImage,
    node: Option<NodeId>,
    definition: &'static Definition,
) -> Vec<DescribedSynonym> {
    let only_self = [Synonym::same(definition.name)];
    let lists_setting =
        |names: &&[Synonym]| names.len() > 1 && names.iter().any(|synonym| synonym.name == definition.name);
    let names = TOPIC.iter().map(|topic| topic.synonyms).find(lists_setting).unwrap_or(&only_self);
    let dynamic_value = |node, name: &str| image.broker_overrides(node)?.get(name).cloned();
    let text = |source, name: &str| match source {
        ConfigSource::Cluster => dynamic_value(None, name),
        _ if node.is_none() => None,
        ConfigSource::Broker => dynamic_value(node, name),
        ConfigSource::Static => {
            effective_value(image, name, source, image.settings().explicit(name).map(str::to_owned))
        }
        _ => effective_value(image, name, source, broker_config::find(name)?.default.map(str::to_owned)),
    };
    let sources = [ConfigSource::Broker, ConfigSource::Cluster, ConfigSource::Static, ConfigSource::Default];
    let candidates =
        sources.into_iter().flat_map(|source| names.iter().map(move |synonym| (source, synonym.name)));
    let synonyms = candidates.filter_map(|(source, name)| {
        Some(DescribedSynonym { name, value: Some(text(source, name)?), source })
    });
    synonyms.skip_while(|synonym| synonym.name != definition.name).collect()
}

/// Describes all settings of a group, whether or not the group exists.
pub fn group(image: &MetadataImage, id: &str) -> Vec<DescribedConfig> {
    let overrides = image.group_overrides(id);
    let describe = |definition: &'static Definition| {
        let name = definition.name;
        let synonym = |source, text: &str| DescribedSynonym { name, value: Some(text.to_owned()), source };
        let group_value =
            overrides.and_then(|all| all.get(name)).map(|text| synonym(ConfigSource::Group, text));
        let broker_definition = broker_config::find(&format!("group.{name}")).unwrap_or(definition);
        let inherited =
            |source, text| DescribedSynonym { name: broker_definition.name, ..synonym(source, text) };
        let static_value = image
            .settings()
            .explicit(broker_definition.name)
            .map(|text| inherited(ConfigSource::Static, text));
        let default = inherited(ConfigSource::Default, definition.default.unwrap_or_default());
        let preset =
            overrides.filter(|_| name == "share.delivery.count.limit").and_then(preset_delivery_limit);
        let preset = preset.map(|limit| synonym(ConfigSource::Default, &limit.to_string()));
        let synonyms: Vec<_> =
            group_value.into_iter().chain(preset).chain(static_value).chain([default]).collect();
        config_entry(definition, synonyms[0].value.clone(), synonyms[0].source, synonyms)
    };
    GROUP_CONFIG.iter().map(describe).collect()
}

/// Describes the broker's only logger, `root`, with the most verbose level enabled for any module.
pub fn loggers() -> Vec<DescribedConfig> {
    const ROOT: Definition =
        Definition { name: "root", doc: "The most verbose level enabled by log.level.", ..Definition::BASE };
    let level = LevelFilter::current().into_level().map_or("OFF", |level| level.as_str());
    vec![config_entry(&ROOT, Some(level.to_owned()), ConfigSource::Logger, Vec::new())]
}

/// Returns whether `name` is a broker or topic setting.
pub fn is_known(name: &str) -> bool {
    broker_config::find(name).is_some() || topic_config::find(name).is_some()
}

fn config_entry(
    definition: &'static Definition,
    value: Option<String>,
    source: ConfigSource,
    mut synonyms: Vec<DescribedSynonym>,
) -> DescribedConfig {
    for synonym in &mut synonyms {
        synonym.value = synonym.value.take().map(|text| definition.described(text));
    }
    DescribedConfig {
        name: definition.name,
        value: value.map(|text| definition.described(text)),
        source,
        read_only: definition.scope == Scope::ReadOnly,
        sensitive: false,
        synonyms,
        kind: definition.kind.code(),
        documentation: definition.doc.trim(),
    }
}

fn hide_value(mut entry: DescribedConfig) -> DescribedConfig {
    entry.synonyms.iter_mut().for_each(|synonym| synonym.value = None);
    DescribedConfig { value: None, sensitive: true, ..entry }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::image::LocalContext;
    use crate::records::Record;
    use broker_config::Settings;

    fn image() -> MetadataImage {
        let mut settings = Settings::default();
        settings.set("log.retention.hours", "1", None).unwrap();
        let empty =
            MetadataImage::empty(LocalContext { node: NodeId(1), settings: Arc::new(settings) }).unwrap();
        let change = |node, value: &str| Record::BrokerConfig {
            node,
            name: "log.segment.bytes".to_owned(),
            value: Some(value.to_owned()),
        };
        empty.apply(&[change(None, "2097152"), change(Some(1), "1048576")]).unwrap().image
    }

    fn find_config<'a>(all: &'a [DescribedConfig], name: &str) -> &'a DescribedConfig {
        all.iter().find(|config| config.name == name).unwrap()
    }

    #[test]
    fn topic_config_reports_source_and_synonyms() {
        let overrides = Overrides::from([("retention.ms".to_owned(), "5".to_owned())]);
        let all = topic(&image(), &overrides, None);
        let retention = find_config(&all, "retention.ms");
        assert_eq!((retention.value.as_deref(), retention.source), (Some("5"), ConfigSource::Topic));
        let names: Vec<_> =
            retention.synonyms.iter().map(|synonym| (synonym.name, synonym.value.as_deref())).collect();
        assert_eq!(names, [("retention.ms", Some("5")), ("log.retention.hours", Some("1"))]);
        let policy = &find_config(&all, "cleanup.policy").synonyms[0];
        assert_eq!((policy.name, policy.source), ("log.cleanup.policy", ConfigSource::Default));
        let all = topic(&image(), &Overrides::new(), None);
        assert_eq!(find_config(&all, "retention.ms").value.as_deref(), Some("3600000"));
        assert_eq!(find_config(&all, "retention.ms").source, ConfigSource::Static);
        assert_eq!(find_config(&all, "segment.bytes").source, ConfigSource::Broker);
        assert!(!find_config(&all, "segment.bytes").read_only);
    }

    #[test]
    fn doubles_have_the_spelling_of_java() {
        let mut settings = Settings::default();
        settings.set("log.cleaner.min.cleanable.ratio", "1", None).unwrap();
        let empty =
            MetadataImage::empty(LocalContext { node: NodeId(1), settings: Arc::new(settings) }).unwrap();
        let (name, value) = ("log.cleaner.io.max.bytes.per.second".to_owned(), Some("20000000".to_owned()));
        let image = empty.apply(&[Record::BrokerConfig { node: None, name, value }]).unwrap().image;
        let all = [broker(&image, Some(NodeId(1))), topic(&image, &Overrides::new(), None)].concat();
        for (name, expected) in [
            ("log.cleaner.io.max.bytes.per.second", "2.0E7"),
            ("log.cleaner.min.cleanable.ratio", "1.0"),
            ("min.cleanable.dirty.ratio", "1.0"),
        ] {
            let config = find_config(&all, name);
            assert_eq!(config.value.as_deref(), Some(expected));
            assert_eq!(config.synonyms[0].value, config.value);
        }
    }

    #[test]
    fn topic_omits_only_the_settings_without_a_value() {
        let all = topic(&image(), &Overrides::new(), None);
        assert!(all.iter().all(|config| config.value.is_some()));
        let mut omitted: Vec<_> = TOPIC.iter().map(|definition| definition.name).collect();
        omitted.retain(|name| all.iter().all(|config| config.name != *name));
        assert_eq!(omitted, ["view.source", "view.filter", "mirror.source", "rocketmq.group"]);
    }

    #[test]
    fn replication_factors_are_capped_at_the_number_of_nodes() {
        let mut image = image();
        for (node, expected) in [(1, "1"), (2, "2"), (3, "3"), (4, "3")] {
            image = image.apply(&[Record::Node { node, rack: None, endpoints: Vec::new() }]).unwrap().image;
            let all = broker(&image, Some(NodeId(1)));
            for name in ["default.replication.factor", "offsets.topic.replication.factor"] {
                assert_eq!(find_config(&all, name).value.as_deref(), Some(expected), "{name}");
            }
        }
    }

    #[test]
    fn broker_describes_all_settings_and_cluster_only_dynamic_ones() {
        let all = broker(&image(), Some(NodeId(1)));
        let segment = find_config(&all, "log.segment.bytes");
        assert_eq!((segment.value.as_deref(), segment.source), (Some("1048576"), ConfigSource::Broker));
        assert_eq!(segment.synonyms.len(), 3);
        assert_eq!(find_config(&all, "log.retention.hours").source, ConfigSource::Static);
        assert!(find_config(&all, "node.id").read_only);
        assert_eq!(
            find_config(&all, "cores").value.as_deref(),
            Some("0"),
            "cores reports the shard count of the image"
        );
        assert_eq!(find_config(&all, "broker.rack").value, None);
        let cluster = broker(&image(), None);
        assert_eq!(cluster.len(), 1);
        assert_eq!(find_config(&cluster, "log.segment.bytes").value.as_deref(), Some("2097152"));
    }
}
