//! Forwards batches to their partition's leader, for producers that mishandle `NOT_LEADER_OR_FOLLOWER`.
//!
//! KafkaJS 2.2.4 retries a call only with the brokers that have not responded to it. If the new leader has, the call
//! succeeds without the rejected records.
//!
//! A batch is forwarded only if it was *misdirected*: it was not staged, because another shard leads its partition or
//! its transaction's coordinator has moved. The connection reads no further request meanwhile, which keeps the order of
//! the batches, and their memory charged. If the leader does not respond, the batch is repeated in place of the client's
//! own retry. As with that, a batch without sequence numbers may then be stored twice.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use broker_config::ids::ShardId;
use broker_metadata::session::Session;
use broker_metadata::view::{Operation, PartitionAccess, TopicRef};
use broker_shard::budgets::permit::RequestPermit;
use broker_shard::error_codes::AppendError;
use broker_shard::partition::{Partition, Role};
use broker_shard::rejected_batches::OversizePolicy;
use broker_shard::rpc::{ForwardRequest, ForwardResponse};
use broker_shard::shard::ResolvedPartition;
use broker_shard::transactions::{TxnContext, TxnProducer, TxnProtocol};
use broker_shard::{Acks, PartitionId};
use bytes::Bytes;
use futures_channel::oneshot;
use futures_util::future::{Either, select};
use reactor::Instant;
use reactor::resource::ClientKey;
use storage::StageError;
use wire::kafka::record_batch::BatchHeader;
use wire::kafka::{ErrorCode, Str};

use super::local::APPEND_TIMEOUT;
use super::{AppendRequest, AppendSuccess, Slot, Staging, TopicSlots};
use crate::context::Context;
use crate::join::join_all;
use crate::limits::{
    FORWARD_RETRY_DELAY, FORWARD_TIMEOUT_MARGIN, FORWARD_TIMEOUT_MAX, FORWARDS_IN_FLIGHT_MAX,
};
use crate::peer::Caller;
use crate::route::{Reach, RoutingError};
use crate::rpc::{self, HasLeader as _};
use crate::transactions::verification::{TxnVerification, verify_partitions};

/// The error of a batch whose transaction could not be verified yet.
pub(super) const UNVERIFIED: ErrorCode = ErrorCode::NotEnoughReplicas;

/// The parameters of a request whose misdirected batches are forwarded.
pub struct Forwarding {
    /// The producer's transactional ID, with which the leader verifies its transaction.
    pub transactional_id: Option<Str>,
    /// The timeout that the request states.
    pub timeout: Duration,
}

/// The time at which a forwarded request gets its original error after all.
///
/// It lies behind the client's timeout. KafkaJS then repeats the request at the same broker, which drops nothing.
#[derive(Clone, Copy)]
pub(crate) struct Deadline {
    /// The deadline while this node is stopping, and for clients with a short timeout.
    earliest: Instant,
    latest: Instant,
}

/// The batches of a request that are misdirected, or that another shard has yet to stage.
#[derive(Default)]
pub(super) struct Forwards {
    batches: Vec<Batch>,
    /// Whether this shard has found the current batch misdirected.
    pub(super) is_misdirected: bool,
    /// For each call to another shard, the indexes of the batches that it has found misdirected.
    pub(super) calls: Vec<oneshot::Receiver<Vec<usize>>>,
}

struct Batch {
    /// The indexes of its topic and its slot.
    position: (usize, usize),
    id: PartitionId,
    records: Bytes,
}

impl Deadline {
    pub(crate) fn new(context: &Context, client_timeout: Duration) -> Self {
        Self {
            earliest: reactor::now() + context.shard.disk_timeout(APPEND_TIMEOUT),
            latest: reactor::now() + client_timeout.min(FORWARD_TIMEOUT_MAX) + FORWARD_TIMEOUT_MARGIN,
        }
    }

    /// Returns the result of `attempts`, or `None` once the deadline has passed.
    pub(crate) async fn limit<T>(
        self,
        context: &Context,
        attempts: impl Future<Output = Option<T>>,
    ) -> Option<T> {
        let passed = async {
            reactor::sleep_until(self.earliest).await;
            while !self.has_passed(context) {
                reactor::sleep(FORWARD_RETRY_DELAY).await;
            }
        };
        match select(pin!(attempts), pin!(passed)).await {
            Either::Left((result, _)) => result,
            Either::Right(_) => None,
        }
    }

