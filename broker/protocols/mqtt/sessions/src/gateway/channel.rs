//! Exchanges the commands and notices of all connections of a shard with one coordinator, across its failovers.
//!
//! One task sends a batch of commands at a time, while the next batch accumulates. Another task polls for notices for
//! as long as the channel has connections. The command queue is unbounded, so callers must limit their pending commands.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use broker_ledger::Budget;
use broker_messaging::mqtt::Fence;
use broker_messaging::publish::fences::Generation;
use broker_metadata::topic_name::MQTT_SESSIONS_TOPIC;
use broker_server::rpc::{self, HasLeader};
use futures_channel::oneshot;
use reactor::sync::{Notify, Semaphore};
use reactor::{Instant, YieldBudget};
use tracing::warn;

use super::barriers::Barriers;
use super::inbox::{Delivery, room_in};
use super::session::Connection;
use crate::limits::{
    BATCH_BYTES, ITEMS_PER_YIELD, PAYLOAD_READS_MAX, POSTPONED_DELAY, STALL_TIMEOUT, STALLED_INBOX_TIMEOUT,
};
use crate::protocol::{
    Barrier, ChannelId, Command, CommandBatch, ConnectionId, Notice, Outstanding, PartitionSet, PayloadRead,
    Poll, Reply, Request, Response, Room,
};
use crate::{Mqtt, SessionError, SessionKey};

pub(super) struct Channel {
    pub(super) partition: i32,
    /// The state that the coordinator reported in its latest replies.
    pub(super) outstanding: Cell<Outstanding>,
    /// The latest generation in which all connections without a close reason are known to have had their sessions.
    pub(super) generation: Cell<Option<Generation>>,
    pub(super) barriers: Barriers,
    /// When the batch in flight was first sent.
    unanswered_since: Cell<Option<Instant>>,
    id: Cell<ChannelId>,
    waiting: RefCell<VecDeque<(Command, Waiter)>>,
    /// The origins with postponed publications. The first has waited the longest for its turn.
    turns: Cell<Vec<Arc<SessionKey>>>,
    /// The number of the next command.
    submitted: Cell<u64>,
    /// The number of the first command that has no reply.
    resolved: Cell<u64>,
    connections: RefCell<BTreeMap<ConnectionId, Weak<Connection>>>,
    payload_reads: Semaphore,
    has_commands: Notify,
    has_connections: Notify,
}

/// The receiver of a reply.
pub(super) enum Waiter {
    None,
    Reply(oneshot::Sender<Reply>),
    Shared(Rc<Completion>),
}

/// Reports whether a set of commands has succeeded, once the last [`Waiter`] that refers to it has a reply.
pub(super) struct Completion {
    has_failed: Cell<bool>,
    /// The fence of the publisher, and the number of the publication.
    pub(super) fence: Option<(Rc<Fence>, u64)>,
    done: Box<dyn FnOnce(bool)>,
}

impl Completion {
    pub(super) fn new(fence: Option<(Rc<Fence>, u64)>, done: Box<dyn FnOnce(bool)>) -> Rc<Self> {
        Rc::new(Self { has_failed: Cell::new(false), fence, done })
    }
}

impl Waiter {
    /// Returns a waiter, and a future for the reply that resolves it.
    pub(super) fn future() -> (Self, impl Future<Output = Result<Reply, SessionError>>) {
        let (sender, receiver) = oneshot::channel();
        let reply = async {
            match receiver.await.map_err(|_| SessionError::Unavailable)? {
                Reply::Failed(error) => Err(error),
                reply => Ok(reply),
            }
        };
        (Self::Reply(sender), reply)
    }

    fn is_fenced(&self) -> bool {
        let Self::Shared(completion) = self else { return false };
        completion.fence.as_ref().is_some_and(|(fence, number)| fence.blocks(*number))
    }

