//! Runs the commands of `corelane` against a broker.

use std::ffi::OsString;
use std::io::{Seek as _, Write as _};
use std::process::{Command, Output};
use std::time::Instant;

use serde_json::Value;

use crate::{LONG_TIMEOUT, eventually_within, program};

/// Runs the binary as a client. Methods that take a `line` split it into arguments at whitespace.
#[derive(Clone)]
pub struct Cli {
    env: Vec<(&'static str, OsString)>,
}

impl Cli {
    /// Waits until `corelane status` reports a degraded cluster, with a problem that contains `text`.
    #[track_caller]
    pub fn wait_for_problem(&self, text: &str) {
        eventually_within(LONG_TIMEOUT, &format!("the status mentions '{text}'"), || {
            self.attempt("status")
                .is_err_and(|output| output.contains("health: degraded") && output.contains(text))
        });
    }

    pub fn new(bootstrap: &str) -> Self {
        Self { env: vec![("CORELANE_BOOTSTRAP", bootstrap.into())] }
    }

    /// Adds an environment variable.
    pub fn env(mut self, name: &'static str, value: impl Into<OsString>) -> Self {
        self.env.push((name, value.into()));
        self
    }

    /// Runs a command with `input` as its standard input. Panics if it does not exit in time.
    #[track_caller]
    pub fn run(&self, arguments: &[&str], input: &str) -> Output {
        let mut stdin = tempfile::tempfile().unwrap();
        stdin.write_all(input.as_bytes()).unwrap();
        stdin.rewind().unwrap();
        let mut command = Command::new("timeout");
        command.args(["--signal=KILL", &LONG_TIMEOUT.as_secs().to_string()]).arg(program()).args(arguments);
        let started = Instant::now();
        let output = command.envs(self.env.iter().cloned()).stdin(stdin).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(started.elapsed() < LONG_TIMEOUT, "{arguments:?} timed out: {stderr}");
        output
    }

    /// Returns a command's standard output, or its standard error and output if it fails.
    #[track_caller]
    pub fn attempt(&self, line: &str) -> Result<String, String> {
        outcome(&self.run(&words(line), ""))
    }

    /// Runs a command that must succeed, and returns its standard output.
    #[track_caller]
    pub fn ok(&self, line: &str) -> String {
        self.ok_with_input(line, "")
    }

    /// Like [`Self::ok`], with `input` as the standard input.
    #[track_caller]
    pub fn ok_with_input(&self, line: &str, input: &str) -> String {
        outcome(&self.run(&words(line), input)).expect(line)
    }

    /// Runs a command that must fail, and returns its standard error and output.
    #[track_caller]
    pub fn fails(&self, line: &str) -> String {
        self.attempt(line).expect_err(line)
    }

    /// Runs a command with `--json`, and returns the value of each output line.
    #[track_caller]
    pub fn json_lines(&self, line: &str) -> Vec<Value> {
        self.ok(&format!("{line} --json")).lines().map(|row| serde_json::from_str(row).expect(row)).collect()
    }

    /// Runs a command with `--json`, and returns the value of its last output line.
    #[track_caller]
    pub fn json(&self, line: &str) -> Value {
        self.json_lines(line).pop().expect("the command printed nothing")
    }
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn outcome(output: &Output) -> Result<String, String> {
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    if output.status.success() {
        Ok(stdout)
    } else {
        Err(format!("{}{stdout}", String::from_utf8_lossy(&output.stderr)))
    }
}
