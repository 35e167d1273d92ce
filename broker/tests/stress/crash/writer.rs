//! A producer that keeps sending while the broker crashes and restarts.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use fastrand::Rng;
use rdkafka::ClientContext;
use rdkafka::message::Message;
use rdkafka::producer::{BaseProducer, BaseRecord, DeliveryResult, Producer, ProducerContext};
use testkit::records::client_config;

use crate::ledger::{Delivery, Ledger, Stamp};

/// Time allowed for all delivery reports to arrive after the broker has restarted.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// A writer stops sending while this many records are in flight.
const MAX_IN_FLIGHT: i32 = 500;

/// A producer configuration and the delivery guarantee that it provides.
#[derive(Clone, Copy)]
pub struct ProducerProfile {
    pub name: &'static str,
    pub delivery: Delivery,
    pub settings: &'static [(&'static str, &'static str)],
}

/// The producer configurations under test. A non-idempotent producer preserves order only with one request in
/// flight.
pub const PROFILES: [ProducerProfile; 6] = [
    ProducerProfile {
        name: "idempotent zstd",
        delivery: Delivery::ExactlyOnce,
        settings: &[("enable.idempotence", "true"), ("compression.type", "zstd"), ("linger.ms", "5")],
    },
    ProducerProfile {
        name: "idempotent tiny batches",
        delivery: Delivery::ExactlyOnce,
        settings: &[("enable.idempotence", "true"), ("batch.num.messages", "3"), ("linger.ms", "0")],
    },
    ProducerProfile {
        name: "acks=all lz4, retries, one in flight",
        delivery: Delivery::InOrder,
        settings: &[("acks", "all"), ("compression.type", "lz4"), ("max.in.flight", "1"), ("linger.ms", "2")],
    },
    ProducerProfile {
        name: "acks=all snappy, no retries",
        delivery: Delivery::Acknowledged,
        settings: &[("acks", "all"), ("compression.type", "snappy"), ("retries", "0"), ("linger.ms", "1")],
    },
    ProducerProfile {
        name: "acks=1 gzip, no retries",
        delivery: Delivery::Acknowledged,
        settings: &[("acks", "1"), ("compression.type", "gzip"), ("retries", "0"), ("linger.ms", "10")],
    },
    ProducerProfile {
        name: "acks=1 plain, no retries",
        delivery: Delivery::Acknowledged,
        settings: &[("acks", "1"), ("retries", "0"), ("linger.ms", "0")],
    },
];

/// Records delivery reports in the ledger.
struct DeliveryRecorder {
    writer: u32,
    ledger: Arc<Mutex<Ledger>>,
}

impl ClientContext for DeliveryRecorder {}

impl ProducerContext for DeliveryRecorder {
    type DeliveryOpaque = usize;

    fn delivery(&self, result: &DeliveryResult<'_>, sequence: usize) {
        let stamp = |partition| Stamp { writer: self.writer, partition, sequence: sequence as u64 };
        let mut ledger = self.ledger.lock().unwrap();
        match result {
            Ok(message) => ledger.record_ack(stamp(message.partition()), message.offset()),
            Err((error, message)) => ledger.record_failure(stamp(message.partition()), &error.to_string()),
        }
    }
}

/// A producer that writes to one topic.
pub struct Writer {
    id: u32,
    profile: &'static str,
    topic: String,
    partitions: i32,
    producer: BaseProducer<DeliveryRecorder>,
    ledger: Arc<Mutex<Ledger>>,
}

impl Writer {
    pub fn new(
        bootstrap: &str,
        id: u32,
        profile: ProducerProfile,
        topic: &str,
        partitions: i32,
        ledger: &Arc<Mutex<Ledger>>,
    ) -> Self {
        ledger.lock().unwrap().add_writer(id, profile.delivery);
        let mut config = client_config(bootstrap, profile.settings);
        config
            .set("reconnect.backoff.ms", "20")
            .set("reconnect.backoff.max.ms", "100")
            .set("retry.backoff.ms", "20")
            .set("message.timeout.ms", "120000")
            .set("log_level", "2");
        let context = DeliveryRecorder { writer: id, ledger: Arc::clone(ledger) };
        let producer = config.create_with_context(context).unwrap();
        Self {
            id,
            profile: profile.name,
            topic: topic.to_owned(),
            partitions,
            producer,
            ledger: Arc::clone(ledger),
        }
    }

    /// Sends bursts of records, with short pauses, until `stop` is set.
    pub fn run(&self, seed: u64, stop: &AtomicBool) {
        let mut random = Rng::with_seed(seed ^ u64::from(self.id) << 32);
        while !stop.load(Ordering::Relaxed) {
            for _ in 0..=random.u64(..8) {
                if self.producer.in_flight_count() < MAX_IN_FLIGHT {
                    self.send_one(random.u64(..self.partitions as u64) as i32);
                }
            }
            // A poll returns after the first delivery report, so sleep separately.
            self.producer.poll(Duration::ZERO);
            std::thread::sleep(Duration::from_millis(1 + random.u64(..4)));
        }
    }

    fn send_one(&self, partition: i32) {
        let stamp = self.ledger.lock().unwrap().next(self.id, partition);
        let value = stamp.value();
        let key = stamp.sequence.to_be_bytes();
        let mut pending =
            BaseRecord::<[u8], [u8], usize>::with_opaque_to(&self.topic, stamp.sequence as usize)
                .partition(partition)
                .payload(&value);
        if stamp.sequence.is_multiple_of(2) {
            pending = pending.key(&key);
        }
        let deadline = Instant::now() + DELIVERY_TIMEOUT;
        while let Err((error, unsent)) = self.producer.send(pending) {
            assert!(Instant::now() < deadline, "{}: failed to enqueue record: {error}", self.topic);
            self.producer.poll(Duration::from_millis(5));
            pending = unsent;
        }
    }

    /// Waits until every record has a delivery report.
    pub fn flush(&self) {
        let deadline = Instant::now() + DELIVERY_TIMEOUT;
        while self.producer.in_flight_count() > 0 {
            let in_flight = self.producer.in_flight_count();
            assert!(
                Instant::now() < deadline,
                "{} ({}): {in_flight} records have no delivery report",
                self.topic,
                self.profile
            );
            self.producer.poll(Duration::from_millis(5));
        }
    }
}
