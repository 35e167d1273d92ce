//! Reads the log for a queue's state machine: to deliver records, and to expire them.

use std::collections::BTreeMap;
use std::time::Duration;

use broker_config::share_config::SharePriority;
use broker_queue::{AcquiredRange, Acquisition, Horizon, Readiness, Step};
use broker_server::net::outgoing::RecordSource;
use bytes::Bytes;
use reactor::resource::ClientKey;
use reactor::sync::Permit;
use storage::{ReadOrigin, ReadPosition};
use wire::kafka::ErrorCode;
use wire::kafka::compression::Codec;

use super::handle::Queue;
use super::journal::now_ms;
use super::reader::ReadBatch;

/// The maximum size of one read, unless a single batch is larger.
const READ_BYTES_MAX: usize = 1 << 20;
/// The maximum number of reads for one delivery, once it has records. Redeliveries can be scattered.
const READS_MAX: usize = 64;
/// How long a priority queue scans a backlog before it delivers from the part that it has seen.
const SCAN_AHEAD_TIME: Duration = Duration::from_secs(1);
/// How long any other queue looks for records among those that are hidden or do not match its filter. The fetch then
/// returns what it has, or turns to its other partitions and comes back.
const SKIP_TIME: Duration = Duration::from_millis(20);
/// The pause after a read that returned nothing, which happens when file descriptors run out.
const EMPTY_READ_DELAY: Duration = Duration::from_millis(10);
/// The size from which a delivery is cut down to its acquired records, if those are at most half of it.
const TRIMMED_BYTES_MIN: u64 = 4 << 10;

/// How much one call to [`Queue::acquire`] may take.
#[derive(Debug, Clone, Copy)]
pub struct AcquireLimits {
    /// The maximum number of records.
    pub records_max: u64,
    /// Whether `records_max` may be exceeded to complete a batch.
    pub completes_batches: bool,
    /// The maximum size of the batches. The first batch is delivered even if it is larger. The call holds at
    /// most this much memory and one more read, of 1 MiB or one batch.
    pub bytes_max: usize,
    /// The client to which the reads are charged.
    pub client: ClientKey,
}

/// Records that a consumer has acquired.
#[derive(Debug, Default)]
pub struct Delivery {
    /// Whole batches in offset order. They can contain records that the consumer has not acquired.
    pub batches: Vec<Bytes>,
    /// Where the batches can be read again, if they are a contiguous part of the log. A slow consumer then holds
    /// no memory for them.
    pub source: Option<RecordSource>,
    /// Where the batches were found.
    pub origin: ReadOrigin,
    /// The acquired offsets, in ascending order.
    pub acquired: Vec<AcquiredRange>,
    /// Whether this is a single record that has failed often. The consumer should get no other records with it.
    pub is_isolated: bool,
}

impl Delivery {
    /// Returns the number of acquired offsets.
    pub fn records(&self) -> u64 {
        self.acquired.iter().map(|range| range.offsets.end.abs_diff(range.offsets.start)).sum()
    }

    /// Returns the size of the batches.
    pub fn bytes(&self) -> usize {
        self.batches.iter().map(Bytes::len).sum()
    }
}

/// A waiting consumer's place at the front of the line. The next consumer is woken when this is dropped.
pub struct Turn {
    _permit: Permit,
}

/// An acquisition whose records are taken back unless it is completed.
struct PendingAcquisition<'a> {
    queue: &'a Queue,
    consumer: &'a str,
    acquisition: Acquisition,
}

impl Drop for PendingAcquisition<'_> {
    fn drop(&mut self) {
        if !self.acquisition.ranges.is_empty() {
            self.queue.cancel(self.consumer, &self.acquisition.ranges);
        }
    }
}

struct Waiting<'a>(&'a Queue);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.waiting_consumers.set(self.0.waiting_consumers.get() - 1);
    }
}

impl Queue {
    /// Acquires the records that are available to a consumer now, which may be none. The call is cancel-safe.
    ///
    /// # Errors
    /// Fails like a fetch if the log cannot be read.
    pub async fn acquire(&self, consumer: &str, limits: AcquireLimits) -> Result<Delivery, ErrorCode> {
        self.acquire_for(consumer, None, limits).await
    }

