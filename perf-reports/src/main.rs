//! Turns loadgen run files into reports, comparisons, baseline checks and capacity plans.
//!
//! The tool only reads and writes files; it takes no measurements and needs no network. Data flows from
//! [`args`] through [`run`] (versioned run files) and [`metrics`] (named values with a direction) to
//! [`render`], [`report`], [`compare`] or [`check`], which build a [`document`] that is output as [`html`] or
//! [`markdown`]. [`plan`] has its own pipeline, from a profile to a capacity plan.
//!
//! Results are shown as medians with their spread, never as bare means. A difference is reported only if the
//! spread of the paired runs supports it. Anything that makes a run less trustworthy, such as a closed loop,
//! a debug build or a different workload, is shown next to its metrics.
#![forbid(unsafe_code)]
#![cfg_attr(test, recursion_limit = "256")]

mod args;
mod chart;
mod check;
mod commands;
mod compare;
mod document;
mod error;
mod file;
mod html;
mod limits;
mod markdown;
mod metrics;
mod number;
mod paths;
mod plan;
mod ratio;
mod render;
mod report;
mod run;
mod units;

use std::process::ExitCode;

/// Exit status when a check finds a regression or a plan cannot be met.
const EXIT_FAILED: u8 = 1;

/// Exit status for any other error, the same as for a usage error.
const EXIT_ERROR: u8 = 2;

fn main() -> ExitCode {
    let arguments = args::Arguments::from_env();
    match commands::run(&arguments.command) {
        Ok(commands::Outcome::Passed) => ExitCode::SUCCESS,
        Ok(commands::Outcome::Failed) => ExitCode::from(EXIT_FAILED),
        Err(error) => {
            eprintln!("perf-reports: {error}");
            ExitCode::from(EXIT_ERROR)
        }
    }
}
