//! Changes the settings of a topic, of brokers or of a group (`IncrementalAlterConfigs`, `AlterConfigs`).

use std::collections::HashSet;
use std::hash::Hash;

use wire::kafka::{ErrorCode, Str};

use crate::config::definition::{Definition, Kind, Scope};
use crate::config::resource::ResourceType;
use crate::config::topic_config::{self, Overrides};
use crate::config::{self, definition, group_config};
use crate::control::command::{Command, Decided, Decision, Mode, Refusal, Rules};
use crate::control::limits::{
    CONFIG_VALUE_BYTES_MAX, CONFIGURED_GROUP_ID_BYTES_MAX, CONFIGURED_GROUPS_MAX, LIST_ELEMENTS_MAX,
    TOPIC_RESOLVED_WORK,
};
use crate::ids::NodeId;
use crate::metadata::image::{MetadataImage, Topic};
use crate::metadata::records::Record;
use crate::metadata::view::{Access, Denied, Operation, TopicRef};

/// The number of topics among resource types.
pub const RESOURCE_TOPIC: i8 = ResourceType::Topic as i8;
/// The number of brokers among resource types.
pub const RESOURCE_BROKER: i8 = ResourceType::Broker as i8;

/// Changes to the settings of one resource.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AlterConfigs {
    /// The number of its [`ResourceType`].
    pub resource_type: i8,
    /// The topic's name; the group's id; the broker's number, or nothing for all brokers.
    pub resource_name: Str,
    /// What to change.
    pub change: ConfigChange,
}

/// How settings change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConfigChange {
    /// One operation a setting (`IncrementalAlterConfigs`, KIP-339).
    Incremental(Vec<ConfigOperation>),
    /// These are all settings from now on (`AlterConfigs`).
    Replace(Vec<(Str, Option<Str>)>),
}

/// One operation on one setting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigOperation {
    /// The setting.
    pub name: Str,
    /// 0 set, 1 delete, 2 append to a list, 3 subtract from a list.
    pub operation: i8,
    /// The value; null for delete.
    pub value: Option<Str>,
}

impl Command for AlterConfigs {
    type Answer = ();

    fn key(&self) -> impl Hash + Eq {
        (self.resource_type, &self.resource_name)
    }

    fn repeated(&self) -> Option<Refusal> {
        Some(Refusal::new(ErrorCode::InvalidRequest, "Each resource must appear at most once."))
    }

    /// All topics follow what brokers have.
    fn work(&self, image: &MetadataImage, mode: Mode) -> u64 {
        let is_of_all = self.resource_type == RESOURCE_BROKER && mode == Mode::Apply;
        if is_of_all { image.topic_count() as u64 * TOPIC_RESOLVED_WORK } else { 0 }
    }

    fn decide(&self, rules: &mut Rules<'_>) -> Decided<()> {
        match &self.change {
            ConfigChange::Incremental(all) => rules.count_texts(all.iter().map(|each| &each.value)),
            ConfigChange::Replace(all) => rules.count_texts(all.iter().map(|(_, value)| value)),
        }
        let resource = find(rules, self)?;
        let now = resource.overrides(rules.image);
        let then = match &self.change {
            ConfigChange::Incremental(operations) => incremental(&resource, rules.image, &now, operations)?,
            ConfigChange::Replace(all) => replaced(&resource, all)?,
        };
        for (name, value) in &then {
            if now.get(name) != Some(value) {
                resource.check(name, value)?;
            }
        }
        if matches!(resource, Resource::Group(_)) {
            let checked = rules.config.group.check_timings(|name| then.get(name)?.trim().parse().ok());
            checked.map_err(|(name, why)| Refusal::new(ErrorCode::InvalidConfig, format!("{name} {why}")))?;
        }
        // What an earlier version has taken stands in the way of no other change.
        if matches!(resource, Resource::Topic(_))
            && let Err(text) = topic_config::check_together(&then)
            && topic_config::check_together(&now).err().as_ref() != Some(&text)
        {
            return Err(Refusal::new(ErrorCode::InvalidConfig, text));
        }
        let gone =
            now.keys().filter(|name| !then.contains_key(*name)).map(|name| resource.record(name, None));
        let set = then.iter().filter(|(name, value)| now.get(*name) != Some(*value));
        let records = gone.chain(set.map(|(name, value)| resource.record(name, Some(value)))).collect();
        Ok(Decision { records, answer: () })
    }
}

