//! Keeps decoded batches for a second or two: the unread part for the next pull, and all of it for lookups.
//!
//! A pull typically takes 32 messages and a retry takes one, while a batch can hold thousands. Reading and decompressing
//! the batch for each request would make its cost quadratic.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use broker_features::record_features::timers::records::StoredRecord;
use broker_filter::Filter;
use broker_ledger::{Budget, Charge, Owner};
use broker_server::context::Context;
use broker_shard::partition::{Leadership, Partition};
use bytes::Bytes;
use reactor::resource::Reservation;
use reactor::{Priority, YieldBudget};
use wire::kafka::ErrorCode;
use wire::kafka::record_batch::BatchHeader;
use wire::kafka::record_view::RecordView;

use crate::calls::Queue;
use crate::limits::{KEPT_BATCH_BYTES_MIN, KEPT_BATCHES_DIVISOR, REMAINDER_SWEEP_INTERVAL, STEPS_PER_YIELD};

/// The uncompressed records at the end of a batch.
pub(crate) struct Remainder {
    pub(crate) header: BatchHeader,
    pub(crate) records: Bytes,
    /// The leadership and the view's filter with which the batch was read.
    pub(crate) origin: (Leadership, Option<Filter>),
    /// The charge for the whole buffer of which `records` is a slice.
    pub(crate) _memory: Reservation,
}

/// A batch as it is stored, with its hidden records.
pub(crate) struct WholeBatch {
    header: BatchHeader,
    records: Bytes,
    /// The offset delta of each record, and its position in `records`.
    index: Vec<(i32, u32)>,
    leadership: Leadership,
    /// The serial number of its last use.
    used: Cell<u64>,
    /// Whether the batch is transactional, and its transaction is known to be committed.
    pub(crate) is_committed: Cell<bool>,
    memory: Option<Charge>,
}

impl WholeBatch {
    fn bytes(&self) -> usize {
        self.memory.as_ref().map_or(0, Charge::bytes)
    }

    /// Returns a copy of the record at `offset`, if there is one.
    pub(crate) fn record(&self, offset: i64) -> Option<StoredRecord> {
        let delta = i32::try_from(offset - self.header.base_offset).ok()?;
        let (_, position) = self.index[self.index.binary_search_by_key(&delta, |(delta, _)| *delta).ok()?];
        let record = RecordView::parse(&self.header, &self.records[position as usize..]).ok()?;
        Some(StoredRecord::new(&self.header, &record))
    }
}

/// The remainders of one shard.
#[derive(Default)]
pub(crate) struct Remainders {
    /// The key has the offset of the next pull, and a serial number, because consumers can be at the same offset.
    kept: RefCell<BTreeMap<(Queue, i64, u64), Remainder>>,
    /// The key has the batch's last offset. Its queue is never that of a view.
    whole: RefCell<BTreeMap<(Queue, i64), Rc<WholeBatch>>>,
    serial: Cell<u64>,
    is_sweeping: Cell<bool>,
}

impl Remainders {
    /// Removes and returns a remainder that starts at `offset`.
    pub(crate) fn take(&self, queue: Queue, offset: i64) -> Option<Remainder> {
        let mut kept = self.kept.borrow_mut();
        let key = *kept.range((queue, offset, 0)..(queue, offset, u64::MAX)).next()?.0;
        kept.remove(&key)
    }

    /// Keeps a remainder that starts at `offset`, for up to two sweep intervals.
    pub(crate) fn keep(self: &Rc<Self>, queue: Queue, offset: i64, remainder: Remainder) {
        self.kept.borrow_mut().insert((queue, offset, self.next_serial()), remainder);
        self.start_sweeping();
    }

