//! The operations behind `corelane mqtt`.
//!
//! Listing sessions requires `Describe` on the cluster. All other operations require `Alter`, including the listing
//! of retained messages, because it reveals payloads regardless of topic permissions.

mod rules;
mod search;

use std::rc::{Rc, Weak};

use broker_controller::command::CommandError;
use broker_metadata::access::audit::{self, Subject};
use broker_metadata::topic_name::MQTT_RETAINED_TOPIC;
use broker_metadata::view::Access;
use broker_metrics::discards::{self, Reason};
use broker_server::join::join_all;
use broker_server::operations::{Feature, Reply, Request, invalid};
use futures_channel::oneshot;
use futures_util::future::LocalBoxFuture;
use serde_json::{Value, json};
use wire::kafka::ErrorCode;

use crate::limits::queue_limit;
use crate::protocol::{Listing, SessionName};
use crate::retained::{self, Page};
use crate::{Mqtt, Publication, SessionError, SessionSummary, Subscription};

/// The number of sessions in one response.
const LISTED_SESSIONS_MAX: u64 = 20_000;
/// The number of users that the error for an ambiguous client identifier names.
const NAMED_USERS_MAX: usize = 10;
/// The length to which a listing shortens payloads.
const PREVIEW_BYTES_MAX: usize = 256;

struct Admin(Weak<Mqtt>);

/// Registers the operations `mqtt/*` on this shard.
pub(crate) fn register(mqtt: &Rc<Mqtt>) {
    rules::register(&mqtt.messaging);
    mqtt.messaging.context.operations.register("mqtt", Rc::new(Admin(Rc::downgrade(mqtt))));
}

impl Feature for Admin {
    fn required_access(&self, action: &str) -> Option<Access> {
        Some(if matches!(action, "list-sessions" | "find-sessions" | "describe-session") {
            Access::Describe
        } else {
            Access::Alter
        })
    }

    fn serve(self: Rc<Self>, request: Request) -> LocalBoxFuture<'static, Reply> {
        Box::pin(async move {
            let mqtt = self.0.upgrade().ok_or(SessionError::Unavailable)?;
            if let Some(vhost) = request.body["vhost"].as_str()
                && mqtt.messaging.topology().vhost(vhost).is_none()
            {
                return Err(not_found(format!("The virtual host '{vhost}' does not exist.")));
            }
            match request.action.as_str() {
                "list-sessions" => list_sessions(&mqtt, &request).await,
                "find-sessions" => Ok(search::find(&mqtt, &request).await),
                "describe-session" => describe_session(&mqtt, &request).await,
                "delete-session" => delete_session(&mqtt, &request).await,
                "list-retained" => list_retained(&mqtt, &request).await,
                "clear-retained" => clear_retained(&mqtt, &request).await,
                _ => Err(request.unknown_action()),
            }
        })
    }

    fn serve_peer(self: Rc<Self>, request: Request) -> LocalBoxFuture<'static, Reply> {
        Box::pin(async move {
            let mqtt = self.0.upgrade().ok_or(SessionError::Unavailable)?;
            match request.action.as_str() {
                "find-sessions" => search::on_shard(&mqtt, &request).await,
                "vhosts" => Ok(search::vhosts_on_shard(&mqtt).await),
                _ => Err(request.unknown_action()),
            }
        })
    }
}

impl From<SessionError> for CommandError {
    fn from(error: SessionError) -> Self {
        Self::new(ErrorCode::CoordinatorNotAvailable, error.to_string())
    }
}

async fn list_sessions(mqtt: &Rc<Mqtt>, request: &Request) -> Reply {
    let count = request.body["count"].as_u64().unwrap_or(u64::MAX).min(LISTED_SESSIONS_MAX) as usize;
    let sessions = mqtt.list_sessions(listing_of(request), count + 1).await?;
    let (mut reply, mut rows) = (json!({ "has_more": sessions.len() > count }), Vec::new());
    for session in sessions.into_iter().take(count) {
        rows.push(session_row(mqtt, &session));
        reactor::yield_if_needed().await;
    }
    reply["rows"] = rows.into();
    Ok(reply)
}

async fn describe_session(mqtt: &Rc<Mqtt>, request: &Request) -> Reply {
    let session = find_session(mqtt, request).await?;
    let mut row = session_row(mqtt, &session);
    row["filters"] = session.subscriptions.iter().map(subscription_row).collect();
    Ok(row)
}

async fn delete_session(mqtt: &Rc<Mqtt>, request: &Request) -> Reply {
    let SessionSummary { key, user, .. } = find_session(mqtt, request).await?;
    let (vhost, client_id) = (request.text("vhost")?, request.text("client_id")?);
    if !mqtt.delete_session(SessionName { key: key.into(), user }).await? {
        return Err(no_session(vhost));
    }
    audit::done(&request.session, "deleted", Subject::MqttClientId, &audit::qualified(vhost, client_id));
    Ok(Value::Null)
}