/// The resource whose settings change.
enum Resource<'a> {
    Topic(&'a Topic),
    Broker(Option<NodeId>),
    Group(&'a str),
}

fn find<'a>(rules: &Rules<'a>, alter: &'a AlterConfigs) -> Result<Resource<'a>, Refusal> {
    let name = alter.resource_name.as_str();
    let invalid = |text: String| Err(Refusal::new(ErrorCode::InvalidRequest, text));
    let kind = ResourceType::of_code(alter.resource_type);
    rules.view().may_settings(kind, name, Access::AlterConfigs)?;
    match kind {
        Some(ResourceType::Topic) => match rules.view().find(TopicRef::Name(name), Operation::Configure) {
            Ok(topic) => Ok(Resource::Topic(topic)),
            Err(Denied { code: code @ ErrorCode::UnknownTopicOrPartition, .. }) => {
                Err(Refusal::new(code, format!("The topic '{name}' does not exist.")))
            }
            Err(denied) => Err(denied.into()),
        },
        Some(ResourceType::Broker) if name.is_empty() => Ok(Resource::Broker(None)),
        Some(ResourceType::Broker) => match name.parse().map(|id| rules.image.place_of_broker(id)) {
            // Only one way to write each number, so that none is named twice.
            Ok(_) if !name.starts_with(|first: char| matches!(first, '-' | '1'..='9')) && name != "0" => {
                invalid(format!("Node id must be an integer, but it is: {name}"))
            }
            Ok(Some((node, _))) => Ok(Resource::Broker(Some(node))),
            Ok(None) => invalid(format!("No broker with id {name} found.")),
            Err(_) => invalid(format!("Node id must be an integer, but it is: {name}")),
        },
        Some(ResourceType::Group) => check_group(rules.image, name).map(|()| Resource::Group(name)),
        Some(ResourceType::BrokerLogger) => invalid(
            "Log levels cannot change while the broker runs: log.level is read at its start.".to_owned(),
        ),
        Some(ResourceType::ClientMetrics) => {
            invalid("Subscriptions of client metrics are not supported.".to_owned())
        }
        None => invalid(format!("Unknown resource type {}", alter.resource_type)),
    }
}

/// Whether this group may have settings.
fn check_group(image: &MetadataImage, id: &str) -> Result<(), Refusal> {
    if id.is_empty() {
        return Err(Refusal::new(ErrorCode::InvalidRequest, "Default group resources are not allowed."));
    }
    if id.len() > CONFIGURED_GROUP_ID_BYTES_MAX {
        let text = format!("The id of a group has no more than {CONFIGURED_GROUP_ID_BYTES_MAX} bytes.");
        return Err(Refusal::new(ErrorCode::InvalidRequest, text));
    }
    if image.group_overrides(id).is_none() && image.configured_groups().len() >= CONFIGURED_GROUPS_MAX {
        let text = format!("Settings are set on {CONFIGURED_GROUPS_MAX} groups already.");
        return Err(Refusal::new(ErrorCode::PolicyViolation, text));
    }
    Ok(())
}

impl Resource<'_> {
    fn overrides(&self, image: &MetadataImage) -> Overrides {
        match self {
            Self::Topic(topic) => topic.overrides.as_ref().clone(),
            Self::Broker(node) => {
                image.broker_overrides(*node).map(|all| all.as_ref().clone()).unwrap_or_default()
            }
            Self::Group(id) => image.group_overrides(id).cloned().unwrap_or_default(),
        }
    }

    fn definition(&self, name: &str) -> Result<&'static Definition, Refusal> {
        if matches!(self, Self::Broker(_)) && name.starts_with("listener.name.") {
            let text = format!(
                "Cannot update these configs dynamically: [{name}]. For new certificates replace their files."
            );
            return Err(Refusal::new(ErrorCode::InvalidRequest, text));
        }
        let (kind, found) = match self {
            Self::Topic(_) => ("topic", topic_config::find(name)),
            Self::Broker(_) => ("broker", config::find(name)),
            Self::Group(_) => ("group", group_config::find(name)),
        };
        found.ok_or_else(|| {
            Refusal::new(ErrorCode::InvalidConfig, format!("Unknown {kind} config name: {name}"))
        })
    }

    fn check(&self, name: &str, value: &str) -> Result<(), Refusal> {
        let definition = self.definition(name)?;
        if definition.scope == Scope::ReadOnly {
            let text = format!("Cannot update these configs dynamically: [{name}]");
            return Err(Refusal::new(ErrorCode::InvalidRequest, text));
        }
        check_size(definition, value)?;
        let (checked, code) = match self {
            Self::Topic(_) => (definition.check(value), ErrorCode::InvalidConfig),
            Self::Broker(_) => (definition.check(value), ErrorCode::InvalidRequest),
            Self::Group(_) => (group_config::check(definition, value), ErrorCode::InvalidConfig),
        };
        checked.map_err(|invalid| Refusal::new(code, invalid.to_string()))
    }

    fn record(&self, name: &str, value: Option<&str>) -> Record {
        let (name, value) = (name.to_owned(), value.map(str::to_owned));
        match self {
            Self::Topic(topic) => Record::TopicConfig { topic: topic.id.0, name, value },
            Self::Broker(node) => Record::BrokerConfig { node: node.map(|node| node.0), name, value },
            Self::Group(id) => Record::GroupConfig { group: (*id).to_owned(), name, value },
        }
    }

    /// The value that a list operation starts from: the resource's own, or the one that holds.
    fn list(&self, image: &MetadataImage, now: &Overrides, definition: &'static Definition) -> Vec<String> {
        let text = now.get(definition.name).cloned().or_else(|| match self {
            Self::Topic(_) => image.with_layers(now, |layers| {
                layers.candidates(definition).into_iter().next().and_then(|first| first.text)
            }),
            Self::Broker(_) => {
                let of_all = image.broker_overrides(None).and_then(|all| all.get(definition.name));
                of_all.cloned().or_else(|| image.settings().text(definition.name).map(str::to_owned))
            }
            Self::Group(_) => definition.default.map(str::to_owned),
        });
        definition::elements(text.as_deref().unwrap_or_default()).map(str::to_owned).collect()
    }
}

