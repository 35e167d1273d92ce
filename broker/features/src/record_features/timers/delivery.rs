//! Delivers due records on the leader, by appending visible copies of them.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::{Cursor, Write as _};
use std::time::Duration;

use broker_config::log;
use broker_ledger::Budget;
use broker_server::append::record_append_metrics;
use broker_server::context::Context;
use broker_shard::Acks;
use broker_shard::batch_codec::{self, RECORDS_PER_YIELD};
use broker_shard::error_codes::AppendError;
use broker_shard::partition::{AppendOptions, Leadership};
use broker_shard::validate::PreparedBatch;
use reactor::YieldBudget;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::resource::ClientKey;
use storage::{Purpose, StageError, Weight};
use tracing::error;
use wire::kafka::compression::Codec;
use wire::kafka::hidden::{MARK_HEADER, Mark, first_offset};
use wire::kafka::record_batch::{
    Attributes, BatchError, BatchHeader, HEADER_LEN, NO_PRODUCER_ID, NO_SEQUENCE, TimestampType,
};
use wire::kafka::record_view::{HeaderView, RecordHead, RecordView, write_record};
use wire::kafka::reserved_headers::{DELAY, DELAY_LEVEL, DELIVER_AT, HALF, ORIGIN_OFFSET, SENT_AT};

use super::copy_space::COPY_GROWTH_BYTES;
use super::leader::{DecisionLock, Outcome};
use super::read_ahead::ReadAhead;
use super::records::{Bystanders, ReadRecords, StoredRecord, read_records_with};
use super::state::Timer;
use super::{ReplicaTimers, now_ms};
use crate::Features;
use crate::limits;

/// The size of the originals that are read at once, unless a single one is larger.
const STEP_BYTES_MAX: usize = 4 << 20;
/// The maximum number of copies in one batch.
const COPIES_PER_BATCH_MAX: usize = 2_048;
/// The maximum size of a batch before compression, unless it has only one copy.
const BATCH_BYTES_MAX: usize = 768 << 10;
/// The size above which a batch waits behind the appends of light producers.
const LIGHT_BATCH_BYTES_MAX: usize = 64 << 10;
/// The pause after an append has failed, as it does on a full disk or with too few replicas.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The time after which a record that could not be read is tried again. The others are delivered meanwhile.
const POSTPONE_MS: i64 = 5_000;
/// The headers of an original that its copy does not have, or has with new values.
const REPLACED_HEADERS: [&str; 7] =
    [MARK_HEADER, DELAY, DELAY_LEVEL, DELIVER_AT, HALF, SENT_AT, ORIGIN_OFFSET];

impl ReplicaTimers {
    /// Delivers due records whenever this replica is the leader.
    pub(super) async fn deliver(&self, features: &Features) {
        let mut count = limits::DUE_TIMERS_MAX.count();
        let shard = &features.context.shard;
        let memory = shard.ledger.pool(Budget::Timers).empty_charge(&shard.memory_owner(self.partition.id));
        let mut ahead = ReadAhead::new(memory);
        loop {
            self.refresh(&mut ahead);
            if self.next_due(1).is_empty() {
                self.changed.notified().await;
                continue;
            }
            let permit = features.timers.delivery_permits.0.acquire(1).await;
            let delivered = self.deliver_next(&features.context, &mut count, &mut ahead).await;
            drop(permit);
            match delivered {
                Ok(()) => reactor::yield_if_needed().await,
                Err(_) => reactor::sleep(RETRY_DELAY).await,
            }
        }
    }

    fn refresh(&self, ahead: &mut ReadAhead) {
        let leadership = self.is_up_to_date().then(|| self.partition.leadership());
        ahead.refresh(leadership, |offset| self.is_deliverable(offset));
    }

