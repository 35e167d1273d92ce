//! Publishers and subscribers that keep their session state across connections (MQTT 3.1.1, sections 4.3 and 4.4).

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bytes::BytesMut;
use reactor::TcpStream;
use reactor::sim::Random;
use testkit::mqtt_packet::{
    CONNACK, DUP, PINGREQ, PINGRESP, PUBACK, PUBCOMP, PUBREC, PUBREL, Packet, QOS_2, SUBACK,
};

use super::super::faults::mqtt_address;
use super::super::harness::RunPlan as _;
use super::{PUBLISHERS, Workload};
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
    has_session: bool,
    stream: Option<TcpStream>,
    input: BytesMut,
}

impl Device {
    pub(super) fn new(workload: &Rc<Workload>, client_id: String) -> Self {
        let (random, workload) = (Random::new(workload.plan.seed, &client_id), Rc::clone(workload));
        Self { workload, client_id, random, has_session: false, stream: None, input: BytesMut::new() }
    }

    /// Subscribes on a new connection.
    pub(super) async fn subscribe(&mut self, filter: &str) {
        loop {
            self.reconnect().await;
            let mut result = self.send(&Packet::subscribe(filter)).await;
            while result.is_ok() {
                match self.receive().await {
                    Ok(Packet { first_byte: SUBACK, body }) if body[2] == 2 => return,
                    other => result = other.map(drop),
                }
            }
        }
    }

    /// Returns the retained number of a publisher.
    pub(super) async fn read_retained(mut self, publisher: usize) -> u64 {
        loop {
            self.subscribe(&publisher.to_string()).await;
            while let Ok(packet) = self.receive().await {
                if packet.is_publish() {
                    return packet.payload().parse().unwrap();
                }
            }
        }
    }

    /// Publishes until the run drains and every message is acknowledged.
    pub(super) async fn run_publisher(mut self, index: usize) {
        let mut in_flight = Vec::new();
        while self.publish_on_new_connection(index, &mut in_flight).await.is_err() {}
    }

    /// Receives until the run is finished.
    pub(super) async fn run_subscriber(mut self, index: usize) {
        let mut unreleased = BTreeSet::new();
        while !self.workload.history.borrow().is_finished {
            if self.handle_delivery(index, &mut unreleased).await.is_err() {
                self.reconnect().await;
            }
        }
    }

    /// Repeats the unacknowledged PUBLISH and PUBREL packets in `in_flight`, and continues from there.
    async fn publish_on_new_connection(
        &mut self,
        index: usize,
        in_flight: &mut Vec<Packet>,
    ) -> Result<(), Disconnected> {
        self.reconnect().await;
        for packet in &mut *in_flight {
            let (flag, event) =
                if packet.is_publish() { (DUP, "publishes repeated") } else { (0, "releases repeated") };
            packet.first_byte |= flag;
            self.workload.count(event, 1);
            self.send(packet).await?;
        }
        while !(self.workload.is_draining() && in_flight.is_empty()) {
            let free_id = (1..=WINDOW).find(|id| in_flight.iter().all(|packet| packet.packet_id() != *id));
            if let Some(packet_id) = free_id.filter(|_| !self.workload.is_draining()) {
                pause(&self.random, *self.random.pick(&[100, 300_000])).await;
                let number = self.workload.history.borrow().published[index];
                self.workload.history.borrow_mut().published[index] += 1;
                let packet =
                    Packet::publish(PUBLISHERS[index], packet_id, &index.to_string(), &number.to_string());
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

    /// Responds to one packet. `unreleased` holds the IDs of the QoS 2 messages whose PUBREL has not arrived.
    async fn handle_delivery(
        &mut self,
        index: usize,
        unreleased: &mut BTreeSet<u16>,
    ) -> Result<(), Disconnected> {
        let packet = self.receive().await?;
        let response = match packet.first_byte {
            PINGRESP => return Ok(()),
            PUBREL => {
                unreleased.remove(&packet.packet_id());
                PUBCOMP
            }
            flags => {
                self.workload.count("deliveries repeated", usize::from(flags & DUP != 0));
                if flags & QOS_2 == 0 || unreleased.insert(packet.packet_id()) {
                    let (publisher, number) =
                        (packet.topic().parse().unwrap(), packet.payload().parse().unwrap());
                    let verdict = self.workload.history.borrow_mut().receive(index, publisher, number);
                    self.workload.verify(verdict);
                }
                if flags & QOS_2 == 0 { PUBACK } else { PUBREC }
            }
        };
        self.send(&Packet::acknowledgement(response, packet.packet_id())).await
    }

    /// Connects to random nodes until one accepts.
    async fn reconnect(&mut self) {
        loop {
            (self.stream, self.input) = (None, BytesMut::new());
            pause(&self.random, *self.random.pick(&[100, 300_000])).await;
            let node = self.random.below(self.workload.plan.nodes() as u64) as usize;
            tracing::debug!(client = self.client_id, node = node + 1, at = ?reactor::now(), "connecting");
            self.stream = reactor::timeout(IO_TIMEOUT, TcpStream::connect(mqtt_address(node)))
                .await
                .ok()
                .and_then(Result::ok);
            if self.send(&Packet::connect(&self.client_id)).await.is_ok()
                && let Ok(Packet { first_byte: CONNACK, body }) = self.receive().await
                && let [session_present, 0] = body[..]
            {
                if std::mem::replace(&mut self.has_session, true) && session_present == 0 {
                    self.workload.fail(&format!("the session of {} was lost", self.client_id));
                }
                return;
            }
        }
    }

    async fn send(&self, packet: &Packet) -> Result<(), Disconnected> {
        let stream = self.stream.as_ref().ok_or(Disconnected)?;
        tracing::debug!(client = self.client_id, at = ?reactor::now(), "sending {packet:x?}");
        let sent = reactor::timeout(IO_TIMEOUT, stream.send(vec![packet.encode().into()])).await;
        if matches!(sent, Ok(Ok(()))) { Ok(()) } else { Err(Disconnected) }
    }

    async fn receive(&mut self) -> Result<Packet, Disconnected> {
        if !self.workload.is_draining() && self.random.one_in(PACKETS_PER_CONNECTION) {
            return Err(Disconnected);
        }
        let mut has_pinged = false;
        loop {
            if let Some(packet) = Packet::decode(&mut self.input) {
                tracing::debug!(client = self.client_id, at = ?reactor::now(), "received {packet:x?}");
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
