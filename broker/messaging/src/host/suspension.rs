//! Carries the consumers of a host through a move between shards, so that none of them can notice it.
//!
//! 1. Before the move is committed, the host *pauses*: it delivers nothing more, and waits until its gateways have
//!    received the earlier deliveries. It still applies settlements.
//! 2. When the metadata names another shard, it closes. Its state and the locks of its consumers stay with the queue.
//! 3. The gateways resume at the next host, as after a failover. No delivery was in flight, so a locked message that a
//!    gateway no longer holds was settled too late for the previous host. Exactly those settlements are applied.
//!
//! A host that closes without a pause unlocks its messages, and its successor [recovers](super::recovery) them.

use std::collections::BTreeMap;
use std::ops::Range;

use broker_config::ids::ShardAddress;
use broker_features::queue::stall::Stall;
use broker_metrics::queues::QueueEvents;
use broker_queue::RangeMap;
use reactor::Instant;
use reactor::sync::{self, Semaphore};

use super::attention::Watch;
use super::lifetime::Lifetime;
use super::queue::{Host, Resumption, State};
use crate::consume::protocol::{Event, Settled, SubscriptionId};
use crate::limits::MOVE_PAUSE_MAX;
use crate::store::{HolderId, Recoverable, Settlement, Store, StoreCounters};

/// The state of a host between its closing and the recovery of its successor.
pub(crate) struct SuspendedHost {
    /// The subscriptions that the successor has not taken over yet.
    subscribers: BTreeMap<(ShardAddress, SubscriptionId), SuspendedSubscriber>,
    /// The consumers in the order of their next turns.
    line: Vec<HolderId>,
    /// The new ID of each holder that has been taken over.
    renamed: BTreeMap<HolderId, HolderId>,
    consumer_count: usize,
    lifetime: Lifetime,
    watch: Watch,
    reported_events: QueueEvents,
    published_while_loading: u64,
}

struct SuspendedSubscriber {
    holder: HolderId,
    is_new: bool,
    deadlines: BTreeMap<i64, Instant>,
    stall: Stall,
    subscribed_at: Instant,
    acknowledged_at: Option<Instant>,
}

/// Asks the task of a host to pause.
pub(super) struct PauseRequest {
    paused_tx: sync::Sender<()>,
    ended_rx: sync::Receiver<()>,
}

/// Keeps a host paused until it is dropped, for [`MOVE_PAUSE_MAX`] at most.
pub(super) struct Pause {
    _ended_tx: sync::Sender<()>,
}

impl Host {
    /// Pauses the host, and waits until no delivery is in flight. Returns `None` if that fails. The call is cancel-safe.
    pub(super) async fn pause(&self) -> Option<Pause> {
        let ((paused_tx, paused_rx), (ended_tx, ended_rx)) = (sync::oneshot(), sync::oneshot());
        self.pause_request.set(Some(PauseRequest { paused_tx, ended_rx }));
        self.wake.notify_one();
        paused_rx.await.ok().map(|()| Pause { _ended_tx: ended_tx })
    }

    /// Serves a request to pause. The host's task calls this between two turns.
    pub(super) async fn stay_paused(&self, stored: &dyn Recoverable, request: PauseRequest) {
        let paused = async {
            self.wait_for_deliveries().await;
            if request.paused_tx.send(()).is_ok() {
                self.is_paused.set(true);
                let _ = request.ended_rx.await;
            }
        };
        stored.set_paused(true);
        let _ = reactor::timeout(MOVE_PAUSE_MAX, paused).await;
        self.is_paused.set(false);
        stored.set_paused(false);
    }

    /// Waits until each gateway has received all events so far, or its session has ended.
    async fn wait_for_deliveries(&self) {
        let mut in_flight = BTreeMap::new();
        for subscriber in self.state.borrow().subscribers.values() {
            in_flight.entry(subscriber.gateway()).or_insert_with(|| {
                let arrival = Semaphore::new(1);
                subscriber.session.endpoint.send_awaited(Event::Idle(subscriber.id), arrival.try_acquire(1));
                arrival
            });
        }
        for arrival in in_flight.into_values() {
            drop(arrival.acquire(1).await);
        }
    }
}

impl SuspendedHost {
    /// Takes the state of a paused host that is closing.
    pub(super) fn take_from(host: &Host) -> Self {
        let state = &mut *host.state.borrow_mut();
        let subscribers = state.subscribers.iter_mut().map(|(holder, subscriber)| {
            let suspended = SuspendedSubscriber {
                holder: *holder,
                is_new: subscriber.is_new,
                deadlines: std::mem::take(&mut subscriber.deadlines),
                stall: subscriber.stall,
                subscribed_at: subscriber.subscribed_at,
                acknowledged_at: subscriber.acknowledged_at,
            };
            ((subscriber.gateway().address, subscriber.id), suspended)
        });
        Self {
            subscribers: subscribers.collect(),
            line: state.schedule.line(),
            renamed: BTreeMap::new(),
            consumer_count: state.schedule.consumer_count(),
            lifetime: state.lifetime,
            watch: std::mem::take(&mut state.watch),
            reported_events: host.reported_events.get(),
            published_while_loading: host.published_while_loading.get(),
        }
    }

