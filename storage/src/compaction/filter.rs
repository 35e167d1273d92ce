//! Decides which records of a batch to retain, and rewrites the batch. This module does no I/O.
//!
//! * The latest record of each key is retained, as is every record beyond the range of the key map. So are
//!   records without a key, which were written before the topic became compacted.
//! * The pass whose map contains a tombstone sets a delete horizon on its batch (KIP-534), and a pass after
//!   that time removes it. For a replicated log, the horizon is set only after all replicas have compacted
//!   that range, since until then a consumer could read an older record from another replica.
//! * The last record of the log is retained until another one follows. Kafka never compacts its active
//!   segment, and applications read until they reach that record.
//! * Records of aborted transactions are removed. Committed records become non-transactional and need no
//!   marker. The marker is removed in a later pass, once all replicas have compacted that range and none can
//!   receive the records without it.
//! * Records below the log start offset are removed.
//! * In compaction by offset, the [needed](Needed) records take the place of the latest ones.

use std::rc::Rc;

use reactor::injected_bugs::{InjectedBug, is_injected};
use wire::kafka::batch_rewriter::Rewriter;
use wire::kafka::record_batch::{BatchError, BatchHeader, HEADER_LEN};

use super::key_map::KeyMap;
use super::keys::{KeyScanner, RecordKey};
use super::source::BatchCursor;
use super::throttle::{Decompression, batch_crc};
use crate::limits::{BATCH_BYTES_MAX, COMPACTION_STEP_BYTES, REWRITTEN_BATCH_BYTES_MAX};
use crate::log_state::cleaner_state::Needed;
use crate::shard_state::handle::Log;
use crate::types::{Offset, Timestamp};

/// Maximum growth of a record when its timestamp becomes relative to a delete horizon: the timestamp varint
/// and the length varint.
const RECORD_GROWTH_BYTES_MAX: usize = 10;

/// The parameters that stay fixed during a pass.
#[derive(Clone, Copy, Debug)]
pub(super) struct FilterParams {
    pub(super) log_start: i64,
    /// The offset up to which earlier passes have compacted. A delete horizon above it was set by another log
    /// or by an incomplete pass.
    pub(super) cleaned_up_to: i64,
    /// Tombstones below this offset may be removed.
    pub(super) cleaned_on_all_replicas: i64,
    pub(super) is_replicated: bool,
    /// The offset of the last record that every consumer can see. If it were removed, a fetch could return only
    /// an empty batch, after which kafka-go starts over at offset 1.
    pub(super) last_offset: i64,
    pub(super) now: Timestamp,
    /// How long tombstones are retained after they get their delete horizon. `None` means forever.
    pub(super) delete_retention_ms: Option<u64>,
}

/// What compaction does with a batch.
#[derive(Clone, Copy, Debug)]
pub(super) enum Verdict {
    /// The batch is copied.
    Retain,
    /// The batch is replaced by an empty batch.
    Discard,
    /// The batch is rewritten by [`Filter::rewrite`].
    Rewrite {
        /// The delete horizon to set, if any.
        horizon: Option<Timestamp>,
    },
}

/// The record filter of one compaction pass.
pub(super) struct Filter {
    log: Log,
    map: KeyMap,
    /// The records to retain in compaction by offset. The key map is empty then.
    pub(super) needed: Option<Rc<Needed>>,
    rules: FilterParams,
    records: Vec<RecordKey>,
    /// One bit per record of the last scanned batch, set if the record is retained.
    retain_bits: Vec<u64>,
    /// The latest delete horizon among the retained tombstones.
    pub(super) horizon: Option<Timestamp>,
}

/// A summary of the retained records of a batch.
struct RetainedRecords {
    count: i32,
    /// Whether any retained tombstone has yet to reach its delete horizon.
    has_tombstones: bool,
    /// The earliest timestamp of a retained record.
    earliest: i64,
    /// The decompressed size of all records in the batch, retained or not.
    bytes: usize,
}

