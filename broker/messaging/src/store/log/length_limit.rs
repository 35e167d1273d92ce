//! Appends batches, and enforces `x-max-length` and `x-max-length-bytes`.

use broker_metadata::messaging::queue::{Overflow, QueueSettings};
use broker_queue::{DeadReason, Queue};
use broker_server::append::local::APPEND_TIMEOUT;
use bytes::Bytes;
use reactor::Instant;
use reactor::resource::ClientKey;
use wire::kafka::ErrorCode;
use wire::kafka::record_batch::{Batch, HEADER_LEN, single_batch};
use wire::kafka::record_view::RecordViews;

use super::LogStore;
use super::reading::ReadHint;
use crate::limits::{CONSUMER_GRACE_PERIOD, RESERVATION_LIFETIME};
use crate::publish::forwarder::Load;
use crate::store::{Store as _, StoreError, append};
use crate::transaction::protocol::Demand;

/// The messages of a commit that a limit has admitted, and that have not arrived yet.
pub(super) struct Reservation {
    demand: Demand,
    since: Instant,
}

/// Returns whether a queue has a length limit at which it rejects new messages.
pub(crate) fn rejects_publishes(settings: &QueueSettings) -> bool {
    is_set(settings) && settings.overflow != Overflow::DropHead
}

/// Returns whether the fate of a new message depends on whether a consumer can take it at once.
pub(super) fn depends_on_consumers(settings: &QueueSettings) -> bool {
    is_set(settings) || settings.message_ttl_ms == Some(0)
}

/// Returns whether a queue has a length limit.
fn is_set(settings: &QueueSettings) -> bool {
    settings.length_max.is_some() || settings.bytes_max.is_some()
}

fn body_sizes(batch: &Batch) -> impl Iterator<Item = u64> {
    let records = RecordViews::new(&batch.header, &batch.bytes[HEADER_LEN..]).flatten();
    records.map(|record| record.value.map_or(0, <[u8]>::len) as u64)
}

impl LogStore {
    /// Implements [`Store::append`](crate::store::Store::append).
    pub(super) async fn append_within_limits(
        &self,
        batch: Bytes,
        client: ClientKey,
        may_ack_early: bool,
        reservation: Option<i64>,
    ) -> Result<(), StoreError> {
        self.wait_until_resumed().await?;
        let batch = single_batch(&batch).map_err(|_| ErrorCode::CorruptMessage)?;
        let mut admission = None;
        if rejects_publishes(&self.definition.borrow().settings) {
            let admitting = async {
                let permit = self.admission.acquire(1).await;
                if reservation.is_none() {
                    self.admit(&batch).await?;
                }
                Ok(permit)
            };
            let admitted = reactor::timeout(APPEND_TIMEOUT, admitting).await;
            admission = Some(admitted.unwrap_or(Err(StoreError::Unavailable))?);
        }
        let (records, bytes) = (batch.header.record_count.max(1) as usize, batch.bytes.len());
        // The permit stands in for the reservation from here on. A move can take that before the append has returned.
        if let Some(key) = reservation
            && let Some(Reservation { demand, .. }) = self.reservations.borrow_mut().get_mut(&key)
        {
            demand.messages = demand.messages.saturating_sub(records as u64);
            demand.body_bytes = demand.body_bytes.saturating_sub(body_sizes(&batch).sum());
        }
        let appended = append::append_to_partition(
            &self.context,
            self.share.partition(),
            batch.bytes,
            client,
            may_ack_early,
        )
        .await?;
        drop(admission);
        if !appended.is_duplicate {
            self.published.set(self.published.get() + records as u64);
            self.record_bytes.set(bytes / records);
        }
        // A client may check the length as soon as it has the confirm.
        if self.has_length_limit() || self.needs_tally() || self.current_ttl_ms() == 0 {
            self.catch_up_briefly().await;
        }
        Ok(())
    }

    /// Implements [`Store::reserve`](crate::store::Store::reserve).
    pub(super) async fn reserve_room(&self, key: i64, demand: Demand) -> Result<(), StoreError> {
        self.reservations.borrow_mut().remove(&key);
        let Some(average_bytes) = demand.body_bytes.checked_div(demand.messages) else { return Ok(()) };
        self.wait_until_resumed().await?;
        let _admission = self.admission.acquire(1).await;
        self.wait_for_appends().await?;
        let mut sizes = vec![average_bytes; demand.messages as usize];
        sizes[0] += demand.body_bytes % demand.messages;
        self.check_room(sizes, self.forwarding.waiting()).await?;
        self.reservations.borrow_mut().insert(key, Reservation { demand, since: reactor::now() });
        Ok(())
    }

    pub(super) fn has_length_limit(&self) -> bool {
        is_set(&self.definition.borrow().settings)
    }

