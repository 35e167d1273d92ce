//! Tests of the codec against hand-encoded packets, and a fuzz test that mutates those packets.

use crate::properties::Property;
use crate::*;

const CONNECT: &[u8] = b"\0\x04MQTT\x05\xEE\0\x3C\x0D\x11\0\0\0\x0A\x21\0\x02\x27\0\0\x01\0\0\x02id\
    \x09\x18\0\0\0\x07\x03\0\x01t\0\x01w\0\x03bye\0\x03ann\0\x02pw";
const PUBLISH: &[u8] = b"\0\x03a/b\0\x07\x16\x26\0\x01k\0\x011\x02\0\0\0\x09\x23\0\x01\x26\0\x01k\0\x012body";
const SUBSCRIBE: &[u8] = b"\0\x01\x03\x0B\x80\x01\0\x03a/#\x1E\0\x0A$share/g/+\0";
const V5: Encoder = Encoder { version: Version::V5, packet_bytes_max: usize::MAX };

fn packet(first_byte: u8, body: &[u8]) -> Vec<u8> {
    let mut packet = vec![first_byte];
    field::put_varint(&mut packet, body.len());
    [&packet, body].concat()
}

fn encoded(encode: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = Vec::new();
    encode(&mut out);
    out
}

#[test]
fn connect_is_decoded_in_every_version() {
    let bytes = packet(0x10, CONNECT);
    let (connect, _) = Connect::decode(&bytes).unwrap();
    assert_eq!(
        (connect.client_id, connect.user_name, connect.password),
        ("id", Some("ann"), Some(&b"pw"[..]))
    );
    assert_eq!(
        (connect.session_expiry_s, connect.receive_maximum, connect.packet_bytes_max),
        (10, Some(2), 256)
    );
    let Will { message, delay_s } = connect.will.unwrap();
    assert_eq!((message.topic, message.qos, message.retain, delay_s), ("w", Qos::AtLeastOnce, true, 7));
    assert!(properties::iter(&message.properties).eq([Property::ContentType("t")]));

    for (name, version) in [(&b"\0\x06MQIsdp\x83"[..], Version::V31), (b"\0\x04MQTT\x84", Version::V311)] {
        let bytes = packet(0x10, &[name, b"\0\0\0\0\x01c"].concat());
        let (connect, _) = Connect::decode(&bytes).unwrap();
        assert_eq!(Version::of_connect(&bytes), Some(version));
        assert_eq!((connect.is_bridge, connect.session_expiry_s), (true, NEVER_EXPIRES));
    }
}

#[test]
fn alias_and_expiry_are_not_forwarded() {
    let bytes = packet(0x32, PUBLISH);
    let (decoded, _) = Packet::decode(&bytes, Version::V5).unwrap();
    let Packet::Publish { message, id: 7, alias: Some(1) } = decoded else { panic!("{decoded:?}") };
    assert_eq!((message.payload, message.expiry_s), (&b"body"[..], Some(9)));
    assert!(properties::iter(&message.properties).eq([("k", "1"), ("k", "2")].map(Property::User)));
}

#[test]
fn invalid_packets_have_their_reason_codes() {
    use ReasonCode::{MalformedPacket, ProtocolError, TopicNameInvalid};
    let cases: [(&str, u8, &[u8], ReasonCode); 13] = [
        ("QoS 3", 0x36, b"\0\x01a\0\x01\0", MalformedPacket),
        ("invalid UTF-8", 0x30, b"\0\x01\xFF\0", MalformedPacket),
        ("control character", 0x30, b"\0\x01\n\0", MalformedPacket),
        ("wildcard in a name", 0x30, b"\0\x01#\0", TopicNameInvalid),
        ("no topic", 0x30, b"\0\0\0", ProtocolError),
        ("identifier 0", 0x32, b"\0\x01a\0\0\0", ProtocolError),
        ("repeated property", 0x30, b"\0\x01a\x04\x01\0\x01\0", ProtocolError),
        ("misplaced property", 0x30, b"\0\x01a\x03\x21\0\x01", MalformedPacket),
        ("reserved flags", 0x80, SUBSCRIBE, MalformedPacket),
        ("no filter", 0x82, b"\0\x01\0", ProtocolError),
        ("shared with No Local", 0x82, b"\0\x01\0\0\x0A$share/g/a\x04", ProtocolError),
        ("trailing bytes", 0xC0, b"\0", MalformedPacket),
        ("second CONNECT", 0x10, CONNECT, ProtocolError),
    ];
    for (name, first_byte, body, code) in cases {
        assert_eq!(Packet::decode(&packet(first_byte, body), Version::V5).unwrap_err().code, code, "{name}");
    }
    assert_eq!(Header::parse(b"\x30\xFF\xFF\xFF"), Ok(None));
    assert_eq!(Header::parse(b"\x30\xFF\xFF\xFF\xFF").unwrap_err().code, MalformedPacket);
}

