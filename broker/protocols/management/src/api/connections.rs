//! Connections and channels. Without the role `monitoring`, users see only their own.

use std::collections::BTreeMap;

use broker_messaging::auth::Role;
use broker_messaging::stats::report::{ChannelReport, ConnectionFilter, ConnectionReport};
use broker_messaging::stats::{AMQP_1_0_PROTOCOL, Count, EVENTS, Event, gather, sums};
use broker_metadata::access::audit::{self, Subject};
use broker_server::operations::Gathered;
use broker_server::yielding;
use serde_json::{Value, json};

use super::{Call, counts, node_name, queues, require_role};
use crate::document::extend;
use crate::response::{Failure, Response, Result, complete};
use crate::tables;

pub(super) async fn list(call: &Call<'_>, vhost: Option<&str>) -> Result {
    let all = visible(call, vhost).await?;
    call.listing.described(&all, |it| (Some(it.vhost.as_str()), Some(it.name.as_str())), &connection).await
}

pub(super) async fn get(call: &Call<'_>, name: &str) -> Result {
    Ok(call.listing.one(connection(&find(call, name, Role::Monitoring).await?)))
}

pub(super) async fn close(call: &Call<'_>, name: &str) -> Result {
    close_all(call, vec![find(call, name, Role::Administrator).await?]).await
}

pub(super) async fn list_of_user(call: &Call<'_>, user: &str) -> Result {
    let connections = complete(of_user(call, user, Role::Monitoring).await?)?;
    call.listing.all(connections.into_iter().map(|it| identity(&it))).await
}

/// Closes the connections that it finds, and fails afterwards if a node may have more.
pub(super) async fn close_of_user(call: &Call<'_>, user: &str) -> Result {
    let Gathered { found, missing_nodes } = of_user(call, user, Role::Administrator).await?;
    complete(Gathered { found: close_all(call, found).await?, missing_nodes })
}

pub(super) async fn list_channels(call: &Call<'_>, vhost: Option<&str>) -> Result {
    let connections = visible(call, vhost).await?;
    let named = connections
        .iter()
        .flat_map(|of| of.channels.iter().map(move |it| (of, it, channel_name(of, it.number))));
    let all = yielding::collect(named).await;
    call.listing
        .described(&all, |(of, _, name)| (Some(of.vhost.as_str()), Some(name.as_str())), &|(of, it, _)| {
            channel(of, it)
        })
        .await
}

pub(super) async fn channels_of(call: &Call<'_>, name: &str) -> Result {
    call.listing.all(channels(&find(call, name, Role::Monitoring).await?)).await
}

pub(super) async fn get_channel(call: &Call<'_>, name: &str) -> Result {
    let (connection_name, _) = name.rsplit_once(" (").ok_or_else(Failure::not_found)?;
    let connection = find(call, connection_name, Role::Monitoring).await?;
    let found = connection.channels.iter().find(|it| channel_name(&connection, it.number) == name);
    let mut item = channel(&connection, found.ok_or_else(Failure::not_found)?);
    let queues = queues::of_vhosts(call, &call.monitored_vhosts(Some(&connection.vhost))?).await;
    let queues = sums::consumed(call.messaging, &queues).await;
    let reports = complete(gather::queues(call.messaging, &queues).await)?;
    let connections = BTreeMap::from([((connection.gateway, connection.id), connection)]);
    let consumers = queues::consumers(&queues, &reports, &connections)
        .map(|it| queues::consumer(call, it))
        .filter(|it| it["channel_details"]["name"] == name);
    item["consumer_details"] = yielding::collect(consumers).await.into();
    Ok(call.listing.one(item))
}

pub(super) fn message_stats(events: &[Count; EVENTS]) -> Value {
    let of = |event: Event| events[event as usize];
    let mut delivered = Count::default();
    for event in [Event::Deliver, Event::DeliverNoAck, Event::Get, Event::GetNoAck] {
        delivered += of(event);
    }
    counts([
        ("publish", of(Event::Publish)),
        ("confirm", of(Event::Confirm)),
        ("publish_failed", of(Event::PublishFailed)),
        ("return_unroutable", of(Event::Return)),
        ("drop_unroutable", of(Event::DropUnroutable)),
        ("deliver", of(Event::Deliver)),
        ("deliver_no_ack", of(Event::DeliverNoAck)),
        ("get", of(Event::Get)),
        ("get_no_ack", of(Event::GetNoAck)),
        ("get_empty", of(Event::GetEmpty)),
        ("deliver_get", delivered),
        ("redeliver", of(Event::Redeliver)),
        ("ack", of(Event::Acknowledge)),
    ])
}

/// Returns the description of a consumer's channel.
pub(super) fn channel_details(connection: &ConnectionReport, number: u16) -> Value {
    json!({
        "name": channel_name(connection, number), "number": number, "connection_name": connection.name,
        "node": node_name(connection.gateway.node.0), "user": connection.user,
        "peer_host": connection.peer.0, "peer_port": connection.peer.1,
    })
}

