//! Chooses the load of each step, and draws the conclusion.
//!
//! The load doubles or halves until one step has kept the target and another has not. The search then bisects
//! between the two.

use std::cmp::Ordering;

use super::step::{Step, Verdict};
use crate::summary::number;

/// The search ends once the limit is known within this factor.
const PRECISION: f64 = 1.05;

/// The steps so far.
#[derive(Default)]
pub(super) struct Search {
    pub(super) steps: Vec<Step>,
}

impl Search {
    /// Returns the factor for the scenario's rates in the next step, or `None` if the search is complete.
    pub(super) fn next_scale(&self) -> Option<f64> {
        let Some(last) = self.steps.last() else { return Some(1.0) };
        if last.verdict == Verdict::Failed {
            return None;
        }
        // An inconclusive step still shows the direction, but is tried again before the search relies on it.
        let needs_retry = |step: &Step| step.verdict.is_inconclusive() && self.tries(step).count() == 1;
        if !last.met_target && needs_retry(last) {
            return Some(last.scale);
        }
        let low = self.last_tries().filter(|step| step.met_target).max_by(by_scale);
        match (low, self.lowest_above(low)) {
            (Some(low), Some(high)) if high.scale > low.scale * PRECISION => {
                Some((low.scale * high.scale).sqrt())
            }
            (Some(low), Some(_)) => needs_retry(low).then_some(low.scale),
            (Some(low), None) => Some(low.scale * 2.0),
            (None, high) => high.map(|high| high.scale / 2.0),
        }
    }

    /// Returns the highest rate that kept the target, provided that the broker missed it at the next higher one.
    pub(super) fn limit(&self) -> Option<f64> {
        let is_bounded = self.lowest_not_kept()?.verdict == Verdict::Missed;
        self.highest_kept().filter(|_| is_bounded).map(|step| step.rate)
    }

    fn highest_kept(&self) -> Option<&Step> {
        self.steps.iter().filter(|step| step.verdict == Verdict::Kept).max_by(by_scale)
    }

    /// Returns the step above the highest that kept the target.
    fn lowest_not_kept(&self) -> Option<&Step> {
        self.lowest_above(self.highest_kept())
    }

    fn lowest_above(&self, low: Option<&Step>) -> Option<&Step> {
        self.last_tries().filter(|step| low.is_none_or(|low| step.scale > low.scale)).min_by(by_scale)
    }

    fn last_tries(&self) -> impl Iterator<Item = &Step> {
        self.steps.iter().filter_map(|step| self.tries(step).last())
    }

    fn tries(&self, step: &Step) -> impl Iterator<Item = &Step> {
        let scale = step.scale;
        self.steps.iter().filter(move |other| other.scale.total_cmp(&scale).is_eq())
    }

    pub(super) fn conclusion(&self, target_ms: f64) -> String {
        let target = format!("a p99 of {target_ms} ms");
        let above = self
            .lowest_not_kept()
            .map(|step| format!("At {} records/s, {}.", number(step.rate), step.description));
        let Some(kept) = self.highest_kept() else {
            return format!("No limit found: no step kept {target}. {}", above.unwrap_or_default())
                .trim_end()
                .to_owned();
        };
        let rate = number(kept.rate);
        let above = above.unwrap_or_else(|| "No higher rate was tried.".to_owned());
        let doubt = if kept.is_known_settled { "" } else { " It is unknown whether the steps had settled." };
        let missed = self.steps.iter().filter(|step| step.verdict == Verdict::Missed);
        if let (None, Some(missed)) = (self.limit(), missed.map(|step| step.rate).reduce(f64::min)) {
            let missed = number(missed);
            format!(
                "No limit found: the broker keeps {target} at {rate} records/s, but not at {missed}. {above}{doubt}"
            )
        } else if self.limit().is_none() {
            format!(
                "No limit found: the broker keeps {target} at {rate} records/s, and perhaps more. {above}{doubt}"
            )
        } else if self.next_scale().is_some() {
            format!(
                "The limit for {target} is at least {rate} records/s; the search ended early. {above}{doubt}"
            )
        } else {
            format!("The limit for {target} is {rate} records/s. {above}{doubt}")
        }
    }
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "signature required by `max_by`")]
fn by_scale(one: &&Step, other: &&Step) -> Ordering {
    one.scale.total_cmp(&other.scale)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Searches from 1,000 records/s. `broker` gets the rate and the number of earlier steps.
    fn search(broker: impl Fn(f64, usize) -> Verdict) -> Search {
        let mut search = Search::default();
        while let Some(scale) = search.next_scale().filter(|_| search.steps.len() < 12) {
            let rate = scale * 1000.0;
            let verdict = broker(rate, search.steps.len());
            let description = format!("{verdict:?}");
            search.steps.push(Step {
                scale,
                rate,
                p99_ms: None,
                verdict,
                description,
                met_target: verdict == Verdict::Kept,
                is_known_settled: true,
            });
        }
        search
    }

    fn up_to(limit: f64, above: Verdict) -> impl Fn(f64, usize) -> Verdict {
        move |rate, _| if rate <= limit { Verdict::Kept } else { above }
    }

    #[test]
    fn finds_a_limit_above_or_below_the_scenario_within_five_percent() {
        for limit in [30.0, 999.0, 1000.0, 7777.0, 100_000.0] {
            let search = search(up_to(limit, Verdict::Missed));
            let found = search.limit().unwrap();
            assert!(found <= limit && limit <= found * PRECISION, "{found} for {limit}");
            assert!(search.next_scale().is_none());
        }
    }

    #[test]
    fn busy_client_and_unsettled_steps_give_no_limit() {
        for above in [Verdict::Client, Verdict::Unsettled, Verdict::Failed] {
            let search = search(up_to(2500.0, above));
            assert_eq!(search.limit(), None);
            let conclusion = search.conclusion(5.0);
            assert!(conclusion.starts_with("No limit found") && conclusion.ends_with(&format!("{above:?}.")));
        }
    }

    #[test]
    fn cold_first_step_is_repeated() {
        let warm = up_to(3000.0, Verdict::Missed);
        let search =
            search(|rate, earlier| if earlier == 0 { Verdict::Unsettled } else { warm(rate, earlier) });
        assert!(search.limit().unwrap() > 2850.0);
    }

    #[test]
    fn inconclusive_step_that_met_the_target_does_not_end_the_ascent() {
        let mut search = search(|_, _| Verdict::Client);
        search.steps.truncate(1);
        search.steps[0].met_target = true;
        assert_eq!((search.next_scale(), search.limit()), (Some(2.0), None));
    }

    #[test]
    fn running_out_of_steps_is_reported() {
        let conclusion = |limit| search(up_to(limit, Verdict::Missed)).conclusion(5.0);
        assert!(conclusion(0.0).starts_with("No limit found: no step kept a p99 of 5 ms."));
        assert!(conclusion(1e6).contains("at least 724,077 records/s; the search ended early"));
        assert!(conclusion(1e9).ends_with("No higher rate was tried."));
    }
}
