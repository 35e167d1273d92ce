//! `Fetch`: long-polls partitions and returns at least one whole batch, without copying records into the
//! response. [`broker_server::read`] does the reading and waiting.
//!
//! A fetch releases its frame before it reads, even if it does not long-poll, because reads may wait for the
//! disk. It keeps a few hundred bytes per partition. If the `parked` pool cannot hold those, the fetch is
//! charged to working memory instead. It may have to wait for that memory, and then completes promptly with
//! whatever is available.

use std::rc::Rc;
use std::time::Duration;

use broker_metadata::client_quotas::Quota;
use broker_metadata::view::{Access, TopicRef};
use broker_server::net::outgoing::Records;
use broker_server::read::{PartitionRead, Rack, ReadItem, ReadRequest, ReadResult, read};
use broker_server::route::Leader;
use broker_server::throttle;
use broker_shard::partition::{Isolation, ReadOutcome};
use reactor::YieldBudget;
use wire::kafka::error_code::ErrorCode;
use wire::kafka::fetch::{
    EpochEndOffset, FetchRequest, FetchResponse, FetchableTopicResponse, LeaderIdAndEpoch, NodeEndpoint,
    PartitionData,
};

use super::fetch_sessions::{FetchKey, FetchPlan, FetchSessions, SessionMode, same_name};
use crate::handlers::brokers::{AsBroker as _, Broker};
use crate::handlers::response::{Response, throttle_ms};
use crate::handlers::{Context, IncomingRequest, RequestError};
use crate::limits;

/// The first version that gets fillers in place of hidden records. kafka-go, which uses version 10, would deliver
/// one as a record. An empty batch is no alternative, because it can make kafka-go start over at offset 1.
const FILLER_MIN_VERSION: i16 = 11;
/// How long a response without its filler is held back. kafka-go reconnects if an empty response below the high
/// watermark arrives before its own deadline, which it rounds down to the milliseconds of `max_wait_ms`.
const OMITTED_FILLER_DELAY: Duration = Duration::from_millis(2);
/// The first version that identifies topics by ID.
const TOPIC_ID_MIN_VERSION: i16 = 13;
/// The first version whose response includes a partition's current leader. The next constant is the first
/// that includes the leader's endpoint.
const CURRENT_LEADER_MIN_VERSION: i16 = 12;
const NODE_ENDPOINTS_MIN_VERSION: i16 = 16;

/// Handles a `Fetch` request.
pub async fn handle(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    body: FetchRequest,
) -> Result<Response, RequestError> {
    let version = request.header.api_version;
    let connection = request.peer.connection;
    request.peer.is_producer.set(false);
    let principal = &request.session.principal;
    let plan =
        FetchSessions::plan(&request.protocol.fetch_sessions, &body, version, connection, principal).await;
    let parameters = ReadRequest {
        reach: context.reach(),
        isolation: Isolation::from_wire(body.isolation_level),
        includes_hidden: body.include_hidden && may_read_hidden(context, request),
        includes_parked: body.include_parked || body.include_hidden,
        rack: Rack::lookup(context, &body.rack_id),
        bytes_min: body.min_bytes.max(0) as usize,
        bytes_max: body.max_bytes.max(0) as usize,
        timeout: Duration::from_millis(body.max_wait_ms.max(0) as u64),
    };
    drop_request(body).await;
    let mut plan = match plan {
        Ok(plan) => plan,
        Err(code) => {
            let rejected = FetchResponse { error_code: code.code(), ..Default::default() };
            return Ok(Response::encode(request.key, &request.header, &rejected, &mut []));
        }
    };
    let pending_throttle =
        throttle::outstanding(context, Quota::ConsumerByteRate, &request.caller(context)).await;
    if !pending_throttle.is_zero() {
        return Ok(throttled_response(request, plan, pending_throttle));
    }
    if park_or_grow(context, request, &mut plan).await.is_err() {
        return Ok(throttled_response(request, plan, Duration::ZERO));
    }
    let partitions = plan.partitions.iter().map(move |(key, spec)| PartitionRead {
        topic: if version >= TOPIC_ID_MIN_VERSION {
            TopicRef::Id(key.topic_id)
        } else {
            TopicRef::Name(&key.name)
        },
        index: key.partition,
        offset: spec.fetch_offset,
        bytes_max: spec.bytes_max.max(0) as usize,
        current_leader_epoch: spec.current_leader_epoch,
        last_fetched_epoch: spec.last_fetched_epoch,
    });
    let ReadResult { items, outcomes, throttle } =
        read(context, &request.caller(context), &request.permit, partitions, &parameters).await;
    if version < FILLER_MIN_VERSION
        && outcomes.iter().all(|outcome| outcome.is_filler)
        && !outcomes.is_empty()
    {
        Box::pin(reactor::sleep(OMITTED_FILLER_DELAY)).await;
    }
    let mut response = build_response(context, request, plan, &parameters, throttle, &items, outcomes).await;
    drop_in_chunks(items).await;
    response.throttle = throttle;
    Ok(response)
}

