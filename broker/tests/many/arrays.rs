//! Whether a request can hold a core: each API gets the longest arrays that it takes, one after the other, with short names and
//! with the longest, and the reactors say whose task had a core for too long.
//!
//! `MANY=full API=OffsetFetch cargo test -p broker --test many arrays -- --nocapture` tries one of them. With `ACLS=open` there is an
//! authorizer that allows everything, with `ACLS=closed` one that allows nothing.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::time::{Duration, Instant};

use wire::kafka::sample::{Dice, Sample, Stretch};
use wire::kafka::{ApiKey, Request, Str, frame};

use crate::client::Client;
use crate::load::create;
use crate::look::Look;
use crate::support::Broker;

/// What the arrays of a request may take, with a little left for those that are not stretched, and how many milliseconds a task may
/// have a core then; with `MANY=full`, which wants a release build.
const FULL: (usize, f64) = ((4 << 20) - (64 << 10), 15.0);
/// The same in any build: what goes over an array for each of its elements takes seconds with these too.
const SMALL: (usize, f64) = (256 << 10, 150.0);
/// Bytes of each text, at least; all numbers that are not in the long array; whether the arrays in it are empty.
const SHAPES: [(usize, i8, bool); 3] = [(1, 0, false), (1, -1, false), (32_767, 0, false)];
/// With `MANY=full`.
const HOLLOW: [(usize, i8, bool); 2] = [(1, -1, true), (32_767, -1, true)];
/// The frame of a produce may be longer than others, and all of it names.
const PRODUCE_NAMES_BYTES: usize = 32 << 20;

pub(crate) type Make = fn(i16, &mut Dice) -> Vec<u8>;

fn make<R: Request + Sample>(version: i16, dice: &mut Dice) -> Vec<u8> {
    let body = R::sample(dice, R::form(version));
    frame::request(version, 7, Some(&Str::from("long")), &body).into_contiguous().to_vec()
}

/// Each API in its last version and in the first with the compact form, which still has names where the last has ids.
pub(crate) fn requests() -> Vec<(ApiKey, i16, Make)> {
    let mut all: Vec<(ApiKey, i16, Make)> = Vec::new();
    macro_rules! each {
        ($module:ident $request:ident $response:ident) => {{
            type R = wire::kafka::$module::$request;
            let last = *R::VERSIONS.end();
            let first = R::VERSIONS.clone().find(|version| R::flexible(*version));
            all.push((R::API_KEY, last, make::<R>));
            all.extend(
                first.filter(|first| *first != last).map(|first| (R::API_KEY, first, make::<R> as Make)),
            );
        }};
    }
    crate::for_each_api!(each);
    // The others need topics.
    all.sort_by_key(|(key, _, _)| *key == ApiKey::DeleteTopics);
    let only = std::env::var("API").ok();
    all.retain(|(key, _, _)| only.as_ref().is_none_or(|only| format!("{key:?}") == *only));
    all
}

/// Sends it, and takes whatever comes until the broker closes.
fn throw(broker: &Broker, request: &[u8]) -> usize {
    let mut stream = TcpStream::connect(broker.bootstrap()).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    // It may be refused before all of it is sent.
    let _ = stream.write_all(request).and_then(|()| stream.shutdown(Shutdown::Write));
    let mut answer = Vec::new();
    if let Err(error) = stream.read_to_end(&mut answer) {
        println!("  {error}");
    }
    answer.len()
}

#[test]
fn arrays_as_long_as_they_may_be_hold_no_core() {
    let (bytes, most) = if crate::scale().judged { FULL } else { SMALL };
    let is_open = std::env::var("ACLS").ok().map(|how| how == "open");
    let open = is_open.map(|is_open| format!("allow.everyone.if.no.acl.found={is_open}"));
    let acls = open.iter().flat_map(|open| ["authorizer.class.name=StandardAuthorizer", open]);
    let broker = Broker::spawn(&acls.chain(["cores=2"]).collect::<Vec<_>>());
    if is_open != Some(false) {
        create(&mut Client::connect(&broker), &["t0".to_owned()], 100);
    }
    let mut before = Look::at(&broker).stalls();
    let mut failed = Vec::new();
    for (key, version, make) in requests() {
        let hollow = HOLLOW.into_iter().filter(|_| crate::scale().judged);
        for (text_bytes, outside, is_hollow) in SHAPES.into_iter().chain(hollow) {
            let is_names = key == ApiKey::Produce && is_hollow && text_bytes > 1;
            let bytes = if is_names { PRODUCE_NAMES_BYTES } else { bytes };
            for array in 0.. {
                let mut dice =
                    Dice::stretched(Stretch::new(array, bytes, text_bytes, outside).hollow(is_hollow));
                let request = make(version, &mut dice);
                if dice.arrays() <= array {
                    break;
                }
                let begun = Instant::now();
                let answer = throw(&broker, &request);
                let what = format!(
                    "{key:?} v{version}, array {array}, texts of {text_bytes}, {outside}, hollow {is_hollow}"
                );
                let (sent, took) = (request.len(), begun.elapsed().as_secs_f64());
                let now = Look::at(&broker).stalls();
                let held = now.longer_than(&before);
                if !held.is_empty() || took > 1.0 || answer == 0 {
                    println!("{what}: {sent} bytes, {answer} back in {took:.2} s: {held:?}");
                }
                failed.extend(held.into_iter().filter(|(_, ms)| *ms > most).map(|held| (what.clone(), held)));
                before = now;
            }
        }
    }
    assert!(!broker.said().contains("panicked"));
    assert!(failed.is_empty(), "tasks that held a core for more than {most:.0} ms: {failed:#?}");
}
