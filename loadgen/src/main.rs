//! Load generator, latency benchmark and verifier for any Kafka-compatible broker.
//!
//! loadgen treats the broker as a black box and relies only on the wire protocol. A run passes through these
//! modules:
//!
//! 1. [`args`] parses the command line, and [`run`] starts each [`part`] concurrently.
//! 2. [`commands`] looks up the topic and distributes its partitions across [`threads`], each with its own
//!    reactor.
//! 3. The thread's [`producer`] takes send times from [`arrivals`] and contents from [`records`].
//! 4. [`accumulator`] collects records into batches, and [`sender`] sends them through [`client`] and
//!    measures their latency. [`consumer`] fetches them, or [`queue`] does so in a share group.
//! 5. Each thread counts into a [`tally`], and the [`recorder`] merges the tallies interval by interval.
//! 6. The results become a [`report`], its [`summary`] and a [`run_file`].
//!
//! With `--worker`, steps 2 to 5 run on other hosts, and [`workers`] merges their results.
//!
//! In an open loop, latency is measured from each record's intended send time, which avoids coordinated
//! omission. In a closed loop it is measured from the actual send, and the report says so. The CPU time of
//! both the broker and the client is read from `/proc`.
#![forbid(unsafe_code)]

mod accumulator;
mod args;
mod arrivals;
mod backlog;
mod batch_filter;
mod client;
mod commands;
mod consumer;
mod distributions;
mod fetcher;
mod group_member;
mod hdr_log;
mod histogram;
mod host;
mod interrupt;
mod limit;
mod limits;
mod load;
mod metrics;
mod part;
mod payload;
mod process;
mod producer;
mod progress;
mod queue;
mod random;
mod rate_curve;
mod recorder;
mod records;
mod report;
mod run;
mod run_file;
mod samples;
mod scenario;
mod send_stats;
mod sender;
mod serde_forms;
mod settling;
mod strain;
mod summary;
mod tally;
mod team;
mod threads;
mod topic_set;
mod transaction;
mod usage_series;
mod usage_source;
mod verify;
mod workers;

use std::process::ExitCode;
use std::time::Duration;

use args::{Command, Invocation};
use client::ClientError;
use part::Part;
use run::{Outcome, Run};
use scenario::Scenario;

/// Exit status when verification or a threshold check failed.
const EXIT_CHECK_FAILED: u8 = 1;

/// Exit status when the run could not start or was aborted by an error. Usage errors have the same status.
const EXIT_ERROR: u8 = 2;

fn main() -> ExitCode {
    let argv: Vec<String> = std::env::args_os().map(|arg| arg.to_string_lossy().into_owned()).collect();
    if argv.get(1..).is_some_and(|words| words == ["worker"]) {
        return workers::serve().unwrap_or_else(|error| print_error(&error));
    }
    let invocation = Invocation::parse(&argv).unwrap_or_else(|error| error.exit());
    let (prints_json, verbose) = (invocation.output.prints_json(), invocation.output.verbose);
    match execute(invocation, argv) {
        Ok(outcome) if prints_json => print_outcome(&Outcome { reports: Vec::new(), ..outcome }, verbose),
        Ok(outcome) => print_outcome(&outcome, verbose),
        Err(error) => print_error(&error),
    }
}

fn print_error(error: &ClientError) -> ExitCode {
    eprintln!("loadgen: {error}");
    ExitCode::from(EXIT_ERROR)
}

fn execute(invocation: Invocation, command_line: Vec<String>) -> Result<Outcome, ClientError> {
    let Invocation { output, command, settings, argv } = invocation;
    let name = command.name().to_owned();
    let (parts, scenario) = match command {
        Command::Limit(args) => return limit::run(&args, &output, &command_line, execute),
        Command::Scenario(args) => {
            let Scenario { parts, record } = Scenario::read(&args, output.warmup)?;
            if args.check {
                if output.prints_json() {
                    run_file::print_json(&serde_json::json!({"file": record.file, "parts": parts.len()}))?;
                } else {
                    println!("{}: {} parts", record.file, parts.len());
                    for part in parts.iter().filter(|_| output.verbose) {
                        println!("{}: {}", part.name, part.argv.join(" "));
                    }
                }
                return Ok(Outcome::empty());
            }
            (parts, Some(record))
        }
        command => {
            let part = Part {
                name: name.clone(),
                command,
                settings,
                argv,
                after: Vec::new(),
                delay: Duration::ZERO,
                until: Vec::new(),
            };
            part.check(output.warmup.unwrap_or(0.0))?;
            (vec![part], None)
        }
    };
    let stop = interrupt::install_handler()?;
    Run { command: name, command_line, output, parts, scenario, stop }.execute()
}

/// Prints the reports and failures, and returns the exit status.
fn print_outcome(outcome: &Outcome, verbose: bool) -> ExitCode {
    for (index, (name, report)) in outcome.reports.iter().enumerate() {
        if outcome.reports.len() > 1 {
            println!("{}[{name}]", if index > 0 { "\n" } else { "" });
        }
        print!("{}", if verbose { report.to_string() } else { summary::summarize(report) });
    }
    if !outcome.reports.is_empty() && !outcome.workers.is_empty() {
        let parts: Vec<&str> = outcome.reports.iter().map(|(name, _)| name.as_str()).collect();
        print!("\n[workers]\n{}", summary::summarize_workers(&outcome.workers, &parts));
    }
    for warning in &outcome.warnings {
        eprintln!("loadgen: {warning}");
    }
    if outcome.interrupted {
        eprintln!("loadgen: interrupted; results are partial");
    }
    for reason in &outcome.settling.unsettled {
        eprintln!("loadgen: the run had not settled: {reason}");
    }
    for fault in &outcome.faults {
        eprintln!("loadgen: {fault}");
    }
    if outcome.faults.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(EXIT_CHECK_FAILED) }
}
