//! The client side of MQTT 3.1.1, independent of the broker's codec.

use bytes::{Buf as _, BytesMut};

// The first byte of each packet type.
pub const CONNECT: u8 = 0x10;
pub const CONNACK: u8 = 0x20;
pub const PUBLISH: u8 = 0x30;
pub const PUBACK: u8 = 0x40;
pub const PUBREC: u8 = 0x50;
pub const PUBREL: u8 = 0x62;
pub const PUBCOMP: u8 = 0x70;
pub const SUBSCRIBE: u8 = 0x82;
pub const SUBACK: u8 = 0x90;
pub const UNSUBSCRIBE: u8 = 0xA2;
pub const UNSUBACK: u8 = 0xB0;
pub const PINGREQ: u8 = 0xC0;
pub const PINGRESP: u8 = 0xD0;

// The flags of PUBLISH.
pub const RETAIN: u8 = 1;
pub const QOS_1: u8 = 2;
pub const QOS_2: u8 = 4;
pub const DUP: u8 = 8;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Packet {
    pub first_byte: u8,
    pub body: Vec<u8>,
}

impl Packet {
    pub fn new(first_byte: u8, parts: &[&[u8]]) -> Self {
        Self { first_byte, body: parts.concat() }
    }

    /// Returns a CONNECT for a persistent session of `guest`, without keep alive.
    pub fn connect(client_id: &str) -> Self {
        Self::connect_with(client_id, false)
    }

    /// Like [`Self::connect`], with the Clean Session flag.
    pub fn connect_with(client_id: &str, is_clean: bool) -> Self {
        let (guest, flags) = (string("guest"), 0xC0 | (u8::from(is_clean) << 1));
        Self::new(CONNECT, &[&string("MQTT"), &[4, flags, 0, 0], &string(client_id), &guest, &guest])
    }

    pub fn unsubscribe(filter: &str) -> Self {
        Self::new(UNSUBSCRIBE, &[&[0, 1], &string(filter)])
    }

    /// Returns a SUBSCRIBE with QoS 2.
    pub fn subscribe(filter: &str) -> Self {
        Self::new(SUBSCRIBE, &[&[0, 1], &string(filter), &[2]])
    }

    /// Returns a PUBLISH. The flags must include [`QOS_1`] or [`QOS_2`].
    pub fn publish(flags: u8, packet_id: u16, topic: &str, payload: &str) -> Self {
        Self::new(PUBLISH | flags, &[&string(topic), &packet_id.to_be_bytes(), payload.as_bytes()])
    }

    /// Returns a PUBACK, PUBREC, PUBREL or PUBCOMP.
    pub fn acknowledgement(first_byte: u8, packet_id: u16) -> Self {
        Self::new(first_byte, &[&packet_id.to_be_bytes()])
    }

    pub fn is_publish(&self) -> bool {
        self.first_byte & 0xF0 == PUBLISH
    }

    /// Returns the ID of an acknowledgement, or of a PUBLISH with QoS 1 or 2.
    pub fn packet_id(&self) -> u16 {
        (&self.body[if self.is_publish() { 2 + self.topic().len() } else { 0 }..]).get_u16()
    }

    pub fn topic(&self) -> &str {
        assert!(self.is_publish(), "expected PUBLISH, got {self:?}");
        str::from_utf8(&self.body[2..][..usize::from((&self.body[..]).get_u16())]).unwrap()
    }

    /// Returns the payload of a PUBLISH with QoS 1 or 2.
    pub fn payload(&self) -> &str {
        str::from_utf8(&self.body[4 + self.topic().len()..]).unwrap()
    }

    pub fn encode(&self) -> Vec<u8> {
        let (mut bytes, mut length) = (vec![self.first_byte], self.body.len());
        while length >= 0x80 {
            bytes.push(length as u8 | 0x80);
            length >>= 7;
        }
        bytes.push(length as u8);
        bytes.extend_from_slice(&self.body);
        bytes
    }

    /// Removes the first packet from `input` if it is complete.
    pub fn decode(input: &mut BytesMut) -> Option<Self> {
        let start = 2 + input.iter().skip(1).position(|byte| *byte < 0x80)?;
        let length =
            input[1..start].iter().rev().fold(0, |length, byte| (length << 7) | usize::from(byte & 0x7F));
        let packet = Self::new(input[0], &[input.get(start..start + length)?]);
        input.advance(start + length);
        Some(packet)
    }
}

fn string(text: &str) -> Vec<u8> {
    [&(text.len() as u16).to_be_bytes(), text.as_bytes()].concat()
}
