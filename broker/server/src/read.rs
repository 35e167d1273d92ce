//! Reads and long-polls partitions for the Fetch requests of Kafka clients, without copying their records.
//!
//! Each owning shard reads its partitions in request order, within the remaining byte limit. If there is too
//! little data, the owners wait until there is enough or the timeout has passed, and reread only the
//! partitions that changed. A fetch that waits for any record on other shards uses [`subscriptions`], and calls
//! only the shards on which it has fallen behind. The remaining fetches take one mesh call if a single shard owns
//! all partitions, and otherwise two calls per shard.
//!
//! A partition that moves to another shard wakes its fetches, which then start over. The client does not notice.
//!
//! A client that has closed its side still gets a response, because it may be reading. It gets only what can
//! be read quickly, because most such clients are gone.
//!
//! Share groups and the other front ends do not use this module. They read the
//! [`Partition`](broker_shard::partition::Partition) on the shard that leads it.

pub mod positions;
mod racks;
pub(crate) mod subscriptions;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use broker_config::ids::ShardId;
use broker_metadata::client_quotas::Quota;
use broker_metadata::session::Session;
use broker_metadata::topic_name::PARKING_SUFFIX;
use broker_metadata::view::{AccessError, Operation, PartitionAccess, TopicRef};
use broker_shard::PartitionId;
use broker_shard::budgets::permit::RequestPermit;
use broker_shard::fetching::{AckWait, FetchLimits, FetchProgress, ReadAllowance};
use broker_shard::partition::{Isolation, RackReplica, ReadOutcome, ReadSpec};
use broker_shard::shard::{MoveStamp, Shard};
use futures_channel::oneshot;
use futures_util::FutureExt;
use futures_util::future::{Either, join_all, select};
use reactor::YieldBudget;
use wire::kafka::ErrorCode;

use crate::context::Context;
use crate::namespaces::{self, Charges, Subject};
use crate::net::outgoing::RecordSource;
use crate::peer::{Caller, ClientLiveness, Peer};
use crate::route::{self, Leader, Reach, RoutingError};
use crate::{limits, throttle, yielding};
pub use racks::Rack;
use subscriptions::Subscriptions;

/// One partition to read.
pub struct PartitionRead<'a> {
    /// The partition's topic.
    pub topic: TopicRef<'a>,
    /// The partition index.
    pub index: i32,
    /// The first offset to read.
    pub offset: i64,
    /// The maximum number of bytes to return for this partition, unless a single batch is larger.
    pub bytes_max: usize,
    /// The leader epoch known to the client, or -1.
    pub current_leader_epoch: i32,
    /// The leader epoch of the last record that the client read, or -1.
    pub last_fetched_epoch: i32,
}

/// The parameters that all partitions of one [`read`] share.
pub struct ReadRequest {
    /// The partitions that may be read.
    pub reach: Reach,
    /// Whether records of open transactions are returned.
    pub isolation: Isolation,
    /// Whether hidden records are returned too. The caller must have authorized that.
    pub includes_hidden: bool,
    /// Whether the half messages in a parking topic are returned too, which needs no further permission.
    pub includes_parked: bool,
    /// The client's rack, if a follower there should serve it.
    pub rack: Option<Rack>,
    /// The read waits until this many bytes are available.
    pub bytes_min: usize,
    /// The maximum number of bytes to return in total, unless a single batch is larger.
    pub bytes_max: usize,
    /// The longest that the read waits for `bytes_min`.
    pub timeout: Duration,
}

/// The result of a [`read`]. Both lists are in request order.
pub struct ReadResult {
    /// Where each partition was routed.
    pub items: Vec<ReadItem>,
    /// The records and offsets of each partition, or its error.
    pub outcomes: Vec<ReadOutcome>,
    /// How long the client must pause before its next request.
    pub throttle: Duration,
}

/// One requested partition, resolved to its owning shard or to an error.
pub struct ReadItem {
    /// The shard that was asked, and what it was asked for.
    pub target: Result<(ShardId, ReadSpec), RoutingError>,
}

