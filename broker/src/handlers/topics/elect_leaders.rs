//! `ElectLeaders` (KIP-183, KIP-460). A partition of one node is led by its only replica, so no election is ever needed. A
//! preferred leader is handed its partition with all records; an unclean election may lose some.

use std::rc::Rc;
use std::time::Duration;

use wire::kafka::elect_leaders::{
    ElectLeadersRequest, ElectLeadersResponse, PartitionResult, ReplicaElectionResult, TopicPartitions,
};
use wire::kafka::{ErrorCode, Uuid};

use super::wishes;
use crate::control::command;
use crate::control::commands::move_partitions::Wish;
use crate::handlers::request::{Parked, begin_work};
use crate::handlers::response::{Response, answer_long};
use crate::handlers::sentences::Sentences;
use crate::handlers::{Context, Incoming, Refusal, paced};
use crate::limits;
use crate::metadata::image::MetadataImage;
use crate::metadata::partition::Partition;
use crate::metadata::view::{AskedPartition, Operation, TopicRef};

const PREFERRED: i8 = 0;
const UNCLEAN: i8 = 1;

/// Answers when the leaders are there. Who asks for all partitions hears only of those that needed an election.
pub async fn handle(
    context: &Rc<Context>,
    request: &mut Incoming,
    body: ElectLeadersRequest,
) -> Result<Response, Refusal> {
    let is_of_all = body.topic_partitions.is_none() && context.streams.is_some();
    if is_of_all {
        count_as_all(context, request).await?;
    }
    let (image, kind) = (context.shard.image(), body.election_type);
    let is_known = matches!(kind, PREFERRED | UNCLEAN);
    let (mut results, mut wishes, mut sentences) = (Vec::new(), Vec::new(), Sentences::default());
    let named =
        if is_of_all { not_elected(&image, kind).await } else { body.topic_partitions.unwrap_or_default() };
    for (at, asked) in named.into_iter().enumerate() {
        let name = &asked.topic;
        let topic = image.seen_by_operator().find(TopicRef::Name(name), Operation::Describe);
        let result = |(place, &index): (usize, &i32)| {
            let (code, error_message) = match topic.map(|topic| topic.partition(index)) {
                _ if !is_known => {
                    (ErrorCode::InvalidRequest, sentences.say(|| format!("Unknown election type {kind}")))
                }
                Err(denied) => (denied.code, sentences.say(|| format!("No such topic as {name}"))),
                Ok(None) => (
                    ErrorCode::UnknownTopicOrPartition,
                    sentences.say(|| format!("No such partition as {name}-{index}")),
                ),
                Ok(Some(partition)) => {
                    if let Some((code, text)) = refusal(&image, partition, kind) {
                        (code, sentences.say(|| text.to_owned()))
                    } else {
                        let wish = if kind == UNCLEAN { Wish::Unclean(0) } else { Wish::Preferred };
                        wishes.extend(topic.map(|topic| ((at, place), (topic.id, index, wish))));
                        (ErrorCode::None, None)
                    }
                }
            };
            PartitionResult { partition_id: index, error_code: code.code(), error_message }
        };
        let partition_result = paced::collect(asked.partitions.iter().enumerate().map(result)).await;
        results.push(ReplicaElectionResult { topic: asked.topic.detached(), partition_result });
        reactor::give_way().await;
    }
    drop(image);
    let deadline = await_ordinary(context, &mut wishes).await + patience(body.timeout_ms);
    let outcomes = wishes::propose(context, request, &wishes).await?;
    let things = results.iter().map(|topic| 1 + topic.partition_result.len()).sum();
    let parked = request.park_for_disk(context, things);
    let deadline = if let Parked::No { until } = parked { deadline.min(until) } else { deadline };
    for (((at, place), (topic, index, _)), outcome) in wishes.into_iter().zip(outcomes) {
        let asked = AskedPartition { topic: TopicRef::Id(topic), index, operation: Operation::Describe };
        if let Err(refusal) = async {
            outcome?;
            elected(context, asked, kind, deadline).await
        }
        .await
        {
            let told = &mut results[at].partition_result[place];
            (told.error_code, told.error_message) = (refusal.code.code(), sentences.say(|| refusal.message));
        }
        reactor::give_way().await;
    }
    let code = if is_known { ErrorCode::None } else { ErrorCode::InvalidRequest };
    let response = ElectLeadersResponse {
        error_code: code.code(),
        replica_election_results: results,
        ..Default::default()
    };
    answer_long(context, request, response).await
}

