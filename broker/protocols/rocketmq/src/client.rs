//! A connection, as the request handlers see it.

use std::cell::{Cell, OnceCell};
use std::net::SocketAddrV4;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use broker_ledger::Owner;
use broker_metadata::client_quotas::Quota;
use broker_metadata::session::{ClientSoftware, Principal, Session};
use broker_metadata::view::TopicRef;
use broker_server::context::Context;
use broker_server::namespaces::{Charges, Subject};
use broker_server::net::connection::Connection;
use broker_server::peer::{Caller, Peer};
use broker_server::throttle;
use bytes::Bytes;
use futures_util::future::{Either, select};
use reactor::resource::ClientKey;
use reactor::sync::{Notify, Semaphore};
use wire_rocketmq::{Command, Encoding, FLAG_ONEWAY, Fields, request_code};

use crate::calls::{Queue, Rendering};
use crate::endpoint::Endpoint;
use crate::limits::SEND_WINDOW_BYTES;
use crate::limits::{CONNECTION_REQUESTS_MAX, CONNECTION_SENDS_MAX, OUTPUT_TIMEOUT};
use crate::metrics::Metrics;
use crate::outcome::{Failure, Outcome};
use crate::output::{Output, OutputPermit};
use crate::reliance::Reliance;

/// One connection. All producers and consumers of a client process share it.
pub(crate) struct Client {
    pub(crate) connection: Connection,
    pub(crate) metrics: Rc<Metrics>,
    pub(crate) output: Output,
    /// The encoding of the latest request, which pushed requests use too.
    pub(crate) encoding: Cell<Encoding>,
    /// Bounds the memory of the unfinished sends.
    pub(crate) send_window: Semaphore,
    pub(crate) endpoint: Rc<Endpoint>,
    pub(crate) reliance: Reliance,
    key: ClientKey,
    owner: OnceCell<Owner>,
    /// The number of requests in progress, by [`Kind`].
    unfinished: [Cell<usize>; 3],
    finished: Notify,
}

/// The kinds of request that have separate limits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Send,
    /// Only memory limits pulls and pops. Pausing the connection for them would delay the sends that they wait for.
    Pull,
    Other,
}

impl Kind {
    pub(crate) fn of(code: i32) -> Self {
        match code {
            request_code::SEND_MESSAGE | request_code::SEND_MESSAGE_V2 | request_code::SEND_BATCH_MESSAGE => {
                Self::Send
            }
            request_code::PULL_MESSAGE | request_code::LITE_PULL_MESSAGE | request_code::POP_MESSAGE => {
                Self::Pull
            }
            _ => Self::Other,
        }
    }
}

impl Client {
    pub(crate) fn new(connection: Connection, endpoint: Rc<Endpoint>, metrics: Rc<Metrics>) -> Rc<Self> {
        connection.peer().session.borrow_mut().software = ClientSoftware::RocketMq;
        // Requests carry no client ID. The port stands in for it, so that clients behind a proxy get separate shares.
        let address = connection.peer().address();
        Rc::new(Self {
            key: connection.context.client_keys.key_for(address, &address.port().to_string()),
            reliance: Reliance::new(connection.context.config.rocketmq.drain_interval()),
            connection,
            metrics,
            output: Output::new(),
            encoding: Cell::new(Encoding::Json),
            send_window: Semaphore::new(SEND_WINDOW_BYTES as u64),
            endpoint,
            owner: OnceCell::new(),
            unfinished: Default::default(),
            finished: Notify::new(),
        })
    }

    /// Returns the state of the gateway.
    pub(crate) fn context(&self) -> &Rc<Context> {
        &self.connection.context
    }

    /// Returns the identity of the client. `liveness` is closed once the connection reads no more requests.
    pub(crate) fn peer(&self) -> &Rc<Peer> {
        self.connection.peer()
    }

    /// Returns the connection's ID within the shard.
    pub(crate) fn id(&self) -> u64 {
        self.peer().connection
    }

    /// Returns a copy of the session against which requests are authorized.
    pub(crate) fn session(&self) -> Session {
        self.peer().session.borrow().clone()
    }

    /// Returns whether the client is a proxy, which acts for other users after it has checked their permissions.
    pub(crate) fn is_proxy(&self) -> bool {
        let session = self.peer().session.borrow();
        matches!(&session.principal, Principal::User(user) if self.context().config.rocketmq.is_proxy(user))
    }

