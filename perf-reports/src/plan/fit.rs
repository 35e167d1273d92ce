//! Exact non-negative least squares by exhaustive search.
//!
//! The solver computes the unconstrained solution for every subset of the columns, and picks the non-negative
//! one with the smallest residual. With nine columns, that is 512 small systems and no iteration.

/// Residuals that differ by less than this fraction of the total sum of squares count as equal.
const RESIDUAL_EPSILON: f64 = 1e-12;

/// A pivot below this threshold means that the normalized column is numerically dependent on the others.
const PIVOT_EPSILON: f64 = 1e-10;

/// The non-negative weights of a sum of `N` terms.
#[derive(Clone, Copy, Debug)]
pub(super) struct Weights<const N: usize>(pub(super) [f64; N]);

impl<const N: usize> Default for Weights<N> {
    fn default() -> Self {
        Self([0.0; N])
    }
}

impl<const N: usize> Weights<N> {
    /// Finds the weights with the least squared relative error. A row has the terms and their measured sum.
    pub(super) fn fit(rows: impl IntoIterator<Item = ([f64; N], f64)>) -> Self {
        Self::fit_excess(rows.into_iter().map(|(terms, measured)| (terms, 0.0, measured)))
    }

    /// Like [`Weights::fit`], but each row also has the part of its measurement that is already explained.
    pub(super) fn fit_excess(rows: impl IntoIterator<Item = ([f64; N], f64, f64)>) -> Self {
        let (rows, targets): (Vec<_>, Vec<_>) = rows
            .into_iter()
            .filter(|(_, _, measured)| *measured > 0.0)
            .map(|(terms, explained, measured)| {
                (terms.map(|term| term / measured), 1.0 - explained / measured)
            })
            .unzip();
        non_negative(&rows, &targets).map_or_else(Self::default, Self)
    }

    pub(super) fn apply(&self, terms: [f64; N]) -> f64 {
        self.0.iter().zip(terms).map(|(weight, term)| weight * term).sum()
    }
}

/// Returns the costs `c ≥ 0` that minimize the sum of squares of `rows · c − targets`, or `None` if there are
/// no rows.
fn non_negative<const N: usize>(rows: &[[f64; N]], targets: &[f64]) -> Option<[f64; N]> {
    assert_eq!(rows.len(), targets.len(), "each row needs one target");
    if rows.is_empty() {
        return None;
    }
    let system = NormalEquations::new(rows, targets);
    // The residual, column count and costs of the best subset. Among equal residuals, fewer columns win.
    let mut best: Option<(f64, u32, [f64; N])> = None;
    for subset in 0..1_u32 << N {
        let Some(costs) = system.solve(subset) else { continue };
        let residual = system.residual(&costs);
        let is_better = match &best {
            None => true,
            Some((best_residual, best_columns, _)) => {
                let tolerance = RESIDUAL_EPSILON * system.target_sum_of_squares;
                residual < best_residual - tolerance
                    || (residual < best_residual + tolerance && subset.count_ones() < *best_columns)
            }
        };
        if is_better {
            best = Some((residual, subset.count_ones(), costs));
        }
    }
    let (_, _, mut costs) = best?;
    for (cost, scale) in costs.iter_mut().zip(system.scales) {
        *cost = if scale > 0.0 { *cost / scale } else { 0.0 };
    }
    Some(costs)
}

/// The normal equations, with each column scaled to unit length.
struct NormalEquations<const N: usize> {
    /// The original length of each column.
    scales: [f64; N],
    /// The dot product of each pair of scaled columns (`AᵀA`).
    products: [[f64; N]; N],
    /// The dot product of each scaled column with the targets (`Aᵀb`).
    target_products: [f64; N],
    target_sum_of_squares: f64,
}

impl<const N: usize> NormalEquations<N> {
    fn new(rows: &[[f64; N]], targets: &[f64]) -> Self {
        let mut scales = [0.0; N];
        for (column, scale) in scales.iter_mut().enumerate() {
            *scale = rows.iter().map(|row| row[column] * row[column]).sum::<f64>().sqrt();
        }
        let (mut products, mut target_products) = ([[0.0; N]; N], [0.0; N]);
        for (row, target) in rows.iter().zip(targets) {
            for i in 0..N {
                if scales[i] == 0.0 {
                    continue;
                }
                let value = row[i] / scales[i];
                target_products[i] += value * target;
                for j in (0..N).filter(|j| scales[*j] > 0.0) {
                    products[i][j] += value * row[j] / scales[j];
                }
            }
        }
        let target_sum_of_squares = targets.iter().map(|target| target * target).sum();
        Self { scales, products, target_products, target_sum_of_squares }
    }

