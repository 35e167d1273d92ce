//! `loadgen limit`: searches for the highest rate at which a scenario keeps a p99 latency.
//!
//! Each step is an ordinary `loadgen scenario` with scaled rates, whose run file [`step`] judges. It uses new
//! topics and deletes them afterwards, so that no step inherits a backlog. [`search`] chooses the next rate.

mod search;
mod step;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use reactor::Builder;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use self::search::Search;
use self::step::StepRun;
use crate::args::{Command, Invocation, LimitArgs, OutputArgs, WriteArgs};
use crate::client::{ClientError, Cluster};
use crate::part::Part;
use crate::run::Outcome;
use crate::run_file::{print_json, rfc_3339, write_json};
use crate::scenario::Scenario;
use crate::summary::number;

/// Runs a parsed command, given its command line.
type Execute = fn(Invocation, Vec<String>) -> Result<Outcome, ClientError>;

/// The warm-up of each step, unless the scenario or the command line has one.
const WARMUP_DEFAULT_S: f64 = 10.0;

/// Runs the search. The outcome has a fault if no limit was found.
pub(crate) fn run(
    args: &LimitArgs,
    output: &OutputArgs,
    command_line: &[String],
    execute: Execute,
) -> Result<Outcome, ClientError> {
    let warmup_s = check(args, output)?;
    if args.scenario.check {
        eprintln!("{}: each step would warm up for {warmup_s} s", args.scenario.file.display());
        return Ok(Outcome::empty());
    }
    create_empty_directory(&args.out)?;
    let mut scenario_line = as_scenario(command_line)?;
    scenario_line.extend(output.warmup.is_none().then(|| format!("--warmup={warmup_s}")));
    let started_ms = reactor::wall_clock_ms() as u64;
    let mut search = Search::default();
    while let Some(scale) = search.next_scale().filter(|_| search.steps.len() < args.steps) {
        let index = search.steps.len() + 1;
        let path = args.out.join(format!("step-{index:02}.json"));
        let own = [format!("--scale={scale}"), format!("--topic-suffix=-limit-{started_ms:x}-{index}")];
        let text = run_step([scenario_line.as_slice(), &own].concat(), &path, execute).inspect_err(|_| {
            if index > 1 {
                eprintln!("loadgen: step {index} failed. {}", search.conclusion(args.p99_ms));
            }
        })?;
        let unreadable = |error: serde_json::Error| local_error("read", &path, error.into());
        let step = serde_json::from_str::<StepRun>(&text).map_err(unreadable)?.judge(scale, args.p99_ms);
        let mut entry = json!(step);
        let verdict = entry["verdict"].as_str().unwrap_or_default();
        eprintln!("Step {index}: {} records/s, {verdict}: {}", number(step.rate), step.description);
        search.steps.push(step);

        entry["search"] = json!(rfc_3339(started_ms));
        entry["step"] = json!(index);
        entry["target_p99_ms"] = json!(args.p99_ms);
        entry["conclusion"] = json!(search.conclusion(args.p99_ms));
        let mut file: BTreeMap<String, Box<RawValue>> = serde_json::from_str(&text).map_err(unreadable)?;
        file.insert("limit".to_owned(), serde_json::value::to_raw_value(&entry).map_err(unreadable)?);
        write_json(&path, &file)?;
    }
    report(args, output, &search)
}

