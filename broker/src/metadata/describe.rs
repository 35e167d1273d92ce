//! Settings as `DescribeConfigs` tells them: value, source, synonyms, type, documentation (KIP-226, KIP-569).

use tracing::level_filters::LevelFilter;

use crate::config;
use crate::config::definition::{Definition, Kind, Scope, Synonym};
use crate::config::group_config::GROUP_CONFIG;
use crate::config::topic_config::{self, Candidate, ConfigSource, Overrides, TOPIC};
use crate::ids::NodeId;
use crate::metadata::image::MetadataImage;

/// One setting of a resource.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Described {
    /// The setting.
    pub name: &'static str,
    /// Its text; `None` is null.
    pub value: Option<String>,
    /// Where the value comes from.
    pub source: ConfigSource,
    /// Whether it cannot change while the broker runs.
    pub read_only: bool,
    /// Whether the value is a secret. Then it is null.
    pub sensitive: bool,
    /// Every place that gives a value, the one that holds first.
    pub synonyms: Vec<DescribedSynonym>,
    /// The number of the type.
    pub kind: i8,
    /// What it does.
    pub documentation: &'static str,
}

/// One place that gives a value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DescribedSynonym {
    /// The name under which the value is given.
    pub name: &'static str,
    /// The text, in the unit of that name.
    pub value: Option<String>,
    /// The place.
    pub source: ConfigSource,
}

/// All settings of a topic with these own settings.
pub fn topic(image: &MetadataImage, overrides: &Overrides) -> Vec<Described> {
    image.with_layers(overrides, |layers| {
        let describe = |definition: &'static Definition| {
            let candidates = layers.candidates(definition);
            let first = candidates.first();
            let value = first.and_then(Candidate::scaled).map(std::borrow::Cow::into_owned);
            let source = first.map_or(ConfigSource::Default, |first| first.source);
            let synonyms = candidates
                .into_iter()
                .filter_map(|each| {
                    let name = if each.source == ConfigSource::Default {
                        default_name(definition)?
                    } else {
                        each.name
                    };
                    Some(DescribedSynonym { name, value: each.text, source: each.source })
                })
                .collect();
            described(definition, value, source, synonyms)
        };
        TOPIC.iter().map(describe).collect()
    })
}

/// Kafka tells the default of a topic's setting under the broker's name of it, and only where that has one.
fn default_name(definition: &Definition) -> Option<&'static str> {
    let name = definition.synonyms.first()?.name;
    config::find(name)?.default.map(|_| name)
}

/// All settings of a broker; of all brokers (`None`), only what was changed while running, as Kafka does.
pub fn broker(image: &MetadataImage, node: Option<NodeId>) -> Vec<Described> {
    let all = config::sections().into_iter().flat_map(|(_, table)| table);
    let describe = |definition: &'static Definition| {
        let synonyms = broker_synonyms(image, node, definition);
        let first = synonyms.first().cloned();
        if node.is_none() && first.is_none() {
            return None;
        }
        let source = first.as_ref().map_or(ConfigSource::Default, |first| first.source);
        Some(described(definition, first.and_then(|first| first.value), source, synonyms))
    };
    all.filter_map(describe).collect()
}

/// From its own value on, also under the names that say the same in another unit; none if it has no value.
fn broker_synonyms(
    image: &MetadataImage,
    node: Option<NodeId>,
    definition: &'static Definition,
) -> Vec<DescribedSynonym> {
    let alone = [Synonym::same(definition.name)];
    let is_among =
        |names: &&[Synonym]| names.len() > 1 && names.iter().any(|each| each.name == definition.name);
    let names = TOPIC.iter().map(|topic| topic.synonyms).find(is_among).unwrap_or(&alone);
    let changed = |node, name: &str| image.broker_overrides(node)?.get(name).cloned();
    let text = |source, name: &str| match source {
        ConfigSource::Cluster => changed(None, name),
        _ if node.is_none() => None,
        ConfigSource::Broker => changed(node, name),
        ConfigSource::Static => image.settings().explicit(name).map(str::to_owned),
        // How many cores "all" came to, which nobody can see from outside otherwise.
        _ if name == "cores" && node == Some(image.local_node()) => Some(image.shards().to_string()),
        _ if name == definition.name => definition.default.map(str::to_owned),
        _ => config::find(name)?.default.map(str::to_owned),
    };
    let sources = [ConfigSource::Broker, ConfigSource::Cluster, ConfigSource::Static, ConfigSource::Default];
    let places = sources.into_iter().flat_map(|source| names.iter().map(move |each| (source, each.name)));
    let given = places.filter_map(|(source, name)| {
        Some(DescribedSynonym { name, value: Some(text(source, name)?), source })
    });
    given.skip_while(|each| each.name != definition.name).collect()
}

