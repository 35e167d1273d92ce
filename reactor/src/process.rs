//! Process-wide resource limits, thread priority and termination.

use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd};
use std::sync::atomic::{AtomicU64, Ordering};

use crate::limits::{
    BACKGROUND_THREAD_NICE, RESERVED_DESCRIPTORS, RESERVED_DESCRIPTORS_DIVISOR,
    RESERVED_DESCRIPTORS_PER_SHARD, WRITE_RESERVED_DESCRIPTORS_DIVISOR,
};
use crate::sys;

/// The file descriptor limit set by [`raise_descriptor_limit`].
static DESCRIPTORS_MAX: AtomicU64 = AtomicU64::new(u64::MAX);

/// The number set by [`set_shard_count`].
static SHARDS: AtomicU64 = AtomicU64::new(1);

/// Declares how many reactors will serve requests. They divide the user's locked memory and pipe memory, and each
/// needs descriptors for its files. Call this before starting them.
pub fn set_shard_count(shards: u32) {
    SHARDS.store(shards.max(1).into(), Ordering::Relaxed);
}

/// Returns the number set by [`set_shard_count`], or 1.
pub(crate) fn shard_count() -> u64 {
    SHARDS.load(Ordering::Relaxed)
}

/// Raises the soft file descriptor limit to the hard limit and returns it.
///
/// Shells and supervisors default to 1,024 for the sake of `select`, which the reactor does not use.
pub fn raise_descriptor_limit() -> io::Result<u64> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` is valid for writing an `rlimit`.
    sys::check(unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) }.into())?;
    limit.rlim_cur = limit.rlim_max;
    // SAFETY: `limit` is a valid `rlimit` that outlives the call.
    sys::check(unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit) }.into())?;
    DESCRIPTORS_MAX.store(limit.rlim_cur, Ordering::Relaxed);
    Ok(limit.rlim_cur)
}

/// Makes `io_uring_setup` fail with `EPERM`, as the default seccomp profile of a container does. This is for tests. It
/// applies to the calling thread and to the threads and processes that it starts, and cannot be undone.
///
/// # Errors
/// Fails if the kernel rejects the seccomp filter.
pub fn forbid_io_uring() -> io::Result<()> {
    forbid_system_call(libc::SYS_io_uring_setup)
}

/// Like [`forbid_io_uring`], for `cachestat`, which Linux lacks before 6.5.
pub fn forbid_cachestat() -> io::Result<()> {
    forbid_system_call(sys::CACHESTAT)
}

/// Like [`forbid_io_uring`], for `mincore`, which systemd's `@system-service` lacks.
pub fn forbid_mincore() -> io::Result<()> {
    forbid_system_call(libc::SYS_mincore)
}

/// Like [`forbid_io_uring`], for the system call with this number.
pub fn forbid_system_call(number: libc::c_long) -> io::Result<()> {
    const LOAD: u16 = (libc::BPF_LD | libc::BPF_W | libc::BPF_ABS) as u16;
    const JUMP_IF_EQUAL: u16 = (libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16;
    const RETURN: u16 = (libc::BPF_RET | libc::BPF_K) as u16;
    let step = |code, jt, jf, k| libc::sock_filter { code, jt, jf, k };
    let mut filter = [
        step(LOAD, 0, 0, 0), // load the system call number
        step(JUMP_IF_EQUAL, 0, 1, number as u32),
        step(RETURN, 0, 0, libc::SECCOMP_RET_ERRNO | libc::EPERM as u32),
        step(RETURN, 0, 0, libc::SECCOMP_RET_ALLOW),
    ];
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    // SAFETY: No pointers are passed.
    sys::check(unsafe { libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1_u64, 0_u64, 0_u64, 0_u64) }.into())?;
    let mode = u64::from(libc::SECCOMP_MODE_FILTER);
    // SAFETY: `program` and the filter that it points to outlive the call, which copies them.
    sys::check(unsafe { libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program) }.into()).map(drop)
}

/// Terminates the process immediately after a fatal error. As in a crash, nothing more is sent or written.
///
/// In a simulation, this terminates the process on the calling reactor's machine.
pub async fn exit_fatal() -> ! {
    #[cfg(feature = "simulator")]
    if crate::sim::exit_process() {
        std::future::pending::<()>().await;
    }
    std::process::exit(libc::EXIT_FAILURE)
}

/// Lowers the priority of the calling thread, so that it gets a tenth of a core that it shares with a busy
/// reactor.
pub fn lower_thread_priority() {
    // SAFETY: No pointers are passed. On Linux, `nice` affects only the calling thread, and lowering the
    // priority cannot fail.
    unsafe { libc::nice(BACKGROUND_THREAD_NICE) };
}

/// Returns `true` if up to [`libc::PIPE_BUF`] bytes can be written without blocking. A regular file is always
/// ready.
pub fn is_ready_to_write(output: BorrowedFd<'_>) -> bool {
    let mut poll_fd = libc::pollfd { fd: output.as_raw_fd(), events: libc::POLLOUT, revents: 0 };
    // SAFETY: The pointer refers to one entry that outlives the call.
    let ready_count = unsafe { libc::poll(&raw mut poll_fd, 1, 0) };
    ready_count == 1 && poll_fd.revents & libc::POLLOUT != 0
}

/// Limits the writable memory of the process to `bytes` (`RLIMIT_DATA`).
pub fn limit_memory(bytes: u64) -> io::Result<()> {
    let limit = libc::rlimit { rlim_cur: bytes, rlim_max: bytes };
    // SAFETY: `limit` is a valid `rlimit` that outlives the call.
    sys::check(unsafe { libc::setrlimit(libc::RLIMIT_DATA, &raw const limit) }.into())?;
    // Exceeding the limit aborts the process, which should not produce a core dump.
    // SAFETY: No pointers are passed.
    sys::check(unsafe { libc::prctl(libc::PR_SET_DUMPABLE, 0_u64) }.into()).map(drop)
}

/// Returns the user ID of the peer of a Unix socket.
pub fn peer_uid(socket: &std::os::unix::net::UnixStream) -> io::Result<u32> {
    let (mut peer, mut bytes) =
        (libc::ucred { pid: 0, uid: 0, gid: 0 }, size_of::<libc::ucred>() as libc::socklen_t);
    // SAFETY: `peer` is valid for writing `bytes` bytes and outlives the call.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_PEERCRED,
            (&raw mut peer).cast(),
            &raw mut bytes,
        )
    };
    sys::check(result.into()).map(|_| peer.uid)
}

/// The open flag that bypasses the page cache, for use with `std::fs`.
pub const O_DIRECT: i32 = libc::O_DIRECT;

/// Returns the file descriptor limit, or `u64::MAX` before [`raise_descriptor_limit`] has been called.
pub fn descriptors_max() -> u64 {
    DESCRIPTORS_MAX.load(Ordering::Relaxed)
}

/// The tier of a file descriptor number. The highest numbers are reserved for the most important uses.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum DescriptorTier {
    Unrestricted,
    /// The upper half of the range. Any use is allowed, but no client should hold many.
    Scarce,
    FilesOnly,
    /// Reserved for files opened for writing, so that readers cannot starve commits and checkpoints of
    /// descriptors.
    WritesOnly,
}

impl DescriptorTier {
    /// Classifies a descriptor. The kernel assigns the lowest free number, so the number indicates how many
    /// are in use.
    pub(crate) fn of(descriptor: i32) -> DescriptorTier {
        Self::with_limit(descriptors_max(), shard_count(), descriptor)
    }

    fn with_limit(limit: u64, shards: u64, descriptor: i32) -> DescriptorTier {
        let wanted = RESERVED_DESCRIPTORS.max(shards * RESERVED_DESCRIPTORS_PER_SHARD);
        let for_files = (limit / RESERVED_DESCRIPTORS_DIVISOR).min(wanted);
        let for_writes = for_files / WRITE_RESERVED_DESCRIPTORS_DIVISOR;
        match u64::try_from(descriptor) {
            Ok(descriptor) if descriptor >= limit - for_writes => DescriptorTier::WritesOnly,
            Ok(descriptor) if descriptor >= limit - for_files => DescriptorTier::FilesOnly,
            Ok(descriptor) if descriptor >= limit / 2 => DescriptorTier::Scarce,
            _ => DescriptorTier::Unrestricted,
        }
    }
}

/// Sets the file mode creation mask and returns the previous one. See umask(2).
pub fn set_umask(mask: u32) -> u32 {
    // SAFETY: `umask` takes no pointers and cannot fail.
    unsafe { libc::umask(mask) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptor_tiers_reserve_top_of_range_for_files() {
        for (limit, shards, connections, reads) in [
            (4096, 192, 3072, 3584),
            (1024, 2, 768, 896),
            (1_000_000, 2, 998_976, 999_488),
            (1_000_000, 192, 987_712, 993_856),
        ] {
            let tier = |descriptor| DescriptorTier::with_limit(limit, shards, descriptor);
            assert_eq!([0, limit as i32 / 2 - 1].map(tier), [DescriptorTier::Unrestricted; 2]);
            assert_eq!([limit as i32 / 2, connections - 1].map(tier), [DescriptorTier::Scarce; 2]);
            assert_eq!([connections, reads - 1].map(tier), [DescriptorTier::FilesOnly; 2]);
            assert_eq!([reads, limit as i32 - 1].map(tier), [DescriptorTier::WritesOnly; 2]);
        }
    }
}
