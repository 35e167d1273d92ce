//! A temporary queue: in memory, with overflow to disk.
//!
//! A publish never fails for lack of space. It waits while the shard moves its largest backlogs to disk, and a queue
//! whose backlog fits nowhere is evicted. The store has a timer only while the message at its head can expire, or
//! a message waits for its redelivery.
//!
//! | module | purpose |
//! |---|---|
//! | `list`, `runs` | the delivery state of each offset |
//! | `contents`, `entry` | the message at each offset, in memory or in a block on disk |
//! | `files` | writes and reads blocks |
//! | `overflow` | chooses the queues that move to disk, and applies their bounds |
//! | `eviction` | disconnects the subscribers of a queue that exceeds them |
//! | `producers` | recognizes repeated batches |
//! | `recent_ids` | recognizes messages that their publishers have sent again |

mod contents;
mod entry;
mod eviction;
mod files;
mod list;
pub(super) mod overflow;
mod producers;
mod recent_ids;
mod runs;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use broker_features::limits::MESSAGE_ID_BYTES;
use broker_ledger::{Budget, Charge, Owner, Pool};
use broker_metadata::messaging::queue::QueueDefinition;
use broker_metrics::discards::{Reason, Resource};
use bytes::Bytes;
use futures_util::future::{LocalBoxFuture, ready};
use reactor::resource::ClientKey;
use reactor::{Priority, Task, YieldBudget};
use wire::amqp::{Exception, Table};
use wire::kafka::ErrorCode;
use wire::kafka::record_batch::{BatchHeader, Batches, HEADER_LEN};
use wire::kafka::record_view::RecordViews;

use self::entry::Entry;
use self::eviction::Cause;
use self::files::{Extent, QueueFiles};
use self::list::{MessageList, View};
use self::producers::Producers;
use self::recent_ids::{BatchIds, RecentIds};
use super::selection::{self, Found, Request, Search, Searchable, Selections};
use super::signal::ChangeSignal;
use super::{
    AnnotationError, Browse, Depth, HolderId, Page, PagedOut, Settlement, Store, StoreCounters, StoreError,
    StoreFuture, StoredMessage, TakeLimits, annotations, is_serial,
};
use crate::dead_letter::{self, DeathReason};
use crate::limits::{
    ANNOTATIONS_SHARE, MEMORY_MESSAGES_PER_STEP, OVERFLOW_TRIM_READS_MAX, PEEK_BYTES_MAX,
    SHARED_BODY_BYTES_MIN, TEMPORARY_IDS_MAX, TEMPORARY_IDS_MIN,
};
use crate::publish::forwarder::{self, Forwarding, Load, Source};
use crate::topology::QueuePart;
use crate::transaction::protocol::Demand;
use crate::{DuplicateId, Message, Messaging};

/// The longest time for which a timer is set. A time to live can exceed the range of the clock.
const TIMER_MS_MAX: i64 = 24 * 60 * 60 * 1_000;

struct MemoryStore {
    this: Weak<Self>,
    messaging: Rc<Messaging>,
    queue: RefCell<Arc<QueueDefinition>>,
    list: RefCell<MessageList<Extent>>,
    selections: Rc<Selections>,
    files: Rc<QueueFiles>,
    /// The number of this store among the temporary stores of the shard.
    number: u64,
    /// The user who declared the queue, and is charged for its memory.
    owner: Owner,
    memory: RefCell<Charge>,
    producers: RefCell<Producers>,
    recent_ids: RefCell<RecentIds>,
    /// The memory of `recent_ids`, once there are any.
    ids_memory: RefCell<Option<Charge>>,
    /// The task that trims the head and ends redelivery delays, and the time at which it does.
    timer: Cell<Option<(i64, Task<()>)>>,
    forwarding: Forwarding,
    signal: ChangeSignal,
    is_closed: Cell<bool>,
    /// Whether the queue is being deleted because of its backlog, and discards messages until then.
    is_evicted: Cell<bool>,
}

