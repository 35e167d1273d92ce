//! Subscriptions, which let a tailing consumer fetch from other shards without calling them.
//!
//! A subscription is a task on an owning shard. It reads its partitions once, sends the results as a *snapshot*,
//! and then watches the partitions. When some change, it reads them for the fetch that is waiting. If there is
//! none, it ends, so it never holds records for a fetch that has not arrived.
//!
//! The connection keeps the offsets from those results. If its next fetch starts at the end of every partition,
//! there is nothing to read yet, and it only leaves a [`Waiter`] in the task's inbox. The task does not wait on
//! its inbox, so this wakes nothing. Records that are acknowledged but not yet visible raise an [`AckSignal`], and the
//! next fetch then subscribes again, which waits for them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::task::{self, Poll};

use broker_config::ids::ShardId;
use broker_shard::fetching::{AckSignal, AckWatch, FetchLimits, ReadAllowance, completes_fetch};
use broker_shard::partition::{Isolation, ReadOutcome, ReadSpec};
use broker_shard::shard::Shard;
use futures_channel::oneshot;
use futures_util::FutureExt;
use futures_util::future::select;
use reactor::Priority;
use reactor::resource::{ClientKey, CpuMeter, Reservation};
use wire::kafka::ErrorCode;

use crate::context::Context;
use crate::limits;

/// New results, each with the partition's index in its subscription.
type Changes = Vec<(u32, ReadOutcome)>;

/// The first results of a subscription, and the signal of its partitions if they need one.
type Snapshot = (Vec<ReadOutcome>, Option<AckSignal>);

/// The subscriptions that a connection keeps between fetches. A timer task owns the slot, and frees it after
/// [`limits::SUBSCRIPTION_TTL`].
#[derive(Default)]
pub(crate) struct KeptSubscriptions(RefCell<Weak<RefCell<Option<Subscriptions>>>>);

/// The subscriptions of one fetch.
pub(super) struct Subscriptions {
    by_shard: BTreeMap<ShardId, Subscription>,
    memory: Reservation,
    /// Whether an earlier fetch has already kept these.
    is_reused: bool,
}

/// The connection's end of a subscription. Dropping it ends the owner's task.
struct Subscription {
    /// The partitions, sorted by ID, each with its index in the snapshot.
    specs: Vec<(ReadSpec, usize)>,
    /// The snapshot index of each partition of the current fetch. Clients rotate their partitions.
    order: Vec<usize>,
    snapshot_rx: oneshot::Receiver<Snapshot>,
    ack_signal: Option<AckSignal>,
    /// The latest results without their records. `None` before the snapshot, and if they must not be reused.
    offsets: Option<Vec<ReadOutcome>>,
    inbox: async_channel::Sender<Waiter>,
    changes_rx: oneshot::Receiver<Changes>,
    changes: Option<Changes>,
    _interest: oneshot::Sender<()>,
}

/// A fetch that is waiting for a subscription's changes.
struct Waiter {
    /// The partitions, in the order of the snapshot.
    specs: Vec<ReadSpec>,
    allowance: ReadAllowance,
    changes_tx: oneshot::Sender<Changes>,
}

impl KeptSubscriptions {
    /// Takes the subscriptions of the previous fetch, unless they have expired.
    pub(super) fn take(&self) -> Option<Subscriptions> {
        self.0.borrow().upgrade()?.take()
    }

    /// Keeps the subscriptions that the next fetch may reuse.
    pub(super) fn keep(&self, mut subscriptions: Subscriptions) {
        subscriptions.by_shard.retain(|_, subscription| subscription.offsets.is_some());
        if subscriptions.by_shard.is_empty() {
            return;
        }
        let was_kept = std::mem::replace(&mut subscriptions.is_reused, true);
        let slot = self.0.borrow().upgrade();
        if let Some(slot) = slot {
            slot.replace(Some(subscriptions));
        } else if !was_kept {
            let slot = Rc::new(RefCell::new(Some(subscriptions)));
            self.0.replace(Rc::downgrade(&slot));
            let expire = reactor::sleep(limits::SUBSCRIPTION_TTL).map(move |()| drop(slot));
            reactor::spawn(Priority::Latency, "subscription-expiry", expire).detach();
        }
    }
}

