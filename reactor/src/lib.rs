//! A thread-per-core async runtime on `io_uring` or epoll. The storage engine and the broker run on it.
//!
//! A reactor is one thread with its own tasks, timers and I/O. It shares no state: its types use `Rc` and
//! `Cell` and stay on that thread. Reactors communicate by waking each other's tasks through any channel that
//! uses standard wakers.
//!
//! **Event loop.** Each iteration polls runnable tasks within a time budget, latency tasks first and
//! background tasks second. It then submits new operations and reaps completions. If no
//! task is runnable, it sleeps until a completion, a wake-up or the next timer. Tasks are never
//! preempted, so a long loop must check [`should_yield`] and await [`yield_now`]. Polls longer than a
//! millisecond are counted by task name in [`Stats`].
//!
//! **Fair scheduling.** Every task belongs to a [`SchedulingGroup`], either the system group or that of a
//! client. A task inherits the group of the task that spawned it, unless [`spawn_in_group`] or
//! [`set_scheduling_group`] overrides that. Polls are divided fairly between groups, not between tasks.
//!
//! **Buffer ownership.** An operation owns its buffers and its file descriptor from submission to completion.
//! Buffers are passed in by value and returned with the result. Dropping a future never frees memory that the
//! kernel still uses.
//!
//! **Cancellation.** Any future may be dropped at any time. Reads, receives, sends and waits are then
//! canceled, while writes, syncs and directory operations run to completion in the background. Each function
//! documents its cancel safety: `accept` and `recv` lose nothing, but an interrupted send makes its stream
//! unusable.
//!
//! **Wake-ups are never lost.** The `wake` module describes the protocol, and the soak test exercises it.
//!
//! **Backends.** The API exposes no ring, file descriptor or system clock, so it behaves the same on each
//! [`Backend`] and in the simulator. This is the only crate with unsafe code. Every unsafe block contains one
//! operation and states why it is sound.
//!
//! ```
//! use reactor::{Builder, Priority};
//!
//! let sum = Builder::new("example").run(|| async {
//!     let task = reactor::spawn(Priority::Latency, "adder", async { 40 + 2 });
//!     reactor::sleep(std::time::Duration::from_millis(1)).await;
//!     task.await
//! });
//! assert_eq!(sum.unwrap(), 42);
//! ```

mod allocator;
mod backend;
pub mod blocking;
mod blocking_thread;
mod buffer;
mod builder;
pub mod coverage;
mod dir_batch;
mod dir_lock;
mod dir_syscalls;
mod driver;
mod epoll;
mod executor;
pub mod faults;
mod file;
mod file_system;
mod free_memory;
pub mod fs;
pub mod injected_bugs;
mod knob;
mod late_writes;
pub mod limits;
pub mod metrics;
mod net;
mod new_files;
mod pinned_dir;
mod pool_buffer;
pub mod process;
#[cfg(test)]
mod resident;
pub mod resource;
mod ring;
mod scheduler;
pub mod signal;
#[cfg(feature = "simulator")]
pub mod sim;
mod slow_path;
mod stats;
pub mod sync;
mod syncfs;
mod sys;
mod task;
mod time;
mod timer;
mod wake;

use std::pin::Pin;
use std::task::{Context, Poll};

pub use backend::Backend;
pub use blocking_thread::{BlockingThread, use_disk_threads};
#[cfg(feature = "simulator")]
pub(crate) use buffer::alignment_of;
pub use buffer::{FixedBuffer, aligned, fixed_buffer, is_aligned, prefer_huge_pages, read_buffer};
pub use builder::{Builder, JoinHandle, allowed_cpus, on_whole_cpuset};
pub use file::{Commit, File, OpenOptions, SharedFile, SyncMethod};
pub use free_memory::trim_free_memory;
pub use knob::Knob;
pub use net::{DetachedStream, ListenOptions, PortReservation, RecvBuf, Shutdown, TcpListener, TcpStream};
pub use pool_buffer::{BufferPool, PoolBuffer, ReceiveBuffer};
pub use scheduler::SchedulingGroup;
pub use slow_path::SlowPath;
pub use stats::{LongPolls, Stats, ThreadTimes, stats, take_longest_poll, thread_times, written_file_bytes};
pub use task::{
    Priority, PriorityBoost, SchedulingContext, Task, boost_priority, scheduling_context, scheduling_group,
    set_scheduling_group, spawn, spawn_in_group, spawn_with_context,
};
pub use time::{
    Elapsed, Instant, Sleep, next_tick, now, sleep, sleep_until, tick, timeout, until_tick, wall_clock_ms,
};

/// Returns `true` if the time budget of the current loop iteration is used up. A long loop should then await
/// [`yield_now`].
///
/// # Panics
/// Panics if called outside a reactor.
pub fn should_yield() -> bool {
    executor::with(executor::Reactor::is_budget_exhausted)
}

/// Returns the number of the current event loop iteration. The reactor submits pending operations to the
/// kernel between iterations.
///
/// # Panics
/// Panics if called outside a reactor.
pub fn loop_iteration() -> u64 {
    executor::with(|reactor| reactor.counters.turns.get())
}

/// Yields until the next loop iteration, so that other tasks run and I/O is submitted and reaped.
pub fn yield_now() -> YieldNow {
    YieldNow { yielded: false }
}

/// The future returned by [`yield_now`].
#[derive(Debug)]
#[must_use = "futures do nothing unless awaited"]
pub struct YieldNow {
    yielded: bool,
}

impl Future for YieldNow {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if self.yielded {
            return Poll::Ready(());
        }
        self.yielded = true;
        executor::with(|reactor| reactor.wake_next_iteration(context.waker().clone()));
        Poll::Pending
    }
}

/// Yields if the time budget of the current loop iteration is used up.
///
/// A long loop should call this at least every few hundred microseconds.
///
/// # Panics
/// Panics if called outside a reactor.
pub async fn yield_if_needed() {
    if should_yield() {
        yield_now().await;
    }
}

/// An amortized [`yield_if_needed`] for loops with cheap steps. It reads the clock only once every N steps.
#[derive(Debug)]
pub struct YieldBudget {
    every: u32,
    remaining: u32,
}

impl YieldBudget {
    /// Creates a budget that reads the clock once per `every` steps.
    pub fn every(every: u32) -> YieldBudget {
        YieldBudget { every, remaining: every }
    }

    /// Counts one step and returns `true` if the caller should yield now.
    pub fn is_due(&mut self) -> bool {
        self.remaining -= 1;
        if self.remaining > 0 {
            return false;
        }
        self.remaining = self.every;
        should_yield()
    }

    /// Counts one step and yields if the time budget is used up.
    pub async fn step(&mut self) {
        if self.is_due() {
            yield_now().await;
        }
    }
}

/// Returns a random number from the reactor's generator, which is fast and seeded by the kernel but not
/// cryptographically secure.
///
/// # Panics
/// Panics if called outside a reactor.
pub fn random_u64() -> u64 {
    executor::with(executor::Reactor::random)
}
