//! Determines how much memory this process can use.

use std::path::{Path, PathBuf};

use crate::limits::{CACHE_HEADROOM_BYTES_MIN, CACHE_HEADROOM_DIVISOR};

/// Measures how much memory the process, its cgroups and the host have left for the cache.
pub(crate) struct MemoryProbe {
    memory_bytes: u64,
    cgroups: Vec<Cgroup>,
}

/// A cgroup that contains this process, and whose limit is below the machine's memory.
struct Cgroup {
    dir: PathBuf,
    limit_bytes: u64,
    /// The fields of `memory.stat` with memory that the kernel cannot reclaim.
    usage_fields: [&'static str; 2],
}

impl MemoryProbe {
    /// Creates a probe for a process that may use `memory_bytes`.
    pub(crate) fn new(memory_bytes: u64) -> Self {
        Self { memory_bytes, cgroups: limited_cgroups(read_file) }
    }

    /// Returns how much more memory the cache may take, or a negative amount if it must release some. Returns `None` if
    /// that cannot be read.
    pub(crate) fn spare_bytes(&self) -> Option<i64> {
        self.spare_bytes_from(read_file)
    }

    fn spare_bytes_from(&self, read: impl Fn(&Path) -> Option<String>) -> Option<i64> {
        let field = |path: &str, name: &str| Some(field_bytes(&read(Path::new(path))?, name)? as i64);
        let headroom = (self.memory_bytes / CACHE_HEADROOM_DIVISOR).max(CACHE_HEADROOM_BYTES_MIN) as i64;
        let in_process = self.memory_bytes as i64 - field("/proc/self/status", "VmRSS:")? - headroom;
        // Other nodes or programs may share the container.
        let in_cgroups = self.cgroups.iter().filter_map(|cgroup| cgroup.available_bytes(&read));
        let available = in_cgroups.chain(field("/proc/meminfo", "MemAvailable:"));
        Some(available.map(|bytes| bytes - headroom / 2).fold(in_process, i64::min))
    }
}

impl Cgroup {
    fn available_bytes(&self, read: impl Fn(&Path) -> Option<String>) -> Option<i64> {
        let stat = read(&self.dir.join("memory.stat"))?;
        let used_bytes: i64 = stat
            .lines()
            .filter_map(|line| line.split_once(' '))
            .filter(|(name, _)| self.usage_fields.contains(name))
            .filter_map(|(_, bytes)| bytes.parse::<i64>().ok())
            .sum();
        Some(self.limit_bytes as i64 - used_bytes)
    }
}

/// Returns the machine's memory, or the limit of the process's cgroup if that is lower. Returns `None` if
/// neither can be read.
pub(super) fn usable_bytes() -> Option<u64> {
    usable_bytes_from(read_file)
}

fn read_file(path: &Path) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

/// Parses a line such as `MemTotal: 8 kB`.
fn field_bytes(text: &str, name: &str) -> Option<u64> {
    let kib = text.lines().find_map(|line| line.strip_prefix(name)?.strip_suffix("kB"))?;
    kib.trim().parse().ok().map(|kib: u64| kib << 10)
}

fn usable_bytes_from(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    limited_cgroups(&read).into_iter().map(|cgroup| cgroup.limit_bytes).chain(machine_bytes(&read)).min()
}

fn machine_bytes(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    field_bytes(&read(Path::new("/proc/meminfo"))?, "MemTotal:")
}

fn limited_cgroups(read: impl Fn(&Path) -> Option<String>) -> Vec<Cgroup> {
    let (total_bytes, mut cgroups) = (machine_bytes(&read).unwrap_or(u64::MAX), Vec::new());
    // Each line has the form `id:controllers:path`. The controllers are empty for cgroup v2.
    for line in read(Path::new("/proc/self/cgroup")).unwrap_or_default().lines() {
        let (root, files, usage_fields, group) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            // Above `memory.high`, the kernel throttles the process until it is useless.
            [_, "", group] => ("/sys/fs/cgroup", ["memory.max", "memory.high"], ["anon", "shmem"], group),
            // `memory.stat` also has the limit of the ancestors that a container cannot see.
            [_, controllers, group] if controllers.split(',').any(|name| name == "memory") => (
                "/sys/fs/cgroup/memory",
                ["memory.limit_in_bytes", "memory.stat"],
                ["total_rss", "total_shmem"],
                group,
            ),
            _ => continue,
        };
        // The limits of all ancestors apply. In a container, the process's own group may be mounted as the root.
        for dir in Path::new(group.trim_start_matches('/')).ancestors() {
            let (dir, mut limit_bytes) = (Path::new(root).join(dir), total_bytes);
            for text in files.iter().filter_map(|file| read(&dir.join(file))) {
                let values = text.lines().map(|line| line.trim_start_matches("hierarchical_memory_limit "));
                limit_bytes =
                    values.filter_map(|value| value.parse::<u64>().ok()).fold(limit_bytes, u64::min);
            }
            if limit_bytes < total_bytes {
                cgroups.push(Cgroup { dir, limit_bytes, usage_fields });
            }
        }
    }
    cgroups
}

