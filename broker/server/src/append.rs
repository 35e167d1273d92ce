//! Appends record batches to partitions in a fixed order, for the Produce requests of Kafka clients.
//!
//! [`append`] authorizes and validates each batch (CRC, records and timestamps) on the connection's shard,
//! which spreads that work across cores. Batches for local partitions are staged immediately. The rest are
//! sent as one call per owner, over a mesh that preserves their order. A batch whose partition is being handed
//! over to another shard waits here, after its validation.
//!
//! The result is a [`Pending`], which waits for the commits. It retains few request bytes, except for batches
//! that are in transit to other shards, for which the request stays charged here.
//!
//! The other front ends build their own batches, and send them to the partition's leader through a
//! [`Sequencer`](sequencer::Sequencer) and an RPC. There they call [`local::append_and_wait`]. The broker's own
//! records, such as dead letters, use `transfer`.

pub mod call;
mod errors;
pub mod forward;
mod in_flight;
mod in_order;
pub mod local;
mod pending;
mod remote;
pub mod reserved_headers;
mod result;
pub mod sequencer;
pub(crate) mod stage;
pub mod transfer;
mod user_ids;

use std::rc::Rc;

use broker_config::ids::ShardId;
use broker_config::store::RecordValidation;
use broker_metadata::client_quotas::Quota;
use broker_metadata::session::Session;
use broker_metadata::view::{AccessError, Operation, PartitionAccess, TopicRef};
use broker_metrics::activity::Traffic;
use broker_metrics::protocols::ClientProtocol;
use broker_shard::budgets::permit::RequestPermit;
use broker_shard::budgets::producer_rate::ProducerRate;
use broker_shard::budgets::validation_limiter::{Overloaded, ValidationBudget, WorkSize};
use broker_shard::partition::{AppendHandle, Partition};
use broker_shard::rejected_batches::{BatchSequence, OversizePolicy, ProduceStream};
use broker_shard::shard::{GatePass, MoveStamp, ResolvedPartition};
use broker_shard::validate::{self, PreparedBatch, Rejection, RejectionStage, ValidationDepth};
use broker_shard::{Acks, PartitionId};
use bytes::Bytes;
use futures_channel::oneshot;
use reactor::resource::{ClientKey, CpuMeter, FairPermit};
use reactor::{Instant, Priority, YieldBudget};
use storage::Weight;
use wire::kafka::error_code::ErrorCode;
use wire::kafka::record_batch::{self, Batch};
use wire::kafka::reserved_headers::ReservedHeaders;
use wire::kafka::{Str, Uuid};

use crate::context::Context;
use crate::namespaces::{self, Charges, Subject};
use crate::peer::Caller;
use crate::route::{self, Reach, RoutingError};
use crate::transactions::verification::TxnVerification;
use crate::{limits, throttle};
use call::{AppendCall, ProduceCall};
pub use errors::PartitionError;
use forward::{Forwarding, Forwards};
use in_flight::{InFlight, RemoteCall};
use in_order::BatchSource;
pub use in_order::is_async;
pub use pending::{Backlog, Pending};
pub use remote::serve_produce_calls;
pub use result::AppendSuccess;
use result::{AppendFailure, AppendResult};

/// Identifies a topic by name or by ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TopicKey {
    /// The topic's name, which may be a slice of the request frame.
    Name(Str),
    /// The topic's ID.
    Id(Uuid),
}

/// The parameters that all batches of one [`append`] share.
pub struct AppendRequest {
    /// The acknowledgement level. `None` if the client sent an invalid one, which fails every batch.
    pub acks: Option<Acks>,
    /// The partitions that may be written.
    pub reach: Reach,
    /// The `Produce` version whose validation rules apply.
    pub version: i16,
    /// The verification of the batches that belong to a transaction.
    pub verified: TxnVerification,
    /// Set if batches for partitions that are out of reach are [forwarded](forward) instead of being rejected.
    pub forwarding: Option<Forwarding>,
    /// When the last byte of the request arrived.
    pub arrived: Instant,
    /// The size of the frame that the batches and topic names are slices of.
    pub frame_bytes: usize,
    /// The bytes to charge to the client's `producer_byte_rate` quota.
    pub quota_bytes: usize,
}

