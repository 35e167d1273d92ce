//! Counts the traffic of each partition, and scans a shard's partitions for their rates, sizes and storage
//! faults.
//!
//! A produce or fetch only adds to counters in the partition that it already holds. All other work happens in
//! the scan, which yields.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use broker_metrics::activity::{PartitionScan, Rates, Traffic};
use broker_metrics::discards::Reason;
use reactor::YieldBudget;
use storage::{Removal, Retention};
use wire::kafka::Uuid;

use crate::limits;
use crate::partition::Partition;
use crate::shard::Shard;

/// The traffic of one partition replica.
#[derive(Debug, Default, Clone)]
pub struct TrafficMeter {
    since_scan: Cell<Traffic>,
    rates: Cell<Rates>,
    /// The bytes that filtered reads have scanned and returned since the last scan.
    filtered_bytes: Cell<(u64, u64)>,
    /// The value of [`Self::read_bytes`] at the last scan.
    read_before_scan: Cell<u64>,
    /// The size of the log at the last scan, and its smoothed growth in bytes per second.
    growth: Cell<(u64, f32)>,
}

/// Scans the partitions of one shard.
#[derive(Debug, Default)]
pub struct PartitionScanner {
    /// The traffic since startup of each topic that has had any. It is kept by topic, so that a topic's
    /// counters do not decrease when one of its replicas leaves the shard.
    totals: BTreeMap<Uuid, Traffic>,
    /// The version of the metadata and the length of `totals` after the last search for deleted topics.
    checked: (u64, usize),
}

impl TrafficMeter {
    /// Counts records that a client has produced or fetched.
    #[inline]
    pub fn add(&self, traffic: Traffic) {
        let mut sum = self.since_scan.get();
        sum += traffic;
        self.since_scan.set(sum);
    }

    /// Counts a read that applied a filter or removed hidden records.
    pub fn add_filtered_read(&self, scanned_bytes: usize, returned_bytes: usize) {
        self.filtered_bytes
            .update(|(scanned, returned)| (scanned + scanned_bytes as u64, returned + returned_bytes as u64));
    }

    /// Returns the total bytes that have been returned to clients or scanned by their filters.
    pub fn read_bytes(&self) -> u64 {
        self.read_before_scan.get() + self.since_scan.get().bytes_out + self.filtered_bytes.get().0
    }

    /// Returns the rates between the last two scans.
    pub fn rates(&self) -> Rates {
        self.rates.get()
    }

    /// Records the size of the log, and returns its growth in bytes per second unless that is negligible.
    fn update_growth(&self, size_bytes: u64, elapsed: Duration) -> Option<f32> {
        let (before, smoothed) = self.growth.get();
        // The first scan after a restart finds a full log.
        let added = if before == 0 { 0 } else { size_bytes.saturating_sub(before) };
        let rate = 0.75 * smoothed + 0.25 * added as f32 / elapsed.as_secs_f32().max(1.0);
        self.growth.set((size_bytes, if rate < 1.0 { 0.0 } else { rate }));
        (rate >= 1.0).then_some(rate)
    }
}

impl PartitionScanner {
    /// Scans all partitions and updates their rates. `elapsed` is the time since the previous scan started.
    pub async fn scan(&mut self, shard: &Shard, elapsed: Duration) -> PartitionScan {
        let mut scan =
            PartitionScan { sizes: Vec::with_capacity(shard.partition_count()), ..PartitionScan::default() };
        let mut budget = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
        // A partition that takes over the slot of a removed one may be skipped until the next scan.
        while let Some(partition) = shard.partition_at(scan.sizes.len()) {
            partition.traffic.read_before_scan.set(partition.traffic.read_bytes());
            let traffic = partition.traffic.since_scan.take();
            partition.traffic.rates.set(traffic.rates_since(Traffic::default(), elapsed));
            if traffic != Traffic::default() {
                *self.totals.entry(partition.id.topic).or_default() += traffic;
            }
            let (scanned_bytes, returned_bytes) = partition.traffic.filtered_bytes.take();
            shard.metrics.filter_scanned_bytes.add(scanned_bytes);
            shard.metrics.filter_returned_bytes.add(returned_bytes);
            let size_bytes = partition.log.size_bytes();
            scan.sizes.push((partition.id.topic, size_bytes));
            scan.records_bytes += size_bytes;
            if let Some(rate) = partition.traffic.update_growth(size_bytes, elapsed) {
                let room_bytes = size_limit_bytes(&partition, rate).saturating_sub(size_bytes);
                scan.growth_limit_bytes = scan.growth_limit_bytes.saturating_add(room_bytes);
            }
            if partition.failed_file().is_some() {
                scan.corrupt.add(|| partition.log.name().to_string());
            }
            budget.step().await;
        }
        scan.traffic.reserve_exact(self.totals.len());
        let (mut deleted, version) = (Vec::new(), shard.image_version());
        let is_checked = self.checked == (version, self.totals.len());
        for (topic, total) in &self.totals {
            if is_checked || shard.has_topic_id(topic) {
                scan.traffic.push((*topic, *total));
            } else {
                deleted.push(*topic);
            }
            budget.step().await;
        }
        for topic in deleted {
            self.totals.remove(&topic);
            budget.step().await;
        }
        self.checked = (version, self.totals.len());
        count_removals(shard).await;
        scan
    }
}

/// Returns the size at which retention holds a log that grows by `rate` bytes per second, or `u64::MAX`.
fn size_limit_bytes(partition: &Partition, rate: f32) -> u64 {
    let config = partition.log.config();
    let by_time = config.retention_ms.map(|ms| (ms as f32 / 1000.0 * rate) as u64);
    let retained = match config.retention {
        Retention::Delete => by_time.into_iter().chain(config.retention_bytes).min(),
        Retention::Keep | Retention::Tiered => None,
    };
    // Retention removes whole segments.
    retained.map_or(u64::MAX, |bytes| bytes.saturating_add(config.segment_bytes))
}

/// Counts the records that the store has removed from the partitions that the node leads.
async fn count_removals(shard: &Shard) {
    for ((log, removal), records) in shard.store.take_removals() {
        let reason = match removal {
            Removal::Compaction => Reason::Compaction,
            Removal::Retention => Reason::Retention,
            Removal::Eviction => Reason::Evicted,
        };
        // The partition may have moved to another shard since.
        if let Some((topic, partition)) = shard.image().partition_of(log)
            && partition.leader == Some(log)
        {
            shard.count_discards(reason, topic.id, records);
        }
        reactor::yield_if_needed().await;
    }
}
