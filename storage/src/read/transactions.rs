//! What a log tells of its transactions.

use std::ops::{ControlFlow, Range};

use crate::error::{ReadError, StorageError};
use crate::limits::ABORTED_A_FILE_MAX;
use crate::log_state::Health;
use crate::log_state::transactions::{EndedTransaction, OpenTransaction};
use crate::read::parts::Read;
use crate::segments::aborted_file;
use crate::shard_state::handle::Log;
use crate::types::{Offset, ProducerId};

/// Bytes of a read for which one aborted transaction is told, and how many these are at least and at most.
const BYTES_AN_ABORTED: usize = 1 << 10;
const ABORTED_TOLD: (usize, usize) = (4, 1 << 10);

/// The aborted transactions that have records from some offset on.
#[derive(Debug, Default)]
pub(crate) struct Aborted {
    /// By marker.
    pub(crate) all: Vec<EndedTransaction>,
    /// None is missing that begins below.
    pub(crate) up_to: i64,
}

impl Log {
    /// Below it no transaction is open, and the markers of all are committed. Between log start and high watermark.
    pub fn last_stable_offset(&self) -> Offset {
        self.cell.core.borrow().last_stable()
    }

    /// That of a producer, as of the log's end.
    pub fn open_transaction(&self, id: ProducerId) -> Option<OpenTransaction> {
        self.cell.core.borrow().transactions.as_ref()?.open(id)
    }

    /// The next producer that has one, by id.
    pub fn next_open_transaction(&self, after: Option<ProducerId>) -> Option<(ProducerId, OpenTransaction)> {
        let id = self.cell.core.borrow().transactions.as_ref()?.next_open(after)?;
        Some((id, self.open_transaction(id)?))
    }

    /// Whether it has ever had one. Then a [cut](Self::truncate) below the high watermark does not give its state as it was there.
    pub fn has_had_transactions(&self) -> bool {
        self.cell.core.borrow().transactions.is_some()
    }

    /// As [`Self::read`], below the last stable offset, with all aborted transactions of which it has records, and perhaps some later ones.
    /// It is shorter where these are very many.
    pub async fn read_committed(
        &self,
        from: Offset,
        max_bytes: usize,
    ) -> Result<(Read, Vec<EndedTransaction>), ReadError> {
        let count = (max_bytes / BYTES_AN_ABORTED).clamp(ABORTED_TOLD.0, ABORTED_TOLD.1);
        let (cleaned, stable) = (|| self.cell.core.borrow().cleaned_up_to(), self.last_stable_offset());
        loop {
            let before = cleaned();
            let Aborted { mut all, up_to } = self.aborted(from..stable, count).await?;
            // kafkajs takes them for sorted so.
            all.sort_unstable_by_key(|one| one.first);
            let told = all.partition_point(|one| one.first <= from.0) + count;
            let up_to = all.get(told).map_or(up_to, |next| next.first.min(up_to));
            all.truncate(told);
            let read = crate::read::reader::read(self, from, max_bytes, Offset(up_to)).await?;
            // Else markers of some may be gone by now.
            if cleaned() == before {
                return Ok((Read { more: read.more || up_to < stable.0, ..read }, all));
            }
        }
    }

    /// Those with records in a range below the last stable offset, or in its beginning: `count` of them, and those that were open beside the last.
    pub(crate) async fn aborted(&self, range: Range<Offset>, count: usize) -> Result<Aborted, StorageError> {
        let (mut found, mut at) = (Aborted { all: Vec::new(), up_to: range.end.0 }, range.start.0);
        loop {
            let filed = {
                let core = self.cell.core.borrow();
                let Some(all) = &core.transactions else { return Ok(found) };
                at = at.max(core.aborted_from().0);
                let later = &all.filed[all.filed.partition_point(|filed| filed.below <= at)..];
                let filed = later.iter().find(|filed| filed.first < found.up_to).copied();
                if filed.is_none() {
                    let later = all.aborted.range(all.aborted.partition_point(|one| one.marker < at)..);
                    let is_last = later.len() <= ABORTED_A_FILE_MAX;
                    if found.take(later.take(ABORTED_A_FILE_MAX), &mut at, count).is_break() || is_last {
                        return Ok(found);
                    }
                }
                filed
            };
            if let Some(filed) = filed {
                let read = aborted_file::read(&self.folder(), filed).await;
                let core = self.cell.core.borrow();
                if core.health == Health::Gone {
                    return Err(StorageError::Gone);
                }
                // Else a failure says nothing of the disk.
                if core.transactions.as_ref().is_some_and(|all| all.filed.contains(&filed)) {
                    if found.take(read?.iter(), &mut at, count).is_break() {
                        return Ok(found);
                    }
                    at = filed.below;
                }
            }
            reactor::give_way().await;
        }
    }
}

impl Aborted {
    /// Goes through the next by their markers, from `at` on; breaks when no later one can matter.
    fn take<'a>(
        &mut self,
        next: impl Iterator<Item = &'a EndedTransaction>,
        at: &mut i64,
        count: usize,
    ) -> ControlFlow<()> {
        let from = *at;
        for one in next.skip_while(|one| one.marker < from) {
            if one.stable >= self.up_to {
                return ControlFlow::Break(());
            }
            *at = one.marker + 1;
            if one.first < self.up_to {
                self.all.push(*one);
            }
            if self.all.len() == count {
                self.up_to = self.up_to.min(*at);
            }
        }
        ControlFlow::Continue(())
    }
}
