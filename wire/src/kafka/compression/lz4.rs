//! The LZ4 frame format with independent blocks, as Kafka's clients write it.
//!
//! ```text
//! magic 04 22 4d 18 | FLG BD [content size 8] [dictionary id 4] HC | blocks: length 4 (top bit: stored), bytes, [xxh32]
//! | 00 00 00 00 | [xxh32 of the content]
//! ```
//! The frame is read here rather than by a library because the library allocates the 4 MiB that a 15-byte header may claim.
//! Blocks are decompressed by liblz4, as Java and librdkafka do it: other decoders take blocks at which these consumers stand still.
//!
//! Source: LZ4 frame format description 1.6; KIP-57 (the header checksum, which is only right since message format v1).

use std::hash::Hasher as _;

use lz4_flex::block::{compress_into, get_maximum_output_size};
use twox_hash::xxhash32::Hasher as Xxh32;

use super::block::Block;
use super::{Codec, Piece};
use crate::kafka::record_batch::BatchError;
use crate::limits::{BLOCK_AT_ONCE_BYTES, BLOCK_PIECE_BYTES};

const MAGIC: u32 = 0x184d_2204;
const VERSION_MASK: u8 = 0xc0;
const VERSION: u8 = 0x40;
const INDEPENDENT: u8 = 0x20;
const BLOCK_CHECKSUM: u8 = 0x10;
const CONTENT_SIZE: u8 = 0x08;
const CONTENT_CHECKSUM: u8 = 0x04;
const DICTIONARY: u8 = 0x01;
/// Of the two bytes that describe a frame: consumers refuse one in which any is set.
const RESERVED: [u8; 2] = [0x02, 0x8f];
const STORED: u32 = 0x8000_0000;
/// Bytes of output that one byte of an LZ4 block can stand for.
const RATIO_MAX: usize = 255;
/// Bytes of input in one block on output, and the BD byte that says so, as in Kafka's Java client.
pub(super) const BLOCK_BYTES: usize = 64 * 1024;
const BLOCK_BYTES_ID: u8 = 0x40;

fn broken(reason: &'static str) -> BatchError {
    BatchError::Compressed { codec: Codec::Lz4, reason }
}

fn header_checksum(descriptor: &[u8]) -> u8 {
    (Xxh32::oneshot(0, descriptor) >> 8) as u8
}

/// What a frame begins with.
pub(super) fn begin(out: &mut Vec<u8>) {
    let descriptor = [VERSION | INDEPENDENT, BLOCK_BYTES_ID];
    out.extend_from_slice(&MAGIC.to_le_bytes());
    out.extend_from_slice(&descriptor);
    out.push(header_checksum(&descriptor));
}

/// Appends up to [`BLOCK_BYTES`] as a block.
pub(super) fn compress_block(block: &[u8], out: &mut Vec<u8>) -> Result<(), BatchError> {
    let at = out.len();
    out.resize(at + 4 + get_maximum_output_size(block.len()), 0);
    let len = compress_into(block, &mut out[at + 4..]).map_err(|_| broken("cannot compress"))?;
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

/// What a frame ends with.
pub(super) fn end(out: &mut Vec<u8>) {
    out.extend_from_slice(&[0; 4]);
}

/// A frame that is read block by block.
pub(super) struct Frame<'a> {
    rest: &'a [u8],
    block_bytes_max: usize,
    block_checksum: bool,
    content_left: Option<u64>,
    content_checksum: Option<Xxh32>,
    ended: bool,
    /// A large block that has begun.
    large: Option<Box<Block<'a>>>,
    /// What is left of a block that is stored as it is.
    stored: &'a [u8],
    /// A block gave nothing, which Java does not read, or a large one does not end as the format says.
    has_odd_block: bool,
}

impl<'a> Frame<'a> {
    pub(super) fn new(input: &'a [u8]) -> Result<Self, BatchError> {
        let mut rest = input;
        if u32::from_le_bytes(take(&mut rest)?) != MAGIC {
            return Err(broken("no LZ4 frame"));
        }
        let descriptor = rest;
        let [flags, sizes] = take(&mut rest)?;
        if flags & VERSION_MASK != VERSION {
            return Err(broken("unknown version"));
        }
        if flags & RESERVED[0] != 0 || sizes & RESERVED[1] != 0 {
            return Err(broken("reserved bits are set"));
        }
        if flags & INDEPENDENT == 0 {
            return Err(broken("linked blocks are not accepted"));
        }
        if flags & DICTIONARY != 0 {
            return Err(broken("dictionaries are not accepted"));
        }
        let block_bytes_max = match sizes >> 4 & 0x07 {
            id @ 4..=7 => 1 << (8 + 2 * id),
            _ => return Err(broken("unknown block size")),
        };
        let content_left =
            if flags & CONTENT_SIZE == 0 { None } else { Some(u64::from_le_bytes(take(&mut rest)?)) };
        let descriptor = &descriptor[..descriptor.len() - rest.len()];
        let [checksum] = take(&mut rest)?;
        if checksum != header_checksum(descriptor) {
            return Err(broken("wrong header checksum"));
        }
        Ok(Self {
            rest,
            block_bytes_max,
            block_checksum: flags & BLOCK_CHECKSUM != 0,
            content_left,
            content_checksum: (flags & CONTENT_CHECKSUM != 0).then(|| Xxh32::with_seed(0)),
            ended: false,
            large: None,
            stored: &[],
            has_odd_block: false,
        })
    }

