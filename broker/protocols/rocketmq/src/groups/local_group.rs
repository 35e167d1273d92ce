//! A gateway's part of a consumer group: its connections, and the commits that it has not yet passed on.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;

use broker_ledger::{Budget, Charge};
use broker_server::context::Context;
use broker_server::rpc::{self, HasLeader};
use bytes::Bytes;
use futures_util::future::select;
use reactor::Instant;
use reactor::resource::ClientKey;
use reactor::sync::{Notify, Semaphore};
use wire_rocketmq::{Fields, request_code};

use super::members;
use super::resets::Resets;
use crate::calls::{self, Calls, Commit, GroupName, Lock, Member, Queue, Selector, SyncMembers};
use crate::client::Client;
use crate::limits::{
    COMMIT_RETRY_TIMEOUT, GROUP_BYTES, GROUP_ENTRY_BYTES, GROUP_TICK, HEARTBEAT_TIMEOUT, LOCK_TIMEOUT,
    MEMBER_REPORT_INTERVAL,
};
use crate::request::{Failure, Outcome};

/// The state of one group on one gateway.
pub(super) struct LocalGroup {
    /// The stored name.
    pub(super) name: String,
    pub(super) resets: Rc<Resets>,
    wire_name: String,
    context: Rc<Context>,
    calls: Rc<Calls>,
    /// The client that first used the group here. Calls for all members count as this client's.
    key: ClientKey,
    /// The consumers by connection ID.
    consumers: RefCell<BTreeMap<u64, Consumer>>,
    reporting: Coalesced<Vec<String>>,
    report_due: Notify,
    commits: RefCell<BTreeMap<Queue, (i64, Charge)>>,
    flushing: Coalesced<()>,
    flush_due: Notify,
    /// Keeps a one-way unlock ahead of a later lock of the same queue.
    lock_order: Semaphore,
    _charge: Charge,
}

/// The contents of a heartbeat for one group.
pub(super) struct Registration {
    pub(super) member: Member,
    /// The `subVersion` of each of the member's subscriptions.
    pub(super) versions: Vec<i64>,
}

/// A connection that is notified of rebalances.
struct Consumer {
    client: Rc<Client>,
    /// `None` if the connection has only pulled. Some clients send no heartbeat for 30 seconds after they reconnect.
    registration: Option<Registration>,
    registered_at: Instant,
    /// The generation of the last notification.
    notified: Option<u64>,
    charge: Charge,
}

/// Runs one call at a time. All callers that arrive during a call share the result of the next one.
struct Coalesced<T> {
    turn: Semaphore,
    started: Cell<u64>,
    latest: RefCell<Outcome<T>>,
}

/// Charges `bytes` of group state to a client.
pub(super) fn charge(client: &Client, bytes: usize) -> Outcome<Charge> {
    client
        .context()
        .shard
        .ledger
        .pool(Budget::MessagingConsumers)
        .try_charge(client.owner(), bytes)
        .ok_or_else(no_memory)
}

impl LocalGroup {
    pub(super) fn new(client: &Client, calls: &Rc<Calls>, name: String, wire_name: &str) -> Outcome<Self> {
        Ok(Self {
            _charge: charge(client, GROUP_BYTES)?,
            name,
            resets: Rc::default(),
            wire_name: wire_name.to_owned(),
            context: Rc::clone(client.context()),
            calls: Rc::clone(calls),
            key: client.key(),
            consumers: RefCell::default(),
            reporting: Coalesced::new(),
            report_due: Notify::new(),
            commits: RefCell::default(),
            flushing: Coalesced::new(),
            flush_due: Notify::new(),
            lock_order: Semaphore::new(1),
        })
    }

    /// Reports members and flushes commits. Returns once the group is empty and `is_unused` returns `true`.
    pub(super) async fn run(&self, is_unused: impl Fn() -> bool) {
        let flush_until_idle = async {
            loop {
                let _ = reactor::timeout(GROUP_TICK, self.flush_due.notified()).await;
                // Consumers repeat their commits, and a lost one only causes redelivery.
                let _ = self.flush().await;
                if self.consumers.borrow().is_empty() && !self.has_commits() && is_unused() {
                    return;
                }
            }
        };
        select(pin!(flush_until_idle), pin!(self.report_periodically())).await;
    }

    pub(super) fn has_consumer(&self, client: &Client) -> bool {
        self.consumers.borrow().contains_key(&client.id())
    }

