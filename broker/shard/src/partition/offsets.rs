//! Offset lookups for `ListOffsets`.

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
    /// An offset that exists only with tiered storage, which is not supported.
    Tiered,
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
        match boundary {
            LogBoundary::Latest => {
                self.check_established().map(|()| self.result_at(self.visible_end(isolation).0))
            }
            LogBoundary::Earliest => Ok(self.result_at(self.log_start_offset())),
            LogBoundary::Tiered => Ok(TimestampAndOffset::NONE),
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
        let bound = self.visible_end(isolation);
        let result = match query {
            OffsetQuery::Boundary(boundary) => return self.boundary(boundary, isolation),
            _ if self.check_established().is_err() => return Err(ErrorCode::OffsetNotAvailable),
            OffsetQuery::MaxTimestamp => self.log.on_behalf_of(reader).max_timestamp(bound).await,
            OffsetQuery::AtOrAfter(time) => {
                self.log.on_behalf_of(reader).offset_for_timestamp(Timestamp(time), bound).await
            }
        };
        match result {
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
                Err(self.handle_read_error(&error, self.log_start_offset()))
            }
        }
    }

    /// Returns the leader epoch of the record at `offset`, or the current leader epoch at the log end.
    pub(super) fn epoch_at(&self, offset: i64) -> i32 {
        self.log.epoch_at(Offset(offset)).map_or(self.leadership().epoch.0, |epoch| epoch.0)
    }

    fn result_at(&self, offset: i64) -> TimestampAndOffset {
        TimestampAndOffset { timestamp: -1, offset, leader_epoch: self.epoch_at(offset) }
    }
}
