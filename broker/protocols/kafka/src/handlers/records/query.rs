//! `QueryRecords` and `DescribeRecord`: Corelane's APIs for finding records and their state.
//!
//! A query of visible records needs `Read` on its topic, like a fetch. Everything that reveals more than a fetch also
//! needs `Describe` on the cluster, and is not possible through a view.

use std::rc::Rc;

use broker_features::Features;
use broker_features::record_features::query::{self, Query};
use broker_metadata::client_quotas::Quota;
use broker_metadata::view::{Access, AccessError, Operation, PartitionAccess, TopicRef, View};
use broker_server::join::join_all;
use broker_server::namespaces::{Charges, Subject};
use broker_server::throttle;
use broker_shard::PartitionId;
use wire::kafka::describe_record::{DescribeRecordRequest, DescribeRecordResponse};
use wire::kafka::query_records::{
    QueriedPartition, QueryPartition, QueryRecordsRequest, QueryRecordsResponse, QueryScope,
};
use wire::kafka::{ErrorCode, Message};

use crate::handlers::brokers::AsBroker as _;
use crate::handlers::response::{Response, respond, respond_yielding};
use crate::handlers::{Context, IncomingRequest, RequestError};
use crate::limits;

/// The error for a client that may read the topic, but nothing that a fetch would not return.
const NOT_AN_OPERATOR: AccessError = AccessError {
    code: ErrorCode::ClusterAuthorizationFailed,
    message: "Cluster authorization failed: inspecting hidden records and deliveries requires Describe on the cluster.",
};
const INVALID_QUERY: AccessError = AccessError {
    code: ErrorCode::InvalidRequest,
    message: "The query has an unknown scope, or its max_records is not positive.",
};

/// Handles a `QueryRecords` request. The response covers only the first few partitions.
pub async fn search(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    mut body: QueryRecordsRequest,
) -> Result<Response, RequestError> {
    let checked = parse(&body).and_then(|query| {
        let is_inspection = query.scope != QueryScope::Visible;
        let operation =
            context.shard.with_view(&request.session, |view| authorize(view, &body.topic, is_inspection))?;
        Ok((query, operation))
    });
    let (query, operation) = match checked {
        Ok(checked) => checked,
        Err(AccessError { code, message }) => {
            let (error_code, error_message) = (code.code(), Some(message.into()));
            return respond(
                request,
                &QueryRecordsResponse { error_code, error_message, ..Default::default() },
            );
        }
    };
    body.partitions.truncate(limits::QUERY_PARTITIONS_MAX);
    body.partitions.shrink_to_fit();
    reserve_memory(context, request, body.partitions.len()).await?;
    let request = &*request;
    let search = async |requested: &QueryPartition| {
        let (index, query) = (requested.partition_index, query.clone());
        let offsets =
            requested.start_offset..if requested.end_offset < 0 { i64::MAX } else { requested.end_offset };
        let access = PartitionAccess { topic: TopicRef::Name(&body.topic), index, operation };
        let found = on_leader(context, request, access, move |leader, id| async move {
            query::search(&leader, id, &query, offsets).await
        });
        found.await.unwrap_or_else(|code| QueriedPartition {
            partition_index: index,
            error_code: code.code(),
            ..Default::default()
        })
    };
    let partitions = join_all(body.partitions.iter().map(search)).await;
    respond_with_records(
        context,
        request,
        &body.topic,
        QueryRecordsResponse { partitions, ..Default::default() },
    )
    .await
}

/// Handles a `DescribeRecord` request.
pub async fn describe(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    body: DescribeRecordRequest,
) -> Result<Response, RequestError> {
    let operation = match context.shard.with_view(&request.session, |view| authorize(view, &body.topic, true))
    {
        Ok(operation) => operation,
        Err(AccessError { code, message }) => {
            let (error_code, error_message) = (code.code(), Some(message.into()));
            return respond(
                request,
                &DescribeRecordResponse { error_code, error_message, ..Default::default() },
            );
        }
    };
    reserve_memory(context, request, 1).await?;
    let (image, mut views) = (context.shard.image(), Vec::new());
    let permitted = image.view_for(&request.session).unaudited();
    for name in image.views_of(&body.topic) {
        let view = permitted.find(TopicRef::Name(name), Operation::Describe).ok();
        views.extend(view.and_then(|view| Some((name.clone(), view.config.view_filter.clone()?))));
        reactor::yield_if_needed().await;
    }
    let (index, offset) = (body.partition_index, body.offset);
    let access = PartitionAccess { topic: TopicRef::Name(&body.topic), index, operation };
    let described = on_leader(context, request, access, move |leader, id| async move {
        query::describe(&leader, id, offset, views).await
    });
    let mut described = described
        .await
        .unwrap_or_else(|code| DescribeRecordResponse { error_code: code.code(), ..Default::default() });
    described
        .share_groups
        .retain(|group| permitted.authorize_group(&group.group_id, Access::Describe).is_ok());
    respond_with_records(context, request, &body.topic, described).await
}

