//! System calls for clocks and randomness, and helpers that convert arguments and return codes.

use std::io;
use std::time::Duration;

/// The number of `cachestat` on all architectures.
pub(crate) const CACHESTAT: libc::c_long = 451;

/// The kernel's `struct __kernel_timespec`.
#[repr(C)]
pub(crate) struct KernelTime {
    seconds: i64,
    nanoseconds: i64,
}

impl From<Duration> for KernelTime {
    fn from(duration: Duration) -> Self {
        Self {
            seconds: i64::try_from(duration.as_secs()).unwrap_or(i64::MAX),
            nanoseconds: duration.subsec_nanos().into(),
        }
    }
}

/// Converts CPU IDs to an affinity mask.
pub(crate) fn cpu_set(cpus: &[usize]) -> libc::cpu_set_t {
    // SAFETY: A `cpu_set_t` is an array of integers, and all zeros are the empty set.
    let mut set: libc::cpu_set_t = unsafe { std::mem::zeroed() };
    for cpu in cpus.iter().filter(|cpu| **cpu < 8 * size_of::<libc::cpu_set_t>()) {
        // SAFETY: The filter keeps the bit within the set.
        unsafe { libc::CPU_SET(*cpu, &mut set) };
    }
    set
}

/// Reads `CLOCK_MONOTONIC` in nanoseconds.
pub(crate) fn monotonic_ns() -> u64 {
    clock_ns(libc::CLOCK_MONOTONIC)
}

/// Reads `CLOCK_REALTIME` in nanoseconds since the Unix epoch.
pub(crate) fn realtime_ns() -> u64 {
    clock_ns(libc::CLOCK_REALTIME)
}

fn clock_ns(clock: libc::clockid_t) -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid for writing a `timespec`.
    let code = unsafe { libc::clock_gettime(clock, &raw mut time) };
    assert_eq!(code, 0, "clock_gettime failed for a standard clock");
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Returns the CPU time of this thread in nanoseconds.
pub(crate) fn thread_cpu_ns() -> u64 {
    clock_ns(libc::CLOCK_THREAD_CPUTIME_ID)
}

/// Returns a seed from the kernel's random source, falling back to the clocks.
pub(crate) fn random_seed() -> u64 {
    let mut seed = [0u8; 8];
    // SAFETY: `seed` is valid for writing 8 bytes.
    let count = unsafe { libc::getrandom(seed.as_mut_ptr().cast(), seed.len(), 0) };
    if count == 8 { u64::from_ne_bytes(seed) } else { monotonic_ns() ^ realtime_ns().rotate_left(32) }
}

/// Converts a system call's return value to a result, reading `errno` if it is negative.
pub(crate) fn check(result: i64) -> io::Result<i64> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

/// Converts a completion result, which is a count or a negative `errno`, to a result.
pub(crate) fn completion_result(result: i32) -> io::Result<usize> {
    if result < 0 { Err(io::Error::from_raw_os_error(-result)) } else { Ok(result as usize) }
}

/// Returns the size of a memory page in bytes.
pub(crate) fn page_bytes() -> u64 {
    // SAFETY: No pointers are passed.
    u64::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).unwrap_or(4096)
}
