//! `Fetch`: long-polls partitions and returns at least one whole batch, without copying records into the
//! response.
//!
//! Each owning shard reads its partitions in request order, within the remaining byte limit. If there is too
//! little data, the owners wait until there is enough or `max_wait_ms` has passed, and reread only the
//! partitions that changed. This takes one mesh call if a single shard owns all partitions, and otherwise two
//! per shard.
//!
//! A client that has closed its side still gets a response, because it may be reading. It gets only what can
//! be read quickly, because most such clients are gone.
//!
//! A fetch releases its frame before it reads, even if it does not long-poll, because reads may wait for the
//! disk. It keeps a few hundred bytes per partition. If the parked account cannot hold those, the fetch is
//! charged to working memory instead. It may have to wait for that memory, and then completes promptly with
//! whatever is available.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use broker_model::ids::ShardId;
use broker_model::metadata::client_quotas::Quota;
use broker_model::metadata::view::{AccessError, Operation, PartitionAccess, TopicRef};
use broker_shard::fetching::{FetchLimits, FetchProgress, ReadAllowance};
use broker_shard::partition::{Isolation, RackReplica, ReadOutcome, ReadSpec};
use futures_channel::oneshot;
use futures_util::future::{Either, join_all, select};
use reactor::YieldBudget;
use reactor::resource::ClientKey;
use wire::kafka::error_code::ErrorCode;
use wire::kafka::fetch::{
    EpochEndOffset, FetchRequest, FetchResponse, FetchableTopicResponse, LeaderIdAndEpoch, NodeEndpoint,
    PartitionData,
};

use super::fetch_sessions::{FetchKey, FetchPlan, FetchSessions, FetchSpec, SessionMode, same_name};
use super::racks::Rack;
use crate::handlers::brokers::{Broker, Leader, RoutingError};
use crate::handlers::context::ClientLiveness;
use crate::handlers::response::{FetchCharge, RecordSource, Records, Response};
use crate::handlers::{Context, IncomingRequest, RequestError, throttle, yielding};
use crate::limits;

/// The first version whose response includes a partition's current leader. The next constant is the first
/// that includes the leader's endpoint.
const CURRENT_LEADER_MIN_VERSION: i16 = 12;
const NODE_ENDPOINTS_MIN_VERSION: i16 = 16;

/// One requested partition, resolved to its owning shard or to an error.
struct FetchItem {
    target: Result<(ShardId, ReadSpec), RoutingError>,
}

