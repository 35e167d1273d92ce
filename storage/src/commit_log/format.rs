//! The on-disk format of a commit: a header, then consecutive entries, then zero padding to the next block.
//!
//! ```text
//! header (128 bytes, little-endian)
//!   0 magic u64 | 8 version u32 | 12 header crc u32 (of the other 124 bytes) | 16 ring id u128
//!  32 incarnation u64 | 40 sequence u64 | 48 length u32 (header and entries) | 52 entry count u32
//!  56 header crc of the previous commit u32 | 60 body crc u32 (of the entries)
//!  64 highest durable sequence u64 | 72 highest durable checkpoint u64
//!  80 abridged u8 | 84 header crc before abridging u32 | 88 zeros
//! entry (56 bytes, little-endian, followed by `padding` zeros and `length` bytes of payload)
//!   0 kind u8 | 1 segment generation, low 24 bits | 4 length u32 | 8 log id u64
//!  16 segment base i64 | 24 position in the segment u64 | 32 offset i64
//!  40 length of the whole batch u32 | 44 position of this fragment in the batch u32
//!  48 leader epoch i32 | 52 padding u16 | 54 segment generation, high 8 bits | 55 zero
//! ```
//!
//! An abridged commit (see `reference`) is encoded after its successor may have been sealed. The successor
//! therefore holds the CRC of the original header, which the abridged header repeats.
//!
//! Large payloads are padded to have the same sector alignment in the commit as in their segment file.
//! Writeback can then write them directly from the commit buffer, and copies only the sectors that two
//! batches share.
//!
//! The header has its own CRC, so a commit with a corrupt body still reveals its sequence. This lets recovery
//! distinguish lost acknowledged records from a torn tail. The header CRC covers the body CRC and the
//! previous header's CRC, so the chain of headers protects every byte.

use bytes::Bytes;

use crate::limits::{ALIGNED_PAYLOAD_BYTES_MIN, COMMIT_BYTES_MAX, SECTOR};
use crate::log_state::tail::LogPosition;
use crate::types::{LeaderEpoch, LogId, Offset, Position, SegmentId};

/// The size of a commit header.
pub(crate) const HEADER_BYTES: usize = 128;
/// The size of an entry, excluding its payload.
pub(crate) const ENTRY_BYTES: usize = 56;

const MAGIC: u64 = u64::from_le_bytes(*b"CLcommit");
const VERSION: u32 = 2;
const CRC_POSITION: usize = 12;

/// The header of a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CommitHeader {
    /// The ring's id. It is random, so that client data cannot pass for a commit.
    pub(crate) ring_id: u128,
    /// The incarnation of the ring in which the commit was written.
    pub(crate) incarnation: u64,
    /// The commit's sequence number. Sequences start at 1 and have no gaps.
    pub(crate) sequence: u64,
    /// The size of the header and entries, excluding the final padding.
    pub(crate) length: u32,
    /// The number of entries.
    pub(crate) entries: u32,
    /// The header CRC of the previous commit, or 0 for the first commit of a ring.
    pub(crate) previous_crc: u32,
    /// The CRC-32C of the entries.
    pub(crate) body_crc: u32,
    /// All commits up to this sequence were durable when this commit was sealed.
    pub(crate) durable: u64,
    /// The checkpoint with this sequence was durable when this commit was sealed.
    pub(crate) checkpoint: u64,
}

fn array<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    let mut out = [0; N];
    out.copy_from_slice(&bytes[at..at + N]);
    out
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(array(bytes, at))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(array(bytes, at))
}

fn header_crc(bytes: &[u8; HEADER_BYTES]) -> u32 {
    wire::checksum::crc32c_append(wire::checksum::crc32c(&bytes[..CRC_POSITION]), &bytes[CRC_POSITION + 4..])
}

