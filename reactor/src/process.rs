//! Limits of the process, who goes first in it, and its end.

use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd};
use std::sync::atomic::{AtomicU64, Ordering};

use crate::limits::{
    DESCRIPTORS_FOR_WRITES_ONE_IN, DESCRIPTORS_KEPT_MAX, DESCRIPTORS_KEPT_ONE_IN, NICE_BESIDE_REACTORS,
};
use crate::sys;

/// As [`raise_descriptor_limit`] has left it.
static DESCRIPTORS_MAX: AtomicU64 = AtomicU64::new(u64::MAX);

/// Raises the number of descriptors that the process may have to what it may raise it to itself (the hard limit), and returns
/// that. Shells and supervisors leave 1,024 for programs that use `select`, which a reactor does not.
pub fn raise_descriptor_limit() -> io::Result<u64> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` is a valid place for the kernel to write a limit.
    sys::check(unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) }.into())?;
    limit.rlim_cur = limit.rlim_max;
    // SAFETY: `limit` is one, and outlives the call.
    sys::check(unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit) }.into())?;
    DESCRIPTORS_MAX.store(limit.rlim_cur, Ordering::Relaxed);
    Ok(limit.rlim_cur)
}

/// Ends the process at once because of a fault, as a crash would: nothing more is answered or written. In a simulation it is
/// the one on the machine whose reactor asks.
pub async fn end() -> ! {
    #[cfg(feature = "simulator")]
    if crate::sim::end_process() {
        std::future::pending::<()>().await;
    }
    std::process::exit(libc::EXIT_FAILURE)
}

/// The calling thread leaves cores to reactors: where both want one, it gets a tenth of it.
pub fn let_reactors_go_first() {
    // SAFETY: no pointers. On Linux it is about the calling thread; whoever asks for less is not refused.
    unsafe { libc::nice(NICE_BESIDE_REACTORS) };
}

/// Whether some bytes ([`libc::PIPE_BUF`]) can be written now without waiting for whoever reads them. A file is always ready.
pub fn is_ready_to_write(output: BorrowedFd<'_>) -> bool {
    let mut asked = libc::pollfd { fd: output.as_raw_fd(), events: libc::POLLOUT, revents: 0 };
    // SAFETY: one entry, which outlives the call.
    let answered = unsafe { libc::poll(&raw mut asked, 1, 0) };
    answered == 1 && asked.revents & libc::POLLOUT != 0
}

/// From now on the process gets no more than so many bytes of memory to write to.
pub fn limit_memory(bytes: u64) -> io::Result<()> {
    let limit = libc::rlimit { rlim_cur: bytes, rlim_max: bytes };
    // SAFETY: `limit` is one, and outlives the call.
    sys::check(unsafe { libc::setrlimit(libc::RLIMIT_DATA, &raw const limit) }.into())?;
    // It aborts then, which is worth no dump.
    // SAFETY: no pointers.
    sys::check(unsafe { libc::prctl(libc::PR_SET_DUMPABLE, 0_u64) }.into()).map(drop)
}

/// The user of the process at the other end of a local socket.
pub fn user_behind(socket: &std::os::unix::net::UnixStream) -> io::Result<u32> {
    let (mut peer, mut bytes) =
        (libc::ucred { pid: 0, uid: 0, gid: 0 }, size_of::<libc::ucred>() as libc::socklen_t);
    // SAFETY: `peer` is a place of so many bytes, and outlives the call.
    let asked = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_PEERCRED,
            (&raw mut peer).cast(),
            &raw mut bytes,
        )
    };
    sys::check(asked.into()).map(|_| peer.uid)
}

/// The flag by which `std` opens a file past the page cache.
pub const O_DIRECT: i32 = libc::O_DIRECT;

/// How many descriptors the process may have, once [`raise_descriptor_limit`] has found out.
pub fn descriptors_max() -> u64 {
    DESCRIPTORS_MAX.load(Ordering::Relaxed)
}

/// What a descriptor may be used for. The last are kept for what needs them most.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum LeftFor {
    Anything,
    /// From half of them on: the same, but nobody should have many.
    Few,
    Files,
    /// Files that are written: whoever reads many must not keep commits and checkpoints from theirs.
    Writes,
}

impl LeftFor {
    /// The kernel gives the lowest descriptor that is free.
    pub(crate) fn of(descriptor: i32) -> LeftFor {
        Self::among(descriptors_max(), descriptor)
    }

    fn among(most: u64, descriptor: i32) -> LeftFor {
        let for_files = (most / DESCRIPTORS_KEPT_ONE_IN).min(DESCRIPTORS_KEPT_MAX);
        let for_writes = for_files / DESCRIPTORS_FOR_WRITES_ONE_IN;
        match u64::try_from(descriptor) {
            Ok(descriptor) if descriptor >= most - for_writes => LeftFor::Writes,
            Ok(descriptor) if descriptor >= most - for_files => LeftFor::Files,
            Ok(descriptor) if descriptor >= most / 2 => LeftFor::Few,
            _ => LeftFor::Anything,
        }
    }
}

/// Sets which permissions new files do not get, and gives the mask before: umask(2).
pub fn set_umask(mask: u32) -> u32 {
    // SAFETY: it takes a number and cannot fail.
    unsafe { libc::umask(mask) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_read_while_connections_have_all_descriptors_that_they_get() {
        for (most, connections, reads) in
            [(4096, 3072, 3584), (1024, 768, 896), (1_000_000, 998_976, 999_488)]
        {
            let used_for = |descriptor| LeftFor::among(most, descriptor);
            assert_eq!([0, most as i32 / 2 - 1].map(used_for), [LeftFor::Anything; 2]);
            assert_eq!([most as i32 / 2, connections - 1].map(used_for), [LeftFor::Few; 2]);
            assert_eq!([connections, reads - 1].map(used_for), [LeftFor::Files; 2]);
            assert_eq!([reads, most as i32 - 1].map(used_for), [LeftFor::Writes; 2]);
        }
    }
}
