//! Seeded random streams. Each subsystem has its own, so an extra draw in one does not affect the others.

use std::cell::Cell;

/// A `SplitMix64` random stream. It works well with any seed and passes the common statistical test suites.
#[derive(Debug)]
pub struct Random {
    state: Cell<u64>,
}

impl Random {
    /// Creates the stream that `name` identifies under `seed`.
    pub fn new(seed: u64, name: &str) -> Self {
        let mut state = seed ^ 0x9E37_79B9_7F4A_7C15;
        for byte in name.bytes() {
            state = (state ^ u64::from(byte)).wrapping_mul(0x0100_0000_01B3);
        }
        let stream = Self { state: Cell::new(state) };
        stream.next();
        stream
    }

    /// Returns the next 64 random bits.
    #[allow(clippy::should_implement_trait)] // takes `&self` and never ends, unlike `Iterator::next`
    pub fn next(&self) -> u64 {
        let state = self.state.get().wrapping_add(0x9E37_79B9_7F4A_7C15);
        self.state.set(state);
        let mut mixed = state;
        mixed = (mixed ^ mixed >> 30).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ mixed >> 31
    }

    /// Returns a number in `0..end`. `end` must not be 0.
    pub fn below(&self, end: u64) -> u64 {
        assert!(end > 0, "range must not be empty");
        ((u128::from(self.next()) * u128::from(end)) >> 64) as u64
    }

    /// Returns a number in the half-open `range`.
    pub fn range(&self, range: std::ops::Range<u64>) -> u64 {
        range.start + self.below(range.end - range.start)
    }

    /// Returns `true` with probability `1/n`.
    pub fn one_in(&self, n: u64) -> bool {
        self.below(n) == 0
    }

    /// Returns a random element of `items`, which must not be empty.
    pub fn pick<'a, T>(&self, items: &'a [T]) -> &'a T {
        &items[self.below(items.len() as u64) as usize]
    }
}
