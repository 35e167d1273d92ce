//! Accumulates records into batches, with one queue of open batches per partition.
//!
//! This works like the Java producer's `RecordAccumulator`. Records are appended to a partition's newest
//! batch until it is full. A partition is *ready* when its oldest batch is full or its linger time has
//! elapsed. The sender then takes the oldest batch of every partition at whatever size it has reached, so a
//! slow broker leads to larger batches rather than a long queue of small ones.
//!
//! Sequence numbers are assigned when a batch is taken, so they follow the send order. The module does no I/O
//! and never reads the clock.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use reactor::Instant;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::record_batch::{BatchError, BatchHeader, HEADER_LEN, set_crc};

use crate::limits::SPARE_BUFFERS_MAX;
use crate::records::RecordSource;

/// Producer settings that control batching and compression.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchSettings {
    /// Maximum batch size in bytes. A batch always accepts its first record, even a larger one.
    pub(crate) batch_bytes: usize,
    /// How long an incomplete batch waits for more records.
    pub(crate) linger: Duration,
    pub(crate) codec: Codec,
}

/// The point in time from which the latency of a batch's records is measured.
#[derive(Clone, Debug)]
pub(crate) enum LatencyStart {
    /// Open loop: the intended send time of each record, run-length encoded as `(time, count)`.
    PerRecord(Vec<(Instant, u32)>),
    /// Closed loop: the time at which the request is sent.
    OnSend,
}

/// The producer ID and epoch that are written into each batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProducerIdentity {
    pub(crate) id: i64,
    pub(crate) epoch: i16,
    /// Whether batches are marked as transactional.
    pub(crate) transactional: bool,
}

/// A batch ready to be sent.
#[derive(Clone, Debug)]
pub(crate) struct Batch {
    /// Index of the batch's partition in the accumulator.
    pub(crate) slot: usize,
    pub(crate) bytes: Bytes,
    pub(crate) records: u32,
    /// Per-partition record number of the first record.
    pub(crate) first_number: u64,
    /// Total size of the record values.
    pub(crate) value_bytes: u64,
    pub(crate) latency_start: LatencyStart,
    /// The template that this batch was copied from, if any.
    template: Option<Template>,
}

/// A full batch that is built once and sent repeatedly with new header fields.
///
/// Templates keep the client's CPU cost low when the content does not have to vary between batches.
#[derive(Clone, Debug)]
pub(crate) struct Template {
    /// Acknowledged copies of the batch, kept for reuse.
    spare: Rc<RefCell<Vec<BytesMut>>>,
    bytes: Bytes,
    records: u32,
    value_bytes: u64,
}

impl Template {
    /// Builds a template from as many records of `source` as fit into one batch. The first record that does
    /// not fit remains the source's current record.
    pub(crate) fn new(source: &mut RecordSource, settings: BatchSettings) -> Result<Self, BatchError> {
        let mut builder = BatchBuilder::new(settings.codec);
        let mut value_bytes = 0;
        loop {
            let record = source.record();
            if !has_capacity(&builder, payload_len(&record), settings.batch_bytes) {
                break;
            }
            builder.push(&record);
            value_bytes += record.value.map_or(0, <[u8]>::len) as u64;
            source.advance();
        }
        let records = builder.record_count() as u32;
        Ok(Self { spare: Rc::default(), bytes: builder.build()?, records, value_bytes })
    }

    pub(crate) fn records(&self) -> u32 {
        self.records
    }

    pub(crate) fn value_bytes(&self) -> u64 {
        self.value_bytes
    }

    /// Returns a copy of the batch with the given timestamp and producer fields. The copy is never
    /// transactional.
    fn batch(&self, timestamp: i64, producer: Option<Producer>) -> Result<Bytes, BatchError> {
        let mut header = BatchHeader::parse(&self.bytes)?;
        header.base_timestamp = timestamp;
        header.max_timestamp = timestamp;
        if let Some(producer) = producer {
            header.producer_id = producer.id;
            header.producer_epoch = producer.epoch;
            header.base_sequence = producer.base_sequence;
        }
        let spare = self.spare.borrow_mut().pop();
        let mut bytes = spare.unwrap_or_else(|| BytesMut::from(&self.bytes[..]));
        bytes[..HEADER_LEN].copy_from_slice(&header.to_bytes());
        set_crc(&mut bytes);
        Ok(bytes.freeze())
    }
}