    /// Applies those settlements of a gateway that the previous host has missed, in their order.
    pub(super) async fn settle_missed(
        &self,
        host: &Host,
        store: &dyn Store,
        stored: &dyn Recoverable,
        resumption: &Resumption,
    ) {
        let id_of =
            |holder: &HolderId| host.state.borrow().subscribers.get(holder).map(|subscriber| subscriber.id);
        let still_held: BTreeMap<_, _> =
            resumption.holders.iter().filter_map(|(holder, held)| Some((id_of(holder)?, held))).collect();
        // The holder of each such message, and whether its subscription has resumed.
        let mut missed = RangeMap::<(HolderId, bool)>::default();
        let gateway = resumption.gateway;
        let of_gateway = (gateway, SubscriptionId(0))..=(gateway, SubscriptionId(u64::MAX));
        for ((_, id), subscriber) in self.subscribers.range(of_gateway) {
            let (mut locked, held) = (stored.held_by(subscriber.holder), still_held.get(id).copied());
            for offsets in held.into_iter().flatten() {
                locked.remove(offsets.clone());
            }
            for (offsets, ()) in locked.within(0..i64::MAX) {
                missed.insert(offsets, (subscriber.holder, held.is_some()));
            }
            reactor::yield_if_needed().await;
        }
        // Any earlier settlement of a message belongs to an earlier delivery.
        let mut newest_first = Vec::new();
        for Settled { offsets, settlement } in resumption.settlements.iter().rev() {
            let found: Vec<_> = missed.within(offsets.clone()).collect();
            missed.remove(offsets.clone());
            newest_first
                .extend(found.into_iter().rev().map(|(offsets, holder)| (offsets, holder, *settlement)));
            reactor::yield_if_needed().await;
        }
        for (offsets, (holder, has_resumed), settlement) in newest_first.into_iter().rev() {
            // A gateway records the messages of a closed subscription as requeued. They return with its holder.
            if has_resumed || settlement != Settlement::Requeue {
                store.settle(holder, offsets, host.effect_of(settlement));
            }
            reactor::yield_if_needed().await;
        }
        for (offsets, (holder, _)) in missed.within(0..i64::MAX) {
            store.settle(holder, offsets, Settlement::Undelivered);
        }
    }

    /// Gives a resumed subscription its previous holder and times. Returns `false` if the previous host did not have it.
    pub(super) fn take_over(
        &mut self,
        state: &mut State,
        stored: &dyn Recoverable,
        holder: HolderId,
        held: &[Range<i64>],
    ) -> bool {
        let Some(subscriber) = state.subscribers.get_mut(&holder) else { return false };
        let Some(old) = self.subscribers.remove(&(subscriber.gateway().address, subscriber.id)) else {
            return false;
        };
        stored.rename_holder(old.holder, holder);
        self.renamed.insert(old.holder, holder);
        (subscriber.is_new, subscriber.stall) = (old.is_new, old.stall);
        (subscriber.subscribed_at, subscriber.acknowledged_at) = (old.subscribed_at, old.acknowledged_at);
        let deadlines = held.iter().flat_map(|offsets| old.deadlines.range(offsets.clone()));
        subscriber.deadlines = deadlines.map(|(offset, due)| (*offset, *due)).collect();
        state.timeout_check = subscriber.deadlines.values().copied().chain(state.timeout_check).min();
        true
    }

    /// Ends the subscriptions that have not resumed, and continues the rest of the previous host's state.
    pub(super) fn finish(self, host: &Host, store: &dyn Store) {
        for closed in self.subscribers.into_values() {
            store.remove_holder(closed.holder);
        }
        let mut state = host.state.borrow_mut();
        for holder in self.line.iter().filter_map(|old| self.renamed.get(old)) {
            state.schedule.move_to_back(*holder);
        }
        (state.lifetime, state.watch) = (self.lifetime, self.watch);
        if state.schedule.consumer_count() < self.consumer_count {
            // The reply to a new consumer may have been lost, in which case it subscribes again.
            state.lifetime.consumer_left(reactor::now());
            state.lifetime.expect_resubscriptions(reactor::now());
        }
        drop(state);
        host.reported_events.set(self.reported_events);
        let published = self.published_while_loading;
        host.published_while_loading.update(|count| count + published);
        host.inherited_counters.update(|it| StoreCounters { published: it.published + published, ..it });
        host.report_demand(store);
    }
}
