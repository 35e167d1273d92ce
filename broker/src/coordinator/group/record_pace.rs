//! How much is written of groups for one address, over all of its groups.
//!
//! In the log light records do not wait, and those of groups are all light: all of a partition stand in one line, and one that had to
//! wait there would keep everybody's positions. But a request of some bytes can have megabytes written. So records of groups wait before
//! they get there, when an address has had more written than its connections that send little may send together.

use std::cell::RefCell;
use std::collections::BTreeMap;

use storage::Origin;

use crate::limits::{LIGHT_TOGETHER_BYTES_A_SECOND, LIGHT_TOGETHER_BYTES_MAX};

/// How long one KiB counts.
const US_A_KIB: u64 = 1_000_000 / (LIGHT_TOGETHER_BYTES_A_SECOND >> 10);

/// What was written of late. One for a shard.
#[derive(Debug, Default)]
pub(super) struct RecordPace {
    /// Until when it counts, in microseconds of the monotonic clock, by the number of the address.
    until_us: RefCell<BTreeMap<usize, i64>>,
}

impl RecordPace {
    /// Somebody has so many KiB more written, after a rest of this many milliseconds.
    pub(super) fn rest_ms(&self, origin: Origin, kib: u64, now_ms: i64) -> i64 {
        let (_, address) = origin.client();
        let at_once_us = (LIGHT_TOGETHER_BYTES_MAX.get() >> 10) * US_A_KIB;
        let now_us = now_ms.saturating_mul(1000);
        let mut all = self.until_us.borrow_mut();
        let until_us = all.entry(address).or_insert(now_us);
        let before_us = (*until_us).max(now_us);
        *until_us = before_us.saturating_add_unsigned(kib * US_A_KIB);
        (before_us - now_us).saturating_sub_unsigned(at_once_us).max(0) / 1000
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_has_much_written_rests_and_nobody_else_does() {
        let (pace, much) = (RecordPace::default(), Origin::new([1, 1, 1]));
        assert_eq!(pace.rest_ms(much, 16 << 10, 5_000), 0, "the first is not waited for");
        let rest_ms = pace.rest_ms(Origin::new([2, 2, 1]), 1, 5_000);
        assert!((800..1_000).contains(&rest_ms), "{rest_ms}");
        assert_eq!(pace.rest_ms(Origin::new([1, 1, 2]), 1, 5_000), 0);
        assert_eq!(pace.rest_ms(much, 1, 6_100), 0);
    }
}