    /// Like [`Self::acquire`], with a lock duration in place of the group's.
    pub(super) async fn acquire_for(
        &self,
        consumer: &str,
        lock_duration_ms: Option<i64>,
        limits: AcquireLimits,
    ) -> Result<Delivery, ErrorCode> {
        let _reading = self.reading.acquire(1).await;
        let mut acquisition =
            self.machine.borrow_mut().begin(consumer, limits.records_max, limits.completes_batches, now_ms());
        acquisition.lock_duration_ms = lock_duration_ms;
        let mut pending = PendingAcquisition { queue: self, consumer, acquisition };
        let mut batches = BTreeMap::new();
        let filled = self.fill(&mut pending.acquisition, &mut batches, limits).await;
        self.check_open()?;
        if pending.acquisition.ranges.is_empty() {
            return filled.map(|()| Delivery::default());
        }
        let mut acquired = std::mem::take(&mut pending.acquisition.ranges);
        acquired.sort_unstable_by_key(|range| range.offsets.start);
        let batches: Vec<_> = batches.into_values().collect();
        let is_trimmed = is_worth_trimming(&batches);
        let source = contiguous_position(&batches).filter(|_| !is_trimmed).map(|position| RecordSource {
            partition: self.partition.id,
            position,
            reader: limits.client,
        });
        let mut origin = ReadOrigin::default();
        let bytes = |(read, _): (ReadBatch, u64)| {
            let found_in = read.source;
            let bytes = if is_trimmed { trim(read, &acquired) } else { read.batch.bytes };
            origin = origin.followed_by(found_in, bytes.len());
            bytes
        };
        let batches = batches.into_iter().map(bytes).collect();
        Ok(Delivery { batches, source, origin, acquired, is_isolated: pending.acquisition.is_isolated() })
    }

    /// Returns whether [`Self::acquire`] may find records for a consumer.
    pub fn is_ready(&self, consumer: &str) -> bool {
        self.readiness(consumer) == Readiness::Ready
    }

    fn readiness(&self, consumer: &str) -> Readiness {
        if self.pauses.get() > 0 || self.is_short_of_lock_memory() {
            Readiness::Empty
        } else {
            self.machine.borrow().readiness(consumer, self.horizon())
        }
    }

    /// Waits until [`Self::acquire`] may find records for a consumer, or would fail. Consumers are woken one
    /// at a time, in the order in which they began to wait. The caller should keep the turn until it has
    /// acquired. The call is cancel-safe.
    pub async fn ready(&self, consumer: &str) -> Turn {
        self.waiting_consumers.set(self.waiting_consumers.get() + 1);
        let _waiting = Waiting(self);
        let mut turn = None;
        loop {
            let permit = match turn.take() {
                Some(permit) => permit,
                None => self.turn.acquire(1).await,
            };
            match self.readiness(consumer) {
                _ if self.check_open().is_err() => return Turn { _permit: permit },
                Readiness::Ready => return Turn { _permit: permit },
                Readiness::Empty => turn = Some(permit),
                Readiness::Excluded => drop(permit),
            }
            self.changed.notified().await;
        }
    }

    /// Expires records from the head of the queue, up to the first one that is still alive. Returns the time
    /// in milliseconds after which that one or a neighbor expires.
    pub(super) async fn expire_head(&self) -> Option<i64> {
        let mut reader = self.reader(ClientKey::UNKNOWN);
        loop {
            let _reading = self.reading.acquire(1).await;
            if reader.filter != *self.filter.borrow() {
                reader = self.reader(ClientKey::UNKNOWN);
            }
            self.follow_log_start();
            let step = self.machine.borrow().next_step_to_head(self.horizon());
            let (Step::Scan(offset) | Step::Deliver(offset)) = step else { return None };
            let bytes = reader.bytes_read.min(READ_BYTES_MAX);
            let read = reader.batch_at(offset, bytes).await.ok()??;
            self.check_open().ok()?;
            if step == Step::Scan(offset) {
                self.scan(offset, &read).await;
            } else if !read.is_deliverable || offset < read.offsets().start {
                let end = if read.is_deliverable { read.offsets().start } else { read.offsets().end };
                self.update(|machine| machine.discard_head(offset..end));
            } else {
                let found = self.inspect(&read, offset).await;
                self.update(|machine| {
                    machine.discard_gaps(offset, &found.missing);
                    machine.expire(&found.expired);
                });
                if self.machine.borrow().next_step_to_head(self.horizon()) == step {
                    return Some(found.alive_ms);
                }
            }
            reactor::yield_if_needed().await;
        }
    }

