//! The owner of a node's tables, on its first shard. It is created on first use, so that a cluster without AMQP clients
//! exchanges no calls.
//!
//! A change enters the [`Tables`] at once. From there, one task per peer sends it to the other nodes, and one task merges
//! it into the snapshot that the shards read. Each task takes all changes that are waiting, so concurrent changes share
//! their rounds. A change wakes only the shard that hosts its queue.

mod metadata;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use broker_config::ids::{NodeId, ShardAddress, ShardId};
use broker_ledger::Budget;
use broker_metadata::messaging::queue::QueueDefinition;
use broker_server::join::join_all;
use broker_server::rpc;
use futures_util::future::select;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::sync::{Notify, Semaphore};
use reactor::{Priority, SchedulingGroup, Task};
use wire::amqp::{Exception, ReplyCode};

use super::item::{Content, Item, QueueId};
use super::merge::Merged;
use super::table::{Call, Process, Tables, Update};
use super::{Edit, REGISTRY_SHARD, Request, Response, Status, not_found};
use crate::Messaging;
use crate::limits::{
    TEMPORARY_BINDINGS_MAX, TEMPORARY_CHANGE_TIMEOUT, TEMPORARY_NOTICE_INTERVAL, TEMPORARY_QUEUES_MAX,
    TEMPORARY_RETRY_DELAYS, TEMPORARY_TABLE_BYTES_MAX,
};

pub(super) struct Registry {
    messaging: Rc<Messaging>,
    tables: RefCell<Tables>,
    merged: RefCell<Merged>,
    /// The exclusive queues of this node, by shard and connection.
    exclusive: RefCell<BTreeSet<(u32, u64, QueueId)>>,
    status: Cell<Status>,
    /// The revision of `merged` that all shards have.
    published: Cell<u64>,
    /// The shards whose queues were added or removed since then.
    affected: RefCell<BTreeSet<u32>>,
    followed: metadata::Followed,
    /// The task that calls each peer.
    peer_tasks: RefCell<Vec<(Process, Task<()>)>>,
    /// Keeps the closing of a connection from overtaking its last declaration.
    turn: Semaphore,
    /// Wakes the background tasks.
    has_work: Notify,
    /// Wakes the callers that wait for the background tasks.
    has_progressed: Notify,
}

impl Registry {
    /// Returns the registry, which has seen the shard's current metadata. Starts it if necessary.
    pub(super) fn get(messaging: &Rc<Messaging>) -> Rc<Self> {
        assert_eq!(messaging.context.shard.index, REGISTRY_SHARD);
        let registry = Rc::clone(messaging.temporary.registry.get_or_init(|| Self::start(messaging)));
        registry.follow_metadata();
        registry
    }

    fn start(messaging: &Rc<Messaging>) -> Rc<Self> {
        let image = messaging.context.shard.image();
        let node = image.local_node();
        let local = Process { node: node.0, incarnation: image.incarnation_of(node).unwrap_or_default() };
        let registry = Rc::new(Self {
            messaging: Rc::clone(messaging),
            tables: RefCell::new(Tables::new(local)),
            merged: RefCell::default(),
            exclusive: RefCell::default(),
            status: Cell::default(),
            published: Cell::new(0),
            affected: RefCell::default(),
            followed: metadata::Followed::default(),
            peer_tasks: RefCell::default(),
            turn: Semaphore::new(1),
            has_work: Notify::new(),
            has_progressed: Notify::new(),
        });
        spawn("temporary-publish", Rc::clone(&registry).run_publisher()).detach();
        spawn("temporary-notices", Rc::clone(&registry).run_notices()).detach();
        registry.spawn_metadata_tasks();
        registry
    }

    /// Claims the name of a queue. Returns the queue that has the name once all nodes know the claim.
    pub(super) async fn create(&self, item: Arc<Item>) -> Result<Arc<QueueDefinition>, Exception> {
        let Content::Queue(queue) = &item.content else { unreachable!("the caller describes a queue") };
        let holder = || {
            let image = self.messaging.context.shard.image();
            let vhost = image.messaging().vhost(&item.vhost).ok_or_else(|| not_found_vhost(&item.vhost))?;
            let temporary = || self.merged.borrow().queues.queue(&item.vhost, &queue.name).cloned();
            Ok(vhost.queues.get(queue.name.as_str()).cloned().or_else(temporary))
        };
        loop {
            let turn = self.turn.acquire(1).await;
            self.merge().await;
            if holder()?.is_none() {
                self.insert(Arc::clone(&item))?;
            }
            drop(turn);
            if let Err(exception) = self.confirm().await {
                self.tables.borrow_mut().remove_queue(item.queue);
                self.has_work.notify_all();
                return Err(exception);
            }
            // There is no holder if another claim has won, and was deleted in the meantime.
            if let Some(holder) = holder()? {
                return Ok(holder);
            }
        }
    }

