//! Non-negative least squares that start from reference values.
//!
//! Measurements rarely determine every weight: a run may lack TLS, or use one replication factor throughout. The
//! fit therefore first scales all reference weights to the measurements, and then moves each as far as they justify.

/// The penalty for doubling or removing a weight, as a squared relative error: as much as one row that is 20% off.
pub(super) const REFERENCE_PENALTY: f64 = 0.04;

/// The passes of the coordinate descent.
const PASSES: usize = 100;

/// The non-negative weights of a sum of `N` terms.
#[derive(Clone, Copy, Debug)]
pub(super) struct Weights<const N: usize>(pub(super) [f64; N]);

impl<const N: usize> Weights<N> {
    /// Finds the weights with the least squared relative error, and returns them with that error and its penalty.
    /// A row has the terms and their measured sum. Without rows, the result is `self`, the reference.
    pub(super) fn fit(self, rows: impl IntoIterator<Item = ([f64; N], f64)>) -> (Self, f64) {
        // Each term as a fraction of its row's measurement, at the reference weights.
        let rows: Vec<[f64; N]> = (rows.into_iter())
            .filter(|(terms, measured)| *measured > 0.0 && self.apply(*terms) > 0.0)
            .map(|(terms, measured)| std::array::from_fn(|index| self.0[index] * terms[index] / measured))
            .collect();
        let log_ratios: f64 = rows.iter().map(|row| row.iter().sum::<f64>().ln()).sum();
        let scale = (-log_ratios / rows.len().max(1) as f64).exp();
        let mut residuals: Vec<f64> = rows.iter().map(|row| 1.0 - scale * row.iter().sum::<f64>()).collect();
        let mut factors = [1.0; N];
        for _ in 0..PASSES {
            for (index, factor) in factors.iter_mut().enumerate() {
                let mut slope = REFERENCE_PENALTY * (1.0 - *factor);
                let mut curvature = REFERENCE_PENALTY;
                for (row, residual) in rows.iter().zip(&residuals) {
                    slope += scale * row[index] * residual;
                    curvature += (scale * row[index]).powi(2);
                }
                let step = (slope / curvature).max(-*factor);
                *factor += step;
                for (row, residual) in rows.iter().zip(&mut residuals) {
                    *residual -= scale * row[index] * step;
                }
            }
        }
        let penalty: f64 = factors.iter().map(|factor| REFERENCE_PENALTY * (factor - 1.0).powi(2)).sum();
        let error: f64 = residuals.iter().map(|residual| residual * residual).sum();
        (Self(std::array::from_fn(|index| self.0[index] * scale * factors[index])), error + penalty)
    }

    pub(super) fn apply(&self, terms: [f64; N]) -> f64 {
        self.0.iter().zip(terms).map(|(weight, term)| weight * term).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REFERENCE: Weights<3> = Weights([1.0, 1000.0, 5.0]);

    #[test]
    fn measured_weights_leave_the_reference() {
        let truth = Weights([3.0, 500.0, 0.0]);
        let terms = (0..12).map(|step| [f64::from(step), f64::from(11 - step) / 200.0, 0.0]);
        let (Weights([first, second, _]), _) = REFERENCE.fit(terms.map(|terms| (terms, truth.apply(terms))));
        assert!((first / 3.0 - 1.0).abs() < 0.1 && (second / 500.0 - 1.0).abs() < 0.1, "{first}, {second}");
    }

    #[test]
    fn one_row_scales_all_weights() {
        let (found, _) = REFERENCE.fit([([1.0, 0.001, 0.0], 4.0)]);
        assert!(found.0.iter().zip(REFERENCE.0).all(|(found, start)| (found / start - 2.0).abs() < 1e-9));
    }

    #[test]
    fn no_weight_is_negative() {
        let (found, _) = REFERENCE.fit([([1.0, 0.0, 0.0], 2.0), ([1.0, 0.001, 0.0], 1.0)]);
        assert!(found.0[0] > 1.0 && found.0[1] == 0.0, "{found:?}");
    }
}