/// All settings of a group, whether it exists or not.
pub fn group(image: &MetadataImage, id: &str) -> Vec<Described> {
    let overrides = image.group_overrides(id);
    let describe = |definition: &'static Definition| {
        let name = definition.name;
        let given = |source, text: &str| DescribedSynonym { name, value: Some(text.to_owned()), source };
        let own = overrides.and_then(|all| all.get(name)).map(|text| given(ConfigSource::Group, text));
        let of_broker = config::find(&format!("group.{name}")).unwrap_or(definition);
        let inherited = |source, text| DescribedSynonym { name: of_broker.name, ..given(source, text) };
        let set = image.settings().explicit(of_broker.name).map(|text| inherited(ConfigSource::Static, text));
        let default = inherited(ConfigSource::Default, definition.default.unwrap_or_default());
        let first = own.as_ref().or(set.as_ref()).unwrap_or(&default).clone();
        described(
            definition,
            first.value,
            first.source,
            own.into_iter().chain(set).chain([default]).collect(),
        )
    };
    GROUP_CONFIG.iter().map(describe).collect()
}

/// The one logger of a broker, with the finest level at which any of its modules writes, by Kafka's word.
pub fn loggers() -> Vec<Described> {
    const ROOT: Definition = Definition {
        name: "root",
        doc: "The finest level of log.level. It is read at start.",
        ..Definition::BASE
    };
    let level = LevelFilter::current().into_level().map_or("OFF", |level| level.as_str());
    vec![described(&ROOT, Some(level.to_owned()), ConfigSource::Logger, Vec::new())]
}

/// Whether a setting of a broker or a topic has this name.
pub fn is_known(name: &str) -> bool {
    config::find(name).is_some() || topic_config::find(name).is_some()
}

fn described(
    definition: &'static Definition,
    value: Option<String>,
    source: ConfigSource,
    mut synonyms: Vec<DescribedSynonym>,
) -> Described {
    let sensitive = definition.kind == Kind::Password;
    synonyms.iter_mut().filter(|_| sensitive).for_each(|each| each.value = None);
    Described {
        name: definition.name,
        value: value.filter(|_| !sensitive),
        source,
        read_only: definition.scope == Scope::ReadOnly,
        sensitive,
        synonyms,
        kind: definition.kind.code(),
        documentation: definition.doc.trim(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::config::Settings;
    use crate::metadata::image::Local;
    use crate::metadata::records::Record;

    fn image() -> MetadataImage {
        let mut settings = Settings::default();
        settings.set("log.retention.hours", "1", None).unwrap();
        let empty = MetadataImage::empty(Local { node: NodeId(1), settings: Arc::new(settings) }).unwrap();
        let change = |node, value: &str| Record::BrokerConfig {
            node,
            name: "log.segment.bytes".to_owned(),
            value: Some(value.to_owned()),
        };
        empty.apply(&[change(None, "2097152"), change(Some(1), "1048576")]).unwrap().image
    }

    fn of<'a>(all: &'a [Described], name: &str) -> &'a Described {
        all.iter().find(|each| each.name == name).unwrap()
    }

    #[test]
    fn a_topics_value_names_its_source_and_all_synonyms() {
        let own = Overrides::from([("retention.ms".to_owned(), "5".to_owned())]);
        let all = topic(&image(), &own);
        assert_eq!(all.len(), TOPIC.len());
        let retention = of(&all, "retention.ms");
        assert_eq!((retention.value.as_deref(), retention.source), (Some("5"), ConfigSource::Topic));
        let names: Vec<_> =
            retention.synonyms.iter().map(|each| (each.name, each.value.as_deref())).collect();
        assert_eq!(names, [("retention.ms", Some("5")), ("log.retention.hours", Some("1"))]);
        let policy = &of(&all, "cleanup.policy").synonyms[0];
        assert_eq!((policy.name, policy.source), ("log.cleanup.policy", ConfigSource::Default));
        let all = topic(&image(), &Overrides::new());
        assert_eq!(of(&all, "retention.ms").value.as_deref(), Some("3600000"));
        assert_eq!(of(&all, "retention.ms").source, ConfigSource::Static);
        assert_eq!(of(&all, "segment.bytes").source, ConfigSource::Broker);
        assert!(!of(&all, "segment.bytes").read_only);
    }

    #[test]
    fn a_broker_tells_all_and_the_cluster_only_what_was_changed() {
        let all = broker(&image(), Some(NodeId(1)));
        let segment = of(&all, "log.segment.bytes");
        assert_eq!((segment.value.as_deref(), segment.source), (Some("1048576"), ConfigSource::Broker));
        assert_eq!(segment.synonyms.len(), 3);
        assert_eq!(of(&all, "log.retention.hours").source, ConfigSource::Static);
        assert!(of(&all, "node.id").read_only);
        assert_eq!(of(&all, "cores").value.as_deref(), Some("0"), "the shards of the image");
        assert_eq!(of(&all, "broker.rack").value, None);
        let cluster = broker(&image(), None);
        assert_eq!(cluster.len(), 1);
        assert_eq!(of(&cluster, "log.segment.bytes").value.as_deref(), Some("2097152"));
    }
}
