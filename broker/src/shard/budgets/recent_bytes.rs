//! How much somebody has produced of late, which tells light producers from heavy ones.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use reactor::Instant;
use storage::Weight;

use crate::limits::{
    LIGHT_BYTES_A_SECOND, LIGHT_BYTES_MAX, LIGHT_TOGETHER_BYTES_A_SECOND, LIGHT_TOGETHER_BYTES_MAX,
};

/// Bytes that were sent and are not forgotten yet.
pub struct RecentBytes {
    bytes: Cell<u64>,
    counted: Cell<Instant>,
    light_max: u64,
    forgotten_a_second: u64,
}

impl Default for RecentBytes {
    /// Of one connection.
    fn default() -> RecentBytes {
        RecentBytes::new(LIGHT_BYTES_MAX.get(), LIGHT_BYTES_A_SECOND)
    }
}

impl RecentBytes {
    fn new(light_max: u64, forgotten_a_second: u64) -> RecentBytes {
        RecentBytes { bytes: Cell::new(0), counted: Cell::new(reactor::now()), light_max, forgotten_a_second }
    }

    /// Counts so many more, and says what their sender is now.
    pub fn weigh(&self, bytes: usize) -> Weight {
        self.weigh_at(bytes, reactor::now())
    }

    fn weigh_at(&self, bytes: usize, now: Instant) -> Weight {
        let passed = now.since(self.counted.replace(now)).as_secs_f64();
        let forgotten = (passed * self.forgotten_a_second as f64) as u64;
        let recent = self.bytes.get().saturating_sub(forgotten) + bytes as u64;
        // Whoever sent much is light again after a second without.
        self.bytes.set(recent.min(self.light_max + self.forgotten_a_second));
        if recent <= self.light_max { Weight::Light } else { Weight::Heavy }
    }
}

/// What a connection has sent, and what all that send little at its address have together.
pub struct Sender {
    own: RecentBytes,
    little: Rc<RecentBytes>,
}

impl Sender {
    /// Counts so many more, and says what their sender is now.
    pub fn weigh(&self, bytes: usize) -> Weight {
        match self.own.weigh(bytes) {
            Weight::Light => self.little.weigh(bytes),
            heavy => heavy,
        }
    }
}

/// By address, what those that send little have sent together.
#[derive(Default)]
pub struct Senders {
    addresses: RefCell<BTreeMap<u64, Rc<RecentBytes>>>,
}

impl Senders {
    /// One more connection from an address.
    pub fn connect(&self, address: u64) -> Sender {
        let mut addresses = self.addresses.borrow_mut();
        let together =
            || Rc::new(RecentBytes::new(LIGHT_TOGETHER_BYTES_MAX.get(), LIGHT_TOGETHER_BYTES_A_SECOND));
        Sender {
            own: RecentBytes::default(),
            little: addresses.entry(address).or_insert_with(together).clone(),
        }
    }

    /// A connection has ended.
    pub fn disconnect(&self, address: u64) {
        let mut addresses = self.addresses.borrow_mut();
        // This one, and that of the sender that is left.
        if addresses.get(&address).is_some_and(|little| Rc::strong_count(little) <= 2) {
            addresses.remove(&address);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn who_sends_much_is_heavy_until_a_second_has_passed() {
        let start = Instant::from_ns(0);
        let most = LIGHT_BYTES_MAX.usual() as usize;
        let recent =
            RecentBytes { counted: Cell::new(start), ..RecentBytes::new(most as u64, LIGHT_BYTES_A_SECOND) };
        assert_eq!(recent.weigh_at(most, start), Weight::Light);
        assert_eq!(recent.weigh_at(1, start), Weight::Heavy);
        assert_eq!(recent.weigh_at(1 << 30, start), Weight::Heavy);
        let later = start + Duration::from_millis(900);
        assert_eq!(recent.weigh_at(100, later), Weight::Heavy);
        assert_eq!(recent.weigh_at(100, later + Duration::from_millis(200)), Weight::Light);
    }

    #[test]
    fn many_that_send_little_are_together_as_one_that_sends_much() {
        let senders = Senders::default();
        let little = LIGHT_BYTES_MAX.usual() as usize;
        let connected: Vec<Sender> = (0..100).map(|_| senders.connect(1)).collect();
        let elsewhere = senders.connect(2);
        // One that sends much makes nobody else heavy.
        assert_eq!(connected[0].weigh(1 << 30), Weight::Heavy);
        assert_eq!(connected[1].weigh(little), Weight::Light);
        let light = connected[2..].iter().filter(|sender| sender.weigh(little) == Weight::Light).count();
        assert!((1..40).contains(&light), "{light} are light");
        assert_eq!(elsewhere.weigh(little), Weight::Light);
        for sender in connected {
            senders.disconnect(1);
            drop(sender);
        }
        assert_eq!(senders.addresses.borrow().keys().collect::<Vec<_>>(), [&2]);
    }
}
