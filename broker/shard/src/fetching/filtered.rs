//! Bounds the memory and time of the reads that filter records: those of views, of logs with hidden records,
//! and of tiered records.
//!
//! Unlike other reads, they copy records. A shard runs only a few at a time, each in steps of limited size, which
//! bounds their scratch memory. Their results cannot be read again from a log position, so they are charged to the
//! `responses` pool until they are sent. A client that has used its share of the pool gets smaller responses.

use broker_filter::Filter;
use reactor::Instant;
use storage::ReadPart;
use wire::kafka::ErrorCode;

use crate::limits;
use crate::partition::{Partition, ReadOutcome, ReadSpec};
use crate::shard::Shard;

/// What the filtered reads of one fetch have used on this shard.
#[derive(Default)]
pub(super) struct FilteredReads {
    /// When the first of them started.
    started: Option<Instant>,
    /// The size of their results that is not charged to a pool.
    uncharged_bytes: usize,
}

impl Shard {
    /// Like [`Partition::read_matching`], but within the shard's limits if the read has records to filter.
    pub(super) async fn read_partition(
        &self,
        partition: &Partition,
        filter: Option<&Filter>,
        spec: &ReadSpec,
        bytes_max: usize,
        earlier: &mut FilteredReads,
    ) -> ReadOutcome {
        // A consumer that has read all of a view may have committed an offset long before the end of its source.
        // Reporting that offset as out of range would make it skip the matches that are still in the log. Likewise,
        // a consumer must not skip the first records that a memory partition receives after a restart.
        let resumes_at_start = filter.is_some() || partition.was_recreated_after(spec.fetch_offset);
        let log_start = if resumes_at_start { partition.log_start_offset() } else { 0 };
        let clamped = (0..log_start).contains(&spec.fetch_offset).then_some(ReadSpec {
            fetch_offset: log_start,
            last_fetched_epoch: -1,
            ..*spec
        });
        let spec = clamped.as_ref().unwrap_or(spec);
        if bytes_max > 0 && partition.must_filter(spec, filter) {
            // Boxed to keep the future of every connection small.
            return Box::pin(self.read_filtered(partition, filter, spec, bytes_max, earlier)).await;
        }
        let outcome = partition.read_matching(spec, bytes_max, filter).await;
        let is_empty =
            outcome.error == ErrorCode::None && outcome.bytes == 0 && outcome.preferred_replica.is_none();
        if clamped.is_some() && is_empty && bytes_max > 0 {
            // The consumer must still get past the deleted offsets.
            return partition.filler(spec.fetch_offset - 1..spec.fetch_offset, false);
        }
        outcome
    }

    async fn read_filtered(
        &self,
        partition: &Partition,
        filter: Option<&Filter>,
        spec: &ReadSpec,
        bytes_max: usize,
        earlier: &mut FilteredReads,
    ) -> ReadOutcome {
        if earlier.started.is_some_and(|started| started.elapsed() >= limits::FILTERED_FETCH_TIME_MAX) {
            return partition.omitted_outcome();
        }
        earlier.started.get_or_insert_with(reactor::now);
        let _permit = self.filtered_reads.acquire(spec.reader).await;
        let (bytes_max, reservation) = self.memory.reserve_copies(
            spec.reader,
            bytes_max.min(limits::FILTERED_READ_BYTES_MAX),
            limits::COPIES_UNCHARGED_BYTES.saturating_sub(earlier.uncharged_bytes),
        );
        if bytes_max == 0 {
            return partition.omitted_outcome();
        }
        let mut outcome = partition.read_matching(spec, bytes_max, filter).await;
        let (bytes, mut charged_bytes) = (outcome.counted_bytes(), 0);
        if let (Some(mut reservation), [ReadPart::Memory(copy)]) = (reservation, outcome.parts.as_mut_slice())
            && bytes > 0
        {
            // This can fail only for a single batch above `bytes_max`.
            let _ = reservation.try_resize(bytes);
            charged_bytes = reservation.bytes();
            *copy = self.memory.reads.attach(reservation, std::mem::take(copy));
        }
        // A consumer needs one whole batch to make progress, whatever its size, but not a second one.
        if earlier.uncharged_bytes > 0 && bytes > bytes_max.max(charged_bytes) {
            outcome.omit_records();
        } else {
            earlier.uncharged_bytes += bytes - charged_bytes;
        }
        outcome
    }
}
