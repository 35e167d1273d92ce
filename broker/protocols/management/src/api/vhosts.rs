//! Virtual hosts.

use std::sync::Arc;

use broker_messaging::admin;
use broker_messaging::stats::sums;
use broker_metadata::messaging::vhost::{Vhost, VhostAttributes};
use serde_json::{Value, json};

use super::{Call, add_missing_nodes, node_name, queues};
use crate::document::{Object, extend};
use crate::response::{Failure, Response, Result};

pub(super) async fn list(call: &Call<'_>) -> Result {
    call.listing.all(describe(call, &call.monitored_vhosts(None)?).await).await
}

pub(super) async fn get(call: &Call<'_>, name: &str) -> Result {
    let vhost = describe(call, &[call.vhost(name)?]).await.next();
    Ok(call.listing.one(vhost.unwrap_or_default()))
}

/// Creates or updates a virtual host. As in RabbitMQ, its creator gets all permissions in it, unless those
/// come from a token.
pub(super) async fn put(call: &Call<'_>, name: &str) -> Result {
    let current = call.topology.vhost(name).map(|vhost| vhost.attributes.clone());
    let attributes = parse(call, &call.body()?, current.unwrap_or_default())?;
    let is_new = admin::put_vhost(call.messaging, call.user, name, attributes).await?;
    if is_new && !call.user.is_superuser && !call.user.has_scopes() {
        admin::put_permissions(
            call.messaging,
            call.user,
            name,
            &call.user.name,
            [".*"; 3].map(str::to_owned),
        )
        .await?;
    }
    Ok(Response::stored(is_new))
}

pub(super) async fn delete(call: &Call<'_>, name: &str) -> Result {
    call.vhost(name)?;
    admin::delete_vhost(call.messaging, call.user, name).await?;
    Ok(Response::no_content())
}

/// Applies the attributes that an object has, directly or in its `metadata`.
pub(super) fn parse(
    call: &Call<'_>,
    object: &Object,
    mut attributes: VhostAttributes,
) -> Result<VhostAttributes> {
    for source in [&object.object("metadata")?, object] {
        if source.flag("tracing")? || source.flag("protected_from_deletion")? {
            return Err(Failure::bad_request("Corelane supports neither tracing nor deletion protection"));
        }
        if let Some(description) = source.text("description")? {
            description.clone_into(&mut attributes.description);
        }
        attributes.tags = source.list("tags")?.unwrap_or(attributes.tags);
        match source.text("default_queue_type")?.or(source.text("defaultqueuetype")?) {
            None | Some("" | "undefined") => {}
            Some(name) => attributes.default_queue_type = Some(queues::parse_type(name)?),
        }
    }
    if attributes.default_queue_type.is_none() {
        let configured = call.messaging.context.config.amqp.default_queue_type.as_deref();
        attributes.default_queue_type = configured.map(queues::parse_type).transpose()?;
    }
    Ok(attributes)
}

/// Returns a virtual host as definitions contain it.
pub(super) fn definition(vhost: &Vhost) -> Value {
    let VhostAttributes { description, tags, default_queue_type } = &vhost.attributes;
    let kind = default_queue_type.unwrap_or_default().name();
    let mut definition = json!({ "description": description, "tags": tags, "default_queue_type": kind });
    let metadata = definition.clone();
    extend(&mut definition, json!({ "name": vhost.name.as_str(), "metadata": metadata }));
    definition
}

async fn describe(call: &Call<'_>, vhosts: &[&Arc<Vhost>]) -> impl Iterator<Item = Value> + use<> {
    let image = &call.topology.image;
    let queues = if call.has_stats() { queues::of_vhosts(call, vhosts).await } else { Vec::new() };
    let mut gathered = sums::by_vhost(call.messaging, &queues).await;
    let state = |node: i32, is_live| {
        if is_live && !gathered.missing_nodes.contains(&node) { "running" } else { "nodedown" }
    };
    let cluster_state: Value =
        image.nodes().map(|node| (node_name(node.id.0), state(node.id.0, image.is_live(node.id)))).collect();
    let mut described = Vec::new();
    for vhost in vhosts {
        let mut item = definition(vhost);
        extend(
            &mut item,
            json!({ "tracing": false, "protected_from_deletion": false, "cluster_state": cluster_state }),
        );
        add_missing_nodes(&mut item, &gathered.missing_nodes);
        if call.has_stats() && gathered.missing_nodes.is_empty() {
            let sum = gathered.found.remove(vhost.name.as_str()).unwrap_or_default();
            extend(&mut item, queues::total_lengths(call, &sum));
            item["message_stats"] = queues::message_stats(&sum.counts);
        }
        described.push(item);
        reactor::yield_if_needed().await;
    }
    described.into_iter()
}
