//! Handler for `OffsetFetch`: returns the durable offsets of one or more groups.

use std::collections::{HashMap, HashSet};
use std::rc::Rc;

use broker_coordinator::runtime::GroupRuntime;
use broker_coordinator::{fetch_groups, fetch_response};
use broker_metadata::session::{ClientSoftware, Session};
use broker_metadata::view::{Access, AccessError, Operation, TopicRef, View};
use broker_shard::partition::Isolation;
use broker_shard::shard::Shard;
use reactor::YieldBudget;
use reactor::injected_bugs::{InjectedBug, is_injected};
use wire::kafka::offset_fetch::{
    OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchRequestTopics, OffsetFetchResponseGroup,
    OffsetFetchResponsePartitions, OffsetFetchResponseTopics,
};
use wire::kafka::{ErrorCode, Uuid};

use super::{on_coordinator_shard, query_coordinators};
use crate::handlers::response::{Response, respond_yielding};
use crate::handlers::{Context, IncomingRequest, RequestError, yielding};
use crate::limits;

/// The first version that identifies topics by ID.
const TOPIC_ID_MIN_VERSION: i16 = 10;
/// The first version with a group-level error. Earlier versions report the error for each partition.
const GROUP_ERROR_MIN_VERSION: i16 = 2;
/// Below this version, errors are also reported for each partition, because aiokafka ignores the group-level
/// one.
const GROUP_ERROR_ONLY_MIN_VERSION: i16 = 6;

/// Handles an `OffsetFetch` request of any version.
pub async fn handle(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    body: OffsetFetchRequest,
) -> Result<Response, RequestError> {
    let version = request.header.api_version;
    let isolation = Isolation::from_wire(body.require_stable.into());
    let mut groups = fetch_groups(version, body);
    // Remove duplicate groups and partitions.
    let mut seen = HashSet::with_capacity(groups.len());
    let mut budget = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
    for group in std::mem::take(&mut groups) {
        if seen.insert(group.group_id.clone()) {
            groups.push(group);
        }
        budget.step().await;
    }
    yielding::for_each(seen, drop).await;
    for group in &mut groups {
        // Preallocate, because rehashing a large table would not yield.
        let mut seen: HashMap<_, HashSet<i32>> =
            HashMap::with_capacity(group.topics.as_ref().map_or(0, Vec::len));
        for topic in group.topics.iter_mut().flatten() {
            budget.step().await;
            let count = topic.partition_indexes.len();
            let seen = seen.entry((topic.name.clone(), topic.topic_id));
            let seen = seen.or_insert_with(|| HashSet::with_capacity(count));
            for index in std::mem::take(&mut topic.partition_indexes) {
                if seen.insert(index) {
                    topic.partition_indexes.push(index);
                }
                budget.step().await;
            }
        }
        yielding::for_each(seen, drop).await;
        budget.step().await;
    }
    // The response can be large: a group may have many offsets, each with long metadata.
    let partition_count = |group: &OffsetFetchRequestGroup| {
        let topics = group.topics.as_ref()?;
        Some(topics.iter().map(|topic| topic.partition_indexes.len()).sum::<usize>())
    };
    let requested_count: Option<usize> = groups.iter().map(partition_count).sum();
    if requested_count.is_none_or(|count| count > limits::SMALL_OFFSET_FETCH_MAX) {
        request.grow_for_large_response(context).await?;
    }
    let image_version = context.shard.image().version();
    let (session, arrived) = (request.session.clone(), request.arrived);
    let fetch = move |context: Rc<Context>, group| {
        let session = session.clone();
        async move { fetch(&context, session, arrived, group, image_version, version, isolation).await }
    };
    let fetched = query_coordinators(
        context,
        groups,
        |context, group| super::coordinator_shard(context, &group.group_id),
        fetch,
    )
    .await?;
    check_client_retries(context, request.session.software, &fetched)?;
    // The metadata strings are shared with the group until they are encoded.
    if !request.permit.has_response_permit() && metadata_bytes(&fetched) > limits::SMALL_OFFSET_METADATA_BYTES
    {
        request.grow_for_large_response(context).await?;
    }
    respond_yielding(request, fetch_response(version, fetched).await).await
}

