//! What a handler may use: its own shard, the mesh to the others, the bridge to the control thread.

use std::cell::{Cell, OnceCell, RefCell};
use std::future::Future;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use async_channel::Receiver;
use futures_channel::oneshot;
use futures_util::future::{Either, select};
use reactor::Instant;
use reactor::sync::Notify;
use reactor::{Pace, Priority, Standing};

use super::records::fetch_sessions::FetchSessions;
use super::records::produce::ProduceCall;
use crate::auth::aside::Aside;
use crate::auth::gate::Gate;
use crate::config::BrokerConfig;
use crate::control::ControlClient;
use crate::coordinator::hosts::GroupHosts;
use crate::coordinator::transaction::hosts::TransactionHosts;
use crate::handlers::brokers::Brokers;
use crate::handlers::origins::Origins;
use crate::ids::ShardId;
use crate::limits;
use crate::session::Session;
use crate::shard::budgets::connection_counts::ConnectionCounts;
use crate::shard::mesh::{Mesh, ShardGone};
use crate::shard::quota::QuotaBuckets;
use crate::shard::shard::Shard;
use crate::streams::Streams;

/// Closes connections for others to have their descriptors, and gives how many.
pub type MakeRoom = Box<dyn Fn(Rc<Context>, Need) -> Pin<Box<dyn Future<Output = usize>>>>;

/// The first connection of the shard from this number on, with its number.
pub type NextConnection =
    Box<dyn Fn(u64) -> Option<(u64, wire::kafka::describe_cluster::DescribedConnection)>>;

/// What a new connection lacks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// Few are left to the process.
    Descriptor,
    /// One of `max.connections`.
    Place,
}

/// One per shard, shared by its connections.
pub struct Context {
    /// The data plane of this core.
    pub shard: Rc<Shard>,
    /// Lane for appends: served one at a time, in order.
    pub produce_lane: Mesh<ProduceCall>,
    /// Lane for everything else: each call becomes a task of its own.
    pub lane: Mesh<Call>,
    /// The way to the control thread.
    pub control: ControlClient,
    /// In a cluster: its replicas' streams, and the way to the other nodes.
    pub streams: Option<Rc<Streams>>,
    /// Group coordinators of the `__consumer_offsets` partitions that this shard owns.
    pub groups: GroupHosts,
    /// The same of `__transaction_state`.
    pub transactions: TransactionHosts,
    /// Incremental fetch sessions of connections on this shard (KIP-227).
    pub fetch_sessions: RefCell<FetchSessions>,
    /// Set when the broker stops: nothing is waited for any more that only time would bring.
    pub stopping: Stopping,
    /// As read at start.
    pub config: Arc<BrokerConfig>,
    /// Connections that this shard counts for the node.
    pub connection_counts: ConnectionCounts,
    /// For clients of other shards, once this one listens.
    pub make_room: OnceCell<MakeRoom>,
    /// From then on too.
    pub next_connection: OnceCell<NextConnection>,
    /// Whom clients are told to connect to, by listener.
    pub advertised_brokers: Vec<Brokers>,
    /// What clients with quotas used, that this shard counts for the node.
    pub quota_buckets: QuotaBuckets,
    /// Tells clients apart that make this node remember something.
    pub origins: Origins,
    /// What each listener asks of its clients.
    pub gates: Vec<Arc<Gate>>,
    /// For their signatures and passwords.
    pub aside: Aside,
}

/// Whether the broker stops, and those who want to know at once.
#[derive(Default)]
pub struct Stopping {
    begun: Cell<bool>,
    /// Other shards that have answered their clients.
    done: Cell<u32>,
    wake: Notify,
}

impl Stopping {
    /// Another shard has answered its clients, and needs no partitions of this one any more.
    pub fn another_is_done(&self) {
        self.done.set(self.done.get() + 1);
        self.wake.notify_all();
    }

    /// Waits until so many have.
    pub async fn others_done(&self, count: u32) {
        while self.done.get() < count {
            self.wake.notified().await;
        }
    }

    /// From now on it does.
    pub fn begin(&self) {
        self.begun.set(true);
        self.wake.notify_all();
    }

    /// Whether it does.
    pub fn has_begun(&self) -> bool {
        self.begun.get()
    }

    /// Waits until it does.
    pub async fn wait(&self) {
        while !self.begun.get() {
            self.wake.notified().await;
        }
    }
}

