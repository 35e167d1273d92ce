//! Applies a document of definitions.
//!
//! The whole document is checked first. Applying it is not atomic, but can be repeated. As in RabbitMQ, queues and
//! exchanges that exist stay as they are, and the importing administrator needs no permissions in the virtual hosts.

use broker_messaging::auth::Client;
use broker_messaging::{admin, declare};
use futures_util::{StreamExt as _, stream};
use memchr::memmem;
use serde_json::json;
use wire::amqp::Exception;
use wire_text::Text;

use super::plan::{self, Change, Plan, Step};
use crate::api::{Call, users};
use crate::limits;
use crate::response::{Failure, Response, Result};

/// Imports definitions into the cluster, or into one virtual host.
///
/// As in RabbitMQ, the response is empty, unless the parameter `report=true` requests what was skipped, and
/// any warnings.
pub(in crate::api) async fn import(call: &Call<'_>, only: Option<&str>) -> Result {
    call.vhosts(only)?;
    let body = &call.request.body[..];
    let file =
        match call.request.content_type.as_deref().filter(|kind| kind.starts_with("multipart/form-data")) {
            Some(kind) => {
                form_file(kind, body).ok_or_else(|| Failure::bad_request("the form has no field 'file'"))?
            }
            None => body,
        };
    let document = Text::decode(file).checked().map_err(|error| Failure::bad_request(error.to_string()))?;
    let Plan { stages, skipped, warnings } = plan::read(call, &document, only).await?;
    for stage in stages {
        let mut results =
            stream::iter(stage).map(|step| run(call, step)).buffer_unordered(limits::IMPORT_CONCURRENCY);
        // Finish the stage after a failure, so that no change is abandoned in the middle.
        let mut outcome = Ok(());
        while let Some(result) = results.next().await {
            outcome = outcome.and(result);
            reactor::yield_if_needed().await;
        }
        outcome?;
    }
    if !call.request.flag("report") {
        return Ok(Response::no_content());
    }
    Ok(Response::json(&json!({ "skipped": {
        "password_hashes": skipped.password_hashes, "queues": skipped.queues, "bindings": skipped.bindings,
    }, "warnings": warnings })))
}

async fn run(call: &Call<'_>, Step { subject, vhost, change }: Step) -> Result<()> {
    apply(call, &vhost, change).await.map_err(|exception| {
        let failure = Failure::from(exception).about(&format!("the import is incomplete: {subject}"));
        if failure.status == 503 { failure } else { Failure::bad_request(failure.reason) }
    })
}

async fn apply(call: &Call<'_>, vhost: &str, change: Change) -> std::result::Result<(), Exception> {
    let messaging = call.messaging;
    // The session stays the user's own, so `x-source` still needs its Kafka ACL.
    let mut user = call.user.clone();
    user.is_superuser = true;
    let client = || Client::open(messaging, user, vhost, None);
    match change {
        Change::GlobalParameter(parameter) => parameter.store(call).await.map(drop),
        Change::User(name, password, tags) => {
            admin::put_user(messaging, call.user, &name, password, tags).await.map(drop)
        }
        Change::Vhost(attributes) => {
            admin::put_vhost(messaging, call.user, vhost, attributes).await.map(drop)
        }
        Change::Permissions(user, patterns) => users::grant(call, vhost, &user, patterns).await.map(drop),
        Change::TopicPermissions(user, topics) => {
            admin::set_topic_permissions(messaging, call.user, vhost, &user, Some(topics)).await.map(drop)
        }
        Change::Policy(policy) => admin::put_policy(messaging, call.user, vhost, policy).await.map(drop),
        Change::Exchange(request) => declare::declare_exchange(messaging, &*client()?, request).await,
        Change::Queue(request) => declare::declare_queue(messaging, &*client()?, request).await.map(drop),
        Change::Binding(binding) => declare::bind(messaging, &*client()?, binding).await,
    }
}

/// Returns the field `file` of a `multipart/form-data` body (RFC 7578).
fn form_file<'a>(content_type: &str, body: &'a [u8]) -> Option<&'a [u8]> {
    let boundary =
        content_type.split(';').find_map(|parameter| parameter.trim().strip_prefix("boundary="))?;
    let delimiter = format!("\r\n--{}", boundary.trim_matches('"'));
    let is_file = |headers: &str| {
        headers.split([';', '\r']).any(|it| ["name=\"file\"", "name=file"].contains(&it.trim()))
    };
    let mut start = 0;
    memmem::find_iter(body, &delimiter).chain([body.len()]).find_map(|end| {
        let part = &body[std::mem::replace(&mut start, end)..end];
        let (headers, rest) = part.split_at(memmem::find(part, b"\r\n\r\n")?);
        is_file(&String::from_utf8_lossy(headers)).then(|| &rest[4..])
    })
}
