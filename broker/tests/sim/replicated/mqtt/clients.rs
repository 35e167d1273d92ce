//! Publishers and subscribers that keep their session state across connections (MQTT 3.1.1, sections 4.3 and 4.4).

use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use bytes::BytesMut;
use reactor::TcpStream;
use reactor::sim::Random;
use testkit::mqtt_packet::{
    CONNACK, DUP, PINGREQ, PINGRESP, PUBACK, PUBCOMP, PUBREC, PUBREL, Packet, QOS_2, SUBACK, UNSUBACK,
};

use super::super::faults::mqtt_address;
use super::super::harness::RunPlan as _;
use super::super::test_cluster::until;
use super::Workload;
use super::history::Message;
use crate::client::Disconnected;
use crate::workload::pause;

/// The number of messages that a publisher has in flight. It reuses their packet IDs at once.
const WINDOW: u16 = 4;
/// How long a client waits for a packet before it pings, and then again before it gives up the connection.
const IO_TIMEOUT: Duration = Duration::from_secs(2);
/// The average number of packets after which a client drops a healthy connection.
const PACKETS_PER_CONNECTION: u64 = 150;

/// A client with a persistent session.
pub(super) struct Device {
    workload: Rc<Workload>,
    client_id: String,
    random: Random,
    /// The only node to which the client connects, if any.
    pub(super) node: Option<usize>,
    /// The number of accepted connections.
    connections: u64,
    stream: Option<TcpStream>,
    input: BytesMut,
    /// The messages that have been acknowledged, and wait for the application.
    inbox: VecDeque<Packet>,
    /// The IDs of the QoS 2 messages whose PUBREL has not arrived.
    unreleased: BTreeSet<u16>,
}

impl Device {
    pub(super) fn new(workload: &Rc<Workload>, client_id: String) -> Self {
        Self {
            workload: Rc::clone(workload),
            random: Random::new(workload.plan.seed, &client_id),
            client_id,
            node: None,
            connections: 0,
            stream: None,
            input: BytesMut::new(),
            inbox: VecDeque::new(),
            unreleased: BTreeSet::new(),
        }
    }

    pub(super) fn on(self, node: usize) -> Self {
        Self { node: Some(node), ..self }
    }

    pub(super) async fn subscribe(&mut self, filter: &str) {
        while self.call(&Packet::subscribe(filter), SUBACK).await.body[2] != 2 {
            self.disconnect();
        }
    }

    pub(super) async fn unsubscribe(&mut self, filter: &str) {
        self.call(&Packet::unsubscribe(filter), UNSUBACK).await;
    }

    /// Repeats `request` on new connections until it gets a response of `response_type`.
    pub(super) async fn call(&mut self, request: &Packet, response_type: u8) -> Packet {
        loop {
            match self.try_call(request, response_type).await {
                Ok(response) => return response,
                Err(Disconnected) => self.reconnect().await,
            }
        }
    }

    /// Sends `request` once, and waits for a response of `response_type`.
    pub(super) async fn try_call(
        &mut self,
        request: &Packet,
        response_type: u8,
    ) -> Result<Packet, Disconnected> {
        self.send(request).await?;
        loop {
            if let Some(response) = self.handle_packet().await?.filter(|it| it.first_byte == response_type) {
                return Ok(response);
            }
        }
    }

    /// Returns the next message, and reconnects as often as that takes.
    pub(super) async fn next_message(&mut self) -> Packet {
        loop {
            if let Some(message) = self.poll_message().await {
                return message;
            }
        }
    }

    /// Handles at most one packet or reconnection, and returns the next message if there is one.
    pub(super) async fn poll_message(&mut self) -> Option<Packet> {
        if self.inbox.is_empty() && self.handle_packet().await.is_err() {
            self.reconnect().await;
        }
        self.inbox.pop_front()
    }

    /// Publishes until the run drains and every message is acknowledged.
    pub(super) async fn run_publisher(mut self, index: usize) {
        let mut in_flight = Vec::new();
        while self.publish_on_new_connection(index, &mut in_flight).await.is_err() {}
    }

    /// Receives until the run is finished. Until it drains, the client goes offline for up to `absence_max_s` seconds
    /// after every few hundred packets, with deliveries in flight.
    pub(super) async fn run_subscriber(mut self, index: usize, absence_max_s: u64) {
        let mut packets_left = 0;
        while !self.workload.history.borrow().is_finished {
            if packets_left == 0 {
                self.stay_offline(absence_max_s).await;
                packets_left = self.random.range(1..400);
            }
            packets_left -= 1;
            if let Some(packet) = self.poll_message().await {
                let verdict = self.workload.history.borrow_mut().receive(index, &packet);
                self.workload.verify(verdict);
            }
        }
    }

    /// Disconnects for a random time of up to `max_s` seconds, which ends when the run drains.
    pub(super) async fn stay_offline(&mut self, max_s: u64) {
        if max_s > 0 && !self.workload.is_draining() {
            self.disconnect();
            let absence = Duration::from_millis(self.random.below(max_s * 1_000));
            let _ = reactor::timeout(absence, until(|| self.workload.is_draining())).await;
        }
    }

    /// Ends the session by connecting with the Clean Session flag.
    pub(super) async fn end_session(mut self) {
        while self.open(true).await.is_none() {}
    }

    /// Connects until a node accepts.
    pub(super) async fn reconnect(&mut self) {
        self.workload.shared.notice(format_args!("{} has lost its connection", self.client_id));
        self.disconnect();
        while !self.try_connect().await {}
    }

