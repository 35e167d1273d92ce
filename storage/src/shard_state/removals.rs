//! Counts the records that the store removes from each log without being asked.

use std::cell::RefCell;
use std::collections::BTreeMap;

use crate::types::LogId;

/// Why the store has removed records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Removal {
    /// The log was compacted by key.
    Compaction,
    /// A memory log exceeded its `retention.bytes`.
    Retention,
    /// All memory logs together exceeded the shard's limit.
    Eviction,
}

/// The counts that [`Store::take_removals`](crate::Store::take_removals) has not returned yet.
#[derive(Default)]
pub(crate) struct Removals(pub(crate) RefCell<BTreeMap<(LogId, Removal), u64>>);

impl Removals {
    pub(crate) fn add(&self, log: LogId, removal: Removal, records: u64) {
        *self.0.borrow_mut().entry((log, removal)).or_default() += records;
    }
}
