//! Determines how much memory this process can use.

use std::path::Path;

/// Returns the machine's memory, or the limit of the process's cgroup if that is lower. Returns `None` if
/// neither can be read.
pub(super) fn usable_bytes() -> Option<u64> {
    usable_bytes_from(|path| std::fs::read_to_string(path).ok())
}

fn usable_bytes_from(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let meminfo = read(Path::new("/proc/meminfo")).unwrap_or_default();
    let total_kib = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:")?.strip_suffix("kB"));
    let mut limits: Vec<u64> =
        total_kib.and_then(|kib| kib.trim().parse().ok()).map(|kib: u64| kib << 10).into_iter().collect();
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
