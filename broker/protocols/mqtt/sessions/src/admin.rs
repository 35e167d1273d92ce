//! The operations behind `corelane mqtt`.
//!
//! Listing sessions requires `Describe` on the cluster. All other operations require `Alter`, including the listing
//! of retained messages, because it reveals payloads regardless of topic permissions.

mod rules;
mod search;

use std::rc::Rc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use broker_controller::command::CommandError;
use broker_metadata::access::audit::{self, Subject};
use broker_metadata::topic_name::MQTT_RETAINED_TOPIC;
use broker_metadata::view::Access;
use broker_metrics::discards::{self, Reason};
use broker_operations::mqtt::{
    self as api, ClearRetained, Cleared, DeleteSession, DescribeSession, ListRetained, ListSessions,
    RetainedMessage, RetainedMessages, RetainedSelector, Session, SessionSelector, SessionState, Sessions,
};
use broker_server::join::join_all;
use broker_server::operations::{Caller, Reply, invalid};
use futures_channel::oneshot;
use futures_util::future::LocalBoxFuture;
use wire::kafka::ErrorCode;

use crate::limits::queue_limit;
use crate::protocol::{Listing, SessionName};
use crate::retained::{self, Page};
use crate::{Mqtt, Publication, SessionError, SessionSummary, Subscription};

/// The number of sessions in one response.
const LISTED_SESSIONS_MAX: usize = 20_000;
/// The number of users that the error for an ambiguous client identifier names.
const NAMED_USERS_MAX: usize = 10;
/// The length to which a listing shortens payloads.
const PREVIEW_BYTES_MAX: usize = 256;
/// The length of the preview if a list names one topic.
const SINGLE_PREVIEW_BYTES_MAX: usize = 32 << 10;

/// Registers the operations `mqtt/*` on this shard.
pub(crate) fn register(mqtt: &Rc<Mqtt>) {
    rules::register(&mqtt.messaging);
    let operations = &mqtt.messaging.context.operations;
    operations.serve(Some(Access::Describe), bind(mqtt, list_sessions));
    operations.serve(Some(Access::Describe), bind(mqtt, describe_session));
    operations.serve(Some(Access::Describe), bind(mqtt, search::find));
    operations.serve(Some(Access::Alter), bind(mqtt, delete_session));
    operations.serve(Some(Access::Alter), bind(mqtt, list_retained));
    operations.serve(Some(Access::Alter), bind(mqtt, clear_retained));
    operations.serve_peers(bind(mqtt, search::find_on_shard));
    operations.serve_peers(bind(mqtt, search::list_vhosts_on_shard));
}

/// Passes `state` to a handler without keeping it alive, because it owns the context that owns the handler.
fn bind<S: 'static, O: 'static, R: 'static, H>(
    state: &Rc<S>,
    handler: H,
) -> impl Fn(Caller, O) -> LocalBoxFuture<'static, Reply<R>> + use<S, O, R, H>
where
    H: AsyncFn(&Rc<S>, Caller, O) -> Reply<R> + Copy + 'static,
{
    let state = Rc::downgrade(state);
    move |caller, request| {
        let state = state.upgrade().ok_or(SessionError::Unavailable);
        Box::pin(async move { handler(&state?, caller, request).await })
    }
}

impl From<SessionError> for CommandError {
    fn from(error: SessionError) -> Self {
        Self::new(ErrorCode::CoordinatorNotAvailable, error.to_string())
    }
}

async fn list_sessions(mqtt: &Rc<Mqtt>, _: Caller, request: ListSessions) -> Reply<Sessions> {
    let ListSessions { vhost, client_id, user, count } = request;
    check_vhost(mqtt, vhost.as_deref())?;
    let count = count.unwrap_or(usize::MAX).min(LISTED_SESSIONS_MAX);
    let sessions = mqtt.list_sessions(Listing { vhost, client_id, user, after: None }, count + 1).await?;
    let (has_more, mut rows) = (sessions.len() > count, Vec::new());
    for session in sessions.into_iter().take(count) {
        rows.push(session_row(mqtt, &session));
        reactor::yield_if_needed().await;
    }
    Ok(Sessions { rows, has_more })
}

async fn describe_session(mqtt: &Rc<Mqtt>, _: Caller, request: DescribeSession) -> Reply<Session> {
    let session = find_session(mqtt, &request.0).await?;
    let filters = Some(session.subscriptions.iter().map(subscription_row).collect());
    Ok(Session { filters, ..session_row(mqtt, &session) })
}

async fn delete_session(mqtt: &Rc<Mqtt>, caller: Caller, request: DeleteSession) -> Reply<()> {
    let SessionSummary { key, user, .. } = find_session(mqtt, &request.0).await?;
    let SessionSelector { vhost, client_id, .. } = &request.0;
    if !mqtt.delete_session(SessionName { key: key.into(), user }).await? {
        return Err(no_session(vhost));
    }
    audit::done(&caller.session, "deleted", Subject::MqttClientId, &audit::qualified(vhost, client_id));
    Ok(())
}