    /// Acquires records until a limit is reached. `batches` maps each batch's base offset to the batch and the
    /// number of records acquired from it.
    async fn fill(
        &self,
        acquisition: &mut Acquisition,
        batches: &mut BTreeMap<i64, (ReadBatch, u64)>,
        limits: AcquireLimits,
    ) -> Result<(), ErrorCode> {
        let mut reader = self.reader(limits.client);
        let (started, mut batch_bytes) = (reactor::now(), 0);
        let has_priorities = self.config().priority == SharePriority::Header;
        let (scan_time, mut scans_ahead) = (if has_priorities { SCAN_AHEAD_TIME } else { SKIP_TIME }, true);
        loop {
            self.check_open()?;
            self.follow_log_start();
            let horizon = Horizon { scans_ahead, ..self.horizon() };
            let step = self.machine.borrow().next_step(acquisition, horizon);
            let (Step::Scan(offset) | Step::Deliver(offset)) = step else { return Ok(()) };
            let Some(read) = reader.cached(offset) else {
                if !scans_ahead && step == Step::Scan(offset) && reader.may_skip_from(offset) {
                    return Ok(());
                }
                if batches.is_empty() {
                    // Reads that yielded nothing hold no memory, and do not count against the limits.
                    (reader.reads, reader.bytes_read) = (0, 0);
                } else if reader.reads >= READS_MAX || reader.bytes_read >= limits.bytes_max {
                    return Ok(());
                }
                let records = self.machine.borrow().records_to_read(acquisition, step);
                if !self.partition.wait_briefly_for_download(offset).await? {
                    return Ok(());
                }
                let wanted = (records as usize).saturating_mul(self.record_bytes.get());
                let room = if batches.is_empty() { usize::MAX } else { limits.bytes_max - reader.bytes_read };
                match reader.batch_at(offset, wanted.min(room).min(READ_BYTES_MAX)).await {
                    Ok(Some(read)) => {
                        if let records @ 1.. = read.batch.header.record_count {
                            self.record_bytes.set(read.batch.bytes.len().div_ceil(records as usize));
                        }
                        scans_ahead = started.elapsed() < scan_time;
                        reactor::yield_if_needed().await;
                        continue;
                    }
                    Ok(None) => {
                        reactor::sleep(EMPTY_READ_DELAY).await;
                        return Ok(());
                    }
                    Err(ErrorCode::OffsetOutOfRange) if offset < self.partition.log_start_offset() => {
                        continue;
                    }
                    Err(code) => return Err(code),
                }
            };
            if step == Step::Scan(offset) {
                self.scan(offset, &read).await;
            } else if read.is_deliverable {
                let (base, bytes) = (read.offsets().start, read.batch.bytes.len());
                let added_bytes = if batches.contains_key(&base) { 0 } else { bytes };
                if !batches.is_empty() && batch_bytes + added_bytes > limits.bytes_max {
                    return Ok(());
                }
                let found = self.inspect(&read, offset).await;
                let records = self.update(|machine| {
                    machine.discard_gaps(offset, &found.missing);
                    machine.acquire(acquisition, horizon, offset, base..found.end, &found.expired, now_ms())
                });
                if records > 0 {
                    batch_bytes += added_bytes;
                    batches.entry(base).or_insert((read, 0)).1 += records;
                }
            } else {
                self.update(|machine| machine.discard_head(offset..read.offsets().end));
            }
            reactor::yield_if_needed().await;
        }
    }
}

/// Returns the position of the first batch, if each of the others directly follows its predecessor in the log.
fn contiguous_position(batches: &[(ReadBatch, u64)]) -> Option<ReadPosition> {
    let first = batches.first()?.0.position?;
    let mut next = first;
    for (read, _) in batches {
        next = read.position.filter(|position| *position == next)?.skip(read.batch.bytes.len())?;
    }
    Some(first)
}

/// Returns whether [`trim`] would about halve a delivery, given its batches and the number of records acquired
/// from each. Without trimming, a consumer that takes one record at a time would receive a whole batch each time.
fn is_worth_trimming(batches: &[(ReadBatch, u64)]) -> bool {
    let (mut total_bytes, mut saved_bytes) = (0, 0);
    for (read, acquired) in batches {
        let (bytes, records) = (read.batch.bytes.len() as u64, read.batch.header.record_count.max(1) as u64);
        total_bytes += bytes;
        if read.batch.header.codec() == Ok(Codec::None) {
            saved_bytes += bytes * records.saturating_sub(*acquired) / records;
        }
    }
    total_bytes >= TRIMMED_BYTES_MIN && saved_bytes * 2 >= total_bytes
}

/// Removes the records that were not acquired from a batch, unless it is compressed.
fn trim(ReadBatch { batch, .. }: ReadBatch, acquired: &[AcquiredRange]) -> Bytes {
    let is_acquired = |offset: i64| {
        let next = acquired.partition_point(|range| range.offsets.end <= offset);
        acquired.get(next).is_some_and(|range| range.offsets.contains(&offset))
    };
    wire::kafka::record::retain(&batch, is_acquired).unwrap_or(batch.bytes)
}