/// Handles a `Fetch` request.
pub async fn handle(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    body: FetchRequest,
) -> Result<Response, RequestError> {
    let version = request.header.api_version;
    let connection = request.peer.connection;
    request.peer.is_producer.set(false);
    let plan = FetchSessions::plan(&context.fetch_sessions, &body, version, connection).await;
    let FetchRequest { max_wait_ms, min_bytes, max_bytes, isolation_level, .. } = body;
    let isolation = Isolation::from_wire(isolation_level);
    let rack = Rack::lookup(context, &body.rack_id);
    drop_request(body).await;
    let mut plan = match plan {
        Ok(plan) => plan,
        Err(code) => {
            let rejected = FetchResponse { error_code: code.code(), ..Default::default() };
            return Ok(Response::encode(request.key, &request.header, &rejected, &mut []));
        }
    };
    let pending_throttle = throttle::outstanding(context, Quota::ConsumerByteRate, request).await;
    if !pending_throttle.is_zero() {
        return Ok(throttled_response(context, request, plan, pending_throttle));
    }
    let Some(charge) = charge_fetch_state(context, request, &mut plan).await else {
        return Ok(throttled_response(context, request, plan, Duration::ZERO));
    };
    let (mut items, acl_edition) = (Vec::with_capacity(plan.partitions.len()), context.shard.acl_edition());
    let (mut pace, reader) = (YieldBudget::every(32), request.client_key(context));
    for (key, spec) in &plan.partitions {
        items.push(resolve(context, (request, reader, rack.as_ref()), key, spec, isolation));
        pace.step().await;
    }
    let mut bytes_max = (max_bytes.max(0) as usize).min(context.config.network.fetch_max_bytes as usize);
    if let Some(quota) = throttle::client_quota(context, Quota::ConsumerByteRate, request) {
        // Limit the response to one second of quota, unless a single batch is larger.
        bytes_max = bytes_max.min(quota.rate as usize);
    }
    let mut fetch_limits = FetchLimits {
        bytes_min: (min_bytes.max(0) as usize).min(bytes_max),
        bytes_max,
        deadline: request.peer.deadline(Duration::from_millis(max_wait_ms.max(0) as u64)),
        cold_read_deadline: None,
    };
    let park_failed = matches!(charge, FetchCharge::Work(_));
    if park_failed {
        fetch_limits.deadline = reactor::now();
        fetch_limits.cold_read_deadline = Some(fetch_limits.deadline + limits::PARK_FAILED_READ_TIMEOUT);
    }
    let liveness = &request.peer.liveness;
    let read = {
        // Pin the future here. Passing it by value would store it twice in every connection's future.
        let reading = pin!(read_or_wait(context, liveness, &items, fetch_limits));
        liveness.timeout_after_close(limits::HALF_CLOSED_READ_TIMEOUT, reading).await
    };
    let mut outcomes = if let Some(read) = read { read } else { error_outcomes(&items).await };
    if acl_edition != context.shard.acl_edition() {
        Box::pin(reauthorize(context, request, &items, &mut outcomes)).await;
    }
    let bytes = outcomes.iter().map(|outcome| outcome.bytes).sum();
    let throttle = throttle::charge(context, Quota::ConsumerByteRate, request, bytes).await;
    let throttle =
        if park_failed && bytes == 0 { throttle.max(limits::PARK_FAILED_THROTTLE) } else { throttle };
    let mut response =
        build_response(context, request, plan, (isolation, throttle), (&items, outcomes)).await;
    drop_in_chunks(items).await;
    (response.throttle, response.fetch_charge) = (throttle, Some(charge));
    Ok(response)
}

/// Reauthorizes the results after ACLs changed during the wait, so that a client gets no records that arrived
/// after its permission was revoked.
async fn reauthorize(
    context: &Context,
    request: &IncomingRequest,
    items: &[FetchItem],
    outcomes: &mut [ReadOutcome],
) {
    let image = context.shard.image();
    let view = image.view_for(&request.session);
    yielding::for_each(items.iter().zip(outcomes), |(item, outcome)| {
        if let Ok((_, spec)) = &item.target
            && let Err(denied) = view.find(TopicRef::Id(spec.id.topic), Operation::Read)
        {
            // If the topic was deleted in the meantime, return a retriable error instead.
            *outcome = if denied == AccessError::TOPIC {
                ReadOutcome::failed(denied.code)
            } else {
                item.error_outcome()
            };
        }
    })
    .await;
}

/// Drops a request incrementally, because it can name tens of thousands of topics.
async fn drop_request(body: FetchRequest) {
    drop_in_chunks(body.topics).await;
    drop_in_chunks(body.forgotten_topics_data).await;
}

/// Returns an empty response with the throttle time, for a client that has exceeded its quota on this or
/// another connection (KIP-219).
fn throttled_response(
    context: &Context,
    request: &IncomingRequest,
    mut plan: FetchPlan,
    throttle: Duration,
) -> Response {
    let session_id = if let SessionMode::Incremental(id) = plan.mode { id } else { 0 };
    if let Some(session) = plan.session.take() {
        context.fetch_sessions.borrow_mut().check_in(session_id, session);
    }
    let throttle_time_ms = throttle::throttle_ms(throttle);
    let body = FetchResponse { throttle_time_ms, session_id, ..Default::default() };
    let mut response = Response::encode(request.key, &request.header, &body, &mut []);
    response.throttle = throttle;
    response
}

