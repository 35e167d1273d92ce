//! The properties of MQTT 5 packets (section 2.2.2).

use crate::field::{Cursor, put_binary, put_varint};
use crate::limits::PROPERTIES_BYTES_MAX;
use crate::topic;
use crate::{Failure, ReasonCode};

macro_rules! properties {
    (@type string) => { &'a str };
    (@type binary) => { &'a [u8] };
    (@type varint) => { u32 };
    (@type pair) => { (&'a str, &'a str) };
    (@type $number:ident) => { $number };
    (@read $cursor:ident, pair) => { ($cursor.string()?, $cursor.string()?) };
    (@read $cursor:ident, $kind:ident) => { $cursor.$kind()? };
    (@write $out:ident, $value:ident, string) => { put_binary($out, $value.as_bytes()) };
    (@write $out:ident, $value:ident, binary) => { put_binary($out, $value) };
    (@write $out:ident, $value:ident, varint) => { put_varint($out, $value as usize) };
    (@write $out:ident, $value:ident, pair) => { for text in [$value.0, $value.1] { put_binary($out, text.as_bytes()); } };
    (@write $out:ident, $value:ident, $number:ident) => { $out.extend_from_slice(&$value.to_be_bytes()) };
    ($($id:literal $name:ident: $kind:ident,)+) => {
        /// A property, under its name in the specification. Intervals are in seconds.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Property<'a> {
            $($name(properties!(@type $kind)),)+
        }

        impl<'a> Property<'a> {
            /// Appends the property. Its strings and binary data must have at most 65,535 bytes each.
            pub fn put(self, out: &mut Vec<u8>) {
                out.push(self.id());
                match self {
                    $(Self::$name(value) => properties!(@write out, value, $kind),)+
                }
            }

            fn id(self) -> u8 {
                match self {
                    $(Self::$name(_) => $id,)+
                }
            }

            fn read(cursor: &mut Cursor<'a>) -> Result<Self, Failure> {
                match cursor.u8()? {
                    $($id => Ok(Self::$name(properties!(@read cursor, $kind))),)+
                    id => Err(misplaced(id)),
                }
            }
        }
    };
}

properties! {
    0x01 PayloadFormat: u8,
    0x02 MessageExpiry: u32,
    0x03 ContentType: string,
    0x08 ResponseTopic: string,
    0x09 CorrelationData: binary,
    0x0B SubscriptionIdentifier: varint,
    0x11 SessionExpiry: u32,
    0x12 AssignedClientIdentifier: string,
    0x15 AuthenticationMethod: string,
    0x16 AuthenticationData: binary,
    0x17 RequestProblemInformation: u8,
    0x18 WillDelay: u32,
    0x19 RequestResponseInformation: u8,
    0x1C ServerReference: string,
    0x1F ReasonString: string,
    0x21 ReceiveMaximum: u16,
    0x22 TopicAliasMaximum: u16,
    0x23 TopicAlias: u16,
    0x26 User: pair,
    0x27 MaximumPacketSize: u32,
}

impl Property<'_> {
    /// Returns whether the property belongs to a message, and reaches its subscribers unchanged.
    pub fn is_forwarded(self) -> bool {
        matches!(
            self,
            Self::PayloadFormat(_)
                | Self::ContentType(_)
                | Self::ResponseTopic(_)
                | Self::CorrelationData(_)
                | Self::User(_)
        )
    }

    /// Returns the error for a packet that must not have this property.
    pub(crate) fn misplaced(self) -> Failure {
        misplaced(self.id())
    }

    fn is_valid(self) -> bool {
        match self {
            Self::PayloadFormat(2..)
            | Self::RequestProblemInformation(2..)
            | Self::RequestResponseInformation(2..)
            | Self::SubscriptionIdentifier(0)
            | Self::ReceiveMaximum(0)
            | Self::MaximumPacketSize(0) => false,
            Self::ResponseTopic(name) => topic::is_valid_name(name),
            _ => true,
        }
    }
}

/// Returns the properties of a [`Message`](crate::Message), up to the first malformed one.
pub fn iter(encoded: &[u8]) -> impl Iterator<Item = Property<'_>> {
    let mut cursor = Cursor(encoded);
    std::iter::from_fn(move || if cursor.is_empty() { None } else { Property::read(&mut cursor).ok() })
}

/// Reads and validates a list of properties, and passes each to `visit`, except for user properties, which are
/// allowed in every packet. Returns the list without its length prefix.
pub(crate) fn read<'a>(
    cursor: &mut Cursor<'a>,
    mut visit: impl FnMut(Property<'a>) -> Result<(), Failure>,
) -> Result<&'a [u8], Failure> {
    let len = cursor.varint()? as usize;
    let encoded = cursor.take(len)?;
    if len > PROPERTIES_BYTES_MAX {
        let reason = format!("the properties have {len} bytes, and the limit is {PROPERTIES_BYTES_MAX}");
        return Err(ReasonCode::PacketTooLarge.because(reason));
    }
    let (mut rest, mut seen) = (Cursor(encoded), 0_u64);
    while !rest.is_empty() {
        let property = Property::read(&mut rest)?;
        if matches!(property, Property::User(_)) {
            continue;
        }
        let id = property.id();
        if seen & (1 << id) != 0 || !property.is_valid() {
            let reason = format!("property {id:#04x} is repeated or has an invalid value");
            return Err(ReasonCode::ProtocolError.because(reason));
        }
        seen |= 1 << id;
        visit(property)?;
    }
    Ok(encoded)
}

fn misplaced(id: u8) -> Failure {
    ReasonCode::MalformedPacket.because(format!("property {id:#04x} is not allowed in this packet"))
}
