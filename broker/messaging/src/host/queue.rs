//! The state of one host, and the operations that take effect without waiting for its task.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use broker_metadata::messaging::queue::{QueueDefinition, QueueType};
use broker_metrics::queues::QueueEvents;
use reactor::Instant;
use reactor::resource::ClientKey;
use reactor::sync::{Notify, Permit};

use super::lifetime::Lifetime;
use super::schedule::{Schedule, Sharing};
use super::session::{Responder, Session};
use super::{ConsumerStatus, QueueStatus};
use crate::consume::protocol::{Credit, Event, Subscribe, SubscriptionId};
use crate::store::{HolderId, Settlement, Store, StoreError};
use crate::topology::QueuePart;

/// One part of a queue on this shard, for one leader epoch and one store.
pub(super) struct Host {
    pub(super) part: QueuePart,
    pub(super) epoch: i32,
    /// Distinguishes this host from earlier and later ones for the same part.
    pub(super) instance: u64,
    pub(super) state: RefCell<State>,
    /// Wakes the host's task.
    pub(super) wake: Notify,
    store: OnceCell<Rc<dyn Store>>,
    /// The error for requests, once the host has closed.
    closed: Cell<Option<StoreError>>,
    /// Notified when the host has loaded or closed.
    phase_changed: Notify,
    has_demand: Cell<bool>,
    /// The highest value of each of the store's counters that the metrics have seen.
    pub(super) reported_events: Cell<QueueEvents>,
    /// The messages that were appended before the store was open, which it has therefore not counted.
    pub(super) published_while_loading: Cell<u64>,
}

pub(super) struct State {
    pub(super) queue: Arc<QueueDefinition>,
    pub(super) subscribers: BTreeMap<HolderId, Subscriber>,
    pub(super) schedule: Schedule,
    pub(super) lifetime: Lifetime,
    /// A subscription has at most a few jobs at a time, because its gateway waits for their results.
    pub(super) jobs: VecDeque<(HolderId, Job)>,
    pub(super) exclusive_consumer: Option<HolderId>,
    /// The earliest time at which a delivery may exceed the consumer timeout.
    pub(super) timeout_check: Option<Instant>,
    pub(super) is_deleting: bool,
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
}

/// Work for the host's task on behalf of one subscription.
pub(super) enum Job {
    Subscribe(Box<Subscribe>, Responder),
    Pause,
    Get(Responder),
    Cancel(Responder),
    Close(Option<Responder>),
    /// The session has ended, or the gateway is shutting down.
    Disconnect(Option<Responder>),
    /// The session has room again, which this permit reserves.
    Unblock(Permit),
}

impl Host {
    pub(super) fn new(queue: &Arc<QueueDefinition>, part: QueuePart, epoch: i32, instance: u64) -> Self {
        let sharing = match queue.kind {
            QueueType::Stream => Sharing::Independent,
            _ if queue.settings.has_single_active_consumer => Sharing::SingleActive,
            _ => Sharing::Competing,
        };
        let mut lifetime = Lifetime::new(reactor::now());
        if epoch > 0 {
            lifetime.expect_resubscriptions(reactor::now());
        }
        let state = State {
            queue: Arc::clone(queue),
            subscribers: BTreeMap::new(),
            schedule: Schedule::new(sharing),
            lifetime,
            jobs: VecDeque::new(),
            exclusive_consumer: None,
            timeout_check: None,
            is_deleting: false,
        };
        Self {
            part,
            epoch,
            instance,
            state: RefCell::new(state),
            wake: Notify::new(),
            store: OnceCell::new(),
            closed: Cell::new(None),
            phase_changed: Notify::new(),
            has_demand: Cell::new(false),
            reported_events: Cell::default(),
            published_while_loading: Cell::new(0),
        }
    }

    pub(super) fn queue(&self) -> Arc<QueueDefinition> {
        Arc::clone(&self.state.borrow().queue)
    }

    /// Returns the store, if it is loaded and open.
    pub(super) fn store(&self) -> Option<Rc<dyn Store>> {
        self.store.get().filter(|_| !self.is_closed()).cloned()
    }

