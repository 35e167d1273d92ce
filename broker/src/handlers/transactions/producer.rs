//! What a producer asks of its coordinator: `InitProducerId`, `AddPartitionsToTxn`, `AddOffsetsToTxn`, `EndTxn`.

use std::rc::Rc;

use wire::kafka::add_offsets_to_txn::{AddOffsetsToTxnRequest, AddOffsetsToTxnResponse};
use wire::kafka::add_partitions_to_txn::{
    AddPartitionsToTxnPartitionResult, AddPartitionsToTxnRequest, AddPartitionsToTxnResponse,
    AddPartitionsToTxnTopicResult,
};
use wire::kafka::end_txn::{EndTxnRequest, EndTxnResponse};
use wire::kafka::init_producer_id::{InitProducerIdRequest, InitProducerIdResponse};
use wire::kafka::marker::Outcome;
use wire::kafka::{ApiKey, ErrorCode, Str};

use super::{at_home, check_id};
use crate::coordinator::transaction::state::{Ask, Partitions};
use crate::coordinator::{partition_of, producer_ids};
use crate::handlers::response::{Response, answer, answer_paced};
use crate::handlers::topics::auto_create;
use crate::handlers::{Context, Incoming, Refusal, paced};
use crate::limits::PARKED_LITTLE_BYTES;
use crate::metadata::topic_name::OFFSETS_TOPIC;
use crate::metadata::view::{Access, AskedPartition, Operation, TopicRef};
use crate::shard::transactions::{Protocol, Writer};

/// The first version of `EndTxn` that gives a new epoch.
const END_SECOND_FROM: i16 = 5;
/// The first of `AddPartitionsToTxn` that only Kafka's brokers speak.
const ADD_BETWEEN_BROKERS_FROM: i16 = 4;
const NOBODY: Writer = Writer { id: -1, epoch: -1 };

/// Answers an `InitProducerId` request. A producer that is only idempotent gets a new id.
pub async fn init(
    context: &Rc<Context>,
    request: &mut Incoming,
    body: InitProducerIdRequest,
) -> Result<Response, Refusal> {
    let InitProducerIdRequest {
        transactional_id,
        transaction_timeout_ms: timeout_ms,
        producer_id,
        producer_epoch,
    } = body;
    let given = async {
        match &transactional_id {
            Some(id) => check_id(context, request, id, Access::Write)?,
            None => Box::pin(check_idempotent(context, request)).await?,
        }
        // Both are given or none (KIP-360).
        let expected =
            Some(Writer { id: producer_id, epoch: producer_epoch }).filter(|given| *given != NOBODY);
        if expected.is_some_and(|given| given.id < 0 || given.epoch < 0) {
            return Err(ErrorCode::InvalidRequest);
        }
        let Some(id) = transactional_id else {
            return producer_ids::draw(&context.shard).map(|id| Writer { id, epoch: 0 });
        };
        if !(1..=context.config.transaction.timeout_ms_max).contains(&timeout_ms) {
            return Err(ErrorCode::InvalidTransactionTimeout);
        }
        ask(context, request, &id, Ask::Init(timeout_ms, expected)).await
    };
    let (error_code, writer) = told(given.await);
    answer(
        request,
        &InitProducerIdResponse {
            error_code,
            producer_id: writer.id,
            producer_epoch: writer.epoch,
            ..Default::default()
        },
    )
}

/// Answers an `AddPartitionsToTxn` request: all or none.
pub async fn add_partitions(
    context: &Rc<Context>,
    request: &mut Incoming,
    body: AddPartitionsToTxnRequest,
) -> Result<Response, Refusal> {
    if request.header.api_version >= ADD_BETWEEN_BROKERS_FROM {
        return answer(
            request,
            &AddPartitionsToTxnResponse {
                error_code: ErrorCode::ClusterAuthorizationFailed.code(),
                ..Default::default()
            },
        );
    }
    let (id, image) = (body.v3_and_below_transactional_id, context.shard.image());
    let allowed = check_id(context, request, &id, Access::Write);
    let (mut wanted, mut results, mut is_refused) = (Partitions::new(), Vec::new(), false);
    for topic in body.v3_and_below_topics {
        let look_up = |index| {
            let asked =
                AskedPartition { topic: TopicRef::Name(&topic.name), index, operation: Operation::Write };
            let found = allowed.and_then(|()| {
                image.seen_by(&request.session).find_partition(asked).map_err(|denied| denied.code)
            });
            let code =
                found.map(|(topic, _)| wanted.entry(topic.name.clone()).or_default().insert(index)).err();
            is_refused |= code.is_some();
            AddPartitionsToTxnPartitionResult {
                partition_index: index,
                partition_error_code: code.map_or(0, ErrorCode::code),
            }
        };
        let results_by_partition = paced::collect(topic.partitions.into_iter().map(look_up)).await;
        results.push(AddPartitionsToTxnTopicResult { name: topic.name, results_by_partition });
        reactor::give_way().await;
    }
    let writer = Writer { id: body.v3_and_below_producer_id, epoch: body.v3_and_below_producer_epoch };
    let added = if is_refused || wanted.is_empty() {
        Err(ErrorCode::OperationNotAttempted)
    } else {
        ask(context, request, &id, Ask::Add(writer, wanted, Protocol::First)).await
    };
    let others = results
        .iter_mut()
        .flat_map(|topic| &mut topic.results_by_partition)
        .filter(|each| each.partition_error_code == 0);
    paced::each(others, |each| each.partition_error_code = told(added).0).await;
    answer_paced(
        request,
        AddPartitionsToTxnResponse { results_by_topic_v3_and_below: results, ..Default::default() },
    )
    .await
}

