//! Ring setup and the `io_uring_enter` call.

use std::io;

use io_uring::{EnterFlags, IoUring};

use super::locked_memory::{self, REMEDY};
use crate::driver::Wait;
use crate::driver::recv_buffers::RecvBuffers;
use crate::limits::{
    AUXILIARY_REACTORS, KERNEL_WORKERS, RING_ENTRIES_MIN, RING_SETUP_RETRIES_MAX, RING_SETUP_RETRY_DELAY,
};
use crate::process;
use crate::slow_path::SlowPath;
use crate::sys::{self, KernelTime};

/// The kernel's `struct io_uring_getevents_arg`.
#[repr(C)]
struct WaitArgument {
    signal_mask: u64,
    signal_mask_bytes: u32,
    min_wait_us: u32,
    time: u64,
}

/// Creates a ring and its receive buffers for the calling thread. Errors include advice for the operator.
///
/// Ring memory counts against the user's locked memory limit. If other processes have taken the ring's share, a
/// smaller ring is used, which only means more frequent submissions. If even the smallest ring does not fit, setup is
/// retried for a while, because recently closed rings (of a killed process, for example) may still be counted.
pub(super) fn build(entries: u32) -> io::Result<(IoUring, RecvBuffers)> {
    let is_out_of_memory = |error: &io::Error| error.raw_os_error() == Some(libc::ENOMEM);
    let entries = entries.min(locked_memory::ring_entries_max());
    let (mut size, mut retries) = (entries, 0);
    let (ring, recv_buffers) = loop {
        match try_build(size) {
            Err(error) if is_out_of_memory(&error) && size > RING_ENTRIES_MIN => size /= 2,
            Err(error) if is_out_of_memory(&error) && retries < RING_SETUP_RETRIES_MAX => {
                std::thread::sleep(RING_SETUP_RETRY_DELAY);
                (size, retries) = (entries, retries + 1);
            }
            other => break other.map_err(with_advice)?,
        }
    };
    if !ring.params().is_feature_nodrop() || !ring.params().is_feature_ext_arg() {
        return Err(with_advice(io::Error::from_raw_os_error(libc::EINVAL)));
    }
    if size < entries {
        SlowPath::SmallRings.report(|| {
            format!("a queue of io_uring has {size} entries instead of {entries}, because this user has no locked memory left: {REMEDY}")
        });
    }
    let mut workers = KERNEL_WORKERS;
    ring.submitter().register_iowq_max_workers(&mut workers)?;
    Ok((ring, recv_buffers))
}

/// Checks that the calling thread can create and enter a ring.
pub(crate) fn probe() -> io::Result<()> {
    let ring_and_buffers = build(RING_ENTRIES_MIN)?;
    enter(&ring_and_buffers.0, 0, Wait::No, 0).map_err(with_advice)
}

/// See [`Backend::divide_locked_memory`](crate::Backend::divide_locked_memory).
pub(crate) fn divide_locked_memory() -> io::Result<Option<String>> {
    locked_memory::divide(process::shard_count() + AUXILIARY_REACTORS, || {
        try_build(RING_ENTRIES_MIN).map(drop)
    })
}

/// Returns the flag that keeps a sleep in the ring from counting as I/O wait, or 0 before Linux 6.15.
pub(super) fn idle_flags(ring: &IoUring) -> u32 {
    const IORING_ENTER_NO_IOWAIT: u32 = 1 << 7;
    enter(ring, 0, Wait::No, IORING_ENTER_NO_IOWAIT).map_or(0, |()| IORING_ENTER_NO_IOWAIT)
}

/// Restricts the ring's kernel workers to `cpus`, unless that is empty.
pub(super) fn restrict_workers(ring: &IoUring, cpus: &[usize]) {
    if cpus.is_empty() {
        return;
    }
    // If the kernel refuses, the workers run anywhere, which only costs locality.
    let _ = ring.submitter().register_iowq_aff(&sys::cpu_set(cpus));
}

fn try_build(entries: u32) -> io::Result<(IoUring, RecvBuffers)> {
    let ring = IoUring::builder()
        .setup_single_issuer()
        .setup_defer_taskrun()
        .setup_coop_taskrun()
        .setup_taskrun_flag()
        .setup_submit_all()
        .setup_clamp()
        .setup_cqsize(entries.saturating_mul(4))
        .build(entries)?;
    let recv_buffers = RecvBuffers::register(&ring)?;
    Ok((ring, recv_buffers))
}

fn with_advice(error: io::Error) -> io::Error {
    let advice = match error.raw_os_error() {
        Some(libc::ENOSYS | libc::EPERM | libc::EACCES) => {
            "io_uring is forbidden here: allow io_uring_setup, io_uring_enter and io_uring_register in the container's \
             seccomp profile and set the sysctl kernel.io_uring_disabled to 0"
        }
        Some(libc::EINVAL) => "this kernel's io_uring is too old: Linux 6.1 or newer is needed",
        Some(libc::ENOMEM) => &format!("this user has no locked memory left for io_uring: {REMEDY}"),
        _ => return error,
    };
    io::Error::new(error.kind(), format!("{advice} ({error})"))
}

/// Submits `queued` entries and sleeps as `wait` specifies.
pub(super) fn enter(ring: &IoUring, queued: u32, wait: Wait, extra_flags: u32) -> io::Result<()> {
    let (min_complete, flags) = match wait {
        Wait::No => (0, EnterFlags::GETEVENTS),
        Wait::Forever => (1, EnterFlags::GETEVENTS),
        Wait::For(_) => (1, EnterFlags::GETEVENTS | EnterFlags::EXT_ARG),
    };
    let flags = flags.bits() | extra_flags;
    let submitter = ring.submitter();
    let Wait::For(duration) = wait else {
        // SAFETY: No argument is passed, and the contract of `Driver::push` keeps the queued entries valid.
        return unsafe { submitter.enter::<libc::sigset_t>(queued, min_complete, flags, None) }.map(drop);
    };
    let time = KernelTime::from(duration);
    let argument = WaitArgument {
        signal_mask: 0,
        signal_mask_bytes: 0,
        min_wait_us: 0,
        time: (&raw const time).addr() as u64,
    };
    // SAFETY: `argument` has the layout that `EXT_ARG` expects and points to `time`. Both outlive the call.
    unsafe { submitter.enter(queued, min_complete, flags, Some(&argument)) }.map(drop)
}