impl Filter {
    pub(super) fn new(log: &Log, map: KeyMap, needed: Option<Rc<Needed>>, rules: FilterParams) -> Self {
        Self {
            log: log.clone(),
            map,
            needed,
            rules,
            records: Vec::new(),
            retain_bits: Vec::new(),
            horizon: None,
        }
    }

    /// Returns the offset range covered by the key map.
    pub(super) fn range(&self) -> std::ops::Range<i64> {
        self.map.range()
    }

    pub(super) fn log_start(&self) -> Offset {
        Offset(self.rules.log_start)
    }

    /// Adds the keys of the next batch to the key map. All batches must be added before any is classified.
    pub(super) async fn add_keys(&mut self, header: &BatchHeader, batch: &[u8]) -> Result<(), BatchError> {
        let mut keys = KeyScanner::new(batch, header, self.map.hasher())?;
        let mut decompression = Decompression::new(&self.log, header);
        loop {
            let range = self.map.range();
            let is_done = keys.step(|offset| range.contains(&offset), &mut self.records)?;
            self.map.insert(&self.records);
            if is_done {
                return Ok(());
            }
            decompression.step(keys.scanned_bytes()).await;
        }
    }

    /// Decides what to do with the current batch of `source`.
    pub(super) async fn classify(
        &mut self,
        header: &BatchHeader,
        source: &BatchCursor<'_>,
    ) -> Result<Verdict, BatchError> {
        let (batch, rules) = (source.batch(), &self.rules);
        let (next_offset, end) = (header.next_offset(), self.map.range().end);
        if header.is_empty_batch() || next_offset <= rules.log_start || source.is_aborted(header) {
            return Ok(Verdict::Discard);
        }
        if header.base_offset >= end {
            return Ok(Verdict::Retain);
        }
        if header.attributes.is_control() {
            let goes =
                next_offset <= rules.cleaned_on_all_replicas && header.base_offset != rules.last_offset;
            return Ok(if goes { Verdict::Discard } else { Verdict::Retain });
        }
        if self.needs_any(header.base_offset..next_offset) == Some(false) {
            return Ok(Verdict::Discard);
        }
        if header.last_offset_delta < COMPACTION_STEP_BYTES.get() as i32
            && let Some(all) = self.map.are_all_superseded(header.base_offset..next_offset)
        {
            return Ok(if all { Verdict::Discard } else { Verdict::Retain });
        }
        let has_horizon = header.attributes.has_delete_horizon() && next_offset <= self.rules.cleaned_up_to;
        let existing =
            self.rules.delete_retention_ms.filter(|_| has_horizon).map(|_| Timestamp(header.base_timestamp));
        let is_removable = next_offset <= self.rules.cleaned_on_all_replicas
            || is_injected(InjectedBug::ReplicaDropsTombstonesLocally);
        let retained = self
            .scan_records(header, batch, is_removable && existing.is_some_and(|own| own <= self.rules.now))
            .await?;
        let fits = retained.bytes + RECORD_GROWTH_BYTES_MAX * retained.count as usize
            <= BATCH_BYTES_MAX - HEADER_LEN;
        let delete_retention_ms = self
            .rules
            .delete_retention_ms
            .filter(|_| retained.has_tombstones && existing.is_none() && next_offset <= end && fits);
        // Count from now rather than from the start of the pass, which may have been hours ago.
        let new = delete_retention_ms.map(|delete_retention_ms| {
            Timestamp(self.log.store.age_clock.stamp().0.saturating_add(delete_retention_ms as i64))
        });
        let new = new.filter(|new| retained.earliest.checked_sub(new.0).is_some());
        // A foreign horizon must be replaced right away. Otherwise, later passes would trust it.
        let awaits_replicas =
            self.rules.is_replicated && !is_removable && !header.attributes.has_delete_horizon();
        if retained.has_tombstones {
            // A horizon of now makes the log eligible as soon as all replicas have compacted this range.
            self.horizon = self
                .horizon
                .max(new.map(|new| if awaits_replicas { self.rules.now } else { new }).or(existing));
        }
        let new = new.filter(|_| !awaits_replicas);
        Ok(match retained.count {
            0 => Verdict::Discard,
            count if count == header.record_count && new.is_none() => Verdict::Retain,
            _ => Verdict::Rewrite { horizon: new },
        })
    }

