//! Limits that the simulator can shrink, so that a run with hundreds of records reaches code paths that
//! normally need thousands.
//!
//! A limit that changes behavior when it is reached is declared as a [`Knob`] in its crate's `limits.rs` and
//! read at the point of use:
//!
//! ```
//! use reactor::Knob;
//!
//! /// The maximum number of logs written back during one shutdown.
//! pub const WRITTEN_MAX: Knob = Knob::new("WRITTEN_MAX", 2048, 0..6);
//!
//! assert_eq!(WRITTEN_MAX.get(), 2048);
//! ```
//!
//! Without the `simulator` feature, a knob is a constant. In a simulation, the seed fixes its value for the
//! whole run. Some runs use all defaults; in the others, each knob either keeps its default or is drawn from
//! its range. With the `faults` feature, a real process takes a knob from the variable `REACTOR_KNOB_<name>`, if set.

use std::ops::Range;

use crate::time::Instant;

/// A limit that the simulator may randomize. Its name must be unique across all crates, because the value is
/// derived from the name and the seed.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(not(feature = "simulator"), allow(dead_code, reason = "only the simulator reads the range"))]
pub struct Knob {
    name: &'static str,
    default_value: u64,
    range_start: u64,
    /// The exclusive upper bound of the simulated range.
    range_end: u64,
}

impl Knob {
    /// Creates a limit of `default_value`. A simulation may draw it from `simulated_range` instead.
    pub const fn new(name: &'static str, default_value: u64, simulated_range: Range<u64>) -> Self {
        assert!(simulated_range.start < simulated_range.end);
        Self { name, default_value, range_start: simulated_range.start, range_end: simulated_range.end }
    }

    /// Returns the current value.
    #[inline]
    pub fn get(&self) -> u64 {
        #[cfg(feature = "simulator")]
        if let Some(world) = crate::sim::current() {
            return world.knob(self);
        }
        #[cfg(feature = "faults")]
        if let Some(value) = environment_knobs().get(self.name) {
            return *value;
        }
        self.default_value
    }

    /// Returns whether a test inverts a policy's decision at `now`. The knob is the length in microseconds of the
    /// periods, of which a pseudo-random half is inverted. Its default must be 0, which means never.
    #[inline]
    pub fn inverts(&self, now: Instant) -> bool {
        (now.as_ns() / 1000)
            .checked_div(self.get())
            .is_some_and(|period| period.wrapping_mul(0x9e37_79b9_7f4a_7c15).count_ones().is_multiple_of(2))
    }

    /// Returns the current value as a `usize`.
    #[inline]
    pub fn count(&self) -> usize {
        self.get() as usize
    }

    /// Returns the value outside simulations, for compile-time checks between limits.
    pub const fn default_value(&self) -> u64 {
        self.default_value
    }

    /// Returns the unique name.
    #[cfg(feature = "simulator")]
    pub(crate) fn name(&self) -> &'static str {
        self.name
    }

    /// Returns the value for the simulation with `seed`.
    #[cfg(feature = "simulator")]
    pub(crate) fn draw(&self, seed: u64) -> u64 {
        let use_defaults = crate::sim::Random::new(seed, "knobs").one_in(4);
        let random = crate::sim::Random::new(seed, self.name);
        if use_defaults || random.one_in(3) {
            self.default_value
        } else {
            random.range(self.range_start..self.range_end)
        }
    }
}

/// Returns the knobs that the environment sets, by name.
#[cfg(feature = "faults")]
fn environment_knobs() -> &'static std::collections::BTreeMap<String, u64> {
    static KNOBS: std::sync::OnceLock<std::collections::BTreeMap<String, u64>> = std::sync::OnceLock::new();
    let parse = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
        Some((name.to_str()?.strip_prefix("REACTOR_KNOB_")?.to_owned(), value.to_str()?.parse().ok()?))
    };
    KNOBS.get_or_init(|| std::env::vars_os().filter_map(parse).collect())
}

#[cfg(all(test, feature = "simulator"))]
mod tests {
    use super::*;
    use crate::sim::{Options, Simulation};

    const TEST_LIMIT: Knob = Knob::new("ROOM", 1000, 2..5);

    #[test]
    fn knob_is_drawn_once_per_seed_and_can_be_overridden() {
        let mut seen = std::collections::BTreeSet::new();
        for seed in 0..100 {
            let simulation = Simulation::new(Options::new(seed));
            let drawn = TEST_LIMIT.get();
            assert_eq!(drawn, TEST_LIMIT.get());
            seen.insert(drawn);
            simulation.set_knob(&TEST_LIMIT, 7);
            assert_eq!(TEST_LIMIT.count(), 7);
        }
        assert_eq!(seen.into_iter().collect::<Vec<_>>(), [2, 3, 4, 1000]);
        assert_eq!(TEST_LIMIT.get(), 1000, "default applies outside a simulation");
    }
}
