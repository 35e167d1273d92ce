//! The MQTT topic permissions of users, under `/api/mqtt-permissions`. RabbitMQ has no such endpoint.

use broker_messaging::admin;
use broker_metadata::messaging::topic_permissions::TopicPermissions;
use broker_metadata::messaging::vhost::Vhost;
use serde_json::{Value, json};

use super::{Call, users};
use crate::document::{Object, missing};
use crate::response::{Failure, Response, Result};

pub(super) async fn list(call: &Call<'_>, vhost: Option<&str>) -> Result {
    call.listing.all(call.vhosts(vhost)?.into_iter().flat_map(|vhost| definitions(vhost))).await
}

pub(super) async fn put(call: &Call<'_>, vhost: &str, user: &str) -> Result {
    let permissions = parse(call, &call.body()?, user)?;
    Ok(Response::stored(
        admin::set_topic_permissions(call.messaging, call.user, vhost, user, Some(permissions)).await?,
    ))
}

pub(super) async fn delete(call: &Call<'_>, vhost: &str, user: &str) -> Result {
    admin::set_topic_permissions(call.messaging, call.user, vhost, user, None).await?;
    Ok(Response::no_content())
}

/// Reads the permissions of `user`, and rejects them if they would have no effect.
pub(super) fn parse(call: &Call<'_>, entry: &Object, user: &str) -> Result<TopicPermissions> {
    if users::is_superuser(call, user) {
        return Err(Failure::bad_request(format!(
            "topic permissions do not apply to the superuser '{user}'"
        )));
    }
    let filters = |key: &'static str| entry.list(key)?.ok_or_else(|| missing(key));
    let permissions = TopicPermissions { write: filters("write")?, read: filters("read")? };
    permissions.validate().map_err(Failure::bad_request)?;
    Ok(permissions)
}

pub(super) fn definitions(vhost: &Vhost) -> impl Iterator<Item = Value> {
    vhost.topic_permissions.iter().map(|(user, permissions)| {
        let TopicPermissions { write, read } = permissions.as_ref();
        json!({ "user": user.as_str(), "vhost": vhost.name.as_str(), "write": write, "read": read })
    })
}