    /// Returns the committed batch with `offset`, or the next one if the log has a gap there.
    ///
    /// # Errors
    /// Fails like a fetch.
    pub(crate) async fn batch_at(
        self: &Rc<Self>,
        context: &Context,
        partition: &Partition,
        offset: i64,
    ) -> Result<Rc<WholeBatch>, ErrorCode> {
        if let Some(batch) = self.find_whole(partition, offset) {
            return Ok(batch);
        }
        let leadership = partition.leadership();
        let batches = partition.read_raw(offset, 1).await?;
        // Consumers reject many messages of a batch at once, so another lookup may have decoded it by now.
        if let Some(batch) = self.find_whole(partition, offset) {
            return Ok(batch);
        }
        let stored = batches.first().ok_or(ErrorCode::OffsetNotAvailable)?;
        let decoded = partition.decode(stored).await.map_err(|_| ErrorCode::CorruptMessage)?;
        let (mut index, mut position, mut budget) = (Vec::new(), 0, YieldBudget::every(STEPS_PER_YIELD));
        for record in decoded.records() {
            let record = record.map_err(|_| ErrorCode::CorruptMessage)?;
            index.push((record.head.offset_delta, position as u32));
            position += record.encoded.len();
            budget.step().await;
        }
        let (pool, header) = (context.shard.ledger.pool(Budget::MessagingReadCache), decoded.header);
        let (bytes, share) =
            (position + index.capacity() * size_of::<(i32, u32)>(), pool.limit() / KEPT_BATCHES_DIVISOR);
        let memory = if bytes < KEPT_BATCH_BYTES_MIN {
            None
        } else {
            self.evict_down_to(share.saturating_sub(bytes));
            // Queues may have filled the pool, and evict their own records to make room.
            pool.try_charge(&Owner::BROKER, bytes)
                .or_else(|| (bytes <= share).then(|| pool.force_charge(&Owner::BROKER, bytes)))
        };
        let is_kept = memory.is_some();
        let batch = Rc::new(WholeBatch {
            header,
            // The copy releases the rest of the read.
            records: if is_kept { decoded.buffer().to_vec().into() } else { decoded.buffer().clone() },
            index,
            leadership,
            used: Cell::new(self.next_serial()),
            is_committed: Cell::new(false),
            memory,
        });
        if is_kept {
            self.whole
                .borrow_mut()
                .insert((partition.id.into(), header.next_offset() - 1), Rc::clone(&batch));
            self.start_sweeping();
        }
        Ok(batch)
    }

    /// Returns the kept batch with `offset`, and keeps it for longer.
    pub(crate) fn find_whole(&self, partition: &Partition, offset: i64) -> Option<Rc<WholeBatch>> {
        let (queue, whole) = (Queue::from(partition.id), self.whole.borrow());
        let (_, batch) = whole.range((queue, offset)..=(queue, i64::MAX)).next()?;
        (batch.header.base_offset <= offset && batch.leadership == partition.leadership()).then(|| {
            batch.used.set(self.next_serial());
            Rc::clone(batch)
        })
    }

    /// Drops the least recently used whole batches until the others have at most `bytes_max` bytes.
    fn evict_down_to(&self, bytes_max: usize) {
        let mut whole = self.whole.borrow_mut();
        let mut bytes: usize = whole.values().map(|batch| batch.bytes()).sum();
        while bytes > bytes_max
            && let Some(key) = whole.iter().min_by_key(|(_, batch)| batch.used.get()).map(|(key, _)| *key)
        {
            bytes -= whole.remove(&key).map_or(0, |batch| batch.bytes());
        }
    }

    fn next_serial(&self) -> u64 {
        self.serial.update(|serial| serial + 1);
        self.serial.get()
    }

    fn start_sweeping(self: &Rc<Self>) {
        if !self.is_sweeping.replace(true) {
            reactor::spawn(Priority::Background, "rocketmq-remainders", Rc::clone(self).sweep()).detach();
        }
    }

    async fn sweep(self: Rc<Self>) {
        while !self.kept.borrow().is_empty() || !self.whole.borrow().is_empty() {
            let expiring = self.serial.get();
            reactor::sleep(REMAINDER_SWEEP_INTERVAL).await;
            self.kept.borrow_mut().retain(|(.., serial), _| *serial > expiring);
            self.whole.borrow_mut().retain(|_, batch| batch.used.get() > expiring);
        }
        self.is_sweeping.set(false);
    }
}
