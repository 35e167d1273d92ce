//! Markers: sent for each transaction that is decided, again and again until all are committed; and written by the leaders that get them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;

use futures_util::future::{Either, join_all, select};
use reactor::Priority;
use reactor::planted::{Planted, planted};
use storage::fair_turns::{FairTurn, FairTurns};
use storage::{Origin, Purpose};
use tracing::warn;
use wire::kafka::{ErrorCode, Str, Uuid};

use super::calls::{Leader, call, leader_of};
use crate::coordinator::transaction::hosts::Decided;
use crate::coordinator::transaction::limits::{
    ENDING_LOGGED_AFTER, ENDING_MAX, LEADER_LOOKED_AT_EVERY, MARKED_AGAIN_AFTER, MARKED_BEHIND_LATE_WITHIN,
    MARKED_WITHIN, MARKERS_AT_ONCE, WIDE_ENDING_MAX, WIDE_FROM,
};
use crate::handlers::{Context, paced};
use crate::metadata::image::MetadataImage;
use crate::metadata::view::{AskedPartition, Operation, TopicRef};
use crate::session::Session;
use crate::shard::PartitionId;
use crate::shard::transactions::{Answer, Call, Mark, Marked, Marker, Seen};

const ELSEWHERE: Marked = Marked::Failed(ErrorCode::NotLeaderOrFollower.code());
const TOO_LATE: Marked = Marked::Failed(ErrorCode::RequestTimedOut.code());

/// A partition that is not known to have its marker.
struct Unmarked {
    topic: Str,
    index: i32,
    /// What was heard from there last.
    heard: Marked,
    sure_of: Option<Seen>,
}

/// Turns to have markers on their way. One may last for as long as a follower is slow, so no address has more than half.
struct Room {
    of_all: Rc<FairTurns>,
    /// No more than an [`Origin`] has places.
    by_address: RefCell<BTreeMap<usize, Rc<FairTurns>>>,
}

/// By whether the transaction is wide, and whether its last try has waited in vain.
type Rooms = [[Room; 2]; 2];

impl Room {
    fn new(turns: usize) -> Self {
        Self { of_all: FairTurns::new(turns), by_address: RefCell::default() }
    }

    async fn take(&self, origin: Origin) -> [FairTurn; 2] {
        let parts = if planted(Planted::MarkersOfOneAddress) { 1 } else { 2 };
        let half = || FairTurns::new(self.of_all.total() / parts);
        let own = Rc::clone(self.by_address.borrow_mut().entry(origin.client().1).or_insert_with(half));
        [own.take_many(origin, 1).await, self.of_all.take_many(origin, 1).await]
    }
}

/// For as long as the shard lives.
pub async fn send_all(context: Rc<Context>) {
    let rooms = Rc::new([ENDING_MAX, WIDE_ENDING_MAX].map(|turns| [turns, turns / 2].map(Room::new)));
    while let Ok(decided) = context.transactions.decided.recv().await {
        reactor::spawn(Priority::Latency, "markers", end(Rc::clone(&context), decided, Rc::clone(&rooms)))
            .detach();
        reactor::give_way().await;
    }
}

/// On their leader, many in one commit.
pub(super) async fn write(owner: &Context, Mark { marker, partitions }: Mark) -> Vec<Marked> {
    let of_groups = owner.shard.image().offsets_topic().map(|topic| topic.id);
    let mark = |&(topic, index, sure_of)| async move {
        Some(if Some(Uuid(topic)) == of_groups {
            Box::pin(owner.groups.get(index)?.mark(marker, sure_of)).await
        } else {
            owner
                .shard
                .partition(PartitionId { topic: Uuid(topic), index })?
                .mark(&marker, sure_of, Purpose::Data)
                .await
        })
    };
    let (mut outcomes, mut within) = (Vec::with_capacity(partitions.len()), MARKED_WITHIN);
    for some in partitions.chunks(MARKERS_AT_ONCE) {
        let all = join_all(some.iter().map(|one| reactor::timeout(within, mark(one)))).await;
        if all.iter().any(Result::is_err) {
            within = MARKED_BEHIND_LATE_WITHIN;
        }
        outcomes.extend(
            all.into_iter().map(|marked| marked.map_or(TOO_LATE, |marked| marked.unwrap_or(ELSEWHERE))),
        );
        reactor::give_way().await;
    }
    outcomes
}