impl CommitHeader {
    /// Returns the encoded header and its CRC, which the next commit stores as `previous_crc`.
    pub(crate) fn encode(&self) -> ([u8; HEADER_BYTES], u32) {
        let mut out = [0; HEADER_BYTES];
        out[0..8].copy_from_slice(&MAGIC.to_le_bytes());
        out[8..12].copy_from_slice(&VERSION.to_le_bytes());
        out[16..32].copy_from_slice(&self.ring_id.to_le_bytes());
        out[32..40].copy_from_slice(&self.incarnation.to_le_bytes());
        out[40..48].copy_from_slice(&self.sequence.to_le_bytes());
        out[48..52].copy_from_slice(&self.length.to_le_bytes());
        out[52..56].copy_from_slice(&self.entries.to_le_bytes());
        out[56..60].copy_from_slice(&self.previous_crc.to_le_bytes());
        out[60..64].copy_from_slice(&self.body_crc.to_le_bytes());
        out[64..72].copy_from_slice(&self.durable.to_le_bytes());
        out[72..80].copy_from_slice(&self.checkpoint.to_le_bytes());
        let crc = header_crc(&out);
        out[CRC_POSITION..CRC_POSITION + 4].copy_from_slice(&crc.to_le_bytes());
        (out, crc)
    }

    /// Encodes the header of an abridged commit whose original header had `original_crc`.
    pub(crate) fn encode_abridged(&self, original_crc: u32) -> [u8; HEADER_BYTES] {
        let (mut out, _) = self.encode();
        out[80] = 1;
        out[84..88].copy_from_slice(&original_crc.to_le_bytes());
        let crc = header_crc(&out);
        out[CRC_POSITION..CRC_POSITION + 4].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes the header at the start of `block`, and returns it with the CRC that the next commit stores.
    /// Returns `None` if the block does not start with a valid header, which is normal.
    pub(crate) fn decode(block: &[u8]) -> Option<(Self, u32)> {
        let bytes: &[u8; HEADER_BYTES] = block.first_chunk()?;
        if u64_at(bytes, 0) != MAGIC || u32_at(bytes, 8) != VERSION {
            return None;
        }
        let crc = u32_at(bytes, CRC_POSITION);
        if header_crc(bytes) != crc {
            return None;
        }
        let header = Self {
            ring_id: u128::from_le_bytes(array(bytes, 16)),
            incarnation: u64_at(bytes, 32),
            sequence: u64_at(bytes, 40),
            length: u32_at(bytes, 48),
            entries: u32_at(bytes, 52),
            previous_crc: u32_at(bytes, 56),
            body_crc: u32_at(bytes, 60),
            durable: u64_at(bytes, 64),
            checkpoint: u64_at(bytes, 72),
        };
        let length = header.length as usize;
        let crc = if bytes[80] == 1 { u32_at(bytes, 84) } else { crc };
        ((HEADER_BYTES..=COMMIT_BYTES_MAX).contains(&length)).then_some((header, crc))
    }
}

/// The operation that a commit log entry records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EntryKind {
    /// Appends a batch, or a fragment of one, to the log.
    Append = 1,
    /// Repeats the partial last block of a segment from earlier entries, so that their ring files can be
    /// reclaimed.
    Carry = 2,
    /// Truncates the log to `offset`, which is at `position` in the segment. The log continues in a segment
    /// of the next generation.
    Truncate = 3,
    /// Advances the log start offset to `offset`.
    LogStart = 4,
    /// Starts a leader epoch at `offset`, the log end offset, without writing a record.
    EpochMarker = 5,
    /// Empties the log and restarts it at `offset`, in a segment of the next generation.
    TruncateFully = 6,
    /// An append whose leading bytes are in the segment file (see [`reference`](super::reference)).
    Reference = 7,
}

/// A commit log entry, without its payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) kind: EntryKind,
    pub(crate) log: LogId,
    /// The segment that the payload belongs to.
    pub(crate) segment: SegmentId,
    /// The position of the payload in the segment.
    pub(crate) position: Position,
    /// The base offset of the batch, for an append. See [`EntryKind`] for the other kinds.
    pub(crate) offset: Offset,
    /// The size of the whole batch, for an append.
    pub(crate) batch_bytes: u32,
    /// The position of this fragment within the batch, for an append.
    pub(crate) fragment_start: u32,
    /// The batch's leader epoch, for an append, or the new epoch, for an epoch start marker.
    pub(crate) epoch: LeaderEpoch,
    /// The size of the payload.
    pub(crate) length: u32,
}

