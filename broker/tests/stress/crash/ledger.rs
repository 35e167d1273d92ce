//! Tracks which records were sent and acknowledged, and verifies a log against both.
//!
//! A record's content is derived from its stamp (writer, partition, sequence). Only stamps need to be stored,
//! and any record in a log can be distinguished from one that was never sent.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use fastrand::Rng;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::message::Message;
use rdkafka::{Offset, TopicPartitionList};
use testkit::records::{client_config, is_transient, random_bytes};

/// Time allowed for reading one topic.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const STAMP_BYTES: usize = 16;

/// Identifies a record. Sequences start at 0 for each writer and partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    pub writer: u32,
    pub partition: i32,
    pub sequence: u64,
}

impl Stamp {
    /// Returns the record value: the stamp, followed by bytes derived from it. Most values are small, and a
    /// few are large.
    pub fn value(self) -> Vec<u8> {
        let mut random = Rng::with_seed(
            u64::from(self.writer) << 48 ^ (self.partition as u64) << 40 ^ self.sequence << 4 ^ 0x5bd1,
        );
        let length = match random.u64(..1000) {
            0..4 => 200_000 + random.u64(..300_000),
            4..40 => 4_000 + random.u64(..30_000),
            _ => random.u64(..300),
        } as usize;
        let mut value = Vec::with_capacity(STAMP_BYTES + length);
        value.extend(self.writer.to_be_bytes());
        value.extend(self.partition.to_be_bytes());
        value.extend(self.sequence.to_be_bytes());
        // Make half of the payload compressible.
        value.resize(STAMP_BYTES + length / 2, self.sequence as u8);
        value.extend(random_bytes(&mut random, length - length / 2));
        value
    }

    fn from_value(value: &[u8]) -> Option<Self> {
        Some(Self {
            writer: u32::from_be_bytes(value.get(0..4)?.try_into().ok()?),
            partition: i32::from_be_bytes(value.get(4..8)?.try_into().ok()?),
            sequence: u64::from_be_bytes(value.get(8..16)?.try_into().ok()?),
        })
    }
}

/// The delivery guarantee that is checked for a writer's records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// Idempotent: every record appears exactly once and in sequence order.
    ExactlyOnce,
    /// Offsets of acknowledged records increase with their sequences. An unacknowledged record may appear any
    /// number of times.
    InOrder,
    /// Only requires each acknowledged record to be at its offset, because the client may retry a batch after
    /// its successor.
    Acknowledged,
}

#[derive(Default)]
struct Partition {
    sent: HashMap<u32, u64>,
    acked: BTreeMap<i64, Stamp>,
    last_ack: HashMap<u32, (u64, i64)>,
    ack_count: HashMap<u32, u64>,
    /// The first offset that has not been verified yet. `next_sequence` holds each writer's expected sequence
    /// at that offset.
    checked: i64,
    next_sequence: HashMap<u32, u64>,
}

/// The produce history of one topic across all crashes.
pub struct Ledger {
    topic: String,
    writers: HashMap<u32, Delivery>,
    partitions: Vec<Partition>,
    failures: Vec<String>,
}

impl Ledger {
    pub fn new(topic: &str, partitions: i32) -> Self {
        Self {
            topic: topic.to_owned(),
            writers: HashMap::new(),
            partitions: (0..partitions).map(|_| Partition::default()).collect(),
            failures: Vec::new(),
        }
    }

    pub fn add_writer(&mut self, writer: u32, delivery: Delivery) {
        self.writers.insert(writer, delivery);
    }

    /// Returns the stamp of the writer's next record, and counts the record as sent.
    pub fn next(&mut self, writer: u32, partition: i32) -> Stamp {
        let next = self.partitions[partition as usize].sent.entry(writer).or_default();
        let sequence = *next;
        *next += 1;
        Stamp { writer, partition, sequence }
    }

    pub fn record_ack(&mut self, stamp: Stamp, offset: i64) {
        let partition = &mut self.partitions[stamp.partition as usize];
        *partition.ack_count.entry(stamp.writer).or_default() += 1;
        if offset < 0 {
            return; // A duplicate whose offset the broker no longer knows.
        }
        if let Some(before) = partition.last_ack.insert(stamp.writer, (stamp.sequence, offset))
            && self.writers[&stamp.writer] != Delivery::Acknowledged
            && (before.0 >= stamp.sequence || before.1 >= offset)
        {
            self.failures
                .push(format!("{stamp:?} acknowledged at {offset} after (sequence, offset) {before:?}"));
        }
        if let Some(other) = partition.acked.insert(offset, stamp) {
            self.failures.push(format!("{stamp:?} and {other:?} both acknowledged at {offset}"));
        }
    }

    pub fn record_failure(&mut self, stamp: Stamp, reason: &str) {
        if self.writers[&stamp.writer] == Delivery::ExactlyOnce {
            self.failures.push(format!("delivery of {stamp:?} failed: {reason}"));
        }
    }

