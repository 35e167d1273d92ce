//! Strict mode: separates the latency that an attack causes in the broker from the latency that it causes on
//! the machine.
//!
//! The attacker, the broker and the light client share the machine's cores, so part of the light client's
//! latency comes from the kernel scheduler. Each round therefore measures it three times: with no attack,
//! with the attack aimed at a *decoy* (a second broker on the same machine), and with the attack aimed at its
//! own broker. The decoy run shows the slowdown that any busy process would cause. The p99 of the third run
//! must stay within [`MAX_SLOWDOWN`] times the larger of the other two.
//!
//! The report also shows the ratio to the quiet run, the p99 of the client's wakeup delay (which the broker
//! has no part in), and the broker tasks that ran for more than 1 ms without yielding.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use testkit::admin::Admin;
use testkit::{Broker, metrics};

use super::attacker::{self, Target};
use super::light::Samples;
use super::{Harness, memory};

/// Maximum ratio of the light client's p99 under attack to its baseline.
const MAX_SLOWDOWN: f64 = 3.0;
/// Number of rounds per attack. The median round is checked.
const ROUNDS: u64 = 3;
/// How long the light client is measured without an attack, before and after each round.
const QUIET_PERIOD: Duration = Duration::from_secs(1);

/// The p99 latencies of one round, in milliseconds.
struct Round {
    quiet: f64,
    decoy: f64,
    attacked: f64,
}

impl Round {
    fn ratio(&self) -> f64 {
        self.attacked / self.decoy.max(self.quiet)
    }
}

/// Runs the given attacks and panics if any slows the light client by more than [`MAX_SLOWDOWN`].
pub fn run<'a>(harness: &mut Harness, broker: &Broker, kinds: impl Iterator<Item = &'a str>) {
    let decoy = Broker::spawn(&memory::SETTINGS);
    let decoy_target = Target::new(&decoy, &Admin::new(&decoy).create("attacked", 4));
    attacker::fill(&decoy_target);
    println!(
        "{:<22} {:>16} {:>16} {:>16} {:>7} {:>7} {:>8}  tally",
        "attack, p99 (wakeup) ms", "quiet", "decoy attacked", "attacked", "/quiet", "/decoy", "RSS MiB"
    );
    let mut failures = Vec::new();
    for kind in kinds {
        let mut rounds: Vec<Round> =
            (0..ROUNDS).map(|round| run_round(harness, broker, kind, round, &decoy_target)).collect();
        rounds.sort_by(|a, b| a.ratio().total_cmp(&b.ratio()));
        let Round { quiet, decoy, attacked } = rounds[rounds.len() / 2];
        if rounds[rounds.len() / 2].ratio() > MAX_SLOWDOWN {
            failures.push(format!(
                "{kind}: {attacked:.2} ms under attack, {decoy:.2} ms with the decoy attacked, \
                 {quiet:.2} ms quiet"
            ));
        }
    }
    assert!(failures.is_empty(), "attacks slowed down the light client: {failures:#?}");
}

fn run_round(harness: &mut Harness, broker: &Broker, kind: &str, round: u64, decoy_target: &Target) -> Round {
    let before = harness.light.run(QUIET_PERIOD, || true);
    let long_polls_before = long_polls(broker);
    let (mut decoy, _) = harness.run_attack(kind, round, Some(decoy_target));
    let (mut attacked, summary) = harness.run_attack(kind, round, None);
    let mut quiet = before.merge(harness.light.run(QUIET_PERIOD, || true));
    let round = Round { quiet: ms(quiet.p99()), decoy: ms(decoy.p99()), attacked: ms(attacked.p99()) };
    println!(
        "{kind:<22} {:>16} {:>16} {:>16} {:>7.2} {:>7.2} {:>8}  {summary}; over 1 ms:{}",
        format_p99(&mut quiet),
        format_p99(&mut decoy),
        format_p99(&mut attacked),
        round.attacked / round.quiet,
        round.ratio(),
        harness.memory.peak_mib(),
        format_long_polls_since(broker, &long_polls_before)
    );
    round
}

/// Returns the number of task polls longer than 1 ms since the broker started, by task name.
fn long_polls(broker: &Broker) -> BTreeMap<String, f64> {
    let mut all = BTreeMap::new();
    for (labels, count) in metrics::samples(broker, "corelane_reactor_long_polls_total") {
        let task = labels.split("task=\"").nth(1).and_then(|rest| rest.split('"').next()).unwrap();
        *all.entry(task.to_owned()).or_default() += count;
    }
    all
}

/// Formats the increase in long polls per task since `before`.
fn format_long_polls_since(broker: &Broker, before: &BTreeMap<String, f64>) -> String {
    let mut text = String::new();
    for (task, count) in long_polls(broker) {
        let added = count - before.get(&task).copied().unwrap_or(0.0);
        if added > 0.0 {
            write!(text, " {task} {added}").unwrap();
        }
    }
    text
}

fn format_p99(samples: &mut Samples) -> String {
    format!("{:.2} ({:.2})", ms(samples.p99()), ms(samples.wakeup_delay_p99()))
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}