    pub(super) fn resolve(self, reply: Reply) {
        match self {
            Self::None => {}
            Self::Reply(sender) => drop(sender.send(reply)),
            Self::Shared(completion) => {
                if reply != Reply::Done {
                    completion.has_failed.set(true);
                    if let Some((fence, number)) = &completion.fence {
                        fence.record_failure(*number);
                    }
                }
                if let Some(Completion { has_failed, done, .. }) = Rc::into_inner(completion) {
                    done(!has_failed.get());
                }
            }
        }
    }
}

impl Channel {
    pub(super) fn start(mqtt: &Rc<Mqtt>, partition: i32) -> Rc<Self> {
        let channel = Rc::new(Self {
            partition,
            outstanding: Cell::default(),
            generation: Cell::new(None),
            barriers: Barriers::default(),
            unanswered_since: Cell::new(None),
            id: Cell::new(ChannelId {
                address: mqtt.messaging.context.address(),
                nonce: reactor::random_u64(),
            }),
            waiting: RefCell::default(),
            turns: Cell::default(),
            submitted: Cell::new(0),
            resolved: Cell::new(0),
            connections: RefCell::default(),
            payload_reads: Semaphore::new(PAYLOAD_READS_MAX),
            has_commands: Notify::new(),
            has_connections: Notify::new(),
        });
        crate::spawn("mqtt-commands", Rc::clone(&channel).send_commands(Rc::clone(mqtt)));
        crate::spawn("mqtt-notices", Rc::clone(&channel).poll_notices(Rc::clone(mqtt)));
        channel
    }

    /// Adds a command to the next batch. The waiter is never resolved during this call.
    pub(super) fn submit(&self, command: Command, waiter: Waiter) {
        self.waiting.borrow_mut().push_back((command, waiter));
        self.submitted.update(|number| number + 1);
        self.has_commands.notify_one();
    }

    /// Submits a command at once, and returns a future for its reply.
    pub(super) fn request(
        &self,
        command: Command,
    ) -> impl Future<Output = Result<Reply, SessionError>> + use<> {
        let (waiter, reply) = Waiter::future();
        self.submit(command, waiter);
        reply
    }

    /// Reads a part of an evicted payload. Returns `None` if the coordinator is unavailable or does not have it.
    pub(super) async fn read_payload(
        &self,
        connection: &Connection,
        delivery: &Delivery,
        range: Range<usize>,
    ) -> Option<Vec<u8>> {
        let (sequence, head) = delivery.evicted_head()?;
        let (gateway, start, end) = (self.id.get(), range.start as u32, range.end as u32);
        let read = Arc::new(PayloadRead { gateway, connection: connection.id, sequence, head, start, end });
        let _permit = self.payload_reads.acquire(1).await;
        match connection
            .mqtt
            .call_coordinator(self.partition, || Request::ReadPayload(Arc::clone(&read)))
            .await?
        {
            Response::Payload(part) if part.len() == range.len() => Some(part),
            _ => None,
        }
    }

    /// Returns the partitions for which the coordinator had pending relays at its latest replies.
    pub(super) fn busy_lanes(&self) -> PartitionSet {
        self.outstanding.get().busy_lanes
    }

    /// Returns the partitions for which this channel is waiting in vain: its own, and the targets of its lanes.
    pub(super) fn stalled(&self, mqtt: &Mqtt) -> PartitionSet {
        let mut stalled = self.barriers.stalled_lanes();
        if self.unanswered_since.get().is_some_and(|since| since.elapsed() >= STALL_TIMEOUT)
            || (MQTT_SESSIONS_TOPIC, self.partition).leader(&mqtt.messaging.context).is_none()
        {
            stalled.insert(self.partition);
        }
        stalled
    }

    /// Adds a connection, whose [`Command::Connect`] must be the next command.
    pub(super) fn register(&self, connection: Weak<Connection>) -> ConnectionId {
        let id = ConnectionId(self.submitted.get());
        self.connections.borrow_mut().insert(id, connection);
        self.has_connections.notify_one();
        id
    }

