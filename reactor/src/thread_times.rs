//! How a reactor's thread has spent its time, from which a caller can tell whether it is saturated and by which tasks.

use std::time::Duration;

use crate::{executor, time};

/// Totals since the reactor started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ThreadTimes {
    /// The wall-clock time of all task polls.
    pub in_tasks: Duration,
    /// The part of `in_tasks` that belongs to tasks marked with [`Task::for_connection`](crate::Task::for_connection).
    pub in_connection_tasks: Duration,
    /// The CPU time of the thread, including its system calls. It is zero if the reactor spins while it is idle, and
    /// in a simulation.
    pub running: Duration,
    /// How long the thread was ready to run, but was throttled or waited for a CPU. It is zero in the same cases as
    /// `running`, and if the kernel does not report it.
    pub runnable: Duration,
}

/// Returns the times of the current reactor. This reads a file in `/proc`, which takes some microseconds.
///
/// # Panics
/// Panics if called outside a reactor.
pub fn thread_times() -> ThreadTimes {
    let (times, spins) = executor::with(|reactor| {
        let times = ThreadTimes {
            in_tasks: Duration::from_nanos(reactor.counters.task_ns.get()),
            in_connection_tasks: Duration::from_nanos(reactor.counters.connection_task_ns.get()),
            ..ThreadTimes::default()
        };
        (times, reactor.spins())
    });
    #[cfg(feature = "simulator")]
    if crate::sim::clock::now_ns().is_some() {
        return times;
    }
    if spins {
        return times;
    }
    let statistics = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let runnable_ns = statistics.split(' ').nth(1).and_then(|field| field.parse().ok()).unwrap_or(0);
    ThreadTimes { running: time::thread_cpu(), runnable: Duration::from_nanos(runnable_ns), ..times }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Builder, Priority, spawn};

    #[test]
    fn connection_tasks_are_timed_separately_and_sleep_is_not_counted() {
        let block = |ms| async move { std::thread::sleep(Duration::from_millis(ms)) };
        let measure = move || async move {
            spawn(Priority::Latency, "connection", block(20)).for_connection().await;
            spawn(Priority::Latency, "other", block(10)).await;
            let before = thread_times();
            crate::sleep(Duration::from_millis(500)).await;
            (before, thread_times())
        };
        let (before, after) = Builder::new("test").run(measure).unwrap();
        assert!(before.in_connection_tasks >= Duration::from_millis(20), "{before:?}");
        assert!(before.in_tasks >= before.in_connection_tasks + Duration::from_millis(10), "{before:?}");
        assert!(after.in_tasks < before.in_tasks + Duration::from_millis(400), "{after:?}");
        assert!(after.running > Duration::ZERO);
    }
}
