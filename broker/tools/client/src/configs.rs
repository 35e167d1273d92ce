//! Reads the settings of brokers, topics and groups.

use wire::kafka::describe_configs::{
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResourceResult as Setting,
};

use crate::args::ConfigTarget;
use crate::cluster::Cluster;
use crate::connection::Connection;
use crate::error::CliError;

/// The resource type of a topic in config requests.
pub const RESOURCE_TOPIC: i8 = 2;
/// The resource type of a broker in config requests.
pub const RESOURCE_BROKER: i8 = 4;
pub(crate) const RESOURCE_GROUP: i8 = 32;

/// Returns all settings of the target, sorted by name. Without a specific target, it describes the broker
/// with the lowest ID.
pub fn describe(cluster: &mut Cluster, target: &ConfigTarget) -> Result<Vec<Setting>, CliError> {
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

/// Returns the target's resource type, its resource name, and a label for messages.
pub fn resource(target: &ConfigTarget) -> (i8, String, String) {
    match target {
        ConfigTarget { topic: Some(name), .. } => (RESOURCE_TOPIC, name.clone(), format!("topic {name}")),
        ConfigTarget { group: Some(id), .. } => (RESOURCE_GROUP, id.clone(), format!("group {id}")),
        ConfigTarget { broker: Some(id), .. } => (RESOURCE_BROKER, id.to_string(), format!("broker {id}")),
        ConfigTarget { .. } => (RESOURCE_BROKER, String::new(), "all brokers".to_owned()),
    }
}

/// Returns the connection to send a config request on. Only a broker itself knows its own settings.
pub fn connection_for(cluster: &mut Cluster, broker: Option<i32>) -> Result<&mut Connection, CliError> {
    match broker {
        None => Ok(cluster.bootstrap()),
        Some(id) if cluster.brokers()?.contains(&id) => cluster.connection_to(id),
        Some(id) => {
            Err(CliError::Usage(format!("broker {id} is down or does not exist; see `corelane status`")))
        }
    }
}

/// Returns the target that selects a topic's settings.
pub fn config_target(name: &str) -> ConfigTarget {
    ConfigTarget { topic: Some(name.to_owned()), ..ConfigTarget::default() }
}
