//! Encodings from Qpid Proton 0.40, and helpers that build, store and deliver messages.

use wire::amqp::properties::Properties;

use crate::{DeliveryInfo, Sections, Value, put_descriptor, put_list, put_map, put_prefix};

/// `open`, `begin`, `attach` with a selector, `flow`, and `detach` with an error.
pub(super) const PROTON_FRAMES: [&str; 5] = [
    "0000001c02000000005310c00f04a10163a101687000008000607fff",
    "0000001f02000000005311c012054043707fffffff707fffffff707fffffff",
    "0000007302000000005312c0660ba10172434150025000005328c0480ba1017143404342\
    4040d10000003000000002a3017300a3216170616368652e6f72673a73656c6563746f72\
    2d66696c7465723a737472696e67a103613d314040a3057175657565005329c006054043\
    40434240404344",
    "0000002302000000005313c0160940707fffffff43707fffffff4343700000012c4042",
    "0000002c02000000005316c01f03434100531dc01702a30e616d71703a6e6f742d666f75\
    6e64a104676f6e65",
];
/// A message with the body "hello", and with every section except a footer.
pub(super) const PROTON_MESSAGE: &str = "005370c00903415007700000ea60005371d10000000d00000002a305782d686f70550100\
    5372d10000002600000006a304782d6363d00000000700000001a10163a303782d615501\
    a3056f746865725502005373c0510c9800000000000000000000000000000001a00175a1\
    02746fa10173a10d2f7175657565732f61253230625309a30a746578742f706c61696ea3\
    086964656e7469747940830000018bcfe569f4a1016743005374d10000001700000006a1\
    016e54fea103424343a10162a10174a10176005377a10568656c6c6f";
/// A list with a value of each type.
pub(super) const PROTON_VALUES: &str = "d0000000980000001a4041500160000243700000012c80ffffffffffffffff51ff61fffe\
    54fd71fffffed455fc81fffffffffffffe70723fc0000082400400000000000074000000\
    0173000000788300000000000000059800000000000000000000000000000000a00162a1\
    02c3a9a3017345d10000000900000002a1016b5501f0000000110000000200a301647100\
    00000100000002005303a10176";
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