    /// Delivers up to `count` records, and adjusts `count` to their size.
    async fn deliver_next(
        &self,
        context: &Context,
        count: &mut usize,
        ahead: &mut ReadAhead,
    ) -> Result<(), AppendError> {
        self.refresh(ahead);
        let (mut timers, leadership) = (self.next_due(*count), self.partition.leadership());
        reactor::yield_if_needed().await;
        let mut offsets: Vec<i64> = timers.iter().map(|timer| timer.offset).collect();
        offsets.sort_unstable();
        offsets.dedup();
        // A record has two timers if a replica has deleted it before it replayed its relocation.
        if offsets.len() < timers.len() {
            let mut seen = BTreeSet::new();
            timers.retain(|timer| seen.insert(timer.offset));
        }
        let read = self.read_due(&timers, count, ahead).await;
        let Some(read) = read.filter(|_| self.partition.leadership() == leadership) else { return Ok(()) };
        self.drop_missing(context, &read.missing);
        self.postpone(read.failed.iter().map(|(offset, _)| *offset));
        let find =
            |timer: &Timer| read.records.binary_search_by_key(&timer.offset, |record| record.first_offset);
        let originals = timers.iter().filter_map(|timer| Some(&read.records[find(timer).ok()?]));
        for batch in self.split_into_batches(originals) {
            let first = batch[0];
            match self.append_copies(context, leadership, batch).await {
                Err(AppendError::Stage(cause @ (StageError::TooLarge { .. } | StageError::Invalid))) => {
                    if context.shard.log_limiter.allows() {
                        let (partition, offset) = (self.partition.log.name(), first.first_offset);
                        error!(%partition, offset, %cause, "cannot deliver a delayed record; retrying");
                    }
                    self.postpone(std::iter::once(first.first_offset));
                }
                appended => appended?,
            }

            reactor::yield_if_needed().await;
        }
        Ok(())
    }

