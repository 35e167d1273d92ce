//! `OffsetFetch`: the durable positions of one or many groups.

use std::collections::{HashMap, HashSet};
use std::rc::Rc;

use reactor::Pace;
use reactor::planted::{Planted, planted};
use wire::kafka::offset_fetch::{
    OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchRequestTopics, OffsetFetchResponseGroup,
    OffsetFetchResponsePartitions, OffsetFetchResponseTopics,
};
use wire::kafka::{ErrorCode, Uuid};

use super::{at_home, at_homes};
use crate::coordinator::host::GroupHost;
use crate::coordinator::{fetch_groups, fetch_response};
use crate::handlers::response::{Response, answer_long, answer_paced};
use crate::handlers::{Context, Incoming, Refusal, paced};
use crate::limits;
use crate::metadata::view::{Access, Denied, Operation, TopicRef, View};
use crate::session::{Session, Software};
use crate::shard::partition::Isolation;
use crate::shard::shard::Shard;

/// The version from which topics are named by id.
const IDS_FROM: i16 = 10;
/// The version from which a group can have an error; before, each of its partitions has it.
const GROUP_ERRORS_FROM: i16 = 2;
/// Below this version both have: aiokafka does not read that of the group.
const GROUP_ERRORS_READ_FROM: i16 = 6;

/// Answers an `OffsetFetch` request of any version.
pub async fn handle(
    context: &Rc<Context>,
    request: &Incoming,
    body: OffsetFetchRequest,
) -> Result<Response, Refusal> {
    let version = request.header.api_version;
    let isolation = Isolation::from_wire(body.require_stable.into());
    let mut groups = fetch_groups(version, body);
    // Each group and each partition is answered once, however often it is named.
    let mut seen = HashSet::with_capacity(groups.len());
    let mut pace = Pace::every(limits::PARTITIONS_STEP);
    for group in std::mem::take(&mut groups) {
        if seen.insert(group.group_id.clone()) {
            groups.push(group);
        }
        pace.step().await;
    }
    paced::each(seen, drop).await;
    for group in &mut groups {
        // A table that grows goes through all that it has.
        let mut seen: HashMap<_, HashSet<i32>> =
            HashMap::with_capacity(group.topics.as_ref().map_or(0, Vec::len));
        for topic in group.topics.iter_mut().flatten() {
            pace.step().await;
            let count = topic.partition_indexes.len();
            let seen = seen.entry((topic.name.clone(), topic.topic_id));
            let seen = seen.or_insert_with(|| HashSet::with_capacity(count));
            for index in std::mem::take(&mut topic.partition_indexes) {
                if seen.insert(index) {
                    topic.partition_indexes.push(index);
                }
                pace.step().await;
            }
        }
        paced::each(seen, drop).await;
        pace.step().await;
    }
    // Each position may have a long text, and a group very many positions.
    let asked = |group: &OffsetFetchRequestGroup| {
        let topics = group.topics.as_ref()?;
        Some(topics.iter().map(|topic| topic.partition_indexes.len()).sum::<usize>())
    };
    let asked: Option<usize> = groups.iter().map(asked).sum();
    let is_long = asked.is_none_or(|asked| asked > limits::POSITIONS_ASKED_SHORT);
    // All positions of a group are as many as fit into the memory for groups.
    let things = asked.unwrap_or(limits::ANSWER_THINGS_MIDDLE);
    let _long = if is_long { request.long_turn(context, things).await? } else { None };
    let known_at = context.shard.image().version();
    let (session, arrived) = (request.session.clone(), request.arrived);
    let fetch = move |context: Rc<Context>, group| {
        let session = session.clone();
        async move { fetch(&context, (session, arrived), (group, known_at), (version, isolation)).await }
    };
    let fetched =
        at_homes(context, groups, |context, group| super::shard_of(context, &group.group_id), fetch).await?;
    check_heeded(context, request.session.software, &fetched)?;
    // Until they are encoded the texts are the group's own.
    let has_long_texts = !is_long && texts_bytes(&fetched) > limits::POSITION_TEXTS_SHORT_BYTES;
    let _long = if has_long_texts { request.long_turn(context, things).await? } else { None };
    let response = fetch_response(version, fetched).await;
    if is_long || has_long_texts {
        answer_long(context, request, response).await
    } else {
        answer_paced(request, response).await
    }
}

/// librdkafka takes an answer that sends it elsewhere as the last, and its consumer never begins. Without one, all clients look for the
/// coordinator and ask again.
fn check_heeded(
    context: &Context,
    software: Software,
    groups: &[OffsetFetchResponseGroup],
) -> Result<(), Refusal> {
    let has = |code: ErrorCode| groups.iter().any(|group| group.error_code == code.code());
    if context.is_cut_off() && has(ErrorCode::NotCoordinator) {
        return Err(Refusal::CutOff);
    }
    let gives_up = context.streams.is_some() && software == Software::Librdkafka;
    if gives_up && (has(ErrorCode::NotCoordinator) || has(ErrorCode::CoordinatorNotAvailable)) {
        return Err(Refusal::CoordinatorMoved);
    }
    Ok(())
}

