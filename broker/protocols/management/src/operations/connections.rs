//! The operations `connections/*`, which list and close the client connections of all protocols.
//!
//! The ID of a connection is `NODE-SHARD-NUMBER-PORT`. A shard numbers its connections from 0 after each start, so the
//! client's port keeps an ID from before a restart from selecting another connection.

mod top;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::rc::Rc;

use broker_config::ids::{NodeId, ShardAddress, ShardId};
use broker_controller::command::CommandError;
use broker_messaging::Messaging;
use broker_messaging::stats::AMQP_1_0_PROTOCOL;
use broker_messaging::stats::report::{self, ChannelReport, ConnectionReport};
use broker_metadata::access::audit::{self, Subject};
use broker_metadata::version::NODE_WIDE_CALLS;
use broker_metadata::view::Access;
use broker_operations::Page;
use broker_operations::connections::{Channel, Close, Closed, Connection, List, Selector, Session};
use broker_server::context::Context;
use broker_server::net::connections::ConnectionInfo;
use broker_server::operations::{self, Reply, invalid};
use broker_server::peer::Peer;
use broker_server::rpc;
use serde_derive::{Deserialize, Serialize};
use wire::amqp::table::{self, ValueView};
use wire::kafka::ErrorCode;

use super::access::{is_connection_of, require_known};
use super::{Call, not_found, serve, serve_peers};
use crate::limits::{CLOSE_REASON_BYTES_MAX, CONNECTIONS_PER_PAGE, CONNECTIONS_TIMEOUT, PROPERTY_BYTES_MAX};

broker_operations::operations! {
    "connections/list-on-shard": ListOnShard => Vec<Connection>;
    "connections/close-on-shard": CloseOnShard => ClosedOnShard;
}

/// Lists up to `count` matching connections of one shard, from the number `first`.
#[derive(Serialize, Deserialize)]
struct ListOnShard {
    filter: List,
    first: u64,
    count: usize,
    /// Whether to continue on the later shards of the node until there are `count` connections.
    #[serde(default)]
    includes_later_shards: bool,
}

/// Closes the selected connections of one shard.
#[derive(Serialize, Deserialize)]
struct CloseOnShard {
    request: Close,
    /// The address of the connection that has sent the request, which stays open for the response.
    caller: String,
}

/// The result of a [`CloseOnShard`].
#[derive(Default, Serialize, Deserialize)]
struct ClosedOnShard {
    count: usize,
    /// The address and the user of the last closed connection.
    client: String,
}

pub(super) fn register(messaging: &Rc<Messaging>) {
    serve(messaging, Some(Access::Describe), list);
    serve(messaging, Some(Access::Alter), close);
    serve(messaging, Some(Access::Describe), top::of_cluster);
    serve_peers(messaging, top::of_node);
    serve_peers(messaging, list_on_shard);
    serve_peers(messaging, close_on_shard);
}

async fn list(call: &Call, filter: List) -> Reply<Page<Connection>> {
    let context = &call.caller.context;
    let after =
        filter.after.as_deref().map(|id| parse_id(id).ok_or_else(|| invalid("The position is invalid.")));
    let (after, mut items, mut missing) = (after.transpose()?, Vec::new(), fenced_nodes(context));
    // The shards take turns, because each could fill the page. A node of 0.1.0 needs a call to each of them.
    let includes_later_shards = NODE_WIDE_CALLS.is_open(&context.shard.image());
    let mut shards = rpc::live_shards(context);
    shards.retain(|shard| after.is_none_or(|(last, _)| *shard >= last));
    if includes_later_shards {
        shards.dedup_by_key(|shard| shard.node);
    }
    for shard in shards {
        if missing.contains(&shard.node.0) || items.len() == CONNECTIONS_PER_PAGE {
            continue;
        }
        let first =
            after.filter(|(last, _)| *last == shard).map_or(0, |(_, number)| number.saturating_add(1));
        let count = CONNECTIONS_PER_PAGE - items.len();
        let request = ListOnShard { filter: filter.clone(), first, count, includes_later_shards };
        if let Ok(Ok(rows)) =
            reactor::timeout(CONNECTIONS_TIMEOUT, operations::call(context, shard, &request)).await
        {
            items.extend(rows);
        } else {
            missing.insert(shard.node.0);
        }
    }
    let next = items.get(CONNECTIONS_PER_PAGE - 1).map(|last: &Connection| last.id.clone());
    Ok(Page { items, next, missing_nodes: missing.into_iter().collect() })
}