/// The error for an append to a namespace that exceeds its storage quota.
pub const NAMESPACE_FULL: AccessError = AccessError {
    code: ErrorCode::PolicyViolation,
    message: "The topic's namespace exceeds its storage quota. Delete records, or raise the quota.",
};

/// The batches to send to one other shard, with the local growth budget that the recompressed ones hold.
#[derive(Default)]
struct RemoteBatches {
    appends: Vec<(PartitionId, PreparedBatch)>,
    growth: Vec<FairPermit>,
}

/// The result for one partition of the request, or the source from which it will come.
enum Slot {
    Done(Result<AppendSuccess, PartitionError>),
    Local { partition: Rc<Partition>, appended: AppendHandle },
    Remote { call: usize, index: usize },
}

/// One topic of the request, with its partition indexes and their results in request order.
struct TopicSlots {
    topic: TopicKey,
    slots: Vec<(i32, Slot)>,
}

/// Validates batches and stages them on the shards that own their partitions. `topics` yields each topic with
/// its partition indexes and their batches.
///
/// Returns once the order of the batches is fixed, before they are durable, so that the connection can read
/// its next request. The calls of one connection must not overlap. Each batch succeeds or fails separately,
/// as reported by [`Pending::finish`].
///
/// The memory of `permit` moves to the result, which keeps it for as long as the batches need it.
pub async fn append<B: ExactSizeIterator<Item = (i32, Option<Bytes>)>>(
    context: &Rc<Context>,
    caller: &Caller<'_>,
    permit: &mut RequestPermit,
    topics: impl ExactSizeIterator<Item = (TopicKey, B)>,
    request: &AppendRequest,
) -> Pending {
    let oversize_policy = OversizePolicy::for_client(caller.session.software);
    let client = (caller.key, caller.peer.connection);
    let mut staging = Staging::new(context, caller.session, client, oversize_policy, permit, request);
    let mut staged = Vec::with_capacity(topics.len());
    let is_large = request.frame_bytes > limits::PARKED_UNCHARGED_BYTES;
    let mut retained_bytes = topics.len() * size_of::<TopicSlots>();
    let mut yield_budget = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
    let mut charges = Charges::new(Quota::ProducerByteRate);
    for (mut topic, batches) in topics {
        let mut slots = Vec::with_capacity(batches.len());
        for (index, records) in batches {
            let requested = PartitionAccess { topic: topic.to_ref(), index, operation: Operation::Write };
            let target = route::resolve(context, caller.session, requested, request.reach);
            let mut id = target.as_ref().ok().map(|target| target.id);
            let mut forwarded = None;
            if let Some(forwards) = &mut staging.forwards {
                id = forward::partition_of(context, caller, requested, &target);
                forwards.is_misdirected = target.is_err();
                forwarded = id.zip(records.clone());
                // The leader does not know the client, and this shard validates only the batches within its reach.
                if let (Err(_), Some((id, records))) = (&target, &forwarded)
                    && let Ok(batch) = record_batch::single_batch(records)
                    && Box::pin(user_ids::is_forged(context, caller.session, &id.topic, &batch)).await
                {
                    forwarded = None;
                }
            }
            if let (Some(id), Some(records)) = (id, &records) {
                caller.peer.written_topics.insert(id.topic);
                charges.add(context, Subject::Topic(requested.topic), records.len());
            }
            let slot = staging.stage(requested, target, records, request.version).await;
            if let Some(forwards) = &mut staging.forwards {
                forwards.note((staged.len(), slots.len()), forwarded, &slot);
            }
            retained_bytes += size_of::<(i32, Slot)>() + slot.retained_bytes();
            slots.push((index, slot));
            staging.validation.abandon_if_over_budget(|| permit.blocks_others());
            yield_budget.step().await;
        }
        if let TopicKey::Name(name) = &topic {
            retained_bytes += name.len();
        }
        if is_large {
            topic.detach();
        }
        staged.push(TopicSlots { topic, slots });
        yield_budget.step().await;
    }
    staging.send_remote().await;
    if let Some(forwards) = staging.forwards.take() {
        // Boxed to keep the future of every connection small.
        Box::pin(forwards.run(context, caller.key, request, &mut staged)).await;
    }
    let throttle = throttle::charge(context, Quota::ProducerByteRate, caller, request.quota_bytes).await;
    let throttle = throttle.max(charges.apply(context).await);
    let throttle = throttle.max(throttle::charge_cpu_time(context, caller).await);
    Pending {
        acks: request.acks,
        arrived: request.arrived,
        throttle,
        topics: staged,
        pins_frame: !is_large,
        retained_bytes,
        client_key: caller.key,
        wait_cursor: (0, 0),
        in_flight: InFlight::new(staging.calls, std::mem::take(permit)),
    }
}

