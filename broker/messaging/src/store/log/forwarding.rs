//! Passes the dead letters of a stored queue, or the due messages of a delay queue, to the forwarder.
//!
//! A record stays unfinished in the share-partition until its targets have stored it, so a failover can duplicate it but
//! not lose it. The rest of the queue continues meanwhile.

use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use broker_metadata::messaging::queue::QueueDefinition;
use broker_queue::DeadReason;
use futures_util::future::select;
use reactor::resource::ClientKey;
use wire::amqp::Table;
use wire::kafka::reserved_headers;

use super::LogStore;
use super::reading::ReadHint;
use crate::dead_letter::{self, DeathReason};
use crate::limits::{BATCH_BYTES_MAX, STORE_RETRY_DELAY};
use crate::publish::forwarder::{self, Forwarding, Load, Source};
use crate::publish::rules::to_mqtt::{self, RuleSource};
use crate::store::{HolderId, Settlement, Store as _, StoreError, StoreFuture, TakeLimits};
use crate::{Message, Messaging};

/// The only holder of a delay queue.
const HOLDER: HolderId = HolderId(u64::MAX);

/// Forwards messages for as long as the future is polled.
pub(super) async fn run(messaging: &Rc<Messaging>, store: &Rc<LogStore>) {
    if store.definition().rule.is_some() {
        let (queue, partition) = (store.definition(), store.share.partition().id.index);
        return Box::pin(to_mqtt::run(messaging, store.clone(), queue, partition)).await;
    }
    store.forwarding.restore(&store.driver_state().forwarding);
    let save = |checkpoint| store.set_checkpoint(checkpoint);
    select(pin!(push_messages(messaging, store)), pin!(store.forwarding.save_checkpoints(save))).await;
}

async fn push_messages(messaging: &Rc<Messaging>, store: &Rc<LogStore>) {
    let source: Rc<dyn Source> = store.clone();
    let push = |offsets| forwarder::push(messaging, &source, offsets);
    if store.definition().is_delay_queue {
        return Box::pin(take_due_messages(store, push)).await;
    }
    store.share.update(|machine, _| machine.watch_dead_letters());
    loop {
        while !store.share.machine().has_new_dead_letters() {
            store.has_dead_letters.notified().await;
        }
        // The next store of the share-partition must get the remaining ones.
        if store.is_closed() {
            return;
        }
        for offsets in store.share.update(|machine, _| machine.take_new_dead_letters()) {
            push(offsets);
            reactor::yield_if_needed().await;
        }
    }
}

/// Takes the messages of an `x-delayed-message` exchange, which its delay queue hides until they are due.
async fn take_due_messages(store: &LogStore, push: impl Fn(Range<i64>)) {
    if store.add_holder(HOLDER, &Table::default()).await.is_err() {
        return;
    }
    store.set_has_demand(true);
    let limits =
        TakeLimits { messages_max: u32::MAX, bytes_max: BATCH_BYTES_MAX, client: ClientKey::UNKNOWN };
    while !store.is_closed() {
        let changed = store.changed();
        if !store.has_messages(HOLDER) {
            changed.await;
            continue;
        }
        match store.take(HOLDER, limits).await {
            Ok(due) => due.iter().for_each(|stored| push(stored.offset..stored.offset + 1)),
            Err(_) => reactor::sleep(STORE_RETRY_DELAY).await,
        }
        store.forwarding.routed().await;
        reactor::yield_now().await;
    }
}

impl LogStore {
    /// Sets the progress of the forwarded messages from which the next host continues.
    pub(super) fn set_checkpoint(&self, checkpoint: Vec<u8>) {
        if !self.is_closed() && checkpoint != self.driver_state().forwarding {
            self.change_driver_state(|state| state.forwarding = checkpoint);
        }
    }

    /// Returns the number of messages that a delay queue still hides, and 0 for any other queue.
    pub(super) fn delayed_messages(&self) -> u64 {
        self.timers.as_ref().map_or(0, |timers| timers.stats().pending)
    }

    async fn read_forwarded(&self, offset: i64) -> Result<Option<Message>, StoreError> {
        self.check_open()?;
        // After a failover, the last stable offset can be below records that the previous host marked as dead.
        if offset >= self.share.horizon().visible_end {
            return Err(StoreError::Unavailable);
        }
        let (chunk, queue) = (self.chunk_at(offset, ReadHint::own(1)).await?, self.definition());
        let Some(mut message) = chunk.slot(offset).map(|slot| chunk.message(slot, &queue)) else {
            return Ok(None);
        };
        if !queue.is_delay_queue {
            let message = message.annotated(self.share.machine().annotations().get(offset));
            let letter = self.share.machine().dead_letters_within(offset..offset + 1).next();
            return Ok(
                letter.map(|letter| dead_letter::convert(message, &queue, death_reason(letter.reason)))
            );
        }
        if queue.holds_system_delays() {
            message.remove_header(reserved_headers::DELIVER_AT);
        } else if let Some(delay_ms) = message.delay_ms() {
            // As in RabbitMQ, the negative value shows consumers the delay, and keeps it from applying again.
            message.edit_headers(|headers| headers.set(reserved_headers::DELAY, -delay_ms));
        }
        Ok(Some(Message { forwarded: message.forwarded.or(Some(0)), ..message }))
    }
}

impl Source for LogStore {
    fn definition(&self) -> Arc<QueueDefinition> {
        Arc::clone(&self.definition.borrow())
    }

    fn forwarding(&self) -> &Forwarding {
        &self.forwarding
    }

    fn read(&self, offset: i64) -> StoreFuture<'_, Option<Message>> {
        Box::pin(self.read_forwarded(offset))
    }

    fn finish(&self, offsets: Range<i64>) {
        if self.definition.borrow().is_delay_queue {
            self.settle(HOLDER, offsets, Settlement::Acknowledge);
        } else if !self.is_closed() {
            self.share.update(|machine, _| machine.finish_dead_letters(offsets));
        }
    }

    fn ready(&self) -> Load {
        Load { messages: self.ready_messages(), body_bytes: self.tally.borrow().body_bytes }
    }

    fn has_ended(&self) -> bool {
        self.is_closed()
    }
}

impl RuleSource for LogStore {
    fn unfinished(&self) -> Range<i64> {
        let start = self.share.machine().first_ready_offset();
        start..self.share.horizon().visible_end
    }

    fn read_first(&self, offsets: Range<i64>) -> StoreFuture<'_, (Option<Message>, i64)> {
        Box::pin(async move {
            self.check_open()?;
            let chunk =
                self.chunk_at(offsets.start, ReadHint::own(offsets.end.abs_diff(offsets.start))).await?;
            let slot = chunk.slot(offsets.start).filter(|slot| !self.is_expired(slot, self.now_ms()));
            let next =
                chunk.slots_from(offsets.start + 1).first().map_or(chunk.offsets.end, |slot| slot.offset);
            Ok((slot.map(|slot| chunk.message(slot, &self.definition.borrow())), next.min(offsets.end)))
        })
    }

    fn checkpoint(&self) -> Vec<u8> {
        self.driver_state().forwarding
    }
}

fn death_reason(reason: DeadReason) -> DeathReason {
    match reason {
        DeadReason::Rejected => DeathReason::Rejected,
        DeadReason::DeliveryLimit => DeathReason::DeliveryLimit,
        DeadReason::Expired => DeathReason::Expired,
        DeadReason::Overflow => DeathReason::MaxLength,
    }
}