pub(super) fn open(messaging: &Rc<Messaging>, queue: Arc<QueueDefinition>) -> Rc<dyn Store> {
    let list = MessageList::new(queue.settings.clone());
    let owner = messaging.temporary.declarers.borrow().get(&queue.id);
    Rc::<MemoryStore>::new_cyclic(|this| MemoryStore {
        this: Weak::clone(this),
        messaging: Rc::clone(messaging),
        selections: Selections::new(&messaging.context),
        files: QueueFiles::new(&messaging.temporary_stores.files, &queue.vhost),
        number: messaging.temporary_stores.register(this),
        queue: RefCell::new(queue),
        list: RefCell::new(list),
        memory: RefCell::new(messaging.pool(Budget::MessagingTemporary).empty_charge(&owner)),
        owner,
        producers: RefCell::default(),
        recent_ids: RefCell::default(),
        ids_memory: RefCell::default(),
        timer: Cell::new(None),
        forwarding: Forwarding::default(),
        signal: ChangeSignal::default(),
        is_closed: Cell::new(false),
        is_evicted: Cell::new(false),
    })
}

impl MemoryStore {
    /// Changes the list, and then does everything that can follow from a change.
    fn update<T>(&self, change: impl FnOnce(&mut MessageList<Extent>) -> T) -> T {
        self.messaging.hosts.mark_changed(QueuePart { queue: self.queue.borrow().id.0, partition: 0 });
        let mut list = self.list.borrow_mut();
        let ready_before = list.ready().totals.count;
        let result = change(&mut list);
        let now_ms = now_ms();
        let mut has_redeliveries = false;
        for (offsets, priority) in
            std::iter::from_fn(|| list.end_delay(now_ms)).take(MEMORY_MESSAGES_PER_STEP)
        {
            self.selections.note_returned(priority, offsets);
            has_redeliveries = true;
        }
        // A search waits for new messages even while others are ready.
        let is_awaited =
            ready_before == 0 || (list.ready().totals.count > ready_before && self.selections.has_searches());
        list.check_invariants();
        let trim_ms = list.trim(now_ms, MEMORY_MESSAGES_PER_STEP);
        if let Some(due_ms) = trim_ms.into_iter().chain(list.next_redelivery_ms()).min() {
            self.set_timer(due_ms);
        }
        // Any change may have offered a blocked message to the owner of its group.
        let has_groups = list.ready().has_blocked() || !list.unblocked.is_empty();
        for (offset, priority) in list.unblocked.drain(..) {
            self.selections.note_returned(priority, offset..offset + 1);
        }
        self.memory.borrow_mut().resize(list.own_bytes());
        if list.has_ready() && (is_awaited || has_redeliveries || has_groups) {
            self.signal.raise();
        }
        for (reason, count) in list.deaths.new_drops.drain(..) {
            self.count_discards(discard_reason(reason), count);
        }
        let new_letters = list.deaths.new_letters.clone();
        list.deaths.new_letters.start = new_letters.end;
        drop(list);
        if !new_letters.is_empty()
            && let Some(this) = self.this.upgrade()
        {
            forwarder::push(&self.messaging, &(this as Rc<dyn Source>), new_letters);
        }
        overflow::free_memory_if_full(&self.messaging);
        result
    }

    /// Makes the timer fire at `due_ms` or earlier. An early timer sets the next one.
    fn set_timer(&self, due_ms: i64) {
        match self.timer.take() {
            Some(timer) if timer.0 <= due_ms => return self.timer.set(Some(timer)),
            Some((_, task)) => task.cancel(),
            None => {}
        }
        let this = Weak::clone(&self.this);
        let fire = async move {
            reactor::sleep(Duration::from_millis((due_ms - now_ms()).clamp(0, TIMER_MS_MAX) as u64)).await;
            reactor::yield_if_needed().await;
            if let Some(this) = this.upgrade() {
                this.load_head_to_trim().await;
                this.timer.take();
                this.update(|_| ());
            }
        };
        self.timer.set(Some((due_ms, reactor::spawn(Priority::Latency, "queue-expiry", fire))));
    }

