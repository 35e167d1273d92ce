//! Finds the consumer groups that have yet to read the records which an owner is about to delete.
//!
//! A group reads a topic if it has offsets in any of its partitions, or members that subscribe to it. In a partition
//! in which it has no offset, it needs every record.
//!
//! Any group coordinator can have such a group. A shard therefore collects the queries of its owners, and sends them
//! to all coordinators in one round. A round starts after its queries, so it sees every offset committed before them.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use broker_config::group::{POP_METADATA_PREFIX, REDRIVE_GROUP_SUFFIX};
use broker_coordinator::TopicSelection;
use broker_coordinator::runtime::GroupRuntime;
use broker_metadata::version::RETENTION_QUERIES;
use broker_server::context::Context;
use broker_server::operations::{self, Caller, Reply};
use broker_shard::PartitionId;
use futures_channel::oneshot;
use serde_derive::{Deserialize, Serialize};
use wire::kafka::{ErrorCode, Str};

use super::owner::spawn;
use crate::Features;

/// The shortest time between two rounds.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// How long a round waits for the coordinators.
const ROUND_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of groups that a shard names for one partition. The slowest ones come first.
const GROUPS_MAX: usize = 4;
/// The number of groups whose subscriptions are examined without yielding.
const GROUPS_PER_STEP: usize = 64;
/// The number of characters of a group's name that a response contains.
const NAME_CHARACTERS_MAX: usize = 255;

broker_operations::operations! {
    "groups/behind": FindGroups => FoundGroups;
}

/// The queries that wait for the next round of one shard.
#[derive(Default)]
pub(super) struct Queries {
    waiting: RefCell<Vec<(Query, oneshot::Sender<Vec<Position>>)>>,
    is_running: Cell<bool>,
}

/// The first offset that a consumer group needs.
#[derive(Serialize, Deserialize)]
pub(super) struct Position {
    pub(super) group: String,
    pub(super) offset: i64,
}

