//! `Produce`: validates batches on the connection's shard, stages them on their owning shards, and responds
//! once they are durable.
//!
//! Validation (CRC, records and timestamps) runs on the connection's shard to spread the work across cores.
//! Batches for local partitions are staged immediately. The rest are sent as one call per owner, over a mesh
//! that preserves their order.
//!
//! The result is a [`PendingProduce`], which waits for the commits. It retains few request bytes, except for
//! batches that are in transit to other shards, for which the request stays charged here ([`in_flight`]). An
//! `acks=0` request with remote batches also leaves a [`PendingProduce`] until they are staged, but no
//! response is sent.

mod errors;
mod in_flight;
mod in_order;
mod pending;
mod remote;

use std::rc::Rc;
use std::time::Duration;

use broker_model::config::store::RecordValidation;
use broker_model::ids::ShardId;
use broker_model::metadata::client_quotas::Quota;
use broker_model::metadata::view::{Operation, PartitionAccess, TopicRef};
use broker_shard::budgets::producer_rate::ProducerRate;
use broker_shard::budgets::validation_limiter::{Overloaded, ValidationBudget, WorkSize};
use broker_shard::error_codes::AppendError;
use broker_shard::partition::{AppendHandle, Partition};
use broker_shard::rejected_batches::{BatchSequence, OversizePolicy, ProduceStream};
use broker_shard::shard::ResolvedPartition;
use broker_shard::validate::{self, PreparedBatch, Rejection, RejectionStage, ValidationDepth};
use broker_shard::{Acks, PartitionId};
use futures_channel::oneshot;
use reactor::resource::ClientKey;
use reactor::{Priority, YieldBudget};
use storage::Weight;
use wire::kafka::error_code::ErrorCode;
use wire::kafka::header::RequestHeader;
use wire::kafka::produce::ProduceRequest;
use wire::kafka::{Str, Uuid};

use crate::handlers::brokers::RoutingError;
use crate::handlers::request::decode;
use crate::handlers::transactions::verification::TxnVerification;
use crate::handlers::{Context, IncomingRequest, RequestError, throttle};
use crate::limits;
use errors::PartitionError;
use in_flight::{InFlight, RemoteCall};
use in_order::BatchSource;
pub use pending::PendingProduce;
use reactor::resource::FairPermit;
pub use remote::{ProduceCall, serve_produce_calls};

/// The batches to send to one other shard, with the local growth budget that the recompressed ones hold.
#[derive(Default)]
struct RemoteBatches {
    appends: Vec<(PartitionId, PreparedBatch)>,
    growth: Vec<FairPermit>,
}

/// The final result of appending one batch.
type AppendResult = Result<AppendSuccess, AppendFailure>;

/// A failed append, with the log start offset to report.
#[derive(Debug, Clone)]
struct AppendFailure {
    error: AppendError,
    log_start_offset: i64,
}

/// A successful append.
#[derive(Debug, Clone, Copy)]
struct AppendSuccess {
    base_offset: i64,
    append_time_ms: i64,
    log_start_offset: i64,
}

/// The result for one partition of the request, or the source from which it will come.
enum Slot {
    Done(Result<AppendSuccess, PartitionError>),
    Local { partition: Rc<Partition>, appended: AppendHandle },
    Remote { call: usize, index: usize },
}

/// One topic of the request, with its partition indexes and their results in request order.
struct TopicSlots {
    name: Str,
    topic_id: Uuid,
    slots: Vec<(i32, Slot)>,
}

