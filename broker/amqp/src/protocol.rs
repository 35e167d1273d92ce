//! The AMQP state of one shard: its open connections, and the events that close all or some of them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use broker_messaging::{Messaging, temporary};
use broker_model::config::listener::ListenerId;
use broker_model::ids::ShardId;
use broker_server::context::Context;
use broker_server::net::admission::AcceptRateLimiter;
use broker_server::net::connection::Connection;
use broker_server::net::frame_reader::{FrameError, FrameHead, FrameReader};
use broker_server::net::listener;
use broker_server::net::protocol::Protocol;
use bytes::Bytes;
use reactor::resource::MemoryPool;
use reactor::{Priority, TcpListener, YieldBudget};
use wire::amqp::{Exception, ReplyCode};

use crate::handshake::Handshake;
use crate::session::Session;
use crate::{connection, input, limits};

/// Serves the AMQP listeners of one shard.
pub struct AmqpProtocol {
    messaging: Rc<Messaging>,
    /// The memory for messages that are incomplete or part of an open transaction.
    content_pool: Rc<MemoryPool>,
    /// The open connections, by their ID on this shard.
    sessions: RefCell<BTreeMap<u64, Weak<Session>>>,
    listeners: RefCell<Vec<Rc<TcpListener>>>,
}

impl AmqpProtocol {
    /// Creates the state of a shard and starts its background tasks.
    pub fn start(messaging: &Rc<Messaging>) -> Rc<Self> {
        let protocol = Rc::new(Self {
            messaging: Rc::clone(messaging),
            content_pool: MemoryPool::new(limits::content_pool_bytes(messaging.context.config.memory_scale)),
            sessions: RefCell::default(),
            listeners: RefCell::default(),
        });
        reactor::spawn(Priority::Latency, "amqp-access", Rc::clone(&protocol).enforce_access()).detach();
        reactor::spawn(Priority::Latency, "amqp-isolation", Rc::clone(&protocol).close_when_isolated())
            .detach();
        protocol
    }

    /// Starts the task that accepts AMQP connections on a listener.
    pub fn spawn_acceptor(
        self: &Rc<Self>,
        id: ListenerId,
        socket: Rc<TcpListener>,
        rate_limiter: Rc<Option<AcceptRateLimiter>>,
    ) {
        self.listeners.borrow_mut().push(Rc::clone(&socket));
        let context = Rc::clone(&self.messaging.context);
        let accepting = listener::accept(context, id, socket, rate_limiter, Rc::clone(self));
        reactor::spawn(Priority::Latency, "accept", accepting).detach();
    }

    /// Closes this shard's listeners and connections, and waits for a limited time until those of all shards have received their
    /// confirms and committed their acknowledgements. The shard's queues must keep running until then.
    pub async fn shut_down(&self) {
        self.messaging.begin_shutdown();
        for listener in self.listeners.take() {
            listener.close();
        }
        self.close_where(|_| Err(shutdown_exception())).await;
        let context = &self.messaging.context;
        let has_connections = |context: Rc<Context>| async move {
            context.messaging.get::<Messaging>().is_some_and(|messaging| messaging.stats.has_connections())
        };
        let all_closed = async {
            for shard in (0..context.mesh.shards()).map(ShardId) {
                while context.on_shard_uncounted(shard, has_connections).await.unwrap_or(false) {
                    reactor::sleep(limits::POLL_INTERVAL).await;
                }
            }
        };
        let _ = reactor::timeout(limits::SHUTDOWN_TIMEOUT, all_closed).await;
    }

    /// Closes the connections whose user, virtual host or permissions are removed. The others are not woken.
    async fn enforce_access(self: Rc<Self>) {
        let shard = &self.messaging.context.shard;
        loop {
            let version = shard.image_version();
            self.close_where(|session| session.client.check_still_allowed(&self.messaging)).await;
            reactor::sleep(limits::SWEEP_INTERVAL).await;
            shard.wait_for_image(version + 1).await;
        }
    }

    async fn close_when_isolated(self: Rc<Self>) {
        loop {
            temporary::disconnected(&self.messaging).await;
            let reason = "the node has lost contact with the cluster";
            self.close_where(|_| Err(ReplyCode::ConnectionForced.because(reason))).await;
            reactor::sleep(limits::SWEEP_INTERVAL).await;
        }
    }

    /// Closes each connection for which `check` fails.
    async fn close_where(&self, check: impl Fn(&Session) -> Result<(), Exception>) {
        let first_from =
            |id| self.sessions.borrow().range(id..).next().map(|(id, weak)| (*id, weak.upgrade()));
        let (mut next, mut yield_budget) = (0, YieldBudget::every(limits::STEPS_PER_YIELD));
        while let Some((id, session)) = first_from(next) {
            next = id + 1;
            if let Some(session) = session
                && let Err(exception) = check(&session)
            {
                session.fail(exception);
            }
            yield_budget.step().await;
        }
    }
}

impl Protocol for AmqpProtocol {
    type FrameKind = ();

    fn frame_head(buffered: &[u8], frame_bytes_max: usize) -> Result<Option<FrameHead<()>>, FrameError> {
        input::run_head(buffered, frame_bytes_max)
    }

    async fn serve(self: &Rc<Self>, connection: &Connection) {
        let (mut reader, mut run) = (FrameReader::<Self>::new(connection), Bytes::new());
        let handshake =
            Handshake { messaging: &self.messaging, connection, reader: &mut reader, run: &mut run };
        let Some((client, info)) =
            connection.activity.unless_closed(Box::pin(handshake.run())).await.flatten()
        else {
            return connection.close(false).await;
        };
        connection.mark_authenticated();
        let session =
            Rc::new(Session::new(Rc::clone(&self.messaging), client, info, Rc::clone(&self.content_pool)));
        if self.messaging.is_shutting_down() {
            session.fail(shutdown_exception());
        }
        let id = connection.peer().connection;
        self.sessions.borrow_mut().insert(id, Rc::downgrade(&session));
        connection::serve(&session, connection, reader, run).await;
        self.sessions.borrow_mut().remove(&id);
    }
}

fn shutdown_exception() -> Exception {
    ReplyCode::ConnectionForced.because("broker forced connection closure with reason 'shutdown'")
}
