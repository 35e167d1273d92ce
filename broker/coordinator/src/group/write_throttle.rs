//! Throttles group metadata writes per client address, across all groups.
//!
//! Group records are appended as light writes, which never wait in the log: all records of a partition share
//! one queue, so a waiting record would block every offset commit. However, a tiny request can cause
//! megabytes to be written. Group records are therefore delayed before they are queued, once an address
//! exceeds the combined rate allowed for its light connections.

use std::cell::RefCell;
use std::collections::BTreeMap;

use reactor::resource::ClientKey;

use crate::limits::{LIGHT_ADDRESS_BYTES_MAX, LIGHT_ADDRESS_BYTES_PER_SECOND};

/// The time that one KiB takes at the allowed rate, in microseconds.
const MICROS_PER_KIB: u64 = 1_000_000 / (LIGHT_ADDRESS_BYTES_PER_SECOND >> 10);

/// A per-address rate limiter for group records. Each shard has one.
#[derive(Debug, Default)]
pub(super) struct WriteThrottle {
    /// The monotonic time, in microseconds, at which each address has paid off its writes, by address index.
    until_us: RefCell<BTreeMap<usize, i64>>,
}

impl WriteThrottle {
    /// Charges `kib` KiB to the client's address and returns how many milliseconds the write must be delayed.
    pub(super) fn throttle_ms(&self, client_key: ClientKey, kib: u64, now_ms: i64) -> i64 {
        let (_, address) = client_key.client_buckets();
        let burst_us = (LIGHT_ADDRESS_BYTES_MAX.get() >> 10) * MICROS_PER_KIB;
        let now_us = now_ms.saturating_mul(1000);
        let mut by_address = self.until_us.borrow_mut();
        let until_us = by_address.entry(address).or_insert(now_us);
        let start_us = (*until_us).max(now_us);
        *until_us = start_us.saturating_add_unsigned(kib * MICROS_PER_KIB);
        (start_us - now_us).saturating_sub_unsigned(burst_us).max(0) / 1000
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_heavy_address_is_throttled() {
        let (throttle, heavy) = (WriteThrottle::default(), ClientKey::new([1, 1, 1]));
        assert_eq!(throttle.throttle_ms(heavy, 16 << 10, 5_000), 0, "the first write is not delayed");
        let delay_ms = throttle.throttle_ms(ClientKey::new([2, 2, 1]), 1, 5_000);
        assert!((800..1_000).contains(&delay_ms), "{delay_ms}");
        assert_eq!(throttle.throttle_ms(ClientKey::new([1, 1, 2]), 1, 5_000), 0);
        assert_eq!(throttle.throttle_ms(heavy, 1, 6_100), 0);
    }
}
