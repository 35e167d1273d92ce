//! Helpers shared by the benchmarks: arguments, CPU clocks, statistics and thread pinning.
//!
//! The benchmarks only print results. They assert no thresholds.
#![allow(dead_code)] // each benchmark uses only some of the helpers

use std::time::Duration;

/// Returns the value of `--name value` on the command line, or `default` if it is missing or invalid.
pub(crate) fn argument<T: std::str::FromStr>(name: &str, default: T) -> T {
    let mut arguments =
        std::env::args().skip_while(|argument| argument.strip_prefix("--") != Some(name)).skip(1);
    arguments.next().and_then(|value| value.parse().ok()).unwrap_or(default)
}

/// Pins the calling thread to core `cpu`.
pub(crate) fn pin(cpu: usize) {
    assert!(
        core_affinity::set_for_current(core_affinity::CoreId { id: cpu }),
        "failed to pin thread to core {cpu}"
    );
}

/// Returns the CPU-time clock of the calling thread. Other threads can read it too.
pub(crate) fn thread_clock() -> libc::clockid_t {
    let mut clock = 0;
    unsafe { libc::pthread_getcpuclockid(libc::pthread_self(), &raw mut clock) };
    clock
}

/// Reads a CPU-time clock in seconds. `clock` is a thread's clock or [`libc::CLOCK_PROCESS_CPUTIME_ID`].
pub(crate) fn cpu_seconds(clock: libc::clockid_t) -> f64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    unsafe { libc::clock_gettime(clock, &raw mut time) };
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32).as_secs_f64()
}

/// Returns the median of `values`.
pub(crate) fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted[sorted.len() / 2]
}

/// Formats `values` as `median [min-max]`.
pub(crate) fn format_range(values: &[f64], digits: usize) -> String {
    let min = values.iter().copied().fold(f64::INFINITY, f64::min);
    let max = values.iter().copied().fold(0.0, f64::max);
    format!("{:.digits$} [{min:.digits$}-{max:.digits$}]", median(values))
}

/// Returns a percentile, in microseconds, of sorted samples given in nanoseconds.
pub(crate) fn percentile(sorted: &[u64], percent: f64) -> f64 {
    if sorted.is_empty() {
        return 0.0;
    }
    sorted[((sorted.len() - 1) as f64 * percent / 100.0) as usize] as f64 / 1e3
}