/// Rejects a search that cannot work before it sends any load, and returns the warm-up of its steps.
fn check(args: &LimitArgs, output: &OutputArgs) -> Result<f64, ClientError> {
    let usage = |message: String| Err(ClientError::Usage(message));
    if output.hdr.is_some() || args.scenario.scale.is_some() || args.scenario.topic_suffix.is_some() {
        return usage(
            "limit runs several steps, and takes neither --hdr, --scale nor --topic-suffix".to_owned(),
        );
    }
    let mut scaled = args.scenario.clone();
    scaled.scale = Some(1.0);
    let Scenario { parts, record } = Scenario::read(&scaled, output.warmup)?;
    let producers = || parts.iter().filter(|part| write_args(&part.command).is_some());
    if !parts
        .iter()
        .filter_map(|part| write_args(&part.command))
        .any(|write| matches!(write.pattern(), Ok(Some(_))))
    {
        return usage(format!(
            "{} has no rate to scale; give the first step's with --set rate=N",
            record.file
        ));
    }
    for part in parts.iter().filter(|part| matches!(part.command, Command::Consume(_))) {
        if !producers().any(|producer| topics(producer) == topics(part)) {
            return usage(format!(
                "no part produces to the topic of {:?}, and each step uses new topics",
                part.name
            ));
        }
    }
    if output.warmup.is_some() || record.warmup_s > 0.0 {
        return Ok(record.warmup_s);
    }
    match Scenario::read(&scaled, Some(WARMUP_DEFAULT_S)) {
        Ok(_) => Ok(WARMUP_DEFAULT_S),
        Err(error) => usage(format!("{error}; or search with --warmup 0")),
    }
}

fn write_args(command: &Command) -> Option<&WriteArgs> {
    match command {
        Command::Produce(args) => Some(&args.write),
        Command::Latency(args) => Some(&args.write),
        Command::Queue(args) => Some(&args.write),
        Command::Verify(args) => Some(&args.write),
        _ => None,
    }
}

fn create_empty_directory(path: &Path) -> Result<(), ClientError> {
    let entries = fs::create_dir_all(path).and_then(|()| fs::read_dir(path));
    match entries.map_err(|cause| local_error("create", path, cause))?.next() {
        None => Ok(()),
        Some(_) => Err(ClientError::Usage(format!(
            "--out {} is not empty; choose another directory",
            path.display()
        ))),
    }
}

/// Returns the command line of `loadgen scenario` with the same file and options.
fn as_scenario(command_line: &[String]) -> Result<Vec<String>, ClientError> {
    let mut kept = Vec::new();
    let mut words = command_line.iter();
    while let Some(word) = words.next() {
        match word.split_once('=') {
            Some((option, _)) if LimitArgs::OWN_OPTIONS.contains(&option) => {}
            None if LimitArgs::OWN_OPTIONS.contains(&word.as_str()) => drop(words.next()),
            _ => kept.push(word.clone()),
        }
    }
    // The word may also be the value of an option.
    let candidates = (1..kept.len()).filter(|index| kept[*index] == "limit");
    let mut replaced =
        candidates.map(|index| [&kept[..index], &["scenario".to_owned()], &kept[index + 1..]].concat());
    replaced
        .find(|line| Invocation::parse(line).is_ok())
        .ok_or_else(|| ClientError::Usage("cannot derive the command line of a step".to_owned()))
}

/// Runs one step, deletes its topics, and returns the text of its run file.
fn run_step(command_line: Vec<String>, path: &Path, execute: Execute) -> Result<String, ClientError> {
    let mut invocation =
        Invocation::parse(&command_line).map_err(|error| ClientError::Usage(error.to_string()))?;
    invocation.output.json = Some(path.to_owned());
    let Command::Scenario(args) = &invocation.command else { unreachable!("a step is a scenario") };
    let parts = Scenario::read(args, invocation.output.warmup)?.parts;
    let outcome = execute(invocation, command_line);
    let deleted = delete_topics(&parts);
    outcome?;
    deleted?;
    fs::read_to_string(path).map_err(|cause| local_error("read", path, cause))
}

fn delete_topics(parts: &[Part]) -> Result<(), ClientError> {
    let mut seen = BTreeSet::new();
    for part in parts {
        let mut names = topics(part);
        names.retain(|name| seen.insert((part.command.bootstrap(), name.clone())));
        if !names.is_empty() {
            let config = part.command.connect_config()?;
            let delete = || async move { Cluster::connect(&config).await?.delete_topics(&names).await };
            Builder::new("loadgen-cleanup").run(delete).map_err(ClientError::reactor_failed)??;
        }
    }
    Ok(())
}