/// Authorizes and reads `partitions`, waiting for records as `request` allows, and charges the result to the
/// client's `consumer_byte_rate` quota.
///
/// The request should be parked first. If `permit` still holds working memory, for which other requests may
/// be waiting, the read completes promptly with whatever is available.
pub async fn read<'a>(
    context: &Rc<Context>,
    caller: &Caller<'_>,
    permit: &RequestPermit,
    partitions: impl ExactSizeIterator<Item = PartitionRead<'a>>,
    request: &ReadRequest,
) -> ReadResult {
    let (mut items, acl_edition) = (Vec::with_capacity(partitions.len()), context.shard.acl_edition());
    let (move_stamp, mut yield_budget) = (context.shard.move_stamp(), YieldBudget::every(32));
    let ack_wait = if caller.peer.read_topics.is_empty() { AckWait::Always } else { AckWait::AtEnd };
    let mut bytes_max = request.bytes_max.min(context.config.network.fetch_max_bytes as usize);
    let (mut has_namespace_rate, mut largest_turn) = (false, None);
    for mut partition in partitions {
        let turn = namespaces::turn_bytes(context, Quota::ConsumerByteRate, Subject::Topic(partition.topic));
        has_namespace_rate |= turn.is_some();
        let turn = turn.unwrap_or(usize::MAX);
        partition.bytes_max = partition.bytes_max.min(turn);
        largest_turn = largest_turn.max(Some(turn));
        items.push(resolve(context, caller, &partition, request));
        yield_budget.step().await;
    }
    // A slow namespace must not limit what the other topics of the request return.
    bytes_max = bytes_max.min(largest_turn.unwrap_or(usize::MAX));
    if let Some(quota) = throttle::client_quota(context, Quota::ConsumerByteRate, caller) {
        // Limit the response to one second of quota, unless a single batch is larger.
        bytes_max = bytes_max.min(quota.rate as usize);
    }
    let mut fetch_limits = FetchLimits {
        bytes_min: request.bytes_min.min(bytes_max),
        bytes_max,
        deadline: caller.peer.deadline(request.timeout),
        cold_read_deadline: None,
        ack_wait,
    };
    let park_failed = permit.has_working_memory();
    if park_failed {
        fetch_limits.deadline = reactor::now();
        fetch_limits.cold_read_deadline = Some(fetch_limits.deadline + limits::PARK_FAILED_READ_TIMEOUT);
    }
    let liveness = &caller.peer.liveness;
    let read = {
        // Pin the future here. Passing it by value would store it twice in every connection's future.
        let reading = pin!(read_across_moves(context, caller, &mut items, move_stamp, fetch_limits));
        liveness.timeout_after_close(limits::HALF_CLOSED_READ_TIMEOUT, reading).await
    };
    let mut outcomes = if let Some(read) = read { read } else { error_outcomes(&items).await };
    if acl_edition != context.shard.acl_edition() {
        Box::pin(reauthorize(context, caller.session, &items, &mut outcomes)).await;
    }
    record_positions(caller, &items, &outcomes, request.timeout);
    // A waiting fetch may read the same records many times, so only its final results count.
    let mut bytes = 0;
    for outcome in &outcomes {
        context.shard.metrics.record_fetched(outcome.origin, outcome.bytes);
        bytes += outcome.bytes;
    }
    let mut throttle = throttle::charge(context, Quota::ConsumerByteRate, caller, bytes).await;
    if has_namespace_rate {
        throttle = throttle.max(Box::pin(charge_namespaces(context, &items, &outcomes)).await);
    }
    let throttle =
        if park_failed && bytes == 0 { throttle.max(limits::PARK_FAILED_THROTTLE) } else { throttle };
    ReadResult { items, outcomes, throttle }
}

impl ReadItem {
    /// Returns the partition's leader if it is out of the request's reach.
    pub fn leader(&self) -> Option<&Leader> {
        self.target.as_ref().err()?.leader.as_deref()
    }

    /// Returns where the records of this item's `outcome` can be read again if the client is slow.
    pub fn source(&self, outcome: &ReadOutcome) -> Option<RecordSource> {
        let (_, spec) = self.target.as_ref().ok()?;
        Some(RecordSource { partition: spec.id, position: outcome.position?, reader: spec.reader })
    }

    fn error_outcome(&self) -> ReadOutcome {
        ReadOutcome::failed(
            self.target.as_ref().map_or_else(|error| error.code, |_| ErrorCode::NotLeaderOrFollower),
        )
    }
}