async fn list_on_shard(call: &Call, request: ListOnShard) -> Reply<Vec<Connection>> {
    let (context, ListOnShard { filter, first: mut next, count, includes_later_shards }) =
        (&call.caller.context, request);
    let (text, mut rows) = (filter.text.as_deref().unwrap_or_default().to_lowercase(), Vec::new());
    while rows.len() < count
        && let Some(found) = context.connections.describe_from(next)
    {
        let number = found.peer.connection;
        next = number + 1;
        let (row, report) = (describe(context, &found), report::local_connection(&call.messaging, number));
        let is_named =
            row.id == text || report.as_ref().is_some_and(|it| it.name.eq_ignore_ascii_case(&text));
        let has_text =
            [&row.address, &row.user, &row.client_id].iter().any(|it| it.to_lowercase().contains(&text));
        if (is_named || has_text)
            && filter.protocol.as_ref().is_none_or(|protocol| row.protocol == *protocol)
            && filter.vhost.as_ref().is_none_or(|vhost| report.as_ref().is_some_and(|it| it.vhost == *vhost))
        {
            rows.push(Connection { session: report.map(|report| session(report, is_named)), ..row });
        }
        reactor::yield_if_needed().await;
    }
    let here = context.address();
    for shard in (here.shard.0 + 1..context.mesh.shards()).map(ShardId) {
        if !includes_later_shards || rows.len() == count {
            break;
        }
        let count = count - rows.len();
        let request = ListOnShard { filter: filter.clone(), first: 0, count, includes_later_shards: false };
        rows.extend(operations::call(context, ShardAddress::new(here.node, shard), &request).await?);
    }
    Ok(rows)
}

async fn close(call: &Call, request: Close) -> Reply<Closed> {
    if request.reason.len() > CLOSE_REASON_BYTES_MAX {
        return Err(invalid(format!("The reason can have at most {CLOSE_REASON_BYTES_MAX} bytes.")));
    }
    let on_shard = CloseOnShard { request, caller: address_text(call.caller.session.address) };
    match &on_shard.request.selector {
        Selector::Id(id) => close_one(call, id, &on_shard).await,
        Selector::User(user) => close_of_user(call, user, &on_shard).await,
    }
}

async fn close_one(call: &Call, id: &str, request: &CloseOnShard) -> Reply<Closed> {
    let context = &call.caller.context;
    let unknown = || not_found("no open connection has this ID; see `corelane connection list`");
    let (shard, _) = parse_id(id).ok_or_else(unknown)?;
    if fenced_nodes(context).contains(&shard.node.0) {
        return Err(CommandError::new(
            ErrorCode::BrokerNotAvailable,
            format!("Node {} is down.", shard.node.0),
        ));
    }
    if !rpc::live_shards(context).contains(&shard) {
        return Err(unknown());
    }
    let ClosedOnShard { count, client } = operations::call(context, shard, request).await?;
    if count == 0 {
        return Err(unknown());
    }
    audit::done(&call.caller.session, "closed", Subject::Connection, &client);
    Ok(Closed { closed: count, missing_nodes: Vec::new() })
}

async fn close_of_user(call: &Call, user: &str, request: &CloseOnShard) -> Reply<Closed> {
    let context = &call.caller.context;
    let (mut closed, mut failure) = (0, None);
    for (_, reply) in operations::gather_shards(context, request).await {
        match reply {
            Ok(on_shard) => closed += on_shard.count,
            Err(error) => failure = Some(error),
        }
    }
    if closed > 0 {
        audit::done(&call.caller.session, "closed", Subject::Connection, &format!("all of {user}"));
    }
    if let Some(error) = failure {
        return Err(error);
    }
    if closed == 0 {
        require_known(call, user, false).await?;
    }
    Ok(Closed { closed, missing_nodes: fenced_nodes(context).into_iter().collect() })
}

