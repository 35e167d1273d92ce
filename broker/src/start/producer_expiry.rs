//! The task of a shard that forgets idle producers.

use std::rc::Rc;
use std::time::Duration;

use reactor::Instant;
use storage::AgeClock;
use storage::types::Timestamp;

use crate::handlers::context::Context;
use crate::limits;

/// Looks every `producer.id.expiration.check.interval.ms`; more often while producers take much memory.
pub(super) async fn run(context: Rc<Context>) {
    let interval = context.config.log.producer_id_expiration_check_interval_ms.max(1) as u64;
    let interval = Duration::from_millis(interval);
    let ages = context.shard.store.ages();
    let mut clock = Clock::new(ages);
    loop {
        let begun = reactor::now();
        while begun.elapsed() < interval {
            let left = interval.saturating_sub(begun.elapsed());
            reactor::sleep(left.min(limits::PRODUCER_EXPIRY_SHORT)).await;
            clock.look(ages);
            let stats = context.shard.store.stats();
            if stats.producer_bytes > stats.producer_bytes_max / limits::PRODUCER_EXPIRY_SHORT_FROM_ONE_IN {
                break;
            }
        }
        let (now, steady) = clock.look(ages);
        let expiration_ms = context.shard.running().log.producer_id_expiration_ms.max(1) as u64;
        let expiry = context.shard.store.producer_expiry(now, steady, expiration_ms);
        let mut next = 0;
        while let Some(partition) = context.shard.partition_at(next) {
            next += 1;
            partition.log.expire_producers(&expiry).await;
        }
    }
}

/// The time by which producers get old, beside the one that cannot jump: to who looks only at the first, a jump makes everybody
/// idle.
struct Clock {
    steady_since: Instant,
    looked: Instant,
    time: Timestamp,
}

impl Clock {
    fn new(ages: &AgeClock) -> Clock {
        let now = reactor::now();
        Clock { steady_since: now, looked: now, time: ages.now() }
    }

    /// The time, and for how long it has gone on evenly.
    fn look(&mut self, ages: &AgeClock) -> (Timestamp, Duration) {
        let (now, time) = (reactor::now(), ages.now());
        let passed_ms = (now - self.looked).as_millis() as i64;
        if time.0.abs_diff(self.time.0.saturating_add(passed_ms)) > limits::CLOCK_JUMP_MS {
            self.steady_since = now;
        }
        (self.looked, self.time) = (now, time);
        (time, now - self.steady_since)
    }
}
