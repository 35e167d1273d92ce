//! The seeds and inputs of the randomized tests.

use fastrand::Rng;

/// Runs `test` with `count` random seeds, or with the one in `SEED`. The last seed in the output is the failing one.
pub(crate) fn for_each_seed(count: usize, test: impl Fn(&mut Rng)) {
    let fixed = std::env::var("SEED").ok().map(|seed| seed.parse().unwrap());
    for _ in 0..fixed.map_or(count, |_| 1) {
        let seed = fixed.unwrap_or_else(|| fastrand::u64(..));
        println!("SEED={seed}");
        test(&mut Rng::with_seed(seed));
    }
}

/// Returns a number that is usually close to a point at which signed or unsigned arithmetic wraps around.
pub(crate) fn extreme(rng: &mut Rng) -> u32 {
    match rng.u8(..4) {
        0 => rng.u32(..8),
        1 => u32::MAX - rng.u32(..8),
        2 => (1 << 31) - 4 + rng.u32(..8),
        _ => rng.u32(..),
    }
}