/// Answers an `AddOffsetsToTxn` request.
pub async fn add_offsets(
    context: &Rc<Context>,
    request: &mut Incoming,
    body: AddOffsetsToTxnRequest,
) -> Result<Response, Refusal> {
    let added = async {
        check_id(context, request, &body.transactional_id, Access::Write)?;
        request.may_group(context, &body.group_id, Access::Read)?;
        let name = Str::from_static(OFFSETS_TOPIC);
        if context.shard.image().offsets_topic().is_none() {
            Box::pin(auto_create::ensure(context, &context.control, vec![name.clone()])).await;
        }
        let count =
            context.shard.image().offsets_topic().ok_or(ErrorCode::CoordinatorNotAvailable)?.partitions.len();
        let home = Partitions::from([(name, [partition_of(&body.group_id, count as u32) as i32].into())]);
        let writer = Writer { id: body.producer_id, epoch: body.producer_epoch };
        ask(context, request, &body.transactional_id, Ask::Add(writer, home, Protocol::First)).await
    };
    let (error_code, _) = told(added.await);
    answer(request, &AddOffsetsToTxnResponse { error_code, ..Default::default() })
}

/// Answers an `EndTxn` request when the decision is committed; markers follow.
pub async fn end(
    context: &Rc<Context>,
    request: &mut Incoming,
    body: EndTxnRequest,
) -> Result<Response, Refusal> {
    let ended = async {
        check_id(context, request, &body.transactional_id, Access::Write)?;
        let (writer, protocol) = (
            Writer { id: body.producer_id, epoch: body.producer_epoch },
            Protocol::of(request.header.api_version, END_SECOND_FROM),
        );
        ask(
            context,
            request,
            &body.transactional_id,
            Ask::End(writer, Outcome::from_wire(body.committed), protocol),
        )
        .await
    };
    let (error_code, writer) = told(ended.await);
    answer(
        request,
        &EndTxnResponse {
            error_code,
            producer_id: writer.id,
            producer_epoch: writer.epoch,
            ..Default::default()
        },
    )
}

/// Without a transactional id it is enough that the client may write some topic (KIP-679).
async fn check_idempotent(context: &Context, request: &Incoming) -> Result<(), ErrorCode> {
    let image = context.shard.image();
    for may_write in image.acls().writes_some_topic(&request.session) {
        if may_write {
            return Ok(());
        }
        reactor::give_way().await;
    }
    image.seen_by(&request.session).may_cluster(Access::IdempotentWrite).map_err(|denied| denied.code)
}

async fn ask(context: &Rc<Context>, request: &mut Incoming, id: &Str, ask: Ask) -> Result<Writer, ErrorCode> {
    let (own, origin) = (id.detached(), request.origin(context));
    let _parked = if request.is_large() { None } else { request.park(context, PARKED_LITTLE_BYTES) };
    // KIP-588.
    let knows_fenced =
        request.header.api_version >= if request.key == ApiKey::InitProducerId { 4 } else { 2 };
    match at_home(context, id, move |host| async move { host.ask(&own, &ask, origin).await }).await {
        Err(ErrorCode::ProducerFenced) if !knows_fenced => Err(ErrorCode::InvalidProducerEpoch),
        other => other.map(|(writer, _)| writer),
    }
}

fn told(outcome: Result<Writer, ErrorCode>) -> (i16, Writer) {
    outcome.map_or_else(|code| (code.code(), NOBODY), |writer| (0, writer))
}