fn parse(body: &QueryRecordsRequest) -> Result<Query, AccessError> {
    let records_max =
        usize::try_from(body.max_records).ok().filter(|count| *count > 0).ok_or(INVALID_QUERY)?;
    let first_ms = if body.from_ms < 0 { i64::MIN } else { body.from_ms };
    let last_ms = if body.to_ms < 0 { i64::MAX } else { body.to_ms - 1 };
    Ok(Query {
        scope: QueryScope::from_code(body.scope).ok_or(INVALID_QUERY)?,
        key: body.key.clone(),
        message_id: body.message_id.clone(),
        origin_offset: (body.origin_offset >= 0).then_some(body.origin_offset),
        timestamps: first_ms..=last_ms,
        records_max: records_max.min(limits::QUERY_RECORDS_MAX),
    })
}

/// Authorizes a request, and returns the operation with which to look up its partitions. `is_inspection` says whether
/// it reveals more than a fetch.
fn authorize(view: View<'_>, topic: &str, is_inspection: bool) -> Result<Operation, AccessError> {
    let topic = view.find(TopicRef::Name(topic), Operation::Fetch)?;
    if !is_inspection {
        return Ok(Operation::Fetch);
    }
    view.authorize_cluster(Access::Describe).map_err(|_| NOT_AN_OPERATOR)?;
    if topic.is_view() { Err(AccessError::VIEW) } else { Ok(Operation::Read) }
}

/// Charges the memory for reading `partitions` partitions at once. Like a fetch, the request is parked if possible.
async fn reserve_memory(
    context: &Context,
    request: &mut IncomingRequest,
    partitions: usize,
) -> Result<(), RequestError> {
    let bytes = partitions * limits::QUERY_PARTITION_BYTES;
    if request.park(context, request.frame_bytes + bytes) {
        Ok(())
    } else {
        request.grow(context, bytes).await
    }
}

/// Runs `work` on the shard that leads a partition, until it times out or the client disconnects.
async fn on_leader<T, Fut>(
    context: &Rc<Context>,
    request: &IncomingRequest,
    access: PartitionAccess<'_>,
    work: impl FnOnce(Rc<Features>, PartitionId) -> Fut + Clone + Send + 'static,
) -> Result<T, ErrorCode>
where
    T: Send + 'static,
    Fut: Future<Output = Result<T, ErrorCode>> + 'static,
{
    let id = context.resolve(&request.session, access).map_err(|error| error.code)?.id;
    let call = context.on_owner_cancelable(id, move |leader| {
        Box::pin(async move { work(Features::of(&leader).ok_or(ErrorCode::NotLeaderOrFollower)?, id).await })
    });
    match request.wait_while_connected(reactor::timeout(limits::QUERY_TIMEOUT, call)).await {
        Ok(Ok(result)) => result,
        Ok(Err(_)) | Err(_) => Err(ErrorCode::RequestTimedOut),
    }
}

/// Encodes a response, and charges its size to the consume rates of the client and of the topic's namespaces.
async fn respond_with_records<M: Message>(
    context: &Rc<Context>,
    request: &IncomingRequest,
    topic: &str,
    body: M,
) -> Result<Response, RequestError> {
    let mut response = respond_yielding(request, body).await?;
    let throttle =
        throttle::charge(context, Quota::ConsumerByteRate, &request.caller(context), response.bytes()).await;
    let charges = Charges::of(
        context,
        Quota::ConsumerByteRate,
        Subject::Topic(TopicRef::Name(topic)),
        response.bytes(),
    );
    response.raise_throttle(throttle.max(charges.apply(context).await));
    Ok(response)
}
