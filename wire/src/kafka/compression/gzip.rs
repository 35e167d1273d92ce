//! gzip (RFC 1952) decompression with the semantics of Java's `GZIPInputStream`.
//!
//! Members may be concatenated, and trailing bytes that do not start a member are ignored.

use std::io::{self, BufRead, Read};

use flate2::bufread::GzDecoder;

use super::{Codec, codec_error};
use crate::kafka::record_batch::BatchError;
use crate::limits::INPUT_CHUNK_BYTES;

/// The start of a member: the magic number and the deflate method, which is the only one defined.
const MEMBER_MAGIC: [u8; 3] = [0x1f, 0x8b, 8];

/// A decoder for the members of a gzip stream.
pub(super) struct Members<'a> {
    /// The decoder of the current member, or `None` at the end.
    member: Option<GzDecoder<ChunkedInput<'a>>>,
    /// Whether any data followed the first member.
    pub(super) has_trailing_data: bool,
}

/// A reader that returns `WouldBlock` after each chunk of input. The decoder would otherwise keep reading
/// until it produced output.
struct ChunkedInput<'a> {
    rest: &'a [u8],
    /// The bytes that remain of the current chunk.
    chunk_remaining: usize,
}

impl<'a> ChunkedInput<'a> {
    fn new(rest: &'a [u8]) -> Self {
        Self { rest, chunk_remaining: INPUT_CHUNK_BYTES }
    }
}

impl Read for ChunkedInput<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(out)?;
        self.consume(count);
        Ok(count)
    }
}

impl BufRead for ChunkedInput<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.chunk_remaining == 0 && !self.rest.is_empty() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(&self.rest[..self.rest.len().min(self.chunk_remaining)])
    }

    fn consume(&mut self, count: usize) {
        self.rest = &self.rest[count..];
        self.chunk_remaining -= count;
    }
}

impl<'a> Members<'a> {
    pub(super) fn new(input: &'a [u8]) -> Self {
        Self { member: Some(GzDecoder::new(ChunkedInput::new(input))), has_trailing_data: false }
    }

    pub(super) fn remaining_input(&self) -> usize {
        self.member.as_ref().map_or(0, |member| member.get_ref().rest.len())
    }

    /// Decompresses into the non-empty `output` and returns the number of bytes written, which may be 0.
    /// Returns `None` at the end.
    pub(super) fn next(&mut self, output: &mut [u8]) -> Result<Option<usize>, BatchError> {
        let Some(member) = &mut self.member else { return Ok(None) };
        member.get_mut().chunk_remaining = INPUT_CHUNK_BYTES;
        match member.read(output) {
            Ok(0) => {
                let rest = self.member.take().map_or(&[][..], |member| member.into_inner().rest);
                self.has_trailing_data |= !rest.is_empty();
                self.member =
                    rest.starts_with(&MEMBER_MAGIC).then(|| GzDecoder::new(ChunkedInput::new(rest)));
                Ok(Some(0))
            }
            Ok(count) => Ok(Some(count)),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(Some(0)),
            Err(error) => Err(codec_error(Codec::Gzip, &error)),
        }
    }
}
