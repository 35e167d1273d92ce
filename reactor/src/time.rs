//! Instants, sleeps and timeouts. Code above the reactor uses no other clock, so the simulator can substitute
//! virtual time.

use std::future::Future;
use std::marker::PhantomData;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use crate::executor;
use crate::sys;
use crate::timer::TimerId;

/// A point on the monotonic clock, in nanoseconds since an arbitrary epoch.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Instant(u64);

impl Instant {
    /// Returns the instant `ns` nanoseconds after the clock's epoch.
    pub const fn from_ns(ns: u64) -> Self {
        Self(ns)
    }

    /// Returns the nanoseconds since the clock's epoch.
    pub const fn as_ns(self) -> u64 {
        self.0
    }

    /// Returns the time since `earlier`, or zero if `earlier` is later.
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// Returns the time elapsed since this instant.
    pub fn elapsed(self) -> Duration {
        now().since(self)
    }
}

impl std::ops::Add<Duration> for Instant {
    type Output = Self;
    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)))
    }
}

impl std::ops::Sub for Instant {
    type Output = Duration;
    fn sub(self, earlier: Self) -> Duration {
        self.since(earlier)
    }
}

/// Returns the current monotonic time. This also works outside a reactor.
pub fn now() -> Instant {
    #[cfg(feature = "simulator")]
    if let Some(ns) = crate::sim::clock::now_ns() {
        return Instant(ns);
    }
    Instant(sys::monotonic_ns())
}

/// Returns the CPU time of this thread. In a simulation, that is the virtual time.
pub(crate) fn thread_cpu() -> Duration {
    #[cfg(feature = "simulator")]
    if let Some(ns) = crate::sim::clock::now_ns() {
        return Duration::from_nanos(ns);
    }
    Duration::from_nanos(sys::thread_cpu_ns())
}

/// Returns the wall clock in milliseconds since the Unix epoch. Use it for externally visible timestamps,
/// never to measure durations.
pub fn wall_clock_ms() -> i64 {
    #[cfg(feature = "simulator")]
    if let Some(ns) = crate::sim::clock::now_ns() {
        return crate::sim::wall_clock_ms(ns);
    }
    (sys::realtime_ns() / 1_000_000) as i64
}

/// Waits until `duration` has elapsed.
pub fn sleep(duration: Duration) -> Sleep {
    sleep_until(now() + duration)
}

/// Waits until [`next_tick`].
pub fn tick(interval: Duration) -> Sleep {
    sleep_until(next_tick(interval))
}

/// Returns the time until [`next_tick`], for a periodic task that an event can wake earlier.
pub fn until_tick(interval: Duration) -> Duration {
    let now = now();
    tick_after(now, interval).since(now)
}

/// Returns when the next round of a periodic task is due: `interval` from now, rounded down to a whole second of the
/// clock, or to a multiple of a shorter interval.
///
/// The periodic tasks of an idle reactor therefore share one wake-up, which costs far more than their checks.
pub fn next_tick(interval: Duration) -> Instant {
    tick_after(now(), interval)
}

fn tick_after(now: Instant, interval: Duration) -> Instant {
    let step_ns = (interval.min(Duration::from_secs(1)).as_nanos() as u64).max(1);
    Instant((now + interval).0 / step_ns * step_ns)
}

/// Waits until `deadline`. Completes immediately if it has already passed.
pub fn sleep_until(deadline: Instant) -> Sleep {
    Sleep { deadline, timer: None, not_send: PhantomData }
}

/// The future returned by [`sleep`] and [`sleep_until`]. Dropping it cancels the timer.
#[derive(Debug)]
#[must_use = "futures do nothing unless awaited"]
pub struct Sleep {
    deadline: Instant,
    timer: Option<TimerId>,
    /// The timer belongs to the thread that first polled this future.
    not_send: PhantomData<*const ()>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        executor::with(|reactor| {
            let mut timers = reactor.timers().borrow_mut();
            match self.timer {
                Some(id) if timers.has_fired(id) => {
                    self.timer = None;
                    return Poll::Ready(());
                }
                Some(id) => timers.set_waker(id, context.waker()),
                None if now() >= self.deadline => return Poll::Ready(()),
                None => self.timer = Some(timers.insert(self.deadline, context.waker().clone())),
            }
            Poll::Pending
        })
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some(id) = self.timer {
            // Drop the waker only after the borrow has ended, because it may run arbitrary code.
            let _waker = executor::try_with(|reactor| {
                reactor.and_then(|reactor| reactor.timers().borrow_mut().remove(id))
            });
        }
    }
}

/// The error returned when a [`timeout`] expires.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("timed out")]
pub struct Elapsed;

/// Awaits `future` for at most `duration`. On timeout, drops it and returns [`Elapsed`].
pub async fn timeout<F: Future>(duration: Duration, future: F) -> Result<F::Output, Elapsed> {
    let mut future = pin!(future);
    let mut timer = pin!(sleep(duration));
    std::future::poll_fn(move |context| {
        if let Poll::Ready(output) = future.as_mut().poll(context) {
            return Poll::Ready(Ok(output));
        }
        timer.as_mut().poll(context).map(|()| Err(Elapsed))
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn periodic_tasks_meet_on_the_same_instants_without_drifting() {
        let next_ms = |now_ms: u64, interval_ms| {
            tick_after(Instant(now_ms * 1_000_000), Duration::from_millis(interval_ms)).0 / 1_000_000
        };
        assert_eq!([next_ms(6_760, 250), next_ms(6_003, 1_000), next_ms(2_700, 5_000)], [7_000; 3]);
        assert_eq!([next_ms(7_001, 250), next_ms(7_001, 1_000), next_ms(7_001, 0)], [7_250, 8_000, 7_001]);
        assert!(tick_after(Instant(1), Duration::MAX) > Instant(u64::MAX / 2));
    }
}
