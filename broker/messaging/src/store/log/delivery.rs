//! Hands ready messages to holders, and shows them to administrators.

use broker_metadata::messaging::queue::{QueueDefinition, QueueType};
use broker_metrics::activity::Traffic;
use broker_queue::{Acquisition, Claim, DeadReason, Horizon, Queue};
use wire::amqp::Value;

use super::LogStore;
use super::chunk::{Chunk, Slot};
use super::reading::{Progress, ReadHint};
use crate::limits::{CATCH_UP_TIMEOUT, PEEK_BYTES_MAX, RECORDS_PER_STEP};
use crate::store::selection::{DELIVERY_COUNT, set_delivery_count};
use crate::store::{HolderId, StoreError, StoredMessage, TakeLimits};

impl LogStore {
    /// Implements [`Store::take`](crate::store::Store::take). It never waits once it has acquired a message, so it is
    /// cancel-safe.
    pub(super) async fn take_messages(
        &self,
        holder: HolderId,
        limits: TakeLimits,
    ) -> Result<Vec<StoredMessage>, StoreError> {
        // A `basic.get` must not overtake the overflow that a requeue or a new policy has caused.
        if self.has_length_limit() && !self.has_demand() {
            self.catch_up_briefly().await;
        }
        let (started, records_max) = (reactor::now(), (limits.messages_max as usize).min(RECORDS_PER_STEP));
        let hint = ReadHint { client: limits.client, records: records_max as u64 };
        let Some(name) = self.holders.borrow().get(&holder).cloned() else { return Ok(Vec::new()) };
        self.restore_groups().await?;
        self.take_offer(&name);
        let mut acquisition =
            self.share.update(|machine, now_ms| machine.begin(&name, records_max as u64, false, now_ms));
        let (mut chunk, mut first, now_ms) = loop {
            // A priority queue with a long backlog delivers from the part that it has seen.
            let next_step = |machine: &Queue, horizon| {
                let scans_ahead = started.elapsed() < CATCH_UP_TIMEOUT;
                machine.next_step(&acquisition, Horizon { scans_ahead, ..horizon })
            };
            let found = self.find(hint, next_step).await?;
            let Some((chunk, slot)) = found.filter(|_| self.holders.borrow().contains_key(&holder)) else {
                return Ok(Vec::new());
            };
            let now_ms = self.now_ms();
            if !self.is_expired(&slot, now_ms) {
                break (chunk, slot, now_ms);
            }
            self.give_up(&slot, DeadReason::Expired);
            reactor::yield_if_needed().await;
        };

        let (queue, has_counts) = (self.definition(), self.selections.has_counts(holder));
        let horizon = Horizon { scans_ahead: false, ..self.share.horizon() };
        let (mut messages, mut bytes, mut blocked) = (Vec::new(), 0, 0);
        loop {
            // The state machine names no further record of its backlog once too many are blocked.
            let is_blocked = first.group.is_some()
                && self.share.update(|machine, _| self.claim(machine, &name, &first, true)) != Claim::Granted;
            blocked += usize::from(is_blocked);
            let slots = chunk.slots_from(first.offset);
            let slots = &slots[..slots.len().min(if is_blocked { 0 } else { records_max - messages.len() })];
            let end = self.end_of_run(slots, bytes, limits.bytes_max, now_ms).unwrap_or(first.offset);
            let acquired = self.share.update(|machine, now_ms| {
                machine.acquire(&mut acquisition, horizon, first.offset, first.offset..end, &[], now_ms)
            });
            messages.reserve(acquired as usize);
            let mut tally = self.tally.borrow_mut();
            for range in acquisition.ranges.drain(..) {
                for slot in &chunk.slots_from(range.offsets.start)[..range.offsets.count()] {
                    tally.remove(slot);
                    bytes += slot.record_bytes as usize;
                    messages.push(self.stored_message(
                        &chunk,
                        slot,
                        range.delivery_count - 1,
                        &queue,
                        has_counts,
                    ));
                }
            }
            drop(tally);
            self.take_offer(&name);
            match self.follow_to_next(&acquisition, horizon) {
                Progress::Found(next_chunk, slot)
                    if acquired > 0 || (is_blocked && blocked < RECORDS_PER_STEP) =>
                {
                    (chunk, first) = (next_chunk, slot);
                }
                _ => break,
            }
        }
        self.mark_returned(&mut messages, has_counts);
        self.release_chunks();
        self.share.partition().traffic.add(Traffic { bytes_out: bytes as u64, ..Traffic::default() });
        Ok(messages)
    }

