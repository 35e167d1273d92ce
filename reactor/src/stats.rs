//! Reactor statistics. The counters are thread-local cells, and reading them takes a snapshot.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use crate::executor::{self, Reactor};
use crate::limits::LONG_POLL;
use crate::metrics::Counter;
use crate::time::{self, Instant};

crate::metrics! {
    /// The executor's counters.
    #[derive(Default)]
    pub(crate) struct Counters {
        turns: Counter => Cores ByShard "corelane_reactor_turns_total"
            "event loop iterations"
            "stops increasing: the shard is stuck";
        sleeps: Counter => Cores ByShard "corelane_reactor_sleeps_total"
            "times the reactor slept in the kernel; none means that the core is saturated"
            "";
        polls: Counter => Cores ByShard "corelane_reactor_polls_total"
            "task polls"
            "";
        receives: Counter => Cores ByShard "corelane_reactor_receives_total"
            "socket reads; fewer reads than requests means that pipelined requests are read together"
            "";
        /// The number of timers that have fired.
        timers_fired: Counter;
        remote_wakes_sent: Counter => Cores ByShard "corelane_reactor_wakes_sent_total"
            "wake-ups sent to tasks on other shards"
            "";
        /// The number of wake-ups received from other threads.
        remote_wakes_received: Counter;
    }
    also {
        long_polls: RefCell<BTreeMap<&'static str, LongPolls>>,
        /// The longest poll since [`take_longest_poll`] was last called.
        longest: Cell<Option<(&'static str, Duration)>>,
        /// The time and value of the last sample of the thread's CPU time.
        cpu: Cell<Option<(Instant, Duration)>>,
        /// How long the thread has slept since that sample.
        slept: Cell<Duration>,
        /// See [`ThreadTimes::in_tasks`](crate::ThreadTimes::in_tasks).
        pub(crate) task_ns: Counter,
        /// See [`ThreadTimes::in_connection_tasks`](crate::ThreadTimes::in_connection_tasks).
        pub(crate) connection_task_ns: Counter,
        /// See [`written_file_bytes`].
        pub(crate) written_file_bytes: Counter,
    }
    /// A snapshot of the current reactor's counters since it started. The driver fills in the I/O fields.
    #[derive(Clone, Debug, Default)]
    pub struct Stats of (reactor: &Reactor) counted in reactor.counters, {
        /// Polls that took longer than a millisecond, by task name.
        long_polls: Vec<LongPolls> = reactor.counters.long_polls.borrow().values().cloned().collect();
        cpu_us: u64 = reactor.counters.cpu.get().map_or(0, |(_, used)| used.as_micros() as u64)
            => Cores ByShard "corelane_reactor_cpu_seconds_total"
            "CPU time of the shard's thread; its rate is the load of that core"
            "its rate approaches 1: the core is saturated. Far above the other shards: one partition or client \
             is hot";
        tasks: usize = reactor.tasks_live() => Cores ByShard "corelane_reactor_tasks"
            "live tasks: two per connection, plus a few system tasks"
            "grows without bound";
        allocations: u64 = crate::allocator::ALLOCATIONS.get() => Cores ByShard "corelane_reactor_allocations_total"
            "heap allocations and reallocations on the shard's thread"
            "";
        /// The number of pending timers.
        timers: usize = reactor.timers().borrow().live();
        /// The number of `io_uring_enter` or `epoll_wait` calls.
        enters: u64;
        /// The number of operations started.
        operations: u64;
        operations_in_flight: usize => Cores ByShard "corelane_reactor_operations"
            "I/O operations in flight"
            "";
        /// Notifications sent to sleeping reactors, at most one per sleep.
        notifications_sent: u64;
        /// How often the submission queue was full and had to be submitted early.
        submit_queue_full: u64;
        /// How often the completion queue overflowed.
        completion_queue_overflows: u64;
        receive_buffer_waits: u64 => Cores ByShard "corelane_reactor_receive_buffer_waits_total"
            "receives that had to wait for a buffer"
            "keeps increasing";
    }
}

/// The polls of one task name that took longer than [`LONG_POLL`].
///
/// Besides task names, there are `timers` (waking expired timers), `memory` (releasing large allocations) and
/// `ring` (a poll for I/O that did not sleep, on either backend).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LongPolls {
    /// The name passed to `spawn`.
    pub name: &'static str,
    /// The number of polls that exceeded the threshold in CPU time.
    pub count: u64,
    /// The number of polls that exceeded the threshold only in wall-clock time, because the thread was
    /// descheduled.
    pub preempted: u64,
    /// The CPU time of the longest poll included in `count`.
    pub longest: Duration,
}

