//! The subcommands: each reads its input files, runs its analysis, and writes the output.

use std::fs;
use std::io::{self, Write as _};
use std::path::Path;

use serde_json::{Value, json};

use crate::args::{CheckArgs, Command, CompareArgs, PlanArgs, RenderArgs, ReportArgs};
use crate::check::{self, Tolerances};
use crate::compare::{self, Settings};
use crate::document::{Block, Document};
use crate::error::ReportError;
use crate::limits::FILE_BYTES_MAX;
use crate::paths::expand;
use crate::plan::{self, Calibration, PlanError, Profile};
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
    write_pages(&document, args.out.as_deref(), args.markdown.as_deref())?;
    let summary = render::summary(&runs, args.p99) + "\n";
    emit(&summary, &render::json(&runs), args.json.then_some(Path::new(STDOUT_PATH)))?;
    Ok(Outcome::Passed)
}

fn write_pages(document: &Document, html: Option<&Path>, markdown: Option<&Path>) -> Result<(), ReportError> {
    html.map_or(Ok(()), |path| write(path, &document.html()))?;
    markdown.map_or(Ok(()), |path| write(path, &document.markdown()))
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
        let (first, second) = (expand(&args.a)?, expand(&args.b)?);
        let mut runs = Run::read_all(&[first.as_slice(), &second].concat())?;
        if runs.iter().all(|run| run.limit.is_some()) {
            return compare_searches(args, runs, first.len());
        }
        let second = runs.split_off(first.len());
        compare::pair_by_time(runs, second)?
    } else {
        compare::pair_alternating(Run::read_all(&expand(&args.runs)?)?)?
    };
    let settings = Settings { first: args.name_a.clone(), second: args.name_b.clone(), noise: args.noise };
    let comparison = compare::compare(&pairs, settings)?;
    emit(&comparison.text(), &comparison.json(), args.json.as_deref())?;
    write_pages(&comparison.document(&pairs), args.out.as_deref(), args.markdown.as_deref())?;
    Ok(Outcome::Passed)
}

/// Renders searches under the names of their sides. Their steps have different rates, and so form no pairs.
fn compare_searches(
    args: &CompareArgs,
    mut runs: Vec<Run>,
    first_count: usize,
) -> Result<Outcome, ReportError> {
    let differences = runs[0].curve().differences(&runs[runs.len() - 1].curve());
    for (index, run) in runs.iter_mut().enumerate() {
        let name = if index < first_count { &args.name_a } else { &args.name_b };
        run.notes.insert("broker".to_owned(), name.clone());
    }
    let mut document =
        render::document(Some(&format!("{} versus {}", args.name_b, args.name_a)), &runs, None);
    let mut summary = render::summary(&runs, None) + "\n";
    if !differences.is_empty() {
        let example = &differences[0];
        let warning = format!("The searches ran different workloads, for example in {example}.");
        summary = format!("{summary}! {warning}\n");
        document.blocks.insert(0, Block::Lead(warning));
    }
    emit(&summary, &render::json(&runs), args.json.as_deref())?;
    write_pages(&document, args.out.as_deref(), args.markdown.as_deref())?;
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
    let calibration = Calibration::new(Profile::read(&args.profile)?);
    if let Some(paths) = &args.validate {
        let runs = expand(paths)?.iter().map(|path| Profile::read(path)).collect::<Result<Vec<_>, _>>()?;
        let checked = (!runs.is_empty()).then(|| calibration.check(runs));
        let validation = checked.as_ref().unwrap_or(&calibration.validation);
        if !args.requirements.has_load() {
            emit(&validation.text(&calibration), &validation.full_json(&calibration), args.json.as_deref())?;
            return Ok(Outcome::Passed);
        } else if args.json.as_deref() != Some(Path::new(STDOUT_PATH)) {
            print(&validation.text(&calibration))?;
        }
    }
    match plan::compute_plan(&calibration, &args.requirements) {
        Ok(plan) => {
            emit(&plan.text(), &plan.json(), args.json.as_deref())?;
            if let Some(path) = &args.out {
                write(path, &plan.document().html())?;
            }
            Ok(if plan.suffices { Outcome::Passed } else { Outcome::Failed })
        }
        Err(PlanError::Profile(reason)) => {
            Err(ReportError::invalid_input(format!("{} cannot be used: {reason}", args.profile.display())))
        }
        Err(PlanError::Input(message)) => Err(ReportError::invalid_input(message)),
        Err(PlanError::Infeasible(reason)) => {
            eprintln!("perf-reports: {reason}");
            Ok(Outcome::Failed)
        }
    }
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
