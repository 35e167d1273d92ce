//! Encodings from Qpid Proton 0.40, and helpers that build, store and deliver messages.

use wire::amqp::properties::Properties;

use crate::{DeliveryInfo, Sections, Value, put_descriptor, put_list, put_map, put_prefix};

/// `open`, `begin`, `attach` with a selector, `flow`, `detach` with an error, `end` and `close`.
pub(super) const PROTON_FRAMES: [&str; 7] = [""; 7];
/// A message with the body "hello", and with every section except a footer.
pub(super) const PROTON_MESSAGE: &str = "";
/// A list with a value of each type.
pub(super) const PROTON_VALUES: &str = "";
pub(super) const NOW_MS: i64 = 1_700_000_000_000;

pub(super) fn hex(text: &str) -> Vec<u8> {
    let digits = text.replace(' ', "");
    (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap()).collect()
}

pub(super) fn encoded(value: Value<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    value.encode(&mut out);
    out
}

pub(super) fn list_section(code: u64, fields: &[Value<'_>]) -> Vec<u8> {
    let mut out = Vec::new();
    put_descriptor(&mut out, code);
    put_list(&mut out, &mut |list| {
        for field in fields {
            list.value(*field);
        }
    });
    out
}

pub(super) fn map_section(code: u64, entries: &[(&str, Value<'_>)]) -> Vec<u8> {
    let mut out = Vec::new();
    put_descriptor(&mut out, code);
    put_map(&mut out, &mut |map| {
        for (key, value) in entries {
            map.entry(key, *value);
        }
    });
    out
}

/// Returns the stored properties and body.
pub(super) fn store(message: &[u8]) -> (Vec<u8>, &[u8]) {
    let mut properties = Vec::new();
    let body = Sections::parse(message).unwrap().to_stored(7, None, NOW_MS, &mut properties);
    (properties, &message[body])
}

pub(super) fn deliver(properties: &Properties<'_>, body: &[u8], is_redelivered: bool) -> Vec<u8> {
    let mut prefix = Vec::new();
    let suffix = put_prefix(
        properties,
        &DeliveryInfo { exchange: b"e", key: b"k", is_redelivered, body },
        &mut prefix,
    );
    [&prefix[..], body, suffix].concat()
}

/// Returns the bare message and the footer.
pub(super) fn bare(mut message: &[u8]) -> &[u8] {
    let mutable = [
        (0x70, "amqp:header:list"),
        (0x71, "amqp:delivery-annotations:map"),
        (0x72, "amqp:message-annotations:map"),
    ];
    for (code, name) in mutable {
        let mut rest = message;
        if matches!(Value::read(&mut rest), Ok(Value::Described(kind, _)) if kind.is(code, name)) {
            message = rest;
        }
    }
    message
}
