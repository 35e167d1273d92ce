//! The leader's side of POP: locks messages and encodes them, and finishes or changes their locks.

use std::rc::Rc;

use broker_features::Features;
use broker_features::queue::pop::{PopQueue, Receipt};
use broker_features::queue::{AcquireLimits, AcquiredRange, Commit, Delivery};
use broker_metrics::activity::Traffic;
use broker_server::context::Context;
use broker_shard::partition::Partition;
use reactor::YieldBudget;
use reactor::resource::ClientKey;
use wire::kafka::ErrorCode;
use wire::kafka::compression::Codec;
use wire::kafka::record_batch::{BatchHeader, Batches};
use wire::kafka::record_view::RecordViews;
use wire_rocketmq::limits::BODY_BYTES_MAX;
use wire_rocketmq::{add_reconsume_times, encode_stored, response_code};

use super::position::{Positions, Start};
use crate::calls::{Acknowledge, Acquire, Acquired, Calls, Cancel, ChangeLock, Locks, Selector, Watched};
use crate::limits::STEPS_PER_YIELD;
use crate::outcome::{Failure, Outcome};
use crate::read::Reads;
use crate::remainders::{Remainder, Remainders};
use crate::wake::Watches;

/// Serves POP calls for the queues that this shard leads.
pub(crate) struct PopLeader {
    context: Rc<Context>,
    positions: Rc<Positions>,
    watches: Rc<Watches>,
    remainders: Rc<Remainders>,
}

/// The acquired messages that have been encoded.
struct Page<'a> {
    call: &'a Acquire,
    /// The acquired offsets, without the ranges that are complete.
    acquired: &'a [AcquiredRange],
    /// The offset of the record at the position that [`Self::add`] has last returned.
    next: i64,
    count: u32,
    body: Vec<u8>,
    /// The offset and the body size of the first message that does not fit.
    overflow: Option<(i64, usize)>,
}

impl PopLeader {
    pub(crate) fn new(features: &Rc<Features>, group_calls: &Rc<Calls>, reads: &Reads) -> Self {
        let (watches, remainders) = (Rc::clone(&reads.watches), Rc::clone(&reads.remainders));
        Self {
            context: Rc::clone(&features.context),
            positions: Positions::start(features, group_calls),
            watches,
            remainders,
        }
    }

    /// Locks and returns the messages that are available now. If none remain, the gateway is woken for the next one.
    ///
    /// # Errors
    /// Fails with `MESSAGE_ILLEGAL` if the next message is too large for any client. It then stays locked.
    pub(crate) async fn acquire(&self, call: Acquire) -> Outcome<Acquired> {
        let start = if call.starts_at_first { Start::Earliest } else { Start::Latest };
        let queue = self.open(&call.locks, Some(start)).await?;
        let (receipt, client) = (Receipt(call.locks.receipt), ClientKey::from_bits(call.locks.key));
        let (filter, bytes_max) = (call.selector.to_filter()?, call.bytes_max as usize);
        let mut limits =
            AcquireLimits { records_max: call.count_max.into(), completes_batches: false, bytes_max, client };
        // The sizes of messages are known only once their batch is decoded. If they are too large, fewer are acquired.
        let (count, body, required_bytes) = loop {
            queue.subscribe(call.is_ordered, filter.clone());
            let delivery = queue.acquire(receipt, &call.client, call.invisible_ms, limits).await?;
            let Page { count, body, overflow, .. } = self.encode(&call, queue.partition(), &delivery).await?;
            match overflow {
                None => break (count, body, 0),
                Some((_, bytes)) if count == 0 && bytes <= BODY_BYTES_MAX => {
                    // The repeated call takes the records back from a queue that has moved.
                    if queue.is_closed() {
                        return Err(ErrorCode::NotLeaderOrFollower.into());
                    }
                    queue.cancel(receipt);
                    break (0, body, bytes as u32);
                }
                Some((offset, bytes)) if limits.records_max == 1 => {
                    return Err(too_large(&call, offset, bytes));
                }
                Some(_) => limits.records_max = u64::from(count).clamp(1, limits.records_max - 1),
            }
        };
        queue.partition().traffic.add(Traffic { bytes_out: body.len() as u64, ..Traffic::default() });
        let backlog = if queue.is_ready() { queue.ready_records().max(1) } else { 0 };
        if backlog == 0 {
            let watched = Watched { queue: call.locks.queue, pop_group: Some(call.locks.group) };
            self.watches.add_with(watched, call.wake, client, || async move { queue.ready().await });
        }
        Ok(Acquired { count, backlog, required_bytes, body: body.into_boxed_slice().into() })
    }

    /// Finishes messages, and returns once that is committed. Fails with `NO_MESSAGE` if a handle is stale.
    pub(crate) async fn acknowledge(&self, Acknowledge { locks, offsets }: Acknowledge) -> Outcome<()> {
        committed(self.open(&locks, None).await?.acknowledge(Receipt(locks.receipt), &offsets)).await
    }

    /// Like [`Self::acknowledge`], but passes the lock of a message to a new receipt.
    pub(crate) async fn change_lock(&self, call: ChangeLock) -> Outcome<()> {
        let (old, new) = (Receipt(call.locks.receipt), Receipt(call.new_receipt));
        let queue = self.open(&call.locks, None).await?;
        committed(queue.change_lock(call.offset, old, new, call.invisible_ms, call.counts)).await
    }