fn texts_bytes(groups: &[OffsetFetchResponseGroup]) -> usize {
    let positions = groups.iter().flat_map(|group| &group.topics).flat_map(|topic| &topic.partitions);
    positions.filter_map(|position| position.metadata.as_ref()).map(|text| text.len()).sum()
}

async fn fetch(
    context: &Rc<Context>,
    (session, arrived): (Session, reactor::Instant),
    (asked, known_at): (OffsetFetchRequestGroup, u64),
    (version, isolation): (i16, Isolation),
) -> OffsetFetchResponseGroup {
    let group_id = asked.group_id.clone();
    let asked_then =
        if version < GROUP_ERRORS_READ_FROM { asked.topics.clone().unwrap_or_default() } else { Vec::new() };
    let allowed = context.shard.with_view(&session, |view| view.may_group(&group_id, Access::Describe));
    let fetched = at_home(context, &group_id, move |owner, host| async move {
        // One that was paused or cut off would send a consumer back to what the group has left behind.
        if !planted(Planted::PositionsUnasked) {
            host.check_newest(arrived).await?;
        }
        host.look(|groups, _| groups.check_fetch(&asked))??;
        at_owner(&owner.shard, &host, &session, (asked, known_at), (version, isolation)).await
    });
    let fetched = async move {
        allowed.map_err(|denied| denied.code)?;
        fetched.await
    };
    match fetched.await {
        Ok(response) => response,
        // Who is told of no error and no position begins at the log's end, and skips what he has not read.
        Err(code) => {
            let error_code = if version < GROUP_ERRORS_FROM { 0 } else { code.code() };
            // At a partition aiokafka gives up upon the first, and looks again upon the second.
            let is_unled = code == ErrorCode::CoordinatorNotAvailable && error_code != 0;
            let code = if is_unled { ErrorCode::NotCoordinator } else { code };
            OffsetFetchResponseGroup { group_id, error_code, topics: refused(asked_then, code).await }
        }
    }
}

/// The positions of a group in topics that are there by now. Only here that is known of every position: the shard that owns the group
/// had its topic when it took it, and others may hear of a topic later, or still have the one before of that name. `known_at` is the
/// image of the one that was asked.
async fn at_owner(
    shard: &Shard,
    host: &Rc<GroupHost>,
    session: &Session,
    (mut asked, known_at): (OffsetFetchRequestGroup, u64),
    (version, isolation): (i16, Isolation),
) -> Result<OffsetFetchResponseGroup, ErrorCode> {
    shard.image_since(known_at).await;
    let (by_id, image) = (version >= IDS_FROM, shard.image());
    let (view, mut unknown, mut denied) = (image.seen_by(session), Vec::new(), Vec::new());
    if let Some(topics) = asked.topics.take() {
        let mut known = Vec::with_capacity(topics.len());
        paced::each(topics, |mut topic| {
            let named = if by_id { TopicRef::Id(topic.topic_id) } else { TopicRef::Name(&topic.name) };
            let found = view.find(named, Operation::Describe);
            if found.err() == Some(Denied::TOPIC) {
                denied.push(topic);
            } else if !by_id {
                // Of a topic that was deleted and made again the positions before mean nothing.
                topic.topic_id = id_of(view, &topic.name);
                known.push(topic);
            } else if let Ok(found) = found {
                topic.name = found.name.clone();
                known.push(topic);
            } else {
                unknown.push(topic);
            }
        })
        .await;
        asked.topics = Some(known);
    }
    let mut response = in_steps(host, asked, view, isolation).await?;
    if by_id {
        // A topic that was deleted since has no id by which it could be named.
        let topics = std::mem::take(&mut response.topics).into_iter();
        response.topics = paced::collect(topics.filter(|topic| !topic.topic_id.is_zero())).await;
    }
    response.topics.extend(refused(unknown, ErrorCode::UnknownTopicId).await);
    response.topics.extend(refused(denied, Denied::TOPIC.code).await);
    Ok(response)
}

/// Zero of a topic that is not there.
fn id_of(view: View<'_>, name: &str) -> Uuid {
    view.find(TopicRef::Name(name), Operation::Describe).map_or(Uuid::ZERO, |topic| topic.id)
}

