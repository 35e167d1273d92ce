//! The position of one mirror partition in its source, and the checks that the source still continues the mirror.
//!
//! A fetched partition is first *scanned*, which reads only batch headers and yields the next fetch offset. Its
//! batches are *stored* while the next fetch is already in flight. After any failure, the position is derived from
//! the log end offset again.

use std::cell::RefCell;
use std::rc::Rc;

use broker_metadata::records::link::Mirror;
use broker_metrics::activity::Traffic;
use broker_server::context::Context;
use broker_shard::error_codes::AppendError;
use broker_shard::partition::{AbortedBatches, MirrorError, MirrorWriter, Partition};
use reactor::Instant;
use reactor::injected_bugs::{InjectedBug, is_injected};
use storage::StageError;
use storage::types::Offset;
use wire::kafka::compression::Codec;
use wire::kafka::fetch::{FetchPartition, PartitionData};
use wire::kafka::record_batch::{Batch, BatchHeader, Batches, NO_TIMESTAMP};
use wire::kafka::{ErrorCode, Records};

use crate::error::{LinkError, check};
use crate::limits::tombstone_window_ms;
use crate::source::PartitionKey;

/// The reason why a partition leaves its fetcher.
#[derive(Clone)]
pub(super) enum Interruption {
    /// The failure may be temporary.
    Retry(String),
    /// The partition cannot continue without an operator.
    Stop(String),
    /// No partition of the topic can continue without an operator.
    StopTopic(String),
}

/// A mirror partition that this shard leads.
pub(super) struct Assignment {
    pub(super) key: PartitionKey,
    /// The mirror when the partition was assigned.
    pub(super) mirror: Mirror,
    pub(super) partition: Rc<Partition>,
    /// Why the partition is not known to follow its source at present.
    pub(super) problem: RefCell<Option<String>>,
}

/// The progress of an [`Assignment`]. The router or one fetcher owns it at any time.
pub(super) struct Cursor {
    pub(super) assignment: Rc<Assignment>,
    writer: MirrorWriter,
    /// The offset after the last batch that was scanned.
    next: i64,
    /// The source's leader epoch of that batch, or -1.
    last_epoch: i32,
    /// The mirror's last batch, until it has been compared with the source.
    unverified: Option<BatchHeader>,
    was_out_of_range: bool,
    /// The source's current leader epoch, or -1.
    pub(super) leader_epoch: i32,
    /// Since when the source has been reporting that the topic does not exist.
    pub(super) missing_since: Option<Instant>,
    /// When the partition last got records. The least recently served partition comes first in a fetch.
    pub(super) served_at: Instant,
    /// A log start offset of the source that the mirror has not adopted yet, and the source's high watermark then.
    deferred_start: Option<(i64, i64)>,
}

/// The part of a fetch response that is to be stored.
pub(super) struct Scanned {
    batches: Vec<Batch>,
    /// The offset that the log reaches afterwards.
    end: i64,
    includes_hidden: bool,
}

impl From<LinkError> for Interruption {
    fn from(error: LinkError) -> Self {
        match error {
            LinkError::OtherCluster { .. } => Self::StopTopic(error.to_string()),
            _ => Self::Retry(error.to_string()),
        }
    }
}

impl Cursor {
    pub(super) fn new(assignment: Rc<Assignment>) -> Self {
        Self {
            writer: MirrorWriter::new(Rc::clone(&assignment.partition)),
            assignment,
            next: 0,
            last_epoch: -1,
            unverified: None,
            was_out_of_range: false,
            leader_epoch: -1,
            missing_since: None,
            served_at: Instant::from_ns(0),
            deferred_start: None,
        }
    }

    /// Positions the cursor at the end of the mirror, given the source's log start offset and high watermark.
    pub(super) async fn seek(&mut self, start: i64, high_watermark: i64) -> Result<(), Interruption> {
        let Assignment { partition, mirror, .. } = &*self.assignment;
        self.writer = MirrorWriter::new(Rc::clone(partition));
        let (end, was_out_of_range) = (self.writer.end(), std::mem::take(&mut self.was_out_of_range));
        if partition.high_watermark() < end {
            return Err(Interruption::Retry("waiting for the mirror's replicas".to_owned()));
        }
        // The high watermark alone proves nothing, because that of a new leader can be behind.
        if was_out_of_range && high_watermark < end {
            return Err(diverged(&format!("it ends at offset {high_watermark}, and the mirror at {end}")));
        }
        // A queue's records are deleted as soon as they are consumed, which is often before they are copied.
        if start > end && end > 0 && !mirror.skips_gaps && !partition.config().retention_consumed {
            return Err(Interruption::Stop(format!(
                "the source deleted offsets {end} to {} before they were copied; resume with --skip-gap",
                start - 1
            )));
        }
        if self.next != end || start >= end || was_out_of_range {
            self.last_epoch = -1;
        }
        (self.next, self.unverified) = (end.max(start), None);
        if start.max(partition.log.start_offset().0) < end {
            let unreadable = || Interruption::Retry("the mirror's last batch cannot be read".to_owned());
            self.unverified = Some(last_batch(partition, end).await.ok_or_else(unreadable)?);
        }
        Ok(())
    }

