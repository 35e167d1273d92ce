//! Scale tests: checks that no task stalls a core on a broker with very many partitions.
//!
//! The main test creates and deletes topics in bulk, requests metadata for all of them, fetches thousands of
//! partitions, and runs writeback and retention under full load, while a light producer measures its latency.
//! It also measures memory use, startup time and idle CPU use.
//!
//! By default it runs with 600 partitions as a smoke test. `MANY=full` uses 100,000 partitions and enforces
//! the limits, which needs a release build:
//!
//! ```text
//! cargo build --release
//! CORELANE_BIN=target/release/corelane MANY=full cargo test -p broker --test many -- --nocapture
//! ```
//!
//! The modules also test every API with maximum-length arrays, every API from many connections at once, and
//! the memory use of highly compressed batches.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests should panic on unexpected errors")]

#[allow(dead_code, reason = "only the API list is used here")]
#[path = "../../../../wire/tests/apis/mod.rs"]
mod apis;
mod arrays;
mod crowds;
mod decompression;
mod load;
mod stats;

use std::net::TcpStream;
use std::time::{Duration, Instant};

use testkit::client::Client;
use testkit::{Broker, eventually_within};

use load::{LightProducer, Topics};
use stats::{MetricsSnapshot, process_stats};

/// The size of a test run.
#[derive(Clone, Copy)]
struct Scale {
    topics: usize,
    partitions: i32,
    /// Number of partitions in one fetch.
    fetch_partitions: usize,
    /// Number of rounds of heavy load.
    rounds: usize,
    idle: Duration,
    connections: usize,
    enforce_limits: bool,
}

const FULL: Scale = Scale {
    topics: 100,
    partitions: 1_000,
    fetch_partitions: 10_000,
    rounds: 60,
    idle: Duration::from_secs(30),
    connections: 10_000,
    enforce_limits: true,
};

const SMALL: Scale = Scale {
    topics: 6,
    partitions: 100,
    fetch_partitions: 300,
    rounds: 2,
    idle: Duration::from_secs(1),
    connections: 100,
    enforce_limits: false,
};

fn scale() -> Scale {
    match std::env::var("MANY") {
        Ok(value) if value == "full" => FULL,
        Ok(other) => panic!("invalid MANY={other}: expected 'full' or unset"),
        Err(_) => SMALL,
    }
}

/// Prints a measurement, and records a failure if it exceeds `limit` in a full-scale run.
fn check_limit(scale: Scale, what: &str, value: f64, limit: f64) {
    println!("{what}: {value:.3} (limit {limit})");
    if scale.enforce_limits && value > limit {
        FAILED.with_borrow_mut(|failed| failed.push(format!("{what}: {value:.3} exceeds {limit}")));
    }
}

thread_local! {
    static FAILED: std::cell::RefCell<Vec<String>> = const { std::cell::RefCell::new(Vec::new()) };
}

#[test]
fn no_task_stalls_reactor_with_many_partitions() {
    let scale = scale();
    let count = (scale.topics * scale.partitions as usize) as f64;
    let mut broker = Broker::spawn(&[
        "cores=2",
        "log.retention.check.interval.ms=1000",
        "log.segment.bytes=1048576",
        "log.retention.bytes=2097152",
        "max.connections=20000",
    ]);
    let fresh = process_stats(&broker);
    check_limit(scale, "memory after startup, MB", fresh.resident_mb(), 40.0);
    let mut before = MetricsSnapshot::take(&broker);
    let light = LightProducer::spawn(broker.bootstrap());
    let topics = Topics::create(&mut Client::connect(broker.bootstrap()), "many", scale);
    before = before.report_phase(&broker, "topics created");
    let after_create = process_stats(&broker);
    let grown = after_create.resident_mb() - fresh.resident_mb();
    println!("idle partitions: {grown:.1} MB, {:.2} KB each", grown * 1e6 / count / 1e3);
    check_limit(scale, "memory for idle partitions, MB", grown, 200.0 * count / 1e5);
    before = read_all_partitions(&broker, &topics, scale, before);
    before = write_all_partitions(&broker, &topics, scale, before);
    topics.delete_half(&mut Client::connect(broker.bootstrap()));
    before = before.report_phase(&broker, "half of the topics deleted");
    topics.create_half(&mut Client::connect(broker.bootstrap()), scale);
    before.report_phase(&broker, "deleted topics recreated");
    light.join().print("light producer");
    let loaded = process_stats(&broker);
    println!("memory after the load: {:.1} MB, peak {:.1} MB", loaded.resident_mb(), loaded.peak_mb());
    MetricsSnapshot::take(&broker).stalls().check(scale, "since startup");
    measure_idle_cpu(&broker, scale);
    measure_idle_connections(&broker, scale);
    measure_restart(&mut broker, scale);
    FAILED.with_borrow(|failed| assert!(failed.is_empty(), "{failed:#?}"));
}

