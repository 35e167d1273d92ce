//! Appends old pending delayed records again on the leader, so that retention can delete the segments that they pin.
//!
//! A *relocated* record is still hidden, and keeps its due time, its timestamp and its *first offset*, by which timers,
//! commands and its delivered copy refer to it. Only its *location* changes, when a replica replays it. The retention
//! limit follows the replay, so the previous location is deleted only after the new one is committed.
//!
//! A relocation decides nothing, so deliveries and commands do not wait for one that is uncommitted. It must only not
//! follow them in the log, where it would start the timer again. The decision lock ensures that.

use std::cell::Cell;
use std::time::Duration;

use broker_shard::Acks;
use broker_shard::PartitionId;
use broker_shard::batch_codec::{self, RECORDS_PER_YIELD};
use broker_shard::error_codes::AppendError;
use broker_shard::partition::{AppendOptions, Leadership};
use broker_shard::validate::PreparedBatch;
use reactor::resource::ClientKey;
use reactor::sync::Notify;
use reactor::{Instant, YieldBudget};
use roaring::RoaringTreemap;
use storage::types::Offset;
use storage::{Purpose, StageError, Weight};
use wire::kafka::compression::Codec;
use wire::kafka::hidden::{self, Mark};
use wire::kafka::record_batch::{Attributes, BatchError, BatchHeader, TimestampType};

use super::copy_space::COPY_GROWTH_BYTES;
use super::delivery::new_header;
use super::records::{StoredRecord, read_record};
use super::{ReplicaTimers, Timers, now_ms};
use crate::Features;
use crate::limits::{DUE_TIMERS_MAX, RELOCATION_DELAY_MS_MIN, RELOCATION_SPARSE_DIVISOR};

/// The pause after a round has failed. The next request starts another one.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The latest request to relocate the records of a replica.
#[derive(Default)]
pub(super) struct RelocationRequest {
    /// The log start offset that retention would choose if no record were pending.
    wanted_start: Cell<Option<i64>>,
    arrived: Notify,
}

/// A prefix of the log that ends with a closed segment. It starts with the segment of the oldest pending record.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct Prefix {
    end: i64,
    offsets: u64,
    bytes: u64,
    /// The number of its pending delayed records.
    pending: u64,
}

/// The records that one round has appended.
#[derive(Debug, Clone, Copy, Default)]
struct Round {
    records: u64,
    bytes: u64,
}

/// The state that only the relocating task uses.
struct Relocator<'a> {
    timers: &'a ReplicaTimers,
    features: &'a Features,
    last_round: Round,
    /// The end of a prefix whose oldest record was about to be delivered, and when the wait for that began.
    postponed: Option<(i64, Instant)>,
}

impl Timers {
    /// Asks a partition's leader to relocate the pending records below `wanted_start`, if that is worth their copies.
    /// The caller repeats this for as long as it wants to delete the records below that offset.
    pub fn request_relocation(&self, id: PartitionId, wanted_start: i64) {
        if let Some(timers) =
            self.get(id).filter(|timers| timers.partition.log.retention_limit().0 < wanted_start)
        {
            timers.relocation.wanted_start.set(Some(wanted_start));
            timers.relocation.arrived.notify_all();
        }
    }
}

impl ReplicaTimers {
    /// Serves the requests for relocation whenever this replica is the leader.
    pub(super) async fn relocate(&self, features: &Features) {
        let mut relocator =
            Relocator { timers: self, features, last_round: Round::default(), postponed: None };
        loop {
            let Some(wanted_start) = self.relocation.wanted_start.take() else {
                self.relocation.arrived.notified().await;
                continue;
            };
            if self.is_up_to_date() && Box::pin(relocator.run_round(wanted_start)).await.is_err() {
                reactor::sleep(RETRY_DELAY).await;
            }
        }
    }
}

impl Prefix {
    /// Returns whether the prefix is much larger than its pending records, which bounds the write amplification.
    ///
    /// The timers do not store the sizes of their records. Their number decides, unless the last round has shown that
    /// they are larger than the others.
    fn is_sparse(&self, last_round: Round, divisor: u64) -> bool {
        let like_last_round =
            last_round.bytes / last_round.records.max(1) * self.pending.min(last_round.records);
        self.pending > 0 && self.pending * divisor < self.offsets && like_last_round * divisor <= self.bytes
    }

