//! Distributions of record sizes and keys, and the shape of headers: parsing and sampling.

use std::fmt;
use std::str::FromStr;

use crate::limits::{LOGNORMAL_BYTES_MAX, VALUE_BYTES_MAX};
use crate::random::{Rng, Zipf};

/// The distribution of value sizes in bytes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum SizeDistribution {
    Fixed(usize),
    /// Uniform between the two bounds, inclusive.
    Uniform(usize, usize),
    /// Log-normal: many small values and a long tail, typical of user-generated content.
    Lognormal {
        median: f64,
        sigma: f64,
        max: usize,
    },
}

impl SizeDistribution {
    /// Samples a size of at least `min_bytes`.
    pub(crate) fn sample(&self, rng: &mut Rng, min_bytes: usize) -> usize {
        let sampled = match *self {
            Self::Fixed(size) => size,
            Self::Uniform(first, last) => first + rng.below((last - first) as u64 + 1) as usize,
            Self::Lognormal { median, sigma, max } => {
                ((median * (sigma * rng.normal()).exp()) as usize).min(max)
            }
        };
        sampled.max(min_bytes)
    }

    /// Returns whether this distribution is usable if every value must have at least `bytes` bytes.
    ///
    /// A log-normal distribution has no lower bound, and [`Self::sample`] raises its small samples to the
    /// minimum, so only its maximum is checked.
    pub(crate) fn can_hold(&self, bytes: usize) -> bool {
        match *self {
            Self::Fixed(size) => size >= bytes,
            Self::Uniform(first, _) => first >= bytes,
            Self::Lognormal { max, .. } => max >= bytes,
        }
    }
}

impl FromStr for SizeDistribution {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let size = |text: &str| match text.parse() {
            Ok(size) if (1..=VALUE_BYTES_MAX).contains(&size) => Ok(size),
            _ => Err(format!("{text:?} is not a number of bytes from 1 to {VALUE_BYTES_MAX}")),
        };
        let is_plain = text.starts_with(|first: char| first.is_ascii_digit());
        let (kind, rest) = text.split_once(':').unwrap_or((if is_plain { "fixed" } else { "" }, text));
        match kind {
            "fixed" => size(rest).map(Self::Fixed),
            "uniform" => {
                let (first, last) = rest.split_once('-').ok_or("expected uniform:A-B")?;
                let (first, last) = (size(first)?, size(last)?);
                if first > last {
                    return Err(format!("lower bound {first} is greater than upper bound {last}"));
                }
                Ok(Self::Uniform(first, last))
            }
            "lognormal" => {
                let parts: Vec<&str> = rest.split(',').collect();
                let (median, sigma, max) = match parts[..] {
                    [median, sigma] => (size(median)?, sigma, LOGNORMAL_BYTES_MAX),
                    [median, sigma, max] => (size(median)?, sigma, size(max)?),
                    _ => return Err("expected lognormal:MEDIAN,SIGMA[,MAX]".to_owned()),
                };
                let sigma = parse_number(sigma, 0.0, 10.0)?;
                Ok(Self::Lognormal { median: median as f64, sigma, max })
            }
            _ => Err("expected N, fixed:N, uniform:A-B or lognormal:MEDIAN,SIGMA[,MAX]".to_owned()),
        }
    }
}

impl fmt::Display for SizeDistribution {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fixed(size) => write!(f, "fixed:{size}"),
            Self::Uniform(first, last) => write!(f, "uniform:{first}-{last}"),
            Self::Lognormal { median, sigma, max } => write!(f, "lognormal:{median},{sigma},{max}"),
        }
    }
}

/// The distribution of record keys.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum KeyDistribution {
    None,
    /// The given number of equally likely keys.
    Uniform(u64),
    /// `(count, skew)`: the n-th of `count` keys has a probability proportional to `1 / n^skew`.
    Zipf(u64, f64),
}

impl FromStr for KeyDistribution {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        const COUNT_MAX: u64 = 1_000_000_000_000;
        let count = |text: &str| match text.parse() {
            Ok(count) if (1..=COUNT_MAX).contains(&count) => Ok(count),
            _ => Err(format!("{text:?} is not a number of keys from 1 to {COUNT_MAX}")),
        };
        match text.split_once(':') {
            None if text == "none" => Ok(Self::None),
            Some(("uniform", keys)) => count(keys).map(Self::Uniform),
            Some(("zipf", rest)) => {
                let (keys, skew) = rest.split_once(',').ok_or("expected zipf:N,S")?;
                Ok(Self::Zipf(count(keys)?, parse_number(skew, 0.0, 10.0)?))
            }
            _ => Err("expected none, uniform:N or zipf:N,S".to_owned()),
        }
    }
}

/// Samples key numbers for one producer thread.
///
/// The keys of a workload are divided among its threads, so a key always comes from the same thread and goes
/// to the same partition. A sample is an index into this thread's share of the keys.
#[derive(Clone, Copy, Debug)]
pub(crate) enum KeySampler {
    Uniform(u64),
    Zipf(Zipf),
}