    pub fn acked_count(&self) -> u64 {
        self.partitions.iter().flat_map(|p| p.ack_count.values()).sum()
    }

    /// Reads the log and panics at the first record that is missing, duplicated, misplaced, altered or was
    /// never sent. Reads from the beginning if `from_start` is set, and otherwise from where the last check
    /// ended.
    pub fn check(&mut self, bootstrap: &str, from_start: bool) {
        assert!(self.failures.is_empty(), "{}: {:#?}", self.topic, self.failures);
        if from_start {
            for partition in &mut self.partitions {
                partition.checked = 0;
                partition.next_sequence.clear();
            }
        }
        let settings = [("group.id", "unused"), ("fetch.wait.max.ms", "20"), ("check.crcs", "true")];
        let consumer: BaseConsumer = client_config(bootstrap, &settings).create().unwrap();
        let ends = self.assign(&consumer);
        self.read(&consumer, &ends);
        for (index, partition) in self.partitions.iter().enumerate() {
            partition.check_complete(&format!("{}-{index}", self.topic), &self.writers);
        }
    }

    /// Assigns every partition at its first unverified offset, and returns the high watermarks.
    fn assign(&self, consumer: &BaseConsumer) -> Vec<i64> {
        let mut ends = Vec::new();
        let mut list = TopicPartitionList::new();
        for (index, partition) in self.partitions.iter().enumerate() {
            let name = format!("{}-{index}", self.topic);
            let (low, high) = consumer.fetch_watermarks(&self.topic, index as i32, READ_TIMEOUT).unwrap();
            assert_eq!(low, 0, "{name}: log start");
            let last_acked = partition.acked.last_key_value().map_or(-1, |(offset, _)| *offset);
            assert!(high > last_acked, "{name}: ends at {high}, but {last_acked} was acknowledged");
            list.add_partition_offset(&self.topic, index as i32, Offset::Offset(partition.checked)).unwrap();
            ends.push(high);
        }
        consumer.assign(&list).unwrap();
        ends
    }

    fn read(&mut self, consumer: &BaseConsumer, ends: &[i64]) {
        let deadline = Instant::now() + READ_TIMEOUT;
        let mut remaining =
            self.partitions.iter().zip(ends).filter(|(partition, end)| partition.checked < **end).count();
        while remaining > 0 {
            assert!(
                Instant::now() < deadline,
                "{}: timed out with {remaining} partitions not read to the end",
                self.topic
            );
            let message = match consumer.poll(Duration::from_millis(50)) {
                Some(Ok(message)) => message,
                Some(Err(error)) => {
                    assert!(is_transient(&error), "{}: {error}", self.topic);
                    continue;
                }
                None => continue,
            };
            let index = message.partition() as usize;
            let name = format!("{}-{index}", self.topic);
            let partition = &mut self.partitions[index];
            let value = message.payload().unwrap_or_default();
            partition.check_next(&name, &self.writers, message.offset(), value);
            remaining -= usize::from(partition.checked == ends[index]);
        }
    }
}

impl Partition {
    fn check_next(&mut self, name: &str, writers: &HashMap<u32, Delivery>, offset: i64, value: &[u8]) {
        assert_eq!(offset, self.checked, "{name}: next offset");
        self.checked += 1;
        let stamp = Stamp::from_value(value)
            .unwrap_or_else(|| panic!("{name}: {offset} holds a record without a valid stamp"));
        let sent = self.sent.get(&stamp.writer).copied().unwrap_or(0);
        assert!(stamp.sequence < sent, "{name}: {offset} holds {stamp:?}, but only {sent} were sent");
        assert!(value == stamp.value(), "{name}: {offset} holds {stamp:?} with altered content");
        if let Some(acked) = self.acked.get(&offset) {
            assert_eq!(
                stamp, *acked,
                "{name}: {offset} does not hold the record acknowledged at that offset"
            );
        }
        if writers[&stamp.writer] == Delivery::ExactlyOnce {
            let next = self.next_sequence.entry(stamp.writer).or_default();
            assert_eq!(stamp.sequence, *next, "{name}: {offset}, next sequence of writer {}", stamp.writer);
            *next += 1;
        }
    }

    /// Checks that every record of an idempotent writer was acknowledged and found in the log.
    fn check_complete(&self, name: &str, writers: &HashMap<u32, Delivery>) {
        for (writer, sent) in &self.sent {
            if writers[writer] == Delivery::ExactlyOnce {
                assert_eq!(
                    self.ack_count.get(writer),
                    Some(sent),
                    "{name}: records acknowledged to {writer}"
                );
                assert_eq!(
                    self.next_sequence.get(writer),
                    Some(sent),
                    "{name}: records of writer {writer} found"
                );
            }
        }
    }
}
