//! A temporary queue, in memory.
//!
//! Each message is copied out of its batch, and counts against the memory limits of its queue and its shard until it is
//! acknowledged, dropped or dead-lettered. The store has a timer only while the message at its head can expire, and
//! another task only while dead letters are waiting.

mod list;
mod producers;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use broker_ledger::{Budget, Charge};
use broker_metadata::messaging::queue::QueueDefinition;
use bytes::Bytes;
use futures_util::future::{LocalBoxFuture, ready};
use reactor::resource::ClientKey;
use reactor::{Priority, Task, YieldBudget};
use wire::amqp::{Exception, Table, Value};
use wire::kafka::ErrorCode;
use wire::kafka::record_batch::{BatchHeader, Batches, HEADER_LEN};
use wire::kafka::record_view::RecordViews;

use self::list::{Entry, MessageList};
use self::producers::Producers;
use super::signal::ChangeSignal;
use super::{
    Depth, HolderId, Settlement, Store, StoreCounters, StoreError, StoreFuture, StoredMessage, TakeLimits,
};
use crate::declare::{self, DELETE_WHEN_FULL};
use crate::limits::{LARGEST_MESSAGE_BYTES, MEMORY_MESSAGES_PER_STEP, MEMORY_QUEUE_BYTES_MAX};
use crate::publish::forwarder::{self, Forwarding, Load, Source};
use crate::{Message, Messaging, dead_letter};

/// The longest time for which a timer is set. A time to live can exceed the range of the clock.
const TIMER_MS_MAX: i64 = 24 * 60 * 60 * 1_000;

struct MemoryStore {
    this: Weak<Self>,
    messaging: Rc<Messaging>,
    queue: RefCell<Arc<QueueDefinition>>,
    list: RefCell<MessageList>,
    /// The memory of `list`, for which the user who declared the queue is charged.
    memory: RefCell<Charge>,
    producers: RefCell<Producers>,
    /// The task that trims the head, and the time at which it does.
    timer: Cell<Option<(i64, Task<()>)>>,
    forwarding: Forwarding,
    signal: ChangeSignal,
    is_closed: Cell<bool>,
    /// Whether the queue is being deleted because of [`DELETE_WHEN_FULL`], and discards messages until then.
    is_evicted: Cell<bool>,
}

pub(super) fn open(messaging: &Rc<Messaging>, queue: Arc<QueueDefinition>) -> Rc<dyn Store> {
    let mut list = MessageList::default();
    list.settings = queue.settings.clone();
    let owner = messaging.temporary.declarers.borrow().get(&queue.id);
    Rc::<MemoryStore>::new_cyclic(|this| MemoryStore {
        this: Weak::clone(this),
        messaging: Rc::clone(messaging),
        queue: RefCell::new(queue),
        list: RefCell::new(list),
        memory: RefCell::new(messaging.pool(Budget::AmqpTemporary).empty_charge(&owner)),
        producers: RefCell::default(),
        timer: Cell::new(None),
        forwarding: Forwarding::default(),
        signal: ChangeSignal::default(),
        is_closed: Cell::new(false),
        is_evicted: Cell::new(false),
    })
}