    /// In compaction by offset, returns whether any record within `offsets` is retained.
    pub(super) fn needs_any(&self, offsets: std::ops::Range<i64>) -> Option<bool> {
        Some(self.needed.as_ref()?.has_any(offsets.clone()) || offsets.contains(&self.rules.last_offset))
    }

    /// Scans the records of a batch and marks the retained ones in `retain_bits`.
    async fn scan_records(
        &mut self,
        header: &BatchHeader,
        batch: &[u8],
        remove_tombstones: bool,
    ) -> Result<RetainedRecords, BatchError> {
        let mut keys = KeyScanner::new(batch, header, self.map.hasher())?;
        let mut decompression = Decompression::new(&self.log, header);
        let mut retained = RetainedRecords { count: 0, has_tombstones: false, earliest: i64::MAX, bytes: 0 };
        let mut index = 0;
        self.retain_bits.clear();
        loop {
            let is_done =
                keys.step(|offset| self.needed.is_none() && self.map.needs_hash(offset), &mut self.records)?;
            self.map.prefetch(&self.records);
            self.retain_bits.resize((index + self.records.len()).div_ceil(64), 0);
            for record in &self.records {
                let is_expired = record.is_tombstone && remove_tombstones;
                let is_needed = self
                    .needs_any(record.offset..record.offset + 1)
                    .unwrap_or_else(|| !self.map.is_superseded(record));
                if is_needed && (!is_expired || record.offset == self.rules.last_offset) {
                    self.retain_bits[index / 64] |= 1 << (index % 64);
                    retained.count += 1;
                    retained.has_tombstones |= record.is_tombstone && !is_expired;
                    retained.earliest = retained.earliest.min(record.timestamp);
                }
                index += 1;
            }
            if is_done {
                return Ok(RetainedRecords { bytes: keys.scanned_bytes(), ..retained });
            }
            decompression.step(keys.scanned_bytes()).await;
        }
    }

    /// Rewrites the batch last passed to [`Self::classify`] with only its retained records. Returns `None` if
    /// the result would be too large for consumers or followers.
    pub(super) async fn rewrite(
        &self,
        header: &BatchHeader,
        batch: &[u8],
        horizon: Option<Timestamp>,
    ) -> Result<Option<(BatchHeader, Vec<u8>)>, BatchError> {
        let mut rewriter = Rewriter::new(batch, header, BATCH_BYTES_MAX, horizon.map(|at| at.0))?;
        // The producer may have compressed with a 128 MiB window, so recompression could turn 1 MB into 100
        // MB.
        let mut limit = (2 * header.size).clamp(REWRITTEN_BATCH_BYTES_MAX, BATCH_BYTES_MAX);
        // A replica that is being rebuilt receives the batch through its commit log. In a cluster, any log
        // may get a replica later.
        if self.rules.is_replicated || self.log.store.cleaner.config_lease.get().is_some() {
            limit = limit.min(self.log.store.commit.append_max().max(header.size));
        }
        let mut decompression = Decompression::new(&self.log, header);
        let mut index = 0;
        let mut is_retained = |_| {
            index += 1;
            self.retain_bits[(index - 1) / 64] >> ((index - 1) % 64) & 1 == 1
        };
        let (mut header, mut bytes) = loop {
            match rewriter.advance(COMPACTION_STEP_BYTES.count(), &mut is_retained)? {
                Some(new) => break new,
                None if rewriter.written_bytes() > limit => return Ok(None),
                None => decompression.step(rewriter.processed_bytes()).await,
            }
        };
        if bytes.len() > limit {
            return Ok(None);
        }
        header.crc = batch_crc(&bytes).await.value();
        bytes[..HEADER_LEN].copy_from_slice(&header.to_bytes());
        Ok(Some((header, bytes)))
    }
}
