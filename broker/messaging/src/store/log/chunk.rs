//! The records of one read, indexed by offset.
//!
//! A chunk hides the boundaries of batches. Taking one message from a large batch then costs no more than taking one
//! from a run of single-record batches.

use std::ops::Range;

use broker_metadata::messaging::queue::QueueDefinition;
use broker_shard::batch_codec::{DecodedBatch, RECORDS_PER_YIELD};
use bytes::Bytes;
use reactor::YieldBudget;
use wire::amqp::properties::Properties;
use wire::kafka::compression::Codec;
use wire::kafka::record_batch::{BatchError, BatchHeader};
use wire::kafka::record_view::RecordView;

use super::intents::STAGED_HEADER;
use crate::Message;
use crate::limits::CHUNK_RECORDS_MAX;
use crate::message::{EXPIRATION_HEADER, PRIORITY_HEADER, PROPERTIES_HEADER, group};

/// The deliverable records within a range of offsets. The other offsets of that range have no message.
pub(super) struct Chunk {
    pub(super) offsets: Range<i64>,
    slots: Vec<Slot>,
    /// The header and the uncompressed records of each batch.
    batches: Vec<(BatchHeader, Bytes)>,
    /// The size of the buffers that `batches` keeps alive.
    pub(super) buffer_bytes: usize,
}

/// The place of a record in its chunk, and the properties that decide about its delivery.
#[derive(Debug, Clone, Copy)]
pub(super) struct Slot {
    pub(super) offset: i64,
    pub(super) level: u8,
    /// The hash of its message group.
    pub(super) group: Option<u64>,
    pub(super) record_bytes: u32,
    pub(super) body_bytes: u32,
    timestamp_ms: i64,
    /// The record's own time to live, or `i64::MAX`.
    ttl_ms: i64,
    batch: u32,
    position: u32,
}

impl Chunk {
    /// Creates a chunk without records.
    pub(super) fn new(offsets: Range<i64>) -> Self {
        Self { offsets, slots: Vec::new(), batches: Vec::new(), buffer_bytes: 0 }
    }

    /// Extends the chunk by the next batch of the log, or by as much of it as fits.
    ///
    /// # Errors
    /// Fails if a record is malformed. The chunk then has the records before that one.
    pub(super) async fn push(
        &mut self,
        decoded: &DecodedBatch,
        queue: &QueueDefinition,
    ) -> Result<(), BatchError> {
        let (header, batch) = (decoded.header, self.batches.len() as u32);
        self.batches.push((header, decoded.buffer().clone()));
        if header.codec() != Ok(Codec::None) {
            self.buffer_bytes += decoded.records_bytes();
        }
        let (mut position, mut budget) = (0, YieldBudget::every(RECORDS_PER_YIELD));
        for record in decoded.records() {
            let record = record?;
            if self.is_full() {
                return Ok(());
            }
            if record.offset >= self.offsets.end {
                if !(queue.is_delay_queue
                    && record.headers().any(|(name, _)| name == STAGED_HEADER.as_bytes()))
                {
                    self.slots.push(Slot { batch, position, ..Slot::new(&record, queue) });
                }
                self.offsets.end = record.offset + 1;
            }
            position += record.encoded.len() as u32;
            budget.step().await;
        }
        self.offsets.end = header.next_offset();
        Ok(())
    }

    pub(super) fn is_full(&self) -> bool {
        self.slots.len() >= CHUNK_RECORDS_MAX
    }

    /// Returns the records from `offset` on.
    pub(super) fn slots_from(&self, offset: i64) -> &[Slot] {
        &self.slots[self.slots.partition_point(|slot| slot.offset < offset)..]
    }

    /// Returns the record at `offset`, if there is one.
    pub(super) fn slot(&self, offset: i64) -> Option<&Slot> {
        self.slots_from(offset).first().filter(|slot| slot.offset == offset)
    }

    /// Converts a record of this chunk to a message, whose parts are slices of the chunk's buffers.
    pub(super) fn message(&self, slot: &Slot, queue: &QueueDefinition) -> Message {
        let (header, buffer) = &self.batches[slot.batch as usize];
        let Ok(record) = RecordView::parse(header, &buffer[slot.position as usize..]) else {
            unreachable!("the record was parsed when its slot was created")
        };
        Message::from_record(&record, buffer, queue)
    }

    /// Returns the average size of the records, if there are any.
    pub(super) fn record_bytes(&self) -> Option<usize> {
        self.slots.iter().map(|slot| slot.record_bytes as usize).sum::<usize>().checked_div(self.slots.len())
    }

    pub(super) fn memory_bytes(&self) -> usize {
        size_of::<Self>()
            + self.buffer_bytes
            + self.slots.capacity() * size_of::<Slot>()
            + self.batches.capacity() * size_of::<(BatchHeader, Bytes)>()
    }
}

impl Slot {
    fn new(record: &RecordView<'_>, queue: &QueueDefinition) -> Self {
        let number = |value: Option<&[u8]>| std::str::from_utf8(value?).ok()?.trim().parse::<i64>().ok();
        let (mut priority, mut ttl_ms, mut hash) = (None, None, None);
        for (name, value) in record.headers() {
            if name == PRIORITY_HEADER.as_bytes() {
                priority = number(value);
            } else if name == EXPIRATION_HEADER.as_bytes() {
                ttl_ms = number(value).filter(|ttl_ms| *ttl_ms >= 0);
            } else if name == group::HASH_HEADER.as_bytes() {
                hash = number(value).map(i64::cast_unsigned);
            } else if hash.is_none() && group::is_id_header(name) && queue.rules().has_message_groups {
                // The record comes from a Kafka producer.
                hash = value.and_then(group::hash);
            }
        }
        let level = queue.level_of_record(priority, || {
            let (_, encoded) = record.headers().find(|(name, _)| *name == PROPERTIES_HEADER.as_bytes())?;
            Properties::parse(encoded?).ok()?.priority
        });
        Self {
            offset: record.offset,
            level,
            // In a dead-letter queue, one message that stays must not hold up the expiry or the redrive of others.
            group: hash.filter(|_| !queue.is_dead_letter_queue()),
            record_bytes: record.encoded.len() as u32,
            body_bytes: record.value.map_or(0, <[u8]>::len) as u32,
            timestamp_ms: record.timestamp,
            ttl_ms: ttl_ms.unwrap_or(i64::MAX),
            batch: 0,
            position: 0,
        }
    }

    /// Returns when the record expires, in milliseconds since the Unix epoch, or `i64::MAX` if it never does.
    pub(super) fn expiry_ms(&self, queue_ttl_ms: i64) -> i64 {
        match self.ttl_ms.min(queue_ttl_ms) {
            // The timestamp comes from another node's clock, which may be ahead.
            0 => 0,
            _ if self.timestamp_ms < 0 => i64::MAX,
            ttl_ms => self.timestamp_ms.saturating_add(ttl_ms),
        }
    }
}
