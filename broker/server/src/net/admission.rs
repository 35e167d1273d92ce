//! Enforces `max.connections`, `max.connections.per.ip` and `max.connection.creation.rate`, with the
//! semantics of Kafka 4.3.
//!
//! A connection that exceeds the rate or the total waits. The accept loop pauses, and later connections stay
//! in the kernel's backlog. A connection that exceeds the limit for its address is closed. So is one that
//! exceeds the total while another connection from its address has yet to authenticate.
//!
//! The rate is divided evenly among the shards. The two count limits are exact; see [`ConnectionCounts`].

use std::cell::Cell;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

use broker_shard::budgets::connection_counts::{ConnectionCounts, ConnectionPriority};
use reactor::{Instant, Priority};

use crate::context::Context;
use crate::limits::INTER_NODE_ACCEPT_DELAY_MAX;

/// How often a connection that is waiting under `max.connections` retries.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// The setting value that disables a limit.
const UNLIMITED: i32 = i32::MAX;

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

/// A token bucket for one shard's accept rate, with a burst of one second.
pub struct AcceptRateLimiter {
    per_second: f64,
    tokens: Cell<f64>,
    refilled_at: Cell<Instant>,
}

impl AcceptRateLimiter {
    /// Creates the limiter for one of `shards` shards, given the node-wide `rate`. Returns `None` if the rate
    /// is unlimited.
    pub fn for_shard(rate: i32, shards: u32) -> Option<AcceptRateLimiter> {
        let per_second = f64::from(rate.max(0)) / f64::from(shards);
        let limiter =
            AcceptRateLimiter { per_second, tokens: Cell::new(1.0), refilled_at: Cell::new(reactor::now()) };
        (rate != UNLIMITED).then_some(limiter)
    }

    /// Waits until another connection may be accepted.
    pub(super) async fn acquire(&self, context: &Context) {
        let started = reactor::now();
        loop {
            match self.take_or_delay(reactor::now()) {
                None => return record_wait(context, started.elapsed()),
                Some(wait) => reactor::sleep(wait).await,
            }
        }
    }

    /// Reserves a future token and returns how long to wait for it, or `None` if the wait would be too long.
    /// Without reservations, rejected clients that reconnect immediately would take every token.
    pub(super) fn reserve(&self, now: Instant) -> Option<Duration> {
        if self.take_or_delay(now).is_none() {
            return Some(Duration::ZERO);
        }
        let seconds = (1.0 - self.tokens.get()) / self.per_second;
        (seconds <= INTER_NODE_ACCEPT_DELAY_MAX.as_secs_f64()).then(|| {
            self.tokens.set(self.tokens.get() - 1.0);
            Duration::from_secs_f64(seconds)
        })
    }

    /// Takes a token and returns `None`, or returns how long to wait before trying again.
    fn take_or_delay(&self, now: Instant) -> Option<Duration> {
        let earned = now.since(self.refilled_at.replace(now)).as_secs_f64() * self.per_second;
        let tokens = (self.tokens.get() + earned).min(self.per_second.max(1.0));
        if tokens >= 1.0 {
            self.tokens.set(tokens - 1.0);
            return None;
        }
        self.tokens.set(tokens);
        // With a rate of 0, the caller keeps retrying and never gets a token.
        Some(Duration::from_secs_f64(((1.0 - tokens) / self.per_second).clamp(0.001, 1.0)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accept_rate_is_limited_with_one_second_burst() {
        let start = reactor::now();
        let limiter =
            AcceptRateLimiter { per_second: 10.0, tokens: Cell::new(10.0), refilled_at: Cell::new(start) };
        let taken_at = |seconds: u64| {
            let now = start + Duration::from_secs(seconds);
            (0..100).filter(|_| limiter.take_or_delay(now).is_none()).count()
        };
        assert_eq!([taken_at(0), taken_at(1), taken_at(5)], [10, 10, 10]);
        let wait = limiter.take_or_delay(start + Duration::from_secs(5)).unwrap();
        assert!((0.09..=0.11).contains(&wait.as_secs_f64()), "{wait:?}");
        let never =
            AcceptRateLimiter { per_second: 0.0, tokens: Cell::new(0.0), refilled_at: Cell::new(start) };
        assert_eq!(never.take_or_delay(start + Duration::from_secs(9)), Some(Duration::from_secs(1)));
    }

    #[test]
    fn reservations_are_ordered_and_bounded() {
        let start = Instant::from_ns(0);
        let limiter =
            AcceptRateLimiter { per_second: 8.0, tokens: Cell::new(1.0), refilled_at: Cell::new(start) };
        let waits = [(); 7].map(|()| limiter.reserve(start).map(|wait| wait.as_millis()));
        assert_eq!(waits, [Some(0), Some(125), Some(250), Some(375), Some(500), None, None]);
        assert_eq!(limiter.reserve(start + Duration::from_millis(250)), Some(Duration::from_millis(375)));
    }
}
