//! The stored form of a message, and its delivery.

use wire::amqp::properties::{Properties, without_envelope};
use wire::amqp::{Table, Value as Field};

use super::fixtures::{NOW_MS, PROTON_MESSAGE, bare, deliver, hex, list_section, map_section, store};
use crate::{Header, Map, Sections, Value, annotations, section};

#[test]
fn properties_convert_in_both_directions() {
    let message = hex(PROTON_MESSAGE);
    let (stored, body) = store(&message);
    let headers =
        Table::default().with("CC", vec![Field::from("c")]).with("x-a", 1).with("n", Field::Int(-2));
    let headers = headers.with("t", "v").to_bytes();
    let expected = Properties {
        content_type: Some(b"text/plain"),
        content_encoding: Some(b"identity"),
        headers: Some(&headers),
        delivery_mode: Some(2),
        priority: Some(7),
        correlation_id: Some(b"9"),
        reply_to: Some(b"a b"),
        expiration: Some(b"60000"),
        message_id: Some(b"urn:uuid:00000000-0000-0000-0000-000000000001"),
        timestamp: Some(1_700_000_000),
        user_id: Some(b"u"),
        app_id: Some(b"g"),
        ..Properties::default()
    };
    assert_eq!(body, b"hello");
    assert!(Properties::parse_from_client(&stored).is_err());
    assert_eq!(Properties::parse_from_client(&without_envelope(&stored)), Ok(expected));

    let converted = deliver(&expected, body, false);
    let sections = Sections::parse(&converted).unwrap();
    assert_eq!(sections.message_id(), Some(Value::Uuid(1_u128.to_be_bytes())));
    assert_eq!(sections.reply_to(), Some("/queues/a%20b"));
    assert_eq!(Properties::parse(&without_envelope(&store(&converted).0)), Ok(expected));
}

#[test]
fn stored_properties_and_envelope_keep_their_format() {
    let messages = [PROTON_MESSAGE, "005371c10100 00537345 00537645 00537645 005378c10100"];
    golden::assert_bytes!("stored_properties", messages.map(|message| store(&hex(message)).0));
}

#[test]
fn every_kind_of_body_arrives_unchanged() {
    let plain = [
        ("005375a00161", "61"),
        ("005375b00000000161", "61"),
        ("005377a10161", "61"),
        ("00537740", ""),
        ("", ""),
    ];
    let encoded = ["005375a00161 005375a00162", "00537645 00537645", "005377 f000000005ffffffff40"];
    for (sections, contents) in plain.into_iter().chain(encoded.map(|body| (body, body))) {
        let message = hex(&format!("005371c10100 00537345 {sections} 005378c10100"));
        let (stored, body) = store(&message);
        let properties = Properties::parse(&stored).unwrap();
        assert_eq!(body, hex(contents));
        assert_eq!(Sections::of_envelope(properties.envelope.unwrap()).unwrap().1, 7);
        assert_eq!(bare(&deliver(&properties, body, false)), bare(&message));
        assert_eq!(properties.kind.is_some(), encoded.contains(&sections));
        // A shovel moves the message without its envelope.
        let shoveled = deliver(&Properties { envelope: None, ..properties }, body, false);
        let (again, same_body) = store(&shoveled);
        assert_eq!((Properties::parse(&again).unwrap().kind, same_body), (properties.kind, body));
    }
}

#[test]
fn delivery_rewrites_only_the_header_and_the_annotations() {
    let message = hex(PROTON_MESSAGE);
    let (stored, body) = store(&message);
    let death = Table::default().with("count", 2).with("reason", "expired");
    let headers = Table::default().with("x-delivery-count", 3).with("x-stream-offset", 8);
    let headers = headers.with("x-death", vec![Field::Table(death)]).to_bytes();
    let properties =
        Properties { headers: Some(&headers), expiration: None, ..Properties::parse(&stored).unwrap() };
    let delivered = deliver(&properties, body, true);
    let sections = Sections::parse(&delivered).unwrap();
    assert_eq!(bare(&delivered), bare(&message));
    assert_eq!(
        sections.header,
        Header { durable: true, priority: Some(7), delivery_count: 3, ..Header::default() }
    );
    let keys: Vec<_> = sections.annotations.pairs().filter_map(|(key, _)| key.as_str()).collect();
    assert_eq!(
        keys,
        ["x-exchange", "x-routing-key", "x-stream-offset", "x-opt-deaths", "x-cc", "x-a", "other"]
    );
    let Some(Value::Array(deaths)) = sections.annotation("x-opt-deaths") else { panic!("no deaths") };
    let Some(Value::Map(death)) = deaths.iter().next() else { panic!("no death") };
    assert_eq!(
        (death.get("count"), death.get("reason")),
        (Some(Value::Ulong(2)), Some(Value::Symbol("expired")))
    );

    // Publishing a received message again repeats no annotation.
    let again = deliver(&Properties::parse(&store(&delivered).0).unwrap(), body, false);
    assert_eq!(Sections::parse(&again).unwrap().annotations, sections.annotations);
}

