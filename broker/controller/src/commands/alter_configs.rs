//! Changes the configuration of a topic, broker or group (`IncrementalAlterConfigs`, `AlterConfigs`).

use std::collections::HashSet;
use std::hash::Hash;

use broker_config::definition::{Definition, Kind, Scope};
use broker_config::ids::NodeId;
use broker_config::resource::ResourceType;
use broker_config::share_config::{self, DEAD_LETTER_TOPIC};
use broker_config::topic_config::{self, Overrides};
use broker_config::{definition, group_config, kafka_settings, log_level};
use broker_metadata::describe;
use broker_metadata::image::{MetadataImage, Topic};
use broker_metadata::records::Record;
use broker_metadata::records::access::ForwardId;
use broker_metadata::view::{Access, AccessError, Operation, TopicRef};
use broker_metadata::{internal_topic, topic_name};
use wire::kafka::{ErrorCode, Str};

use super::messaging::topics as queue_topics;
use super::views;
use crate::command::{Command, CommandContext, CommandError, Decision, DecisionResult, Mode};
use crate::limits::{
    CONFIG_VALUE_BYTES_MAX, CONFIGURED_GROUP_ID_BYTES_MAX, CONFIGURED_GROUPS_MAX, LIST_ELEMENTS_MAX,
    TOPIC_REFRESH_WORK,
};

/// The protocol code of the topic resource type.
pub const RESOURCE_TOPIC: i8 = ResourceType::Topic as i8;
/// The protocol code of the broker resource type.
pub const RESOURCE_BROKER: i8 = ResourceType::Broker as i8;

/// Changes the configuration of one resource.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AlterConfigs {
    /// The protocol code of the [`ResourceType`].
    pub resource_type: i8,
    /// The topic name, group id or broker id. An empty broker id means the cluster-wide default.
    pub resource_name: Str,
    /// The requested change.
    pub change: ConfigChange,
}

/// A change to a resource's configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConfigChange {
    /// One operation per setting (`IncrementalAlterConfigs`, KIP-339).
    Incremental(Vec<ConfigOperation>),
    /// Replaces all overrides (`AlterConfigs`).
    Replace(Vec<(Str, Option<Str>)>),
}

/// An incremental change to one setting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigOperation {
    /// The configuration name.
    pub name: Str,
    /// The operation: 0 to set, 1 to delete, 2 to append to a list, 3 to subtract from a list.
    pub operation: i8,
    /// The value, or `None` for a delete.
    pub value: Option<Str>,
}

impl Command for AlterConfigs {
    type Response = ();

    fn key(&self) -> impl Hash + Eq {
        (self.resource_type, &self.resource_name)
    }

    fn duplicate_error(&self) -> Option<CommandError> {
        Some(CommandError::new(ErrorCode::InvalidRequest, "Each resource must appear at most once."))
    }