    pub(super) fn unregister(&self, id: ConnectionId) {
        self.connections.borrow_mut().remove(&id);
    }

    pub(super) fn is_idle(&self) -> bool {
        self.resolved == self.submitted && self.connections.borrow().is_empty()
    }

    async fn send_commands(self: Rc<Self>, mqtt: Rc<Mqtt>) {
        let mut budget = YieldBudget::every(ITEMS_PER_YIELD);
        loop {
            self.wait_for_command(self.resolved.get()).await;
            let (batch, mut waiters) = self.next_batch();
            let mut pauses_at = None;
            let is_awaited = waiters.iter().any(|waiter| !matches!(waiter, Waiter::None));
            let sent = self.send_batch(&mqtt, &batch, is_awaited).await;
            let (replies, otherwise) = if let Some(mut replies) = sent {
                mqtt.block_where_full(self.partition, &batch, &mut replies);
                pauses_at = self.postpone(&batch, &replies, &mut waiters).then(|| self.submitted.get());
                (replies, Reply::Done)
            } else {
                // The abandoned commands may include disconnects. After the nonce changes, the coordinator times out
                // the old channel ID, and so disconnects its sessions anyway.
                self.id.set(ChannelId { nonce: reactor::random_u64(), ..self.id.get() });
                self.give_up(&mqtt);
                waiters.extend(self.waiting.take().into_iter().map(|(_, waiter)| waiter));
                (Vec::new(), Reply::Failed(SessionError::Unavailable))
            };
            let mut replies = replies.into_iter().peekable();
            for waiter in waiters {
                let reply = replies.next_if(|(number, _)| *number == self.resolved.get());
                match (reply.map_or_else(|| otherwise.clone(), |(_, reply)| reply), waiter) {
                    (Reply::Queued(lane), waiter) => self.await_barrier(&mqtt, Barrier::Lane(lane), waiter),
                    (Reply::Assigned { lanes, .. }, Waiter::Shared(completion)) => {
                        let targets = batch
                            .publication(self.resolved.get())
                            .map(|it| mqtt.targets(&it.origin.vhost, &it.topic));
                        let members = targets.unwrap_or_default().members;
                        self.await_lanes(&mqtt, lanes & members, &completion);
                        self.await_lanes_briefly(&mqtt, lanes - members, &completion);
                        Waiter::Shared(completion).resolve(Reply::Done);
                    }
                    (reply, waiter) => waiter.resolve(reply),
                }
                self.resolved.update(|number| number + 1);
                budget.step().await;
            }
            if let Some(submitted) = pauses_at {
                let _ = reactor::timeout(POSTPONED_DELAY, self.wait_for_command(submitted)).await;
            }
        }
    }

    /// Waits until the command with this number has been submitted.
    async fn wait_for_command(&self, number: u64) {
        while self.submitted.get() == number {
            self.has_commands.notified().await;
        }
    }