#[test]
fn only_a_jms_dead_letter_loses_its_expiry_time() {
    let mut fields = [Value::Null; 9];
    (fields[3], fields[8]) = (Value::String("s"), Value::Timestamp(NOW_MS + 50));
    for (key, is_jms) in [("x-opt-jms-msg-type", true), ("x-other", false)] {
        let annotations = map_section(section::MESSAGE_ANNOTATIONS, &[(key, Value::Byte(5))]);
        let message = [annotations, list_section(section::PROPERTIES, &fields), hex("005377a10161")].concat();
        let (stored, body) = store(&message);
        let properties = Properties::parse(&stored).unwrap();
        assert_eq!(properties.expiration, Some(&b"50"[..]));
        assert_eq!(bare(&deliver(&properties, body, false)), bare(&message));
        let letter = deliver(&Properties { expiration: None, ..properties }, body, false);
        let letter = Sections::parse(&letter).unwrap();
        assert_eq!(letter.absolute_expiry_time().is_none(), is_jms);
        assert_eq!((letter.subject(), letter.body_value()), (Some("s"), Ok(Value::String("a"))));
    }
}

#[test]
fn an_envelope_that_does_not_fit_its_body_is_ignored() {
    for message in [PROTON_MESSAGE, "00537645"] {
        let delivered = deliver(&Properties::parse(&store(&hex(message)).0).unwrap(), b"replaced", false);
        assert_eq!(Sections::parse(&delivered).unwrap().body_value(), Ok(Value::Binary(b"replaced")));
    }
}

#[test]
fn repeated_headers_become_one_entry() {
    let headers = [1, 2].map(|value: i64| Table::default().with("a", value).to_bytes()).concat();
    let delivered = deliver(&Properties { headers: Some(&headers), ..Properties::default() }, b"", false);
    let entries: Vec<_> = Sections::parse(&delivered).unwrap().application_properties.pairs().collect();
    assert_eq!(entries, [(Value::String("a"), Value::Long(1))]);
}

#[test]
fn annotations_of_outcomes_are_merged_and_leave_the_bare_message_unchanged() {
    let encode = |entries: &[(&str, Value<'_>)]| {
        let map = Map::build(&mut |map| {
            for (key, value) in entries {
                map.entry(key, *value);
            }
        });
        annotations::encode(map.items())
    };
    assert_eq!(encode(&[("retries", Value::Long(1))]), None);
    let older = encode(&[("x-a", Value::Long(2)), ("x-at", Value::Timestamp(1_500))]).unwrap();
    let newer = encode(&[("x-a", Value::Long(3)), ("x-mqtt-topic", Value::String("forged"))]).unwrap();
    let message = hex(PROTON_MESSAGE);
    let (stored, body) = store(&message);
    let annotated =
        annotations::apply(&Properties::parse(&stored).unwrap(), &annotations::merge(&older, &newer));
    let properties = Properties::parse(&annotated).unwrap();
    assert_eq!(properties.header("x-a").and_then(|value| value.as_integer()), Some(3));
    assert!(properties.header("x-mqtt-topic").is_none());
    let delivered = deliver(&properties, body, true);
    let sections = Sections::parse(&delivered).unwrap();
    assert_eq!(sections.annotation("x-a"), Some(Value::Long(3)));
    assert_eq!(sections.annotation("x-at"), Some(Value::Timestamp(1_500)));
    assert_eq!(bare(&delivered), bare(&message));
}