    /// A broker configuration change has to refresh every topic.
    fn estimated_work(&self, image: &MetadataImage, mode: Mode) -> u64 {
        let affects_all_topics = self.resource_type == RESOURCE_BROKER && mode == Mode::Apply;
        if affects_all_topics { image.topic_count() as u64 * TOPIC_REFRESH_WORK } else { 0 }
    }

    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<()> {
        match &self.change {
            ConfigChange::Incremental(operations) => {
                context.charge_values(operations.iter().map(|operation| &operation.value));
            }
            ConfigChange::Replace(configs) => context.charge_values(configs.iter().map(|(_, value)| value)),
        }
        let kind = ResourceType::from_code(self.resource_type);
        context.view().authorize_config(kind, &self.resource_name, Access::AlterConfigs)?;
        if self.is_unsupported_but_satisfied(kind) {
            return Ok(Decision { records: Vec::new(), response: () });
        }
        let resource = find_resource(context, self)?;
        let current = resource.overrides(context.image);
        let mut updated = match &self.change {
            ConfigChange::Incremental(operations) => {
                apply_operations(&resource, context.image, &current, operations)?
            }
            ConfigChange::Replace(configs) => replace_all(&resource, &current, configs)?,
        };
        updated.retain(|name, value| !resource.has_read_only_value(context, name, value));
        for (name, value) in &updated {
            if current.get(name) != Some(value) {
                resource.check(name, value)?;
                check_takes_effect(context, name, value)?;
            }
        }
        if let Resource::Topic(topic) = resource {
            check_mirror_source(&current, &updated)?;
            views::check_change(context, topic, &updated)?;
            super::memory_topics::check_change(topic, &updated)?;
            super::tiering::check_settings(context, &topic.name, Some(&topic.config), &updated)?;
            queue_topics::check_change(context.image, topic, &updated)?;
        }
        if let Resource::Group(group) = resource {
            let namespaces = context.image.namespaces();
            let checked = context.config.group.check_timings(|name| updated.get(name)?.trim().parse().ok());
            let checked = checked
                .and_then(|()| share_config::check(&updated, namespaces.owner(group), &context.config.queue));
            let dead_letter_topic = updated.get(DEAD_LETTER_TOPIC).filter(|name| !name.is_empty());
            let checked =
                checked.and_then(|()| match dead_letter_topic.map(|name| topic_name::check(name)) {
                    Some(Err(reason)) => Err((DEAD_LETTER_TOPIC, format!("is invalid: {reason}"))),
                    _ if dead_letter_topic.is_some_and(|name| !namespaces.have_same_owner(group, name)) => {
                        Err((DEAD_LETTER_TOPIC, "belongs to another namespace".to_owned()))
                    }
                    _ => Ok(()),
                });
            checked.map_err(|(name, why)| {
                CommandError::new(ErrorCode::InvalidConfig, format!("{name} {why}"))
            })?;
        }
        if matches!(resource, Resource::Topic(topic) if topic.internal)
            && topic_config::retains_until_consumed(&updated)
        {
            let text =
                "retention.consumed cannot be set on an internal topic: its coordinator needs the records.";
            return Err(CommandError::new(ErrorCode::InvalidConfig, text.to_owned()));
        }
        if let Resource::Topic(topic) = &resource {
            internal_topic::check_overrides(&topic.name, &updated)
                .map_err(|text| CommandError::new(ErrorCode::InvalidConfig, text))?;
        }
        let check = |overrides| context.image.with_layers(overrides, |layers| layers.check_consistency());
        // A combination that a changed broker default has made invalid must not block unrelated changes.
        if matches!(resource, Resource::Topic(_))
            && let Err(text) = check(&updated)
            && check(&current).err().as_ref() != Some(&text)
        {
            return Err(CommandError::new(ErrorCode::InvalidConfig, text));
        }
        let removed = current
            .keys()
            .filter(|name| !updated.contains_key(*name))
            .map(|name| resource.record(name, None));
        let set = updated.iter().filter(|(name, value)| current.get(*name) != Some(*value));
        let set = set.map(|(name, value)| resource.record(name, Some(value)));
        let mut records: Vec<_> = removed.chain(set).collect();
        if let Some(forward) = resource.changed_forward(&current, &updated) {
            super::forwards::claim(context, forward, &mut records)?;
        }
        Ok(Decision { records, response: () })
    }
}

impl AlterConfigs {
    /// Returns whether the resource cannot be changed, but already is as the request wants it: without any
    /// overrides, or at the current log level.
    fn is_unsupported_but_satisfied(&self, kind: Option<ResourceType>) -> bool {
        let is_logger = kind == Some(ResourceType::BrokerLogger);
        let is_satisfied = |operation: &ConfigOperation| match operation.operation {
            0 if is_logger => describe::loggers().iter().any(|logger| {
                operation.name == logger.name && operation.value.as_deref() == logger.value.as_deref()
            }),
            other => other == 1,
        };
        (is_logger || kind == Some(ResourceType::ClientMetrics))
            && match &self.change {
                ConfigChange::Incremental(operations) => operations.iter().all(is_satisfied),
                ConfigChange::Replace(configs) => configs.is_empty(),
            }
    }
}