/// Returns the names of the topics that `--topic-suffix` applies to.
fn topics(part: &Part) -> Vec<String> {
    let settings = json!(part.settings);
    let name = match &settings["topic"] {
        Value::Null => return Vec::new(),
        Value::String(name) => name.clone(),
        number => number.to_string(),
    };
    match settings["topics"].as_u64() {
        Some(count) => (0..count).map(|number| format!("{name}-{number}")).collect(),
        None => vec![name],
    }
}

fn report(args: &LimitArgs, output: &OutputArgs, search: &Search) -> Result<Outcome, ClientError> {
    let conclusion = search.conclusion(args.p99_ms);
    let result = json!({"kind": "limit", "format": 1, "target_p99_ms": args.p99_ms,
        "limit_records_per_s": search.limit(), "conclusion": conclusion, "steps": search.steps});
    match &output.json {
        Some(_) if output.prints_json() => print_json(&result)?,
        Some(path) => write_json(path, &result)?,
        None => {}
    }
    if !output.prints_json() {
        let directory = args.out.to_string_lossy();
        let directory = shlex::try_quote(&directory).unwrap_or_default();
        println!("{conclusion}\nTo plot latency against throughput:");
        println!("  perf-reports render {directory}/step-*.json --out {directory}/index.html");
    }
    let faults = search.limit().is_none().then(|| "the search found no limit".to_owned());
    Ok(Outcome { faults: faults.into_iter().collect(), ..Outcome::empty() })
}

fn local_error(verb: &str, path: &Path, cause: std::io::Error) -> ClientError {
    ClientError::Local { context: format!("cannot {verb} {}", path.display()), cause }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<String> {
        line.split(' ').map(str::to_owned).collect()
    }

    fn check_file(text: &str, options: &str) -> Result<f64, String> {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("a.toml");
        fs::write(&file, text).unwrap();
        let line = format!("loadgen limit {} --p99-ms 5 --out x{options}", file.display());
        let Invocation { command: Command::Limit(args), output, .. } =
            Invocation::parse(&words(&line)).unwrap()
        else {
            panic!("expected the limit command")
        };
        check(&args, &output).map_err(|error| error.to_string())
    }

    #[test]
    fn step_has_all_options_except_those_of_the_search() {
        let line =
            words("loadgen --json limit limit --out limit a.toml --p99-ms=5 --set rate=9 --steps 3 -s b:1");
        assert_eq!(
            as_scenario(&line).unwrap(),
            words("loadgen --json limit scenario a.toml --set rate=9 -s b:1")
        );
    }

    #[test]
    fn every_step_warms_up_unless_told_otherwise() {
        let part = "[[part]]\ncommand = \"latency\"\nrate = 100\nseconds = 5\n";
        assert_eq!(check_file(part, ""), Ok(WARMUP_DEFAULT_S));
        assert_eq!(check_file(&format!("warmup_s = 3\n{part}"), ""), Ok(3.0));
        assert_eq!(check_file(part, " --warmup 0"), Ok(0.0));
    }

    #[test]
    fn search_that_cannot_work_is_rejected() {
        let produce = "[[part]]\ncommand = \"produce\"\n";
        for (rest, error) in [
            ("seconds = 5", "no rate to scale"),
            ("rate = 5\nrecords = 50", "or search with --warmup 0"),
            ("rate = 5\n[[part]]\ncommand = \"consume\"\ntopic = \"old\"", "no part produces"),
            ("arrivals = \"replay:a.csv\"", "a.toml:3: part \"produce\": the rates of"),
        ] {
            let found = check_file(&format!("{produce}{rest}"), "").unwrap_err();
            assert!(found.contains(error), "{found}");
        }
    }
}