#[cfg(test)]
mod tests {
    use super::*;

    fn probe_mib(memory_mib: u64, files: &[(&str, &str)]) -> i64 {
        let read =
            |path: &Path| files.iter().find(|file| path == Path::new(file.0)).map(|file| file.1.to_owned());
        let probe = MemoryProbe { memory_bytes: memory_mib << 20, cgroups: limited_cgroups(read) };
        probe.spare_bytes_from(read).unwrap() >> 20
    }

    #[test]
    fn cache_yields_to_other_processes_in_its_cgroups_but_not_to_the_page_cache() {
        let spare_mib = |cgroup: &str| {
            let files = [
                ("/proc/self/status", "VmRSS: 0 kB\n"),
                ("/proc/self/cgroup", cgroup),
                ("/sys/fs/cgroup/pod/memory.max", "4294967296\n"),
                ("/sys/fs/cgroup/pod/memory.stat", "anon 3221225472\nshmem 805306368\nanon_thp 2097152\n"),
                ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "4294967296\n"),
                ("/sys/fs/cgroup/memory/memory.stat", "total_cache 2147483648\ntotal_rss 2147483648\n"),
            ];
            probe_mib(4_096, &files)
        };
        assert_eq!(
            ["0::/\n", "0::/pod/broker\n", "4:memory:/docker/1\n"].map(spare_mib),
            [3_072, -256, 1_536]
        );
    }

    #[test]
    fn cache_leaves_headroom_in_the_process_and_on_the_host() {
        let spare_mib = |memory: u64, resident: u64, available: u64| {
            let status = format!("VmHWM:\t1 kB\nVmRSS:\t {} kB\n", resident << 10);
            let meminfo = format!("MemAvailable: {} kB\n", available << 10);
            probe_mib(memory, &[("/proc/self/status", &status), ("/proc/meminfo", &meminfo)])
        };
        assert_eq!(spare_mib(8_000, 1_000, 20_000), 5_000);
        assert_eq!(spare_mib(8_000, 1_000, 400), -600);
        assert_eq!(spare_mib(512, 20, 20_000), -20);
    }

    #[test]
    fn lowest_limit_of_machine_and_cgroups_applies() {
        let usable = |cgroup: &str| {
            let files = [
                ("/proc/meminfo", "MemTotal:        8 kB\nMemFree:  1 kB\n"),
                ("/proc/self/cgroup", cgroup),
                ("/sys/fs/cgroup/pods/memory.max", "5000\n"),
                ("/sys/fs/cgroup/pods/broker/memory.max", "max\n"),
                ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "3000\n"),
                ("/sys/fs/cgroup/pods/unit/memory.high", "4000\n"),
                ("/sys/fs/cgroup/memory/task/memory.stat", "rss 1\nhierarchical_memory_limit 2000\n"),
            ];
            usable_bytes_from(|path| {
                files.iter().find(|file| path == Path::new(file.0)).map(|file| file.1.to_owned())
            })
        };
        assert_eq!(
            ["0::/\n", "0::/pods/broker\n", "4:memory:/docker/1\n3:cpu:/\n"].map(usable),
            [8192, 5000, 3000].map(Some)
        );
        assert_eq!(["0::/pods/unit\n", "4:cpu,memory:/task\n"].map(usable), [4000, 2000].map(Some));
    }
}
