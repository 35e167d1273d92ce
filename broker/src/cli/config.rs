//! `corelane config`: settings of brokers, topics and groups (KIP-226, KIP-339).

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
use crate::args::settings::{ConfigCommand, Configured};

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
            let mut settings = describe(&mut Cluster::named()?, of)?;
            if let Some(key) = keys.iter().find(|key| settings.iter().all(|each| *each.name != ***key)) {
                return Err(CliError::Usage(format!("there is no setting {key}; --all lists them")));
            }
            settings.retain(|each| {
                if keys.is_empty() {
                    *all || each.config_source != SOURCE_DEFAULT
                } else {
                    keys.iter().any(|key| *each.name == **key)
                }
            });
            output::list(settings.iter().map(row).collect(), &["setting", "value", "from", "changeable"])
        }
    }
}

/// All, by name. Without a broker's number those of the first.
pub(super) fn describe(cluster: &mut Cluster, of: &Configured) -> Result<Vec<Setting>, CliError> {
    let (resource_type, name, whose) = resource(of);
    let broker = match of.broker {
        None if resource_type == RESOURCE_BROKER => cluster.brokers()?.into_iter().min(),
        named => named,
    };
    let resource_name = broker.map_or(name, |id| id.to_string()).into();
    let resources = vec![DescribeConfigsResource { resource_type, resource_name, configuration_keys: None }];
    let answer = asked(cluster, broker)?.call(&DescribeConfigsRequest { resources, ..Default::default() })?;
    let mut result = CliError::one(answer.results)?;
    CliError::check(
        || format!("the settings of {whose}"),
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
    json!({ "setting": &*setting.name, "value": setting.value.as_deref(), "from": from, "changeable": !setting.read_only })
}

/// All or none.
pub(super) fn alter(of: &Configured, pairs: &[String], unset: &[String]) -> Result<(), CliError> {
    let set = pairs.iter().map(|text| {
        pair(text).map(|(key, value)| AlterableConfig {
            name: key.into(),
            config_operation: SET,
            value: Some(value.into()),
        })
    });
    let unset = unset
        .iter()
        .map(|key| Ok(AlterableConfig { name: key.as_str().into(), config_operation: DELETE, value: None }));
    let configs: Vec<_> = set.chain(unset).collect::<Result<_, _>>()?;
    let keys = configs.iter().map(|each| &*each.name).collect::<Vec<_>>().join(", ");
    let (resource_type, name, whose) = resource(of);
    if let Some(stem) = configs.iter().find_map(|each| each.name.strip_suffix(".hours")) {
        return Err(CliError::Usage(format!(
            "{stem}.hours is read at the start alone; {stem}.ms can be changed, and is stronger"
        )));
    }
    let resources = vec![AlterConfigsResource { resource_type, resource_name: name.into(), configs }];
    let request = IncrementalAlterConfigsRequest { resources, validate_only: false };
    let result = CliError::one(asked(&mut Cluster::named()?, of.broker)?.call(&request)?.responses)?;
    CliError::check(
        || format!("the settings of {whose} are not changed"),
        result.error_code,
        result.error_message.as_deref(),
    )?;
    output::done(&format!("changed {keys} of {whose}"))
}

pub(super) fn pair(text: &str) -> Result<(&str, &str), CliError> {
    let wrong =
        || CliError::Usage(format!("{text}: write it as key=value, for example retention.ms=86400000"));
    text.split_once('=').ok_or_else(wrong)
}

/// Its type, its name, and the same in words.
fn resource(of: &Configured) -> (i8, String, String) {
    match of {
        Configured { topic: Some(name), .. } => (RESOURCE_TOPIC, name.clone(), format!("topic {name}")),
        Configured { group: Some(id), .. } => (RESOURCE_GROUP, id.clone(), format!("group {id}")),
        Configured { broker: Some(id), .. } => (RESOURCE_BROKER, id.to_string(), format!("broker {id}")),
        Configured { .. } => (RESOURCE_BROKER, String::new(), "all brokers".to_owned()),
    }
}

/// A broker alone knows its own.
fn asked(cluster: &mut Cluster, broker: Option<i32>) -> Result<&mut Connection, CliError> {
    match broker {
        None => Ok(cluster.bootstrap()),
        Some(id) if cluster.brokers()?.contains(&id) => cluster.node(id),
        Some(id) => Err(CliError::Usage(format!("no broker {id} is up; see `corelane status`"))),
    }
}
