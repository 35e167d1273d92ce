//! A queue in a partition, with its state in a share-partition.
//!
//! The state machine of the share-partition knows offsets only. The store reads the log for it in
//! [chunks](chunk::Chunk), and decides which records expire or overflow. No lock is held across an `await`: every
//! operation asks the state machine for its next step again after each read.

mod cache;
mod chunk;
mod delivery;
mod expired;
mod forwarding;
mod groups;
mod intents;
mod length_limit;
mod maintenance;
mod moves;
mod reading;
mod recovery;
mod searching;
mod settings;
mod tally;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use broker_features::Features;
use broker_features::queue::amqp::SharePartition;
use broker_features::record_features::timers::ReplicaTimers;
use broker_metadata::messaging::queue::{QueueDefinition, QueueStorage};
use broker_metadata::messaging::rule::Direction;
use broker_queue::{AcquiredRange, Departure, Outcome};
use broker_server::context::Context;
use broker_shard::PartitionId;
use broker_shard::partition::Partition;
use bytes::Bytes;
pub(crate) use cache::ReadCache;
use chunk::Slot;
use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use length_limit::Reservation;
pub(crate) use length_limit::rejects_publishes;
use reactor::resource::ClientKey;
use reactor::sync::{Notify, Semaphore};
use reactor::{Priority, SchedulingGroup};
use reading::ReadHint;
use tally::Tally;
use wire::amqp::{Exception, Table};
use wire::kafka::ErrorCode;

use super::selection::{self, Selections};
use super::{
    AnnotationError, Browse, Depth, HolderId, Page, Recoverable, Settlement, Store, StoreCounters,
    StoreError, StoreFuture, StoredMessage, TakeLimits, annotations, is_serial,
};
use crate::host::SuspendedHost;
use crate::limits::{ANNOTATIONS_BYTES_MIN, ANNOTATIONS_SHARE};
use crate::publish::forwarder::{self, Forwarding};
use crate::transaction::protocol::Demand;
use crate::{Message, Messaging};

/// The value of [`LogStore::demand_from`] while no consumer could take a message.
const NO_DEMAND: i64 = i64::MAX;

struct LogStore {
    /// Unique on the shard. A share-partition can outlive its store, and then gets another.
    id: u64,
    context: Rc<Context>,
    features: Rc<Features>,
    share: SharePartition,
    /// The timers of a delay queue. They outlive the deletion of its partition, so that its messages can be counted.
    timers: Option<Rc<ReplicaTimers>>,
    cache: Rc<ReadCache>,
    definition: RefCell<Arc<QueueDefinition>>,
    /// The name under which the state machine knows each holder.
    holders: RefCell<BTreeMap<HolderId, Arc<str>>>,
    selections: Rc<Selections>,
    /// The shard's count of searches that have run out of memory.
    stalled_searches: Rc<Cell<u64>>,
    /// Held during a read, so that two tasks do not read the same chunk.
    reading: Semaphore,
    /// Held during an append that a length limit has admitted.
    admission: Semaphore,
    /// The room that the length limit keeps for running commits, by their producer IDs.
    reservations: RefCell<BTreeMap<i64, Reservation>>,
    tally: RefCell<Tally>,
    /// The number of unfinished records that had been deleted from the log when the tally was last checked.
    deleted: Cell<u64>,
    /// The offset from which all messages have arrived while a consumer was waiting. These do not expire, because
    /// the time that their commit took is not spent in the queue.
    demand_from: Cell<i64>,
    demand_ended: Notify,
    /// The offset below which the groups of the messages that earlier hosts have delivered are known.
    keys_restored_to: Cell<i64>,
    /// The oldest ready record when it was last read, so that its expiry is known without a chunk.
    head: Cell<Option<Slot>>,
    /// Like `head`, for the record that is delivered next.
    front: Cell<Option<Slot>>,
    /// Like `head`, for the expired messages of a dead-letter queue.
    oldest_expired: Cell<Option<Slot>>,
    /// The number of messages that consumers could take now.
    credit: Cell<u64>,
    /// The average size of the records that were read or appended last.
    record_bytes: Cell<usize>,
    has_dead_letters: Notify,
    forwarding: Forwarding,
    /// The number of intents that count as forwards in flight.
    forwarding_intents: Cell<u32>,
    published: Cell<u64>,
    /// The host that has suspended the previous store, until the next host takes it.
    predecessor: Cell<Option<Box<SuspendedHost>>>,
    /// Whether the host serves no consumer because it is about to move.
    is_paused: Cell<bool>,
    is_closed: Cell<bool>,
}