    /// Returns the log start offset that the mirror may adopt, given the source's and its high watermark.
    ///
    /// The source may have relocated the pending records that it has deleted. The mirror keeps them until it has copied
    /// their new locations, or a failover would lose them.
    pub(super) fn safe_start(&mut self, start: i64, high_watermark: i64) -> i64 {
        let partition = &self.assignment.partition;
        let limit = partition.log.retention_limit().0;
        if start <= limit || start > partition.log.end_offset().0 {
            self.deferred_start = None;
            return start;
        }
        let (deferred, needed_end) = *self.deferred_start.get_or_insert((start, high_watermark));
        if partition.high_watermark() < needed_end {
            return limit;
        }
        self.deferred_start = None;
        deferred.clamp(limit, start)
    }

    /// Returns this partition's entry in the next fetch.
    pub(super) fn request(&self, partition_max_bytes: i32) -> FetchPartition {
        FetchPartition {
            partition: self.assignment.key.1,
            current_leader_epoch: self.leader_epoch,
            fetch_offset: self.next - i64::from(self.unverified.is_some()),
            last_fetched_epoch: self.last_epoch,
            partition_max_bytes,
            ..Default::default()
        }
    }

    /// Returns whether the source has been found to continue the mirror.
    pub(super) fn is_verified(&self) -> bool {
        self.unverified.is_none()
    }

    /// Advances past the batches of a response, and returns the batches to append to the mirror.
    /// `includes_hidden` says that the source has sent them with their hidden records.
    pub(super) async fn scan(
        &mut self,
        context: &Context,
        link: &str,
        data: PartitionData,
        includes_hidden: bool,
    ) -> Result<Scanned, Interruption> {
        self.was_out_of_range = data.error_code == ErrorCode::OffsetOutOfRange.code();
        check(data.error_code, || "fetch".to_owned())?;
        if data.diverging_epoch.end_offset >= 0 {
            return Err(diverged(&format!("it was truncated to offset {}", data.diverging_epoch.end_offset)));
        }
        // The mirror would miss the deliveries and cancellations of its pending records, and deliver them later.
        if !includes_hidden && self.assignment.partition.log.flagged_offsets().is_some() {
            return Err(Interruption::Retry(
                "the source no longer sends hidden records; allow the link Describe on that cluster"
                    .to_owned(),
            ));
        }
        let transactions = data.aborted_transactions.iter().flatten();
        let mut aborted =
            AbortedBatches::new(transactions.map(|entry| (entry.producer_id, entry.first_offset)));
        let parts = if let Records::Bytes(parts) = data.records { parts } else { Vec::new() };
        let (from, mut batches, mut has_gap) = (self.next, Vec::new(), false);
        let is_compacted = self.assignment.partition.config().is_compacted();
        for batch in parts.into_iter().flat_map(Batches::new) {
            let batch = batch.map_err(|error| interruption(self.next, error.into()))?;
            let header = batch.header;
            let is_aborted = aborted.is_aborted(&header) && !is_injected(InjectedBug::MirrorsAbortedBatches);
            // The mirror may have received this batch without its hidden records, and may then end inside it.
            let was_filtered = includes_hidden
                && header.attributes.has_hidden_records()
                && header.base_offset < self.writer.end()
                && self.assignment.partition.log.flagged_offsets().is_none();
            if self
                .unverified
                .take()
                .is_some_and(|last| !was_filtered && !may_be_copy(&last, &header, is_aborted, is_compacted))
            {
                return Err(diverged(&format!("it has another record at offset {}", self.next - 1)));
            }
            if header.next_offset() >= self.next {
                self.last_epoch = header.partition_leader_epoch;
            }
            if header.next_offset() <= self.next {
                continue;
            }
            if is_aborted || was_filtered {
                header.verify_crc(&batch.bytes).map_err(|error| interruption(self.next, error.into()))?;
            } else {
                batches.push(batch);
            }
            has_gap |= header.base_offset > self.next || !has_all_records(&header);
            self.next = header.next_offset();
            reactor::yield_if_needed().await;
        }
        assert!(self.next >= from, "a response never moves the cursor back");
        assert!(
            self.next == from || self.is_verified(),
            "a mirror grows only from a source that continues it"
        );
        if has_gap && self.may_have_missed_tombstones(context, link) {
            return Err(Interruption::Stop(
                "the mirror fell behind by more than delete.retention.ms and may have missed tombstones; delete \
                 the mirror to copy it again, or resume with --skip-gap"
                    .to_owned(),
            ));
        }
        if self.next > from {
            self.served_at = reactor::now();
        }
        // The source's log start offset can be inside a batch, so the mirror advances to it only if none follows.
        let is_boundary = self.next > from || self.next == data.high_watermark;
        Ok(Scanned { batches, end: if is_boundary { self.next } else { 0 }, includes_hidden })
    }