    /// Moves the postponed publications of a batch, and all later ones of their origins, behind the waiting commands.
    /// The origins take turns to be first. Returns whether they have made no progress, and nothing else is waiting.
    fn postpone(&self, batch: &CommandBatch, replies: &[(u64, Reply)], waiters: &mut [Waiter]) -> bool {
        let mut postponed = replies.iter().filter(|(_, reply)| *reply == Reply::Postponed).peekable();
        if postponed.peek().is_none() {
            return false;
        }
        let mut turns = self.turns.take();
        let mut moved: BTreeMap<_, _> = turns.iter().map(|origin| (Arc::clone(origin), Vec::new())).collect();
        let mut served = BTreeSet::new();
        for ((number, command), waiter) in (batch.first..).zip(&batch.commands).zip(waiters) {
            let Some(origin) = command.origin() else { continue };
            if postponed.next_if(|(next, _)| *next == number).is_some() {
                let commands = moved.entry(Arc::clone(origin)).or_insert_with(|| {
                    turns.push(Arc::clone(origin));
                    Vec::new()
                });
                commands.push((command.clone(), std::mem::replace(waiter, Waiter::None)));
            } else {
                served.insert(origin);
            }
        }
        let has_progressed = turns.iter().any(|origin| served.contains(origin));
        moved.retain(|origin, commands| !commands.is_empty() || !served.contains(origin));
        let (mut waiting, mut kept) = (self.waiting.borrow_mut(), 0);
        for (index, slot) in waiting.iter_mut().enumerate() {
            match slot.0.origin().and_then(|origin| moved.get_mut(origin)) {
                // The other commands must keep their numbers, which identify connections.
                Some(commands) => commands.push(std::mem::replace(slot, (Command::Withdrawn, Waiter::None))),
                None => kept = index + 1,
            }
        }
        waiting.truncate(kept);
        turns.retain(|origin| moved.get(origin).is_some_and(|commands| !commands.is_empty()));
        turns.sort_by_key(|origin| served.contains(origin));
        waiting.extend(turns.iter().filter_map(|origin| moved.remove(origin)).flatten());
        self.submitted.set(batch.first + (batch.commands.len() + waiting.len()) as u64);
        self.turns.set(turns);
        !has_progressed && kept == 0
    }

    /// Returns the replies to a batch, or `None` if no coordinator has responded in time. Unless a command
    /// `is_awaited`, they are needed only for the next batch.
    async fn send_batch(
        &self,
        mqtt: &Mqtt,
        batch: &Arc<CommandBatch>,
        is_awaited: bool,
    ) -> Option<Vec<(u64, Reply)>> {
        let image = mqtt.messaging.context.shard.image();
        let partition = image.topic(MQTT_SESSIONS_TOPIC).and_then(|topic| topic.partition(self.partition));
        let first_epoch = partition.map_or(0, |partition| partition.leader_epoch.0);
        drop(image);
        let request = || Request::Submit { batch: Arc::clone(batch), first_epoch };
        self.unanswered_since.set(Some(reactor::now()));
        let (context, call) = (&mqtt.messaging.context, pin!(mqtt.call_coordinator(self.partition, request)));
        let leader = || (MQTT_SESSIONS_TOPIC, self.partition).leader(context);
        let response = if !is_awaited && leader().is_some_and(|leader| context.is_sibling(leader.address)) {
            rpc::unhurried(call, self.wait_for_command(batch.first + batch.commands.len() as u64)).await
        } else {
            call.await
        };
        self.unanswered_since.set(None);
        let Response::Submitted(submitted) = response? else { return None };
        self.outstanding.set(submitted.outstanding);
        for (id, stamp) in submitted.stamps {
            self.with_connection(id, |connection| *connection.stamp.borrow_mut() = Some(Arc::new(stamp)));
        }
        for (id, topics) in submitted.waiting_wills {
            self.with_connection(id, |connection| connection.set_earlier_wills(topics));
        }
        Some(submitted.replies)
    }

    fn next_batch(&self) -> (Arc<CommandBatch>, Vec<Waiter>) {
        let (mut waiting, mut bytes) = (self.waiting.borrow_mut(), 0);
        let last = waiting.iter().position(|(command, _)| {
            bytes += command.bytes();
            bytes >= BATCH_BYTES
        });
        let count = last.map_or(waiting.len(), |last| last + 1);
        let (commands, waiters) = waiting
            .drain(..count)
            .map(|(command, waiter)| (if waiter.is_fenced() { Command::Withdrawn } else { command }, waiter))
            .unzip();
        (Arc::new(CommandBatch { gateway: self.id.get(), first: self.resolved.get(), commands }), waiters)
    }

