//! `ShareFetch`: applies a member's acknowledgements, and long-polls the partitions of its session for records
//! to acquire. The acknowledgements are committed during the poll, and the response waits for both.
//!
//! The response lists only the partitions that have records, an error or acknowledgements. `min_bytes` and
//! `batch_size` are ignored: records are locked as soon as they are found, so the response does not wait for
//! more.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use broker_config::share_config::SharePriority;
use broker_features::queue::fetch::{FetchRequest, Fetched, fetch};
use broker_features::queue::sessions::{self, SessionUpdate, SessionView};
use broker_features::queue::{self, AcquireLimits, AcquiredRange, Delivery};
use broker_metadata::client_quotas::Quota;
use broker_metadata::view::TopicRef;
use broker_server::namespaces::{self, Charges, Subject};
use broker_server::net::outgoing::{self, Part};
use broker_server::throttle;
use broker_shard::PartitionId;
use futures_util::future::join;
use wire::kafka::share_fetch::{
    AcquiredRecords, PartitionData, ShareFetchRequest, ShareFetchResponse, ShareFetchableTopicResponse,
};
use wire::kafka::{ErrorCode, Records};

use super::acknowledgements::{Acknowledgements, explain};
use super::{
    CLOSING_EPOCH, NO_LEADER, OPENING_EPOCH, Rejection, admit, group_by_topic, park_or_grow, redirect,
};
use crate::handlers::brokers::AsBroker as _;
use crate::handlers::response::{Response, respond, throttle_ms};
use crate::handlers::{Context, IncomingRequest, RequestError};
use crate::limits;

/// The `share_acquire_mode` in which `max_records` is strict (KIP-1206).
const RECORD_LIMIT_MODE: i8 = 1;

/// Handles a `ShareFetch` request.
pub async fn handle(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    mut body: ShareFetchRequest,
) -> Result<Response, RequestError> {
    request.peer.is_producer.set(false);
    let timeout = Duration::from_millis(body.max_wait_ms.max(0) as u64);
    let (session, acknowledgements) = match update_session(context, request, &mut body).await {
        Ok(updated) => updated,
        Err(rejection) => {
            drop(body);
            return reject(context, request, rejection, timeout).await;
        }
    };
    let bytes = acknowledgements.retained_bytes() + session.partitions.len() * limits::PARKED_PARTITION_BYTES;
    // The session has changed, so the acknowledgements must be applied even if their client has left.
    let is_parked = park_or_grow(context, request, bytes).await.unwrap_or(false);
    let (request, is_closed) = (&*request, body.share_session_epoch == CLOSING_EPOCH);
    let caller = request.caller(context);
    let config = queue::resolve_config(context, &session.consumer.group);
    let is_throttled = !throttle::outstanding(context, Quota::ConsumerByteRate, &caller).await.is_zero();
    let parameters = FetchRequest {
        reach: context.reach(),
        limits: AcquireLimits {
            records_max: if is_closed || is_throttled { 0 } else { body.max_records.max(0) as u64 },
            completes_batches: body.share_acquire_mode != RECORD_LIMIT_MODE,
            bytes_max: limit_to_turn(context, &session, body.max_bytes.max(0) as usize),
            client: caller.key,
        },
        prefers_higher_partitions: config.priority == SharePriority::Partition,
        timeout: if is_parked { timeout } else { Duration::ZERO },
    };
    // The acknowledgements start first, because they can make records available.
    let (acknowledged, fetched) = join(
        acknowledgements.apply(context, request, &session, is_closed),
        fetch(&request.protocol.features, &caller, &session, &parameters),
    )
    .await;

    let bytes = fetched.iter().filter_map(|(_, result)| result.as_ref().ok()).map(Delivery::bytes).sum();
    let mut throttle = throttle::charge(context, Quota::ConsumerByteRate, &caller, bytes).await;
    let mut charges = Charges::new(Quota::ConsumerByteRate);
    for (id, result) in &fetched {
        if let Ok(delivery) = result {
            charges.add(context, Subject::Topic(TopicRef::Id(id.topic)), delivery.bytes());
        }
    }
    throttle = throttle.max(charges.apply(context).await);
    if !is_parked && bytes == 0 {
        throttle = throttle.max(limits::PARK_FAILED_THROTTLE);
    }
    let mut records = Vec::new();
    let body = ShareFetchResponse {
        throttle_time_ms: throttle_ms(throttle),
        acquisition_lock_timeout_ms: config.lock_duration_ms,
        ..build_response(context, request, fetched, acknowledged, &mut records)
    };
    let mut response = Response::encode_yielding(request.key, &request.header, body, &mut records).await;
    response.throttle = throttle;
    Ok(response)
}

/// Limits the size of a response to one turn of the consume rates of the session's namespaces.
fn limit_to_turn(context: &Context, session: &SessionView, bytes_max: usize) -> usize {
    if !namespaces::exist(context) {
        return bytes_max;
    }
    let topics = session.partitions.chunk_by(|a, b| a.topic == b.topic).map(|run| TopicRef::Id(run[0].topic));
    topics
        .filter_map(|topic| namespaces::turn_bytes(context, Quota::ConsumerByteRate, Subject::Topic(topic)))
        .fold(bytes_max, usize::min)
}