fn resolve(
    context: &Context,
    caller: &Caller<'_>,
    partition: &PartitionRead<'_>,
    request: &ReadRequest,
) -> ReadItem {
    let requested =
        PartitionAccess { topic: partition.topic, index: partition.index, operation: Operation::Fetch };
    let rack_replica =
        request.rack.as_ref().and_then(|rack| rack.select_replica(context, caller.session, requested));
    let target = rack_replica.map_or_else(
        || {
            route::resolve(context, caller.session, requested, request.reach)
                .map(|target| (target.id, target.shard, RackReplica::None))
        },
        Ok,
    );
    let target = target.map(|(id, shard, rack_replica)| {
        caller.peer.read_topics.insert(id.topic);
        let read = ReadSpec {
            isolation: request.isolation,
            includes_hidden: request.includes_hidden
                || (request.includes_parked && hides_only_parked(context, caller.session, id)),
            id,
            rack_replica,
            fetch_offset: partition.offset,
            current_leader_epoch: partition.current_leader_epoch,
            last_fetched_epoch: partition.last_fetched_epoch,
            bytes_max: partition.bytes_max,
            reader: caller.key,
        };
        (shard, read)
    });
    ReadItem { target }
}

/// Returns whether a partition belongs to a parking topic that hides no other records.
fn hides_only_parked(context: &Context, session: &Session, id: PartitionId) -> bool {
    context.shard.with_view(session, |view| {
        let topic = view.unaudited().find(TopicRef::Id(id.topic), Operation::Fetch);
        topic.is_ok_and(|topic| topic.name.ends_with(PARKING_SUFFIX) && !topic.config.hides_records())
    })
}

/// Records the fetch offsets of the partitions that have returned records, and periodically of all.
fn record_positions(caller: &Caller<'_>, items: &[ReadItem], outcomes: &[ReadOutcome], timeout: Duration) {
    let positions = &caller.peer.fetch_positions;
    let is_sample = positions.take_sample();
    let read = items
        .iter()
        .zip(outcomes)
        .filter(|(_, it)| it.bytes > 0 || (is_sample && it.error == ErrorCode::None));
    let fetches = read.filter_map(|(item, outcome)| {
        item.target.as_ref().ok().map(|(_, spec)| (spec.id, spec.fetch_offset, outcome.bytes > 0))
    });
    positions.record(caller.key, caller.client_id, fetches, timeout);
}

/// Charges the records to the namespaces of their topics, and returns the throttle time.
async fn charge_namespaces(context: &Rc<Context>, items: &[ReadItem], outcomes: &[ReadOutcome]) -> Duration {
    let mut charges = Charges::new(Quota::ConsumerByteRate);
    yielding::for_each(items.iter().zip(outcomes), |(item, outcome)| {
        if let (Ok((_, spec)), 1..) = (&item.target, outcome.bytes) {
            charges.add(context, Subject::Topic(TopicRef::Id(spec.id.topic)), outcome.bytes);
        }
    })
    .await;
    charges.apply(context).await
}

/// Reauthorizes the results after ACLs changed during the wait, so that a client gets no records that arrived
/// after its permission was revoked.
async fn reauthorize(context: &Context, session: &Session, items: &[ReadItem], outcomes: &mut [ReadOutcome]) {
    let image = context.shard.image();
    let view = image.view_for(session);
    yielding::for_each(items.iter().zip(outcomes), |(item, outcome)| {
        if let Ok((_, spec)) = &item.target
            && let Err(denied) = view.find(TopicRef::Id(spec.id.topic), Operation::Fetch)
        {
            // If the topic was deleted in the meantime, return a retriable error instead.
            *outcome = if denied == AccessError::TOPIC {
                ReadOutcome::failed(denied.code)
            } else {
                item.error_outcome()
            };
        }
    })
    .await;
}

/// Like [`read_or_wait`], but starts over within the same deadline if a partition has moved to another shard since
/// `stamp`, which precedes the resolution of `items`.
async fn read_across_moves(
    context: &Rc<Context>,
    caller: &Caller<'_>,
    items: &mut [ReadItem],
    mut stamp: MoveStamp,
    mut fetch_limits: FetchLimits,
) -> Vec<ReadOutcome> {
    let mut is_repeated = false;
    loop {
        let outcomes = read_or_wait(context, caller, items, fetch_limits).await;
        // Boxed to keep the future of every connection small.
        if !context.shard.may_have_moved(stamp)
            || !Box::pin(follow_moves(&context.shard, items, &outcomes, &mut stamp)).await
        {
            return outcomes;
        }
        // The second handover has committed every record that was acknowledged before the request. Waiting for later
        // ones would let frequent moves starve the fetch.
        if std::mem::replace(&mut is_repeated, true) {
            fetch_limits.ack_wait = AckWait::Never;
        }
    }
}