#[test]
fn maximum_packet_size_of_the_client_is_exact() {
    let message = Message { topic: "a", payload: b"x", ..Message::default() };
    let envelope = Envelope { subscription_id: Some(128), ..Envelope::default() };
    let limited = |packet_bytes_max| Encoder { packet_bytes_max, ..V5 };
    let fitting = encoded(|out| assert!(limited(10).publish_head(out, &message, &envelope)));
    assert_eq!(fitting, b"\x30\x08\0\x01a\x03\x0B\x80\x01");
    assert_eq!(encoded(|out| assert!(!limited(9).publish_head(out, &message, &envelope))), b"");
    let failure = ReasonCode::NotAuthorized.because("a long explanation");
    assert_eq!(encoded(|out| limited(12).disconnect(out, &failure)), b"\xE0\x02\x87\0");
}

#[test]
fn mutated_packets_are_rejected_or_survive_a_round_trip() {
    let seed = std::env::var("SEED").map_or_else(|_| fastrand::u64(..), |seed| seed.parse().unwrap());
    println!("SEED={seed}");
    let (mut rng, mut round_trips) = (fastrand::Rng::with_seed(seed), 0);
    let corpus: [(u8, &[u8]); 6] = [
        (0x10, CONNECT),
        (0x32, PUBLISH),
        (0x82, SUBSCRIBE),
        (0xA2, b"\0\x01\0\0\x01#"),
        (0x50, b"\0\x01\x80\x04\x1F\0\x01r"),
        (0xE0, b"\x04\x05\x11\0\0\0\x01"),
    ];
    for _ in 0..200_000 {
        let (first_byte, body) = rng.choice(corpus).unwrap();
        let mut bytes = packet(first_byte, &mutated(&mut rng, body));
        if rng.u8(..4) == 0 {
            bytes = mutated(&mut rng, &bytes);
        }
        assert!(Connect::decode(&bytes).is_err() || Version::of_connect(&bytes).is_some());
        let version = rng.choice([Version::V31, Version::V311, Version::V5, Version::V5]).unwrap();
        if let Ok((Packet::Publish { message, id, .. }, _)) = Packet::decode(&bytes, version)
            && !message.topic.is_empty()
        {
            let (encoder, envelope) = (Encoder { version, ..V5 }, Envelope { id, ..Envelope::default() });
            let mut again = encoded(|out| assert!(encoder.publish_head(out, &message, &envelope)));
            again.extend(message.payload);
            let expected = Packet::Publish { message, id, alias: None };
            assert_eq!(Packet::decode(&again, version), Ok((expected, again.len())));
            round_trips += 1;
        }
    }
    assert!(round_trips > 5_000, "only {round_trips} mutations were valid");
}

fn mutated(rng: &mut fastrand::Rng, original: &[u8]) -> Vec<u8> {
    let mut bytes = original.to_vec();
    for _ in 0..rng.u8(1..4) {
        let at = rng.usize(..=bytes.len());
        match (rng.u8(..6), bytes.get_mut(at)) {
            (0, Some(byte)) => *byte ^= 1 << rng.u8(..8),
            (1, Some(byte)) => *byte = rng.choice(*b"\0\x01\x7F\x80\xFF#+/").unwrap(),
            (2, Some(_)) => _ = bytes.remove(at),
            (3, _) => bytes.truncate(at),
            (4, _) => bytes.extend_from_within(at..),
            _ => bytes.insert(at, rng.u8(..)),
        }
    }
    bytes
}
