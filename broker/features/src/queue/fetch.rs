//! Acquires records for a consumer from the queues of several partitions, on any shards of this node.
//!
//! A fetch first visits the shards one after another, so that each knows how much the earlier ones have left
//! of the limits. If none has records, it waits on all of them at once. The first to find records ends the
//! wait, and whatever the others acquire at the same moment is taken back unless it fits too.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use broker_config::ids::ShardId;
use broker_metadata::client_quotas::Quota;
use broker_metadata::view::Access;
use broker_metrics::activity::Traffic;
use broker_server::context::Context;
use broker_server::peer::Caller;
use broker_server::route::Reach;
use broker_server::throttle;
use broker_shard::PartitionId;
use broker_shard::limits::COPIES_UNCHARGED_BYTES;
use broker_shard::shard::MoveStamp;
use bytes::Bytes;
use futures_channel::oneshot;
use futures_util::StreamExt;
use futures_util::future::{Either, select};
use futures_util::stream::FuturesUnordered;
use reactor::{Instant, YieldBudget};
use wire::kafka::ErrorCode;

use super::consumer::{Consumer, change_locks, locate};
use super::owner::Owner;
use super::sessions::SessionView;
use super::{AcquireLimits, Delivery, Queue, find};
use crate::Features;
use crate::limits::{
    PARTITIONS_PER_YIELD, QUEUE_DELIVERY_BYTES_MAX, QUEUE_ERROR_DELAY, QUEUE_LOOKUP_TIMEOUT,
};

/// The parameters of a [`fetch`].
pub struct FetchRequest {
    /// The partitions that may be read.
    pub reach: Reach,
    /// The limits for all partitions together.
    pub limits: AcquireLimits,
    /// Whether partitions with a higher index come first (`share.priority=partition`).
    pub prefers_higher_partitions: bool,
    /// The longest that the fetch waits for a record.
    pub timeout: Duration,
}

/// The partitions that have records or an error, in the order in which the consumer should process them.
pub type Fetched = Vec<(PartitionId, Result<Delivery, ErrorCode>)>;

/// What a fetch may still acquire.
#[derive(Clone, Copy)]
struct Budget {
    limits: AcquireLimits,
    has_records: bool,
}

/// Authorizes the partitions of a session and acquires records from them, waiting for the first as `request`
/// allows. The caller must have authorized access to the group and parked its request, and must not cancel
/// the call. It should send the records, or they stay locked until their locks expire.
///
/// An error without records is reported only after a short delay, because clients retry at once.
pub async fn fetch(
    features: &Rc<Features>,
    caller: &Caller<'_>,
    session: &SessionView,
    request: &FetchRequest,
) -> Fetched {
    let context = &features.context;
    let (consumer, liveness) = (&session.consumer, &caller.peer.liveness);
    let mut budget = Budget { limits: request.limits, has_records: false };
    let quota = throttle::client_quota(context, Quota::ConsumerByteRate, caller);
    // As in a fetch from the log, the response is limited to one second of quota.
    let allowed_bytes = quota.map_or(usize::MAX, |quota| quota.rate as usize);
    budget.limits.bytes_max = (budget.limits.bytes_max.min(allowed_bytes))
        .min(context.config.network.fetch_max_bytes as usize)
        .clamp(1, QUEUE_DELIVERY_BYTES_MAX);
    if budget.is_spent() || session.partitions.is_empty() || liveness.is_closed() {
        return Fetched::new();
    }
    let deadline = caller.peer.deadline(request.timeout);
    let error_deadline = deadline.min(reactor::now() + QUEUE_ERROR_DELAY);
    let acl_edition = context.shard.acl_edition();
    let mut fetched = Fetched::new();
    loop {
        let stamp = context.shard.move_stamp();
        let located = locate_all(context, caller, &session.partitions, request, &mut fetched).await;
        let has_invisible_acks =
            acquire_on_shards(features, consumer, &located, false, &mut budget, &mut fetched).await;
        if fetched.is_empty() && reactor::now() < deadline && !liveness.is_expedited() {
            fetched = wait_on_shards(features, caller, consumer, &located, &mut budget, deadline).await;
        }
        // An empty response would suggest that the queue has nothing of what was acknowledged before the fetch.
        if fetched.is_empty() && has_invisible_acks {
            Box::pin(acquire_on_shards(features, consumer, &located, true, &mut budget, &mut fetched)).await;
        }
        let has_moved = remove_moved(context, stamp, &mut fetched).await;
        if !has_moved || !fetched.is_empty() || reactor::now() >= deadline {
            break;
        }
    }
    if !budget.has_records {
        if !fetched.is_empty() {
            let _ = reactor::timeout(error_deadline.since(reactor::now()), liveness.expedited()).await;
        }
        return fetched;
    }
    // The client may have left, or lost its permissions, during the wait.
    let is_wanted = session.is_open(features).await && !liveness.is_closed();
    let has_acls_changed = acl_edition != context.shard.acl_edition();
    if !is_wanted || (has_acls_changed && !is_authorized(context, caller, consumer, &fetched)) {
        for (id, result) in std::mem::take(&mut fetched) {
            if let Ok(delivery) = result {
                cancel(context, consumer, id, delivery).await;
            }
        }
    }
    fetched
}

