//! `Metadata`: describes the brokers, and topics with their partitions. Auto-creates missing topics where
//! that is allowed.

use std::collections::HashSet;
use std::rc::Rc;
use std::sync::Arc;

use broker_metadata::image::{MetadataImage, Topic};
use broker_metadata::partition::Partition;
use broker_metadata::session::ClientSoftware;
use broker_metadata::session::Session;
use broker_metadata::view::{AccessError, Operation, Resource, TopicRef, View};
use broker_shard::PartitionId;
use reactor::YieldBudget;
use wire::kafka::Str;
use wire::kafka::error_code::ErrorCode;
use wire::kafka::metadata::{
    ListingResult, MetadataRequest, MetadataRequestTopic, MetadataResponse, MetadataResponseBroker,
    MetadataResponsePartition, MetadataResponseTopic,
};

use super::{auto_create, listing};
use crate::handlers::brokers::AsBroker as _;
use crate::handlers::brokers::{Broker, Brokers};
use crate::handlers::response::{Response, respond_yielding};
use crate::handlers::{Context, IncomingRequest, RequestError, yielding};
use crate::limits;

/// Handles a `Metadata` request from the shard's metadata image.
pub async fn handle(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    body: MetadataRequest,
) -> Result<Response, RequestError> {
    context.check_not_isolated(&request.peer)?;
    let version = request.header.api_version;
    let names_topics = body.topics.as_ref().is_some_and(|topics| !topics.is_empty());
    // By default, librdkafka consumers do not allow auto-creation, so a request that does is probably from a
    // producer.
    request
        .peer
        .is_producer
        .update(|is_producer| is_producer || (names_topics && body.allow_auto_topic_creation));
    let mut requested = body.topics.filter(|topics| version > 0 || !topics.is_empty());
    if (10..12).contains(&version)
        && requested.iter().flatten().any(|topic| topic.name.is_none() || !topic.topic_id.is_zero())
    {
        return respond_yielding(request, invalid_request(requested.into_iter().flatten()).await).await;
    }
    let mut listing = ListingResult::default();
    let topics = match &mut requested {
        None if body.listing.partitions_max > 0 => {
            request.grow_for_large_response(context).await?;
            // Boxed to keep the future of ordinary requests small.
            let (topics, result) =
                Box::pin(listing::list(&context.shard.image(), request, &body.listing)).await;
            listing = result;
            topics
        }
        None => {
            request.grow_for_large_response(context).await?;
            all_topics(context, request).await
        }
        Some(requested) => {
            if body.allow_auto_topic_creation {
                create_missing(context, request, requested).await;
            }
            let requested = &*requested;
            await_failover(context, &request.session, requested).await;
            let image = context.shard.image();
            let mut partitions = 0;
            yielding::for_each(requested, |requested| {
                partitions += find(image.view_for(&request.session), requested)
                    .map_or(0, |topic| image.source_of(topic).partitions.len());
            })
            .await;
            // Do not keep an outdated image alive while waiting.
            drop(image);
            if partitions > limits::SMALL_METADATA_PARTITIONS_MAX {
                request.grow_for_large_response(context).await?;
            }
            let auto_creates = body.allow_auto_topic_creation && context.config.log.auto_create_topics;
            let if_missing = auto_creates.then_some(Operation::AutoCreate);
            describe_requested(context, request, requested, if_missing).await
        }
    };
    let image = context.shard.image();
    let mut response = MetadataResponse {
        brokers: advertised_brokers(context, request, names_topics)
            .into_iter()
            .map(to_response_broker)
            .collect(),
        cluster_id: Some(image.cluster_id().clone()),
        controller_id: context.controller_id(&image),
        topics,
        listing,
        ..Default::default()
    };
    if body.include_topic_authorized_operations {
        yielding::for_each(&mut response.topics, |topic| {
            if let (0, Some(name)) = (topic.error_code, &topic.name) {
                topic.topic_authorized_operations =
                    image.view_for(&request.session).authorized_operations(Resource::Topic, name);
            }
        })
        .await;
    }
    if body.mark_views {
        yielding::for_each(&mut response.topics, |topic| add_marks(&image, topic)).await;
    }
    if body.include_cluster_authorized_operations {
        response.cluster_authorized_operations = image.view_for(&request.session).cluster_operations();
    }
    respond_yielding(request, response).await
}

