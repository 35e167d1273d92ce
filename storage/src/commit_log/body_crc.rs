//! The CRC-32C of a commit's body, made without going through batches a second time whose own CRC is known.
//!
//! A batch's CRC covers all of it but the first 21 bytes, and whoever stages a batch has checked or made that CRC. So of
//! a long whole batch only what lies before the covered part is read, and the rest is taken in by its CRC and length:
//! `crc(A ‖ B) = crc(A) · x^(8·|B|) mod P ⊕ crc(B)`, a few multiplications whatever the length. The value is the same as if
//! all bytes were read; the format knows nothing of it.
//!
//! **Contract.** What lies before a batch in the buffer, and its first 21 bytes, are final when it is taken in. What
//! was not taken in (short batches, pieces of a cut one, carried bytes, entries without a payload, padding) is read when
//! the next batch is, or at the end. Debug builds, and with them all tests and the simulator, compare with the CRC of
//! the whole body when a commit is sealed; release builds do so now and then, and stop rather than write a wrong one.
//!
//! **When memory rots** between the check of a long batch and its commit, the commit's CRC does not match what is
//! written. Recovery then takes the commit for damaged (for torn, if it is the newest and no header calls it durable)
//! instead of blessing it. The same goes for a batch that was never checked, and the damage is the whole commit's and
//! the chain's behind it: hence the contract of [`Append`](crate::Append).

use std::ops::Range;

use wire::kafka::record_batch::{BatchHeader, CRC_COVERS_FROM};

use super::format::HEADER_BYTES;
use crate::crc::combined;
use crate::limits::KNOWN_CRC_FROM_BYTES;

/// The CRC of the entries of the commit being filled, as far as they were taken in.
#[derive(Debug)]
pub(super) struct BodyCrc {
    /// The CRC of the bytes of the buffer from the commit's header to here.
    to: usize,
    crc: u32,
}

impl BodyCrc {
    /// Of a commit without entries.
    pub(super) fn new() -> Self {
        Self { to: HEADER_BYTES, crc: 0 }
    }

    /// Takes in a whole batch at `range` of the commit's buffer by the CRC in `header`, if that is worth it, and what
    /// lies before it. Offset and epoch may differ from those in `header`, and are final.
    pub(super) fn take_batch(&mut self, buffer: &[u8], range: Range<usize>, header: &BatchHeader) {
        // A header of other bytes, which no caller should give, is not believed: a wrong CRC here loses a whole commit.
        let is_of_these = |batch| {
            BatchHeader::parse(batch).is_ok_and(|own| own.size == batch.len() && own.crc == header.crc)
        };
        if range.len() < KNOWN_CRC_FROM_BYTES || !is_of_these(&buffer[range.clone()]) {
            return;
        }
        let covered = range.start + CRC_COVERS_FROM;
        let before = crc32c::crc32c_append(self.crc, &buffer[self.to..covered]);
        self.crc = combined(before, header.crc, range.end - covered);
        self.to = range.end;
    }

