//! Decompresses message bodies, so that clients of other protocols can read them.

use bytes::Bytes;
use flate2::{Decompress, FlushDecompress, Status};
use wire::kafka::compression::{Codec, Decompressor};
use wire::kafka::message::Pacer;
use wire::kafka::record_batch::BatchError;

use crate::error::DecodeError;
use crate::limits::INFLATE_STEP_BYTES;

const CORRUPT: DecodeError = DecodeError::Malformed("the compressed body is corrupt");

/// The compression of a body. By default, clients compress bodies of 4 KiB and more with zlib.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Compression {
    /// The zlib format (RFC 1950).
    Zlib,
    /// The LZ4 frame format.
    Lz4,
    /// Zstandard (RFC 8878).
    Zstd,
}

impl Compression {
    /// Decompresses `input` in steps, between which `pacer` can yield.
    ///
    /// # Errors
    /// Returns [`DecodeError::TooLarge`] once the output exceeds `limit` bytes, and another error if `input` is corrupt.
    pub async fn decompress(
        self,
        input: &[u8],
        limit: usize,
        pacer: &mut impl Pacer,
    ) -> Result<Bytes, DecodeError> {
        let output = match self {
            Self::Zlib => inflate(input, limit, pacer).await?,
            Self::Lz4 => decompress_with(Codec::Lz4, input, limit, pacer).await?,
            Self::Zstd => decompress_with(Codec::Zstd, input, limit, pacer).await?,
        };
        // Callers account for the length, so the spare capacity is released.
        Ok(output.into_boxed_slice().into())
    }
}

async fn inflate(input: &[u8], limit: usize, pacer: &mut impl Pacer) -> Result<Vec<u8>, DecodeError> {
    let (mut stream, mut output) = (Decompress::new(true), Vec::new());
    loop {
        let (read, written) = (stream.total_in() as usize, output.len());
        let step = &input[read..input.len().min(read + INFLATE_STEP_BYTES)];
        output.resize(written + INFLATE_STEP_BYTES, 0);
        let status =
            stream.decompress(step, &mut output[written..], FlushDecompress::None).map_err(|_| CORRUPT)?;
        output.truncate(stream.total_out() as usize);
        if output.len() > limit {
            return Err(DecodeError::TooLarge { limit });
        }
        if status == Status::StreamEnd {
            return Ok(output);
        }
        if (stream.total_in() as usize, output.len()) == (read, written) {
            return Err(CORRUPT);
        }
        if pacer.is_due(INFLATE_STEP_BYTES) {
            pacer.pause().await;
        }
    }
}

async fn decompress_with(
    codec: Codec,
    input: &[u8],
    limit: usize,
    pacer: &mut impl Pacer,
) -> Result<Vec<u8>, DecodeError> {
    let convert = |error: BatchError| match error {
        BatchError::TooLarge { limit } => DecodeError::TooLarge { limit },
        _ => CORRUPT,
    };
    let (mut stream, mut output) = (Decompressor::new(codec, input, limit).map_err(convert)?, Vec::new());
    while stream.advance().map_err(convert)? {
        let count = stream.buffered().len();
        output.extend_from_slice(stream.buffered());
        stream.consume(count);
        if pacer.is_due(count.max(INFLATE_STEP_BYTES)) {
            pacer.pause().await;
        }
    }
    Ok(output)
}