/// Auto-creates missing topics. The request is parked with only the names that it still needs, so that it
/// does not block other metadata requests. If it cannot be parked, nothing is created, and the client finds
/// the topics missing and retries.
async fn create_missing(
    context: &Context,
    request: &mut IncomingRequest,
    requested: &mut [MetadataRequestTopic],
) {
    let names = requested.iter().filter_map(|topic| topic.name.as_ref().filter(|_| topic.topic_id.is_zero()));
    let missing = auto_create::missing(context, &request.session, names).await;
    if missing.is_empty() {
        return;
    }
    let retained_bytes =
        2 * request.frame_bytes + (requested.len() + missing.len()) * limits::PARKED_TOPIC_BYTES;
    if request.is_large() {
        yielding::for_each(requested, |topic| topic.name = topic.name.as_ref().map(Str::detached)).await;
    }
    if request.park(context, retained_bytes) {
        auto_create::ensure(context, &request.control(context), missing).await;
    }
}

/// Waits for the failover of the last requested partition that has one in progress. Elections run in log
/// order, so the others finish earlier.
async fn await_failover(context: &Context, session: &Session, requested: &[MetadataRequestTopic]) {
    let Some(replica_manager) =
        context.replica_manager.as_ref().filter(|replica_manager| replica_manager.may_fail_over())
    else {
        return;
    };
    let (image, mut seen, mut last) = (context.shard.image(), HashSet::new(), None);
    for requested in requested {
        let source = find(image.view_for(session), requested).map(|topic| image.source_of(topic));
        if let Some(topic) = source.filter(|topic| seen.insert(topic.id)) {
            yielding::for_each(&topic.partitions, |partition| {
                let id = PartitionId { topic: topic.id, index: partition.index };
                last = replica_manager.is_failing_over(partition).then_some(id).or(last);
            })
            .await;
        }
        reactor::yield_if_needed().await;
    }
    drop((image, seen));
    if let Some(last) = last {
        replica_manager.wait_for_failover(last).await;
    }
}

/// Returns an error for every topic. Versions 10 and 11 can encode topic IDs and null names but do not
/// support them, so Kafka rejects the whole request.
async fn invalid_request(requested: impl Iterator<Item = MetadataRequestTopic>) -> MetadataResponse {
    let reject = |topic: MetadataRequestTopic| MetadataResponseTopic {
        error_code: ErrorCode::InvalidRequest.code(),
        name: Some(topic.name.unwrap_or_default()),
        topic_id: topic.topic_id,
        ..Default::default()
    };
    MetadataResponse { topics: yielding::collect(requested.map(reject)).await, ..Default::default() }
}

/// Describes each requested topic once. Duplicates are detected after resolving the topic, because an ID may
/// come with any name.
async fn describe_requested(
    context: &Context,
    request: &IncomingRequest,
    requested: &[MetadataRequestTopic],
    if_missing: Option<Operation>,
) -> Vec<MetadataResponseTopic> {
    let (image, session, brokers) = (context.shard.image(), &request.session, request.brokers());
    let mut seen = HashSet::with_capacity(requested.len());
    let mut topics = Vec::with_capacity(requested.len());
    for requested in requested {
        let found = find(image.view_for(session), requested);
        let id = found.map_or(requested.topic_id, |topic| topic.id);
        if seen.insert((id, requested.name.clone().filter(|_| id.is_zero()))) {
            topics.push(match found {
                Some(topic) => describe(brokers, &image, topic).await,
                None => missing_topic(image.view_for(session), requested, if_missing),
            });
        }
        reactor::yield_if_needed().await;
    }
    topics
}

/// Describes all topics that the client may see, yielding periodically.
async fn all_topics(context: &Context, request: &IncomingRequest) -> Vec<MetadataResponseTopic> {
    let (image, session, brokers) = (context.shard.image(), &request.session, request.brokers());
    let mut topics = Vec::with_capacity(image.topic_count());
    for topic in image.view_for(session).iter_from("") {
        if let Some(topic) = topic {
            topics.push(describe(brokers, &image, topic).await);
        }
        reactor::yield_if_needed().await;
    }
    topics
}

/// Returns the brokers to advertise. Fenced brokers stay listed for librdkafka, which since 2.10 hangs on a
/// transactional offset commit if the coordinator disappears from this list (librdkafka issue 5511).
fn advertised_brokers(context: &Context, request: &IncomingRequest, names_topics: bool) -> Vec<Broker> {
    let (image, session) = (context.shard.image(), &request.session);
    let keeps_fenced = session.software == ClientSoftware::Librdkafka
        && names_topics
        && image.transactions_topic().is_some();
    request.brokers().all_matching(&image, |node| keeps_fenced || !node.is_fenced)
}