fn incremental(
    resource: &Resource<'_>,
    image: &MetadataImage,
    now: &Overrides,
    operations: &[ConfigOperation],
) -> Result<Overrides, Refusal> {
    let mut names = HashSet::new();
    let twice: Vec<_> =
        operations.iter().map(|each| each.name.as_str()).filter(|name| !names.insert(*name)).collect();
    if !twice.is_empty() {
        let text = format!("Error due to duplicate config keys : {}", twice.join(","));
        return Err(Refusal::new(ErrorCode::InvalidRequest, text));
    }
    let mut then = now.clone();
    for operation in operations {
        let (name, definition) = (operation.name.as_str(), resource.definition(&operation.name));
        if operation.operation == 1 {
            then.remove(name);
            continue;
        }
        let definition = definition?;
        let Some(value) = operation.value.as_deref() else {
            let text =
                format!("Null value not supported for : {}", operation_name(operation.operation, name));
            return Err(Refusal::new(ErrorCode::InvalidRequest, text));
        };
        check_size(definition, value)?;
        let value = match operation.operation {
            0 => definition.canonical(value),
            2 | 3 if definition.kind != Kind::List => {
                let verb = if operation.operation == 2 { "APPEND" } else { "SUBTRACT" };
                let text = format!("Can't {verb} to key {name} because its type is not LIST.");
                return Err(Refusal::new(ErrorCode::InvalidConfig, text));
            }
            2 => {
                let mut list = resource.list(image, now, definition);
                list.extend(definition::elements(value).map(str::to_owned));
                definition.canonical(&list.join(","))
            }
            3 => {
                let mut list = resource.list(image, now, definition);
                let gone: HashSet<&str> = definition::elements(value).collect();
                list.retain(|known| !gone.contains(known.as_str()));
                list.join(",")
            }
            other => {
                let text = format!("Unknown config operation {other} for {name}");
                return Err(Refusal::new(ErrorCode::InvalidRequest, text));
            }
        };
        then.insert(name.to_owned(), value);
    }
    Ok(then)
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

fn replaced(resource: &Resource<'_>, all: &[(Str, Option<Str>)]) -> Result<Overrides, Refusal> {
    let mut then = Overrides::new();
    for (name, value) in all {
        let definition = resource.definition(name)?;
        let Some(value) = value else {
            let text = format!("Null value not supported for : {}", name.as_str());
            return Err(Refusal::new(ErrorCode::InvalidRequest, text));
        };
        check_size(definition, value)?;
        if then.insert(name.as_str().to_owned(), definition.canonical(value)).is_some() {
            let text = format!("Error due to duplicate config keys : {}", name.as_str());
            return Err(Refusal::new(ErrorCode::InvalidRequest, text));
        }
    }
    Ok(then)
}

/// Refuses a value that is longer than what is kept, before anything is made of it.
pub(super) fn check_size(definition: &Definition, value: &str) -> Result<(), Refusal> {
    let text = if value.len() > CONFIG_VALUE_BYTES_MAX {
        format!(
            "The configuration value cannot be added because it exceeds the maximum value size of \
             {CONFIG_VALUE_BYTES_MAX} bytes."
        )
    } else if definition.kind == Kind::List && definition::elements(value).nth(LIST_ELEMENTS_MAX).is_some() {
        format!("The list of {} may have no more than {LIST_ELEMENTS_MAX} elements.", definition.name)
    } else {
        return Ok(());
    };
    Err(Refusal::new(ErrorCode::InvalidConfig, text))
}
