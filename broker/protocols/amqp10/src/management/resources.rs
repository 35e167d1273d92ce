//! Routes management requests, and serves the ones for queues and exchanges.

use broker_messaging::declare;
use broker_messaging::stats::node_name;
use broker_metadata::image::MetadataImage;
use broker_metadata::messaging::arguments::Subject;
use broker_metadata::messaging::queue::{QueueDefinition, QueueStorage, QueueType};
use wire::amqp::method::{ExchangeDeclare, ExchangeDelete, QueueDeclare, QueueDeclareOk, QueueDelete};
use wire::amqp::{ReplyCode, Table};
use wire::kafka::Str;
use wire_amqp10::{Sections, Value, condition, put_map};

use super::bindings;
use super::request::{Fields, Rejection, Response, Result, decode_name, put_fields};
use crate::failure::Failure;
use crate::peer::Peer;

pub(super) async fn serve(peer: &Peer, request: &Sections<'_>) -> Result {
    let (messaging, client) = (&peer.messaging, &peer.client);
    let (method, target) = (request.subject().unwrap_or_default(), request.to().unwrap_or_default());
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let segments: Vec<_> = path.splitn(5, '/').collect();
    match (method, &segments[..]) {
        ("GET", ["", "queues", name]) => get_queue(peer, decode_name(name)?).await,
        ("PUT", ["", "queues", name]) => put_queue(peer, decode_name(name)?, request).await,
        ("DELETE", ["", "queues", name]) => {
            let request = QueueDelete { queue: decode_name(name)?, ..QueueDelete::default() };
            Ok(message_count(declare::delete_queue(messaging, client, request).await?))
        }
        ("DELETE", ["", "queues", name, "messages"]) => {
            Ok(message_count(declare::purge_queue(messaging, client, &decode_name(name)?).await?))
        }
        ("PUT", ["", "exchanges", name]) => put_exchange(peer, decode_name(name)?, request).await,
        ("DELETE", ["", "exchanges", name]) => {
            let name = decode_name(name)?;
            let request = ExchangeDelete { exchange: name.clone(), ..ExchangeDelete::default() };
            let deleted = declare::delete_exchange(messaging, client, request).await;
            deleted.map(|()| Response::no_content()).map_err(|error| Rejection::of_change(&name, error))
        }
        ("GET", ["", "bindings"]) => bindings::list(peer, query).await,
        ("POST", ["", "bindings"]) => bindings::create(peer, request).await,
        ("DELETE", ["", "bindings", location]) => bindings::delete(peer, location).await,
        ("PUT", ["", "auth", "tokens"]) => put_token(peer, request).await,
        _ => Err(Rejection::bad_request(format!("unknown management request '{method} {path}'"))),
    }
}

async fn put_token(peer: &Peer, request: &Sections<'_>) -> Result {
    let token = match request.body_value() {
        _ if !peer.client.user.has_scopes() => {
            return Err(Rejection::bad_request("the connection has not logged in with a token"));
        }
        Ok(Value::Binary(token)) => token,
        Ok(Value::String(token)) => token.as_bytes(),
        _ => return Err(Rejection::bad_request("the body must be the token, as a binary value")),
    };
    match peer.gateway.refresh_token(&peer.client, &peer.info.peer, token).await {
        Ok(()) => Ok(Response::no_content()),
        Err(error) => {
            peer.fail(Failure::connection(condition::UNAUTHORIZED_ACCESS, error.reason.clone()));
            Err(Rejection::Denied(error.reason))
        }
    }
}

async fn get_queue(peer: &Peer, name: Str) -> Result {
    match declare::inspect_queue(&peer.messaging, &peer.client, &name).await {
        Err(error) if error.code == ReplyCode::NotFound => {
            Err(Rejection::Status(404, format!("{} not found", Subject::queue(&peer.client.vhost, &name))))
        }
        counts => Ok(describe_queue(peer, 200, &counts?)),
    }
}