/// Charges the per-partition state of a fetch. If the request can be parked, it releases all its other
/// memory. Returns `None` if the client disconnects while waiting for memory.
async fn charge_fetch_state(
    context: &Context,
    request: &mut IncomingRequest,
    plan: &mut FetchPlan,
) -> Option<FetchCharge> {
    // Topic names can be long, and so can the client ID, which is kept for the quota lookup.
    let client_bytes = request.header.client_id.as_ref().map_or(0, |name| name.len());
    let names_bytes = if request.is_large() { plan.names_bytes() + client_bytes } else { 0 };
    let bytes = plan.partitions.len() * limits::PARKED_PARTITION_BYTES + names_bytes;
    if let Some(charge) = request.park(context, bytes) {
        if request.is_large() {
            plan.detach();
        }
        return Some(FetchCharge::Parked(charge));
    }
    // A session can have many more partitions than the request names, so the existing reservation may be too
    // small.
    if let Some(work) =
        request.permit.work.take().filter(|_| bytes <= request.frame_bytes * limits::WORK_PER_FRAME_BYTE)
    {
        return Some(FetchCharge::Work(work));
    }
    let work = context.shard.memory.work.reserve(request.client_key(context), bytes);
    request.wait_while_connected(work).await.ok().map(FetchCharge::Work)
}

fn resolve(
    context: &Context,
    (request, reader, rack): (&IncomingRequest, ClientKey, Option<&Rack>),
    key: &FetchKey,
    spec: &FetchSpec,
    isolation: Isolation,
) -> FetchItem {
    let by_id = request.header.api_version >= 13;
    let topic = if by_id { TopicRef::Id(key.topic_id) } else { TopicRef::Name(&key.name) };
    let requested = PartitionAccess { topic, index: key.partition, operation: Operation::Read };
    let rack_replica = rack.and_then(|rack| rack.select_replica(context, &request.session, requested));
    let target = rack_replica.map_or_else(
        || {
            context
                .resolve(&request.session, requested)
                .map(|target| (target.id, target.shard, RackReplica::None))
        },
        Ok,
    );
    let target = target.map(|(id, shard, rack_replica)| {
        let read = ReadSpec {
            isolation,
            id,
            rack_replica,
            fetch_offset: spec.fetch_offset,
            current_leader_epoch: spec.current_leader_epoch,
            last_fetched_epoch: spec.last_fetched_epoch,
            bytes_max: spec.bytes_max.max(0) as usize,
            reader,
        };
        (shard, read)
    });
    FetchItem { target }
}

/// Reads until the fetch is satisfied. If one shard owns all partitions, a single call reads and waits there.
/// Otherwise every owner reads first, and then each waits and streams the results of partitions that change.
async fn read_or_wait(
    context: &Rc<Context>,
    liveness: &ClientLiveness,
    items: &[FetchItem],
    fetch_limits: FetchLimits,
) -> Vec<ReadOutcome> {
    let mut shard_reads = group_by_shard(items).await;
    if let Some((shard, specs)) = sole_owner(items, &mut shard_reads) {
        drop(shard_reads);
        let _parked = context.shard.metrics.fetches_parked.enter();
        let (interrupt_tx, interrupt_rx) = oneshot::channel();
        let read = pin!(context.on_shard_cancelable(shard, move |owner| async move {
            owner.shard.long_poll(specs, fetch_limits, interrupt_rx).await
        }));
        let outcomes = match select(read, pin!(liveness.expedited())).await {
            Either::Left((outcomes, _)) => outcomes,
            Either::Right(((), read)) => {
                drop(interrupt_tx);
                read.await
            }
        };
        return if let Ok(outcomes) = outcomes { outcomes } else { error_outcomes(items).await };
    }
    let mut progress = read_all(context, items, &shard_reads, fetch_limits).await;
    if items.is_empty() || progress.is_satisfied(&fetch_limits) || reactor::now() >= fetch_limits.deadline {
        return progress.outcomes;
    }
    if !liveness.is_expedited() {
        wait_for_more(context, (liveness, shard_reads), &mut progress, fetch_limits).await;
        if progress.needs_reread() {
            let shard_reads = self::group_by_shard(items).await;
            return read_all(context, items, &shard_reads, fetch_limits).await.outcomes;
        }
        trim(&mut progress.outcomes, fetch_limits.bytes_max).await;
    }
    progress.outcomes
}

