//! Enforces `max.connections`, `max.connections.per.ip` and `max.connection.creation.rate`, with the
//! semantics of Kafka 4.3.
//!
//! A connection that exceeds the rate or the total waits. The accept loop pauses, and later connections stay
//! in the kernel's backlog. A connection that exceeds the limit for its address is closed. So is one that
//! exceeds the total while another connection from its address has yet to authenticate.
//!
//! All three limits are exact for the node, because each is counted on one shard; see [`ConnectionCounts`].

use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

use broker_shard::budgets::connection_counts::{ConnectionCounts, ConnectionPriority};
use reactor::resource::TokenBucket;
use reactor::sync::Semaphore;
use reactor::{Instant, Priority};

use crate::context::Context;
use crate::limits::INTER_NODE_ACCEPT_DELAY_MAX;

/// How often a connection that is waiting under `max.connections` retries.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// The setting value that disables a limit.
pub(super) const UNLIMITED: i32 = i32::MAX;

/// Counts a connection against the connection limits until dropped.
pub(super) struct ConnectionPermit {
    context: Rc<Context>,
    in_total: bool,
    counted_address: Option<IpAddr>,
}

impl ConnectionPermit {
    /// Also counts the connection against the limit for `address`. Returns `None` if the address has too many
    /// connections.
    pub(super) async fn with_address(mut self, address: IpAddr) -> Option<ConnectionPermit> {
        // Treat an IPv4-mapped IPv6 address as the IPv4 address.
        let address = address.to_canonical();
        let max = self.context.config.max_connections_for(address);
        if max == UNLIMITED {
            return Some(self);
        }
        let shard = ConnectionCounts::shard_of(address, self.context.mesh.shards());
        let try_acquire = move |owner: Rc<Context>| async move {
            owner.connection_counts.try_acquire_for(address, max.max(0) as u64)
        };
        if !self.context.on_shard(shard, try_acquire).await.unwrap_or(false) {
            return None;
        }
        self.counted_address = Some(address);
        Some(self)
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let (context, in_total, counted_address) =
            (self.context.clone(), self.in_total, self.counted_address);
        if !in_total && counted_address.is_none() {
            return;
        }
        let release = async move {
            if in_total {
                let release = |owner: Rc<Context>| async move { owner.connection_counts.release() };
                // Errors are ignored here and below, because the counts of a stopped shard no longer matter.
                let _ = context.on_shard(ConnectionCounts::TOTAL_SHARD, release).await;
            }
            if let Some(address) = counted_address {
                let shard = ConnectionCounts::shard_of(address, context.mesh.shards());
                let release = move |owner: Rc<Context>| async move {
                    owner.connection_counts.release_for(address);
                };
                let _ = context.on_shard(shard, release).await;
            }
        };
        reactor::spawn(Priority::Latency, "connection-leave", release).detach();
    }
}

/// Waits until the node is below `max.connections` and counts the new connection. Returns `None` as soon as
/// `may_wait` returns `false`.
pub(super) async fn acquire(
    context: &Rc<Context>,
    priority: ConnectionPriority,
    may_wait: impl AsyncFn() -> bool,
) -> Option<ConnectionPermit> {
    let max = context.config.network.max_connections;
    if max == UNLIMITED {
        return Some(ConnectionPermit { context: context.clone(), in_total: false, counted_address: None });
    }
    let started = reactor::now();
    loop {
        let try_acquire = move |owner: Rc<Context>| async move {
            owner.connection_counts.try_acquire(max.max(0) as u64, priority, reactor::now())
        };
        if context.on_shard(ConnectionCounts::TOTAL_SHARD, try_acquire).await.unwrap_or(false) {
            record_wait(context, started.elapsed());
            return Some(ConnectionPermit {
                context: context.clone(),
                in_total: true,
                counted_address: None,
            });
        }
        may_wait().await.then_some(())?;
        reactor::sleep(RETRY_INTERVAL).await;
    }
}

fn record_wait(context: &Context, time: Duration) {
    context.shard.metrics.accept_throttle_us.add(time.as_micros() as u64);
}