    /// Takes the steps to the next record of an acquisition, as far as they need no read.
    fn follow_to_next(&self, acquisition: &Acquisition, horizon: Horizon) -> Progress {
        let follow = || {
            let step = self.share.machine().next_step(acquisition, horizon);
            self.follow(step)
        };
        // A scan is usually followed by a delivery from the same chunk.
        match follow() {
            Progress::Advanced => follow(),
            progress => progress,
        }
    }

    /// Returns the end of the longest run of `slots`, from the first one on, that may be acquired together after `bytes`
    /// of other records. A record of a message group needs its own claim, so it starts a run.
    fn end_of_run(&self, slots: &[Slot], bytes: usize, bytes_max: usize, now_ms: i64) -> Option<i64> {
        let (mut end, mut run_bytes) = (None, bytes);
        for slot in slots {
            run_bytes += slot.record_bytes as usize;
            let fits = run_bytes <= bytes_max || (bytes == 0 && end.is_none());
            let continues = end.is_none_or(|end| slot.offset == end && slot.group.is_none());
            if !continues || !fits || self.is_expired(slot, now_ms) {
                break;
            }
            end = Some(slot.offset + 1);
        }
        end
    }

    /// Implements [`Store::peek`](crate::store::Store::peek).
    pub(super) async fn peek_messages(&self, count: u32) -> Result<Vec<StoredMessage>, StoreError> {
        self.catch_up_briefly().await;
        let hint = ReadHint::own(count.into());
        self.find(hint, |machine, horizon| machine.next_step_ahead(horizon, count.into())).await?;
        let records: Vec<_> = self.share.machine().ready_records().take(count as usize).collect();
        let (queue, mut messages, mut bytes) = (self.definition(), Vec::new(), 0);
        for (offset, deliveries) in records {
            let chunk = self.chunk_at(offset, hint).await?;
            if let Some(slot) = chunk.slot(offset).filter(|slot| !self.is_expired(slot, self.now_ms())) {
                let stored = self.stored_message(&chunk, slot, deliveries, &queue, false);
                messages.push(StoredMessage { message: stored.message.detached(), ..stored });
                bytes += slot.record_bytes as usize;
            }
            if bytes >= PEEK_BYTES_MAX {
                break;
            }
            reactor::yield_if_needed().await;
        }
        self.mark_returned(&mut messages, false);
        Ok(messages)
    }

    /// Marks the messages as redelivered whose earlier deliveries were all uncounted. Their count is 0, unless the
    /// queue's rules show returns in it.
    pub(super) fn mark_returned(&self, messages: &mut [StoredMessage], has_counts: bool) {
        let machine = self.share.machine();
        for stored in messages.iter_mut().filter(|it| !it.is_redelivered && machine.was_returned(it.offset)) {
            stored.is_redelivered = true;
            if has_counts {
                let count = Value::Long(self.definition.borrow().rules().shows_returns_in_count.into());
                stored.message.edit_headers(|headers| headers.set(DELIVERY_COUNT, count));
            }
        }
    }

    fn stored_message(
        &self,
        chunk: &Chunk,
        slot: &Slot,
        earlier_deliveries: u16,
        queue: &QueueDefinition,
        has_counts: bool,
    ) -> StoredMessage {
        let mut message =
            chunk.message(slot, queue).annotated(self.share.machine().annotations().get(slot.offset));
        if has_counts || queue.kind == QueueType::Quorum {
            set_delivery_count(&mut message, earlier_deliveries);
        }
        StoredMessage { offset: slot.offset, is_redelivered: earlier_deliveries > 0, message }
    }
}
