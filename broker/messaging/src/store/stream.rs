//! A stream: a partition that each consumer reads from its own offset.
//!
//! Settling a message does not remove it, and never causes a redelivery. Only retention removes messages. A holder
//! keeps the batches of its last read until it has received all of their messages.

mod options;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use broker_features::queue::reader::Reader;
use broker_filter::{Filter, JmsSelector};
use broker_metadata::messaging::queue::QueueDefinition;
use broker_metrics::activity::Traffic;
use broker_server::context::Context;
use broker_shard::PartitionId;
use broker_shard::batch_codec::DecodedBatch;
use broker_shard::partition::{Isolation, Leadership, OffsetQuery, Partition};
use bytes::Bytes;
use futures_util::future::{LocalBoxFuture, ready};
use reactor::resource::ClientKey;
use reactor::{Priority, Task};
use storage::Watch;
use wire::amqp::properties::Properties;
use wire::amqp::{Exception, ReplyCode, Table};
use wire::kafka::ErrorCode;
use wire::kafka::record_batch::BatchHeader;
use wire::kafka::record_view::RecordView;

use self::options::{OFFSET_NAME, Start, ValueFilter};
use super::selection::parse_selector;
use super::signal::ChangeSignal;
use super::{
    Depth, HolderId, Settlement, Store, StoreCounters, StoreError, StoreFuture, StoredMessage, TakeLimits,
    append,
};
use crate::limits::{
    STREAM_OPEN_POLL_INTERVAL, STREAM_OPEN_TIMEOUT, STREAM_PEEK_BYTES_MAX, STREAM_READ_BYTES,
    STREAM_RECORDS_PER_TAKE,
};
use crate::{Message, Messaging};

/// The number of batches without messages, such as transaction markers, that the search for the last one passes.
const LAST_BATCH_STEPS_MAX: usize = 16;

struct StreamStore {
    context: Rc<Context>,
    partition: Rc<Partition>,
    leadership: Leadership,
    queue: RefCell<Arc<QueueDefinition>>,
    /// The `x-filter` of a stream with `x-source`.
    filter: Option<Filter>,
    holders: RefCell<BTreeMap<HolderId, Holder>>,
    counters: RefCell<StoreCounters>,
    /// The end of the partition when the store was opened.
    opened_at: i64,
    /// The oldest offset that a holder had yet to finish and its timestamp, when they were last read.
    oldest: Cell<(i64, i64)>,
    signal: ChangeSignal,
    /// The task that reports new records, until the store is closed.
    watcher: Cell<Option<Task<()>>>,
    is_closed: Cell<bool>,
}

#[derive(Default)]
struct Holder {
    /// The offset of the next record to examine.
    next: i64,
    batches: VecDeque<UnreadBatch>,
    filter: Option<ValueFilter>,
    selector: Option<JmsSelector>,
    unsettled: BTreeSet<i64>,
}

/// A batch that a holder has not finished.
struct UnreadBatch {
    header: BatchHeader,
    /// The remaining records, uncompressed.
    records: Bytes,
}

pub(super) async fn open(
    messaging: &Rc<Messaging>,
    queue: Arc<QueueDefinition>,
    index: i32,
) -> Result<Rc<dyn Store>, StoreError> {
    let id = PartitionId { topic: queue.topic().ok_or(StoreError::Deleted)?, index };
    let partition = messaging.context.shard.partition(id).ok_or(StoreError::Unavailable)?;
    // At first, the end of a new leader may be below offsets that consumers have already received.
    partition.settle_early_acks().await?;
    let end_known = async {
        while partition.check_epoch(-1).is_ok() && partition.check_end_known().is_err() {
            reactor::sleep(STREAM_OPEN_POLL_INTERVAL).await;
        }
    };
    reactor::timeout(STREAM_OPEN_TIMEOUT, end_known).await.map_err(|_| StoreError::Unavailable)?;
    partition.check_epoch(-1)?;
    let filter = queue.settings.filter.as_deref().map(Filter::parse).transpose();
    let watch = Watch::new(1);
    partition.watch(&watch, 0);
    let store = Rc::new(StreamStore {
        context: Rc::clone(&messaging.context),
        leadership: partition.leadership(),
        opened_at: partition.bounds().last_stable.0,
        partition,
        filter: filter.map_err(|_| ErrorCode::InvalidConfig)?,
        queue: RefCell::new(queue),
        holders: RefCell::default(),
        counters: RefCell::default(),
        oldest: Cell::new((-1, -1)),
        signal: ChangeSignal::default(),
        watcher: Cell::new(None),
        is_closed: Cell::new(false),
    });
    store.watcher.set(Some(reactor::spawn(
        Priority::Latency,
        "stream",
        report_growth(Rc::downgrade(&store), watch),
    )));
    Ok(store)
}