/// A few bytes have asked for as much as naming all partitions would.
async fn count_as_all(context: &Context, request: &mut Incoming) -> Result<(), Refusal> {
    (request.work, request.change) = (None, None);
    let bytes = context.shard.image().partition_count() * limits::PARKED_NAMED_BYTES;
    begin_work(context, request, bytes.max(1)).await
}

fn patience(timeout_ms: i32) -> Duration {
    Duration::from_millis(timeout_ms.max(0) as u64).min(limits::LEADERS_WAITED_FOR)
}

/// Elections that enough members are up for lose nothing, so they have their time before an unclean one. Answers the time afterwards.
async fn await_ordinary<T>(context: &Context, wishes: &mut [(T, (Uuid, i32, Wish))]) -> reactor::Instant {
    let (version, deadline) = (context.shard.image().version(), reactor::now() + limits::LEADERS_WAITED_FOR);
    for (_, (topic, index, wish)) in wishes {
        let Wish::Unclean(overdue) = wish else { break };
        let asked =
            AskedPartition { topic: TopicRef::Id(*topic), index: *index, operation: Operation::Describe };
        let may_elect = {
            let image = context.shard.image();
            let found = image.seen_by_operator().find_partition(asked);
            found.is_ok_and(|(_, partition)| partition.can_elect(|replica| image.is_live(replica.node)))
        };
        if may_elect && elected(context, asked, UNCLEAN, deadline).await.is_err() {
            *overdue = version;
        }
        reactor::give_way().await;
    }
    reactor::now()
}

async fn not_elected(image: &MetadataImage, kind: i8) -> Vec<TopicPartitions> {
    let mut all = Vec::new();
    for topic in image.seen_by_operator().all_from("").flatten() {
        let mut partitions = Vec::new();
        let note =
            |each: &Partition| partitions.extend((!is_elected(image, each, kind)).then_some(each.index));
        paced::each(&topic.partitions, note).await;
        all.extend(
            (!partitions.is_empty()).then(|| TopicPartitions { topic: topic.name.clone(), partitions }),
        );
        reactor::give_way().await;
    }
    all
}

fn is_elected(image: &MetadataImage, partition: &Partition, kind: i8) -> bool {
    image.serving(partition).is_some_and(|leader| kind == UNCLEAN || *leader == partition.replicas[0])
}

/// Why there is no election.
fn refusal(image: &MetadataImage, partition: &Partition, kind: i8) -> Option<(ErrorCode, &'static str)> {
    let preferred = &partition.replicas[0];
    if is_elected(image, partition, kind) {
        return Some((ErrorCode::ElectionNotNeeded, "Leader election not needed for topic partition."));
    }
    let is_missing = kind == PREFERRED && !(preferred.in_sync && image.is_live(preferred.node));
    is_missing.then_some((ErrorCode::PreferredLeaderNotAvailable, "The preferred leader was not available."))
}

async fn elected(
    context: &Context,
    asked: AskedPartition<'_>,
    kind: i8,
    deadline: reactor::Instant,
) -> Result<(), command::Refusal> {
    loop {
        let version = {
            let image = context.shard.image();
            if is_elected(&image, image.seen_by_operator().find_partition(asked)?.1, kind) {
                return Ok(());
            }
            image.version()
        };
        let late = |_| {
            command::Refusal::new(ErrorCode::RequestTimedOut, "The election is not over yet, and goes on.")
        };
        reactor::timeout(deadline.since(reactor::now()), context.shard.image_since(version + 1))
            .await
            .map_err(late)?;
    }
}