    /// Changes a queue of this node, and waits until all nodes know the change.
    pub(super) async fn edit(&self, edit: Edit) -> Result<(), Exception> {
        let removed = match edit {
            Edit::Delete(queue) => self.tables.borrow_mut().remove_queue(queue),
            Edit::Unbind(item) => {
                self.tables.borrow_mut().remove(&item);
                Vec::new()
            }
            Edit::Bind(item, queue_name) => {
                self.check_binding(&item, &queue_name)?;
                self.insert(item)?;
                if is_injected(InjectedBug::BindOkBeforePeersKnow) {
                    self.flush().await;
                    return Ok(());
                }
                Vec::new()
            }
        };
        self.confirm_removal(&removed).await
    }

    /// Deletes the exclusive queues of a connection.
    pub(super) async fn close_connection(&self, shard: ShardId, connection: u64) {
        let turn = self.turn.acquire(1).await;
        self.merge().await;
        let owned = (shard.0, connection, [0; 16])..=(shard.0, connection, [u8::MAX; 16]);
        let remove = |(_, _, queue): &(u32, u64, QueueId)| self.tables.borrow_mut().remove_queue(*queue);
        let removed: Vec<_> = self.exclusive.borrow().range(owned).flat_map(remove).collect();
        drop(turn);
        if !removed.is_empty() {
            // The removal does not depend on this wait, which must not delay a shutdown.
            select(pin!(self.confirm_removal(&removed)), pin!(self.messaging.context.stopping.wait())).await;
        }
    }

    /// Returns the memory of the definitions in all tables.
    pub(super) fn memory_bytes(&self) -> usize {
        self.tables.borrow().usage().bytes
    }

    pub(super) fn serve_fetch(&self, from: Process) -> Response {
        self.tables.borrow().serve_fetch(from).map_or(Response::Unavailable, Response::Table)
    }

    /// Applies the changes of a peer, and responds once all shards have them.
    pub(super) async fn serve_update(&self, update: Update) -> Response {
        let acknowledgement = self.tables.borrow_mut().serve_update(update);
        self.has_work.notify_all();
        self.has_progressed.notify_all();
        self.flush().await;
        acknowledgement.map_or(Response::Unavailable, Response::Acknowledged)
    }

    fn check_binding(&self, item: &Item, queue_name: &str) -> Result<(), Exception> {
        if !self.tables.borrow().has_queue(item.queue) {
            return Err(not_found("queue", queue_name, &item.vhost));
        }
        let Some(binding) = item.as_binding() else { return Ok(()) };
        let topology = self.messaging.topology();
        match topology.exchange(&item.vhost, &binding.source) {
            Some(exchange) if exchange.kind == binding.kind() => Ok(()),
            _ => Err(not_found("exchange", &binding.source, &item.vhost)),
        }
    }

    fn insert(&self, item: Arc<Item>) -> Result<(), Exception> {
        if !self.status.get().is_synchronized {
            return Err(lost_contact());
        }
        let mut tables = self.tables.borrow_mut();
        let usage = tables.usage();
        let (kind, count, count_max) = match item.content {
            Content::Queue(_) => ("temporary queues", usage.queues, TEMPORARY_QUEUES_MAX),
            Content::Binding(_) => ("bindings of temporary queues", usage.bindings, TEMPORARY_BINDINGS_MAX),
        };
        let bytes_max = self.messaging.context.shard.ledger.limit(Budget::MessagingDefinitions);
        if (count >= count_max
            || usage.bytes + item.memory_bytes() > bytes_max
            || usage.encoded_bytes + item.bytes() > TEMPORARY_TABLE_BYTES_MAX)
            && !tables.own().contains(&item)
        {
            return Err(ReplyCode::PreconditionFailed
                .because(format!("node {} has reached its limit with {count} {kind}", tables.local().node)));
        }
        tables.insert(item);
        Ok(())
    }

    async fn confirm_removal(&self, removed: &[Arc<Item>]) -> Result<(), Exception> {
        self.confirm().await?;
        self.delete_unused_exchanges(removed).await;
        Ok(())
    }

    /// Waits until all shards of all live nodes have the changes to the own table so far.
    async fn confirm(&self) -> Result<(), Exception> {
        let (version, disconnections) = (self.tables.borrow().version(), self.status.get().disconnections);
        let is_connected = || self.status.get().is_connected_since(disconnections);
        self.has_work.notify_all();
        let confirmed = async {
            while is_connected() && !self.tables.borrow().is_confirmed(version) {
                self.has_progressed.notified().await;
            }
            self.flush().await;
        };
        match reactor::timeout(TEMPORARY_CHANGE_TIMEOUT, confirmed).await {
            Ok(()) if is_connected() => Ok(()),
            Ok(()) => Err(lost_contact()),
            Err(_) => Err(super::timed_out()),
        }
    }