/// Waits for the handovers that have failed some of the reads, and returns whether to read again. If so, it routes all
/// items again and advances `stamp`.
async fn follow_moves(
    shard: &Shard,
    items: &mut [ReadItem],
    outcomes: &[ReadOutcome],
    stamp: &mut MoveStamp,
) -> bool {
    let mut has_moved = false;
    for (item, outcome) in items.iter().zip(outcomes) {
        if let (Ok((_, spec)), ErrorCode::NotLeaderOrFollower) = (&item.target, outcome.error)
            && shard.has_moved(spec.id, *stamp)
        {
            if shard.pass_gate(spec.id).await.is_none() {
                return false;
            }
            has_moved = true;
        }
        reactor::yield_if_needed().await;
    }
    if has_moved {
        *stamp = shard.move_stamp();
        let targets = items.iter_mut().filter_map(|item| item.target.as_mut().ok());
        yielding::for_each(targets, |(owner, spec)| *owner = shard.holder_of(spec.id).unwrap_or(*owner))
            .await;
    }
    has_moved
}

/// Reads until the fetch is satisfied. Without subscriptions, a sole owner reads and waits in a single call.
/// Several owners read first, and then each waits and streams the results of partitions that change.
async fn read_or_wait(
    context: &Rc<Context>,
    caller: &Caller<'_>,
    items: &[ReadItem],
    fetch_limits: FetchLimits,
) -> Vec<ReadOutcome> {
    let liveness = &caller.peer.liveness;
    let mut shard_reads = group_by_shard(items).await;
    let kept = caller.peer.subscriptions.take();
    let may_subscribe = shard_reads.keys().any(|shard| *shard != context.shard.index)
        && !liveness.is_expedited()
        && items.iter().all(|item| item.target.is_ok());
    let admit =
        || Subscriptions::admit(context, caller.key, kept, shard_reads.len(), items.len(), &fetch_limits);
    let subscriptions = may_subscribe.then(admit).flatten();
    if subscriptions.is_none()
        && let Some((shard, specs)) = sole_owner(items, &mut shard_reads)
    {
        drop(shard_reads);
        let _parked = context.shard.metrics.fetches_parked.enter();
        let (interrupt_tx, interrupt_rx) = oneshot::channel();
        let read = pin!(context.on_shard_cancelable(shard, move |owner| async move {
            owner.shard.long_poll(specs, fetch_limits, interrupt_rx).await
        }));
        let outcomes = match select(read, pin!(liveness.expedited())).await {
            Either::Left((outcomes, _)) => outcomes,
            Either::Right(((), read)) => {
                drop(interrupt_tx);
                read.await
            }
        };
        return if let Ok(outcomes) = outcomes { outcomes } else { error_outcomes(items).await };
    }
    let mut progress = if let Some(subscriptions) = subscriptions {
        read_subscribed(context, caller.peer, subscriptions, items, &shard_reads, fetch_limits).await
    } else {
        read_all(context, items, &shard_reads, fetch_limits).await
    };
    if items.is_empty() || progress.is_satisfied(&fetch_limits) || reactor::now() >= fetch_limits.deadline {
        return progress.outcomes;
    }
    if !liveness.is_expedited() {
        wait_for_more(context, liveness, shard_reads, &mut progress, fetch_limits).await;
        if progress.needs_reread() {
            let shard_reads = self::group_by_shard(items).await;
            let fetch_limits = FetchLimits { ack_wait: AckWait::Never, ..fetch_limits };
            return read_all(context, items, &shard_reads, fetch_limits).await.outcomes;
        }
        trim(&mut progress.outcomes, fetch_limits.bytes_max).await;
    }
    progress.outcomes
}

/// The part of a fetch that one shard serves: the indexes of its items and their read parameters.
#[derive(Default)]
struct ShardRead {
    indexes: Vec<usize>,
    specs: Vec<ReadSpec>,
}

type ShardReads = BTreeMap<ShardId, ShardRead>;

async fn group_by_shard(items: &[ReadItem]) -> ShardReads {
    let mut shard_reads = ShardReads::new();
    let mut yield_budget = YieldBudget::every(64);
    for (index, item) in items.iter().enumerate() {
        if let Ok((shard, spec)) = &item.target {
            let shard_read = shard_reads.entry(*shard).or_default();
            shard_read.indexes.push(index);
            shard_read.specs.push(*spec);
        }
        yield_budget.step().await;
    }
    shard_reads
}

