//! Frames of checkpoints as data format 1 had them. Read, never written.
//!
//! In version 2 segments had no generations, and a record nothing rare. In version 1 it also held all of its segments, always.

use rkyv::{Archive, Deserialize};

use super::log_record::{IndexRecord, LogRecord, SegmentName, SegmentRecord};
use crate::checkpoint::{Frame, Summary};

/// See [`Frame`].
#[derive(Archive, Deserialize)]
pub(crate) struct OldFrame<L> {
    logs: Vec<L>,
    removed: Vec<u64>,
    summary: Option<Summary>,
}

/// See [`LogRecord`].
#[derive(Archive, Deserialize)]
pub(crate) struct LogRecordV1 {
    id: u64,
    name: String,
    lsn_sequence: u64,
    lsn_entry: u32,
    start: i64,
    end: i64,
    segments: Vec<OldSegmentRecord>,
    epochs: Vec<u8>,
    producers: Option<Vec<u8>>,
    doomed: Vec<i64>,
}

/// See [`LogRecord`].
#[derive(Archive, Deserialize)]
pub(crate) struct LogRecordV2 {
    id: u64,
    name: String,
    lsn_sequence: u64,
    lsn_entry: u32,
    start: i64,
    end: i64,
    first: i64,
    kept_below: i64,
    segments: Vec<OldSegmentRecord>,
    epochs: Vec<u8>,
    producers: Option<Vec<u8>>,
    doomed: Vec<i64>,
}

/// See [`SegmentRecord`].
#[derive(Archive, Deserialize)]
struct OldSegmentRecord {
    base: i64,
    bytes: u64,
    next_offset: i64,
    first_timestamp: i64,
    largest_timestamp: i64,
    largest_offset: i64,
    safe: u64,
    allocated: u64,
    indexes: Option<IndexRecord>,
}

impl<L: Into<LogRecordV2>> From<OldFrame<L>> for Frame {
    fn from(frame: OldFrame<L>) -> Self {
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
            doomed,
        } = old;
        Self {
            id,
            name,
            lsn_sequence,
            lsn_entry,
            start,
            end,
            first: 0,
            kept_below: 0,
            segments,
            epochs,
            producers,
            doomed,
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
            first: old.first,
            kept_below: old.kept_below,
            segments: old.segments.into_iter().map(SegmentRecord::from).collect(),
            epochs: old.epochs,
            producers: old.producers,
            doomed: old.doomed.into_iter().map(|base| SegmentName { base, generation: 0 }).collect(),
            rare: None,
        }
    }
}

impl From<OldSegmentRecord> for SegmentRecord {
    fn from(old: OldSegmentRecord) -> Self {
        Self {
            base: old.base,
            generation: 0,
            bytes: old.bytes,
            next_offset: old.next_offset,
            first_timestamp: old.first_timestamp,
            largest_timestamp: old.largest_timestamp,
            largest_offset: old.largest_offset,
            safe: old.safe,
            allocated: old.allocated,
            indexes: old.indexes,
        }
    }
}