/// Returns whether the client may copy hidden records, which takes the same permission as querying them. Every link
/// asks for them in every fetch, so a denial is not audited.
fn may_read_hidden(context: &Context, request: &IncomingRequest) -> bool {
    let image = context.shard.image();
    image.view_for(&request.session).unaudited().authorize_cluster(Access::Describe).is_ok()
}

/// Drops a request incrementally, because it can name tens of thousands of topics.
async fn drop_request(body: FetchRequest) {
    drop_in_chunks(body.topics).await;
    drop_in_chunks(body.forgotten_topics_data).await;
}

/// Returns an empty response with the throttle time, for a client that has exceeded its quota on this or
/// another connection (KIP-219).
fn throttled_response(request: &IncomingRequest, mut plan: FetchPlan, throttle: Duration) -> Response {
    let session_id = if let SessionMode::Incremental(id) = plan.mode { id } else { 0 };
    if let Some(session) = plan.session.take() {
        request.protocol.fetch_sessions.borrow_mut().check_in(session_id, session);
    }
    let throttle_time_ms = throttle_ms(throttle);
    let body = FetchResponse { throttle_time_ms, session_id, ..Default::default() };
    let mut response = Response::encode(request.key, &request.header, &body, &mut []);
    response.throttle = throttle;
    response
}

/// Charges the per-partition state of a fetch: parks the request if possible, and otherwise reserves working
/// memory for it.
///
/// # Errors
/// Fails if the client disconnects while waiting for memory.
async fn park_or_grow(
    context: &Context,
    request: &mut IncomingRequest,
    plan: &mut FetchPlan,
) -> Result<(), RequestError> {
    // Topic names can be long, and so can the client ID, which is kept for the quota lookup.
    let client_bytes = request.header.client_id.as_ref().map_or(0, |name| name.len());
    let names_bytes = if request.is_large() { plan.names_bytes() + client_bytes } else { 0 };
    let bytes = plan.partitions.len() * limits::PARKED_PARTITION_BYTES + names_bytes;
    if !request.park(context, bytes) {
        // A session can have many more partitions than the request names, so the estimate may be too low.
        return request.grow(context, bytes).await;
    }
    if request.is_large() {
        plan.detach();
    }
    Ok(())
}

