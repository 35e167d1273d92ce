//! Detects lost, duplicate, reordered and corrupt records.
//!
//! Each value contains the run ID, the producer, the partition and the record's number within that partition.
//! It also carries its own CRC-32C, so verification does not depend on the protocol's checksums. One
//! [`Checker`] per partition processes every consumed record and keeps one bit per record number. At the end,
//! it compares those bits with the acknowledged records.
//!
//! An acknowledged record that was not consumed is lost. A consumed record that was never acknowledged is not
//! a failure, because only its response may have been lost.

use std::collections::VecDeque;
use std::ops::Range;

use crate::limits::VERIFIED_RECORDS_MAX;

/// Size of the verification stamp at the start of a value.
pub(crate) const STAMP_BYTES: usize = 32;

const MAGIC: [u8; 4] = *b"vfy1";

/// The unique identity of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordId {
    /// The run ID, shared by all records of a run.
    pub(crate) run: u64,
    /// The index of the producing thread.
    pub(crate) producer: u32,
    pub(crate) partition: i32,
    /// The record's number within its partition, counted from 0.
    pub(crate) number: u64,
}

/// Writes `id` and the CRC into `value`, which must hold at least [`STAMP_BYTES`].
pub(crate) fn stamp(value: &mut [u8], id: RecordId) {
    value[..4].copy_from_slice(&MAGIC);
    value[8..16].copy_from_slice(&id.run.to_be_bytes());
    value[16..20].copy_from_slice(&id.producer.to_be_bytes());
    value[20..24].copy_from_slice(&id.partition.to_be_bytes());
    value[24..32].copy_from_slice(&id.number.to_be_bytes());
    let crc = wire::checksum::crc32c(&value[8..]);
    value[4..8].copy_from_slice(&crc.to_be_bytes());
}

/// Returns the ID written by [`stamp`], or `None` if the value has no stamp or is corrupt.
pub(crate) fn read_stamp(value: &[u8]) -> Option<RecordId> {
    let (magic, rest) = value.split_first_chunk::<4>()?;
    let (crc, body) = rest.split_first_chunk::<4>()?;
    if *magic != MAGIC || u32::from_be_bytes(*crc) != wire::checksum::crc32c(body) {
        return None;
    }
    let (run, rest) = body.split_first_chunk::<8>()?;
    let (producer, rest) = rest.split_first_chunk::<4>()?;
    let (partition, rest) = rest.split_first_chunk::<4>()?;
    let (number, _) = rest.split_first_chunk::<8>()?;
    Some(RecordId {
        run: u64::from_be_bytes(*run),
        producer: u32::from_be_bytes(*producer),
        partition: i32::from_be_bytes(*partition),
        number: u64::from_be_bytes(*number),
    })
}

/// The verification counts of one partition, or of several after merging.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Findings {
    /// Records of this run that were consumed, including duplicates.
    pub(crate) read: u64,
    /// Records that were consumed more than once, counted per repetition.
    pub(crate) duplicates: u64,
    /// Records first consumed after a record with a higher number.
    pub(crate) out_of_order: u64,
    /// Records that were altered or found in the wrong partition.
    pub(crate) corrupt: u64,
    /// Intact records from another run. Either another client produces to the topic, or the log returned
    /// stale data.
    pub(crate) foreign: u64,
    /// Places where the offset did not increase by exactly one.
    pub(crate) offset_gaps: u64,
    /// Records that were acknowledged but never consumed.
    pub(crate) lost: u64,
    /// Records that were consumed although their transaction was aborted.
    pub(crate) aborted: u64,
    /// Records that were consumed but never acknowledged. These are not failures.
    pub(crate) unacknowledged: u64,
}

impl Findings {
    /// Returns whether verification passed.
    pub(crate) fn is_clean(&self) -> bool {
        let anomalies = self.duplicates + self.out_of_order + self.corrupt + self.foreign + self.offset_gaps;
        anomalies + self.lost + self.aborted == 0
    }

    pub(crate) fn add(&mut self, other: &Self) {
        self.read += other.read;
        self.duplicates += other.duplicates;
        self.out_of_order += other.out_of_order;
        self.corrupt += other.corrupt;
        self.foreign += other.foreign;
        self.offset_gaps += other.offset_gaps;
        self.lost += other.lost;
        self.aborted += other.aborted;
        self.unacknowledged += other.unacknowledged;
    }
}

