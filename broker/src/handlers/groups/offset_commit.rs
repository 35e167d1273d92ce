//! `OffsetCommit`: positions of a group, answered when they are durable.

use std::collections::{HashMap, HashSet};
use std::pin::pin;
use std::rc::Rc;

use futures_channel::oneshot;
use reactor::Pace;
use storage::Weight;
use wire::kafka::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic, OffsetCommitResponse,
    OffsetCommitResponsePartition, OffsetCommitResponseTopic,
};
use wire::kafka::{ErrorCode, Str, Uuid};

use super::{at_home, caller};
use crate::coordinator::host::Positions;
use crate::coordinator::{Reply, log_bytes};
use crate::handlers::response::{Response, answer_paced};
use crate::handlers::transactions::offsets;
use crate::handlers::{Context, Incoming, Refusal, paced};
use crate::limits;
use crate::metadata::view::{Access, Operation, TopicRef};
use crate::session::Session;
use crate::shard::transactions::Within;

/// The version from which topics are named by id.
const IDS_FROM: i16 = 10;

/// The outcome of each partition, by name or id of its topic. A name may be long and come with very many partitions.
type Codes = HashMap<(Str, Uuid), HashMap<i32, i16>>;

/// Answers an `OffsetCommit` request. Partitions that do not exist are refused here; the rest goes to the coordinator.
pub async fn handle(
    context: &Rc<Context>,
    request: &Incoming,
    body: OffsetCommitRequest,
) -> Result<Response, Refusal> {
    let topics = decide(context, request, body, Ok(None)).await?;
    answer_paced(request, OffsetCommitResponse { topics, ..Default::default() }).await
}

/// What becomes of positions, which may be `within` a transaction, or be refused for that.
pub async fn decide(
    context: &Rc<Context>,
    request: &Incoming,
    mut body: OffsetCommitRequest,
    within: Result<Option<Within>, ErrorCode>,
) -> Result<Vec<OffsetCommitResponseTopic>, Refusal> {
    let within = match within
        .and_then(|within| request.may_group(context, &body.group_id, Access::Read).map(|()| within))
    {
        Ok(within) => within,
        Err(code) => return Ok(refused(body, code).await.topics),
    };
    let by_id = request.header.api_version >= IDS_FROM;
    let asked = body.topics.clone();
    // Of a partition that is named several times the last position counts.
    let mut named = HashSet::new();
    let mut known = Vec::with_capacity(asked.len());
    for topic in body.topics.drain(..).rev() {
        known.extend(known_part(context, &request.session, topic, by_id, &mut named).await);
        reactor::give_way().await;
    }
    known.reverse();
    let (mut codes, mut of_all) = (Codes::new(), None);
    for topics in in_parts(&body.group_id, known) {
        let part = OffsetCommitRequest { topics, ..body.clone() };
        // Else each part might wait as long for the same refusal.
        let told = match of_all {
            Some(code) => Err(code),
            None => commit(context, request, part.clone(), within.clone()).await?,
        };
        let told = match told {
            Ok(told) => told,
            Err(code) => refused(part, *of_all.insert(code)).await,
        };
        for topic in told.topics {
            if topic
                .partitions
                .first()
                .is_some_and(|first| first.error_code == ErrorCode::InvalidGroupId.code())
            {
                of_all = Some(ErrorCode::InvalidGroupId);
            }
            let codes = codes.entry(key(&topic.name, topic.topic_id, by_id)).or_default();
            codes.extend(topic.partitions.iter().map(|each| (each.partition_index, each.error_code)));
        }
    }
    let mut topics = Vec::with_capacity(asked.len());
    for topic in asked {
        topics.push(outcome(context, &request.session, topic, by_id, &codes).await);
        reactor::give_way().await;
    }
    Ok(topics)
}

/// One code for every partition.
async fn refused(body: OffsetCommitRequest, code: ErrorCode) -> OffsetCommitResponse {
    let mut topics = Vec::with_capacity(body.topics.len());
    for OffsetCommitRequestTopic { name, topic_id, partitions } in body.topics {
        let partitions = partitions.into_iter().map(|each| OffsetCommitResponsePartition {
            partition_index: each.partition_index,
            error_code: code.code(),
        });
        topics.push(OffsetCommitResponseTopic {
            name,
            topic_id,
            partitions: paced::collect(partitions).await,
        });
        reactor::give_way().await;
    }
    OffsetCommitResponse { topics, ..Default::default() }
}

/// The topics in parts that a coordinator takes in one go each: so many positions, or fewer with long texts.
fn in_parts(group: &str, topics: Vec<OffsetCommitRequestTopic>) -> Vec<Vec<OffsetCommitRequestTopic>> {
    let (mut parts, mut part, mut left) = (Vec::new(), Vec::new(), limits::POSITIONS_STEP);
    for OffsetCommitRequestTopic { name, topic_id, partitions } in topics {
        let some = |partitions| OffsetCommitRequestTopic { name: name.clone(), topic_id, partitions };
        let mut taken = Vec::new();
        for partition in partitions {
            let text_bytes = partition.committed_metadata.as_ref().map_or(0, |text| text.len());
            let texts = (group.len() + name.len() + text_bytes) / limits::POSITION_TEXTS_BYTES;
            if left < 1 + texts && left < limits::POSITIONS_STEP {
                if !taken.is_empty() {
                    part.push(some(std::mem::take(&mut taken)));
                }
                parts.push(std::mem::take(&mut part));
                left = limits::POSITIONS_STEP;
            }
            left = left.saturating_sub(1 + texts);
            taken.push(partition);
        }
        if !taken.is_empty() {
            part.push(some(taken));
        }
    }
    if !part.is_empty() {
        parts.push(part);
    }
    parts
}

