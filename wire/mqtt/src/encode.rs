//! Encodes the packets that the broker sends.

use crate::field::{as_string, put_binary, put_varint, varint_bytes};
use crate::properties::Property;
use crate::{AckKind, Failure, Message, Qos, ReasonCode, Version};

const CONNACK: u8 = 0x20;
const PUBLISH: u8 = 0x30;
const SUBACK: u8 = 0x90;
const UNSUBACK: u8 = 0xB0;
const PINGRESP: u8 = 0xD0;
const DISCONNECT: u8 = 0xE0;

/// The size of a CONNACK or DISCONNECT packet, without the text of its Reason String, is at most this.
const FAILURE_OVERHEAD_BYTES: usize = 12;

/// The fields of a PUBLISH packet that are not part of its message.
#[derive(Debug, Clone, Copy, Default)]
pub struct Envelope {
    /// The packet identifier, which is ignored for [`Qos::AtMostOnce`].
    pub id: u16,
    /// The DUP flag.
    pub is_duplicate: bool,
    /// The Subscription Identifier.
    pub subscription_id: Option<u32>,
    /// The length of a payload that is not in memory. It replaces the length of the message's payload.
    pub payload_bytes: Option<usize>,
}

/// Appends packets for one client to a buffer. Fields that the client's version lacks are omitted.
#[derive(Debug, Clone, Copy)]
pub struct Encoder {
    /// The client's version.
    pub version: Version,
    /// The client's Maximum Packet Size.
    pub packet_bytes_max: usize,
}

impl Encoder {
    /// Appends a PUBLISH packet up to its payload, which the caller must add. Returns `false`, and appends nothing,
    /// if the packet would be too large for the client.
    pub fn publish_head(self, out: &mut Vec<u8>, message: &Message<'_>, envelope: &Envelope) -> bool {
        let has_id = message.qos != Qos::AtMostOnce;
        let properties_bytes = self.is_v5().then(|| {
            message.properties.len()
                + message.expiry_s.map_or(0, |_| 1 + size_of::<u32>())
                + envelope.subscription_id.map_or(0, |id| 1 + varint_bytes(id as usize))
        });
        let remaining = size_of::<u16>() * (1 + usize::from(has_id))
            + message.topic.len()
            + properties_bytes.map_or(0, |bytes| varint_bytes(bytes) + bytes)
            + envelope.payload_bytes.unwrap_or(message.payload.len());
        let packet_bytes = 1 + varint_bytes(remaining) + remaining;
        if packet_bytes > self.packet_bytes_max {
            return false;
        }
        let dup_flag = u8::from(envelope.is_duplicate && has_id) << 3;
        out.push(PUBLISH | dup_flag | ((message.qos as u8) << 1) | u8::from(message.retain));
        put_varint(out, remaining);
        put_binary(out, message.topic.as_bytes());
        if has_id {
            out.extend_from_slice(&envelope.id.to_be_bytes());
        }
        if let Some(bytes) = properties_bytes {
            put_varint(out, bytes);
            out.extend_from_slice(&message.properties);
            if let Some(seconds) = message.expiry_s {
                Property::MessageExpiry(seconds).put(out);
            }
            if let Some(id) = envelope.subscription_id {
                Property::SubscriptionIdentifier(id).put(out);
            }
        }
        true
    }

    /// Appends the CONNACK packet that accepts a connection.
    pub fn accept(self, out: &mut Vec<u8>, is_session_present: bool, properties: &[Property<'_>]) {
        let flags = u8::from(is_session_present && self.version != Version::V31);
        self.put(out, CONNACK, &[flags, ReasonCode::Success as u8], properties, &[]);
    }

    /// Appends the CONNACK packet that refuses a connection, if the client's version has one for the failure.
    pub fn refuse(self, out: &mut Vec<u8>, failure: &Failure) {
        let code = if self.is_v5() { Some(failure.code as u8) } else { failure.code.connect_return_code() };
        if let Some(code) = code {
            self.put(out, CONNACK, &[0, code], self.reason_string(failure).as_slice(), &[]);
        }
    }

    /// Appends a DISCONNECT packet, which only MQTT 5 allows a broker to send.
    pub fn disconnect(self, out: &mut Vec<u8>, failure: &Failure) {
        if self.is_v5() {
            self.put(out, DISCONNECT, &[failure.code as u8], self.reason_string(failure).as_slice(), &[]);
        }
    }

    /// Appends a PUBACK, PUBREC, PUBREL or PUBCOMP packet.
    pub fn ack(self, out: &mut Vec<u8>, kind: AckKind, id: u16, code: ReasonCode) {
        let [high, low] = id.to_be_bytes();
        if self.is_v5() && code != ReasonCode::Success {
            out.extend_from_slice(&[kind as u8, 4, high, low, code as u8, 0]);
        } else {
            out.extend_from_slice(&[kind as u8, 2, high, low]);
        }
    }

    /// Appends a SUBACK packet with the granted level or the error of each filter.
    pub fn subscribed(self, out: &mut Vec<u8>, id: u16, results: &[Result<Qos, ReasonCode>]) {
        let code = |result: &Result<Qos, ReasonCode>| match *result {
            Ok(qos) => qos as u8,
            Err(code) if self.is_v5() => code as u8,
            Err(_) => ReasonCode::UnspecifiedError as u8,
        };
        self.put(out, SUBACK, &id.to_be_bytes(), &[], &results.iter().map(code).collect::<Vec<_>>());
    }

    /// Appends an UNSUBACK packet with the result of each filter.
    pub fn unsubscribed(self, out: &mut Vec<u8>, id: u16, codes: &[ReasonCode]) {
        let codes: Vec<u8> = codes.iter().filter(|_| self.is_v5()).map(|code| *code as u8).collect();
        self.put(out, UNSUBACK, &id.to_be_bytes(), &[], &codes);
    }

    /// Appends a PINGRESP packet.
    pub fn ping_response(out: &mut Vec<u8>) {
        out.extend_from_slice(&[PINGRESP, 0]);
    }

    /// Returns whether the client uses MQTT 5.
    pub fn is_v5(self) -> bool {
        self.version == Version::V5
    }

    fn reason_string(self, failure: &Failure) -> Option<Property<'_>> {
        let text = as_string(failure.reason.as_bytes())?;
        (FAILURE_OVERHEAD_BYTES + text.len() <= self.packet_bytes_max).then_some(Property::ReasonString(text))
    }

    fn put(
        self,
        out: &mut Vec<u8>,
        first_byte: u8,
        fields: &[u8],
        properties: &[Property<'_>],
        payload: &[u8],
    ) {
        let mut body = fields.to_vec();
        if self.is_v5() {
            let mut encoded = Vec::new();
            for property in properties {
                property.put(&mut encoded);
            }
            put_varint(&mut body, encoded.len());
            body.extend(encoded);
        }
        body.extend_from_slice(payload);
        out.push(first_byte);
        put_varint(out, body.len());
        out.extend(body);
    }
}
