//! The choice of the kernel interface through which reactors perform I/O.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::{fmt, io};

static DEFAULT: Mutex<Option<Backend>> = Mutex::new(None);
static MAY_FALL_BACK: AtomicBool = AtomicBool::new(false);

/// An I/O backend. Both have the same semantics and durability.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Backend {
    /// One `io_uring` per reactor. It needs Linux 6.1, and the default seccomp profiles of containers block it.
    IoUring,
    /// epoll for sockets, and worker threads for files.
    Epoll,
}

impl Backend {
    /// Returns `"io_uring"` or `"epoll"`.
    pub fn name(self) -> &'static str {
        match self {
            Self::IoUring => "io_uring",
            Self::Epoll => "epoll",
        }
    }

    /// Checks that `io_uring` works, by creating and entering a small ring.
    ///
    /// # Errors
    /// Fails with advice for the operator if `io_uring` is forbidden or too old, or if no memory may be locked.
    pub fn probe_io_uring() -> io::Result<()> {
        crate::ring::probe()
    }

    /// Sizes the rings so that those of [all shards](crate::process::set_shard_count) fit into the locked memory
    /// limit. Returns a warning if they have to be smaller than usual. Call this before starting any reactor.
    ///
    /// # Errors
    /// Fails with advice for the operator if even the smallest rings do not fit.
    pub fn divide_locked_memory() -> io::Result<Option<String>> {
        crate::ring::divide_locked_memory()
    }

    /// Lets reactors use epoll if the default is `io_uring`, but other processes have taken the user's locked memory.
    pub fn allow_fallback() {
        MAY_FALL_BACK.store(true, Ordering::Relaxed);
    }

    /// Returns whether [`allow_fallback`](Self::allow_fallback) has been called.
    pub(crate) fn may_fall_back() -> bool {
        MAY_FALL_BACK.load(Ordering::Relaxed)
    }

    /// Selects this backend for the reactors that the process starts from now on.
    pub fn set_default(self) {
        *DEFAULT.lock().unwrap_or_else(PoisonError::into_inner) = Some(self);
    }

    /// Returns the backend for new reactors. Without a call to [`set_default`](Self::set_default), that is
    /// `io_uring` if it works, and epoll otherwise.
    pub fn process_default() -> Self {
        let detect = || if Self::probe_io_uring().is_ok() { Self::IoUring } else { Self::Epoll };
        *DEFAULT.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert_with(detect)
    }
}

impl fmt::Display for Backend {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.name())
    }
}
