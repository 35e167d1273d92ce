//! Tests queues with raw `ShareFetch` and `ShareAcknowledge` requests.
//!
//! The tests in the `kafka_parity` module also pass against Kafka 4.4 (`BOOTSTRAP`), if that allows locks of one
//! second.

mod dead_letters;
mod delivery;
mod filters;
mod groups;
mod kafka_parity;
mod lifecycle;
mod metrics;
mod moves;
mod new_readers;
mod retention;
mod sessions;
mod state_log;

use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use testkit::records::TIMEOUT;
use testkit::{Broker, eventually};
use wire::kafka::metadata::MetadataRequest;

/// Returns the broker that these tests share, each with its own topics and groups. The broker stops when the
/// last reference is dropped.
fn shared_broker() -> Arc<Broker> {
    static BROKER: Mutex<Weak<Broker>> = Mutex::new(Weak::new());
    let mut shared = BROKER.lock().unwrap_or_else(PoisonError::into_inner);
    shared.upgrade().unwrap_or_else(|| {
        let is_external = std::env::var_os("BOOTSTRAP").is_some();
        let settings = ["group.share.min.record.lock.duration.ms=100"];
        let broker = Arc::new(if is_external { Broker::start() } else { Broker::spawn(&settings) });
        *shared = Arc::downgrade(&broker);
        broker
    })
}

/// Starts three nodes and waits until they serve clients. A node that has just started can still reset a
/// connection, which real clients retry.
fn start_cluster(settings: &[&str]) -> [Broker; 3] {
    let nodes = Broker::launch_cluster(|_| settings.iter().map(|setting| (*setting).to_owned()).collect());
    for node in &nodes {
        node.wait_ready();
        eventually("the node knows all brokers", || {
            let mut client = wire_client::Client::connect(node.bootstrap(), "test", TIMEOUT).unwrap();
            client.call(12, &MetadataRequest::default()).is_ok_and(|metadata| metadata.brokers.len() == 3)
        });
    }
    nodes
}

/// Returns the given offsets, each with the same delivery count.
fn attempt(offsets: RangeInclusive<i64>, delivery_count: i16) -> Vec<(i64, i16)> {
    offsets.map(|offset| (offset, delivery_count)).collect()
}
