//! Snappy as Kafka clients write it: framed by snappy-java's `SnappyOutputStream`, or as one raw block.

use super::block::Block;
use super::{Codec, OutputBuffer};
use crate::kafka::record_batch::BatchError;
use crate::limits::ONE_SHOT_BLOCK_BYTES_MAX;

/// The stream header: `\x82SNAPPY\0`, version 1, minimum compatible version 1.
const HEADER: &[u8; 16] = b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01";
/// The length of the magic number in the header.
const MAGIC_LEN: usize = 8;
/// The length of the header prefix that distinguishes a header from a block length. No valid length has these
/// bytes.
const MAGIC_HEAD_LEN: usize = 4;
/// The block size used for compression, as in snappy-java.
pub(super) const BLOCK_BYTES: usize = 32 * 1024;

fn codec_error(reason: &'static str) -> BatchError {
    BatchError::Compressed { codec: Codec::Snappy, reason }
}

/// Writes the stream header.
pub(super) fn write_header(out: &mut Vec<u8>) {
    out.extend_from_slice(HEADER);
}

/// Compresses up to [`BLOCK_BYTES`] and appends them as one block.
pub(super) fn compress_block(block: &[u8], out: &mut Vec<u8>) -> Result<(), BatchError> {
    let at = out.len();
    out.resize(at + 4 + snap::raw::max_compress_len(block.len()), 0);
    let mut encoder = snap::raw::Encoder::new();
    let len = encoder.compress(block, &mut out[at + 4..]).map_err(|_| codec_error("compression failed"))?;
    out[at..at + 4].copy_from_slice(&(len as u32).to_be_bytes());
    out.truncate(at + 4 + len);
    Ok(())
}

/// A decoder that reads a snappy stream block by block.
pub(super) struct Blocks<'a> {
    rest: &'a [u8],
    framed: bool,
    decoder: snap::raw::Decoder,
    /// A large block that is being decompressed incrementally.
    large: Option<Box<Block<'a>>>,
    /// Whether any data followed the blocks of the first stream.
    pub(super) has_trailing_data: bool,
}

impl<'a> Blocks<'a> {
    pub(super) fn new(input: &'a [u8]) -> Self {
        let framed = input.len() >= HEADER.len() && input[..MAGIC_LEN] == HEADER[..MAGIC_LEN];
        let rest = if framed { &input[HEADER.len()..] } else { input };
        Self { rest, framed, decoder: snap::raw::Decoder::new(), large: None, has_trailing_data: false }
    }

    pub(super) fn remaining_input(&self) -> usize {
        self.rest.len()
    }

    /// Skips the header of a concatenated stream.
    fn skip_header(&mut self) -> Result<(), BatchError> {
        let header = self.rest.get(..HEADER.len()).ok_or(codec_error("truncated stream header"))?;
        if header[..MAGIC_LEN] != HEADER[..MAGIC_LEN] {
            return Err(codec_error("expected a block or a stream header"));
        }
        (self.rest, self.has_trailing_data) = (&self.rest[HEADER.len()..], true);
        Ok(())
    }

    /// Returns the next block, or `None` if too few bytes remain for a block length.
    fn next_block(&mut self) -> Result<Option<&'a [u8]>, BatchError> {
        if !self.framed {
            let all = std::mem::take(&mut self.rest);
            return Ok((!all.is_empty()).then_some(all));
        }
        let Some((len, rest)) = self.rest.split_first_chunk::<4>() else {
            self.has_trailing_data |= !std::mem::take(&mut self.rest).is_empty();
            return Ok(None);
        };
        let len = u32::from_be_bytes(*len) as usize;
        let block = rest.get(..len).ok_or(codec_error("truncated block"))?;
        self.rest = &rest[len..];
        Ok(Some(block))
    }

    /// Decompresses a block, or a chunk of a large one, and returns the size of the output, which may be 0.
    /// Returns `None` at the end.
    pub(super) fn next(
        &mut self,
        output: &mut OutputBuffer,
        remaining: usize,
    ) -> Result<Option<usize>, BatchError> {
        if let Some(block) = &mut self.large {
            let count = output.write(block.next()?);
            if count == 0 {
                self.large = None;
            }
            return Ok(Some(count));
        }
        if self.framed && self.rest.starts_with(&HEADER[..MAGIC_HEAD_LEN]) {
            self.skip_header()?;
            return Ok(Some(0));
        }
        let Some(block) = self.next_block()? else { return Ok(None) };
        let declared_size =
            snap::raw::decompress_len(block).map_err(|_| codec_error("invalid block length"))?;
        // The densest element encodes 64 bytes in 3, so no valid block declares more.
        if declared_size / 64 > block.len() / 3 {
            return Err(codec_error("block declares an impossible size"));
        }
        if declared_size > remaining {
            return Ok(Some(declared_size));
        }
        if declared_size > ONE_SHOT_BLOCK_BYTES_MAX {
            self.large = Some(Box::new(Block::snappy(block, declared_size)));
            return Ok(Some(0));
        }
        self.decoder
            .decompress(block, output.spare(declared_size))
            .map_err(|_| codec_error("corrupt block"))?;
        Ok(Some(declared_size))
    }
}
