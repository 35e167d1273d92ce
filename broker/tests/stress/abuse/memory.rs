//! Tracks the broker's resident memory and checks it against the bound implied by its budgets.

use std::fs;

use broker_config::memory::MemoryScale;
use broker_ledger::Budget;
use broker_shard::limits::request_pools;
use testkit::Broker;

use super::connections::MAX_IDLE_CONNECTIONS;

const MIB: usize = 1 << 20;
const REQUEST_BYTES_MAX: usize = 16 * MIB;
const DIRTY_BYTES: usize = 16 * MIB;
const TAIL_BYTES: usize = 32 * MIB;
const GROUPS_BYTES: usize = 16 * MIB;
const SHARDS: usize = 2;
/// Memory allowed per connection, excluding kernel socket buffers.
const CONNECTION_BYTES: usize = 20 << 10;
/// Allowance for codec windows, fragmentation, and the metadata of topics that mutated requests create.
const SPARE_BYTES: usize = 96 * MIB;

/// Broker settings with budgets small enough to make the bound meaningful.
pub const SETTINGS: [&str; 4] = [
    "socket.request.max.bytes=16777216",
    "dirty.bytes=16777216",
    "tail.bytes=33554432",
    "groups.bytes=16777216",
];

/// The broker's resident set size (RSS) at the start of the test and at its peak.
pub struct MemoryMonitor {
    pid: u32,
    start_bytes: usize,
    peak_bytes: usize,
}

impl MemoryMonitor {
    pub fn start(broker: &Broker) -> Self {
        let start_bytes = rss_bytes(broker.pid());
        let memory = Self { pid: broker.pid(), start_bytes, peak_bytes: start_bytes };
        println!("initial RSS {} MiB, bound {} MiB", start_bytes / MIB, memory.bound_bytes() / MIB);
        memory
    }

    /// Returns the RSS limit. Each shard is allowed its client memory budgets, its dirty bytes, its tail
    /// cache and its group state.
    fn bound_bytes(&self) -> usize {
        let size = |budget: Budget| budget.bytes_at(MemoryScale::STANDARD);
        let requests =
            request_pools(REQUEST_BYTES_MAX as u64).map(|pool| size(pool.budget) + pool.overdraft_bytes());
        let others =
            [Budget::Parked, Budget::Replicating, Budget::Sessions, Budget::Responses, Budget::Unread]
                .map(size);
        let clients: usize = requests.iter().chain(&others).sum();
        let shard = clients + DIRTY_BYTES + TAIL_BYTES + GROUPS_BYTES;
        self.start_bytes + SHARDS * shard + MAX_IDLE_CONNECTIONS * CONNECTION_BYTES + SPARE_BYTES
    }

    pub fn sample(&mut self) {
        self.peak_bytes = self.peak_bytes.max(rss_bytes(self.pid));
    }

    pub fn peak_mib(&self) -> usize {
        self.peak_bytes / MIB
    }

    pub fn check(&self, kind: &str) {
        let bound = self.bound_bytes();
        assert!(
            self.peak_bytes <= bound,
            "{kind}: RSS of {} bytes exceeds the bound of {bound}",
            self.peak_bytes
        );
    }
}

fn rss_bytes(pid: u32) -> usize {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("VmRSS");
    line.trim().trim_end_matches(" kB").parse::<usize>().unwrap() << 10
}

/// Label values of the memory categories that stay in use after clients disconnect.
const RETAINED_KINDS: [&str; 4] = ["\"transactions\"", "\"producers\"", "\"groups\"", "\"indexes\""];

/// Returns the sum of a metric's samples, excluding those in `RETAINED_KINDS`.
pub fn metric(broker: &Broker, name: &str) -> f64 {
    let (_, text) = testkit::metrics::get(broker, "/metrics");
    let samples = text.lines().filter_map(|line| line.rsplit_once(' '));
    let found: Vec<f64> = samples
        .filter(|(key, _)| key.split('{').next() == Some(name))
        .filter(|(key, _)| !RETAINED_KINDS.iter().any(|kind| key.contains(kind)))
        .map(|(_, value)| value.parse().unwrap())
        .collect();
    assert!(!found.is_empty(), "metric {name} not found");
    found.iter().sum()
}
