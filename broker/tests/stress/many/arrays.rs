//! Checks that no request can stall a core. Every API is sent with each of its arrays in turn at the maximum
//! length, with both short and maximum-length strings. The reactor's metrics show which tasks ran too long
//! without yielding.
//!
//! To test one API, run `MANY=full API=OffsetFetch cargo test -p broker --test many arrays -- --nocapture`.
//! `ACLS=open` enables an authorizer that allows everything, and `ACLS=closed` one that denies everything.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::time::{Duration, Instant};

use testkit::Broker;
use testkit::client::Client;
use wire::kafka::sample::{LongArray, Sample, SampleRng};
use wire::kafka::{ApiKey, Request, Str, frame};

use crate::load::create;
use crate::stats::MetricsSnapshot;

/// Limits for `MANY=full`, which needs a release build: the byte budget of the stretched array, which leaves
/// a little for the other arrays, and the longest allowed task poll in milliseconds.
const FULL: (usize, f64) = ((4 << 20) - (64 << 10), 15.0);
/// Limits for any build, in the same form as `FULL`. Quadratic work still takes seconds at this size.
const SMALL: (usize, f64) = (256 << 10, 150.0);
/// Request shapes: the minimum string length in bytes, the value of all numbers outside the stretched array,
/// and whether its nested arrays are empty.
const SHAPES: [(usize, i8, bool); 3] = [(1, 0, false), (1, -1, false), (32_767, 0, false)];
/// Additional shapes with empty nested arrays, used only with `MANY=full`.
const EMPTY_NESTED_SHAPES: [(usize, i8, bool); 2] = [(1, -1, true), (32_767, -1, true)];
/// A `Produce` frame may be larger than other frames, and may consist entirely of topic names.
const PRODUCE_NAMES_BYTES: usize = 32 << 20;

pub(crate) type Generator = fn(i16, &mut SampleRng) -> Vec<u8>;

fn generate<R: Request + Sample>(version: i16, rng: &mut SampleRng) -> Vec<u8> {
    let body = R::sample(rng, R::form(version));
    frame::request(version, 7, Some(&Str::from("long")), &body).into_contiguous().to_vec()
}

/// Returns a generator for each API in its latest version and in its first flexible version, which still uses
/// names where the latest uses IDs.
pub(crate) fn requests() -> Vec<(ApiKey, i16, Generator)> {
    let mut all: Vec<(ApiKey, i16, Generator)> = Vec::new();
    macro_rules! each {
        ($module:ident $request:ident $response:ident) => {{
            type R = wire::kafka::$module::$request;
            let last = *R::VERSIONS.end();
            let first = R::VERSIONS.clone().find(|version| R::flexible(*version));
            all.push((R::API_KEY, last, generate::<R>));
            all.extend(
                first
                    .filter(|first| *first != last)
                    .map(|first| (R::API_KEY, first, generate::<R> as Generator)),
            );
        }};
    }
    crate::for_each_api!(each);
    // Run `DeleteTopics` last, because the other APIs need the topics.
    all.sort_by_key(|(key, _, _)| *key == ApiKey::DeleteTopics);
    let only = std::env::var("API").ok();
    all.retain(|(key, _, _)| only.as_ref().is_none_or(|only| format!("{key:?}") == *only));
    all
}

/// Sends `request`, reads until the broker closes the connection, and returns the number of bytes received.
fn send_and_drain(broker: &Broker, request: &[u8]) -> usize {
    let mut stream = TcpStream::connect(broker.bootstrap()).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    // The broker may close the connection before everything is sent.
    let _ = stream.write_all(request).and_then(|()| stream.shutdown(Shutdown::Write));
    let mut response = Vec::new();
    if let Err(error) = stream.read_to_end(&mut response) {
        println!("  {error}");
    }
    response.len()
}

#[test]
fn max_length_arrays_do_not_stall_reactor() {
    let (bytes, max_poll_ms) = if crate::scale().enforce_limits { FULL } else { SMALL };
    let is_open = std::env::var("ACLS").ok().map(|mode| mode == "open");
    let open = is_open.map(|is_open| format!("allow.everyone.if.no.acl.found={is_open}"));
    let acls = open.iter().flat_map(|open| ["authorizer.class.name=StandardAuthorizer", open]);
    let broker = Broker::spawn(&acls.chain(["cores=2"]).collect::<Vec<_>>());
    if is_open != Some(false) {
        create(&mut Client::connect(broker.bootstrap()), &["t0".to_owned()], 100);
    }
    let mut before = MetricsSnapshot::take(&broker).stalls();
    let mut failed = Vec::new();
    for (key, version, generate) in requests() {
        let extra_shapes = EMPTY_NESTED_SHAPES.into_iter().filter(|_| crate::scale().enforce_limits);
        for (text_bytes, outside, empty_nested) in SHAPES.into_iter().chain(extra_shapes) {
            let is_names = key == ApiKey::Produce && empty_nested && text_bytes > 1;
            let bytes = if is_names { PRODUCE_NAMES_BYTES } else { bytes };
            for array in 0.. {
                let mut rng = SampleRng::with_long_array(
                    LongArray::new(array, bytes, text_bytes, outside).with_empty_inner_arrays(empty_nested),
                );
                let request = generate(version, &mut rng);
                if rng.arrays() <= array {
                    break;
                }
                let started = Instant::now();
                let response = send_and_drain(&broker, &request);
                let what = format!(
                    "{key:?} v{version}, array {array}, {text_bytes}-byte strings, numbers {outside}, \
                     empty nested arrays {empty_nested}"
                );
                let (sent, elapsed) = (request.len(), started.elapsed().as_secs_f64());
                let now = MetricsSnapshot::take(&broker).stalls();
                let stalls = now.longer_than(&before);
                if !stalls.is_empty() || elapsed > 1.0 || response == 0 {
                    println!(
                        "{what}: sent {sent} bytes, received {response} in {elapsed:.2} s, stalls: {stalls:?}"
                    );
                }
                failed.extend(
                    stalls.into_iter().filter(|(_, ms)| *ms > max_poll_ms).map(|stall| (what.clone(), stall)),
                );
                before = now;
            }
        }
    }
    assert!(!broker.log().contains("panicked"));
    assert!(failed.is_empty(), "tasks ran for more than {max_poll_ms:.0} ms without yielding: {failed:#?}");
}
