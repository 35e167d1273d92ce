//! Derives rates from totals, by sampling them periodically.
#![allow(missing_docs, reason = "the rkyv derives generate undocumented types")]

use std::cell::Cell;
use std::ops::AddAssign;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use broker_metadata::messaging::queue::QueueDefinition;
use futures_util::future::select;
use rkyv::{Archive, Deserialize, Serialize};

use super::for_each_entry;
use super::metrics::ConnectionGauges;
use crate::host::{self, QueueStatus, Sample, Visitor};
use crate::{Messaging, limits};

/// The length of the result of [`queue_values`].
pub(super) const QUEUE_VALUES: usize = 8;

/// A current total, and how fast it has recently changed.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default, PartialEq)]
pub struct Count {
    pub total: u64,
    /// The change per second during the last [`limits::RATE_INTERVAL`].
    pub rate: f32,
}

impl AddAssign for Count {
    fn add_assign(&mut self, other: Self) {
        self.total += other.total;
        self.rate += other.rate;
    }
}

/// The last sample of `N` values, and their rates since the sample before it.
#[derive(Debug)]
pub(super) struct Meter<const N: usize> {
    sampled: Cell<[u64; N]>,
    rates: Cell<[f32; N]>,
}

/// The state of a part at the last visit. It is current unless the part has changed since.
pub(super) struct QueueSample {
    pub(super) queue: Arc<QueueDefinition>,
    pub(super) values: [u64; QUEUE_VALUES],
    pub(super) consumers: usize,
    pub(super) meter: Meter<QUEUE_VALUES>,
}

impl<const N: usize> Default for Meter<N> {
    fn default() -> Self {
        Self { sampled: Cell::new([0; N]), rates: Cell::new([0.0; N]) }
    }
}

impl<const N: usize> Meter<N> {
    /// Combines the current values with their sampled rates.
    pub(super) fn counts(&self, values: [u64; N]) -> [Count; N] {
        let rates = self.rates.get();
        std::array::from_fn(|index| Count { total: values[index], rate: rates[index] })
    }

    fn sample(&self, values: [u64; N], seconds: f32) {
        let earlier = self.sampled.replace(values);
        self.rates.set(std::array::from_fn(|index| {
            values[index].wrapping_sub(earlier[index]) as i64 as f32 / seconds
        }));
    }
}

/// Returns the values of a queue that have rates: its two lengths, followed by its counters.
pub(super) fn queue_values(QueueStatus { depth, counters, .. }: &QueueStatus) -> [u64; QUEUE_VALUES] {
    [
        depth.ready,
        depth.unacknowledged,
        counters.published,
        counters.delivered,
        counters.redelivered,
        counters.acknowledged,
        counters.dead_lettered,
        counters.dropped,
    ]
}

/// Samples the shard's counts for as long as it runs, but sleeps while AMQP is unused.
pub(super) async fn run(messaging: Rc<Messaging>) {
    let mut was_used = false;
    loop {
        // After the last use, one more sample returns the rates to zero.
        if !std::mem::replace(&mut was_used, is_used(&messaging)) {
            while !is_used(&messaging) {
                select(pin!(messaging.topology_changed()), pin!(messaging.stats.connection_added.notified()))
                    .await;
            }
            was_used = true;
        }
        let started = reactor::now();
        reactor::sleep(limits::RATE_INTERVAL).await;
        sample(&messaging, started.elapsed().as_secs_f32()).await;
    }
}

fn is_used(messaging: &Messaging) -> bool {
    !messaging.stats.connections.borrow().is_empty() || messaging.topology().has_queues()
}

async fn sample(messaging: &Messaging, seconds: f32) {
    let registry = &messaging.stats;
    registry.events.meter.sample(registry.events.totals(), seconds);
    let mut gauges = ConnectionGauges::default();
    for_each_entry(&registry.connections, |_, connection| {
        gauges.add(&connection.info);
        connection.meter.sample(connection.totals(), seconds);
        for channel in connection.info.channels.borrow().values() {
            channel.events.meter.sample(channel.events.totals(), seconds);
        }
    })
    .await;
    registry.connection_gauges.set(gauges);
    for_each_entry(&registry.exchanges, |key, exchange| {
        if messaging.topology().exchange(&key.0, &key.1).is_some() {
            exchange.meter.sample(exchange.totals(), seconds);
        } else {
            registry.exchanges.borrow_mut().remove(key);
        }
    })
    .await;
    for part in messaging.hosts.changed_parts(Visitor::Rates) {
        reactor::yield_if_needed().await;
        let earlier = registry.queues.borrow_mut().remove(&part).map(|it| it.meter.sampled.get());
        let Some(Sample { queue, mut status, inherited }) =
            host::local_sample(messaging, part, Some(Visitor::Rates))
        else {
            continue;
        };
        let (values, consumers) = (queue_values(&status), status.consumers.len());
        status.counters = status.counters.since(inherited);
        let meter = sample_queue(earlier, queue_values(&status), seconds);
        if meter.rates.get().iter().any(|rate| rate.abs() > 0.0) {
            messaging.hosts.revisit(Visitor::Rates, part);
        }
        registry.queues.borrow_mut().insert(part, QueueSample { queue, values, consumers, meter });
    }
}

fn sample_queue(
    earlier: Option<[u64; QUEUE_VALUES]>,
    values: [u64; QUEUE_VALUES],
    seconds: f32,
) -> Meter<QUEUE_VALUES> {
    let is_same_host =
        |earlier: &[u64; QUEUE_VALUES]| earlier.iter().zip(values).skip(2).all(|(old, new)| *old <= new);
    // The counters of a new host start at zero, but it may have inherited its messages.
    let at_start = std::array::from_fn(|index| if index < 2 { values[index] } else { 0 });
    let meter =
        Meter { sampled: Cell::new(earlier.filter(is_same_host).unwrap_or(at_start)), ..Meter::default() };
    meter.sample(values, seconds);
    meter
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rates(earlier: Option<[u64; QUEUE_VALUES]>, values: [u64; QUEUE_VALUES]) -> Vec<i64> {
        sample_queue(earlier, values, 5.0).counts(values).iter().map(|count| count.rate as i64).collect()
    }

    #[test]
    fn shrinking_queue_has_negative_rate() {
        let earlier = [100, 0, 100, 0, 0, 0, 0, 0];
        assert_eq!(rates(Some(earlier), [50, 0, 110, 60, 0, 60, 0, 0]), [-10, 0, 2, 12, 0, 12, 0, 0]);
    }

    #[test]
    fn new_host_counts_from_zero() {
        let values = [1_000, 0, 10, 0, 0, 0, 0, 0];
        assert_eq!(rates(None, values), [0, 0, 2, 0, 0, 0, 0, 0]);
        assert_eq!(rates(Some([990, 0, 990, 0, 0, 0, 0, 0]), values), [0, 0, 2, 0, 0, 0, 0, 0]);
    }
}
