//! Tracks the open and aborted transactions of one log (KIP-98), and from them the last stable offset. This
//! module does no I/O.
//!
//! The state is derived from the batches in log order, in the same way on leaders, on followers and during
//! recovery. A checkpoint stores it as of the log end offset. A marker can be truncated until it is below the
//! high watermark, so its transaction is remembered until then. Recent aborted transactions are kept in
//! memory, and older ones in [files](crate::segments::aborted_file).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use reactor::injected_bugs::{InjectedBug, is_injected};
use rkyv::rancor::Failure;
use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize};
use wire::kafka::marker::TransactionResult;
use wire::kafka::record_batch::BatchHeader;

use super::LogCore;
use crate::producer_state::ProducerBatch;
use crate::types::{Offset, ProducerEpoch, ProducerId};

/// The role of a batch in its producer's transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransactionRole {
    Records,
    Marker(TransactionResult),
}

/// A transaction that has records in a log but no marker yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenTransaction {
    /// The offset of the transaction's first record.
    pub first_offset: Offset,
    /// The producer epoch of the transaction.
    pub epoch: ProducerEpoch,
}

/// A transaction that has both records and a marker in a log. The fields match an entry of Kafka's
/// `.txnindex`.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompletedTransaction {
    /// The producer id.
    pub producer_id: i64,
    /// The offset of the transaction's first record.
    pub first_offset: i64,
    /// The offset of the transaction's marker.
    pub marker_offset: i64,
    /// The last stable offset before the marker: neither this transaction nor any that completes later starts
    /// below it.
    pub last_stable_offset: i64,
}

/// Describes a file of aborted transactions.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AbortedFile {
    /// The number in the file's name.
    pub(crate) number: u64,
    pub(crate) count: u32,
    pub(crate) crc: u32,
    /// The lowest first offset of the transactions in the file.
    pub(crate) first_offset: i64,
    /// Only the entries with a marker below this offset are valid.
    pub(crate) end_offset: i64,
}

/// The transaction state of a log that has had at least one transaction.
#[derive(Archive, Serialize, Deserialize, Debug, Default, PartialEq)]
pub(crate) struct Transactions {
    /// The first offset and producer epoch of each open transaction, by producer id.
    open: BTreeMap<i64, (i64, i16)>,
    first_offsets: BTreeSet<i64>,
    /// Completed transactions and their epochs, in marker order. It includes at least those whose marker is
    /// at or above the high watermark.
    completed: VecDeque<(CompletedTransaction, i16)>,
    /// The aborted transactions that are newer than those in `files`, in marker order.
    pub(crate) aborted: VecDeque<CompletedTransaction>,
    pub(crate) files: Vec<AbortedFile>,
    pub(crate) next_file: u64,
    /// The numbers of the files to unlink after the next checkpoint.
    pub(crate) pending_deletion: Vec<u64>,
}

impl TransactionRole {
    /// Returns the role of a batch, or `None` if it is not transactional. For a marker, `bytes` must be the
    /// whole batch.
    pub(crate) fn from_batch(header: &BatchHeader, bytes: &Bytes) -> Option<Self> {
        if header.attributes.is_control() {
            return TransactionResult::from_marker(header, bytes).map(Self::Marker);
        }
        header.attributes.is_transactional().then_some(Self::Records)
    }
}

impl Transactions {
    pub(crate) fn open(&self, id: ProducerId) -> Option<OpenTransaction> {
        self.open.get(&id.0).map(|(first, epoch)| OpenTransaction {
            first_offset: Offset(*first),
            epoch: ProducerEpoch(*epoch),
        })
    }

    pub(crate) fn next_open(&self, after: Option<ProducerId>) -> Option<ProducerId> {
        let from = after.map_or(Some(0), |id| id.0.checked_add(1))?;
        self.open.range(from..).next().map(|(id, _)| ProducerId(*id))
    }

    fn begin(&mut self, producer: i64, first: i64, epoch: i16) {
        self.open.entry(producer).or_insert_with(|| {
            self.first_offsets.insert(first);
            (first, epoch)
        });
    }

    fn complete(&mut self, producer: i64, marker: i64, outcome: TransactionResult) {
        let Some((first, epoch)) = self.open.remove(&producer) else { return };
        let ended = CompletedTransaction {
            producer_id: producer,
            first_offset: first,
            marker_offset: marker,
            last_stable_offset: self.first_offsets.first().copied().unwrap_or(first),
        };
        self.first_offsets.remove(&first);
        self.completed.push_back((ended, epoch));
        if outcome == TransactionResult::Abort {
            self.aborted.push_back(ended);
        }
    }

    fn first_uncommitted(&self, committed: Offset) -> usize {
        self.completed.partition_point(|(ended, _)| ended.marker_offset < committed.0)
    }