async fn report_growth(store: Weak<StreamStore>, watch: Watch) {
    loop {
        watch.grown().await;
        let Some(store) = store.upgrade() else { return };
        store.signal.raise();
    }
}

impl StreamStore {
    /// Returns the offsets that consumers can read.
    fn readable(&self) -> Range<i64> {
        let start = self.partition.log_start_offset();
        start..self.partition.bounds().last_stable.0.max(start)
    }

    fn check_open(&self) -> Result<(), StoreError> {
        if self.is_closed() { Err(StoreError::Unavailable) } else { Ok(()) }
    }

    async fn resolve(&self, start: Start) -> Result<i64, ErrorCode> {
        let (Range { start: first, end }, client) = (self.readable(), ClientKey::current());
        Ok(match start {
            Start::Offset(offset) => offset.clamp(first, end),
            Start::Time(time_ms) => {
                let query = OffsetQuery::AtOrAfter(time_ms.max(0));
                let found = self.partition.lookup_offset(query, Isolation::Committed, client).await?.offset;
                if found < 0 { end } else { found }
            }
            Start::LastBatch => {
                let (mut reader, mut offset) =
                    (Reader::new(&self.partition, Isolation::Committed, client), end);
                for _ in 0..LAST_BATCH_STEPS_MAX {
                    if offset <= first {
                        break;
                    }
                    let Some(read) = reader.batch_at(offset - 1, 1).await? else { break };
                    offset = read.offsets().start.min(offset - 1);
                    if read.is_deliverable {
                        break;
                    }
                }
                offset
            }
        })
    }

    /// Reads and decompresses the next batches from `offset` on, or from the start of the log if that is later.
    async fn read(&self, offset: i64, client: ClientKey) -> Result<VecDeque<UnreadBatch>, StoreError> {
        let mut reader = Reader::new(&self.partition, Isolation::Committed, client);
        reader.filter.clone_from(&self.filter);
        let (mut batches, mut bytes, readable) = (VecDeque::new(), 0, self.readable());
        let offset = offset.max(readable.start);
        if offset >= readable.end || !self.partition.wait_briefly_for_download(offset).await? {
            return Ok(batches);
        }
        let mut next = match reader.batch_at(offset, STREAM_READ_BYTES).await {
            // Retention has passed the offset during the read.
            Err(ErrorCode::OffsetOutOfRange) => return Ok(batches),
            read => Some(read?.ok_or(StoreError::Unavailable)?),
        };
        while let Some(read) = next.filter(|_| bytes < STREAM_READ_BYTES) {
            let mut records = Bytes::new();
            if read.is_deliverable {
                let decoded = DecodedBatch::new(&self.context.shard.store, &read.batch).await;
                records = decoded.map_err(|_| ErrorCode::CorruptMessage)?.buffer().clone();
            }
            bytes += records.len();
            batches.push_back(UnreadBatch { header: read.batch.header, records });
            next = reader.cached(read.offsets().end);
        }
        self.check_open().map(|()| batches)
    }
}

impl Holder {
    /// Converts the next records of the batches that were read.
    fn take(&mut self, queue: &QueueDefinition, messages_max: u32, bytes_max: usize) -> Vec<StoredMessage> {
        let (mut messages, mut bytes, mut scratch) = (Vec::new(), 0, Vec::new());
        let selector = self.selector.as_ref();
        for _ in 0..selector.map_or(STREAM_RECORDS_PER_TAKE, |it| it.scale_step(STREAM_RECORDS_PER_TAKE)) {
            let Some(batch) = self.batches.front_mut() else { break };
            if let Ok(record) = RecordView::parse(&batch.header, &batch.records) {
                if record.offset >= self.next {
                    let mut message = Message::from_record(&record, &batch.records, queue);
                    if self.filter.as_ref().is_none_or(|filter| filter.matches(&message))
                        && self.selector.as_ref().is_none_or(|it| it.selects(&message.properties()))
                    {
                        bytes += message.bytes();
                        if messages.len() >= messages_max as usize
                            || (bytes > bytes_max && !messages.is_empty())
                        {
                            break;
                        }
                        set_offset_header(&mut message, record.offset, &mut scratch);
                        messages.push(StoredMessage {
                            offset: record.offset,
                            is_redelivered: false,
                            message,
                        });
                    }
                    self.next = record.offset + 1;
                }
                let record_bytes = record.encoded.len();
                bytes::Buf::advance(&mut batch.records, record_bytes);
                if !batch.records.is_empty() {
                    continue;
                }
            }
            self.next = self.next.max(batch.header.next_offset());
            self.batches.pop_front();
        }
        messages
    }
}

