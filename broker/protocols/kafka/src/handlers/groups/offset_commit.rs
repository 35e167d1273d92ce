//! Handler for `OffsetCommit`. It responds once the offsets are durable.

use std::collections::{HashMap, HashSet};
use std::pin::pin;
use std::rc::Rc;

use broker_coordinator::runtime::OffsetCommitTask;
use broker_coordinator::{Reply, commit_record_bytes};
use broker_metadata::session::Session;
use broker_metadata::view::{Access, Operation, TopicRef};
use broker_shard::transactions::TxnContext;
use futures_channel::oneshot;
use reactor::YieldBudget;
use storage::Weight;
use wire::kafka::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic, OffsetCommitResponse,
    OffsetCommitResponsePartition, OffsetCommitResponseTopic,
};
use wire::kafka::{ErrorCode, Str, Uuid};

use super::{audit_protected, caller, on_coordinator_shard};
use crate::handlers::response::{Response, respond_yielding};
use crate::handlers::transactions::offsets;
use crate::handlers::{Context, IncomingRequest, RequestError, yielding};
use crate::limits;

/// The first version that identifies topics by ID.
const TOPIC_ID_MIN_VERSION: i16 = 10;

/// The memory that a waiting commit retains, as a multiple of its decoded arrays. There are three copies of
/// them, plus spare capacity and the error codes.
const RETAINED_FACTOR: usize = 4;

/// Error codes by topic and partition. Nested so that a long topic name is not hashed for every partition.
type ErrorCodes = HashMap<(Str, Uuid), HashMap<i32, i16>>;

/// Handles an `OffsetCommit` request. Unknown partitions are rejected here, and the rest go to the
/// coordinator.
pub async fn handle(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    body: OffsetCommitRequest,
) -> Result<Response, RequestError> {
    let topics = commit_offsets(context, request, body, Ok(None)).await?;
    respond_yielding(request, OffsetCommitResponse { topics, ..Default::default() }).await
}

/// Commits the offsets of a request and returns the result for each partition.
///
/// `txn` is the enclosing transaction, if any, or an error with which all partitions are rejected.
pub async fn commit_offsets(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    mut body: OffsetCommitRequest,
    txn: Result<Option<TxnContext>, ErrorCode>,
) -> Result<Vec<OffsetCommitResponseTopic>, RequestError> {
    let txn = match txn
        .and_then(|txn| request.authorize_group(context, &body.group_id, Access::Read).map(|()| txn))
    {
        Ok(txn) => txn,
        Err(code) => return Ok(error_response(body, code).await.topics),
    };
    let by_id = request.header.api_version >= TOPIC_ID_MIN_VERSION;
    let requested = body.topics.clone();
    // If a partition appears more than once, the last offset wins.
    let mut seen = HashSet::new();
    let mut known = Vec::with_capacity(requested.len());
    for topic in body.topics.drain(..).rev() {
        known.extend(resolve_topic(context, &request.session, topic, by_id, &mut seen).await);
        reactor::yield_if_needed().await;
    }
    known.reverse();
    drop(seen);
    release_working_memory(context, request);
    let (mut codes, mut request_error) = (ErrorCodes::new(), None);
    for topics in split_into_chunks(&body.group_id, known) {
        let chunk = OffsetCommitRequest { topics, ..body.clone() };
        // Reuse an earlier error, because each chunk could otherwise wait just as long for the same failure.
        let result = match request_error {
            Some(code) => Err(code),
            None => commit(context, request, chunk.clone(), txn.clone()).await?,
        };
        let result = match result {
            Ok(result) => result,
            Err(code) => error_response(chunk, *request_error.insert(code)).await,
        };
        for topic in result.topics {
            if topic
                .partitions
                .first()
                .is_some_and(|first| first.error_code == ErrorCode::InvalidGroupId.code())
            {
                request_error = Some(ErrorCode::InvalidGroupId);
            }
            let codes = codes.entry(key(&topic.name, topic.topic_id, by_id)).or_default();
            codes.extend(
                topic.partitions.iter().map(|partition| (partition.partition_index, partition.error_code)),
            );
        }
    }
    let mut topics = Vec::with_capacity(requested.len());
    for topic in requested {
        topics.push(topic_response(context, &request.session, topic, by_id, &codes).await);
        reactor::yield_if_needed().await;
    }
    Ok(topics)
}