    /// Waits until all shards of this node have the changes to all tables so far.
    async fn flush(&self) {
        self.merge().await;
        let revision = self.merged.borrow().revision;
        while self.published.get() < revision {
            self.has_work.notify_all();
            self.has_progressed.notified().await;
        }
    }

    /// Merges the changes to the tables. None is left when this returns. Several tasks may run it at once.
    async fn merge(&self) {
        let local = NodeId(self.tables.borrow().local().node);
        loop {
            let Some((node, change)) = self.tables.borrow_mut().next_change() else { return };
            if let Content::Queue(queue) = &change.item.content
                && node == local
            {
                self.affected.borrow_mut().insert(queue.shard);
                if let Some(connection) = queue.owner {
                    let (mut exclusive, key) =
                        (self.exclusive.borrow_mut(), (queue.shard, connection, change.item.queue));
                    _ = if change.is_added { exclusive.insert(key) } else { exclusive.remove(&key) };
                }
            }
            let image = self.messaging.context.shard.image();
            let losers = self.merged.borrow_mut().apply(node, change, image.messaging());
            for (_, queue) in losers.into_iter().filter(|(node, _)| *node == local) {
                self.tables.borrow_mut().remove_queue(queue);
                self.has_work.notify_all();
            }
            reactor::yield_if_needed().await;
        }
    }

    /// Replaces the node's snapshot after each change, and sends each new status to all shards.
    async fn run_publisher(self: Rc<Self>) {
        let mut published_status = Status::default();
        loop {
            self.merge().await;
            let mut status = self.status.get();
            status.is_synchronized |= !status.is_disconnected && self.tables.borrow().is_complete();
            self.status.set(status);
            let revision = self.merged.borrow().revision;
            if revision != self.published.get() {
                self.messaging.temporary.queues.store(Arc::new(self.merged.borrow().queues.clone()));
            } else if status == published_status {
                self.has_work.notified().await;
                continue;
            }
            let mut shards = self.affected.take();
            if status != published_status {
                shards.extend(0..self.messaging.context.mesh.shards());
            }
            let notify = move |target: Rc<Messaging>| async move { target.temporary.notify(status) };
            join_all(shards.into_iter().map(|shard| self.messaging.on_shard(ShardId(shard), notify))).await;
            self.published.set(revision);
            published_status = status;
            self.has_progressed.notify_all();
        }
    }

    /// Tells all shards about the changes of the last interval, on the tick at which they wake anyway.
    async fn run_notices(self: Rc<Self>) {
        let mut noticed = 0;
        loop {
            while self.published.get() == noticed {
                self.has_progressed.notified().await;
            }
            reactor::tick(TEMPORARY_NOTICE_INTERVAL).await;
            noticed = self.published.get();
            let notice = |target: Rc<Messaging>| async move {
                target.drop_outdated_topology();
                target.temporary.changed.notify_all();
            };
            let shards = 0..self.messaging.context.mesh.shards();
            join_all(shards.map(|shard| self.messaging.on_shard(ShardId(shard), notice))).await;
        }
    }

    /// Makes the calls to one peer, until the task is canceled because that peer is no longer live.
    async fn run_peer(self: Rc<Self>, peer: Process) {
        let address = ShardAddress::new(NodeId(peer.node), REGISTRY_SHARD);
        let mut retry_delay = *TEMPORARY_RETRY_DELAYS.start();
        loop {
            let call = self.tables.borrow().next_call(peer);
            let request = match call {
                Some(Call::Fetch) => Request::Fetch(self.tables.borrow().local()),
                Some(Call::Update(update)) => Request::Update(update),
                None => {
                    self.has_work.notified().await;
                    continue;
                }
            };
            let has_progressed = match rpc::call(&self.messaging.context, address, request).await {
                Some(Response::Table(table)) => self.tables.borrow_mut().receive_table(table),
                Some(Response::Acknowledged(it)) => self.tables.borrow_mut().receive_acknowledgement(it),
                _ => false,
            };
            self.has_work.notify_all();
            self.has_progressed.notify_all();
            if has_progressed {
                retry_delay = *TEMPORARY_RETRY_DELAYS.start();
            } else {
                reactor::sleep(retry_delay).await;
                retry_delay = (retry_delay * 2).min(*TEMPORARY_RETRY_DELAYS.end());
            }
        }
    }
}

/// Starts a task that serves all clients, and so is not charged to the one that needs it first.
pub(super) fn spawn(name: &'static str, task: impl Future<Output = ()> + 'static) -> Task<()> {
    reactor::spawn_in_group(SchedulingGroup::SYSTEM, Priority::Latency, name, task)
}

fn lost_contact() -> Exception {
    ReplyCode::ConnectionForced.because("this node has lost contact with its cluster")
}

fn not_found_vhost(vhost: &str) -> Exception {
    ReplyCode::NotFound.because(format!("vhost '{vhost}' not found"))
}
