//! `check`: compares runs with a saved baseline of the same workload, requiring each metric's ratio to stay
//! within a tolerance.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

use crate::error::ReportError;
use crate::metrics::{self, Better};
use crate::number::{format_ratio, median, significant};
use crate::ratio;
use crate::run::{Run, Workload};

/// Default tolerances by metric name suffix. A metric that matches none is checked only if it is named
/// explicitly.
///
/// Extreme percentiles and maxima are left out, because in short runs they vary by more than any useful
/// tolerance.
const TOLERANCES: [(&str, f64); 8] = [
    ("_per_s", 0.10),
    ("_cpu_s_per_gb", 0.10),
    ("_cpu_s_per_million_records", 0.10),
    ("_cpu_us_per_request", 0.10),
    ("_resident_mb_max", 0.15),
    ("_written_gb_per_gb", 0.10),
    ("_p50_ms", 0.25),
    ("_p99_ms", 0.25),
];

/// The tolerances given on the command line.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tolerances {
    /// Overrides every default tolerance, if set.
    pub(crate) all: Option<f64>,
    /// Tolerances for individual metrics, which are checked even if they have no default.
    pub(crate) named: BTreeMap<String, f64>,
}

impl Tolerances {
    fn explicit(&self, metric: &str) -> Option<f64> {
        self.named.get(metric).or_else(|| self.named.get(without_part(metric))).copied()
    }

    fn default_for(&self, metric: &metrics::Metric) -> Option<f64> {
        let (_, tolerance) = TOLERANCES.iter().find(|(suffix, _)| metric.name.ends_with(suffix))?;
        (metric.better != Better::Neither).then_some(self.all.unwrap_or(*tolerance))
    }
}

fn without_part(metric: &str) -> &str {
    metric.rsplit('/').next().unwrap_or(metric)
}

/// The result of a check.
#[derive(Debug, Default)]
pub(crate) struct CheckResult {
    /// One line of text per checked metric.
    pub(crate) lines: Vec<String>,
    /// The checked metrics as JSON.
    pub(crate) metrics: Vec<serde_json::Value>,
    /// One message per regression.
    pub(crate) regressions: Vec<String>,
    /// Caveats that affect how far the result can be trusted.
    pub(crate) warnings: Vec<String>,
}

/// Loads the baseline runs from a directory.
pub(crate) fn load_baseline(dir: &Path) -> Result<Vec<Run>, ReportError> {
    let paths = crate::paths::json_files(dir)?;
    if paths.is_empty() {
        return Err(ReportError::invalid_input(format!(
            "the baseline directory {} contains no run files",
            dir.display()
        )));
    }
    let runs = Run::read_all(&paths)?;
    match runs.iter().find(|run| run.failed) {
        Some(run) => Err(ReportError::invalid_input(format!(
            "baseline run {} failed its own checks and cannot be used",
            run.path.display()
        ))),
        None => Ok(runs),
    }
}

/// Checks `runs` against `baseline`. Runs of the same workload are combined by their medians.
pub(crate) fn check(
    runs: &[Run],
    baseline: &[Run],
    tolerances: &Tolerances,
) -> Result<CheckResult, ReportError> {
    if runs.is_empty() {
        return Err(ReportError::invalid_input("no runs were given to check"));
    }
    let mut workloads: BTreeMap<Workload, Vec<&Run>> = BTreeMap::new();
    for run in runs {
        workloads.entry(run.workload()).or_default().push(run);
    }
    let mut result = CheckResult::default();
    for (workload, runs) in &workloads {
        let reference: Vec<&Run> =
            baseline.iter().filter(|reference| reference.workload() == *workload).collect();
        if reference.is_empty() {
            return Err(ReportError::invalid_input(format!(
                "the baseline has no run with the workload of {}: {}",
                runs[0].path.display(),
                workload.describe()
            )));
        }
        check_workload(runs, &reference, tolerances, &mut result)?;
    }
    for name in tolerances.named.keys() {
        let mut checked = result.metrics.iter().filter_map(|metric| metric["name"].as_str());
        if !checked.any(|metric| metric == name || without_part(metric) == name) {
            return Err(ReportError::invalid_input(format!(
                "a tolerance was given for {name}, but no run has that metric"
            )));
        }
    }
    Ok(result)
}

