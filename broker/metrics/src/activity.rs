//! Traffic, latency and load figures of partitions, nodes and the whole cluster.

// The rkyv derives generate undocumented types.
#![allow(missing_docs)]

use std::collections::VecDeque;
use std::ops::AddAssign;
use std::sync::Arc;
use std::time::Duration;

use rkyv::{Archive, Deserialize, Serialize};
use wire::kafka::Uuid;

use crate::HISTOGRAM_BUCKETS;
use crate::attention::Summary;
use crate::health::{Facts, Health, StorageFaults, Tally};
use crate::protocols::ByProtocol;

/// The bucket counts of a latency histogram. See [`HISTOGRAM_BUCKETS`].
pub type LatencyBuckets = [u64; HISTOGRAM_BUCKETS];

/// The amounts that clients have produced and fetched. Replication is not included.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Traffic {
    pub bytes_in: u64,
    pub records_in: u64,
    pub bytes_out: u64,
}

/// [`Traffic`] per second.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default, PartialEq)]
pub struct Rates {
    pub bytes_in: f32,
    pub records_in: f32,
    pub bytes_out: f32,
}

/// The result of a shard's periodic scan of its partitions.
#[derive(Debug, Default)]
pub struct PartitionScan {
    /// The topic ID and size in bytes of each partition.
    pub sizes: Vec<(Uuid, u64)>,
    /// The ID and the traffic since startup of each topic that has had any.
    pub traffic: Vec<(Uuid, Traffic)>,
    /// The sum of `sizes`.
    pub records_bytes: u64,
    /// See [`DiskSample::growth_limit_bytes`](crate::attention::DiskSample::growth_limit_bytes).
    pub growth_limit_bytes: u64,
    /// The partitions with corrupt or missing files.
    pub corrupt: Tally,
}

/// What a node did during its last sampling interval.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default)]
pub struct Activity {
    pub rates: Rates,
    /// The fraction of the time that each shard's thread was running.
    pub core_loads: Vec<f32>,
    pub produce_latency: LatencyBuckets,
    pub fsync_latency: LatencyBuckets,
}

/// What a node tells its peers about itself. This is part of the protocol between nodes.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default)]
pub struct NodeReport {
    pub storage: StorageFaults,
    /// Whether the node cannot use the bucket.
    pub has_bucket_fault: bool,
    /// Whether the node controls a stalled link.
    pub has_stalled_link: bool,
    /// The settings that must be the same on all nodes.
    pub settings: Vec<(String, String)>,
    pub activity: Activity,
}

/// The activity of all nodes together during one sampling interval.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct HistorySample {
    /// The end of the interval, in milliseconds since the Unix epoch.
    pub at_ms: i64,
    /// `None` if a live node has not reported, in which case the latencies are missing too.
    pub rates: Option<Rates>,
    /// The p50 and p99 in milliseconds, or `None` if there were no requests.
    pub produce_latency_ms: Option<[f32; 2]>,
    /// The p50 and p99 in milliseconds, or `None` if there were no commits.
    pub fsync_latency_ms: Option<[f32; 2]>,
    /// The published and the delivered messages per second, or `None` if they were not gathered from all live nodes.
    pub message_rates: Option<ByProtocol<[f32; 2]>>,
}

/// One node's most recent view of the whole cluster.
#[derive(Debug)]
pub struct ClusterReport {
    pub facts: Facts,
    pub health: Health,
    /// The recent activity, oldest first.
    pub history: Arc<VecDeque<HistorySample>>,
    pub attention: Arc<Summary>,
}

impl Traffic {
    /// Returns the rates at which the amounts have grown since `earlier`, which was `elapsed` ago.
    pub fn rates_since(self, earlier: Self, elapsed: Duration) -> Rates {
        let seconds = elapsed.as_secs_f32().max(f32::EPSILON);
        Rates {
            bytes_in: self.bytes_in.wrapping_sub(earlier.bytes_in) as f32 / seconds,
            records_in: self.records_in.wrapping_sub(earlier.records_in) as f32 / seconds,
            bytes_out: self.bytes_out.wrapping_sub(earlier.bytes_out) as f32 / seconds,
        }
    }
}

impl AddAssign for Traffic {
    #[inline]
    fn add_assign(&mut self, other: Self) {
        self.bytes_in = self.bytes_in.wrapping_add(other.bytes_in);
        self.records_in = self.records_in.wrapping_add(other.records_in);
        self.bytes_out = self.bytes_out.wrapping_add(other.bytes_out);
    }
}

impl AddAssign for Rates {
    fn add_assign(&mut self, other: Self) {
        self.bytes_in += other.bytes_in;
        self.records_in += other.records_in;
        self.bytes_out += other.bytes_out;
    }
}

impl HistorySample {
    /// Adds up the activity of the live nodes. If that of one is unknown, so are the sums.
    pub fn new<'a>(at_ms: i64, nodes: impl Iterator<Item = Option<&'a Activity>>) -> Self {
        let mut total = Activity::default();
        for node in nodes {
            let Some(node) = node else {
                return Self {
                    at_ms,
                    rates: None,
                    produce_latency_ms: None,
                    fsync_latency_ms: None,
                    message_rates: None,
                };
            };
            total.rates += node.rates;
            for bucket in 0..HISTOGRAM_BUCKETS {
                total.produce_latency[bucket] += node.produce_latency[bucket];
                total.fsync_latency[bucket] += node.fsync_latency[bucket];
            }
        }
        let percentiles = |buckets| Some([quantile_ms(buckets, 0.5)?, quantile_ms(buckets, 0.99)?]);
        Self {
            at_ms,
            rates: Some(total.rates),
            produce_latency_ms: percentiles(&total.produce_latency),
            fsync_latency_ms: percentiles(&total.fsync_latency),
            message_rates: None,
        }
    }
}

/// Estimates a quantile by linear interpolation within its bucket, as Prometheus does. Returns `None` for an
/// empty histogram.
fn quantile_ms(buckets: &LatencyBuckets, quantile: f32) -> Option<f32> {
    let mut rank = quantile * buckets.iter().sum::<u64>() as f32;
    for (index, count) in buckets.iter().enumerate().filter(|(_, count)| **count > 0) {
        let (count, high_us) = (*count as f32, (1_u32 << index) as f32);
        if rank <= count {
            return Some(high_us / 2.0 * (1.0 + rank / count) / 1000.0);
        }
        rank -= count;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_adds_rates_and_merges_latencies_of_all_nodes() {
        let node = |bytes_in, bucket: usize, count| {
            let mut activity =
                Activity { rates: Rates { bytes_in, ..Rates::default() }, ..Activity::default() };
            activity.produce_latency[bucket] = count;
            activity
        };
        // 90 requests took 0.5 to 1 ms, and 10 took 16 to 33 ms.
        let sample = HistorySample::new(0, [node(100.0, 10, 90), node(50.0, 15, 10)].iter().map(Some));
        assert_eq!(sample.rates, Some(Rates { bytes_in: 150.0, ..Rates::default() }));
        let [p50, p99] = sample.produce_latency_ms.unwrap();
        assert!((0.79..0.80).contains(&p50) && (31.0..31.2).contains(&p99), "{p50} {p99}");
        assert_eq!(sample.fsync_latency_ms, None);
        let partial = HistorySample::new(0, [Some(&node(100.0, 10, 90)), None].into_iter());
        assert_eq!((partial.rates, partial.produce_latency_ms), (None, None));
    }
}
