//! Computes the CRC-32C of a commit's body without rereading batches whose CRC is already known.
//!
//! A batch's CRC covers all but its first 21 bytes, and the caller that stages the batch has verified or
//! computed it. For a large unfragmented batch, only those 21 bytes are read. The rest is folded in from its
//! CRC and length, as `crc(A ‖ B) = crc(A) · x^(8·|B|) mod P ⊕ crc(B)`, which takes a few multiplications for
//! any length. The result equals the CRC of all bytes, so the on-disk format is unaffected.
//!
//! When a batch is folded in, its first 21 bytes and everything before it in the buffer must be final. All
//! other bytes (small batches, fragments, carried blocks, entries without payload, padding) are read with the
//! next batch or at the end. Debug builds, which include all tests and the simulator, verify the result
//! against a full CRC whenever a commit is sealed. Release builds verify a sample, and panic rather than
//! write a wrong CRC.
//!
//! If memory is corrupted between the validation of a large batch and its commit, the commit's CRC does not
//! match the written bytes. Recovery then treats the commit as corrupt (or as torn, if it is the latest and
//! no header advertises it as durable) instead of accepting bad data. An unverified batch with a wrong CRC
//! has the same effect, and invalidates its whole commit and all later ones. This is why
//! [`Append`](crate::Append) requires a verified CRC.

use std::ops::Range;

use wire::kafka::record_batch::{BatchHeader, CRC_COVERS_FROM};

use super::format::HEADER_BYTES;
use crate::crc::combine;
use crate::limits::CRC_COMBINE_BYTES_MIN;

/// The running CRC of the open commit's entries.
#[derive(Debug)]
pub(super) struct BodyCrc {
    /// The buffer position up to which `crc` covers the bytes after the commit header.
    position: usize,
    crc: u32,
}

impl BodyCrc {
    /// Returns the state for a commit without entries.
    pub(super) fn new() -> Self {
        Self { position: HEADER_BYTES, crc: 0 }
    }

    /// Folds in the bytes up to and including the batch at `range`, using the CRC in `header`. Does nothing
    /// for a small batch. The batch's base offset and leader epoch may differ from those in `header`, but
    /// must be final.
    pub(super) fn add_batch(&mut self, buffer: &[u8], range: Range<usize>, header: &BatchHeader) {
        // Guard against a header that belongs to another batch, since a wrong CRC here would lose the whole
        // commit.
        let matches_header = |batch| {
            BatchHeader::parse(batch)
                .is_ok_and(|original| original.size == batch.len() && original.crc == header.crc)
        };
        if range.len() < CRC_COMBINE_BYTES_MIN || !matches_header(&buffer[range.clone()]) {
            return;
        }
        let covered = range.start + CRC_COVERS_FROM;
        let before = wire::checksum::crc32c_append(self.crc, &buffer[self.position..covered]);
        self.crc = combine(before, header.crc, range.end - covered);
        self.position = range.end;
    }

    /// Returns the CRC of all entries in `buffer`, which must end with the last entry.
    pub(super) fn finish(self, buffer: &[u8]) -> u32 {
        wire::checksum::crc32c_append(self.crc, &buffer[self.position..])
    }
}

#[cfg(test)]
mod tests {
    use fastrand::Rng;

    use super::*;
    use crate::SEEDS;
    use crate::crc::crc_with_header;
    use crate::limits::COMMIT_BYTES_MAX;
    use wire::kafka::record_batch::{
        HEADER_LEN, MAGIC, TimestampType, set_base_offset, set_crc, set_leader_epoch, set_timestamps,
    };

    fn random_bytes(rng: &mut Rng, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        rng.fill(&mut bytes);
        bytes
    }

    /// Returns a random batch, valid only in its length, magic and CRC, and its header.
    fn batch(rng: &mut Rng, length: usize) -> (Vec<u8>, BatchHeader) {
        let mut bytes = random_bytes(rng, length);
        bytes[8..12].copy_from_slice(&(length as i32 - 12).to_be_bytes());
        bytes[16] = MAGIC as u8;
        set_crc(&mut bytes);
        let header = BatchHeader::parse(&bytes).unwrap();
        (bytes, header)
    }

    fn random_length(rng: &mut Rng) -> usize {
        let max = if rng.u32(..20) == 0 { 300_000 } else { 4 * CRC_COMBINE_BYTES_MIN as u64 };
        HEADER_LEN + rng.u64(..max) as usize
    }