    /// Brings a message into memory, where it stays at least until the caller yields. A failure evicts the queue.
    async fn load(&self, offset: i64) {
        let Some(extent) = self.list.borrow().contents.location(offset).cloned() else { return };
        let memory = Box::pin(self.pool().charge(&self.owner, extent.len as usize)).await;
        let read = Box::pin(extent.read()).await;
        drop(memory);
        match read {
            Ok(block) => self.update(|list| list.contents.cache_block(block)),
            Err(error) => self.evict(Cause::ReadFailed(error.to_string())),
        }
    }

    /// Drops the loaded blocks if the memory is full, because reads could otherwise outpace the task that frees it.
    fn unload_if_full(&self) {
        if !self.pool().has_room() {
            self.update(|list| list.contents.clear_cache());
        }
    }

    /// Loads and trims the head if it is on disk and may have to be discarded. Returns whether that was the case.
    async fn load_head_to_trim(&self) -> bool {
        let Some(offset) = self.list.borrow().head_to_trim() else { return false };
        self.load(offset).await;
        self.unload_if_full();
        true
    }

    /// Returns a message from memory or disk, unless it is removed in the meantime.
    async fn message(&self, offset: i64) -> Option<Message> {
        self.load(offset).await;
        let message = self.list.borrow().contents.get(offset).map(|entry| entry.message.clone());
        self.unload_if_full();
        Some(message?.annotated(self.list.borrow().contents.annotations.get(offset)))
    }

    /// Copies the messages out of an uncompressed batch. A shared body is charged to the first queue that has it.
    async fn decode(&self, batch: Bytes) -> Option<(BatchHeader, Vec<Entry>, BatchIds)> {
        let batch = Batches::new(batch).next()?.ok()?;
        let (queue, now_ms) = (Arc::clone(&self.queue.borrow()), now_ms());
        let (bodies, pool) = (&self.messaging.temporary_stores.bodies, self.pool());
        let share = |body: &[u8]| bodies.share(body, || Some(pool.force_charge(&self.owner, body.len())));
        let (mut entries, mut ids, mut budget) = (Vec::new(), Vec::new(), YieldBudget::every(64));
        for record in RecordViews::new(&batch.header, batch.bytes.get(HEADER_LEN..)?) {
            let record = record.ok()?;
            ids.extend(DuplicateId::of_record(&record).map(|id| (entries.len(), id)));
            let message = Message::from_record(&record, &batch.bytes, &queue);
            let shared = (message.body.len() >= SHARED_BODY_BYTES_MIN).then(|| share(&message.body));
            entries.push(Entry::new(message, shared, &queue, now_ms));
            budget.step().await;
        }
        Some((batch.header, entries, ids))
    }

    /// Adds the duplicate IDs of a stored batch. While memory is scarce, the queue keeps only an equal share of it.
    fn remember_ids(&self, ids: &BatchIds) {
        let (pool, mut len_max) = (self.messaging.pool(Budget::MessageIds), TEMPORARY_IDS_MAX);
        let mut recent = self.recent_ids.borrow_mut();
        let node = pool.fill();
        if pool.used() > pool.limit() / 2 && node.used > node.limit / 2 {
            let queues = self.messaging.temporary_stores.stores.borrow().len().max(1);
            len_max = (pool.limit() / 2 / MESSAGE_ID_BYTES / queues).clamp(TEMPORARY_IDS_MIN, len_max);
            let is_shortened = len_max < TEMPORARY_IDS_MAX && recent.len() + ids.len() > len_max;
            self.messaging.context.shard.metrics.dedup_windows_shortened.add(is_shortened.into());
        }
        recent.remember(ids, len_max);
        let mut memory = self.ids_memory.borrow_mut();
        memory.get_or_insert_with(|| pool.empty_charge(&self.owner)).resize(recent.len() * MESSAGE_ID_BYTES);
    }