async fn build_response(
    context: &Context,
    request: &IncomingRequest,
    mut plan: FetchPlan,
    parameters: &ReadRequest,
    throttle: Duration,
    items: &[ReadItem],
    outcomes: Vec<ReadOutcome>,
) -> Response {
    let version = request.header.api_version;
    let mut external: Vec<Records> = Vec::with_capacity(outcomes.len());
    let mut partition_responses: Vec<PartitionData> = Vec::with_capacity(outcomes.len());
    let (mut node_endpoints, mut yield_budget) = (Vec::new(), YieldBudget::every(64));
    for ((key, _), (item, mut outcome)) in plan.partitions.iter().zip(items.iter().zip(outcomes)) {
        if outcome.is_filler && version < FILLER_MIN_VERSION {
            outcome.omit_records();
        }
        partition_responses.push(PartitionData {
            current_leader: item
                .leader()
                .filter(|_| version >= CURRENT_LEADER_MIN_VERSION)
                .and_then(|leader| redirect(context, request, leader, &mut node_endpoints))
                .unwrap_or_default(),
            preferred_read_replica: outcome
                .preferred_replica
                .zip(item.target.as_ref().ok())
                .and_then(|(node, (_, spec))| {
                    context.shard.image().broker_of_replica(&spec.id.topic, spec.id.index, node)
                })
                .unwrap_or(-1),
            ..partition_data(key, item, outcome, parameters.isolation, &mut external)
        });
        yield_budget.step().await;
    }
    let sessions = &request.protocol.fetch_sessions;
    let session_id = match plan.mode {
        SessionMode::Sessionless => 0,
        SessionMode::New => {
            let (connection, client) = (request.peer.connection, request.client_key(context));
            let user = &request.session.principal;
            FetchSessions::create(sessions, &plan, &partition_responses, version, connection, client, user)
                .await
        }
        SessionMode::Incremental(id) => id,
    };
    let mut session = plan.session.take();
    let mut responses: Vec<FetchableTopicResponse> = Vec::new();
    for ((key, _), data) in plan.partitions.iter().zip(partition_responses) {
        yield_budget.step().await;
        if session.as_mut().is_some_and(|session| !session.update_partition(key, &data)) {
            continue;
        }
        match responses.last_mut() {
            Some(last) if same_name(&last.topic, &key.name) && last.topic_id == key.topic_id => {
                last.partitions.push(data);
            }
            _ => responses.push(FetchableTopicResponse {
                topic: key.name.clone(),
                topic_id: key.topic_id,
                partitions: vec![data],
            }),
        }
    }
    let throttle_time_ms = throttle_ms(throttle);
    let body = FetchResponse {
        throttle_time_ms,
        session_id,
        responses,
        node_endpoints,
        includes_hidden: parameters.includes_hidden,
        ..Default::default()
    };
    let response = Response::encode_yielding(request.key, &request.header, body, &mut external).await;
    if let Some(session) = session {
        sessions.borrow_mut().check_in(session_id, session);
    }
    drop_in_chunks(external).await;
    drop_in_chunks(plan.partitions).await;
    response
}

/// Drops a list in chunks. With thousands of partitions the entries are no longer in the CPU cache, and
/// dropping all lists at once took milliseconds.
async fn drop_in_chunks<T>(mut list: Vec<T>) {
    while list.len() > limits::FETCH_ENTRIES_PER_YIELD {
        list.truncate(list.len() - limits::FETCH_ENTRIES_PER_YIELD);
        reactor::yield_if_needed().await;
    }
}

/// Returns the redirect to `leader`, and adds its broker to `endpoints` unless it is listed (KIP-951).
fn redirect(
    context: &Context,
    request: &IncomingRequest,
    leader: &Leader,
    endpoints: &mut Vec<NodeEndpoint>,
) -> Option<LeaderIdAndEpoch> {
    let Broker { id, host, port, rack } = request.brokers().redirect_to(&context.shard.image(), leader)?;
    if request.header.api_version >= NODE_ENDPOINTS_MIN_VERSION
        && endpoints.iter().all(|endpoint| endpoint.node_id != id)
    {
        endpoints.push(NodeEndpoint { node_id: id, host, port, rack });
    }
    Some(LeaderIdAndEpoch { leader_id: id, leader_epoch: leader.epoch.0 })
}

fn partition_data(
    key: &FetchKey,
    item: &ReadItem,
    outcome: ReadOutcome,
    isolation: Isolation,
    external: &mut Vec<Records>,
) -> PartitionData {
    let failed = outcome.error != ErrorCode::None;
    let diverging_epoch = outcome.diverging.map(|(epoch, end_offset)| EpochEndOffset { epoch, end_offset });
    let records = wire::kafka::Records::External { len: outcome.bytes, id: external.len() };
    let source = item.source(&outcome);
    external.push(Records { parts: outcome.parts, source });
    PartitionData {
        partition_index: key.partition,
        error_code: outcome.error.code(),
        high_watermark: outcome.high_watermark,
        last_stable_offset: outcome.last_stable_offset,
        log_start_offset: outcome.log_start_offset,
        diverging_epoch: diverging_epoch.unwrap_or_default(),
        aborted_transactions: (failed || isolation == Isolation::Committed).then(|| outcome.aborted.into()),
        records,
        ..Default::default()
    }
}
