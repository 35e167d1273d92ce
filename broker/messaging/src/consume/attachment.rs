//! The state that a gateway keeps for one part of a queue, and carries from each host to the next.
//!
//! An *attachment* consists of the shard's subscriptions to the part, and of the settlements that the host may not have
//! committed. Its task has those committed. When the host or the session ends, it *resumes* at the current host: one
//! command names the settlements, the subscriptions and their unsettled offsets. A host accepts that command only
//! while it recovers. Otherwise the subscriptions are *forfeited*, because their messages have been requeued.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::pin::pin;
use std::rc::{Rc, Weak};

use broker_features::queue::coalesced;
use broker_ledger::Charge;
use broker_metadata::messaging::queue::QueueType;
use futures_util::future::select;
use reactor::sync::Notify;
use tracing::info;
use wire::kafka::Uuid;

use super::channel::Channel;
use super::endpoint;
use super::protocol::{Annotated, Command, Recall, Recalled, Reply, Resume, SubscriptionId};
use super::retry::Backoff;
use super::session::Route;
use super::settlement_log::{Round, SettlementLog};
use crate::Messaging;
use crate::limits::{SETTLEMENT_COMMIT_INTERVAL, SETTLEMENTS_PER_COMMIT};
use crate::store::Settlement;
use crate::topology::QueuePart;

/// The subscriptions and the uncommitted settlements of this shard for one part.
pub(super) struct Attachment {
    pub(super) part: QueuePart,
    /// Whether the queue is a stream, whose settlements change nothing that is stored.
    pub(super) is_stream: bool,
    /// `None` between two hosts, and once the attachment has ended.
    route: RefCell<Option<Route>>,
    /// The instance number of the host, once it has replied.
    instance: Cell<Option<u64>>,
    /// The leader epoch of the last delivery. After an unclean election, it shows which offsets have other records.
    pub(super) delivery_epoch: Cell<i32>,
    /// The leader epoch of the last host that has replied.
    host_epoch: Cell<i32>,
    subscriptions: RefCell<BTreeMap<SubscriptionId, Weak<Channel>>>,
    pub(super) log: RefCell<SettlementLog>,
    /// The last round whose commit must not be delayed.
    urgent_round: Cell<Round>,
    /// Wakes the attachment's task.
    wake: Notify,
    /// Notified when settlements are committed or lost.
    progress: Notify,
}

/// Tells a recovering host whether this shard has anything left to resume there.
pub(crate) fn serve_recall(messaging: &Messaging, recall: Recall) -> Recalled {
    if messaging.consuming.process() != recall.process {
        return Recalled::Restarted;
    }
    // A successor of the caller may have received the state already.
    if messaging.topology().host_of(recall.part).is_none_or(|host| host.term != recall.term) {
        return Recalled::Pending;
    }
    let Some(attachment) = Attachment::existing(messaging, recall.part) else { return Recalled::Complete };
    match (attachment.current_route(messaging), attachment.instance.get()) {
        (Some(route), Some(known)) if known < recall.instance => route.abandon(),
        (Some(_), known) if known.is_none_or(|known| known == recall.instance) => return Recalled::Complete,
        _ => attachment.wake.notify_one(),
    }
    Recalled::Pending
}

impl Attachment {
    /// Returns the attachment for a part with the route to its host, or `None` if it has no host at present. A new
    /// attachment ends unless the caller adds a subscription before it yields.
    pub(super) fn open(messaging: &Rc<Messaging>, part: QueuePart) -> Option<(Rc<Self>, Route)> {
        if let Some(attachment) = Self::existing(messaging, part) {
            return attachment.current_route(messaging).map(|route| (attachment, route));
        }
        let route = Route::find(messaging, part)?;
        let attachment = Rc::new(Self {
            part,
            is_stream: messaging.topology().queue_by_id(&Uuid(part.queue))?.kind == QueueType::Stream,
            route: RefCell::new(Some(route.clone())),
            instance: Cell::new(None),
            delivery_epoch: Cell::new(route.epoch()),
            host_epoch: Cell::new(route.epoch()),
            subscriptions: RefCell::default(),
            log: RefCell::default(),
            urgent_round: Cell::default(),
            wake: Notify::new(),
            progress: Notify::new(),
        });
        messaging.consuming.attachments.borrow_mut().insert(part, Rc::downgrade(&attachment));
        let task = Rc::clone(&attachment).run(Rc::clone(messaging), route.clone());
        endpoint::spawn("consume-attachment", task).detach();
        Some((attachment, route))
    }