    /// Takes back messages that have not reached their consumer.
    pub(crate) async fn cancel(&self, Cancel(locks): Cancel) -> Outcome<()> {
        self.open(&locks, None).await?.cancel(Receipt(locks.receipt));
        Ok(())
    }

    async fn open(&self, locks: &Locks, start: Option<Start>) -> Outcome<PopQueue> {
        self.context.shard.partition_after_move(locks.queue.id()).await;
        self.positions.open(&locks.group, locks.queue, start, ClientKey::from_bits(locks.key)).await
    }

    /// Encodes the acquired records, up to the first one that does not fit.
    async fn encode<'a>(
        &self,
        call: &'a Acquire,
        partition: &Partition,
        delivery: &'a Delivery,
    ) -> Result<Page<'a>, ErrorCode> {
        let mut page =
            Page { call, acquired: &delivery.acquired, next: 0, count: 0, body: Vec::new(), overflow: None };
        let (queue, origin) = (call.locks.queue, (partition.leadership(), None));
        for batch in delivery.batches.iter().cloned().flat_map(Batches::new) {
            let batch = batch.map_err(|_| ErrorCode::CorruptMessage)?;
            let Some(first) = page.acquired.first().filter(|_| page.overflow.is_none()) else { break };
            let offset = first.offsets.start.max(batch.header.base_offset);
            // The queue has already trimmed an uncompressed batch, and a filtered one is of no use to other groups.
            let is_reusable = batch.header.codec() != Ok(Codec::None) && call.selector == Selector::All;
            let kept = is_reusable.then(|| self.remainders.take(queue, offset)).flatten();
            if let Some(mut remainder) =
                kept.filter(|it| it.origin == origin && it.header.crc == batch.header.crc)
            {
                if let Some(position) = page.add(&remainder.header, &remainder.records).await? {
                    remainder.records = remainder.records.slice(position..);
                    self.remainders.keep(queue, page.next, remainder);
                }
                continue;
            }
            let decoded = partition.decode(&batch).await.map_err(|_| ErrorCode::CorruptMessage)?;
            if let Some(position) = page.add(&decoded.header, decoded.buffer()).await?.filter(|_| is_reusable)
            {
                let (rest, key) = (&decoded.buffer()[position..], ClientKey::from_bits(call.locks.key));
                let bytes = rest.len() + size_of::<Remainder>();
                if let Some(memory) = self.context.shard.memory.responses().try_reserve(key, bytes) {
                    let (header, records, origin) = (decoded.header, rest.to_vec().into(), origin.clone());
                    self.remainders.keep(
                        queue,
                        page.next,
                        Remainder { header, records, origin, _memory: memory },
                    );
                }
            }
        }
        Ok(page)
    }
}

impl Page<'_> {
    /// Adds the acquired records of a batch. If the last one precedes the end of the batch, returns the position in
    /// `records` at which the next pop is likely to continue.
    async fn add(&mut self, header: &BatchHeader, records: &[u8]) -> Result<Option<usize>, ErrorCode> {
        let Acquire { locks, bytes_max, reserved_bytes, rendering, .. } = self.call;
        let (mut position, mut budget) = (0, YieldBudget::every(STEPS_PER_YIELD));
        for record in RecordViews::new(header, records) {
            let record = record.map_err(|_| ErrorCode::CorruptMessage)?;
            self.skip_ranges_before(record.offset);
            let Some(range) = self.acquired.first() else {
                self.next = record.offset;
                return Ok(Some(position));
            };
            if range.offsets.contains(&record.offset) {
                let (start, value_bytes) = (self.body.len(), record.value.map_or(0, <[u8]>::len));
                if start + value_bytes > *(if self.count == 0 { reserved_bytes } else { bytes_max }) as usize
                {
                    self.overflow = Some((record.offset, value_bytes));
                    return Ok(None);
                }
                encode_stored(&record, &rendering.placement(locks.queue), &mut self.body);
                add_reconsume_times(&mut self.body[start..], range.delivery_count.saturating_sub(1));
                self.count += 1;
            }
            position += record.encoded.len();
            budget.step().await;
        }
        self.skip_ranges_before(header.next_offset());
        Ok(None)
    }

    fn skip_ranges_before(&mut self, offset: i64) {
        self.acquired = &self.acquired[self.acquired.partition_point(|range| range.offsets.end <= offset)..];
    }
}

async fn committed(change: Result<Commit, ErrorCode>) -> Outcome<()> {
    match change {
        Ok(commit) => Ok(commit.wait().await?),
        Err(ErrorCode::InvalidRecordState) => Err(Failure::new(
            response_code::NO_MESSAGE,
            "the receipt handle is stale: its invisible time has ended or was changed",
        )),
        Err(error) => Err(error.into()),
    }
}

fn too_large(call: &Acquire, offset: i64, bytes: usize) -> Failure {
    let remark = format!(
        "the message at offset {offset} of queue {} has {bytes} bytes, but RocketMQ clients can receive at most \
         {BODY_BYTES_MAX}; reset the group's offset to skip it",
        call.locks.queue.index
    );
    Failure::new(response_code::MESSAGE_ILLEGAL, remark)
}