/// Verifies the records of one partition as they are consumed.
#[derive(Debug)]
pub(crate) struct Checker {
    run: u64,
    producer: u32,
    partition: i32,
    /// Exclusive upper bound on record numbers. Records beyond it count as corrupt.
    limit: u64,
    /// A bitmap of the record numbers consumed so far.
    seen: Vec<u64>,
    seen_count: u64,
    highest: Option<u64>,
    next_offset: Option<i64>,
    /// Upcoming offset ranges that the consumer filters out, in ascending order.
    filtered: VecDeque<Range<i64>>,
    findings: Findings,
}

impl Checker {
    /// Creates a checker for the run, producer and partition in `id`, which receives at most `limit` records.
    pub(crate) fn new(id: RecordId, limit: u64) -> Self {
        assert!(limit <= VERIFIED_RECORDS_MAX);
        Self {
            run: id.run,
            producer: id.producer,
            partition: id.partition,
            limit,
            seen: Vec::new(),
            seen_count: 0,
            highest: None,
            next_offset: None,
            filtered: VecDeque::new(),
            findings: Findings::default(),
        }
    }

    /// Declares `offsets` as filtered out, so that they do not count as a gap. Ranges must be added in
    /// ascending order.
    pub(crate) fn skip_offsets(&mut self, offsets: Range<i64>) {
        self.filtered.push_back(offsets);
    }

    /// Checks the next consumed record.
    pub(crate) fn check_record(&mut self, offset: i64, value: &[u8]) {
        while let Some(range) = self.filtered.front().filter(|range| range.start < offset) {
            if self.next_offset == Some(range.start) {
                self.next_offset = Some(range.end);
            }
            self.filtered.pop_front();
        }
        if self.next_offset.is_some_and(|expected| expected != offset) {
            self.findings.offset_gaps += 1;
        }
        self.next_offset = Some(offset.saturating_add(1));
        let Some(id) = read_stamp(value) else {
            self.findings.corrupt += 1;
            return;
        };
        if id.run != self.run {
            self.findings.foreign += 1;
            return;
        }
        if (id.producer, id.partition) != (self.producer, self.partition) || id.number >= self.limit {
            self.findings.corrupt += 1;
            return;
        }
        self.findings.read += 1;
        if self.has_seen(id.number) {
            self.findings.duplicates += 1;
            return;
        }
        self.mark_seen(id.number);
        if self.highest.is_some_and(|highest| highest > id.number) {
            self.findings.out_of_order += 1;
        }
        self.highest = self.highest.max(Some(id.number));
    }

    /// Returns the final counts. `acknowledged` and `aborted` are ascending, disjoint ranges of record
    /// numbers.
    pub(crate) fn finish(mut self, acknowledged: &[Range<u64>], aborted: &[Range<u64>]) -> Findings {
        let acknowledged_count: u64 = acknowledged.iter().map(|range| range.end - range.start).sum();
        let lost =
            acknowledged.iter().flat_map(Range::clone).filter(|number| !self.has_seen(*number)).count();
        self.findings.lost = lost as u64;
        let aborted = aborted.iter().flat_map(Range::clone).filter(|number| self.has_seen(*number)).count();
        self.findings.aborted = aborted as u64;
        let accounted_for = acknowledged_count - self.findings.lost + self.findings.aborted;
        self.findings.unacknowledged = self.seen_count - accounted_for;
        self.findings
    }

    fn has_seen(&self, number: u64) -> bool {
        let word = self.seen.get((number / 64) as usize).copied().unwrap_or(0);
        word & (1 << (number % 64)) != 0
    }

    fn mark_seen(&mut self, number: u64) {
        let word = (number / 64) as usize;
        if self.seen.len() <= word {
            self.seen.resize(word + 1, 0);
        }
        self.seen[word] |= 1 << (number % 64);
        self.seen_count += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u64) -> RecordId {
        RecordId { run: 77, producer: 1, partition: 3, number }
    }

    fn value(id: RecordId) -> Vec<u8> {
        let mut value = vec![b'x'; 50];
        stamp(&mut value, id);
        value
    }