fn check_workload(
    runs: &[&Run],
    baseline: &[&Run],
    tolerances: &Tolerances,
    result: &mut CheckResult,
) -> Result<(), ReportError> {
    let label = runs.iter().map(|run| run.label.as_str()).collect::<Vec<_>>().join(", ");
    for run in baseline {
        if run.is_unsettled() {
            return Err(ReportError::invalid_input(format!(
                "baseline run {} had not settled ({}); repeat it with a longer --warmup or a lower rate",
                run.path.display(),
                run.unsettled().unwrap_or_default().join("; ")
            )));
        }
        result.warnings.extend(run.warnings().iter().map(|warning| format!("Baseline: {warning}")));
    }
    for run in runs {
        result.warnings.extend(run.warnings());
        if run.is_unsettled() {
            result.regressions.push(format!("{} had not settled, so it cannot pass", run.label));
        }
        if run.failed {
            result.regressions.push(format!(
                "{} failed its own checks: {}",
                run.label,
                run.faults.join("; ")
            ));
        }
    }
    let host = |run: &Run| (run.host.name.clone(), run.host.cores, run.host.cpu_model.clone());
    if runs.iter().any(|run| baseline.iter().any(|reference| host(run) != host(reference))) {
        result.warnings.push(format!("{label}: the baseline was measured on a different host."));
    }
    let metrics: Vec<_> = runs.iter().map(|run| metrics::extract(run)).collect();
    let before: Vec<_> = baseline.iter().map(|run| metrics::extract(run)).collect();
    for metric in &before[0] {
        let name = &metric.name;
        let explicit = tolerances.explicit(name);
        let Some(tolerance) = explicit.or(tolerances.default_for(metric)) else { continue };
        let values = |runs: &[Vec<metrics::Metric>]| {
            median(&runs.iter().filter_map(|metrics| metrics::find(metrics, name)).collect::<Vec<_>>())
        };
        let better = metrics::direction(&metrics::of_runs(&before, name), &metrics::of_runs(&metrics, name));
        let Some(before) = values(&before) else { continue };
        let Some(now) = values(&metrics) else {
            return Err(ReportError::invalid_input(format!(
                "the baseline has {name}, but {label} does not; measure both the same way"
            )));
        };
        let ratio_now = ratio::between(before, now);
        let limit = 1.0 + tolerance;
        let (is_regression, allowed) = match explicit.map_or(better, |_| metric.better) {
            Better::Neither if explicit.is_some() => (
                ratio_now > limit || ratio_now < 1.0 / limit,
                format!("{} to {}", format_ratio(1.0 / limit), format_ratio(limit)),
            ),
            Better::Neither => (false, "any, because it follows from the load".to_owned()),
            Better::Lower => (ratio_now > limit, format!("at most {}", format_ratio(limit))),
            Better::Higher => (ratio_now < 1.0 / limit, format!("at least {}", format_ratio(1.0 / limit))),
        };
        let values = format!(
            "{} before, {} now, ratio {} (allowed: {allowed})",
            significant(before),
            significant(now),
            format_ratio(ratio_now)
        );
        result
            .lines
            .push(format!("{} {label}: {name}: {values}", if is_regression { "WORSE" } else { "ok   " }));
        result.metrics.push(serde_json::json!({"runs": label, "name": name, "before": before, "now": now,
            "tolerance": tolerance, "worse": is_regression}));
        if is_regression {
            result.regressions.push(format!("{label}: {name} regressed: {values}"));
        }
    }
    Ok(())
}