    /// Makes one attempt to connect, unless the client is connected. Returns whether it is connected afterwards.
    pub(super) async fn try_connect(&mut self) -> bool {
        if self.stream.is_none()
            && let Some(is_session_present) = self.open(false).await
        {
            if self.connections > 0 && !is_session_present {
                self.workload.fail(&format!("the session of {} was lost", self.client_id));
            }
            self.connections += 1;
        }
        self.stream.is_some()
    }

    pub(super) fn disconnect(&mut self) {
        (self.stream, self.input) = (None, BytesMut::new());
    }

    /// Repeats the unacknowledged PUBLISH and PUBREL packets in `in_flight`, and continues from there.
    async fn publish_on_new_connection(
        &mut self,
        index: usize,
        in_flight: &mut Vec<Packet>,
    ) -> Result<(), Disconnected> {
        self.reconnect().await;
        for packet in &mut *in_flight {
            if packet.is_publish() {
                let message = Message { connection: self.connections, ..Message::decode(packet) };
                *packet = message.encode(packet.packet_id());
                packet.first_byte |= DUP;
            }
            self.workload
                .count(if packet.is_publish() { "publishes repeated" } else { "releases repeated" }, 1);
            self.send(packet).await?;
        }
        while !(self.workload.is_draining() && in_flight.is_empty()) {
            let free_id = (1..=WINDOW).find(|id| in_flight.iter().all(|packet| packet.packet_id() != *id));
            if let Some(packet_id) = free_id.filter(|_| !self.workload.is_draining()) {
                pause(&self.random, *self.random.pick(&[100, 100, 100, 300_000])).await;
                let number = self.workload.history.borrow().published[index];
                self.workload.history.borrow_mut().published[index] += 1;
                let packet =
                    Message { publisher: index, number, connection: self.connections }.encode(packet_id);
                in_flight.push(packet.clone());
                self.send(&packet).await?;
                continue;
            }
            let response = self.receive().await?;
            if response.first_byte == PINGRESP {
                continue;
            }
            let position = in_flight.iter().position(|packet| packet.packet_id() == response.packet_id());
            let position =
                position.unwrap_or_else(|| self.workload.fail(&format!("unexpected {response:?}")));
            if response.first_byte == PUBREC {
                in_flight[position] = Packet::acknowledgement(PUBREL, response.packet_id());
                self.send(&in_flight[position]).await?;
            } else {
                in_flight.remove(position);
                self.workload.count("messages completed", 1);
            }
        }
        Ok(())
    }

    /// Responds to the next packet if it is part of a delivery, and otherwise returns it.
    async fn handle_packet(&mut self) -> Result<Option<Packet>, Disconnected> {
        let packet = self.receive().await?;
        let response = match packet.first_byte {
            PUBREL => {
                self.unreleased.remove(&packet.packet_id());
                PUBCOMP
            }
            flags if packet.is_publish() => {
                self.workload.count("deliveries repeated", usize::from(flags & DUP != 0));
                if flags & QOS_2 == 0 || self.unreleased.insert(packet.packet_id()) {
                    self.inbox.push_back(packet.clone());
                }
                if flags & QOS_2 == 0 { PUBACK } else { PUBREC }
            }
            _ => return Ok(Some(packet)),
        };
        self.send(&Packet::acknowledgement(response, packet.packet_id())).await.map(|()| None)
    }

    /// Opens a connection, and returns the Session Present flag if it is accepted.
    async fn open(&mut self, is_clean: bool) -> Option<bool> {
        self.disconnect();
        pause(&self.random, *self.random.pick(&[100, 300_000])).await;
        let node = self.node.unwrap_or(self.random.below(self.workload.plan.nodes() as u64) as usize);
        tracing::debug!(client = self.client_id, node = node + 1, at = ?reactor::now(), "connecting");
        self.stream = reactor::timeout(IO_TIMEOUT, TcpStream::connect(mqtt_address(node))).await.ok()?.ok();
        if self.send(&Packet::connect_with(&self.client_id, is_clean)).await.is_ok()
            && let Ok(Packet { first_byte: CONNACK, body }) = self.receive().await
            && let [session_present, 0] = body[..]
        {
            return Some(session_present == 1);
        }
        self.disconnect();
        None
    }

    pub(super) async fn send(&self, packet: &Packet) -> Result<(), Disconnected> {
        let stream = self.stream.as_ref().ok_or(Disconnected)?;
        tracing::debug!(client = self.client_id, at = ?reactor::now(), "sending {}", describe(packet));
        let sent = reactor::timeout(IO_TIMEOUT, stream.send(vec![packet.encode().into()])).await;
        if matches!(sent, Ok(Ok(()))) { Ok(()) } else { Err(Disconnected) }
    }

    async fn receive(&mut self) -> Result<Packet, Disconnected> {
        if !self.workload.plan.is_scripted
            && !self.workload.is_draining()
            && self.random.one_in(PACKETS_PER_CONNECTION)
        {
            return Err(Disconnected);
        }
        let mut has_pinged = false;
        loop {
            if let Some(packet) = Packet::decode(&mut self.input) {
                tracing::debug!(client = self.client_id, at = ?reactor::now(), "received {}", describe(&packet));
                return Ok(packet);
            }
            match reactor::timeout(IO_TIMEOUT, self.stream.as_ref().ok_or(Disconnected)?.recv()).await {
                Ok(Ok(bytes)) if !bytes.is_empty() => self.input.extend_from_slice(&bytes),
                Err(_) if !has_pinged => {
                    has_pinged = true;
                    self.send(&Packet::new(PINGREQ, &[])).await?;
                }
                _ => return Err(Disconnected),
            }
        }
    }
}

fn describe(packet: &Packet) -> String {
    if !packet.is_publish() {
        return format!("{packet:x?}");
    }
    format!("{:#x} #{:x} {}: {:.12}", packet.first_byte, packet.packet_id(), packet.topic(), packet.payload())
}