impl Entry {
    /// Creates an entry without a payload. `at` is the truncation point for a truncation, and the log's
    /// current end otherwise.
    pub(crate) fn without_payload(kind: EntryKind, log: LogId, at: LogPosition, offset: Offset) -> Self {
        Self {
            kind,
            log,
            segment: at.segment,
            position: Position(at.position),
            offset,
            batch_bytes: 0,
            fragment_start: 0,
            epoch: LeaderEpoch::NONE,
            length: 0,
        }
    }

    /// Returns the padding between the entry and its payload, if the entry starts at position `at` in its
    /// commit.
    pub(crate) fn padding(&self, at: usize) -> usize {
        if (self.length as usize) < ALIGNED_PAYLOAD_BYTES_MIN {
            return 0;
        }
        let (actual, target) = ((at + ENTRY_BYTES) % SECTOR, (self.position.0 % SECTOR as u64) as usize);
        (target + SECTOR - actual) % SECTOR
    }

    pub(crate) fn encode(&self, padding: usize) -> [u8; ENTRY_BYTES] {
        let mut out = [0; ENTRY_BYTES];
        out[0] = self.kind as u8;
        [out[1], out[2], out[3], out[54]] = self.segment.generation.0.to_le_bytes();
        out[4..8].copy_from_slice(&self.length.to_le_bytes());
        out[8..16].copy_from_slice(&self.log.0.to_le_bytes());
        out[16..24].copy_from_slice(&self.segment.base.0.to_le_bytes());
        out[24..32].copy_from_slice(&self.position.0.to_le_bytes());
        out[32..40].copy_from_slice(&self.offset.0.to_le_bytes());
        out[40..44].copy_from_slice(&self.batch_bytes.to_le_bytes());
        out[44..48].copy_from_slice(&self.fragment_start.to_le_bytes());
        out[48..52].copy_from_slice(&self.epoch.0.to_le_bytes());
        out[52..54].copy_from_slice(&(padding as u16).to_le_bytes());
        out
    }

    /// Decodes an entry and the size of its padding. Returns `None` if it is invalid.
    fn decode(bytes: &[u8; ENTRY_BYTES]) -> Option<(Self, usize)> {
        let kind = match bytes[0] {
            1 => EntryKind::Append,
            2 => EntryKind::Carry,
            3 => EntryKind::Truncate,
            4 => EntryKind::LogStart,
            5 => EntryKind::EpochMarker,
            6 => EntryKind::TruncateFully,
            7 => EntryKind::Reference,
            _ => return None,
        };
        let generation = u32::from_le_bytes([bytes[1], bytes[2], bytes[3], bytes[54]]);
        let entry = Self {
            kind,
            log: LogId(u64_at(bytes, 8)),
            segment: SegmentId::new(i64::from_le_bytes(array(bytes, 16)), generation),
            position: Position(u64_at(bytes, 24)),
            offset: Offset(i64::from_le_bytes(array(bytes, 32))),
            batch_bytes: u32_at(bytes, 40),
            fragment_start: u32_at(bytes, 44),
            epoch: LeaderEpoch(u32_at(bytes, 48) as i32),
            length: u32_at(bytes, 4),
        };
        let is_valid = entry.segment.base.0 >= 0
            && entry.position.0 <= 1 << 40
            && entry.offset.0 >= 0
            && (kind != EntryKind::Append
                || entry
                    .fragment_start
                    .checked_add(entry.length)
                    .is_some_and(|end| end <= entry.batch_bytes));
        is_valid.then_some((entry, usize::from(u16::from_le_bytes(array(bytes, 52)))))
    }

    /// Returns whether this is the last or only fragment of an append.
    pub(crate) fn is_last_fragment(&self) -> bool {
        self.fragment_start + self.length == self.batch_bytes
    }
}