/// Validates the batches of a produce request and stages them on the shards that own their partitions.
///
/// Returns once their order is fixed, before they are durable, so that the connection can read its next
/// request. The result is the pending response, or `None` if there is nothing to wait for with `acks=0`, and
/// the client's throttle time. Partition-level failures are reported in the response.
///
/// # Errors
/// Fails if the request is malformed, or if an `acks=0` append is rejected. Both close the connection.
pub async fn stage_request(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
) -> Result<(Option<PendingProduce>, Duration), RequestError> {
    let version = request.header.api_version;
    let bytes = request.body.remaining();
    // Only a few frames of this size fit in memory, so other clients may be waiting for this task.
    let _awaited = (request.frame_bytes > limits::FRAME_LARGE_BYTES).then(reactor::boost_priority);
    let body: ProduceRequest = decode(context, request).await?;
    let acks = Acks::from_wire(body.acks);
    let mut staging = Staging::new(context, acks, request);
    if let Some(id) = &body.transactional_id {
        request.peer.is_producer.set(true);
        // Boxed to keep the future of every connection small.
        staging.verified = Box::pin(TxnVerification::run(context, request, id, &body)).await;
    }
    let mut topics = Vec::with_capacity(body.topic_data.len());
    let is_large = request.is_large();
    let mut retained_bytes = body.topic_data.len() * size_of::<TopicSlots>();
    let mut pace = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
    for topic in body.topic_data {
        let mut slots = Vec::with_capacity(topic.partition_data.len());
        for data in topic.partition_data {
            let topic_ref =
                if version >= 13 { TopicRef::Id(topic.topic_id) } else { TopicRef::Name(&topic.name) };
            let requested =
                PartitionAccess { topic: topic_ref, index: data.index, operation: Operation::Write };
            let target = context.resolve(&request.session, requested);
            let slot = staging.stage((requested, target), data.records, version).await;
            retained_bytes += size_of::<(i32, Slot)>() + slot.retained_bytes();
            slots.push((data.index, slot));
            staging.validation.abandon_if_over_budget(|| request.blocks_others());
            pace.step().await;
        }
        retained_bytes += topic.name.len();
        // Copy the name, because a slice would pin the whole frame.
        let name = if is_large { topic.name.detached() } else { topic.name };
        topics.push(TopicSlots { name, topic_id: topic.topic_id, slots });
        pace.step().await;
    }
    staging.send_remote().await;
    let (calls, origin) = (staging.calls, staging.origin);
    let throttle = throttle::charge(context, Quota::ProducerByteRate, request, bytes).await;
    if acks == Some(Acks::None) && calls.is_empty() {
        return finish_without_response(&topics).map(|()| (None, throttle));
    }
    let arrived = request.arrived;
    let (header, permit) = (std::mem::take(&mut request.header), std::mem::take(&mut request.permit));
    let header = RequestHeader { client_id: None, ..header };
    let in_flight = InFlight::new(calls, permit);
    let (pins_frame, wait_cursor) = (!is_large, (0, 0));
    let reply = PendingProduce {
        acks,
        header,
        arrived,
        throttle,
        topics,
        pins_frame,
        retained_bytes,
        origin,
        wait_cursor,
        in_flight,
    };
    Ok((Some(reply), throttle))
}

/// Completes an `acks=0` request. Fails if any append was rejected.
fn finish_without_response(topics: &[TopicSlots]) -> Result<(), RequestError> {
    let failed =
        topics.iter().flat_map(|topic| &topic.slots).any(|(_, slot)| matches!(slot, Slot::Done(Err(_))));
    // Closing the connection is how Kafka makes an `acks=0` producer refresh its metadata.
    if failed { Err(RequestError::UnacknowledgedAppendFailed) } else { Ok(()) }
}

/// The state of one produce request while its batches are being staged.
struct Staging<'a> {
    context: &'a Rc<Context>,
    acks: Option<Acks>,
    origin: ClientKey,
    connection: u64,
    oversize_policy: OversizePolicy,
    weight: Weight,
    producer_rate: Option<Rc<ProducerRate>>,
    remote: Vec<(ShardId, RemoteBatches)>,
    /// The total size of the batches in `remote`.
    remote_bytes: usize,
    /// The calls that have already been sent to other shards.
    calls: Vec<RemoteCall>,
    /// How many more invalid records the response may list.
    record_errors_left: usize,
    /// How many more leadership checks the request may trigger. See [`Partition::resolve_error`].
    checks_left: usize,
    /// How many more rejected batches may trigger a call to their owner. See
    /// [`limits::REJECTION_LOOKUPS_MAX`].
    lookups_left: usize,
    is_awaited: bool,
    validation: ValidationBudget<'a>,
    verified: TxnVerification,
}