    /// With `drop-head`, gives up the next messages until the counted ones are within the limits.
    pub(super) async fn drop_overflow(&self) -> Result<(), StoreError> {
        if !(self.has_length_limit() && self.drops_head()) {
            return Ok(());
        }
        self.wait_for_consumers(|| self.exceeds_limits(0, 0)).await?;
        // The consumers have credit for all messages, and only wait for a read, as after a move.
        let depth = self.share.machine().depth(0);
        if self.has_demand()
            && self.ready_messages() <= self.credit.get()
            && depth.blocked + depth.in_backoff == 0
        {
            return Ok(());
        }
        while self.exceeds_limits(0, 0) {
            match self.find(ReadHint::own(1), Queue::next_step_to_front).await? {
                Some((_, slot)) if self.exceeds_limits(0, 0) => self.give_up(&slot, DeadReason::Overflow),
                _ => break,
            }
            reactor::yield_if_needed().await;
        }
        Ok(())
    }

    fn drops_head(&self) -> bool {
        self.definition.borrow().settings.overflow == Overflow::DropHead
    }

    /// Waits until the consumers that a move has paused count again, if the fate of a message depends on them.
    async fn wait_until_resumed(&self) -> Result<(), StoreError> {
        while self.is_paused.get() && !self.is_closed() && depends_on_consumers(&self.definition().settings) {
            self.share.changed().notified().await;
        }
        self.check_open()
    }

    /// Waits for the earlier appends, which may have timed out and still be committed.
    async fn wait_for_appends(&self) -> Result<(), StoreError> {
        let partition = self.share.partition();
        let end = partition.log.end_offset().0;
        while partition.high_watermark() < end {
            self.check_open()?;
            self.share.changed().notified().await;
        }
        Ok(())
    }

    /// Checks that the limits admit a whole batch, or that the log already has it.
    async fn admit(&self, batch: &Batch) -> Result<(), StoreError> {
        self.wait_for_appends().await?;
        if self.share.partition().log.is_duplicate(&batch.header) {
            return Ok(());
        }
        let dead = self.forwarding.waiting_ahead_of(&batch.bytes, &self.definition());
        self.check_room(body_sizes(batch).collect(), dead).await
    }

    /// Checks that the limits admit messages with these body sizes, behind the `dead` letters and the reservations.
    async fn check_room(&self, sizes: Vec<u64>, dead: Load) -> Result<(), StoreError> {
        self.catch_up().await?;
        // The messages that wait for their redelivery are not in the tally, so their size is an estimate.
        let delayed = self.share.machine().depth(0).in_backoff;
        let (mut waiting, mut waiting_bytes) =
            (dead.messages + delayed, dead.body_bytes + delayed * self.record_bytes.get() as u64);
        self.reservations.borrow_mut().retain(|_, Reservation { demand, since }| {
            let is_valid = demand.messages > 0 && since.elapsed() < RESERVATION_LIFETIME;
            if is_valid {
                waiting += demand.messages;
                waiting_bytes += demand.body_bytes;
            }
            is_valid
        });
        let (messages, bytes) = (waiting + sizes.len() as u64, waiting_bytes + sizes.iter().sum::<u64>());
        self.wait_for_consumers(|| self.ready_messages() > 0 && self.exceeds_limits(messages, bytes)).await?;
        if !self.exceeds_limits(messages, bytes) {
            return Ok(());
        }
        // The first messages go straight to waiting consumers. As in RabbitMQ, each must still fit by itself.
        let credit = if self.ready_messages() == 0 { self.credit.get() } else { 0 };
        for (accepts, size) in (0..).zip(sizes) {
            if self.exceeds_limits(waiting + 1, waiting_bytes + size) {
                return Err(StoreError::Full { accepts });
            }
            if u64::from(accepts) >= credit {
                (waiting, waiting_bytes) = (waiting + 1, waiting_bytes + size);
            }
        }
        Ok(())
    }

    /// Returns whether the counted ready messages and the given further ones exceed a limit.
    fn exceeds_limits(&self, added_messages: u64, added_bytes: u64) -> bool {
        let (settings, tally) = (&self.definition.borrow().settings, self.tally.borrow());
        let messages = if self.needs_tally() { tally.messages } else { self.ready_messages() };
        settings.length_max.is_some_and(|limit| messages + added_messages > limit)
            || settings.bytes_max.is_some_and(|limit| tally.body_bytes + added_bytes > limit)
    }

    /// Lets waiting consumers take messages for as long as the queue is full. A message that a consumer can take on
    /// arrival does not count against the limits.
    async fn wait_for_consumers(&self, is_full: impl Fn() -> bool) -> Result<(), StoreError> {
        loop {
            let mut was_paused = self.is_paused.get();
            let waiting = async {
                // Consumers cannot take the messages that wait for their group.
                while self.has_demand()
                    && !self.is_closed()
                    && is_full()
                    && self.ready_messages() > self.share.machine().depth(0).blocked
                {
                    self.share.changed().notified().await;
                    was_paused |= self.is_paused.get();
                }
            };
            // The pause for a move does not count against the consumers.
            if reactor::timeout(CONSUMER_GRACE_PERIOD, waiting).await.is_ok() || !was_paused {
                return self.check_open();
            }
        }
    }
}