/// Returns a snapshot of the current reactor's statistics.
///
/// # Panics
/// Panics if called outside a reactor.
pub fn stats() -> Stats {
    executor::with(|reactor| {
        let mut stats = Stats::of(reactor);
        reactor.driver().fill_stats(&mut stats);
        stats
    })
}

/// Returns the bytes that the current reactor has written to files.
///
/// # Panics
/// Panics if called outside a reactor.
pub fn written_file_bytes() -> u64 {
    executor::with(|reactor| reactor.counters.written_file_bytes.get())
}

/// Returns the task name and CPU time of the longest poll since the last call, or `None` if none exceeded
/// [`LONG_POLL`].
///
/// # Panics
/// Panics if called outside a reactor.
pub fn take_longest_poll() -> Option<(&'static str, Duration)> {
    executor::with(|reactor| reactor.counters.longest.take())
}

/// The interval at which the thread's CPU time is sampled. A sample is a system call of 0.2 to 1 µs, so this
/// costs a busy core at most 0.1%.
const CPU_SAMPLE_INTERVAL: Duration = Duration::from_millis(1);

impl Counters {
    /// Samples the thread's CPU time if the last sample is stale. Called at the start of each loop iteration.
    pub(crate) fn refresh(&self, now: Instant) {
        if self.cpu.get().is_none_or(|(sampled_at, _)| now.since(sampled_at) >= CPU_SAMPLE_INTERVAL) {
            self.read_cpu(now);
        }
    }

    fn read_cpu(&self, now: Instant) -> Duration {
        let used = time::thread_cpu();
        self.cpu.set(Some((now, used)));
        self.slept.set(Duration::ZERO);
        used
    }

    /// Records time that the thread slept in the kernel.
    pub(crate) fn record_sleep(&self, time: Duration) {
        self.slept.set(self.slept.get() + time);
    }

    /// Records one task poll.
    pub(crate) fn record_poll(&self, name: &'static str, started_at: Instant, ended_at: Instant) {
        self.polls.add(1);
        self.record_busy(name, started_at, ended_at);
    }

    /// Records an uninterrupted stretch of work.
    ///
    /// The cheap check uses wall-clock timestamps that were read anyway. CPU time is sampled only if that
    /// check finds the stretch long.
    pub(crate) fn record_busy(&self, name: &'static str, started_at: Instant, ended_at: Instant) {
        let elapsed = ended_at.since(started_at);
        if elapsed >= LONG_POLL {
            self.record_long_poll(name, started_at, ended_at);
        }
    }

    #[cold]
    fn record_long_poll(&self, name: &'static str, started_at: Instant, ended_at: Instant) {
        let Some((sampled_at, before)) = self.cpu.get() else { return };
        let awake = started_at.since(sampled_at).saturating_sub(self.slept.get());
        let used = self.read_cpu(ended_at).saturating_sub(before);
        let cpu_time = min_poll_cpu_time(used, awake, ended_at.since(started_at));
        let mut long_polls = self.long_polls.borrow_mut();
        let entry = long_polls.entry(name).or_insert(LongPolls {
            name,
            count: 0,
            preempted: 0,
            longest: Duration::ZERO,
        });
        if cpu_time < LONG_POLL {
            entry.preempted += 1;
            return;
        }
        entry.count += 1;
        entry.longest = entry.longest.max(cpu_time);
        if self.longest.get().is_none_or(|(_, longest)| longest < cpu_time) {
            self.longest.set(Some((name, cpu_time)));
        }
    }
}