impl CheckResult {
    pub(crate) fn text(&self) -> String {
        let mut out = String::new();
        for line in &self.lines {
            let _ = writeln!(out, "{line}");
        }
        for warning in &self.warnings {
            let _ = writeln!(out, "! {warning}");
        }
        let _ = match self.regressions.len() {
            0 => writeln!(out, "{} metrics checked, no regressions", self.lines.len()),
            count => {
                writeln!(out, "{count} regressions or failed runs; {} metrics checked", self.lines.len())
            }
        };
        out
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::run::samples::{RunParams, run, run_from_json, run_json};

    fn check_sample(params: RunParams, tolerances: &Tolerances) -> CheckResult {
        check(&[run("now", params)], &[run("kept", RunParams::default())], tolerances).unwrap()
    }

    #[test]
    fn identical_metrics_pass() {
        let result = check_sample(RunParams::default(), &Tolerances::default());
        assert!(result.regressions.is_empty(), "{:?}", result.regressions);
        assert!(result.lines.len() >= 5);
        assert!(result.text().contains("no regressions"));
    }

    #[test]
    fn cpu_regression_reports_both_values_and_ratio() {
        let result =
            check_sample(RunParams { cpu_s_per_gb: 0.6, ..RunParams::default() }, &Tolerances::default());
        assert_eq!(result.regressions.len(), 1, "{:?}", result.regressions);
        let message = &result.regressions[0];
        for part in ["broker_cpu_s_per_gb", "0.500 before", "0.600 now", "ratio 1.20", "at most 1.10"] {
            assert!(message.contains(part), "{part} in {message}");
        }
    }

    #[test]
    fn lower_throughput_regresses_and_higher_does_not() {
        let slower =
            check_sample(RunParams { mb_per_s: 150.0, ..RunParams::default() }, &Tolerances::default());
        assert!(slower.regressions.iter().any(|message| message.contains("value_mb_per_s")), "{slower:?}");
        let faster =
            check_sample(RunParams { mb_per_s: 400.0, ..RunParams::default() }, &Tolerances::default());
        assert!(faster.regressions.is_empty(), "{faster:?}");
    }

    #[test]
    fn tolerances_can_be_global_or_per_metric() {
        let params = RunParams { cpu_s_per_gb: 0.6, ..RunParams::default() };
        assert!(
            check_sample(params, &Tolerances { all: Some(0.3), ..Tolerances::default() })
                .regressions
                .is_empty()
        );
        let one = Tolerances { all: Some(0.3), named: [("broker_cpu_s_per_gb".to_owned(), 0.05)].into() };
        assert_eq!(check_sample(params, &one).regressions.len(), 1);
        let tail = Tolerances { all: None, named: [("latency_p99.9_ms".to_owned(), 0.5)].into() };
        let result = check_sample(RunParams::default(), &tail);
        assert!(
            result.lines.iter().any(|line| line.contains("latency_p99.9_ms")),
            "checked because it was named"
        );
    }

    #[test]
    fn named_metric_is_always_judged() {
        let at = |mb_per_s: f64| {
            let mut run = run_json(RunParams { mb_per_s, ..RunParams::default() });
            run["parts"][0]["results"]["records_due"] = json!(4000);
            run["parts"][0]["results"]["client_cpu_s_per_gb"] = json!(mb_per_s);
            [run_from_json("a", &run)]
        };
        let with = |name: &str| {
            let tolerances = Tolerances { all: None, named: [(name.to_owned(), 0.01)].into() };
            check(&at(180.0), &at(200.0), &tolerances).map(|result| result.regressions.len()).ok()
        };
        assert_eq!(["records_per_s", "client_cpu_s_per_gb", "p99"].map(with), [Some(1), Some(1), None]);
    }

    #[test]
    fn unsettled_run_neither_passes_nor_is_a_baseline() {
        let mut cold = run_json(RunParams::default());
        (cold["settled"], cold["unsettled"]) = (json!(false), json!(["the p50 fell"]));
        let (cold, warm) = ([run_from_json("cold", &cold)], [run("warm", RunParams::default())]);
        let error = check(&warm, &cold, &Tolerances::default()).unwrap_err().to_string();
        assert!(error.contains("had not settled (the p50 fell)"), "{error}");
        assert_eq!(check(&cold, &warm, &Tolerances::default()).unwrap().regressions.len(), 1);
    }

    #[test]
    fn workload_missing_from_baseline_is_rejected() {
        let mut other = run_json(RunParams::default());
        other["parts"][0]["settings"]["acks"] = json!("1");
        let message = check(
            &[run_from_json("now", &other)],
            &[run("kept", RunParams::default())],
            &Tolerances::default(),
        );
        let message = message.unwrap_err().to_string();
        assert!(message.contains("no run with the workload") && message.contains("acks=1"), "{message}");
    }

    #[test]
    fn missing_metric_is_an_error() {
        let mut without_usage = run_json(RunParams::default());
        without_usage["usage"]["broker"] = json!(null);
        without_usage["parts"][0]["results"].as_object_mut().unwrap().remove("broker_cpu_s_per_gb");
        let message = check(
            &[run_from_json("now", &without_usage)],
            &[run("kept", RunParams::default())],
            &Tolerances::default(),
        );
        assert!(message.unwrap_err().to_string().contains("broker_cpu_s_per_gb"));
        let unknown = Tolerances { all: None, named: [("no_such_figure".to_owned(), 0.5)].into() };
        assert!(
            check(&[run("now", RunParams::default())], &[run("kept", RunParams::default())], &unknown)
                .is_err()
        );
    }

    #[test]
    fn multiple_runs_use_their_median() {
        let runs = [1.0, 0.5, 0.51]
            .map(|cpu_s_per_gb| run("now", RunParams { cpu_s_per_gb, ..RunParams::default() }));
        let result = check(&runs, &[run("kept", RunParams::default())], &Tolerances::default()).unwrap();
        assert!(result.regressions.is_empty(), "one outlier among three runs must not count: {result:?}");
    }

    #[test]
    fn failed_run_fails_the_check() {
        let mut failed = run_json(RunParams::default());
        failed["failed"] = json!(true);
        failed["faults"] = json!(["1 lost"]);
        let result = check(
            &[run_from_json("now", &failed)],
            &[run("kept", RunParams::default())],
            &Tolerances::default(),
        )
        .unwrap();
        assert!(result.regressions[0].contains("1 lost"), "{result:?}");
    }
}