/// Returns the shard that owns all items, if there is one, and takes its read parameters.
fn sole_owner(items: &[ReadItem], shard_reads: &mut ShardReads) -> Option<(ShardId, Vec<ReadSpec>)> {
    let mut owners = shard_reads.iter_mut().filter(|(_, shard_read)| shard_read.indexes.len() == items.len());
    owners.next().map(|(shard, shard_read)| (*shard, std::mem::take(&mut shard_read.specs)))
}

/// Returns the error outcomes for items that were not read.
async fn error_outcomes(items: &[ReadItem]) -> Vec<ReadOutcome> {
    let mut outcomes = Vec::with_capacity(items.len());
    for chunk in items.chunks(limits::FETCH_ENTRIES_PER_YIELD) {
        if !outcomes.is_empty() {
            reactor::yield_if_needed().await;
        }
        outcomes.extend(chunk.iter().map(ReadItem::error_outcome));
    }
    outcomes
}

/// Waits until some owning shard has something to report or the deadline passes, and returns the results of all.
async fn read_subscribed(
    context: &Rc<Context>,
    peer: &Peer,
    mut subscriptions: Subscriptions,
    items: &[ReadItem],
    shard_reads: &ShardReads,
    fetch_limits: FetchLimits,
) -> FetchProgress {
    let wanted = shard_reads.iter().map(|(shard, shard_read)| (*shard, &shard_read.specs[..]));
    subscriptions.subscribe(context, wanted, fetch_limits.allowance()).await;
    {
        let _parked = context.shard.metrics.fetches_parked.enter();
        let (changed, expedited) = (pin!(subscriptions.changed()), pin!(peer.liveness.expedited()));
        let _ =
            reactor::timeout(fetch_limits.deadline.since(reactor::now()), select(changed, expedited)).await;
    }
    let progress = combine(context, items, shard_reads, subscriptions.outcomes(), fetch_limits).await;
    if progress.is_satisfied(&fetch_limits) {
        peer.subscriptions.keep(subscriptions);
    }
    progress
}

/// Reads every item on its owning shard.
async fn read_all(
    context: &Rc<Context>,
    items: &[ReadItem],
    shard_reads: &ShardReads,
    fetch_limits: FetchLimits,
) -> FetchProgress {
    let allowance = fetch_limits.allowance();
    let reads = shard_reads.iter().map(|(shard, shard_read)| async move {
        let specs = shard_read.specs.clone();
        let read = context.on_shard_cancelable(*shard, move |owner| async move {
            owner.shard.read_many(&specs, allowance).await
        });
        read.await.unwrap_or_default()
    });
    combine(context, items, shard_reads, reads, fetch_limits).await
}

/// Awaits `reads`, one for each entry of `shard_reads`. The owners cannot see each other's results, so the
/// combined result is trimmed here in request order.
async fn combine(
    context: &Rc<Context>,
    items: &[ReadItem],
    shard_reads: &ShardReads,
    reads: impl Iterator<Item = impl Future<Output = Vec<ReadOutcome>>>,
    fetch_limits: FetchLimits,
) -> FetchProgress {
    let outcomes = RefCell::new(error_outcomes(items).await);
    let reads = shard_reads.values().zip(reads).map(|(shard_read, read)| {
        let outcomes = &outcomes;
        read.then(move |read| store_outcomes(outcomes, &shard_read.indexes, read))
    });
    let mut all_reads = pin!(join_all(reads));
    while reactor::timeout(limits::RECORD_PIN_TIMEOUT, all_reads.as_mut()).await.is_err() {
        let mut yield_budget = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
        for index in 0..items.len() {
            outcomes.borrow_mut()[index].release_records();
            yield_budget.step().await;
        }
    }
    if outcomes.borrow().iter().any(ReadOutcome::needs_reread) {
        Box::pin(reread_released(context, shard_reads, &outcomes)).await;
    }
    let mut outcomes = outcomes.take();
    if shard_reads.len() > 1 {
        trim(&mut outcomes, fetch_limits.bytes_max).await;
    }
    FetchProgress::new(outcomes)
}