    /// Makes `client` receive notifications, even if it is not a member.
    pub(super) fn watch(&self, client: &Rc<Client>) -> Outcome<()> {
        if !self.has_consumer(client) {
            let consumer = Consumer {
                client: Rc::clone(client),
                registration: None,
                registered_at: reactor::now(),
                notified: None,
                charge: charge(client, 2 * GROUP_ENTRY_BYTES)?,
            };
            self.consumers.borrow_mut().insert(client.id(), consumer);
        }
        Ok(())
    }

    /// Adds or updates a member. The coordinator learns of it from the next [`Self::report`].
    pub(super) fn register(&self, client: &Rc<Client>, registration: Registration) -> Outcome<()> {
        self.watch(client)?;
        if let Some(consumer) = self.consumers.borrow_mut().get_mut(&client.id()) {
            if !consumer.charge.try_grow_to(members::memory_bytes(std::slice::from_ref(&registration.member)))
            {
                return Err(no_memory());
            }
            (consumer.registration, consumer.registered_at) = (Some(registration), reactor::now());
        }
        Ok(())
    }

    /// Removes a consumer after its commits are stored, so that the next owners of its queues find them.
    pub(super) async fn leave(&self, client: &Client, should_report: bool) {
        let registered_at =
            || self.consumers.borrow().get(&client.id()).map(|consumer| consumer.registered_at);
        let before = registered_at();
        let _ = self.flush().await;
        // A restarted consumer may have sent a heartbeat in the meantime.
        if registered_at() != before {
            return;
        }
        let removed = self.consumers.borrow_mut().remove(&client.id());
        if removed.is_some_and(|consumer| consumer.registration.is_some()) && should_report {
            // After a failure, a later report or the expiry of this gateway removes the member.
            let _ = self.report().await;
        }
    }

    pub(super) fn subscription(&self, client: &Client, topic: &str) -> Option<(i64, Selector)> {
        let consumers = self.consumers.borrow();
        let Registration { member, versions, .. } = consumers.get(&client.id())?.registration.as_ref()?;
        let index = member.subscriptions.iter().position(|(name, _)| name == topic)?;
        Some((versions[index], member.subscriptions[index].1.clone()))
    }

    /// Reads the connection's membership. Returns `None` if it has sent no heartbeat.
    pub(super) fn with_member<T>(&self, client: &Client, read: impl FnOnce(&Member) -> T) -> Option<T> {
        let consumers = self.consumers.borrow();
        let registration = consumers.get(&client.id()).and_then(|consumer| consumer.registration.as_ref());
        registration.map(|registration| read(&registration.member))
    }

    /// Makes `client` repeat a failed rebalance after the next successful report, and not only after 20 seconds.
    pub(super) fn retry_rebalance(&self, client: &Client) {
        if let Some(consumer) = self.consumers.borrow_mut().get_mut(&client.id()) {
            consumer.notified = None;
        }
    }

    pub(super) fn report_soon(&self) {
        self.report_due.notify_one();
    }

    /// Sends the local members to the coordinator, and notifies the consumers if the generation has changed.
    ///
    /// Returns the client IDs of all members, or none while a new coordinator is still collecting them.
    pub(super) async fn report(&self) -> Outcome<Vec<String>> {
        // The wait for a running report counts, so that the client gets its response in time.
        let deadline = calls::deadline();
        let report = async {
            let request = SyncMembers {
                group: self.name.clone(),
                from: self.context.address(),
                members: self.members(),
                key: self.key.to_bits(),
            };
            let membership = self.call(request, deadline).await?;
            for queue in self.resets.update(&membership.resets) {
                self.commits.borrow_mut().remove(&queue);
            }
            if !membership.client_ids.is_empty() {
                self.notify(membership.generation);
            }
            Ok(membership.client_ids)
        };
        self.reporting.run(report).await
    }

    /// Like [`Self::report`], but fails without members. A Java consumer then keeps its queues instead of dropping them.
    pub(super) async fn client_ids(&self) -> Outcome<Vec<String>> {
        let client_ids = self.report().await?;
        if client_ids.is_empty() {
            return Err(Failure::system(format!("no consumer of group {} is known yet", self.name)));
        }
        Ok(client_ids)
    }

    /// Buffers a commit for up to [`GROUP_TICK`]. It replaces the queue's previous one, even with a lower offset.
    pub(super) fn buffer_commit(&self, client: &Client, queue: Queue, offset: i64) -> Outcome<()> {
        let mut commits = self.commits.borrow_mut();
        if let Some((buffered, _)) = commits.get_mut(&queue) {
            *buffered = offset;
        } else {
            commits.insert(queue, (offset, charge(client, GROUP_ENTRY_BYTES)?));
        }
        Ok(())
    }