async fn find_session(mqtt: &Rc<Mqtt>, selector: &SessionSelector) -> Reply<SessionSummary> {
    let SessionSelector { vhost, client_id, user } = selector;
    check_vhost(mqtt, Some(vhost))?;
    let listing = Listing {
        vhost: Some(vhost.clone()),
        client_id: Some(client_id.clone()),
        user: user.clone(),
        after: None,
    };
    let mut sessions = mqtt.list_sessions(listing, NAMED_USERS_MAX).await?;
    if sessions.len() > 1 {
        let users = sessions.iter().map(|session| session.user.as_str()).collect::<Vec<_>>().join(", ");
        return Err(invalid(format!(
            "Several users have a session with the client ID '{client_id}', including {users}; choose one with --user."
        )));
    }
    sessions.pop().ok_or_else(|| no_session(vhost))
}

async fn list_retained(mqtt: &Rc<Mqtt>, _: Caller, request: ListRetained) -> Reply<RetainedMessages> {
    let page = read_page(mqtt, &request.0).await?;
    let rows =
        page.publications.iter().map(|publication| retained_row(publication, &request.0.filter)).collect();
    Ok(RetainedMessages { rows, next: page.next })
}

async fn clear_retained(mqtt: &Rc<Mqtt>, caller: Caller, request: ClearRetained) -> Reply<Cleared> {
    let page = read_page(mqtt, &request.0).await?;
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
    let filter = audit::qualified(&request.0.vhost, &request.0.filter);
    audit::done(&caller.session, "purged", Subject::MqttTopic, &filter);
    for cleared in &page.publications {
        caller.context.shard.discards.count(
            Reason::Purged,
            discards::Resource::mqtt(&cleared.origin.vhost),
            1,
        );
    }
    Ok(Cleared { cleared: page.publications.len(), next: page.next })
}

async fn read_page(mqtt: &Rc<Mqtt>, selector: &RetainedSelector) -> Reply<Page> {
    let RetainedSelector { vhost, filter, after } = selector;
    check_vhost(mqtt, Some(vhost))?;
    if !wire_mqtt::topic::is_valid_filter(filter) {
        return Err(invalid(
            "The filter is invalid: + and # must be whole levels, and # must be the last one.",
        ));
    }
    // The first MQTT connection creates the topic.
    if mqtt.messaging.context.shard.image().topic(MQTT_RETAINED_TOPIC).is_none() {
        return Ok(Page::default());
    }
    retained::read(mqtt, vhost, filter, after.clone()).await.ok_or_else(retained_unavailable)
}

/// Fails if a request names a virtual host that does not exist.
fn check_vhost(mqtt: &Mqtt, vhost: Option<&str>) -> Reply<()> {
    let missing = vhost.filter(|vhost| mqtt.messaging.topology().vhost(vhost).is_none());
    missing.map_or(Ok(()), |vhost| Err(not_found(format!("The virtual host '{vhost}' does not exist."))))
}

fn session_row(mqtt: &Mqtt, session: &SessionSummary) -> Session {
    let settings = &mqtt.messaging.context.shard.dynamic_settings().mqtt;
    let (messages_max, bytes_max) =
        (queue_limit(settings.session_queued_messages_max), session.queued_bytes_max);
    let percent = |used: u64, limit: Option<u64>| Some((100 * used / limit?).min(100));
    Session {
        vhost: session.key.vhost.clone(),
        client_id: session.key.client_id.clone(),
        user: session.user.clone(),
        state: if session.node.is_some() { SessionState::Connected } else { SessionState::Offline },
        node: session.node,
        persistent: session.expiry_s > 0,
        expires_in_ms: remaining_ms(session.expires_at_ms),
        subscriptions: session.subscriptions.len(),
        queued: session.queued_messages,
        size_bytes: session.queued_bytes,
        queued_limit: messages_max,
        size_limit_bytes: bytes_max,
        percent_full: percent(session.queued_messages, messages_max)
            .max(percent(session.queued_bytes, bytes_max)),
        in_flight: session.in_flight_messages,
        lag_seconds: session.oldest_age_ms / 1000,
        will: session.has_will,
        filters: None,
    }
}

fn subscription_row(subscription: &Subscription) -> api::Subscription {
    api::Subscription {
        filter: subscription.filter.clone(),
        qos: subscription.qos as u8,
        no_local: subscription.no_local,
        retain_as_published: subscription.retain_as_published,
        identifier: subscription.id,
    }
}

fn retained_row(publication: &Publication, filter: &str) -> RetainedMessage {
    let bytes_max = if filter.contains(['+', '#']) { PREVIEW_BYTES_MAX } else { SINGLE_PREVIEW_BYTES_MAX };
    let payload = &publication.payload;
    let preview = &payload[..payload.len().min(bytes_max)];
    RetainedMessage {
        topic: publication.topic.clone(),
        qos: publication.qos as u8,
        size_bytes: payload.len(),
        expires_in_ms: remaining_ms(publication.expires_at_ms),
        client_id: publication.origin.client_id.clone(),
        preview: String::from_utf8_lossy(preview).into_owned(),
        preview_base64: str::from_utf8(preview).is_err().then(|| BASE64_STANDARD.encode(preview)),
    }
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