    /// Returns the key by which the client gets its share of memory, CPU time and calls.
    pub(crate) fn key(&self) -> ClientKey {
        self.key
    }

    /// Returns the party that is charged for the client's memory. The first accepted request determines it.
    pub(crate) fn owner(&self) -> &Owner {
        self.owner.get_or_init(|| {
            let session = self.session();
            self.context().shard.ledger.owner("", session.principal.user().unwrap_or_default(), self.key)
        })
    }

    /// Describes the client to the services that all protocols share.
    pub(crate) fn caller<'a>(&'a self, session: &'a Session) -> Caller<'a> {
        let peer = self.peer();
        Caller { peer, session, client_id: peer.client_id.get().map_or("", |id| id), key: self.key }
    }

    /// Charges `bytes` to the client and to the namespaces of `queue`, and returns the throttle time.
    pub(crate) async fn charge_quota(&self, quota: Quota, queue: Queue, bytes: usize) -> Duration {
        let (context, subject) = (self.context(), Subject::Topic(TopicRef::Id(queue.id().topic)));
        let own = throttle::charge(context, quota, &self.caller(&self.session()), bytes).await;
        let pause = own.max(Charges::of(context, quota, subject, bytes).apply(context).await);
        context.connections.count_throttle(self.peer().connection, pause);
        pause
    }

    /// Like [`Self::charge_quota`], but waits for the throttle time, or until the connection closes.
    pub(crate) async fn throttle(&self, quota: Quota, queue: Queue, bytes: usize) {
        let delay = self.charge_quota(quota, queue, bytes).await;
        if !delay.is_zero() {
            let _ = reactor::timeout(delay, self.peer().liveness.closed()).await;
        }
    }

    /// Returns the broker's address for messages and offset message IDs.
    pub(crate) fn store_host(&self) -> SocketAddrV4 {
        self.endpoint.store_host
    }

    /// Returns the values with which a leader encodes messages for this client.
    pub(crate) fn rendering(&self, wire_topic: &str) -> Rendering {
        let (host, cluster) = (self.store_host(), self.context().config.rocketmq.cluster_name.clone());
        Rendering { wire_topic: wire_topic.to_owned(), cluster, ip: host.ip().octets(), port: host.port() }
    }

    /// Sends a one-way request to the client. Returns `false` if the connection is closing.
    ///
    /// A caller with a large body must hold an [`OutputPermit`].
    pub(crate) fn push(&self, code: i32, fields: Fields, body: Bytes) -> bool {
        let command = Command { flag: FLAG_ONEWAY, fields, body, ..Command::new(code, self.encoding.get()) };
        !self.peer().liveness.is_closed() && self.output.write(command)
    }

    /// Waits until a response of about `bytes` may be built. Hold the permit while reading, but not during a long poll.
    ///
    /// # Errors
    /// Fails if the connection starts to close, or after [`OUTPUT_TIMEOUT`], so that a stalled one becomes idle.
    pub(crate) async fn reserve_output(&self, bytes: usize) -> Outcome<OutputPermit> {
        let reserving = self.output.reserve(self.connection.unread.pool(), self.owner(), bytes);
        let (reserving, closed) = (pin!(reserving), pin!(self.peer().liveness.closed()));
        match reactor::timeout(OUTPUT_TIMEOUT, select(reserving, closed)).await {
            Ok(Either::Left((permit, _))) => Ok(permit),
            Ok(Either::Right(_)) => Err(Failure::system("the connection is closing")),
            Err(_) => Err(Failure::system("too many responses are waiting to be read")),
        }
    }

    pub(crate) fn request_started(&self, kind: Kind) {
        self.unfinished[kind as usize].update(|count| count + 1);
    }

    pub(crate) fn request_finished(&self, kind: Kind) {
        self.connection.activity.request_completed();
        self.unfinished[kind as usize].update(|count| count - 1);
        self.finished.notify_all();
    }

    /// Waits until another request may be read.
    pub(crate) async fn wait_for_room(&self) {
        let count = |kind: Kind| self.unfinished[kind as usize].get();
        while count(Kind::Send) >= CONNECTION_SENDS_MAX || count(Kind::Other) >= CONNECTION_REQUESTS_MAX {
            self.finished.notified().await;
        }
        self.output.wait_for_room().await;
    }

    /// Waits until every request has finished.
    pub(crate) async fn wait_until_idle(&self) {
        while self.unfinished.iter().any(|count| count.get() > 0) {
            self.finished.notified().await;
        }
    }
}
