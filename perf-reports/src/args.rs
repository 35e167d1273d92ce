//! The command line.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};

use crate::units;

/// Pages, comparisons, checks and capacity plans from the run files of loadgen (`--json`).
///
/// Exit status: 0 when all went well, 1 when check found a regression or a plan cannot be met, 2 when the command could
/// not be done.
#[derive(Debug, Parser)]
#[command(name = "perf-reports", version)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    pub(crate) command: Command,
}

impl Arguments {
    /// The command line of this process, which ends if that is wrong.
    pub(crate) fn read() -> Self {
        let arguments = Self::parse();
        match &arguments.command {
            // In `compare --json a.json b.json` what follows the flag is a run, and no file to write.
            Command::Compare(args) if args.runs.len() % 2 == 1 => Self::parse_from(
                std::env::args_os().map(|word| if word == "--json" { "--json=-".into() } else { word }),
            ),
            _ => arguments,
        }
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Make one page of runs: figures, percentile spectrum, latency over time, load against latency, CPU, disk, memory.
    ///
    /// The HTML file needs nothing else: charts are part of it, and it fetches nothing. Runs that differ in their rate alone
    /// become one curve of load against latency; --note broker=NAME at the run names its line.
    Render(RenderArgs),
    /// Make the pages of brokers side by side, from a folder that a script of perf-reports/compare has filled.
    ///
    /// Reads report.json and runs/, writes README.md, index.html and, of peers, chart.svg, and prints the tables.
    Report(ReportArgs),
    /// Compare two sides by runs that were made in turn (A B A B …), pair by pair.
    ///
    /// Of every figure: the median of both sides, the median, least and most of the pairs' ratios, and whether that allows
    /// to call one side better. Runs that failed are refused, pairs of different workloads are named.
    Compare(CompareArgs),
    /// Hold runs against a kept baseline of the same workload; exit with 1 if a figure got worse than is tolerated.
    ///
    /// Without tolerances of its own it checks rates, CPU and bytes written to 10 %, peak memory to 15 %, p50 and p99 to 25 %.
    /// Several runs of one workload, here and in the baseline, count by their median.
    Check(CheckArgs),
    /// Say which machines it takes to carry a load, from a profile of a host and a broker.
    ///
    /// The profile holds measurements only (`perf-reports/PROFILE_FORMAT.md`, where the model is stated, too). Every plan says
    /// what it assumed, what is extrapolated, and how far the model is off on points that it was not fitted to.
    /// A plan that cannot be met is one sentence and exit status 1.
    #[command(
        after_help = "Example:\n  perf-reports plan --profile profile.json --ingress 200MB/s --retention 3d --p99 20ms --disk 30TB"
    )]
    Plan(Box<PlanArgs>),
}