async fn visible(call: &Call<'_>, vhost: Option<&str>) -> Result<Vec<ConnectionReport>> {
    let vhost = vhost.map(|name| call.vhost(name).map(|_| name.to_owned())).transpose()?;
    let user = (!call.has_role(Role::Monitoring)).then(|| call.user.name.to_string());
    complete(gather::connections(call.messaging, ConnectionFilter { name: None, user, vhost }).await)
}

/// Finds a connection. That of another user requires `role`.
async fn find(call: &Call<'_>, name: &str, role: Role) -> Result<ConnectionReport> {
    let filter = ConnectionFilter { name: Some(name.to_owned()), ..ConnectionFilter::default() };
    let mut gathered = gather::connections(call.messaging, filter).await;
    let Some(connection) = gathered.found.pop() else {
        complete(gathered)?;
        return Err(Failure::not_found());
    };
    authorize(call, &connection.user, role).map(|()| connection)
}

/// Returns the connections of a user. Those of another user require `role`.
async fn of_user(call: &Call<'_>, user: &str, role: Role) -> Result<Gathered<Vec<ConnectionReport>>> {
    authorize(call, user, role)?;
    let filter = ConnectionFilter { user: Some(user.to_owned()), ..ConnectionFilter::default() };
    Ok(gather::connections(call.messaging, filter).await)
}

fn authorize(call: &Call<'_>, owner: &str, role: Role) -> Result<()> {
    if call.user.name == owner { Ok(()) } else { require_role(call.messaging, call.user, role) }
}

/// Closes connections. The Kafka transport has no headers, so the reason may also be the parameter `reason`.
async fn close_all(call: &Call<'_>, connections: Vec<ConnectionReport>) -> Result {
    let reason = call.request.reason.clone().or_else(|| call.request.parameter("reason"));
    let reason = reason.as_deref().unwrap_or("Closed via management plugin");
    for connection in connections {
        if !gather::close_connection(call.messaging, &connection, reason).await {
            return Err(Failure::unavailable(format!(
                "node {} of connection '{}' does not respond",
                connection.gateway.node.0, connection.name
            )));
        }
        audit::done(&call.user.session, "closed", Subject::Connection, &connection.name);
        reactor::yield_if_needed().await;
    }
    Ok(Response::no_content())
}

fn identity(connection: &ConnectionReport) -> Value {
    json!({
        "name": connection.name, "node": node_name(connection.gateway.node.0), "user": connection.user,
        "vhost": connection.vhost,
    })
}

fn connection(connection: &ConnectionReport) -> Value {
    let (channel_max, frame_max, heartbeat) = connection.tuning;
    let properties = tables::encoded_to_json(&connection.client_properties);
    let protocol = properties["protocol"]
        .as_str()
        .filter(|name| channel_max == 0 || *name == AMQP_1_0_PROTOCOL)
        .unwrap_or("AMQP 0-9-1");
    let mut item = json!({
        "type": "network", "protocol": protocol,
        "state": if connection.is_blocked { "blocked" } else { "running" },
        "host": connection.local.0, "port": connection.local.1,
        "peer_host": connection.peer.0, "peer_port": connection.peer.1,
        "ssl": connection.has_tls, "auth_mechanism": connection.mechanism, "connected_at": connection.connected_at_ms,
        "channel_max": channel_max, "frame_max": frame_max, "timeout": heartbeat,
        "channels": connection.channels.len(), "client_properties": properties,
    });
    if protocol == AMQP_1_0_PROTOCOL {
        item["container_id"] = properties["container_id"].clone();
    }
    if let Some(name) =
        ["connection_name", "client_id", "container_id"].into_iter().find_map(|key| properties[key].as_str())
    {
        item["user_provided_name"] = name.into();
    }
    extend(&mut item, identity(connection));
    extend(&mut item, counts([("recv_oct", connection.bytes[0]), ("send_oct", connection.bytes[1])]));
    item
}

fn channels(connection: &ConnectionReport) -> impl Iterator<Item = Value> {
    connection.channels.iter().map(|it| channel(connection, it))
}

fn channel(connection: &ConnectionReport, channel: &ChannelReport) -> Value {
    let mut item = identity(connection);
    let details = json!({
        "name": channel_name(connection, channel.number), "number": channel.number, "state": "running",
        "connection_details": {
            "name": connection.name, "peer_host": connection.peer.0, "peer_port": connection.peer.1,
        },
        "confirm": channel.has_confirms, "transactional": channel.is_transactional,
        "prefetch_count": channel.prefetch.0, "global_prefetch_count": channel.prefetch.1,
        "consumer_count": channel.consumers, "messages_unacknowledged": channel.unacknowledged,
        "messages_unconfirmed": channel.unconfirmed, "message_stats": message_stats(&channel.events),
    });
    extend(&mut item, details);
    item
}

fn channel_name(connection: &ConnectionReport, number: u16) -> String {
    format!("{} ({number})", connection.name)
}
