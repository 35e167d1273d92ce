//! Reads chunks from the log, and follows the steps of the state machine through them.

use std::rc::Rc;

use broker_features::queue::reader::Reader;
use broker_filter::Filter;
use broker_queue::{BatchContent, Horizon, Queue, RecordInfo, Step};
use broker_shard::partition::Isolation;
use reactor::resource::ClientKey;
use tracing::warn;
use wire::kafka::ErrorCode;

use super::LogStore;
use super::chunk::{Chunk, Slot};
use crate::limits::{CHUNK_BYTES_MAX, CHUNK_BYTES_MIN, RECORDS_PER_STEP};
use crate::store::StoreError;

/// The client to which a read is charged, and the number of records that it is likely to use.
#[derive(Clone, Copy)]
pub(super) struct ReadHint {
    pub(super) client: ClientKey,
    pub(super) records: u64,
}

/// The result of one step of the state machine.
pub(super) enum Progress {
    /// The step names this record, which is ready.
    Found(Rc<Chunk>, Slot),
    /// Records were scanned, or offsets without a record were skipped.
    Advanced,
    /// The step needs the chunk with this offset.
    NeedsRead(i64),
    Done,
}

impl ReadHint {
    /// A read of the store's own, for as many records as possible.
    pub(super) const BULK: Self = Self { client: ClientKey::UNKNOWN, records: u64::MAX };

    /// Returns the hint for a read of the store's own.
    pub(super) fn own(records: u64) -> Self {
        Self { records, ..Self::BULK }
    }
}

impl LogStore {
    /// Follows the steps that `next_step` returns, until one names a record or there are no more.
    pub(super) async fn find(
        &self,
        mut hint: ReadHint,
        next_step: impl Fn(&Queue, Horizon) -> Step,
    ) -> Result<Option<(Rc<Chunk>, Slot)>, StoreError> {
        loop {
            self.check_open()?;
            self.follow_log_start();
            let step = next_step(&self.share.machine(), self.share.horizon());
            match self.follow(step) {
                Progress::Found(chunk, slot) => return Ok(Some((chunk, slot))),
                Progress::Done => return Ok(None),
                Progress::Advanced => reactor::yield_if_needed().await,
                Progress::NeedsRead(offset) => {
                    self.chunk_at(offset, hint).await?;
                    // If this chunk is not enough, the search may be long.
                    hint.records = u64::MAX;
                }
            }
        }
    }

    /// Takes one step, if that needs no read.
    pub(super) fn follow(&self, step: Step) -> Progress {
        let (Step::Scan(offset) | Step::Deliver(offset)) = step else { return Progress::Done };
        let Some(chunk) = self.cache.get(self.id, offset) else { return Progress::NeedsRead(offset) };
        let slots = chunk.slots_from(offset);
        match slots.first().copied() {
            _ if step == Step::Scan(offset) => {
                let end = slots.get(RECORDS_PER_STEP).map_or(chunk.offsets.end, |slot| slot.offset);
                let slots = &slots[..slots.len().min(RECORDS_PER_STEP)];
                self.share.update(|machine, _| scan(machine, offset, end, slots));
            }
            Some(slot) if slot.offset == offset => return Progress::Found(chunk, slot),
            next => {
                let end = next.map_or(chunk.offsets.end, |slot| slot.offset);
                self.share.update(|machine, _| machine.discard_head(offset..end));
                // The tally may have counted the records before compaction removed them.
                self.tally.borrow_mut().reset();
            }
        }
        Progress::Advanced
    }

    /// Returns a chunk that covers `offset`, which must be below the last stable offset.
    pub(super) async fn chunk_at(&self, offset: i64, hint: ReadHint) -> Result<Rc<Chunk>, StoreError> {
        if let Some(chunk) = self.cache.get(self.id, offset) {
            return Ok(chunk);
        }
        let _reading = self.reading.acquire(1).await;
        if let Some(chunk) = self.cache.get(self.id, offset) {
            return Ok(chunk);
        }
        let chunk = Rc::new(self.read(offset, hint).await?);
        self.check_open()?;
        self.record_bytes.set(chunk.record_bytes().unwrap_or(self.record_bytes.get()));
        self.cache.insert(self.id, Rc::clone(&chunk));
        Ok(chunk)
    }

    /// Frees the chunks that have no ready record and none that waits to be forwarded.
    pub(super) fn release_chunks(&self) {
        let machine = self.share.machine();
        let has_due = self.definition.borrow().is_delay_queue && machine.holder_count() > 0;
        if !machine.has_dead_letters() && !has_due {
            self.cache.remove_below(self.id, machine.first_ready_offset());
        }
    }

    async fn read(&self, offset: i64, hint: ReadHint) -> Result<Chunk, StoreError> {
        let (partition, queue) = (self.share.partition(), self.definition());
        let mut reader = Reader::new(partition, Isolation::Committed, hint.client);
        reader.filter = queue.settings.filter.as_deref().and_then(|filter| Filter::parse(filter).ok());
        let wanted_bytes = (hint.records as usize).saturating_mul(self.record_bytes.get().max(1));
        let mut next =
            match reader.batch_at(offset, wanted_bytes.clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX)).await {
                Err(ErrorCode::OffsetOutOfRange) if offset < partition.log_start_offset() => {
                    return Ok(Chunk::new(offset..partition.log_start_offset()));
                }
                // A read returns nothing while the broker has no file descriptors left.
                read => Some(read?.ok_or(StoreError::Unavailable)?),
            };
        let mut chunk = Chunk::new(offset..offset);
        chunk.buffer_bytes = reader.bytes_read;
        while let Some(read) = next {
            let end = read.offsets().end;
            if !read.is_deliverable {
                chunk.offsets.end = end;
            } else if let Err(cause) =
                async { chunk.push(&partition.decode(&read.batch).await?, &queue).await }.await
            {
                if self.context.shard.log_limiter.allows() {
                    let (partition, offset) = (partition.log.name(), chunk.offsets.end);
                    warn!(%partition, offset, %cause, "an AMQP queue is skipping malformed records");
                }
                chunk.offsets.end = end;
            }
            let has_room = !chunk.is_full() && chunk.buffer_bytes < reader.bytes_read + CHUNK_BYTES_MAX;
            next = reader.cached(end).filter(|_| has_room);
            reactor::yield_if_needed().await;
        }
        Ok(chunk)
    }
}

/// Scans the offsets from `from` up to `end`, whose records are `slots`.
fn scan(machine: &mut Queue, mut from: i64, end: i64, slots: &[Slot]) {
    if machine.needs_records() {
        let describe = |slot: &Slot| RecordInfo { offset: slot.offset, key: None, level: slot.level };
        let records: Vec<_> = slots.iter().map(describe).collect();
        machine.scan(from, from..end, BatchContent::Records(&records));
        return;
    }
    for run in slots.chunk_by(|slot, next| slot.offset + 1 == next.offset) {
        let offsets = run[0].offset..run[0].offset + run.len() as i64;
        machine.scan(std::mem::replace(&mut from, offsets.end), offsets, BatchContent::Opaque);
    }
    machine.scan(from, from..end, BatchContent::Nothing);
}