    /// Waits until the store is loaded.
    pub(super) async fn loaded(&self) -> Result<Rc<dyn Store>, StoreError> {
        while self.store.get().is_none() && !self.is_closed() {
            self.phase_changed.notified().await;
        }
        self.store().ok_or(self.closed.get().unwrap_or(StoreError::Unavailable))
    }

    pub(super) fn set_store(&self, store: &Rc<dyn Store>) {
        assert!(self.store.set(Rc::clone(store)).is_ok(), "a host loads one store");
        self.phase_changed.notify_all();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed.get().is_some() || self.store.get().is_some_and(|store| store.is_closed())
    }

    /// Closes the store, fails the pending jobs, and reports to the gateways that their subscriptions are lost.
    pub(super) fn close(&self, reason: StoreError) {
        if self.closed.get().is_some() {
            return;
        }
        self.closed.set(Some(reason));
        let (subscribers, jobs) = {
            let mut state = self.state.borrow_mut();
            (std::mem::take(&mut state.subscribers), std::mem::take(&mut state.jobs))
        };
        drop(jobs);
        for Subscriber { session, id, .. } in subscribers.into_values() {
            session.subscriptions.borrow_mut().remove(&id);
            session.endpoint.send(Event::Lost(id));
        }
        if let Some(store) = self.store.get() {
            store.close();
        }
        self.phase_changed.notify_all();
        self.wake.notify_one();
    }

    /// Applies the current definition of the queue, if it has changed.
    pub(super) fn set_definition(&self, queue: &Arc<QueueDefinition>) {
        if Arc::ptr_eq(&self.state.borrow().queue, queue) {
            return;
        }
        self.state.borrow_mut().queue = Arc::clone(queue);
        if let Some(store) = self.store() {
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
                ..subscriber.consumer.clone()?
            })
        });
        let mut counters = store.counters();
        counters.published += self.published_while_loading.get();
        Some(QueueStatus { depth: store.depth(), counters, consumers: consumers.collect() })
    }

    pub(super) fn push(&self, holder: HolderId, job: Job) {
        if self.closed.get().is_none() {
            self.state.borrow_mut().jobs.push_back((holder, job));
            self.wake.notify_one();
        }
    }

    pub(super) fn add_credit(&self, holder: HolderId, credit: Credit) {
        self.state.borrow_mut().schedule.add_credit(holder, credit);
        self.update_demand();
        self.wake.notify_one();
    }

    pub(super) fn settle(&self, holder: HolderId, offsets: Range<i64>, settlement: Settlement) {
        let Some(store) = self.store().filter(|_| !offsets.is_empty()) else { return };
        {
            let state = &mut *self.state.borrow_mut();
            let Some(Subscriber { deadlines, .. }) = state.subscribers.get_mut(&holder) else { return };
            while let Some((&offset, _)) = deadlines.range(offsets.clone()).next() {
                deadlines.remove(&offset);
            }
            state.schedule.settled(holder, offsets.end.abs_diff(offsets.start));
        }
        store.settle(holder, offsets, settlement);
        self.wake.notify_one();
    }

    pub(super) fn set_prefetch(&self, holder: HolderId, prefetch: u16) {
        let mut state = self.state.borrow_mut();
        if let Some(consumer) = state.subscribers.get_mut(&holder).and_then(|it| it.consumer.as_mut()) {
            consumer.prefetch = prefetch;
        }
    }

    pub(super) fn update_demand(&self) {
        let has_demand = self.state.borrow().schedule.has_demand();
        if self.has_demand.replace(has_demand) != has_demand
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

    /// Ends the consumer of a subscription, and returns whether it had one.
    pub(super) fn cancel(&mut self, holder: HolderId) -> bool {
        if self.subscribers.get_mut(&holder).and_then(|subscriber| subscriber.consumer.take()).is_none() {
            return false;
        }
        let was_scheduled = self.schedule.remove(holder);
        assert!(was_scheduled, "every consumer is in the schedule");
        self.exclusive_consumer.take_if(|exclusive| *exclusive == holder);
        self.lifetime.consumer_left(reactor::now());
        true
    }

    /// Returns when the queue is to be deleted because it is unused.
    pub(super) fn deletion_deadline(&self) -> Option<Instant> {
        let deadline = self.lifetime.deadline(self.queue.is_auto_delete, self.queue.settings.expires_ms);
        deadline.filter(|_| self.schedule.consumer_count() == 0)
    }
}
