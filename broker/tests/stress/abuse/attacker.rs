//! The attacking client: its target, helpers for sending raw bytes, and the table of attacks.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use testkit::Broker;
use wire::kafka::sample::SampleRng;
use wire::kafka::{Request, Str, frame};

use super::{apis, batches, connections, frames, mutations, readers, waiting};

/// How long to wait for the broker to respond or close the connection.
pub const IO_TIMEOUT: Duration = Duration::from_secs(20);
/// Number of concurrent attacker threads.
const THREADS: u64 = 4;
/// Minimum interval between sends on one thread, which gives 1,000 connections per second in total. A higher
/// rate would only measure a kernel that is short of CPU; `max.connection.creation.rate` covers that case.
const SEND_INTERVAL: Duration = Duration::from_millis(4);

/// An attack, which one thread runs until its deadline.
type Attack = fn(&mut Attacker);

/// All attacks, by name.
pub const ATTACKS: &[(&str, Attack)] = &[
    ("frame-lengths", frames::lengths),
    ("unknown-apis", frames::unknown_apis),
    ("bad-headers", frames::headers),
    ("random-bytes", frames::random_bytes),
    ("mutated-requests", mutations::mutated),
    ("giant-counts", mutations::extreme_counts),
    ("spliced-requests", mutations::spliced),
    ("broken-batches", batches::corrupt),
    ("lying-batches", batches::malformed_records),
    ("bombs", batches::bombs),
    ("bombs-inside-limit", batches::bombs_inside_limit),
    ("half-open", connections::half_open),
    ("slow-loris", connections::slow_loris),
    ("stand-still", connections::stalled_frames),
    ("churn", connections::churn),
    ("idle", connections::idle),
    ("never-read", readers::never_read),
    ("never-read-many", readers::never_read_pipelined),
    ("byte-at-a-time", readers::byte_at_a_time),
    ("parked-polls", waiting::parked_polls),
    ("gone", waiting::abandoned_polls),
    ("lanes", waiting::cross_shard_flood),
    ("sessions", waiting::sessions),
    ("repeated-partitions", waiting::repeated_partitions),
];

/// The broker and topic under attack.
#[derive(Clone)]
pub struct Target {
    pub address: String,
    pub topic: String,
}

impl Target {
    pub fn new(broker: &Broker, topic: &str) -> Self {
        Self { address: broker.bootstrap().to_owned(), topic: topic.to_owned() }
    }

    pub fn to_env(&self) -> [(&'static str, &str); 2] {
        [("ABUSE_ADDRESS", &self.address), ("ABUSE_TOPIC", &self.topic)]
    }

    pub fn from_env() -> Option<Self> {
        let var = |name| std::env::var(name).ok();
        Some(Self { address: var("ABUSE_ADDRESS")?, topic: var("ABUSE_TOPIC")? })
    }
}

/// Outcome counts for the requests and connections of an attack.
#[derive(Clone, Copy, Default)]
pub struct AttackStats {
    pub responded: u64,
    pub closed: u64,
    /// Requests that are allowed to wait and were abandoned without a response.
    pub waiting: u64,
    /// Connections that were held open.
    pub held: u64,
}

/// The state of one attacker thread.
pub struct Attacker {
    pub target: Target,
    pub rng: SampleRng,
    pub deadline: Instant,
    pub stats: AttackStats,
    /// The earliest time of the next send.
    pub next_send: Instant,
    /// Zero-based thread index.
    pub index: u64,
}

/// Whether a request may still be pending when the read times out.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Reply {
    /// The broker must respond or close the connection.
    Required,
    /// The request may legitimately block, as a long poll does.
    Optional,
}

impl Attacker {
    fn new(target: Target, rng: SampleRng, deadline: Instant, index: u64) -> Self {
        Self { target, rng, deadline, stats: AttackStats::default(), next_send: Instant::now(), index }
    }

    pub fn is_running(&self) -> bool {
        Instant::now() < self.deadline
    }

    pub fn topic(&self) -> Str {
        Str::from(self.target.topic.as_str())
    }

    pub fn connect(&self) -> TcpStream {
        let stream = TcpStream::connect(&self.target.address).expect("failed to connect to the broker");
        stream.set_read_timeout(Some(IO_TIMEOUT)).unwrap();
        stream.set_write_timeout(Some(IO_TIMEOUT)).unwrap();
        stream
    }

