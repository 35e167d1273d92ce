//! An edge-triggered epoll instance. Each socket is registered once, for all events.

use std::cell::{Cell, RefCell};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::rc::Rc;
use std::{io, ptr};

use crate::driver::Wait;
use crate::limits::EPOLL_EVENTS_MAX;
use crate::sys::{self, KernelTime};

/// The epoll instance of one reactor.
pub(super) struct Poller {
    epoll: OwnedFd,
    /// The reactor's eventfd. It is never read: every write is an edge, and its counter has 64 bits.
    wake_event: RawFd,
    events: RefCell<[libc::epoll_event; EPOLL_EVENTS_MAX]>,
    /// Cleared if the kernel (before Linux 5.11) or a seccomp profile rejects `epoll_pwait2`.
    has_precise_timeout: Cell<bool>,
}

/// Removes a socket from its epoll instance on drop.
///
/// Closing the descriptor would not do that while a duplicate exists, as for a connection that moved to another
/// reactor.
pub(crate) struct Registration {
    poller: Rc<Poller>,
    descriptor: RawFd,
}

impl Registration {
    pub(super) fn belongs_to(&self, poller: &Rc<Poller>) -> bool {
        Rc::ptr_eq(&self.poller, poller)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let _ = self.poller.control(libc::EPOLL_CTL_DEL, self.descriptor, 0);
    }
}

impl Poller {
    pub(super) fn new(wake_event: RawFd) -> io::Result<Self> {
        // SAFETY: No pointers are passed.
        let descriptor = sys::check(unsafe { libc::epoll_create1(libc::EPOLL_CLOEXEC) }.into())?;
        let poller = Self {
            // SAFETY: The descriptor was just opened and has no other owner.
            epoll: unsafe { OwnedFd::from_raw_fd(descriptor as RawFd) },
            wake_event,
            events: RefCell::new([libc::epoll_event { events: 0, u64: 0 }; _]),
            has_precise_timeout: Cell::new(true),
        };
        poller.control(libc::EPOLL_CTL_ADD, wake_event, libc::EPOLLIN)?;
        Ok(poller)
    }

    /// Registers a socket. The next wait reports its current readiness.
    pub(super) fn register(self: &Rc<Self>, descriptor: RawFd) -> io::Result<Registration> {
        self.control(libc::EPOLL_CTL_ADD, descriptor, libc::EPOLLIN | libc::EPOLLOUT | libc::EPOLLRDHUP)?;
        Ok(Registration { poller: Rc::clone(self), descriptor })
    }

    fn control(&self, operation: i32, descriptor: RawFd, events: i32) -> io::Result<()> {
        let mut event = libc::epoll_event { events: (events | libc::EPOLLET) as u32, u64: descriptor as u64 };
        // SAFETY: `event` outlives the call.
        let code = unsafe { libc::epoll_ctl(self.epoll.as_raw_fd(), operation, descriptor, &raw mut event) };
        sys::check(code.into()).map(drop)
    }

    /// Sleeps as `wait` specifies, and calls `on_ready` with the descriptor and events of each ready socket.
    pub(super) fn wait(&self, wait: Wait, mut on_ready: impl FnMut(RawFd, i32)) -> io::Result<()> {
        let mut events = self.events.borrow_mut();
        let count = match self.wait_for_events(&mut *events, wait) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => 0,
            count => count? as usize,
        };
        for event in events[..count].iter().filter(|event| event.u64 as RawFd != self.wake_event) {
            on_ready(event.u64 as RawFd, event.events as i32);
        }
        Ok(())
    }

    fn wait_for_events(&self, events: &mut [libc::epoll_event], wait: Wait) -> io::Result<i64> {
        let (epoll, capacity, events) = (self.epoll.as_raw_fd(), events.len() as i32, events.as_mut_ptr());
        if let Wait::For(duration) = wait
            && self.has_precise_timeout.get()
        {
            let (time, no_mask) = (KernelTime::from(duration), ptr::null::<libc::sigset_t>());
            // SAFETY: `events` has room for `capacity` entries, and `time` outlives the call.
            let count = unsafe {
                libc::syscall(
                    libc::SYS_epoll_pwait2,
                    epoll,
                    events,
                    capacity,
                    &raw const time,
                    no_mask,
                    0_usize,
                )
            };
            match sys::check(count) {
                Err(error) if matches!(error.raw_os_error(), Some(libc::ENOSYS | libc::EPERM)) => {
                    self.has_precise_timeout.set(false);
                }
                count => return count,
            }
        }
        let timeout_ms = match wait {
            Wait::No => 0,
            Wait::For(duration) => i32::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(i32::MAX),
            Wait::Forever => -1,
        };
        // SAFETY: `events` has room for `capacity` entries.
        sys::check(unsafe { libc::epoll_wait(epoll, events, capacity, timeout_ms) }.into())
    }
}
