//! Serves the users and permissions with which Apache's `rocketmq-proxy` checks its clients.
//!
//! After an error, the proxy keeps what it has fetched before. A user without access therefore gets a successful
//! response that has no body.

mod policies;

use broker_config::authorizer::USER_PREFIX;
use broker_config::rocketmq::PROXY_USERS;
use broker_metadata::access::audit::{self, Subject};
use broker_metadata::view::Resource;
use serde_json::json;
use tracing::warn;
use wire_rocketmq::response_code::NO_PERMISSION;

use super::json::respond;
use crate::client::Client;
use crate::limits::{OUTPUT_BYTES_MAX, POLICY_ENTRIES_MAX};
use crate::request::{Failure, Outcome, Request, Response};

const USER: Subject = Subject::Acl(Resource::User);

/// Serves `AUTH_GET_USER`. No user has the type `Super`, for which the proxy would skip the policies.
pub(super) fn user(request: &Request) -> Outcome<Response> {
    let (client, name) = (&*request.client, request.command.fields.text("username").unwrap_or_default());
    let Some(secret) = look_up(client, name)? else { return Ok(Response::default()) };
    audit::log_secret_read(&client.session(), name);
    Ok(respond(&json!({"username": name, "password": secret, "userType": "Normal", "userStatus": "enable"})))
}

/// Serves `AUTH_GET_ACL`.
pub(super) async fn acl(request: &mut Request) -> Outcome<Response> {
    let client = &*request.client;
    let subject = request.command.fields.text("subject").unwrap_or_default();
    let name = subject.strip_prefix(USER_PREFIX).unwrap_or_default();
    if look_up(client, name)?.is_none() {
        return Ok(Response::default());
    }
    audit::done(&client.session(), "read permissions", USER, name);
    let _permit = client.reserve_output(OUTPUT_BYTES_MAX).await?;
    request.permit.grow_for_large_response(&client.context().shard, client.key()).await;
    let image = client.context().shard.image();
    let Some(body) = policies::describe(&image, name).await else {
        if client.context().shard.log_limiter.allows() {
            warn!(
                user = name,
                limit = POLICY_ENTRIES_MAX,
                "user has too many permissions for the RocketMQ proxy"
            );
        }
        return Ok(Response::default());
    };
    Ok(Response::with_body(body))
}

/// Returns the secret key of a user who may be a client of the proxy.
///
/// # Errors
/// Fails with `NO_PERMISSION` unless the caller is a proxy that has signed its request.
fn look_up(client: &Client, name: &str) -> Outcome<Option<String>> {
    let (context, session) = (client.context(), client.session());
    let keys = context.security_for(client.peer()).access_keys.as_ref();
    let Some(keys) = keys.filter(|_| client.is_proxy()) else {
        audit::refused(&session, USER, "", &format!("an entry in {PROXY_USERS}"));
        let reason = format!("only the users in {PROXY_USERS} may read keys and permissions");
        return Err(Failure::new(NO_PERMISSION, reason));
    };
    let is_usable = !context.config.rocketmq.is_proxy(name) && !context.shard.image().is_disabled(name);
    let secret = keys.reveal(name).filter(|_| is_usable);
    if secret.is_none() {
        // An unknown access key may be a secret in the wrong field.
        audit::done(&session, "found no usable key", USER, if keys.contains(name) { name } else { "" });
    }
    Ok(secret)
}
