//! Finds the consumer groups that have yet to read the records which an owner is about to delete.
//!
//! Any group coordinator can have such a group. A shard therefore collects the queries of its owners, and sends them
//! to all coordinators in one round. A round starts after its queries, so it sees every offset committed before them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use broker_config::group::{POP_METADATA_PREFIX, REDRIVE_GROUP_SUFFIX};
use broker_metadata::version::RETENTION_QUERIES;
use broker_server::context::Context;
use broker_server::operations::{self, Caller, Reply};
use broker_shard::PartitionId;
use futures_channel::oneshot;
use serde_derive::{Deserialize, Serialize};
use wire::kafka::Str;

use super::owner::spawn;
use crate::Features;

/// The shortest time between two rounds.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// How long a round waits for the coordinators.
const ROUND_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of groups that a shard names for one partition. The slowest ones come first.
const GROUPS_MAX: usize = 4;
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

/// The committed offset of a consumer group.
#[derive(Serialize, Deserialize)]
pub(super) struct Position {
    pub(super) group: String,
    pub(super) offset: i64,
}

/// Selects the groups whose committed offset in a partition is below `end`.
#[derive(Serialize, Deserialize)]
struct Query {
    topic: String,
    index: i32,
    end: i64,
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

/// Returns the slowest consumer groups whose committed offset in a partition is below `end`, or `None` if a coordinator
/// is unavailable.
pub(super) async fn below(
    features: &Rc<Features>,
    partition: PartitionId,
    end: i64,
) -> Option<Vec<Position>> {
    let (queries, image) = (&features.queues.group_queries, features.context.shard.image());
    if image.offsets_topic().is_none() || !RETENTION_QUERIES.is_open(&image) {
        return Some(Vec::new());
    }
    let topic = image.topic_by_id(&partition.topic)?.name.to_string();
    drop(image);
    let (sender, receiver) = oneshot::channel();
    queries.waiting.borrow_mut().push((Query { topic, index: partition.index, end }, sender));
    if !queries.is_running.replace(true) {
        spawn("queue-groups", run_rounds(Rc::clone(features)));
    }
    receiver.await.ok()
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
    for index in 0..count {
        let Some(runtime) = context.groups.get(index) else { continue };
        let searched = runtime.with_coordinator(|groups, _| {
            for ((query, topic), slowest) in queries.iter().zip(&topics).zip(&mut slowest) {
                // A POP group has a queue, and the position of a redrive stays for good.
                let readers = groups.offsets_in(topic, query.index).filter(|(group, value)| {
                    value.offset < query.end
                        && !value.metadata.starts_with(POP_METADATA_PREFIX)
                        && !group.ends_with(REDRIVE_GROUP_SUFFIX)
                });
                slowest.extend(readers.map(|(group, value)| (value.offset, group.clone())));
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