    async fn poll_notices(self: Rc<Self>, mqtt: Rc<Mqtt>) {
        let (mut position, mut budget) = (None, YieldBudget::every(ITEMS_PER_YIELD));
        let mut checked_at = reactor::now();
        loop {
            while self.connections.borrow().is_empty() {
                self.has_connections.notified().await;
            }
            let room = room_in(mqtt.messaging.pool(Budget::MqttInboxes));
            if room == Room::Exhausted && checked_at.elapsed() >= STALLED_INBOX_TIMEOUT {
                checked_at = reactor::now();
                self.close_stalled();
            }
            let (mut gateway, resolved) = (self.id.get(), ConnectionId(self.resolved.get()));
            let request = || {
                gateway = self.id.get();
                Request::Poll(Box::new(Poll { gateway, position, room }))
            };
            let response = mqtt.call_coordinator(self.partition, request).await;
            let Some(Response::Notices { position: next, notices }) = response else {
                self.give_up(&mqtt);
                continue;
            };
            position = Some(next);
            for mut notice in notices.into_iter().take_while(|_| gateway == self.id.get()) {
                // A coordinator that has forgotten this gateway does not know which connections it has ended.
                if let Notice::Reset { below, .. } = &mut notice {
                    *below = resolved.max(*below);
                }
                self.dispatch(&mqtt, notice, &mut budget).await;
                budget.step().await;
            }
        }
    }

    async fn dispatch(&self, mqtt: &Mqtt, notice: Notice, budget: &mut YieldBudget) {
        match notice {
            Notice::Deliver(publication, recipients) => {
                let ledger = &mqtt.messaging.context.shard.ledger;
                let publication = mqtt.gateway.large_messages.share(publication, ledger);
                for recipient in recipients {
                    self.with_connection(recipient.connection, |connection| {
                        connection.receive(|inbox| {
                            if publication.is_excess
                                && !inbox.keeps_excess(&publication, recipient.options.qos)
                            {
                                mqtt.counters.evicted_payloads.add(1);
                                inbox.deliver(&publication.evict(recipient.sequence, ledger), recipient)
                            } else {
                                inbox.deliver(&publication, recipient)
                            }
                        });
                    });
                    budget.step().await;
                }
            }
            Notice::Release(id, sequence) => {
                self.with_connection(id, |connection| connection.receive(|inbox| inbox.release(sequence)));
            }
            Notice::Close(id, reason) => self.with_connection(id, |connection| connection.close(reason)),
            Notice::Superseded(id) => self.with_connection(id, |connection| connection.supersede()),
            Notice::Generation(generation) => self.generation.update(|known| known.max(Some(generation))),
            Notice::Reset { below, connections } => {
                self.close_where(|id| id < below && connections.binary_search(&id).is_err());
            }
        }
    }

    fn with_connection(&self, id: ConnectionId, action: impl FnOnce(&Rc<Connection>)) {
        let connection = self.connections.borrow().get(&id).and_then(Weak::upgrade);
        if let Some(connection) = connection {
            action(&connection);
        }
    }

    fn close_where(&self, is_lost: impl Fn(ConnectionId) -> bool) {
        let lost: Vec<_> = self.connections.borrow().keys().copied().filter(|id| is_lost(*id)).collect();
        for id in lost {
            self.with_connection(id, |connection| connection.close(SessionError::Unavailable));
        }
    }

    /// Closes the connections that have kept large deliveries since the last call without any progress. The messages
    /// stay in their sessions.
    fn close_stalled(&self) {
        let connections: Vec<_> = self.connections.borrow().values().filter_map(Weak::upgrade).collect();
        for connection in connections {
            if connection.inbox.borrow_mut().check_stalled() {
                connection.close(SessionError::QuotaExceeded);
            }
        }
    }

    fn give_up(&self, mqtt: &Mqtt) {
        if mqtt.messaging.context.shard.log_limiter.allows() {
            let partition = format!("{MQTT_SESSIONS_TOPIC}-{}", self.partition);
            warn!(%partition, "an MQTT session coordinator is unavailable; closing its connections");
        }
        self.close_where(|_| true);
    }
}
