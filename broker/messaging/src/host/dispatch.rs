//! The task of a host. It runs the jobs of subscriptions and serves consumers, one at a time, so reads from the store
//! never overlap. While the queue is idle, it sleeps without a timer.

use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use broker_metadata::messaging::jms;
use broker_metadata::messaging::queue::QueueType;
use futures_util::future::select;
use reactor::Instant;
use reactor::sync::Permit;
use wire::amqp::ReplyCode;

use super::queue::{Host, Job, Subscriber, holder_arguments};
use super::session::Responder;
use super::store_failure;
use crate::consume::endpoint;
use crate::consume::protocol::{Event, Reply, Subscribe, Wanted, weight};
use crate::consume::retry::describe;
use crate::limits::{HOST_RETRY_PAUSE_MAX, TAKE_BYTES_MAX};
use crate::store::append::wait_confirmed_visible;
use crate::store::{HolderId, Settlement, Store, StoreError, StoredMessage, TakeLimits};
use crate::{Messaging, declare};

/// The number of consecutive reads without a result after which the task pauses. A store may find nothing although it
/// has reported messages, for example while it skips records that a filter excludes.
const EMPTY_READS_MAX: u32 = 64;
const EMPTY_READS_PAUSE: Duration = Duration::from_millis(10);
/// The number of reads whose messages a new consumer may receive in one batch.
const FIRST_TURN_READS_MAX: u32 = 8;
/// The shortest time between two searches for deliveries that have timed out.
const TIMEOUT_CHECK_INTERVAL: Duration = Duration::from_millis(250);

struct Dispatcher<'a> {
    messaging: &'a Rc<Messaging>,
    host: &'a Rc<Host>,
    store: &'a dyn Store,
    started: Instant,
    empty_reads: u32,
    /// The cancellations and closes that are confirmed once it is decided whether they delete the queue.
    departures: Vec<Responder>,
    /// The drains of the consumers for which the store may still have messages.
    drains: BTreeMap<HolderId, Responder>,
}

/// Serves a loaded host until it or its store closes.
pub(super) async fn run(messaging: &Rc<Messaging>, host: &Rc<Host>, store: &dyn Store) {
    let mut dispatcher = Dispatcher {
        messaging,
        host,
        store,
        started: reactor::now(),
        empty_reads: 0,
        departures: Vec::new(),
        drains: BTreeMap::new(),
    };
    while !host.is_closed() {
        // A drain starts after the jobs that preceded it, which may requeue messages.
        let drains = std::mem::take(&mut host.state.borrow_mut().new_drains);
        dispatcher.run_jobs().await;
        if !drains.is_empty() && wait_confirmed_visible(store).await.is_ok() {
            dispatcher.drains.extend(drains);
        }
        dispatcher.close_timed_out();
        host.state.borrow_mut().expire_leases();
        host.save_roster(store);
        dispatcher.delete_if_unused().await;
        dispatcher.departures.drain(..).for_each(|responder| responder.respond(Reply::Done));
        host.update_demand();
        if let Some((request, stored)) = host.pause_request.take().zip(store.recoverable()) {
            Box::pin(host.stay_paused(stored, request)).await;
            continue;
        }
        let is_idle = !dispatcher.serve_next().await;
        dispatcher.report_unused_reservations(is_idle);
        dispatcher.finish_drains();
        if is_idle {
            dispatcher.sleep(None).await;
        } else if dispatcher.empty_reads >= EMPTY_READS_MAX {
            dispatcher.empty_reads = 0;
            dispatcher.report_unused_reservations(true);
            dispatcher.sleep(Some(reactor::now() + EMPTY_READS_PAUSE)).await;
        }
        reactor::yield_if_needed().await;
    }
}