/// The part of a fetch that one shard serves: the indexes of its items and their read parameters.
#[derive(Default)]
struct ShardRead {
    indexes: Vec<usize>,
    specs: Vec<ReadSpec>,
}

type ShardReads = BTreeMap<ShardId, ShardRead>;

async fn group_by_shard(items: &[FetchItem]) -> ShardReads {
    let mut shard_reads = ShardReads::new();
    let mut pace = YieldBudget::every(64);
    for (index, item) in items.iter().enumerate() {
        if let Ok((shard, spec)) = &item.target {
            let shard_read = shard_reads.entry(*shard).or_default();
            shard_read.indexes.push(index);
            shard_read.specs.push(*spec);
        }
        pace.step().await;
    }
    shard_reads
}

/// Returns the shard that owns all items, if there is one, and takes its read parameters.
fn sole_owner(items: &[FetchItem], shard_reads: &mut ShardReads) -> Option<(ShardId, Vec<ReadSpec>)> {
    let mut owners = shard_reads.iter_mut().filter(|(_, shard_read)| shard_read.indexes.len() == items.len());
    owners.next().map(|(shard, shard_read)| (*shard, std::mem::take(&mut shard_read.specs)))
}

/// Returns the error outcomes for items that were not read.
async fn error_outcomes(items: &[FetchItem]) -> Vec<ReadOutcome> {
    let mut outcomes = Vec::with_capacity(items.len());
    for chunk in items.chunks(limits::FETCH_ENTRIES_PER_YIELD) {
        if !outcomes.is_empty() {
            reactor::yield_if_needed().await;
        }
        outcomes.extend(chunk.iter().map(FetchItem::error_outcome));
    }
    outcomes
}

/// Reads every item on its owning shard. The owners cannot see each other's results, so the combined result
/// is trimmed here in request order.
async fn read_all(
    context: &Rc<Context>,
    items: &[FetchItem],
    shard_reads: &ShardReads,
    fetch_limits: FetchLimits,
) -> FetchProgress {
    let outcomes = RefCell::new(error_outcomes(items).await);
    let allowance = fetch_limits.allowance();
    let reads = shard_reads.iter().map(|(shard, shard_read)| {
        let outcomes = &outcomes;
        async move {
            let specs = shard_read.specs.clone();
            let read = context.on_shard_cancelable(*shard, move |owner| async move {
                owner.shard.read_many(&specs, allowance).await
            });
            store_outcomes(outcomes, &shard_read.indexes, read.await.unwrap_or_default()).await;
        }
    });
    let mut all_reads = pin!(join_all(reads));
    while reactor::timeout(limits::RECORD_PIN_TIMEOUT, all_reads.as_mut()).await.is_err() {
        let mut pace = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
        for index in 0..items.len() {
            outcomes.borrow_mut()[index].release_records();
            pace.step().await;
        }
    }
    if outcomes.borrow().iter().any(ReadOutcome::needs_reread) {
        Box::pin(reread_released(context, shard_reads, &outcomes)).await;
    }
    let mut outcomes = outcomes.take();
    if shard_reads.len() > 1 {
        trim(&mut outcomes, fetch_limits.bytes_max).await;
    }
    FetchProgress::new(outcomes)
}

/// Stores one shard's results at their request indexes. Items of a stopped shard keep their error outcomes.
async fn store_outcomes(outcomes: &RefCell<Vec<ReadOutcome>>, indexes: &[usize], read: Vec<ReadOutcome>) {
    let mut pace = YieldBudget::every(64);
    for (index, outcome) in indexes.iter().zip(read) {
        outcomes.borrow_mut()[*index] = outcome;
        pace.step().await;
    }
}