/// Parks a request that has working memory, because it may wait seconds for followers while produce requests
/// need its pool. If that fails, the request keeps only as much as it retains.
fn release_working_memory(context: &Context, request: &mut IncomingRequest) {
    let work_bytes = RETAINED_FACTOR * request.body.heap_bytes();
    // The strings are still slices of the frame, so the frame stays charged.
    if request.permit.has_working_memory() && !request.park(context, request.frame_bytes + work_bytes) {
        request.permit.shrink(work_bytes);
    }
}

/// Builds a response with the same error for every partition.
async fn error_response(body: OffsetCommitRequest, code: ErrorCode) -> OffsetCommitResponse {
    let mut topics = Vec::with_capacity(body.topics.len());
    for OffsetCommitRequestTopic { name, topic_id, partitions } in body.topics {
        let partitions = partitions.into_iter().map(|partition| OffsetCommitResponsePartition {
            partition_index: partition.partition_index,
            error_code: code.code(),
        });
        topics.push(OffsetCommitResponseTopic {
            name,
            topic_id,
            partitions: yielding::collect(partitions).await,
        });
        reactor::yield_if_needed().await;
    }
    OffsetCommitResponse { topics, ..Default::default() }
}

/// Splits topics into chunks that the coordinator can process in one step. Long strings make a chunk smaller.
fn split_into_chunks(
    group: &str,
    topics: Vec<OffsetCommitRequestTopic>,
) -> Vec<Vec<OffsetCommitRequestTopic>> {
    let (mut chunks, mut chunk, mut capacity) = (Vec::new(), Vec::new(), limits::OFFSETS_PER_YIELD);
    for OffsetCommitRequestTopic { name, topic_id, partitions } in topics {
        let to_topic = |partitions| OffsetCommitRequestTopic { name: name.clone(), topic_id, partitions };
        let mut taken = Vec::new();
        for partition in partitions {
            let metadata_bytes = partition.committed_metadata.as_ref().map_or(0, |metadata| metadata.len());
            let extra_cost = (group.len() + name.len() + metadata_bytes) / limits::OFFSET_METADATA_UNIT_BYTES;
            if capacity < 1 + extra_cost && capacity < limits::OFFSETS_PER_YIELD {
                if !taken.is_empty() {
                    chunk.push(to_topic(std::mem::take(&mut taken)));
                }
                chunks.push(std::mem::take(&mut chunk));
                capacity = limits::OFFSETS_PER_YIELD;
            }
            capacity = capacity.saturating_sub(1 + extra_cost);
            taken.push(partition);
        }
        if !taken.is_empty() {
            chunk.push(to_topic(taken));
        }
    }
    if !chunk.is_empty() {
        chunks.push(chunk);
    }
    chunks
}

/// Sends one chunk to the group's coordinator and returns its response.
///
/// If the client disconnects while the chunk is queued, the chunk and the client's later requests are
/// abandoned.
async fn commit(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: OffsetCommitRequest,
    txn: Option<TxnContext>,
) -> Result<Result<OffsetCommitResponse, ErrorCode>, RequestError> {
    let (caller, group) = (caller(context, request), body.group_id.clone());
    // A small request can take much more space in the log.
    let bytes = commit_record_bytes(&body);
    // A client that does not read its responses is no longer tracked, so treat it as heavy.
    let weight = request.permit.producer_rate.as_ref().map_or(Weight::Heavy, |sender| sender.record(bytes));
    let image_version = context.shard.image().version();
    let arrived = request.peer.liveness.estimate_sent_at(request.arrived);
    let task = OffsetCommitTask {
        request: body,
        image_version,
        arrived,
        weight,
        keeps: request.permit.hold_class(),
    };
    let (cancel, canceled) = oneshot::channel();
    let call = pin!(on_coordinator_shard(context, &group, move |owner, runtime| async move {
        // POP consumers never commit this way, so the request would purge their queues.
        let id = &task.request.group_id;
        if runtime.is_any_protected(id, task.request.topics.iter().map(|topic| &topic.name))
            && runtime.with_coordinator(|groups, _| groups.pop_queues(id).by_topic().next().is_some())?
        {
            return Err(ErrorCode::PolicyViolation);
        }
        match txn {
            None => runtime.commit(&owner.shard, &caller, task, canceled).await,
            Some(txn) => {
                Box::pin(offsets::commit_on_owner(&owner, &runtime, txn, caller, task)).await.map(Some)
            }
        }
    }));
    match request.peer.liveness.cancel_on_close(cancel, call).await {
        Ok(None) => Err(RequestError::Disconnected),
        Ok(Some(Reply::OffsetCommit(response))) => Ok(Ok(response)),
        Ok(Some(_)) => Ok(Err(ErrorCode::UnknownServerError)),
        Err(code) => {
            if code == ErrorCode::PolicyViolation {
                audit_protected(request, &group);
            }
            Ok(Err(code))
        }
    }
}