    /// Rolls back to offset `to`. The result is exact at or above the high watermark. Below it, transactions
    /// whose marker is removed stay completed.
    pub(super) fn truncate(&mut self, to: Offset) {
        self.open.retain(|_, (first, _)| *first < to.0);
        self.first_offsets.split_off(&to.0);
        for (ended, epoch) in self.completed.split_off(self.first_uncommitted(to)) {
            if ended.first_offset < to.0 && !is_injected(InjectedBug::TruncatedMarkerEndsTransaction) {
                self.begin(ended.producer_id, ended.first_offset, epoch);
            }
        }
        self.aborted.truncate(self.aborted.partition_point(|aborted| aborted.marker_offset < to.0));
        for file in self.files.iter_mut().rev().take_while(|file| file.end_offset > to.0) {
            file.end_offset = to.0;
        }
    }

    /// Drops the aborted transactions whose marker is below `offset`. Returns whether there were any.
    pub(crate) fn drop_aborted_below(&mut self, offset: Offset) -> bool {
        let entries = self.aborted.partition_point(|aborted| aborted.marker_offset < offset.0);
        let files = self.files.partition_point(|file| file.end_offset <= offset.0);
        self.aborted.drain(..entries);
        self.pending_deletion.extend(self.files.drain(..files).map(|file| file.number));
        entries + files > 0
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let Ok(bytes) = rkyv::to_bytes::<Failure>(self) else {
            unreachable!("serializing integers to memory cannot fail")
        };
        bytes.into_vec()
    }

    /// Decodes the state. Returns `None` if it is invalid for a log that ends at `end`.
    pub(crate) fn decode(bytes: &[u8], end: Offset) -> Option<Self> {
        let mut aligned = AlignedVec::<16>::with_capacity(bytes.len());
        aligned.extend_from_slice(bytes);
        let transactions: Self = rkyv::from_bytes::<_, Failure>(&aligned).ok()?;
        let ended = || transactions.completed.iter().map(|(ended, _)| ended);
        let is_valid = transactions.first_offsets
            == transactions.open.values().map(|(first, _)| *first).collect()
            && transactions.first_offsets.iter().all(|first| (0..end.0).contains(first))
            && ended().chain(&transactions.aborted).all(|txn| {
                [0, txn.last_stable_offset, txn.first_offset, txn.marker_offset, end.0].is_sorted()
            })
            && ended().is_sorted_by_key(|txn| txn.marker_offset)
            && transactions.aborted.iter().is_sorted_by_key(|txn| txn.marker_offset)
            && transactions.files.is_sorted_by_key(|file| file.end_offset);
        is_valid.then_some(transactions)
    }
}

impl LogCore {
    /// Updates the transaction state for a batch at the log end offset.
    pub(super) fn apply_transactional(&mut self, batch: &ProducerBatch, role: TransactionRole) {
        let transactions = self.transactions.get_or_insert_default();
        match role {
            TransactionRole::Records => transactions.begin(batch.id.0, self.end.0, batch.epoch.0),
            TransactionRole::Marker(outcome) => transactions.complete(batch.id.0, self.end.0, outcome),
        }
    }

    /// Drops the completed transactions whose marker can no longer be truncated. Must not be called during
    /// replay, because a log with one replica now may have been replicated then.
    pub(crate) fn prune_completed_transactions(&mut self) {
        let committed = self.committed();
        if let Some(transactions) = &mut self.transactions {
            transactions.completed.drain(..transactions.first_uncommitted(committed));
            transactions.completed.shrink_to(4 * (transactions.completed.len() + 1));
        }
    }

    /// Returns the last stable offset. Every transaction that starts below it has a marker below the high
    /// watermark.
    pub(crate) fn last_stable(&self) -> Offset {
        let committed = self.committed();
        let Some(transactions) = &self.transactions else { return committed };
        let ending = transactions
            .completed
            .get(transactions.first_uncommitted(committed))
            .filter(|_| !is_injected(InjectedBug::StableAtStaging));
        let first = ending.map(|(ended, _)| &ended.last_stable_offset).or(transactions.first_offsets.first());
        first.map_or(committed, |first| Offset(*first).max(self.start).min(committed))
    }

    /// Returns the offset below which aborted transactions must not be reported.
    ///
    /// No aborted record remains below it, and compaction may have removed the markers. A consumer told of
    /// such a transaction would never see its marker, and would drop the producer's next transaction.
    pub(crate) fn aborted_from(&self) -> Offset {
        self.start.max(self.cleaned_up_to())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transactions_keep_their_format() {
        let ended =
            CompletedTransaction { producer_id: 1, first_offset: 3, marker_offset: 4, last_stable_offset: 2 };
        let transactions = Transactions {
            open: [(5, (6, 7))].into(),
            first_offsets: [6].into(),
            completed: [(ended, 8)].into(),
            aborted: [ended].into(),
            files: vec![AbortedFile { number: 9, count: 10, crc: 11, first_offset: 12, end_offset: 13 }],
            next_file: 14,
            pending_deletion: vec![15],
        };
        golden::assert_bytes!("transactions", [transactions.encode()]);
    }
}
