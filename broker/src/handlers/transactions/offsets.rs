//! `TxnOffsetCommit`: positions that count when a transaction commits. They go the way of all [positions](offset_commit).

use std::rc::Rc;

use wire::kafka::ErrorCode;
use wire::kafka::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use wire::kafka::txn_offset_commit::{
    TxnOffsetCommitRequest, TxnOffsetCommitResponse, TxnOffsetCommitResponsePartition,
    TxnOffsetCommitResponseTopic,
};

use super::{admission, check_id};
use crate::coordinator::host::{GroupHost, Positions};
use crate::coordinator::{Caller, Reply};
use crate::handlers::groups::offset_commit;
use crate::handlers::response::{Response, answer_paced};
use crate::handlers::{Context, Incoming, Refusal, paced};
use crate::metadata::view::Access;
use crate::shard::transactions::{Protocol, Within, Writer};

/// The first versions that know `TRANSACTION_ABORTABLE`, and that leave it to the broker to add the group.
const ABORTABLE_FROM: i16 = 4;
const SECOND_FROM: i16 = 5;

/// Answers when they are committed in the log of their group.
pub async fn handle(
    context: &Rc<Context>,
    request: &Incoming,
    body: TxnOffsetCommitRequest,
) -> Result<Response, Refusal> {
    request.peer.is_of_producer.set(true);
    let TxnOffsetCommitRequest {
        transactional_id,
        group_id,
        generation_id,
        member_id,
        group_instance_id,
        ..
    } = body;
    let within = check_id(context, request, &transactional_id, Access::Write).map(|()| Within {
        origin: request.origin(context).to_bits(),
        transactional_id: transactional_id.to_string(),
        writer: Writer { id: body.producer_id, epoch: body.producer_epoch },
        protocol: Protocol::of(request.header.api_version, SECOND_FROM),
    });
    let mut plain = OffsetCommitRequest {
        group_id,
        generation_id_or_member_epoch: generation_id,
        member_id,
        group_instance_id,
        ..Default::default()
    };
    for topic in body.topics {
        let partitions = topic.partitions.into_iter().map(|one| OffsetCommitRequestPartition {
            partition_index: one.partition_index,
            committed_offset: one.committed_offset,
            committed_leader_epoch: one.committed_leader_epoch,
            committed_metadata: one.committed_metadata,
        });
        plain.topics.push(OffsetCommitRequestTopic {
            name: topic.name,
            partitions: paced::collect(partitions).await,
            ..Default::default()
        });
        reactor::give_way().await;
    }
    let mut topics = Vec::with_capacity(plain.topics.len());
    // In a box: it would else be part of every connection.
    for topic in Box::pin(offset_commit::decide(context, request, plain, within.map(Some))).await? {
        let partitions = topic.partitions.into_iter().map(|one| TxnOffsetCommitResponsePartition {
            partition_index: one.partition_index,
            error_code: one.error_code,
        });
        topics.push(TxnOffsetCommitResponseTopic {
            name: topic.name,
            partitions: paced::collect(partitions).await,
        });
        reactor::give_way().await;
    }
    answer_paced(request, TxnOffsetCommitResponse { topics, ..Default::default() }).await
}

/// On the shard of the group.
pub async fn hold(
    owner: &Rc<Context>,
    host: &Rc<GroupHost>,
    within: Within,
    caller: Caller,
    positions: Positions,
) -> Result<Reply, ErrorCode> {
    let writer = within.writer;
    owner.shard.image_since(positions.known_at).await;
    match admission::admit(owner, within, vec![host.id()]).await {
        Ok(()) => host.commit_within(Rc::clone(&owner.shard), writer, caller, positions).await,
        Err(ErrorCode::TransactionAbortable) if caller.api_version < ABORTABLE_FROM => {
            Err(ErrorCode::InvalidTxnState)
        }
        // It is not the group's coordinator that the client has to look for.
        Err(code) if code.is_retriable() => Err(ErrorCode::CoordinatorLoadInProgress),
        Err(code) => Err(code),
    }
}
