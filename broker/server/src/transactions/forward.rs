//! Forwards requests to the transaction coordinator, for the producers whose [batches](crate::append::forward) are
//! forwarded.
//!
//! KafkaJS adds the partitions of each broker separately, and mishandles an error like one for their batches. It does
//! not retry `AddOffsetsToTxn` or `EndTxn` at all.

use std::rc::Rc;
use std::time::Duration;

use broker_coordinator::transaction::state::TxnRequest;
use broker_shard::transactions::{CoordinatorRequest, TxnChange, TxnContext, TxnProducer};
use reactor::resource::ClientKey;
use wire::kafka::marker::TransactionResult;
use wire::kafka::{ErrorCode, Str};

use super::coordinator_partition;
use crate::append::forward::Deadline;
use crate::append::local::APPEND_TIMEOUT;
use crate::context::Context;
use crate::limits::{FORWARD_RETRY_DELAY, KAFKAJS_REQUEST_TIMEOUT};
use crate::rpc;

/// Returns whether a request that has failed with `code` may succeed later, or at another coordinator.
pub fn is_transient(code: ErrorCode) -> bool {
    matches!(
        code,
        ErrorCode::NotCoordinator
            | ErrorCode::CoordinatorNotAvailable
            | ErrorCode::CoordinatorLoadInProgress
            | ErrorCode::ConcurrentTransactions
    )
}

/// Waits a few seconds at most while the transactional ID has no coordinator.
///
/// After `COORDINATOR_NOT_AVAILABLE`, KafkaJS backs off in the middle of a call, which can outlast a stopping node.
pub async fn await_coordinator(context: &Context, id: &str) {
    let is_leaderless = || {
        let image = context.shard.image();
        coordinator_partition(&image, id).is_some_and(|home| image.live_leader(home).is_none())
    };
    let elected = async {
        while is_leaderless() && !context.is_isolated() {
            reactor::sleep(FORWARD_RETRY_DELAY).await;
        }
        Some(())
    };
    Deadline::new(context, Duration::ZERO).limit(context, elected).await;
}

/// Sends an authorized request of protocol version 1 to its coordinator, until the result is not
/// [transient](is_transient). Returns `None` if the original error stands, at the latest after the client's timeout.
pub async fn run(
    context: &Rc<Context>,
    id: &str,
    request: TxnRequest,
    client_key: ClientKey,
) -> Option<Result<TxnProducer, ErrorCode>> {
    let (producer, protocol, change) = match request {
        TxnRequest::Add(producer, partitions, protocol) => {
            let topics =
                partitions.into_iter().map(|(name, indexes)| (name.to_string(), Vec::from_iter(indexes)));
            (producer, protocol, TxnChange::Add(topics.collect()))
        }
        TxnRequest::End(producer, outcome, protocol) => {
            (producer, protocol, TxnChange::End { is_commit: outcome == TransactionResult::Commit })
        }
        _ => return None,
    };
    let transaction =
        TxnContext { transactional_id: id.to_owned(), producer, protocol, client_key: client_key.to_bits() };
    let request = CoordinatorRequest { transaction, change };
    let result =
        Deadline::new(context, KAFKAJS_REQUEST_TIMEOUT).limit(context, send(context, &request)).await;
    Some(result?.map(|()| producer))
}

async fn send(context: &Rc<Context>, request: &CoordinatorRequest) -> Option<Result<(), ErrorCode>> {
    while !context.is_isolated() {
        let coordinator = {
            let image = context.shard.image();
            image.leader_address(coordinator_partition(&image, &request.transaction.transactional_id)?)
        };
        if let Some(coordinator) = coordinator {
            match rpc::call(context, coordinator, request.clone()).await {
                Some(Ok(())) => return Some(Ok(())),
                Some(Err(code)) => {
                    let code = ErrorCode::from_code(code)?;
                    if !is_transient(code) {
                        return Some(Err(code));
                    }
                }
                // The request may still arrive. After a successful retry, it would end the next transaction.
                None if matches!(request.change, TxnChange::End { .. }) => return None,
                None => {}
            }
        }
        reactor::sleep(FORWARD_RETRY_DELAY).await;
    }
    None
}

/// Handles a forwarded request on the coordinator's shard.
pub(crate) async fn serve(context: &Context, request: CoordinatorRequest) -> Result<(), ErrorCode> {
    let TxnContext { transactional_id, producer, protocol, client_key } = request.transaction;
    let id = Str::from(transactional_id);
    let runtime = coordinator_partition(&context.shard.image(), &id)
        .and_then(|home| context.transactions.leaders.get(home.index))
        .ok_or(ErrorCode::NotCoordinator)?;
    let request = match request.change {
        TxnChange::Add(topics) => {
            let partitions =
                topics.into_iter().map(|(name, indexes)| (name.into(), indexes.into_iter().collect()));
            TxnRequest::Add(producer, partitions.collect(), protocol)
        }
        TxnChange::End { is_commit } => {
            TxnRequest::End(producer, TransactionResult::from_wire(is_commit), protocol)
        }
    };
    let handled = runtime.handle(&id, &request, ClientKey::from_bits(client_key));
    let result = reactor::timeout(context.shard.disk_timeout(APPEND_TIMEOUT), handled).await;
    result.unwrap_or(Err(ErrorCode::CoordinatorNotAvailable)).map(drop)
}