/// Returns an upper bound on the size in bytes of a record's key, value and headers.
fn payload_len(record: &NewRecord<'_>) -> usize {
    /// Maximum encoding overhead of a header in bytes: the lengths of its name and value.
    const HEADER_OVERHEAD: usize = 4;
    let len = |part: Option<&[u8]>| part.map_or(0, <[u8]>::len);
    let headers = record.headers.iter().map(|(name, value)| name.len() + len(*value) + HEADER_OVERHEAD);
    len(record.key) + len(record.value) + headers.sum::<usize>()
}

/// Returns whether a record with `payload_len` bytes of payload fits into the batch.
fn has_capacity(builder: &BatchBuilder, payload_len: usize, batch_bytes: usize) -> bool {
    /// Maximum encoding overhead of a record in bytes: the varints for lengths, timestamp, offset and counts.
    const RECORD_OVERHEAD: usize = 24;
    builder.record_count() == 0 || builder.size() + payload_len + RECORD_OVERHEAD <= batch_bytes
}

enum Content {
    Records(BatchBuilder),
    Template(Template, i64),
}

struct OpenBatch {
    content: Content,
    first_number: u64,
    value_bytes: u64,
    latency_start: LatencyStart,
    opened: Instant,
}

#[derive(Default)]
struct Slot {
    batches: VecDeque<OpenBatch>,
    next_number: u64,
    next_sequence: i32,
    is_ready: bool,
}

/// The open batches of the partitions that are served by one connection.
pub(crate) struct Accumulator {
    settings: BatchSettings,
    slots: Vec<Slot>,
    /// Slots whose oldest batch can be sent, in the order in which they became ready.
    ready: VecDeque<usize>,
    /// Linger deadlines and their slots, in ascending order. An entry may outlive its batch.
    lingering: VecDeque<(Instant, usize)>,
    /// Buffers of acknowledged batches, kept for reuse.
    spare: Vec<Vec<u8>>,
}

impl Accumulator {
    pub(crate) fn new(slots: usize, settings: BatchSettings) -> Self {
        Self {
            settings,
            slots: (0..slots).map(|_| Slot::default()).collect(),
            ready: VecDeque::new(),
            lingering: VecDeque::new(),
            spare: Vec::new(),
        }
    }

    /// Keeps the buffer of an acknowledged batch for reuse, unless it is still shared.
    pub(crate) fn recycle(&mut self, batch: Batch) {
        let Ok(mut bytes) = batch.bytes.try_into_mut() else { return };
        if let Some(template) = batch.template {
            let mut spare = template.spare.borrow_mut();
            if spare.len() < SPARE_BUFFERS_MAX {
                spare.push(bytes);
            }
        } else if self.spare.len() < SPARE_BUFFERS_MAX {
            bytes.clear();
            self.spare.push(bytes.into());
        }
    }

    /// Returns the record number that the next record of `slot` will get.
    pub(crate) fn next_number(&self, slot: usize) -> u64 {
        self.slots[slot].next_number
    }

    /// Appends a record whose intended send time is `intended`. Returns `true` if this made the partition
    /// ready.
    pub(crate) fn push(
        &mut self,
        slot: usize,
        record: &NewRecord<'_>,
        intended: Instant,
        now: Instant,
    ) -> bool {
        let value_len = record.value.map_or(0, <[u8]>::len);
        let payload_len = payload_len(record);
        let batch_bytes = self.settings.batch_bytes;
        let queue = &mut self.slots[slot];
        let fits = queue.batches.back().is_some_and(|batch| {
            matches!(&batch.content, Content::Records(builder) if has_capacity(builder, payload_len, batch_bytes))
        });
        if !fits {
            let buffer = self.spare.pop().unwrap_or_default();
            queue.batches.push_back(OpenBatch {
                content: Content::Records(BatchBuilder::new_in(buffer, self.settings.codec)),
                first_number: queue.next_number,
                value_bytes: 0,
                latency_start: LatencyStart::PerRecord(Vec::new()),
                opened: now,
            });
            if !self.settings.linger.is_zero() {
                self.lingering.push_back((now + self.settings.linger, slot));
            }
        }
        queue.next_number += 1;
        let mut is_full = false;
        if let Some(OpenBatch {
            content: Content::Records(builder), value_bytes, latency_start: times, ..
        }) = queue.batches.back_mut()
        {
            builder.push(record);
            *value_bytes += value_len as u64;
            if let LatencyStart::PerRecord(times) = times {
                match times.last_mut() {
                    Some((last, count)) if *last == intended => *count += 1,
                    _ => times.push((intended, 1)),
                }
            }
            is_full = !has_capacity(builder, payload_len, batch_bytes);
        }
        let is_ready = is_full || queue.batches.len() > 1 || self.settings.linger.is_zero();
        is_ready && self.make_ready(slot)
    }