async fn close_on_shard(call: &Call, CloseOnShard { request, caller }: CloseOnShard) -> Reply<ClosedOnShard> {
    let (context, mut closed, mut next) = (&call.caller.context, ClosedOnShard::default(), 0);
    while let Some(found) = context.connections.describe_from(next) {
        let number = found.peer.connection;
        next = number + 1;
        let row = describe(context, &found);
        let is_selected = match &request.selector {
            Selector::Id(id) => row.id == *id,
            Selector::User(user) => is_connection_of(context, &found, user),
        };
        if is_selected && row.address != caller {
            // As for a disabled user, a protocol that can send a reason closes its connection itself.
            if !call.messaging.stats.close_connection(number, &request.reason) {
                context.connections.close(number);
            }
            closed =
                ClosedOnShard { count: closed.count + 1, client: format!("{} of {}", row.address, row.user) };
        }
        reactor::yield_if_needed().await;
    }
    Ok(closed)
}

/// Describes the part of a connection that all protocols have.
fn describe(context: &Context, connection: &ConnectionInfo) -> Connection {
    let (peer, session) = (&connection.peer, connection.peer.session.borrow());
    let listener = &context.config.listeners[session.listener.0];
    Connection {
        id: format_id(context.address(), peer),
        node: context.address().node.0,
        protocol: listener.protocol.service().name().to_owned(),
        address: address_text(session.address),
        listener: listener.name.clone(),
        tls: listener.protocol.has_tls(),
        user: session.principal.user().filter(|_| connection.is_authenticated).unwrap_or_default().to_owned(),
        client_id: peer.client_id.get().map_or("", |id| id).to_owned(),
        age_ms: peer.opened.elapsed().as_millis() as u64,
        idle_ms: connection.idle_for.as_millis() as u64,
        traffic_bytes: connection.transferred_bytes,
        in_byte_rate: Some(connection.rates.in_byte_rate),
        out_byte_rate: Some(connection.rates.out_byte_rate),
        throttled_percent: Some(connection.rates.throttled_percent),
        session: None,
    }
}

fn session(report: ConnectionReport, with_channels: bool) -> Session {
    let property = |name: &str| match table::find(&report.client_properties, name) {
        Some(ValueView::String(text)) => {
            Some(String::from_utf8_lossy(&text[..text.len().min(PROPERTY_BYTES_MAX)]).into_owned())
        }
        _ => None,
    };
    let (channel_max, _, heartbeat_seconds) = report.tuning;
    // An AMQP 0-9-1 client chooses its own properties.
    let protocol = property("protocol").filter(|name| channel_max == 0 || name == AMQP_1_0_PROTOCOL);
    let is_mqtt = protocol.as_ref().is_some_and(|name| name.starts_with("MQTT"));
    Session {
        protocol_version: protocol.unwrap_or_else(|| "AMQP 0-9-1".to_owned()),
        product: property("product"),
        blocked: report.is_blocked,
        heartbeat_seconds,
        channels: report.channels.len(),
        unacked: (!is_mqtt).then(|| report.channels.iter().map(|channel| channel.unacknowledged).sum()),
        channel_details: with_channels.then(|| report.channels.iter().map(channel).collect()),
        vhost: report.vhost,
        connection: report.name,
    }
}

fn channel(report: &ChannelReport) -> Channel {
    Channel {
        channel: report.number,
        consumers: report.consumers,
        prefetch: report.prefetch.0,
        unacked: report.unacknowledged,
        unconfirmed: report.unconfirmed,
        confirm: report.has_confirms,
        transactional: report.is_transactional,
    }
}

fn fenced_nodes(context: &Context) -> BTreeSet<i32> {
    let image = context.shard.image();
    image
        .nodes()
        .filter(|node| node.is_fenced && node.id != image.local_node())
        .map(|node| node.id.0)
        .collect()
}

fn address_text(address: SocketAddr) -> String {
    SocketAddr::new(address.ip().to_canonical(), address.port()).to_string()
}

fn format_id(shard: ShardAddress, peer: &Peer) -> String {
    format!("{}-{}-{}-{}", shard.node.0, shard.shard.0, peer.connection, peer.address().port())
}

/// Returns the shard and the number in the ID of a connection.
fn parse_id(id: &str) -> Option<(ShardAddress, u64)> {
    let mut parts = id.split('-');
    let shard = ShardAddress::new(NodeId(parts.next()?.parse().ok()?), ShardId(parts.next()?.parse().ok()?));
    Some((shard, parts.next()?.parse().ok()?))
}
