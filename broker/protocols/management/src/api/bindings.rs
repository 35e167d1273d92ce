//! The endpoints for bindings. They also list an implicit binding from the default exchange to every queue.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use broker_messaging::declare;
use broker_metadata::messaging::bindings::{Binding, Destination};
use broker_metadata::messaging::vhost::Vhost;
use broker_server::yielding;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use wire::amqp::Table;
use wire::kafka::Str;

use super::exchanges::name_in_path;
use super::{Call, exchanges, queues};
use crate::document::{Object, short_string};
use crate::request::decode_form;
use crate::response::{Failure, Response, Result};
use crate::tables;

/// The characters that are escaped in a `properties_key`.
const ESCAPED_IN_KEY: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');
const ESCAPED_IN_PATH: &AsciiSet = &ESCAPED_IN_KEY.remove(b'~');

/// A destination in a path: its virtual host, `q` for a queue or `e` for an exchange, and its name.
type Target<'a> = [&'a str; 3];

/// Lists bindings. The parameter `declared_only`, an extension, omits the bindings of the default exchange.
pub(super) async fn list(call: &Call<'_>, vhost: Option<&str>) -> Result {
    let has_defaults = !call.request.flag("declared_only");
    let mut visible = Vec::new();
    for vhost in call.vhosts(vhost)? {
        let declared = call.topology.bindings(vhost).flat_map(|bindings| bindings.all().cloned());
        let defaults = has_defaults.then(|| defaults(call, vhost)).into_iter().flatten();
        let bindings = select_visible(call, vhost, defaults.chain(declared)).await;
        visible.extend(bindings.into_iter().map(|binding| (vhost, binding)));
    }
    call.listing
        .described(&visible, |(vhost, _)| (Some(vhost.name.as_str()), None), &|(vhost, it)| {
            describe(vhost, it)
        })
        .await
}

pub(super) async fn list_from(call: &Call<'_>, vhost: &str, source: &str) -> Result {
    let (vhost, exchange) = exchanges::find(call, vhost, source)?;
    let declared =
        call.topology.bindings(vhost).flat_map(|bindings| bindings.with_source(&exchange.name).cloned());
    let defaults = exchange.name.is_empty().then(|| defaults(call, vhost)).into_iter().flatten();
    let bindings = select_visible(call, vhost, defaults.chain(declared)).await;
    call.listing.described(&bindings, |_| (None, None), &|binding| describe(vhost, binding)).await
}

pub(super) async fn list_to(call: &Call<'_>, target @ [vhost, kind, name]: Target<'_>) -> Result {
    if kind == "q" {
        queues::find(call, vhost, name)?;
    } else {
        exchanges::find(call, vhost, name)?;
    }
    let (vhost, bindings) = to_target(call, target).await?;
    call.listing.all(bindings.iter().map(|binding| describe(vhost, binding))).await
}

pub(super) async fn list_between(call: &Call<'_>, source: &str, target: Target<'_>) -> Result {
    let (vhost, bindings) = to_target(call, target).await?;
    let between = bindings.iter().filter(|binding| binding.source == name_in_path(source));
    call.listing.all(between.map(|binding| describe(vhost, binding))).await
}

pub(super) async fn create(call: &Call<'_>, source: &str, target @ [vhost, _, name]: Target<'_>) -> Result {
    let client = call.client(vhost)?;
    let binding = parse(&call.body()?, short_string(name_in_path(source))?, destination(target)?)?;
    let [name, key] =
        [name, &properties_key(&binding)].map(|it| utf8_percent_encode(it, ESCAPED_IN_PATH).to_string());
    declare::bind(call.messaging, &client, binding).await?;
    Ok(Response { location: Some(format!("{name}/{key}")), ..Response::stored(true) })
}

pub(super) async fn get(call: &Call<'_>, source: &str, target: Target<'_>, key: &str) -> Result {
    let (vhost, binding) = find(call, source, target, key).await?;
    Ok(call.listing.one(describe(vhost, &binding)))
}

pub(super) async fn delete(call: &Call<'_>, source: &str, target: Target<'_>, key: &str) -> Result {
    let (vhost, binding) = find(call, source, target, key).await?;
    declare::unbind(call.messaging, &*call.client(&vhost.name)?, Arc::unwrap_or_clone(binding)).await?;
    Ok(Response::no_content())
}

pub(super) fn parse(object: &Object, source: Str, destination: Destination) -> Result<Binding> {
    let routing_key = short_string(object.text("routing_key")?.unwrap_or_default())?;
    Ok(Binding { source, destination, routing_key, arguments: object.table("arguments")? })
}

