//! Reads the packets of an open connection and passes them to its session, in order.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use broker_gateway::limits::STEPS_PER_YIELD;
use broker_gateway::{Input, InputError};
use broker_metrics::protocols::ClientProtocol;
use broker_mqtt_sessions::{Publication, SessionKey};
use bytes::{Buf as _, Bytes};
use reactor::YieldBudget;
use wire_mqtt::{AckKind, Encoder, Failure, Header, Message, Packet, ReasonCode};

use crate::connection::{Ending, MqttConnection, session_failure};
use crate::limits::{ALIASED_TOPICS_BYTES_MAX, PACKET_BYTES_MAX, TOPIC_ALIASES_MAX};
use crate::parking::Parking;

/// The reading side of a connection.
pub(crate) struct Reader<'a> {
    connection: &'a Rc<MqttConnection>,
    /// The topic names by Topic Alias.
    aliases: BTreeMap<u16, String>,
    parking: Parking<'a>,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(connection: &'a Rc<MqttConnection>) -> Self {
        Self { connection, aliases: BTreeMap::new(), parking: Parking::new(connection) }
    }

    /// Handles packets until the client disconnects or an error ends the connection.
    pub(crate) async fn run(&mut self, input: &mut Input) -> Ending {
        let connection = self.connection;
        let ending = loop {
            // The box keeps this future out of the memory of an idle connection.
            let incomplete_bytes = match Box::pin(self.handle_buffered(input)).await {
                Ok(bytes) => bytes,
                Err(ending) => break ending,
            };
            connection.heard_at.set(reactor::now());
            connection.is_reader_busy.set(false);
            let received = if self.parking.is_empty() {
                Ok(input.receive(incomplete_bytes).await)
            } else {
                Box::pin(self.parking.receive(input, incomplete_bytes)).await
            };
            match received {
                Ok(Ok(bytes)) => connection.info.bytes.0.update(|total| total + bytes as u64),
                Ok(Err(InputError::Closed)) => break Ending::Lost,
                Ok(Err(error)) => break ReasonCode::ServerBusy.because(error.to_string()).into(),
                Err(ending) => break ending,
            }
            connection.is_reader_busy.set(true);
            reactor::yield_if_needed().await;
        };
        if !self.parking.is_empty() && !matches!(ending, Ending::Failed(_)) {
            Box::pin(self.parking.finish()).await;
        }
        ending
    }

    /// Handles all complete packets. Returns the size of the next one, or 0 if that is unknown.
    async fn handle_buffered(&mut self, input: &mut Input) -> Result<usize, Ending> {
        let (connection, version) = (self.connection, self.connection.terms.encoder.version);
        let mut yield_budget = YieldBudget::every(STEPS_PER_YIELD);
        while let Some(Header { packet_bytes, .. }) = Header::parse(&input.buffer)? {
            if packet_bytes > PACKET_BYTES_MAX {
                let reason =
                    format!("a packet has {packet_bytes} bytes, and the limit is {PACKET_BYTES_MAX}");
                return Err(ReasonCode::PacketTooLarge.because(reason).into());
            }
            if packet_bytes > input.buffer.len() {
                return Ok(packet_bytes);
            }
            if connection.is_congested() {
                connection.output.wait_until(|| !connection.is_congested()).await;
            }
            self.handle(Packet::decode(&input.buffer, version)?.0).await?;
            input.buffer.advance(packet_bytes);
            yield_budget.step().await;
        }
        Ok(0)
    }

    /// Handles one packet. Rarely awaited futures are boxed, to keep this one cheap to allocate.
    async fn handle(&mut self, packet: Packet<'_>) -> Result<(), Ending> {
        let (connection, session) = (self.connection, &self.connection.session);
        if connection.awaits_subscriptions(&packet) {
            connection.output.wait_until(|| !connection.awaits_subscriptions(&packet)).await;
        }
        if matches!(packet, Packet::Ack { kind: AckKind::Released, .. }) && !session.is_ready() {
            Box::pin(session.ready()).await;
        }
        if let Some(error) = session.close_reason() {
            return Err(session_failure(error).into());
        }
        match packet {
            Packet::Publish { message, id, alias } => {
                let mut publication = to_publication(&connection.terms.key, &message);
                if let Some(alias) = alias {
                    self.apply_alias(alias, &mut publication.topic)?;
                }
                connection.mqtt.counters.received.add(1);
                connection.traffic.received.add(1);
                let bytes =
                    publication.topic.len() + publication.properties.len() + publication.payload.len();
                connection.mqtt.messaging.traffic(ClientProtocol::Mqtt).count_published(1, bytes);
                self.parking.publish(publication, id).await?;
            }
            Packet::Ack { kind: AckKind::Released, id, .. } => {
                self.parking.release(id);
                session.release(id);
            }
            Packet::Ack { kind: AckKind::Received, id, is_error: false } => session.received(id),
            Packet::Ack { id, .. } => session.acknowledge(id),
            Packet::Subscribe { id, subscriptions } => {
                Box::pin(connection.subscribe(id, subscriptions)).await;
            }
            Packet::Unsubscribe { id, filters } => connection.unsubscribe(id, filters),
            Packet::PingRequest => connection.respond(Encoder::ping_response),
            Packet::Disconnect { session_expiry_s: Some(1..), .. } if !connection.terms.is_persistent => {
                let reason = "DISCONNECT cannot extend a session whose expiry interval is 0";
                return Err(ReasonCode::ProtocolError.because(reason).into());
            }
            Packet::Disconnect { is_normal, session_expiry_s } => {
                return Err(Ending::Requested { is_normal, session_expiry_s });
            }
        }
        Ok(())
    }

    /// Fills in an empty topic name from its alias, or else defines the alias (section 3.3.2.3.4).
    fn apply_alias(&mut self, alias: u16, name: &mut String) -> Result<(), Failure> {
        if !(1..=TOPIC_ALIASES_MAX).contains(&alias) {
            let reason = format!("topic alias {alias} is not between 1 and {TOPIC_ALIASES_MAX}");
            return Err(ReasonCode::TopicAliasInvalid.because(reason));
        }
        if name.is_empty() {
            let undefined =
                || ReasonCode::ProtocolError.because(format!("topic alias {alias} is not defined"));
            name.clone_from(self.aliases.get(&alias).ok_or_else(undefined)?);
            return Ok(());
        }
        self.aliases.insert(alias, name.clone());
        if self.aliases.values().map(String::len).sum::<usize>() > ALIASED_TOPICS_BYTES_MAX {
            let reason = format!("the topic names with an alias exceed {ALIASED_TOPICS_BYTES_MAX} bytes");
            return Err(ReasonCode::QuotaExceeded.because(reason));
        }
        Ok(())
    }
}

/// Copies a message out of the input buffer, and starts its expiry interval. As in mosquitto, 0 means no expiry.
pub(crate) fn to_publication(origin: &Arc<SessionKey>, message: &Message<'_>) -> Publication {
    let expiry_s = message.expiry_s.filter(|seconds| *seconds > 0);
    Publication {
        origin: Arc::clone(origin),
        topic: message.topic.to_owned(),
        payload: Bytes::copy_from_slice(message.payload),
        properties: Bytes::copy_from_slice(&message.properties),
        qos: message.qos,
        retain: message.retain,
        expires_at_ms: expiry_s.map(|seconds| reactor::wall_clock_ms() + 1_000 * i64::from(seconds)),
    }
}