/// Applies `max.connection.creation.rate` to a new connection, and returns how long it must still wait.
///
/// Unless `may_block`, this returns at once, and with `None` if the wait would be too long.
pub(super) async fn throttle(context: &Rc<Context>, may_block: bool) -> Option<Duration> {
    if context.accept_rate.is_none() {
        return Some(Duration::ZERO);
    }
    let take = move |owner: Rc<Context>| async move {
        let limiter = owner.accept_rate.as_ref()?;
        if may_block { Some(limiter.acquire().await) } else { limiter.reserve(reactor::now()) }
    };
    let wait = context.on_shard(ConnectionCounts::TOTAL_SHARD, take).await.ok()??;
    if may_block {
        record_wait(context, wait);
        return Some(Duration::ZERO);
    }
    Some(wait)
}

/// Limits a node's accept rate, with a burst of one second.
pub struct AcceptRateLimiter {
    bucket: TokenBucket,
    /// Held by the blocking accept loops that have reserved a token. They can reserve half of the time for which
    /// [`Self::reserve`] looks ahead, so that neither kind of listener starves the other.
    turns: Semaphore,
}

impl AcceptRateLimiter {
    /// Creates the limiter for `rate` connections per second. Returns `None` if the rate is unlimited.
    pub fn for_rate(rate: i32) -> Option<AcceptRateLimiter> {
        (rate != UNLIMITED).then(|| Self::new(f64::from(rate.max(0)), reactor::now()))
    }

    fn new(per_second: f64, now: Instant) -> AcceptRateLimiter {
        let burst = per_second.max(1.0);
        let bucket = TokenBucket::new(per_second, burst);
        // Start with one token, because all clients reconnect at once after a restart.
        bucket.charge(burst - 1.0, now);
        let turns = (per_second * INTER_NODE_ACCEPT_DELAY_MAX.as_secs_f64() / 2.0) as u64;
        AcceptRateLimiter { bucket, turns: Semaphore::new(turns.max(1)) }
    }

    /// Waits until another connection may be accepted, and returns how long that took. With a rate of 0, this never
    /// returns.
    async fn acquire(&self) -> Duration {
        let started = reactor::now();
        let _turn = self.turns.acquire(1).await;
        let wait = self.bucket.time_until(1.0, reactor::now());
        self.bucket.charge(1.0, reactor::now());
        reactor::sleep(wait).await;
        started.elapsed()
    }

    /// Reserves a future token and returns how long to wait for it, or `None` if the wait would be too long.
    /// Without reservations, rejected clients that reconnect immediately would take every token.
    fn reserve(&self, now: Instant) -> Option<Duration> {
        let wait = self.bucket.time_until(1.0, now);
        (wait <= INTER_NODE_ACCEPT_DELAY_MAX).then(|| {
            self.bucket.charge(1.0, now);
            wait
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accept_rate_is_limited_with_one_second_burst() {
        let start = reactor::now();
        let limiter = AcceptRateLimiter::new(10.0, start);
        let taken_at = |seconds: u64| {
            (0..100).filter(|_| limiter.bucket.try_take(1.0, start + Duration::from_secs(seconds))).count()
        };
        assert_eq!([0, 1, 5].map(taken_at), [1, 10, 10]);
    }

    #[test]
    fn blocking_listener_is_served_while_another_reserves_every_token() {
        let test = || async {
            let limiter = AcceptRateLimiter::new(100.0, reactor::now());
            let flood = async {
                loop {
                    while limiter.reserve(reactor::now()).is_some() {}
                    reactor::sleep(Duration::from_millis(1)).await;
                }
            };
            let served = reactor::timeout(
                Duration::from_secs(10),
                crate::join::join_all((0..20).map(|_| limiter.acquire())),
            );
            let (flood, served) = (std::pin::pin!(flood), std::pin::pin!(served));
            let first = futures_util::future::select(flood, served).await;
            assert!(matches!(first, futures_util::future::Either::<((), _), _>::Right((Ok(_), _))));
        };
        reactor::Builder::new("test").run(test).unwrap();
    }

    #[test]
    fn reservations_are_ordered_and_bounded() {
        let start = Instant::from_ns(0);
        let limiter = AcceptRateLimiter::new(8.0, start);
        let waits = [(); 7].map(|()| limiter.reserve(start).map(|wait| wait.as_millis()));
        assert_eq!(waits, [Some(0), Some(125), Some(250), Some(375), Some(500), None, None]);
        assert_eq!(limiter.reserve(start + Duration::from_millis(250)), Some(Duration::from_millis(375)));
    }
}