    fn pool(&self) -> &Pool {
        self.messaging.pool(Budget::MessagingTemporary)
    }

    fn count_discards(&self, reason: Reason, messages: u64) {
        let queue = self.queue.borrow();
        self.messaging.context.shard.discards.count(
            reason,
            Resource::queue(&queue.vhost, &queue.name),
            messages,
        );
    }

    fn unless_closed<T>(&self, operation: impl FnOnce() -> T) -> Result<T, StoreError> {
        if self.is_closed.get() { Err(StoreError::Deleted) } else { Ok(operation()) }
    }
}

impl Store for MemoryStore {
    fn append(&self, batch: Bytes, _client: ClientKey, _may_ack_early: bool) -> StoreFuture<'_, ()> {
        Box::pin(async move {
            self.pool().wait_for_room().await;
            let dead = self.forwarding.waiting_ahead_of(&batch, &self.queue.borrow());
            let (header, mut entries, ids) = self.decode(batch).await.ok_or(ErrorCode::CorruptMessage)?;
            if self.unless_closed(|| self.producers.borrow().is_duplicate(&header))?? {
                return Ok(());
            }
            if self.is_evicted.get() {
                self.producers.borrow_mut().record(&header);
                self.count_discards(Reason::SlowSubscriber, entries.len() as u64);
                return Ok(());
            }
            let duplicates = self.recent_ids.borrow().duplicates(&ids);
            if !duplicates.is_empty() {
                let mut indexes = 0..;
                entries.retain(|_| {
                    indexes.next().is_some_and(|index| duplicates.binary_search(&index).is_err())
                });
            }
            let accepts = self.list.borrow().admits(&entries, dead);
            if accepts < entries.len() {
                // The sender counts the duplicates before the first rejected message too.
                let accepts =
                    duplicates.iter().fold(accepts, |count, index| count + usize::from(*index <= count));
                return Err(StoreError::Full { accepts: accepts as u32 });
            }
            if !ids.is_empty() {
                self.remember_ids(&ids);
            }
            if !duplicates.is_empty() {
                self.count_discards(Reason::Duplicate, duplicates.len() as u64);
            }
            self.producers.borrow_mut().record(&header);
            self.update(|list| entries.into_iter().for_each(|entry| list.push(entry)));
            // A client may check the length as soon as it has the confirm.
            for _ in 0..OVERFLOW_TRIM_READS_MAX {
                if !self.load_head_to_trim().await {
                    break;
                }
            }
            Ok(())
        })
    }

    fn reserve(&self, _key: i64, demand: Demand) -> StoreFuture<'_, ()> {
        let (settings, depth) = (&self.queue.borrow().settings, self.depth());
        let waiting_bytes = if depth.ready > 0 { depth.bytes } else { 0 };
        let is_full = settings.length_max.is_some_and(|limit| depth.ready + demand.messages > limit)
            || settings.bytes_max.is_some_and(|limit| waiting_bytes + demand.body_bytes > limit);
        Box::pin(std::future::ready(if is_full { Err(StoreError::Full { accepts: 0 }) } else { Ok(()) }))
    }

    fn add_holder<'a>(
        &'a self,
        holder: HolderId,
        arguments: &'a Table,
    ) -> LocalBoxFuture<'a, Result<(), Exception>> {
        let (added, is_serial) =
            (self.selections.add(holder, arguments), is_serial(&self.queue.borrow(), arguments));
        self.list.borrow_mut().groups.set_serial(&holder, is_serial && added.is_ok());
        Box::pin(ready(added))
    }

    fn remove_holder(&self, holder: HolderId) {
        self.selections.remove(holder);
        let counts = self.queue.borrow().rules().counts_interruptions;
        self.settle(holder, 0..i64::MAX, if counts { Settlement::Requeue } else { Settlement::Interrupt });
        self.list.borrow_mut().groups.set_serial(&holder, false);
    }

    fn has_messages(&self, holder: HolderId) -> bool {
        let list = self.list.borrow();
        match self.selections.search_of(holder) {
            _ if list.has_offer(holder) => true,
            Some(shared) => shared.search.borrow_mut().candidate(&*list).is_some(),
            None => list.ready().first_available().is_some(),
        }
    }

    fn is_selecting(&self, holder: HolderId) -> bool {
        self.selections.search_of(holder).is_some()
    }

    fn examined(&self) -> u64 {
        self.selections.steps()
    }

    fn take(&self, holder: HolderId, limits: TakeLimits) -> StoreFuture<'_, Vec<StoredMessage>> {
        if let Some(selected) = self.selections.take(self, holder, limits) {
            return selected;
        }
        let TakeLimits { messages_max, bytes_max, .. } = limits;
        Box::pin(async move {
            loop {
                let take = || self.update(|list| list.take(holder, messages_max, bytes_max, now_ms()));
                let mut messages = self.unless_closed(take)?;
                for stored in
                    messages.iter_mut().filter(|it| it.is_redelivered && self.selections.has_counts(holder))
                {
                    let earlier = self.list.borrow().earlier_deliveries(holder, stored.offset);
                    selection::set_delivery_count(&mut stored.message, earlier);
                }
                self.unload_if_full();
                let head = self
                    .list
                    .borrow()
                    .ready()
                    .first_available()
                    .filter(|_| messages.is_empty() && messages_max > 0);
                let Some((offset, _)) = head else { return Ok(messages) };
                reactor::yield_if_needed().await;
                self.load(offset).await;
            }
        })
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
        if !settlement.is_final() && self.selections.has_searches() {
            for (range, priority) in self.list.borrow().held_ranges(holder, offsets.clone()) {
                self.selections.note_returned(priority, range);
            }
        }
        self.update(|list| list.settle(holder, offsets, settlement, now_ms()));
    }

    fn annotate(&self, holder: HolderId, offset: i64, added: &[u8]) -> Result<(), AnnotationError> {
        self.update(|list| {
            if list.held_ranges(holder, offset..offset + 1).next().is_some() {
                let current = &mut list.contents.annotations;
                let has_room = current.memory_bytes() < self.pool().limit() / ANNOTATIONS_SHARE;
                current.set(offset, &annotations::merge(current.get(offset), added, has_room)?);
            }
            Ok(())
        })
    }

    fn set_has_demand(&self, has_demand: bool) {
        if self.list.borrow().has_demand != has_demand {
            self.update(|list| list.has_demand = has_demand);
        }
    }

    fn set_credit(&self, messages: u64) {
        self.list.borrow_mut().credit = messages;
    }

    fn commit(&self) -> StoreFuture<'_, ()> {
        Box::pin(ready(Ok(())))
    }

    fn changed(&self) -> LocalBoxFuture<'_, ()> {
        self.signal.raised()
    }

    fn purge(&self) -> StoreFuture<'_, u64> {
        Box::pin(async {
            let purged = self.unless_closed(|| self.update(MessageList::purge))?;
            self.count_discards(Reason::Purged, purged);
            forwarder::purge(&self.messaging.context, self).await;
            Ok(purged)
        })
    }

    fn peek(&self, count: u32) -> StoreFuture<'_, Vec<StoredMessage>> {
        Box::pin(async move {
            let (mut messages, mut bytes, mut from) = (Vec::new(), 0, 0);
            while messages.len() < count as usize && bytes < PEEK_BYTES_MAX {
                let Some((offset, deliveries)) = self.list.borrow().ready().first_from(from) else {
                    break;
                };
                if let Some(message) = self.message(offset).await {
                    bytes += message.bytes();
                    messages.push(StoredMessage { offset, is_redelivered: deliveries > 0, message });
                }
                from = offset + 1;
            }
            self.unless_closed(|| messages)
        })
    }

    fn browse(&self, request: Browse, client: ClientKey) -> StoreFuture<'_, Page> {
        Box::pin(selection::browse(self, request, client))
    }

    fn has_paused_backlog(&self) -> bool {
        self.forwarding.has_paused_backlog()
    }

    fn depth(&self) -> Depth {
        self.list.borrow().depth()
    }

    fn oldest_age_ms(&self) -> LocalBoxFuture<'_, u64> {
        let arrived_ms = self.list.borrow().first_arrival_ms();
        Box::pin(ready(arrived_ms.map_or(0, |arrived_ms| now_ms().abs_diff(arrived_ms))))
    }

    fn oldest_ready(&self) -> LocalBoxFuture<'_, Option<Message>> {
        Box::pin(async {
            let (offset, _) = self.list.borrow().ready().head()?;
            self.message(offset).await
        })
    }

    fn paged_out(&self) -> PagedOut {
        if self.files.bytes() == 0 {
            return PagedOut::default();
        }
        let list = self.list.borrow();
        let (depth, (messages, bytes)) = (list.depth(), list.contents.unwritten());
        let all = depth.ready + depth.unacknowledged + depth.dead_letters_waiting;
        PagedOut { messages: all - messages, bytes: depth.bytes - bytes }
    }

    fn counters(&self) -> StoreCounters {
        self.list.borrow().counters
    }

    fn set_definition(&self, queue: Arc<QueueDefinition>) {
        let settings = queue.settings.clone();
        self.queue.replace(queue);
        self.update(|list| list.settings = settings);
    }

    fn is_closed(&self) -> bool {
        self.is_closed.get()
    }

    fn close(&self) {
        self.is_closed.set(true);
        self.selections.clear();
        self.update(MessageList::clear);
        if let Some((_, task)) = self.timer.take() {
            task.cancel();
        }
        self.signal.raise();
    }
}

