//! The LZ4 frame format with independent blocks, as Kafka clients write it.
//!
//! ```text
//! magic 04 22 4d 18 | FLG BD [content size 8] [dictionary id 4] HC | blocks: length 4 (top bit: stored), bytes, [xxh32]
//! | 00 00 00 00 | [xxh32 of the content]
//! ```
//!
//! The frame is parsed here because the library would allocate the 4 MiB that a 15-byte header can declare.
//! Blocks are decompressed with liblz4, as in Java and librdkafka, because other decoders accept blocks on
//! which those consumers stall.
//!
//! References: LZ4 frame format description 1.6, and KIP-57 (the header checksum is correct only since
//! message format v1).

use std::hash::Hasher as _;

use lz4_flex::block::{compress_into, get_maximum_output_size};
use twox_hash::xxhash32::Hasher as Xxh32;

use super::block::Block;
use super::{Codec, OutputBuffer};
use crate::kafka::record_batch::BatchError;
use crate::limits::{BLOCK_CHUNK_BYTES, ONE_SHOT_BLOCK_BYTES_MAX};

const MAGIC: u32 = 0x184d_2204;
const VERSION_MASK: u8 = 0xc0;
const VERSION: u8 = 0x40;
const INDEPENDENT: u8 = 0x20;
const BLOCK_CHECKSUM: u8 = 0x10;
const CONTENT_SIZE: u8 = 0x08;
const CONTENT_CHECKSUM: u8 = 0x04;
const DICTIONARY: u8 = 0x01;
/// The reserved bits of the FLG and BD bytes. Consumers reject a frame with any of them set.
const RESERVED: [u8; 2] = [0x02, 0x8f];
const STORED: u32 = 0x8000_0000;
/// The maximum expansion ratio of an LZ4 block.
const RATIO_MAX: usize = 255;
/// The block size used for compression, as in Kafka's Java client. `BLOCK_BYTES_ID` is the matching BD byte.
pub(super) const BLOCK_BYTES: usize = 64 * 1024;
const BLOCK_BYTES_ID: u8 = 0x40;

fn codec_error(reason: &'static str) -> BatchError {
    BatchError::Compressed { codec: Codec::Lz4, reason }
}

fn header_checksum(descriptor: &[u8]) -> u8 {
    (Xxh32::oneshot(0, descriptor) >> 8) as u8
}

/// Writes the frame header.
pub(super) fn write_header(out: &mut Vec<u8>) {
    let descriptor = [VERSION | INDEPENDENT, BLOCK_BYTES_ID];
    out.extend_from_slice(&MAGIC.to_le_bytes());
    out.extend_from_slice(&descriptor);
    out.push(header_checksum(&descriptor));
}

/// Compresses up to [`BLOCK_BYTES`] and appends them as one block.
pub(super) fn compress_block(block: &[u8], out: &mut Vec<u8>) -> Result<(), BatchError> {
    let at = out.len();
    out.resize(at + 4 + get_maximum_output_size(block.len()), 0);
    let len = compress_into(block, &mut out[at + 4..]).map_err(|_| codec_error("compression failed"))?;
    let (len, word) = if len < block.len() {
        (len, len as u32)
    } else {
        out[at + 4..at + 4 + block.len()].copy_from_slice(block);
        (block.len(), block.len() as u32 | STORED)
    };
    out[at..at + 4].copy_from_slice(&word.to_le_bytes());
    out.truncate(at + 4 + len);
    Ok(())
}

/// Writes the end mark of a frame.
pub(super) fn write_end_mark(out: &mut Vec<u8>) {
    out.extend_from_slice(&[0; 4]);
}

/// A decoder that reads a frame block by block.
pub(super) struct Frame<'a> {
    rest: &'a [u8],
    block_bytes_max: usize,
    block_checksum: bool,
    content_remaining: Option<u64>,
    content_checksum: Option<Xxh32>,
    ended: bool,
    /// A large block that is being decompressed incrementally.
    large: Option<Box<Block<'a>>>,
    /// The remainder of an uncompressed block.
    stored: &'a [u8],
    /// Whether a block was empty, which Java cannot read, or a large block violated the end-of-block
    /// conditions.
    has_nonstandard_block: bool,
}

impl<'a> Frame<'a> {
    pub(super) fn new(input: &'a [u8]) -> Result<Self, BatchError> {
        let mut rest = input;
        if u32::from_le_bytes(take(&mut rest)?) != MAGIC {
            return Err(codec_error("invalid frame magic"));
        }
        let descriptor = rest;
        let [flags, sizes] = take(&mut rest)?;
        if flags & VERSION_MASK != VERSION {
            return Err(codec_error("unknown frame version"));
        }
        if flags & RESERVED[0] != 0 || sizes & RESERVED[1] != 0 {
            return Err(codec_error("reserved bits are set"));
        }
        if flags & INDEPENDENT == 0 {
            return Err(codec_error("linked blocks are not supported"));
        }
        if flags & DICTIONARY != 0 {
            return Err(codec_error("dictionaries are not supported"));
        }
        let block_bytes_max = match sizes >> 4 & 0x07 {
            id @ 4..=7 => 1 << (8 + 2 * id),
            _ => return Err(codec_error("unknown block size")),
        };
        let content_left =
            if flags & CONTENT_SIZE == 0 { None } else { Some(u64::from_le_bytes(take(&mut rest)?)) };
        let descriptor = &descriptor[..descriptor.len() - rest.len()];
        let [checksum] = take(&mut rest)?;
        if checksum != header_checksum(descriptor) {
            return Err(codec_error("header checksum mismatch"));
        }
        Ok(Self {
            rest,
            block_bytes_max,
            block_checksum: flags & BLOCK_CHECKSUM != 0,
            content_remaining: content_left,
            content_checksum: (flags & CONTENT_CHECKSUM != 0).then(|| Xxh32::with_seed(0)),
            ended: false,
            large: None,
            stored: &[],
            has_nonstandard_block: false,
        })
    }