pub(super) async fn open(
    messaging: &Rc<Messaging>,
    queue: Arc<QueueDefinition>,
    partition: i32,
) -> Result<Rc<dyn Store>, StoreError> {
    let id = PartitionId { topic: queue.topic().ok_or(StoreError::Deleted)?, index: partition };
    let share =
        match SharePartition::open(&messaging.features, id, &queue, skips_backlog(&queue, partition)).await {
            Err(ErrorCode::GroupIdNotFound) => return Err(StoreError::Deleted),
            opened => opened?,
        };
    let store = Rc::new(LogStore {
        id: messaging.read_cache.new_store_id(),
        context: Rc::clone(&messaging.context),
        features: Rc::clone(&messaging.features),
        share,
        timers: messaging.features.timers.get(id).filter(|_| queue.is_delay_queue),
        cache: Rc::clone(&messaging.read_cache),
        definition: RefCell::new(queue),
        holders: RefCell::default(),
        selections: Selections::new(&messaging.context),
        stalled_searches: Rc::clone(&messaging.stats.stalled_searches),
        reading: Semaphore::new(1),
        admission: Semaphore::new(1),
        reservations: RefCell::default(),
        tally: RefCell::default(),
        deleted: Cell::new(0),
        demand_from: Cell::new(NO_DEMAND),
        demand_ended: Notify::new(),
        keys_restored_to: Cell::new(0),
        head: Cell::new(None),
        front: Cell::new(None),
        oldest_expired: Cell::new(None),
        credit: Cell::new(0),
        record_bytes: Cell::new(0),
        has_dead_letters: Notify::new(),
        forwarding: Forwarding::default(),
        forwarding_intents: Cell::new(0),
        published: Cell::new(0),
        predecessor: Cell::new(None),
        is_paused: Cell::new(false),
        is_closed: Cell::new(false),
    });
    store.take_over();
    store.apply_initial_settings();
    Ok(store)
}

/// Returns the partition of a stored queue, if a batch may be appended to it before its store is open. Publishing
/// then does not depend on the share coordinator.
pub(crate) fn stateless_target(
    messaging: &Messaging,
    queue: &QueueDefinition,
    partition: i32,
) -> Option<Rc<Partition>> {
    let id = PartitionId { topic: queue.topic()?, index: partition };
    // The state must record where the time to live of a new policy starts.
    let may_have_new_ttl = queue.settings.policy.is_some() && queue.settings.message_ttl_ms.is_some();
    let needs_state = length_limit::depends_on_consumers(&queue.settings)
        || may_have_new_ttl
        || skips_backlog(queue, partition);
    messaging.context.shard.partition(id).filter(|_| !needs_state)
}

impl Store for LogStore {
    fn recoverable(&self) -> Option<&dyn Recoverable> {
        Some(self)
    }

