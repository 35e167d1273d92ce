//! `Metadata`: the brokers, and topics with their partitions; creates topics on first use where that is allowed.

use std::collections::HashSet;
use std::rc::Rc;
use std::sync::Arc;

use reactor::Pace;
use wire::kafka::Str;
use wire::kafka::error_code::ErrorCode;
use wire::kafka::metadata::{
    MetadataRequest, MetadataRequestTopic, MetadataResponse, MetadataResponseBroker,
    MetadataResponsePartition, MetadataResponseTopic,
};

use super::auto_create;
use crate::handlers::brokers::{Broker, Brokers};
use crate::handlers::response::{Response, answer_long, answer_paced};
use crate::handlers::{Context, Incoming, Refusal, paced};
use crate::limits;
use crate::metadata::image::{MetadataImage, Topic};
use crate::metadata::partition::Partition;
use crate::metadata::view::{Denied, Operation, Resource, TopicRef, View};
use crate::session::Session;
use crate::session::Software;
use crate::shard::PartitionId;
use crate::shard::budgets::memory::Held;

/// Answers from the shard's image.
pub async fn handle(
    context: &Rc<Context>,
    request: &mut Incoming,
    body: MetadataRequest,
) -> Result<Response, Refusal> {
    context.check_in_touch(&request.peer)?;
    let version = request.header.api_version;
    let names_topics = body.topics.as_ref().is_some_and(|topics| !topics.is_empty());
    // Consumers of librdkafka do not allow it, unless they are told to.
    request.peer.is_of_producer.update(|is| is || (names_topics && body.allow_auto_topic_creation));
    let mut asked = body.topics.filter(|topics| version > 0 || !topics.is_empty());
    if (10..12).contains(&version)
        && asked.iter().flatten().any(|topic| topic.name.is_none() || !topic.topic_id.is_zero())
    {
        return answer_paced(request, refused(asked.into_iter().flatten()).await).await;
    }
    // Held until the answer is encoded.
    let mut long = None;
    let (topics, _parked) = match &mut asked {
        None => {
            let partitions = context.shard.image().partition_count();
            long = request.long_turn(context, partitions).await?;
            (all_topics(context, &request.session).await, None)
        }
        Some(asked) => {
            let parked = if body.allow_auto_topic_creation {
                make_missing(context, request, asked).await
            } else {
                None
            };
            let asked = &*asked;
            await_failover(context, &request.session, asked).await;
            let image = context.shard.image();
            let mut partitions = 0;
            paced::each(asked, |asked| {
                partitions +=
                    find(image.seen_by(&request.session), asked).map_or(0, |topic| topic.partitions.len());
            })
            .await;
            // Who waits must not keep an image that has had its time.
            drop(image);
            if partitions > limits::ANSWER_PARTITIONS_SHORT {
                long = request.long_turn(context, partitions).await?;
            }
            let creates = body.allow_auto_topic_creation && context.config.log.auto_create_topics;
            (
                each_once(context, &request.session, asked, creates.then_some(Operation::CreateOnUse)).await,
                parked,
            )
        }
    };
    let image = context.shard.image();
    let mut answered = MetadataResponse {
        brokers: told_brokers(context, request, names_topics).into_iter().map(advertised).collect(),
        cluster_id: Some(image.cluster_id().clone()),
        controller_id: context.controller(&image),
        topics,
        ..Default::default()
    };
    if body.include_topic_authorized_operations {
        paced::each(&mut answered.topics, |topic| {
            if let (0, Some(name)) = (topic.error_code, &topic.name) {
                topic.topic_authorized_operations =
                    image.seen_by(&request.session).operations(Resource::Topic, name);
            }
        })
        .await;
    }
    if body.include_cluster_authorized_operations {
        answered.cluster_authorized_operations = image.seen_by(&request.session).cluster_operations();
    }
    if long.is_some() {
        answer_long(context, request, answered).await
    } else {
        answer_paced(request, answered).await
    }
}

/// Creates the topics on first use. Who waits for that keeps nobody waiting who only asks: the request gives back all but the names
/// that it still needs. Where there is no room for these nothing is made; the client finds topics missing, and asks again.
async fn make_missing(
    context: &Context,
    request: &mut Incoming,
    asked: &mut [MetadataRequestTopic],
) -> Option<Held> {
    let names = asked.iter().filter_map(|topic| topic.name.as_ref().filter(|_| topic.topic_id.is_zero()));
    let missing = auto_create::missing(context, &request.session, names).await;
    if missing.is_empty() {
        return None;
    }
    let keeps = 2 * request.frame_bytes + (asked.len() + missing.len()) * limits::PARKED_TOPIC_BYTES;
    if request.is_large() {
        paced::each(asked, |topic| topic.name = topic.name.as_ref().map(Str::detached)).await;
    }
    let parked = request.park(context, keeps)?;
    auto_create::ensure(context, &request.control(context), missing).await;
    Some(parked)
}

/// That of the last partition which is in one: elections go by the order of the logs.
async fn await_failover(context: &Context, session: &Session, asked: &[MetadataRequestTopic]) {
    let Some(streams) = context.streams.as_ref().filter(|streams| streams.may_fail_over()) else { return };
    let (image, mut seen, mut last) = (context.shard.image(), HashSet::new(), None);
    for asked in asked {
        if let Some(topic) = find(image.seen_by(session), asked).filter(|topic| seen.insert(topic.id)) {
            paced::each(&topic.partitions, |each| {
                let id = PartitionId { topic: topic.id, index: each.index };
                last = streams.is_failing_over(each).then_some(id).or(last);
            })
            .await;
        }
        reactor::give_way().await;
    }
    drop((image, seen));
    if let Some(last) = last {
        streams.failover(last).await;
    }
}

