//! Tells the names of users from misspellings.
//!
//! A name is known if it has credentials, a rule or a forward names it, or a client is connected under it. The holder
//! of a certificate or token can have none of these, so most commands accept any name with `--force`.

use broker_config::{did_you_mean, nearest};
use broker_controller::command::CommandError;
use broker_metadata::image::MetadataImage;
use broker_metadata::view::Access;
use broker_operations::access::CheckUser;
use broker_server::context::Context;
use broker_server::net::connections::ConnectionInfo;
use broker_server::operations::{Caller, Gathered, Reply, gather_shards};
use broker_server::yielding;
use serde_derive::{Deserialize, Serialize};

use super::decisions::Examined;
use crate::operations::{Call, not_found};

broker_operations::operations! {
    "access/connections": CountConnections => usize;
}

/// Counts the connections of a user to one shard.
#[derive(Serialize, Deserialize)]
struct CountConnections {
    user: String,
}

pub(super) fn register(context: &Context) {
    context.operations.serve_peers(count_on_shard);
}

pub(super) async fn check(call: &Call, request: CheckUser) -> Reply<()> {
    require_known(call, &request.user, request.may_force).await
}

/// Fails for an unknown name, unless the caller may not learn which users exist.
pub(in crate::operations) async fn require_known(call: &Call, name: &str, may_force: bool) -> Reply<()> {
    if !call.has(Access::Describe) || is_known(call, name).await? {
        return Ok(());
    }
    Err(unknown(call, name, may_force).await)
}

/// Fails if only a node that did not respond may know the name, from a connection.
pub(super) async fn is_known(call: &Call, name: &str) -> Reply<bool> {
    let user = Examined::new(call, name);
    let image = &user.topology.image;
    if user.has_credentials(call)
        || image.is_disabled(name)
        || image.grants(Some(name)).next().is_some()
        || image.acls().list(Some(&format!("User:{name}"))).next().is_some()
        || image.messaging().mentions_user(name)
    {
        return Ok(true);
    }
    let mut is_owner = false;
    yielding::for_each(image.scan_forwards(), |forward| {
        is_owner |=
            forward.is_some_and(|it| image.forward_owner(&it).is_some_and(|owner| owner.user == name));
    })
    .await;
    if is_owner {
        return Ok(true);
    }
    let connections = count_connections(call, name).await;
    Ok(connections.found > 0 || connections.complete()? > 0)
}

/// Returns the error for an unknown name. It suggests another name only to a caller that may list the users.
pub(super) async fn unknown(call: &Call, name: &str, may_force: bool) -> CommandError {
    let (image, access_keys) = (call.caller.context.shard.image(), call.access_keys());
    let mut similar = Vec::new();
    if call.has(Access::Describe) {
        yielding::for_each(listed_names(&image, &access_keys).chain(call.configured_users()), |candidate| {
            similar.extend(nearest(name, [candidate]));
        })
        .await;
    }
    let suggestion = did_you_mean(name, similar);
    let end = if suggestion.is_empty() { "." } else { suggestion.as_str() };
    let advice = if may_force { " For a certificate, a token or a future user, add --force." } else { "" };
    not_found(format!("User '{name:.255}' does not exist{end}{advice}"))
}

/// Returns the names that `access/list` reports, with repetitions.
pub(super) fn listed_names<'a>(
    image: &'a MetadataImage,
    access_keys: &'a [String],
) -> impl Iterator<Item = &'a str> {
    let stored = image.users().names().chain(image.messaging().users().map(|(name, _)| name));
    stored
        .map(|name| &**name)
        .chain(access_keys.iter().map(String::as_str))
        .chain(image.disabled_users())
        .chain(image.grants(None).map(|(user, ..)| user))
}

/// Counts the connections of a user in all protocols.
pub(super) async fn count_connections(call: &Call, name: &str) -> Gathered<usize> {
    let replies = gather_shards(&call.caller.context, &CountConnections { user: name.to_owned() }).await;
    Gathered::of_replies(&call.caller.context, replies).map(|counts| counts.into_iter().sum())
}

async fn count_on_shard(Caller { context, .. }: Caller, request: CountConnections) -> Reply<usize> {
    let (mut count, mut next) = (0, 0);
    while let Some(connection) = context.connections.describe_from(next) {
        next = connection.peer.connection + 1;
        count += usize::from(is_connection_of(&context, &connection, &request.user));
        reactor::yield_if_needed().await;
    }
    Ok(count)
}

/// Returns whether a connection has logged in as the user or the MQTT device `name`.
pub(in crate::operations) fn is_connection_of(
    context: &Context,
    connection: &ConnectionInfo,
    name: &str,
) -> bool {
    let (peer, session) = (&connection.peer, connection.peer.session.borrow());
    let user = session.principal.user();
    // The client ID of an MQTT device is the name in its certificate or token.
    let is_device = context.security_for(peer).mqtt.device_user.as_deref() == user;
    let has_name = user == Some(name) || (is_device && peer.client_id.get().is_some_and(|id| &**id == name));
    has_name && connection.is_authenticated
}