#[derive(Debug, Args)]
pub(crate) struct RenderArgs {
    /// Run files; a `*` in a file name stands for anything.
    #[arg(required = true, value_name = "RUN.json")]
    pub(crate) runs: Vec<PathBuf>,
    /// Write the page to this file.
    #[arg(long, value_name = "FILE.html", required_unless_present_any = ["markdown", "json"])]
    pub(crate) out: Option<PathBuf>,
    /// Write the figures as markdown to this file.
    #[arg(long, value_name = "FILE.md")]
    pub(crate) markdown: Option<PathBuf>,
    /// Title of the page.
    #[arg(long)]
    pub(crate) title: Option<String>,
    /// A target for the 99th percentile, as 20ms: a line in the charts, and which runs keep it.
    #[arg(long, value_name = "TIME", value_parser = units::milliseconds)]
    pub(crate) p99: Option<f64>,
    /// Print the figures as JSON.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ReportArgs {
    /// The folder with report.json.
    pub(crate) folder: PathBuf,
    /// Print JSON in place of text.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct CompareArgs {
    /// Run files of both sides in turn: A1 B1 A2 B2 …
    #[arg(value_name = "RUN.json", required_unless_present_all = ["a", "b"], conflicts_with_all = ["a", "b"])]
    pub(crate) runs: Vec<PathBuf>,
    /// Run files of the first side; paired by the time of the runs.
    #[arg(long, num_args = 1.., value_name = "RUN.json", requires = "b")]
    pub(crate) a: Vec<PathBuf>,
    /// Run files of the second side.
    #[arg(long, num_args = 1.., value_name = "RUN.json", requires = "a")]
    pub(crate) b: Vec<PathBuf>,
    /// What the first side is called.
    #[arg(long, default_value = "A")]
    pub(crate) name_a: String,
    /// What the second side is called; ratios are of it to the first.
    #[arg(long, default_value = "B")]
    pub(crate) name_b: String,
    /// Ratios whose median is within this factor of 1 are no difference, whatever their spread.
    #[arg(long, default_value_t = 1.02, value_parser = factor)]
    pub(crate) noise: f64,
    /// Print JSON in place of text, or write it to FILE.
    #[arg(long, value_name = "FILE", num_args = 0..=1, default_missing_value = "-")]
    pub(crate) json: Option<PathBuf>,
    /// Write the comparison as markdown to this file.
    #[arg(long, value_name = "FILE.md")]
    pub(crate) markdown: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct CheckArgs {
    /// Folder with the run files to measure by.
    #[arg(long, value_name = "DIR")]
    pub(crate) baseline: PathBuf,
    /// Run files to check.
    #[arg(required = true, value_name = "RUN.json")]
    pub(crate) runs: Vec<PathBuf>,
    /// Tolerate this share for every figure: 0.1 lets it be 1.1 times as bad.
    #[arg(long, value_name = "SHARE", value_parser = share)]
    pub(crate) tolerance: Option<f64>,
    /// Tolerance of one figure, which is then checked whatever it is: `latency_p99.9_ms=0.5`
    #[arg(long = "figure", value_name = "NAME=SHARE", value_parser = figure)]
    pub(crate) figures: Vec<(String, f64)>,
    /// Print JSON in place of text.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct PlanArgs {
    /// What was measured.
    #[arg(long, value_name = "PROFILE.json")]
    pub(crate) profile: PathBuf,
    /// Show the costs of the model, and what it predicts of points that it was not fitted to beside what was measured.
    #[arg(long)]
    pub(crate) validate: bool,
    /// What producers write, after their compression: 200MB/s, 5TB/d; a bare number is MB/s.
    #[arg(long, value_name = "RATE", value_parser = |text: &str| units::rate(text, 1e6))]
    #[arg(required_unless_present = "validate", requires_all = ["retention", "p99"])]
    pub(crate) ingress: Option<f64>,
    /// Size of a record; 1KiB is assumed.
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| units::size(text, 1.0))]
    pub(crate) record: Option<f64>,
    /// Partitions of all topics, without their replicas; 100 are assumed.
    #[arg(long, value_name = "COUNT", value_parser = count)]
    pub(crate) partitions: Option<f64>,
    /// How long records are kept: 7d, 12h, 30m or 90s.
    #[arg(long, value_name = "TIME", value_parser = units::seconds, required_unless_present = "validate")]
    pub(crate) retention: Option<f64>,
    /// Longest time from the intended moment of a record to its acknowledgement, of 99 in 100: 20ms.
    #[arg(long, value_name = "TIME", value_parser = units::milliseconds, required_unless_present = "validate")]
    pub(crate) p99: Option<f64>,
    /// How often each record is read.
    #[arg(long, default_value_t = 1.0, value_parser = not_negative)]
    pub(crate) fan_out: f64,
    /// Replicas of each partition.
    #[arg(long = "replicas", value_name = "COUNT", alias = "replication", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=9))]
    pub(crate) replication: u32,
    /// How much more ingress each year, in percent.
    #[arg(long, value_name = "%", default_value_t = 0.0, value_parser = |text: &str| not_negative(text.trim_end_matches('%')))]
    pub(crate) growth: f64,
    /// Plan for the ingress after so many years of growth.
    #[arg(long, default_value_t = 1.0, value_parser = not_negative)]
    pub(crate) years: f64,
    /// Size of a producer's batch; 16KiB are assumed.
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| units::size(text, 1.0))]
    pub(crate) batch: Option<f64>,
    /// Percent of what is read that is no longer in memory.
    #[arg(long, value_name = "%", default_value_t = 0.0, value_parser = percent)]
    pub(crate) cold: f64,
    /// Cores of a machine; without it the plan chooses from 2 to 32.
    #[arg(long = "cores", alias = "node-cores", value_name = "COUNT", value_parser = count)]
    pub(crate) node_cores: Option<f64>,
    /// Size of a machine's disk, which every plan needs: 8TB; a bare number is GB.
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| units::size(text, 1e9))]
    pub(crate) disk: Option<f64>,
    /// What such a disk writes or reads without pause: 500MB/s. Without it the plan says what it must do.
    #[arg(long, value_name = "RATE", value_parser = |text: &str| units::rate(text, 1e6))]
    pub(crate) disk_speed: Option<f64>,
    /// So many such disks may be striped into a machine's one volume.
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) disks_max: u32,
    /// Network of a machine: 10Gbit/s, or 10; without it the plan chooses from 1 to 100.
    #[arg(long, value_name = "RATE", value_parser = |text: &str| units::rate(text, units::GBIT))]
    pub(crate) nic: Option<f64>,
    /// Round trip between nodes, which replicas add to the latency.
    #[arg(long, value_name = "TIME", default_value = "0.5ms", value_parser = units::milliseconds)]
    pub(crate) round_trip: f64,
    /// Plan to use this much of saturation, and of network and disks, in percent.
    #[arg(long, value_name = "%", default_value_t = 70.0, value_parser = percent)]
    pub(crate) load_max: f64,
    /// Nodes that may be gone; 1 if there are replicas, else 0.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(..=31))]
    pub(crate) spare_nodes: Option<u32>,
    /// Print JSON in place of text, or write it to FILE.
    #[arg(long, value_name = "FILE", num_args = 0..=1, default_missing_value = "-")]
    pub(crate) json: Option<PathBuf>,
    /// Write the plan as a page with its curve to this file.
    #[arg(long, value_name = "FILE.html", conflicts_with = "validate")]
    pub(crate) out: Option<PathBuf>,
}