    /// Stages the batches, once those of the previous response are committed.
    pub(super) async fn store(&mut self, scanned: Scanned) -> Result<(), Interruption> {
        if scanned.end > self.writer.end() {
            self.writer.commit().await.map_err(|error| interruption(self.next, error))?;
        }
        for batch in &scanned.batches {
            self.writer
                .append(batch, scanned.includes_hidden)
                .await
                .map_err(|error| interruption(batch.header.base_offset, error))?;
            let (bytes_in, records_in) = (batch.bytes.len() as u64, batch.header.record_count.max(0) as u64);
            self.assignment.partition.traffic.add(Traffic { bytes_in, records_in, bytes_out: 0 });
        }
        self.writer.advance_to(scanned.end).await.map_err(|error| interruption(scanned.end, error))?;
        if self.is_verified() {
            self.assignment.problem.take();
        }
        Ok(())
    }

    fn may_have_missed_tombstones(&self, context: &Context, link: &str) -> bool {
        let (config, image) = (self.assignment.partition.config(), context.shard.image());
        let mirror =
            image.links().get(link).and_then(|link| link.mirrors.get(self.assignment.key.0.as_str()));
        let is_stale = |mirror: &Mirror| {
            !mirror.skips_gaps
                && reactor::wall_clock_ms() - mirror.caught_up_ms > tombstone_window_ms(context, &config)
        };
        config.is_compacted() && self.writer.end() > 0 && mirror.is_some_and(is_stale)
    }
}

async fn last_batch(partition: &Partition, end: i64) -> Option<BatchHeader> {
    let read = partition.log.read(Offset(end - 1), 1, Offset(end)).await.ok()?;
    BatchHeader::peek(&read.into_bytes().await.ok()?).ok()
}

/// Returns whether the mirror's `last` batch agrees with the first batch that the source returns for its last offset.
/// Either side may have been compacted since.
fn may_be_copy(last: &BatchHeader, source: &BatchHeader, is_aborted: bool, is_compacted: bool) -> bool {
    let is_filler =
        |header: &BatchHeader| header.attributes.is_control() && header.max_timestamp == NO_TIMESTAMP;
    if source.base_offset > last.last_offset()
        || source.record_count == 0
        || last.record_count == 0
        || is_filler(source)
    {
        return true;
    }
    if is_filler(last) || is_aborted {
        return is_filler(last) && (is_aborted || source.attributes.is_control());
    }
    if last.attributes.is_control() || source.attributes.is_control() {
        return last.attributes.is_control() == source.attributes.is_control()
            && last.max_timestamp == source.max_timestamp;
    }
    let is_original =
        |header: &BatchHeader| has_all_records(header) && !header.attributes.has_delete_horizon();
    // Redpanda's compaction compresses a batch again even if it keeps every record, which can change the checksum.
    let has_same_records = if is_compacted && source.codec().is_ok_and(|codec| codec != Codec::None) {
        (last.base_timestamp, last.max_timestamp) == (source.base_timestamp, source.max_timestamp)
    } else {
        last.crc == MirrorWriter::stored_header(source, last.attributes.is_flagged()).crc
    };
    (last.base_offset, last.last_offset_delta) == (source.base_offset, source.last_offset_delta)
        && (!is_original(last) || !is_original(source) || has_same_records)
}

fn has_all_records(header: &BatchHeader) -> bool {
    header.record_count > header.last_offset_delta
}

fn diverged(evidence: &str) -> Interruption {
    Interruption::Stop(format!("the source has diverged: {evidence}"))
}

fn interruption(offset: i64, error: MirrorError) -> Interruption {
    match error {
        MirrorError::Overlap { .. } => diverged(&error.to_string()),
        MirrorError::Corrupt(_)
        | MirrorError::Gap { .. }
        | MirrorError::Append(AppendError::Stage(StageError::TooLarge { .. } | StageError::Invalid)) => {
            Interruption::Stop(format!("cannot copy the batch at offset {offset}: {error}"))
        }
        MirrorError::Append(_) | MirrorError::Start(_) => Interruption::Retry(error.to_string()),
    }
}