    /// Like [`Self::read_pending`], but takes the records of `timers` from `ahead` if it has them, and adds the later
    /// records of the batches that it reads.
    async fn read_due(
        &self,
        timers: &[Timer],
        count: &mut usize,
        ahead: &mut ReadAhead,
    ) -> Option<ReadRecords> {
        let (current, log_start) = (*timers.iter().max()?, self.partition.log.start_offset().0);
        let (mut kept, mut offsets, mut budget) =
            (Vec::new(), Vec::new(), YieldBudget::every(RECORDS_PER_YIELD));
        for timer in timers {
            match ahead.take(*timer).filter(|record| record.offset >= log_start) {
                Some(record) => kept.push(record),
                None => offsets.push(timer.offset),
            }
            budget.step().await;
        }
        let ahead = RefCell::new(ahead);
        let keep = |header: &BatchHeader, record: &RecordView<'_>| {
            let Some(Mark::Delayed { due_ms }) = Mark::of(header, record) else { return };
            let timer = Timer { due_ms, offset: first_offset(header, record) };
            if ahead.borrow().wants(timer, current) && self.is_deliverable(timer.offset) {
                ahead.borrow_mut().insert(timer, StoredRecord::new(header, record), current);
            }
        };
        let mut read = self.read_pending(&offsets, count, Some(&keep)).await?;
        read.records.append(&mut kept);
        read.records.sort_unstable_by_key(|record| record.first_offset);
        Some(read)
    }

    /// Reads the records with `first_offsets` from their locations, and sets `count` to the number of such records that
    /// fit into one step. The result names and orders them by their first offsets.
    ///
    /// The records are read in log order, so each batch is read once. The more there are, the more share a read.
    /// Returns `None` if they do not all fit, or if one was relocated and deleted meanwhile. The caller then retries.
    pub(super) async fn read_pending(
        &self,
        first_offsets: &[i64],
        count: &mut usize,
        bystanders: Option<Bystanders<'_>>,
    ) -> Option<ReadRecords> {
        let (mut located, mut budget) =
            (Vec::with_capacity(first_offsets.len()), YieldBudget::every(RECORDS_PER_YIELD));
        for &first_offset in first_offsets {
            located.push((self.state.borrow().locate(first_offset), first_offset));
            budget.step().await;
        }
        located.sort_unstable();
        let locations: Vec<i64> = located.iter().map(|(location, _)| *location).collect();
        let mut read = read_records_with(&self.partition, &locations, STEP_BYTES_MAX, bystanders).await;
        if let Some(fitting) = (read.records.len() * STEP_BYTES_MAX).checked_div(read.bytes) {
            *count = (fitting * 7 / 8).max(1);
        }
        if read.records.len() + read.missing.len() + read.failed.len() < locations.len() {
            return None;
        }
        for offset in read.missing.iter_mut().chain(read.failed.iter_mut().map(|(offset, _)| offset)) {
            let (location, first_offset) = located[locations.partition_point(|location| location < offset)];
            if self.state.borrow().locate(first_offset) != location {
                return None;
            }
            *offset = first_offset;
        }
        read.records.sort_unstable_by_key(|record| record.first_offset);
        read.failed.sort_unstable_by_key(|(offset, _)| *offset);
        Some(read)
    }

    /// Groups `records` so that the copies of each group fit into one batch. No group is empty.
    pub(super) fn split_into_batches<'a>(
        &self,
        records: impl Iterator<Item = &'a StoredRecord>,
    ) -> impl Iterator<Item = Vec<&'a StoredRecord>> {
        let (mut records, size) =
            (records.peekable(), |record: &StoredRecord| record.size() + COPY_GROWTH_BYTES);
        std::iter::from_fn(move || {
            let first = records.next()?;
            let (mut batch, mut room) = (vec![first], self.batch_bytes_max().saturating_sub(size(first)));
            while let Some(next) =
                records.next_if(|next| size(next) <= room && batch.len() < COPIES_PER_BATCH_MAX)
            {
                room -= size(next);
                batch.push(next);
            }
            Some(batch)
        })
    }

    /// Waits for the right to append copies of records that were read under `leadership`.
    pub(super) async fn lock_for_copies(
        &self,
        leadership: Leadership,
    ) -> Result<DecisionLock<'_>, AppendError> {
        let lock = self.lock().await;
        if !self.is_up_to_date() {
            return Err(AppendError::Loading);
        }
        if lock.leadership != leadership {
            return Err(AppendError::NotLeader);
        }
        Ok(lock)
    }

    /// Returns up to `count` timers that this replica should deliver now, earliest first.
    fn next_due(&self, count: usize) -> Vec<Timer> {
        if !self.is_up_to_date() {
            return Vec::new();
        }
        let (due, now_ms) = (self.due.borrow(), now_ms());
        let timers = due.iter().filter(|timer| timer.due_ms < now_ms && self.is_deliverable(timer.offset));
        timers.take(count).copied().collect()
    }

    /// Returns whether the record with a first offset is pending, and this leader has appended no outcome for it.
    pub(super) fn is_deliverable(&self, offset: i64) -> bool {
        self.staged_outcome(offset).is_none() && self.state.borrow().is_pending(offset)
    }

    fn batch_bytes_max(&self) -> usize {
        BATCH_BYTES_MAX.min(self.partition.config().max_message_bytes as usize).saturating_sub(HEADER_LEN)
    }

    /// Postpones the timers of the records at `offsets`, which are ascending.
    fn postpone(&self, offsets: impl Iterator<Item = i64>) {
        let offsets: Vec<i64> = offsets.collect();
        if offsets.is_empty() {
            return;
        }
        for timer in
            self.due.borrow_mut().iter_mut().filter(|timer| offsets.binary_search(&timer.offset).is_ok())
        {
            timer.due_ms = now_ms() + POSTPONE_MS;
        }
    }

    /// Gives up records that the log no longer has, because an operator has had their corrupt batch skipped.
    pub(super) fn drop_missing(&self, context: &Context, offsets: &[i64]) {
        if !offsets.is_empty() {
            self.report_deleted(context, offsets.len() as u64);
            for offset in offsets {
                self.state.borrow_mut().resolve(*offset);
            }
        }
    }

    /// Appends copies of those `originals` that are still pending and due. They were read under `leadership`.
    async fn append_copies(
        &self,
        context: &Context,
        leadership: Leadership,
        mut originals: Vec<&StoredRecord>,
    ) -> Result<(), AppendError> {
        let lock = self.lock_for_copies(leadership).await?;
        // The wait for the lock can take seconds, during which the clock may be set back.
        let now_ms = now_ms();
        originals.retain(
            |original| !matches!(original.mark(), Some(Mark::Delayed { due_ms }) if due_ms >= now_ms),
        );
        if !is_injected(InjectedBug::FiresWithoutRecheck) {
            originals.retain(|original| self.is_deliverable(original.first_offset));
        }
        if originals.is_empty() {
            return Ok(());
        }
        let timestamp_type = match self.partition.config().timestamp_type {
            log::TimestampType::CreateTime => TimestampType::CreateTime,
            log::TimestampType::LogAppendTime => TimestampType::LogAppendTime,
        };
        let batch = build_copies(&originals, timestamp_type)
            .await
            .map_err(|_| AppendError::Stage(StageError::Invalid))?;
        let weight = if batch.bytes.len() <= LIGHT_BATCH_BYTES_MAX { Weight::Light } else { Weight::Heavy };
        let options = AppendOptions::new(ClientKey::UNKNOWN, weight, Acks::All, Purpose::Data);
        let outcomes = originals.iter().map(|original| (original.first_offset, Outcome::Delivered)).collect();
        let appended = lock.append(&context.shard, &batch, options, outcomes).await?;
        context.shard.metrics.timers_delivered.add(originals.len() as u64);
        record_append_metrics(context, &self.partition, &batch, appended);
        Ok(())
    }
}

