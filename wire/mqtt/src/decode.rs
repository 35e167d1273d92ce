//! Decodes the packets that clients send.

use std::borrow::Cow;

use crate::field::{Cursor, malformed, parse_varint};
use crate::limits::{PACKET_FILTERS_MAX, TOPIC_LEVELS_MAX};
use crate::properties::{self, Property};
use crate::topic;
use crate::{
    AckKind, Connect, Failure, Message, NEVER_EXPIRES, Packet, Qos, ReasonCode, RetainHandling, Subscription,
    Version, Will,
};

// The first bytes of packets, which consist of a type and its flags (section 2.1.2).
const CONNECT: u8 = 0x10;
const PUBLISH_FIRST: u8 = 0x30;
const PUBLISH_LAST: u8 = 0x3F;
const PUBACK: u8 = AckKind::Acknowledged as u8;
const PUBREC: u8 = AckKind::Received as u8;
const PUBREL: u8 = AckKind::Released as u8;
const PUBCOMP: u8 = AckKind::Completed as u8;
const SUBSCRIBE: u8 = 0x82;
const UNSUBSCRIBE: u8 = 0xA2;
const PINGREQ: u8 = 0xC0;
const DISCONNECT: u8 = 0xE0;
const AUTH: u8 = 0xF0;

const DUP_FLAG: u8 = 0x08;
/// The bit of the protocol level with which a mosquitto bridge identifies itself.
const BRIDGE_FLAG: u8 = 0x80;

/// The fixed header of a packet (section 2.1.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    first_byte: u8,
    header_bytes: usize,
    /// The size of the packet, including this header.
    pub packet_bytes: usize,
}

impl Header {
    /// Parses the header at the start of `bytes`. Returns `None` if it is incomplete.
    pub fn parse(bytes: &[u8]) -> Result<Option<Self>, Failure> {
        let Some((&first_byte, rest)) = bytes.split_first() else { return Ok(None) };
        Ok(parse_varint(rest)?.map(|(remaining, len)| Self {
            first_byte,
            header_bytes: 1 + len,
            packet_bytes: 1 + len + remaining as usize,
        }))
    }

    /// Returns whether the packet is a CONNECT.
    pub fn is_connect(self) -> bool {
        self.first_byte == CONNECT
    }

    /// Returns the header and the remainder of the packet at the start of `bytes`.
    fn split(bytes: &[u8]) -> Result<(Self, Cursor<'_>), Failure> {
        let header = Self::parse(bytes)?.filter(|header| header.packet_bytes <= bytes.len());
        let header = header.ok_or_else(|| malformed("the packet is incomplete"))?;
        Ok((header, Cursor(&bytes[header.header_bytes..header.packet_bytes])))
    }
}

impl Version {
    /// Returns the version of a CONNECT packet, of which only the start needs to be present and valid.
    pub fn of_connect(bytes: &[u8]) -> Option<Self> {
        let header = Header::parse(bytes).ok()?.filter(|header| header.is_connect())?;
        Self::read(&mut Cursor(&bytes[header.header_bytes..])).ok().map(|(version, _)| version)
    }

    /// Reads the protocol name and level. Also returns whether the client is a bridge.
    fn read(cursor: &mut Cursor<'_>) -> Result<(Self, bool), Failure> {
        let (name, level) = (cursor.string()?, cursor.u8()?);
        let version = match (name, level & !BRIDGE_FLAG) {
            ("MQIsdp", 3) => Self::V31,
            ("MQTT", 4) => Self::V311,
            ("MQTT", 5) => Self::V5,
            _ => {
                let reason = format!("protocol {name:.20} with level {level} is not MQTT 3.1, 3.1.1 or 5");
                return Err(ReasonCode::UnsupportedProtocolVersion.because(reason));
            }
        };
        Ok((version, level & BRIDGE_FLAG != 0))
    }
}