/// Closes the connection instead of returning a coordinator error that the client would mishandle.
///
/// librdkafka treats such a response as final, and its consumer never starts. After a disconnect, every
/// client looks up the coordinator and retries.
fn check_client_retries(
    context: &Context,
    software: ClientSoftware,
    groups: &[OffsetFetchResponseGroup],
) -> Result<(), RequestError> {
    let has = |code: ErrorCode| groups.iter().any(|group| group.error_code == code.code());
    if context.is_isolated() && has(ErrorCode::NotCoordinator) {
        return Err(RequestError::Isolated);
    }
    let gives_up = context.replica_manager.is_some() && software == ClientSoftware::Librdkafka;
    if gives_up && (has(ErrorCode::NotCoordinator) || has(ErrorCode::CoordinatorNotAvailable)) {
        return Err(RequestError::CoordinatorMoved);
    }
    Ok(())
}

fn metadata_bytes(groups: &[OffsetFetchResponseGroup]) -> usize {
    let partitions = groups.iter().flat_map(|group| &group.topics).flat_map(|topic| &topic.partitions);
    partitions.filter_map(|partition| partition.metadata.as_ref()).map(|metadata| metadata.len()).sum()
}

async fn fetch(
    context: &Rc<Context>,
    session: Session,
    arrived: reactor::Instant,
    requested: OffsetFetchRequestGroup,
    image_version: u64,
    version: i16,
    isolation: Isolation,
) -> OffsetFetchResponseGroup {
    let group_id = requested.group_id.clone();
    let error_topics = if version < GROUP_ERROR_ONLY_MIN_VERSION {
        requested.topics.clone().unwrap_or_default()
    } else {
        Vec::new()
    };
    let allowed = context.shard.with_view(&session, |view| view.authorize_group(&group_id, Access::Describe));
    let fetched = on_coordinator_shard(context, &group_id, move |owner, runtime| async move {
        // A paused or partitioned coordinator could return stale offsets and rewind the consumer.
        if !is_injected(InjectedBug::OffsetFetchWithoutLeadershipCheck) {
            runtime.confirm_leadership(arrived).await?;
        }
        runtime.with_coordinator(|groups, _| groups.check_fetch(&requested))??;
        fetch_on_owner(&owner.shard, &runtime, &session, requested, image_version, version, isolation).await
    });
    let fetched = async move {
        allowed.map_err(|denied| denied.code)?;
        fetched.await
    };
    match fetched.await {
        Ok(response) => response,
        // Always report the error: with no error and no offset, a consumer would reset to the log end and
        // skip records.
        Err(code) => {
            let error_code = if version < GROUP_ERROR_MIN_VERSION { 0 } else { code.code() };
            // As a partition error, aiokafka treats `COORDINATOR_NOT_AVAILABLE` as fatal but retries on
            // `NOT_COORDINATOR`.
            let is_unavailable = code == ErrorCode::CoordinatorNotAvailable && error_code != 0;
            let code = if is_unavailable { ErrorCode::NotCoordinator } else { code };
            OffsetFetchResponseGroup {
                group_id,
                error_code,
                topics: error_topics_response(error_topics, code).await,
            }
        }
    }
}