async fn put_queue(peer: &Peer, name: Str, request: &Sections<'_>) -> Result {
    if name.is_empty() {
        return Err(Rejection::bad_request("a queue needs a name"));
    }
    let fields = Fields::of(request, &["durable", "exclusive", "auto_delete"])?;
    let request = QueueDeclare {
        queue: name.clone(),
        durable: fields.flag("durable", true)?,
        exclusive: fields.flag("exclusive", false)?,
        auto_delete: fields.flag("auto_delete", false)?,
        arguments: fields.arguments()?,
        ..QueueDeclare::default()
    };
    let is_new = peer.messaging.topology().queue(&peer.client.vhost, &name).is_none();
    match declare::declare_queue(&peer.messaging, &peer.client, request).await {
        Ok(counts) => Ok(describe_queue(peer, if is_new { 201 } else { 200 }, &counts)),
        Err(error) => Err(Rejection::of_change(&name, error)),
    }
}

async fn put_exchange(peer: &Peer, name: Str, request: &Sections<'_>) -> Result {
    let fields = Fields::of(request, &["type", "durable", "auto_delete", "internal"])?;
    let request = ExchangeDeclare {
        exchange: name.clone(),
        kind: fields.name("type")?.unwrap_or_else(|| "direct".into()),
        durable: fields.flag("durable", true)?,
        auto_delete: fields.flag("auto_delete", false)?,
        internal: fields.flag("internal", false)?,
        arguments: fields.arguments()?,
        ..ExchangeDeclare::default()
    };
    let is_new = peer.messaging.topology().exchange(&peer.client.vhost, &name).is_none();
    match declare::declare_exchange(&peer.messaging, &peer.client, request).await {
        Ok(()) => Ok(Response::no_content()),
        Err(error) if is_new && error.code == ReplyCode::PreconditionFailed => Err(error.into()),
        Err(error) => Err(Rejection::of_change(&name, error)),
    }
}

/// Describes a queue with the exact types to which clients cast the fields. A direct reply-to address has no
/// definition, and appears as a transient classic queue.
fn describe_queue(peer: &Peer, status: u16, counts: &QueueDeclareOk) -> Response {
    let topology = peer.messaging.topology();
    let queue = topology.queue(&peer.client.vhost, &counts.queue);
    let nodes = queue.and_then(|queue| nodes_of(&topology.image, queue));
    let nodes = nodes.unwrap_or_else(|| vec![node_name(topology.image.local_node().0)]);
    let nodes: Vec<_> = nodes.iter().map(String::as_str).collect();
    let is_exclusive =
        queue.is_none_or(|it| matches!(it.storage, QueueStorage::Temporary { owner: Some(_), .. }));
    let fields = [
        ("name", Value::String(&counts.queue)),
        ("vhost", Value::String(&peer.client.vhost)),
        ("type", Value::String(queue.map_or(QueueType::Classic, |it| it.kind).name())),
        ("durable", Value::Bool(queue.is_some_and(|it| it.is_durable))),
        ("auto_delete", Value::Bool(queue.is_none_or(|it| it.is_auto_delete))),
        ("exclusive", Value::Bool(is_exclusive)),
        ("message_count", Value::Ulong(counts.message_count.into())),
        ("consumer_count", Value::Uint(counts.consumer_count)),
        ("leader", nodes.first().copied().map_or(Value::Null, Value::String)),
    ];
    let mut body = Vec::new();
    put_map(&mut body, &mut |map| {
        put_fields(map, &fields, queue.map_or(&Table::default(), |it| &it.arguments));
        map.value(Value::String("replicas")).strings(&nodes);
    });
    Response { status, body }
}

/// Returns the names of the nodes that hold a queue or its first partition, beginning with the leader.
fn nodes_of(image: &MetadataImage, queue: &QueueDefinition) -> Option<Vec<String>> {
    if let QueueStorage::Temporary { node, .. } = queue.storage {
        return Some(vec![node_name(node.0)]);
    }
    let partition = image.topic_by_id(&queue.topic()?)?.partition(0)?;
    let leader = image.live_leader(partition).map(|leader| leader.node);
    let followers =
        partition.replicas.iter().map(|replica| replica.node).filter(|node| Some(*node) != leader);
    Some(leader.into_iter().chain(followers).map(|node| node_name(node.0)).collect())
}

fn message_count(count: u32) -> Response {
    let mut body = Vec::new();
    put_map(&mut body, &mut |map| {
        map.value(Value::String("message_count")).value(Value::Ulong(count.into()));
    });
    Response { status: 200, body }
}