/// An error for each partition.
async fn refused(topics: Vec<OffsetFetchRequestTopics>, code: ErrorCode) -> Vec<OffsetFetchResponseTopics> {
    let mut pace = Pace::every(limits::PARTITIONS_STEP);
    let mut answered = Vec::with_capacity(topics.len());
    for OffsetFetchRequestTopics { name, topic_id, partition_indexes, .. } in topics {
        let mut partitions = Vec::with_capacity(partition_indexes.len());
        for index in partition_indexes {
            partitions.push(refused_partition(index, code));
            pace.step().await;
        }
        answered.push(OffsetFetchResponseTopics { name, topic_id, partitions });
        pace.step().await;
    }
    answered
}

/// A group may have very many positions: they are copied a step at a time, and may change in between, as between two requests.
async fn in_steps(
    host: &Rc<GroupHost>,
    asked: OffsetFetchRequestGroup,
    view: View<'_>,
    isolation: Isolation,
) -> Result<OffsetFetchResponseGroup, ErrorCode> {
    let OffsetFetchRequestGroup { group_id, topics, .. } = asked;
    let wants_all = topics.is_none();
    let topics = match topics {
        Some(topics) => topics,
        None => host.look(|groups, _| groups.partitions_of(&group_id))?,
    };
    let mut response = OffsetFetchResponseGroup { group_id: group_id.clone(), ..Default::default() };
    let mut pace = Pace::every(limits::PARTITIONS_STEP);
    for topic in topics {
        let OffsetFetchRequestTopics { name, partition_indexes, mut topic_id, .. } = topic;
        if wants_all {
            if view.quietly().may(&name, Operation::Describe).is_err() {
                pace.step().await;
                continue;
            }
            topic_id = id_of(view, &name);
        }
        let partitions = Vec::with_capacity(partition_indexes.len());
        let mut answered = OffsetFetchResponseTopics { name, topic_id, partitions };
        for some in partition_indexes.chunks(limits::POSITIONS_STEP) {
            let asked = OffsetFetchRequestTopics {
                name: answered.name.clone(),
                topic_id,
                partition_indexes: some.to_vec(),
            };
            let positions = host.look(|groups, _| match isolation {
                Isolation::Uncommitted => groups.positions(&group_id, &asked),
                Isolation::Committed => groups.stable_positions(&group_id, &asked),
            })?;
            // Of all without what was forgotten meanwhile, or was of a topic before.
            let told = positions.partitions.into_iter();
            answered.partitions.extend(told.filter(|position| {
                !wants_all || position.committed_offset != -1 || position.error_code != 0
            }));
            reactor::give_way().await;
        }
        if !answered.partitions.is_empty() || !wants_all {
            response.topics.push(answered);
        }
        pace.step().await;
    }
    Ok(response)
}

fn refused_partition(partition_index: i32, code: ErrorCode) -> OffsetFetchResponsePartitions {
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
    use crate::coordinator::Caller;
    use crate::coordinator::tests::host::{image, open, partitions, position_of, shard_with};
    use crate::metadata::image::MetadataImage;

    #[test]
    fn a_position_is_told_of_the_topic_that_its_owner_knows_and_not_before_it_knows_what_others_do() {
        let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (path, other) = (dir.path().to_path_buf(), other.path().to_path_buf());
        let run = move || async move {
            let partition = partitions(&path, 1).await.remove(0);
            let host = open(&partition).await;
            let version =
                |topic, version| Arc::new(MetadataImage::clone(&image(&[("t", topic)])).at_version(version));
            let shard = shard_with(&other, version(1, 1)).await;
            let commit = async |request: OffsetCommitRequest| {
                let caller = Caller { api_version: 9, ..Caller::default() };
                host.ask(|groups, token, now| groups.commit(&caller, &request, token, now)).await.unwrap();
            };
            let told = async |topics: Option<OffsetFetchRequestTopics>, known_at| {
                let topics = topics.map(|topic| vec![topic]);
                let asked = OffsetFetchRequestGroup { group_id: "g".into(), topics, ..Default::default() };
                let told =
                    at_owner(&shard, &host, &Session::OWN, (asked, known_at), (9, Isolation::Uncommitted))
                        .await
                        .unwrap();
                told.topics.iter().map(|topic| topic.partitions[0].committed_offset).collect::<Vec<_>>()
            };
            let named = || {
                let (name, partition_indexes) = ("t".into(), vec![0]);
                Some(OffsetFetchRequestTopics { name, partition_indexes, ..Default::default() })
            };
            commit(position_of(1, 7)).await;
            assert_eq!(told(named(), 1).await, [7]);
            // The topic was made again, of which another shard knows already.
            let (early, ()) = join(told(named(), 2), async { shard.set_image(version(2, 2)) }).await;
            assert_eq!(early, [-1]);
            commit(position_of(2, 5)).await;
            // And who asks over one that does not know it yet is told no less.
            assert_eq!((told(named(), 1).await, told(None, 1).await), (vec![5], vec![5]));
        };
        Builder::new("test").run(run).unwrap();
    }
}