fn factor(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(number) if (1.0..=100.0).contains(&number) => Ok(number),
        _ => Err("expected a factor from 1 to 100".to_owned()),
    }
}

fn share(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(number) if (0.0..=100.0).contains(&number) => Ok(number),
        _ => Err("expected a share, as 0.1 for ten percent".to_owned()),
    }
}

fn figure(text: &str) -> Result<(String, f64), String> {
    let (name, tolerance) = text.split_once('=').ok_or("expected NAME=SHARE")?;
    Ok((name.to_owned(), share(tolerance)?))
}

fn number(text: &str, sound: impl Fn(f64) -> bool, expected: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(number) if number.is_finite() && sound(number) => Ok(number),
        _ => Err(format!("expected {expected}")),
    }
}

fn not_negative(text: &str) -> Result<f64, String> {
    number(text, |number| number >= 0.0, "a number from 0 on")
}

fn percent(text: &str) -> Result<f64, String> {
    number(text.trim_end_matches('%'), |number| (0.0..=100.0).contains(&number), "a percentage from 0 to 100")
}

fn count(text: &str) -> Result<f64, String> {
    number(text, |number| number >= 1.0 && number.fract() == 0.0, "a whole number from 1 on")
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    fn read(line: &str) -> Result<Command, String> {
        let words = std::iter::once("perf-reports").chain(line.split_whitespace());
        Arguments::try_parse_from(words).map(|arguments| arguments.command).map_err(|error| error.to_string())
    }

    #[test]
    fn the_command_line_is_consistent() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn sides_are_given_in_turn_or_by_name() {
        assert!(matches!(read("compare a1 b1 a2 b2"), Ok(Command::Compare(args)) if args.runs.len() == 4));
        let Ok(Command::Compare(args)) = read("compare --a a1 a2 --b b1 b2 --name-a old") else {
            panic!("refused")
        };
        assert_eq!((args.a.len(), args.b.len(), args.name_a.as_str()), (2, 2, "old"));
        for bad in ["compare", "compare --a a1", "compare x --a a1 --b b1", "compare a b --noise 0.5"] {
            assert!(read(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_page_goes_somewhere() {
        assert!(read("render run.json").is_err());
        assert!(read("render run.json --markdown x.md").is_ok());
        assert!(read("render --out x.html").is_err());
    }

    #[test]
    fn tolerances_are_shares() {
        let Ok(Command::Check(args)) = read("check --baseline d r --tolerance 0.2 --figure x=0.5") else {
            panic!("refused")
        };
        assert_eq!(args.figures, [("x".to_owned(), 0.5)]);
        for bad in ["--tolerance -1", "--tolerance ten", "--figure x", "--figure x=y"] {
            assert!(read(&format!("check --baseline d r {bad}")).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_plan_is_asked_in_units_of_people() {
        let line = "plan --profile p --ingress 50 --record 1024 --partitions 60 --retention 7d --p99 20";
        let Ok(Command::Plan(args)) = read(line) else { panic!("refused") };
        assert_eq!((args.retention, args.replication), (Some(7.0 * 86_400.0), 1));
        assert!(read("plan --profile p --validate").is_ok());
        assert!(read("plan --profile p --ingress 50").is_err(), "the rest of the question is missing");
        for bad in ["--retention 7", "--retention -1h", "--load-max 120", "--partitions 1.5", "--ingress 0"] {
            let name = bad.split(' ').next().unwrap();
            let words: Vec<&str> = line.split(' ').skip(1).collect();
            let kept: Vec<String> =
                words.chunks(2).filter(|pair| pair[0] != name).map(|pair| pair.join(" ")).collect();
            let line = format!("plan {} {bad}", kept.join(" "));
            assert!(read(&line).is_err(), "{line}");
        }
    }
}
