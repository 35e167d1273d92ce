//! The numeric descriptors of a message's sections, in the order in which the sections must appear.

use crate::value::{DESCRIBED, Descriptor};

/// A list of delivery settings.
pub const HEADER: u64 = 0x70;
/// A map for the next hop only.
pub const DELIVERY_ANNOTATIONS: u64 = 0x71;
/// A map that intermediaries may change.
pub const MESSAGE_ANNOTATIONS: u64 = 0x72;
/// A list of standard properties. The immutable *bare message* starts here.
pub const PROPERTIES: u64 = 0x73;
/// A map from strings to simple values.
pub const APPLICATION_PROPERTIES: u64 = 0x74;
/// A part of the body, as binary data.
pub const DATA: u64 = 0x75;
/// A part of the body, as a list.
pub const AMQP_SEQUENCE: u64 = 0x76;
/// The body, as one value of any type.
pub const AMQP_VALUE: u64 = 0x77;
/// A map that follows the bare message.
pub const FOOTER: u64 = 0x78;

const NAMES: [&str; 9] = [
    "amqp:header:list",
    "amqp:delivery-annotations:map",
    "amqp:message-annotations:map",
    "amqp:properties:list",
    "amqp:application-properties:map",
    "amqp:data:binary",
    "amqp:amqp-sequence:list",
    "amqp:amqp-value:*",
    "amqp:footer:map",
];

/// If `input` starts with a section, returns its numeric descriptor and the bytes after the descriptor.
pub(super) fn peek(input: &[u8]) -> Option<(u64, &[u8])> {
    let mut rest = input.strip_prefix(&[DESCRIBED])?;
    let code = match Descriptor::read(&mut rest).ok()? {
        Descriptor::Code(code) => code,
        Descriptor::Symbol(name) => HEADER + NAMES.iter().position(|known| *known == name)? as u64,
    };
    (HEADER..=FOOTER).contains(&code).then_some((code, rest))
}