/// Fetches a group's offsets for the topics that currently exist. Runs on the coordinator's shard.
///
/// Only that shard is certain to know the topic of every offset. Others may not have seen a new topic yet, or
/// may still have its deleted predecessor. `image_version` is the metadata version of the shard that received
/// the request.
async fn fetch_on_owner(
    shard: &Shard,
    runtime: &Rc<GroupRuntime>,
    session: &Session,
    mut requested: OffsetFetchRequestGroup,
    image_version: u64,
    version: i16,
    isolation: Isolation,
) -> Result<OffsetFetchResponseGroup, ErrorCode> {
    shard.wait_for_image(image_version).await;
    let (by_id, image) = (version >= TOPIC_ID_MIN_VERSION, shard.image());
    let (view, mut unknown, mut denied) = (image.view_for(session), Vec::new(), Vec::new());
    if let Some(topics) = requested.topics.take() {
        let mut known = Vec::with_capacity(topics.len());
        yielding::for_each(topics, |mut topic| {
            let topic_ref = if by_id { TopicRef::Id(topic.topic_id) } else { TopicRef::Name(&topic.name) };
            let found = view.find(topic_ref, Operation::Describe);
            if found.err() == Some(AccessError::TOPIC) {
                denied.push(topic);
            } else if !by_id {
                // Look up the topic ID, so that offsets of a deleted topic with the same name are ignored.
                topic.topic_id = resolve_topic_id(view, &topic.name);
                known.push(topic);
            } else if let Ok(found) = found {
                topic.name = found.name.clone();
                known.push(topic);
            } else {
                unknown.push(topic);
            }
        })
        .await;
        requested.topics = Some(known);
    }
    let mut response = fetch_in_steps(runtime, requested, view, isolation).await?;
    if by_id {
        // A topic that has been deleted has no ID to put in the response.
        let topics = std::mem::take(&mut response.topics).into_iter();
        response.topics = yielding::collect(topics.filter(|topic| !topic.topic_id.is_zero())).await;
    }
    response.topics.extend(error_topics_response(unknown, ErrorCode::UnknownTopicId).await);
    response.topics.extend(error_topics_response(denied, AccessError::TOPIC.code).await);
    Ok(response)
}

/// Returns the ID of the named topic, or zero if it does not exist.
fn resolve_topic_id(view: View<'_>, name: &str) -> Uuid {
    view.find(TopicRef::Name(name), Operation::Describe).map_or(Uuid::ZERO, |topic| topic.id)
}

/// Builds results with the same error for every partition.
async fn error_topics_response(
    topics: Vec<OffsetFetchRequestTopics>,
    code: ErrorCode,
) -> Vec<OffsetFetchResponseTopics> {
    let mut budget = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
    let mut results = Vec::with_capacity(topics.len());
    for OffsetFetchRequestTopics { name, topic_id, partition_indexes, .. } in topics {
        let mut partitions = Vec::with_capacity(partition_indexes.len());
        for index in partition_indexes {
            partitions.push(error_partition(index, code));
            budget.step().await;
        }
        results.push(OffsetFetchResponseTopics { name, topic_id, partitions });
        budget.step().await;
    }
    results
}

/// Copies a group's offsets in bounded steps. Offsets may change between steps, as they could between
/// requests.
async fn fetch_in_steps(
    runtime: &Rc<GroupRuntime>,
    requested: OffsetFetchRequestGroup,
    view: View<'_>,
    isolation: Isolation,
) -> Result<OffsetFetchResponseGroup, ErrorCode> {
    let OffsetFetchRequestGroup { group_id, topics, .. } = requested;
    let wants_all = topics.is_none();
    let topics = match topics {
        Some(topics) => topics,
        None => runtime.with_coordinator(|groups, _| groups.committed_partitions(&group_id))?,
    };
    let mut response = OffsetFetchResponseGroup { group_id: group_id.clone(), ..Default::default() };
    let mut budget = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
    for topic in topics {
        let OffsetFetchRequestTopics { name, partition_indexes, mut topic_id, .. } = topic;
        if wants_all {
            if view.unaudited().authorize_topic(&name, Operation::Describe).is_err() {
                budget.step().await;
                continue;
            }
            topic_id = resolve_topic_id(view, &name);
        }
        let partitions = Vec::with_capacity(partition_indexes.len());
        let mut result = OffsetFetchResponseTopics { name, topic_id, partitions };
        for chunk in partition_indexes.chunks(limits::OFFSETS_PER_YIELD) {
            let requested = OffsetFetchRequestTopics {
                name: result.name.clone(),
                topic_id,
                partition_indexes: chunk.to_vec(),
            };
            let offsets = runtime.with_coordinator(|groups, _| match isolation {
                Isolation::Uncommitted => groups.fetch_offsets(&group_id, &requested),
                Isolation::Committed => groups.fetch_stable_offsets(&group_id, &requested),
            })?;
            // When fetching all offsets, omit those that were deleted meanwhile or belong to an earlier topic
            // of this name.
            let fetched = offsets.partitions.into_iter();
            result.partitions.extend(fetched.filter(|partition| {
                !wants_all || partition.committed_offset != -1 || partition.error_code != 0
            }));
            reactor::yield_if_needed().await;
        }
        if !result.partitions.is_empty() || !wants_all {
            response.topics.push(result);
        }
        budget.step().await;
    }
    Ok(response)
}