impl<'a> Staging<'a> {
    fn new(context: &'a Rc<Context>, acks: Option<Acks>, request: &IncomingRequest) -> Self {
        let origin = request.client_key(context);
        let validation =
            context.shard.validation_limiter.budget_for(origin, request.frame_bytes, request.arrived);
        Staging {
            context,
            acks,
            origin,
            connection: request.peer.connection,
            oversize_policy: OversizePolicy::for_client(request.session.software),
            weight: request.permit.charge.weight,
            producer_rate: request.permit.charge.producer_rate.clone(),
            remote: Vec::new(),
            remote_bytes: 0,
            calls: Vec::new(),
            record_errors_left: limits::PRODUCE_ERROR_DETAILS_MAX,
            checks_left: limits::LEADERSHIP_CHECKS_PER_REQUEST,
            lookups_left: limits::REJECTION_LOOKUPS_MAX,
            is_awaited: request.permit.work.is_some() || request.frame_bytes > limits::FRAME_LARGE_BYTES,
            verified: TxnVerification::default(),
            validation,
        }
    }

    /// Stages one partition's batch, unless it would overtake a rejected batch from the same producer.
    async fn stage(
        &mut self,
        (requested, target): (PartitionAccess<'_>, Result<ResolvedPartition, RoutingError>),
        records: Option<bytes::Bytes>,
        version: i16,
    ) -> Slot {
        let Some(acks) = self.acks else { return Slot::failed(ErrorCode::InvalidRequiredAcks.into()) };
        let sequence = records.as_deref().and_then(BatchSequence::peek);
        let rejected_batches = &self.context.shard.rejected_batches;
        let connection = (self.context.shard.index, self.connection);
        let origin = self.origin;
        let stream_key = || (origin, ProduceStream::by_name(requested, connection));
        if let (Ok(target), Some(sequence)) = (&target, sequence)
            && !rejected_batches.is_empty()
            && rejected_batches.blocks(stream_key(), &sequence)
        {
            // The rejected batch may have been retried on another node that was the leader in the meantime.
            let may_append = match self.lookups_left {
                0 => None,
                _ => {
                    Box::pin(in_order::may_append_after_rejection(self.context, target, records.as_deref()))
                        .await
                }
            };
            self.lookups_left = self.lookups_left.saturating_sub(usize::from(may_append != Some(true)));
            match may_append {
                Some(true) => rejected_batches.remove(stream_key(), sequence.producer),
                Some(false) => {
                    return Slot::failed(in_order::predecessor_rejected(self.context).code().into());
                }
                None => return Slot::failed(ErrorCode::NotLeaderOrFollower.into()),
            }
        }
        let slot = match target {
            Ok(target) => self.validate_and_append(&target, records, (version, acks)).await,
            Err(error) => Slot::failed(error),
        };
        let Some(sequence) = sequence else { return slot };
        match &slot {
            // Rejections by the log are recorded on the owning shard.
            Slot::Done(Err(error)) if !error.is_from_log() => {
                // The producer's next batch would trigger a lookup, so count this one against the limit.
                self.lookups_left = self.lookups_left.saturating_sub(1);
                rejected_batches.record(stream_key(), sequence, (error.code, self.oversize_policy));
            }
            _ if !rejected_batches.is_empty() => rejected_batches.resolve(stream_key(), &sequence),
            _ => {}
        }
        slot
    }

    /// Validates and prepares a batch, then appends it locally or queues it for its owning shard.
    async fn validate_and_append(
        &mut self,
        target: &ResolvedPartition,
        records: Option<bytes::Bytes>,
        (version, acks): (i16, Acks),
    ) -> Slot {
        let depth = match self.context.config.store.record_validation {
            RecordValidation::Full => ValidationDepth::Records,
            RecordValidation::Header => ValidationDepth::Header,
        };
        let clocks = self.context.shard.store.age_clock().bounds();
        let has_codec = validate::involves_compression(records.as_deref(), &target.config);
        let started = has_codec.then(reactor::now);
        let result =
            validate::check(records, &target.config, clocks, (version, depth), &self.validation).await;
        self.validation.record_time(started);
        let validated = match result {
            Ok(validated) => validated,
            Err(rejection) => return self.rejected(target, rejection).await,
        };
        let max_growth = validated.max_growth();
        if let Some(producer_rate) = self.producer_rate.as_ref().filter(|_| max_growth > 0) {
            // Count the growth too: a small compressed batch can become a large write that others wait for.
            self.weight = self.weight.max(producer_rate.record(max_growth));
        }
        // The growth budget is held until the batch is staged.
        let growth = match self.reserve_growth(max_growth, validated.work_size()).await {
            Ok(growth) => growth,
            Err(overloaded) => return self.rejected(target, validate::overloaded(overloaded)).await,
        };
        let started = has_codec.then(reactor::now);
        let result = validated.prepare(&self.validation).await;
        self.validation.record_time(started);
        let prepared = match result {
            Ok(prepared) => prepared,
            Err(rejection) => return self.rejected(target, rejection).await,
        };
        if let Err(code) = self.verified.check(&prepared.header, target.shard) {
            return Slot::failed(code.into());
        }
        if target.shard != self.context.shard.index {
            let slot = self.defer(target.shard, (target.id, prepared), growth);
            if self.remote_bytes >= limits::PRODUCE_CALL_BYTES {
                self.send_remote().await;
            }
            return slot;
        }
        let stream = ProduceStream::by_id(target.id, (self.context.shard.index, self.connection));
        let Some(partition) = self.context.shard.partition(target.id) else {
            return Slot::failed(ErrorCode::NotLeaderOrFollower.into());
        };
        let (origin, oversize_policy) = (self.origin, self.oversize_policy);
        let weight = self.context.shard.store.effective_weight(origin, self.weight);
        let source = BatchSource { stream, has_evicted: false, oversize_policy, origin, weight, acks };
        match in_order::append(self.context, &partition, &prepared, source).await {
            Ok(appended) => {
                record_append_metrics(self.context, &prepared, appended);
                Slot::Local { partition, appended }
            }
            Err(error) => {
                let error = partition.resolve_error(error, &mut self.checks_left).await;
                Slot::append_failed(&AppendFailure::new(&partition, error))
            }
        }
    }

    /// Reserves the growth budget for a batch that will be recompressed. Before waiting, sends the queued
    /// remote batches so that their budget is released.
    async fn reserve_growth(
        &mut self,
        bytes: usize,
        work_size: WorkSize,
    ) -> Result<Option<FairPermit>, Overloaded> {
        if bytes == 0 {
            return Ok(None);
        }
        if let Some(permit) = self.validation.try_reserve_growth(bytes, work_size) {
            return Ok(Some(permit));
        }
        self.send_remote().await;
        self.validation.reserve_growth(bytes, work_size).await.map(Some)
    }

    /// Returns the result for a batch that failed validation. Like Kafka, includes the log start offset if
    /// the error is in the records.
    async fn rejected(&mut self, target: &ResolvedPartition, mut rejection: Rejection) -> Slot {
        rejection.reason.truncate_records(self.record_errors_left);
        self.record_errors_left -= rejection.reason.records().len();
        let id = target.id;
        let log_start_offset = match rejection.stage {
            RejectionStage::Records if self.lookups_left > 0 => {
                self.lookups_left -= 1;
                let start = move |owner: Rc<Context>| async move {
                    owner.shard.partition(id).map_or(-1, |partition| partition.log_start_offset())
                };
                self.context.on_shard(target.shard, start).await.unwrap_or(-1)
            }
            RejectionStage::Records | RejectionStage::Request => -1,
        };
        Slot::Done(Err(PartitionError::rejected(rejection, log_start_offset)))
    }

    /// Queues a batch for another shard, and returns the slot that refers to its result.
    fn defer(
        &mut self,
        shard: ShardId,
        append: (PartitionId, PreparedBatch),
        growth: Option<FairPermit>,
    ) -> Slot {
        let existing = self.remote.iter().position(|(owner, _)| *owner == shard);
        let call = existing.unwrap_or_else(|| {
            self.remote.push((shard, RemoteBatches::default()));
            self.remote.len() - 1
        });
        self.remote_bytes += append.1.bytes.len();
        let deferred = &mut self.remote[call].1;
        deferred.appends.push(append);
        deferred.growth.extend(growth);
        Slot::Remote { call: self.calls.len() + call, index: deferred.appends.len() - 1 }
    }

    /// Sends the queued batches, with one call per owning shard.
    async fn send_remote(&mut self) {
        let Some(acks) = self.acks else { return };
        self.remote_bytes = 0;
        for (shard, RemoteBatches { appends, growth }) in std::mem::take(&mut self.remote) {
            let (result_tx, result_rx) = oneshot::channel();
            let growth = (!growth.is_empty()).then(|| hold_until_staged(growth));
            let (durable_tx, durable_rx) =
                self.context.replica_manager.is_some().then(oneshot::channel).unzip();
            let (connection, oversize_policy) = (self.connection, self.oversize_policy);
            let (origin, weight) = (self.origin, self.weight);
            let (source_shard, has_evicted) =
                (self.context.shard.index, self.context.shard.rejected_batches.has_evicted(self.origin));
            let call = ProduceCall {
                is_awaited: self.is_awaited,
                source_shard,
                connection,
                has_evicted,
                oversize_policy,
                origin,
                weight,
                appends,
                acks,
                result_tx,
                growth,
                durable_tx,
            };
            // If the shard has stopped, the call is dropped and the receiver reports the cancellation.
            self.context.shard.metrics.hops.add(1);
            let _ = self.context.produce_mesh.send(shard, call).await;
            self.calls.push(RemoteCall::new(result_rx, durable_rx));
        }
    }
}

/// Holds the growth budget until the returned sender is dropped, which can happen on any shard.
fn hold_until_staged(growth: Vec<FairPermit>) -> oneshot::Sender<()> {
    let (staged_tx, staged_rx) = oneshot::channel();
    let wait = async move {
        let _ = staged_rx.await;
        drop(growth);
    };
    reactor::spawn(Priority::Latency, "produce-grown", wait).detach();
    staged_tx
}

impl Slot {
    fn failed(error: RoutingError) -> Slot {
        Slot::Done(Err(error.into()))
    }

