//! The state of one host, and the operations that take effect without waiting for its task.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use broker_config::ids::ShardAddress;
use broker_features::queue::stall::{Activity, Stall};
use broker_metadata::messaging::arguments::PIPELINES;
use broker_metadata::messaging::queue::{QueueDefinition, QueueType};
use broker_metadata::messaging::settings::DeliveryRules;
use broker_metrics::queues::QueueEvents;
use broker_server::rpc::Message as _;
use reactor::Instant;
use reactor::resource::ClientKey;
use reactor::sync::{Notify, Permit};
use wire::amqp::{Table, Value};

use super::attention::Watch;
use super::gauges::{Capacity, HeadTimestamp};
use super::intents::Intents;
use super::lifetime::{Lifetime, after_ms};
use super::roster::{Gateway, Roster, RosterTracker, SoleConsumer};
use super::schedule::{Schedule, Sharing};
use super::session::{Responder, Session};
use super::suspension::{PauseRequest, SuspendedHost};
use super::{ConsumerStatus, QueueStatus};
use crate::Messaging;
use crate::consume::protocol::{
    Annotated, Credit, Event, Identity, Settled, Subscribe, SubscriptionId, Wanted,
};
use crate::limits::{ORPHAN_CHECK_INTERVAL_MS, SOLE_CONSUMER_LEASE};
use crate::store::{HolderId, Settlement, Store, StoreCounters, StoreError, StoredMessage};
use crate::topology::{HostTerm, QueuePart};

/// One part of a queue on this shard, for one term and one store.
pub(super) struct Host {
    pub(super) part: QueuePart,
    pub(super) term: HostTerm,
    /// Distinguishes this host from earlier and later ones for the same part.
    pub(super) instance: u64,
    pub(super) rules: &'static DeliveryRules,
    pub(super) state: RefCell<State>,
    pub(super) intents: Intents,
    /// Wakes the host's task.
    pub(super) wake: Notify,
    /// Notified when a gateway has resumed.
    pub(super) resumed: Notify,
    store: OnceCell<Rc<dyn Store>>,
    /// Whether the store is recovered, so that requests may use it.
    is_loaded: Cell<bool>,
    /// The error for requests, once the host has closed.
    closed: Cell<Option<StoreError>>,
    /// Notified when the host has loaded or closed.
    phase_changed: Notify,
    has_demand: Cell<bool>,
    /// Whether the host's task waits for a change.
    pub(super) is_asleep: Cell<bool>,
    pub(super) pause_request: Cell<Option<PauseRequest>>,
    /// Whether the host is paused for a move, and has no delivery in flight.
    pub(super) is_paused: Cell<bool>,
    /// The counters of the store when it was opened, which an earlier host on this node has counted.
    pub(super) inherited_counters: Cell<StoreCounters>,
    pub(super) capacity: Cell<Capacity>,
    pub(super) head_timestamp: Cell<Option<HeadTimestamp>>,
    /// The highest value of each of the store's counters that the metrics have seen.
    pub(super) reported_events: Cell<QueueEvents>,
    /// The messages that were appended before the store was open, which it has therefore not counted.
    pub(super) published_while_loading: Cell<u64>,
    /// The number of messages that the store had when the host closed.
    pub(super) final_messages: Cell<u64>,
    /// When a consumer last acknowledged a message, or resumed at this host.
    pub(super) settled_at: Cell<Option<Instant>>,
}