/// The resource whose configuration changes.
enum Resource<'a> {
    Topic(&'a Topic),
    Broker(Option<NodeId>),
    Group(&'a str),
}

fn find_resource<'a>(
    context: &CommandContext<'a>,
    alter: &'a AlterConfigs,
) -> Result<Resource<'a>, CommandError> {
    let name = alter.resource_name.as_str();
    let invalid = |text: String| Err(CommandError::new(ErrorCode::InvalidRequest, text));
    match ResourceType::from_code(alter.resource_type) {
        Some(ResourceType::Topic) => match context.view().find(TopicRef::Name(name), Operation::AlterConfigs)
        {
            Ok(topic) => Ok(Resource::Topic(topic)),
            Err(AccessError { code: code @ ErrorCode::UnknownTopicOrPartition, .. }) => {
                Err(CommandError::new(code, format!("The topic '{name}' does not exist.")))
            }
            Err(denied) => Err(denied.into()),
        },
        Some(ResourceType::Broker) if name.is_empty() => Ok(Resource::Broker(None)),
        Some(ResourceType::Broker) => match name.parse().map(|id| context.image.locate_broker(id)) {
            // Accept only the canonical form of a number, so that duplicate detection cannot be bypassed.
            Ok(_) if !name.starts_with(|first: char| matches!(first, '-' | '1'..='9')) && name != "0" => {
                invalid(format!("Node id must be an integer, but it is: {name}"))
            }
            Ok(Some((node, _))) => Ok(Resource::Broker(Some(node))),
            Ok(None) => invalid(format!("No broker with id {name} found.")),
            Err(_) => invalid(format!("Node id must be an integer, but it is: {name}")),
        },
        Some(ResourceType::Group) => check_group(context.image, name).map(|()| Resource::Group(name)),
        Some(ResourceType::BrokerLogger) => {
            invalid("Loggers cannot be changed individually: set the broker config log.level.".to_owned())
        }
        Some(ResourceType::ClientMetrics) => {
            invalid("Client metrics subscriptions are not supported.".to_owned())
        }
        None => invalid(format!("Unknown resource type {}", alter.resource_type)),
    }
}

/// Rejects a valid value that could not take effect.
fn check_takes_effect(context: &CommandContext<'_>, name: &str, value: &str) -> Result<(), CommandError> {
    if name == log_level::NAME && log_level::silences_audit(value) {
        let text = "The audit log cannot be disabled at run time. Set log.level at startup instead.";
        return Err(CommandError::new(ErrorCode::InvalidConfig, text));
    }
    if broker_config::backup::enables_schedule(name, value) && context.config.remote_storage.url().is_none() {
        let text = format!("{name} requires an object store. Set remote.log.storage.url on all nodes first.");
        return Err(CommandError::new(ErrorCode::InvalidConfig, text));
    }
    Ok(())
}

/// Rejects a change that would turn a topic into a mirror, or a mirror into an ordinary topic.
fn check_mirror_source(current: &Overrides, updated: &Overrides) -> Result<(), CommandError> {
    let name = topic_config::MIRROR_SOURCE;
    if current.get(name) == updated.get(name) {
        return Ok(());
    }
    let text =
        format!("Only a link can change {name}. To make a mirror writable, run `corelane link promote`.");
    Err(CommandError::new(ErrorCode::InvalidConfig, text))
}

/// Checks that the group may have configuration overrides.
fn check_group(image: &MetadataImage, id: &str) -> Result<(), CommandError> {
    if id.is_empty() {
        return Err(CommandError::new(ErrorCode::InvalidRequest, "Default group resources are not allowed."));
    }
    if id.len() > CONFIGURED_GROUP_ID_BYTES_MAX {
        let text = format!("A group id may be at most {CONFIGURED_GROUP_ID_BYTES_MAX} bytes long.");
        return Err(CommandError::new(ErrorCode::InvalidRequest, text));
    }
    if image.group_overrides(id).is_none() && image.configured_groups().len() >= CONFIGURED_GROUPS_MAX {
        let text = format!(
            "The limit of {CONFIGURED_GROUPS_MAX} groups with configuration overrides has been reached."
        );
        return Err(CommandError::new(ErrorCode::PolicyViolation, text));
    }
    Ok(())
}