    fn start(self: Rc<Self>, messaging: Rc<Messaging>) -> LocalBoxFuture<'static, ()> {
        Box::pin(async move {
            // The consumers that have waited through a move come before any limit, and are served only after this call.
            if !self.has_demand() {
                self.catch_up_briefly().await;
            }
            let task = maintenance::run(messaging, self);
            reactor::spawn_in_group(SchedulingGroup::SYSTEM, Priority::Latency, "queue-store", task).detach();
        })
    }

    fn partition(&self) -> Option<&Partition> {
        Some(self.share.partition())
    }

    fn append(&self, batch: Bytes, client: ClientKey, may_ack_early: bool) -> StoreFuture<'_, ()> {
        Box::pin(self.append_within_limits(batch, client, may_ack_early, None))
    }

    fn reserve(&self, key: i64, demand: Demand) -> StoreFuture<'_, ()> {
        Box::pin(self.reserve_room(key, demand))
    }

    fn append_reserved(&self, key: i64, batch: Bytes) -> StoreFuture<'_, ()> {
        Box::pin(self.append_within_limits(batch, ClientKey::UNKNOWN, false, Some(key)))
    }

    fn add_holder<'a>(
        &'a self,
        holder: HolderId,
        arguments: &'a Table,
    ) -> LocalBoxFuture<'a, Result<(), Exception>> {
        let added = self.selections.add(holder, arguments);
        Box::pin(std::future::ready(added.map(|()| drop(self.register(holder, arguments)))))
    }

    fn remove_holder(&self, holder: HolderId) {
        let Some(name) = self.holders.borrow_mut().remove(&holder) else { return };
        self.selections.remove(holder);
        self.note_return(&name, 0..self.share.horizon().visible_end);
        self.share.update(|machine, now_ms| {
            machine.remove_consumer(&name, Departure::Closed, now_ms);
            machine.set_serial(&name, false);
        });
    }

    fn has_messages(&self, holder: HolderId) -> bool {
        let Some(name) = self.holders.borrow().get(&holder).cloned() else { return false };
        if self.share.machine().has_offer(&name) {
            return true;
        }
        if let Some(shared) = self.selections.search_of(holder) {
            self.follow_backoffs();
            self.follow_unblocked();
            return self.has_unexamined(&shared.search);
        }
        self.share.machine().readiness(&name, self.share.horizon()) == broker_queue::Readiness::Ready
    }

    fn awaits_commit(&self) -> bool {
        self.share.machine().has_uncommitted_keys()
    }

    fn is_selecting(&self, holder: HolderId) -> bool {
        self.selections.search_of(holder).is_some()
    }

    fn examined(&self) -> u64 {
        self.selections.steps()
    }

    fn take(&self, holder: HolderId, limits: TakeLimits) -> StoreFuture<'_, Vec<StoredMessage>> {
        self.selections
            .take(self, holder, limits)
            .unwrap_or_else(|| Box::pin(self.take_messages(holder, limits)))
    }

    fn take_at(
        &self,
        holder: HolderId,
        offset: i64,
        client: ClientKey,
    ) -> StoreFuture<'_, Vec<StoredMessage>> {
        Box::pin(selection::take_at(self, holder, offset, client))
    }

    fn settle(&self, holder: HolderId, offsets: Range<i64>, settlement: Settlement) {
        let holders = self.holders.borrow();
        let Some(name) = holders.get(&holder) else { return };
        if !settlement.is_final() {
            self.note_return(name, offsets.clone());
        }
        self.share.update(|machine, now_ms| match settlement {
            Settlement::Acknowledge => machine.settle_held(name, offsets, Outcome::Accept, now_ms),
            Settlement::Requeue => machine.settle_held(name, offsets, Outcome::Release, now_ms),
            Settlement::Reject => machine.settle_held(name, offsets, Outcome::Reject, now_ms),
            Settlement::Undelivered => machine.cancel(name, &[AcquiredRange { offsets, delivery_count: 0 }]),
            Settlement::Retry => machine.return_towards_limit(name, offsets, now_ms),
            Settlement::Release | Settlement::Interrupt => machine.return_uncounted(name, offsets, now_ms),
        });
        self.wake_dead_letters();
    }

    fn annotate(&self, holder: HolderId, offset: i64, added: &[u8]) -> Result<(), AnnotationError> {
        let (machine, holders) = (self.share.machine(), self.holders.borrow());
        if holders
            .get(&holder)
            .is_none_or(|name| machine.held_offsets(name, offset..offset + 1).next().is_none())
        {
            return Ok(());
        }
        // The rest of the budget remains for the delivery state of the node's queues.
        let budget = self.context.config.queue.bytes_max as usize;
        let node = self.features.queues.memory().fill();
        let bytes = machine.annotations().memory_bytes();
        let has_room = bytes < budget / ANNOTATIONS_SHARE
            && (bytes < ANNOTATIONS_BYTES_MIN || node.used < node.limit / 4 * 3);
        let merged = annotations::merge(machine.annotations().get(offset), added, has_room)?;
        drop(machine);
        self.share.update(|machine, _| machine.set_annotations(offset, &merged));
        Ok(())
    }

    fn set_has_demand(&self, has_demand: bool) {
        if has_demand && !self.has_demand() {
            self.demand_from.set(self.share.horizon().visible_end);
        } else if !has_demand && self.has_demand() {
            self.demand_from.set(NO_DEMAND);
            self.demand_ended.notify_all();
            // The remaining messages may now expire or overflow.
            if self.ready_messages() > 0 {
                self.share.changed().notify_all();
            }
        }
    }

    fn set_credit(&self, messages: u64) {
        self.credit.set(messages);
    }

    fn commit(&self) -> StoreFuture<'_, ()> {
        let commit = self.check_open().map(|()| self.share.commit());
        Box::pin(async { Ok(commit?.wait().await?) })
    }

    fn changed(&self) -> LocalBoxFuture<'_, ()> {
        let mut notified = Box::pin(self.share.changed().notified());
        // The first poll starts the wait.
        if notified.as_mut().now_or_never().is_some() { Box::pin(std::future::ready(())) } else { notified }
    }

    fn purge(&self) -> StoreFuture<'_, u64> {
        Box::pin(async {
            self.catch_up_briefly().await;
            self.check_open()?;
            let purged = self.ready_messages() + self.share.machine().depth(0).in_backoff;
            let visible_end = self.share.horizon().visible_end;
            self.share.update(|machine, _| machine.purge(visible_end));
            self.tally.borrow_mut().reset();
            forwarder::purge(&self.context, self).await;
            // A purge that has taken effect must report its count, even if the store has closed for a move since.
            self.share.commit().wait().await?;
            Ok(purged)
        })
    }

    fn peek(&self, count: u32) -> StoreFuture<'_, Vec<StoredMessage>> {
        Box::pin(self.peek_messages(count))
    }

    fn browse(&self, request: Browse, client: ClientKey) -> StoreFuture<'_, Page> {
        Box::pin(selection::browse(self, request, client))
    }

    fn has_paused_backlog(&self) -> bool {
        self.forwarding.has_paused_backlog()
    }

    fn expired_messages(&self) -> u64 {
        if self.definition.borrow().is_dead_letter_queue() {
            self.tally.borrow().lowest_level_messages
        } else {
            0
        }
    }

    fn hold_forwards(&self, is_held: bool) {
        self.forwarding.set_held(is_held);
        self.share.changed().notify_all();
    }

    fn is_forwarding(&self) -> bool {
        self.forwarding.has_rounds() || self.forwarding_intents.get() > 0
    }

    fn save_forwarding(&self) {
        if let Some(checkpoint) = self.forwarding.checkpoint() {
            self.set_checkpoint(checkpoint);
        }
    }

    fn depth(&self) -> Depth {
        self.follow_backoffs();
        let depth = self.share.machine().depth(0);
        let ready = self.ready_messages() + depth.in_backoff;
        Depth {
            ready: ready + self.delayed_messages(),
            in_backoff: depth.in_backoff,
            unacknowledged: depth.in_flight,
            dead_letters_waiting: depth.archiving.max(self.forwarding.waiting().messages),
            bytes: ((ready + depth.in_flight + depth.archiving)
                .saturating_mul(self.record_bytes.get() as u64))
            .min(self.share.partition().log.size_bytes()),
        }
    }

    fn oldest_age_ms(&self) -> LocalBoxFuture<'_, u64> {
        Box::pin(self.share.oldest_age_ms())
    }

    fn oldest_ready(&self) -> LocalBoxFuture<'_, Option<Message>> {
        Box::pin(async {
            let offset = self.share.machine().first_ready_offset();
            if offset >= self.share.horizon().visible_end {
                return None;
            }
            let chunk = self.chunk_at(offset, ReadHint::own(1)).await.ok()?;
            Some(chunk.message(chunk.slots_from(offset).first()?, &self.definition()))
        })
    }

    fn counters(&self) -> StoreCounters {
        let counters = self.share.machine().counters();
        StoreCounters {
            published: self.published.get(),
            delivered: counters.delivered,
            redelivered: counters.redelivered,
            acknowledged: counters.accepted,
            dead_lettered: counters.dead_lettered,
            dropped: counters.discarded,
        }
    }

    fn set_definition(&self, queue: Arc<QueueDefinition>) {
        self.change_settings(queue);
    }

    fn is_closed(&self) -> bool {
        self.is_closed.get() || self.share.is_closed()
    }

    fn close(&self) {
        if self.is_closed.replace(true) {
            return;
        }
        // The consumers may resume at the next host, so their deliveries have not failed.
        let holders = self.holders.take();
        self.selections.clear();
        self.share.update(|machine, _| {
            machine.unlock_for_restoration();
            for name in holders.values() {
                machine.set_serial(name, false);
            }
        });
        self.tally.borrow_mut().reset();
        self.cache.remove_below(self.id, i64::MAX);
        self.share.check_existence();
    }
}