/// Stores one shard's results at their request indexes. Items of a stopped shard keep their error outcomes.
async fn store_outcomes(outcomes: &RefCell<Vec<ReadOutcome>>, indexes: &[usize], read: Vec<ReadOutcome>) {
    let mut yield_budget = YieldBudget::every(64);
    for (index, outcome) in indexes.iter().zip(read) {
        outcomes.borrow_mut()[*index] = outcome;
        yield_budget.step().await;
    }
}

/// Rereads records that were released while other shards were slow, omitting those that cannot be read
/// quickly.
async fn reread_released(
    context: &Rc<Context>,
    shard_reads: &ShardReads,
    outcomes: &RefCell<Vec<ReadOutcome>>,
) {
    let cold_read_deadline = Some(reactor::now() + limits::RECORD_PIN_TIMEOUT);
    let reads = shard_reads.iter().map(|(shard, shard_read)| async move {
        let needs_reread = |index: &usize| outcomes.borrow()[*index].needs_reread();
        let (indexes, specs): (Vec<usize>, Vec<ReadSpec>) = shard_read
            .indexes
            .iter()
            .copied()
            .zip(&shard_read.specs)
            .filter(|(index, _)| needs_reread(index))
            .unzip();
        let bytes = indexes.iter().map(|index| outcomes.borrow()[*index].bytes).sum();
        let allowance =
            ReadAllowance { bytes, has_records: false, cold_read_deadline, ack_wait: AckWait::Never };
        let read = context.on_shard_cancelable(*shard, move |owner| async move {
            owner.shard.read_many(&specs, allowance).await
        });
        let failed = |_| vec![ReadOutcome::failed(ErrorCode::NotLeaderOrFollower); indexes.len()];
        store_outcomes(outcomes, &indexes, read.await.unwrap_or_else(failed)).await;
    });
    join_all(reads).await;
}

/// Waits for updates from the owning shards until the fetch is satisfied or its deadline passes.
async fn wait_for_more(
    context: &Rc<Context>,
    liveness: &ClientLiveness,
    shard_reads: ShardReads,
    progress: &mut FetchProgress,
    fetch_limits: FetchLimits,
) {
    // A small channel suffices: an owner that finds it full reports all accumulated changes in its next
    // update.
    let (updates_tx, updates_rx) = async_channel::bounded(shard_reads.len().max(1));
    let allowance = progress.allowance_for(std::iter::empty(), &fetch_limits);
    let mut indexes_by_shard: BTreeMap<ShardId, Vec<usize>> = BTreeMap::new();
    let mut reporting = Vec::with_capacity(shard_reads.len());
    for (shard, ShardRead { indexes, specs }) in shard_reads {
        let known_watermarks = indexes.iter().map(|index| progress.outcomes[*index].high_watermark).collect();
        let updates_tx = updates_tx.clone();
        reporting.push(context.on_shard(shard, move |owner| async move {
            owner.shard.stream_updates(specs, known_watermarks, allowance, updates_tx).await;
        }));
        indexes_by_shard.insert(shard, indexes);
    }
    drop(updates_tx);
    let mut reporting = pin!(join_all(reporting));
    let mut expedited = pin!(liveness.expedited());
    let _parked = context.shard.metrics.fetches_parked.enter();
    // Check the deadline explicitly. The timeout does not fire while updates keep arriving.
    while !progress.is_satisfied(&fetch_limits) && reactor::now() < fetch_limits.deadline {
        progress.release_records().await;
        let next = pin!(updates_rx.recv());
        let reported = select(select(next, reporting.as_mut()), expedited.as_mut());
        // Returning drops the receiver, which stops the owners' tasks.
        let reported = reactor::timeout(fetch_limits.deadline.since(reactor::now()), reported).await;
        let Ok(Either::Left((Either::Left((Ok((shard, read)), _)), _))) = reported else { return };
        let Some(indexes) = indexes_by_shard.get(&shard) else { return };
        for (position, outcome) in read {
            progress.update(indexes[position as usize], outcome);
        }
    }
}

/// Omits records so that the total stays within `bytes_max`. The first partition with records is always kept.
async fn trim(outcomes: &mut [ReadOutcome], bytes_max: usize) {
    let (mut total, mut yield_budget) = (0, YieldBudget::every(limits::PARTITIONS_PER_YIELD));
    for outcome in outcomes {
        if total > 0 && total + outcome.bytes > bytes_max {
            // Dropping the records may close a file.
            outcome.omit_records();
            yield_budget.step().await;
        }
        total += outcome.counted_bytes();
    }
}