    /// Returns whether commits are buffered or in flight.
    pub(super) fn has_commits(&self) -> bool {
        !self.commits.borrow().is_empty() || self.flushing.turn.available() == 0
    }

    pub(super) fn flush_soon(&self) {
        self.flush_due.notify_one();
    }

    /// Waits until the buffered commits are durable. If there are none, returns the result of the latest ones.
    pub(super) async fn flush(&self) -> Outcome<()> {
        let flush = async {
            let commits = self.commits.take();
            if commits.is_empty() {
                return self.flushing.latest.borrow().clone();
            }
            let offsets = commits.iter().map(|(queue, (offset, _))| (*queue, *offset)).collect();
            let followed =
                commits.keys().filter_map(|queue| Some((*queue, self.resets.followed(*queue)?))).collect();
            let request =
                Commit { group: self.name.clone(), offsets, reset: None, followed, key: self.key.to_bits() };
            self.call(request, reactor::now() + COMMIT_RETRY_TIMEOUT).await
        };
        self.flushing.run(flush).await
    }

    /// Passes on a lock request. A release follows the buffered commits, and is retried for as long as they are.
    pub(super) async fn lock(&self, request: Lock) -> Outcome<Vec<Queue>> {
        if request.is_release {
            let deadline = reactor::now() + COMMIT_RETRY_TIMEOUT;
            let _turn = self.lock_order.acquire(1).await;
            let _ = self.flush().await;
            return self.call(request, deadline).await;
        }
        let locking = async {
            drop(self.lock_order.acquire(1).await);
            self.call(request, calls::deadline()).await
        };
        let outcome = reactor::timeout(LOCK_TIMEOUT, locking).await;
        outcome.map_err(|_| Failure::system("the group's coordinator did not respond in time"))?
    }

    /// Calls the group's coordinator. The first call in a cluster creates `__consumer_offsets`.
    pub(super) async fn call<T, R: rpc::Request<Response = Outcome<T>> + Clone>(
        &self,
        request: R,
        deadline: Instant,
    ) -> Outcome<T> {
        self.calls.coordinator(&self.name, self.key, request, deadline).await
    }

    async fn report_periodically(&self) {
        let (target, mut reported_to, mut next_at) = (GroupName(self.name.clone()), None, reactor::now());
        loop {
            let is_due = reactor::timeout(GROUP_TICK, self.report_due.notified()).await.is_ok();
            self.consumers
                .borrow_mut()
                .retain(|_, consumer| consumer.registered_at.elapsed() < HEARTBEAT_TIMEOUT);
            let coordinator = target.leader(&self.context);
            let is_due = is_due || coordinator != reported_to || reactor::now() >= next_at;
            if is_due
                && !self.consumers.borrow().is_empty()
                && self.report().await.is_ok_and(|ids| !ids.is_empty())
            {
                (reported_to, next_at) = (coordinator, reactor::now() + MEMBER_REPORT_INTERVAL);
            }
        }
    }

    fn members(&self) -> Vec<Member> {
        let consumers = self.consumers.borrow();
        consumers
            .values()
            .filter_map(|consumer| Some(consumer.registration.as_ref()?.member.clone()))
            .collect()
    }

    fn notify(&self, generation: u64) {
        for consumer in self.consumers.borrow_mut().values_mut() {
            if consumer.notified.replace(generation) != Some(generation) {
                let fields = Fields::default().with("consumerGroup", &self.wire_name);
                consumer.client.push(request_code::NOTIFY_CONSUMER_IDS_CHANGED, fields, Bytes::new());
            }
        }
    }
}

impl<T: Clone + Default> Coalesced<T> {
    fn new() -> Self {
        Self { turn: Semaphore::new(1), started: Cell::new(0), latest: RefCell::new(Ok(T::default())) }
    }

    /// This method is not cancel safe: the callers that share a canceled call get an older result.
    async fn run(&self, call: impl Future<Output = Outcome<T>>) -> Outcome<T> {
        let started = self.started.get();
        let _turn = self.turn.acquire(1).await;
        if self.started.get() == started {
            self.started.set(started + 1);
            let outcome = call.await;
            *self.latest.borrow_mut() = outcome;
        }
        self.latest.borrow().clone()
    }
}

fn no_memory() -> Failure {
    Failure::system("the broker has no memory for more groups or subscriptions of this connection")
}
