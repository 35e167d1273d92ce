//! Decodes the records of a batch for a queue: their keys, priorities and expiry times, and the offsets that
//! compaction or a filter has removed. A batch can have millions of records, so this is done in steps.

use std::hash::Hasher;
use std::ops::Range;

use broker_queue::limits::PRIORITY_LEVELS;
use broker_queue::{BatchContent, RecordInfo};
use bytes::Bytes;
use reactor::YieldBudget;
use reactor::injected_bugs::{InjectedBug, is_injected};
use siphasher::sip::SipHasher13;
use wire::kafka::record::Record;
use wire::kafka::record_view::RecordView;

use super::driver::DriverRules;
use super::handle::Queue;
use super::reader::ReadBatch;

/// The header with a record's priority, as a decimal number. Higher numbers are delivered first.
const PRIORITY_HEADER: &str = "x-priority";
/// The header with a record's own time to live, as a decimal number of milliseconds.
const EXPIRATION_HEADER: &[u8] = b"x-expiration";
/// The number of records that the state machine is given at once.
const RECORDS_PER_STEP: usize = 1_024;
/// The number of records that are decoded between two checks for a yield.
const RECORDS_PER_YIELD: u32 = 256;

/// What must not be delivered from a batch, from some offset up to `end`.
pub(super) struct Inspection {
    pub(super) end: i64,
    /// The offsets without a record.
    pub(super) missing: Vec<Range<i64>>,
    /// The records whose time to live has ended.
    pub(super) expired: Vec<i64>,
    /// The time until the first of the other records expires.
    pub(super) alive_ms: i64,
}

/// An inspection that found nothing to hold back. It saves decoding the batch again for each delivery.
#[derive(Clone, Copy)]
pub(super) struct CleanInspection {
    /// The batch's base offset and checksum, and the topic's time to live.
    subject: (i64, u32, i64),
    from: i64,
    end: i64,
    valid_until_ms: i64,
}

impl Queue {
    /// Passes a batch to the state machine for a [`Step::Scan`](broker_queue::Step) at `from`. It may stop before
    /// the end of the batch.
    pub(super) async fn scan(&self, mut from: i64, read: &ReadBatch) {
        let Range { start, end } = read.offsets();
        let mut rest = if read.is_deliverable { BatchContent::Opaque } else { BatchContent::Nothing };
        if read.is_deliverable && self.machine.borrow().needs_records() {
            rest = BatchContent::Nothing;
            let (mut step, mut budget) = (Vec::new(), YieldBudget::every(RECORDS_PER_YIELD));
            for record in read.records() {
                let Ok(record) = record else {
                    // The consumer decides about malformed records.
                    rest = BatchContent::Opaque;
                    break;
                };
                step.extend((record.offset >= from).then(|| describe(&record, self.driver.rules())));
                if step.len() == RECORDS_PER_STEP {
                    let (offsets, content) = (start..record.offset + 1, BatchContent::Records(&step));
                    if !self.update(|machine| machine.scan(from, offsets, content)) {
                        return;
                    }
                    from = record.offset + 1;
                    step.clear();
                }
                budget.step().await;
            }
            let decoded_end = step.last().map_or(from, |last| last.offset + 1);
            self.update(|machine| machine.scan(from, start..decoded_end, BatchContent::Records(&step)));
            from = decoded_end;
        }
        self.update(|machine| machine.scan(from, start..end, rest));
    }

    /// Inspects some or all of a deliverable batch from the offset `from` on. This decodes nothing unless the batch
    /// has gaps or the topic has a time to live.
    pub(super) async fn inspect(&self, read: &ReadBatch, from: i64) -> Inspection {
        let (header, ttl_ms) = (&read.batch.header, self.partition.config().message_ttl_ms);
        let clean = |end, alive_ms| Inspection { end, missing: Vec::new(), expired: Vec::new(), alive_ms };
        let mut found = clean(header.next_offset(), i64::MAX);
        if ttl_ms < 0 && header.record_count > header.last_offset_delta {
            return found;
        }
        let (subject, time_ms) = ((header.base_offset, header.crc, ttl_ms), self.record_time_ms());
        if let Some(last) = self.last_inspection.get()
            && last.subject == subject
            && (last.from..last.end).contains(&from)
            && time_ms < last.valid_until_ms
        {
            return clean(last.end, last.valid_until_ms.saturating_sub(time_ms));
        }
        let (mut next, mut count, mut budget) = (from, 0, YieldBudget::every(RECORDS_PER_YIELD));
        for record in read.records() {
            let Ok(record) = record else { return found };
            budget.step().await;
            if record.offset < next {
                continue;
            }
            found.missing.extend((next < record.offset).then_some(next..record.offset));
            match expiry_ms(&record, ttl_ms).saturating_sub(time_ms) {
                ..=0 => found.expired.push(record.offset),
                alive_ms => found.alive_ms = found.alive_ms.min(alive_ms),
            }
            (next, count) = (record.offset + 1, count + 1);
            if count == RECORDS_PER_STEP {
                found.end = next;
                break;
            }
        }
        found.missing.extend((next < found.end).then_some(next..found.end));
        if found.missing.is_empty() && found.expired.is_empty() {
            let valid_until_ms = time_ms.saturating_add(found.alive_ms);
            self.last_inspection.set(Some(CleanInspection { subject, from, end: found.end, valid_until_ms }));
        }
        found
    }

    /// Returns the time against which records expire. Like retention, it does not follow a jump of the clock.
    fn record_time_ms(&self) -> i64 {
        let error_ms = if is_injected(InjectedBug::EarlyExpiry) { 200 } else { 0 };
        self.partition.log.age_clock().now_for_records().0 + error_ms
    }
}

/// Returns when a record expires, given its topic's `message.ttl.ms`.
fn expiry_ms(record: &Record, topic_ttl_ms: i64) -> i64 {
    if topic_ttl_ms < 0 || record.timestamp < 0 {
        return i64::MAX;
    }
    let own_ttl_ms = number_header(record, EXPIRATION_HEADER).filter(|ttl_ms| *ttl_ms >= 0);
    record
        .timestamp
        .saturating_add(own_ttl_ms.map_or(topic_ttl_ms, |own_ttl_ms| own_ttl_ms.min(topic_ttl_ms)))
}

fn describe(record: &Record, rules: &DriverRules) -> RecordInfo {
    let hash = |key: &Bytes| {
        let mut hasher = SipHasher13::new();
        hasher.write(key);
        hasher.finish()
    };
    let level = clamp_priority(number_header(record, PRIORITY_HEADER.as_bytes()));
    let key = record.key.as_ref().map(hash).or(rules.orders_keyless_records.then_some(0));
    RecordInfo { offset: record.offset, key, level }
}

/// Returns the priority level at which a queue scans a record.
pub(super) fn priority_level(record: &RecordView<'_>) -> u8 {
    clamp_priority(priority_header(record))
}

pub(super) fn priority_header(record: &RecordView<'_>) -> Option<i64> {
    record.header(PRIORITY_HEADER).and_then(parse_number)
}

fn clamp_priority(priority: Option<i64>) -> u8 {
    priority.unwrap_or(0).clamp(0, PRIORITY_LEVELS as i64 - 1) as u8
}

fn number_header(record: &Record, name: &[u8]) -> Option<i64> {
    let value = record.headers.iter().filter(|header| header.key == name).last()?.value?;
    parse_number(&value)
}

fn parse_number(value: &[u8]) -> Option<i64> {
    std::str::from_utf8(value).ok()?.trim().parse().ok()
}
