//! Turns the events of a session into packets.

use std::ops::Range;
use std::rc::Rc;

use broker_gateway::limits::STEPS_PER_YIELD;
use broker_gateway::{ForcedClose, OpenConnection as _};
use broker_metrics::protocols::ClientProtocol;
use broker_mqtt_sessions::{Delivery, Event};
use reactor::YieldBudget;
use wire_mqtt::{AckKind, Envelope, Failure, Message, Qos, ReasonCode};

use crate::connection::MqttConnection;
use crate::limits::UNSENT_BYTES_MAX;

/// Writes the session's events until the session is closed.
pub(crate) async fn run(connection: Rc<MqttConnection>) {
    let (session, output) = (&connection.session, &connection.output);
    let mut yield_budget = YieldBudget::every(STEPS_PER_YIELD);
    loop {
        if !connection.may_deliver() {
            output.wait_until(|| connection.may_deliver()).await;
        }
        if let Some(event) = session.next_event() {
            let rest = connection.write_event(&event);
            if !rest.is_empty()
                && let Event::Message(delivery) = &event
            {
                Box::pin(connection.finish_payload(delivery, rest)).await;
            }
            yield_budget.step().await;
        } else if session.close_reason().is_some() {
            return;
        } else {
            session.readable().await;
        }
    }
}

impl MqttConnection {
    /// Responds to a PUBLISH packet with a QoS above 0. MQTT 3 has no negative acknowledgement, so an error closes
    /// such a connection instead.
    pub(crate) fn respond_to_publish(
        &self,
        qos: Qos,
        id: u16,
        result: Result<(), Failure>,
    ) -> Result<(), Failure> {
        let code = match result {
            Ok(()) => ReasonCode::Success,
            Err(failure) if self.terms.encoder.is_v5() => failure.code,
            Err(failure) => return Err(failure),
        };
        self.put_ack(
            if qos == Qos::ExactlyOnce { AckKind::Received } else { AckKind::Acknowledged },
            id,
            code,
        );
        Ok(())
    }

    /// Writes an event, and returns the part of its payload that is left for [`Self::finish_payload`].
    fn write_event(&self, event: &Event) -> Range<usize> {
        match *event {
            Event::Message(ref delivery) => return self.deliver(delivery),
            Event::Release(id) => self.put_ack(AckKind::Released, id, ReasonCode::Success),
            Event::Completed { packet_id, was_known } => {
                let code = if was_known { ReasonCode::Success } else { ReasonCode::PacketIdentifierNotFound };
                self.put_ack(AckKind::Completed, packet_id, code);
            }
            Event::Published { packet_id, qos, is_stored } => {
                let result = is_stored.then_some(()).ok_or_else(|| {
                    self.mqtt.counters.rejected.add(1);
                    let failure = ReasonCode::QuotaExceeded.because(self.session.failed_target().explain());
                    if self.terms.encoder.is_v5() {
                        self.log_rejection(&failure);
                    }
                    failure
                });
                if let Err(failure) = self.respond_to_publish(qos, packet_id, result) {
                    self.fail(failure);
                }
                self.unacknowledged.update(|count| count - 1);
                if self.unacknowledged.get() == 0 {
                    self.output.notify_progress();
                }
            }
        }
        0..0
    }

    /// Writes a PUBLISH packet, and returns the part of its payload that is left for [`Self::finish_payload`]. A
    /// message that the client may not read, or that exceeds the client's Maximum Packet Size (section 3.1.2.11.4), is
    /// acknowledged to the session without being sent.
    fn deliver(&self, delivery: &Delivery) -> Range<usize> {
        if self.output.is_sealed() {
            return 0..0;
        }
        let (publication, id) = (delivery.publication(), delivery.packet_id);
        let payload_bytes = delivery.evicted_bytes().unwrap_or(publication.payload.len());
        let message = Message {
            topic: &publication.topic,
            payload: &publication.payload,
            properties: publication.properties[..].into(),
            qos: delivery.qos,
            retain: delivery.retain,
            expiry_s: publication.expires_at_ms.map(seconds_until),
        };
        let envelope = Envelope {
            id,
            is_duplicate: delivery.is_duplicate,
            subscription_id: delivery.subscription_id,
            payload_bytes: delivery.evicted_bytes(),
        };
        let first = &publication.payload[..publication.payload.len().min(UNSENT_BYTES_MAX)];
        let mut is_sent = false;
        if self.access.may_receive(message.topic) {
            self.output.put_delivery(|out| {
                is_sent = self.terms.encoder.publish_head(out, &message, &envelope);
                if is_sent {
                    out.extend_from_slice(first);
                }
            });
        } else if let Err(exception) = self.client().check_still_allowed(&self.mqtt.messaging) {
            // The session keeps the message, because its user may be enabled again.
            self.force_close(ForcedClose::AccessRevoked(exception));
            return 0..0;
        }
        if !is_sent {
            self.mqtt.counters.withheld.add(1);
            self.session.acknowledge(id);
            return 0..0;
        }
        self.mqtt.counters.sent.add(1);
        self.traffic.sent.add(1);
        let bytes = message.topic.len() + message.properties.len() + payload_bytes;
        self.mqtt.messaging.traffic(ClientProtocol::Mqtt).count_delivered(bytes);
        self.output.count_delivery(bytes);
        first.len()..payload_bytes
    }

    /// Writes the rest of a long payload as fast as the client reads it. Quota throttling does not pause the write,
    /// because no other packet, including PINGRESP, can be sent until the PUBLISH packet is complete.
    async fn finish_payload(&self, delivery: &Delivery, rest: Range<usize>) {
        let output = &self.output;
        self.deferred.replace(Some(Vec::new()));
        for start in rest.clone().step_by(UNSENT_BYTES_MAX) {
            let range = start..rest.end.min(start + UNSENT_BYTES_MAX);
            output.wait_until(|| output.unsent_bytes() <= UNSENT_BYTES_MAX || output.is_sealed()).await;
            if delivery.evicted_bytes().is_none() {
                output.put_delivery(|out| out.extend_from_slice(&delivery.publication().payload[range]));
            } else if !output.is_sealed() {
                // After a failure, no other packet may follow the incomplete one, so they stay deferred.
                let Some(part) = Box::pin(self.session.read_payload(delivery, range)).await else { return };
                output.put_delivery(|out| out.extend_from_slice(&part));
            }
            self.session.note_progress();
        }
        output.put_response(|out| out.extend(self.deferred.take().unwrap_or_default()));
    }

    fn put_ack(&self, kind: AckKind, id: u16, code: ReasonCode) {
        self.respond(|out| self.terms.encoder.ack(out, kind, id, code));
    }
}

/// Returns the time until a wall clock time, rounded up to at least one second.
fn seconds_until(deadline_ms: i64) -> u32 {
    let remaining_ms = (deadline_ms - reactor::wall_clock_ms()).max(1) as u64;
    u32::try_from(remaining_ms.div_ceil(1_000)).unwrap_or(u32::MAX)
}