    fn has_passed(self, context: &Context) -> bool {
        reactor::now() >= self.earliest && (reactor::now() >= self.latest || context.stopping.has_begun())
    }
}

impl Forwards {
    /// Keeps the batch that has just resulted in `slot`, if it may have to be forwarded.
    pub(super) fn note(
        &mut self,
        position: (usize, usize),
        batch: Option<(PartitionId, Bytes)>,
        slot: &Slot,
    ) {
        if (std::mem::take(&mut self.is_misdirected) || matches!(slot, Slot::Remote { .. }))
            && let Some((id, records)) = batch
        {
            self.batches.push(Batch { position, id, records });
        }
    }

    /// Forwards the misdirected batches, and replaces their slots with the results. Ends by the [`Deadline`].
    pub(super) async fn run(
        self,
        context: &Rc<Context>,
        client_key: ClientKey,
        request: &AppendRequest,
        topics: &mut [TopicSlots],
    ) {
        let mut misdirected = Vec::with_capacity(self.calls.len());
        for call in self.calls {
            misdirected.push(call.await.unwrap_or_default());
        }
        let mut batches = self.batches;
        batches.retain(|batch| match topics[batch.position.0].slots[batch.position.1].1 {
            Slot::Remote { call, index } => misdirected[call].binary_search(&index).is_ok(),
            Slot::Done(_) | Slot::Local { .. } => true,
        });
        let timeout = request.forwarding.as_ref().map_or(Duration::ZERO, |forwarding| forwarding.timeout);
        let deadline = Deadline::new(context, timeout);
        for chunk in batches.chunks(FORWARDS_IN_FLIGHT_MAX).take_while(|_| !deadline.has_passed(context)) {
            let calls = chunk
                .iter()
                .map(|batch| deadline.limit(context, batch.forward(context, client_key, request)));
            for (batch, result) in chunk.iter().zip(join_all(calls).await) {
                if let Some(slot) = result {
                    topics[batch.position.0].slots[batch.position.1].1 = slot;
                }
            }
        }
    }
}

impl Batch {
    /// Sends the batch until it reaches a leader. Returns `None` if the original error stands.
    async fn forward(
        &self,
        context: &Rc<Context>,
        client_key: ClientKey,
        request: &AppendRequest,
    ) -> Option<Slot> {
        let header = BatchHeader::peek(&self.records).ok()?;
        if let Err(code) = request.verified.check(&header, self.id)
            && code != UNVERIFIED
        {
            // Other errors may stem from a corrupt header, which only the leader would notice.
            let is_denied = code == ErrorCode::TransactionalIdAuthorizationFailed
                && request.forwarding.as_ref()?.transactional_id.is_some();
            return is_denied.then(|| Slot::failed(code.into()));
        }
        let transactional_id = request.forwarding.as_ref()?.transactional_id.as_ref();
        let transaction = TxnProducer::from_header(&header).zip(transactional_id);
        let transaction = transaction.map(|(producer, id)| TxnContext {
            transactional_id: id.to_string(),
            producer,
            protocol: TxnProtocol::V1,
            client_key: client_key.to_bits(),
        });
        while !context.is_isolated() {
            if let Some(leader) = self.id.leader(context) {
                let forwarded = ForwardRequest {
                    target: self.id.into(),
                    batch: self.records.clone(),
                    version: request.version,
                    waits_for_followers: request.acks == Some(Acks::All),
                    client_key: client_key.to_bits(),
                    transaction: transaction.clone(),
                };
                match rpc::call(context, leader.address, forwarded).await.map(|response| *response) {
                    // The batch may have been stored, and its client would not repeat it.
                    None if request.acks == Some(Acks::None) => return None,
                    None | Some(ForwardResponse::Misdirected) => {}
                    // Nothing was stored, and the client would mishandle this error like a redirect.
                    Some(ForwardResponse::Failed(code)) if code == ErrorCode::NotEnoughReplicas.code() => {}
                    Some(ForwardResponse::Failed(code)) => {
                        return Some(Slot::failed(ErrorCode::from_code(code)?.into()));
                    }
                    Some(ForwardResponse::Appended { base_offset, append_time_ms, log_start_offset }) => {
                        let appended = AppendSuccess { base_offset, append_time_ms, log_start_offset };
                        return Some(Slot::Done(Ok(appended)));
                    }
                }
            }
            reactor::sleep(FORWARD_RETRY_DELAY).await;
        }
        None
    }
}