impl Resource<'_> {
    /// Returns the forward whose target or contents differ between two sets of overrides.
    fn changed_forward(&self, current: &Overrides, updated: &Overrides) -> Option<ForwardId> {
        match self {
            Self::Topic(topic) if topic.is_view() => Some(ForwardId::View(topic.name.to_string())),
            Self::Group(id) if updated.get(DEAD_LETTER_TOPIC).is_some_and(|name| !name.is_empty()) => {
                let names = [DEAD_LETTER_TOPIC, "errors.deadletterqueue.copy.record.enable"];
                names
                    .iter()
                    .any(|name| current.get(*name) != updated.get(*name))
                    .then(|| ForwardId::Group((*id).to_owned()))
            }
            _ => None,
        }
    }

    fn overrides(&self, image: &MetadataImage) -> Overrides {
        match self {
            Self::Topic(topic) => topic.overrides.as_ref().clone(),
            Self::Broker(node) => {
                image.broker_overrides(*node).map(|overrides| overrides.as_ref().clone()).unwrap_or_default()
            }
            Self::Group(id) => image.group_overrides(id).cloned().unwrap_or_default(),
        }
    }

    fn definition(&self, name: &str) -> Result<&'static Definition, CommandError> {
        if matches!(self, Self::Broker(_)) && name.starts_with("listener.name.") {
            let text = format!(
                "Cannot update these configs dynamically: [{name}]. To rotate certificates, replace \
                 their files, which are reloaded automatically."
            );
            return Err(CommandError::new(ErrorCode::InvalidRequest, text));
        }
        let found = match self {
            Self::Topic(_) => topic_config::find(name),
            Self::Broker(_) => broker_config::find(name).or_else(|| kafka_settings::find_tuning(name)),
            Self::Group(_) => group_config::find(name),
        };
        found.ok_or_else(|| {
            let text = match self {
                Self::Topic(_) => broker_config::unknown_config("topic", name, topic_config::TOPIC),
                Self::Broker(_) => match topic_config::find(name).and_then(|it| it.synonyms.first()) {
                    Some(synonym) => format!(
                        "Unknown broker config name: {name}, which is a setting of topics; did you mean '{}'?",
                        synonym.name
                    ),
                    None => broker_config::unknown_config("broker", name, broker_config::definitions()),
                },
                Self::Group(_) => broker_config::unknown_config("group", name, group_config::GROUP_CONFIG),
            };
            CommandError::new(ErrorCode::InvalidConfig, text)
        })
    }

    /// Returns whether `name` is a read-only broker setting that already has this value, so that there is
    /// nothing to change. Only this node's settings are known, and secrets cannot be guessed this way.
    fn has_read_only_value(&self, context: &CommandContext<'_>, name: &str, value: &str) -> bool {
        let (Self::Broker(node), Some(definition)) = (self, broker_config::find(name)) else { return false };
        let settings = context.image.settings();
        node.map_or(context.config.cluster.is_none(), |node| node == context.image.local_node())
            && definition.scope == Scope::ReadOnly
            && !settings.is_sensitive(definition)
            && settings.text(name).is_some_and(|text| definition.canonical(text) == value)
    }

    fn check(&self, name: &str, value: &str) -> Result<(), CommandError> {
        let definition = self.definition(name)?;
        if definition.scope == Scope::ReadOnly {
            let text = format!("Cannot update these configs dynamically: [{name}]");
            return Err(CommandError::new(ErrorCode::InvalidRequest, text));
        }
        check_size(definition, value)?;
        // Resolving placeholders for a client would let it read the broker's files and environment.
        if value.contains("${") {
            let text =
                format!("The value of {name} has a placeholder, but config providers apply only at startup.");
            return Err(CommandError::new(ErrorCode::InvalidConfig, text));
        }
        let (checked, code) = match self {
            Self::Topic(_) => (definition.check(value), ErrorCode::InvalidConfig),
            Self::Broker(_) => (definition.check(value), ErrorCode::InvalidRequest),
            Self::Group(_) => (group_config::check(definition, value), ErrorCode::InvalidConfig),
        };
        checked.map_err(|invalid| CommandError::new(code, invalid.to_string()))
    }

    fn record(&self, name: &str, value: Option<&str>) -> Record {
        let (name, value) = (name.to_owned(), value.map(str::to_owned));
        match self {
            Self::Topic(topic) => Record::TopicConfig { topic: topic.id.0, name, value },
            Self::Broker(node) => Record::BrokerConfig { node: node.map(|node| node.0), name, value },
            Self::Group(id) => Record::GroupConfig { group: (*id).to_owned(), name, value },
        }
    }

    /// Returns the list that an append or subtract starts from: the resource's override, or else the
    /// effective value.
    fn current_list(
        &self,
        image: &MetadataImage,
        current: &Overrides,
        definition: &'static Definition,
    ) -> Vec<String> {
        let text = current.get(definition.name).cloned().or_else(|| match self {
            Self::Topic(_) => image.with_layers(current, |layers| {
                layers.candidates(definition).into_iter().next().and_then(|first| first.text)
            }),
            Self::Broker(_) => {
                let cluster_value =
                    image.broker_overrides(None).and_then(|overrides| overrides.get(definition.name));
                cluster_value.cloned().or_else(|| image.settings().text(definition.name).map(str::to_owned))
            }
            Self::Group(_) => definition.default.map(str::to_owned),
        });
        definition::elements(text.as_deref().unwrap_or_default()).map(str::to_owned).collect()
    }
}

