//! An AMQP 0-9-1 client for the simulated network, with one channel at a time.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use reactor::sim::Random;
use reactor::{Instant, TcpStream};
use wire::amqp::frame::{self, ContentHeader, FrameHeader, FrameKind};
use wire::amqp::method::{
    BasicPublish, ChannelClose, ChannelOpen, ConnectionCloseOk, ConnectionOpen, ConnectionStartOk,
    ConnectionTuneOk, Method,
};
use wire::amqp::properties::{PERSISTENT, Properties};
use wire::amqp::{ReplyCode, Table};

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

/// A connection with an open channel. It must be dropped after an error.
pub(super) struct Connection {
    pub(super) node: usize,
    seed: u64,
    stream: TcpStream,
    input: BytesMut,
    /// A message whose content is incomplete, and the size of its body once that is known.
    partial: Option<(Incoming, Option<usize>)>,
    /// The deliveries, confirms and returns that arrived before the response to a call.
    pub(super) overtaken: VecDeque<Incoming>,
    last_sent: Instant,
    last_received: Instant,
}

/// A method from the broker, with its content if it has any.
#[derive(Debug)]
pub(super) struct Incoming {
    pub(super) method: Method,
    pub(super) headers: Table,
    pub(super) body: Vec<u8>,
}

impl Connection {
    /// Connects to random nodes until one accepts.
    pub(super) async fn to_any_node(workload: &Workload, random: &Random) -> Self {
        loop {
            pause(random, 200_000).await;
            if let Ok(connection) =
                Self::open(workload, random.below(workload.plan.nodes as u64) as usize).await
            {
                return connection;
            }
        }
    }

    pub(super) async fn open(workload: &Workload, node: usize) -> Result<Self, Disconnected> {
        let open = async {
            let mut connection = Self {
                node,
                seed: workload.plan.seed,
                stream: TcpStream::connect(amqp_address(node)).await.map_err(|_| Disconnected)?,
                input: BytesMut::new(),
                partial: None,
                overtaken: VecDeque::new(),
                last_sent: reactor::now(),
                last_received: reactor::now(),
            };
            connection.shake_hands().await?;
            connection.call(ChannelOpen::default()).await?;
            Ok(connection)
        };
        reactor::timeout(OPEN_TIMEOUT, open).await.unwrap_or(Err(Disconnected))
    }

    /// Closes the channel and opens another.
    pub(super) async fn replace_channel(&mut self) -> Result<(), Disconnected> {
        self.call(ChannelClose { reply_code: 200, ..Default::default() }).await?;
        self.overtaken.clear();
        self.call(ChannelOpen::default()).await.map(drop)
    }

    /// Sends a method that has no response.
    pub(super) async fn send(&mut self, method: impl Into<Method>) -> Result<(), Disconnected> {
        self.write(encode(&method.into())).await
    }

    /// Sends a persistent message.
    pub(super) async fn publish(
        &mut self,
        method: BasicPublish,
        headers: &Table,
        body: &[u8],
    ) -> Result<(), Disconnected> {
        let (mut frames, mut properties, headers) = (encode(&method.into()), Vec::new(), headers.to_bytes());
        Properties { headers: Some(&headers), delivery_mode: Some(PERSISTENT), ..Default::default() }
            .encode(&mut properties);
        frame::put_content(&mut frames, 1, &properties, body, FRAME_BYTES_MAX);
        self.write(frames).await
    }

    /// Sends a method and returns its response.
    pub(super) async fn call(&mut self, method: impl Into<Method>) -> Result<Method, Disconnected> {
        let method = method.into();
        self.send(method.clone()).await?;
        let ((class, id), response) = (method.id(), self.response().await?);
        assert_eq!(response.id(), (class, id + 1), "seed {}: {response:?} follows {method:?}", self.seed);
        Ok(response)
    }

    /// Returns the next delivery, confirm or return, or `None` at the deadline.
    pub(super) async fn receive(&mut self, deadline: Instant) -> Result<Option<Incoming>, Disconnected> {
        match self.overtaken.pop_front() {
            Some(incoming) => Ok(Some(incoming)),
            None => self.read(deadline).await,
        }
    }

    async fn shake_hands(&mut self) -> Result<(), Disconnected> {
        self.write(frame::PROTOCOL_HEADER.to_vec()).await?;
        self.response().await?;
        let capabilities = Table::default().with("consumer_cancel_notify", true);
        self.send(ConnectionStartOk {
            client_properties: Table::default().with("capabilities", capabilities),
            mechanism: "PLAIN".into(),
            response: Bytes::from_static(b"\0guest\0guest"),
            locale: "en_US".into(),
        })
        .await?;
        self.response().await?;
        let frame_max = FRAME_BYTES_MAX as u32;
        self.send(ConnectionTuneOk { channel_max: 1, frame_max, heartbeat: HEARTBEAT_SECONDS }).await?;
        self.call(ConnectionOpen { virtual_host: "/".into(), ..Default::default() }).await.map(drop)
    }

