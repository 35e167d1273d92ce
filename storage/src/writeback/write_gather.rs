//! Assembles one writeback write from slices that are written in place and copies of the rest.
//!
//! Direct I/O can write from memory that is sector-aligned both in memory and in the file. Large payloads are
//! aligned that way in their commit (see [`format`](crate::commit_log::format)). Only small payloads, and the
//! sectors shared by two payloads, are copied.

use std::ops::Range;

use bytes::Bytes;
use reactor::FixedBuffer;

use crate::limits::{BLOCK, SECTOR, ZERO_COPY_WRITE_BYTES_MIN};

/// The data for one write, in whole blocks.
pub(crate) struct WriteSource {
    pub(crate) bytes: WriteBuffers,
    /// The number of bytes that were copied.
    pub(crate) copied: u64,
}

/// The memory that a write takes its data from.
pub(crate) enum WriteBuffers {
    /// A single buffer into which everything was copied.
    Contiguous(Bytes),
    /// Several buffers, in file order.
    Vectored(Vec<Bytes>),
}

/// Collects the data for one write.
pub(crate) struct Gather {
    /// The copied bytes. Its length is congruent to `at` modulo the sector size.
    buffer: FixedBuffer,
    pieces: Vec<Piece>,
    /// The file position of the next byte.
    at: u64,
    /// Whether aligned data may be written without copying.
    in_place: bool,
}

enum Piece {
    Copied(Range<usize>),
    InPlace(Bytes),
}

impl Gather {
    /// Starts a write at `at`, which must be a block boundary. `buffer` must be empty and large enough for
    /// the whole write.
    pub(crate) fn new(buffer: FixedBuffer, at: u64, in_place: bool) -> Self {
        assert!(at.is_multiple_of(BLOCK) && buffer.is_empty());
        Self { buffer, pieces: Vec::new(), at, in_place }
    }

    /// Returns the file position after the bytes added so far.
    pub(crate) fn at(&self) -> u64 {
        self.at
    }

    /// Returns how many more bytes can be added, even if all of them have to be copied.
    pub(crate) fn copy_capacity(&self) -> u64 {
        self.buffer.remaining() as u64
    }

    /// Adds the next bytes.
    pub(crate) fn add(&mut self, bytes: &Bytes) {
        let mut bytes = bytes.clone();
        while !bytes.is_empty() {
            let into_sector = (self.at % SECTOR as u64) as usize;
            let to_next = (SECTOR - into_sector) % SECTOR;
            let is_aligned = bytes.as_ptr().addr() % SECTOR == into_sector;
            let in_place = self.in_place && is_aligned && bytes.len() >= to_next + ZERO_COPY_WRITE_BYTES_MIN;
            if in_place && to_next == 0 {
                let piece = bytes.split_to(bytes.len() / SECTOR * SECTOR);
                self.at += piece.len() as u64;
                self.pieces.push(Piece::InPlace(piece));
            } else {
                let length = if in_place { to_next } else { bytes.len() };
                self.copy(&bytes.split_to(length));
            }
        }
    }

    fn copy(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
        self.push_copied(bytes.len());
    }

    /// Adds the last `length` bytes of the copy buffer to the write.
    fn push_copied(&mut self, length: usize) {
        let end = self.buffer.len();
        self.at += length as u64;
        match self.pieces.last_mut() {
            Some(Piece::Copied(range)) => range.end = end,
            _ => self.pieces.push(Piece::Copied(end - length..end)),
        }
    }

    /// Returns the collected data, padded with zeros to the end of the block.
    pub(crate) fn finish(mut self) -> WriteSource {
        let zeros = (self.at.next_multiple_of(BLOCK) - self.at) as usize;
        if zeros > 0 {
            self.buffer.resize(self.buffer.len() + zeros, 0);
            self.push_copied(zeros);
        }
        let copies = self.buffer.freeze();
        let copied = copies.len() as u64;
        if self.pieces.iter().all(|piece| matches!(piece, Piece::Copied(_))) {
            return WriteSource { bytes: WriteBuffers::Contiguous(copies), copied };
        }
        let part = |piece| match piece {
            Piece::Copied(range) => copies.slice(range),
            Piece::InPlace(bytes) => bytes,
        };
        WriteSource { bytes: WriteBuffers::Vectored(self.pieces.into_iter().map(part).collect()), copied }
    }
}

#[cfg(test)]
mod tests {
    use fastrand::Rng;

    use super::*;
    use crate::SEEDS;

    fn is_sector_aligned(part: &Bytes) -> bool {
        part.as_ptr().addr().is_multiple_of(SECTOR) && part.len().is_multiple_of(SECTOR)
    }

    /// Returns a copy of `bytes` whose address is `remainder` modulo the sector size.
    fn with_alignment(remainder: usize, bytes: &[u8]) -> Bytes {
        let mut memory = reactor::aligned(remainder + bytes.len());
        memory.resize(remainder, 0);
        memory.extend_from_slice(bytes);
        memory.freeze().slice(remainder..)
    }

    async fn check(rng: &mut Rng, in_place: bool) -> bool {
        let from = rng.u64(..4) * BLOCK;
        let mut gather = Gather::new(reactor::fixed_buffer().await, from, in_place);
        let mut expected = Vec::new();
        for _ in 0..rng.u64(..6) {
            let max = [600, 100_000, 5 * SECTOR as u64][rng.usize(..3)];
            let length = rng.u64(..max) as usize;
            let mut bytes = vec![0; length];
            rng.fill(&mut bytes);
            let aligned = (gather.at() % SECTOR as u64) as usize;
            let remainder = if rng.u64(..3) == 0 { rng.usize(..SECTOR) } else { aligned };
            gather.add(&with_alignment(remainder, &bytes));
            expected.extend_from_slice(&bytes);
        }
        assert_eq!(gather.at(), from + expected.len() as u64);
        expected.resize(expected.len().next_multiple_of(BLOCK as usize), 0);
        let source = gather.finish();
        match source.bytes {
            WriteBuffers::Contiguous(bytes) => {
                assert_eq!(bytes, expected);
                assert_eq!(source.copied, expected.len() as u64);
                false
            }
            WriteBuffers::Vectored(parts) => {
                assert!(source.copied < expected.len() as u64);
                assert!(parts.iter().all(is_sector_aligned));
                assert_eq!(parts.concat(), expected);
                true
            }
        }
    }

    #[test]
    fn gathered_data_matches_input_and_is_sector_aligned() {
        reactor::Builder::new("gather")
            .run(|| async {
                let (mut any, mut rng) = (false, Rng::with_seed(1));
                for _ in SEEDS.flat_map(|_| 0..20) {
                    any |= check(&mut rng, true).await;
                    assert!(!check(&mut rng, false).await);
                }
                assert!(any);
            })
            .unwrap();
    }
}
