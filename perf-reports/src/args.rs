//! Command-line arguments of `perf-reports`.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};

use crate::plan::Requirements;
use crate::units;

/// Builds reports, comparisons, regression checks and capacity plans from loadgen run files (`loadgen
/// --json`).
///
/// Exit status: 0 on success, 1 if check found a regression or a plan cannot be met, and 2 on any other
/// error.
#[derive(Debug, Parser)]
#[command(name = "perf-reports", version)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    pub(crate) command: Command,
}

impl Arguments {
    /// Parses the process's arguments, exiting on a usage error.
    pub(crate) fn from_env() -> Self {
        let arguments = Self::parse();
        match &arguments.command {
            // In `compare --json a.json b.json`, the argument after the flag is a run file, not an output
            // path.
            Command::Compare(args) if args.runs.len() % 2 == 1 => Self::parse_from(
                std::env::args_os().map(|arg| if arg == "--json" { "--json=-".into() } else { arg }),
            ),
            _ => arguments,
        }
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Render runs as one report: metrics, latency percentiles, latency over time, throughput versus latency,
    /// CPU, disk and memory.
    ///
    /// The HTML file is self-contained, with inline charts and no network requests. Runs that differ only in
    /// their rate form one throughput-latency curve; pass --note broker=NAME to loadgen to label it.
    Render(RenderArgs),
    /// Build a side-by-side broker report from a directory written by a script in perf-reports/compare.
    ///
    /// Reads report.json and runs/, writes README.md, index.html and (for peer comparisons) chart.svg, and
    /// prints the tables.
    Report(ReportArgs),
    /// Compare two variants pair by pair, using interleaved runs (A B A B …).
    ///
    /// For each metric, shows both medians, the median, minimum and maximum of the paired ratios, and whether
    /// the difference is significant. Failed runs are rejected, and pairs with different workloads are
    /// flagged. There is no verdict if a run had not settled. The steps of two searches by `loadgen limit` are
    /// drawn as two curves.
    Compare(CompareArgs),
    /// Check runs against a saved baseline of the same workload; exits with 1 if a metric regressed beyond
    /// its tolerance.
    ///
    /// The default tolerances are 10% for throughput, CPU and bytes written, 15% for peak memory, and 25% for
    /// p50 and p99 latency. If a workload has several runs, here or in the baseline, their median is used.
    Check(CheckArgs),
    /// Estimate the hardware needed for a workload, from a loadgen run of a trial cluster or from a profile.
    ///
    /// `perf-reports/PROFILE_FORMAT.md` describes the model. Every plan lists its assumptions, what is
    /// extrapolated, and the model's error on workloads that were not used for fitting. If the requirements cannot
    /// be met, the command prints the reason and exits with 1.
    #[command(
        after_help = "Example:\n  perf-reports plan --run trial.json --ingress 200MB/s --retention 3d --disk 30TB"
    )]
    Plan(Box<PlanArgs>),
}

