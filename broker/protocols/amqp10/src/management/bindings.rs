//! The management requests for bindings.
//!
//! A binding's location is `/bindings/src=X;dstq=Q;key=K;args=HASH`, with `dste` for an exchange. Clients build it
//! themselves if there are no arguments, and otherwise take it from a listing.

use std::sync::Arc;

use broker_messaging::declare;
use broker_metadata::messaging::bindings::{Binding, Destination};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use wire::amqp::{Exception, ReplyCode, Table, Value as Field};
use wire::kafka::Str;
use wire_amqp10::{Sections, Value, put_list};

use super::request::{Fields, Rejection, Response, Result, decode_name, put_fields};
use crate::limits::MANAGEMENT_LISTING_BYTES_MAX;
use crate::peer::Peer;

/// All but the unreserved characters of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

pub(super) async fn create(peer: &Peer, request: &Sections<'_>) -> Result {
    let keys = ["source", "destination_queue", "destination_exchange", "binding_key"];
    let fields = Fields::of(request, &keys)?;
    let binding =
        Binding { arguments: fields.arguments()?, ..without_arguments(keys.map(|key| fields.name(key)))? };
    respond(declare::bind(&peer.messaging, &peer.client, binding).await)
}

pub(super) async fn delete(peer: &Peer, location: &str) -> Result {
    let plain = parse(location, ';')?;
    let binding = match parameter(location, ';', "args").unwrap_or_default() {
        "" => plain,
        hash => match variants(peer, &plain).await?.into_iter().find(|(found, _)| found == hash) {
            Some((_, binding)) => Binding::clone(&binding),
            None => return Ok(Response::no_content()),
        },
    };
    respond(declare::unbind(&peer.messaging, &peer.client, binding).await)
}

pub(super) async fn list(peer: &Peer, query: &str) -> Result {
    let plain = parse(&query.replace('+', " "), '&')?;
    let (field, kind, destination) = match &plain.destination {
        Destination::Queue(name) => ("destination_queue", "dstq", name),
        Destination::Exchange(name) => ("destination_exchange", "dste", name),
    };
    let [from, to, key] =
        [&plain.source, destination, &plain.routing_key].map(|it| utf8_percent_encode(it, ESCAPED));
    let (bindings, mut body) = (variants(peer, &plain).await?, Vec::new());
    let is_temporary = kind == "dstq"
        && peer
            .messaging
            .topology()
            .queue(&peer.client.vhost, destination)
            .is_some_and(|it| it.topic().is_none());
    put_list(&mut body, &mut |list| {
        for (hash, binding) in &bindings {
            let location = format!("/bindings/src={from};{kind}={to};key={key};args={hash}");
            let fields = [
                ("source", Value::String(&plain.source)),
                (field, Value::String(destination)),
                ("binding_key", Value::String(&plain.routing_key)),
                ("location", Value::String(&location)),
            ];
            list.map(&mut |map| put_fields(map, &fields, &binding.arguments));
            // A temporary queue keeps every integer as a long, but clients find a binding only by its original types.
            if is_temporary && let Some(arguments) = with_narrow_integers(&binding.arguments) {
                list.map(&mut |map| put_fields(map, &fields, &arguments));
            }
        }
    });
    Ok(Response { status: 200, body })
}

/// Returns the bindings that differ from `plain` only in their arguments, each with the hash of its arguments.
async fn variants(peer: &Peer, plain: &Binding) -> Result<Vec<(String, Arc<Binding>)>> {
    peer.client.authorize_binding_key(&peer.messaging, &plain.source, &plain.routing_key)?;
    let (topology, mut found, mut bytes) = (peer.messaging.topology(), Vec::new(), 0);
    let Some(vhost) = topology.vhost(&peer.client.vhost) else { return Ok(found) };
    for binding in topology.bindings(vhost).flat_map(|all| all.with_destination(&plain.destination)) {
        if binding.source == plain.source && binding.routing_key == plain.routing_key {
            bytes += size_of::<Binding>() + binding.arguments.to_bytes().len();
            if bytes > MANAGEMENT_LISTING_BYTES_MAX {
                return Err(Rejection::bad_request("too many bindings have this key; use the HTTP API"));
            }
            found.push((binding.arguments_hash(), Arc::clone(binding)));
        }
        reactor::yield_if_needed().await;
    }
    Ok(found)
}

/// Converts each long that fits to an int. Returns `None` if that changes nothing.
fn with_narrow_integers(arguments: &Table) -> Option<Table> {
    let mut narrow = arguments.clone();
    for (_, value) in &mut narrow.0 {
        if let Some(Ok(number)) = value.as_integer().map(i32::try_from) {
            *value = Field::Int(number);
        }
    }
    (narrow != *arguments).then_some(narrow)
}

fn parse(text: &str, separator: char) -> Result<Binding> {
    without_arguments(
        ["src", "dstq", "dste", "key"]
            .map(|key| parameter(text, separator, key).map(decode_name).transpose()),
    )
}

fn parameter<'a>(text: &'a str, separator: char, key: &str) -> Option<&'a str> {
    text.split(separator).find_map(|pair| pair.strip_prefix(key)?.strip_prefix('='))
}

fn without_arguments([source, queue, exchange, key]: [Result<Option<Str>>; 4]) -> Result<Binding> {
    let (source, destination) = match (source?, queue?, exchange?) {
        (Some(source), Some(queue), None) => (source, Destination::Queue(queue)),
        (Some(source), None, Some(exchange)) => (source, Destination::Exchange(exchange)),
        _ => return Err(Rejection::bad_request("a binding needs a source and one destination")),
    };
    if source.is_empty() || destination == Destination::Exchange(Str::default()) {
        return Err(Rejection::Status(403, "the default exchange cannot have bindings".to_owned()));
    }
    Ok(Binding { source, destination, routing_key: key?.unwrap_or_default(), arguments: Table::default() })
}

/// As in RabbitMQ, a missing source or destination is a bad request.
fn respond(result: std::result::Result<(), Exception>) -> Result {
    match result {
        Ok(()) => Ok(Response::no_content()),
        Err(error) if error.code == ReplyCode::NotFound => Err(Rejection::bad_request(error.reason)),
        Err(error) => Err(error.into()),
    }
}
