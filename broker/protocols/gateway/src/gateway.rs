//! The listeners and open connections of one shard, and the events that close all or some of them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::{Rc, Weak};

use broker_config::listener::ListenerId;
use broker_ledger::{Budget, Pool};
use broker_messaging::auth::Client;
use broker_messaging::{Messaging, temporary};
use broker_server::barrier::ShutdownStep;
use broker_server::net::listener;
use broker_server::net::protocol::Protocol;
use broker_server::peer::Peer;
use futures_util::future::select;
use reactor::{Priority, Task, TcpListener, YieldBudget};
use wire::amqp::{Exception, ReplyCode};

use crate::limits;

/// An authenticated connection of any protocol.
pub trait OpenConnection {
    /// Returns the user and virtual host of the connection.
    fn client(&self) -> &Client;

    /// Returns whether the broker has stopped reading from the connection, because its next message has to wait for space.
    fn is_blocked(&self) -> bool {
        false
    }

    /// Starts to close the connection. This may be called again while it is closing.
    fn force_close(&self, reason: ForcedClose);
}

/// The reason why the broker closes a connection that has made no error.
#[derive(Debug, Clone)]
pub enum ForcedClose {
    /// The node is shutting down.
    Shutdown,
    /// The node has lost contact with the cluster.
    Isolated,
    /// The user, the virtual host or the user's permissions in it were deleted.
    AccessRevoked(Exception),
    /// The client's token has expired.
    TokenExpired,
}

impl From<ForcedClose> for Exception {
    fn from(reason: ForcedClose) -> Self {
        let code = ReplyCode::ConnectionForced;
        match reason {
            ForcedClose::Shutdown => code.because("broker forced connection closure with reason 'shutdown'"),
            ForcedClose::Isolated => code.because("the node has lost contact with the cluster"),
            ForcedClose::AccessRevoked(exception) => exception,
            ForcedClose::TokenExpired => code.because("the login has expired; reconnect with a valid token"),
        }
    }
}

/// The state that the AMQP, MQTT and STOMP listeners of one shard share. It exists only if there is such a listener.
pub struct Gateway {
    /// The exchanges and queues, as this shard sees them.
    pub messaging: Rc<Messaging>,
    /// The memory for messages that are incomplete or part of an open transaction.
    pub content_pool: Pool,
    /// The open connections, by their ID on this shard.
    connections: RefCell<BTreeMap<u64, Weak<dyn OpenConnection>>>,
    /// The tasks that close connections when their tokens expire, by the same ID.
    expiries: RefCell<BTreeMap<u64, Task<()>>>,
    listeners: RefCell<Vec<Rc<TcpListener>>>,
}

impl Gateway {
    /// Creates the state of a shard and starts its background tasks.
    pub fn start(messaging: &Rc<Messaging>) -> Rc<Self> {
        let gateway = Rc::new(Self {
            messaging: Rc::clone(messaging),
            content_pool: messaging.pool(Budget::MessagingContent).clone(),
            connections: RefCell::default(),
            expiries: RefCell::default(),
            listeners: RefCell::default(),
        });
        reactor::spawn(Priority::Latency, "gateway-access", Rc::clone(&gateway).enforce_access()).detach();
        reactor::spawn(Priority::Latency, "gateway-isolation", Rc::clone(&gateway).close_when_isolated())
            .detach();
        gateway
    }

    /// Starts the task that accepts connections on a listener.
    pub fn spawn_acceptor(&self, id: ListenerId, socket: Rc<TcpListener>, protocol: Rc<impl Protocol>) {
        self.listeners.borrow_mut().push(Rc::clone(&socket));
        let context = Rc::clone(&self.messaging.context);
        let accepting = listener::accept(context, id, socket, protocol);
        reactor::spawn(Priority::Latency, "accept", accepting).detach();
    }

    /// Adds a connection under its ID on this shard. If a shutdown has begun, the connection is closed at once.
    pub fn register(&self, id: u64, connection: Weak<dyn OpenConnection>) {
        if let Some(connection) = connection.upgrade().filter(|_| self.messaging.is_shutting_down()) {
            connection.force_close(ForcedClose::Shutdown);
        }
        self.connections.borrow_mut().insert(id, connection);
        self.watch_expiry(id);
    }

    /// Replaces the token of a registered connection, like [`Client::refresh_token`], and moves its expiry.
    pub async fn refresh_token(&self, client: &Client, peer: &Peer, token: &[u8]) -> Result<(), Exception> {
        client.refresh_token(&self.messaging, peer, token).await?;
        self.watch_expiry(peer.connection);
        Ok(())
    }

