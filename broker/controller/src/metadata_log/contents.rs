//! The contents of a metadata log, as a whole and as a sequence of items.

use super::MetadataBatch;

/// What was read when the log was opened.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct LogContents {
    /// The snapshot, as batches that rebuild its state from an empty image.
    pub snapshot: Vec<MetadataBatch>,
    /// The image version of the snapshot: the number of batches that it replaces.
    pub snapshot_version: u64,
    /// The batches appended after the snapshot.
    pub batches: Vec<MetadataBatch>,
    /// The size of the torn last frame that was discarded, in bytes.
    pub torn_bytes: u64,
}

/// One part of a log's contents. They are read in the order of the variants.
#[derive(Debug)]
pub enum LogItem {
    /// A batch of the snapshot.
    Snapshot(MetadataBatch),
    /// The end of the snapshot, with its image version.
    SnapshotEnd(u64),
    /// A batch that was appended after the snapshot.
    Batch(MetadataBatch),
    /// A torn last frame of this many bytes, which is discarded.
    TornTail(u64),
}

impl LogContents {
    pub(crate) fn add(&mut self, item: LogItem) {
        match item {
            LogItem::Snapshot(batch) => self.snapshot.push(batch),
            LogItem::SnapshotEnd(version) => self.snapshot_version = version,
            LogItem::Batch(batch) => self.batches.push(batch),
            LogItem::TornTail(bytes) => self.torn_bytes = bytes,
        }
    }
}
