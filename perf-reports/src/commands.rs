//! The subcommands: each reads its input files, runs its analysis, and writes the output.

use std::fs;
use std::io::{self, Write as _};
use std::path::Path;

use serde_json::{Value, json};

use crate::args::{CheckArgs, Command, CompareArgs, PlanArgs, RenderArgs, ReportArgs};
use crate::check::{self, Tolerances};
use crate::compare::{self, Settings};
use crate::error::ReportError;
use crate::limits::FILE_BYTES_MAX;
use crate::paths::expand;
use crate::plan::{self, PlanError, Profile, Requirements};
use crate::render;
use crate::report::Report;
use crate::run::Run;

/// The `--json` path that means standard output.
const STDOUT_PATH: &str = "-";

/// The outcome of a command that ran to completion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Passed,
    /// A check found a regression, or a plan cannot be met. The reason has already been printed.
    Failed,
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
    emit(&summary, &render::json(&runs), args.json.then_some(Path::new(STDOUT_PATH)))?;
    Ok(Outcome::Passed)
}

fn report(args: &ReportArgs) -> Result<Outcome, ReportError> {
    let report = Report::read(&args.dir)?;
    for (name, text) in report.files() {
        write(&args.dir.join(name), &text)?;
    }
    if let Some(path) = &args.readme {
        let updated = updated_readme(&report, &args.dir, path).map_err(|reason| {
            ReportError::invalid_input(format!("cannot update {}: {reason}", path.display()))
        })?;
        write(path, &updated)?;
    }
    emit(&report.text(), &report.json(), args.json.then_some(Path::new(STDOUT_PATH)))?;
    Ok(Outcome::Passed)
}

fn updated_readme(report: &Report, dir: &Path, readme: &Path) -> Result<String, Box<dyn std::error::Error>> {
    let (dir, readme) = (dir.canonicalize()?, readme.canonicalize()?);
    let link = readme.parent().and_then(|parent| dir.strip_prefix(parent).ok());
    let link = link.ok_or("the report must be in a directory below it")?;
    Ok(report.update_readme(&wire_text::read_to_string(&readme, FILE_BYTES_MAX)?, &link.to_string_lossy())?)
}

fn compare(args: &CompareArgs) -> Result<Outcome, ReportError> {
    let pairs = if args.runs.is_empty() {
        compare::pair_by_time(Run::read_all(&expand(&args.a)?)?, Run::read_all(&expand(&args.b)?)?)?
    } else {
        compare::pair_alternating(Run::read_all(&expand(&args.runs)?)?)?
    };
    let settings = Settings { first: args.name_a.clone(), second: args.name_b.clone(), noise: args.noise };
    let comparison = compare::compare(&pairs, settings)?;
    emit(&comparison.text(), &comparison.json(), args.json.as_deref())?;
    if let Some(path) = &args.markdown {
        write(path, &comparison.document().markdown())?;
    }
    Ok(Outcome::Passed)
}

fn check(args: &CheckArgs) -> Result<Outcome, ReportError> {
    let baseline = check::load_baseline(&args.baseline)?;
    let runs = Run::read_all(&expand(&args.runs)?)?;
    let tolerances = Tolerances { all: args.tolerance, named: args.figures.iter().cloned().collect() };
    let result = check::check(&runs, &baseline, &tolerances)?;
    let json = json!({"kind": "check", "format": 1, "figures": result.metrics,
        "regressions": result.regressions, "doubts": result.warnings});
    emit(&result.text(), &json, args.json.then_some(Path::new(STDOUT_PATH)))?;
    for regression in &result.regressions {
        eprintln!("perf-reports: {regression}");
    }
    Ok(if result.regressions.is_empty() { Outcome::Passed } else { Outcome::Failed })
}

fn plan(args: &PlanArgs) -> Result<Outcome, ReportError> {
    let profile = Profile::read(&args.profile)?;
    let unusable = |reason: String| {
        ReportError::invalid_input(format!("{} cannot be used: {reason}", args.profile.display()))
    };
    if args.validate {
        let (model, validation) = plan::fit_and_validate(&profile).map_err(unusable)?;
        if args.ingress.is_none() {
            emit(&validation.text(&model), &validation.full_json(&model), args.json.as_deref())?;
        } else if args.json.as_deref() != Some(Path::new(STDOUT_PATH)) {
            print(&validation.text(&model))?;
        }
    }
    let Some(requirements) = requirements(args) else { return Ok(Outcome::Passed) };
    match plan::compute_plan(&profile, &requirements) {
        Ok(plan) => {
            emit(&plan.text(), &plan.json(), args.json.as_deref())?;
            if let Some(path) = &args.out {
                write(path, &plan.document().html())?;
            }
            Ok(Outcome::Passed)
        }
        Err(PlanError::Profile(reason)) => Err(unusable(reason)),
        Err(PlanError::Input(message)) => Err(ReportError::invalid_input(message)),
        Err(PlanError::Infeasible(reason)) => {
            eprintln!("perf-reports: {reason}");
            Ok(Outcome::Failed)
        }
    }
}

/// Builds the planning requirements from the arguments. Returns `None` if only `--validate` was requested.
pub(crate) fn requirements(args: &PlanArgs) -> Option<Requirements> {
    Some(Requirements {
        ingress_bytes_per_s: args.ingress?,
        fan_out: args.fan_out.unwrap_or(if args.queue_groups > 0.0 { 0.0 } else { 1.0 }),
        queue_groups: args.queue_groups,
        tls: args.tls,
        cold_share: args.cold / 100.0,
        protocol: args.protocol,
        record_bytes: args.record,
        producers: args.producers,
        in_flight: args.in_flight,
        batch_bytes: args.batch,
        linger_ms: args.linger,
        keyed: args.keyed,
        partitions: args.partitions,
        consumers: args.consumers,
        queues: args.queues,
        sessions: args.sessions,
        retention_s: args.retention?,
        tiering: args.local_retention.map(|local_retention_s| plan::Tiering {
            local_retention_s,
            read_share: args.remote_reads.unwrap_or(0.0) / 100.0,
        }),
        replication: args.replication,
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

/// Prints the text or, if `json_to` is standard output, the JSON. If `json_to` is a file, writes the JSON
/// there and also prints the text.
fn emit(text: &str, json: &Value, json_to: Option<&Path>) -> Result<(), ReportError> {
    match json_to {
        Some(path) if path == Path::new(STDOUT_PATH) => print(&format!("{json:#}\n")),
        Some(path) => write(path, &format!("{json:#}\n")).and_then(|()| print(text)),
        None => print(text),
    }
}

/// Prints to standard output. A closed pipe, as with `| head`, is not an error.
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