    /// The CRC of all entries in the buffer, of which the last ends where it does.
    pub(super) fn finish(self, buffer: &[u8]) -> u32 {
        crc32c::crc32c_append(self.crc, &buffer[self.to..])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crc::crc_with;
    use crate::limits::COMMIT_BYTES_MAX;
    use crate::seeded::{Random, SEEDS};
    use std::time::Instant;
    use wire::kafka::record_batch::{
        HEADER_LEN, MAGIC, TimestampType, set_base_offset, set_crc, set_leader_epoch, set_timestamps,
    };

    fn random_bytes(random: &mut Random, length: usize) -> Vec<u8> {
        let mut bytes: Vec<u8> = (0..length.div_ceil(8)).flat_map(|_| random.next().to_le_bytes()).collect();
        bytes.truncate(length);
        bytes
    }

    /// A batch as far as its length and CRC go, and its header.
    fn batch(random: &mut Random, length: usize) -> (Vec<u8>, BatchHeader) {
        let mut bytes = random_bytes(random, length);
        bytes[8..12].copy_from_slice(&(length as i32 - 12).to_be_bytes());
        bytes[16] = MAGIC as u8;
        set_crc(&mut bytes);
        let header = BatchHeader::parse(&bytes).unwrap();
        (bytes, header)
    }

    fn random_length(random: &mut Random) -> usize {
        let most = if random.one_in(20) { 300_000 } else { 4 * KNOWN_CRC_FROM_BYTES as u64 };
        HEADER_LEN + random.below(most) as usize
    }

    /// Appends a batch, sets its offset and epoch, takes it in.
    fn put(
        body: &mut BodyCrc,
        buffer: &mut Vec<u8>,
        batch: &[u8],
        header: &BatchHeader,
        random: &mut Random,
    ) {
        let start = buffer.len();
        buffer.extend_from_slice(batch);
        set_base_offset(&mut buffer[start..], random.next() as i64);
        set_leader_epoch(&mut buffer[start..], random.next() as i32);
        body.take_batch(buffer, start..buffer.len(), header);
    }

    #[test]
    fn the_crc_of_a_body_is_that_of_all_its_bytes() {
        let mut known = 0;
        for seed in SEEDS {
            let mut random = Random::new(seed);
            let mut buffer = vec![0xAA; HEADER_BYTES];
            let mut body = BodyCrc::new();
            for _ in 0..random.below(30) {
                let between = random.below(200) as usize;
                buffer.extend(random_bytes(&mut random, between));
                let length = random_length(&mut random);
                let (batch, header) = batch(&mut random, length);
                if random.one_in(4) {
                    buffer.extend(batch);
                } else {
                    put(&mut body, &mut buffer, &batch, &header, &mut random);
                    known += u64::from(body.to == buffer.len());
                }
            }
            assert_eq!(body.finish(&buffer), crc32c::crc32c(&buffer[HEADER_BYTES..]), "seed {seed}");
        }
        assert!(known > 500, "{known}");
    }

    #[test]
    fn a_batch_with_another_clock_has_the_checksum_of_its_new_bytes() {
        let mut random = Random::new(7);
        for _ in 0..200 {
            let length = random_length(&mut random);
            let (mut batch, own) = batch(&mut random, length);
            let max_timestamp = random.next() as i64;
            let attributes = own.attributes.with_timestamp_type(TimestampType::LogAppendTime);
            let stamped = BatchHeader { attributes, max_timestamp, ..own };
            let stamped = BatchHeader { crc: crc_with(&stamped, &own), ..stamped };
            set_timestamps(&mut batch, TimestampType::LogAppendTime, max_timestamp);
            assert_eq!(BatchHeader::parse(&batch).unwrap(), stamped);
        }
    }

    #[test]
    fn a_batch_of_any_length_is_taken_in() {
        let mut random = Random::new(1);
        let longest = COMMIT_BYTES_MAX - HEADER_BYTES - super::super::format::ENTRY_BYTES;
        let around = |length: usize| length - 40..length + 40;
        let lengths = around(KNOWN_CRC_FROM_BYTES)
            .chain((13..20).flat_map(|power| around(1 << power)))
            .chain((KNOWN_CRC_FROM_BYTES..longest).step_by(10_007))
            .chain([longest]);
        for length in lengths {
            let (batch, header) = batch(&mut random, length);
            let (mut body, mut buffer) = (BodyCrc::new(), vec![0; HEADER_BYTES + 56]);
            put(&mut body, &mut buffer, &batch, &header, &mut random);
            assert_eq!(body.to == buffer.len(), length >= KNOWN_CRC_FROM_BYTES, "length {length}");
            assert_eq!(body.finish(&buffer), crc32c::crc32c(&buffer[HEADER_BYTES..]), "length {length}");
        }
    }

    #[test]
    fn a_header_of_other_bytes_is_not_believed() {
        let mut random = Random::new(4);
        let (batch, mut header) = batch(&mut random, 3 * KNOWN_CRC_FROM_BYTES);
        header.crc ^= 1;
        let (mut body, mut buffer) = (BodyCrc::new(), vec![0; HEADER_BYTES]);
        put(&mut body, &mut buffer, &batch, &header, &mut random);
        assert_eq!(body.finish(&buffer), crc32c::crc32c(&buffer[HEADER_BYTES..]));
    }

    #[test]
    fn a_bit_that_flips_after_a_batch_was_checked_is_not_blessed() {
        let mut random = Random::new(5);
        let (mut batch, header) = batch(&mut random, 3 * KNOWN_CRC_FROM_BYTES);
        header.verify_crc(&batch).unwrap();
        let at = CRC_COVERS_FROM + random.below((batch.len() - CRC_COVERS_FROM) as u64) as usize;
        batch[at] ^= 1 << random.below(8);
        let (mut body, mut buffer) = (BodyCrc::new(), vec![0; HEADER_BYTES]);
        put(&mut body, &mut buffer, &batch, &header, &mut random);
        assert_ne!(body.finish(&buffer), crc32c::crc32c(&buffer[HEADER_BYTES..]));
    }

    /// The least nanoseconds a call of 9 runs.
    fn nanoseconds(calls: u32, mut call: impl FnMut()) -> f64 {
        let run = |_| {
            let started = Instant::now();
            (0..calls).for_each(|_| call());
            started.elapsed().as_nanos() as f64 / f64::from(calls)
        };
        (0..9).map(run).fold(f64::MAX, f64::min)
    }

    /// `cargo test --release -p storage --lib known_crcs_save -- --ignored --nocapture`
    #[test]
    #[ignore = "prints figures, of release builds"]
    fn prints_what_known_crcs_save() {
        use std::hint::black_box;
        let mut random = Random::new(6);
        let lengths: Vec<usize> = (0..1024).map(|_| random.below(COMMIT_BYTES_MAX as u64) as usize).collect();
        let (mut crc, mut at) = (0, 0);
        let mut next = || {
            at = (at + 1) % lengths.len();
            lengths[at]
        };
        let ours = nanoseconds(200_000, || crc = combined(crc, 1, next()));
        let theirs = nanoseconds(1_000, || crc = crc32c::crc32c_combine(crc, 1, next()));
        println!("one combine: {ours:.0} ns, the crate's {theirs:.0} ns ({:#x})", black_box(crc));
        for length in [512, 1 << 10, 2 << 10, 4 << 10, 8 << 10, 16 << 10, 64 << 10, 128 << 10] {
            // Whole commits of such batches, of at most the bytes given: the CPU's nearest cache has the small ones.
            for commit_bytes in [16 << 10, COMMIT_BYTES_MAX] {
                let (batch, header) = batch(&mut random, length);
                let (mut buffer, mut ranges) = (vec![0; HEADER_BYTES], Vec::new());
                while ranges.is_empty() || buffer.len() + 56 + length <= commit_bytes {
                    buffer.extend_from_slice(&[1; 56]);
                    ranges.push(buffer.len()..buffer.len() + length);
                    buffer.extend_from_slice(&batch);
                }
                let calls = (32 << 20) / buffer.len() as u32;
                let each = ranges.len() as f64;
                let read = nanoseconds(calls, || {
                    black_box(BodyCrc::new().finish(black_box(&buffer)));
                });
                let known = nanoseconds(calls, || {
                    let mut body = BodyCrc::new();
                    for range in &ranges {
                        body.take_batch(black_box(&buffer), range.clone(), &header);
                    }
                    black_box(body.finish(&buffer));
                });
                let (read, known) = (read / each, known / each);
                println!(
                    "{length:>6} B, {each:>4} a commit: read {read:>5.0} ns each, known {known:>5.0} ns"
                );
            }
        }
    }
}
