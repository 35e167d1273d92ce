//! Appends that connections of other shards bring for partitions of this one.
//!
//! What one connection sends is staged in its order. Heavy calls may wait until less is on its way to the disk, and those for many
//! partitions take their time; a short one passes them, unless its own connection has one among them, or a partition of it takes time.

use std::cell::RefCell;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::rc::Rc;

use async_channel::Receiver;
use futures_channel::oneshot;
use futures_util::future::{Either, select};
use reactor::{Pace, Priority};
use storage::{Origin, Weight};

use super::in_order::{self, Sent};
use super::{AppendOutcome, Failed, Outcome, count_append};
use crate::handlers::Context;
use crate::handlers::origins::share_of;
use crate::ids::ShardId;
use crate::limits;
use crate::shard::error_codes::AppendError;
use crate::shard::partition::{Appended, Partition};
use crate::shard::refused_batches::{Stream, TooLarge};
use crate::shard::validate::Checked;
use crate::shard::{Acks, PartitionId};

/// Appends for partitions of one other shard.
pub struct ProduceCall {
    /// The shard that sends.
    pub(super) from: ShardId,
    /// Which of its connections they are from.
    pub(super) connection: u64,
    /// It has forgotten some of what it refused.
    pub(super) forgot: bool,
    /// What the client does with a batch that is too large.
    pub(super) too_large: TooLarge,
    pub(super) origin: Origin,
    pub(super) weight: Weight,
    /// Its request has work or a large frame, for which others may wait.
    pub(super) is_awaited: bool,
    pub(super) appends: Vec<(PartitionId, Checked)>,
    pub(super) acks: Acks,
    /// Told when all are durable, or with [`Acks::None`] when they are staged.
    pub(super) answer: oneshot::Sender<Vec<AppendOutcome>>,
    /// Of batches that have grown: dropped when they are staged, which gives back their room.
    pub(super) grown: Option<oneshot::Sender<()>>,
    /// In a cluster, where the answer may wait for followers: dropped when all are durable here.
    pub(super) storing: Option<oneshot::Sender<()>>,
}

/// What became of a batch at first; nothing if its partition is not here.
pub(super) type Staged = Option<(Rc<Partition>, Result<Appended, AppendError>)>;

/// Calls that do not keep others waiting: those of each connection in order, by a task that works for its client. Their requests stay
/// charged where they came from, which bounds them.
#[derive(Default)]
struct Apart {
    /// Also an empty queue while the last one is being staged.
    by_connection: RefCell<BTreeMap<u64, VecDeque<ProduceCall>>>,
}

impl Apart {
    fn has(&self, connection: u64) -> bool {
        self.by_connection.borrow().contains_key(&connection)
    }

    fn push(self: &Rc<Self>, context: &Rc<Context>, call: ProduceCall) {
        let (connection, share) = (call.connection, share_of(call.origin));
        match self.by_connection.borrow_mut().entry(connection) {
            Entry::Occupied(calls) => return calls.into_mut().push_back(call),
            Entry::Vacant(place) => place.insert(VecDeque::from([call])),
        };
        let serving = self.clone().serve(context.clone(), connection);
        reactor::spawn_for(share, Priority::Latency, "mesh-produce-apart", serving).detach();
    }

    async fn serve(self: Rc<Self>, context: Rc<Context>, connection: u64) {
        let mut pace = Pace::every(limits::PARTITIONS_STEP);
        while let Some(call) = self.next(connection) {
            stage(&context, call, &mut pace).await;
        }
    }

    fn next(&self, connection: u64) -> Option<ProduceCall> {
        let mut all = self.by_connection.borrow_mut();
        let next = all.get_mut(&connection)?.pop_front();
        if next.is_none() {
            all.remove(&connection);
        }
        next
    }
}

/// Serves one other shard's appends.
pub async fn serve_lane(context: Rc<Context>, calls: Receiver<ProduceCall>) {
    let apart = Rc::new(Apart::default());
    // Over calls, too: very many small ones may wait in the lane.
    let mut pace = Pace::every(limits::PARTITIONS_STEP);
    while let Ok(mut call) = calls.recv().await {
        call.weight = context.shard.store.weigh(call.origin, call.weight);
        let is_coming_in = |(id, _): &(PartitionId, Checked)| {
            context.shard.partition(*id).is_some_and(|at| at.log.is_coming_in())
        };
        let is_held = |(id, _): &(PartitionId, Checked)| {
            context.shard.partition(*id).is_some_and(|at| at.holds_appends())
        };
        let is_short = call.weight == Weight::Light
            && call.appends.len() <= limits::APPENDS_SHORT
            && !(context.shard.store.takes_large_batch() && call.appends.iter().any(is_coming_in))
            && !(context.streams.is_some() && call.appends.iter().any(is_held));
        if is_short && !apart.has(call.connection) {
            stage(&context, call, &mut pace).await;
        } else {
            apart.push(&context, call);
            pace.step().await;
        }
    }
}

/// Stages what a call brings. Its answer comes by itself.
async fn stage(context: &Rc<Context>, call: ProduceCall, pace: &mut Pace) {
    let _awaited = call.is_awaited.then(reactor::awaited);
    let ProduceCall { from, connection, forgot, too_large, origin, weight, .. } = call;
    let ProduceCall { appends, acks, mut answer, grown, storing, .. } = call;
    let mut staged = Vec::with_capacity(appends.len());
    for (id, checked) in appends {
        pace.step().await;
        let stream = Stream::to(id, (from, connection));
        let sent = Sent { stream, forgot, too_large, origin, weight, acks };
        let Some(partition) = context.shard.partition(id) else {
            in_order::note_refused(context, sent, &checked);
            staged.push(None);
            continue;
        };
        let appended = in_order::append(context, &partition, &checked, sent).await;
        staged
            .push(Some((partition, appended.inspect(|appended| count_append(context, &checked, *appended)))));
    }
    drop(grown);
    if acks == Acks::None {
        let outcome = |each: Staged| {
            let (at, appended) = each.ok_or(Failed::NOT_LEADER)?;
            appended.map(|one| Outcome::of(&at, one)).map_err(|error| Failed::of(&at, error))
        };
        // A client that has gone away needs to know nothing.
        let _ = answer.send(staged.into_iter().map(outcome).collect());
        return;
    }
    reactor::spawn_for(share_of(origin), Priority::Latency, "produce-wait", async move {
        let Some(storing) = storing else { return drop(answer.send(outcomes_of(staged).await)) };
        if let Some((partition, Ok(last))) = staged.iter().flatten().rfind(|(_, each)| each.is_ok()) {
            // A failure is met again below.
            let _ = partition.acknowledged(last.by_leader()).await;
        }
        // From now on nobody is charged for this when the client has gone.
        drop(storing);
        if let Either::Left((outcomes, _)) = select(pin!(outcomes_of(staged)), answer.cancellation()).await {
            let _ = answer.send(outcomes);
        }
    })
    .detach();
}

async fn outcomes_of(staged: Vec<Staged>) -> Vec<AppendOutcome> {
    let (mut outcomes, mut gaps_left) = (Vec::with_capacity(staged.len()), limits::GAPS_SETTLED_MAX);
    let mut pace = Pace::every(limits::PARTITIONS_STEP);
    for append in staged {
        pace.step().await;
        outcomes.push(match append {
            Some((partition, Ok(appended))) => Outcome::wait(&partition, appended).await,
            Some((partition, Err(error))) => {
                Err(Failed::of(&partition, partition.settle(error, &mut gaps_left).await))
            }
            None => Err(Failed::NOT_LEADER),
        });
    }
    outcomes
}
