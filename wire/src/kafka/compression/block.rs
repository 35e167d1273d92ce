//! Incremental decompression of one large snappy or LZ4 block.
//!
//! The libraries decompress a block in one call. A batch may be a single block of many megabytes, which would
//! stall the core for milliseconds. Small blocks still use the libraries, which are faster.
//!
//! References: snappy's `format_description.txt` and the LZ4 block format description.

use std::ops::Range;

use super::Codec;
use crate::kafka::record_batch::BatchError;
use crate::limits::BLOCK_CHUNK_BYTES;

/// The minimum length of an LZ4 match.
const LZ4_MATCH_MIN: usize = 4;
/// An LZ4 block must end with at least this many literals. Its last match must start at least
/// `LZ4_LAST_MATCH_DISTANCE` bytes before the end.
const LZ4_LAST_LITERALS: usize = 5;
const LZ4_LAST_MATCH_DISTANCE: usize = 12;
/// The value of an LZ4 token's length field that indicates additional length bytes.
const LZ4_EXTENDED_LENGTH: usize = 15;

/// The state of a partially decompressed block.
pub(super) struct Block<'a> {
    codec: Codec,
    /// The remaining compressed input.
    input: &'a [u8],
    /// All output so far, because a copy may refer back to any of it.
    output: Vec<u8>,
    /// The declared size of a snappy block, or the maximum size of an LZ4 block.
    size: usize,
    /// The element being decoded.
    element: Element,
    /// The output range of the last LZ4 match.
    last_match: Range<usize>,
}

#[derive(Clone, Copy)]
enum Element {
    /// A literal with `remaining` bytes still to copy. In LZ4, `match_length` is the token's length field for
    /// the match that follows.
    Literal { remaining: usize, match_length: usize },
    /// A copy of `remaining` bytes from `offset` bytes back in the output.
    Copy { offset: usize, remaining: usize },
    /// The next element has not been parsed yet.
    None,
    /// The block has ended.
    End,
}

impl<'a> Block<'a> {
    /// Creates a decoder for a raw snappy block that declares `size` bytes.
    pub(super) fn snappy(block: &'a [u8], size: usize) -> Self {
        let length_bytes = block.iter().position(|byte| byte & 0x80 == 0).map_or(block.len(), |at| at + 1);
        Self::new(Codec::Snappy, &block[length_bytes..], size)
    }

    /// Creates a decoder for an LZ4 block of at most `max_size` bytes.
    pub(super) fn lz4(block: &'a [u8], max_size: usize) -> Self {
        Self::new(Codec::Lz4, block, max_size)
    }

    fn new(codec: Codec, input: &'a [u8], size: usize) -> Self {
        Self { codec, input, output: Vec::new(), size, element: Element::None, last_match: 0..0 }
    }

    fn corrupt(&self) -> BatchError {
        BatchError::Compressed { codec: self.codec, reason: "corrupt block" }
    }

    /// Returns the next chunk of output, which is empty at the end of the block.
    pub(super) fn next(&mut self) -> Result<&[u8], BatchError> {
        let from = self.output.len();
        while self.output.len() - from < BLOCK_CHUNK_BYTES {
            let capacity = BLOCK_CHUNK_BYTES - (self.output.len() - from);
            match self.element {
                Element::None => self.element = self.next_element()?,
                Element::End => break,
                Element::Literal { remaining, match_length } => {
                    let count = remaining.min(capacity);
                    let (head, tail) = self.input.split_at(count);
                    self.output.extend_from_slice(head);
                    self.input = tail;
                    self.element = match (remaining - count, self.codec) {
                        (0, Codec::Lz4) => self.lz4_match(match_length)?,
                        (0, _) => Element::None,
                        (remaining, _) => Element::Literal { remaining, match_length },
                    };
                }
                Element::Copy { offset, remaining } => {
                    let count = remaining.min(capacity);
                    self.copy(offset, count);
                    let remaining = remaining - count;
                    self.element =
                        if remaining == 0 { Element::None } else { Element::Copy { offset, remaining } };
                }
            }
        }
        Ok(&self.output[from..])
    }

