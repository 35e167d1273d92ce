//! A pool of pipes for splicing file pages to sockets.
//!
//! A pipe costs two descriptors, and its capacity counts against the user's pipe memory. Beyond
//! `fs.pipe-user-pages-soft`, an unprivileged user gets pipes of two pages that cannot grow. The reactors therefore
//! divide that limit, and a pipe that was too small tries to grow each time that it is used.
//!
//! A pipe that may still contain data is never returned to the pool.

use std::cell::{Cell, RefCell};
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::rc::Rc;

use crate::limits::{IDLE_PIPE_MEMORY_DIVISOR, IDLE_PIPES_MAX, PIPES_MAX, SPLICE_BYTES};
use crate::slow_path::SlowPath;
use crate::sync::Semaphore;
use crate::{process, sys};

/// The kernel's default for `fs.pipe-user-pages-soft`.
const USER_PAGES_DEFAULT: u64 = 16_384;

/// A pipe and its capacity in bytes.
pub(crate) struct Pipe {
    read: OwnedFd,
    write: OwnedFd,
    capacity: Cell<usize>,
}

impl Pipe {
    fn open() -> io::Result<Self> {
        let mut ends = [0; 2];
        // SAFETY: `ends` is valid for writing two descriptors.
        sys::check(unsafe { libc::pipe2(ends.as_mut_ptr(), libc::O_CLOEXEC | libc::O_NONBLOCK) }.into())?;
        // SAFETY: The descriptor was just opened and has no other owner.
        let read = unsafe { OwnedFd::from_raw_fd(ends[0]) };
        // SAFETY: Same as for the read end.
        let write = unsafe { OwnedFd::from_raw_fd(ends[1]) };
        Ok(Self { read, write, capacity: Cell::new(0) })
    }

    /// Gives an empty pipe the capacity of one splice, if the user's limits allow that.
    fn resize(&self) -> io::Result<()> {
        let control = |command, value: libc::c_int| {
            // SAFETY: No pointers are passed, and the descriptor is open.
            sys::check(unsafe { libc::fcntl(self.write_end(), command, value) }.into())
        };
        let capacity = control(libc::F_SETPIPE_SZ, SPLICE_BYTES as libc::c_int)
            .or_else(|_| control(libc::F_GETPIPE_SZ, 0))?;
        self.capacity.set(capacity as usize);
        if self.capacity() < SPLICE_BYTES {
            SlowPath::SmallPipes.report(|| {
                format!(
                    "a pipe got {} KiB instead of {} KiB, so sending records from files takes more system calls: \
                     raise the sysctls fs.pipe-user-pages-soft and fs.pipe-max-size, as deploy/tune.sh does",
                    capacity >> 10,
                    SPLICE_BYTES >> 10
                )
            });
        }
        Ok(())
    }

    pub(crate) fn capacity(&self) -> usize {
        self.capacity.get()
    }

    pub(crate) fn read_end(&self) -> RawFd {
        self.read.as_raw_fd()
    }

    pub(crate) fn write_end(&self) -> RawFd {
        self.write.as_raw_fd()
    }
}

/// The idle pipes of one reactor.
pub(crate) struct PipePool {
    pipes: RefCell<Vec<Rc<Pipe>>>,
    idle_max: usize,
    permits: Semaphore,
}

impl Default for PipePool {
    fn default() -> Self {
        let setting = std::fs::read_to_string("/proc/sys/fs/pipe-user-pages-soft").unwrap_or_default();
        let user_pages = setting.trim().parse().unwrap_or(USER_PAGES_DEFAULT);
        let idle_max = idle_pipes_max(user_pages.saturating_mul(sys::page_bytes()), process::shard_count());
        Self { pipes: RefCell::default(), idle_max, permits: Semaphore::new(PIPES_MAX) }
    }
}

impl PipePool {
    /// Returns the semaphore that limits the pipes in use. Hold one permit per pipe.
    pub(crate) fn permits(&self) -> Semaphore {
        self.permits.clone()
    }

    /// Returns an empty pipe, creating one if the pool has none.
    pub(crate) fn take(&self) -> io::Result<Rc<Pipe>> {
        let pipe = self.pipes.borrow_mut().pop().map_or_else(|| Pipe::open().map(Rc::new), Ok)?;
        if pipe.capacity() < SPLICE_BYTES {
            pipe.resize()?;
        }
        Ok(pipe)
    }

    /// Returns a pipe to the pool. It must be empty and not used by any operation.
    pub(crate) fn recycle(&self, pipe: Rc<Pipe>) {
        let mut pipes = self.pipes.borrow_mut();
        if pipes.len() < self.idle_max {
            pipes.push(pipe);
        }
    }
}

/// Returns how many pipes each of `shards` may pool if the user may have `user_bytes` of pipes. Zero is no limit.
fn idle_pipes_max(user_bytes: u64, shards: u64) -> usize {
    let share = user_bytes / IDLE_PIPE_MEMORY_DIVISOR / shards / SPLICE_BYTES as u64;
    if user_bytes == 0 { IDLE_PIPES_MAX } else { (share as usize).clamp(1, IDLE_PIPES_MAX) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_pipes_of_all_shards_stay_below_the_default_limit() {
        let user_bytes = USER_PAGES_DEFAULT * 4096;
        for shards in 1..=192 {
            assert!(
                shards * ((idle_pipes_max(user_bytes, shards) * SPLICE_BYTES) as u64) < user_bytes,
                "{shards}"
            );
        }
        assert_eq!([idle_pipes_max(user_bytes, 16), idle_pipes_max(0, 192)], [IDLE_PIPES_MAX; 2]);
    }

    #[test]
    fn small_pipe_grows_when_it_is_used_again() {
        let pool = PipePool::default();
        let pipe = Pipe::open().unwrap();
        // SAFETY: No pointers are passed.
        assert!(unsafe { libc::fcntl(pipe.write_end(), libc::F_SETPIPE_SZ, 8192) } > 0);
        pool.recycle(Rc::new(pipe));
        assert_eq!(pool.take().unwrap().capacity(), SPLICE_BYTES);
    }
}
