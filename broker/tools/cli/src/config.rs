//! `corelane config`: shows and changes broker, topic and group settings (KIP-226, KIP-339).

use broker_config::definition::{Check, Kind};
use broker_config::units::bytes_per_unit;
use broker_config::{group_config, topic_config};
use serde_json::{Value, json};
use wire::kafka::describe_configs::{
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResourceResult as Setting,
};
use wire::kafka::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};

use super::cluster::Cluster;
use super::connection::Connection;
use super::error::CliError;
use super::output;
use super::topic::{RESOURCE_TOPIC, SOURCE_TOPIC};
use crate::args::settings::{ConfigCommand, ConfigTarget};

pub(super) const RESOURCE_BROKER: i8 = 4;
const RESOURCE_GROUP: i8 = 32;
const SOURCE_DEFAULT: i8 = 5;
const SET: i8 = 0;
const DELETE: i8 = 1;

pub(super) fn run(command: &ConfigCommand) -> Result<(), CliError> {
    match command {
        ConfigCommand::Set { pairs, of } => alter(of, pairs, &[]),
        ConfigCommand::Unset { keys, of } => alter(of, &[], keys),
        ConfigCommand::Get { keys, all, of } => {
            let mut settings = describe(&mut Cluster::connect_default()?, of)?;
            if let Some(key) = keys.iter().find(|key| settings.iter().all(|setting| *setting.name != ***key))
            {
                return Err(CliError::Usage(format!(
                    "unknown setting {key}; use --all to list all settings"
                )));
            }
            settings.retain(|setting| {
                if keys.is_empty() {
                    *all || setting.config_source != SOURCE_DEFAULT
                } else {
                    keys.iter().any(|key| *setting.name == **key)
                }
            });
            output::list(settings.iter().map(row).collect(), &["setting", "value", "from", "changeable"])
        }
    }
}

/// Returns all settings of the target, sorted by name. Without a specific target, it describes the broker
/// with the lowest ID.
pub(super) fn describe(cluster: &mut Cluster, target: &ConfigTarget) -> Result<Vec<Setting>, CliError> {
    let (resource_type, name, label) = resource(target);
    let broker = match target.broker {
        None if resource_type == RESOURCE_BROKER => cluster.brokers()?.into_iter().min(),
        explicit => explicit,
    };
    let resource_name = broker.map_or(name, |id| id.to_string()).into();
    let resources = vec![DescribeConfigsResource { resource_type, resource_name, configuration_keys: None }];
    let response = connection_for(cluster, broker)?.call(&DescribeConfigsRequest {
        resources,
        include_documentation: true,
        ..Default::default()
    })?;
    let mut result = CliError::single_result(response.results)?;
    CliError::check(
        || format!("cannot describe the settings of {label}"),
        result.error_code,
        result.error_message.as_deref(),
    )?;
    result.configs.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(result.configs)
}

pub(super) fn row(setting: &Setting) -> Value {
    let from = match setting.config_source {
        SOURCE_TOPIC => "topic",
        2 => "broker",
        3 => "cluster",
        4 => "start",
        SOURCE_DEFAULT => "default",
        8 => "group",
        _ => "unknown",
    };
    let definition = topic_config::find(&setting.name)
        .or_else(|| group_config::find(&setting.name))
        .or_else(|| broker_config::find(&setting.name));
    let choices = definition.and_then(|definition| match (definition.kind, definition.check) {
        (Kind::Boolean, _) => Some(&["true", "false"][..]),
        (_, Check::OneOf(words)) => Some(words),
        _ => None,
    });
    json!({
        "setting": &*setting.name,
        "value": setting.value.as_deref(),
        "from": from,
        "changeable": !setting.read_only,
        "sensitive": setting.is_sensitive,
        "choices": choices,
        "description": setting.documentation.as_deref(),
    })
}