    fn check(numbers: &[u64], acknowledged: &[Range<u64>]) -> Findings {
        let mut checker = Checker::new(id(0), 1000);
        for (offset, number) in numbers.iter().enumerate() {
            checker.check_record(offset as i64, &value(id(*number)));
        }
        checker.finish(acknowledged, &[])
    }

    #[test]
    fn intact_log_is_clean() {
        let findings = check(&[0, 1, 2, 3], std::slice::from_ref(&(0..4)));
        assert_eq!(findings, Findings { read: 4, ..Findings::default() });
        assert!(findings.is_clean());
    }

    #[test]
    fn missing_acknowledged_record_is_lost() {
        let findings = check(&[0, 2], &[0..2, 2..4]);
        assert_eq!(findings.lost, 2, "records 1 and 3 should be lost");
        assert!(!findings.is_clean());
    }

    #[test]
    fn unacknowledged_record_is_not_a_failure() {
        let findings = check(&[0, 1, 2], std::slice::from_ref(&(0..2)));
        assert_eq!((findings.unacknowledged, findings.lost), (1, 0));
        assert!(findings.is_clean());
    }

    #[test]
    fn repeated_record_is_duplicate_not_out_of_order() {
        let findings = check(&[0, 1, 2, 1, 2, 3], std::slice::from_ref(&(0..4)));
        assert_eq!((findings.duplicates, findings.out_of_order, findings.lost), (2, 0, 0));
        assert!(!findings.is_clean());
    }

    #[test]
    fn record_after_its_successor_is_out_of_order() {
        let findings = check(&[0, 2, 1, 3], std::slice::from_ref(&(0..4)));
        assert_eq!((findings.duplicates, findings.out_of_order, findings.lost), (0, 1, 0));
        assert!(!findings.is_clean());
    }

    #[test]
    fn any_flipped_bit_is_detected() {
        let good = value(id(5));
        for bit in 0..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(read_stamp(&bad), None, "bit {bit}");
        }
        assert_eq!(read_stamp(&good), Some(id(5)));
        assert_eq!(read_stamp(&good[..31]), None);
    }

    #[test]
    fn distinguishes_corrupt_from_foreign_records() {
        let mut checker = Checker::new(id(0), 10);
        checker.check_record(0, &value(RecordId { partition: 4, ..id(0) }));
        checker.check_record(1, &value(RecordId { run: 78, ..id(0) }));
        checker.check_record(2, &value(id(10)));
        checker.check_record(3, b"");
        let findings = checker.finish(&[], &[]);
        assert_eq!((findings.corrupt, findings.foreign, findings.read), (3, 1, 0));
        assert!(!findings.is_clean());
    }

    #[test]
    fn detects_offset_gap() {
        let mut checker = Checker::new(id(0), 10);
        checker.check_record(100, &value(id(0)));
        checker.check_record(102, &value(id(1)));
        assert_eq!(checker.finish(&[], &[]).offset_gaps, 1);
    }

    #[test]
    fn aborted_records_must_be_filtered_and_leave_no_gap() {
        const ABORTED: [Range<u64>; 2] = [1..2, 2..3];
        let checker = |filtered: bool| {
            let mut checker = Checker::new(id(0), 100);
            checker.check_record(10, &value(id(0)));
            if filtered {
                checker.skip_offsets(11..13);
                checker.skip_offsets(13..14);
                checker.check_record(14, &value(id(3)));
            } else {
                (1..4).for_each(|number| checker.check_record(10 + number as i64, &value(id(number))));
            }
            checker.finish(&[0..1, 3..4], &ABORTED)
        };
        let good = checker(true);
        assert!(good.is_clean() && good.read == 2, "{good:?}");
        let bad = checker(false);
        assert_eq!((bad.aborted, bad.lost, bad.unacknowledged, bad.offset_gaps), (2, 0, 0, 0));
        assert!(!bad.is_clean());
    }

    #[test]
    fn detects_gap_next_to_filtered_offsets() {
        let mut checker = Checker::new(id(0), 100);
        checker.check_record(10, &value(id(0)));
        checker.skip_offsets(12..13);
        checker.check_record(13, &value(id(1)));
        assert_eq!(checker.finish(&[], &[]).offset_gaps, 1);
    }
}