    /// Returns the route to the host, unless that has been replaced or has not replied to the resumption yet.
    pub(super) fn current_route(&self, messaging: &Messaging) -> Option<Route> {
        let route = self.route.borrow().clone()?;
        if !route.is_current(messaging) {
            route.abandon();
            return None;
        }
        Some(route)
    }

    pub(super) fn add(&self, id: SubscriptionId, channel: &Rc<Channel>) {
        self.subscriptions.borrow_mut().insert(id, Rc::downgrade(channel));
    }

    pub(super) fn remove(&self, id: SubscriptionId) {
        self.subscriptions.borrow_mut().remove(&id);
        self.wake.notify_one_waiting();
    }

    /// Returns the current subscriptions with their channels.
    pub(super) fn subscribers(&self) -> Vec<(SubscriptionId, Weak<Channel>)> {
        self.subscriptions.borrow().iter().map(|(id, channel)| (*id, Weak::clone(channel))).collect()
    }

    /// Records the instance number of a host that has accepted a subscription.
    pub(super) fn set_instance(&self, instance: u64) {
        if self.instance.replace(Some(instance)).is_some_and(|known| known != instance) {
            self.mark_lost();
        }
    }

    /// Keeps a settlement until it is committed, and returns its round. Returns `None` if nothing must wait for that.
    pub(super) fn record(&self, offsets: Range<i64>, settlement: Settlement) -> Option<Round> {
        if self.is_stream {
            return None;
        }
        let mut log = self.log.borrow_mut();
        let (earlier, round) = (log.len(), log.push(offsets, settlement));
        if earlier >= SETTLEMENTS_PER_COMMIT {
            self.request_commit(round);
        } else if earlier == 0 {
            self.wake.notify_one_waiting();
        }
        settlement.needs_commit().then_some(round)
    }

    /// Keeps annotations until they are committed, which is requested at once in order to free their memory.
    pub(super) fn record_annotations(&self, annotated: Annotated, memory: Charge) {
        let round = self.log.borrow_mut().push_annotations(annotated, memory);
        self.request_commit(round);
    }

    /// Waits until a round is committed or lost, by this host or by a later one.
    pub(super) async fn commit(&self, round: Round) {
        self.request_commit(round);
        let is_decided = || {
            let log = self.log.borrow();
            log.is_committed(round) || log.has_lost_since(round)
        };
        while !is_decided() {
            self.progress.notified().await;
        }
    }

    /// Records that the host may have ignored the uncommitted settlements.
    pub(super) fn mark_lost(&self) {
        self.log.borrow_mut().mark_lost();
        self.progress.notify_all();
    }

    fn existing(messaging: &Messaging, part: QueuePart) -> Option<Rc<Self>> {
        messaging.consuming.attachments.borrow().get(&part)?.upgrade()
    }

    fn request_commit(&self, round: Round) {
        if round > self.urgent_round.get() {
            self.urgent_round.set(round);
            self.wake.notify_one_waiting();
        }
    }

    fn is_unused(&self) -> bool {
        self.subscriptions.borrow().is_empty() && self.log.borrow().len() == 0
    }

    async fn run(self: Rc<Self>, messaging: Rc<Messaging>, mut route: Route) {
        let mut backoff = Backoff::default();
        loop {
            select(pin!(self.serve(&messaging, &route, &mut backoff)), pin!(route.abandoned())).await;
            self.route.take();
            if self.is_unused() {
                break;
            }
            route.abandon();
            let has_timed_out = route.session.endpoint.has_timed_out();
            self.for_each_subscription(|channel, id| channel.suspend(id, has_timed_out));
            let Some(next) = self.next_route(&messaging, &mut backoff).await else { break };
            route = next;
        }
        messaging.consuming.attachments.borrow_mut().remove(&self.part);
        self.forfeit();
    }