pub(super) struct State {
    pub(super) queue: Arc<QueueDefinition>,
    pub(super) subscribers: BTreeMap<HolderId, Subscriber>,
    pub(super) schedule: Schedule,
    pub(super) lifetime: Lifetime,
    /// A subscription has at most a few jobs at a time, because its gateway waits for their results.
    pub(super) jobs: VecDeque<(HolderId, Job)>,
    /// The drains that the host's task has not seen yet. They are not jobs, because a gateway can replace one at any time.
    pub(super) new_drains: BTreeMap<HolderId, Responder>,
    pub(super) exclusive_consumer: Option<HolderId>,
    /// The earliest time at which a delivery may exceed the consumer timeout.
    pub(super) timeout_check: Option<Instant>,
    /// The consumer timeout that applies unless the queue has its own.
    default_timeout_ms: Option<i64>,
    pub(super) is_deleting: bool,
    pub(super) roster: RosterTracker,
    /// The gateways that have resumed, or `None` once the host accepts no more of them.
    pub(super) resumptions: Option<Vec<Resumption>>,
    /// The settlements of resumed subscriptions that arrived before the host had loaded.
    early_settlements: Vec<(HolderId, Settled)>,
    /// The annotations that belong to `early_settlements`.
    early_annotations: Vec<(HolderId, Annotated)>,
    /// The messages below this offset may have been delivered, whatever the store has recorded.
    pub(super) uncertain_end: i64,
    /// The end of the lease of an unreachable sole consumer. No consumer is served before it.
    pub(super) suspended_until: Option<Instant>,
    pub(super) watch: Watch,
}

/// The part of a gateway's resumption that waits for the store.
pub(super) struct Resumption {
    pub(super) gateway: ShardAddress,
    /// The leader epoch to whose log the offsets refer.
    pub(super) epoch: i32,
    pub(super) settlements: Vec<Settled>,
    pub(super) annotations: Vec<Annotated>,
    /// Each subscription with the offsets of its unsettled deliveries.
    pub(super) holders: Vec<(HolderId, Vec<Range<i64>>)>,
}

/// The host's side of a subscription.
pub(super) struct Subscriber {
    pub(super) session: Rc<Session>,
    pub(super) id: SubscriptionId,
    pub(super) client: ClientKey,
    /// `None` if it serves `basic.get`, or its consumer was canceled.
    pub(super) consumer: Option<ConsumerStatus>,
    /// Whether its consumer has not received a message yet.
    pub(super) is_new: bool,
    /// When each unsettled offset times out. It is empty unless the queue has a consumer timeout.
    pub(super) deadlines: BTreeMap<i64, Instant>,
    pub(super) identity: Identity,
    /// The number of its unsettled messages.
    pub(super) held: u64,
    /// Its settlements since the last search for stuck consumers.
    pub(super) settled: Activity,
    pub(super) stall: Stall,
    pub(super) subscribed_at: Instant,
    pub(super) acknowledged_at: Option<Instant>,
}

impl Subscriber {
    pub(super) fn gateway(&self) -> Gateway {
        Gateway { address: self.session.endpoint.peer, process: self.id.process() }
    }

    /// Returns whether it has an exclusive consumer, or a candidate for the single active one.
    pub(super) fn is_sole(&self, queue: &QueueDefinition) -> bool {
        self.consumer.as_ref().is_some_and(|consumer| consumer.is_sole(queue))
    }
}

/// Returns the arguments with which a store registers the holder of a subscription.
pub(super) fn holder_arguments(consumer: Option<&ConsumerStatus>) -> Table {
    match consumer {
        Some(consumer) => Table::decode(&consumer.arguments).unwrap_or_default(),
        // `basic.get` prefetches nothing, so its client has seen every message that it holds.
        None => Table::default().with(PIPELINES, true),
    }
}

/// Work for the host's task on behalf of one subscription.
pub(super) enum Job {
    Subscribe(Box<Subscribe>, Responder),
    Pause,
    /// Without a choice of messages, this is a `basic.get`.
    Take(Option<Wanted>, Responder),
    Cancel(Responder),
    Close(Option<Responder>),
    /// The session has ended, or the gateway is shutting down.
    Disconnect(Option<Responder>),
    /// The session has room again, which this permit reserves.
    Unblock(Permit),
}

