//! The background work of a store: counting, expiry and overflow.
//!
//! One task per store does it after each change, and when the oldest message expires. An idle store has no timer.

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use broker_features::queue::coalesced;
use broker_queue::{DeadReason, Horizon, Queue, Step};
use futures_util::future::select;

use super::chunk::Slot;
use super::reading::ReadHint;
use super::{LogStore, expired, forwarding};
use crate::Messaging;
use crate::limits::{
    CATCH_UP_TIMEOUT, DRAINED_STORE_MAINTENANCE_PAUSE, EXPIRY_TIMER_MAX, STORE_MAINTENANCE_PAUSE,
    STORE_RETRY_DELAY,
};
use crate::store::{Store as _, StoreError};

/// Runs the background work of a store until it closes.
pub(super) async fn run(messaging: Rc<Messaging>, store: Rc<LogStore>) {
    select(pin!(store.maintain(&messaging)), pin!(forwarding::run(&messaging, &store))).await;
    store.close();
}

impl LogStore {
    /// Like [`Self::catch_up`], but leaves the rest to the maintenance task after a second or an error.
    pub(super) async fn catch_up_briefly(&self) {
        let _ = reactor::timeout(CATCH_UP_TIMEOUT, self.catch_up()).await;
    }

    /// Counts the new messages, and gives up the expired and the overflowing ones. Returns the time until the oldest
    /// message expires, if it does. Calls may overlap, and are cancel-safe.
    pub(super) async fn catch_up(&self) -> Result<Option<Duration>, StoreError> {
        self.check_open()?;
        // After a load, a priority queue does not know which records are finished until it has scanned them.
        if self.share.machine().needs_records() {
            self.find(ReadHint::BULK, |machine, horizon| machine.next_step_ahead(horizon, u64::MAX)).await?;
        }
        while self.extend_tally().await? {
            reactor::yield_if_needed().await;
        }
        self.drop_overflow().await?;
        let alive = self.expire_head().await?;
        self.release_chunks();
        Ok(alive)
    }

    /// Removes a ready record from the queue, for its dead letter or for good.
    pub(super) fn give_up(&self, slot: &Slot, reason: DeadReason) {
        self.follow_backoffs();
        if self.share.update(|machine, _| self.give_up_in(machine, slot, reason)) {
            self.tally.borrow_mut().remove(slot);
            self.wake_dead_letters();
        }
    }

    pub(super) fn is_expired(&self, slot: &Slot, now_ms: i64) -> bool {
        self.is_expired_in(&self.share.machine(), slot, now_ms)
    }

    /// Like [`Self::is_expired`], for a caller that has borrowed the state machine.
    pub(super) fn is_expired_in(&self, machine: &Queue, slot: &Slot, now_ms: i64) -> bool {
        let ttl_ms = || machine.ttl_ms_at(slot.offset).unwrap_or_else(|| self.current_ttl_ms());
        slot.offset < self.demand_from.get() && slot.expiry_ms(ttl_ms()) <= now_ms
    }

    /// Returns the time against which records expire. Like retention, it does not follow a jump of the clock.
    pub(super) fn now_ms(&self) -> i64 {
        self.share.partition().log.age_clock().now_for_records().0
    }

    async fn maintain(&self, messaging: &Messaging) {
        while !self.is_closed() {
            let changed = self.changed();
            // The box keeps the task of an idle queue small.
            let work = Box::pin(async {
                let delay = self.catch_up().await;
                self.trim_expired(messaging).await.and(delay)
            });
            let delay = work.await.unwrap_or(Some(STORE_RETRY_DELAY));
            self.wake_dead_letters();
            // A busy queue changes all the time, and its consumers do most of this work anyway.
            let pause = delay.map_or(STORE_MAINTENANCE_PAUSE, |delay| delay.min(STORE_MAINTENANCE_PAUSE));
            let resume_at = reactor::now() + pause;
            // Nothing expires while consumers are waiting, so that pause needs no wake-up of its own.
            if delay.is_none() && self.has_demand() && !self.has_length_limit() && !self.needs_tally() {
                let _ = reactor::timeout(
                    coalesced(DRAINED_STORE_MAINTENANCE_PAUSE),
                    self.demand_ended.notified(),
                )
                .await;
            }
            reactor::sleep_until(resume_at).await;
            match delay {
                Some(delay) => drop(reactor::timeout(delay.saturating_sub(pause), changed).await),
                None => changed.await,
            }
        }
    }

    /// Expires the next messages to be delivered, as RabbitMQ does, and also the oldest ones, which priorities could
    /// otherwise keep forever. Returns the time until another one expires.
    async fn expire_head(&self) -> Result<Option<Duration>, StoreError> {
        let next = self.expire_from(&self.front, Queue::next_step_to_front).await?;
        let oldest = self.expire_from(&self.head, Queue::next_step_to_head).await?;
        let mut kept = None;
        if self.definition().is_dead_letter_queue() {
            kept = self.expire_from(&self.oldest_expired, expired::next_step).await?;
        }
        Ok([next, oldest, kept].into_iter().flatten().min())
    }

    /// Expires the messages that `next_step` leads to, up to the first that is alive, and keeps that one in `last_read`.
    /// Returns the time until it expires.
    async fn expire_from(
        &self,
        last_read: &Cell<Option<Slot>>,
        next_step: fn(&Queue, Horizon) -> Step,
    ) -> Result<Option<Duration>, StoreError> {
        // A waiting consumer is about to take the head, and checks it then.
        while !self.has_demand() {
            let step = next_step(&self.share.machine(), self.share.horizon());
            let head = match last_read.get().filter(|head| step == Step::Deliver(head.offset)) {
                Some(head) => Some(head),
                None => self.find(ReadHint::own(1), next_step).await?.map(|(_, slot)| slot),
            };
            self.check_open()?;
            last_read.set(head);
            let Some(head) = head else { break };
            let now_ms = self.now_ms();
            if !self.is_expired(&head, now_ms) {
                let expiry_ms =
                    Some(head.expiry_ms(self.ttl_ms_at(head.offset))).filter(|at_ms| *at_ms < i64::MAX);
                let alive = |at_ms: i64| Duration::from_millis((at_ms - now_ms).max(1) as u64);
                return Ok(expiry_ms.map(|at_ms| alive(at_ms).min(EXPIRY_TIMER_MAX)));
            }
            self.give_up(&head, DeadReason::Expired);
            reactor::yield_if_needed().await;
        }
        Ok(None)
    }
}
