//! Measures the CPU time that tasks spend on behalf of a client, on any reactor.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::executor;

/// Accumulates the thread CPU time of the polls of the tasks that it is attached to. Clones share one total.
///
/// Time that a task spends waiting or preempted is not counted. Metering costs two system calls per poll, and
/// a task without a meter pays only for a branch. A new task has no meter, unless it is spawned with
/// [`spawn_with_context`](crate::spawn_with_context) on behalf of a task that has one.
#[derive(Debug, Clone, Default)]
pub struct CpuMeter {
    total_ns: Arc<AtomicU64>,
}

impl CpuMeter {
    /// Attaches `meter` to the current task in place of its previous meter. `None` stops the metering.
    ///
    /// # Panics
    /// Panics if called outside a reactor.
    pub fn set_current(meter: Option<Self>) {
        executor::with(|reactor| reactor.tasks().borrow_mut().set_cpu_meter(meter));
    }

    /// Returns the meter of the current task.
    ///
    /// # Panics
    /// Panics if called outside a reactor.
    pub fn current() -> Option<Self> {
        executor::with(|reactor| reactor.tasks().borrow().cpu_meter().cloned())
    }

    /// Returns the time accumulated since the last call, including the current poll so far.
    ///
    /// # Panics
    /// Panics if called outside a reactor.
    pub fn take(&self) -> Duration {
        executor::with(|reactor| reactor.tasks().borrow_mut().flush_cpu_meter());
        Duration::from_nanos(self.total_ns.swap(0, Ordering::Relaxed))
    }

    pub(crate) fn add(&self, time: Duration) {
        self.total_ns.fetch_add(time.as_nanos() as u64, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::thread_cpu;
    use crate::{Priority, scheduling_context, sleep, spawn, spawn_with_context};

    const WORK: Duration = Duration::from_millis(20);

    async fn work() {
        let end = thread_cpu() + WORK;
        while thread_cpu() < end {
            std::hint::spin_loop();
        }
    }

    #[test]
    fn meter_counts_own_and_delegated_work_but_not_waiting() {
        let test = || async {
            let meter = CpuMeter::default();
            CpuMeter::set_current(Some(meter.clone()));
            work().await;
            assert!(meter.take() >= WORK, "the current poll counts");
            spawn_with_context(scheduling_context(), Priority::Latency, "delegated", work()).await;
            assert!(meter.take() >= WORK, "delegated work counts");
            spawn(Priority::Latency, "unrelated", work()).await;
            sleep(WORK).await;
            CpuMeter::set_current(None);
            work().await;
            assert!(meter.take() < WORK / 2);
        };
        crate::Builder::new("test").run(test).unwrap();
    }
}
