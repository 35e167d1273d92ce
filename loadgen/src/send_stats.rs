//! Producer statistics: totals, and exactly which records were acknowledged or aborted.

use std::collections::HashMap;
use std::ops::Range;

use reactor::Instant;

use crate::accumulator::Batch;
use crate::transaction::Outcome;

/// The totals of one sender, or of several after merging. Only `warmup_records` covers the warm-up.
#[derive(Clone, Debug, Default)]
pub(crate) struct SendStats {
    pub(crate) records: u64,
    pub(crate) warmup_records: u64,
    pub(crate) value_bytes: u64,
    /// Total size of the batches as stored in the log, after compression.
    pub(crate) batch_bytes: u64,
    pub(crate) batches: u64,
    pub(crate) requests: u64,
    /// Number of batches that were retried.
    pub(crate) retries: u64,
    pub(crate) last_ack: Option<Instant>,
    /// Records that were acknowledged and, if transactional, committed.
    pub(crate) acknowledged: RecordRanges,
    /// Records that were acknowledged in the open transaction.
    open: RecordRanges,
    /// Records of aborted transactions.
    pub(crate) aborted: RecordRanges,
}

/// Ascending, disjoint ranges of record numbers, by partition.
pub(crate) type RecordRanges = HashMap<i32, Vec<Range<u64>>>;

/// Whether a batch takes effect on acknowledgement or when its transaction commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Visibility {
    Immediate,
    OnCommit,
}

impl SendStats {
    pub(crate) fn new() -> Self {
        Self::default()
    }

    /// Returns the acknowledged records, including those of the warm-up.
    pub(crate) fn all_records(&self) -> u64 {
        self.warmup_records + self.records
    }

    pub(crate) fn add(&mut self, other: Self) {
        self.records += other.records;
        self.warmup_records += other.warmup_records;
        self.value_bytes += other.value_bytes;
        self.batch_bytes += other.batch_bytes;
        self.batches += other.batches;
        self.requests += other.requests;
        self.retries += other.retries;
        self.last_ack = self.last_ack.max(other.last_ack);
        self.acknowledged.extend(other.acknowledged);
        self.open.extend(other.open);
        // Several transactional producers may write to one partition.
        for (partition, ranges) in other.aborted {
            self.aborted.entry(partition).or_default().extend(ranges);
        }
    }

    /// Returns the number of records in aborted transactions.
    pub(crate) fn aborted_records(&self) -> u64 {
        self.aborted.values().flatten().map(|numbers| numbers.end - numbers.start).sum()
    }

    /// Moves the records of the open transaction to `acknowledged` or `aborted`.
    pub(crate) fn complete_transaction(&mut self, outcome: Outcome) {
        let destination = match outcome {
            Outcome::Committed => &mut self.acknowledged,
            Outcome::Aborted => &mut self.aborted,
        };
        for (partition, ranges) in self.open.drain() {
            for numbers in ranges {
                append(destination, partition, numbers);
            }
        }
    }

    /// Records an acknowledged batch of `partition`.
    pub(crate) fn acknowledge(
        &mut self,
        partition: i32,
        batch: &Batch,
        visibility: Visibility,
        now: Instant,
    ) {
        self.records += u64::from(batch.records);
        self.value_bytes += batch.value_bytes;
        self.batch_bytes += batch.bytes.len() as u64;
        self.batches += 1;
        self.last_ack = Some(now);
        let numbers = batch.first_number..batch.first_number + u64::from(batch.records);
        let ranges =
            if visibility == Visibility::Immediate { &mut self.acknowledged } else { &mut self.open };
        append(ranges, partition, numbers);
    }
}

fn append(ranges: &mut RecordRanges, partition: i32, numbers: Range<u64>) {
    let ranges = ranges.entry(partition).or_default();
    match ranges.last_mut() {
        Some(last) if last.end == numbers.start => last.end = numbers.end,
        _ => ranges.push(numbers),
    }
}