impl TopicKey {
    fn to_ref(&self) -> TopicRef<'_> {
        match self {
            TopicKey::Name(name) => TopicRef::Name(name),
            TopicKey::Id(id) => TopicRef::Id(*id),
        }
    }

    /// Copies the name, because a slice would pin the whole frame.
    fn detach(&mut self) {
        if let TopicKey::Name(name) = self {
            *name = name.detached();
        }
    }
}

/// The state of one produce request while its batches are being staged.
struct Staging<'a> {
    context: &'a Rc<Context>,
    session: &'a Session,
    acks: Option<Acks>,
    client_key: ClientKey,
    connection: u64,
    oversize_policy: OversizePolicy,
    weight: Weight,
    producer_rate: Option<Rc<ProducerRate>>,
    remote: Vec<(ShardId, RemoteBatches)>,
    /// The total size of the batches in `remote`.
    remote_bytes: usize,
    /// Makes a handover wait for the batches in `remote`, until they are sent.
    gate_pass: Option<GatePass>,
    /// The moment before the request's first partition was resolved.
    move_stamp: MoveStamp,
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
    verified: &'a TxnVerification,
    /// Set if the request's misdirected batches are forwarded.
    forwards: Option<Box<Forwards>>,
}

impl<'a> Staging<'a> {
    fn new(
        context: &'a Rc<Context>,
        session: &'a Session,
        (client_key, connection): (ClientKey, u64),
        oversize_policy: OversizePolicy,
        permit: &RequestPermit,
        request: &'a AppendRequest,
    ) -> Self {
        let validation =
            context.shard.validation_limiter.budget_for(client_key, request.frame_bytes, request.arrived);
        Staging {
            context,
            session,
            acks: request.acks,
            client_key,
            connection,
            oversize_policy,
            weight: permit.weight,
            producer_rate: permit.producer_rate.clone(),
            remote: Vec::new(),
            remote_bytes: 0,
            gate_pass: None,
            move_stamp: context.shard.move_stamp(),
            calls: Vec::new(),
            record_errors_left: limits::PRODUCE_ERROR_DETAILS_MAX,
            checks_left: limits::LEADERSHIP_CHECKS_PER_REQUEST,
            lookups_left: limits::REJECTION_LOOKUPS_MAX,
            is_awaited: permit.has_working_memory() || request.frame_bytes > limits::FRAME_LARGE_BYTES,
            verified: &request.verified,
            forwards: (request.forwarding.is_some() && request.acks.is_some()).then(Box::default),
            validation,
        }
    }

