//! Transaction verification (KIP-890).
//!
//! Before a transaction's first batch in a partition, the leader asks the coordinator to verify that the
//! partition was added or, in version 2 of the protocol, to add it. This happens outside the append path,
//! where one producer would block all others on the shard.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use broker_coordinator::producer_ids;
use broker_coordinator::transaction::limits::{PARTITION_BYTES, TRANSACTION_BYTES_MAX, VERIFICATION_TIMEOUT};
use broker_coordinator::transaction::state::{Partitions, TxnRequest};
use broker_metadata::session::Session;
use broker_metadata::view::{Access, Operation, PartitionAccess, TopicRef};
use broker_shard::PartitionId;
use broker_shard::transactions::{Stamp, TxnContext, TxnProducer, TxnProtocol, VerifyRequest};
use futures_util::future::join_all;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::resource::ClientKey;
use sha2::{Digest as _, Sha256};
use wire::kafka::record_batch::BatchHeader;
use wire::kafka::{ErrorCode, Str};

use super::{check_transactional_id, coordinator_partition};
use crate::context::Context;
use crate::peer::Caller;
use crate::route::{self, Reach};
use crate::{rpc, yielding};

/// The first `Produce` version that supports `TRANSACTION_ABORTABLE`.
const ABORTABLE_MIN_VERSION: i16 = 11;
/// The first `Produce` version in which the broker adds partitions to the transaction.
const TXN_V2_MIN_VERSION: i16 = 12;

/// The result of verifying the transactional batches of one append. The default value rejects all
/// transactional batches.
#[derive(Default)]
pub struct TxnVerification {
    /// The request's producer. `None` if it has no transactional batch or may not use its transactional ID.
    writer: Option<TxnProducer>,
    rejected: BTreeMap<PartitionId, ErrorCode>,
}

impl TxnVerification {
    /// Has each leader shard verify the partitions that it has not yet verified for this producer. The other
    /// arguments must match the [`append`](crate::append::append) call that receives the result.
    pub async fn run<'a>(
        context: &Rc<Context>,
        caller: &Caller<'_>,
        id: &str,
        batches: impl Iterator<Item = (PartitionAccess<'a>, &'a [u8])>,
        version: i16,
        reach: Reach,
    ) -> Self {
        if check_transactional_id(context, caller.session, id, Access::Write).is_err() {
            return Self::default();
        }
        let mut stamp = context.shard.move_stamp();
        let (mut writer, mut by_shard) = (None, BTreeMap::<_, Vec<_>>::new());
        yielding::for_each(batches, |(requested, records)| {
            let header = BatchHeader::peek(records).ok();
            let Some(batch_writer) = header.as_ref().and_then(TxnProducer::from_header) else { return };
            if *writer.get_or_insert(batch_writer) == batch_writer
                && let Ok(target) = route::resolve(context, caller.session, requested, reach)
            {
                by_shard.entry(target.shard).or_default().push(target.id);
            }
        })
        .await;
        let Some(writer) = writer else { return Self::default() };
        let verify = |shard, partitions| async move {
            let txn = TxnContext {
                client_key: caller.key.to_bits(),
                transactional_id: id.to_owned(),
                producer: writer,
                protocol: TxnProtocol::for_api_version(version, TXN_V2_MIN_VERSION),
            };
            let verified = context.on_shard(shard, move |owner| async move {
                verify_partitions(&owner, txn, partitions).await
            });
            Some(client_error(context, verified.await.ok()?.err()?, version))
        };
        let mut rejected = BTreeMap::new();
        while !by_shard.is_empty() {
            let codes = join_all(by_shard.iter().map(|(shard, ids)| verify(*shard, ids.clone()))).await;
            let since = std::mem::replace(&mut stamp, context.shard.move_stamp());
            let results = std::mem::take(&mut by_shard).into_values().zip(codes);
            for (ids, code) in
                results.filter(|(_, code)| code.is_some() || context.shard.may_have_moved(since))
            {
                for id in ids {
                    // A partition that has moved has only the verifications that were complete at its release.
                    match context.shard.owner_after_move(id, since).await {
                        Some(owner) => by_shard.entry(owner).or_default().push(id),
                        None => rejected.extend(code.map(|code| (id, code))),
                    }
                    reactor::yield_if_needed().await;
                }
            }
        }
        Self { writer: Some(writer), rejected }
    }

    /// Returns the verification of a single partition for a forwarded batch, which uses version 1 of the protocol.
    pub(crate) fn of_partition(
        context: &Context,
        writer: TxnProducer,
        id: PartitionId,
        result: Result<(), ErrorCode>,
    ) -> Self {
        let rejected = result.err().map(|code| (id, client_error(context, code, ABORTABLE_MIN_VERSION - 1)));
        Self { writer: Some(writer), rejected: rejected.into_iter().collect() }
    }

    /// Checks a batch against the verification result.
    ///
    /// Call this only after the CRC check: these errors are fatal to a client, while a corrupt batch only
    /// needs a retry.
    pub(crate) fn check(&self, header: &BatchHeader, partition: PartitionId) -> Result<(), ErrorCode> {
        let Some(writer) = TxnProducer::from_header(header) else {
            // A non-transactional batch with this producer ID and a high epoch would fence the producer
            // permanently.
            return if producer_ids::is_transactional(header.producer_id) {
                Err(ErrorCode::InvalidTxnState)
            } else {
                Ok(())
            };
        };
        if self.writer.ok_or(ErrorCode::TransactionalIdAuthorizationFailed)? != writer {
            return Err(ErrorCode::InvalidProducerIdMapping);
        }
        self.rejected.get(&partition).map_or(Ok(()), |code| Err(*code))
    }
}

