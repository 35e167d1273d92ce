//! What each command does with its files.

use std::fs;
use std::io::{self, Write as _};
use std::path::Path;

use serde_json::{Value, json};

use crate::args::{CheckArgs, Command, CompareArgs, PlanArgs, RenderArgs, ReportArgs};
use crate::check::{self, Tolerances};
use crate::compare::{self, Settings};
use crate::error::ReportError;
use crate::paths::expand;
use crate::plan::{self, Profile, Question, Unmet};
use crate::render;
use crate::report::Report;
use crate::run::Run;

/// The file of a `--json` that names none: standard output.
const PRINTED: &str = "-";

/// How a command that was done has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Good,
    /// A check found a regression, or a plan cannot be met; it was said.
    Worse,
}

pub(crate) fn run(command: &Command) -> Result<Outcome, ReportError> {
    match command {
        Command::Render(args) => render(args),
        Command::Report(args) => report(args),
        Command::Compare(args) => compare(args),
        Command::Check(args) => check(args),
        Command::Plan(args) => plan(args),
    }
}

fn render(args: &RenderArgs) -> Result<Outcome, ReportError> {
    let mut runs = Run::read_all(&expand(&args.runs)?)?;
    render::sort(&mut runs);
    let document = render::document(args.title.as_deref(), &runs, args.p99);
    if let Some(path) = &args.out {
        write(path, &document.html())?;
    }
    if let Some(path) = &args.markdown {
        write(path, &document.markdown())?;
    }
    let summary = render::summary(&runs, args.p99) + "\n";
    tell(&summary, &render::json(&runs), args.json.then_some(Path::new(PRINTED)))?;
    Ok(Outcome::Good)
}

fn report(args: &ReportArgs) -> Result<Outcome, ReportError> {
    let report = Report::read(&args.folder)?;
    for (name, text) in report.files() {
        write(&args.folder.join(name), &text)?;
    }
    tell(&report.text(), &report.json(), args.json.then_some(Path::new(PRINTED)))?;
    Ok(Outcome::Good)
}

fn compare(args: &CompareArgs) -> Result<Outcome, ReportError> {
    let pairs = if args.runs.is_empty() {
        compare::by_time(Run::read_all(&expand(&args.a)?)?, Run::read_all(&expand(&args.b)?)?)?
    } else {
        compare::alternating(Run::read_all(&expand(&args.runs)?)?)?
    };
    let settings = Settings { first: args.name_a.clone(), second: args.name_b.clone(), noise: args.noise };
    let comparison = compare::compare(&pairs, settings)?;
    tell(&comparison.text(), &comparison.json(), args.json.as_deref())?;
    if let Some(path) = &args.markdown {
        write(path, &comparison.document().markdown())?;
    }
    Ok(Outcome::Good)
}

fn check(args: &CheckArgs) -> Result<Outcome, ReportError> {
    let baseline = check::baseline(&args.baseline)?;
    let runs = Run::read_all(&expand(&args.runs)?)?;
    let tolerances = Tolerances { all: args.tolerance, named: args.figures.iter().cloned().collect() };
    let found = check::check(&runs, &baseline, &tolerances)?;
    let json = json!({"kind": "check", "format": 1, "figures": found.figures,
        "regressions": found.regressions, "doubts": found.doubts});
    tell(&found.text(), &json, args.json.then_some(Path::new(PRINTED)))?;
    for regression in &found.regressions {
        eprintln!("perf-reports: {regression}");
    }
    Ok(if found.regressions.is_empty() { Outcome::Good } else { Outcome::Worse })
}

fn plan(args: &PlanArgs) -> Result<Outcome, ReportError> {
    let profile = Profile::read(&args.profile)?;
    let unusable =
        |why: String| ReportError::asked(format!("{} cannot be used: {why}", args.profile.display()));
    if args.validate {
        let (model, validation) = plan::model(&profile).map_err(unusable)?;
        if args.ingress.is_none() {
            tell(&validation.text(&model), &validation.full_json(&model), args.json.as_deref())?;
        } else if args.json.as_deref() != Some(Path::new(PRINTED)) {
            print(&validation.text(&model))?;
        }
    }
    let Some(question) = question(args) else { return Ok(Outcome::Good) };
    match plan::answer(&profile, &question) {
        Ok(plan) => {
            tell(&plan.text(), &plan.json(), args.json.as_deref())?;
            if let Some(path) = &args.out {
                write(path, &plan.document().html())?;
            }
            Ok(Outcome::Good)
        }
        Err(Unmet::Profile(why)) => Err(unusable(why)),
        Err(Unmet::Unknown(question)) => Err(ReportError::asked(question)),
        Err(Unmet::Plan(why)) => {
            eprintln!("perf-reports: {why}");
            Ok(Outcome::Worse)
        }
    }
}

/// What is asked; nothing if only a validation is.
fn question(args: &PlanArgs) -> Option<Question> {
    Some(Question {
        ingress_bytes_per_s: args.ingress?,
        fan_out: args.fan_out,
        cold_share: args.cold / 100.0,
        record_bytes: args.record,
        batch_bytes: args.batch,
        partitions: args.partitions,
        retention_s: args.retention?,
        replication: args.replication,
        p99_ms: args.p99?,
        growth: args.growth / 100.0,
        years: args.years,
        node_cores: args.node_cores,
        disk_bytes: args.disk,
        disk_bytes_per_s: args.disk_speed,
        disks_max: args.disks_max,
        nic_bytes_per_s: args.nic,
        round_trip_ms: args.round_trip,
        load_max: args.load_max / 100.0,
        spare_nodes: args.spare_nodes,
    })
}

/// Prints JSON where that is asked for, else text.
fn tell(text: &str, json: &Value, json_to: Option<&Path>) -> Result<(), ReportError> {
    match json_to {
        Some(path) if path == Path::new(PRINTED) => print(&format!("{json:#}\n")),
        Some(path) => write(path, &format!("{json:#}\n")).and_then(|()| print(text)),
        None => print(text),
    }
}

/// A reader that has seen enough, as `head`, is no error.
fn print(text: &str) -> Result<(), ReportError> {
    match io::stdout().write_all(text.as_bytes()) {
        Err(cause) if cause.kind() != io::ErrorKind::BrokenPipe => {
            Err(ReportError::writing(Path::new("standard output"), cause))
        }
        _ => Ok(()),
    }
}

fn write(path: &Path, text: &str) -> Result<(), ReportError> {
    fs::write(path, text).map_err(|cause| ReportError::writing(path, cause))
}