/// Sets and unsets settings in one atomic request.
pub(super) fn alter(target: &ConfigTarget, pairs: &[String], unset: &[String]) -> Result<(), CliError> {
    let set = pairs.iter().map(|text| {
        parse_key_value(text).map(|(key, value)| AlterableConfig {
            name: key.into(),
            config_operation: SET,
            value: Some(value.into()),
        })
    });
    let unset = unset
        .iter()
        .map(|key| Ok(AlterableConfig { name: key.as_str().into(), config_operation: DELETE, value: None }));
    let configs: Vec<_> = set.chain(unset).collect::<Result<_, _>>()?;
    let keys = configs.iter().map(|config| &*config.name).collect::<Vec<_>>().join(", ");
    let (resource_type, name, label) = resource(target);
    if let Some(stem) = configs.iter().find_map(|config| config.name.strip_suffix(".hours")) {
        return Err(CliError::Usage(format!(
            "{stem}.hours cannot be changed dynamically; set {stem}.ms instead, which takes precedence"
        )));
    }
    let resources = vec![AlterConfigsResource { resource_type, resource_name: name.into(), configs }];
    let request = IncrementalAlterConfigsRequest { resources, validate_only: false };
    let result = CliError::single_result(
        connection_for(&mut Cluster::connect_default()?, target.broker)?.call(&request)?.responses,
    )?;
    CliError::check(
        || format!("cannot change the settings of {label}"),
        result.error_code,
        result.error_message.as_deref(),
    )?;
    output::print_message(&format!("updated {keys} for {label}"))
}

/// Splits a `key=value` argument. If the key ends in `.ms` or `.bytes`, the value may have a unit, as in `7d` or
/// `10GiB`, and is converted to a plain number. So is each element of a list such as `1s,5m`.
pub(super) fn parse_key_value(text: &str) -> Result<(&str, String), CliError> {
    let invalid =
        || CliError::Usage(format!("{text}: expected key=value, for example retention.ms=86400000"));
    let (key, value) = text.split_once('=').ok_or_else(invalid)?;
    let numbers = value.split(',').map(|element| convert_unit(key, element).map(|number| number.to_string()));
    Ok((
        key,
        numbers.collect::<Option<Vec<_>>>().map_or_else(|| value.to_owned(), |numbers| numbers.join(",")),
    ))
}

/// Converts a number with an optional unit into the unit that `key` ends in, or that precedes its `.max`.
pub(super) fn convert_unit(key: &str, value: &str) -> Option<u64> {
    let (number, unit) = value.split_at(value.find(char::is_alphabetic).unwrap_or(value.len()));
    let factor = match (key.trim_end_matches(".max").rsplit('.').next(), unit) {
        (Some("ms"), "ms" | "") => Some(1),
        (Some("ms"), "s") => Some(1_000),
        (Some("ms"), "m" | "min") => Some(60_000),
        (Some("ms"), "h") => Some(3_600_000),
        (Some("ms"), "d") => Some(86_400_000),
        (Some("bytes"), unit) => bytes_per_unit(unit),
        _ => None,
    };
    number.trim().parse::<u64>().ok()?.checked_mul(factor?)
}

/// Parses zero or a number with a unit of time. A plain number would mean milliseconds, which is rarely intended.
pub(super) fn parse_duration_ms(text: &str) -> Option<u64> {
    convert_unit("ms", text).filter(|ms| *ms == 0 || text.ends_with(char::is_alphabetic))
}

/// Returns the target's resource type, its resource name, and a label for messages.
fn resource(target: &ConfigTarget) -> (i8, String, String) {
    match target {
        ConfigTarget { topic: Some(name), .. } => (RESOURCE_TOPIC, name.clone(), format!("topic {name}")),
        ConfigTarget { group: Some(id), .. } => (RESOURCE_GROUP, id.clone(), format!("group {id}")),
        ConfigTarget { broker: Some(id), .. } => (RESOURCE_BROKER, id.to_string(), format!("broker {id}")),
        ConfigTarget { .. } => (RESOURCE_BROKER, String::new(), "all brokers".to_owned()),
    }
}

/// Returns the connection to send a config request on. Only a broker itself knows its own settings.
fn connection_for(cluster: &mut Cluster, broker: Option<i32>) -> Result<&mut Connection, CliError> {
    match broker {
        None => Ok(cluster.bootstrap()),
        Some(id) if cluster.brokers()?.contains(&id) => cluster.connection_to(id),
        Some(id) => {
            Err(CliError::Usage(format!("broker {id} is down or does not exist; see `corelane status`")))
        }
    }
}
