//! APIs that ask one thing of many partitions: each goes to its owner, answers come back in request order.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::future::Future;
use std::rc::Rc;

use futures_util::future::join_all;
use reactor::Pace;
use wire::kafka::Uuid;
use wire::kafka::error_code::ErrorCode;

use crate::handlers::Context;
use crate::ids::ShardId;
use crate::limits;
use crate::metadata::view::AskedPartition;
use crate::session::Session;
use crate::shard::PartitionId;
use crate::shard::partition::Partition;
use crate::shard::shard::Target;

/// Runs `work` on the owner of one partition, if clients may do what it does.
pub async fn on_partition<T, F, Fut>(
    context: &Rc<Context>,
    session: &Session,
    wanted: AskedPartition<'_>,
    work: F,
) -> Result<T, ErrorCode>
where
    T: Send + 'static,
    F: FnOnce(Rc<Partition>) -> Fut + Send + 'static,
    Fut: Future<Output = Result<T, ErrorCode>> + 'static,
{
    let target = context.resolve(session, wanted).map_err(|elsewhere| elsewhere.code)?;
    context
        .on_shard(target.shard, move |owner| async move {
            let partition = owner.shard.partition(target.id).ok_or(ErrorCode::NotLeaderOrFollower)?;
            work(partition).await
        })
        .await
        .unwrap_or(Err(ErrorCode::NotLeaderOrFollower))
}

/// Has owners say what they know of partitions at once: with one call to each owner, however many there are. The answers are in the
/// order of `asked`.
pub async fn known<A, T>(
    context: &Rc<Context>,
    asked: impl Iterator<Item = Result<(Target, A), ErrorCode>>,
    look: fn(&Partition, A) -> Result<T, ErrorCode>,
) -> Vec<Result<T, ErrorCode>>
where
    A: Send + 'static,
    T: Send + 'static,
{
    let mut answers = Vec::with_capacity(asked.size_hint().0);
    let mut by_owner: BTreeMap<ShardId, Vec<(usize, PartitionId, A)>> = BTreeMap::new();
    let mut pace = Pace::every(limits::PARTITIONS_STEP);
    for one in asked {
        let place = answers.len();
        answers.push(Err(match one {
            Ok((target, what)) => {
                by_owner.entry(target.shard).or_default().push((place, target.id, what));
                ErrorCode::NotLeaderOrFollower
            }
            Err(code) => code,
        }));
        pace.step().await;
    }
    let calls = by_owner.into_iter().map(|(shard, asked)| {
        context.on_shard(shard, move |owner| async move {
            let mut found = Vec::with_capacity(asked.len());
            let mut pace = Pace::every(limits::PARTITIONS_STEP);
            for (place, id, what) in asked {
                let partition = owner.shard.partition(id).ok_or(ErrorCode::NotLeaderOrFollower);
                found.push((place, partition.and_then(|partition| look(&partition, what))));
                pace.step().await;
            }
            found
        })
    });
    // A shard that is gone leads nothing any more.
    for (place, answer) in join_all(calls).await.into_iter().flatten().flatten() {
        answers[place] = answer;
        pace.step().await;
    }
    answers
}

/// What a request has named so far. Topics have numbers here, so that a name is looked at once, however long it is and however many
/// partitions come with it; and there is room for all from the beginning, for a table that grows goes through all that it has.
pub struct Named<'a> {
    topics: HashMap<(&'a str, Uuid), u32>,
    partitions: HashMap<(u32, i32), usize>,
}

impl<'a> Named<'a> {
    /// Nothing yet, of at most so many topics and partitions.
    pub fn new(topics: usize, partitions: usize) -> Named<'a> {
        Named { topics: HashMap::with_capacity(topics), partitions: HashMap::with_capacity(partitions) }
    }

    /// The number of a topic.
    pub fn topic(&mut self, name: &'a str, id: Uuid) -> u32 {
        let next = self.topics.len() as u32;
        *self.topics.entry((name, id)).or_insert(next)
    }

    /// Where a partition was named first, of the topic with this number; none, if that is here.
    pub fn place(&mut self, partition: (u32, i32), here: usize) -> Option<usize> {
        match self.partitions.entry(partition) {
            Entry::Occupied(known) => Some(*known.get()),
            Entry::Vacant(place) => {
                place.insert(here);
                None
            }
        }
    }
}
