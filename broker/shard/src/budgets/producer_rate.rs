//! Tracks recent produce volume to classify producers as light or heavy.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use reactor::Instant;
use reactor::resource::TokenBucket;
use storage::Weight;

use crate::limits::{
    LIGHT_ADDRESS_BYTES_MAX, LIGHT_ADDRESS_BYTES_PER_SECOND, LIGHT_BYTES_MAX, LIGHT_BYTES_PER_SECOND,
};

/// Creates a bucket that stays out of debt for as long as a producer is light.
fn light_bucket(bytes_per_second: u64, burst_bytes: u64) -> TokenBucket {
    // Limit the debt, so that any producer becomes light again after one idle second.
    TokenBucket::new(bytes_per_second as f64, burst_bytes as f64).with_debt_max(bytes_per_second as f64)
}

/// The recent produce volume of one connection, together with the combined volume of all light connections
/// from its address.
pub struct ProducerRate {
    connection: TokenBucket,
    address_total: Rc<TokenBucket>,
}

impl ProducerRate {
    /// Records `bytes` and returns whether the connection now counts as light or heavy.
    pub fn record(&self, bytes: usize) -> Weight {
        self.record_at(bytes, reactor::now())
    }

    fn record_at(&self, bytes: usize, now: Instant) -> Weight {
        // A heavy connection is not charged to its address, so it does not affect the others there.
        let is_light =
            self.connection.charge(bytes as f64, now) && self.address_total.charge(bytes as f64, now);
        if is_light { Weight::Light } else { Weight::Heavy }
    }
}

/// The combined produce volume of light connections, per client address.
#[derive(Default)]
pub struct ProducerRates {
    addresses: RefCell<BTreeMap<u64, Rc<TokenBucket>>>,
}

impl ProducerRates {
    /// Registers a connection from `address` and returns its rate tracker.
    pub fn connect(&self, address: u64) -> ProducerRate {
        let mut addresses = self.addresses.borrow_mut();
        let new_bucket =
            || Rc::new(light_bucket(LIGHT_ADDRESS_BYTES_PER_SECOND, LIGHT_ADDRESS_BYTES_MAX.get()));
        ProducerRate {
            connection: light_bucket(LIGHT_BYTES_PER_SECOND, LIGHT_BYTES_MAX.get()),
            address_total: addresses.entry(address).or_insert_with(new_bucket).clone(),
        }
    }

    /// Unregisters a connection from `address`. Must be called before the connection's [`ProducerRate`] is
    /// dropped.
    pub fn disconnect(&self, address: u64) {
        let mut addresses = self.addresses.borrow_mut();
        // One reference is the map's, and the other belongs to the closing connection.
        if addresses.get(&address).is_some_and(|address_total| Rc::strong_count(address_total) <= 2) {
            addresses.remove(&address);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn heavy_producer_becomes_light_after_one_second() {
        let start = Instant::from_ns(0);
        let limit = LIGHT_BYTES_MAX.default_value() as usize;
        let recent = ProducerRates::default().connect(1);
        assert_eq!(recent.record_at(limit, start), Weight::Light);
        assert_eq!(recent.record_at(1, start), Weight::Heavy);
        assert_eq!(recent.record_at(1 << 30, start), Weight::Heavy);
        let later = start + Duration::from_millis(900);
        assert_eq!(recent.record_at(100, later), Weight::Heavy);
        assert_eq!(recent.record_at(100, later + Duration::from_millis(200)), Weight::Light);
    }

    #[test]
    fn many_light_connections_from_one_address_count_as_heavy() {
        let rates = ProducerRates::default();
        let light_bytes = LIGHT_BYTES_MAX.default_value() as usize;
        let connected: Vec<ProducerRate> = (0..100).map(|_| rates.connect(1)).collect();
        let other_address = rates.connect(2);
        // A heavy connection does not affect the other connections from its address.
        assert_eq!(connected[0].record(1 << 30), Weight::Heavy);
        assert_eq!(connected[1].record(light_bytes), Weight::Light);
        let light =
            connected[2..].iter().filter(|sender| sender.record(light_bytes) == Weight::Light).count();
        assert!((1..40).contains(&light), "{light} are light");
        assert_eq!(other_address.record(light_bytes), Weight::Light);
        for sender in connected {
            rates.disconnect(1);
            drop(sender);
        }
        assert_eq!(rates.addresses.borrow().keys().collect::<Vec<_>>(), [&2]);
    }
}
