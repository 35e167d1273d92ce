//! Records the acknowledgements that clients received, and checks reads against them.
//!
//! Every record has a number. A transaction writes records with the same number to each partition.

use std::collections::{BTreeMap, BTreeSet};

pub(crate) const TOPIC: &str = "orders";
pub(crate) const PARTITIONS: usize = 2;

/// The numbers of the records that a consumer has received from each partition, by offset.
pub(crate) type Dump = [BTreeMap<i64, u64>; PARTITIONS];

#[derive(Clone, Default)]
pub(crate) struct Ledger {
    pub(crate) partitions: [PartitionHistory; PARTITIONS],
    pub(crate) transactions: BTreeMap<u64, Outcome>,
    last_number: u64,
    pub(crate) running_clients: usize,
    pub(crate) is_draining: bool,
    pub(crate) last_error: String,
}

#[derive(Clone, Default)]
pub(crate) struct PartitionHistory {
    /// The records that were acknowledged or read, by offset.
    pub(crate) records: BTreeMap<i64, u64>,
    /// The highest offset that a `DeleteRecords` request has named.
    pub(crate) deleted_below: i64,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Outcome {
    /// The transaction is open or aborted.
    Uncommitted,
    /// The producer has asked for a commit, but has no response.
    Unknown,
    Committed,
}

impl Ledger {
    pub(crate) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Notes a record, and asserts that its offset never had another one.
    pub(crate) fn record(&mut self, partition: usize, offset: i64, number: u64) {
        let known = *self.partitions[partition].records.entry(offset).or_insert(number);
        assert_eq!(known, number, "offset {offset} of partition {partition} has changed");
    }

    /// Returns the offset after the last known record of each partition.
    pub(crate) fn ends(&self) -> [i64; PARTITIONS] {
        self.partitions
            .each_ref()
            .map(|history| history.records.keys().next_back().map_or(0, |last| last + 1))
    }

    /// Asserts that a dump has every committed record that no client has deleted.
    pub(crate) fn assert_complete(&self, dump: &Dump) {
        for (partition, history) in self.partitions.iter().enumerate() {
            for (offset, number) in history.records.range(history.deleted_below..) {
                if self.transactions.get(number).is_none_or(|outcome| *outcome == Outcome::Committed) {
                    let found = dump[partition].get(offset);
                    assert_eq!(found, Some(number), "offset {offset} of partition {partition} was lost");
                }
            }
        }
    }

    pub(crate) fn assert_not_aborted(&self, number: u64) {
        let is_uncommitted = self.transactions.get(&number) == Some(&Outcome::Uncommitted);
        assert!(!is_uncommitted, "transaction {number} is visible, but was not committed");
    }

    /// Asserts that a dump from offset 0 has only committed transactions, and each of them in both partitions.
    pub(crate) fn assert_atomic(&self, dump: &Dump) {
        let [first, second] = dump.each_ref().map(|records| {
            records.values().filter(|number| self.transactions.contains_key(number)).collect::<BTreeSet<_>>()
        });
        let partial: Vec<_> = first.symmetric_difference(&second).collect();
        assert!(partial.is_empty(), "the transactions {partial:?} are in only one partition");
        assert!(!first.is_empty(), "the run has committed no transaction");
        for number in first {
            self.assert_not_aborted(*number);
        }
    }
}