impl LogStore {
    fn definition(&self) -> Arc<QueueDefinition> {
        Arc::clone(&self.definition.borrow())
    }

    /// Adds a holder, and returns its name in the state machine.
    fn register(&self, holder: HolderId, arguments: &Table) -> Arc<str> {
        let name: Arc<str> = format!("{}.{}", self.id, holder.0).into();
        self.holders.borrow_mut().insert(holder, Arc::clone(&name));
        if is_serial(&self.definition(), arguments) {
            self.share.update(|machine, _| machine.set_serial(&name, true));
        }
        name
    }

    fn check_open(&self) -> Result<(), StoreError> {
        if self.is_closed() { Err(StoreError::Unavailable) } else { Ok(()) }
    }

    fn has_demand(&self) -> bool {
        self.demand_from.get() != NO_DEMAND
    }

    /// Returns the number of ready messages, including the ones that wait for their group. It is too high only if the
    /// log has gaps that are not counted yet.
    fn ready_messages(&self) -> u64 {
        let visible_end = self.share.horizon().visible_end;
        let depth = self.share.machine().depth(visible_end);
        (depth.ready + depth.blocked).min(self.tally.borrow().messages_max(visible_end))
    }

    /// Prepares for the messages of a holder within `offsets` to become ready again.
    fn note_return(&self, name: &str, offsets: Range<i64>) {
        let visible_end = self.share.horizon().visible_end;
        self.share.update(|machine, _| machine.set_back(visible_end));
        let (machine, mut tally) = (self.share.machine(), self.tally.borrow_mut());
        if machine.held_count(name) > 0 && machine.held_offsets(name, offsets.clone()).next().is_some() {
            self.demand_from.set(self.demand_from.get().max(offsets.end));
            if self.selections.has_searches() {
                for (range, level) in machine.held_ranges(name, offsets.clone()) {
                    self.selections.note_returned(level, range);
                }
            }
            tally.note_returned(machine.held_offsets(name, offsets));
        }
    }

    /// Makes the searches and the tally examine the messages whose redelivery delay has ended. The owner of the
    /// share-partition runs that timer, so this must precede each use of them.
    fn follow_backoffs(&self) {
        if self.is_closed.get() || !self.share.machine().has_ended_backoffs() {
            return;
        }
        for (offsets, level) in self.share.update(|machine, _| machine.take_ended_backoffs()) {
            self.selections.note_returned(level, offsets.clone());
            self.tally.borrow_mut().note_returned(offsets);
        }
    }

    fn wake_dead_letters(&self) {
        if self.share.machine().has_new_dead_letters() {
            self.has_dead_letters.notify_all();
        }
    }
}

/// Returns whether a new queue on an existing topic starts at the end of its log.
fn skips_backlog(queue: &QueueDefinition, partition: i32) -> bool {
    if let Some(Direction::ToMqtt { partitions_from_end }) = queue.rule.as_ref().map(|rule| rule.direction) {
        return (partition as u32) < partitions_from_end;
    }
    let start = queue.arguments.get("x-stream-offset").and_then(wire::amqp::Value::as_str);
    matches!(queue.storage, QueueStorage::Source(_)) && start == Some("next")
}
