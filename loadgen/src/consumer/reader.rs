//! Fetches a consumer's partitions, with one task per leader, and counts what arrives.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::hint::black_box;
use std::rc::Rc;
use std::time::Duration;

use reactor::{Instant, Priority, Task};
use wire::kafka::compression::{Codec, decompress};
use wire::kafka::record_batch::{Batch, BatchError, HEADER_LEN};
use wire::kafka::record_view::RecordViews;
use wire::kafka::record_walk::{self, OffsetGaps, RecordSummary, Step};

use super::{END_TO_END, FINISHED, RECORDS, RESUMED, Shared};
use crate::client::{ClientError, PartitionLeader};
use crate::fetcher::{FetchedPartition, Fetcher};
use crate::limits::DECOMPRESSED_BATCH_BYTES_MAX;
use crate::payload::WallClock;
use crate::topic_set::PreparedTopic;

/// How often a consumer that is not fetching refreshes its lag.
const LAG_REFRESH_INTERVAL: Duration = Duration::from_millis(500);

/// The offset of the next record, by partition.
pub(super) type Positions = BTreeMap<i32, i64>;

/// A consumer of one topic.
pub(super) struct Consumer {
    pub(super) shared: Rc<Shared>,
    topic_number: usize,
    /// How far the records have been counted, which is what a group member commits.
    pub(super) positions: RefCell<Positions>,
    readers: RefCell<Vec<Task<()>>>,
    /// The readers that have not reached their end offsets, or `None` without an assignment.
    unfinished: Cell<Option<usize>>,
    /// This consumer's part of the thread's lag. It stays during a rebalance.
    lag: Cell<i64>,
}

impl Consumer {
    pub(super) fn new(shared: Rc<Shared>, topic_number: usize) -> Rc<Self> {
        let (positions, readers, unfinished, lag) = Default::default();
        Rc::new(Self { shared, topic_number, positions, readers, unfinished, lag })
    }

    pub(super) fn prepared(&self) -> &PreparedTopic {
        &self.shared.plan.topics.0[self.topic_number]
    }

    /// Starts reading from `positions`.
    pub(super) async fn assign(self: &Rc<Self>, positions: Positions) -> Result<(), ClientError> {
        let (shared, PreparedTopic { topic, ends, .. }) = (&self.shared, self.prepared());
        let args = &shared.plan.args;
        let mut by_leader: BTreeMap<i32, Vec<(PartitionLeader, i64, i64)>> = BTreeMap::new();
        for leader in &topic.partitions {
            if let Some(start) = positions.get(&leader.partition) {
                let end = if args.is_endless() { i64::MAX } else { ends[&leader.partition] };
                by_leader.entry(leader.leader).or_default().push((*leader, *start, end));
            }
        }
        let settings = args.read.fetch_settings(args.target.timeout(), args.target.retry_timeout());
        let mut fetchers = Vec::new();
        for partitions in by_leader.into_values() {
            let mut fetcher = Fetcher::new(shared.cluster.clone(), topic.clone(), settings, partitions);
            if args.backlog_records.is_some() {
                // An unknown lag must not pass for a drained backlog.
                fetcher.refresh_lag().await?;
            }
            fetchers.push(fetcher);
        }
        self.add_lag(fetchers.iter().map(Fetcher::lag).sum::<i64>() - self.lag.get());
        self.positions.replace(positions);
        self.set_unfinished(fetchers.len());
        let spawn = |fetcher| {
            let consumer = self.clone();
            reactor::spawn(Priority::Latency, "consume", async move {
                if let Err(error) = consumer.read(fetcher).await {
                    consumer.shared.fail(error);
                }
            })
        };
        self.readers.replace(fetchers.into_iter().map(spawn).collect());
        Ok(())
    }

    /// Stops reading. Records that were fetched but not counted are left to the next owner.
    pub(super) fn revoke(&self) {
        self.readers.take().into_iter().for_each(Task::cancel);
        if self.unfinished.take() == Some(0) {
            self.shared.plan.team.add(RESUMED, 1);
        }
    }

    /// Waits for the last fetches, which show whether the brokers still respond.
    pub(super) async fn finish(&self) {
        for reader in self.readers.take() {
            if self.shared.error.borrow().is_none() && !self.shared.has_enough() {
                reader.await;
            }
        }
    }

    fn set_unfinished(&self, readers: usize) {
        self.unfinished.set(Some(readers));
        if readers == 0 {
            self.shared.plan.team.add(FINISHED, 1);
            self.end_if_enough();
        }
    }

    fn end_if_enough(&self) {
        if self.shared.has_enough() {
            self.shared.end();
        }
    }

    fn add_lag(&self, delta: i64) {
        self.lag.set(self.lag.get() + delta);
        self.shared.tally.add_lag(delta);
    }