/// Validates the request, and opens, advances or closes its session. Takes the strings and lists out of `body`.
async fn update_session(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: &mut ShareFetchRequest,
) -> Result<(SessionView, Acknowledgements), Rejection> {
    let consumer = admit(context, request, body.group_id.take(), body.member_id.take(), &body.topics)?;
    if body.is_renew_ack && [body.max_bytes, body.min_bytes, body.max_records, body.max_wait_ms] != [0; 4] {
        return Err(Rejection::invalid(
            "with IsRenewAck, MaxBytes, MinBytes, MaxRecords and MaxWaitMs must be 0",
        ));
    }
    let mut update = SessionUpdate::default();
    for topic in &body.topics {
        let indexes = topic.partitions.iter().map(|partition| partition.partition_index);
        update.added.extend(indexes.map(|index| PartitionId { topic: topic.topic_id, index }));
    }
    for topic in std::mem::take(&mut body.forgotten_topics_data) {
        if update.forgotten.len() + topic.partitions.len() > limits::SHARE_SESSION_PARTITIONS_MAX {
            return Err(Rejection::invalid(
                "the request forgets more partitions than a share session can have",
            ));
        }
        update
            .forgotten
            .extend(topic.partitions.iter().map(|&index| PartitionId { topic: topic.topic_id, index }));
    }
    let acknowledgements =
        Acknowledgements::parse(std::mem::take(&mut body.topics), body.is_renew_ack).await.without_empty();
    let features = &request.protocol.features;
    let (caller, reach) = (request.caller(context), context.reach());
    let session = match body.share_session_epoch {
        OPENING_EPOCH if !acknowledgements.is_empty() => {
            return Err(Rejection::invalid(
                "a request that opens a share session cannot acknowledge records",
            ));
        }
        OPENING_EPOCH => sessions::open(features, &caller, reach, &consumer, &update).await,
        CLOSING_EPOCH => sessions::close(features, reach, consumer).await,
        epoch => sessions::advance(features, reach, consumer, epoch, Some(update)).await,
    };
    Ok((session?, acknowledgements))
}

/// Fails the whole request. Clients retry at once, so the response is delayed unless a retry can succeed.
async fn reject(
    context: &Context,
    request: &mut IncomingRequest,
    Rejection { code, message }: Rejection,
    timeout: Duration,
) -> Result<Response, RequestError> {
    let delay = match code {
        ErrorCode::ShareSessionNotFound | ErrorCode::InvalidShareSessionEpoch => Duration::ZERO,
        ErrorCode::ShareSessionLimitReached => timeout,
        _ => timeout.min(limits::QUEUE_ERROR_DELAY),
    };
    if !delay.is_zero() && park_or_grow(context, request, 0).await? {
        let _ = reactor::timeout(delay, request.peer.liveness.expedited()).await;
    }
    let (error_code, error_message) = (code.code(), Some(message.into()));
    respond(request, &ShareFetchResponse { error_code, error_message, ..Default::default() })
}

/// Builds the response. The records of its partitions are added to `external`.
fn build_response(
    context: &Context,
    request: &IncomingRequest,
    fetched: Fetched,
    acknowledged: Vec<(PartitionId, ErrorCode)>,
    external: &mut Vec<outgoing::Records>,
) -> ShareFetchResponse {
    let mut codes = BTreeMap::new();
    for (id, code) in acknowledged {
        // If a partition is listed twice, an error takes precedence.
        codes
            .entry(id)
            .and_modify(|first| *first = if code.is_error() { code } else { *first })
            .or_insert(code);
    }
    let mut results: Vec<_> =
        fetched.into_iter().map(|(id, result)| (id, result, codes.remove(&id))).collect();
    results.extend(codes.into_iter().map(|(id, code)| (id, Ok(Delivery::default()), Some(code))));
    let mut node_endpoints = Vec::new();
    let partitions = results.into_iter().map(|(id, result, acknowledge_code)| {
        let acknowledge_code = acknowledge_code.unwrap_or(ErrorCode::None);
        let cause = result.as_ref().err().copied();
        let (code, delivery) = (cause.map_or(ErrorCode::None, fetch_error_code), result.unwrap_or_default());
        let records = Records::External { len: delivery.bytes(), id: external.len() };
        let parts = delivery.batches.into_iter().map(Part::Memory).collect();
        external.push(outgoing::Records { parts, source: delivery.source });
        let mut leader = |code| redirect(context, request, id, code, &mut node_endpoints);
        let data = PartitionData {
            partition_index: id.index,
            error_code: code.code(),
            error_message: cause.filter(|cause| *cause != code).map(|cause| cause.text().into()),
            acknowledge_error_code: acknowledge_code.code(),
            acknowledge_error_message: explain(acknowledge_code),
            current_leader: leader(code).or_else(|| leader(acknowledge_code)).unwrap_or(NO_LEADER),
            records,
            acquired_records: delivery.acquired.iter().map(acquired_records).collect(),
        };
        (id, data)
    });
    let topic = |(topic_id, partitions)| ShareFetchableTopicResponse { topic_id, partitions };
    let responses = group_by_topic(partitions).into_iter().map(topic).collect();
    ShareFetchResponse { responses, node_endpoints, ..Default::default() }
}

/// Returns the code for a partition that cannot be fetched. The Java client treats every code that it does not
/// expect as fatal, so all other transient conditions become one that it retries.
fn fetch_error_code(cause: ErrorCode) -> ErrorCode {
    match cause {
        ErrorCode::TopicAuthorizationFailed
        | ErrorCode::UnknownTopicId
        | ErrorCode::UnknownTopicOrPartition
        | ErrorCode::KafkaStorageError
        | ErrorCode::CorruptMessage => cause,
        // The latter means a view, which has no queues.
        ErrorCode::GroupIdNotFound | ErrorCode::InvalidTopicException => ErrorCode::UnknownTopicOrPartition,
        _ => ErrorCode::NotLeaderOrFollower,
    }
}

fn acquired_records(range: &AcquiredRange) -> AcquiredRecords {
    AcquiredRecords {
        first_offset: range.offsets.start,
        last_offset: range.offsets.end - 1,
        delivery_count: range.delivery_count as i16,
    }
}