impl Host {
    pub(super) fn new(
        queue: &Arc<QueueDefinition>,
        part: QueuePart,
        term: HostTerm,
        instance: u64,
        default_timeout_ms: Option<i64>,
    ) -> Self {
        let sharing = match queue.kind {
            QueueType::Stream => Sharing::Independent,
            _ if queue.settings.has_single_active_consumer => Sharing::SingleActive,
            _ => Sharing::Competing,
        };
        let mut lifetime = Lifetime::new(reactor::now());
        if term.epoch > 0 {
            lifetime.expect_resubscriptions(reactor::now());
        }
        let state = State {
            queue: Arc::clone(queue),
            subscribers: BTreeMap::new(),
            schedule: Schedule::new(sharing),
            lifetime,
            jobs: VecDeque::new(),
            new_drains: BTreeMap::new(),
            exclusive_consumer: None,
            timeout_check: None,
            default_timeout_ms,
            is_deleting: false,
            roster: RosterTracker::default(),
            resumptions: Some(Vec::new()),
            early_settlements: Vec::new(),
            early_annotations: Vec::new(),
            uncertain_end: i64::MIN,
            suspended_until: None,
            watch: Watch::default(),
        };
        Self {
            part,
            term,
            instance,
            rules: queue.rules(),
            state: RefCell::new(state),
            intents: Intents::default(),
            wake: Notify::new(),
            resumed: Notify::new(),
            store: OnceCell::new(),
            is_loaded: Cell::new(false),
            closed: Cell::new(None),
            phase_changed: Notify::new(),
            has_demand: Cell::new(false),
            is_asleep: Cell::new(false),
            pause_request: Cell::new(None),
            is_paused: Cell::new(false),
            inherited_counters: Cell::default(),
            capacity: Cell::new(Capacity::new(reactor::now())),
            head_timestamp: Cell::new(None),
            reported_events: Cell::default(),
            published_while_loading: Cell::new(0),
            final_messages: Cell::new(0),
            settled_at: Cell::new(None),
        }
    }

    pub(super) fn queue(&self) -> Arc<QueueDefinition> {
        Arc::clone(&self.state.borrow().queue)
    }

    /// Returns the store, if it is loaded and open.
    pub(super) fn store(&self) -> Option<Rc<dyn Store>> {
        self.store.get().filter(|_| self.is_loaded.get() && !self.is_closed()).cloned()
    }

    /// Waits until the store is loaded.
    pub(super) async fn loaded(&self) -> Result<Rc<dyn Store>, StoreError> {
        while !self.is_loaded.get() && !self.is_closed() {
            self.phase_changed.notified().await;
        }
        self.store().ok_or(self.closed.get().unwrap_or(StoreError::Unavailable))
    }

    /// Takes ownership of a store that is yet to be recovered. Fails, and closes it, if the host has closed.
    pub(super) fn set_store(&self, store: &Rc<dyn Store>) -> Result<(), StoreError> {
        assert!(self.store.set(Rc::clone(store)).is_ok(), "a host loads one store");
        self.inherited_counters.set(store.counters());
        super::metrics::take_increase(self, store.counters());
        self.closed.get().inspect(|_| store.close()).map_or(Ok(()), Err)
    }

    /// Opens the recovered store to requests.
    pub(super) fn finish_loading(&self) {
        self.is_loaded.set(true);
        self.settled_at.set((!self.state.borrow().subscribers.is_empty()).then(reactor::now));
        let annotations = std::mem::take(&mut self.state.borrow_mut().early_annotations);
        for (holder, annotated) in annotations {
            self.annotate(holder, annotated);
        }
        let settlements = std::mem::take(&mut self.state.borrow_mut().early_settlements);
        for (holder, Settled { offsets, settlement }) in settlements {
            self.settle(holder, offsets, settlement);
        }
        self.phase_changed.notify_all();
    }

