//! `loadgen soak`: a long-running verification with pass/fail thresholds.
//!
//! Records are consumed and checked while they are produced, as in `verify`. There is no second pass at the
//! end, because retention may have deleted the oldest records by then.

use super::verify::{SecondPass, produce_and_verify};
use crate::args::SoakArgs;
use crate::client::ClientError;
use crate::part::Context;
use crate::report::Report;

pub(super) fn run(args: &SoakArgs, context: &Context) -> Result<Report, ClientError> {
    let write = &args.verify.write;
    if write.goal(write.pattern()?.as_ref()).seconds.is_none() {
        let message = "soak needs --seconds or a finite arrival pattern";
        return Err(ClientError::Usage(message.to_owned()));
    }
    if args.resident_mb_max.is_some() && context.usage_source.is_none() {
        let message =
            "--resident-mb-max needs --pid or --metrics, and cannot be used in a scenario with several parts";
        return Err(ClientError::Usage(message.to_owned()));
    }
    let mut report = produce_and_verify(&args.verify, context, SecondPass::Skip)?;
    let checks = thresholds(args, &report);
    report.put("checks", checks.len());
    for threshold in checks.iter().filter(|threshold| !threshold.is_met()) {
        report.fail(threshold.to_string());
    }
    Ok(report)
}

/// A measured value and the bound that it must satisfy.
struct Threshold {
    metric: &'static str,
    measured: Option<f64>,
    bound: Bound,
}

enum Bound {
    AtMost(f64),
    AtLeast(f64),
}

fn thresholds(args: &SoakArgs, report: &Report) -> Vec<Threshold> {
    let at_most = |metric, max: Option<f64>| {
        max.map(|max| Threshold { metric, measured: report.number(metric), bound: Bound::AtMost(max) })
    };
    let done =
        report.number("records").zip(report.number("records_due")).map(|(done, due)| done / due.max(1.0));
    let at_least = |min| Threshold {
        metric: "part of the due records that is done",
        measured: done,
        bound: Bound::AtLeast(min),
    };
    let checks = [
        at_most("produce_p99_ms", args.p99_ms_max),
        at_most("produce_max_ms", args.latency_ms_max),
        args.done_part_min.map(at_least),
        at_most("errors", args.errors_max.map(|max| max as f64)),
        at_most("broker_resident_mb_max", args.resident_mb_max),
    ];
    checks.into_iter().flatten().collect()
}

impl Threshold {
    /// Returns whether the value satisfies the bound. A missing value never does.
    fn is_met(&self) -> bool {
        match (self.measured, &self.bound) {
            (None, _) => false,
            (Some(measured), Bound::AtMost(max)) => measured <= *max,
            (Some(measured), Bound::AtLeast(min)) => measured >= *min,
        }
    }
}

impl std::fmt::Display for Threshold {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} is ", self.metric)?;
        match self.measured {
            Some(measured) => write!(f, "{measured:.3}")?,
            None => f.write_str("not known")?,
        }
        match self.bound {
            Bound::AtMost(max) => write!(f, ", stated was at most {max}"),
            Bound::AtLeast(min) => write!(f, ", stated was at least {min}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threshold_is_checked_and_described() {
        let threshold = |measured, bound| Threshold { metric: "errors", measured, bound };
        assert!(
            threshold(Some(2.0), Bound::AtMost(2.0)).is_met()
                && threshold(Some(2.0), Bound::AtLeast(2.0)).is_met()
        );
        assert!(
            !threshold(Some(3.0), Bound::AtMost(2.0)).is_met()
                && !threshold(None, Bound::AtMost(2.0)).is_met()
        );
        let message = threshold(Some(3.0), Bound::AtMost(2.0)).to_string();
        assert_eq!(message, "errors is 3.000, stated was at most 2");
    }
}
