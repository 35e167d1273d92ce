//! The records of [loss reports](crate::losses).

use rkyv::{Archive, Deserialize, Serialize};

/// A change to the loss reports.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum LossRecord {
    /// Adds a report.
    Report(LossReport),
    /// Counts this many reports without their details.
    Omit(u64),
    /// Removes all reports.
    Clear,
}

/// One replica's truncation of records that were, or may have been, acknowledged.
///
/// A report with `from == to` instead describes a timed election with `durability=async`. The winner's log on `node`
/// ended at that offset, and an unknown number of later records may have been acknowledged. There is no file.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct LossReport {
    /// The name of the topic, which may have been deleted since.
    pub topic: String,
    pub partition: i32,
    /// The node that truncated the records.
    pub node: i32,
    /// The first truncated offset.
    pub from: i64,
    /// The offset after the last truncated one.
    pub to: i64,
    /// How many of the offsets are known to have been committed.
    pub committed: u64,
    /// When the records were saved, in milliseconds since the Unix epoch.
    pub time_ms: i64,
    /// The path of the node's file with the records, preceded by the reason if it is incomplete.
    pub saved: String,
}

impl LossRecord {
    /// Returns the total length of the record's strings.
    pub fn text_bytes(&self) -> usize {
        match self {
            Self::Report(report) => report.topic.len() + report.saved.len(),
            Self::Omit(_) | Self::Clear => 0,
        }
    }
}