    async fn response(&mut self) -> Result<Method, Disconnected> {
        loop {
            let Some(incoming) = self.read(reactor::now() + SECOND).await? else { continue };
            match incoming.method {
                Method::BasicDeliver(_)
                | Method::BasicAck(_)
                | Method::BasicNack(_)
                | Method::BasicReturn(_) => {
                    self.overtaken.push_back(incoming);
                }
                response => return Ok(response),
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
                    _ => return Ok(Some(incoming)),
                }
                if matches!(incoming.method, Method::ConnectionClose(_)) {
                    self.send(ConnectionCloseOk {}).await?;
                }
                return Err(Disconnected);
            }
            if self.last_sent.elapsed() >= SECOND {
                self.write(frame::HEARTBEAT.to_vec()).await?;
            }
            let remaining = deadline.since(reactor::now());
            if remaining.is_zero() {
                return Ok(None);
            }
            match reactor::timeout(remaining.min(SECOND), self.stream.recv()).await {
                Ok(Ok(bytes)) if !bytes.is_empty() => {
                    self.input.extend_from_slice(&bytes);
                    self.last_received = reactor::now();
                }
                Err(_) if self.last_received.elapsed() < SILENCE_MAX => {}
                _ => return Err(Disconnected),
            }
        }
    }

    /// Consumes the buffered frames up to the end of the next method and its content.
    fn parse(&mut self) -> Option<Incoming> {
        loop {
            let header = FrameHeader::parse(&self.input, FRAME_BYTES_MAX).expect("invalid frame header");
            let header = header.filter(|header| header.frame_bytes <= self.input.len())?;
            let frame = self.input.split_to(header.frame_bytes).freeze();
            let payload = frame.slice_ref(header.payload(&frame).expect("invalid frame"));
            match (header.kind, &mut self.partial) {
                (FrameKind::Heartbeat, _) => {}
                (FrameKind::Method, None) => {
                    let method = Method::decode(&payload).expect("invalid method");
                    let incoming = Incoming { method, headers: Table::default(), body: Vec::new() };
                    if !matches!(incoming.method, Method::BasicDeliver(_) | Method::BasicReturn(_)) {
                        return Some(incoming);
                    }
                    self.partial = Some((incoming, None));
                }
                (FrameKind::Header, Some((incoming, body_bytes @ None))) => {
                    let content = ContentHeader::parse(&payload).expect("invalid content header");
                    let properties = Properties::parse(content.properties).expect("invalid properties");
                    incoming.headers = Table::decode(properties.headers.unwrap_or_default()).unwrap();
                    *body_bytes = Some(content.body_bytes as usize);
                }
                (FrameKind::Body, Some((incoming, Some(_)))) => incoming.body.extend_from_slice(&payload),
                (kind, partial) => panic!("seed {}: a {kind:?} frame follows {partial:?}", self.seed),
            }
            if let Some((complete, _)) = self.partial.take_if(|(it, bytes)| *bytes == Some(it.body.len())) {
                return Some(complete);
            }
        }
    }

    /// Asserts that a fault can explain why the broker closes a channel or a connection.
    fn check_reason(&self, code: u16, text: &str) {
        tracing::info!(node = self.node + 1, code, text, at = ?reactor::now(), "the broker has closed a client");
        let is_plausible = match ReplyCode::from_code(code) {
            Some(ReplyCode::ConnectionForced) => true,
            Some(ReplyCode::InternalError) => text.contains("timed out"),
            Some(ReplyCode::NotFound) => text.ends_with("due to timeout"),
            Some(ReplyCode::PreconditionFailed) => text.ends_with("partial tx completion"),
            _ => false,
        };
        assert!(
            is_plausible,
            "seed {}: node {} has closed a client: {code} {text}",
            self.seed,
            self.node + 1
        );
    }

    async fn write(&mut self, frames: Vec<u8>) -> Result<(), Disconnected> {
        let sent = reactor::timeout(SILENCE_MAX, self.stream.send(vec![frames.into()])).await;
        self.last_sent = reactor::now();
        if matches!(sent, Ok(Ok(()))) { Ok(()) } else { Err(Disconnected) }
    }
}

fn encode(method: &Method) -> Vec<u8> {
    let mut frames = Vec::new();
    frame::put_method(&mut frames, u16::from(method.id().0 != wire::amqp::method::CONNECTION_CLASS), method);
    frames
}
