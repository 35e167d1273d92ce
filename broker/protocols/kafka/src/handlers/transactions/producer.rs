//! Handlers for `InitProducerId`, `AddPartitionsToTxn`, `AddOffsetsToTxn` and `EndTxn`.

use std::rc::Rc;

use broker_coordinator::transaction::state::{Partitions, TxnRequest};
use broker_coordinator::{partition_for, producer_ids};
use broker_metadata::topic_name::OFFSETS_TOPIC;
use broker_metadata::view::{Access, Operation, PartitionAccess, TopicRef};
use broker_server::net::connections::dismissal;
use broker_server::transactions::forward;
use broker_shard::transactions::{TxnProducer, TxnProtocol};
use wire::kafka::add_offsets_to_txn::{AddOffsetsToTxnRequest, AddOffsetsToTxnResponse};
use wire::kafka::add_partitions_to_txn::{
    AddPartitionsToTxnPartitionResult, AddPartitionsToTxnRequest, AddPartitionsToTxnResponse,
    AddPartitionsToTxnTopicResult,
};
use wire::kafka::end_txn::{EndTxnRequest, EndTxnResponse};
use wire::kafka::init_producer_id::{InitProducerIdRequest, InitProducerIdResponse};
use wire::kafka::marker::TransactionResult;
use wire::kafka::{ApiKey, ErrorCode, Str};

use super::{check_transactional_id, with_coordinator};
use crate::handlers::response::{Response, respond, respond_yielding};
use crate::handlers::topics::auto_create;
use crate::handlers::{Context, IncomingRequest, RequestError, yielding};

/// The first `EndTxn` version that bumps the producer epoch (KIP-890).
const END_TXN_V2_MIN_VERSION: i16 = 5;
/// The first `AddPartitionsToTxn` version that is used only between Kafka brokers.
const ADD_PARTITIONS_BROKER_MIN_VERSION: i16 = 4;
const NO_PRODUCER: TxnProducer = TxnProducer { id: -1, epoch: -1 };

/// Handles an `InitProducerId` request. A producer without a transactional ID always gets a new producer ID.
pub async fn init(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    body: InitProducerIdRequest,
) -> Result<Response, RequestError> {
    let InitProducerIdRequest {
        transactional_id,
        transaction_timeout_ms: timeout_ms,
        producer_id,
        producer_epoch,
    } = body;
    let result = async {
        match &transactional_id {
            Some(id) => check_transactional_id(context, request, id, Access::Write)?,
            None => Box::pin(check_idempotent(context, request)).await?,
        }
        // The producer ID and epoch must be both set or both absent (KIP-360).
        let expected =
            Some(TxnProducer { id: producer_id, epoch: producer_epoch }).filter(|sent| *sent != NO_PRODUCER);
        if expected.is_some_and(|sent| sent.id < 0 || sent.epoch < 0) {
            return Err(ErrorCode::InvalidRequest);
        }
        let Some(id) = transactional_id else {
            return producer_ids::generate(&context.shard).map(|id| TxnProducer { id, epoch: 0 });
        };
        if !(1..=context.config.transaction.timeout_ms_max).contains(&timeout_ms) {
            return Err(ErrorCode::InvalidTransactionTimeout);
        }
        call_coordinator(context, request, &id, TxnRequest::Init(timeout_ms, expected)).await
    };
    let (error_code, writer) = response_fields(result.await);
    respond(
        request,
        &InitProducerIdResponse {
            error_code,
            producer_id: writer.id,
            producer_epoch: writer.epoch,
            ..Default::default()
        },
    )
}

/// Handles an `AddPartitionsToTxn` request. Either all partitions are added or none.
pub async fn add_partitions(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    body: AddPartitionsToTxnRequest,
) -> Result<Response, RequestError> {
    if request.header.api_version >= ADD_PARTITIONS_BROKER_MIN_VERSION {
        return respond(
            request,
            &AddPartitionsToTxnResponse {
                error_code: ErrorCode::ClusterAuthorizationFailed.code(),
                ..Default::default()
            },
        );
    }
    let (id, image) = (body.v3_and_below_transactional_id, context.shard.image());
    let allowed = check_transactional_id(context, request, &id, Access::Write);
    let (mut requested, mut results, mut has_error) = (Partitions::new(), Vec::new(), false);
    for topic in body.v3_and_below_topics {
        let look_up = |index| {
            let partition =
                PartitionAccess { topic: TopicRef::Name(&topic.name), index, operation: Operation::Write };
            let found = allowed.and_then(|()| {
                image.view_for(&request.session).find_partition(partition).map_err(|denied| denied.code)
            });
            let code =
                found.map(|(topic, _)| requested.entry(topic.name.clone()).or_default().insert(index)).err();
            has_error |= code.is_some();
            AddPartitionsToTxnPartitionResult {
                partition_index: index,
                partition_error_code: code.map_or(0, ErrorCode::code),
            }
        };
        let results_by_partition = yielding::collect(topic.partitions.into_iter().map(look_up)).await;
        results.push(AddPartitionsToTxnTopicResult { name: topic.name, results_by_partition });
        reactor::yield_if_needed().await;
    }
    let writer = TxnProducer { id: body.v3_and_below_producer_id, epoch: body.v3_and_below_producer_epoch };
    let added = if has_error || requested.is_empty() {
        Err(ErrorCode::OperationNotAttempted)
    } else {
        let (peer, is_kafkajs) = (Rc::clone(&request.peer), request.detect_kafkajs(context));
        let add =
            call_coordinator(context, request, &id, TxnRequest::Add(writer, requested, TxnProtocol::V1));
        // Boxed to keep every connection's future small.
        if is_kafkajs { Box::pin(dismissal::within_call(&peer, add)).await } else { add.await }
    };
    let valid = results
        .iter_mut()
        .flat_map(|topic| &mut topic.results_by_partition)
        .filter(|result| result.partition_error_code == 0);
    yielding::for_each(valid, |result| result.partition_error_code = response_fields(added).0).await;
    respond_yielding(
        request,
        AddPartitionsToTxnResponse { results_by_topic_v3_and_below: results, ..Default::default() },
    )
    .await
}