#[derive(Debug, Args)]
pub(crate) struct RenderArgs {
    /// Run files; `*` in a file name is a wildcard.
    #[arg(required = true, value_name = "RUN.json")]
    pub(crate) runs: Vec<PathBuf>,
    /// Write the report as HTML to this file.
    #[arg(long, value_name = "FILE.html", required_unless_present_any = ["markdown", "json"])]
    pub(crate) out: Option<PathBuf>,
    /// Write the report as Markdown to this file.
    #[arg(long, value_name = "FILE.md")]
    pub(crate) markdown: Option<PathBuf>,
    /// Title of the report.
    #[arg(long)]
    pub(crate) title: Option<String>,
    /// Target p99 latency, such as 20ms; it is drawn in the charts, and runs that miss it are listed.
    #[arg(long, value_name = "TIME", value_parser = units::milliseconds)]
    pub(crate) p99: Option<f64>,
    /// Print the metrics as JSON.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ReportArgs {
    /// Directory that contains report.json.
    pub(crate) dir: PathBuf,
    /// Also replace the generated table in this file. The report must have at least five rounds.
    #[arg(long, value_name = "README.md")]
    pub(crate) readme: Option<PathBuf>,
    /// Print JSON instead of text.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct CompareArgs {
    /// Run files of both sides, interleaved: A1 B1 A2 B2 …
    #[arg(value_name = "RUN.json", required_unless_present_all = ["a", "b"], conflicts_with_all = ["a", "b"])]
    pub(crate) runs: Vec<PathBuf>,
    /// Run files of the first side; runs are paired by start time.
    #[arg(long, num_args = 1.., value_name = "RUN.json", requires = "b")]
    pub(crate) a: Vec<PathBuf>,
    /// Run files of the second side.
    #[arg(long, num_args = 1.., value_name = "RUN.json", requires = "a")]
    pub(crate) b: Vec<PathBuf>,
    /// Label of the first side.
    #[arg(long, default_value = "A")]
    pub(crate) name_a: String,
    /// Label of the second side; ratios are second / first.
    #[arg(long, default_value = "B")]
    pub(crate) name_b: String,
    /// Treat a median ratio within this factor of 1 as no difference, regardless of the spread.
    #[arg(long, default_value_t = crate::ratio::NOISE, value_parser = factor)]
    pub(crate) noise: f64,
    /// Print JSON instead of text, or write it to FILE.
    #[arg(long, value_name = "FILE", num_args = 0..=1, default_missing_value = "-")]
    pub(crate) json: Option<PathBuf>,
    /// Write the comparison as HTML to this file, with both sides in each chart.
    #[arg(long, value_name = "FILE.html")]
    pub(crate) out: Option<PathBuf>,
    /// Write the comparison as Markdown to this file.
    #[arg(long, value_name = "FILE.md")]
    pub(crate) markdown: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct CheckArgs {
    /// Directory with the baseline run files.
    #[arg(long, value_name = "DIR")]
    pub(crate) baseline: PathBuf,
    /// Run files to check.
    #[arg(required = true, value_name = "RUN.json")]
    pub(crate) runs: Vec<PathBuf>,
    /// Tolerance for all checked metrics, as a fraction: 0.1 allows 10% worse.
    #[arg(long, value_name = "FRACTION", value_parser = fraction)]
    pub(crate) tolerance: Option<f64>,
    /// Tolerance for one metric, which is then checked even if it is not by default, such as
    /// `latency_p99.9_ms=0.5`.
    #[arg(long = "figure", value_name = "NAME=FRACTION", value_parser = metric_tolerance)]
    pub(crate) figures: Vec<(String, f64)>,
    /// Print JSON instead of text.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct PlanArgs {
    /// Run file of a trial cluster, best of `loadgen/scenarios/calibration.toml`. For AMQP and MQTT, a profile
    /// written by `perf-reports/compare/profile`.
    #[arg(long, visible_alias = "run", value_name = "FILE.json")]
    pub(crate) profile: PathBuf,
    /// Show the fitted costs, and compare predictions with measurements that were not used for fitting: those in
    /// the given run files, or else some from --profile.
    #[arg(long, value_name = "RUN.json", num_args = 0..)]
    pub(crate) validate: Option<Vec<PathBuf>>,
    #[command(flatten)]
    pub(crate) requirements: Requirements,
    /// Print JSON instead of text, or write it to FILE.
    #[arg(long, value_name = "FILE", num_args = 0..=1, default_missing_value = "-")]
    pub(crate) json: Option<PathBuf>,
    /// Write the plan with its charts as HTML to this file.
    #[arg(long, value_name = "FILE.html", conflicts_with = "validate")]
    pub(crate) out: Option<PathBuf>,
}

fn factor(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(number) if (1.0..=100.0).contains(&number) => Ok(number),
        _ => Err("expected a factor from 1 to 100".to_owned()),
    }
}

fn fraction(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(number) if (0.0..=100.0).contains(&number) => Ok(number),
        _ => Err("expected a fraction, such as 0.1 for 10%".to_owned()),
    }
}

fn metric_tolerance(text: &str) -> Result<(String, f64), String> {
    let (name, tolerance) = text.split_once('=').ok_or("expected NAME=FRACTION")?;
    Ok((name.to_owned(), fraction(tolerance)?))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    fn parse(line: &str) -> Result<Command, String> {
        let argv = std::iter::once("perf-reports").chain(line.split_whitespace());
        Arguments::try_parse_from(argv).map(|arguments| arguments.command).map_err(|error| error.to_string())
    }

    #[test]
    fn clap_definition_is_valid() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn compare_accepts_interleaved_or_named_sides() {
        assert!(matches!(parse("compare a1 b1 a2 b2"), Ok(Command::Compare(args)) if args.runs.len() == 4));
        let Ok(Command::Compare(args)) = parse("compare --a a1 a2 --b b1 b2 --name-a old") else {
            panic!("failed to parse")
        };
        assert_eq!((args.a.len(), args.b.len(), args.name_a.as_str()), (2, 2, "old"));
        for bad in ["compare", "compare --a a1", "compare x --a a1 --b b1", "compare a b --noise 0.5"] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn render_requires_input_and_output() {
        assert!(parse("render run.json").is_err());
        assert!(parse("render run.json --markdown x.md").is_ok());
        assert!(parse("render --out x.html").is_err());
    }

    #[test]
    fn tolerances_are_parsed_as_fractions() {
        let Ok(Command::Check(args)) = parse("check --baseline d r --tolerance 0.2 --figure x=0.5") else {
            panic!("failed to parse")
        };
        assert_eq!(args.figures, [("x".to_owned(), 0.5)]);
        for bad in ["--tolerance -1", "--tolerance ten", "--figure x", "--figure x=y"] {
            assert!(parse(&format!("check --baseline d r {bad}")).is_err(), "{bad}");
        }
    }
}