    /// Estimates the size of the pending records.
    fn pending_bytes(&self, last_round: Round) -> u64 {
        self.pending * (self.bytes / self.offsets.max(1)).max(last_round.bytes / last_round.records.max(1))
    }
}

impl Relocator<'_> {
    /// Relocates the pending records of a prefix below `wanted_start`, if there is a suitable one.
    async fn run_round(&mut self, wanted_start: i64) -> Result<(), AppendError> {
        let (timers, leadership) = (self.timers, self.timers.partition.leadership());
        let Some(prefix) = self.choose_prefix(wanted_start).await else { return Ok(()) };
        if self.waits_for_delivery(prefix.end).await {
            return Ok(());
        }
        let (mut remaining, mut count) = (self.pending_below(prefix.end).await, DUE_TIMERS_MAX.count());
        let mut round = Round::default();
        while !remaining.is_empty() {
            let permit = self.features.timers.delivery_permits.0.acquire(1).await;
            let offsets: Vec<i64> = remaining.iter().take(count).map(|offset| offset as i64).collect();
            let read = timers.read_pending(&offsets, &mut count, None).await;
            if timers.partition.leadership() != leadership {
                return Err(AppendError::NotLeader);
            }
            let Some(read) = read else { continue };
            // A record that cannot be read keeps pinning the log, so further copies would free nothing.
            if !read.failed.is_empty() {
                return Err(AppendError::Loading);
            }
            timers.drop_missing(&self.features.context, &read.missing);
            for batch in timers.split_into_batches(read.records.iter()) {
                let appended = self.append(leadership, batch).await?;
                round =
                    Round { records: round.records + appended.records, bytes: round.bytes + appended.bytes };
                if round.records > 0 {
                    self.last_round = round;
                }
            }
            drop((read, permit));
            remaining.remove_range(..=offsets[offsets.len() - 1] as u64);
            self.wait_for_replay(leadership).await;
        }
        Ok(())
    }

    /// Returns the longest sparse prefix below `wanted_start`. On a full disk, returns the shortest one, provided that
    /// its copies leave room for their own delivery.
    async fn choose_prefix(&self, wanted_start: i64) -> Option<Prefix> {
        let (state, log) = (&self.timers.state, &self.timers.partition.log);
        let (oldest, oldest_half) = (state.borrow().next_delayed(0)?, state.borrow().oldest_half_message());
        let end = wanted_start.min(log.last_stable_offset().0).min(oldest_half.unwrap_or(i64::MAX));
        let is_disk_full = self.features.context.shard.store.is_full();
        let (mut prefix, mut chosen) = (Prefix::default(), None);
        for (offsets, bytes) in log.closed_segments(Offset(oldest)..Offset(end)) {
            prefix.end = offsets.end.0;
            prefix.offsets += (offsets.end.0 - offsets.start.0) as u64;
            prefix.bytes += bytes;
            prefix.pending = state.borrow().delayed_count_below(prefix.end);
            if prefix.is_sparse(self.last_round, RELOCATION_SPARSE_DIVISOR.get()) {
                if is_disk_full {
                    let needed_bytes = 2 * prefix.pending_bytes(self.last_round) as usize;
                    return (log.forwarding_purpose(needed_bytes) != Purpose::Data).then_some(prefix);
                }
                chosen = Some(prefix);
            }
            reactor::yield_if_needed().await;
        }
        chosen
    }

    /// Returns whether deliveries may soon free the log below `end` without any copy. The wait is limited, because in a
    /// steady stream of long delays the oldest record is always about to be delivered.
    async fn waits_for_delivery(&mut self, end: i64) -> bool {
        let Some(oldest) = self.timers.with_state(|state| state.next_delayed(0)) else { return true };
        let wait_ms = RELOCATION_DELAY_MS_MIN.get();
        self.postponed.take_if(|(postponed_end, _)| *postponed_end <= oldest);
        if self.postponed.is_some_and(|(_, since)| since.elapsed() >= Duration::from_millis(wait_ms)) {
            return false;
        }
        let record = read_record(&self.timers.partition, oldest).await.ok().flatten();
        let is_due_soon = matches!(
            record.and_then(|record| record.mark()),
            Some(Mark::Delayed { due_ms }) if due_ms < now_ms() + wait_ms as i64
        );
        if is_due_soon {
            self.postponed.get_or_insert((end, reactor::now()));
        }
        is_due_soon
    }

    /// Returns the first offsets of the pending delayed records that are stored below `end`.
    async fn pending_below(&self, end: i64) -> RoaringTreemap {
        let (mut first_offsets, mut from) = (RoaringTreemap::new(), 0);
        let mut budget = YieldBudget::every(RECORDS_PER_YIELD);
        while let Some(location) =
            self.timers.with_state(|state| state.next_delayed(from)).filter(|next| *next < end)
        {
            first_offsets.insert(self.timers.with_state(|state| state.first_offset(location)) as u64);
            from = location + 1;
            budget.step().await;
        }
        first_offsets
    }

    /// Appends those `records` again that are still pending. They were read under `leadership`.
    async fn append(
        &self,
        leadership: Leadership,
        mut records: Vec<&StoredRecord>,
    ) -> Result<Round, AppendError> {
        let (timers, shard) = (self.timers, &self.features.context.shard);
        let lock = timers.lock_for_copies(leadership).await?;
        records.retain(|record| {
            matches!(record.mark(), Some(Mark::Delayed { .. }))
                && timers.is_deliverable(record.first_offset)
                && !timers.state.borrow().is_in_open_transaction(record.first_offset)
        });
        if records.is_empty() {
            return Ok(Round::default());
        }
        let batch = build_batch(&records).await.map_err(|_| AppendError::Stage(StageError::Invalid))?;
        shard.store.refresh_scarce_space();
        let purpose = timers.partition.log.forwarding_purpose(batch.bytes.len());
        let options = AppendOptions::new(ClientKey::UNKNOWN, Weight::Heavy, Acks::All, purpose);
        lock.append(shard, &batch, options, Vec::new()).await?;
        shard.metrics.timers_relocated.add(records.len() as u64);
        Ok(Round { records: records.len() as u64, bytes: batch.bytes.len() as u64 })
    }

    /// Waits until the appended records are replayed. This bounds the uncommitted ones, and keeps the next round from
    /// copying them again.
    async fn wait_for_replay(&self, leadership: Leadership) {
        let (timers, end) = (self.timers, self.timers.partition.bounds().end.0);
        while timers.partition.leadership() == leadership && timers.replayed_offset() < end {
            timers.changed.notified().await;
        }
    }
}

