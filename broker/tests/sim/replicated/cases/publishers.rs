//! Clients that publish one message at a time and wait for its confirm, for the protocols that have no `acks`.

use std::net::SocketAddr;

use bytes::{Bytes, BytesMut};
use reactor::TcpStream;
use wire::amqp::Table;
use wire::amqp::method::{BasicPublish, ConfirmSelect, Method, TxCommit, TxSelect};
use wire_amqp10::{
    AMQP_HEADER, Attach, Begin, DeliveryState, Frame, Outcome, Performative, SASL_HEADER, SaslInit, Target,
    Transfer, put_frame,
};
use wire_rocketmq::{Command, Encoding, Fields, request_code, response_code};

use super::super::amqp::connection::Connection;
use super::super::faults::{amqp_address, rocketmq_address, stomp_address};
use super::{SECOND, SEED};
use crate::client::Client;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    Amqp,
    Amqp10,
    Stomp,
    RocketMq,
}

/// A connection for one queue or, with RocketMQ, for one topic. Its methods panic unless the broker accepts the message.
pub(super) struct Publisher {
    target: &'static str,
    link: Link,
}

enum Link {
    Amqp(Box<Connection>),
    Amqp10(Amqp10Session),
    Stomp(Socket),
    RocketMq(Client),
}

struct Amqp10Session {
    socket: Socket,
    next_delivery_id: u32,
}

struct Socket {
    stream: TcpStream,
    received: BytesMut,
}

impl Publisher {
    pub(super) async fn connect(protocol: Protocol, node: usize, target: &'static str) -> Self {
        let link = match protocol {
            Protocol::Amqp => {
                let mut connection = Connection::open(SEED, node).await.unwrap();
                connection.call(ConfirmSelect::default()).await.unwrap();
                Link::Amqp(Box::new(connection))
            }
            Protocol::Amqp10 => Link::Amqp10(Amqp10Session::open(node, target).await),
            Protocol::Stomp => {
                let mut socket = Socket::connect(stomp_address(node)).await;
                let connect = "CONNECT\naccept-version:1.2\nhost:/\nlogin:guest\npasscode:guest\n\n\0";
                socket.call_stomp(connect, "CONNECTED").await;
                Link::Stomp(socket)
            }
            Protocol::RocketMq => Link::RocketMq(Client::new(rocketmq_address(node), "publisher")),
        };
        Self { target, link }
    }

    /// Publishes a plain message.
    pub(super) async fn publish(&mut self) {
        match &mut self.link {
            Link::Amqp(_) => self.publish_with_headers(&Table::default()).await,
            Link::Amqp10(session) => drop(session.transfer(Amqp10Session::SENDER, None, &[NULL]).await),
            Link::Stomp(socket) => {
                let send = format!("SEND\ndestination:/amq/queue/{}\nreceipt:1\n\nx\0", self.target);
                socket.call_stomp(&send, "RECEIPT").await;
            }
            Link::RocketMq(_) => self.publish_with_properties("").await,
        }
    }

    /// Publishes and commits a message in a transaction or, with RocketMQ, sends a half message.
    pub(super) async fn publish_in_transaction(mut self) {
        match &mut self.link {
            Link::Amqp(connection) => {
                connection.replace_channel().await.unwrap();
                connection.call(TxSelect {}).await.unwrap();
                let method = BasicPublish { routing_key: self.target.into(), ..Default::default() };
                connection.publish(method, &Table::default(), None, b"x").await.unwrap();
                connection.call(TxCommit {}).await.unwrap();
            }
            Link::Amqp10(session) => session.publish_in_transaction().await,
            Link::Stomp(socket) => {
                let send = format!("SEND\ndestination:/amq/queue/{}\ntransaction:t\n\nx\0", self.target);
                let frames =
                    format!("BEGIN\ntransaction:t\n\n\0{send}COMMIT\ntransaction:t\nreceipt:1\n\n\0");
                socket.call_stomp(&frames, "RECEIPT").await;
            }
            Link::RocketMq(_) => {
                self.publish_with_properties("TRAN_MSG\x01true\x02PGROUP\x01producers\x02").await;
            }
        }
    }

    /// Publishes an AMQP 0-9-1 message.
    pub(super) async fn publish_with_headers(&mut self, headers: &Table) {
        let Link::Amqp(connection) = &mut self.link else { panic!("not an AMQP 0-9-1 connection") };
        let method = BasicPublish { routing_key: self.target.into(), mandatory: true, ..Default::default() };
        connection.publish(method, headers, None, b"x").await.unwrap();
        let confirm = connection.receive(reactor::now() + 30 * SECOND).await.unwrap().unwrap();
        assert!(matches!(confirm.method, Method::BasicAck(_)), "{confirm:?}");
    }

    /// Sends a RocketMQ message with encoded properties.
    pub(super) async fn publish_with_properties(&mut self, properties: &str) {
        let fields = Fields::default().with("producerGroup", "producers").with("properties", properties);
        let fields = fields.with("bornTimestamp", 0).with("flag", 0).with("sysFlag", 0);
        self.call_rocketmq(request_code::SEND_MESSAGE, fields).await;
    }

    /// Sends a RocketMQ request for the first queue of the topic.
    pub(super) async fn call_rocketmq(&mut self, code: i32, fields: Fields) -> Command {
        let Link::RocketMq(client) = &mut self.link else { panic!("not a RocketMQ connection") };
        let fields = fields.with("topic", self.target).with("queueId", 0);
        let request = Command { fields, body: Bytes::from("x"), ..Command::new(code, Encoding::Binary) };
        let response = super::super::rocketmq::exchange(client, &request).await.unwrap();
        assert_eq!(response.code, response_code::SUCCESS, "{:?}", response.remark);
        response
    }
}