/// Splits a commit's body into entries and their payloads, without copying. Returns `None` unless exactly
/// `count` valid entries fill the body.
pub(crate) fn decode_entries(mut body: Bytes, count: u32) -> Option<Vec<(Entry, Bytes)>> {
    if count as usize > body.len() / ENTRY_BYTES {
        return None;
    }
    let mut out = Vec::with_capacity(count as usize);
    for _ in 0..count {
        let (entry, padding) = Entry::decode(body.first_chunk()?)?;
        if ENTRY_BYTES + padding + entry.length as usize > body.len() {
            return None;
        }
        drop(body.split_to(ENTRY_BYTES + padding));
        out.push((entry, body.split_to(entry.length as usize)));
    }
    body.is_empty().then_some(out)
}

#[cfg(test)]
mod tests {
    use fastrand::Rng;

    use super::*;
    use crate::SEEDS;

    fn random_entry(rng: &mut Rng, length: u32) -> Entry {
        Entry {
            kind: EntryKind::Append,
            log: LogId(rng.u64(..)),
            segment: SegmentId {
                base: crate::types::SegmentBase(rng.i64(0..1 << 40)),
                generation: crate::types::Generation(rng.u32(..)),
            },
            position: Position(rng.u64(..1 << 31)),
            offset: Offset(rng.i64(0..1 << 40)),
            batch_bytes: length + 5,
            fragment_start: 5,
            epoch: LeaderEpoch(rng.i32(0..100)),
            length,
        }
    }

    #[test]
    fn headers_and_entries_round_trip() {
        for seed in SEEDS {
            let mut rng = Rng::with_seed(seed);
            let mut body = Vec::new();
            let mut written = Vec::new();
            for _ in 0..rng.u64(..20) {
                let payload: Vec<u8> = (0..rng.u64(..100)).map(|_| rng.u8(..)).collect();
                let entry = random_entry(&mut rng, payload.len() as u32);
                let padding = rng.usize(..SECTOR);
                body.extend_from_slice(&entry.encode(padding));
                body.resize(body.len() + padding, 0);
                body.extend_from_slice(&payload);
                written.push((entry, Bytes::from(payload)));
            }
            let header = CommitHeader {
                ring_id: u128::from(rng.u64(..)) << 64 | u128::from(rng.u64(..)),
                incarnation: rng.u64(..),
                sequence: rng.u64(..),
                length: (HEADER_BYTES + body.len()) as u32,
                entries: written.len() as u32,
                previous_crc: rng.u32(..),
                body_crc: wire::checksum::crc32c(&body),
                durable: rng.u64(..),
                checkpoint: rng.u64(..),
            };
            let (bytes, crc) = header.encode();
            assert_eq!(CommitHeader::decode(&bytes), Some((header, crc)), "seed {seed}");
            assert_eq!(decode_entries(Bytes::from(body), header.entries), Some(written), "seed {seed}");
        }
    }

    #[test]
    fn header_bit_flip_is_detected() {
        let header = CommitHeader {
            ring_id: 7,
            incarnation: 1,
            sequence: 2,
            length: 4096,
            entries: 0,
            previous_crc: 9,
            body_crc: 0,
            durable: 1,
            checkpoint: 1,
        };
        let (bytes, _) = header.encode();
        for bit in 0..HEADER_BYTES * 8 {
            let mut bytes = bytes;
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(CommitHeader::decode(&bytes), None, "bit {bit}");
        }
    }

    #[test]
    fn random_bytes_never_panic() {
        for seed in SEEDS {
            let mut rng = Rng::with_seed(seed);
            let bytes: Vec<u8> = (0..rng.u64(..400)).map(|_| rng.u8(..)).collect();
            CommitHeader::decode(&bytes);
            decode_entries(Bytes::from(bytes), rng.u32(..8));
        }
    }

    #[test]
    fn entries_keep_their_format() {
        use EntryKind::{Append, Carry, EpochMarker, LogStart, Reference, Truncate, TruncateFully};
        let entry = Entry {
            kind: Append,
            log: LogId(1),
            segment: SegmentId::new(2, 0x0a0b_0c0d),
            position: Position(3),
            offset: Offset(4),
            batch_bytes: 9,
            fragment_start: 5,
            epoch: LeaderEpoch(6),
            length: 7,
        };
        let kinds = [Append, Carry, Truncate, LogStart, EpochMarker, TruncateFully, Reference];
        golden::assert_bytes!("commit_entries", kinds.map(|kind| Entry { kind, ..entry }.encode(8)));
    }
}