/// Returns a binding in the format of a definitions file.
pub(super) fn definition(vhost: &Vhost, binding: &Binding) -> Value {
    let (kind, destination) = match &binding.destination {
        Destination::Queue(name) => ("queue", name),
        Destination::Exchange(name) => ("exchange", name),
    };
    json!({
        "vhost": vhost.name.as_str(), "source": binding.source.as_str(), "destination": destination.as_str(),
        "destination_type": kind, "routing_key": binding.routing_key.as_str(),
        "arguments": tables::to_json(&binding.arguments),
    })
}

fn describe(vhost: &Vhost, binding: &Binding) -> Value {
    let mut item = definition(vhost, binding);
    item["properties_key"] = properties_key(binding).into();
    item
}

fn destination([_, kind, name]: Target<'_>) -> Result<Destination> {
    match kind {
        "q" => Ok(Destination::Queue(short_string(name)?)),
        "e" => Ok(Destination::Exchange(short_string(name_in_path(name))?)),
        _ => Err(Failure::not_found()),
    }
}

fn defaults<'a>(call: &'a Call<'_>, vhost: &'a Vhost) -> impl Iterator<Item = Arc<Binding>> {
    call.topology.queues(vhost).map(|queue| default_binding(&queue.name))
}

fn default_binding(queue: &Str) -> Arc<Binding> {
    let (destination, routing_key) = (Destination::Queue(queue.clone()), queue.clone());
    Arc::new(Binding { source: Str::default(), destination, routing_key, arguments: Table::default() })
}

async fn to_target<'a>(call: &'a Call<'_>, target: Target<'_>) -> Result<(&'a Vhost, Vec<Arc<Binding>>)> {
    let (vhost, destination) = (call.vhost(target[0])?, destination(target)?);
    let queue =
        call.topology.queue(&vhost.name, target[2]).filter(|_| matches!(destination, Destination::Queue(_)));
    let declared =
        call.topology.bindings(vhost).flat_map(|bindings| bindings.with_destination(&destination).cloned());
    let all = queue.map(|queue| default_binding(&queue.name)).into_iter().chain(declared);
    Ok((vhost, select_visible(call, vhost, all).await))
}

/// Returns the bindings whose ends the user may both see. The default binding of a queue reveals no other object.
async fn select_visible(
    call: &Call<'_>,
    vhost: &Vhost,
    bindings: impl Iterator<Item = Arc<Binding>>,
) -> Vec<Arc<Binding>> {
    let mut visible = Vec::new();
    yielding::for_each(bindings, |binding| {
        let shows_destination = match &binding.destination {
            Destination::Queue(name) => call.shows_queue(&vhost.name, name),
            Destination::Exchange(name) => call.shows_exchange(&vhost.name, name),
        };
        if shows_destination
            && (binding.source.is_empty() || call.shows_exchange(&vhost.name, &binding.source))
        {
            visible.push(binding);
        }
    })
    .await;
    visible
}

/// Finds a binding by its `properties_key`. A routing key without `%`, `+` or `~` need not be escaped in it.
async fn find<'a>(
    call: &'a Call<'_>,
    source: &str,
    target: Target<'_>,
    key: &str,
) -> Result<(&'a Vhost, Arc<Binding>)> {
    let (routing_key, hash) = key.split_once('~').unwrap_or((key, ""));
    let routing_key = decode_form(routing_key);
    let (vhost, bindings) = to_target(call, target).await?;
    let found = bindings.into_iter().find(|binding| {
        binding.source == name_in_path(source)
            && binding.routing_key == *routing_key
            && arguments_hash(&binding.arguments) == hash
    });
    Ok((vhost, found.ok_or_else(Failure::not_found)?))
}

/// Returns the text that identifies a binding among those with its source and destination.
fn properties_key(binding: &Binding) -> String {
    let key = utf8_percent_encode(&binding.routing_key, ESCAPED_IN_KEY).to_string().replace("%20", "+");
    let hash = arguments_hash(&binding.arguments);
    if hash.is_empty() && !key.is_empty() { key } else { format!("{key}~{hash}") }
}

/// Returns the FNV-1a hash of the arguments in name order, or an empty string if there are none.
fn arguments_hash(arguments: &Table) -> String {
    if arguments.0.is_empty() {
        return String::new();
    }
    let mut sorted = tables::to_json(arguments);
    sorted.sort_all_objects();
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    URL_SAFE_NO_PAD.encode(sorted.to_string().bytes().fold(0xcbf2_9ce4_8422_2325, step).to_be_bytes())
}
