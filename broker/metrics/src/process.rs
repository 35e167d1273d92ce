//! Process metrics read from `/proc`.

use std::fs;

/// The clock ticks per second in `/proc/self/stat` (`USER_HZ`), which is the same on all supported
/// architectures.
const TICKS_PER_SECOND: f64 = 100.0;

/// The resource usage of this process.
#[derive(Debug, Default, PartialEq)]
pub struct ProcessStats {
    /// The user and system CPU time.
    pub cpu_seconds: f64,
    /// The number of threads.
    pub threads: u64,
    /// The resident set size.
    pub resident_bytes: u64,
    /// The size of the address space.
    pub virtual_bytes: u64,
    /// The number of open file descriptors.
    pub open_files: u64,
    /// The limit on open file descriptors.
    pub open_files_max: u64,
    /// The start time in seconds since the Unix epoch.
    pub started_at: f64,
}

/// Reads the current statistics, with blocking calls. Values that cannot be read are 0.
pub fn read() -> ProcessStats {
    let text = |name: &str| fs::read_to_string(format!("/proc/self/{name}")).unwrap_or_default();
    let open_files = fs::read_dir("/proc/self/fd").map_or(0, |entries| entries.count() as u64);
    let boot = fs::read_to_string("/proc/stat").unwrap_or_default();
    let mut process = ProcessStats { open_files, ..ProcessStats::default() };
    process.parse_stat(&text("stat"), boot_time(&boot));
    process.parse_status(&text("status"));
    process.open_files_max = limit(&text("limits"), "Max open files");
    process
}

impl ProcessStats {
    fn parse_stat(&mut self, stat: &str, boot: f64) {
        // The process name may contain spaces and parentheses, so the fields start after the last closing
        // parenthesis.
        let Some((_, rest)) = stat.rsplit_once(')') else { return };
        let fields: Vec<f64> = rest.split_whitespace().map(|field| field.parse().unwrap_or(0.0)).collect();
        // The first of these fields is the state, which proc(5) numbers 3.
        let field = |number: usize| fields.get(number - 3).copied().unwrap_or(0.0);
        self.cpu_seconds = (field(14) + field(15)) / TICKS_PER_SECOND;
        self.threads = field(20) as u64;
        self.started_at = boot + field(22) / TICKS_PER_SECOND;
    }

    fn parse_status(&mut self, status: &str) {
        let bytes = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
            let kib = line.and_then(|rest| rest.split_whitespace().next()?.parse::<u64>().ok());
            kib.unwrap_or(0) * 1024
        };
        self.resident_bytes = bytes("VmRSS");
        self.virtual_bytes = bytes("VmSize");
    }
}

fn boot_time(stat: &str) -> f64 {
    let line = stat.lines().find_map(|line| line.strip_prefix("btime "));
    line.and_then(|seconds| seconds.trim().parse().ok()).unwrap_or(0.0)
}

/// Returns a soft limit from the content of `/proc/self/limits`, or 0 if it is missing or unlimited.
fn limit(limits: &str, name: &str) -> u64 {
    let line = limits.lines().find_map(|line| line.strip_prefix(name));
    line.and_then(|rest| rest.split_whitespace().next()?.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_is_parsed_after_arbitrary_process_name() {
        let mut process = ProcessStats::default();
        let numbers = (4..=52).map(|field| (field * 100).to_string()).collect::<Vec<_>>().join(" ");
        process.parse_stat(&format!("7 (a ) b) S {numbers}"), 1_000.0);
        assert_eq!((process.cpu_seconds, process.threads, process.started_at), (29.0, 2_000, 1_022.0));
        assert_eq!(
            limit("Max open files            1024                 4096  files\n", "Max open files"),
            1024
        );
    }

    #[test]
    fn own_process_stats_are_plausible() {
        let process = read();
        assert!(process.resident_bytes > 0 && process.virtual_bytes >= process.resident_bytes);
        assert!(
            process.threads > 0 && process.open_files > 0 && process.open_files_max >= process.open_files
        );
        assert!(process.started_at > 1_500_000_000.0, "{process:?}");
    }
}
