//! A pool of pipes for splicing file pages to sockets.
//!
//! Creating a pipe costs two descriptors and up to a megabyte of kernel memory. A pipe that may still contain
//! data is never returned to the pool.

use std::cell::RefCell;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::rc::Rc;

use crate::limits::{IDLE_PIPES_MAX, PIPE_BYTES, PIPES_MAX};
use crate::sync::Semaphore;
use crate::sys;

/// A pipe and its capacity in bytes.
pub(crate) struct Pipe {
    read: OwnedFd,
    write: OwnedFd,
    pub(crate) capacity: usize,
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
        // SAFETY: No pointers are passed. If the size exceeds the user's limit, the pipe keeps its default of
        // 64 KiB.
        unsafe { libc::fcntl(write.as_raw_fd(), libc::F_SETPIPE_SZ, PIPE_BYTES as libc::c_int) };
        // SAFETY: No pointers are passed.
        let capacity = sys::check(unsafe { libc::fcntl(write.as_raw_fd(), libc::F_GETPIPE_SZ) }.into())?;
        Ok(Self { read, write, capacity: capacity as usize })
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
    permits: Semaphore,
}

impl Default for PipePool {
    fn default() -> Self {
        Self { pipes: RefCell::default(), permits: Semaphore::new(PIPES_MAX) }
    }
}

impl PipePool {
    /// Returns the semaphore that limits the pipes in use. Hold one permit per pipe.
    pub(crate) fn permits(&self) -> Semaphore {
        self.permits.clone()
    }

    /// Returns an empty pipe, creating one if the pool has none.
    pub(crate) fn take(&self) -> io::Result<Rc<Pipe>> {
        match self.pipes.borrow_mut().pop() {
            Some(pipe) => Ok(pipe),
            None => Pipe::open().map(Rc::new),
        }
    }

    /// Returns a pipe to the pool. It must be empty and not used by any operation.
    pub(crate) fn recycle(&self, pipe: Rc<Pipe>) {
        let mut pipes = self.pipes.borrow_mut();
        if pipes.len() < IDLE_PIPES_MAX {
            pipes.push(pipe);
        }
    }
}