    /// Passes the roster to the store, if it has changed and can be stored.
    pub(super) fn save_roster(&self, store: &dyn Store) {
        let mut state = self.state.borrow_mut();
        // A closed host has forgotten its consumers, and must not erase them.
        if !state.roster.is_saved()
            && let Some(stored) = store.recoverable()
            && !self.is_closed()
            && let Some(archive) = state.to_roster().to_archive()
        {
            stored.set_roster(archive.to_vec());
            state.roster.saved_version = state.roster.version;
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed.get().is_some() || self.store.get().is_some_and(|store| store.is_closed())
    }

    /// Closes the store, fails the pending jobs, and tells the gateways to look for the next host.
    pub(super) fn close(&self, reason: StoreError) {
        if self.closed.get().is_some() {
            return;
        }
        self.closed.set(Some(reason));
        self.pause_request.take();
        let is_moving = self.is_paused.get() && reason == StoreError::Unavailable;
        let suspended = is_moving.then(|| SuspendedHost::take_from(self));
        let (subscribers, jobs) = {
            let mut state = self.state.borrow_mut();
            state.new_drains.clear();
            (std::mem::take(&mut state.subscribers), std::mem::take(&mut state.jobs))
        };
        drop(jobs);
        for Subscriber { session, id, .. } in subscribers.into_values() {
            session.subscriptions.borrow_mut().remove(&id);
            session.endpoint.send(Event::Lost(id));
        }
        if let Some(store) = self.store.get() {
            let depth = store.depth();
            self.final_messages.set(depth.ready + depth.unacknowledged + depth.dead_letters_waiting);
            match store.recoverable().zip(suspended) {
                Some((stored, suspended)) => stored.suspend(suspended),
                None => store.close(),
            }
        }
        self.intents.close();
        self.phase_changed.notify_all();
        self.wake.notify_one();
    }

    /// Applies the current definition of the queue, if it has changed.
    pub(super) fn set_definition(&self, queue: &Arc<QueueDefinition>) {
        if Arc::ptr_eq(&self.state.borrow().queue, queue) {
            return;
        }
        self.state.borrow_mut().set_definition(queue);
        if let Some(store) = self.store.get().filter(|_| !self.is_closed()) {
            store.set_definition(Arc::clone(queue));
        }
        self.wake.notify_one();
    }

    /// Restarts the time of `x-expires`. Fails if it is too late, because the queue is being deleted.
    pub(super) fn record_use(&self) -> Result<(), StoreError> {
        let mut state = self.state.borrow_mut();
        state.lifetime.used(reactor::now());
        if state.is_deleting { Err(StoreError::Unavailable) } else { Ok(()) }
    }

    pub(super) fn status(&self) -> Option<QueueStatus> {
        let (store, state) = (self.store()?, self.state.borrow());
        let consumers = state.subscribers.iter().filter_map(|(holder, subscriber)| {
            Some(ConsumerStatus {
                is_active: state.schedule.is_active(*holder),
                unacknowledged: subscriber.held,
                since_acknowledgement_ms: subscriber
                    .acknowledged_at
                    .or((subscriber.held > 0).then_some(subscriber.subscribed_at))
                    .map(|at| at.elapsed().as_millis() as u64),
                ..subscriber.consumer.clone()?
            })
        });
        let mut counters = store.counters();
        counters.published += self.published_while_loading.get();
        Some(QueueStatus {
            depth: store.depth(),
            counters,
            paged_out: store.paged_out(),
            consumers: consumers.collect(),
        })
    }

    pub(super) fn push(&self, holder: HolderId, job: Job) {
        if self.closed.get().is_none() {
            self.state.borrow_mut().jobs.push_back((holder, job));
            self.wake.notify_one();
        }
    }

    pub(super) fn request_drain(&self, holder: HolderId, responder: Responder) {
        if self.closed.get().is_none() {
            self.state.borrow_mut().new_drains.insert(holder, responder);
            self.wake.notify_one();
        }
    }

    pub(super) fn add_credit(&self, holder: HolderId, credit: Credit) {
        self.state.borrow_mut().schedule.add_credit(holder, credit);
        // A queue that cannot load must not keep the prefetch that its consumer shares with other queues.
        if credit.is_reserved && !self.is_loaded.get() {
            self.state.borrow().send(holder, Event::Idle);
        }
        self.update_demand();
        self.wake.notify_one();
    }

    pub(super) fn settle(&self, holder: HolderId, offsets: Range<i64>, settlement: Settlement) {
        if !self.is_loaded.get() {
            return self.state.borrow_mut().early_settlements.push((holder, Settled { offsets, settlement }));
        }
        let Some(store) = self.store().filter(|_| !offsets.is_empty()) else { return };
        let (effect, count) = (self.effect_of(settlement), offsets.end.abs_diff(offsets.start));
        {
            let state = &mut *self.state.borrow_mut();
            let Some(subscriber) = state.subscribers.get_mut(&holder) else { return };
            while let Some((&offset, _)) = subscriber.deadlines.range(offsets.clone()).next() {
                subscriber.deadlines.remove(&offset);
            }
            subscriber.held = subscriber.held.saturating_sub(count);
            if effect != Settlement::Undelivered {
                // No settlement returns a message to a stream.
                let is_final = effect.is_final() || state.queue.kind == QueueType::Stream;
                subscriber.settled.has_finished |= is_final;
                subscriber.settled.has_returned |= !is_final;
            }
            if effect == Settlement::Acknowledge {
                subscriber.acknowledged_at = Some(reactor::now());
                self.settled_at.set(subscriber.acknowledged_at);
            }
            state.schedule.settled(holder, count);
        }
        store.settle(holder, offsets, effect);
        self.wake.notify_one();
    }

    /// Records that the consumer of a subscription has finished a message in another part.
    pub(super) fn note_progress(&self, holder: HolderId) {
        if let Some(subscriber) = self.state.borrow_mut().subscribers.get_mut(&holder) {
            subscriber.settled.has_finished = true;
        }
    }

    /// Returns the settlement that the store applies in place of a gateway's.
    pub(super) fn effect_of(&self, settlement: Settlement) -> Settlement {
        match settlement {
            Settlement::Reject if self.state.borrow().queue.settings.keeps_rejected => Settlement::Requeue,
            Settlement::Interrupt if self.rules.counts_interruptions => Settlement::Requeue,
            other => other,
        }
    }

    pub(super) fn annotate(&self, holder: HolderId, annotated: Annotated) {
        if !self.is_loaded.get() {
            return self.state.borrow_mut().early_annotations.push((holder, annotated));
        }
        if let Some(store) = self.store()
            && let Err(error) = store.annotate(holder, annotated.offset, &annotated.annotations)
            && let Some(Subscriber { session, id, .. }) = self.state.borrow().subscribers.get(&holder)
        {
            session.endpoint.send(Event::NotAnnotated(*id, error));
        }
    }

    pub(super) fn set_prefetch(&self, holder: HolderId, prefetch: u16) {
        let mut state = self.state.borrow_mut();
        if let Some(consumer) = state.subscribers.get_mut(&holder).and_then(|it| it.consumer.as_mut()) {
            consumer.prefetch = prefetch;
        }
    }

    /// Tells a store that has not started yet whether consumers are waiting.
    pub(super) fn report_demand(&self, store: &dyn Store) {
        self.has_demand.set(self.state.borrow().schedule.has_demand());
        store.set_has_demand(self.has_demand.get());
        store.set_credit(self.state.borrow().schedule.credit());
    }

    pub(super) fn update_demand(&self) {
        if let Some(store) = self.store.get() {
            store.set_credit(self.state.borrow().schedule.credit());
        }
        let has_demand = self.state.borrow().schedule.has_demand();
        // The time without consumers must not count against the next one.
        let can_deliver = has_demand || self.state.borrow().schedule.consumer_count() == 0;
        self.capacity.update(|capacity| capacity.with(can_deliver, reactor::now));
        if self.is_loaded.get()
            && self.has_demand.replace(has_demand) != has_demand
            && let Some(store) = self.store()
        {
            store.set_has_demand(has_demand);
        }
    }
}

impl State {
    /// Sends an event about a subscription to its gateway.
    pub(super) fn send(&self, holder: HolderId, event: fn(SubscriptionId) -> Event) {
        if let Some(subscriber) = self.subscribers.get(&holder) {
            subscriber.session.endpoint.send(event(subscriber.id));
        }
    }

