//! Abuse tests: hostile clients attack the real broker binary while a light client checks that it is still
//! served.
//!
//! The attacks run one at a time. Each runs in its own process (this test binary, re-executed) at the lowest
//! priority, to approximate an attacker on another machine. The test checks that:
//!
//! - every invalid request gets an error response or a closed connection, and never hangs;
//! - the broker's memory stays within its budgets;
//! - the light client loses no records and is not starved.
//!
//! Environment variables:
//!
//! - `SEED` reproduces the random choices of an earlier run.
//! - `ABUSE_SECONDS` is the duration of each round of an attack (default 2).
//! - `ABUSE` is a comma-separated list of the attacks to run.
//! - `ABUSE_STRICT=1` compares the light client's p99 latency with a baseline; see [`strict`]. This needs a
//!   release build (`CORELANE_BIN`) and an otherwise idle machine. Without it, p99 is printed and only has to
//!   stay within [`MAX_P99_LATENCY`].
#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests should panic on unexpected errors")]
#![allow(unreachable_pub, reason = "these modules are private to one test binary")]

#[allow(dead_code, reason = "only the API list and the seed are used here")]
#[path = "../../../../wire/tests/apis/mod.rs"]
mod apis;
mod attacker;
mod batches;
mod connections;
mod frames;
mod light;
mod memory;
mod mutations;
mod readers;
mod strict;
mod waiting;

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use testkit::admin::Admin;
use testkit::{Broker, eventually};

use attacker::{ATTACKS, Target};
use light::{LightClient, Samples};
use memory::MemoryMonitor;

/// Limit on the light client's p99 latency outside strict mode. The machine may be building and testing at
/// the same time, so this detects only starvation.
const MAX_P99_LATENCY: Duration = Duration::from_secs(5);

fn round_seconds() -> u64 {
    std::env::var("ABUSE_SECONDS").ok().and_then(|seconds| seconds.parse().ok()).unwrap_or(2)
}

fn is_selected(kind: &str) -> bool {
    std::env::var("ABUSE").map_or(true, |names| names.split(',').any(|name| name == kind))
}

/// Starts the attacker process at the lowest priority, so that its own CPU use does not affect the
/// measurement.
fn launch(kind: &str, seed: u64, target: &Target) -> Child {
    let mut command = Command::new("nice");
    command.args(["-n", "19"]).arg(std::env::current_exe().unwrap());
    command.args(["--exact", "attacker_process", "--ignored", "--nocapture"]);
    command.envs(target.to_env()).env("ABUSE_KIND", kind).env("SEED", seed.to_string());
    command.env("ABUSE_SECONDS", round_seconds().to_string());
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// Waits for the attacker to exit and returns its summary. Panics if the attacker failed, for example because
/// a request hung.
fn wait_for_summary(kind: &str, seed: u64, attacker: Child) -> String {
    let output = attacker.wait_with_output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let summary = text.lines().find_map(|line| line.split_once("tally: ")).map(|(_, tally)| tally.to_owned());
    let full_output = || format!("{text}{}", String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{kind}, SEED={seed}: {}", full_output());
    summary.unwrap_or_else(|| panic!("{kind}: no tally line in the attacker's output: {}", full_output()))
}

/// The light client, a monitor of its broker's memory, and the target to attack.
struct Harness {
    light: LightClient,
    memory: MemoryMonitor,
    target: Target,
    seed: u64,
}

impl Harness {
    /// Runs one round of the attack `kind` against the light client's broker, or against `decoy` if given.
    /// Returns the light client's latency samples and the attacker's summary.
    fn run_attack(&mut self, kind: &str, round: u64, decoy: Option<&Target>) -> (Samples, String) {
        let seed = self.seed.wrapping_add(round);
        let mut attacker = launch(kind, seed, decoy.unwrap_or(&self.target));
        let memory = &mut self.memory;
        let samples = self.light.run(Duration::MAX, || {
            memory.sample();
            attacker.try_wait().unwrap().is_none()
        });
        let summary = wait_for_summary(kind, seed, attacker);
        self.memory.check(kind);
        (samples, summary)
    }
}

#[test]
fn light_client_is_unaffected_by_attacks() {
    let seed = apis::seed();
    println!("SEED={seed} ABUSE_SECONDS={}", round_seconds());
    let broker = Broker::spawn(&memory::SETTINGS);
    let admin = Admin::new(&broker);
    let target = Target::new(&broker, &admin.create("attacked", 4));
    attacker::fill(&target);
    let mut light = LightClient::new(&broker, &admin);
    light.run(Duration::from_secs(1), || true);
    let mut harness = Harness { light, memory: MemoryMonitor::start(&broker), target, seed };
    let kinds = ATTACKS.iter().map(|(name, _)| *name).filter(|kind| is_selected(kind));
    if std::env::var_os("ABUSE_STRICT").is_some() {
        strict::run(&mut harness, &broker, kinds);
    } else {
        println!("{:<22} {:>9} {:>9}  tally", "kind", "p99 ms", "RSS MiB");
        for kind in kinds {
            let (mut samples, summary) = harness.run_attack(kind, 0, None);
            let (p99, peak_mib) = (samples.p99(), harness.memory.peak_mib());
            println!("{kind:<22} {:>9.2} {peak_mib:>9}  {summary}", p99.as_secs_f64() * 1e3);
            assert!(p99 <= MAX_P99_LATENCY, "{kind}: the light client's p99 is {p99:?}");
        }
    }
    let light = harness.light;
    light.assert_no_records_lost(&broker);
    let open = || memory::metric(&broker, "corelane_connections");
    eventually("connections are closed", || open() <= light::CONNECTIONS as f64 + 8.0);
    let held = || memory::metric(&broker, "corelane_memory_used_bytes");
    eventually("request memory is released", || held() == 0.0);
    assert!(!broker.log().contains("panicked"));
}

/// Entry point of the attacker process, which the test above starts.
#[test]
#[ignore = "helper process; started by light_client_is_unaffected_by_attacks"]
fn attacker_process() {
    let Some(target) = Target::from_env() else { return };
    attacker::run(target);
}
