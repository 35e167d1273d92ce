//! Reproducible random numbers. A run has one seed, from which each thread of each part derives its own
//! stream.

/// The splitmix64 generator (Steele, Lea, Flood, "Fast splittable pseudorandom number generators", 2014).
#[derive(Clone, Debug)]
pub(crate) struct Rng {
    state: u64,
}

impl Rng {
    /// Creates the stream identified by `seed` and `stream_id`.
    pub(crate) fn stream(seed: u64, stream_id: &[u64]) -> Self {
        Self { state: stream_id.iter().fold(mix(seed), |state, word| mix(state ^ mix(*word))) }
    }

    pub(crate) fn next_u64(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9E37_79B9_7F4A_7C15);
        mix(self.state)
    }

    /// Returns a uniform sample from `[0, 1)`.
    pub(crate) fn unit(&mut self) -> f64 {
        (self.next_u64() >> 11) as f64 / (1_u64 << 53) as f64
    }

    /// Returns a uniform integer from `0..limit`. `limit` must be positive.
    pub(crate) fn below(&mut self, limit: u64) -> u64 {
        ((u128::from(self.next_u64()) * u128::from(limit)) >> 64) as u64
    }

    /// Returns a sample from the exponential distribution with mean 1.
    pub(crate) fn exponential(&mut self) -> f64 {
        -(1.0 - self.unit()).ln()
    }

    /// Returns a sample from the standard normal distribution, using the Box-Muller transform.
    pub(crate) fn normal(&mut self) -> f64 {
        let radius = (-2.0 * (1.0 - self.unit()).ln()).sqrt();
        radius * (std::f64::consts::TAU * self.unit()).cos()
    }
}

/// The splitmix64 finalizer. Every bit of the result depends on every bit of `word`.
pub(crate) fn mix(word: u64) -> u64 {
    let word = (word ^ (word >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let word = (word ^ (word >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    word ^ (word >> 31)
}

/// The Zipf distribution: rank n, counted from 0, has a probability proportional to `1 / (n + 1)^skew`.
///
/// It uses rejection sampling under an envelope that is 1 up to `x = 1` and `x^-skew` beyond, so the sampling
/// time does not depend on the number of ranks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Zipf {
    skew: f64,
    /// Total area under the envelope.
    area: f64,
}

impl Zipf {
    /// Creates a distribution over `count` ranks. Panics if `count` is 0 or `skew` is negative.
    pub(crate) fn new(count: u64, skew: f64) -> Self {
        assert!(count > 0 && skew >= 0.0);
        let count = count as f64;
        let area =
            if is_one(skew) { 1.0 + count.ln() } else { (count.powf(1.0 - skew) - skew) / (1.0 - skew) };
        Self { skew, area }
    }

    pub(crate) fn sample(&self, rng: &mut Rng) -> u64 {
        loop {
            let point = self.inverse_cdf(rng.unit());
            let rank = (point + 1.0).floor();
            let mut ratio = rank.powf(-self.skew);
            if rank > 1.0 {
                ratio *= point.powf(self.skew);
            }
            if rng.unit() < ratio {
                return rank as u64 - 1;
            }
        }
    }

    /// The inverse CDF of the envelope: returns the point below which `fraction` of its area lies.
    fn inverse_cdf(&self, fraction: f64) -> f64 {
        let area = fraction * self.area;
        if area <= 1.0 {
            area
        } else if is_one(self.skew) {
            (area - 1.0).exp()
        } else {
            (area * (1.0 - self.skew) + self.skew).powf(1.0 / (1.0 - self.skew))
        }
    }
}

fn is_one(skew: f64) -> bool {
    (skew - 1.0).abs() < 1e-9
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_is_determined_by_seed_and_id() {
        let draw = |seed, name: &[u64]| Rng::stream(seed, name).next_u64();
        assert_eq!(draw(1, &[2, 3]), draw(1, &[2, 3]));
        let others = [draw(2, &[2, 3]), draw(1, &[3, 2]), draw(1, &[2]), draw(1, &[2, 3, 0])];
        assert!(others.iter().all(|other| *other != draw(1, &[2, 3])));
    }

    #[test]
    fn distributions_have_expected_moments() {
        const DRAWS: usize = 100_000;
        let mut rng = Rng::stream(7, &[]);
        let mut mean_and_square = |mut draw: Box<dyn FnMut(&mut Rng) -> f64>| {
            let drawn: Vec<f64> = (0..DRAWS).map(|_| draw(&mut rng)).collect();
            let mean = |values: Vec<f64>| values.iter().sum::<f64>() / DRAWS as f64;
            (mean(drawn.clone()), mean(drawn.iter().map(|value| value * value).collect()))
        };
        let near = |actual: (f64, f64), expected: (f64, f64)| {
            (actual.0 - expected.0).abs() < 0.02 && (actual.1 - expected.1).abs() < 0.06
        };
        assert!(near(mean_and_square(Box::new(Rng::unit)), (0.5, 1.0 / 3.0)));
        assert!(near(mean_and_square(Box::new(Rng::exponential)), (1.0, 2.0)));
        assert!(near(mean_and_square(Box::new(Rng::normal)), (0.0, 1.0)));
    }

    #[test]
    fn zipf_ranks_have_expected_frequencies() {
        for skew in [0.0, 0.5, 1.0, 1.3] {
            const COUNT: u64 = 50;
            const DRAWS: u32 = 200_000;
            let (zipf, mut rng) = (Zipf::new(COUNT, skew), Rng::stream(3, &[]));
            let mut actual = [0_u32; COUNT as usize];
            for _ in 0..DRAWS {
                actual[zipf.sample(&mut rng) as usize] += 1;
            }
            let total_weight: f64 = (1..=COUNT).map(|rank| (rank as f64).powf(-skew)).sum();
            for rank in [1_u64, 2, 10, 50] {
                let expected = (rank as f64).powf(-skew) / total_weight;
                let fraction = f64::from(actual[rank as usize - 1]) / f64::from(DRAWS);
                assert!(
                    (fraction - expected).abs() < 0.1 * expected + 0.001,
                    "{skew} {rank}: {fraction} {expected}"
                );
            }
        }
    }
}
