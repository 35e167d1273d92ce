//! What `ListOffsets` finds in a partition.

use storage::Origin;
use storage::types::{Offset, Timestamp};
use wire::kafka::ErrorCode;

use super::{Isolation, Partition};

/// What `ListOffsets` asks of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OffsetQuery {
    /// What is known without a look at records.
    Edge(Edge),
    /// The record with the largest timestamp.
    MaxTimestamp,
    /// The first record whose timestamp is this or later, in ms.
    AtOrAfter(i64),
}

/// A place that `ListOffsets` names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Edge {
    /// The high watermark.
    Latest,
    /// The log start offset.
    Earliest,
    /// A place that exists only with tiered storage.
    Nothing,
}

/// An offset and what belongs to it; -1 where there is none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Found {
    /// In ms, for queries by time.
    pub timestamp: i64,
    /// The offset.
    pub offset: i64,
    /// Epoch of the leader that appended the record there.
    pub leader_epoch: i32,
}

impl Found {
    /// No such record.
    pub const NOTHING: Found = Found { timestamp: -1, offset: -1, leader_epoch: -1 };
}

impl Partition {
    /// One edge of the log, as consumers see it.
    pub fn edge(&self, edge: Edge, isolation: Isolation) -> Result<Found, ErrorCode> {
        match edge {
            Edge::Latest => self.check_settled().map(|()| self.at(self.end_for(isolation).0)),
            Edge::Earliest => Ok(self.at(self.log_start_offset())),
            Edge::Nothing => Ok(Found::NOTHING),
        }
    }

    /// Answers one query of `ListOffsets`, in the turns of who asks; consumers see nothing at or above the high watermark.
    pub async fn find(
        &self,
        query: OffsetQuery,
        isolation: Isolation,
        reader: Origin,
    ) -> Result<Found, ErrorCode> {
        let bound = self.end_for(isolation);
        let by_time = match query {
            OffsetQuery::Edge(edge) => return self.edge(edge, isolation),
            _ if self.check_settled().is_err() => return Err(ErrorCode::OffsetNotAvailable),
            OffsetQuery::MaxTimestamp => self.log.on_behalf_of(reader).max_timestamp(bound).await,
            OffsetQuery::AtOrAfter(time) => {
                self.log.on_behalf_of(reader).offset_for_timestamp(Timestamp(time), bound).await
            }
        };
        match by_time {
            Ok(Some(found)) => Ok(Found {
                timestamp: found.timestamp.0,
                offset: found.offset.0,
                leader_epoch: found.epoch.0,
            }),
            Ok(None) => Ok(Found::NOTHING),
            Err(error) => {
                if matches!(&error, storage::ReadError::Storage(cause) if cause.is_damage()) {
                    self.note_damage();
                }
                Err(self.read_failed(&error, self.log_start_offset()))
            }
        }
    }

    /// The epoch of the record there, or of the leader for the end of the log.
    fn epoch_at(&self, offset: i64) -> i32 {
        self.log.epoch_at(Offset(offset)).map_or(self.leadership().epoch.0, |epoch| epoch.0)
    }

    fn at(&self, offset: i64) -> Found {
        Found { timestamp: -1, offset, leader_epoch: self.epoch_at(offset) }
    }
}
