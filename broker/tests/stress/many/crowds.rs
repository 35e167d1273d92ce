//! Checks that many concurrent clients cannot make the broker use memory outside its budgets.
//!
//! Every API is sent on many connections at once, and no response is read until all requests have been sent.
//! Each array in turn is stretched so that the request is just below a size at which its memory accounting
//! changes. The test checks peak memory, that another client is served meanwhile, and that all memory is
//! released afterward.
//!
//! To test one API, run `MANY=full API=Metadata cargo test -p broker --test many crowds -- --nocapture`.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use broker_kafka::limits::WORK_THRESHOLD_BYTES;
use broker_server::limits::{CONNECTION_BYTES, CONNECTION_SHARD_BYTES};
use broker_shard::limits::FRAME_SMALL_BYTES;
use testkit::client::Client;
use testkit::{Broker, retry};
use wire::kafka::ApiKey;
use wire::kafka::sample::{LongArray, SampleRng};

use crate::arrays::{Generator, requests};
use crate::load::create;
use crate::stats::{MetricsSnapshot, process_stats, reset_peak_rss};

/// The connection count and frame size limits for `MANY=full`, which needs a release build.
const FULL: (usize, &[usize]) = (2_000, &[256, 1 << 10, WORK_THRESHOLD_BYTES, FRAME_SMALL_BYTES]);
/// The connection count and frame size limits for any build. This is enough to catch a request that uses 1
/// MB.
const SMALL: (usize, &[usize]) = (100, &[1 << 10]);
/// Upper bound on the budgets that one kind of request is charged to: frames, work, `parked`, and built and
/// unread responses.
const BUDGETS_MB: f64 = 50.0;
/// The kinds of memory that outlive a connection. A generated `ShareGroupHeartbeat` is valid, so it creates a group
/// and its queues, and writes to their logs.
const RETAINED_STATE: [&str; 4] = ["\"transactions\"", "\"groups\"", "\"queues\"", "\"indexes\""];

/// Returns the longest request smaller than `bytes` in which array number `array` is stretched, or `None` if
/// there is no such request.
fn largest_request_below(bytes: usize, version: i16, generate: Generator, array: usize) -> Option<Vec<u8>> {
    let mut heap_bytes = 64 * bytes;
    loop {
        let mut rng = SampleRng::with_long_array(LongArray::new(array, heap_bytes, 1, 0));
        let request = generate(version, &mut rng);
        if rng.arrays() <= array || heap_bytes == 0 {
            return None;
        }
        if request.len() < bytes {
            return Some(request);
        }
        heap_bytes = heap_bytes * 9 / 10;
    }
}

/// Sends `request` on every connection, then waits for each to receive a response or be closed.
fn send_from_crowd(broker: &Broker, connections: usize, request: &[u8]) {
    let mut crowd: Vec<TcpStream> =
        (0..connections).map(|_| TcpStream::connect(broker.bootstrap()).unwrap()).collect();
    for stream in &mut crowd {
        stream.write_all(request).unwrap();
    }
    Client::connect(broker.bootstrap()).ping();
    for stream in &mut crowd {
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        if let Err(error) = stream.read(&mut [0]) {
            assert_eq!(
                error.kind(),
                std::io::ErrorKind::ConnectionReset,
                "broker neither responded nor closed the connection"
            );
        }
    }
}

fn await_memory_released(broker: &Broker, what: &str) {
    let released = retry(Duration::from_secs(30), || {
        let metrics = MetricsSnapshot::take(broker);
        let is_request_memory = |sample: &&String| !RETAINED_STATE.iter().any(|kind| sample.contains(kind));
        let held: Vec<_> = metrics.nonzero("corelane_memory_used_bytes").filter(is_request_memory).collect();
        if held.is_empty() && metrics.sum("corelane_connections") == 0.0 {
            return Ok(());
        }
        Err(format!("memory or connections remain after all clients disconnected: {held:?}"))
    });
    released.expect(what);
}

#[test]
fn concurrent_requests_of_every_api_stay_within_budgets() {
    let (connections, sizes) = if crate::scale().enforce_limits { FULL } else { SMALL };
    reactor::process::raise_descriptor_limit().unwrap();
    let broker = Broker::spawn(&["cores=1", "auto.create.topics.enable=false"]);
    create(&mut Client::connect(broker.bootstrap()), &["t0".to_owned(), "t1".to_owned()], 2_000);
    let limit_mb = BUDGETS_MB + (connections * (CONNECTION_BYTES + CONNECTION_SHARD_BYTES)) as f64 / 1e6;
    let mut failed = Vec::new();
    // Skip `Produce`: with all numbers set to 0 it has `acks=0` and gets no response.
    for (key, version, generate) in requests().into_iter().filter(|(key, ..)| *key != ApiKey::Produce) {
        for bytes in sizes {
            for (array, request) in
                (0..).map_while(|array| largest_request_below(*bytes, version, generate, array)).enumerate()
            {
                let what = format!("{key:?} v{version}, array {array}, {} bytes", request.len());
                reset_peak_rss(&broker);
                let (before, started) = (process_stats(&broker).resident_mb(), Instant::now());
                send_from_crowd(&broker, connections, &request);
                await_memory_released(&broker, &what);
                let growth_mb = process_stats(&broker).peak_mb() - before;
                if growth_mb > limit_mb / 2.0 || started.elapsed() > Duration::from_secs(2) {
                    println!("{what}: {growth_mb:.0} MB more, {:.1} s", started.elapsed().as_secs_f64());
                }
                failed.extend((growth_mb > limit_mb).then_some((what, growth_mb)));
            }
        }
    }
    assert!(!broker.log().contains("panicked"));
    assert!(failed.is_empty(), "memory grew by more than {limit_mb:.0} MB: {failed:#?}");
}
