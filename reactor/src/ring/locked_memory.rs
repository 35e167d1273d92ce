//! Divides the locked memory limit among the rings of a process and their registered buffers.
//!
//! Linux charges registered buffers to `RLIMIT_MEMLOCK`, and from 6.14 also the rings. A reactor cannot start without a
//! ring, but can do without registered buffers, so those get only what the rings of all reactors leave.

use std::io;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use crate::limits::{
    FIXED_BUFFER_BYTES, FIXED_BUFFERS, RING_ENTRIES, RING_ENTRIES_MIN, RING_LOCKED_MEMORY_DIVISOR,
};
use crate::slow_path::SlowPath;
use crate::sys;

/// The advice for an operator whose limit is too low.
pub(crate) const REMEDY: &str =
    "raise the limit on locked memory (ulimit -l, LimitMEMLOCK or --ulimit memlock=-1)";
/// The size of one reactor's registered buffers.
const BUFFERS_BYTES: u64 = FIXED_BUFFER_BYTES as u64 * FIXED_BUFFERS as u64;

static ENTRIES_MAX: AtomicU32 = AtomicU32::new(u32::MAX);
static REGISTRATIONS_LEFT: AtomicU64 = AtomicU64::new(u64::MAX);

/// The use of a limit.
#[derive(PartialEq, Eq, Debug)]
struct Shares {
    ring_entries: u32,
    /// The number of reactors that may register their buffers.
    registrations: u64,
}

/// Raises the soft limit to the hard limit, and divides it among `reactors`. Returns a warning if their rings have to
/// be smaller. No other thread may create a ring meanwhile.
///
/// # Errors
/// Fails if the limit is too low for the smallest rings.
pub(super) fn divide(reactors: u64, create_ring: fn() -> io::Result<()>) -> io::Result<Option<String>> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` is valid for writing an `rlimit`.
    if unsafe { libc::getrlimit(libc::RLIMIT_MEMLOCK, &raw mut limit) } != 0 {
        return Ok(None);
    }
    let set_soft_limit = |rlim_cur| {
        let limit = libc::rlimit { rlim_cur, ..limit };
        // SAFETY: `limit` is a valid `rlimit` that outlives the call.
        unsafe { libc::setrlimit(libc::RLIMIT_MEMLOCK, &raw const limit) == 0 }
    };
    // Older kernels do not charge rings, and none charges a process with `CAP_IPC_LOCK`.
    let is_exempt = set_soft_limit(0) && create_ring().is_ok();
    let limit_bytes = if set_soft_limit(limit.rlim_max) { limit.rlim_max } else { limit.rlim_cur };
    if is_exempt {
        return Ok(None);
    }
    let (limit_kib, page_bytes) = (limit_bytes >> 10, sys::page_bytes());
    let Some(Shares { ring_entries, registrations }) = shares(limit_bytes, reactors, page_bytes) else {
        let needed_kib = (reactors * ring_bytes(RING_ENTRIES_MIN, page_bytes)) >> 10;
        let reason = format!(
            "io_uring needs {needed_kib} KiB of locked memory, but the limit is {limit_kib} KiB: {REMEDY}"
        );
        return Err(io::Error::new(io::ErrorKind::OutOfMemory, reason));
    };
    ENTRIES_MAX.store(ring_entries, Ordering::Relaxed);
    REGISTRATIONS_LEFT.store(registrations, Ordering::Relaxed);
    Ok((ring_entries < RING_ENTRIES).then(|| {
        SlowPath::SmallRings.record(format!(
            "io_uring's queues have {ring_entries} entries instead of {RING_ENTRIES}, so a busy shard makes more \
             system calls, because only {limit_kib} KiB of memory may be locked: {REMEDY}"
        ))
    }))
}

/// Returns the largest submission queue that a reactor may create.
pub(super) fn ring_entries_max() -> u32 {
    ENTRIES_MAX.load(Ordering::Relaxed)
}

/// Claims the locked memory for one reactor's registered buffers. Returns `false` if none is left.
pub(super) fn claim_registration() -> bool {
    REGISTRATIONS_LEFT.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok()
}

fn shares(limit_bytes: u64, reactors: u64, page_bytes: u64) -> Option<Shares> {
    let total_bytes = |entries| reactors * ring_bytes(entries, page_bytes);
    let mut ring_entries = RING_ENTRIES;
    // A ring consists of whole pages, so below some size it saves nothing.
    while total_bytes(ring_entries)
        > (limit_bytes / RING_LOCKED_MEMORY_DIVISOR).max(total_bytes(RING_ENTRIES_MIN))
    {
        ring_entries /= 2;
    }
    let registrations = limit_bytes.checked_sub(total_bytes(ring_entries))? / BUFFERS_BYTES;
    Some(Shares { ring_entries, registrations })
}

/// Returns the locked memory of a ring: its submission entries, its two queues, and the queue of receive buffers.
fn ring_bytes(entries: u32, page_bytes: u64) -> u64 {
    const HEADER_BYTES: u64 = 512;
    let entries = u64::from(entries);
    let queues_bytes = HEADER_BYTES + entries * 4 + 4 * entries * 16;
    (entries * 64).next_multiple_of(page_bytes) + queues_bytes.next_multiple_of(page_bytes) + page_bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rings_of_all_reactors_fit_into_the_limit_before_any_buffers() {
        let divided = |reactors, page_bytes| {
            shares(8 << 20, reactors, page_bytes).map(|shares| (shares.ring_entries, shares.registrations))
        };
        assert_eq!(ring_bytes(1024, 4096), 140 << 10);
        assert_eq!(
            [6, 68, 196, 700].map(|it| divided(it, 4096)),
            [Some((1024, 1)), Some((256, 1)), Some((64, 1)), None]
        );
        assert_eq!([6, 36, 68].map(|it| divided(it, 65_536)), [Some((1024, 1)), Some((512, 0)), None]);
        assert_eq!(shares(u64::MAX, 196, 4096).unwrap().ring_entries, RING_ENTRIES);
    }
}
