//! Determines the [`RecordState`] of a record from its mark, the partition's timers and its transactions.

use std::ops::Range;
use std::rc::Rc;

use broker_shard::partition::Partition;
use bytes::Bytes;
use storage::ReadError;
use storage::types::Offset;
use wire::kafka::ErrorCode;
use wire::kafka::hidden::{Decision, Mark, origin_offset};
use wire::kafka::query_records::{QueriedHeader, QueriedRecord, QueryScope, RecordState, TimerSummary};

use crate::Features;
use crate::record_features::timers::records::StoredRecord;
use crate::record_features::timers::{ReplicaTimers, Status, TimerState};

/// Reads the states of a partition's records. They reflect at least everything that was committed when the reader was
/// created, so a client sees the effect of its own commands.
pub(super) struct StateReader<'a> {
    partition: &'a Partition,
    timers: Option<Rc<ReplicaTimers>>,
    high_watermark: i64,
    /// The base offset of the transactional batch that was examined last, and the state of its records.
    last_batch: Option<(i64, RecordState)>,
}

impl<'a> StateReader<'a> {
    pub(super) fn new(features: &Features, partition: &'a Partition) -> Self {
        let (timers, high_watermark) = (features.timers.get(partition.id), partition.high_watermark());
        Self { partition, timers, high_watermark, last_batch: None }
    }

    /// Returns a record with its state.
    pub(super) async fn describe(&mut self, stored: &StoredRecord) -> Result<QueriedRecord, ErrorCode> {
        let (record, mark) = (stored.view(), stored.mark());
        let header = |(key, value): (&[u8], Option<&[u8]>)| QueriedHeader {
            key: Bytes::copy_from_slice(key),
            value: value.map(Bytes::copy_from_slice),
        };
        let mut described = QueriedRecord {
            offset: record.offset,
            timestamp: record.timestamp,
            key: record.key.map(Bytes::copy_from_slice),
            value: record.value.map(Bytes::copy_from_slice),
            headers: record.headers().map(header).collect(),
            state: self.state(stored).await?.code(),
            ..QueriedRecord::default()
        };
        match mark {
            None => described.related_offset = origin_offset(&stored.header, &record).unwrap_or(-1),
            Some(Mark::Delayed { due_ms }) => {
                described.due_ms = due_ms;
                if stored.first_offset != stored.offset {
                    described.related_offset = stored.first_offset;
                }
            }
            Some(Mark::Half { appended_ms }) => described.appended_ms = appended_ms,
            Some(
                Mark::Command { target: offset, .. }
                | Mark::Duplicate { original: offset }
                | Mark::Parking { target: offset }
                | Mark::Parked { target: offset },
            ) => {
                described.related_offset = offset;
            }
        }
        if mark.is_some() {
            // The last header is the mark itself.
            described.headers.pop();
        }
        Ok(described)
    }

    /// Returns the offset at which the record with `first_offset` can be read, unless it is deleted.
    pub(super) async fn locate(&self, first_offset: i64) -> Result<i64, ErrorCode> {
        if first_offset >= self.partition.log_start_offset() {
            return Ok(first_offset);
        }
        let timers = self.replayed_timers().await?;
        Ok(timers.map_or(first_offset, |timers| timers.with_state(|state| state.locate(first_offset))))
    }

    /// Returns the lowest first offset of a record that can be read.
    pub(super) async fn lowest_first_offset(&self) -> Result<i64, ErrorCode> {
        let timers = self.replayed_timers().await?;
        let relocated = timers.and_then(|timers| timers.with_state(TimerState::oldest_relocated));
        Ok(relocated.unwrap_or(i64::MAX).min(self.partition.log_start_offset()))
    }

    /// Returns the first `count` of `offsets` that have an undecided half message or, in any other scope, a pending
    /// delayed record.
    pub(super) async fn unresolved(
        &self,
        scope: QueryScope,
        offsets: Range<i64>,
        count: usize,
    ) -> Result<Vec<i64>, ErrorCode> {
        let next = if scope == QueryScope::Undecided {
            TimerState::next_undecided
        } else {
            TimerState::next_delayed
        };
        let (mut found, mut from) = (Vec::new(), offsets.start);
        while found.len() < count
            && let Some(timers) = self.replayed_timers().await?
            && let Some(offset) =
                timers.with_state(|state| next(state, from)).filter(|next| *next < offsets.end)
        {
            found.push(offset);
            from = offset + 1;
            reactor::yield_if_needed().await;
        }
        Ok(found)
    }