impl<'a> Connect<'a> {
    /// Decodes the packet at the start of `bytes`, and returns it with its size.
    pub fn decode(bytes: &'a [u8]) -> Result<(Self, usize), Failure> {
        let (header, mut cursor) = Header::split(bytes)?;
        if !header.is_connect() {
            return Err(ReasonCode::ProtocolError.because("the first packet is not CONNECT"));
        }
        let (version, is_bridge) = Version::read(&mut cursor)?;
        let mut decoder = Decoder { cursor, version };
        let connect = decoder.connect(is_bridge)?;
        decoder.cursor.finish().map(|()| (connect, header.packet_bytes))
    }
}

impl<'a> Packet<'a> {
    /// Decodes the packet at the start of `bytes`, and returns it with its size.
    pub fn decode(bytes: &'a [u8], version: Version) -> Result<(Self, usize), Failure> {
        let (header, cursor) = Header::split(bytes)?;
        let mut decoder = Decoder { cursor, version };
        // MQTT 3.1 also sets DUP on packets other than PUBLISH.
        let ignored_flags = if version == Version::V31 { DUP_FLAG } else { 0 };
        let packet = match header.first_byte & !ignored_flags {
            flags @ PUBLISH_FIRST..=PUBLISH_LAST => decoder.publish(flags)?,
            PUBACK => decoder.ack(AckKind::Acknowledged)?,
            PUBREC => decoder.ack(AckKind::Received)?,
            PUBREL => decoder.ack(AckKind::Released)?,
            PUBCOMP => decoder.ack(AckKind::Completed)?,
            SUBSCRIBE => decoder.subscribe()?,
            UNSUBSCRIBE => decoder.unsubscribe()?,
            PINGREQ => Self::PingRequest,
            DISCONNECT => decoder.disconnect()?,
            CONNECT | AUTH => {
                return Err(ReasonCode::ProtocolError.because("the client is already connected"));
            }
            other => return Err(malformed(&format!("no packet from a client starts with {other:#04x}"))),
        };
        decoder.cursor.finish().map(|()| (packet, header.packet_bytes))
    }
}

/// Reads the part of a packet that follows its fixed header.
struct Decoder<'a> {
    cursor: Cursor<'a>,
    version: Version,
}

