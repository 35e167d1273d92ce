//! Handler for `FindCoordinator`: returns the broker that coordinates a group or a transactional ID.
//!
//! The internal topics are created on first use.

use std::rc::Rc;

use broker_coordinator::partition_for;
use broker_metadata::session::ClientSoftware;
use broker_metadata::topic_name::{OFFSETS_TOPIC, TRANSACTIONS_TOPIC};
use broker_metadata::view::{Access, View};
use broker_server::net::connections::dismissal;
use broker_server::transactions::forward;
use wire::kafka::Str;
use wire::kafka::error_code::ErrorCode;
use wire::kafka::find_coordinator::{Coordinator, FindCoordinatorRequest, FindCoordinatorResponse};

use crate::handlers::brokers::AsBroker as _;
use crate::handlers::brokers::Broker;
use crate::handlers::response::{Response, respond, respond_yielding};
use crate::handlers::topics::auto_create;
use crate::handlers::{Context, IncomingRequest, RequestError, yielding};
use crate::limits;

const KEY_TYPE_GROUP: i8 = 0;
const KEY_TYPE_TRANSACTION: i8 = 1;
const KEY_TYPE_SHARE: i8 = 2;

/// Handles a `FindCoordinator` request.
pub async fn handle(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    mut body: FindCoordinatorRequest,
) -> Result<Response, RequestError> {
    context.check_not_isolated(&request.peer)?;
    let is_transactional = body.key_type == KEY_TYPE_TRANSACTION;
    if is_transactional {
        request.peer.is_producer.set(true);
    }
    let is_kafkajs = is_transactional && request.detect_kafkajs(context);
    let is_topic_missing = {
        let image = context.shard.image();
        match body.key_type {
            KEY_TYPE_GROUP => image.offsets_topic().is_none(),
            KEY_TYPE_TRANSACTION => image.transactions_topic().is_none(),
            _ => false,
        }
    };
    let should_create = is_topic_missing && is_any_key_authorized(context, request, &body).await;
    if should_create {
        create_internal_topic(context, request, &mut body).await;
    } else if is_kafkajs
        && !request.is_large()
        && is_any_key_authorized(context, request, &body).await
        && request.park(context, request.frame_bytes)
    {
        // Boxed to keep every connection's future small.
        Box::pin(dismissal::within_call(&request.peer, forward::await_coordinator(context, &body.key))).await;
    }
    let request = &*request;
    let ready = check_key_type(body.key_type);
    let coordinator = |key: Str| {
        let found = context
            .shard
            .with_view(&request.session, |view| authorize(view, body.key_type, &key))
            .and(ready)
            .and_then(|()| find(context, request, body.key_type, &key));
        coordinator(key, found)
    };
    if request.header.api_version >= 4 {
        let mut coordinators = Vec::with_capacity(body.coordinator_keys.len());
        for key in body.coordinator_keys {
            coordinators.push(coordinator(key));
            reactor::yield_if_needed().await;
        }
        return respond_yielding(request, FindCoordinatorResponse { coordinators, ..Default::default() })
            .await;
    }
    let found = coordinator(body.key);
    let body = FindCoordinatorResponse {
        error_code: found.error_code,
        error_message: if found.error_code == 0 { Some(Str::from("NONE")) } else { found.error_message },
        node_id: found.node_id,
        host: found.host,
        port: found.port,
        ..Default::default()
    };
    respond(request, &body)
}

type Failure = (ErrorCode, &'static str);

const NOT_AVAILABLE: Failure = (ErrorCode::CoordinatorNotAvailable, "The coordinator is not available.");

async fn is_any_key_authorized(
    context: &Context,
    request: &IncomingRequest,
    body: &FindCoordinatorRequest,
) -> bool {
    for key in body.coordinator_keys.iter().chain((request.header.api_version < 4).then_some(&body.key)) {
        let allowed =
            context.shard.with_view(&request.session, |view| authorize(view.unaudited(), body.key_type, key));
        if allowed.is_ok() {
            return true;
        }
        reactor::yield_if_needed().await;
    }
    false
}

/// Creates the internal topic for the request's key type.
///
/// The request is parked first and keeps only its keys, so that it does not block other requests. If it
/// cannot be parked, nothing is created and the client retries.
async fn create_internal_topic(
    context: &Context,
    request: &mut IncomingRequest,
    body: &mut FindCoordinatorRequest,
) {
    let parked_bytes = 2 * request.frame_bytes + body.coordinator_keys.len() * limits::PARKED_TOPIC_BYTES;
    if request.is_large() {
        body.key = body.key.detached();
        yielding::for_each(&mut body.coordinator_keys, |key| *key = key.detached()).await;
    }
    if request.park(context, parked_bytes) {
        let name = if body.key_type == KEY_TYPE_GROUP { OFFSETS_TOPIC } else { TRANSACTIONS_TOPIC };
        auto_create::ensure(context, &context.control, vec![Str::from_static(name)]).await;
    }
}

/// Checks that this key type is supported.
fn check_key_type(key_type: i8) -> Result<(), Failure> {
    match key_type {
        KEY_TYPE_GROUP | KEY_TYPE_TRANSACTION => Ok(()),
        // Only Kafka's own brokers look for it. Clients do not retry this error.
        KEY_TYPE_SHARE => Err((
            ErrorCode::UnsupportedVersion,
            "The share coordinator of this broker is internal and serves no Kafka API.",
        )),
        _ => Err((ErrorCode::InvalidRequest, "Unknown coordinator key type.")),
    }
}

fn find(context: &Context, request: &IncomingRequest, key_type: i8, key: &str) -> Result<Broker, Failure> {
    let image = context.shard.image();
    let topic = if key_type == KEY_TYPE_GROUP { image.offsets_topic() } else { image.transactions_topic() };
    let home =
        topic.and_then(|topic| topic.partition(partition_for(key, topic.partitions.len() as u32) as i32));
    let brokers = request.brokers();
    // When committing transactional offsets, librdkafka tries three times and then waits for a connection
    // event. If it is instead sent to a broker that returns `NOT_COORDINATOR`, it keeps retrying on a timer.
    // Closing its connections would make it hang in a different way.
    let would_hang = key_type == KEY_TYPE_GROUP
        && home.is_some()
        && request.session.software == ClientSoftware::Librdkafka
        && request.peer.is_producer.get()
        && image.transactions_topic().is_some();
    home.filter(|home| !context.may_be_replaced(home))
        .and_then(|home| brokers.leader_broker(&image, home))
        .or_else(|| would_hang.then(|| brokers.local_broker(&image, context.shard.index)))
        .ok_or(NOT_AVAILABLE)
}

fn authorize(view: View<'_>, key_type: i8, key: &str) -> Result<(), Failure> {
    let allowed = match key_type {
        KEY_TYPE_GROUP => view.authorize_group(key, Access::Describe),
        KEY_TYPE_TRANSACTION => view.authorize_transactional_id(key, Access::Describe),
        _ => view.authorize_cluster(Access::ClusterAction),
    };
    allowed.map_err(|denied| (denied.code, denied.message))
}

fn coordinator(key: Str, found: Result<Broker, Failure>) -> Coordinator {
    match found {
        Ok(Broker { id, host, port, .. }) => {
            Coordinator { key, node_id: id, host, port, error_code: 0, error_message: Some(Str::default()) }
        }
        Err((code, message)) => Coordinator {
            key,
            node_id: -1,
            host: Str::default(),
            port: -1,
            error_code: code.code(),
            error_message: Some(Str::from(message)),
        },
    }
}