impl Budget {
    fn is_spent(&self) -> bool {
        self.limits.records_max == 0 || self.limits.bytes_max == 0
    }

    /// Returns whether a delivery may join the response. The first one always may (KIP-74).
    fn admits(&self, delivery: &Delivery) -> bool {
        !self.has_records || (!delivery.is_isolated && delivery.bytes() <= self.limits.bytes_max)
    }

    fn spend(&mut self, delivery: &Delivery) {
        let records = if delivery.is_isolated { u64::MAX } else { delivery.records() };
        self.limits.records_max = self.limits.records_max.saturating_sub(records);
        self.limits.bytes_max = self.limits.bytes_max.saturating_sub(delivery.bytes());
        self.has_records = true;
    }
}

fn deliveries(fetched: &Fetched) -> impl Iterator<Item = &Delivery> {
    fetched.iter().filter_map(|(_, result)| result.as_ref().ok())
}

/// Removes the errors of the partitions that have moved to another shard since `stamp`, once they have arrived. Returns
/// whether there were any.
async fn remove_moved(context: &Context, stamp: MoveStamp, fetched: &mut Fetched) -> bool {
    let count = fetched.len();
    for index in (0..count).rev() {
        if let (id, Err(ErrorCode::NotLeaderOrFollower)) = fetched[index]
            && Box::pin(context.shard.owner_after_move(id, stamp)).await.is_some()
        {
            drop(fetched.remove(index));
        }
    }
    fetched.len() < count
}

/// Returns the partitions with their shards, in the order of their visits. Adds the others to `failed`.
async fn locate_all(
    context: &Context,
    caller: &Caller<'_>,
    partitions: &[PartitionId],
    request: &FetchRequest,
    failed: &mut Fetched,
) -> Vec<(ShardId, PartitionId)> {
    let mut located = Vec::with_capacity(partitions.len());
    let mut yield_budget = YieldBudget::every(PARTITIONS_PER_YIELD);
    for &id in partitions {
        match locate(context, caller, request.reach, id) {
            Ok(shard) => located.push((shard, id)),
            Err(error) => failed.push((id, Err(error.code))),
        }
        yield_budget.step().await;
    }
    if request.prefers_higher_partitions {
        located.sort_by_key(|(_, id)| Reverse(id.index));
    } else if let Some(&(first, _)) = located.first() {
        // Each shard is visited once, and the partition whose turn it is stays in front.
        located.sort_by_key(|(shard, _)| shard.0.wrapping_sub(first.0));
    }
    located
}

/// Visits the shards in turn, and adds the available records to `fetched`. With `awaits_acks`, each shard first waits
/// until its acknowledged records are visible. Returns whether some were not.
async fn acquire_on_shards(
    features: &Rc<Features>,
    consumer: &Arc<Consumer>,
    located: &[(ShardId, PartitionId)],
    awaits_acks: bool,
    budget: &mut Budget,
    fetched: &mut Fetched,
) -> bool {
    let mut has_invisible_acks = false;
    for run in located.chunk_by(|a, b| a.0 == b.0) {
        let (consumer, ids): (_, Vec<_>) = (Arc::clone(consumer), run.iter().map(|(_, id)| *id).collect());
        let left = *budget;
        let acquire = move |leader: Rc<Features>| async move {
            if awaits_acks {
                Box::pin(leader.context.shard.settle_early_acks(ids.iter().copied())).await;
            }
            acquire_locally(&leader, &consumer, &ids, left).await
        };
        let found = features.on_shard(run[0].0, acquire).await;
        let (found, is_invisible) =
            found.unwrap_or_else(|_| (vec![(run[0].1, Err(ErrorCode::NotLeaderOrFollower))], false));
        has_invisible_acks |= is_invisible;
        deliveries(&found).for_each(|delivery| budget.spend(delivery));
        fetched.extend(found);
        if budget.is_spent() {
            break;
        }
    }
    has_invisible_acks
}