    fn append_failed(failed: &AppendFailure) -> Slot {
        Slot::Done(Err(failed.into()))
    }

    /// Returns the bytes that the slot retains in addition to its own size.
    fn retained_bytes(&self) -> usize {
        match self {
            Slot::Done(Err(error)) => error.retained_bytes(),
            Slot::Remote { .. } => size_of::<remote::StageResult>() + size_of::<AppendResult>(),
            Slot::Done(Ok(_)) | Slot::Local { .. } => 0,
        }
    }
}

impl AppendFailure {
    /// The failure for a partition that this shard does not own, or no longer owns.
    const NOT_LEADER: AppendFailure = AppendFailure { error: AppendError::NotLeader, log_start_offset: -1 };

    fn new(partition: &Partition, error: AppendError) -> AppendFailure {
        let log_start_offset = if error.reports_log_start() { partition.log_start_offset() } else { -1 };
        AppendFailure { error, log_start_offset }
    }
}

/// Updates the append metrics. Duplicates are not counted.
fn record_append_metrics(context: &Context, batch: &PreparedBatch, appended: AppendHandle) {
    if !appended.is_duplicate {
        let metrics = &context.shard.metrics;
        metrics.appended_batches.add(1);
        metrics.appended_records.add(batch.header.record_count.max(0) as u64);
        metrics.appended_bytes.add(batch.bytes.len() as u64);
    }
}

impl AppendSuccess {
    async fn wait(partition: &Partition, appended: AppendHandle) -> AppendResult {
        match partition.wait_for_acks(appended).await {
            Ok(()) => Ok(AppendSuccess::new(partition, appended)),
            Err(error) => Err(AppendFailure::new(partition, error)),
        }
    }

    fn new(partition: &Partition, appended: AppendHandle) -> AppendSuccess {
        AppendSuccess {
            base_offset: appended.base_offset.0,
            append_time_ms: appended.append_time_ms,
            log_start_offset: partition.log_start_offset(),
        }
    }
}
