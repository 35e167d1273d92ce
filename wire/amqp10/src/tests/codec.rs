//! Values, frames and the decoder's limits.

use super::fixtures::{PROTON_FRAMES, PROTON_VALUES, encoded, hex, map_section};
use crate::{
    DEPTH_MAX, DecodeError, Descriptor, Detach, Error, Frame, HEARTBEAT, Performative, Role,
    SECTIONS_BYTES_MAX, Sections, TransactionRequest, Value, condition, put_list, section,
};

fn decode_body(body: &[u8]) -> Result<Option<Performative>, DecodeError> {
    let frame = [&(body.len() as u32 + 8).to_be_bytes()[..], &[2, 0, 0, 0], body].concat();
    Frame::decode(frame.into()).map(|frame| frame.body)
}

#[test]
fn every_type_from_proton_is_decoded_and_encoded() {
    let bytes = hex(PROTON_VALUES);
    let Ok(Value::List(items)) = Value::take(&mut &bytes[..]) else { panic!("not a list") };
    let values: Vec<_> = items.iter().collect();
    let [simple @ .., Value::List(list), Value::Map(map), Value::Array(array), described] = &values[..]
    else {
        panic!("{values:?}")
    };
    let expected = "[Null, Bool(true), Ubyte(1), Ushort(2), Uint(0), Uint(300), Ulong(18446744073709551615), \
        Byte(-1), Short(-2), Int(-3), Int(-300), Long(-4), Long(-400), Float(1.5), Double(2.5), \
        Decimal([0, 0, 0, 1]), Char(120), Timestamp(5), Uuid([0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]), \
        Binary([98]), String(\"é\"), Symbol(\"s\")]";
    assert_eq!(format!("{simple:?}"), expected);
    assert!(list.is_empty());
    assert_eq!(map.get("k"), Some(Value::Long(1)));
    assert_eq!(array.iter().collect::<Vec<_>>(), [Value::Int(1), Value::Int(2)]);
    assert_eq!(described.described(), Some((Descriptor::Code(3), Value::String("v"))));
    for value in values {
        assert_eq!(Value::take(&mut &encoded(value)[..]), Ok(value));
    }
}

#[test]
fn frames_from_proton_are_decoded() {
    use Performative::{Attach, Begin, Detach, Flow, Open};
    let bodies = PROTON_FRAMES.map(|frame| Frame::decode(hex(frame).into()).unwrap().body.unwrap());
    let [Open(open), Begin(_), Attach(attach), Flow(flow), Detach(detach)] = &bodies else {
        panic!("{bodies:?}")
    };
    assert_eq!((&*open.container_id, open.hostname.as_deref()), ("c", Some("h")));
    let source = attach.source.as_ref().unwrap();
    assert_eq!((attach.role, source.address.as_deref()), (Role::Receiver, Some("q")));
    assert_eq!(source.capabilities, ["queue"]);
    assert_eq!(source.filter.get("s").unwrap().described().unwrap().1, Value::String("a=1"));
    assert_eq!((flow.link_credit, flow.drain), (Some(300), false));
    assert_eq!(detach.error.as_deref(), Some(&Error::new(condition::NOT_FOUND, "gone")));
    assert_eq!(Frame::decode(HEARTBEAT.to_vec().into()).unwrap().body, None);
}

#[test]
fn all_encodings_of_a_performative_are_equivalent() {
    let symbolic = [vec![0], encoded(Value::Symbol("amqp:detach:list")), hex("c003 01 5205")].concat();
    let wide = hex("00 800000000000000016 d00000000b 00000002 7000000005 5600");
    let extra_field = hex("005316 c006 04 5205 40 40 41");
    for body in [symbolic, wide, extra_field] {
        assert_eq!(
            decode_body(&body),
            Ok(Some(Performative::Detach(Detach { handle: 5, ..Detach::default() })))
        );
    }
    assert_eq!(decode_body(&hex("005316 45")), Err(DecodeError::Invalid("detach.handle")));
}

#[test]
fn sizes_around_one_byte_are_encoded_correctly() {
    for len in 250..260 {
        let (text, mut out) = ("x".repeat(len), Vec::new());
        put_list(&mut out, &mut |list| _ = list.value(Value::String(&text)));
        let Ok(Value::List(items)) = Value::take(&mut &out[..]) else { panic!("{len}") };
        assert_eq!(items.iter().next(), Some(Value::String(&text)));
    }
}

#[test]
fn nesting_and_counts_are_bounded() {
    let error = |text: &str| Value::take(&mut &hex(text)[..]).err();
    assert_eq!(error(&("0044".repeat(DEPTH_MAX) + "40")), None);
    assert_eq!(error(&("0044".repeat(DEPTH_MAX + 1) + "40")), Some(DecodeError::TooDeep));
    assert_eq!(error("f0 00000005 ffffffff 40"), Some(DecodeError::TooManyElements));
    // Each of the two arrays is within the limit.
    assert_eq!(
        error("e0 14 02 f0 00000005 00009000 40 00000005 00009000 40"),
        Some(DecodeError::TooManyElements)
    );
    assert_eq!(error("b0 ffffffff 00"), Some(DecodeError::Truncated));
    assert_eq!(error("c1 02 01 40"), Some(DecodeError::Invalid("map value")));
    assert_eq!(
        Sections::parse(&[hex("005377"), vec![0; 100_000]].concat()).err(),
        Some(DecodeError::Truncated)
    );
}

#[test]
fn malformed_and_oversized_messages_are_rejected() {
    for message in
        ["40", "00537345 00537045", "00537740 00537740", "005375a000 00537645", "00537740 00537345"]
    {
        assert!(Sections::parse(&hex(message)).is_err(), "{message}");
    }
    for code in [section::APPLICATION_PROPERTIES, section::FOOTER] {
        let message = map_section(code, &[("k", Value::Binary(&vec![0; SECTIONS_BYTES_MAX]))]);
        assert_eq!(Sections::parse(&message).err(), Some(DecodeError::SectionsTooLarge));
    }
}

#[test]
fn transaction_requests_are_decoded() {
    let decode = |text: &str| TransactionRequest::decode(&hex(text).into()).ok();
    assert_eq!(decode("005377 005331 45"), Some(TransactionRequest::Declare { is_global: false }));
    assert_eq!(decode("005377 005331 c003 01 a000"), Some(TransactionRequest::Declare { is_global: true }));
    let discharge = TransactionRequest::Discharge { id: vec![9].into(), fail: true };
    assert_eq!(decode("00537045 005377 005332 c005 02 a00109 41"), Some(discharge));
    assert_eq!(decode("005377 40"), None);
}