/// For how long a client may be let wait.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Patience {
    /// For as long as it said.
    #[default]
    Whole,
    /// It has asked for more, which is not read before it has its answer.
    Short,
    /// Not at all: it sends no more, or the broker stops.
    None,
}

/// What is known of the client at the other end, and those who want to know at once when it is in a hurry.
#[derive(Default)]
pub struct Presence {
    patience: Cell<Patience>,
    /// When the last request was taken before it had left.
    seen: Cell<Option<Instant>>,
    wake: Notify,
}

impl Presence {
    /// A request is taken now.
    pub fn note_request(&self, now: Instant) {
        if !self.has_left() {
            self.seen.set(Some(now));
        }
    }

    /// When a request that was taken then was sent, about. Behind others it may have lain unread for long after its client had left.
    pub fn sent(&self, taken: Instant) -> Instant {
        self.seen.get().map_or(taken, |seen| seen.min(taken))
    }

    /// The client sends no more, or the broker stops: nothing is waited for any more that only time would bring. What was asked
    /// is answered, for a client may close its own side and read on.
    pub fn leave(&self) {
        self.patience.set(Patience::None);
        self.wake.notify_all();
    }

    /// The client has waited for a while, and more of its requests for that.
    pub fn hurry(&self) {
        self.patience.set(self.patience.get().max(Patience::Short));
        self.wake.notify_all();
    }

    /// It has its answer.
    pub fn rest(&self) {
        if self.patience.get() == Patience::Short {
            self.patience.set(Patience::Whole);
        }
    }

    /// Whether to answer with what there is.
    pub fn is_hurried(&self) -> bool {
        self.patience.get() > Patience::Whole
    }

    /// Waits until there is a reason to answer with what there is.
    pub async fn hurried(&self) {
        while !self.is_hurried() {
            self.wake.notified().await;
        }
    }

    /// Whether the client sends no more, or the broker stops.
    pub fn has_left(&self) -> bool {
        self.patience.get() == Patience::None
    }

    /// Waits for that.
    pub async fn left(&self) {
        while !self.has_left() {
            self.wake.notified().await;
        }
    }

    /// Waits for `awaited`, and drops `wanted` when the client sends no more, or the broker stops: who serves it may give up then.
    pub async fn while_here<T>(&self, wanted: oneshot::Sender<()>, awaited: impl Future<Output = T>) -> T {
        // In this order: who has left is known to have before a step is made for him.
        match select(pin!(self.left()), pin!(awaited)).await {
            Either::Right((given, _)) => given,
            Either::Left(((), awaited)) => {
                drop(wanted);
                awaited.await
            }
        }
    }

    /// Waits for `awaited`, but not for longer than `most` once the client sends no more, or the broker stops.
    pub async fn unless_left<T>(&self, most: Duration, awaited: impl Future<Output = T>) -> Option<T> {
        let gone = async {
            self.left().await;
            reactor::sleep(most).await;
        };
        match select(pin!(awaited), pin!(gone)).await {
            Either::Left((given, _)) => Some(given),
            Either::Right(_) => None,
        }
    }
}

/// The client of one connection, which its requests share.
pub struct Peer {
    /// Which connection of the shard.
    pub connection: u64,
    /// The beginning of the first that it has named.
    pub client_id: OnceCell<Box<str>>,
    /// When it came.
    pub opened: reactor::Instant,
    /// For how long it may be let wait.
    pub presence: Presence,
    /// If its login ends.
    pub served_until: Cell<Option<Instant>>,
    /// By what it has asked so far.
    pub is_of_producer: Cell<bool>,
    /// What is known of it by now; a request has that of the time when it came.
    pub session: RefCell<Session>,
}

impl Peer {
    /// When a wait of so long is over, or its login.
    pub fn deadline(&self, wait: Duration) -> Instant {
        let deadline = reactor::now() + wait;
        self.served_until.get().map_or(deadline, |until| until.min(deadline))
    }

    /// Whether it is too late to begin a request.
    pub fn has_outlived_login(&self) -> bool {
        self.served_until.get().is_some_and(|until| reactor::now() >= until)
    }

    /// The client's end of the connection.
    pub fn address(&self) -> SocketAddr {
        self.session.borrow().address
    }
}

