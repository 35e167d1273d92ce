//! Reads statistics about the broker process from its metrics endpoint and from `/proc`.

use std::collections::BTreeMap;
use std::fs;
use std::time::Instant;

use testkit::Broker;

use crate::{Scale, check_limit};

/// Memory use and CPU time of the broker process.
#[derive(Clone, Copy)]
pub(crate) struct ProcessStats {
    resident_kb: f64,
    peak_kb: f64,
    pub(crate) cpu_seconds: f64,
}

impl ProcessStats {
    pub(crate) fn resident_mb(&self) -> f64 {
        self.resident_kb / 1e3
    }

    pub(crate) fn peak_mb(&self) -> f64 {
        self.peak_kb / 1e3
    }
}

/// Resets the process's peak RSS to its current RSS.
pub(crate) fn reset_peak_rss(broker: &Broker) {
    fs::write(format!("/proc/{}/clear_refs", broker.pid()), "5").unwrap();
}

pub(crate) fn process_stats(broker: &Broker) -> ProcessStats {
    let status = fs::read_to_string(format!("/proc/{}/status", broker.pid())).unwrap();
    let field = |name: &str| -> f64 {
        let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap();
        line.split_whitespace().next().unwrap().parse().unwrap()
    };
    let stat = fs::read_to_string(format!("/proc/{}/stat", broker.pid())).unwrap();
    let ticks: f64 = stat
        .rsplit(") ")
        .next()
        .unwrap()
        .split(' ')
        .skip(11)
        .take(2)
        .map(|n| n.parse::<f64>().unwrap())
        .sum();
    ProcessStats { resident_kb: field("VmRSS:"), peak_kb: field("VmHWM:"), cpu_seconds: ticks / 100.0 }
}

/// Returns the kernel's slab memory in MB.
pub(crate) fn slab_mb() -> f64 {
    let info = fs::read_to_string("/proc/meminfo").unwrap();
    let line = info.lines().find_map(|line| line.strip_prefix("Slab:")).unwrap();
    line.split_whitespace().next().unwrap().parse::<f64>().unwrap() / 1e3
}

/// A snapshot of the broker's metrics.
pub(crate) struct MetricsSnapshot {
    at: Instant,
    cpu_seconds: f64,
    samples: BTreeMap<String, f64>,
}

/// Per-task reactor stalls since the broker started.
pub(crate) struct Stalls {
    longest: BTreeMap<String, f64>,
    over_1ms: BTreeMap<String, f64>,
}

impl MetricsSnapshot {
    pub(crate) fn take(broker: &Broker) -> MetricsSnapshot {
        let (_, text) = testkit::metrics::get(broker, "/metrics");
        let samples = text.lines().filter(|line| !line.starts_with('#')).filter_map(|line| {
            let (name, value) = line.rsplit_once(' ')?;
            Some((name.to_owned(), value.parse().ok()?))
        });
        MetricsSnapshot {
            at: Instant::now(),
            cpu_seconds: process_stats(broker).cpu_seconds,
            samples: samples.collect(),
        }
    }

    pub(crate) fn sum(&self, name: &str) -> f64 {
        self.samples
            .iter()
            .filter(|(key, _)| key.split('{').next() == Some(name))
            .map(|(_, value)| value)
            .sum()
    }

    /// Returns the names and labels of a metric's samples that are not zero.
    pub(crate) fn nonzero(&self, name: &str) -> impl Iterator<Item = &String> {
        let samples = self.samples.iter().filter(move |(key, _)| key.split('{').next() == Some(name));
        samples.filter(|(_, value)| **value != 0.0).map(|(key, _)| key)
    }

    /// Groups the samples of a metric by task name, merging the shards' values with `merge`.
    fn by_task(&self, name: &str, merge: fn(f64, f64) -> f64) -> BTreeMap<String, f64> {
        let mut all = BTreeMap::new();
        for (key, value) in self.samples.iter().filter(|(key, _)| key.starts_with(name)) {
            let task = key.split("task=\"").nth(1).and_then(|rest| rest.split('"').next()).unwrap();
            let entry = all.entry(task.to_owned()).or_insert(0.0);
            *entry = merge(*entry, *value);
        }
        all
    }

    /// Prints the time, CPU use and stalls since this snapshot, and returns a new snapshot.
    pub(crate) fn report_phase(&self, broker: &Broker, phase: &str) -> MetricsSnapshot {
        let now = MetricsSnapshot::take(broker);
        let name = "corelane_reactor_long_polls_total";
        let (before, after) = (self.by_task(name, |a, b| a + b), now.by_task(name, |a, b| a + b));
        let stalls: Vec<String> = after
            .iter()
            .map(|(task, count)| (task, count - before.get(task).copied().unwrap_or(0.0)))
            .filter(|(_, count)| *count > 0.0)
            .map(|(task, count)| format!("{task} {count}"))
            .collect();
        println!(
            "{phase}: {:.2} s, {:.2} CPU s, over 1 ms: [{}]",
            now.at.duration_since(self.at).as_secs_f64(),
            now.cpu_seconds - self.cpu_seconds,
            stalls.join(", "),
        );
        now
    }

    /// Returns the stalls since the broker started.
    pub(crate) fn stalls(&self) -> Stalls {
        let now = self;
        Stalls {
            longest: now.by_task("corelane_reactor_longest_poll_seconds", f64::max),
            over_1ms: now.by_task("corelane_reactor_long_polls_total", |a, b| a + b),
        }
    }
}

impl Stalls {
    /// Returns the tasks whose longest poll has increased since `before`, with the new value in milliseconds.
    pub(crate) fn longer_than(&self, before: &Stalls) -> Vec<(String, f64)> {
        let longest = self
            .longest
            .iter()
            .filter(|(task, longest)| before.longest.get(*task).is_none_or(|before| *longest > before));
        longest.map(|(task, longest)| (task.clone(), longest * 1e3)).collect()
    }

    pub(crate) fn print(&self, when: &str) {
        for (task, count) in &self.over_1ms {
            println!("{when}: {task} over 1 ms {count} times, longest {:.2} ms", self.longest[task] * 1e3);
        }
    }

    pub(crate) fn check(&self, scale: Scale, when: &str) {
        self.print(when);
        for (task, longest) in &self.longest {
            check_limit(scale, &format!("{when}: longest poll of {task}, ms"), longest * 1e3, 5.0);
        }
    }
}
