//! Throttles group metadata writes per client address, across all groups.
//!
//! Group records are appended as light writes, which never wait in the log: all records of a partition share
//! one queue, so a waiting record would block every offset commit. However, a tiny request can cause
//! megabytes to be written. Group records are therefore delayed before they are queued, once an address
//! exceeds the combined rate allowed for its light connections.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use reactor::Instant;
use reactor::resource::{ClientKey, TokenBucket};

use crate::limits::{LIGHT_ADDRESS_BYTES_MAX, LIGHT_ADDRESS_BYTES_PER_SECOND};

/// A per-address rate limiter for group records. Each shard has one.
#[derive(Debug, Default)]
pub(super) struct WriteThrottle {
    /// The buckets, in bytes, by address index.
    by_address: RefCell<BTreeMap<usize, TokenBucket>>,
}

impl WriteThrottle {
    /// Charges `kib` KiB to the client's address and returns how many milliseconds the write must be delayed.
    pub(super) fn throttle_ms(&self, client_key: ClientKey, kib: u64, now_ms: i64) -> i64 {
        let (_, address) = client_key.client_buckets();
        let now = Instant::from_ns(0) + Duration::from_millis(now_ms.max(0) as u64);
        let mut by_address = self.by_address.borrow_mut();
        let bucket = by_address.entry(address).or_insert_with(|| {
            TokenBucket::new(LIGHT_ADDRESS_BYTES_PER_SECOND as f64, LIGHT_ADDRESS_BYTES_MAX.get() as f64)
        });
        // A write waits only for the debt of earlier writes.
        let delay = bucket.time_to_repay(now);
        bucket.charge((kib << 10) as f64, now);
        delay.as_millis() as i64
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