/// Returns the partition of a batch that the client may write, wherever it is led.
pub(super) fn partition_of(
    context: &Context,
    caller: &Caller<'_>,
    requested: PartitionAccess<'_>,
    target: &Result<ResolvedPartition, RoutingError>,
) -> Option<PartitionId> {
    match target {
        Ok(target) => Some(target.id),
        Err(error) if error.code == ErrorCode::NotLeaderOrFollower => {
            let image = context.shard.image();
            let (topic, _) = image.view_for(caller.session).find_partition(requested).ok()?;
            Some(PartitionId { topic: topic.id, index: requested.index })
        }
        Err(_) => None,
    }
}

/// Returns whether staging failed because the leadership has ended, or a transaction must be verified again. A leader
/// also returns `NotLeader` to make a client resend earlier batches, which forwarding must not bypass.
pub(super) fn is_misdirected(partition: &Partition, error: &AppendError) -> bool {
    match error {
        AppendError::NotLeader => partition.leadership().role != Role::Leader,
        AppendError::Stage(StageError::TransactionMismatch) => true,
        _ => false,
    }
}

/// Appends a forwarded batch like that of a local client. The sender has authorized it.
pub(crate) async fn serve(context: &Rc<Context>, request: ForwardRequest) -> Option<ForwardResponse> {
    reactor::timeout(context.shard.disk_timeout(APPEND_TIMEOUT), append(context, request)).await.ok()
}

async fn append(context: &Rc<Context>, forwarded: ForwardRequest) -> ForwardResponse {
    let id = PartitionId::from(forwarded.target);
    context.shard.pass_gate(id).await;
    let requested =
        PartitionAccess { topic: TopicRef::Id(id.topic), index: id.index, operation: Operation::Write };
    let target = match context.shard.resolve(&Session::INTERNAL, requested) {
        Ok(target) => target,
        Err(ErrorCode::NotLeaderOrFollower) => return ForwardResponse::Misdirected,
        Err(_) => return ForwardResponse::Failed(ErrorCode::UnknownTopicOrPartition.code()),
    };
    let verified = match forwarded.transaction {
        Some(transaction) => verify(context, target.shard, id, transaction).await,
        None => TxnVerification::default(),
    };
    let request = AppendRequest {
        acks: Some(if forwarded.waits_for_followers { Acks::All } else { Acks::Leader }),
        reach: Reach::Node,
        version: forwarded.version,
        verified,
        forwarding: Some(Forwarding { transactional_id: None, timeout: Duration::ZERO }),
        arrived: reactor::now(),
        frame_bytes: forwarded.batch.len(),
        quota_bytes: 0,
    };
    // No connection has this ID. The producer's ID and its client's key tell the senders apart.
    let client = (ClientKey::from_bits(forwarded.client_key), u64::MAX);
    let session = Session::INTERNAL;
    let mut staging =
        Staging::new(context, &session, client, OversizePolicy::Fail, &RequestPermit::default(), &request);
    let slot = staging.stage(requested, Ok(target), Some(forwarded.batch), request.version).await;
    staging.send_remote().await;
    let Forwards { mut is_misdirected, calls, .. } = *staging.forwards.take().unwrap_or_default();
    for call in calls {
        is_misdirected |= call.await.is_ok_and(|indexes| !indexes.is_empty());
    }
    let result = match slot {
        _ if is_misdirected => return ForwardResponse::Misdirected,
        Slot::Done(result) => result,
        Slot::Local { partition, appended } => {
            AppendSuccess::wait(&partition, appended).await.map_err(|failure| (&failure).into())
        }
        Slot::Remote { call, index } => {
            staging.calls[call].wait().await;
            staging.calls[call].outcome(index)
        }
    };
    match result {
        Ok(AppendSuccess { base_offset, append_time_ms, log_start_offset }) => {
            ForwardResponse::Appended { base_offset, append_time_ms, log_start_offset }
        }
        Err(error) => ForwardResponse::Failed(error.code.code()),
    }
}

/// Verifies the transaction of a forwarded batch on the shard that leads its partition.
async fn verify(context: &Rc<Context>, shard: ShardId, id: PartitionId, txn: TxnContext) -> TxnVerification {
    let producer = txn.producer;
    let verifying = move |owner: Rc<Context>| async move { verify_partitions(&owner, txn, vec![id]).await };
    let verified = context.on_shard(shard, verifying).await;
    TxnVerification::of_partition(
        context,
        producer,
        id,
        verified.unwrap_or(Err(ErrorCode::NotLeaderOrFollower)),
    )
}
