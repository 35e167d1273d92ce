//! Checkpoint frames of data format 1 (frame versions 1 and 2), which are read but no longer written.
//!
//! Frame version 2 has no segment generations and no optional log state. Version 1 additionally lists all
//! segments in every record.

use rkyv::{Archive, Deserialize};

use super::log_record::{IndexRecord, LogRecord, SegmentName, SegmentRecord};
use crate::checkpoint::{Frame, RingSummary};

/// A [`Frame`] with legacy log records.
#[derive(Archive, Deserialize)]
pub(crate) struct LegacyFrame<L> {
    logs: Vec<L>,
    removed: Vec<u64>,
    summary: Option<RingSummary>,
}

/// A [`LogRecord`] in frame version 1.
#[derive(Archive, Deserialize)]
pub(crate) struct LogRecordV1 {
    id: u64,
    name: String,
    lsn_sequence: u64,
    lsn_entry: u32,
    start: i64,
    end: i64,
    segments: Vec<LegacySegmentRecord>,
    epochs: Vec<u8>,
    producers: Option<Vec<u8>>,
    pending_deletion: Vec<i64>,
}

/// A [`LogRecord`] in frame version 2.
#[derive(Archive, Deserialize)]
pub(crate) struct LogRecordV2 {
    id: u64,
    name: String,
    lsn_sequence: u64,
    lsn_entry: u32,
    start: i64,
    end: i64,
    first_base: i64,
    inherited_below: i64,
    segments: Vec<LegacySegmentRecord>,
    epochs: Vec<u8>,
    producers: Option<Vec<u8>>,
    pending_deletion: Vec<i64>,
}

/// A [`SegmentRecord`] in frame versions 1 and 2.
#[derive(Archive, Deserialize)]
struct LegacySegmentRecord {
    base: i64,
    bytes: u64,
    next_offset: i64,
    first_timestamp: i64,
    largest_timestamp: i64,
    largest_offset: i64,
    synced: u64,
    allocated: u64,
    indexes: Option<IndexRecord>,
}

impl<L: Into<LogRecordV2>> From<LegacyFrame<L>> for Frame {
    fn from(frame: LegacyFrame<L>) -> Self {
        let logs = frame.logs.into_iter().map(|log| LogRecord::from(log.into())).collect();
        Frame { logs, removed: frame.removed, summary: frame.summary }
    }
}

impl From<LogRecordV1> for LogRecordV2 {
    fn from(old: LogRecordV1) -> Self {
        let LogRecordV1 {
            id,
            name,
            lsn_sequence,
            lsn_entry,
            start,
            end,
            segments,
            epochs,
            producers,
            pending_deletion,
        } = old;
        Self {
            id,
            name,
            lsn_sequence,
            lsn_entry,
            start,
            end,
            first_base: 0,
            inherited_below: 0,
            segments,
            epochs,
            producers,
            pending_deletion,
        }
    }
}

impl From<LogRecordV2> for LogRecord {
    fn from(old: LogRecordV2) -> Self {
        Self {
            id: old.id,
            name: old.name,
            lsn_sequence: old.lsn_sequence,
            lsn_entry: old.lsn_entry,
            start: old.start,
            end: old.end,
            first_base: old.first_base,
            inherited_below: old.inherited_below,
            segments: old.segments.into_iter().map(SegmentRecord::from).collect(),
            epochs: old.epochs,
            producers: old.producers,
            pending_deletion: old
                .pending_deletion
                .into_iter()
                .map(|base| SegmentName { base, generation: 0 })
                .collect(),
            extras: None,
        }
    }
}

impl From<LegacySegmentRecord> for SegmentRecord {
    fn from(old: LegacySegmentRecord) -> Self {
        Self {
            base: old.base,
            generation: 0,
            bytes: old.bytes,
            next_offset: old.next_offset,
            first_timestamp: old.first_timestamp,
            largest_timestamp: old.largest_timestamp,
            largest_offset: old.largest_offset,
            synced: old.synced,
            allocated: old.allocated,
            indexes: old.indexes,
        }
    }
}