    pub(super) fn remaining_input(&self) -> usize {
        self.rest.len() + self.stored.len()
    }

    /// Returns `true` if the finished frame has no trailing data and all consumers can read its blocks.
    pub(super) fn is_portable(&self) -> bool {
        self.remaining_input() == 0 && !self.has_nonstandard_block
    }

    /// Decompresses a block, or a chunk of a large one, and returns the size of the output, which may be 0.
    /// Returns `None` at the end.
    pub(super) fn next(
        &mut self,
        output: &mut OutputBuffer,
        remaining: usize,
    ) -> Result<Option<usize>, BatchError> {
        if self.ended {
            return Ok(None);
        }
        let count = if let Some(block) = &mut self.large {
            output.write(block.next()?)
        } else if !self.stored.is_empty() {
            let (head, tail) = self.stored.split_at(self.stored.len().min(BLOCK_CHUNK_BYTES));
            self.stored = tail;
            output.write(head)
        } else if let Some((block, stored)) = self.next_block()? {
            self.start_block(block, stored, output)?
        } else {
            return Ok(None);
        };
        if count > remaining {
            return Ok(Some(count));
        }
        if let Some(content_left) = &mut self.content_remaining {
            *content_left =
                content_left.checked_sub(count as u64).ok_or(codec_error("content size mismatch"))?;
        }
        if let Some(hash) = &mut self.content_checksum {
            hash.write(output.spare(count));
        }
        if let Some(done) = self.large.take_if(|block| count == 0 && block.is_done()) {
            self.has_nonstandard_block |= !done.has_valid_lz4_ending();
        }
        Ok(Some(count))
    }

    /// Returns the next block and whether it is uncompressed, or `None` at the end of the frame.
    fn next_block(&mut self) -> Result<Option<(&'a [u8], bool)>, BatchError> {
        let word = u32::from_le_bytes(take(&mut self.rest)?);
        if word == 0 {
            self.finish()?;
            return Ok(None);
        }
        let len = (word & !STORED) as usize;
        if len > self.block_bytes_max {
            return Err(codec_error("block exceeds the maximum size"));
        }
        let block = self.rest.get(..len).ok_or(codec_error("truncated block"))?;
        self.rest = &self.rest[len..];
        if self.block_checksum && u32::from_le_bytes(take(&mut self.rest)?) != Xxh32::oneshot(0, block) {
            return Err(codec_error("block checksum mismatch"));
        }
        Ok(Some((block, word & STORED != 0)))
    }

    /// Decompresses a small block into `output`. For a large or uncompressed block, only sets up the state
    /// and returns 0.
    fn start_block(
        &mut self,
        block: &'a [u8],
        stored: bool,
        output: &mut OutputBuffer,
    ) -> Result<usize, BatchError> {
        if stored {
            self.has_nonstandard_block |= block.is_empty();
            self.stored = block;
            return Ok(0);
        }
        let max_size = self.block_bytes_max.min(block.len().saturating_mul(RATIO_MAX));
        if max_size > ONE_SHOT_BLOCK_BYTES_MAX {
            self.large = Some(Box::new(Block::lz4(block, max_size)));
            return Ok(0);
        }
        let count = ::lz4::block::decompress_to_buffer(block, Some(max_size as i32), output.spare(max_size))
            .map_err(|_| codec_error("corrupt block"))?;
        self.has_nonstandard_block |= count == 0;
        Ok(count)
    }

    fn finish(&mut self) -> Result<(), BatchError> {
        self.ended = true;
        if let Some(hash) = self.content_checksum.take()
            && u32::from_le_bytes(take(&mut self.rest)?) != hash.finish_32()
        {
            return Err(codec_error("content checksum mismatch"));
        }
        if self.content_remaining.is_some_and(|remaining| remaining != 0) {
            return Err(codec_error("content size mismatch"));
        }
        Ok(())
    }
}

fn take<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N], BatchError> {
    let (head, tail) = rest.split_first_chunk::<N>().ok_or(codec_error("unexpected end of input"))?;
    *rest = tail;
    Ok(*head)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_with_reserved_bit_is_rejected() {
        let is_accepted = |descriptor: [u8; 2]| {
            Frame::new(&[&MAGIC.to_le_bytes()[..], &descriptor, &[header_checksum(&descriptor)]].concat())
                .is_ok()
        };
        assert!(is_accepted([0x60, 0x40]));
        for descriptor in [[0x62, 0x40], [0x60, 0x41], [0x60, 0x48], [0x60, 0xc0]] {
            assert!(!is_accepted(descriptor), "{descriptor:x?}");
        }
    }
}
