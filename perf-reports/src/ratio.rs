//! Statistics of paired ratios, and the test for a significant difference.
//!
//! The two runs of a pair are consecutive, so slow drift of the machine affects both and cancels in their
//! ratio. Reports show the median, minimum and maximum of the ratios.
//!
//! The verdict uses a distribution-free confidence interval for the true median (the order statistics of the
//! sign test). The interval runs from the k-th smallest to the k-th largest ratio, with the largest k that
//! gives 95% confidence. With fewer than six pairs it spans all ratios, and the confidence ranges from 75%
//! (three pairs) to 94% (five pairs).

use crate::metrics::Better;
use crate::number::median;

/// The minimum number of pairs for a verdict.
pub(crate) const PAIRS_MIN: usize = 3;

/// The default factor within which a median ratio counts as no difference.
pub(crate) const NOISE: f64 = 1.02;

/// The target confidence level, which is reached if there are enough pairs.
const CONFIDENCE: f64 = 0.95;

/// Summary statistics of the paired ratios.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Spread {
    pub(crate) median: f64,
    pub(crate) min: f64,
    pub(crate) max: f64,
    pub(crate) pairs: usize,
    /// The lower bound of the confidence interval for the true median; `high` is the upper bound.
    pub(crate) low: f64,
    pub(crate) high: f64,
    /// The probability that the interval contains the true median.
    pub(crate) confidence: f64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Better,
    Worse,
    /// The difference is within the spread or the noise threshold.
    NoDifference,
    TooFewPairs,
    /// A run had not settled, so its metrics describe a transient state.
    Unsettled,
    /// The metric has no better direction.
    NotJudged,
}

impl Verdict {
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Better => "better",
            Self::Worse => "worse",
            Self::NoDifference => "no difference that the spread allows",
            Self::TooFewPairs => "too few pairs to say",
            Self::Unsettled => "no verdict: not settled",
            Self::NotJudged => "not judged",
        }
    }
}

/// Returns `second / first`. Two zeros give 1, and an increase from zero gives infinity.
pub(crate) fn between(first: f64, second: f64) -> f64 {
    if first == 0.0 && second == 0.0 { 1.0 } else { second / first }
}

impl Spread {
    /// Computes the statistics, or returns `None` if there are no ratios.
    pub(crate) fn from_ratios(ratios: &[f64]) -> Option<Self> {
        let mut sorted = ratios.to_vec();
        sorted.sort_by(f64::total_cmp);
        let (min, max) = (*sorted.first()?, *sorted.last()?);
        let (rank, confidence) = rank(sorted.len());
        Some(Self {
            median: median(&sorted)?,
            min,
            max,
            pairs: sorted.len(),
            low: sorted[rank - 1],
            high: sorted[sorted.len() - rank],
            confidence,
        })
    }

    /// Decides whether the second side is better or worse. A median within the factor `noise` of 1 counts as
    /// no difference.
    pub(crate) fn verdict(&self, better: Better, noise: f64) -> Verdict {
        let if_higher = match better {
            Better::Higher => Verdict::Better,
            Better::Lower => Verdict::Worse,
            Better::Neither => return Verdict::NotJudged,
        };
        let if_lower = if if_higher == Verdict::Better { Verdict::Worse } else { Verdict::Better };
        if self.pairs < PAIRS_MIN {
            Verdict::TooFewPairs
        } else if self.low > 1.0 && self.median > noise {
            if_higher
        } else if self.high < 1.0 && self.median < 1.0 / noise {
            if_lower
        } else {
            Verdict::NoDifference
        }
    }
}

/// Returns the largest rank, counted from either end, whose interval reaches the confidence level (or rank 1
/// if none does), and the actual confidence.
fn rank(count: usize) -> (usize, f64) {
    let mut chosen = (1, two_sided_tail(count, 1));
    for rank in 2..=count / 2 {
        let miss_probability = two_sided_tail(count, rank);
        if miss_probability > 1.0 - CONFIDENCE {
            break;
        }
        chosen = (rank, miss_probability);
    }
    (chosen.0, 1.0 - chosen.1)
}

/// Returns the probability that fewer than `rank` of `count` fair coin flips land on either one of the sides.
fn two_sided_tail(count: usize, rank: usize) -> f64 {
    let mut probability = 0.5_f64.powi(i32::try_from(count).unwrap_or(i32::MAX));
    let mut sum = 0.0;
    for heads in 0..rank {
        sum += probability;
        probability *= (count - heads) as f64 / (heads + 1) as f64;
    }
    (2.0 * sum).min(1.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(ratios: &[f64], better: Better) -> Verdict {
        Spread::from_ratios(ratios).unwrap().verdict(better, 1.02)
    }

    #[test]
    fn consistent_ratios_give_verdict_by_metric_direction() {
        assert_eq!(verdict(&[1.2, 1.3, 1.1], Better::Higher), Verdict::Better);
        assert_eq!(verdict(&[1.2, 1.3, 1.1], Better::Lower), Verdict::Worse);
        assert_eq!(verdict(&[0.7, 0.8, 0.9], Better::Lower), Verdict::Better);
        assert_eq!(verdict(&[0.7, 0.8, 0.9], Better::Higher), Verdict::Worse);
    }

    #[test]
    fn mixed_ratios_show_no_difference_despite_outlier() {
        assert_eq!(verdict(&[0.95, 1.1, 100.0], Better::Higher), Verdict::NoDifference);
    }

    #[test]
    fn two_pairs_are_too_few_and_one_percent_is_noise() {
        assert_eq!(verdict(&[3.0, 3.1], Better::Higher), Verdict::TooFewPairs);
        assert_eq!(verdict(&[1.01, 1.012, 1.014], Better::Higher), Verdict::NoDifference);
        assert_eq!(verdict(&[2.0, 2.0, 2.0], Better::Neither), Verdict::NotJudged);
    }

    #[test]
    fn single_outlier_does_not_hide_a_difference() {
        let mut ratios = vec![1.3; 11];
        ratios.push(0.5);
        assert_eq!(verdict(&ratios, Better::Higher), Verdict::Better);
        let spread = Spread::from_ratios(&ratios).unwrap();
        assert!(spread.min < 0.51 && spread.confidence >= 0.95, "{spread:?}");
    }

    #[test]
    fn ranks_match_the_sign_test() {
        // For 12 pairs, 2 × P(fewer than 3) = 0.0386, whereas rank 4 gives 0.146.
        let (rank_12, confidence) = rank(12);
        assert_eq!(rank_12, 3);
        assert!((confidence - 0.9614).abs() < 1e-3, "{confidence}");
        for (count, confidence) in [(3, 0.75), (5, 0.9375), (6, 0.96875)] {
            let found = rank(count);
            assert_eq!(found.0, 1);
            assert!((found.1 - confidence).abs() < 1e-9, "{count}: {found:?}");
        }
    }

    #[test]
    fn ratio_handles_zero_values() {
        assert!((between(0.0, 0.0) - 1.0).abs() < f64::EPSILON);
        assert!(between(0.0, 2.0).is_infinite());
        assert_eq!(verdict(&[f64::INFINITY, f64::INFINITY, f64::INFINITY], Better::Lower), Verdict::Worse);
    }
}
