//! Determines how much memory this process can use.

use std::path::Path;

use crate::limits::{CACHE_HEADROOM_BYTES_MIN, CACHE_HEADROOM_DIVISOR};

/// Returns the machine's memory, or the limit of the process's cgroup if that is lower. Returns `None` if
/// neither can be read.
pub(super) fn usable_bytes() -> Option<u64> {
    usable_bytes_from(|path| std::fs::read_to_string(path).ok())
}

/// Returns how much more memory the cache may take if the process has `memory_bytes`, or a negative amount if it must
/// release some. Returns `None` if that cannot be read.
pub(crate) fn spare_bytes(memory_bytes: u64) -> Option<i64> {
    let read = |path| std::fs::read_to_string(path).ok();
    spare_bytes_from(memory_bytes, &read("/proc/self/status")?, &read("/proc/meminfo").unwrap_or_default())
}

fn spare_bytes_from(memory_bytes: u64, status: &str, meminfo: &str) -> Option<i64> {
    let headroom = (memory_bytes / CACHE_HEADROOM_DIVISOR).max(CACHE_HEADROOM_BYTES_MIN) as i64;
    let in_process = memory_bytes as i64 - field_bytes(status, "VmRSS:")? as i64 - headroom;
    let on_host = field_bytes(meminfo, "MemAvailable:").map_or(i64::MAX, |bytes| bytes as i64 - headroom / 2);
    Some(in_process.min(on_host))
}

/// Parses a line such as `MemTotal: 8 kB`.
fn field_bytes(text: &str, name: &str) -> Option<u64> {
    let kib = text.lines().find_map(|line| line.strip_prefix(name)?.strip_suffix("kB"))?;
    kib.trim().parse().ok().map(|kib: u64| kib << 10)
}

fn usable_bytes_from(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let meminfo = read(Path::new("/proc/meminfo")).unwrap_or_default();
    let mut limits: Vec<u64> = field_bytes(&meminfo, "MemTotal:").into_iter().collect();
    // Each line has the form `id:controllers:path`. The controllers are empty for cgroup v2.
    for line in read(Path::new("/proc/self/cgroup")).unwrap_or_default().lines() {
        let (root, files, group) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            // Above `memory.high`, the kernel throttles the process until it is useless.
            [_, "", group] => ("/sys/fs/cgroup", ["memory.max", "memory.high"], group),
            // `memory.stat` also has the limit of the ancestors that a container cannot see.
            [_, controllers, group] if controllers.split(',').any(|name| name == "memory") => {
                ("/sys/fs/cgroup/memory", ["memory.limit_in_bytes", "memory.stat"], group)
            }
            _ => continue,
        };
        // The limits of all ancestors apply. In a container, the process's own group may be mounted as the root.
        for dir in Path::new(group.trim_start_matches('/')).ancestors() {
            for text in files.iter().filter_map(|file| read(&Path::new(root).join(dir).join(file))) {
                let values = text.lines().map(|line| line.trim_start_matches("hierarchical_memory_limit "));
                limits.extend(values.filter_map(|value| value.parse::<u64>().ok()));
            }
        }
    }
    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_leaves_headroom_in_the_process_and_on_the_host() {
        let spare_mib = |memory: u64, resident: u64, available: u64| {
            let status = format!("VmHWM:\t1 kB\nVmRSS:\t {} kB\n", resident << 10);
            spare_bytes_from(memory << 20, &status, &format!("MemAvailable: {} kB\n", available << 10))
                .unwrap()
                >> 20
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