    /// Stages one partition's batch, unless it would overtake a rejected batch from the same producer.
    async fn stage(
        &mut self,
        requested: PartitionAccess<'_>,
        target: Result<ResolvedPartition, RoutingError>,
        records: Option<Bytes>,
        version: i16,
    ) -> Slot {
        let Some(acks) = self.acks else { return Slot::failed(ErrorCode::InvalidRequiredAcks.into()) };
        let sequence = records.as_deref().and_then(BatchSequence::peek);
        let rejected_batches = &self.context.shard.rejected_batches;
        let connection = (self.context.shard.index, self.connection);
        let client_key = self.client_key;
        let stream_key = || (client_key, ProduceStream::by_name(requested, connection));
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
            Ok(target) => self.validate_and_append(&target, records, version, acks).await,
            // The code alone does not tell the client that the topic is a view or internal.
            Err(error) if error.code == ErrorCode::InvalidTopicException => {
                let reason = self.context.shard.image().operator_view().find_partition(requested).err();
                Slot::Done(Err(reason.map_or_else(|| error.into(), PartitionError::from)))
            }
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
        records: Option<Bytes>,
        version: i16,
        acks: Acks,
    ) -> Slot {
        // A topic that rejects delays must see the headers of all records.
        let ignores_delays =
            || self.context.shard.with_image(|image| image.ignores_delay_headers(&target.id.topic));
        let depth = match self.context.config.store.record_validation {
            RecordValidation::Header if ignores_delays() => ValidationDepth::Header,
            RecordValidation::Header | RecordValidation::Full => ValidationDepth::Records,
        };
        let clocks = self.context.shard.store.age_clock().bounds();
        let has_codec = validate::involves_compression(records.as_deref(), &target.config);
        let started = has_codec.then(reactor::now);
        let result = validate::check(records, &target.config, clocks, version, depth, &self.validation).await;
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
        if namespaces::is_full(self.context, Subject::Topic(TopicRef::Id(target.id.topic)))
            && !is_single_command(&prepared)
        {
            return Slot::Done(Err(NAMESPACE_FULL.into()));
        }
        if depth == ValidationDepth::Header
            || prepared.reserved_headers.intersects(ReservedHeaders::AMQP_PROPERTIES)
        {
            let batch = Batch { header: prepared.header, bytes: prepared.bytes.clone() };
            if Box::pin(user_ids::is_forged(self.context, self.session, &target.id.topic, &batch)).await {
                return Slot::Done(Err(user_ids::FORGED.into()));
            }
        }
        if let Err(code) = self.verified.check(&prepared.header, target.id) {
            let slot = Slot::failed(code.into());
            return if code == forward::UNVERIFIED { self.misdirected(slot) } else { slot };
        }
        let owner = if self.context.shard.has_moved(target.id, self.move_stamp) {
            // Boxed to keep the future of every connection small.
            Box::pin(self.pass_gate(target.id)).await
        } else {
            Some(target.shard)
        };
        let Some(owner) = owner else {
            return self.misdirected(Slot::failed(ErrorCode::NotLeaderOrFollower.into()));
        };
        if owner != self.context.shard.index {
            let slot = self.defer(owner, (target.id, prepared), growth);
            if self.remote_bytes >= limits::PRODUCE_CALL_BYTES {
                self.send_remote().await;
            }
            return slot;
        }
        let stream = ProduceStream::by_id(target.id, (self.context.shard.index, self.connection));
        let Some(partition) = self.context.shard.partition(target.id) else {
            return self.misdirected(Slot::failed(ErrorCode::NotLeaderOrFollower.into()));
        };
        let (client_key, oversize_policy, weight) = (self.client_key, self.oversize_policy, self.weight);
        let source = BatchSource { stream, has_evicted: false, oversize_policy, client_key, weight, acks };
        match in_order::append(self.context, &partition, &prepared, source).await {
            Ok(appended) => {
                record_produce_metrics(self.context, &partition, &prepared, appended);
                Slot::Local { partition, appended }
            }
            Err(error) if forward::is_misdirected(&partition, &error) => {
                self.misdirected(Slot::append_failed(&AppendFailure::new(&partition, error)))
            }
            Err(error) => {
                let error = partition.resolve_error(error, &mut self.checks_left).await;
                Slot::append_failed(&AppendFailure::new(&partition, error))
            }
        }
    }

