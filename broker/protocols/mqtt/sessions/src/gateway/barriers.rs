//! Waits for work that a coordinator has passed on to other partitions or nodes.
//!
//! Such a wait has its own request, because a batch of commands must never wait for a third party. A channel has one
//! request in flight for each [`Barrier`]. A waiter joins the next one, which covers everything before its call.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use reactor::{Instant, YieldBudget};
use wire_mqtt::topic::split_shared;

use super::channel::{Channel, Completion, Waiter};
use super::session::Connection;
use crate::limits::{ITEMS_PER_YIELD, STALL_TIMEOUT};
use crate::protocol::{Barrier, PartitionSet, Reply, Request, Response};
use crate::{Mqtt, SessionError};

/// The barriers of a channel for which a task is running.
#[derive(Default)]
pub(super) struct Barriers(RefCell<BTreeMap<Barrier, Round>>);

struct Round {
    started: Instant,
    /// The waiters for the next request.
    next: Vec<Waiter>,
}

impl Barriers {
    /// Returns the targets of the lanes that have been awaited for too long.
    pub(super) fn stalled_lanes(&self) -> PartitionSet {
        let stalled = |(barrier, round): (&Barrier, &Round)| match barrier {
            Barrier::Lane(target) if round.started.elapsed() >= STALL_TIMEOUT => Some(*target),
            _ => None,
        };
        self.0.borrow().iter().filter_map(stalled).collect()
    }

    /// Returns the waiters of the next request, or forgets the barrier if there are none.
    fn next_round(&self, barrier: Barrier) -> Option<Vec<Waiter>> {
        let mut rounds = self.0.borrow_mut();
        let round = rounds.remove(&barrier).filter(|round| !round.next.is_empty())?;
        rounds.insert(barrier, Round { started: reactor::now(), next: Vec::new() });
        Some(round.next)
    }
}

impl Channel {
    /// Resolves a waiter once the coordinator has passed a barrier, but never during this call.
    pub(super) fn await_barrier(self: &Rc<Self>, mqtt: &Rc<Mqtt>, barrier: Barrier, waiter: Waiter) {
        let mut rounds = self.barriers.0.borrow_mut();
        let round = rounds.entry(barrier).or_insert_with(|| {
            crate::spawn("mqtt-barrier", Rc::clone(self).run_barrier(Rc::clone(mqtt), barrier));
            Round { started: reactor::now(), next: Vec::new() }
        });
        round.next.push(waiter);
    }

    /// Makes a completion wait for the [`Barrier::Lane`] of each of `lanes`.
    pub(super) fn await_lanes(
        self: &Rc<Self>,
        mqtt: &Rc<Mqtt>,
        lanes: PartitionSet,
        completion: &Rc<Completion>,
    ) {
        for lane in lanes.iter() {
            self.await_barrier(mqtt, Barrier::Lane(lane), Waiter::Shared(Rc::clone(completion)));
        }
    }

    /// Like [`Self::await_lanes`], but a stalled lane counts as passed. This is for partitions without a member in this
    /// shard's routes. One may be subscribing there, but an assigner without current routes also makes needless offers.
    pub(super) fn await_lanes_briefly(
        self: &Rc<Self>,
        mqtt: &Rc<Mqtt>,
        lanes: PartitionSet,
        completion: &Rc<Completion>,
    ) {
        for lane in lanes.iter().filter(|lane| !mqtt.stalled().contains(*lane)) {
            let (channel, mqtt, completion) = (Rc::clone(self), Rc::clone(mqtt), Rc::clone(completion));
            crate::spawn("mqtt-barrier", async move {
                let _ = reactor::timeout(STALL_TIMEOUT, channel.pass(&mqtt, Barrier::Lane(lane))).await;
                Waiter::Shared(completion).resolve(Reply::Done);
            });
        }
    }

    async fn pass(self: &Rc<Self>, mqtt: &Rc<Mqtt>, barrier: Barrier) -> Result<(), SessionError> {
        let (waiter, reply) = Waiter::future();
        self.await_barrier(mqtt, barrier, waiter);
        reply.await.map(drop)
    }

    async fn run_barrier(self: Rc<Self>, mqtt: Rc<Mqtt>, barrier: Barrier) {
        let mut budget = YieldBudget::every(ITEMS_PER_YIELD);
        while let Some(waiters) = self.barriers.next_round(barrier) {
            let min_epoch = self.outstanding.get().epoch;
            let reply =
                match mqtt.call_coordinator(self.partition, || Request::Await { barrier, min_epoch }).await {
                    Some(Response::Passed) => Reply::Done,
                    _ => Reply::Failed(SessionError::Unavailable),
                };
            for waiter in waiters {
                waiter.resolve(reply.clone());
                budget.step().await;
            }
        }
    }
}

impl Connection {
    /// Waits until a committed subscription receives the publications of all nodes.
    pub(super) async fn await_routes(&self, filter: &str) -> Result<(), SessionError> {
        if split_shared(filter).is_some() {
            self.channel.pass(&self.mqtt, Barrier::GroupRoutes).await?;
        } else if self.channel.outstanding.get().has_unconfirmed_routes {
            self.channel.pass(&self.mqtt, Barrier::Routes).await?;
        }
        Ok(())
    }
}