impl Dispatcher<'_> {
    /// Runs the jobs that are waiting. Later ones run after the next turn, so that they cannot starve consumers.
    async fn run_jobs(&mut self) {
        let count = self.host.state.borrow().jobs.len();
        for _ in 0..count {
            let next = self.host.state.borrow_mut().jobs.pop_front();
            let Some((holder, job)) = next else { return };
            match job {
                Job::Subscribe(subscribe, responder) => {
                    Box::pin(self.subscribe(holder, *subscribe, responder)).await;
                }
                Job::Take(wanted, responder) => self.get(holder, wanted, responder).await,
                Job::Pause => {
                    let mut state = self.host.state.borrow_mut();
                    state.schedule.pause(holder);
                    state.send(holder, Event::Paused);
                }
                Job::Cancel(responder) => {
                    self.host.state.borrow_mut().cancel(holder);
                    self.departures.push(responder);
                }
                Job::Close(responder) => {
                    self.remove(holder);
                    self.departures.extend(responder);
                }
                Job::Disconnect(responder) => {
                    if responder.is_none() {
                        self.wait_for_lease(holder);
                    }
                    self.remove(holder);
                    self.departures.extend(responder);
                    self.host.state.borrow_mut().lifetime.expect_resubscriptions(reactor::now());
                }
                Job::Unblock(permit) => {
                    self.host.state.borrow_mut().schedule.set_blocked(holder, false);
                    if !self.awaits_redelivery() {
                        self.serve(holder, permit).await;
                    }
                }
            }
            reactor::yield_if_needed().await;
        }
    }

    async fn subscribe(&self, holder: HolderId, subscribe: Subscribe, responder: Responder) {
        let (consumer, queue) = (&subscribe.consumer, self.host.queue());
        let (is_classic, is_single) =
            (queue.kind == QueueType::Classic, queue.settings.has_single_active_consumer);
        // As in RabbitMQ, only classic queues have exclusive consumers.
        let is_exclusive = is_classic && consumer.as_ref().is_some_and(|consumer| consumer.is_exclusive);
        let is_in_use = {
            let state = self.host.state.borrow();
            state.exclusive_consumer.is_some()
                || (is_exclusive && (is_single || state.schedule.consumer_count() > 0))
        };
        if consumer.is_some() && is_in_use {
            return responder
                .reject(ReplyCode::AccessRefused.because(format!("{} in exclusive use", describe(&queue))));
        }
        let arguments = holder_arguments(consumer.as_ref());
        // The start of a stream and a time to live of 0 depend on which messages precede the consumer.
        if wait_confirmed_visible(self.store).await.is_err() {
            return;
        }
        let added = self.store.add_holder(holder, &arguments).await;
        if self.host.is_closed() {
            return;
        }
        if let Err(exception) = added {
            return responder.reject(exception);
        }
        {
            let mut state = self.host.state.borrow_mut();
            if subscribe.is_resumed {
                state.lifetime.expect_resubscriptions(self.started);
            }
            state.add_subscriber(holder, &responder.session, subscribe);
            state.schedule.set_selecting(holder, self.store.is_selecting(holder));
            state.claim_exclusive_use(holder);
            assert!(!is_exclusive || state.schedule.consumer_count() == 1, "an exclusive consumer is alone");
        }
        self.confirm(holder, responder);
    }

    /// Confirms a subscription once the next host would know of it. Its gateway requests no message before that.
    fn confirm(&self, holder: HolderId, responder: Responder) {
        let reply = Reply::Subscribed { instance: self.host.instance, position: self.store.position(holder) };
        self.host.save_roster(self.store);
        let version = self.host.state.borrow().roster.saved_version;
        if self.host.state.borrow().roster.committed_version == version {
            return responder.respond(reply);
        }
        let host = Rc::clone(self.host);
        endpoint::spawn("host-roster", async move {
            if let Some(store) = host.store()
                && store.commit().await.is_ok()
            {
                let roster = &mut host.state.borrow_mut().roster;
                roster.committed_version = roster.committed_version.max(version);
                responder.respond(reply);
            }
        })
        .detach();
    }

    /// Suspends the deliveries if a subscription whose session has ended has the active sole consumer, which may still
    /// be working.
    fn wait_for_lease(&self, holder: HolderId) {
        let mut state = self.host.state.borrow_mut();
        let active = state
            .subscribers
            .get(&holder)
            .filter(|it| it.is_sole(&state.queue) && state.schedule.is_active(holder));
        if let Some(renewed) = active.map(|it| it.session.last_contact.get()) {
            state.suspend(self.messaging, renewed);
        }
    }

    async fn get(&self, holder: HolderId, wanted: Option<Wanted>, responder: Responder) {
        self.host.state.borrow_mut().lifetime.used(reactor::now());
        if wait_confirmed_visible(self.store).await.is_err() {
            return;
        }
        let mut messages = Vec::new();
        for _ in 0..EMPTY_READS_MAX {
            match self.take(holder, wanted.unwrap_or(Wanted::Next(1)), TAKE_BYTES_MAX).await {
                Ok(taken) => messages = taken,
                Err(StoreError::Unavailable | StoreError::Deleted) => return,
                Err(error) => return responder.reject(store_failure(&self.host.queue(), error)),
            }
            if !messages.is_empty()
                || matches!(wanted, Some(Wanted::At(_)))
                || !self.store.has_messages(holder)
            {
                break;
            }
            reactor::yield_if_needed().await;
        }
        let ready = self.store.depth().ready;
        responder.respond(match wanted {
            Some(_) => Reply::Taken(messages, ready),
            None => Reply::Got(messages.pop().map(Box::new), ready),
        });
    }

    /// Ends a subscription, and requeues its messages.
    fn remove(&self, holder: HolderId) -> Option<Subscriber> {
        let subscriber = self.host.state.borrow_mut().remove_subscriber(holder)?;
        self.host.update_demand();
        self.store.remove_holder(holder);
        Some(subscriber)
    }

    /// Returns whether the whole queue waits for a redelivery, so that no message overtakes one that has failed.
    fn awaits_redelivery(&self) -> bool {
        self.host.rules.waits_for_redelivery
            && self.host.state.borrow().schedule.is_single_active()
            && self.store.depth().in_backoff > 0
    }

    /// Gives the next consumer its turn. Returns `false` if none can be served.
    async fn serve_next(&mut self) -> bool {
        if self.awaits_redelivery() {
            return false;
        }
        let (holder, permit) = {
            let state = &mut *self.host.state.borrow_mut();
            let next =
                state.schedule.next(|holder| self.store.has_messages(holder), || self.store.depth().ready);
            let Some((holder, subscriber)) = next.and_then(|it| Some((it, state.subscribers.get(&it)?)))
            else {
                return false;
            };
            let window = &subscriber.session.window;
            let Some(permit) = window.try_acquire(TAKE_BYTES_MAX as u64) else {
                // Consumers in other sessions are served meanwhile.
                state.schedule.set_blocked(holder, true);
                let (room, host) = (window.acquire(TAKE_BYTES_MAX as u64), Rc::clone(self.host));
                endpoint::spawn("host-window", async move { host.push(holder, Job::Unblock(room.await)) })
                    .detach();
                return true;
            };
            (holder, permit)
        };
        self.serve(holder, permit).await;
        true
    }

    async fn serve(&mut self, holder: HolderId, mut permit: Permit) {
        let ready = || self.store.depth().ready;
        let turn = self.host.state.borrow_mut().schedule.start_turn(holder, ready);
        let Some((messages_max, bytes_max)) = turn else { return };
        let examined = self.store.examined();
        let Ok(messages) = self.take_turn(holder, messages_max, bytes_max.min(TAKE_BYTES_MAX)).await else {
            // The other consumers of a stream may be at offsets that can be read.
            self.host.state.borrow_mut().schedule.end_turn(holder, 0, 0);
            self.empty_reads = EMPTY_READS_MAX;
            return;
        };
        if messages.is_empty() {
            self.empty_reads += u32::from(self.store.examined() == examined);
            // The consumer keeps its place if the queue is empty, but must not hold up the others otherwise.
            if self.store.has_messages(holder) {
                self.host.state.borrow_mut().schedule.end_turn(holder, 0, 0);
            } else {
                self.host.state.borrow_mut().schedule.pass(holder);
            }
            return;
        }
        self.empty_reads = 0;
        let bytes: usize = messages.iter().map(|stored| weight(&stored.message)).sum();
        permit.reduce_to(permit.count().min(bytes as u64));
        let mut state = self.host.state.borrow_mut();
        state.schedule.end_turn(holder, messages.len() as u32, bytes);
        self.store.set_credit(state.schedule.credit());
        if let Some(Subscriber { session, id, .. }) = state.subscribers.get(&holder) {
            session.endpoint.send_with_permit(Event::Deliver(*id, messages), Some(permit));
        }
        // The gateway asks again unless this delivery uses up the credit, so a backlog collects no stale drains.
        if self.drains.contains_key(&holder) && self.store.has_messages(holder) {
            self.drains.remove(&holder);
        }
    }

    /// Replies to the drains of the consumers that have nothing more to receive.
    fn finish_drains(&mut self) {
        if self.drains.is_empty() || self.host.is_closed() {
            return;
        }
        let (state, store) = (self.host.state.borrow(), self.store);
        let is_consumer = |holder| state.subscribers.get(&holder).is_some_and(|it| it.consumer.is_some());
        self.drains.retain(|holder, _| is_consumer(*holder));
        let is_waiting = self.awaits_redelivery();
        let is_done = |holder| is_waiting || state.schedule.is_standby(holder) || !store.has_messages(holder);
        for (_, responder) in self.drains.extract_if(.., |holder, _| is_done(*holder)) {
            responder.respond(Reply::Done);
        }
    }

    /// Takes the messages for one turn of a consumer.
    ///
    /// The store ends a batch where it would have to read from the log. The first turn of a consumer continues past
    /// that point, because RabbitMQ delivers a short backlog at once: a client that cancels after the first message
    /// still receives the others.
    async fn take_turn(
        &self,
        holder: HolderId,
        messages_max: u32,
        bytes_max: usize,
    ) -> Result<Vec<StoredMessage>, StoreError> {
        let mut messages = self.take(holder, Wanted::Next(messages_max), bytes_max).await?;
        let is_first_turn = !messages.is_empty()
            && (self.host.state.borrow_mut().subscribers.get_mut(&holder))
                .is_some_and(|subscriber| std::mem::take(&mut subscriber.is_new));
        if !is_first_turn {
            return Ok(messages);
        }
        for _ in 1..FIRST_TURN_READS_MAX {
            let bytes: usize = messages.iter().map(|stored| weight(&stored.message)).sum();
            let room = messages_max.saturating_sub(messages.len() as u32);
            if room == 0 || bytes >= bytes_max || !self.store.has_messages(holder) {
                break;
            }
            let Ok(more) = self.take(holder, Wanted::Next(room), bytes_max - bytes).await else { break };
            messages.extend(more);
        }
        Ok(messages)
    }

    /// Takes messages from the store, and starts their consumer timeout.
    async fn take(
        &self,
        holder: HolderId,
        wanted: Wanted,
        bytes_max: usize,
    ) -> Result<Vec<StoredMessage>, StoreError> {
        let client = self.host.state.borrow().subscribers.get(&holder).ok_or(StoreError::Unavailable)?.client;
        let taking = match wanted {
            Wanted::Next(messages_max) => {
                self.store.take(holder, TakeLimits { messages_max, bytes_max, client })
            }
            Wanted::At(offset) => self.store.take_at(holder, offset, client),
        };
        let mut messages = taking.await?;
        let mut state = self.host.state.borrow_mut();
        if !state.subscribers.contains_key(&holder) {
            return Err(StoreError::Unavailable);
        }
        state.mark_uncertain(&mut messages);
        state.add_deliveries(holder, messages.len() as u64, messages.iter().map(|message| message.offset));
        Ok(messages)
    }

    fn report_unused_reservations(&self, is_idle: bool) {
        let mut state = self.host.state.borrow_mut();
        while let Some(holder) = state.schedule.next_unused_reservation(is_idle) {
            state.send(holder, Event::Idle);
        }
    }

    /// Ends the subscriptions with a delivery that has exceeded the consumer timeout.
    fn close_timed_out(&self) {
        if self.host.state.borrow().timeout_check.is_none_or(|check| check > reactor::now()) {
            return;
        }
        let now = reactor::now();
        let earliest =
            |(holder, it): (&HolderId, &Subscriber)| Some((*holder, *it.deadlines.values().min()?));
        let (expired, pending): (Vec<_>, Vec<_>) = self
            .host
            .state
            .borrow()
            .subscribers
            .iter()
            .filter_map(earliest)
            .partition(|(_, due)| *due <= now);
        let next = pending.iter().map(|(_, due)| *due).min();
        self.host.state.borrow_mut().timeout_check = next.map(|due| due.max(now + TIMEOUT_CHECK_INTERVAL));
        for Subscriber { session, id, .. } in
            expired.into_iter().filter_map(|(holder, _)| self.time_out(holder))
        {
            session.subscriptions.borrow_mut().remove(&id);
            session.endpoint.send(Event::TimedOut(id));
        }
    }

    /// Like [`Self::remove`], but first counts the oldest delivery as failed if the queue's rules blame it.
    fn time_out(&self, holder: HolderId) -> Option<Subscriber> {
        let oldest = {
            let state = self.host.state.borrow();
            let deadlines = &state.subscribers.get(&holder)?.deadlines;
            deadlines.iter().min_by_key(|(_, due)| **due).map(|(offset, _)| *offset)
        };
        if let Some(offset) = oldest.filter(|_| self.host.rules.blames_oldest_delivery) {
            self.host.settle(holder, offset..offset + 1, Settlement::Requeue);
        }
        self.remove(holder)
    }

    /// Deletes the queue if it is due. New subscriptions wait meanwhile, and then find that it is gone.
    async fn delete_if_unused(&self) {
        if self.host.is_closed()
            || self.host.state.borrow().deletion_deadline().is_none_or(|due| due > reactor::now())
        {
            return;
        }
        let is_protected = self.messaging.context.shard.image().keeps_queue(&self.host.queue());
        if is_protected || self.store.has_paused_backlog() || self.host.intents.has_unfinished() {
            return self.host.state.borrow_mut().lifetime.keep_until(reactor::now() + HOST_RETRY_PAUSE_MAX);
        }
        if self.is_needed_for_dead_letters() {
            return self.host.state.borrow_mut().lifetime.used(reactor::now());
        }
        self.host.state.borrow_mut().is_deleting = true;
        if Box::pin(declare::delete_unused_queue(self.messaging, &self.host.queue())).await.is_ok() {
            self.host.close(StoreError::Deleted);
        } else {
            let mut state = self.host.state.borrow_mut();
            state.is_deleting = false;
            state.lifetime.keep_until(reactor::now() + HOST_RETRY_PAUSE_MAX);
        }
    }

    /// Returns whether the queue is a default dead-letter queue that has messages or a source, and no expiry of its own.
    fn is_needed_for_dead_letters(&self) -> bool {
        let queue = self.host.queue();
        let source = jms::source_of(&queue.name).filter(|_| queue.settings.expires_ms.is_none());
        source.is_some_and(|source| {
            let depth = self.store.depth();
            depth.ready + depth.unacknowledged + depth.dead_letters_waiting > 0
                || self.messaging.topology().queue(&queue.vhost, source).is_some()
        })
    }

    /// Waits for a job, credit, a change in the store, or the next deadline.
    async fn sleep(&self, until: Option<Instant>) {
        let deadline = {
            let state = self.host.state.borrow();
            if self.host.is_closed() || !state.jobs.is_empty() {
                return;
            }
            [
                until,
                state.timeout_check,
                state.deletion_deadline(),
                state.suspended_until,
                state.roster.next_removal,
            ]
            .into_iter()
            .flatten()
            .min()
        };
        let woken = select(self.host.wake.notified(), self.store.changed());
        self.host.is_asleep.set(true);
        match deadline {
            Some(deadline) => drop(select(woken, pin!(reactor::sleep_until(deadline))).await),
            None => drop(woken.await),
        }
        self.host.is_asleep.set(false);
        self.messaging.hosts.mark_changed(self.host.part);
    }
}
