//! gzip (RFC 1952), as Java's `GZIPInputStream` reads it: members one after another, and whatever is behind them that begins no
//! other is passed over.

use std::io::{self, BufRead, Read};

use flate2::bufread::GzDecoder;

use super::{Codec, broken};
use crate::kafka::record_batch::BatchError;
use crate::limits::INPUT_PIECE_BYTES;

/// What a member begins with: the magic number and deflate, the only method there is.
const MEMBER: [u8; 3] = [0x1f, 0x8b, 8];

/// The members of a stream.
pub(super) struct Members<'a> {
    /// The one that is being read; none at the end.
    member: Option<GzDecoder<Input<'a>>>,
    /// Something was behind the first.
    pub(super) has_more: bool,
}

/// Input of which a reader gets a piece, and is then told to come again: it would else go on until something comes out.
struct Input<'a> {
    rest: &'a [u8],
    /// What is left of the piece.
    now: usize,
}

impl<'a> Input<'a> {
    fn new(rest: &'a [u8]) -> Self {
        Self { rest, now: INPUT_PIECE_BYTES }
    }
}

impl Read for Input<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(out)?;
        self.consume(count);
        Ok(count)
    }
}

impl BufRead for Input<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.now == 0 && !self.rest.is_empty() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(&self.rest[..self.rest.len().min(self.now)])
    }

    fn consume(&mut self, count: usize) {
        self.rest = &self.rest[count..];
        self.now -= count;
    }
}

impl<'a> Members<'a> {
    pub(super) fn new(input: &'a [u8]) -> Self {
        Self { member: Some(GzDecoder::new(Input::new(input))), has_more: false }
    }

    pub(super) fn input_left(&self) -> usize {
        self.member.as_ref().map_or(0, |member| member.get_ref().rest.len())
    }

    /// Fills the start of `room`, which is not empty, and says how far: not at all when some input gave nothing. `None` at the end.
    pub(super) fn next(&mut self, room: &mut [u8]) -> Result<Option<usize>, BatchError> {
        let Some(member) = &mut self.member else { return Ok(None) };
        member.get_mut().now = INPUT_PIECE_BYTES;
        match member.read(room) {
            Ok(0) => {
                let rest = self.member.take().map_or(&[][..], |member| member.into_inner().rest);
                self.has_more |= !rest.is_empty();
                self.member = rest.starts_with(&MEMBER).then(|| GzDecoder::new(Input::new(rest)));
                Ok(Some(0))
            }
            Ok(count) => Ok(Some(count)),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(Some(0)),
            Err(error) => Err(broken(Codec::Gzip, &error)),
        }
    }
}