    /// Sends `bytes` on a new connection, shuts down the write side, and returns everything received until
    /// the broker closes the connection.
    ///
    /// The broker must respond to every request, complete or truncated, or else close the connection.
    pub fn send_raw(&mut self, bytes: &[u8], reply: Reply) -> Vec<u8> {
        let now = Instant::now();
        std::thread::sleep(self.next_send.saturating_duration_since(now));
        self.next_send = self.next_send.max(now) + SEND_INTERVAL;
        let mut stream = self.connect();
        if reply == Reply::Optional {
            stream.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
        }
        // The broker may close the connection before everything is sent.
        let sent = stream.write_all(bytes);
        assert!(
            !sent.is_err_and(|error| timed_out(error.kind())),
            "broker neither read the request nor closed the connection: {}",
            hex_dump(bytes)
        );
        let _ = stream.shutdown(Shutdown::Write);
        let mut response = Vec::new();
        match stream.read_to_end(&mut response) {
            Err(error) if timed_out(error.kind()) => {
                assert!(
                    reply == Reply::Optional,
                    "broker neither responded nor closed the connection: {}",
                    hex_dump(bytes)
                );
                self.stats.waiting += 1;
            }
            _ if response.is_empty() => self.stats.closed += 1,
            _ => self.stats.responded += 1,
        }
        response
    }

    /// Sends `bytes` and asserts that the broker closes the connection without responding.
    pub fn send_expecting_close(&mut self, bytes: &[u8]) {
        let response = self.send_raw(bytes, Reply::Required);
        assert!(
            response.is_empty(),
            "expected the connection to be closed, but got response {} to request {}",
            hex_dump(&response),
            hex_dump(bytes)
        );
    }

    /// Encodes a complete, valid request frame.
    pub fn request<R: Request>(version: i16, body: &R) -> Vec<u8> {
        frame::request(version, 7, Some(&Str::from("abuse")), body).into_contiguous().to_vec()
    }
}

pub fn timed_out(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::WouldBlock | ErrorKind::TimedOut)
}

fn hex_dump(bytes: &[u8]) -> String {
    format!("{} bytes {:02x?}", bytes.len(), &bytes[..bytes.len().min(400)])
}

/// Entry point of the attacker process. Runs the attack named by `ABUSE_KIND` until the deadline.
pub fn run(target: Target) {
    let kind = std::env::var("ABUSE_KIND").unwrap();
    let (_, attack) =
        ATTACKS.iter().find(|(name, _)| *name == kind).expect("ABUSE_KIND should name a known attack");
    let deadline = Instant::now() + Duration::from_secs(super::round_seconds());
    let total = Mutex::new(AttackStats::default());
    std::thread::scope(|scope| {
        for index in 0..THREADS {
            let (target, total) = (target.clone(), &total);
            scope.spawn(move || {
                let rng = SampleRng::new(apis::seed() ^ (index << 32));
                let mut attacker = Attacker::new(target, rng, deadline, index);
                attack(&mut attacker);
                let (mut total, own) = (total.lock().unwrap(), attacker.stats);
                total.responded += own.responded;
                total.closed += own.closed;
                total.waiting += own.waiting;
                total.held += own.held;
            });
        }
    });
    let AttackStats { responded, closed, waiting, held } = total.into_inner().unwrap();
    assert!(responded + closed + waiting + held > 0, "the attack sent nothing");
    println!("tally: {responded} responded, {closed} closed, {waiting} left waiting, {held} held");
}

/// Produces records to the target topic, so that the slow-reader attacks have data to fetch.
pub fn fill(target: &Target) {
    let deadline = Instant::now() + IO_TIMEOUT;
    let mut filler = Attacker::new(target.clone(), SampleRng::new(1), deadline, 0);
    let mut stream = filler.connect();
    for number in 0..64 {
        let batch = batches::random_batch(900_000, &mut filler.rng);
        let request = Attacker::request(9, &batches::produce_request(&filler.topic(), number % 4, batch));
        stream.write_all(&request).unwrap();
        let mut length = [0; 4];
        stream.read_exact(&mut length).unwrap();
        std::io::copy(&mut (&mut stream).take(u64::from(u32::from_be_bytes(length))), &mut std::io::sink())
            .unwrap();
    }
}
