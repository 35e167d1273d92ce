//! Handler for `TxnOffsetCommit`: offsets that take effect when their transaction commits.
//!
//! The request follows the same path as a plain [offset commit](offset_commit).

use std::rc::Rc;

use broker_coordinator::runtime::{GroupRuntime, OffsetCommitTask};
use broker_coordinator::{Caller, Reply};
use broker_metadata::view::Access;
use broker_server::transactions::verification;
use broker_shard::transactions::{TxnContext, TxnProducer, TxnProtocol};
use wire::kafka::ErrorCode;
use wire::kafka::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use wire::kafka::txn_offset_commit::{
    TxnOffsetCommitRequest, TxnOffsetCommitResponse, TxnOffsetCommitResponsePartition,
    TxnOffsetCommitResponseTopic,
};

use super::check_transactional_id;
use crate::handlers::groups::offset_commit;
use crate::handlers::response::{Response, respond_yielding};
use crate::handlers::{Context, IncomingRequest, RequestError, yielding};

/// The first version that supports `TRANSACTION_ABORTABLE`.
const ABORTABLE_MIN_VERSION: i16 = 4;
/// The first version in which the broker adds the group's partition to the transaction.
const TXN_V2_MIN_VERSION: i16 = 5;

/// Handles a `TxnOffsetCommit` request. Responds once the offsets are committed in the group's log.
pub async fn handle(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    body: TxnOffsetCommitRequest,
) -> Result<Response, RequestError> {
    request.peer.is_producer.set(true);
    let TxnOffsetCommitRequest {
        transactional_id,
        group_id,
        generation_id,
        member_id,
        group_instance_id,
        ..
    } = body;
    let txn =
        check_transactional_id(context, request, &transactional_id, Access::Write).map(|()| TxnContext {
            client_key: request.client_key(context).to_bits(),
            transactional_id: transactional_id.to_string(),
            producer: TxnProducer { id: body.producer_id, epoch: body.producer_epoch },
            protocol: TxnProtocol::for_api_version(request.header.api_version, TXN_V2_MIN_VERSION),
        });
    let mut plain = OffsetCommitRequest {
        group_id,
        generation_id_or_member_epoch: generation_id,
        member_id,
        group_instance_id,
        ..Default::default()
    };
    for topic in body.topics {
        let partitions = topic.partitions.into_iter().map(|partition| OffsetCommitRequestPartition {
            partition_index: partition.partition_index,
            committed_offset: partition.committed_offset,
            committed_leader_epoch: partition.committed_leader_epoch,
            committed_metadata: partition.committed_metadata,
        });
        plain.topics.push(OffsetCommitRequestTopic {
            name: topic.name,
            partitions: yielding::collect(partitions).await,
            ..Default::default()
        });
        reactor::yield_if_needed().await;
    }
    let mut topics = Vec::with_capacity(plain.topics.len());
    // Boxed to keep every connection's future small.
    for topic in Box::pin(offset_commit::commit_offsets(context, request, plain, txn.map(Some))).await? {
        let partitions = topic.partitions.into_iter().map(|partition| TxnOffsetCommitResponsePartition {
            partition_index: partition.partition_index,
            error_code: partition.error_code,
        });
        topics.push(TxnOffsetCommitResponseTopic {
            name: topic.name,
            partitions: yielding::collect(partitions).await,
        });
        reactor::yield_if_needed().await;
    }
    respond_yielding(request, TxnOffsetCommitResponse { topics, ..Default::default() }).await
}

/// Verifies the transaction and writes its pending offsets. Runs on the group coordinator's shard.
pub async fn commit_on_owner(
    owner: &Rc<Context>,
    runtime: &Rc<GroupRuntime>,
    txn: TxnContext,
    caller: Caller,
    task: OffsetCommitTask,
) -> Result<Reply, ErrorCode> {
    let writer = txn.producer;
    owner.shard.wait_for_image(task.image_version).await;
    match verification::verify_partitions(owner, txn, vec![runtime.partition_id()]).await {
        Ok(()) => runtime.commit_txn_offsets(Rc::clone(&owner.shard), writer, caller, task).await,
        Err(ErrorCode::TransactionAbortable) if caller.api_version < ABORTABLE_MIN_VERSION => {
            Err(ErrorCode::InvalidTxnState)
        }
        // The error concerns the transaction coordinator, so do not make the client look for another group
        // coordinator.
        Err(code) if code.is_retriable() => Err(ErrorCode::CoordinatorLoadInProgress),
        Err(code) => Err(code),
    }
}