fn apply_operations(
    resource: &Resource<'_>,
    image: &MetadataImage,
    current: &Overrides,
    operations: &[ConfigOperation],
) -> Result<Overrides, CommandError> {
    let mut names = HashSet::new();
    let duplicates: Vec<_> = operations
        .iter()
        .map(|operation| operation.name.as_str())
        .filter(|name| !names.insert(*name))
        .collect();
    if !duplicates.is_empty() {
        let text = format!("Error due to duplicate config keys : {}", duplicates.join(","));
        return Err(CommandError::new(ErrorCode::InvalidRequest, text));
    }
    let mut updated = current.clone();
    for operation in operations {
        let (name, definition) = (operation.name.as_str(), resource.definition(&operation.name));
        if operation.operation == 1 {
            updated.remove(name);
            continue;
        }
        let definition = definition?;
        let Some(value) = operation.value.as_deref() else {
            let text =
                format!("Null value not supported for : {}", operation_name(operation.operation, name));
            return Err(CommandError::new(ErrorCode::InvalidRequest, text));
        };
        check_size(definition, value)?;
        let value = match operation.operation {
            0 => definition.canonical(value),
            2 | 3 if definition.kind != Kind::List => {
                let verb = if operation.operation == 2 { "APPEND" } else { "SUBTRACT" };
                let text = format!("Can't {verb} to key {name} because its type is not LIST.");
                return Err(CommandError::new(ErrorCode::InvalidConfig, text));
            }
            2 => {
                let mut list = resource.current_list(image, current, definition);
                list.extend(definition::elements(value).map(str::to_owned));
                definition.canonical(&list.join(","))
            }
            3 => {
                let mut list = resource.current_list(image, current, definition);
                let removed: HashSet<&str> = definition::elements(value).collect();
                list.retain(|element| !removed.contains(element.as_str()));
                list.join(",")
            }
            other => {
                let text = format!("Unknown config operation {other} for {name}");
                return Err(CommandError::new(ErrorCode::InvalidRequest, text));
            }
        };
        updated.insert(name.to_owned(), value);
    }
    Ok(updated)
}

fn operation_name(operation: i8, name: &str) -> String {
    let verb = match operation {
        0 => "SET",
        2 => "APPEND",
        3 => "SUBTRACT",
        _ => "UNKNOWN",
    };
    format!("{verb} of {name}")
}

fn replace_all(
    resource: &Resource<'_>,
    current: &Overrides,
    configs: &[(Str, Option<Str>)],
) -> Result<Overrides, CommandError> {
    let mut updated = Overrides::new();
    for (name, value) in configs {
        let definition = resource.definition(name)?;
        let Some(value) = value else {
            let text = format!("Null value not supported for : {}", name.as_str());
            return Err(CommandError::new(ErrorCode::InvalidRequest, text));
        };
        check_size(definition, value)?;
        if updated.insert(name.as_str().to_owned(), definition.canonical(value)).is_some() {
            let text = format!("Error due to duplicate config keys : {}", name.as_str());
            return Err(CommandError::new(ErrorCode::InvalidRequest, text));
        }
    }
    // A client that does not know about the protection must not lift it.
    if let Some((name, value)) = current.get_key_value(topic_config::DELETION_PROTECTION) {
        updated.entry(name.clone()).or_insert_with(|| value.clone());
    }
    Ok(updated)
}

/// Rejects an oversized value before it is parsed.
pub(super) fn check_size(definition: &Definition, value: &str) -> Result<(), CommandError> {
    let text = if value.len() > CONFIG_VALUE_BYTES_MAX {
        format!(
            "The configuration value cannot be added because it exceeds the maximum value size of \
             {CONFIG_VALUE_BYTES_MAX} bytes."
        )
    } else if definition.kind == Kind::List && definition::elements(value).nth(LIST_ELEMENTS_MAX).is_some() {
        format!("The list {} may have at most {LIST_ELEMENTS_MAX} elements.", definition.name)
    } else {
        return Ok(());
    };
    Err(CommandError::new(ErrorCode::InvalidConfig, text))
}
