//! Counts the events of a run, to prove that the simulation exercises each path.

use std::collections::BTreeMap;
use std::fmt;

use storage::StoreOptions;

/// Coverage counters. Each must be non-zero across a set of runs, to prove that the simulation exercised that
/// path.
pub(crate) const COVERAGE_EVENTS: [&str; 48] = [
    "acknowledged",
    "duplicates",
    "reads",
    "truncated",
    "log resets",
    "epoch markers",
    "follower appends",
    "logs recreated",
    "rolled",
    "compaction passes",
    "windows of cleaned logs",
    "records compacted away",
    "compactions without space",
    "rejected for lack of space",
    "resumed after full disk",
    "space freed by deletion",
    "idle periods",
    "power cuts",
    "kills",
    "closes",
    "crashes during recovery",
    "shard changes",
    "logs moved",
    "failed moves",
    "logs claimed at startup",
    "commit log wraps",
    "commits gathered",
    "commits overlapped",
    "checkpoints",
    "blocks carried",
    "file system syncs",
    "blocks written in place",
    "files created in bulk",
    "pages evicted",
    "background writebacks",
    "failed writebacks",
    "poisoned",
    "commits replayed",
    "blocks bypassed",
    "blocks bypassed for bandwidth",
    "direct blocks among buffered ones",
    "references replayed",
    "replays with references and writeback",
    "writebacks during replay",
    "failed startups",
    "clock skews",
    "crashes at a checkpoint",
    "startups on a full disk",
];

/// A run's coverage counters, together with the settings that the workload needs.
#[derive(Clone, Debug)]
pub(crate) struct Coverage {
    pub(crate) options: StoreOptions,
    pub(crate) active_logs: u64,
    counts: BTreeMap<&'static str, u64>,
}

impl Coverage {
    pub(crate) fn new(options: StoreOptions, active_logs: u64) -> Self {
        Self { options, active_logs, counts: COVERAGE_EVENTS.iter().map(|event| (*event, 0)).collect() }
    }

    /// Adds `count` to the counter of `event`, which must be in [`COVERAGE_EVENTS`].
    pub(crate) fn add(&mut self, event: &'static str, count: u64) {
        *self.counts.get_mut(event).expect("unknown coverage event") += count;
    }

    pub(crate) fn add_recovery(&mut self, report: &storage::RecoveryReport) {
        self.add("commits replayed", report.commits);
        self.add("writebacks during replay", report.spills);
        self.add("references replayed", report.references);
        self.add(
            "replays with references and writeback",
            u64::from(report.references > 0 && report.spills > 0),
        );
    }

    pub(crate) fn get(&self, event: &str) -> u64 {
        self.counts[event]
    }

    pub(crate) fn add_all(&mut self, other: &Coverage) {
        for (event, count) in &other.counts {
            self.add(event, *count);
        }
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all: Vec<String> =
            COVERAGE_EVENTS.iter().map(|event| format!("{event} {}", self.get(event))).collect();
        f.write_str(&all.join(", "))
    }
}