/// The encoding of AMQP 1.0's null.
const NULL: u8 = 0x40;

impl Amqp10Session {
    const SENDER: u32 = 0;
    const COORDINATOR: u32 = 1;

    async fn open(node: usize, queue: &str) -> Self {
        let mut session = Self { socket: Socket::connect(amqp_address(node)).await, next_delivery_id: 0 };
        session.exchange_header(SASL_HEADER).await;
        let initial_response = Some(Bytes::from("\0guest\0guest"));
        let login = SaslInit { mechanism: "PLAIN".into(), initial_response, hostname: None };
        session.send(Performative::SaslInit(login), &[]).await;
        while !matches!(session.receive().await, Performative::SaslOutcome(_)) {}
        session.exchange_header(AMQP_HEADER).await;
        session.send(Performative::Open(Box::default()), &[]).await;
        let begin = Begin { incoming_window: 1_000, outgoing_window: 1_000, ..Default::default() };
        session.send(Performative::Begin(Box::new(begin)), &[]).await;
        let address = Some(format!("/queues/{queue}").into());
        session.attach(Self::SENDER, Target { address, ..Default::default() }).await;
        session
    }

    async fn publish_in_transaction(&mut self) {
        self.attach(Self::COORDINATOR, Target { is_coordinator: true, ..Default::default() }).await;
        // Both requests are described lists: `declare` has no fields, and `discharge` has the transaction ID.
        let declare = [0x00, 0x53, 0x31, 0x45];
        let Outcome::Declared(id) = self.transfer(Self::COORDINATOR, None, &declare).await else {
            panic!("no transaction was declared")
        };
        self.transfer(Self::SENDER, Some(id.clone()), &[NULL]).await;
        let discharge = [0x00, 0x53, 0x32, 0xc0, id.len() as u8 + 3, 1, 0xa0, id.len() as u8];
        self.transfer(Self::COORDINATOR, None, &[&discharge[..], &id[..]].concat()).await;
    }

    /// Attaches a sending link, and waits for its credit.
    async fn attach(&mut self, handle: u32, target: Target) {
        let attach = Attach {
            name: format!("link-{handle}").into(),
            handle,
            source: Some(wire_amqp10::Source::default()),
            target: Some(target),
            initial_delivery_count: Some(0),
            ..Default::default()
        };
        self.send(Performative::Attach(Box::new(attach)), &[]).await;
        while !matches!(self.receive().await, Performative::Flow(flow) if flow.link_credit > Some(0)) {}
    }

    /// Sends a message whose `amqp-value` section has the encoded `value`, and returns its outcome.
    async fn transfer(&mut self, handle: u32, transaction: Option<Bytes>, value: &[u8]) -> Outcome {
        let transfer = Transfer {
            handle,
            delivery_id: Some(self.next_delivery_id),
            delivery_tag: Some(Bytes::from(self.next_delivery_id.to_string())),
            message_format: Some(0),
            state: transaction.map(|id| DeliveryState { transaction: Some(id), outcome: None }),
            ..Default::default()
        };
        self.next_delivery_id += 1;
        self.send(Performative::Transfer(transfer), &[&[0x00, 0x53, 0x77], value].concat()).await;
        loop {
            if let Performative::Disposition(disposition) = self.receive().await {
                let outcome = disposition.state.unwrap().outcome.unwrap();
                assert!(matches!(outcome, Outcome::Accepted | Outcome::Declared(_)), "{outcome:?}");
                return outcome;
            }
        }
    }

    async fn exchange_header(&mut self, header: [u8; 8]) {
        self.socket.send(header.to_vec()).await;
        assert_eq!(self.socket.take(|_| Some(header.len())).await, header[..]);
    }

    async fn send(&self, body: Performative, payload: &[u8]) {
        let mut frame = Vec::new();
        put_frame(&mut frame, 0, &body, payload.len());
        frame.extend_from_slice(payload);
        self.socket.send(frame).await;
    }

    async fn receive(&mut self) -> Performative {
        loop {
            let frame =
                self.socket.take(|bytes| Some(u32::from_be_bytes(*bytes.first_chunk()?) as usize)).await;
            match Frame::decode(frame).unwrap().body {
                Some(end @ (Performative::Detach(_) | Performative::End(_) | Performative::Close(_))) => {
                    panic!("the broker has sent {end:?}")
                }
                Some(body) => return body,
                None => {}
            }
        }
    }
}

impl Socket {
    async fn connect(address: SocketAddr) -> Self {
        Self { stream: TcpStream::connect(address).await.unwrap(), received: BytesMut::new() }
    }

    async fn send(&self, bytes: Vec<u8>) {
        self.stream.send(vec![Bytes::from(bytes)]).await.unwrap();
    }

    /// Receives the next frame. `frame_len` returns its length once the bytes so far show it.
    async fn take(&mut self, frame_len: impl Fn(&[u8]) -> Option<usize>) -> Bytes {
        loop {
            if let Some(len) = frame_len(&self.received).filter(|len| *len <= self.received.len()) {
                return self.received.split_to(len).freeze();
            }
            let bytes = self.stream.recv().await.unwrap();
            assert!(!bytes.is_empty(), "the broker has closed the connection");
            self.received.extend_from_slice(&bytes);
        }
    }

    /// Sends STOMP frames, and asserts that the response has this command.
    async fn call_stomp(&mut self, frames: &str, command: &str) {
        self.send(frames.as_bytes().to_vec()).await;
        let response = self.take(|bytes| Some(bytes.iter().position(|byte| *byte == 0)? + 1)).await;
        assert!(response.trim_ascii_start().starts_with(command.as_bytes()), "{response:?}");
    }
}