/// Builds a batch that relocates `records`. It has their timestamps, and the codec of the first one.
async fn build_batch(records: &[&StoredRecord]) -> Result<PreparedBatch, BatchError> {
    let size = records.iter().map(|record| record.size() + COPY_GROWTH_BYTES).sum();
    let (mut buffer, mut budget) = (batch_codec::batch_buffer(size), YieldBudget::every(RECORDS_PER_YIELD));
    let mut max_timestamp = -1;
    for (offset_delta, record) in (0..).zip(records) {
        let (view, Some(Mark::Delayed { due_ms })) = (record.view(), record.mark()) else {
            unreachable!("only delayed records are relocated")
        };
        hidden::write_relocated(&mut buffer, offset_delta, &view, record.first_offset, due_ms);
        max_timestamp = view.timestamp.max(max_timestamp);
        budget.step().await;
    }
    let codec = records.first().map_or(Ok(Codec::None), |first| first.header.codec())?;
    let attributes = Attributes::new(codec, TimestampType::CreateTime).with_hidden_records();
    let header =
        BatchHeader { base_timestamp: 0, max_timestamp, ..new_header(attributes, records.len() as i32) };
    let batch = batch_codec::encode(header, buffer).await?;
    Ok(PreparedBatch::internal(batch.bytes, batch.header))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_is_relocated_only_if_it_frees_much_more_than_it_copies() {
        let prefix = |pending| Prefix { end: 100, offsets: 100, bytes: 10_000, pending };
        let is_sparse = |pending, records, bytes| prefix(pending).is_sparse(Round { records, bytes }, 4);
        assert_eq!([0, 1, 24, 25].map(|pending| is_sparse(pending, 0, 0)), [false, true, true, false]);
        assert!(!is_sparse(3, 3, 3_000), "the same large records would be copied again");
        assert!(is_sparse(2, 3, 3_000), "a large round must not block a smaller one");
    }
}
