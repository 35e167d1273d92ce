//! Transactional reads: the last stable offset, and the open and aborted transactions of a log.

use std::ops::{ControlFlow, Range};

use crate::error::{ReadError, StorageError};
use crate::limits::ABORTED_PER_FILE_MAX;
use crate::log_state::Health;
use crate::log_state::transactions::{CompletedTransaction, OpenTransaction};
use crate::read::parts::LogRead;
use crate::segments::aborted_file;
use crate::shard_state::handle::Log;
use crate::types::{Offset, ProducerId};

/// A read returns about one aborted transaction per this many bytes, within [`ABORTED_PER_READ_BOUNDS`].
const READ_BYTES_PER_ABORTED: usize = 1 << 10;
const ABORTED_PER_READ_BOUNDS: (usize, usize) = (4, 1 << 10);

/// The aborted transactions that have records in a range of offsets.
#[derive(Debug, Default)]
pub(crate) struct AbortedTransactions {
    /// The transactions, in marker order.
    pub(crate) transactions: Vec<CompletedTransaction>,
    /// The list is complete for transactions that start below this offset.
    pub(crate) up_to: i64,
}

impl Log {
    /// Returns the last stable offset, which is between the log start offset and the high watermark. Every
    /// transaction that starts below it has a marker below the high watermark.
    pub fn last_stable_offset(&self) -> Offset {
        self.cell.core.borrow().last_stable()
    }

    /// Returns a producer's open transaction, as of the log end offset.
    pub fn open_transaction(&self, id: ProducerId) -> Option<OpenTransaction> {
        self.cell.core.borrow().transactions.as_ref()?.open(id)
    }

    /// Returns the open transaction with the lowest producer id above `after`.
    pub fn next_open_transaction(&self, after: Option<ProducerId>) -> Option<(ProducerId, OpenTransaction)> {
        let id = self.cell.core.borrow().transactions.as_ref()?.next_open(after)?;
        Some((id, self.open_transaction(id)?))
    }

    /// Returns whether the log has ever had a transaction. If so, [truncating](Self::truncate) below the high
    /// watermark does not restore the exact transaction state.
    pub fn has_had_transactions(&self) -> bool {
        self.cell.core.borrow().transactions.is_some()
    }

    /// Like [`Self::read`], but stops at the last stable offset and also returns the aborted transactions
    /// that overlap the data, and possibly some later ones. The read is shortened if there are very many.
    pub async fn read_committed(
        &self,
        from: Offset,
        max_bytes: usize,
    ) -> Result<(LogRead, Vec<CompletedTransaction>), ReadError> {
        let count =
            (max_bytes / READ_BYTES_PER_ABORTED).clamp(ABORTED_PER_READ_BOUNDS.0, ABORTED_PER_READ_BOUNDS.1);
        let (cleaned, stable) = (|| self.cell.core.borrow().cleaned_up_to(), self.last_stable_offset());
        loop {
            let before = cleaned();
            let AbortedTransactions { mut transactions, up_to } = self.aborted(from..stable, count).await?;
            // kafkajs expects them sorted by first offset.
            transactions.sort_unstable_by_key(|txn| txn.first_offset);
            let returned = transactions.partition_point(|txn| txn.first_offset <= from.0) + count;
            let up_to = transactions.get(returned).map_or(up_to, |next| next.first_offset.min(up_to));
            transactions.truncate(returned);
            let read = crate::read::reader::read(self, from, max_bytes, Offset(up_to)).await?;
            // Retry if compaction has advanced, since it may have removed some of the markers.
            if cleaned() == before {
                return Ok((LogRead { has_more: read.has_more || up_to < stable.0, ..read }, transactions));
            }
        }
    }

    /// Returns the aborted transactions with records in `range`, which must be below the last stable offset.
    /// After `count` transactions it shortens the range, but still includes those that overlap the last one.
    pub(crate) async fn aborted(
        &self,
        range: Range<Offset>,
        count: usize,
    ) -> Result<AbortedTransactions, StorageError> {
        let (mut found, mut at) =
            (AbortedTransactions { transactions: Vec::new(), up_to: range.end.0 }, range.start.0);
        loop {
            let file = {
                let core = self.cell.core.borrow();
                let Some(transactions) = &core.transactions else { return Ok(found) };
                at = at.max(core.aborted_from().0);
                let later =
                    &transactions.files[transactions.files.partition_point(|file| file.end_offset <= at)..];
                let file = later.iter().find(|file| file.first_offset < found.up_to).copied();
                if file.is_none() {
                    let later = transactions
                        .aborted
                        .range(transactions.aborted.partition_point(|txn| txn.marker_offset < at)..);
                    let is_last = later.len() <= ABORTED_PER_FILE_MAX;
                    if found.collect(later.take(ABORTED_PER_FILE_MAX), &mut at, count).is_break() || is_last {
                        return Ok(found);
                    }
                }
                file
            };
            if let Some(file) = file {
                let read = aborted_file::read(&self.dir(), file).await;
                let core = self.cell.core.borrow();
                if core.health == Health::Gone {
                    return Err(StorageError::Gone);
                }
                // If the file is no longer listed, a read error does not indicate a disk problem.
                if core.transactions.as_ref().is_some_and(|transactions| transactions.files.contains(&file)) {
                    if found.collect(read?.iter(), &mut at, count).is_break() {
                        return Ok(found);
                    }
                    at = file.end_offset;
                }
            }
            reactor::yield_if_needed().await;
        }
    }
}

impl AbortedTransactions {
    /// Collects from `next`, which is in marker order, starting at marker offset `at`. Breaks when no later
    /// transaction can overlap the range.
    fn collect<'a>(
        &mut self,
        next: impl Iterator<Item = &'a CompletedTransaction>,
        at: &mut i64,
        count: usize,
    ) -> ControlFlow<()> {
        let from = *at;
        for txn in next.skip_while(|txn| txn.marker_offset < from) {
            if txn.last_stable_offset >= self.up_to {
                return ControlFlow::Break(());
            }
            *at = txn.marker_offset + 1;
            if txn.first_offset < self.up_to {
                self.transactions.push(*txn);
            }
            if self.transactions.len() == count {
                self.up_to = self.up_to.min(*at);
            }
        }
        ControlFlow::Continue(())
    }
}