impl<'a> Decoder<'a> {
    fn connect(&mut self, is_bridge: bool) -> Result<Connect<'a>, Failure> {
        let (flags, keep_alive_s, is_v5) =
            (self.cursor.u8()?, self.cursor.u16()?, self.version == Version::V5);
        let [is_reserved_set, is_clean_start, has_will, is_will_retained, has_password, has_user_name] =
            [0x01, 0x02, 0x04, 0x20, 0x40, 0x80].map(|flag| flags & flag != 0);
        let will_qos = qos(flags >> 3)?;
        if is_reserved_set
            || (!has_will && (is_will_retained || will_qos != Qos::AtMostOnce))
            || (has_password && !has_user_name && !is_v5)
        {
            return Err(malformed(&format!("the connect flags {flags:#04x} are invalid")));
        }
        let mut session_expiry_s = if is_clean_start || is_v5 { 0 } else { NEVER_EXPIRES };
        let (mut receive_maximum, mut packet_bytes_max) = (None, usize::MAX);
        self.properties(|property| {
            match property {
                Property::SessionExpiry(seconds) => session_expiry_s = seconds,
                Property::ReceiveMaximum(count) => receive_maximum = Some(count),
                Property::MaximumPacketSize(bytes) => packet_bytes_max = bytes as usize,
                // These allow the broker to send something, without requiring it.
                Property::TopicAliasMaximum(_)
                | Property::RequestProblemInformation(_)
                | Property::RequestResponseInformation(_) => {}
                Property::AuthenticationMethod(_) | Property::AuthenticationData(_) => {
                    let reason = "enhanced authentication is not supported: send a user name and a password";
                    return Err(ReasonCode::BadAuthenticationMethod.because(reason));
                }
                other => return Err(other.misplaced()),
            }
            Ok(())
        })?;
        Ok(Connect {
            client_id: self.cursor.string()?,
            will: has_will.then(|| self.will(will_qos, is_will_retained)).transpose()?,
            user_name: has_user_name.then(|| self.cursor.string()).transpose()?,
            password: has_password.then(|| self.cursor.binary()).transpose()?,
            is_clean_start,
            session_expiry_s,
            keep_alive_s,
            receive_maximum,
            packet_bytes_max,
            is_bridge,
        })
    }

    fn will(&mut self, qos: Qos, retain: bool) -> Result<Will<'a>, Failure> {
        let (mut delay_s, mut expiry_s) = (0, None);
        let properties = self.message_properties(|property| {
            match property {
                Property::WillDelay(seconds) => delay_s = seconds,
                Property::MessageExpiry(seconds) => expiry_s = Some(seconds),
                other => return Err(other.misplaced()),
            }
            Ok(())
        })?;
        let (topic, payload) = (topic_name(self.cursor.string()?)?, self.cursor.binary()?);
        let message = Message { topic, payload, properties, qos, retain, expiry_s };
        Ok(Will { message, delay_s })
    }

    fn publish(&mut self, flags: u8) -> Result<Packet<'a>, Failure> {
        let (qos, retain, name) = (qos(flags >> 1)?, flags & 1 != 0, self.cursor.string()?);
        let id = match qos {
            Qos::AtMostOnce if flags & DUP_FLAG != 0 => return Err(malformed("DUP is set with QoS 0")),
            Qos::AtMostOnce => 0,
            _ => self.packet_id()?,
        };
        let (mut expiry_s, mut alias) = (None, None);
        let properties = self.message_properties(|property| {
            match property {
                Property::MessageExpiry(seconds) => expiry_s = Some(seconds),
                Property::TopicAlias(number) => alias = Some(number),
                other => return Err(other.misplaced()),
            }
            Ok(())
        })?;
        let topic = match (name, alias) {
            ("", None) => return Err(ReasonCode::ProtocolError.because("PUBLISH has no topic and no alias")),
            ("", Some(_)) => name,
            _ => topic_name(name)?,
        };
        let payload = std::mem::take(&mut self.cursor.0);
        let message = Message { topic, payload, properties, qos, retain, expiry_s };
        Ok(Packet::Publish { message, id, alias })
    }

    fn ack(&mut self, kind: AckKind) -> Result<Packet<'a>, Failure> {
        let id = self.packet_id()?;
        let code = self.reason(|property| Err(property.misplaced()))?;
        Ok(Packet::Ack { kind, id, is_error: code >= ReasonCode::UnspecifiedError as u8 })
    }

    fn subscribe(&mut self) -> Result<Packet<'a>, Failure> {
        let (id, mut identifier) = (self.packet_id()?, None);
        self.properties(|property| {
            let Property::SubscriptionIdentifier(value) = property else { return Err(property.misplaced()) };
            identifier = Some(value);
            Ok(())
        })?;
        let reserved_bits = if self.version == Version::V5 { 0xC0 } else { 0xFC };
        let subscriptions = self.filters(|filter, cursor| {
            let options = cursor.u8()?;
            if options & reserved_bits != 0 {
                return Err(malformed("reserved subscription options are set"));
            }
            let (no_local, retain_as_published) = (options & 0x04 != 0, options & 0x08 != 0);
            if no_local && topic::split_shared(&filter).is_some() {
                return Err(ReasonCode::ProtocolError.because("a shared subscription cannot have No Local"));
            }
            let retain_handling = match options >> 4 {
                0 => RetainHandling::Always,
                1 => RetainHandling::IfNew,
                2 => RetainHandling::Never,
                _ => return Err(ReasonCode::ProtocolError.because("Retain Handling must be 0, 1 or 2")),
            };
            Ok((
                Subscription { filter, qos: qos(options)?, no_local, retain_as_published, id: identifier },
                retain_handling,
            ))
        })?;
        Ok(Packet::Subscribe { id, subscriptions })
    }

    fn unsubscribe(&mut self) -> Result<Packet<'a>, Failure> {
        let id = self.packet_id()?;
        self.properties(|property| Err(property.misplaced()))?;
        Ok(Packet::Unsubscribe { id, filters: self.filters(|filter, _| Ok(filter))? })
    }

    fn disconnect(&mut self) -> Result<Packet<'a>, Failure> {
        let mut session_expiry_s = None;
        let code = self.reason(|property| {
            match property {
                Property::SessionExpiry(seconds) => session_expiry_s = Some(seconds),
                Property::ServerReference(_) => {}
                other => return Err(other.misplaced()),
            }
            Ok(())
        })?;
        Ok(Packet::Disconnect { is_normal: code == ReasonCode::Success as u8, session_expiry_s })
    }

    /// Reads the filters that fill the rest of the packet. `complete` reads the fields that follow each filter.
    fn filters<T>(
        &mut self,
        complete: impl Fn(String, &mut Cursor<'a>) -> Result<T, Failure>,
    ) -> Result<Vec<T>, Failure> {
        if self.cursor.is_empty() {
            return Err(ReasonCode::ProtocolError.because("the packet has no topic filter"));
        }
        let mut entries = Vec::new();
        while !self.cursor.is_empty() {
            if entries.len() == PACKET_FILTERS_MAX {
                let reason = format!("the packet has more than {PACKET_FILTERS_MAX} topic filters");
                return Err(ReasonCode::PacketTooLarge.because(reason));
            }
            let filter = self.cursor.string()?;
            if !topic::is_valid_filter(filter) {
                return Err(malformed(&format!("'{filter:.100}' is not a valid topic filter")));
            }
            entries.push(complete(filter.to_owned(), &mut self.cursor)?);
        }
        Ok(entries)
    }

    /// Reads a reason code and properties, both of which may be omitted. The Reason String is skipped.
    fn reason(&mut self, mut visit: impl FnMut(Property<'a>) -> Result<(), Failure>) -> Result<u8, Failure> {
        if self.version != Version::V5 || self.cursor.is_empty() {
            return Ok(ReasonCode::Success as u8);
        }
        let code = self.cursor.u8()?;
        if !self.cursor.is_empty() {
            self.properties(|property| match property {
                Property::ReasonString(_) => Ok(()),
                other => visit(other),
            })?;
        }
        Ok(code)
    }

    /// Returns the properties that are forwarded with a message, and passes the others to `visit`.
    fn message_properties(
        &mut self,
        mut visit: impl FnMut(Property<'a>) -> Result<(), Failure>,
    ) -> Result<Cow<'a, [u8]>, Failure> {
        let mut has_others = false;
        let encoded = self.properties(|property| {
            if property.is_forwarded() {
                return Ok(());
            }
            has_others = true;
            visit(property)
        })?;
        if !has_others {
            return Ok(encoded.into());
        }
        let mut forwarded = Vec::new();
        for property in properties::iter(encoded).filter(|property| property.is_forwarded()) {
            property.put(&mut forwarded);
        }
        Ok(forwarded.into())
    }

    fn properties(
        &mut self,
        visit: impl FnMut(Property<'a>) -> Result<(), Failure>,
    ) -> Result<&'a [u8], Failure> {
        if self.version == Version::V5 { properties::read(&mut self.cursor, visit) } else { Ok(&[]) }
    }

    fn packet_id(&mut self) -> Result<u16, Failure> {
        match self.cursor.u16()? {
            0 => Err(ReasonCode::ProtocolError.because("the packet identifier is 0")),
            id => Ok(id),
        }
    }
}

fn topic_name(name: &str) -> Result<&str, Failure> {
    if topic::is_valid_name(name) {
        return Ok(name);
    }
    let reason = format!("topic '{name:.100}' must have 1 to {TOPIC_LEVELS_MAX} levels and no wildcard");
    Err(ReasonCode::TopicNameInvalid.because(reason))
}

/// Returns the level in the two lowest bits.
fn qos(bits: u8) -> Result<Qos, Failure> {
    Qos::from_number(bits & 0b11).ok_or_else(|| malformed("QoS must be 0, 1 or 2"))
}