impl Subscriptions {
    /// Reserves the memory for a fetch of `partitions` partitions on `shards` shards, starting from the `kept`
    /// subscriptions. Returns `None` if the fetch should not use subscriptions.
    pub(super) fn admit(
        context: &Context,
        client: ClientKey,
        kept: Option<Self>,
        shards: usize,
        partitions: usize,
        fetch_limits: &FetchLimits,
    ) -> Option<Self> {
        let pool = &context.shard.memory.parked;
        let is_eligible = partitions <= limits::SUBSCRIPTION_PARTITIONS_MAX
            && fetch_limits.bytes_min == 1
            && fetch_limits.deadline > reactor::now()
            && pool.used() < pool.limit() / limits::SUBSCRIPTION_MEMORY_DIVISOR
            // The owner's task would charge its CPU time to a request that has completed.
            && CpuMeter::current().is_none();
        if !is_eligible {
            return None;
        }
        let bytes = shards * limits::SUBSCRIPTION_BYTES
            + partitions * (3 * size_of::<(ReadSpec, usize)>() + size_of::<ReadOutcome>());
        kept.filter(|kept| kept.memory.bytes() == bytes).or_else(|| {
            Some(Self {
                by_shard: BTreeMap::new(),
                memory: pool.try_reserve(client, bytes)?,
                is_reused: false,
            })
        })
    }

    /// Subscribes to exactly the partitions in `wanted`, reusing the subscriptions that are still current.
    pub(super) async fn subscribe(
        &mut self,
        context: &Rc<Context>,
        wanted: impl Iterator<Item = (ShardId, &[ReadSpec])>,
        allowance: ReadAllowance,
    ) {
        let mut kept = std::mem::take(&mut self.by_shard);
        for (shard, specs) in wanted {
            let subscription = match kept.remove(&shard).and_then(|kept| kept.resume(specs, allowance)) {
                Some(resumed) => resumed,
                None => Subscription::start(context, shard, specs, allowance).await,
            };
            self.by_shard.insert(shard, subscription);
        }
    }