    /// Notes that the current batch was not staged because a leader or coordinator has moved, and returns `slot`.
    fn misdirected(&mut self, slot: Slot) -> Slot {
        if let Some(forwards) = &mut self.forwards {
            forwards.is_misdirected = true;
        }
        slot
    }

    /// Waits for a partition's handover, and returns its owner. Before that, sends the queued remote batches, for
    /// which the handover waits.
    async fn pass_gate(&mut self, id: PartitionId) -> Option<ShardId> {
        self.send_remote().await;
        self.context.shard.pass_gate(id).await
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
                    Ok(owner.shard.partition(id).ok_or(ErrorCode::NotLeaderOrFollower)?.log_start_offset())
                };
                Box::pin(self.context.on_owner(id, start)).await.unwrap_or(-1)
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
        self.gate_pass.get_or_insert_with(|| self.context.shard.gate_pass());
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
            let misdirected_tx = self.forwards.as_mut().map(|forwards| {
                let (misdirected_tx, misdirected_rx) = oneshot::channel();
                forwards.calls.push(misdirected_rx);
                misdirected_tx
            });
            let (connection, oversize_policy) = (self.connection, self.oversize_policy);
            let (client_key, weight) = (self.client_key, self.weight);
            let (source_shard, has_evicted) =
                (self.context.shard.index, self.context.shard.rejected_batches.has_evicted(self.client_key));
            let call = AppendCall {
                is_awaited: self.is_awaited,
                cpu_meter: CpuMeter::current(),
                source_shard,
                connection,
                has_evicted,
                oversize_policy,
                client_key,
                weight,
                appends,
                acks,
                result_tx,
                growth,
                misdirected_tx,
                durable_tx,
            };
            // If the shard has stopped, the call is dropped and the receiver reports the cancellation.
            self.context.shard.metrics.hops.add(1);
            let _ = self.context.produce_mesh.send(shard, ProduceCall::Append(call)).await;
            self.calls.push(RemoteCall::new(result_rx, durable_rx));
        }
        self.gate_pass = None;
    }
}

/// Returns whether a batch only commits, rolls back or cancels a hidden record, which may be blocking retention.
fn is_single_command(batch: &PreparedBatch) -> bool {
    batch.reserved_headers.intersects(ReservedHeaders::COMMAND)
        && batch.header.record_count == 1
        && batch.bytes.len() <= limits::NAMESPACE_COMMAND_BYTES_MAX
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

/// Like [`record_append_metrics`], for a batch from a Kafka producer.
fn record_produce_metrics(
    context: &Context,
    partition: &Partition,
    batch: &PreparedBatch,
    appended: AppendHandle,
) {
    if !appended.is_duplicate {
        let traffic = context.shard.metrics.traffic(ClientProtocol::Kafka);
        traffic.count_published(batch.header.record_count.max(0) as u64, batch.bytes.len());
    }
    record_append_metrics(context, partition, batch, appended);
}

/// Updates the append metrics. Duplicates are not counted.
pub fn record_append_metrics(
    context: &Context,
    partition: &Partition,
    batch: &PreparedBatch,
    appended: AppendHandle,
) {
    if !appended.is_duplicate {
        let metrics = &context.shard.metrics;
        let (records_in, bytes_in) = (batch.header.record_count.max(0) as u64, batch.bytes.len() as u64);
        metrics.appended_batches.add(1);
        metrics.appended_records.add(records_in);
        metrics.appended_bytes.add(bytes_in);
        partition.traffic.add(Traffic { bytes_in, records_in, bytes_out: 0 });
    }
}