/// Returns the session that a request names. It can omit the user unless several users have the client identifier.
async fn find_session(mqtt: &Rc<Mqtt>, request: &Request) -> Result<SessionSummary, CommandError> {
    let (vhost, client_id) = (request.text("vhost")?, request.text("client_id")?);
    let mut sessions = mqtt.list_sessions(listing_of(request), NAMED_USERS_MAX).await?;
    if sessions.len() > 1 {
        let users = sessions.iter().map(|session| session.user.as_str()).collect::<Vec<_>>().join(", ");
        return Err(invalid(format!(
            "Several users have a session with the client ID '{client_id}', including {users}; choose one with --user."
        )));
    }
    sessions.pop().ok_or_else(|| no_session(vhost))
}

fn listing_of(request: &Request) -> Listing {
    let [vhost, client_id, user] =
        ["vhost", "client_id", "user"].map(|field| request.body[field].as_str().map(str::to_owned));
    Listing { vhost, client_id, user, after: None }
}

async fn list_retained(mqtt: &Rc<Mqtt>, request: &Request) -> Reply {
    let page = read_page(mqtt, request).await?;
    let mut reply = json!({ "next": page.next });
    reply["rows"] = page.publications.iter().map(|publication| retained_row(publication)).collect();
    Ok(reply)
}

/// Deletes one page of retained messages, without notifying subscribers.
async fn clear_retained(mqtt: &Rc<Mqtt>, request: &Request) -> Reply {
    let page = read_page(mqtt, request).await?;
    let deletions = page.publications.iter().map(|publication| {
        let (sender, receiver) = oneshot::channel();
        retained::store(
            mqtt,
            retained::deletion_of(publication),
            "",
            None,
            Box::new(|is_stored| _ = sender.send(is_stored)),
        );
        receiver
    });
    if join_all(deletions).await.iter().any(|result| *result != Ok(true)) {
        return Err(retained_unavailable());
    }
    let filter = audit::qualified(request.text("vhost")?, request.text("filter")?);
    audit::done(&request.session, "purged", Subject::MqttTopic, &filter);
    for cleared in &page.publications {
        request.context.shard.discards.count(
            Reason::Purged,
            discards::Resource::mqtt(&cleared.origin.vhost),
            1,
        );
    }
    Ok(json!({ "cleared": page.publications.len(), "next": page.next }))
}

async fn read_page(mqtt: &Rc<Mqtt>, request: &Request) -> Result<Page, CommandError> {
    let filter = request.text("filter")?;
    if !wire_mqtt::topic::is_valid_filter(filter) {
        return Err(invalid(
            "The filter is invalid: + and # must be whole levels, and # must be the last one.",
        ));
    }
    // The first MQTT connection creates the topic.
    if request.context.shard.image().topic(MQTT_RETAINED_TOPIC).is_none() {
        return Ok(Page::default());
    }
    let after = request.body["after"].as_str().map(str::to_owned);
    retained::read(mqtt, request.text("vhost")?, filter, after).await.ok_or_else(retained_unavailable)
}

fn session_row(mqtt: &Mqtt, session: &SessionSummary) -> Value {
    let settings = &mqtt.messaging.context.shard.dynamic_settings().mqtt;
    let limits = [settings.session_queued_messages_max, settings.session_queued_bytes_max];
    let [messages_max, bytes_max] = limits.map(queue_limit);
    let percent = |used: u64, limit: Option<u64>| Some(100 * used / limit?);
    json!({
        "vhost": session.key.vhost,
        "client_id": session.key.client_id,
        "user": session.user,
        "state": if session.node.is_some() { "connected" } else { "offline" },
        "node": session.node,
        "persistent": session.expiry_s > 0,
        "expires_in_ms": remaining_ms(session.expires_at_ms),
        "subscriptions": session.subscriptions.len(),
        "queued": session.queued_messages,
        "size_bytes": session.queued_bytes,
        "queued_limit": messages_max,
        "size_limit_bytes": bytes_max,
        "percent_full": percent(session.queued_messages, messages_max).max(percent(session.queued_bytes, bytes_max)),
        "in_flight": session.in_flight_messages,
        "will": session.has_will,
    })
}

fn subscription_row(subscription: &Subscription) -> Value {
    json!({
        "filter": subscription.filter,
        "qos": subscription.qos as u8,
        "no_local": subscription.no_local,
        "retain_as_published": subscription.retain_as_published,
        "identifier": subscription.id,
    })
}

fn retained_row(publication: &Publication) -> Value {
    let payload = &publication.payload;
    json!({
        "topic": publication.topic,
        "qos": publication.qos as u8,
        "size_bytes": payload.len(),
        "expires_in_ms": remaining_ms(publication.expires_at_ms),
        "client_id": publication.origin.client_id,
        "preview": String::from_utf8_lossy(&payload[..payload.len().min(PREVIEW_BYTES_MAX)]),
    })
}

fn remaining_ms(deadline_ms: Option<i64>) -> Option<i64> {
    deadline_ms.map(|deadline_ms| (deadline_ms - reactor::wall_clock_ms()).max(0))
}

fn no_session(vhost: &str) -> CommandError {
    not_found(format!("The virtual host '{vhost}' has no such session; see `corelane mqtt session list`."))
}

fn not_found(message: String) -> CommandError {
    CommandError::new(ErrorCode::ResourceNotFound, message)
}

fn retained_unavailable() -> CommandError {
    let message = format!("The leader of {MQTT_RETAINED_TOPIC} is unavailable; see `corelane status`.");
    CommandError::new(ErrorCode::CoordinatorNotAvailable, message)
}