fn error_partition(partition_index: i32, code: ErrorCode) -> OffsetFetchResponsePartitions {
    OffsetFetchResponsePartitions {
        partition_index,
        committed_offset: -1,
        committed_leader_epoch: -1,
        metadata: Some("".into()),
        error_code: code.code(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::future::join;
    use reactor::Builder;
    use wire::kafka::offset_commit::OffsetCommitRequest;

    use super::*;
    use broker_coordinator::Caller;
    use broker_coordinator::test_support::{commit_request, image, open, partitions, shard_with};
    use broker_metadata::image::MetadataImage;

    #[test]
    fn fetch_uses_owner_metadata_at_least_as_new_as_callers() {
        let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (path, other) = (dir.path().to_path_buf(), other.path().to_path_buf());
        let run = move || async move {
            let partition = partitions(&path, 1).await.remove(0);
            let runtime = open(&partition).await;
            let version =
                |topic, version| Arc::new(MetadataImage::clone(&image(&[("t", topic)])).at_version(version));
            let shard = shard_with(&other, version(1, 1)).await;
            let commit = async |request: OffsetCommitRequest| {
                let caller = Caller { api_version: 9, ..Caller::default() };
                runtime
                    .call(|groups, token, now| groups.commit(&caller, &request, token, now))
                    .await
                    .unwrap();
            };
            let fetch_offsets = async |topics: Option<OffsetFetchRequestTopics>, image_version| {
                let topics = topics.map(|topic| vec![topic]);
                let requested =
                    OffsetFetchRequestGroup { group_id: "g".into(), topics, ..Default::default() };
                let fetched = fetch_on_owner(
                    &shard,
                    &runtime,
                    &Session::INTERNAL,
                    requested,
                    image_version,
                    9,
                    Isolation::Uncommitted,
                )
                .await
                .unwrap();
                fetched.topics.iter().map(|topic| topic.partitions[0].committed_offset).collect::<Vec<_>>()
            };
            let named = || {
                let (name, partition_indexes) = ("t".into(), vec![0]);
                Some(OffsetFetchRequestTopics { name, partition_indexes, ..Default::default() })
            };
            commit(commit_request(1, 7)).await;
            assert_eq!(fetch_offsets(named(), 1).await, [7]);
            // The topic is recreated, and the shard that received the request sees that first.
            let (early, ()) = join(fetch_offsets(named(), 2), async { shard.set_image(version(2, 2)) }).await;
            assert_eq!(early, [-1]);
            commit(commit_request(2, 5)).await;
            // A request through a shard with older metadata still gets the new offset.
            assert_eq!((fetch_offsets(named(), 1).await, fetch_offsets(None, 1).await), (vec![5], vec![5]));
        };
        Builder::new("test").run(run).unwrap();
    }
}