    /// Adds a subscription without credit.
    pub(super) fn add_subscriber(&mut self, holder: HolderId, session: &Rc<Session>, subscribe: Subscribe) {
        let Subscribe { subscription: id, consumer, client, identity, .. } = subscribe;
        if let Some(consumer) = &consumer {
            self.watch.last_consumer = Some(identity.clone());
            let has_priorities = self.queue.rules().ranks_single_active_consumers
                || !self.queue.settings.has_single_active_consumer;
            let arguments = Table::decode(&consumer.arguments).unwrap_or_default();
            let priority = arguments.get("x-priority").filter(|_| has_priorities);
            self.schedule.add(holder, priority.and_then(Value::as_integer).unwrap_or(0));
            if consumer.is_single_active() {
                self.schedule.claim(holder);
            }
            if self.queue.is_auto_delete || consumer.is_sole(&self.queue) {
                self.roster.mark_changed();
            }
        }
        let (session, client) = (Rc::clone(session), ClientKey::from_bits(client));
        let subscriber = Subscriber {
            session,
            id,
            client,
            consumer,
            is_new: true,
            deadlines: BTreeMap::new(),
            identity,
            held: 0,
            settled: Activity::default(),
            stall: Stall::default(),
            subscribed_at: reactor::now(),
            acknowledged_at: None,
        };
        self.roster.add_subscription(subscriber.gateway());
        self.subscribers.insert(holder, subscriber);
    }