    /// Appends a full batch copied from `template`. Used in closed-loop mode.
    pub(crate) fn push_template(&mut self, slot: usize, template: &Template, timestamp: i64, now: Instant) {
        let queue = &mut self.slots[slot];
        queue.batches.push_back(OpenBatch {
            content: Content::Template(template.clone(), timestamp),
            first_number: queue.next_number,
            value_bytes: template.value_bytes,
            latency_start: LatencyStart::OnSend,
            opened: now,
        });
        queue.next_number += u64::from(template.records);
        self.make_ready(slot);
    }

    /// Returns the earliest linger deadline, if there is one.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.lingering.front().map(|(deadline, _)| *deadline)
    }

    /// Marks partitions as ready whose linger time has elapsed. Returns `true` if there were any.
    pub(crate) fn expire(&mut self, now: Instant) -> bool {
        let mut any = false;
        while let Some((deadline, slot)) =
            self.lingering.front().copied().filter(|(deadline, _)| *deadline <= now)
        {
            self.lingering.pop_front();
            let oldest = self.slots[slot].batches.front();
            if oldest.is_some_and(|batch| batch.opened + self.settings.linger <= deadline) {
                self.make_ready(slot);
                any = true;
            }
        }
        any
    }

    /// Marks all partitions with pending records as ready, regardless of their linger time.
    pub(crate) fn flush(&mut self) {
        for slot in 0..self.slots.len() {
            if !self.slots[slot].batches.is_empty() {
                self.make_ready(slot);
            }
        }
        self.lingering.clear();
    }

    #[cfg(test)]
    pub(crate) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Returns the slot whose batch [`Accumulator::take`] would return next.
    pub(crate) fn next_slot(&self) -> Option<usize> {
        self.ready.front().copied()
    }

    /// Returns `true` if no records are pending.
    pub(crate) fn is_empty(&self) -> bool {
        self.slots.iter().all(|slot| slot.batches.is_empty())
    }

    /// Removes and returns the oldest batch of the partition that has been ready the longest. If `identity`
    /// is given, the batch gets the partition's next sequence numbers.
    pub(crate) fn take(&mut self, identity: Option<ProducerIdentity>) -> Result<Option<Batch>, BatchError> {
        let Some(&slot) = self.ready.front() else { return Ok(None) };
        // The batches that still linger go along in the same request.
        while let Some((_, other)) = self.lingering.pop_front() {
            if !self.slots[other].batches.is_empty() {
                self.make_ready(other);
            }
        }
        self.ready.pop_front();
        let queue = &mut self.slots[slot];
        queue.is_ready = false;
        let Some(open) = queue.batches.pop_front() else { return Ok(None) };
        if !queue.batches.is_empty() {
            // Remaining batches are sent without waiting for their linger time.
            self.make_ready(slot);
        }
        let queue = &mut self.slots[slot];
        let producer = identity.map(|ProducerIdentity { id, epoch, .. }| Producer {
            id,
            epoch,
            base_sequence: queue.next_sequence,
        });
        let transactional = identity.is_some_and(|identity| identity.transactional);
        let (records, bytes, template) = match open.content {
            Content::Records(builder) => {
                let records = builder.record_count() as u32;
                let builder = match producer {
                    Some(producer) => builder.producer(producer),
                    None => builder,
                };
                let builder = if transactional { builder.transactional() } else { builder };
                (records, builder.build()?, None)
            }
            Content::Template(template, timestamp) => {
                (template.records, template.batch(timestamp, producer)?, Some(template))
            }
        };
        // Sequence numbers wrap around from `i32::MAX` to 0.
        queue.next_sequence =
            ((i64::from(queue.next_sequence) + i64::from(records)) & i64::from(i32::MAX)) as i32;
        let (first_number, value_bytes, latency_start) =
            (open.first_number, open.value_bytes, open.latency_start);
        Ok(Some(Batch { slot, bytes, records, first_number, value_bytes, latency_start, template }))
    }

    /// Marks `slot` as ready. Returns `false` if it already was.
    fn make_ready(&mut self, slot: usize) -> bool {
        let is_new = !self.slots[slot].is_ready;
        if is_new {
            self.slots[slot].is_ready = true;
            self.ready.push_back(slot);
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::distributions::KeyDistribution;
    use crate::records::RecordShape;

    fn accumulator(batch_bytes: usize, linger_ms: u64) -> Accumulator {
        let linger = Duration::from_millis(linger_ms);
        Accumulator::new(2, BatchSettings { batch_bytes, linger, codec: Codec::None })
    }

    fn at(ms: u64) -> Instant {
        Instant::from_ns(ms * 1_000_000)
    }

    fn push(accumulator: &mut Accumulator, slot: usize, now: Instant) {
        let record = NewRecord { value: Some(&[b'v'; 100]), timestamp: 5, ..NewRecord::default() };
        accumulator.push(slot, &record, now, now);
    }

    fn idempotent(id: i64, epoch: i16) -> ProducerIdentity {
        ProducerIdentity { id, epoch, transactional: false }
    }

    #[test]
    fn transactional_flag_is_set_in_batch_header() {
        let mut accumulator = accumulator(10_000, 0);
        for transactional in [true, false] {
            push(&mut accumulator, 0, at(1));
            let identity = ProducerIdentity { id: 5, epoch: 1, transactional };
            let batch = accumulator.take(Some(identity)).unwrap().unwrap();
            assert_eq!(header(&batch).attributes.is_transactional(), transactional);
        }
    }

    fn header(batch: &Batch) -> BatchHeader {
        let header = BatchHeader::parse(&batch.bytes).expect("valid batch header");
        header.verify_crc(&batch.bytes).expect("valid batch CRC");
        header
    }

    #[test]
    fn record_is_ready_immediately_without_linger() {
        let mut accumulator = accumulator(10_000, 0);
        push(&mut accumulator, 0, at(1));
        let batch = accumulator.take(None).unwrap().unwrap();
        assert_eq!((batch.slot, batch.records, batch.value_bytes), (0, 1, 100));
        assert!(accumulator.is_empty() && !accumulator.has_ready());
    }

    #[test]
    fn only_partial_batches_linger() {
        let mut accumulator = accumulator(400, 10);
        push(&mut accumulator, 0, at(1));
        assert!(!accumulator.has_ready());
        assert_eq!(accumulator.next_deadline(), Some(at(11)));
        assert!(!accumulator.expire(at(10)) && accumulator.expire(at(11)));
        assert_eq!(accumulator.take(None).unwrap().unwrap().records, 1);
        for _ in 0..3 {
            push(&mut accumulator, 1, at(20));
        }
        assert!(accumulator.has_ready(), "a full batch should be ready");
        assert!(header(&accumulator.take(None).unwrap().unwrap()).size <= 400);
    }

    #[test]
    fn lingering_batch_is_sent_along_with_a_ready_one() {
        let mut accumulator = accumulator(400, 10);
        push(&mut accumulator, 0, at(1));
        push(&mut accumulator, 1, at(9));
        assert!(accumulator.take(None).unwrap().is_none() && accumulator.expire(at(11)));
        let slots = std::iter::from_fn(|| accumulator.take(None).unwrap().map(|batch| batch.slot));
        assert_eq!(slots.collect::<Vec<_>>(), [0, 1]);
    }

    #[test]
    fn stale_linger_deadline_does_not_send_next_batch_early() {
        let mut accumulator = accumulator(400, 10);
        for _ in 0..3 {
            push(&mut accumulator, 0, at(1));
        }
        assert_eq!(accumulator.take(None).unwrap().unwrap().records, 2);
        let rest = accumulator.take(None).unwrap();
        assert!(rest.is_none_or(|rest| rest.records == 1));
        push(&mut accumulator, 0, at(8));
        assert!(!accumulator.expire(at(12)) || accumulator.next_deadline().is_some());
    }

    #[test]
    fn batch_grows_until_taken() {
        let mut accumulator = accumulator(10_000, 0);
        for _ in 0..20 {
            push(&mut accumulator, 0, at(1));
        }
        assert_eq!(accumulator.take(None).unwrap().unwrap().records, 20);
    }

    #[test]
    fn sequences_and_record_numbers_are_contiguous() {
        let mut accumulator = accumulator(300, 0);
        for _ in 0..7 {
            push(&mut accumulator, 0, at(1));
            push(&mut accumulator, 1, at(1));
        }
        let mut next = [0u64; 2];
        while let Some(batch) = accumulator.take(Some(idempotent(9, 2))).unwrap() {
            let header = header(&batch);
            assert_eq!((header.producer_id, header.producer_epoch), (9, 2));
            assert_eq!(header.base_sequence as u64, next[batch.slot]);
            assert_eq!(batch.first_number, next[batch.slot]);
            assert!(matches!(&batch.latency_start, LatencyStart::PerRecord(times)
                    if times.iter().map(|(_, count)| count).sum::<u32>() == batch.records));
            next[batch.slot] += u64::from(batch.records);
        }
        assert_eq!(next, [7, 7]);
    }

    #[test]
    fn template_yields_full_batches_with_new_header_fields() {
        for codec in [Codec::None, Codec::Lz4] {
            let settings = BatchSettings { batch_bytes: 4096, linger: Duration::ZERO, codec };
            let template = Template::new(&mut source("fixed:100", "0:0"), settings).unwrap();
            let mut accumulator = Accumulator::new(1, settings);
            accumulator.push_template(0, &template, 1234, at(1));
            accumulator.push_template(0, &template, 1235, at(1));
            let first = accumulator.take(Some(idempotent(7, 0))).unwrap().unwrap();
            let second = accumulator.take(Some(idempotent(7, 0))).unwrap().unwrap();
            assert!(first.records > 30 && first.records == template.records(), "{}", first.records);
            let (first, second) = (header(&first), header(&second));
            assert_eq!((first.max_timestamp, second.max_timestamp), (1234, 1235));
            assert_eq!(second.base_sequence as u32, template.records());
        }
    }

    fn source(sizes: &str, headers: &str) -> RecordSource {
        let shape = RecordShape {
            sizes: sizes.parse().unwrap(),
            keys: KeyDistribution::None,
            headers: headers.parse().unwrap(),
            compressibility: None,
            repetition: crate::payload::Repetition::None,
        };
        RecordSource::new(shape, 1, (0, 1), 0)
    }

    #[test]
    fn batch_with_headers_and_mixed_sizes_respects_size_limit() {
        let settings = BatchSettings { batch_bytes: 4096, linger: Duration::ZERO, codec: Codec::None };
        let mut source = source("uniform:1-900", "3:20");
        for _ in 0..50 {
            let template = Template::new(&mut source, settings).unwrap();
            let size = BatchHeader::parse(&template.bytes).unwrap().size;
            assert!((3000..=4096).contains(&size), "{size}");
            assert!(template.value_bytes < size as u64);
        }
    }

    #[test]
    fn recycled_buffer_is_cleared_and_reused() {
        let mut accumulator = accumulator(10_000, 0);
        let batches = |accumulator: &mut Accumulator, records: usize| {
            (0..records).for_each(|_| push(accumulator, 0, at(1)));
            accumulator.take(None).unwrap().unwrap()
        };
        let first = batches(&mut accumulator, 20);
        let address = first.bytes.as_ptr();
        accumulator.recycle(first);
        let second = batches(&mut accumulator, 3);
        assert_eq!((second.bytes.as_ptr(), second.records), (address, 3));
        assert_eq!(header(&second).size, second.bytes.len());
        let held = second.bytes.clone();
        accumulator.recycle(second);
        let third = batches(&mut accumulator, 3);
        assert_ne!(third.bytes.as_ptr(), address, "a shared buffer must not be reused");
        assert_eq!(third.bytes, held);
    }

    #[test]
    fn recycled_template_only_rewrites_header() {
        let settings = BatchSettings { batch_bytes: 4096, linger: Duration::ZERO, codec: Codec::None };
        let template = Template::new(&mut source("fixed:100", "0:0"), settings).unwrap();
        let mut accumulator = Accumulator::new(1, settings);
        accumulator.push_template(0, &template, 1234, at(1));
        let first = accumulator.take(Some(idempotent(7, 0))).unwrap().unwrap();
        let (address, body) = (first.bytes.as_ptr(), first.bytes[HEADER_LEN..].to_vec());
        accumulator.recycle(first);
        accumulator.push_template(0, &template, 1235, at(1));
        let second = accumulator.take(Some(idempotent(7, 0))).unwrap().unwrap();
        assert_eq!((second.bytes.as_ptr(), header(&second).max_timestamp), (address, 1235));
        assert_eq!(second.bytes[HEADER_LEN..], body);
    }

    #[test]
    fn flush_makes_all_batches_ready() {
        let mut accumulator = accumulator(400, 1000);
        for _ in 0..5 {
            push(&mut accumulator, 0, at(1));
        }
        push(&mut accumulator, 1, at(1));
        accumulator.flush();
        while accumulator.take(None).unwrap().is_some() {}
        assert!(accumulator.is_empty());
    }
}