    /// Waits until some shard has something to report.
    pub(super) async fn changed(&mut self) {
        poll_fn(|task| {
            let has_changed = self.by_shard.values_mut().any(|subscription| subscription.poll_changes(task));
            if has_changed { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Returns a future for the results of each shard, in shard order. A stopped shard has no results.
    pub(super) fn outcomes(&mut self) -> impl Iterator<Item = impl Future<Output = Vec<ReadOutcome>>> {
        self.by_shard.values_mut().map(Subscription::outcomes)
    }
}

impl Subscription {
    async fn start(
        context: &Rc<Context>,
        shard: ShardId,
        specs: &[ReadSpec],
        allowance: ReadAllowance,
    ) -> Self {
        let (snapshot_tx, snapshot_rx) = oneshot::channel();
        let (changes_tx, changes_rx) = oneshot::channel();
        let (interest, canceled) = oneshot::channel();
        let (inbox, inbox_rx) = async_channel::bounded(1);
        let first = Waiter { specs: specs.to_vec(), allowance, changes_tx };
        let work = move |owner: Rc<Context>| async move {
            select(canceled, pin!(serve(&owner.shard, first, snapshot_tx, inbox_rx))).await;
        };
        context.spawn_on_shard(shard, work).await;
        let (specs, order) = (sort_by_id(specs), (0..specs.len()).collect());
        Self {
            specs,
            order,
            snapshot_rx,
            ack_signal: None,
            offsets: None,
            inbox,
            changes_rx,
            changes: None,
            _interest: interest,
        }
    }

    /// Attaches the next fetch. Returns `None` if it asks for something else, or if a partition has changed.
    fn resume(mut self, specs: &[ReadSpec], allowance: ReadAllowance) -> Option<Self> {
        if self.ack_signal.as_ref().is_some_and(AckSignal::is_raised) {
            return None;
        }
        let offsets = self.offsets.as_ref().filter(|offsets| offsets.len() == specs.len())?;
        let mut reordered = specs.to_vec();
        for ((watched, index), (wanted, position)) in self.specs.iter().zip(sort_by_id(specs)) {
            if !continues_at_end(watched, &wanted, &offsets[*index]) {
                return None;
            }
            (self.order[position], reordered[*index]) = (*index, wanted);
        }
        let (changes_tx, changes_rx) = oneshot::channel();
        self.inbox.force_send(Waiter { specs: reordered, allowance, changes_tx }).ok()?;
        self.changes_rx = changes_rx;
        Some(self)
    }

    /// Returns whether the owner has reported changes or has stopped.
    fn poll_changes(&mut self, task: &mut task::Context<'_>) -> bool {
        if let Poll::Ready(changes) = self.changes_rx.poll_unpin(task) {
            self.changes = Some(changes.unwrap_or_default());
        }
        self.changes.is_some()
    }

    /// Detaches the fetch, and returns the snapshot with the changes that have arrived.
    async fn outcomes(&mut self) -> Vec<ReadOutcome> {
        let mut outcomes = if let Some(offsets) = self.offsets.take() {
            offsets
        } else {
            let (snapshot, ack_signal) = (&mut self.snapshot_rx).await.unwrap_or_default();
            self.ack_signal = ack_signal;
            snapshot
        };
        // If the owner sends changes after this, it notices and ends the subscription.
        self.changes_rx.close();
        let changes = self.changes.take().or_else(|| self.changes_rx.try_recv().ok()?);
        for (index, outcome) in changes.into_iter().flatten() {
            outcomes[index as usize] = outcome;
        }
        if !outcomes.iter().any(completes_fetch) {
            self.offsets = Some(outcomes.iter().map(without_records).collect());
        }
        let take =
            |outcome: &mut ReadOutcome| std::mem::replace(outcome, ReadOutcome::failed(ErrorCode::None));
        self.order.iter().filter_map(|index| outcomes.get_mut(*index).map(take)).collect()
    }
}

/// Returns the specs in a canonical order, each with its original index.
fn sort_by_id(specs: &[ReadSpec]) -> Vec<(ReadSpec, usize)> {
    let mut sorted: Vec<_> = specs.iter().copied().zip(0..).collect();
    sorted.sort_by_key(|(spec, _)| spec.id);
    sorted
}

/// Returns whether `wanted` differs from `watched` only by starting at the end of the partition, as of `last`.
fn continues_at_end(watched: &ReadSpec, wanted: &ReadSpec, last: &ReadOutcome) -> bool {
    let fetch_offset = match watched.isolation {
        Isolation::Uncommitted => last.high_watermark,
        Isolation::Committed => last.last_stable_offset,
    };
    // Only the owner can check a new offset for divergence.
    let may_diverge = watched.last_fetched_epoch >= 0 && watched.fetch_offset != fetch_offset;
    !may_diverge && *wanted == ReadSpec { fetch_offset, ..*watched }
}

fn without_records(outcome: &ReadOutcome) -> ReadOutcome {
    let &ReadOutcome { high_watermark, last_stable_offset, log_start_offset, .. } = outcome;
    ReadOutcome {
        high_watermark,
        last_stable_offset,
        log_start_offset,
        ..ReadOutcome::failed(ErrorCode::None)
    }
}

/// Runs a subscription on the owning shard. Dropping a waiter wakes its fetch.
async fn serve(
    shard: &Shard,
    first: Waiter,
    snapshot_tx: oneshot::Sender<Snapshot>,
    inbox: async_channel::Receiver<Waiter>,
) {
    let snapshot = shard.read_many(&first.specs, first.allowance).await;
    if snapshot.iter().any(completes_fetch) {
        return drop(snapshot_tx.send((snapshot, None)));
    }
    let watch =
        shard.watch(first.specs.iter().zip(snapshot.iter().map(|outcome| outcome.high_watermark))).await;
    let is_empty = snapshot.iter().all(|outcome| outcome.bytes == 0);
    let mut acks = shard.watch_acks(&first.specs, &snapshot);
    let _ = snapshot_tx.send((snapshot, acks.as_ref().map(AckWatch::signal)));
    let mut first = is_empty.then_some(first);
    loop {
        let changed = watch.grown().await;
        let waiter = inbox.try_recv().ok().or(first.take()).filter(|waiter| !waiter.changes_tx.is_canceled());
        let Some(Waiter { specs, allowance, changes_tx }) = waiter else { break };
        let changes = shard.read_changed(&specs, changed, allowance).await;
        let lacks_signal = changes.iter().any(|(index, _)| {
            !acks.as_ref().is_some_and(|acks| acks.covers(*index))
                && shard.has_acked_early(&specs[*index as usize])
        });
        if lacks_signal {
            // The next fetch must not attach.
            inbox.close();
        } else if let Some(acks) = &mut acks {
            acks.record_sent(&changes);
        }
        if changes_tx.send(changes).is_err() || lacks_signal {
            break;
        }
    }
    // A fetch that has just attached finds no records, and goes on to wait without subscriptions.
    inbox.close();
    drop(inbox.try_recv());
}