/// Sets the header `x-stream-offset`. Unless the message has one already, this does not decode the other headers.
fn set_offset_header(message: &mut Message, offset: i64, headers: &mut Vec<u8>) {
    let properties = message.properties();
    if properties.header(OFFSET_NAME).is_some() {
        return message.edit_headers(|headers| headers.set(OFFSET_NAME, offset));
    }
    let entry: [&[u8]; 4] = [&[OFFSET_NAME.len() as u8], OFFSET_NAME.as_bytes(), b"l", &offset.to_be_bytes()];
    headers.clear();
    headers.extend_from_slice(properties.headers.unwrap_or_default());
    headers.extend(entry.into_iter().flatten());
    let mut encoded = Vec::with_capacity(message.properties.len() + 32);
    Properties { headers: Some(headers), ..properties }.encode(&mut encoded);
    message.properties = encoded.into();
}

impl Store for StreamStore {
    fn partition(&self) -> Option<&Partition> {
        Some(&self.partition)
    }

    fn append(&self, batch: Bytes, client: ClientKey, may_ack_early: bool) -> StoreFuture<'_, ()> {
        Box::pin(async move {
            self.check_open()?;
            append::append_to_partition(&self.context, &self.partition, batch, client, may_ack_early)
                .await
                .map(drop)
        })
    }

    fn add_holder<'a>(
        &'a self,
        holder: HolderId,
        arguments: &'a Table,
    ) -> LocalBoxFuture<'a, Result<(), Exception>> {
        Box::pin(async move {
            let queue = Arc::clone(&self.queue.borrow());
            let start = Start::parse(arguments, &queue, reactor::wall_clock_ms())?;
            let selector = parse_selector(arguments)?.map(|(_, selector)| selector);
            let next = self.resolve(start).await.map_err(|code| {
                let reason =
                    format!("cannot read stream '{}' in vhost '{}': {code:?}", queue.name, queue.vhost);
                ReplyCode::InternalError.because(reason)
            })?;
            let filter = ValueFilter::parse(arguments);
            self.holders.borrow_mut().insert(holder, Holder { next, filter, selector, ..Holder::default() });
            self.signal.raise();
            Ok(())
        })
    }

    fn position(&self, holder: HolderId) -> Option<i64> {
        self.holders.borrow().get(&holder).map(|holder| holder.next)
    }

    fn unread(&self, holder: HolderId) -> Option<u64> {
        let Range { start, end } = self.readable();
        self.position(holder).map(|next| end.abs_diff(next.clamp(start, end)))
    }

    fn remove_holder(&self, holder: HolderId) {
        self.holders.borrow_mut().remove(&holder);
    }

    fn has_messages(&self, holder: HolderId) -> bool {
        let Range { start, end } = self.readable();
        !self.is_closed()
            && self.holders.borrow().get(&holder).is_some_and(|holder| holder.next.max(start) < end)
    }

    fn take(&self, id: HolderId, limits: TakeLimits) -> StoreFuture<'_, Vec<StoredMessage>> {
        Box::pin(async move {
            // A filter can skip many records without a result, and the caller then calls again at once.
            reactor::yield_if_needed().await;
            self.check_open()?;
            let unread = self.holders.borrow().get(&id).filter(|it| it.batches.is_empty()).map(|it| it.next);
            if let Some(next) = unread {
                let batches = self.read(next, limits.client).await?;
                if let Some(holder) = self.holders.borrow_mut().get_mut(&id).filter(|it| it.next == next) {
                    holder.batches = batches;
                }
            }
            let mut holders = self.holders.borrow_mut();
            let Some(holder) = holders.get_mut(&id) else { return Ok(Vec::new()) };
            let messages = holder.take(&self.queue.borrow(), limits.messages_max, limits.bytes_max);
            holder.unsettled.extend(messages.iter().map(|message| message.offset));
            self.counters.borrow_mut().delivered += messages.len() as u64;
            let bytes_out = messages.iter().map(|stored| stored.message.bytes() as u64).sum();
            self.partition.traffic.add(Traffic { bytes_out, ..Traffic::default() });
            Ok(messages)
        })
    }

    fn settle(&self, holder: HolderId, offsets: Range<i64>, settlement: Settlement) {
        let mut holders = self.holders.borrow_mut();
        let Some(holder) = holders.get_mut(&holder).filter(|_| !offsets.is_empty()) else { return };
        while let Some(&offset) = holder.unsettled.range(offsets.clone()).next() {
            holder.unsettled.remove(&offset);
            match settlement {
                Settlement::Acknowledge => self.counters.borrow_mut().acknowledged += 1,
                Settlement::Undelivered if offset < holder.next => {
                    holder.next = offset;
                    holder.batches.clear();
                    self.signal.raise();
                }
                _ => {}
            }
        }
    }

    fn set_has_demand(&self, _has_demand: bool) {}

    fn commit(&self) -> StoreFuture<'_, ()> {
        Box::pin(ready(Ok(())))
    }

    fn changed(&self) -> LocalBoxFuture<'_, ()> {
        self.signal.raised()
    }

    fn purge(&self) -> StoreFuture<'_, u64> {
        Box::pin(ready(Err(ErrorCode::InvalidRequest.into())))
    }

    fn peek(&self, count: u32) -> StoreFuture<'_, Vec<StoredMessage>> {
        Box::pin(async move {
            let (mut cursor, mut messages, mut bytes) = (Holder::default(), Vec::new(), 0);
            while messages.len() < count as usize && bytes < STREAM_PEEK_BYTES_MAX {
                if cursor.batches.is_empty() {
                    cursor.batches = self.read(cursor.next, ClientKey::current()).await?;
                }
                if cursor.batches.is_empty() {
                    break;
                }
                let more =
                    cursor.take(&self.queue.borrow(), count - messages.len() as u32, STREAM_READ_BYTES);
                bytes += more.iter().map(|stored| stored.message.bytes()).sum::<usize>();
                messages.extend(more);
                reactor::yield_if_needed().await;
            }
            Ok(messages)
        })
    }

    fn depth(&self) -> Depth {
        let Range { start, end } = self.readable();
        Depth {
            ready: (end - start) as u64,
            in_backoff: 0,
            unacknowledged: self.holders.borrow().values().map(|holder| holder.unsettled.len() as u64).sum(),
            dead_letters_waiting: 0,
            bytes: self.partition.log.size_bytes(),
        }
    }

    fn oldest_age_ms(&self) -> LocalBoxFuture<'_, u64> {
        Box::pin(async {
            let first_unfinished = |holder: &Holder| holder.unsettled.first().copied().unwrap_or(holder.next);
            let offset = self.holders.borrow().values().map(first_unfinished).min();
            let Range { start, end } = self.readable();
            let Some(offset) = offset.map(|it| it.max(start)).filter(|it| *it < end) else { return 0 };
            if self.oldest.get().0 != offset {
                let mut reader = Reader::new(&self.partition, Isolation::Committed, ClientKey::UNKNOWN);
                let Ok(Some(read)) = reader.batch_at(offset, 0).await else { return 0 };
                self.oldest.set((offset, read.batch.header.max_timestamp));
            }
            let timestamp_ms = self.oldest.get().1;
            if timestamp_ms < 0 { 0 } else { (reactor::wall_clock_ms() - timestamp_ms).max(0) as u64 }
        })
    }

    fn counters(&self) -> StoreCounters {
        let published = (self.readable().end - self.opened_at).max(0) as u64;
        StoreCounters { published, ..*self.counters.borrow() }
    }

    fn set_definition(&self, queue: Arc<QueueDefinition>) {
        self.queue.replace(queue);
    }

    fn is_closed(&self) -> bool {
        self.is_closed.get() || self.partition.leadership() != self.leadership
    }

    fn close(&self) {
        self.is_closed.set(true);
        self.holders.take();
        if let Some(watcher) = self.watcher.take() {
            watcher.cancel();
        }
        self.signal.raise();
    }
}
