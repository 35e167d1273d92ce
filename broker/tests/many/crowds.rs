//! Whether a crowd can make the broker hold what no budget has: each API is sent on many connections at once, with each of its arrays as
//! long as fits just below the sizes from which a request is charged otherwise, and nobody reads before all have sent. The peak of
//! memory is judged, that another client is served meanwhile, and that nothing stays charged.
//!
//! `MANY=full API=Metadata cargo test -p broker --test many crowds -- --nocapture` tries one of them.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use broker::limits::{
    CONNECTION_BYTES, CONNECTION_SHARD_BYTES, FRAME_SMALL_BYTES, FRAME_TINY_BYTES, WORK_FROM_BYTES,
};
use wire::kafka::ApiKey;
use wire::kafka::sample::{Dice, Stretch};

use crate::arrays::{Make, requests};
use crate::client::Client;
use crate::load::create;
use crate::look::{Look, forget_peak, process};
use crate::support::Broker;

/// Connections, and the frames that each sends one of; with `MANY=full`, which wants a release build.
const FULL: (usize, &[usize]) = (2_000, &[FRAME_TINY_BYTES, WORK_FROM_BYTES, FRAME_SMALL_BYTES]);
/// In any build: enough for what takes a megabyte a request.
const SMALL: (usize, &[usize]) = (100, &[FRAME_TINY_BYTES]);
/// More than the budgets that one kind of such requests is charged to: frames, work, `parked`, answers made and unread.
const BUDGETS_MB: f64 = 50.0;

/// The longest request below so many bytes in which this array is stretched; none if it has no such array.
fn below(bytes: usize, (version, make): (i16, Make), array: usize) -> Option<Vec<u8>> {
    let mut heap_bytes = 64 * bytes;
    loop {
        let mut dice = Dice::stretched(Stretch::new(array, heap_bytes, 1, 0));
        let request = make(version, &mut dice);
        if dice.arrays() <= array || heap_bytes == 0 {
            return None;
        }
        if request.len() < bytes {
            return Some(request);
        }
        heap_bytes = heap_bytes * 9 / 10;
    }
}

/// Everybody sends it, and then takes his answer, or hears that he gets none.
fn throw(broker: &Broker, connections: usize, request: &[u8]) {
    let mut crowd: Vec<TcpStream> =
        (0..connections).map(|_| TcpStream::connect(broker.bootstrap()).unwrap()).collect();
    for stream in &mut crowd {
        stream.write_all(request).unwrap();
    }
    Client::connect(broker).greet();
    for stream in &mut crowd {
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        if let Err(error) = stream.read(&mut [0]) {
            assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset, "neither answered nor closed");
        }
    }
}

fn await_nothing_charged(broker: &Broker, what: &str) {
    let begun = Instant::now();
    loop {
        let look = Look::at(broker);
        if look.sum("corelane_memory_used_bytes") + look.sum("corelane_connections") == 0.0 {
            return;
        }
        assert!(begun.elapsed() < Duration::from_secs(30), "{what}: something stays when all have gone");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn a_crowd_takes_no_more_than_the_budgets_whatever_it_asks() {
    let (connections, sizes) = if crate::scale().judged { FULL } else { SMALL };
    reactor::process::raise_descriptor_limit().unwrap();
    let broker = Broker::spawn(&["cores=1", "auto.create.topics.enable=false"]);
    create(&mut Client::connect(&broker), &["t0".to_owned(), "t1".to_owned()], 2_000);
    let most = BUDGETS_MB + (connections * (CONNECTION_BYTES + CONNECTION_SHARD_BYTES)) as f64 / 1e6;
    let mut failed = Vec::new();
    // With all numbers 0 a produce request wants no answer.
    for (key, version, make) in requests().into_iter().filter(|(key, ..)| *key != ApiKey::Produce) {
        for bytes in sizes {
            for (array, request) in (0..).map_while(|array| below(*bytes, (version, make), array)).enumerate()
            {
                let what = format!("{key:?} v{version}, array {array}, {} bytes", request.len());
                forget_peak(&broker);
                let (before, begun) = (process(&broker).resident_mb(), Instant::now());
                throw(&broker, connections, &request);
                await_nothing_charged(&broker, &what);
                let taken = process(&broker).peak_mb() - before;
                if taken > most / 2.0 || begun.elapsed() > Duration::from_secs(2) {
                    println!("{what}: {taken:.0} MB more, {:.1} s", begun.elapsed().as_secs_f64());
                }
                failed.extend((taken > most).then_some((what, taken)));
            }
        }
    }
    assert!(!broker.said().contains("panicked"));
    assert!(failed.is_empty(), "more than {most:.0} MB: {failed:#?}");
}