async fn end(context: Rc<Context>, (host, id): Decided, rooms: Rc<Rooms>) {
    let Some((marker, partitions)) = host.marker(&id).await else { return };
    let all = partitions.into_iter().flat_map(|(topic, all)| {
        all.into_iter().map(move |index| Unmarked {
            topic: topic.clone(),
            index,
            heard: ELSEWHERE,
            sure_of: None,
        })
    });
    let (mut left, mut pause, mut logged) = (paced::collect(all).await, MARKED_AGAIN_AFTER.0, reactor::now());
    while !host.is_gone() {
        let is_late = left.iter().any(|one| one.heard == TOO_LATE);
        let room = &rooms[usize::from(left.len() > WIDE_FROM)][usize::from(is_late)];
        let turn = room.take(host.origin_of(&id)).await;
        left = Box::pin(send(&context, marker, left)).await;
        if (left.is_empty() || planted(Planted::CompleteBeforeMarkers))
            && Box::pin(host.complete(&id)).await.is_ok()
        {
            let metrics = &context.shard.metrics;
            return if marker.commits {
                &metrics.transactions_committed
            } else {
                &metrics.transactions_aborted
            }
            .add(1);
        }
        drop(turn);
        // Only this task lets the next transaction begin here. So if there is no other coordinator, what was seen is of none.
        if left.iter().any(|one| one.seen().is_some()) && host.check_newest().await.is_ok() {
            paced::each(&mut left, |one| one.sure_of = one.seen()).await;
        }
        if let Some(first) = left
            .first()
            .filter(|_| logged.elapsed() >= ENDING_LOGGED_AFTER && context.shard.log_pace.allows())
        {
            logged = reactor::now();
            let partition = format!("{}-{}", first.topic, first.index);
            warn!(transactional_id = ?id.as_str(), partition, partitions = left.len(), heard = ?first.heard, "a transaction cannot end: its marker is not taken");
        }
        reactor::sleep(pause).await;
        pause = (2 * pause).min(MARKED_AGAIN_AFTER.1);
    }
}

/// One call to each leader; gives those that are left.
async fn send(context: &Rc<Context>, marker: Marker, all: Vec<Unmarked>) -> Vec<Unmarked> {
    let (image, mut by_leader, mut left) = (context.shard.image(), BTreeMap::<_, Vec<_>>::new(), Vec::new());
    let knows_all_topics = context.streams.as_ref().is_none_or(|streams| streams.is_in_touch());
    paced::each(all, |one| match one.place(&image) {
        Some((topic, Some(leader))) => by_leader.entry(leader).or_default().push((topic, one)),
        None if knows_all_topics => {}
        _ => left.push(one),
    })
    .await;
    drop(image);
    left.extend(
        join_all(by_leader.into_iter().map(|(leader, some)| send_to(context, leader, marker, some)))
            .await
            .into_iter()
            .flatten(),
    );
    left
}

async fn send_to(
    context: &Rc<Context>,
    leader: Leader,
    marker: Marker,
    all: Vec<(Uuid, Unmarked)>,
) -> Vec<Unmarked> {
    let partitions = all.iter().map(|(topic, one)| (topic.0, one.index, one.sure_of)).collect();
    // One that is cut off, or paused, does not answer.
    let replaced = async {
        let mut leads_all = true;
        while leads_all {
            reactor::sleep(LEADER_LOOKED_AT_EVERY).await;
            let image = context.shard.image();
            paced::each(&all, |(topic, one)| leads_all &= one.place(&image) == Some((*topic, Some(leader))))
                .await;
        }
    };
    let outcomes =
        match select(pin!(call(context, leader, Call::Mark(Mark { marker, partitions }))), pin!(replaced))
            .await
        {
            Either::Left((Answer::Marked(outcomes), _)) => outcomes,
            _ => Vec::new(),
        };
    let heard = all.into_iter().zip(outcomes.into_iter().chain(std::iter::repeat(ELSEWHERE)));
    // Where a later epoch has written nothing of this one is open.
    let done = [Marked::Committed, Marked::Failed(ErrorCode::InvalidProducerEpoch.code())];
    heard
        .filter(|(_, heard)| !done.contains(heard))
        .map(|((_, one), heard)| Unmarked { heard, ..one })
        .collect()
}

impl Unmarked {
    /// The id of its topic and its leader; none when it is deleted.
    fn place(&self, image: &MetadataImage) -> Option<(Uuid, Option<Leader>)> {
        let (asked, own) = (
            AskedPartition {
                topic: TopicRef::Name(&self.topic),
                index: self.index,
                operation: Operation::Describe,
            },
            Session::OWN,
        );
        image
            .seen_by(&own)
            .find_partition(asked)
            .ok()
            .map(|(topic, partition)| (topic.id, leader_of(image, partition)))
    }

    fn seen(&self) -> Option<Seen> {
        if let Marked::Unsure(seen) = self.heard { Some(seen) } else { None }
    }
}