    async fn read(&self, mut fetcher: Fetcher) -> Result<(), ClientError> {
        let shared = &self.shared;
        while !fetcher.is_done() {
            let (lag, failures) = (fetcher.lag(), fetcher.failures());
            if let Some(wait) = self.time_to_wait() {
                shared.sleep(wait.min(LAG_REFRESH_INTERVAL)).await;
                shared.tally.unless_stopped(fetcher.refresh_lag()).await.transpose()?;
            } else if let Some(fetched) = shared.tally.unless_stopped(fetcher.next()).await.transpose()? {
                if shared.has_ended.get() {
                    // These records came too late to be counted and committed.
                    let batches = fetched.iter().flat_map(|partition| &partition.batches);
                    self.add_lag(batches.map(|batch| i64::from(batch.header.record_count)).sum());
                } else {
                    self.count(&fetched)?;
                }
            }
            (failures..fetcher.failures()).for_each(|_| shared.tally.count_error());
            self.add_lag(fetcher.lag() - lag);
            if shared.has_ended.get() || shared.tally.is_stopping() {
                return Ok(());
            }
        }
        self.set_unfinished(self.unfinished.get().map_or(0, |readers| readers - 1));
        Ok(())
    }

    /// Returns how long a pause or `--rate` delays the next fetch.
    fn time_to_wait(&self) -> Option<Duration> {
        let shared = &self.shared;
        if shared.is_paused.get() {
            return Some(LAG_REFRESH_INTERVAL);
        }
        let rate = shared.plan.args.rate * shared.own_consumers as f64 / shared.all_consumers as f64;
        let due = Duration::try_from_secs_f64(shared.consumed.get() as f64 / rate).ok()?;
        due.checked_sub(shared.started.elapsed())
    }

    fn count(&self, fetched: &[FetchedPartition]) -> Result<(), ClientError> {
        let (shared, now) = (&self.shared, reactor::now());
        let mut all_records = 0;
        for FetchedPartition { partition, batches, filtered } in fetched {
            for batch in batches {
                let records = self.inspect(batch, now).map_err(|error| {
                    ClientError::Corrupt(format!("batch at offset {}: {error}", batch.header.base_offset))
                })?;
                shared.tally.count_records(records, batch.bytes.len() as u64);
                all_records += records;
            }
            let visible_end = batches.last().map(|batch| batch.header.next_offset());
            if let Some(next_offset) = visible_end.max(filtered.last().map(|offsets| offsets.end)) {
                self.positions.borrow_mut().insert(*partition, next_offset);
            }
            shared.count(|stats| {
                stats.batches += batches.len() as u64;
                stats.last_received = Some(now);
            });
        }
        shared.tally.count_request();
        shared.count(|stats| stats.fetches += 1);
        shared.consumed.set(shared.consumed.get() + all_records);
        if !shared.tally.is_counting() {
            shared.stats.borrow_mut().warmup_records += all_records;
        }
        if shared.plan.args.records.is_some() {
            shared.plan.team.add(RECORDS, all_records);
            self.end_if_enough();
        }
        Ok(())
    }

    /// Reads as much of `batch` as the options ask for, and returns the number of its records.
    fn inspect(&self, batch: &Batch, now: Instant) -> Result<u64, BatchError> {
        let args = &self.shared.plan.args;
        if args.check_crcs {
            batch.header.verify_crc(&batch.bytes)?;
        }
        if args.end_to_end {
            self.record_latencies(batch, now)?;
        }
        if args.walk { walk(batch) } else { Ok(batch.header.record_count.max(0) as u64) }
    }

    fn record_latencies(&self, batch: &Batch, now: Instant) -> Result<(), BatchError> {
        let decompressed;
        let records = match (batch.header.codec()?, &batch.bytes[HEADER_LEN..]) {
            (Codec::None, records) => records,
            (codec, compressed) => {
                decompressed = decompress(codec, compressed, DECOMPRESSED_BATCH_BYTES_MAX)?;
                &decompressed
            }
        };
        let now_ns = self.shared.plan.clock.unix_ns_at(now);
        let (mut result, mut early) = (Ok(()), 0);
        let latencies = RecordViews::new(&batch.header, records).filter_map(|record| {
            let sent_ns = WallClock::read_stamp(record.map_err(|error| result = Err(error)).ok()?.value?)?;
            early += u64::from(sent_ns > now_ns);
            Some((Duration::from_nanos(now_ns.saturating_sub(sent_ns)), 1))
        });
        self.shared.tally.record_each(END_TO_END, latencies);
        self.shared.count(|stats| stats.early += early);
        result
    }
}

/// Decodes every field of every record in `batch` and returns the number of records.
fn walk(batch: &Batch) -> Result<u64, BatchError> {
    let mut count = 0;
    let visit = |record: &RecordSummary| {
        // An application would at least locate the value.
        black_box(record.value_len);
        count += 1;
        Step::Next
    };
    record_walk::walk(&batch.bytes, &batch.header, DECOMPRESSED_BATCH_BYTES_MAX, OffsetGaps::Allowed, visit)?;
    Ok(count)
}
