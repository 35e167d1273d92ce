//! Checks that records are read back exactly as they were sent.
//!
//! A record's content is derived from its stamp. Only stamps need to be stored, and a record that was never
//! sent, or was sent to another partition, can be detected.

use reactor::sim::Random;
use wire::kafka::Uuid;

use crate::history::Partition;

const STAMP_BYTES: usize = 28;

/// Identifies a record. Sequences start at 0 for each writer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Stamp {
    pub(crate) writer: u32,
    pub(crate) sequence: u32,
}

/// The wall clock time at which simulations start, in milliseconds since the Unix epoch.
const START_TIME_MS: i64 = 1_790_000_000_000;

/// Returns a record's timestamp. Depending on the writer, timestamps are increasing, unordered, repeated,
/// sometimes absent, or sometimes far in the future.
pub(crate) fn record_timestamp(stamp: Stamp) -> i64 {
    let random = Random::new(u64::from(stamp.writer) << 32 | u64::from(stamp.sequence), "time of a record");
    let sequence = i64::from(stamp.sequence);
    match stamp.writer % 5 {
        0 => START_TIME_MS + sequence,
        1 => START_TIME_MS + random.below(1000) as i64,
        2 => START_TIME_MS + sequence / 8,
        3 if random.one_in(3) => -1,
        4 if random.one_in(20) => START_TIME_MS + random.range(1_000_000..3_000_000) as i64,
        _ => START_TIME_MS + random.below(50) as i64,
    }
}

/// Returns a record's value: its topic ID, partition and stamp, followed by bytes derived from the stamp.
/// Most values are small, a few are large, and some compress well.
pub(crate) fn value(topic: Uuid, partition: i32, stamp: Stamp) -> Vec<u8> {
    let random = Random::new(u64::from(stamp.writer) << 32 | u64::from(stamp.sequence), "value of a record");
    let length = match random.below(40) {
        0 => random.range(10_000..30_000),
        1..10 => random.range(1_000..6_000),
        _ => random.below(300),
    };
    let mut value = Vec::with_capacity(STAMP_BYTES + length as usize);
    value.extend(topic.0);
    value.extend(partition.to_be_bytes());
    value.extend(stamp.writer.to_be_bytes());
    value.extend(stamp.sequence.to_be_bytes());
    let (repeated, first) = (stamp.writer.is_multiple_of(3), random.next());
    for _ in 0..length.div_ceil(8) {
        value.extend(if repeated { first } else { random.next() }.to_be_bytes());
    }
    value
}

/// Verifies a value that was read from a partition, and returns its stamp.
pub(crate) fn check(topic: Uuid, index: i32, partition: &Partition, read: &[u8]) -> Result<Stamp, String> {
    let header = read
        .get(..STAMP_BYTES)
        .ok_or_else(|| format!("a value of {} bytes is too short to have a stamp", read.len()))?;
    let u32_at =
        |at: usize| u32::from_be_bytes(header[at..at + 4].try_into().expect("the slice has four bytes"));
    let stamp = Stamp { writer: u32_at(20), sequence: u32_at(24) };
    if header[..16] != topic.0 || u32_at(16) != index as u32 {
        return Err(format!("{stamp:?} was sent to another partition"));
    }
    let sent = partition.writers.get(&stamp.writer).map_or(0, |writer| writer.sent);
    if stamp.sequence >= sent {
        return Err(format!("{stamp:?} was never sent; its writer sent only {sent} records"));
    }
    if read != value(topic, index, stamp) {
        return Err(format!("{stamp:?} differs from what was sent"));
    }
    Ok(stamp)
}