    /// Has one host commit the settlements. Returns once the attachment is unused, or the host is unavailable.
    async fn serve(&self, messaging: &Messaging, route: &Route, backoff: &mut Backoff) -> Option<()> {
        if self.route.borrow().is_none() {
            self.resume(messaging, route).await?;
            self.commit_round(messaging).await?;
            *backoff = Backoff::default();
        }
        while !self.is_unused() {
            if self.log.borrow().len() == 0 {
                self.wake.notified().await;
                continue;
            }
            let urgent = async {
                while self.log.borrow().is_committed(self.urgent_round.get()) {
                    self.wake.notified().await;
                }
            };
            let _ = reactor::timeout(coalesced(SETTLEMENT_COMMIT_INTERVAL), urgent).await;
            self.commit_round(messaging).await?;
        }
        Some(())
    }

    async fn commit_round(&self, messaging: &Messaging) -> Option<()> {
        let (route, instance) = (self.current_route(messaging)?, self.instance.get()?);
        let round = self.log.borrow_mut().close_round();
        let commit = |request| Command::Commit { request, part: self.part, instance };
        matches!(route.request(commit).await, Reply::Done).then(|| {
            self.log.borrow_mut().on_committed(round);
            self.progress.notify_all();
        })
    }

    /// Waits until the part has a host. Returns `None` if nothing can be resumed there.
    async fn next_route(&self, messaging: &Rc<Messaging>, backoff: &mut Backoff) -> Option<Route> {
        while !self.is_unused() && messaging.topology().is_resumable(self.part) {
            select(pin!(backoff.wait()), self.wake.notified()).await;
            if let Some(route) = Route::find(messaging, self.part) {
                return Some(route);
            }
        }
        None
    }

    /// Moves the subscriptions to a new route. Their later commands follow the resumption without waiting for its reply.
    async fn resume(&self, messaging: &Messaging, route: &Route) -> Option<()> {
        let mut subscriptions = Vec::new();
        self.for_each_subscription(|channel, id| subscriptions.extend(channel.resume(id, route)));
        let (mut settlements, epoch) = (self.log.borrow().to_vec(), self.delivery_epoch.get());
        if route.epoch() != self.host_epoch.get() {
            settlements.retain(|settled| settled.settlement.needs_commit());
        }
        let (host_term, annotations) = (route.term(), self.log.borrow().annotations());
        let resume = Resume { part: self.part, host_term, epoch, settlements, annotations, subscriptions };
        let reply = route.resume(resume);
        // The credit travels in the same batch, so that the host knows its waiting consumers before it applies any limit.
        self.for_each_subscription(|channel, _| channel.flush_as_scheduled());
        let Reply::Resumed { is_accepted, instance } = reply.await else { return None };
        self.host_epoch.set(route.epoch());
        self.instance.set(Some(instance));
        if !is_accepted {
            if let Some(queue) = messaging.topology().queue_by_id(&Uuid(self.part.queue))
                && messaging.context.shard.log_limiter.allows()
            {
                let (vhost, queue) = (&queue.vhost, &queue.name);
                info!(%vhost, %queue, "lost contact with the leader of this queue; its unsettled deliveries were requeued");
            }
            self.forfeit();
        }
        self.route.replace(Some(route.clone()));
        Some(())
    }

    fn forfeit(&self) {
        self.for_each_subscription(Channel::forfeit);
        self.mark_lost();
    }

    fn for_each_subscription(&self, mut visit: impl FnMut(&Rc<Channel>, SubscriptionId)) {
        let subscriptions = self.subscriptions.borrow().clone();
        for (id, channel) in subscriptions {
            if let Some(channel) = channel.upgrade() {
                visit(&channel, id);
            }
        }
    }
}
