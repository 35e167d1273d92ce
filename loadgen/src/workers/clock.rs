//! Estimates the offset of a worker's monotonic clock from the coordinator's.
//!
//! The worker reads its clock between the sending of a probe and the arrival of the response, so each probe bounds
//! the offset from both sides, however asymmetric the path is. The estimate is the middle of the tightest bounds.

use reactor::Instant;

/// Bounds of the worker's clock minus the coordinator's, in nanoseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Offset {
    lowest_ns: i64,
    highest_ns: i64,
}

impl Offset {
    pub(super) fn of_probe(sent: Instant, worker_clock: Instant, received: Instant) -> Self {
        let ahead_of = |local: Instant| worker_clock.as_ns().wrapping_sub(local.as_ns()) as i64;
        Self { lowest_ns: ahead_of(received), highest_ns: ahead_of(sent) }
    }

    /// Combines the bounds of two probes that were too close together for the clocks to drift.
    pub(super) fn narrow(self, other: Self) -> Self {
        Self {
            lowest_ns: self.lowest_ns.max(other.lowest_ns),
            highest_ns: self.highest_ns.min(other.highest_ns),
        }
    }

    pub(super) fn estimate_ns(self) -> i64 {
        self.lowest_ns.midpoint(self.highest_ns)
    }

    /// Returns the largest error of this estimate until the time of `later`, if the clocks drift steadily.
    pub(super) fn error_ns(self, later: Self) -> u64 {
        let bounds = [self.lowest_ns, self.highest_ns, later.lowest_ns, later.highest_ns];
        bounds.map(|bound| bound.abs_diff(self.estimate_ns())).into_iter().max().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn probe(at: u64, offset: i64, outward: u64, back: u64) -> Offset {
        let worker_clock = Instant::from_ns((at + outward).wrapping_add_signed(offset));
        Offset::of_probe(Instant::from_ns(at), worker_clock, Instant::from_ns(at + outward + back))
    }

    #[test]
    fn error_covers_asymmetry_and_drift() {
        let before = probe(10_000, -5000, 10, 900).narrow(probe(11_000, -5000, 700, 90));
        assert_eq!((before.estimate_ns(), before.error_ns(before)), (-5040, 50));
        assert_eq!(before.error_ns(probe(90_000, -4700, 20, 20)), 360);
    }
}