/// Sends read requests that cover all or very many partitions.
fn read_all_partitions(
    broker: &Broker,
    topics: &Topics,
    scale: Scale,
    before: MetricsSnapshot,
) -> MetricsSnapshot {
    let mut client = Client::connect(broker.bootstrap());
    for _ in 0..5 {
        topics.metadata(&mut client);
    }
    let mut snapshot = before.report_phase(broker, "metadata of all topics");
    topics.offsets(&mut client);
    snapshot = snapshot.report_phase(broker, "offsets of all partitions");
    for _ in 0..5 {
        topics.fetch(&mut client, scale.fetch_partitions, Duration::ZERO);
    }
    snapshot = snapshot.report_phase(broker, "fetches of very many partitions");
    let started = Instant::now();
    topics.fetch(&mut client, scale.fetch_partitions, Duration::from_secs(3));
    println!("long poll over {} partitions, waited {:?}", scale.fetch_partitions, started.elapsed());
    snapshot.report_phase(broker, "a long poll of very many partitions")
}

/// Produces to all partitions, and enough to some of them that their segments roll and are deleted.
fn write_all_partitions(
    broker: &Broker,
    topics: &Topics,
    scale: Scale,
    before: MetricsSnapshot,
) -> MetricsSnapshot {
    let mut client = Client::connect(broker.bootstrap());
    topics.touch(&mut client);
    let snapshot = before.report_phase(broker, "a record to every partition");
    let poll = topics.spawn_long_polls(broker, scale.fetch_partitions);
    for round in 0..scale.rounds {
        topics.load(&mut client, round);
    }
    println!("{} concurrent long polls", poll.join());
    // Retention runs once per second.
    std::thread::sleep(Duration::from_secs(3));
    snapshot.report_phase(broker, "full load, with retention")
}

/// Measures the CPU use of an idle broker.
fn measure_idle_cpu(broker: &Broker, scale: Scale) {
    std::thread::sleep(Duration::from_secs(2));
    let before = process_stats(broker);
    std::thread::sleep(scale.idle);
    let used = process_stats(broker).cpu_seconds - before.cpu_seconds;
    let per_minute = used * 60.0 / scale.idle.as_secs_f64();
    // Retention scans all partitions every second here, instead of every five minutes.
    check_limit(scale, "idle CPU seconds per minute, with retention every second", per_minute, 6.0);
}

fn measure_idle_connections(broker: &Broker, scale: Scale) {
    let before = process_stats(broker);
    let slab = stats::slab_mb();
    let mut open: Vec<Client> = Vec::new();
    for _ in 0..scale.connections {
        let mut client = Client::connect(broker.bootstrap());
        client.ping();
        open.push(client);
    }
    std::thread::sleep(Duration::from_millis(500));
    let grown = (process_stats(broker).resident_mb() - before.resident_mb()) * 1e3 / open.len() as f64;
    let kernel = (stats::slab_mb() - slab) * 1e3 / open.len() as f64;
    println!("kernel slab memory per connection, both ends: {kernel:.2} KB");
    check_limit(scale, "memory of an idle connection, KB", grown, 15.0);
    drop(open);
    eventually_within(Duration::from_secs(30), "the connections are closed", || {
        MetricsSnapshot::take(broker).sum("corelane_connections") <= 50.0
    });
    MetricsSnapshot::take(broker).stalls().check(scale, "with connections");
}

fn measure_restart(broker: &mut Broker, scale: Scale) {
    let started = Instant::now();
    broker.stop();
    println!("stop: {:.2} s", started.elapsed().as_secs_f64());
    let started = Instant::now();
    broker.restart();
    check_limit(scale, "startup with all partitions, s", started.elapsed().as_secs_f64(), 5.0);
    let first = process_stats(broker);
    println!("memory after restart: {:.1} MB", first.resident_mb());
    MetricsSnapshot::take(broker).stalls().print("startup");
    broker.set("log.retention.check.interval.ms=300000");
    broker.stop();
    broker.restart();
    std::thread::sleep(Duration::from_secs(1));
    let before = process_stats(broker);
    std::thread::sleep(scale.idle);
    let used = process_stats(broker).cpu_seconds - before.cpu_seconds;
    check_limit(scale, "idle CPU seconds per minute", used * 60.0 / scale.idle.as_secs_f64(), 0.3);
    broker.kill();
    let started = Instant::now();
    broker.restart();
    println!("startup after a kill: {:.2} s", started.elapsed().as_secs_f64());
    assert!(TcpStream::connect(broker.bootstrap()).is_ok());
}