impl Searchable for MemoryStore {
    fn search<'a>(&'a self, search: &'a RefCell<Search>, request: Request) -> StoreFuture<'a, Found> {
        Box::pin(async move {
            if let Some(holder) = request.holder.filter(|holder| self.list.borrow().has_offer(*holder)) {
                self.update(|list| list.take_offer(holder));
            }
            let next = search.borrow_mut().candidate(&*self.list.borrow());
            if let Some(next) = next {
                self.load(next.offset).await;
            }
            let step = || {
                self.update(|list| search.borrow_mut().step(&mut View { list, now_ms: now_ms() }, request))
            };
            let found = self.unless_closed(step);
            self.unload_if_full();
            found
        })
    }
}

impl Source for MemoryStore {
    fn definition(&self) -> Arc<QueueDefinition> {
        Arc::clone(&self.queue.borrow())
    }

    fn forwarding(&self) -> &Forwarding {
        &self.forwarding
    }

    fn read(&self, number: i64) -> StoreFuture<'_, Option<Message>> {
        Box::pin(async move {
            let Some((offset, reason)) = self.list.borrow().dead_letter(number) else { return Ok(None) };
            Ok(self
                .message(offset)
                .await
                .map(|message| dead_letter::convert(message, &self.definition(), reason)))
        })
    }

    fn finish(&self, numbers: Range<i64>) {
        self.update(|list| list.counters.dead_lettered += list.remove_dead_letters(numbers));
    }

    fn ready(&self) -> Load {
        let totals = self.list.borrow().ready().totals;
        Load { messages: totals.count, body_bytes: totals.body_bytes }
    }

    fn has_ended(&self) -> bool {
        self.is_closed.get()
    }
}

impl Drop for MemoryStore {
    fn drop(&mut self) {
        self.messaging.temporary_stores.stores.borrow_mut().remove(&self.number);
    }
}

fn discard_reason(reason: DeathReason) -> Reason {
    match reason {
        DeathReason::Rejected => Reason::Rejected,
        DeathReason::Expired => Reason::Expired,
        DeathReason::MaxLength => Reason::LengthLimit,
        DeathReason::DeliveryLimit => Reason::DeliveryLimit,
    }
}

/// Returns the monotonic time, which a change to the wall clock does not affect.
fn now_ms() -> i64 {
    (reactor::now().as_ns() / 1_000_000) as i64
}
