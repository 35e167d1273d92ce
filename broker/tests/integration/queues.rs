//! Tests queues with raw `ShareFetch` and `ShareAcknowledge` requests.
//!
//! The tests in the `as_in_kafka` module also pass against Kafka 4.4 (`BOOTSTRAP`), if that allows locks of one
//! second.

mod as_in_kafka;
mod dead_letters;
mod delivery;
mod lifecycle;
mod sessions;
mod state_log;

use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use crate::support::Broker;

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

/// Returns the given offsets, each with the same delivery count.
fn attempt(offsets: RangeInclusive<i64>, delivery_count: i16) -> Vec<(i64, i16)> {
    offsets.map(|offset| (offset, delivery_count)).collect()
}