/// Rereads records that were released while other shards were slow, omitting those that cannot be read
/// quickly.
async fn reread_released(
    context: &Rc<Context>,
    shard_reads: &ShardReads,
    outcomes: &RefCell<Vec<ReadOutcome>>,
) {
    let cold_read_deadline = Some(reactor::now() + limits::RECORD_PIN_TIMEOUT);
    let reads = shard_reads.iter().map(|(shard, shard_read)| async move {
        let needs_reread = |index: &usize| outcomes.borrow()[*index].needs_reread();
        let (indexes, specs): (Vec<usize>, Vec<ReadSpec>) = shard_read
            .indexes
            .iter()
            .copied()
            .zip(&shard_read.specs)
            .filter(|(index, _)| needs_reread(index))
            .unzip();
        let bytes = indexes.iter().map(|index| outcomes.borrow()[*index].bytes).sum();
        let allowance = ReadAllowance { bytes, has_records: false, cold_read_deadline };
        let read = context.on_shard_cancelable(*shard, move |owner| async move {
            owner.shard.read_many(&specs, allowance).await
        });
        let failed = |_| vec![ReadOutcome::failed(ErrorCode::NotLeaderOrFollower); indexes.len()];
        store_outcomes(outcomes, &indexes, read.await.unwrap_or_else(failed)).await;
    });
    join_all(reads).await;
}

/// Waits for updates from the owning shards until the fetch is satisfied or its deadline passes.
async fn wait_for_more(
    context: &Rc<Context>,
    (liveness, shard_reads): (&ClientLiveness, ShardReads),
    progress: &mut FetchProgress,
    fetch_limits: FetchLimits,
) {
    // A small channel suffices: an owner that finds it full reports all accumulated changes in its next
    // update.
    let (updates_tx, updates_rx) = async_channel::bounded(shard_reads.len().max(1));
    let allowance = progress.allowance_for(std::iter::empty(), &fetch_limits);
    let mut indexes_by_shard: BTreeMap<ShardId, Vec<usize>> = BTreeMap::new();
    let mut reporting = Vec::with_capacity(shard_reads.len());
    for (shard, ShardRead { indexes, specs }) in shard_reads {
        let known_watermarks = indexes.iter().map(|index| progress.outcomes[*index].high_watermark).collect();
        let updates_tx = updates_tx.clone();
        reporting.push(context.on_shard(shard, move |owner| async move {
            owner.shard.stream_updates(specs, known_watermarks, allowance, updates_tx).await;
        }));
        indexes_by_shard.insert(shard, indexes);
    }
    drop(updates_tx);
    let mut reporting = pin!(join_all(reporting));
    let mut expedited = pin!(liveness.expedited());
    let _parked = context.shard.metrics.fetches_parked.enter();
    // Check the deadline explicitly. The timeout does not fire while updates keep arriving.
    while !progress.is_satisfied(&fetch_limits) && reactor::now() < fetch_limits.deadline {
        progress.release_records().await;
        let next = pin!(updates_rx.recv());
        let reported = select(select(next, reporting.as_mut()), expedited.as_mut());
        // Returning drops the receiver, which stops the owners' tasks.
        let reported = reactor::timeout(fetch_limits.deadline.since(reactor::now()), reported).await;
        let Ok(Either::Left((Either::Left((Ok((shard, read)), _)), _))) = reported else { return };
        let Some(indexes) = indexes_by_shard.get(&shard) else { return };
        for (position, outcome) in read {
            progress.update(indexes[position as usize], outcome);
        }
    }
}

/// Omits records so that the total stays within `bytes_max`. The first partition with records is always kept.
async fn trim(outcomes: &mut [ReadOutcome], bytes_max: usize) {
    let (mut total, mut pace) = (0, YieldBudget::every(limits::PARTITIONS_PER_YIELD));
    for outcome in outcomes {
        if total > 0 && total + outcome.bytes > bytes_max {
            // Dropping the records may close a file.
            outcome.omit_records();
            pace.step().await;
        }
        total += outcome.bytes;
    }
}