fn to_response_broker(Broker { id, host, port, rack }: Broker) -> MetadataResponseBroker {
    MetadataResponseBroker { node_id: id, host, port, rack }
}

/// Looks up a requested topic. An ID takes precedence, because the Java client sends an empty name along with
/// it.
fn find<'a>(view: View<'a>, requested: &MetadataRequestTopic) -> Option<&'a Arc<Topic>> {
    let topic = if requested.topic_id.is_zero() {
        TopicRef::Name(requested.name.as_ref()?)
    } else {
        TopicRef::Id(requested.topic_id)
    };
    view.unaudited().find(topic, Operation::Describe).ok()
}

/// Returns the error entry for a topic that does not exist or that the client may not see.
fn missing_topic(
    view: View<'_>,
    requested: &MetadataRequestTopic,
    if_missing: Option<Operation>,
) -> MetadataResponseTopic {
    let is_denied = |name| {
        [Operation::Describe]
            .into_iter()
            .chain(if_missing)
            .any(|operation| view.authorize_topic(name, operation) == Err(AccessError::TOPIC))
    };
    let (code, name) = match &requested.name {
        _ if !requested.topic_id.is_zero() => {
            let denied = view.find(TopicRef::Id(requested.topic_id), Operation::Describe).err();
            (denied.map_or(ErrorCode::UnknownTopicId, |denied| denied.code), None)
        }
        Some(name) if is_denied(name) => (AccessError::TOPIC.code, Some(name.clone())),
        Some(name) => (unknown_topic_code(name), Some(name.clone())),
        None => (ErrorCode::UnknownServerError, None),
    };
    MetadataResponseTopic {
        error_code: code.code(),
        name,
        topic_id: requested.topic_id,
        ..Default::default()
    }
}

/// Sets the extensions that tell Corelane's own clients what kind of topic this is, such as a view.
fn add_marks(image: &MetadataImage, entry: &mut MetadataResponseTopic) {
    let found = image.operator_view().find(TopicRef::Id(entry.topic_id), Operation::Describe);
    if let (0, Ok(topic)) = (entry.error_code, found) {
        entry.is_view = topic.is_view();
        entry.is_async = !entry.is_view && image.is_async(topic);
        entry.has_async_replication = !entry.is_view && image.has_async_replication(topic);
        entry.is_in_memory = topic.config.is_in_memory();
        entry.is_append_only = !entry.is_view && !topic.config.is_compacted();
    }
}

fn unknown_topic_code(name: &str) -> ErrorCode {
    match broker_metadata::topic_name::check(name) {
        Ok(()) => ErrorCode::UnknownTopicOrPartition,
        Err(_) => ErrorCode::InvalidTopicException,
    }
}

pub(super) async fn describe(
    brokers: &Brokers,
    image: &MetadataImage,
    topic: &Topic,
) -> MetadataResponseTopic {
    let source = image.source_of(topic);
    let mut partitions = Vec::with_capacity(source.partitions.len());
    let mut yield_budget = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
    for state in &source.partitions {
        partitions.push(describe_partition(brokers, image, state));
        yield_budget.step().await;
    }
    topic_entry(topic, partitions)
}

pub(super) fn topic_entry(
    topic: &Topic,
    partitions: Vec<MetadataResponsePartition>,
) -> MetadataResponseTopic {
    MetadataResponseTopic {
        error_code: 0,
        name: Some(topic.name.clone()),
        topic_id: topic.id,
        is_internal: topic.internal,
        partitions,
        ..Default::default()
    }
}

pub(super) fn describe_partition(
    brokers: &Brokers,
    image: &MetadataImage,
    describe_partition: &Partition,
) -> MetadataResponsePartition {
    let (replica_nodes, isr_nodes) = brokers.replicas_and_isr(image, describe_partition);
    MetadataResponsePartition {
        error_code: if image.live_leader(describe_partition).is_some() {
            0
        } else {
            ErrorCode::LeaderNotAvailable.code()
        },
        partition_index: describe_partition.index,
        leader_id: brokers.leader_id(image, describe_partition),
        leader_epoch: describe_partition.advertised_epoch().0,
        replica_nodes,
        isr_nodes,
        offline_replicas: brokers.offline_replicas(image, describe_partition, false),
        similar_count: 0,
    }
}