    /// Returns `true` if the block has ended.
    pub(super) fn is_done(&self) -> bool {
        matches!(self.element, Element::End)
    }

    /// Returns `true` if a finished block meets LZ4's end-of-block conditions, which liblz4 enforces.
    pub(super) fn has_valid_lz4_ending(&self) -> bool {
        let end = self.output.len();
        self.last_match.end + LZ4_LAST_LITERALS <= end
            && self.last_match.start + LZ4_LAST_MATCH_DISTANCE <= end
    }

    /// Copies `count` bytes from `offset` bytes back. The ranges may overlap, which repeats a short pattern.
    fn copy(&mut self, offset: usize, mut count: usize) {
        let from = self.output.len() - offset;
        while count > 0 {
            let step = count.min(self.output.len() - from);
            self.output.extend_from_within(from..from + step);
            count -= step;
        }
    }

    fn next_element(&mut self) -> Result<Element, BatchError> {
        if self.codec == Codec::Lz4 { self.lz4_literal() } else { self.snappy_element() }
    }

    fn snappy_element(&mut self) -> Result<Element, BatchError> {
        if self.input.is_empty() {
            return if self.output.len() == self.size { Ok(Element::End) } else { Err(self.corrupt()) };
        }
        let tag = self.little_endian(1)?;
        match tag & 3 {
            0 => {
                let length = tag >> 2;
                let remaining = 1 + if length < 60 { length } else { self.little_endian(length - 59)? };
                self.checked_literal(remaining, 0)
            }
            1 => {
                let offset = (tag >> 5) << 8 | self.little_endian(1)?;
                self.checked_copy(offset, 4 + (tag >> 2 & 7))
            }
            kind => {
                let offset = self.little_endian(if kind == 2 { 2 } else { 4 })?;
                self.checked_copy(offset, 1 + (tag >> 2))
            }
        }
    }

    /// Parses the literal that starts an LZ4 sequence.
    fn lz4_literal(&mut self) -> Result<Element, BatchError> {
        let token = self.little_endian(1)?;
        let remaining = self.lz4_length(token >> 4)?;
        self.checked_literal(remaining, token & 0x0f)
    }

    /// Parses the match that follows an LZ4 literal, or detects the end of the block.
    fn lz4_match(&mut self, length: usize) -> Result<Element, BatchError> {
        if self.input.is_empty() {
            return Ok(Element::End);
        }
        let offset = self.little_endian(2)?;
        let length = self.lz4_length(length)?;
        self.last_match = self.output.len()..self.output.len() + length + LZ4_MATCH_MIN;
        self.checked_copy(offset, length + LZ4_MATCH_MIN)
    }

    /// Reads a length that starts in the token and may continue in extra bytes.
    fn lz4_length(&mut self, token: usize) -> Result<usize, BatchError> {
        let mut length = token;
        let mut has_more = token == LZ4_EXTENDED_LENGTH;
        while has_more {
            let byte = self.little_endian(1)?;
            length += byte;
            // Stop early once the length is known to be too large.
            has_more = byte == 255 && length <= self.size;
        }
        Ok(length)
    }

    fn checked_literal(&self, remaining: usize, match_length: usize) -> Result<Element, BatchError> {
        let fits = remaining <= self.input.len() && remaining <= self.size - self.output.len();
        if fits { Ok(Element::Literal { remaining, match_length }) } else { Err(self.corrupt()) }
    }

    fn checked_copy(&self, offset: usize, remaining: usize) -> Result<Element, BatchError> {
        let fits = (1..=self.output.len()).contains(&offset) && remaining <= self.size - self.output.len();
        if fits { Ok(Element::Copy { offset, remaining }) } else { Err(self.corrupt()) }
    }