impl MemoryStore {
    /// Changes the list, and then does everything that can follow from a change.
    fn update<T>(&self, change: impl FnOnce(&mut MessageList) -> T) -> T {
        let mut list = self.list.borrow_mut();
        let had_ready = list.has_ready();
        let result = change(&mut list);
        list.check_invariants();
        if let Some(due_ms) = list.trim(now_ms(), MEMORY_MESSAGES_PER_STEP) {
            self.set_timer(due_ms);
        }
        self.memory.borrow_mut().resize(list.retained_bytes());
        if let Some(numbers) = list.take_new_dead_letters()
            && let Some(this) = self.this.upgrade()
        {
            forwarder::push(&self.messaging, &(this as Rc<dyn Source>), numbers);
        }
        if list.has_ready() && !had_ready {
            self.signal.raise();
        }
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
                this.timer.take();
                this.update(|_| ());
            }
        };
        self.timer.set(Some((due_ms, reactor::spawn(Priority::Latency, "queue-expiry", fire))));
    }

    /// Copies the messages out of an uncompressed batch.
    async fn decode(&self, batch: Bytes) -> Option<(BatchHeader, Vec<Entry>)> {
        let batch = Batches::new(batch).next()?.ok()?;
        let (queue, now_ms) = (Arc::clone(&self.queue.borrow()), now_ms());
        let (mut entries, mut budget) = (Vec::new(), YieldBudget::every(64));
        for record in RecordViews::new(&batch.header, batch.bytes.get(HEADER_LEN..)?) {
            entries.push(Entry::new(
                &Message::from_record(&record.ok()?, &batch.bytes, &queue),
                &queue,
                now_ms,
            ));
            budget.step().await;
        }
        Some((batch.header, entries))
    }

    /// Returns the memory for further messages. A queue leaves half of the budget to others, but an empty one has room
    /// for the largest message.
    fn free_bytes(&self) -> usize {
        let memory = self.memory.borrow();
        let queue_bytes_max = MEMORY_QUEUE_BYTES_MAX.min(memory.pool().limit() / 2);
        let in_queue = match memory.bytes() {
            0 => queue_bytes_max.max(LARGEST_MESSAGE_BYTES),
            used => queue_bytes_max.saturating_sub(used),
        };
        in_queue.min(memory.pool().free())
    }

    /// Applies [`DELETE_WHEN_FULL`]. A backlog may be at most half of the shard's free memory, so that the largest
    /// backlogs go first, while there is still space for the queues whose consumers keep up.
    fn must_evict(&self, entries: &[Entry]) -> bool {
        let (list, shard_free_bytes) = (self.list.borrow(), self.memory.borrow().pool().free());
        self.queue.borrow().arguments.get(DELETE_WHEN_FULL) == Some(&Value::Boolean(true))
            && (list.retained_bytes() > shard_free_bytes / 2
                || list.admits(entries, self.free_bytes()) < list.admits(entries, usize::MAX))
    }

    fn evict(&self) {
        if !self.is_evicted.replace(true) {
            self.update(MessageList::clear);
            let (messaging, queue) = (Rc::clone(&self.messaging), Arc::clone(&self.queue.borrow()));
            let delete = async move { declare::delete_unused_queue(&messaging, &queue).await };
            reactor::spawn(Priority::Latency, "queue-eviction", delete).detach();
        }
    }

    fn unless_closed<T>(&self, operation: impl FnOnce() -> T) -> Result<T, StoreError> {
        if self.is_closed.get() { Err(StoreError::Deleted) } else { Ok(operation()) }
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
        let letter = self.list.borrow().dead_letters.get(&number).cloned();
        Box::pin(ready(Ok(
            letter.map(|(message, reason)| dead_letter::convert(message, &self.definition(), reason))
        )))
    }

    fn finish(&self, numbers: Range<i64>) {
        self.update(|list| list.finish_dead_letters(numbers));
    }

    fn ready(&self) -> Load {
        self.list.borrow().ready_load()
    }

    fn has_ended(&self) -> bool {
        self.is_closed.get()
    }
}

impl Store for MemoryStore {
    fn append(&self, batch: Bytes, _client: ClientKey) -> StoreFuture<'_, ()> {
        Box::pin(async move {
            let (header, entries) = self.decode(batch).await.ok_or(ErrorCode::CorruptMessage)?;
            if self.unless_closed(|| self.producers.borrow().is_duplicate(&header))?? {
                return Ok(());
            }
            self.list.borrow_mut().waiting = self.forwarding.waiting();
            if self.is_evicted.get() || self.must_evict(&entries) {
                self.evict();
                return Ok(());
            }
            let accepts = self.list.borrow().admits(&entries, self.free_bytes());
            if accepts < entries.len() {
                return Err(StoreError::Full { accepts: accepts as u32 });
            }
            self.producers.borrow_mut().record(&header);
            self.update(|list| entries.into_iter().for_each(|entry| list.push(entry)));
            Ok(())
        })
    }

    fn add_holder<'a>(&'a self, _: HolderId, _: &'a Table) -> LocalBoxFuture<'a, Result<(), Exception>> {
        Box::pin(ready(Ok(())))
    }

    fn remove_holder(&self, holder: HolderId) {
        self.settle(holder, 0..i64::MAX, Settlement::Requeue);
    }

    fn has_messages(&self, _holder: HolderId) -> bool {
        self.list.borrow().has_ready()
    }

    fn take(&self, holder: HolderId, limits: TakeLimits) -> StoreFuture<'_, Vec<StoredMessage>> {
        let take =
            move |list: &mut MessageList| list.take(holder, limits.messages_max, limits.bytes_max, now_ms());
        Box::pin(async move { self.unless_closed(|| self.update(take)) })
    }

    fn settle(&self, holder: HolderId, offsets: Range<i64>, settlement: Settlement) {
        self.update(|list| list.settle(holder, offsets, settlement));
    }

    fn set_has_demand(&self, has_demand: bool) {
        if self.list.borrow().has_demand != has_demand {
            self.update(|list| list.has_demand = has_demand);
        }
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
            forwarder::purge(&self.messaging.context, self).await;
            Ok(purged)
        })
    }

    fn peek(&self, count: u32) -> StoreFuture<'_, Vec<StoredMessage>> {
        Box::pin(async move { self.unless_closed(|| self.list.borrow().peek(count)) })
    }

    fn depth(&self) -> Depth {
        self.list.borrow().depth()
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
        self.update(MessageList::clear);
        if let Some((_, task)) = self.timer.take() {
            task.cancel();
        }
        self.signal.raise();
    }
}

/// Returns the monotonic time, which a change to the wall clock does not affect.
fn now_ms() -> i64 {
    (reactor::now().as_ns() / 1_000_000) as i64
}