/// Converts the error of a verification for a Produce request with `version`.
fn client_error(context: &Context, code: ErrorCode, version: i16) -> ErrorCode {
    match code {
        ErrorCode::TransactionAbortable if version < ABORTABLE_MIN_VERSION => ErrorCode::InvalidTxnState,
        ErrorCode::ConcurrentTransactions if version >= TXN_V2_MIN_VERSION => code,
        // Only this error makes clients refresh their metadata.
        _ if code.is_retriable() && context.is_isolated() => ErrorCode::NotLeaderOrFollower,
        // All clients retry the batch on this error.
        _ if code.is_retriable() => ErrorCode::NotEnoughReplicas,
        _ => code,
    }
}

/// Verifies partitions with the coordinator. Runs on their leader shard, which rechecks when it stages a
/// batch.
pub async fn verify_partitions(
    owner: &Rc<Context>,
    txn: TxnContext,
    ids: Vec<PartitionId>,
) -> Result<(), ErrorCode> {
    let (image, mut pending, mut partitions) = (owner.shard.image(), Vec::new(), Vec::new());
    let id_hash = Sha256::digest(&txn.transactional_id).into();
    yielding::for_each(ids, |id| {
        if let Some(partition) =
            owner.shard.partition(id).filter(|partition| !partition.is_verified_for(txn.producer, &id_hash))
            && let Ok(topic) =
                image.view_for(&Session::INTERNAL).find(TopicRef::Id(id.topic), Operation::Describe)
        {
            pending.push(partition.begin_verification(txn.producer));
            partitions.push((topic.name.to_string(), id.index));
        }
    })
    .await;
    if pending.is_empty() {
        return Ok(());
    }
    let stamp = if partitions.iter().map(|(name, _)| name.len() + PARTITION_BYTES).sum::<usize>()
        > 2 * TRANSACTION_BYTES_MAX
    {
        Err(ErrorCode::PolicyViolation)
    } else if is_injected(InjectedBug::TransactionUnverified) && txn.protocol == TxnProtocol::V1 {
        Ok(Stamp(1))
    } else {
        Box::pin(call_coordinator(owner, VerifyRequest { transaction: txn, partitions })).await
    };
    yielding::for_each(pending, |verification| _ = stamp.map(|stamp| verification.complete(stamp, id_hash)))
        .await;
    stamp.map(drop)
}

/// Returns [`VERIFICATION_TIMEOUT`], which grows with the session timeout in a cluster.
fn verification_timeout(context: &Context) -> Duration {
    let manager = context.replica_manager.as_ref();
    manager.map_or(VERIFICATION_TIMEOUT, |manager| manager.timeouts.scale(VERIFICATION_TIMEOUT))
}

async fn call_coordinator(owner: &Rc<Context>, request: VerifyRequest) -> Result<Stamp, ErrorCode> {
    let (image, unavailable) = (owner.shard.image(), ErrorCode::CoordinatorNotAvailable);
    let coordinator = coordinator_partition(&image, &request.transaction.transactional_id)
        .and_then(|home| image.leader_address(home))
        .ok_or(unavailable)?;
    let exchange = async {
        if coordinator.node == image.local_node() {
            return rpc::call(owner, coordinator, request).await;
        }
        let permit = owner
            .transactions
            .verifications
            .acquire_many(ClientKey::from_bits(request.transaction.client_key), 1)
            .await;
        let owner = Rc::clone(owner);
        // A call occupies its slot even if the caller times out, so it must keep its permit too.
        let calling = async move { (rpc::call(&owner, coordinator, request).await, permit).0 };
        reactor::spawn(reactor::Priority::Latency, "call", calling).await
    };
    let Ok(Some(stamp)) = reactor::timeout(verification_timeout(owner), exchange).await else {
        return Err(unavailable);
    };
    stamp.map_err(|code| match ErrorCode::from_code(code) {
        Some(ErrorCode::ProducerFenced) => ErrorCode::InvalidProducerEpoch,
        other => other.unwrap_or(unavailable),
    })
}

/// Verifies or adds the partitions. Runs on the coordinator's shard.
pub(crate) async fn handle_verification(
    context: &Context,
    VerifyRequest { transaction: txn, partitions }: VerifyRequest,
) -> Result<Stamp, ErrorCode> {
    let (id, mut requested) = (Str::from(txn.transactional_id), Partitions::new());
    let runtime = coordinator_partition(&context.shard.image(), &id)
        .and_then(|home| context.transactions.leaders.get(home.index))
        .ok_or(ErrorCode::NotCoordinator)?;
    yielding::for_each(partitions, |(topic, index)| {
        _ = requested.entry(topic.into()).or_default().insert(index);
    })
    .await;
    let request = match txn.protocol {
        TxnProtocol::V1 => TxnRequest::Verify(txn.producer, requested),
        TxnProtocol::V2 => TxnRequest::Add(txn.producer, requested, TxnProtocol::V2),
    };
    let result = reactor::timeout(
        verification_timeout(context),
        runtime.handle(&id, &request, ClientKey::from_bits(txn.client_key)),
    )
    .await;
    result.unwrap_or(Err(ErrorCode::CoordinatorNotAvailable)).map(|(_, stamp)| stamp)
}