    /// Appends a batch, sets its offset and epoch, and folds it into `body`.
    fn put(body: &mut BodyCrc, buffer: &mut Vec<u8>, batch: &[u8], header: &BatchHeader, rng: &mut Rng) {
        let start = buffer.len();
        buffer.extend_from_slice(batch);
        set_base_offset(&mut buffer[start..], rng.i64(..));
        set_leader_epoch(&mut buffer[start..], rng.i32(..));
        body.add_batch(buffer, start..buffer.len(), header);
    }

    #[test]
    fn combined_crc_equals_full_crc() {
        let mut known = 0;
        for seed in SEEDS {
            let mut rng = Rng::with_seed(seed);
            let mut buffer = vec![0xAA; HEADER_BYTES];
            let mut body = BodyCrc::new();
            for _ in 0..rng.u64(..30) {
                let between = rng.usize(..200);
                buffer.extend(random_bytes(&mut rng, between));
                let length = random_length(&mut rng);
                let (batch, header) = batch(&mut rng, length);
                if rng.u32(..4) == 0 {
                    buffer.extend(batch);
                } else {
                    put(&mut body, &mut buffer, &batch, &header, &mut rng);
                    known += u64::from(body.position == buffer.len());
                }
            }
            assert_eq!(body.finish(&buffer), wire::checksum::crc32c(&buffer[HEADER_BYTES..]), "seed {seed}");
        }
        assert!(known > 500, "{known}");
    }

    #[test]
    fn log_append_time_header_gets_correct_crc() {
        let mut rng = Rng::with_seed(7);
        for _ in 0..200 {
            let length = random_length(&mut rng);
            let (mut batch, original) = batch(&mut rng, length);
            let max_timestamp = rng.i64(..);
            let attributes = original.attributes.with_timestamp_type(TimestampType::LogAppendTime);
            let stamped = BatchHeader { attributes, max_timestamp, ..original };
            let stamped = BatchHeader { crc: crc_with_header(&stamped, &original), ..stamped };
            set_timestamps(&mut batch, TimestampType::LogAppendTime, max_timestamp);
            assert_eq!(BatchHeader::parse(&batch).unwrap(), stamped);
        }
    }

    #[test]
    fn crc_is_correct_for_any_batch_length() {
        let mut rng = Rng::with_seed(1);
        let longest = COMMIT_BYTES_MAX - HEADER_BYTES - super::super::format::ENTRY_BYTES;
        let around = |length: usize| length - 40..length + 40;
        let lengths = around(CRC_COMBINE_BYTES_MIN)
            .chain((13..20).flat_map(|power| around(1 << power)))
            .chain((CRC_COMBINE_BYTES_MIN..longest).step_by(10_007))
            .chain([longest]);
        for length in lengths {
            let (batch, header) = batch(&mut rng, length);
            let (mut body, mut buffer) = (BodyCrc::new(), vec![0; HEADER_BYTES + 56]);
            put(&mut body, &mut buffer, &batch, &header, &mut rng);
            assert_eq!(body.position == buffer.len(), length >= CRC_COMBINE_BYTES_MIN, "length {length}");
            assert_eq!(
                body.finish(&buffer),
                wire::checksum::crc32c(&buffer[HEADER_BYTES..]),
                "length {length}"
            );
        }
    }

    #[test]
    fn mismatched_header_is_ignored() {
        let mut rng = Rng::with_seed(4);
        let (batch, mut header) = batch(&mut rng, 3 * CRC_COMBINE_BYTES_MIN);
        header.crc ^= 1;
        let (mut body, mut buffer) = (BodyCrc::new(), vec![0; HEADER_BYTES]);
        put(&mut body, &mut buffer, &batch, &header, &mut rng);
        assert_eq!(body.finish(&buffer), wire::checksum::crc32c(&buffer[HEADER_BYTES..]));
    }

    #[test]
    fn bit_flip_after_validation_causes_crc_mismatch() {
        let mut rng = Rng::with_seed(5);
        let (mut batch, header) = batch(&mut rng, 3 * CRC_COMBINE_BYTES_MIN);
        header.verify_crc(&batch).unwrap();
        let at = CRC_COVERS_FROM + rng.usize(..batch.len() - CRC_COVERS_FROM);
        batch[at] ^= 1 << rng.u64(..8);
        let (mut body, mut buffer) = (BodyCrc::new(), vec![0; HEADER_BYTES]);
        put(&mut body, &mut buffer, &batch, &header, &mut rng);
        assert_ne!(body.finish(&buffer), wire::checksum::crc32c(&buffer[HEADER_BYTES..]));
    }
}