    /// Rejects further consumers if the consumer of a subscription is exclusive.
    pub(super) fn claim_exclusive_use(&mut self, holder: HolderId) {
        let consumer = self.subscribers.get(&holder).and_then(|subscriber| subscriber.consumer.as_ref());
        if self.queue.kind == QueueType::Classic && consumer.is_some_and(|consumer| consumer.is_exclusive) {
            self.exclusive_consumer = Some(holder);
        }
    }

    /// Removes a subscription. The caller must remove its holder from the store.
    pub(super) fn remove_subscriber(&mut self, holder: HolderId) -> Option<Subscriber> {
        let had_consumer = self.cancel(holder);
        let subscriber = self.subscribers.remove(&holder)?;
        self.watch.has_consumer_failed = !subscriber.is_new && subscriber.acknowledged_at.is_none();
        if !had_consumer {
            let has_returned = subscriber.settled.has_returned || subscriber.held > 0;
            self.watch.note_getter(&subscriber.identity, Activity { has_returned, ..subscriber.settled });
        }
        self.roster.remove_subscription(subscriber.gateway(), reactor::now());
        Some(subscriber)
    }

    /// Records `count` deliveries, and starts their consumer timeout if the queue has one.
    pub(super) fn add_deliveries(
        &mut self,
        holder: HolderId,
        count: u64,
        offsets: impl Iterator<Item = i64>,
    ) {
        let Some(subscriber) = self.subscribers.get_mut(&holder) else { return };
        subscriber.held += count;
        if let Some(timeout_ms) = self.queue.settings.consumer_timeout_ms.or(self.default_timeout_ms) {
            let deadline = after_ms(reactor::now(), timeout_ms);
            for offset in offsets {
                // A delivery keeps its deadline in a move.
                subscriber.deadlines.entry(offset).or_insert(deadline);
            }
            self.timeout_check = Some(self.timeout_check.map_or(deadline, |check| check.min(deadline)));
        }
    }

    /// Marks the messages that a failed gateway may have delivered.
    pub(super) fn mark_uncertain(&self, messages: &mut [StoredMessage]) {
        for message in messages {
            message.is_redelivered |= message.offset < self.uncertain_end;
        }
    }