/// Selects groups by their offsets in a partition.
#[derive(Serialize, Deserialize)]
struct Query {
    topic: String,
    index: i32,
    wanted: Wanted,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Wanted {
    /// The slowest groups that have no queue on the partition, and need records below this offset.
    Below(i64),
    /// The slowest groups that have a POP queue only on other partitions of the topic.
    Pop,
    /// The group or redrive that has come furthest, on each coordinator.
    Furthest,
}

#[derive(Serialize, Deserialize)]
struct FindGroups(Vec<Query>);

#[derive(Default, Serialize, Deserialize)]
struct FoundGroups {
    /// The partitions of `__consumer_offsets` that the shard has searched.
    coordinators: Vec<i32>,
    /// Each group, with the index of its query.
    positions: Vec<(usize, Position)>,
}

pub(super) fn register(context: &Context) {
    context.operations.serve_peers(serve);
}

/// Returns the slowest consumer groups that need records of a partition below `end`, or `None` if a coordinator is
/// unavailable.
pub(super) async fn below(
    features: &Rc<Features>,
    partition: PartitionId,
    end: i64,
) -> Option<Vec<Position>> {
    ask_in_round(features, partition, Wanted::Below(end)).await
}

/// Returns the highest committed offset in a partition, which is 0 without any, or `None` if that is not known.
pub(super) async fn furthest(features: &Rc<Features>, partition: PartitionId) -> Option<i64> {
    let positions = ask_in_round(features, partition, Wanted::Furthest).await?;
    let is_known = RETENTION_QUERIES.is_open(&features.context.shard.image());
    is_known.then(|| positions.iter().map(|position| position.offset).fold(0, i64::max))
}

async fn ask_in_round(
    features: &Rc<Features>,
    partition: PartitionId,
    wanted: Wanted,
) -> Option<Vec<Position>> {
    let (queries, image) = (&features.queues.group_queries, features.context.shard.image());
    if image.offsets_topic().is_none() || !RETENTION_QUERIES.is_open(&image) {
        return Some(Vec::new());
    }
    let topic = image.topic_by_id(&partition.topic)?.name.to_string();
    drop(image);
    let (sender, receiver) = oneshot::channel();
    let query = Query { topic, index: partition.index, wanted };
    queries.waiting.borrow_mut().push((query, sender));
    if !queries.is_running.replace(true) {
        spawn("queue-groups", run_rounds(Rc::clone(features)));
    }
    receiver.await.ok()
}

/// Returns the slowest POP groups that have a queue only on other partitions of the topic, or `None` if a coordinator is
/// unavailable. This does not wait for a round, because retention visits one partition at a time.
pub(super) async fn pop_groups(context: &Rc<Context>, partition: PartitionId) -> Option<Vec<Position>> {
    let image = context.shard.image();
    let topic = image.topic_by_id(&partition.topic)?;
    if topic.partitions.len() == 1 || image.offsets_topic().is_none() || !RETENTION_QUERIES.is_open(&image) {
        return Some(Vec::new());
    }
    let query = Query { topic: topic.name.to_string(), index: partition.index, wanted: Wanted::Pop };
    drop(image);
    ask_coordinators(context, FindGroups(vec![query])).await?.pop()
}

async fn run_rounds(features: Rc<Features>) {
    let queries = &features.queues.group_queries;
    while !queries.waiting.borrow().is_empty() {
        reactor::tick(ROUND_INTERVAL).await;
        let (asked, senders): (Vec<_>, Vec<_>) = queries.waiting.take().into_iter().unzip();
        let found = ask_coordinators(&features.context, FindGroups(asked)).await;
        for (sender, positions) in senders.into_iter().zip(found.unwrap_or_default()) {
            // The owner may be gone.
            let _ = sender.send(positions);
        }
    }
    queries.is_running.set(false);
}

/// Returns the groups for each query, or `None` unless all coordinators have responded.
async fn ask_coordinators(context: &Rc<Context>, request: FindGroups) -> Option<Vec<Vec<Position>>> {
    let image = context.shard.image();
    let partitions = &image.offsets_topic()?.partitions;
    let leaders = partitions.iter().map(|partition| context.shard.leader_address(&image, partition));
    let (leaders, count) = (leaders.collect::<Option<BTreeSet<_>>>()?, partitions.len());
    drop(image);
    let mut found: Vec<Vec<Position>> = request.0.iter().map(|_| Vec::new()).collect();
    let mut searched = BTreeSet::new();
    for (_, reply) in operations::gather(context, Vec::from_iter(leaders), &request, ROUND_TIMEOUT).await {
        let FoundGroups { coordinators, positions } = reply.ok()?;
        searched.extend(coordinators);
        for (query, position) in positions {
            found.get_mut(query)?.push(position);
        }
    }
    (searched.len() == count).then_some(found)
}

async fn serve(Caller { context, .. }: Caller, FindGroups(queries): FindGroups) -> Reply<FoundGroups> {
    let count = context.shard.image().offsets_topic().map_or(0, |topic| topic.partitions.len() as i32);
    let (mut response, mut slowest) = (FoundGroups::default(), vec![Vec::<(i64, Str)>::new(); queries.len()]);
    let topics: Vec<Str> = queries.iter().map(|query| query.topic.clone().into()).collect();
    let wanted = queries.iter().zip(&topics).filter(|(query, _)| matches!(query.wanted, Wanted::Below(_)));
    let selection = TopicSelection::new(wanted.map(|(_, topic)| topic.clone()));
    for index in 0..count {
        let Some(runtime) = context.groups.get(index) else { continue };
        // In this order, a group that makes its first commit meanwhile is not missed.
        let Ok(subscribers) = uncommitted_subscribers(&runtime, &selection).await else { continue };
        let searched = runtime.with_coordinator(|groups, _| {
            for ((query, topic), slowest) in queries.iter().zip(&topics).zip(&mut slowest) {
                let offsets = groups.offsets_in(topic, query.index);
                let end = match query.wanted {
                    Wanted::Below(end) => end,
                    Wanted::Pop => i64::MAX,
                    Wanted::Furthest => {
                        let committed =
                            offsets.filter_map(|(group, value)| Some((value?.offset, group.clone())));
                        *slowest = Vec::from_iter(committed.chain(slowest.pop()).max());
                        continue;
                    }
                };
                let readers = offsets.filter_map(|(group, value)| {
                    let has_queue =
                        value.is_some_and(|value| value.metadata.starts_with(POP_METADATA_PREFIX));
                    // The position of a redrive stays for good.
                    let is_wanted = !has_queue
                        && !group.ends_with(REDRIVE_GROUP_SUFFIX)
                        && (query.wanted != Wanted::Pop || groups.pops_from(group, topic));
                    is_wanted.then(|| (value.map_or(0, |value| value.offset), group.clone()))
                });
                slowest.extend(readers.filter(|(offset, _)| *offset < end));
                slowest.extend(subscribers.get(topic).into_iter().flatten().map(|group| (0, group.clone())));
                slowest.sort_unstable();
                slowest.truncate(GROUPS_MAX);
            }
        });
        response.coordinators.extend(searched.is_ok().then_some(index));
        reactor::yield_if_needed().await;
    }
    for (query, groups) in slowest.into_iter().enumerate() {
        response.positions.extend(groups.into_iter().map(|(offset, group)| {
            (query, Position { group: group.chars().take(NAME_CHARACTERS_MAX).collect(), offset })
        }));
    }
    Ok(response)
}

/// Returns, for each selected topic, up to [`GROUPS_MAX`] groups that subscribe to it and have no offsets in it.
async fn uncommitted_subscribers(
    runtime: &Rc<GroupRuntime>,
    selection: &TopicSelection,
) -> Result<BTreeMap<Str, Vec<Str>>, ErrorCode> {
    let (mut found, mut last) = (BTreeMap::<Str, Vec<Str>>::new(), None);
    while !selection.is_empty() {
        last = runtime.with_coordinator(|groups, _| {
            let mut ids = groups.group_ids_after(last.as_ref(), GROUPS_PER_STEP);
            for id in &ids {
                for topic in groups.uncommitted_topics(id, selection) {
                    let subscribers = found.entry(topic.clone()).or_default();
                    subscribers.push(id.clone());
                    subscribers.truncate(GROUPS_MAX);
                }
            }
            ids.pop()
        })?;
        if last.is_none() {
            break;
        }
        reactor::yield_if_needed().await;
    }
    Ok(found)
}