async fn build_response(
    context: &Context,
    request: &IncomingRequest,
    mut plan: FetchPlan,
    (isolation, throttle): (Isolation, Duration),
    (items, outcomes): (&[FetchItem], Vec<ReadOutcome>),
) -> Response {
    let version = request.header.api_version;
    let mut external: Vec<Records> = Vec::with_capacity(outcomes.len());
    let mut partition_responses: Vec<PartitionData> = Vec::with_capacity(outcomes.len());
    let mut pace = YieldBudget::every(64);
    for ((key, _), (item, outcome)) in plan.partitions.iter().zip(items.iter().zip(outcomes)) {
        partition_responses.push(PartitionData {
            current_leader: current_leader(item.leader().filter(|_| version >= CURRENT_LEADER_MIN_VERSION)),
            preferred_read_replica: outcome
                .preferred_replica
                .zip(item.target.as_ref().ok())
                .and_then(|(node, (_, spec))| {
                    context.shard.image().broker_of_replica((&spec.id.topic, spec.id.index), node)
                })
                .unwrap_or(-1),
            ..partition_data(key, (item, outcome), isolation, &mut external)
        });
        pace.step().await;
    }
    let sessions = &context.fetch_sessions;
    let session_id = match plan.mode {
        SessionMode::Sessionless => 0,
        SessionMode::New => {
            let client = (request.peer.connection, request.client_key(context));
            FetchSessions::create(sessions, &plan, &partition_responses, version, client).await
        }
        SessionMode::Incremental(id) => id,
    };
    let mut session = plan.session.take();
    let mut responses: Vec<FetchableTopicResponse> = Vec::new();
    for ((key, _), data) in plan.partitions.iter().zip(partition_responses) {
        pace.step().await;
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
    let node_endpoints = if version >= NODE_ENDPOINTS_MIN_VERSION { endpoints(items) } else { Vec::new() };
    let throttle_time_ms = throttle::throttle_ms(throttle);
    let body =
        FetchResponse { throttle_time_ms, session_id, responses, node_endpoints, ..Default::default() };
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

impl FetchItem {
    fn error_outcome(&self) -> ReadOutcome {
        ReadOutcome::failed(
            self.target.as_ref().map_or_else(|error| error.code, |_| ErrorCode::NotLeaderOrFollower),
        )
    }

    /// Returns the partition's leader if it is another broker.
    fn leader(&self) -> Option<&Leader> {
        self.target.as_ref().err()?.leader.as_deref()
    }
}

fn current_leader(leader: Option<&Leader>) -> LeaderIdAndEpoch {
    leader.map_or_else(LeaderIdAndEpoch::default, |leader| LeaderIdAndEpoch {
        leader_id: leader.broker.id,
        leader_epoch: leader.epoch,
    })
}

/// Returns the distinct endpoints of the leaders that the response refers to (KIP-951).
fn endpoints(items: &[FetchItem]) -> Vec<NodeEndpoint> {
    let mut endpoints: Vec<NodeEndpoint> = Vec::new();
    for leader in items.iter().filter_map(FetchItem::leader) {
        if endpoints.iter().all(|endpoint| endpoint.node_id != leader.broker.id) {
            let Broker { id, host, port, rack } = leader.broker.clone();
            endpoints.push(NodeEndpoint { node_id: id, host, port, rack });
        }
    }
    endpoints
}

fn partition_data(
    key: &FetchKey,
    (item, outcome): (&FetchItem, ReadOutcome),
    isolation: Isolation,
    external: &mut Vec<Records>,
) -> PartitionData {
    let failed = outcome.error != ErrorCode::None;
    let diverging_epoch = outcome.diverging.map(|(epoch, end_offset)| EpochEndOffset { epoch, end_offset });
    let records = wire::kafka::Records::External { len: outcome.bytes, id: external.len() };
    let source = item.target.as_ref().ok().zip(outcome.position);
    let source = source.map(|((shard, spec), position)| RecordSource {
        shard: *shard,
        partition: spec.id,
        position,
        reader: spec.reader,
    });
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