fn topic_ref(topic: &OffsetCommitRequestTopic, by_id: bool) -> TopicRef<'_> {
    if by_id { TopicRef::Id(topic.topic_id) } else { TopicRef::Name(&topic.name) }
}

fn key(name: &Str, id: Uuid, by_id: bool) -> (Str, Uuid) {
    if by_id { (Str::default(), id) } else { (name.clone(), Uuid::ZERO) }
}

/// Resolves the topic's name and ID, and keeps only partitions that exist and are not yet in `seen`.
///
/// Partitions are visited in reverse, so the last duplicate wins. Returns `None` if none remain.
async fn resolve_topic(
    context: &Context,
    session: &Session,
    mut topic: OffsetCommitRequestTopic,
    by_id: bool,
    seen: &mut HashSet<(Uuid, i32)>,
) -> Option<OffsetCommitRequestTopic> {
    let image = context.shard.image();
    let known = image.view_for(session).unaudited().find(topic_ref(&topic, by_id), Operation::Read).ok()?;
    topic.name = known.name.clone();
    topic.topic_id = known.id;
    let source = image.source_of(known);
    let mut budget = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
    for partition in std::mem::take(&mut topic.partitions).into_iter().rev() {
        let index = partition.partition_index;
        if source.partition(index).is_some() && seen.insert((known.id, index)) {
            topic.partitions.push(partition);
        }
        budget.step().await;
    }
    topic.partitions.reverse();
    (!topic.partitions.is_empty()).then_some(topic)
}

async fn topic_response(
    context: &Context,
    session: &Session,
    topic: OffsetCommitRequestTopic,
    by_id: bool,
    codes: &ErrorCodes,
) -> OffsetCommitResponseTopic {
    let denied =
        context.shard.image().view_for(session).find(topic_ref(&topic, by_id), Operation::Read).err();
    let default_error = denied.map_or(ErrorCode::UnknownTopicOrPartition, |denied| denied.code);
    let codes = codes.get(&key(&topic.name, topic.topic_id, by_id));
    let mut partitions = Vec::with_capacity(topic.partitions.len());
    let mut budget = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
    for OffsetCommitRequestPartition { partition_index, .. } in topic.partitions {
        let code = codes.and_then(|codes| codes.get(&partition_index)).copied();
        let error_code = code.unwrap_or(default_error.code());
        partitions.push(OffsetCommitResponsePartition { partition_index, error_code });
        budget.step().await;
    }
    OffsetCommitResponseTopic { partitions, name: topic.name, topic_id: topic.topic_id }
}

#[cfg(test)]
mod tests {
    use wire::kafka::offset_commit::OffsetCommitRequestPartition;

    use super::*;

    #[test]
    fn chunking_respects_limit_and_keeps_all_offsets() {
        let topic = |name: &'static str, count: usize| OffsetCommitRequestTopic {
            name: Str::from(name),
            partitions: vec![OffsetCommitRequestPartition::default(); count],
            ..Default::default()
        };
        let limit = limits::OFFSETS_PER_YIELD;
        let counts = |topics| -> Vec<Vec<usize>> {
            let chunks = split_into_chunks("group", topics).into_iter();
            chunks.map(|chunk| chunk.iter().map(|topic| topic.partitions.len()).collect()).collect()
        };
        assert_eq!(counts(vec![]), Vec::<Vec<usize>>::new());
        assert_eq!(counts(vec![topic("a", 1), topic("b", 2)]), [[1, 2]]);
        assert_eq!(counts(vec![topic("a", limit)]), [[limit]]);
        let many = counts(vec![topic("a", 5), topic("b", 2 * limit), topic("c", 1)]);
        assert_eq!(many, [vec![5, limit - 5], vec![limit], vec![5, 1]]);
        let mut long = topic("a", 5);
        long.partitions[2].committed_metadata =
            Some("x".repeat(limits::OFFSET_METADATA_UNIT_BYTES * (limit - 4)).into());
        assert_eq!(
            counts(vec![long]),
            [[4], [1]],
            "the third offset should cost all but three units of a chunk"
        );
    }
}