/// Builds a batch with a copy of each original. It has the current time, and the codec of the first original.
async fn build_copies(
    originals: &[&StoredRecord],
    timestamp_type: TimestampType,
) -> Result<PreparedBatch, BatchError> {
    let size = originals.iter().map(|original| original.size() + COPY_GROWTH_BYTES).sum();
    let (mut buffer, mut budget) = (batch_codec::batch_buffer(size), YieldBudget::every(RECORDS_PER_YIELD));
    for (offset_delta, original) in (0..).zip(originals) {
        write_copy(&mut buffer, offset_delta, original);
        budget.step().await;
    }
    let codec = originals.first().map_or(Ok(Codec::None), |first| first.header.codec())?;
    let attributes = Attributes::new(codec, timestamp_type).with_delivered_copies();
    let batch = batch_codec::encode(new_header(attributes, originals.len() as i32), buffer).await?;
    Ok(PreparedBatch::internal(batch.bytes, batch.header))
}

/// Returns the header for a batch that has the current time and no producer.
pub(super) fn new_header(attributes: Attributes, record_count: i32) -> BatchHeader {
    let timestamp = reactor::wall_clock_ms();
    BatchHeader {
        base_offset: 0,
        size: 0,
        partition_leader_epoch: -1,
        crc: 0,
        attributes,
        last_offset_delta: record_count - 1,
        base_timestamp: timestamp,
        max_timestamp: timestamp,
        producer_id: NO_PRODUCER_ID,
        producer_epoch: -1,
        base_sequence: NO_SEQUENCE,
        record_count,
    }
}

/// Appends the copy of a record. Its delay becomes a time in the past, so that a mirror does not delay it again.
fn write_copy(out: &mut Vec<u8>, offset_delta: i32, original: &StoredRecord) {
    let record = original.view();
    let due_ms = match Mark::of(&original.header, &record) {
        Some(Mark::Delayed { due_ms }) => Some(Decimal::new(due_ms)),
        _ => None,
    };
    let (sent_at, origin) = (Decimal::new(record.timestamp), Decimal::new(original.first_offset));
    let added = [
        due_ms.as_ref().map(|due_ms| due_ms.header(DELIVER_AT)),
        Some(sent_at.header(SENT_AT)),
        Some(origin.header(ORIGIN_OFFSET)),
    ];
    let is_kept =
        |(name, _): &HeaderView<'_>| REPLACED_HEADERS.iter().all(|replaced| replaced.as_bytes() != *name);
    let headers = record.headers().filter(is_kept).chain(added.into_iter().flatten());
    write_record(
        out,
        RecordHead { offset_delta, ..RecordHead::default() },
        record.key,
        record.value,
        headers,
    );
}

/// The decimal text of a number, on the stack.
struct Decimal(Cursor<[u8; 20]>);

impl Decimal {
    fn new(number: i64) -> Self {
        let mut text = Cursor::new([0; 20]);
        let Ok(()) = write!(text, "{number}") else { unreachable!("an i64 has at most 20 characters") };
        Self(text)
    }

    fn header(&self, name: &'static str) -> HeaderView<'_> {
        (name.as_bytes(), Some(&self.0.get_ref()[..self.0.position() as usize]))
    }
}