    pub(super) async fn summary(&self) -> Result<TimerSummary, ErrorCode> {
        let timers = self.replayed_timers().await?;
        let stats = timers.map(ReplicaTimers::stats).unwrap_or_default();
        let offsets =
            |state: &TimerState| (state.oldest_unresolved(), state.produced_end(stats.replayed_offset));
        let (oldest_unresolved, produced_end_offset) =
            timers.map_or((None, self.high_watermark), |timers| timers.with_state(offsets));
        Ok(TimerSummary {
            pending: stats.pending as i64,
            undecided: stats.undecided as i64,
            next_due_ms: stats.next_due_ms.unwrap_or(-1),
            lag_ms: stats.lag_ms as i64,
            pinned_bytes: self.partition.log.pinned_bytes() as i64,
            oldest_unresolved_offset: oldest_unresolved.unwrap_or(-1),
            produced_end_offset,
        })
    }

    pub(super) async fn state(&mut self, stored: &StoredRecord) -> Result<RecordState, ErrorCode> {
        Ok(match stored.mark() {
            None if stored.header.attributes.is_control() => RecordState::Marker,
            None => self.transaction_state(stored).await?,
            Some(Mark::Duplicate { .. }) => RecordState::Duplicate,
            Some(Mark::Command { decision: Decision::Cancel, .. }) => RecordState::CancelCommand,
            Some(Mark::Command { decision: Decision::Commit, .. }) => RecordState::CommitCommand,
            Some(Mark::Command { decision: Decision::Rollback, .. }) => RecordState::RollbackCommand,
            Some(Mark::Command { decision: Decision::Abandon, .. }) => RecordState::AbandonCommand,
            Some(Mark::Parking { .. } | Mark::Parked { .. }) => RecordState::ParkCommand,
            Some(mark @ (Mark::Delayed { .. } | Mark::Half { .. })) => {
                let timers = self.replayed_timers().await?.ok_or(ErrorCode::OffsetNotAvailable)?;
                let inspect = |state: &TimerState| {
                    (state.status(stored.first_offset), state.is_in_open_transaction(stored.first_offset))
                };
                match timers.with_state(inspect) {
                    (Status::Delayed, true) => RecordState::InOpenTransaction,
                    (Status::Delayed, false) => RecordState::Delayed,
                    (Status::Undecided, _) => RecordState::Undecided,
                    (Status::Abandoned, _) => RecordState::Abandoned,
                    (Status::Committed, _) => RecordState::Committed,
                    (Status::Parked, _) => RecordState::Parked,
                    (Status::Other, _) => RecordState::Delivered,
                    (Status::Canceled, _) if matches!(mark, Mark::Half { .. }) => RecordState::RolledBack,
                    (Status::Canceled, _) => match self.transaction_state(stored).await? {
                        RecordState::Aborted => RecordState::Aborted,
                        _ => RecordState::Canceled,
                    },
                }
            }
        })
    }

    /// Returns the state that a record has if it is not hidden. As for a `read_committed` consumer, the outcome of a
    /// transaction is known only below the last stable offset.
    async fn transaction_state(&mut self, stored: &StoredRecord) -> Result<RecordState, ErrorCode> {
        let (log, StoredRecord { header, offset, .. }) = (&self.partition.log, stored);
        if !header.attributes.is_transactional() {
            return Ok(RecordState::Visible);
        }
        if *offset >= log.last_stable_offset().0 {
            return Ok(RecordState::InOpenTransaction);
        }
        if let Some((_, state)) =
            self.last_batch.filter(|(base_offset, _)| *base_offset == header.base_offset)
        {
            return Ok(state);
        }
        if self.partition.is_remote(*offset) {
            let is_aborted = self.partition.is_remote_record_aborted(header.producer_id, *offset).await?;
            return Ok(if is_aborted { RecordState::Aborted } else { RecordState::Visible });
        }
        let (_, aborted) = log.read_committed(Offset(*offset), 1).await.map_err(|error| match error {
            ReadError::Gone => ErrorCode::NotLeaderOrFollower,
            // The retry starts at the new log start offset.
            ReadError::OffsetOutOfRange { .. } => ErrorCode::OffsetNotAvailable,
            ReadError::Storage(_) => ErrorCode::KafkaStorageError,
        })?;
        let is_aborted = aborted.iter().any(|transaction| {
            transaction.producer_id == header.producer_id
                && (transaction.first_offset..transaction.marker_offset).contains(offset)
        });
        let state = if is_aborted { RecordState::Aborted } else { RecordState::Visible };
        self.last_batch = Some((header.base_offset, state));
        Ok(state)
    }

    /// Returns the partition's timers, if it has any. They are current until the next await.
    async fn replayed_timers(&self) -> Result<Option<&ReplicaTimers>, ErrorCode> {
        match &self.timers {
            Some(timers) => timers.wait_replayed(self.high_watermark).await?,
            None if self.partition.log.flagged_offsets().is_some() => {
                return Err(ErrorCode::OffsetNotAvailable);
            }
            None => {}
        }
        Ok(self.timers.as_deref())
    }
}
