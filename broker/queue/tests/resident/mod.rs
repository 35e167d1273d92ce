//! Measures memory for the test targets of this crate. Each has one test, so nothing else allocates.

/// Returns the process's resident anonymous memory.
pub(crate) fn resident_bytes() -> Option<usize> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let kib = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?.trim().strip_suffix(" kB")?;
    kib.parse().ok().map(|kib: usize| kib << 10)
}