/// Waits until any partition has records or an error, or until the deadline.
async fn wait_on_shards(
    features: &Rc<Features>,
    caller: &Caller<'_>,
    consumer: &Arc<Consumer>,
    located: &[(ShardId, PartitionId)],
    budget: &mut Budget,
    deadline: Instant,
) -> Fetched {
    let _parked = features.context.shard.metrics.fetches_parked.enter();
    let mut by_shard = BTreeMap::<_, Vec<_>>::new();
    for (shard, id) in located {
        by_shard.entry(*shard).or_default().push(*id);
    }
    let (mut interrupts, mut calls) = (Vec::new(), FuturesUnordered::new());
    for (shard, ids) in by_shard {
        let (consumer, budget, first) = (Arc::clone(consumer), *budget, ids[0]);
        let (interrupt_tx, interrupt_rx) = oneshot::channel();
        interrupts.push(interrupt_tx);
        calls.push(async move {
            let wait = move |leader| wait_locally(leader, consumer, ids, budget, interrupt_rx);
            let found = features.on_shard(shard, wait).await;
            found.unwrap_or_else(|_| vec![(first, Err(ErrorCode::NotLeaderOrFollower))])
        });
    }
    let expedited = pin!(caller.peer.liveness.expedited());
    let mut next =
        match reactor::timeout(deadline.since(reactor::now()), select(calls.next(), expedited)).await {
            Ok(Either::Left((first, _))) => first,
            Ok(Either::Right(_)) | Err(_) => None,
        };
    // The calls are interrupted and not dropped, because their results may be on the way with records.
    drop(interrupts);
    let mut fetched = Fetched::new();
    while let Some(found) = if next.is_some() { next.take() } else { calls.next().await } {
        let is_first = !budget.has_records;
        for (id, result) in found {
            let fits = |delivery| budget.admits(delivery) && delivery.records() <= budget.limits.records_max;
            let is_surplus = !is_first && result.as_ref().is_ok_and(|delivery| !fits(delivery));
            match result {
                Ok(delivery) if is_surplus => cancel(&features.context, consumer, id, delivery).await,
                result => fetched.push((id, result.inspect(|delivery| budget.spend(delivery)))),
            }
        }
    }
    fetched
}

fn is_authorized(context: &Context, caller: &Caller<'_>, consumer: &Consumer, fetched: &Fetched) -> bool {
    let may_read = |id| locate(context, caller, Reach::Node, id).is_ok();
    context
        .shard
        .with_view(caller.session, |view| view.authorize_group(&consumer.group, Access::Read).is_ok())
        && fetched.iter().all(|(id, result)| result.is_err() || may_read(*id))
}

/// Takes back records that will not be sent.
async fn cancel(context: &Rc<Context>, consumer: &Arc<Consumer>, id: PartitionId, delivery: Delivery) {
    let acquired = delivery.acquired;
    let cancel = move |queue: &Queue, name: &str| queue.cancel(name, &acquired);
    Box::pin(change_locks(context, consumer, id, cancel)).await;
}

