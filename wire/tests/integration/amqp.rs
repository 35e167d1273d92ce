//! The AMQP codec, compared with frames from pika and RabbitMQ.

use bytes::Bytes;
use wire::amqp::frame::{self, ContentHeader, FrameHeader, FrameKind};
use wire::amqp::method::{
    BasicConsume, BasicDeliver, BasicGetOk, BasicNack, BasicPublish, BasicQos, ChannelClose, ExchangeDeclare,
    Method, QueueDeclare,
};
use wire::amqp::properties::{self, Properties};
use wire::amqp::table::{self, DEPTH_MAX};
use wire::amqp::{DecodeError, Table, Value};
use wire::kafka::Str;

use crate::amqp_frames::{ALL_FIELD_TYPES, ALL_PROPERTIES, METHODS, frame_bytes};

fn payload(frame: &[u8], kind: FrameKind) -> Bytes {
    let header = FrameHeader::parse(frame, frame::FRAME_MAX_MIN).unwrap().unwrap();
    assert_eq!((header.kind, header.channel), (kind, 1));
    Bytes::copy_from_slice(header.payload(frame).unwrap())
}

#[test]
fn methods_match_captured_frames() {
    let (q, e, c, key) = (|| Str::from("q"), || Str::from("e"), || Str::from("c"), || Str::from("front-g"));
    let arguments = Table::default().with("x-max-length", Value::Int(7));
    let exchange = ExchangeDeclare { exchange: e(), kind: "topic".into(), ..ExchangeDeclare::default() };
    let expected: [Method; METHODS.len()] = [
        QueueDeclare { queue: q(), durable: true, auto_delete: true, arguments, ..QueueDeclare::default() }
            .into(),
        ExchangeDeclare { passive: true, internal: true, no_wait: true, ..exchange }.into(),
        BasicConsume {
            queue: q(),
            consumer_tag: c(),
            no_ack: true,
            exclusive: true,
            ..BasicConsume::default()
        }
        .into(),
        BasicPublish { exchange: e(), routing_key: "k".into(), mandatory: true, ..BasicPublish::default() }
            .into(),
        BasicNack { delivery_tag: 258, multiple: false, requeue: true }.into(),
        BasicQos { prefetch_size: 0, prefetch_count: 300, global: true }.into(),
        BasicGetOk { delivery_tag: 1, routing_key: key(), ..BasicGetOk::default() }.into(),
        BasicDeliver {
            consumer_tag: c(),
            delivery_tag: 2,
            redelivered: true,
            exchange: "".into(),
            routing_key: key(),
        }
        .into(),
    ];
    for (captured, method) in METHODS.map(frame_bytes).iter().zip(expected) {
        assert_eq!(Method::decode(&payload(captured, FrameKind::Method)).unwrap(), method);
        let mut encoded = Vec::new();
        frame::put_method(&mut encoded, 1, &method);
        assert_eq!(encoded, *captured, "{}", method.name());
    }
}

#[test]
fn properties_match_a_captured_header() {
    let captured = frame_bytes(ALL_PROPERTIES);
    let payload = payload(&captured, FrameKind::Header);
    let header = ContentHeader::parse(&payload).unwrap();
    let expected = Properties {
        content_type: Some(b"a"),
        content_encoding: Some(b"b"),
        headers: Some(b"\x01ht\x01"),
        delivery_mode: Some(properties::PERSISTENT),
        priority: Some(9),
        correlation_id: Some(b"c"),
        reply_to: Some(b"d"),
        expiration: Some(b"60"),
        message_id: Some(b"e"),
        timestamp: Some(1_700_000_000),
        kind: Some(b"f"),
        user_id: Some(b"g"),
        app_id: Some(b"i"),
        cluster_id: Some(b"j"),
        envelope: None,
    };
    assert_eq!((header.class_id, header.body_bytes), (60, 5));
    assert_eq!(Properties::parse_and_validate(header.properties), Ok(expected));
    let (mut properties, mut encoded) = (Vec::new(), Vec::new());
    expected.encode(&mut properties);
    frame::put_content(&mut encoded, 1, &properties, b"hello", frame::FRAME_MAX_MIN);
    assert_eq!(encoded, [&captured[..], b"\x03\0\x01\0\0\0\x05hello\xce"].concat());
}

#[test]
fn every_field_type_is_read_and_unsigned_ones_are_written_as_signed() {
    let payload = payload(&frame_bytes(ALL_FIELD_TYPES), FrameKind::Header);
    let captured =
        Properties::parse(ContentHeader::parse(&payload).unwrap().properties).unwrap().headers.unwrap();
    let expected = Table::default()
        .with("A", vec![true.into(), "a".into()])
        .with("B", Value::UnsignedByte(254))
        .with("D", Value::Decimal(2, 314))
        .with("F", Table::default().with("n", Value::Void))
        .with("I", Value::Int(-4))
        .with("S", "text")
        .with("T", Value::Timestamp(1_700_000_000))
        .with("V", Value::Void)
        .with("b", Value::Byte(-2))
        .with("d", Value::Double(2.5))
        .with("f", Value::Float(1.5))
        .with("i", Value::Long(u32::MAX.into()))
        .with("l", Value::Long(-5))
        .with("s", Value::Short(-3))
        .with("t", true)
        .with("u", Value::Int(u16::MAX.into()))
        .with("x", Value::Bytes(Bytes::from_static(b"\0\xff")));
    assert_eq!(Table::decode(captured).unwrap(), expected);
    for entry in expected.0 {
        let (name, encoded) = (entry.0.clone(), Table(vec![entry]).to_bytes());
        let is_unchanged = captured.windows(encoded.len()).any(|window| window == encoded);
        assert_eq!(is_unchanged, name != "i" && name != "u", "{name}");
    }
    let errata = Table::default().with("U", Value::Short(-1)).with("L", Value::Long(1));
    assert_eq!(Table::decode(b"\x01UU\xff\xff\x01LL\0\0\0\0\0\0\0\x01"), Ok(errata));
}

#[test]
fn nesting_is_limited() {
    let nested =
        |depth| (1..depth).fold(Table::default(), |inner, _| Table::default().with("t", inner)).to_bytes();
    assert_eq!(table::validate(&nested(DEPTH_MAX)), Ok(()));
    assert_eq!(Table::decode(&nested(DEPTH_MAX + 1)), Err(DecodeError::TooDeep));
}

#[test]
fn long_reply_text_is_cut_between_characters() {
    let close =
        |text: String| Method::from(ChannelClose { reply_text: text.into(), ..ChannelClose::default() });
    let mut encoded = Vec::new();
    close("é".repeat(200)).encode(&mut encoded);
    assert_eq!(Method::decode(&encoded.into()), Ok(close("é".repeat(127))));
}

#[test]
fn body_frames_fill_the_negotiated_size() {
    let mut encoded = Vec::new();
    frame::put_content(&mut encoded, 1, properties::NONE, &[7; 2 * 4088 + 1], 4096);
    let (mut rest, mut sizes) = (&encoded[..], Vec::new());
    while let Some(header) = FrameHeader::parse(rest, 4096).unwrap() {
        sizes.push(header.payload(rest).unwrap().len());
        rest = &rest[header.frame_bytes..];
    }
    assert_eq!(sizes, [14, 4088, 4088, 1]);
    assert_eq!(FrameHeader::parse(&encoded[22..], 4095), Err(DecodeError::FrameSize(4096)));
}
