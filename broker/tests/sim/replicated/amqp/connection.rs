//! An AMQP 0-9-1 client for the simulated network, with one channel at a time.

use std::collections::VecDeque;
use std::time::Duration;

use reactor::sim::Random;
use reactor::{Instant, TcpStream};
use wire::amqp::method::{
    BasicGet, BasicPublish, ChannelClose, ChannelOpen, ConnectionCloseOk, Method, TxCommit,
};
use wire::amqp::properties::{PERSISTENT, Properties};
use wire::amqp::{ReplyCode, Table};
use wire_client::amqp::{Options, Session};

use super::super::faults::amqp_address;
use super::super::test_cluster::SECOND;
use super::Workload;
use crate::client::Disconnected;
use crate::workload::pause;

const FRAME_BYTES_MAX: usize = 8 << 10;
const HEARTBEAT_SECONDS: u16 = 5;
/// How long a node may be silent before the client gives it up. Most pauses of a node are shorter.
const SILENCE_MAX: Duration = Duration::from_secs(12);
/// How long the client waits for the handshake before it tries another node.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
/// The words with which the broker promises that a commit has no effect.
const ROLLED_BACK: &str = "rolled back";

/// A connection with an open channel. It must be dropped after an error.
pub(crate) struct Connection {
    pub(super) node: usize,
    seed: u64,
    stream: TcpStream,
    session: Session,
    /// The deliveries, confirms and returns that arrived before the response to a call.
    pub(super) overtaken: VecDeque<Incoming>,
    /// The text with which the broker has closed the channel or the connection, if it has.
    pub(super) close_reason: String,
    last_sent: Instant,
    last_received: Instant,
}

/// A method from the broker, with its content if it has any.
#[derive(Debug)]
pub(crate) struct Incoming {
    pub(crate) method: Method,
    pub(super) headers: Table,
    pub(super) body: Vec<u8>,
}

/// The outcome that a client learns from `tx.commit`. The connection must be dropped unless the commit has succeeded.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum CommitOutcome {
    Committed,
    RolledBack,
    Unknown,
}

impl Connection {
    /// Connects to random nodes until one accepts.
    pub(super) async fn to_any_node(workload: &Workload, random: &Random) -> Self {
        loop {
            pause(random, 200_000).await;
            if let Ok(connection) =
                Self::open(workload.plan.seed, random.below(workload.plan.nodes as u64) as usize).await
            {
                return connection;
            }
        }
    }

    pub(crate) async fn open(seed: u64, node: usize) -> Result<Self, Disconnected> {
        let open = async {
            let mut connection = Self {
                node,
                seed,
                stream: TcpStream::connect(amqp_address(node)).await.map_err(|_| Disconnected)?,
                session: Session::new(Options {
                    user: "guest".to_owned(),
                    password: "guest".to_owned(),
                    vhost: "/".to_owned(),
                    name: "simulator".to_owned(),
                    frame_bytes_max: FRAME_BYTES_MAX,
                    heartbeat_seconds: HEARTBEAT_SECONDS,
                }),
                overtaken: VecDeque::new(),
                close_reason: String::new(),
                last_sent: reactor::now(),
                last_received: reactor::now(),
            };
            assert!(matches!(connection.response().await?.method, Method::ConnectionOpenOk(_)));
            connection.call(ChannelOpen::default()).await?;
            Ok(connection)
        };
        reactor::timeout(OPEN_TIMEOUT, open).await.unwrap_or(Err(Disconnected))
    }

    /// Closes the channel and opens another.
    pub(crate) async fn replace_channel(&mut self) -> Result<(), Disconnected> {
        self.call(ChannelClose { reply_code: 200, ..Default::default() }).await?;
        self.overtaken.clear();
        self.call(ChannelOpen::default()).await.map(drop)
    }

    /// Sends a method that has no response.
    pub(super) async fn send(&mut self, method: impl Into<Method>) -> Result<(), Disconnected> {
        self.session.send(&method.into());
        self.flush().await
    }

    /// Sends a persistent message.
    pub(crate) async fn publish(
        &mut self,
        method: BasicPublish,
        headers: &Table,
        priority: Option<u8>,
        body: &[u8],
    ) -> Result<(), Disconnected> {
        let (mut properties, headers) = (Vec::new(), headers.to_bytes());
        Properties {
            headers: Some(&headers),
            priority,
            delivery_mode: Some(PERSISTENT),
            ..Default::default()
        }
        .encode(&mut properties);
        self.session.publish(method, &properties, body);
        self.flush().await
    }

    /// Sends a method and returns its response.
    pub(crate) async fn call(&mut self, method: impl Into<Method>) -> Result<Method, Disconnected> {
        let method = method.into();
        self.send(method.clone()).await?;
        let ((class, id), response) = (method.id(), self.response().await?.method);
        assert_eq!(response.id(), (class, id + 1), "seed {}: {response:?} follows {method:?}", self.seed);
        Ok(response)
    }

