//! The seeds of the randomized tests.

use fastrand::Rng;

/// Runs `test` with `count` random seeds, or with the one in `SEED`. The last seed in the output is the failing one.
pub(super) fn for_each_seed(count: usize, test: impl Fn(&mut Rng)) {
    let fixed = std::env::var("SEED").ok().map(|seed| seed.parse().unwrap());
    for _ in 0..fixed.map_or(count, |_| 1) {
        let seed = fixed.unwrap_or_else(|| fastrand::u64(..));
        println!("SEED={seed}");
        test(&mut Rng::with_seed(seed));
    }
}