/// Acquires the records that are available now from partitions of this shard, in order. Also returns whether a
/// queue without records has acknowledged ones that are not visible yet.
async fn acquire_locally(
    features: &Rc<Features>,
    consumer: &Consumer,
    ids: &[PartitionId],
    mut budget: Budget,
) -> (Fetched, bool) {
    let mut has_invisible_acks = false;
    let (mut fetched, lookup_deadline) = (Fetched::new(), reactor::now() + QUEUE_LOOKUP_TIMEOUT);
    let mut yield_budget = YieldBudget::every(PARTITIONS_PER_YIELD);
    for &id in ids {
        yield_budget.step().await;
        let queue = match find_unless_loading(features, id, consumer, lookup_deadline).await {
            Ok(Some(queue)) if queue.is_ready(&consumer.name) => queue,
            Ok(queue) => {
                has_invisible_acks |= queue.is_some_and(|queue| queue.partition.invisible_acks().is_some());
                continue;
            }
            Err(code) => {
                fetched.push((id, Err(code)));
                continue;
            }
        };
        match acquire_charged(&features.context, &queue, consumer, budget.limits).await {
            Ok(delivery) if delivery.acquired.is_empty() => {}
            // The delivery is left for a fetch in which this partition comes first.
            Ok(delivery) if !budget.admits(&delivery) => queue.cancel(&consumer.name, &delivery.acquired),
            Ok(delivery) => {
                let bytes_out = delivery.bytes() as u64;
                queue.partition.traffic.add(Traffic { bytes_out, ..Traffic::default() });
                features.context.shard.metrics.record_fetched(delivery.origin, delivery.bytes());
                budget.spend(&delivery);
                fetched.push((id, Ok(delivery)));
            }
            Err(code) => fetched.push((id, Err(code))),
        }
        if budget.is_spent() {
            break;
        }
    }
    (fetched, has_invisible_acks)
}

/// Like [`find`], but a partition whose coordinators are unavailable does not hold up the others.
async fn find_unless_loading(
    features: &Rc<Features>,
    id: PartitionId,
    consumer: &Consumer,
    deadline: Instant,
) -> Result<Option<Rc<Queue>>, ErrorCode> {
    let owner = Owner::start(features, id)?;
    if let Some(queue) = owner.queue(&consumer.group) {
        queue.refresh_config(&features.context);
        return Ok(Some(queue));
    }
    if !owner.is_loaded() {
        return Ok(None);
    }
    let found = Box::pin(find(features, id, &consumer.group));
    reactor::timeout(deadline.since(reactor::now()), found).await.ok().transpose()
}

/// Acquires records, and charges their copy to the `responses` pool until it is sent. If the pool is short of
/// memory, the delivery is smaller.
async fn acquire_charged(
    context: &Context,
    queue: &Queue,
    consumer: &Consumer,
    limits: AcquireLimits,
) -> Result<Delivery, ErrorCode> {
    let memory = &context.shard.memory;
    let (bytes_max, reservation) =
        memory.reserve_copies(limits.client, limits.bytes_max, COPIES_UNCHARGED_BYTES);
    let mut delivery = queue.acquire(&consumer.name, AcquireLimits { bytes_max, ..limits }).await?;
    let bytes = delivery.bytes();
    if let Some((mut reservation, last)) = reservation.zip(delivery.batches.last_mut()) {
        reservation.force_resize(bytes.min(reservation.bytes()));
        *last = memory.reads.attach(reservation, Bytes::clone(last));
    }
    Ok(delivery)
}

/// Waits until partitions of this shard have records or an error, or until `interrupt` is dropped.
async fn wait_locally(
    features: Rc<Features>,
    consumer: Arc<Consumer>,
    ids: Vec<PartitionId>,
    budget: Budget,
    mut interrupt: oneshot::Receiver<()>,
) -> Fetched {
    let (features, consumer) = (&features, &*consumer);
    let ready = |id: PartitionId| async move {
        let queue = find(features, id, &consumer.group).await.map_err(|code| (id, code))?;
        Ok(queue.ready(&consumer.name).await)
    };
    loop {
        let mut waits: FuturesUnordered<_> = ids.iter().copied().map(ready).collect();
        let _turn = match select(&mut interrupt, waits.next()).await {
            Either::Right((Some(Ok(turn)), _)) => turn,
            Either::Right((Some(Err((id, code))), _)) => return vec![(id, Err(code))],
            Either::Right((None, _)) | Either::Left(_) => return Fetched::new(),
        };
        // Other consumers must not wait behind this one while it reads.
        drop(waits);
        let (fetched, _) = acquire_locally(features, consumer, &ids, budget).await;
        if !fetched.is_empty() {
            return fetched;
        }
        reactor::yield_if_needed().await;
    }
}