impl KeySampler {
    /// Creates a sampler for one of `threads` threads. Its share is the key count divided by `threads`,
    /// rounded up. Returns `None` if records have no keys.
    pub(crate) fn new(keys: KeyDistribution, threads: u64) -> Option<Self> {
        match keys {
            KeyDistribution::None => None,
            KeyDistribution::Uniform(count) => Some(Self::Uniform(count.div_ceil(threads))),
            KeyDistribution::Zipf(count, skew) => Some(Self::Zipf(Zipf::new(count.div_ceil(threads), skew))),
        }
    }

    pub(crate) fn sample(&self, rng: &mut Rng) -> u64 {
        match self {
            Self::Uniform(count) => rng.below(*count),
            Self::Zipf(zipf) => zipf.sample(rng),
        }
    }
}

/// The number of headers per record and the size of each header value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct HeaderShape {
    pub(crate) count: usize,
    pub(crate) bytes: usize,
}

impl FromStr for HeaderShape {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        use crate::limits::{HEADER_BYTES_MAX, HEADERS_MAX};
        let invalid = || format!("expected N:BYTES, at most {HEADERS_MAX}:{HEADER_BYTES_MAX}");
        let (count, bytes) = text.split_once(':').ok_or_else(invalid)?;
        match (count.parse(), bytes.parse()) {
            (Ok(count), Ok(bytes)) if count <= HEADERS_MAX && bytes <= HEADER_BYTES_MAX => {
                Ok(Self { count, bytes })
            }
            _ => Err(invalid()),
        }
    }
}

/// Parses a number in the range `min..=max`.
pub(crate) fn parse_number(text: &str, min: f64, max: f64) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(number) if (min..=max).contains(&number) => Ok(number),
        _ => Err(format!("{text:?} is not a number from {min} to {max}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sizes(text: &str) -> Vec<usize> {
        let (sizes, mut rng) = (text.parse::<SizeDistribution>().unwrap(), Rng::stream(1, &[]));
        (0..20_000).map(|_| sizes.sample(&mut rng, 1)).collect()
    }

    #[test]
    fn fixed_and_uniform_sizes_match_spec() {
        assert!(sizes("100").iter().chain(&sizes("fixed:100")).all(|size| *size == 100));
        let uniform = sizes("uniform:10-20");
        for size in 10..=20 {
            let count = uniform.iter().filter(|drawn| **drawn == size).count();
            assert!((1_500..2_200).contains(&count), "{size}: {count}");
        }
        assert!(uniform.iter().all(|size| (10..=20).contains(size)));
    }

    #[test]
    fn lognormal_sizes_match_median_tail_and_max() {
        let mut drawn = sizes("lognormal:1000,1.0,20000");
        drawn.sort_unstable();
        let median = drawn[drawn.len() / 2];
        assert!((950..1050).contains(&median), "{median}");
        // One standard deviation above the median (a factor of e) is the 84.1th percentile.
        let above = drawn[drawn.len() * 841 / 1000];
        assert!((2500..2950).contains(&above), "{above}");
        assert_eq!(drawn.last(), Some(&20_000));
    }

    #[test]
    fn values_are_never_too_small_for_their_stamp() {
        let (sizes, mut rng) = ("lognormal:20,2".parse::<SizeDistribution>().unwrap(), Rng::stream(1, &[]));
        assert!((0..1000).all(|_| sizes.sample(&mut rng, 16) >= 16));
        assert!(sizes.can_hold(16) && !SizeDistribution::Fixed(15).can_hold(16));
    }

    #[test]
    fn rejects_invalid_distributions() {
        for bad in ["", "0", "uniform:5", "uniform:9-5", "lognormal:5", "lognormal:5,x", "triangle:4", "-3"] {
            assert!(bad.parse::<SizeDistribution>().is_err(), "{bad}");
        }
        for bad in ["", "uniform", "uniform:0", "zipf:5", "zipf:5,-1", "both"] {
            assert!(bad.parse::<KeyDistribution>().is_err(), "{bad}");
        }
        for bad in ["", "3", "3:", "1000:1", "1:1000000"] {
            assert!(bad.parse::<HeaderShape>().is_err(), "{bad}");
        }
        assert_eq!("zipf:10,0.9".parse(), Ok(KeyDistribution::Zipf(10, 0.9)));
        assert_eq!("3:40".parse(), Ok(HeaderShape { count: 3, bytes: 40 }));
    }

    #[test]
    fn keys_follow_their_distribution() {
        let count = |keys: &str| {
            let sampler = KeySampler::new(keys.parse().unwrap(), 1).unwrap();
            let mut rng = Rng::stream(5, &[]);
            (0..10_000).filter(|_| sampler.sample(&mut rng) == 0).count()
        };
        assert!((70..130).contains(&count("uniform:100")), "{}", count("uniform:100"));
        assert!(count("zipf:100,1.0") > 1500, "{}", count("zipf:100,1.0"));
        assert!(KeySampler::new(KeyDistribution::None, 1).is_none());
    }
}