    /// Serves no consumer until the lease of a sole consumer, which was last renewed at `renewed`, has expired.
    pub(super) fn suspend(&mut self, messaging: &Messaging, renewed: Instant) {
        // An isolated node needs this long to notice that it has no controller.
        let detection_ms = messaging.context.config.server.quorum_fetch_timeout_ms;
        let end = after_ms(renewed + SOLE_CONSUMER_LEASE, detection_ms.into());
        self.suspended_until = self.suspended_until.max(Some(end));
        self.schedule.set_suspended(true);
        self.roster.mark_changed();
    }

    /// Ends the suspension and removes idle gateways from the roster, if that is due.
    pub(super) fn expire_leases(&mut self) {
        if self.suspended_until.take_if(|end| *end <= reactor::now()).is_some() {
            self.schedule.set_suspended(false);
            self.roster.mark_changed();
        }
        if self.roster.next_removal.is_some_and(|due| due <= reactor::now()) {
            self.roster.remove_idle(|_, due| due <= reactor::now());
        }
    }

    fn to_roster(&self) -> Roster {
        let sole_consumer = |holder| {
            let subscriber = self.subscribers.get(&holder).filter(|it| it.is_sole(&self.queue))?;
            let is_elected = self.schedule.is_elected(holder);
            Some(SoleConsumer { gateway: subscriber.gateway(), subscription: subscriber.id, is_elected })
        };
        Roster {
            gateways: self.roster.gateways(),
            sole_consumers: self.schedule.by_seniority().into_iter().filter_map(sole_consumer).collect(),
            uncertain_end: self.uncertain_end,
            is_suspended: self.suspended_until.is_some(),
            has_had_consumer: self.queue.is_auto_delete
                && (self.lifetime.has_had_consumer() || self.schedule.consumer_count() > 0),
        }
    }

    /// Ends the consumer of a subscription, and returns whether it had one.
    pub(super) fn cancel(&mut self, holder: HolderId) -> bool {
        let Some(consumer) = self.subscribers.get_mut(&holder).and_then(|it| it.consumer.take()) else {
            return false;
        };
        if consumer.is_sole(&self.queue) {
            self.roster.mark_changed();
        }
        let was_scheduled = self.schedule.remove(holder);
        assert!(was_scheduled, "every consumer is in the schedule");
        self.exclusive_consumer.take_if(|exclusive| *exclusive == holder);
        self.lifetime.consumer_left(reactor::now());
        true
    }

    /// Replaces the definition. A time limit that changes starts again, so that it never counts time before its policy.
    fn set_definition(&mut self, queue: &Arc<QueueDefinition>) {
        let (old, now) = (std::mem::replace(&mut self.queue, Arc::clone(queue)), reactor::now());
        if old.settings.expires_ms != queue.settings.expires_ms {
            self.lifetime.used(now);
        }
        if old.settings.consumer_timeout_ms != queue.settings.consumer_timeout_ms {
            self.timeout_check = queue
                .settings
                .consumer_timeout_ms
                .or(self.default_timeout_ms)
                .map(|timeout_ms| after_ms(now, timeout_ms));
            for Subscriber { deadlines, .. } in self.subscribers.values_mut() {
                match self.timeout_check {
                    Some(restarted) => deadlines.values_mut().for_each(|deadline| *deadline = restarted),
                    None => deadlines.clear(),
                }
            }
        }
    }

    /// Returns when the queue is to be deleted because it is unused.
    pub(super) fn deletion_deadline(&self) -> Option<Instant> {
        let orphan_check_ms = self.queue.is_dead_letter_queue().then_some(ORPHAN_CHECK_INTERVAL_MS);
        let deadline = self
            .lifetime
            .deadline(self.queue.is_auto_delete, self.queue.settings.expires_ms.or(orphan_check_ms));
        deadline.filter(|_| self.schedule.consumer_count() == 0)
    }
}