/// Work for another shard, which makes a task of it there.
pub struct Call {
    /// Of the task that waits for it.
    standing: Standing,
    work: Work,
}

type Work = Box<dyn FnOnce(Rc<Context>) -> Pin<Box<dyn Future<Output = ()>>> + Send>;

impl Context {
    /// That by which a client has come.
    pub fn gate(&self, peer: &Peer) -> &Gate {
        &self.gates[peer.session.borrow().listener.0]
    }

    /// Runs `work` on the shard that owns what it touches: in place if that is this one, over the mesh otherwise.
    pub async fn on_shard<T, F, Fut>(self: &Rc<Self>, target: ShardId, work: F) -> Result<T, ShardGone>
    where
        T: Send + 'static,
        F: FnOnce(Rc<Context>) -> Fut + Send + 'static,
        Fut: Future<Output = T> + 'static,
    {
        if target != self.lane.me() {
            self.shard.metrics.hops.add(1);
        }
        self.on_shard_uncounted(target, work).await
    }

    /// The same for work that ends when nobody waits for it any more: the caller has dropped this.
    pub async fn on_shard_while_wanted<T, F, Fut>(
        self: &Rc<Self>,
        target: ShardId,
        work: F,
    ) -> Result<T, ShardGone>
    where
        T: Send + 'static,
        F: FnOnce(Rc<Context>) -> Fut + Send + 'static,
        Fut: Future<Output = T> + 'static,
    {
        let (_wanted, unwanted) = oneshot::channel::<()>();
        let work = move |owner: Rc<Context>| async move {
            match select(pin!(work(owner)), unwanted).await {
                Either::Left((done, _)) => Some(done),
                Either::Right(_) => None,
            }
        };
        self.on_shard(target, work).await?.ok_or(ShardGone)
    }

    /// The same as [`on_shard`](Self::on_shard) for what no client asked for, which is not counted among the calls for clients.
    pub async fn on_shard_uncounted<T, F, Fut>(
        self: &Rc<Self>,
        target: ShardId,
        work: F,
    ) -> Result<T, ShardGone>
    where
        T: Send + 'static,
        F: FnOnce(Rc<Context>) -> Fut + Send + 'static,
        Fut: Future<Output = T> + 'static,
    {
        if target == self.lane.me() {
            return Ok(work(self.clone()).await);
        }
        let (answer, answered) = oneshot::channel();
        let work: Work = Box::new(move |context| {
            Box::pin(async move {
                // A caller that has gone away needs no answer.
                let _ = answer.send(work(context).await);
            })
        });
        self.lane.send(target, Call { standing: reactor::standing(), work }).await?;
        answered.await.map_err(|_| ShardGone)
    }
}

/// Serves what one other shard asks, until the mesh is closed.
pub async fn serve_lane(context: Rc<Context>, calls: Receiver<Call>) {
    // New ones may come as fast as they are taken.
    let mut pace = Pace::every(limits::PARTITIONS_STEP);
    while let Ok(Call { standing, work }) = calls.recv().await {
        reactor::spawn_as(standing, Priority::Latency, "mesh-call", work(context.clone())).detach();
        pace.step().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_serves_a_client_hears_that_it_has_left() {
        let run = || async {
            let presence = Presence::default();
            let (wanted, unwanted) = oneshot::channel();
            assert_eq!(presence.while_here(wanted, async { 7 }).await, 7);
            assert!(unwanted.await.is_err());
            let (wanted, unwanted) = oneshot::channel();
            let served = async {
                presence.leave();
                unwanted.await.is_err()
            };
            assert!(presence.while_here(wanted, served).await);
        };
        reactor::Builder::new("test").run(run).unwrap();
    }

    #[test]
    fn nothing_is_awaited_for_long_when_the_client_has_left() {
        let run = || async {
            let presence = Presence::default();
            let soon = presence.unless_left(Duration::ZERO, reactor::sleep(Duration::from_millis(1)));
            assert_eq!(soon.await, Some(()), "it is there");
            presence.leave();
            assert_eq!(presence.unless_left(Duration::ZERO, std::future::pending::<()>()).await, None);
            assert_eq!(
                presence.unless_left(Duration::ZERO, async { 7 }).await,
                Some(7),
                "what is there is had"
            );
        };
        reactor::Builder::new("test").run(run).unwrap();
    }
}
