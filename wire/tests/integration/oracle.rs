//! Compares every message in every version with an independent codec, the `kafka-protocol` crate (Kafka 4.1
//! schemas).
//!
//! A random message is encoded by our codec, then decoded and re-encoded by the other. The bytes must match
//! and must decode to the original message. `golden_versions.rs` covers the versions that the other codec
//! lacks.

use std::fmt::Debug;
use std::ops::RangeInclusive;

use bytes::BytesMut;
use kafka_protocol::messages as theirs;
use kafka_protocol::protocol::{Decodable, Encodable, Message as TheirMessage};
use wire::kafka::message::Field;
use wire::kafka::sample::{Sample, SampleRng};
use wire::kafka::{Message, Reader, Writer};

use crate::apis::ReproGuard;

const SAMPLES: u64 = 60;

/// Compares the two codecs on one message type. Returns the number of versions that both support.
fn compare<O, T>(name: &str, versions: RangeInclusive<i16>, repeat: &mut ReproGuard) -> usize
where
    O: Message + Field + Sample + PartialEq + Debug,
    T: TheirMessage + Encodable + Decodable + Debug,
{
    let (from, to) = (*versions.start().max(&T::VERSIONS.min), *versions.end().min(&T::VERSIONS.max));
    for version in from..=to {
        for sample in 0..SAMPLES {
            repeat.doing = format!("comparing {name} version {version}, sample {sample}");
            let mut rng =
                SampleRng::new(repeat.seed ^ sample.wrapping_mul(0x1_0001) ^ ((version as u64) << 48));
            let ours = O::sample(&mut rng, O::form(version));
            let mut w = Writer::new();
            ours.encode(&mut w, version);
            let bytes = w.finish().into_contiguous();

            let mut remaining = bytes.clone();
            let decoded =
                T::decode(&mut remaining, version).unwrap_or_else(|error| panic!("{error} in {ours:?}"));
            assert!(remaining.is_empty(), "{} trailing bytes after {ours:?}", remaining.len());
            let mut again = BytesMut::new();
            decoded.encode(&mut again, version).unwrap_or_else(|error| panic!("{error} in {decoded:?}"));
            assert_eq!(bytes, again, "{ours:?}\n{decoded:?}");

            let mut r = Reader::new(again.freeze());
            assert_eq!(O::decode(&mut r, version).as_ref(), Ok(&ours));
            assert_eq!(r.remaining(), 0);
        }
    }
    (from..=to).count()
}

#[test]
fn all_messages_round_trip_through_reference_codec() {
    let mut repeat = ReproGuard { seed: crate::apis::seed(), test: "oracle", doing: String::new() };
    let mut compared = 0;
    macro_rules! each {
        ($module:ident $request:ident $response:ident) => {
            let versions = crate::apis::versions::<wire::kafka::$module::$request>();
            compared += compare::<wire::kafka::$module::$request, theirs::$request>(
                stringify!($request),
                versions.clone(),
                &mut repeat,
            );
            compared += compare::<wire::kafka::$module::$response, theirs::$response>(
                stringify!($response),
                versions,
                &mut repeat,
            );
        };
    }
    for_each_api!(each);
    assert!(compared > 300, "only {compared} versions compared");
}

#[test]
fn flexible_versions_match_reference_codec() {
    macro_rules! each {
        ($module:ident $request:ident $response:ident) => {
            for version in crate::apis::versions::<wire::kafka::$module::$request>() {
                use wire::kafka::Request;
                let key = wire::kafka::$module::$request::API_KEY;
                let flexible = wire::kafka::$module::$request::flexible(version);
                assert_eq!(
                    flexible,
                    wire::kafka::$module::$request::form(version).flexible,
                    "{key} {version}"
                );
                assert_eq!(
                    flexible,
                    wire::kafka::$module::$response::form(version).flexible,
                    "{key} {version}"
                );
                let their_key = theirs::ApiKey::try_from(key.key()).unwrap();
                assert_eq!(their_key.request_header_version(version), key.request_header_version(version));
                assert_eq!(their_key.response_header_version(version), key.response_header_version(version));
            }
        };
    }
    for_each_api!(each);
}