    pub(super) fn input_left(&self) -> usize {
        self.rest.len() + self.stored.len()
    }

    /// At its end: whether nothing is behind it, and all consumers read its blocks.
    pub(super) fn is_plain(&self) -> bool {
        self.input_left() == 0 && !self.has_odd_block
    }

    /// A block, or a piece of a large one; 0 when what was gone through gave nothing, `None` at the end.
    pub(super) fn next(&mut self, piece: &mut Piece, left: usize) -> Result<Option<usize>, BatchError> {
        if self.ended {
            return Ok(None);
        }
        let count = if let Some(block) = &mut self.large {
            piece.set(block.next()?)
        } else if !self.stored.is_empty() {
            let (now, later) = self.stored.split_at(self.stored.len().min(BLOCK_PIECE_BYTES));
            self.stored = later;
            piece.set(now)
        } else if let Some((block, stored)) = self.next_block()? {
            self.begin(block, stored, piece)?
        } else {
            return Ok(None);
        };
        if count > left {
            return Ok(Some(count));
        }
        if let Some(content_left) = &mut self.content_left {
            *content_left = content_left.checked_sub(count as u64).ok_or(broken("wrong content size"))?;
        }
        if let Some(hash) = &mut self.content_checksum {
            hash.write(piece.room(count));
        }
        if let Some(done) = self.large.take_if(|block| count == 0 && block.is_done()) {
            self.has_odd_block |= !done.ends_as_lz4_must();
        }
        Ok(Some(count))
    }

    /// The bytes of the next block, and whether they are stored as they are; none at the end of the frame.
    fn next_block(&mut self) -> Result<Option<(&'a [u8], bool)>, BatchError> {
        let word = u32::from_le_bytes(take(&mut self.rest)?);
        if word == 0 {
            self.end()?;
            return Ok(None);
        }
        let len = (word & !STORED) as usize;
        if len > self.block_bytes_max {
            return Err(broken("a block is too large"));
        }
        let block = self.rest.get(..len).ok_or(broken("a block is cut"))?;
        self.rest = &self.rest[len..];
        if self.block_checksum && u32::from_le_bytes(take(&mut self.rest)?) != Xxh32::oneshot(0, block) {
            return Err(broken("wrong block checksum"));
        }
        Ok(Some((block, word & STORED != 0)))
    }

    /// One block into the buffer, or nothing yet of one that is large or stored.
    fn begin(&mut self, block: &'a [u8], stored: bool, piece: &mut Piece) -> Result<usize, BatchError> {
        if stored {
            self.has_odd_block |= block.is_empty();
            self.stored = block;
            return Ok(0);
        }
        let most = self.block_bytes_max.min(block.len().saturating_mul(RATIO_MAX));
        if most > BLOCK_AT_ONCE_BYTES {
            self.large = Some(Box::new(Block::lz4(block, most)));
            return Ok(0);
        }
        let count = ::lz4::block::decompress_to_buffer(block, Some(most as i32), piece.room(most))
            .map_err(|_| broken("a block is corrupt"))?;
        self.has_odd_block |= count == 0;
        Ok(count)
    }

    fn end(&mut self) -> Result<(), BatchError> {
        self.ended = true;
        if let Some(hash) = self.content_checksum.take()
            && u32::from_le_bytes(take(&mut self.rest)?) != hash.finish_32()
        {
            return Err(broken("wrong content checksum"));
        }
        if self.content_left.is_some_and(|left| left != 0) {
            return Err(broken("wrong content size"));
        }
        Ok(())
    }
}

fn take<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N], BatchError> {
    let (head, tail) = rest.split_first_chunk::<N>().ok_or(broken("it ends early"))?;
    *rest = tail;
    Ok(*head)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_with_a_reserved_bit_is_refused() {
        let is_taken = |descriptor: [u8; 2]| {
            Frame::new(&[&MAGIC.to_le_bytes()[..], &descriptor, &[header_checksum(&descriptor)]].concat())
                .is_ok()
        };
        assert!(is_taken([0x60, 0x40]));
        for descriptor in [[0x62, 0x40], [0x60, 0x41], [0x60, 0x48], [0x60, 0xc0]] {
            assert!(!is_taken(descriptor), "{descriptor:x?}");
        }
    }
}
