//! Global parameters: named JSON values that tools store in the cluster. Only `cluster_name` has an effect.

use broker_messaging::admin;
use serde_json::{Value, json};
use wire::kafka::Str;

use super::{Call, cluster};
use crate::document::{Object, missing, short_string};
use crate::response::{Failure, Response, Result};

const CLUSTER_NAME: &str = "cluster_name";
/// The parameters with which RabbitMQ chooses the virtual host of an MQTT client.
const UNSUPPORTED: [&str; 2] = ["mqtt_default_vhosts", "mqtt_port_to_vhost_mapping"];

/// A parameter that can be stored.
pub(super) enum Parameter {
    ClusterName(Str),
    /// A name and a JSON text.
    Other(Str, String),
}

impl Parameter {
    pub(super) fn parse(name: &str, entry: &Object) -> Result<Self> {
        if name == CLUSTER_NAME {
            return Ok(Self::ClusterName(entry.name("value")?));
        }
        if is_internal(name) || UNSUPPORTED.contains(&name) {
            return Err(Failure::unsupported("this parameter"));
        }
        Ok(Self::Other(short_string(name)?, entry.get("value").ok_or_else(|| missing("value"))?.to_string()))
    }

    /// Stores the parameter, and returns whether it is new.
    pub(super) async fn store(self, call: &Call<'_>) -> std::result::Result<bool, wire::amqp::Exception> {
        match self {
            Self::ClusterName(name) => {
                admin::set_cluster_name(call.messaging, call.user, &name).await.map(|()| false)
            }
            Self::Other(name, value) => {
                admin::set_global_parameter(call.messaging, call.user, &name, Some(value)).await
            }
        }
    }
}

pub(super) async fn get(call: &Call<'_>, name: &str) -> Result {
    let value =
        if name == CLUSTER_NAME { cluster::cluster_name(call).into() } else { parse(find(call, name)?) };
    Ok(call.listing.one(json!({ "name": name, "value": value })))
}

pub(super) async fn put(call: &Call<'_>, name: &str) -> Result {
    Ok(Response::stored(Parameter::parse(name, &call.body()?)?.store(call).await?))
}

pub(super) async fn delete(call: &Call<'_>, name: &str) -> Result {
    find(call, name)?;
    admin::set_global_parameter(call.messaging, call.user, name, None).await?;
    Ok(Response::no_content())
}

pub(super) fn definitions<'a>(call: &'a Call<'_>) -> impl Iterator<Item = Value> + use<'a> {
    let stored = call.topology.image.messaging();
    let cluster_name = stored.cluster_name().map(|name| (CLUSTER_NAME, name.as_str().into()));
    let others = stored.global_parameters().filter(|(name, _)| !is_internal(name));
    let all = cluster_name.into_iter().chain(others.map(|(name, text)| (name, parse(text))));
    all.map(|(name, value)| json!({ "name": name, "value": value }))
}

/// Returns whether a parameter belongs to the broker itself. It is then neither shown nor imported.
pub(super) fn is_internal(name: &str) -> bool {
    name.starts_with("internal_") || name == "imported_definition_hash"
}

fn find<'a>(call: &'a Call<'_>, name: &str) -> Result<&'a str> {
    let text = call.topology.image.messaging().global_parameter(name);
    text.filter(|_| !is_internal(name)).ok_or_else(Failure::not_found)
}

fn parse(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_default()
}