/// Returns a lower bound on the CPU time of a poll that took `wall`.
///
/// `used` is the CPU time since the last sample. The thread was awake for `awake` between that sample and the
/// poll, and may have used up to that much before the poll.
fn min_poll_cpu_time(used: Duration, awake: Duration, wall: Duration) -> Duration {
    used.saturating_sub(awake).min(wall)
}

/// How a reactor's thread has spent its time since it started, which shows whether it is saturated and by which tasks.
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

    /// Spins until the thread has used `time` of CPU time.
    fn burn(time: Duration) -> Instant {
        let start = time::thread_cpu();
        while time::thread_cpu().saturating_sub(start) < time {}
        time::now()
    }

    fn long_poll_counts(counters: &Counters, name: &str) -> (u64, u64) {
        counters.long_polls.borrow().get(name).map_or((0, 0), |polls| (polls.count, polls.preempted))
    }

    #[test]
    fn descheduled_time_counts_as_preempted() {
        let counters = Counters::default();
        let started_at = time::now();
        counters.refresh(started_at);
        std::thread::sleep(Duration::from_millis(6)); // simulates being descheduled
        let ended_at = burn(Duration::from_micros(100));
        counters.record_poll("waits", started_at, ended_at);
        let busy = burn(Duration::from_millis(4));
        counters.record_poll("works", ended_at, busy);
        assert_eq!(
            (long_poll_counts(&counters, "waits"), long_poll_counts(&counters, "works")),
            ((0, 1), (1, 0))
        );
        let (name, longest) = counters.longest.take().unwrap();
        assert_eq!(name, "works");
        assert!(longest >= Duration::from_micros(3900), "{longest:?}");
    }

    #[test]
    fn cpu_time_before_poll_is_excluded() {
        let us = Duration::from_micros;
        assert_eq!(min_poll_cpu_time(us(2300), us(700), us(1600)), us(1600));
        assert_eq!(min_poll_cpu_time(us(800), us(700), us(6000)), us(100), "descheduled during the poll");
        assert_eq!(
            min_poll_cpu_time(us(900), us(2000), us(1600)),
            us(0),
            "possibly descheduled before the poll"
        );
        assert_eq!(min_poll_cpu_time(us(5000), us(700), us(1600)), us(1600), "capped by the wall-clock time");
    }

    #[test]
    fn sleep_time_is_not_counted_as_awake() {
        let counters = Counters::default();
        let sampled_at = time::now();
        counters.refresh(sampled_at);
        // Record all time since the sample as sleep, so that no CPU time is attributed to the period before
        // the poll.
        let started_at = time::now();
        counters.record_sleep(started_at.since(sampled_at));
        let ended_at = burn(Duration::from_micros(1600));
        counters.record_poll("after a sleep", started_at, ended_at);
        let longest = counters.longest.take().map(|(_, longest)| longest).unwrap();
        assert!(longest >= Duration::from_micros(1600), "{longest:?}");
    }

    #[test]
    fn connection_tasks_are_timed_separately_and_sleep_is_not_counted() {
        let block = |ms| async move { std::thread::sleep(Duration::from_millis(ms)) };
        let measure = move || async move {
            crate::spawn(crate::Priority::Latency, "connection", block(20)).for_connection().await;
            crate::spawn(crate::Priority::Latency, "other", block(10)).await;
            let before = thread_times();
            crate::sleep(Duration::from_millis(500)).await;
            (before, thread_times())
        };
        let (before, after) = crate::Builder::new("test").run(measure).unwrap();
        assert!(before.in_connection_tasks >= Duration::from_millis(20), "{before:?}");
        assert!(before.in_tasks >= before.in_connection_tasks + Duration::from_millis(10), "{before:?}");
        assert!(after.in_tasks < before.in_tasks + Duration::from_millis(400), "{after:?}");
        assert!(after.running > Duration::ZERO);
    }
}