/// Versions 10 and 11 have a place for ids and for null names, but no meaning: Kafka refuses the whole request.
async fn refused(asked: impl Iterator<Item = MetadataRequestTopic>) -> MetadataResponse {
    let refuse = |topic: MetadataRequestTopic| MetadataResponseTopic {
        error_code: ErrorCode::InvalidRequest.code(),
        name: Some(topic.name.unwrap_or_default()),
        topic_id: topic.topic_id,
        ..Default::default()
    };
    MetadataResponse { topics: paced::collect(asked.map(refuse)).await, ..Default::default() }
}

/// Repeats are known by what is told, not by what was asked: beside an id any name may stand.
async fn each_once(
    context: &Context,
    session: &Session,
    asked: &[MetadataRequestTopic],
    if_missing: Option<Operation>,
) -> Vec<MetadataResponseTopic> {
    let (image, brokers) = (context.shard.image(), context.brokers(session.listener));
    let mut seen = HashSet::with_capacity(asked.len());
    let mut topics = Vec::with_capacity(asked.len());
    for asked in asked {
        let found = find(image.seen_by(session), asked);
        let id = found.map_or(asked.topic_id, |topic| topic.id);
        if seen.insert((id, asked.name.clone().filter(|_| id.is_zero()))) {
            topics.push(match found {
                Some(topic) => describe(brokers, &image, topic).await,
                None => absent(image.seen_by(session), asked, if_missing),
            });
        }
        reactor::give_way().await;
    }
    topics
}

/// However many there are, with rests.
async fn all_topics(context: &Context, session: &Session) -> Vec<MetadataResponseTopic> {
    let (image, brokers) = (context.shard.image(), context.brokers(session.listener));
    let mut topics = Vec::with_capacity(image.topic_count());
    for topic in image.seen_by(session).all_from("") {
        if let Some(topic) = topic {
            topics.push(describe(brokers, &image, topic).await);
        }
        reactor::give_way().await;
    }
    topics
}

/// librdkafka since 2.10 waits for ever with the positions of a transaction when their coordinator has left this list (its issue 5511).
fn told_brokers(context: &Context, request: &Incoming, names_topics: bool) -> Vec<Broker> {
    let (image, session) = (context.shard.image(), &request.session);
    let keeps_fenced =
        session.software == Software::Librdkafka && names_topics && image.transactions_topic().is_some();
    context.brokers(session.listener).all_of(&image, |node| keeps_fenced || !node.is_fenced)
}

fn advertised(Broker { id, host, port, rack }: Broker) -> MetadataResponseBroker {
    MetadataResponseBroker { node_id: id, host, port, rack }
}

/// An id wins over a name: Java's client sends an empty name beside it.
fn find<'a>(view: View<'a>, asked: &MetadataRequestTopic) -> Option<&'a Arc<Topic>> {
    let topic = if asked.topic_id.is_zero() {
        TopicRef::Name(asked.name.as_ref()?)
    } else {
        TopicRef::Id(asked.topic_id)
    };
    view.quietly().find(topic, Operation::Describe).ok()
}

/// Of a topic that is not there, or not for this client.
fn absent(
    view: View<'_>,
    asked: &MetadataRequestTopic,
    if_missing: Option<Operation>,
) -> MetadataResponseTopic {
    let is_denied = |name| {
        [Operation::Describe]
            .into_iter()
            .chain(if_missing)
            .any(|each| view.may(name, each) == Err(Denied::TOPIC))
    };
    let (code, name) = match &asked.name {
        _ if !asked.topic_id.is_zero() => {
            let denied = view.find(TopicRef::Id(asked.topic_id), Operation::Describe).err();
            (denied.map_or(ErrorCode::UnknownTopicId, |denied| denied.code), None)
        }
        Some(name) if is_denied(name) => (Denied::TOPIC.code, Some(name.clone())),
        Some(name) => (unknown_name(name), Some(name.clone())),
        None => (ErrorCode::UnknownServerError, None),
    };
    MetadataResponseTopic { error_code: code.code(), name, topic_id: asked.topic_id, ..Default::default() }
}

fn unknown_name(name: &str) -> ErrorCode {
    match crate::metadata::topic_name::check(name) {
        Ok(()) => ErrorCode::UnknownTopicOrPartition,
        Err(_) => ErrorCode::InvalidTopicException,
    }
}

async fn describe(brokers: &Brokers, image: &MetadataImage, topic: &Topic) -> MetadataResponseTopic {
    let mut partitions = Vec::with_capacity(topic.partitions.len());
    let mut pace = Pace::every(limits::PARTITIONS_STEP);
    for each in &topic.partitions {
        partitions.push(partition(brokers, image, each));
        pace.step().await;
    }
    MetadataResponseTopic {
        error_code: 0,
        name: Some(topic.name.clone()),
        topic_id: topic.id,
        is_internal: topic.internal,
        partitions,
        ..Default::default()
    }
}

fn partition(brokers: &Brokers, image: &MetadataImage, partition: &Partition) -> MetadataResponsePartition {
    let (replica_nodes, isr_nodes) = brokers.replicas(image, partition);
    MetadataResponsePartition {
        error_code: if image.serving(partition).is_some() { 0 } else { ErrorCode::LeaderNotAvailable.code() },
        partition_index: partition.index,
        leader_id: brokers.leader(image, partition),
        leader_epoch: partition.told_epoch().0,
        replica_nodes,
        isr_nodes,
        offline_replicas: brokers.offline(image, partition, false),
    }
}