    /// Solves the system for the columns in the bit set `subset`. Returns `None` if they are dependent or a
    /// cost is negative.
    fn solve(&self, subset: u32) -> Option<[f64; N]> {
        let chosen: Vec<usize> = (0..N).filter(|column| (subset >> column) & 1 == 1).collect();
        let size = chosen.len();
        // Cholesky decomposition: lower · lowerᵀ = products.
        let mut lower = [[0.0; N]; N];
        for row in 0..size {
            for column in 0..=row {
                let known: f64 = (0..column).map(|k| lower[row][k] * lower[column][k]).sum();
                let remainder = self.products[chosen[row]][chosen[column]] - known;
                if row == column {
                    if remainder < PIVOT_EPSILON {
                        return None;
                    }
                    lower[row][row] = remainder.sqrt();
                } else {
                    lower[row][column] = remainder / lower[column][column];
                }
            }
        }
        // Forward substitution: lower · forward = target_products.
        let mut forward = [0.0; N];
        for row in 0..size {
            let known: f64 = (0..row).map(|k| lower[row][k] * forward[k]).sum();
            forward[row] = (self.target_products[chosen[row]] - known) / lower[row][row];
        }
        // Back substitution: lowerᵀ · solution = forward.
        let mut solution = [0.0; N];
        for row in (0..size).rev() {
            let known: f64 = (row + 1..size).map(|k| lower[k][row] * solution[k]).sum();
            solution[row] = (forward[row] - known) / lower[row][row];
        }
        let mut costs = [0.0; N];
        for (index, column) in chosen.iter().enumerate() {
            if solution[index] < 0.0 {
                return None;
            }
            costs[*column] = solution[index];
        }
        Some(costs)
    }

    /// Returns the residual sum of squares for the scaled `costs`.
    fn residual(&self, costs: &[f64; N]) -> f64 {
        let mut residual = self.target_sum_of_squares;
        for i in 0..N {
            residual -= 2.0 * costs[i] * self.target_products[i];
            for j in 0..N {
                residual += costs[i] * self.products[i][j] * costs[j];
            }
        }
        residual
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the next deterministic pseudorandom number between 0 and 1.
    fn next_random(state: &mut u64) -> f64 {
        *state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (*state >> 11) as f64 / (1_u64 << 53) as f64
    }

    #[test]
    fn recovers_costs_despite_different_column_scales() {
        let truth = [0.5, 0.0, 3000.0, 2e-4];
        let mut state = 7;
        let rows: Vec<[f64; 4]> = (0..12)
            .map(|_| {
                let mut next = || next_random(&mut state);
                [next(), next() * 10.0, next() * 1e-4, next() * 1e4]
            })
            .collect();
        let targets: Vec<f64> =
            rows.iter().map(|row| row.iter().zip(truth).map(|(value, cost)| value * cost).sum()).collect();
        let found = non_negative(&rows, &targets).unwrap();
        for (found, truth) in found.iter().zip(truth) {
            assert!((found - truth).abs() <= 1e-6 * truth.max(1e-6), "{found} is not {truth}");
        }
    }

    #[test]
    fn negative_cost_is_zeroed_and_the_rest_refitted() {
        // The unconstrained solution is 2 and −1. With the constraint, only the first cost remains:
        // (1·1 + 2·1) / (1·1 + 2·2).
        let rows = [[1.0, 1.0], [2.0, 3.0], [0.0, 1.0]];
        let targets = [1.0, 1.0, -1.0];
        let found = non_negative(&rows, &targets).unwrap();
        assert!((found[0] - 0.6).abs() < 1e-12, "{found:?}");
        assert!(found[1].abs() < 1e-12, "{found:?}");
    }

    #[test]
    fn dependent_columns_are_used_once() {
        let rows = [[1.0, 2.0, 0.0], [2.0, 4.0, 0.0], [3.0, 6.0, 0.0]];
        let found = non_negative(&rows, &[5.0, 10.0, 15.0]).unwrap();
        let first = found[0] * rows[0][0] + found[1] * rows[0][1];
        assert!((first - 5.0).abs() < 1e-9, "{found:?}");
        assert!(found.iter().filter(|cost| **cost > 0.0).count() == 1, "{found:?}");
    }

    #[test]
    fn empty_input_has_no_solution() {
        assert!(non_negative::<3>(&[], &[]).is_none());
    }
}
