//! The packets of MQTT 3.1, 3.1.1 and 5, without any I/O. Section numbers refer to the MQTT 5.0 specification.
//!
//! The broker decodes only the packets that clients send, and encodes only its own. Decoding never panics and does
//! not copy payloads. An MQTT 3 packet is decoded like an MQTT 5 packet without properties.
//!
//! Sessions store [`Qos`] and [`Subscription`], so the rkyv layout of these types must not change.
#![forbid(unsafe_code)]
#![allow(missing_docs, reason = "the rkyv derives generate undocumented types")]

mod decode;
mod encode;
mod field;
pub mod limits;
pub mod properties;
mod reason;
#[cfg(test)]
mod tests;
pub mod topic;

use std::borrow::Cow;

use rkyv::{Archive, Deserialize, Serialize};

pub use self::decode::Header;
pub use self::encode::{Encoder, Envelope};
pub use self::field::as_string;
pub use self::reason::{Failure, ReasonCode};

/// The Session Expiry Interval of a session that does not expire.
pub const NEVER_EXPIRES: u32 = u32::MAX;

/// A version of the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Version {
    /// MQTT 3.1, whose protocol name is `MQIsdp`.
    V31,
    /// MQTT 3.1.1.
    V311,
    /// MQTT 5.0.
    V5,
}

impl Version {
    /// Returns the name under which the management API lists the version.
    pub fn name(self) -> &'static str {
        match self {
            Self::V31 => "MQTT 3.1",
            Self::V311 => "MQTT 3.1.1",
            Self::V5 => "MQTT 5.0",
        }
    }
}

/// A quality of service (MQTT 5, section 4.3). The discriminant is its number on the wire.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Qos {
    #[default]
    AtMostOnce,
    AtLeastOnce,
    ExactlyOnce,
}

impl Qos {
    /// Returns the level with this number, if there is one.
    pub fn from_number(level: u8) -> Option<Self> {
        [Self::AtMostOnce, Self::AtLeastOnce, Self::ExactlyOnce].get(usize::from(level)).copied()
    }
}

/// An application message in a PUBLISH packet or a will.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Message<'a> {
    /// The topic name. It is valid, or empty if the packet has a Topic Alias.
    pub topic: &'a str,
    /// The payload.
    pub payload: &'a [u8],
    /// The encoded properties that are [forwarded](properties::Property::is_forwarded), without a length prefix.
    pub properties: Cow<'a, [u8]>,
    /// The quality of service.
    pub qos: Qos,
    /// The RETAIN flag.
    pub retain: bool,
    /// The Message Expiry Interval.
    pub expiry_s: Option<u32>,
}

/// The message that is published when a client disappears (section 3.1.2.5).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Will<'a> {
    /// The message.
    pub message: Message<'a>,
    /// The Will Delay Interval.
    pub delay_s: u32,
}

/// The first packet of a connection (section 3.1). It has no `Debug` form because it holds a password.
pub struct Connect<'a> {
    /// The client ID, which is empty if the broker is to assign one.
    pub client_id: &'a str,
    /// Whether an existing session is discarded.
    pub is_clean_start: bool,
    /// The time for which the session outlives the connection. In MQTT 3, it is 0 or [`NEVER_EXPIRES`].
    pub session_expiry_s: u32,
    /// The longest time between two packets from the client, or 0 for no limit.
    pub keep_alive_s: u16,
    /// The number of unacknowledged messages that the client accepts, if it has set a limit.
    pub receive_maximum: Option<u16>,
    /// The size of the largest packet that the client accepts.
    pub packet_bytes_max: usize,
    /// Whether the client is a mosquitto bridge on MQTT 3, whose subscriptions imply No Local and Retain As
    /// Published.
    pub is_bridge: bool,
    /// The will.
    pub will: Option<Will<'a>>,
    /// The user name.
    pub user_name: Option<&'a str>,
    /// The password.
    pub password: Option<&'a [u8]>,
}

/// A packet that a client sends after [`Connect`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Packet<'a> {
    /// PUBLISH, with its packet identifier, which is 0 for QoS 0, and its Topic Alias.
    Publish { message: Message<'a>, id: u16, alias: Option<u16> },
    /// PUBACK, PUBREC, PUBREL or PUBCOMP, and whether its reason code reports a failure.
    Ack { kind: AckKind, id: u16, is_error: bool },
    /// SUBSCRIBE, with at least one subscription. All filters are valid.
    Subscribe { id: u16, subscriptions: Vec<(Subscription, RetainHandling)> },
    /// UNSUBSCRIBE, with at least one filter. All filters are valid.
    Unsubscribe { id: u16, filters: Vec<String> },
    /// PINGREQ.
    PingRequest,
    /// DISCONNECT. Only a normal disconnection discards the will.
    Disconnect { is_normal: bool, session_expiry_s: Option<u32> },
}

/// A packet that acknowledges a PUBLISH. The value is the packet's first byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AckKind {
    /// PUBACK.
    Acknowledged = 0x40,
    /// PUBREC.
    Received = 0x50,
    /// PUBREL.
    Released = 0x62,
    /// PUBCOMP.
    Completed = 0x70,
}

/// A topic filter with its options (MQTT 5, section 3.8.3.1).
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default, PartialEq, Eq)]
pub struct Subscription {
    /// A valid filter, which starts with `$share/GROUP/` if the subscription is shared.
    pub filter: String,
    /// The highest quality of service at which messages are delivered.
    pub qos: Qos,
    /// Whether the session's own publications are left out.
    pub no_local: bool,
    /// Whether deliveries keep the RETAIN flag of their publications.
    pub retain_as_published: bool,
    /// The Subscription Identifier.
    pub id: Option<u32>,
}

/// The condition under which a SUBSCRIBE packet is followed by the retained messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetainHandling {
    /// They are always sent.
    Always,
    /// They are sent unless the subscription already existed.
    IfNew,
    /// They are not sent.
    Never,
}
