//! Offset lookups for `ListOffsets`.

use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::resource::ClientKey;
use storage::types::{Offset, Timestamp};
use wire::kafka::ErrorCode;

use super::{Isolation, Partition};

/// A `ListOffsets` query for one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OffsetQuery {
    /// An offset that is known without reading records.
    Boundary(LogBoundary),
    /// The record with the largest timestamp.
    MaxTimestamp,
    /// The first record whose timestamp is at or after the given time, in milliseconds.
    AtOrAfter(i64),
}

/// An offset that `ListOffsets` selects with a special timestamp value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogBoundary {
    /// The high watermark, or the last stable offset for `read_committed`.
    Latest,
    /// The log start offset.
    Earliest,
    /// The first offset on the local disk (KIP-405).
    EarliestLocal,
    /// The last offset in object storage (KIP-1005).
    LatestTiered,
    /// The offset after the last one in object storage (KIP-1023).
    EarliestPendingUpload,
}

/// The result of an offset lookup. Fields that do not apply are -1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimestampAndOffset {
    /// The record's timestamp in milliseconds. Set only for queries by timestamp.
    pub timestamp: i64,
    /// The offset that was found.
    pub offset: i64,
    /// The leader epoch in which the record at `offset` was appended.
    pub leader_epoch: i32,
}

impl TimestampAndOffset {
    /// The result when no record matches.
    pub const NONE: TimestampAndOffset = TimestampAndOffset { timestamp: -1, offset: -1, leader_epoch: -1 };
}

impl Partition {
    /// Returns a boundary of the log as seen by consumers with the given isolation level.
    pub fn boundary(
        &self,
        boundary: LogBoundary,
        isolation: Isolation,
    ) -> Result<TimestampAndOffset, ErrorCode> {
        let tiered = || self.remote_pointer().filter(|pointer| !pointer.is_empty());
        match boundary {
            LogBoundary::Latest => {
                self.check_end_known().map(|()| self.result_at(self.visible_end(isolation).0))
            }
            LogBoundary::Earliest => Ok(self.result_at(self.log_start_offset())),
            LogBoundary::EarliestLocal => {
                Ok(self.result_at(self.log.start_offset().0.max(self.log_start_offset())))
            }
            LogBoundary::LatestTiered => {
                Ok(tiered().map_or(TimestampAndOffset::NONE, |pointer| TimestampAndOffset {
                    timestamp: -1,
                    offset: pointer.end - 1,
                    leader_epoch: pointer.last_epoch,
                }))
            }
            LogBoundary::EarliestPendingUpload => {
                Ok(tiered().map_or(TimestampAndOffset::NONE, |pointer| self.result_at(pointer.end)))
            }
        }
    }

    /// Runs one `ListOffsets` query on behalf of `reader`. Records at or above the high watermark are never
    /// returned.
    pub async fn lookup_offset(
        &self,
        query: OffsetQuery,
        isolation: Isolation,
        reader: ClientKey,
    ) -> Result<TimestampAndOffset, ErrorCode> {
        if matches!(
            query,
            OffsetQuery::Boundary(LogBoundary::Latest)
                | OffsetQuery::MaxTimestamp
                | OffsetQuery::AtOrAfter(_)
        ) {
            self.settle_early_acks().await?;
        }
        let bound = self.visible_end(isolation);
        let result = match query {
            OffsetQuery::Boundary(boundary) => return self.boundary(boundary, isolation),
            _ if self.check_end_known().is_err() => return Err(ErrorCode::OffsetNotAvailable),
            OffsetQuery::MaxTimestamp => self.log.on_behalf_of(reader).max_timestamp(bound).await,
            OffsetQuery::AtOrAfter(time) => {
                self.log.on_behalf_of(reader).offset_for_timestamp(Timestamp(time), bound).await
            }
        };
        let local = match result {
            Ok(Some(found)) => Ok(TimestampAndOffset {
                timestamp: found.timestamp.0,
                offset: found.offset.0,
                leader_epoch: found.epoch.0,
            }),
            Ok(None) => Ok(TimestampAndOffset::NONE),
            Err(error) => {
                if matches!(&error, storage::ReadError::Storage(cause) if cause.is_corruption()) {
                    self.record_corruption();
                }
                Err(self.handle_read_error(&error, self.log.start_offset().0))
            }
        }?;
        // The local part is searched first, so records that leave it in the meantime are found in the bucket.
        if self.is_remote(self.log_start_offset()) {
            return Box::pin(self.search_remote(query, local)).await;
        }
        // A deletion reaches the pointer shortly before the local log.
        let is_deleted =
            self.remote_pointer().is_some_and(|pointer| (0..pointer.start).contains(&local.offset));
        if is_deleted { Err(ErrorCode::OffsetNotAvailable) } else { Ok(local) }
    }

    /// Validates the offset of a `DeleteRecords` request, and replaces -1 by the high watermark.
    pub async fn resolve_deletion(&self, offset: i64) -> Result<i64, ErrorCode> {
        if !(0..=self.high_watermark()).contains(&offset) && self.settle_early_acks().await? > 0 {
            // Acknowledged records would appear after the deletion.
            self.check_end_known().map_err(|_| ErrorCode::LeaderNotAvailable)?;
            return Err(ErrorCode::RequestTimedOut);
        }
        // A newer leader may have a higher high watermark.
        if !(0..=self.high_watermark()).contains(&offset)
            && !is_injected(InjectedBug::DeleteWithoutLeadershipCheck)
            && !self.confirm_leadership(self.leadership().epoch).await
        {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        let high_watermark = self.high_watermark();
        let before = if offset == -1 { high_watermark } else { offset };
        if offset == -1 || before > high_watermark {
            self.check_end_known().map_err(|_| ErrorCode::LeaderNotAvailable)?;
        }
        if before < 0 || before > high_watermark {
            return Err(ErrorCode::OffsetOutOfRange);
        }
        // A backup may have committed offsets from before these records were consumed. The caller tries again later.
        if before > 0 && self.log.is_held() {
            return Err(ErrorCode::RequestTimedOut);
        }
        Ok(before)
    }

    /// Returns the leader epoch of the record at `offset`, or the current leader epoch at the log end. The epoch
    /// of a tiered record is -1 unless the record is cached.
    pub(super) fn epoch_at(&self, offset: i64) -> i32 {
        if self.is_remote(offset) {
            return self.remote_epoch_at(offset).unwrap_or(-1);
        }
        self.log.epoch_at(Offset(offset)).map_or(self.leadership().epoch.0, |epoch| epoch.0)
    }

    fn result_at(&self, offset: i64) -> TimestampAndOffset {
        TimestampAndOffset { timestamp: -1, offset, leader_epoch: self.epoch_at(offset) }
    }
}
