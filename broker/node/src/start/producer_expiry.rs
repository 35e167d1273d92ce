//! The per-shard task that expires idle producers.

use std::rc::Rc;
use std::time::Duration;

use broker_server::context::Context;
use reactor::Instant;
use storage::AgeClock;
use storage::types::Timestamp;

use crate::limits;

/// Expires idle producers every `producer.id.expiration.check.interval.ms`, and more often while producer
/// state uses much memory.
pub(super) async fn run(context: Rc<Context>) {
    let interval = context.config.log.producer_id_expiration_check_interval_ms.max(1) as u64;
    let interval = Duration::from_millis(interval);
    let ages = context.shard.store.age_clock();
    let mut clock = ClockMonitor::new(ages);
    loop {
        let round_start = reactor::now();
        while round_start.elapsed() < interval {
            let remaining = interval.saturating_sub(round_start.elapsed());
            reactor::sleep(remaining.min(reactor::until_tick(limits::PRODUCER_EXPIRY_PRESSURE_INTERVAL)))
                .await;
            clock.sample(ages);
            let stats = context.shard.store.stats();
            if stats.producer_bytes > stats.producer_bytes_max / limits::PRODUCER_EXPIRY_PRESSURE_DIVISOR {
                break;
            }
        }
        let (now, steady) = clock.sample(ages);
        let expiration_ms = context.shard.dynamic_settings().log.producer_id_expiration_ms.max(1) as u64;
        let expiry = context.shard.store.producer_expiry(now, steady, expiration_ms);
        let mut next = 0;
        while let Some(partition) = context.shard.partition_at(next) {
            next += 1;
            partition.log.expire_producers(&expiry).await;
        }
    }
}

/// Compares the clock that ages producers with the monotonic clock. Without this, a forward jump would make
/// every producer look idle.
struct ClockMonitor {
    steady_since: Instant,
    last_sample: Instant,
    time: Timestamp,
}

impl ClockMonitor {
    fn new(ages: &AgeClock) -> ClockMonitor {
        let now = reactor::now();
        ClockMonitor { steady_since: now, last_sample: now, time: ages.now() }
    }

    /// Returns the current time and how long it has advanced without a jump.
    fn sample(&mut self, ages: &AgeClock) -> (Timestamp, Duration) {
        let (now, time) = (reactor::now(), ages.now());
        let elapsed_ms = (now - self.last_sample).as_millis() as i64;
        if time.0.abs_diff(self.time.0.saturating_add(elapsed_ms)) > limits::CLOCK_JUMP_MS {
            self.steady_since = now;
        }
        (self.last_sample, self.time) = (now, time);
        (time, now - self.steady_since)
    }
}