    /// Returns the next message of a queue, if it has one.
    pub(super) async fn get(&mut self, queue: &str) -> Result<Option<Incoming>, Disconnected> {
        self.send(BasicGet { queue: queue.into(), ..Default::default() }).await?;
        Ok(Some(self.response().await?).filter(|it| !matches!(it.method, Method::BasicGetEmpty(_))))
    }

    pub(super) async fn commit(&mut self) -> CommitOutcome {
        match self.call(TxCommit {}).await {
            Ok(_) => CommitOutcome::Committed,
            Err(Disconnected) if self.close_reason.contains(ROLLED_BACK) => CommitOutcome::RolledBack,
            Err(Disconnected) => CommitOutcome::Unknown,
        }
    }

    /// Returns the next delivery, confirm or return, or `None` at the deadline.
    pub(crate) async fn receive(&mut self, deadline: Instant) -> Result<Option<Incoming>, Disconnected> {
        match self.overtaken.pop_front() {
            Some(incoming) => Ok(Some(incoming)),
            None => self.read(deadline).await,
        }
    }

    async fn response(&mut self) -> Result<Incoming, Disconnected> {
        loop {
            let Some(incoming) = self.read(reactor::now() + SECOND).await? else { continue };
            match incoming.method {
                Method::BasicDeliver(_)
                | Method::BasicAck(_)
                | Method::BasicNack(_)
                | Method::BasicReturn(_) => {
                    self.overtaken.push_back(incoming);
                }
                _ => return Ok(incoming),
            }
        }
    }

    /// Reads the next method, and sends heartbeats meanwhile. A closed channel counts as a closed connection.
    async fn read(&mut self, deadline: Instant) -> Result<Option<Incoming>, Disconnected> {
        loop {
            if let Some(incoming) = self.parse() {
                match &incoming.method {
                    Method::ConnectionClose(close) => self.check_reason(close.reply_code, &close.reply_text),
                    Method::ChannelClose(close) => self.check_reason(close.reply_code, &close.reply_text),
                    Method::ConnectionBlocked(_) | Method::ConnectionUnblocked(_) => continue,
                    _ => return Ok(Some(incoming)),
                }
                if matches!(incoming.method, Method::ConnectionClose(_)) {
                    self.send(ConnectionCloseOk {}).await?;
                }
                return Err(Disconnected);
            }
            if self.last_sent.elapsed() >= SECOND {
                self.session.send_heartbeat();
            }
            self.flush().await?;
            let remaining = deadline.since(reactor::now());
            if remaining.is_zero() {
                return Ok(None);
            }
            match reactor::timeout(remaining.min(SECOND), self.stream.recv()).await {
                Ok(Ok(bytes)) if !bytes.is_empty() => {
                    self.session.push(&bytes);
                    self.last_received = reactor::now();
                }
                Err(_) if self.last_received.elapsed() < SILENCE_MAX => {}
                _ => return Err(Disconnected),
            }
        }
    }

    /// Consumes the buffered frames up to the end of the next method and its content.
    fn parse(&mut self) -> Option<Incoming> {
        let incoming =
            self.session.receive().unwrap_or_else(|error| panic!("seed {}: {error}", self.seed))?;
        let mut headers = Table::default();
        if !incoming.properties.is_empty() {
            let properties = Properties::parse(&incoming.properties).expect("invalid properties");
            headers = Table::decode(properties.headers.unwrap_or_default()).unwrap();
        }
        Some(Incoming { method: incoming.method, headers, body: incoming.body })
    }

    /// Asserts that a fault can explain why the broker closes a channel or a connection, and keeps the reason.
    fn check_reason(&mut self, code: u16, text: &str) {
        tracing::info!(node = self.node + 1, code, text, at = ?reactor::now(), "the broker has closed a client");
        text.clone_into(&mut self.close_reason);
        let is_plausible = match ReplyCode::from_code(code) {
            _ if text.contains(ROLLED_BACK) || text.contains("outcome unknown") => true,
            Some(ReplyCode::ConnectionForced) => true,
            Some(ReplyCode::InternalError) => text.contains("timed out"),
            Some(ReplyCode::NotFound) => text.ends_with("due to timeout"),
            _ => false,
        };
        assert!(
            is_plausible,
            "seed {}: node {} has closed a client: {code} {text}",
            self.seed,
            self.node + 1
        );
    }

    async fn flush(&mut self) -> Result<(), Disconnected> {
        let frames = self.session.take_output();
        if frames.is_empty() {
            return Ok(());
        }
        let sent = reactor::timeout(SILENCE_MAX, self.stream.send(vec![frames])).await;
        self.last_sent = reactor::now();
        if matches!(sent, Ok(Ok(()))) { Ok(()) } else { Err(Disconnected) }
    }
}