    /// Removes a connection that has ended.
    pub fn unregister(&self, id: u64) {
        self.connections.borrow_mut().remove(&id);
        self.watch_expiry(id);
    }

    /// Replaces the task that closes a connection when its token expires. None remains for a connection that is gone.
    ///
    /// A refresh can wait behind the messages of a blocked connection, and closing it would lose those. The token's last
    /// [`limits::TOKEN_GRACE_MAX`] therefore passes only while the connection is read. Its consumers pause at the expiry.
    fn watch_expiry(&self, id: u64) {
        if let Some(previous) = self.expiries.borrow_mut().remove(&id) {
            previous.cancel();
        }
        let Some(connection) = self.connections.borrow().get(&id).cloned() else { return };
        let Some(deadline) = connection.upgrade().and_then(|it| it.client().expires_at()) else { return };
        let task = reactor::spawn(Priority::Latency, "gateway-token", async move {
            reactor::sleep(deadline.since(reactor::now()).saturating_sub(limits::TOKEN_GRACE_MAX)).await;
            let mut remaining = deadline.since(reactor::now());
            while !remaining.is_zero() {
                let started = reactor::now();
                reactor::sleep(remaining.min(limits::TOKEN_POLL_INTERVAL)).await;
                if connection.upgrade().is_none_or(|it| !it.is_blocked()) {
                    remaining = remaining.saturating_sub(started.elapsed());
                }
            }
            if let Some(connection) = connection.upgrade() {
                connection.force_close(ForcedClose::TokenExpired);
            }
        });
        self.expiries.borrow_mut().insert(id, task);
    }

    /// Closes this shard's listeners and connections. Then waits, with a timeout, until the connections of all shards
    /// have received their confirms and committed their acknowledgements. The shard's queues must keep running until
    /// this function returns.
    pub async fn shut_down(&self) {
        self.messaging.begin_shutdown();
        for listener in self.listeners.take() {
            listener.close();
        }
        self.close_where(|_| Err(ForcedClose::Shutdown)).await;
        let closed = async {
            while self.messaging.stats.has_connections() {
                reactor::sleep(limits::POLL_INTERVAL).await;
            }
        };
        let barrier = &self.messaging.context.shutdown_barrier;
        barrier.pass(ShutdownStep::CloseGateway, limits::SHUTDOWN_TIMEOUT, closed).await;
    }

    /// Closes the connections whose user, virtual host or permissions are removed. The others are not woken.
    async fn enforce_access(self: Rc<Self>) {
        let shard = &self.messaging.context.shard;
        loop {
            let version = shard.image_version();
            self.close_where(|client| {
                client.check_still_allowed(&self.messaging).map_err(ForcedClose::AccessRevoked)
            })
            .await;
            reactor::sleep(limits::SWEEP_INTERVAL).await;
            shard.wait_for_image(version + 1).await;
        }
    }

    async fn close_when_isolated(self: Rc<Self>) {
        loop {
            temporary::disconnected(&self.messaging).await;
            self.close_where(|_| Err(ForcedClose::Isolated)).await;
            reactor::sleep(limits::SWEEP_INTERVAL).await;
        }
    }

    /// Closes each connection for which `check` fails.
    async fn close_where(&self, check: impl Fn(&Client) -> Result<(), ForcedClose>) {
        let first_from =
            |id| self.connections.borrow().range(id..).next().map(|(id, weak)| (*id, weak.upgrade()));
        let (mut next, mut yield_budget) = (0, YieldBudget::every(limits::STEPS_PER_YIELD));
        while let Some((id, connection)) = first_from(next) {
            next = id + 1;
            if let Some(connection) = connection
                && let Err(reason) = check(connection.client())
            {
                connection.force_close(reason);
            }
            yield_budget.step().await;
        }
    }
}

/// Waits for `released`, the cleanup of a connection that the broker closes, before the close frame is sent.
///
/// The wait ends after [`limits::DRAIN_TIMEOUT`], or once the node is isolated. It can then commit nothing, and an
/// exclusive or single active consumer must learn of the close before another node starts its successor.
pub async fn await_release(messaging: &Messaging, released: impl Future<Output = ()>) {
    let (released, isolated) = (pin!(released), pin!(temporary::disconnected(messaging)));
    let _ = reactor::timeout(limits::DRAIN_TIMEOUT, select(released, isolated)).await;
}