/// Handles an `AddOffsetsToTxn` request.
pub async fn add_offsets(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    body: AddOffsetsToTxnRequest,
) -> Result<Response, RequestError> {
    let added = async {
        check_transactional_id(context, request, &body.transactional_id, Access::Write)?;
        request.authorize_group(context, &body.group_id, Access::Read)?;
        let name = Str::from_static(OFFSETS_TOPIC);
        if context.shard.image().offsets_topic().is_none() {
            Box::pin(auto_create::ensure(context, &context.control, vec![name.clone()])).await;
        }
        let count =
            context.shard.image().offsets_topic().ok_or(ErrorCode::CoordinatorNotAvailable)?.partitions.len();
        let offsets_partition =
            Partitions::from([(name, [partition_for(&body.group_id, count as u32) as i32].into())]);
        let writer = TxnProducer { id: body.producer_id, epoch: body.producer_epoch };
        call_coordinator(
            context,
            request,
            &body.transactional_id,
            TxnRequest::Add(writer, offsets_partition, TxnProtocol::V1),
        )
        .await
    };
    let (error_code, _) = response_fields(added.await);
    respond(request, &AddOffsetsToTxnResponse { error_code, ..Default::default() })
}

/// Handles an `EndTxn` request. Responds once the outcome is committed, before the markers are written.
pub async fn end(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    body: EndTxnRequest,
) -> Result<Response, RequestError> {
    let ended = async {
        check_transactional_id(context, request, &body.transactional_id, Access::Write)?;
        let (writer, protocol) = (
            TxnProducer { id: body.producer_id, epoch: body.producer_epoch },
            TxnProtocol::for_api_version(request.header.api_version, END_TXN_V2_MIN_VERSION),
        );
        call_coordinator(
            context,
            request,
            &body.transactional_id,
            TxnRequest::End(writer, TransactionResult::from_wire(body.committed), protocol),
        )
        .await
    };
    let (error_code, writer) = response_fields(ended.await);
    while let Some(until) = context.connections.hold_for_transaction_end(&request.peer) {
        reactor::sleep_until(until).await;
    }
    respond(
        request,
        &EndTxnResponse {
            error_code,
            producer_id: writer.id,
            producer_epoch: writer.epoch,
            ..Default::default()
        },
    )
}

/// Authorizes an idempotent producer. Write permission on any topic is sufficient (KIP-679).
async fn check_idempotent(context: &Context, request: &IncomingRequest) -> Result<(), ErrorCode> {
    let image = context.shard.image();
    for may_write in image.any_topic_write_checks(&request.session) {
        if may_write {
            return Ok(());
        }
        reactor::yield_if_needed().await;
    }
    image.view_for(&request.session).authorize_cluster(Access::IdempotentWrite).map_err(|denied| denied.code)
}

async fn call_coordinator(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    id: &Str,
    txn_request: TxnRequest,
) -> Result<TxnProducer, ErrorCode> {
    let (transactional_id, client_key) = (id.detached(), request.client_key(context));
    if !request.is_large() {
        request.park(context, request.frame_bytes);
    }
    // Older versions do not support `PRODUCER_FENCED` (KIP-588).
    let supports_fenced =
        request.header.api_version >= if request.key == ApiKey::InitProducerId { 4 } else { 2 };
    let forwarded = request.detect_kafkajs(context).then(|| Box::new(txn_request.clone()));
    let mut result = with_coordinator(context, id, move |runtime| async move {
        runtime.handle(&transactional_id, &txn_request, client_key).await.map(|(writer, _)| writer)
    })
    .await;
    if let Some(forwarded) = forwarded.filter(|_| result.is_err_and(forward::is_transient)) {
        // Boxed to keep every connection's future small.
        result = Box::pin(forward::run(context, id, *forwarded, client_key)).await.unwrap_or(result);
    }
    match result {
        Err(ErrorCode::ProducerFenced) if !supports_fenced => Err(ErrorCode::InvalidProducerEpoch),
        other => other,
    }
}

fn response_fields(outcome: Result<TxnProducer, ErrorCode>) -> (i16, TxnProducer) {
    outcome.map_or_else(|code| (code.code(), NO_PRODUCER), |writer| (0, writer))
}
