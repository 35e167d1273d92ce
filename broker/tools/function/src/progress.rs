//! The progress of a function in one source partition, which is stored as a committed offset and its metadata.
//!
//! The metadata is a JSON object with `to`, `dead_letter_topic`, `processed`, `written`, `dead_letters` and `error`. It
//! is committed in the same transaction as the output, so its counts are exact. `corelane function list` and `describe`
//! display the metadata, but processing does not depend on it. Resetting the group's offsets clears it.

use serde_json::{Value, json};
use wire::kafka::txn_offset_commit::TxnOffsetCommitRequestPartition;

use crate::args::RunArgs;

/// The position in a partition, and the record counts up to it.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Progress {
    /// The next offset to process.
    pub(crate) offset: i64,
    pub(crate) processed: u64,
    pub(crate) written: u64,
    pub(crate) dead_letters: u64,
}

impl Progress {
    pub(crate) fn parse(offset: i64, metadata: &str) -> Self {
        let metadata: Value = serde_json::from_str(metadata).unwrap_or_default();
        let count = |name: &str| metadata[name].as_u64().unwrap_or(0);
        Self {
            offset,
            processed: count("processed"),
            written: count("written"),
            dead_letters: count("dead_letters"),
        }
    }

    /// Returns the offset to commit. `error` is the reason why the function stops at that offset, if it does.
    pub(crate) fn to_commit(
        self,
        args: &RunArgs,
        partition: i32,
        error: Option<&str>,
    ) -> TxnOffsetCommitRequestPartition {
        let metadata = json!({
            "to": args.to,
            "dead_letter_topic": args.dead_letter,
            "processed": self.processed,
            "written": self.written,
            "dead_letters": self.dead_letters,
            "error": error,
        });
        TxnOffsetCommitRequestPartition {
            partition_index: partition,
            committed_offset: self.offset,
            committed_metadata: Some(metadata.to_string().into()),
            ..Default::default()
        }
    }
}