    /// Reads a little-endian integer of one to four bytes.
    fn little_endian(&mut self, bytes: usize) -> Result<usize, BatchError> {
        let (number, rest) = self.input.split_at_checked(bytes).ok_or_else(|| self.corrupt())?;
        self.input = rest;
        Ok(number.iter().rev().fold(0, |high, byte| high << 8 | usize::from(*byte)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kafka::sample::SampleRng;

    /// Returns a mix of compressible and incompressible data, with long and short repetitions.
    fn sample(rng: &mut SampleRng, len: usize) -> Vec<u8> {
        let mut bytes = Vec::new();
        while bytes.len() < len {
            let bits = rng.below(14);
            let count = 1 + rng.below(1 << bits);
            match rng.below(3) {
                0 => bytes.extend((0..count).map(|_| rng.next_u64() as u8)),
                1 => bytes.extend(std::iter::repeat_n(rng.next_u64() as u8, count)),
                _ if bytes.is_empty() => {}
                _ => {
                    let from = rng.below(bytes.len());
                    let to = (from + count).min(bytes.len());
                    bytes.extend_from_within(from..to);
                }
            }
        }
        bytes.truncate(len);
        bytes
    }

    fn decode_all(mut block: Block<'_>) -> Result<Vec<u8>, BatchError> {
        let mut output = Vec::new();
        loop {
            let chunk = block.next()?;
            if chunk.is_empty() {
                return Ok(output);
            }
            assert!(chunk.len() <= BLOCK_CHUNK_BYTES);
            output.extend_from_slice(chunk);
        }
    }

    fn snappy(block: &[u8]) -> Result<Vec<u8>, BatchError> {
        let size = snap::raw::decompress_len(block).unwrap_or_default();
        decode_all(Block::snappy(block, size))
    }

    const MAX_SIZE: usize = 4 << 20;

    #[test]
    fn incremental_decoding_round_trips_library_output() {
        let mut rng = SampleRng::new(7);
        for len in [0, 1, 12, 64, 1000, 65_536, 70_000, 300_000, 1 << 20] {
            for _ in 0..4 {
                let input = sample(&mut rng, len);
                let block = snap::raw::Encoder::new().compress_vec(&input).unwrap();
                assert_eq!(snappy(&block).as_ref(), Ok(&input), "snappy {len}");
                let block = lz4_flex::block::compress(&input);
                assert_eq!(decode_all(Block::lz4(&block, MAX_SIZE)).as_ref(), Ok(&input), "lz4 {len}");
                assert!(
                    len == 0 || decode_all(Block::lz4(&block, len - 1)).is_err(),
                    "output exceeds the maximum size"
                );
            }
        }
    }

    #[test]
    fn copies_beyond_encoder_window_are_decoded() {
        // A snappy literal of 70,000 bytes, then a four-byte copy from 70,000 bytes back with a four-byte
        // offset.
        let literal: Vec<u8> = (0..70_000_u32).map(|at| (at % 251) as u8).collect();
        let mut block = vec![0xf4, 0xa2, 0x04, 62 << 2, 0x6f, 0x11, 0x01];
        block.extend_from_slice(&literal);
        block.extend_from_slice(&[3 << 2 | 3, 0x70, 0x11, 0x01, 0x00]);
        let expected = [&literal[..], &literal[..4]].concat();
        assert_eq!(snap::raw::Decoder::new().decompress_vec(&block).unwrap(), expected);
        assert_eq!(snappy(&block), Ok(expected));
    }

    #[test]
    fn corrupt_blocks_are_rejected_like_the_libraries() {
        let mut rng = SampleRng::new(11);
        for round in 0..4000 {
            let len = 1 + rng.below(3000);
            let input = sample(&mut rng, len);
            let mut block = if round % 2 == 0 {
                snap::raw::Encoder::new().compress_vec(&input).unwrap()
            } else {
                lz4_flex::block::compress(&input)
            };
            let at = rng.below(block.len());
            if rng.below(3) == 0 {
                block.truncate(at);
            } else {
                block[at] = rng.next_u64() as u8;
            }
            if round % 2 == 0 {
                let declared_size = snap::raw::decompress_len(&block).unwrap_or_default();
                // The incremental decoder is never used for a block with a zero or invalid declared size.
                if (1..=MAX_SIZE).contains(&declared_size) {
                    assert_eq!(snappy(&block).ok(), snap::raw::Decoder::new().decompress_vec(&block).ok());
                }
            } else {
                let library = lz4_flex::block::decompress(&block, MAX_SIZE).ok();
                assert_eq!(decode_all(Block::lz4(&block, MAX_SIZE)).ok(), library, "{round}");
            }
        }
    }
}