/// Hands positions to their group's coordinator, and tells what became of each. Those of a client that leaves while they wait for their
/// turn are given up, and what it has sent behind them.
async fn commit(
    context: &Rc<Context>,
    request: &Incoming,
    body: OffsetCommitRequest,
    within: Option<Within>,
) -> Result<Result<OffsetCommitResponse, ErrorCode>, Refusal> {
    let (caller, group) = (caller(context, request), body.group_id.clone());
    // A few bytes of a request may be very many in the log.
    let bytes = log_bytes(&body);
    // Who does not read his answers is not charged any more.
    let weight = request.charge.sender.as_ref().map_or(Weight::Heavy, |sender| sender.weigh(bytes));
    let known_at = context.shard.image().version();
    let arrived = request.peer.presence.sent(request.arrived);
    let positions = Positions { request: body, known_at, arrived, weight, keeps: request.keeps() };
    let (wanted, unwanted) = oneshot::channel();
    let asked = pin!(at_home(context, &group, move |owner, host| async move {
        match within {
            None => host.commit(&owner.shard, &caller, positions, unwanted).await,
            Some(within) => Box::pin(offsets::hold(&owner, &host, within, caller, positions)).await.map(Some),
        }
    }));
    match request.peer.presence.while_here(wanted, asked).await {
        Ok(None) => Err(Refusal::Left),
        Ok(Some(Reply::OffsetCommit(response))) => Ok(Ok(response)),
        Ok(Some(_)) => Ok(Err(ErrorCode::UnknownServerError)),
        Err(code) => Ok(Err(code)),
    }
}

fn named_as(topic: &OffsetCommitRequestTopic, by_id: bool) -> TopicRef<'_> {
    if by_id { TopicRef::Id(topic.topic_id) } else { TopicRef::Name(&topic.name) }
}

fn key(name: &Str, id: Uuid, by_id: bool) -> (Str, Uuid) {
    if by_id { (Str::default(), id) } else { (name.clone(), Uuid::ZERO) }
}

/// The topic with its name and id filled in and only its partitions that exist and were not named before, the last first;
/// `None` if there are none.
async fn known_part(
    context: &Context,
    session: &Session,
    mut topic: OffsetCommitRequestTopic,
    by_id: bool,
    named: &mut HashSet<(Uuid, i32)>,
) -> Option<OffsetCommitRequestTopic> {
    let image = context.shard.image();
    let known = image.seen_by(session).quietly().find(named_as(&topic, by_id), Operation::Read).ok()?;
    topic.name = known.name.clone();
    topic.topic_id = known.id;
    let mut pace = Pace::every(limits::PARTITIONS_STEP);
    for partition in std::mem::take(&mut topic.partitions).into_iter().rev() {
        let index = partition.partition_index;
        if known.partition(index).is_some() && named.insert((known.id, index)) {
            topic.partitions.push(partition);
        }
        pace.step().await;
    }
    topic.partitions.reverse();
    (!topic.partitions.is_empty()).then_some(topic)
}

async fn outcome(
    context: &Context,
    session: &Session,
    topic: OffsetCommitRequestTopic,
    by_id: bool,
    codes: &Codes,
) -> OffsetCommitResponseTopic {
    let denied = context.shard.image().seen_by(session).find(named_as(&topic, by_id), Operation::Read).err();
    let absent = denied.map_or(ErrorCode::UnknownTopicOrPartition, |denied| denied.code);
    let codes = codes.get(&key(&topic.name, topic.topic_id, by_id));
    let mut partitions = Vec::with_capacity(topic.partitions.len());
    let mut pace = Pace::every(limits::PARTITIONS_STEP);
    for OffsetCommitRequestPartition { partition_index, .. } in topic.partitions {
        let code = codes.and_then(|codes| codes.get(&partition_index)).copied();
        let error_code = code.unwrap_or(absent.code());
        partitions.push(OffsetCommitResponsePartition { partition_index, error_code });
        pace.step().await;
    }
    OffsetCommitResponseTopic { partitions, name: topic.name, topic_id: topic.topic_id }
}

#[cfg(test)]
mod tests {
    use wire::kafka::offset_commit::OffsetCommitRequestPartition;

    use super::*;

    #[test]
    fn positions_are_cut_into_parts_and_none_is_left_out() {
        let topic = |name: &'static str, count: usize| OffsetCommitRequestTopic {
            name: Str::from(name),
            partitions: vec![OffsetCommitRequestPartition::default(); count],
            ..Default::default()
        };
        let most = limits::POSITIONS_STEP;
        let counts = |topics| -> Vec<Vec<usize>> {
            let parts = in_parts("group", topics).into_iter();
            parts.map(|part| part.iter().map(|topic| topic.partitions.len()).collect()).collect()
        };
        assert_eq!(counts(vec![]), Vec::<Vec<usize>>::new());
        assert_eq!(counts(vec![topic("a", 1), topic("b", 2)]), [[1, 2]]);
        assert_eq!(counts(vec![topic("a", most)]), [[most]]);
        let many = counts(vec![topic("a", 5), topic("b", 2 * most), topic("c", 1)]);
        assert_eq!(many, [vec![5, most - 5], vec![most], vec![5, 1]]);
        let mut long = topic("a", 5);
        long.partitions[2].committed_metadata =
            Some("x".repeat(limits::POSITION_TEXTS_BYTES * (most - 4)).into());
        assert_eq!(counts(vec![long]), [[4], [1]], "the third counts for all but three");
    }
}
