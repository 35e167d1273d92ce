//! Limits, RabbitMQ's topic permissions and deletion protection, none of which Corelane enforces.
//!
//! A request succeeds if it asks for no restriction, because that state already holds. Nothing is stored.

use broker_metadata::messaging::topic_permissions::OTHER_USERS;
use serde_json::Value;

use super::{Call, users};
use crate::document::{Object, missing};
use crate::response::{Failure, Response, Result};

/// Succeeds if the virtual host and the user exist, as far as the path names them.
pub(super) async fn confirm(call: &Call<'_>, vhost: Option<&str>, user: Option<&str>) -> Result {
    vhost.map(|name| call.vhost(name)).transpose()?;
    user.map(|name| users::require_user(call, name)).transpose()?;
    Ok(Response::no_content())
}

pub(super) async fn put_limit(call: &Call<'_>, vhost: Option<&str>, user: Option<&str>) -> Result {
    if call.body()?.integer::<i64>("value")?.ok_or_else(|| missing("value"))? >= 0 {
        return Err(Failure::unsupported("limits of virtual hosts and users"));
    }
    confirm(call, vhost, user).await
}

pub(super) async fn put_topic_permissions(call: &Call<'_>, vhost: &str, user: &str) -> Result {
    let (entry, mqtt) = (call.body()?, &call.vhost(vhost)?.topic_permissions);
    check_topic_permissions(&entry)?;
    if entry.text("exchange")? == Some("amq.topic")
        && (mqtt.contains_key(user) || mqtt.contains_key(OTHER_USERS))
    {
        return Err(Failure::bad_request(
            "MQTT permissions restrict this user; change them at /api/mqtt-permissions",
        ));
    }
    confirm(call, None, Some(user)).await
}

/// Accepts only topic permissions that restrict nothing.
pub(super) fn check_topic_permissions(entry: &Object) -> Result<()> {
    for key in ["read", "write"] {
        if !matches!(entry.required_text(key)?, ".*" | "^.*" | "^.*$") {
            return Err(Failure::unsupported("topic permissions"));
        }
    }
    Ok(())
}

/// Accepts only an object whose limits are all negative, which means unlimited.
pub(super) fn check_limits(limits: Option<&Value>) -> Result<()> {
    let Some(limits) = limits else { return Ok(()) };
    let is_unlimited = |limit: &Value| limit.as_i64().is_some_and(i64::is_negative);
    if Object::from_value(limits.clone()).is_ok_and(|limits| limits.0.values().all(is_unlimited)) {
        return Ok(());
    }
    Err(Failure::unsupported(&format!("the limits {limits}")))
}
