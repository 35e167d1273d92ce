//! Attacks that open connections and leave them idle or barely used.

use std::io::Write as _;
use std::net::TcpStream;
use std::time::Duration;

use wire::kafka::metadata::MetadataRequest;

use super::attacker::{Attacker, Reply};
use super::batches;

/// Total number of idle connections across all threads.
pub const MAX_IDLE_CONNECTIONS: usize = 10_000;
const CONNECTIONS_PER_THREAD: usize = 125;

fn hold_until_deadline(attacker: &mut Attacker, held: &[TcpStream]) {
    attacker.stats.held += held.len() as u64;
    while attacker.is_running() {
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Opens connections that stall in the middle of a length prefix, a header or a small body.
pub fn half_open(attacker: &mut Attacker) {
    let request = Attacker::request(9, &MetadataRequest::default());
    let mut held = Vec::new();
    for _ in 0..CONNECTIONS_PER_THREAD {
        let mut stream = attacker.connect();
        let sent = attacker.rng.below(request.len());
        stream.write_all(&request[..sent]).unwrap();
        held.push(stream);
    }
    hold_until_deadline(attacker, &held);
}

/// Trickles `Produce` requests of various sizes one byte at a time, at a few bytes per second per connection.
pub fn slow_loris(attacker: &mut Attacker) {
    // Build the requests once, so that the cost of building them does not affect the measurement.
    let requests = [100, 10_000, 100_000, 900_000].map(|size| {
        let batch = batches::random_batch(size, &mut attacker.rng);
        Attacker::request(9, &batches::produce_request(&attacker.topic(), 0, batch))
    });
    let mut held = Vec::new();
    for number in 0..CONNECTIONS_PER_THREAD {
        held.push((attacker.connect(), &requests[number % requests.len()], 0));
    }
    attacker.stats.held += held.len() as u64;
    while attacker.is_running() {
        for (stream, request, sent) in &mut held {
            if *sent < request.len() {
                // The broker closes the connection if other clients are waiting for the memory that it holds.
                let _ = stream.write_all(&request[*sent..=*sent]);
                *sent += 1;
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Sends the first 400 kB of a large request on each connection and then stalls. Together the partial
/// requests exceed the broker's request memory.
pub fn stalled_frames(attacker: &mut Attacker) {
    let mut held = Vec::new();
    for _ in 0..CONNECTIONS_PER_THREAD {
        let mut stream = attacker.connect();
        stream.set_write_timeout(Some(Duration::from_millis(5))).unwrap();
        let mut bytes = vec![0; 400_000];
        bytes[..8].copy_from_slice(&[0, 0x10, 0, 0, 0, 0, 0, 9]);
        // The broker stops reading when it runs out of request memory.
        let _ = stream.write_all(&bytes);
        held.push(stream);
    }
    hold_until_deadline(attacker, &held);
}

/// Opens a new connection for every request, and also drops connections before they are served.
pub fn churn(attacker: &mut Attacker) {
    let request = Attacker::request(9, &MetadataRequest { topics: Some(Vec::new()), ..Default::default() });
    while attacker.is_running() {
        drop(attacker.connect());
        let mut abandoned = attacker.connect();
        abandoned.write_all(&request).unwrap();
        drop(abandoned);
        attacker.send_raw(&request, Reply::Required);
    }
}

/// Holds 10,000 idle connections, or as many as the open file limit allows.
pub fn idle(attacker: &mut Attacker) {
    let available = open_files_max().saturating_sub(100);
    let count = MAX_IDLE_CONNECTIONS.min(available);
    if count < MAX_IDLE_CONNECTIONS && attacker.index == 0 {
        println!("opening only {count} idle connections because of the open file limit");
    }
    // Open and close a few thousand per second rather than all at once. See `attacker::SEND_INTERVAL`.
    let mut held = Vec::new();
    for _ in 0..count / 4 {
        held.push(attacker.connect());
        std::thread::sleep(Duration::from_micros(500));
    }
    hold_until_deadline(attacker, &held);
    for stream in held {
        drop(stream);
        std::thread::sleep(Duration::from_micros(200));
    }
}

/// Returns the soft limit on open files for this process.
fn open_files_max() -> usize {
    let text = std::fs::read_to_string("/proc/self/limits").unwrap();
    let line = text.lines().find(|line| line.starts_with("Max open files")).unwrap();
    line.split_whitespace().nth(3).unwrap().parse().unwrap_or(usize::MAX)
}
